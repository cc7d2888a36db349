"""Interpret the results of XINFO STREAM and XINFO GROUPS. This module performs no I/O."""

from typing import Any

from mpqueue.forward.redis.foreign import entry_offset
from mpqueue.forward.redis.receipt import MODULUS, Receipt

NO_ID = b"0-0"


def may_have_read(group: dict[str, Any]) -> bool:
    """Return whether a group may have read an entry.

    `group` is an element of the result of XINFO GROUPS. If this function returns False, a command
    such as XGROUP CREATE has set the group's last delivered ID. That ID then does not show that the
    group has read the earlier entries.
    """
    return bool(group["consumers"] or group.get("entries-read", True))  # Redis 7 added the field.


def counters(stream: dict[str, Any]) -> Receipt:
    """Return a stream's current counters as a `Receipt`, given its result of XINFO STREAM."""
    (trimmed, deleted), added = removed_until(stream), stream.get("entries-added", 0)
    removed = max(0, added - stream["length"])
    return Receipt(seq_of(last_id_of(stream)), added, trimmed, deleted % MODULUS, removed=removed)


def has_every_entry(stream: dict[str, Any]) -> bool:
    """Return whether no entry was ever removed. The result is False before Redis 7."""
    return bool(stream.get("entries-added") == stream["length"])


def removed_until(stream: dict[str, Any]) -> tuple[int, int]:
    """Return (trimmed, deleted), two sequence numbers that show how far entries were removed.

    `trimmed` is the sequence number just before that of the first entry. In an empty stream, it is
    that of the last entry that was added. `deleted` is the highest sequence number that XDEL has
    removed, or 0.
    """
    trimmed = (
        seq_of(stream["first-entry"][0]) - 1 if stream["length"] else seq_of(last_id_of(stream))
    )
    return trimmed, seq_of(stream.get("max-deleted-entry-id", NO_ID))


def seq_of(entry_id: bytes) -> int:
    """Return the sequence number of the item with this entry ID, or 0 if the ID ends in -0."""
    return (entry_offset(entry_id) or (0, 0))[1]


def last_id_of(stream: dict[str, Any]) -> bytes:
    """Return the highest ID that was ever added to a stream."""
    last = stream["last-generated-id"]
    return last if isinstance(last, bytes) else str(last).encode()
