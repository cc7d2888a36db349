"""Send records to a NATS cluster as a *fast batch*, and verify which of them the stream has stored.

The messages of a fast batch are numbered, and the server ends the batch at the first missing
number. The stream therefore stores the messages in order even during an election. The protocol is
specified in NATS ADR-50, "JetStream Batch Publishing".

The server's confirmation of a batch is not sufficient, for two reasons:

- The server silently skips a message whose id it has recently seen, even if the original message
  has been removed.
- A subject mapping in the server's configuration can store a message under another subject.

`verify()` therefore compares the stream's totals before and after the batch. If the totals do not
prove that every message was stored, it reads the messages back.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from itertools import takewhile
from typing import Any, NamedTuple

from mpqueue.forward.nats.messages import Messages
from mpqueue.forward.record import Record

VERSION = (2, 15)
"""The oldest version whose fast batches were tested."""

_START, _APPEND, _COMMIT = range(3)
_FLOW = 65535  # Ask for as few progress reports as possible, because they are not used.


class Totals(NamedTuple):
    """The counters of a stream, taken from a single response."""

    last_seq: int
    removed: int  # The number of messages that have been removed from any subject.
    in_subject: int  # The number of messages in the queue's subject.

    @classmethod
    def of(cls, info: Any) -> Totals:
        """Extract the totals from a stream's description that is filtered by the subject."""
        state = info["state"]
        in_subject = sum((state.get("subjects") or {}).values())
        return cls(state["last_seq"], state["last_seq"] - state["messages"], in_subject)


def reply_subjects(inbox: str, count: int) -> list[str]:
    """Return the reply subject of each message in a new batch. `count` must be at least 2."""
    prefix = f"{inbox}.{secrets.token_hex(8)}.{_FLOW}.fail"
    operations = [_START, *[_APPEND] * (count - 2), _COMMIT]
    return [f"{prefix}.{number}.{each}.$FI" for number, each in enumerate(operations, 1)]


class Responses:
    """Collects the server's responses to a batch of `count` messages."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._failed = False
        self.last_seq = 0
        """The stream sequence number in the confirmation of the whole batch, or 0 if it failed."""

    def add(self, reply_subject: str, response: Any) -> bool:
        """Record a response, and return whether the batch has ended."""
        self._failed |= "error" in response
        if "type" in response:  # A report of progress or of an error. The batch's end follows.
            return False
        if response.get("count") == self._count and not self._failed:
            self.last_seq = response["seq"]
        return "batch" in response or reply_subject.endswith(f".{_COMMIT}.$FI")


async def verify(
    messages: Messages,
    batch: Sequence[Record],
    last_seq: int,
    before: Totals,
    after: Totals,
    resent: bool,
) -> list[int]:
    """Return a stream sequence number for each leading record of `batch` that was stored.

    Only the highest number is exact. The result may be empty.

    Args:
        messages: The queue's subject.
        batch: The records that were sent.
        last_seq: `Responses.last_seq`.
        before: The stream's totals before the batch was sent.
        after: The stream's totals after the batch ended.
        resent: Whether the server may remember the ids of these records from an earlier delivery.

    Raises:
        SinkRefused: A record was stored under another subject.
    """
    shortfall = len(batch) - (after.in_subject - before.in_subject)
    if last_seq and not shortfall and await messages.is_at(batch[-1], last_seq):
        return [last_seq] * len(batch)
    stored = await messages.locate(batch, before.last_seq + 1, after.last_seq)
    # Readers can remove messages before they are read back. Accept that explanation only for a
    # confirmed batch whose messages the server had no reason to skip.
    if last_seq and not resent and shortfall <= after.removed - before.removed:
        return [max([last_seq, *stored.values()])] * len(batch)
    return [stored[offset] for offset in takewhile(stored.get, (each.offset for each in batch))]
