"""Read which messages a NATS server lists as removed or lost.

A server that finds a missing or corrupt file lists the file's messages as lost. The list stays
until the server restarts. After a crash, it can also include messages that readers had removed.
A listed message is therefore evidence of a loss only if it may have existed at the previous check.
That holds even if readers have removed later messages, because a reader skips the lost ones.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from mpqueue.forward.nats.errors import check_leader
from mpqueue.forward.nats.receipt import REMOVED_MODULUS

_DELETED_MAX = 1 << 20  # The number of removed messages that the server is asked to list.


class Removals:
    """The removed and lost messages of a stream. Each `state` is a recent state of that stream."""

    def __init__(self, request: Callable[..., Awaitable[Any]]) -> None:
        self._request = request
        self.checked = 0
        """The value for `Receipt.removed`. It excludes removals after the last `find_loss()`."""
        self._created = self._first_seq = 0
        self._known: set[int] = set()  # The messages that were gone at the previous check.

    async def find_loss(self, state: Any, created: int, saved: int, reconnected: bool) -> bool:
        """Return whether the server has lost messages since `Receipt.removed` was `saved`."""
        removed = state.last_seq - state.messages
        added = (removed - saved) % REMOVED_MODULUS
        if (self._created, self.checked) == (created, saved):
            first, known = self._first_seq, self._known
        else:  # A receipt has no space for the first sequence number, so estimate it.
            first, known = removed - added - (state.num_deleted or 0) + 1, set()
        details = await self._details(state) if added or (reconnected and state.num_deleted) else {}
        lost = set(_lost(details))
        self.checked, self._created = removed % REMOVED_MODULUS, created
        self._first_seq, self._known = state.first_seq, known
        if details:
            self._known = lost.union(details.get("deleted") or ())
        return bool(added) and any(seq >= first for seq in lost - known)

    async def deleted(self, state: Any) -> tuple[int, set[int] | None]:
        """Return the stream's first sequence number and the set of removed numbers after it.

        The set is None if it is too large, or if the server's list is incomplete.
        """
        if not (details := await self._details(state)):
            return state.first_seq, None
        first, last = details["first_seq"], details["last_seq"]
        listed = (*(details.get("deleted") or ()), *_lost(details))  # These differ in NATS 2.9.
        deleted = {seq for seq in listed if first <= seq <= last}
        return first, deleted if len(deleted) >= last - first + 1 - details["messages"] else None

    async def _details(self, state: Any) -> Any:
        if (state.num_deleted or 0) > _DELETED_MAX:
            return {}
        response = await self._request("STREAM.INFO", deleted_details=True)
        check_leader(response)
        return response["state"]


def _lost(details: Any) -> list[int]:
    return (details.get("lost") or {}).get("msgs") or []
