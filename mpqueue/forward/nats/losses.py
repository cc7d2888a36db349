"""Read which messages a NATS server lists as removed or lost.

A server that finds a missing or corrupt file lists the file's messages as lost, until the server
restarts.

Neither list is exact. NATS 2.9 omits lost messages, and the messages of whole files, from the list
of removed ones. The list of lost messages can include messages that readers had removed, and even
messages that are still stored. The search for gaps reads only the messages next to the listed ones,
so an inexact list could make it miss a gap. The sink therefore uses the list of removed messages
only if its length agrees with the stream's counters.
"""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from mpqueue import _native
from mpqueue.forward.nats.reads import parse_info
from mpqueue.forward.nats.receipt import Receipt, count_removed, hash_removed

_DELETED_MAX = 1 << 20  # The sink does not request a list of removed messages longer than this.


class Tally(NamedTuple):
    """A summary of a stream's removed messages. The fields have the same meaning in `Receipt`."""

    removed: int = 0
    digest: int = 0

    def differs(self, saved: Receipt) -> bool:
        """Return whether the removed messages differ from those that a receipt describes."""
        return self.removed != saved.removed or saved.digest not in (0, self.digest)


class Removals:
    """The messages of a stream that the server lists as removed or lost.

    `describe` is a function that sends a STREAM.INFO request. The argument `state` of each method
    is the `StreamState` (the stream's counters) from a recent response.
    """

    def __init__(self, describe: Callable[..., Awaitable[Any]]) -> None:
        self._describe = describe
        self._lost: list[int] = []
        self._listed: set[int] | None = None
        self._digest = 0  # A hash of the list in the latest call of `update()`.
        self.tally = Tally()  # The result of the latest call of `read()`.

    async def read(self, subject: str, state: Any, saved: Receipt) -> Any:
        """Update `tally`, and return the stream's raw description with the subject's message count.

        The lists are requested again only if they no longer match the receipt `saved`. The caller
        must have called `read_lost()` on this connection, because the leader may have changed.
        """
        changed = Tally(count_removed(state), self._digest).differs(saved)
        while True:
            listing = changed and can_list(state)
            raw = await self.count_subjects(subject, deleted_details=listing)
            state = parse_info(raw).state
            # If the response lists newly lost messages, its counters may omit them. Ask again.
            if changed and self.update(raw["state"] if listing else {}, state):
                continue
            self.tally = Tally(count_removed(state), self._digest)
            if changed or not (changed := self.tally.differs(saved)):
                return raw

    async def count_subjects(self, pattern: str, **arguments: Any) -> Any:
        """Return the stream's raw description, with the message count of each matching subject.

        `pattern` is a subject filter. `arguments` are further fields of the STREAM.INFO request.

        For a literal filter, NATS 2.9 starts counting at the block file that stored the subject's
        first message. Once that file is deleted, the server reports no messages for the subject, so
        its stored messages would appear to be removed. This method then asks again with a wildcard,
        which is correct but slow if the stream has many subjects.
        """
        tokens = pattern.split(".")
        raw = await self._describe(subjects_filter=pattern, **arguments)
        if {"*", ">"} & {*tokens} or raw["state"].get("subjects") or not raw["state"]["messages"]:
            return raw
        raw = await self._describe(subjects_filter=".".join(["*", *tokens[1:]]), **arguments)
        matches = raw["state"].get("subjects") or {}
        subjects = {pattern: matches[pattern]} if pattern in matches else {}
        raw["state"]["subjects"], raw["total"] = subjects, len(subjects)
        return raw

    async def read_lost(self, state: Any) -> bool:
        """Read the list of lost messages, and return whether it has changed."""
        return self.update(await self._details(state), state)

    def update(self, details: Any, state: Any) -> bool:
        """Store the lists of removed and lost messages. Return whether the lost ones have changed.

        `details` is the "state" field of a STREAM.INFO response that includes both lists. The
        caller passes an empty dict if the lists were too long to request.
        """
        first, self._listed = _deleted(details, state)
        self._digest = hash_removed(first, self.gaps())
        if not details or (lost := sorted(_lost(details))) == self._lost:
            return False
        self._lost = lost
        return True

    def hash_lost(self, leader: list[str]) -> int:
        """Hash the leader's server id and its list of lost messages.

        A later check compares the hash, so that it does not treat the same loss as a new one.
        """
        return _native.xxh64(f"{leader} {self._lost}".encode())

    @property
    def last_lost(self) -> int:
        """The highest stream sequence number that is listed as lost, or 0."""
        return self._lost[-1] if self._lost else 0

    def has_lost(self, first: int) -> bool:
        """Return whether a message with a stream sequence number >= `first` is listed as lost."""
        return bool(self._lost) and self._lost[-1] >= first

    async def deleted(self, state: Any) -> tuple[int, set[int] | None]:
        """Return the stream's first sequence number, and the numbers of later removed messages.

        The second value is None if the server's list of removed messages is too long to request, or
        if its length contradicts the stream's message count.
        """
        return _deleted(await self._details(state), state)

    async def matching(self, filters: set[str]) -> dict[str, Any]:
        """Map each subject filter to the "state" field of a STREAM.INFO response for that filter.

        That field has the number of messages in each matching subject. A filter is left out if the
        server returns only some of its subjects.
        """
        states = {}
        for each in filters:
            info = await self.count_subjects(each)
            if info.get("total") == len(info["state"].get("subjects", ())):
                states[each] = info["state"]
        return states

    def has_listed(self, numbers: range) -> bool:
        """Return whether the server last listed all these messages as removed."""
        return self._listed is not None and self._listed.issuperset(numbers)

    def gaps(self) -> list[int] | None:
        """Return the sorted sequence numbers that the server last listed as removed.

        Return None if that list has not been read, was too long to request, or contradicted the
        stream's message count.
        """
        return None if self._listed is None else sorted(self._listed)

    async def _details(self, state: Any) -> Any:
        return (await self._describe(deleted_details=True))["state"] if can_list(state) else {}


def can_list(state: Any) -> bool:
    """Return whether the stream's list of removed messages is short enough to request."""
    return bool((state.num_deleted or 0) <= _DELETED_MAX)


def _deleted(details: Any, state: Any) -> tuple[int, set[int] | None]:
    if not details:
        return state.first_seq, None
    # A new stream reports a `first_seq` of 0, but sequence numbers start at 1.
    first, last = max(1, details["first_seq"]), details["last_seq"]
    missing = last - first + 1 - details["messages"]
    deleted = {seq for seq in details.get("deleted") or () if first <= seq <= last}
    if len(deleted) < missing:  # NATS 2.9 lists lost messages separately from removed ones.
        deleted.update(seq for seq in _lost(details) if first <= seq <= last)
    return first, deleted if len(deleted) == missing else None


def _lost(details: Any) -> list[int]:
    return (details.get("lost") or {}).get("msgs") or []
