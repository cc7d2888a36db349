"""Call servers from daemon threads, so that one that does not answer cannot block the forwarder."""

import math
import threading
import time
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait

_ANSWER_WAIT_S = 2.0


class Peers[P: Hashable, T]:
    """Probe the servers of a deployment concurrently.

    A dead server is normal after a failover, and must not delay every check. If a server does not
    answer in time, later calls of `ask()` therefore do not wait for it until it has answered again.
    """

    def __init__(self, probe: Callable[[P], T], timeout_s: float = math.inf) -> None:
        """`probe` queries one server, and fails after `timeout_s` seconds without an answer."""
        self._probe, self._timeout_s = probe, timeout_s
        self._running: dict[P, Future[tuple[T | Exception, float]]] = {}
        self._overdue: set[P] = set()

    def ask(
        self, peers: Sequence[P], required: Callable[[T | Exception], bool] | None = None
    ) -> dict[P, T | Exception]:
        """Return the result or exception of each server that answers, in the order of `peers`.

        Late answers to earlier calls are ignored, because a failover may have made them outdated.
        If `required` is given, keep waiting until that function returns true for a result or every
        probe has ended.
        """
        limits = {peer: self._wait_limit(peer) for peer in peers}
        # Do not probe a server whose previous probe is overdue and still running. If no other
        # server gives a result that `required` accepts, the `while` loop below probes it after all.
        fresh = {
            peer: self._start(peer) for peer in limits if limits[peer] or self._running[peer].done()
        }
        began = time.monotonic()
        for peer, probe in fresh.items():
            if wait([probe], max(0, began + limits[peer] - time.monotonic())).not_done:
                self._overdue.add(peer)
        while True:
            done = [peer for peer in limits if peer in fresh and fresh[peer].done()]
            results = {peer: fresh[peer].result()[0] for peer in done}
            if len(done) == len(limits) or not required or any(map(required, results.values())):
                return results
            fresh |= {peer: self._start(peer) for peer in limits if peer not in fresh}
            wait([fresh[peer] for peer in fresh if peer not in done], return_when=FIRST_COMPLETED)

    def _wait_limit(self, peer: P) -> float:
        """Return how many seconds to wait for a server, given the outcome of its last probe."""
        last = self._running.get(peer)
        if last is None or not last.done():
            return 0 if peer in self._overdue else _ANSWER_WAIT_S
        result, took = last.result()
        if isinstance(result, Exception) and took >= min(_ANSWER_WAIT_S, self._timeout_s):
            return 0
        self._overdue.discard(peer)
        return max(_ANSWER_WAIT_S, 2 * took)  # Wait longer for a server with high latency.

    def _start(self, peer: P) -> Future[tuple[T | Exception, float]]:
        """Probe a server in a daemon thread, so that a hung probe cannot delay the exit."""
        future: Future[tuple[T | Exception, float]] = Future()

        def run() -> None:
            result: T | Exception
            began = time.monotonic()
            try:
                result = self._probe(peer)
            except Exception as error:
                result = error
            future.set_result((result, time.monotonic() - began))

        threading.Thread(target=run, daemon=True).start()
        self._running[peer] = future
        return future
