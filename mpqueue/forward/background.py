"""Call servers from daemon threads, so that one that does not answer cannot block the forwarder."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from typing import Generic, TypeVar

P = TypeVar("P", bound=Hashable)
T = TypeVar("T")

_PROMPT_S = 0.5


def start(function: Callable[[], T]) -> Future[T]:
    """Call a function in a new thread. Unlike an executor's thread, it does not delay the exit."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


class Peers(Generic[P, T]):
    """Probe the servers of a deployment concurrently.

    A dead server is normal after a failover. A server that misses the `_PROMPT_S` limit is
    not waited for again until it has met that limit. Its latest result is used in the meantime.
    """

    def __init__(self, probe: Callable[[P], T]) -> None:
        """`probe` must have a timeout, because each server has only one probe in flight."""
        self._probe = probe
        self._running: dict[P, Future[None]] = {}
        self._results: dict[P, T | Exception] = {}
        self._slow: set[P] = set()

    def ask(
        self, peers: Sequence[P], required: Callable[[T | Exception], bool] | None = None
    ) -> dict[P, T | Exception]:
        """Return the result or exception of each server that has one, in the order of `peers`.

        Slow servers are waited for only while no result satisfies `required`.
        """
        prompt = []
        for peer in peers:
            if peer not in self._running or self._running[peer].done():
                if peer not in self._slow:
                    self._results.pop(peer, None)
                    prompt.append(peer)
                self._running[peer] = start(partial(self._run, peer))
        wait([self._running[peer] for peer in prompt], _PROMPT_S)
        while True:
            pending = [self._running[peer] for peer in peers if not self._running[peer].done()]
            results = {peer: self._results[peer] for peer in peers if peer in self._results}
            if not pending or required is None or any(map(required, results.values())):
                return results
            wait(pending, return_when=FIRST_COMPLETED)

    def _run(self, peer: P) -> None:
        began = time.monotonic()
        try:
            self._results[peer] = self._probe(peer)
        except Exception as error:
            self._results[peer] = error
        if time.monotonic() - began < _PROMPT_S:
            self._slow.discard(peer)
        else:
            self._slow.add(peer)
