"""Format item IDs and durations for messages."""


def item_name(identity: str) -> str:
    """Return an item's short display name: its original sequence number, taken from its id.

    The original sequence number stays the same when the item is requeued or dead-lettered.
    """
    return identity.rpartition(":")[2]


def human_time(seconds: float) -> str:
    """Format a duration, for example as "2.5 ms" or "3 min"."""
    if seconds < 1e-3:
        return f"{seconds * 1e6:.0f} us"
    if seconds < 1:
        return f"{seconds * 1e3:.1f} ms"
    if seconds < 120:
        return f"{seconds:.1f} s"
    if seconds < 7200:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.1f} h"
