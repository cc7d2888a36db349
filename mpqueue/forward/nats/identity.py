"""Recognize a stream although its servers report different creation times for it.

A stream's *identity* is a hash of the first creation time that the sink has seen for it. The server
that has restored a replicated stream reports a later time than the other replicas do, so the time
can change at an election. The name of the stream's Raft group does not change then, but it does
change if the stream is scaled to one replica and back. A new or restored stream has both a new time
and a new group, so either value is enough to recognize a stream.
"""

from collections.abc import Iterable
from typing import Any

from mpqueue.forward.nats.receipt import hash_created

_SINGLE_REPLICA = "S-R1"  # The name of a group with this prefix is not always random.


class Identities:
    """The identities of the streams that a sink has seen."""

    def __init__(self) -> None:
        self._by_time: dict[int, int] = {}
        self._by_group: dict[str, int] = {}

    def of(self, stream_info: Any) -> int:
        """Return the identity of the stream that the server's raw response describes."""
        time = hash_created(stream_info["created"])
        group = (stream_info.get("cluster") or {}).get("raft_group") or ""
        identity = self._by_group.get(group) or self._by_time.get(time) or time
        self.add(identity, group, [time])
        return identity

    def add(self, identity: int, group: str, times: Iterable[int]) -> None:
        """Record a stream's Raft group, which may be "", and the hashes of its creation times."""
        self._by_time |= dict.fromkeys(times, identity)
        if group and not group.startswith(_SINGLE_REPLICA):
            self._by_group[group] = identity

    def times_of(self, identity: int) -> list[int]:
        """Return the hashes of the creation times that were reported for a stream."""
        return [time for time, each in self._by_time.items() if each == identity]
