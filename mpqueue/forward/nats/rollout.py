"""Decide whether every replica of a NATS stream has received the stream's current settings.

NATS replicates settings and messages separately. A replica that has missed a change can therefore
apply its old settings to newer messages, and discard them. The sink cannot detect this loss,
because it can read only from the leader. To prevent it, the sink sends nothing until it has seen
each replica running and up to date under the current settings. A hash of those settings is then
saved in the receipt, so a replica that goes down later does not stop the forwarder.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from time import monotonic
from typing import Any

from mpqueue.forward.nats.receipt import DISTRUSTED, Receipt, without_settings
from mpqueue.forward.sink import SinkOptions, SinkUnavailable

_HEARTBEAT_S = 1.0
# The minimum time to wait until all replicas have the stream's settings. Verifying even a healthy
# replica takes up to three heartbeats.
_WAIT_MIN_S = 4 * _HEARTBEAT_S
_POLL_S = 0.05


class Rollout:
    """Tracks which replicas have a stream's current settings. It can wait for the others."""

    def __init__(self, options: SinkOptions) -> None:
        self._wait_s = 0 if options.allow_weak else max(options.timeout_s / 2, _WAIT_MIN_S)
        self._deadline = 0.0
        self.reset()

    def reset(self) -> None:
        """Forget which replicas have the stream's settings, so that each is verified again."""
        self._settings = self._saved = 0
        self._since: dict[str, float] = {}  # When each replica was first seen to be up to date.
        self._updated: set[str] = set()
        self._pending: list[str] = []

    def resume(self, saved: Receipt) -> None:
        """Load from a receipt the hash of the stream settings that every replica was seen to have.

        If the stream still has those settings, the replicas need not be verified again.
        """
        if saved.servers == DISTRUSTED:
            self.reset()
        elif saved.created:
            self._saved = saved.settings

    @property
    def completed(self) -> int:
        """The hash of the current settings if every replica has them, or else 0."""
        return 0 if self._pending else self._settings

    @property
    def unverified(self) -> tuple[str, ...]:
        """A phrase for `forward --check` about each replica that may lack the current settings."""
        text = "whether the replica {} has the stream's settings, which is required for sending"
        return tuple(map(text.format, self._pending))

    def observe(self, settings: int, leader: str, replicas: Sequence[Any], asked_at: float) -> None:
        """Record which replicas have the current settings, according to the stream's leader.

        `settings` is a hash of those settings, and `asked_at` is the `monotonic()` time at which
        the list `replicas` was requested.
        """
        if settings != self._saved:
            self._saved = 0
        if settings != self._settings:
            self._settings, self._since, self._updated = settings, {}, set()
            self._deadline = monotonic() + self._wait_s
        self._updated.add(leader)
        for each in replicas:
            silent_s = (each.active or 0) / 1e9
            if each.offline or not 0 < silent_s < 2 * _HEARTBEAT_S:
                self._since.pop(each.name, None)
            elif each.current:
                # The leader marks a replica as `current`, but that does not prove that the replica
                # has the settings. A killed replica keeps the flag for several seconds, and a
                # restarted one learns of new settings only at the next heartbeat. Count the replica
                # as updated only if it contacts the leader more than one heartbeat after the flag
                # was first seen.
                since = self._since.setdefault(each.name, monotonic())
                if asked_at - silent_s > since + _HEARTBEAT_S:
                    self._updated.add(each.name)
        self._pending = [] if self._saved else sorted({r.name for r in replicas} - self._updated)
        self._saved = self.completed

    async def wait(self, refresh: Callable[[], Awaitable[None]]) -> None:
        """Call `refresh` until every replica has the current settings or the time runs out."""
        await refresh()
        while self._pending and monotonic() < self._deadline:
            await asyncio.sleep(_POLL_S)
            await refresh()

    def check(self, stream: str, created: int) -> None:
        """Raise SinkUnavailable unless every replica is known to have the stream's settings."""
        if self._pending:
            error = SinkUnavailable(
                f"the replica {self._pending[0]} is down or behind and may not have the current "
                f"settings of the stream {stream}. With older settings, the replica could discard "
                "new messages. Start the replica, move it to a spare server (nats stream cluster "
                "peer-remove), or pass --allow-weak"
            )
            # Erase the settings hash from the saved receipt, so that the replica is checked again
            # even if the operator restores the earlier settings.
            error._distrust = partial(without_settings, created)
            raise error
