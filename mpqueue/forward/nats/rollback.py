"""Detect a restore that does not lower the stream's last sequence number.

A restore normally lowers that number below the number of the confirmed message. The second of two
restores can raise it instead, so that the lost messages appear to have been consumed:

1. The stream has reached message 310, and a backup from message 10 is restored.
2. The forwarder sends the messages 11 to 20.
3. A backup from message 310 is restored, which discards those messages.

However, a backup is always older than the messages that it discards. A stream reports when it
stored its last message, even after that message is removed, and a restore sets that time back. The
sink therefore remembers the time at each check and after each write. If a full disk keeps the sink
from saving the time, any growth that the sink has not confirmed counts as a sign of a restore.

This works only for a stream that no other publisher writes, because any new message renews the
time. For a shared stream, see `nats.marker` and `Evidence.may_be_rebuilt`.
"""

from typing import NamedTuple

WENT_BACK = "the stream's last message is older than before, so a backup was probably restored"
GREW = (
    "the stream has grown unexpectedly, and a full disk kept the forwarder from saving the data "
    "that would rule out a restore"
)


class LastStored(NamedTuple):
    """When a stream stored its last message, according to the server's clock."""

    created: int = 0  # A hash of the stream's creation time, which identifies the stream.
    time: float = 0  # A Unix time, or 0 if the server does not know it.

    def precedes(self, other: LastStored) -> bool:
        """Return whether both describe the same stream, and this time is known to be earlier."""
        return self.created == other.created and 0 < self.time < other.time
