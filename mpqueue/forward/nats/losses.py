"""Read which messages a NATS server lists as removed or lost.

A server that finds a missing or corrupt file lists the file's messages as lost. The list stays
until the server restarts. After a crash, it can also include messages that readers had removed.
The sink appends the list to the leader's id before it hashes that id for the receipt. The receipt
thus shows whether the list has changed, and an accepted loss is not reported again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from mpqueue import _native
from mpqueue.forward.nats.errors import check_leader
from mpqueue.forward.nats.receipt import REMOVED_MODULUS

_DELETED_MAX = 1 << 20  # The sink does not request a list of removed messages longer than this.


class Removals:
    """The removed and lost messages of a stream. Each `state` is a recent state of that stream."""

    def __init__(self, request: Callable[..., Awaitable[Any]]) -> None:
        self._request = request
        self.checked = 0
        """The number of removed messages at the last `find_loss()`, for `Receipt.removed`."""
        self._created = self._first_seq = 0
        self._lost: list[int] = []
        self._label = ""
        self._listed: set[int] | None = None

    def label(self, ids: list[str]) -> list[str]:
        """Return the server ids with a hash of the lost messages appended to the leader's."""
        return [leader + self._label for leader in ids[:1]] + ids[1:]

    def changed(self, state: Any, saved: int) -> bool:
        """Return whether the number of removed messages differs from a `Receipt.removed`."""
        return bool((state.last_seq - state.messages - saved) % REMOVED_MODULUS)

    async def read_lost(self, state: Any) -> bool:
        """Read the list of lost messages, and return whether it has changed."""
        details = await self._details(state)
        self._listed = _deleted(details, state)[1]
        if not details or (lost := sorted(_lost(details))) == self._lost:
            return False
        self._lost = lost
        self._label = f" {_native.xxh64(str(lost).encode())}" if lost else ""
        return True

    def find_loss(self, state: Any, created: int, saved: int, same_leader: bool) -> bool:
        """Return whether a message that is listed as lost may have existed at the previous check.

        `saved` is the `Receipt.removed` of that check. `same_leader` is true if this server was the
        leader at that check and listed no lost messages. The call also updates `checked`.
        """
        removed = state.last_seq - state.messages
        added = (removed - saved) % REMOVED_MODULUS
        first = self._first_seq
        if (self._created, self.checked) != (created, saved):
            # A receipt has no space for the first sequence number, so estimate it.
            first = 0 if same_leader else removed - added - (state.num_deleted or 0) + 1
        self.checked, self._created = removed % REMOVED_MODULUS, created
        self._first_seq = state.first_seq
        return bool(added and self._lost) and self._lost[-1] >= first

    async def deleted(self, state: Any) -> tuple[int, set[int] | None]:
        """Return the stream's first sequence number and the set of removed numbers after it.

        The set is None if it is too large, or if the server's list is incomplete.
        """
        return _deleted(await self._details(state), state)

    def gaps(self) -> list[int] | None:
        """Return the sorted removed numbers that `read_lost()` last saw, or None if unknown."""
        return None if self._listed is None else sorted(self._listed)

    async def _details(self, state: Any) -> Any:
        if (state.num_deleted or 0) > _DELETED_MAX:
            return {}
        response = await self._request("STREAM.INFO", deleted_details=True)
        check_leader(response)
        return response["state"]


def _deleted(details: Any, state: Any) -> tuple[int, set[int] | None]:
    if not details:
        return state.first_seq, None
    first, last = details["first_seq"], details["last_seq"]
    listed = (*(details.get("deleted") or ()), *_lost(details))  # NATS 2.9 lists them separately.
    deleted = {seq for seq in listed if first <= seq <= last}
    return first, deleted if len(deleted) >= last - first + 1 - details["messages"] else None


def _lost(details: Any) -> list[int]:
    return (details.get("lost") or {}).get("msgs") or []
