"""Send records to NATS as a *fast batch*, and verify which of them the stream has stored.

The messages of a fast batch are numbered, and the server ends the batch at the first missing
number. The stream therefore stores the messages in order even during an election. The protocol is
specified in NATS ADR-50, "JetStream Batch Publishing".

The server's confirmation of a batch is not sufficient, for two reasons:

- The server silently skips a message whose id it has recently seen, even if the original message
  has been removed.
- A subject mapping in the server's configuration can store a message under another subject.

`verify()` therefore confirms a record only if one of these observations proves that it was stored:

- The stream's totals have grown by exactly the size of the batch. The totals could also match if
  the server skipped some records while it stored a late batch from an earlier connection. To rule
  that out, the publisher first checks that the server will not skip any record that may have been
  sent before.
- The record's message can be read back.
- The message is gone, but the server remembers its id together with a sequence number that was
  assigned during this connection. A reader has then removed the message already.
"""

import secrets
from collections.abc import Awaitable, Callable, Sequence
from itertools import takewhile
from typing import Any, NamedTuple

from mpqueue.forward.nats.messages import Messages

VERSION = (2, 15)
"""The oldest NATS version whose fast batches were tested."""

Recall = Callable[[Sequence[str]], Awaitable[list[int]]]
"""A function that asks the server for the stream sequence number of each message id.

The number is 0 unless the server remembers that it stored the message during this connection.
"""

_START, _APPEND, _COMMIT = range(3)
_FLOW = 65535  # Ask for as few progress reports as possible, because they are not used.


class Totals(NamedTuple):
    """The counters of a stream, taken from a single response."""

    last_seq: int = 0
    removed: int = 0  # The number of messages that have been removed from any subject.
    in_subject: int = 0  # The number of messages in the queue's subject.
    is_shared: bool = True  # Whether the stream also accepts other subjects.

    @classmethod
    def of(cls, info: Any, subject: str) -> Totals:
        """Extract the counters from `info`, a STREAM.INFO response filtered by `subject`."""
        state, is_shared = info["state"], info["config"]["subjects"] != [subject]
        in_subject = sum((state.get("subjects") or {}).values())
        return cls(state["last_seq"], state["last_seq"] - state["messages"], in_subject, is_shared)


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
        """The stream sequence number of the last message, or 0 unless the batch is confirmed."""

    def add(self, reply_subject: str, response: Any) -> bool:
        """Record a response, and return whether the batch has ended."""
        self._failed |= "error" in response
        if "type" in response:  # A progress or error report. A later response ends the batch.
            return False
        if response.get("count") == self._count and not self._failed:
            self.last_seq = response["seq"]
        return "batch" in response or reply_subject.endswith(f".{_COMMIT}.$FI")


async def verify(
    messages: Messages,
    ids: Sequence[str],
    last_seq: int,
    before: Totals,
    after: Totals,
    recall: Recall,
) -> list[int]:
    """Return a stream sequence number for each leading record of a batch that was stored.

    If the totals prove that the whole batch was stored, the last record's number is repeated for
    all records. The result may be empty.

    Args:
        messages: The queue's subject.
        ids: The message ids of the records that were sent.
        last_seq: `Responses.last_seq`.
        before: The stream's totals before the batch was sent.
        after: The stream's totals after the batch ended.
        recall: Asks the server about some of the ids.

    Raises:
        SinkRefused: A record was stored under another subject.
    """
    count = len(ids)
    if before.is_shared or after.is_shared:
        has_grown = after.in_subject == before.in_subject + count
        complete = last_seq and has_grown and await messages.has_id_at(ids[-1], last_seq)
    else:
        complete = last_seq == after.last_seq == before.last_seq + count
    if complete:
        return [last_seq] * count
    stored = await messages.locate(ids, before.last_seq + 1, after.last_seq)
    missing = [each for each in ids if each not in stored]
    recalled = zip(missing, await recall(missing) if missing else [], strict=True)
    removed = {each: seq for each, seq in recalled if 0 < seq <= after.last_seq}
    await messages.check_not_diverted(list(removed.values()))
    stored |= removed
    return [stored[each] for each in takewhile(stored.get, ids)]
