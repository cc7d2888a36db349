"""Limit the size of atomic batches if several queues send to the same stream.

Large atomic batches from several publishers can make a replica of NATS 2.15 discard confirmed
messages. The leader divides the messages that await replication into Raft log entries of 256 KiB.
If one entry contains the end of a batch and the start of another, and neither batch fits in that
entry, the server can take a Raft snapshot just before the entry. A replica that loads the snapshot
counts the end of the first batch as rejected, skips that many later messages, and renumbers the
rest.

The fault requires two full entries, so it cannot occur while less than 512 KiB awaits replication.
Each queue has one atomic batch outstanding at a time, and limits it to a share of that amount.
"""

from __future__ import annotations

import math

_SHARED_BYTES = 448 << 10  # The total size of the atomic batches that all queues may send at once.
# The lowest size limit for one queue. Without it, a stream with many idle subjects would make the
# batches too small to be useful.
_SHARE_MIN = 16 << 10


class BatchSize:
    """The size limit for one queue's atomic batches. It assumes one publisher per subject."""

    def __init__(self) -> None:
        self.limit = math.inf  # In bytes.
        # NATS counts only the subjects that have a message now. Keep the highest count, because a
        # queue continues to publish after readers have removed its messages.
        self._subjects = 1

    def update(self, subjects: int, *, has_written: bool) -> None:
        """Set `limit`, given the number of subjects that have messages in the stream.

        `has_written` is false until the current connection has stored a message. Until then, this
        queue's own subject may be missing from the count.
        """
        self._subjects = max(self._subjects, subjects)
        queues = self._subjects + (not has_written)
        self.limit = max(_SHARED_BYTES // queues, _SHARE_MIN) if queues > 1 else math.inf

    @property
    def warning(self) -> str | None:
        """A warning if the stream has too many subjects for each to get a safe share."""
        if self._subjects <= (most := _SHARED_BYTES // _SHARE_MIN):
            return None
        return (
            f"the stream has more than {most} subjects, so forwarding is slow, and a NATS replica "
            "can discard messages if that many queues send at once; use a separate stream for "
            f"each group of up to {most} queues"
        )
