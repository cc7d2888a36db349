"""Find the removed stream entries that a check must examine, and describe their loss.

This module performs no I/O.
"""

from typing import Any, NamedTuple

from mpqueue._util.plural import count
from mpqueue.forward.redis.groups import History
from mpqueue.forward.redis.info import counters
from mpqueue.forward.redis.primary import rename_command
from mpqueue.forward.redis.receipt import MODULUS, Receipt
from mpqueue.forward.sink import IN_DOUBT, SinkRefused

HIDDEN_SKIP = (
    "cannot verify that the trimmed entries were read, because the server has restarted or failed "
    "over since the last check; no entry was lost, provided that readers trim only acked entries"
)


class Comparison(NamedTuple):
    """The changes to a stream since the last check, and the saved data that still applies."""

    history: History
    # The stream's counters at the last check, or empty ones if those no longer apply. New removals
    # are counted from these values.
    known: Receipt
    checked: int  # The removed entries up to this sequence number were already checked for a loss.
    moved: bool  # Whether the stream's first entry or highest deleted ID has changed since `known`.
    changed: bool  # Whether there may be removals that no check has examined.


def compare(
    stream: dict[str, Any], before: Receipt, known: Receipt, history: History
) -> Comparison:
    """Return the `Comparison` of `stream`, a result of XINFO STREAM, with the last check.

    `before` has the stream's counters from the last check, and `history` has the consumer groups'
    acks up to that check. `known` equals `before`, but is empty if `before` turned out to describe
    another stream.
    """
    now = counters(stream)
    if known != before:  # The saved counters describe another stream, and so does the history.
        history = History()
    checked = min(now.trimmed, known.trimmed if history.postponed is None else history.postponed)
    if now.seq < before.seq or now.trimmed < before.trimmed:
        history, known = history.roll_back(now.seq), Receipt()
        # The stream has returned to an older state. It may even be an incomplete stream that the
        # operator had renamed to force a resend. Unless no resend has replaced the stream
        # (`original`), check all of its removed entries again.
        checked = checked if history.original else 0
    moved = (known.trimmed, known.deleted) != (now.trimmed, now.deleted)
    if history.postponed is not None:
        return Comparison(history, Receipt(), checked, moved, changed=True)
    changed = moved or (now.removed - known.removed) % MODULUS != 0
    return Comparison(history, known, checked, moved, changed)


def may_hide_skip(since: Comparison, term: int, trimmed: int) -> bool:
    """Return whether a restart or failover may hide that the groups skipped trimmed entries.

    `term` is the server's current `History.term`, and the stream was trimmed up to the sequence
    number `trimmed`. The entries are in doubt if no group had reached them at the last check.
    """
    positions = [each.position for each in since.history.groups.values()]
    is_beyond = bool(positions) and max(since.checked, *positions) < trimmed
    return is_beyond and since.history.term not in (0, term)


def refusal(key: str, problem: str) -> SinkRefused:
    """Return the error for entries that may be missing from the stream `key`."""
    return SinkRefused(
        f"{problem}. To resend the acked items, run {rename_command(key)} and run the forwarder "
        "again. To continue without them, pass --acked skip"
    )


def describe_unconfirmed(key: str, seq: int | None) -> str:
    """Return the error text for a stream that may lack items up to the sequence number `seq`.

    The stream is one that the queue wrote under a former UUID or name.
    """
    return (
        f"{key} may be an incomplete copy: Redis reports too few added entries to confirm that the "
        f"stream received all items up to {seq}. After a restore of the queue, an intact stream "
        "that was trimmed can also cause this error. In that case, if the stream was never "
        "replaced and the original queue found no loss, pass --acked skip --trust-backup"
    )


def describe_extent(missing: int) -> str:
    """Return a phrase such as "the stream lacks at least 3 items", or "" if `missing` is 0.

    The sink passes the phrase to `Source.acked()` to describe the extent of a possible loss.
    """
    return f"the stream lacks at least {count(missing, 'item')}" if missing else ""


def describe_loss(key: str, unread: int, ambiguous: bool, undone: bool) -> str:
    """Explain why the stream `key` may have lost entries that readers have not processed.

    The text describes the first of `unread`, `ambiguous` and `undone` that is true. If none is, the
    text says that an earlier run found a possible loss.

    Args:
        key: The name of the stream.
        unread: A lower bound on the entries that were removed before a group processed them.
        ambiguous: Whether the stream was trimmed beyond a consumer group's position, in a range for
            which the forwarder has no exact record of the items that it sent.
        undone: Whether a restart or failover may have brought back the incomplete stream that a
            resend had replaced.
    """
    if unread:
        return (
            f"at least {count(unread, 'item', 'were')} removed from {key} without being read and "
            "acknowledged by any consumer group. Resetting a group can also cause this error. To "
            "remove only processed items in the future, trim with XTRIM MINID"
        )
    if ambiguous:
        return (
            f"items that readers have not processed may have been removed from {key}. The stream's "
            "first entry is beyond the position of a consumer group, and the forwarder has no "
            "exact record of the items it sent in between. To avoid this error in the future, trim "
            "with XTRIM MINID at the group's last delivered ID"
        )
    if undone:
        return (
            "the server has restarted or failed over since the last check, and entries were "
            f"removed from {key}. The server may have restored the incomplete stream that an "
            "earlier resend replaced, so items that readers have not processed may have been lost"
        )
    return IN_DOUBT
