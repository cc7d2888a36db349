"""Encode and read the files `forward` and `logd`, which `mpqueue._core.forward_state` writes."""

import base64
import json
import os
from collections.abc import Container, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from mpqueue._model.forwarding.bases import Base, Bases, Departures, Watch
from mpqueue._model.forwarding.ledger import Change, Position, Span
from mpqueue._model.forwarding.omissions import Reboots
from mpqueue._model.offset import Offset
from mpqueue._native import xxh64
from mpqueue._util import sector_record
from mpqueue._util.queue_files import read_file
from mpqueue.exceptions import FormatError

NAME = "forward"
LOGD_NAME = "logd"
NAMES = (NAME, LOGD_NAME)
"""The state files, which have the same format. Each is named after the subcommand that owns it."""
PROGRESS_NAME = "progress"
"""The file that holds a copy of the header of `forward`.

The copy is followed by the UUID of the queue that wrote it.
"""
PLACEHOLDER = b"\0"
"""The contents of the state file `logd` if logd wrote output but had no space to save its state."""
UNSAVED, _OUTDATED, PURGED = -1, -2, -3  # Special values of `State.running`.
ALL_NAMES = 1  # The value of `State.in_doubt` for a possible loss that can affect any name.
_DECIMAL_RECEIPT_BITS = 104
# To fit in one sector, the header stores these groups of fields as lists, without their names.
_GROUPS = {
    "ids": ("queue", "sink", "name"),
    "items": ("epoch", "seq", "sent", "rejected", "passed", "reboot"),
    "offered": ("offered_epoch", "offered_seq", "offered_time"),
    "journal": ("origin", "running", "size", "bases"),
    "losses": ("lost", "unreported", "missing", "in_doubt"),
}


class Resend(NamedTuple):
    """The latest resend of records that the sink had lost."""

    time_ns: int = 0
    """The `time.time_ns()` of the resend, or 0 if there was none."""
    exact: bool = True
    """False during a resend that includes items which the sink may never have received.

    If some of those items cannot be resent, the loss is reported as "at most N items".
    """


class Retraction(NamedTuple):
    """Ranges (after, until] of records that were sent, but that the ledger no longer lists."""

    ranges: Sequence[tuple[Position, Position]]


class LastReceipt(NamedTuple):
    """The receipt (a sink's value for detecting a loss) of a destination that is no longer used."""

    # The queue's name and UUID, preceded by a hash of the sink's address. Spaces separate them.
    destination: str
    receipt: int
    # The position of the last confirmed record when the receipt was saved. The receipt cannot
    # reveal the loss of later records.
    position: Position = 0


_Named = Resend | Retraction | Reboots | LastReceipt
_Entry = Bases | Change | Departures | frozenset[int] | str | list[Watch] | _Named


class State(NamedTuple):
    """The header of the `forward` file. It is followed by the journal, which stores the ledger.

    Attributes:
        queue: The UUID of the queue's files. A backup shares it, but a recreated queue does not.
        sink: A hash of the sink's address, or "" if nothing has been forwarded.
        name: The name of the queue in the sink.
        epoch: The epoch of the last confirmed record.
        seq: The sequence number of the last confirmed record, or 0 if there is none.
        since: Earlier versions of mpqueue removed old records from the ledger. This is the highest
            sequence number that was removed in that way, or 0.
        sent: The total number of records that sinks have confirmed.
        lost: The number of confirmed records that sinks lost and that could not be resent.
        offered_epoch: The epoch of the last item that may have been sent.
        offered_seq: The sequence number of that item. After a power cut, the ledger is
            reconstructed up to this item. When the forwarder removes lost, rejected or unwritten
            records from the ledger, it can reset `offered_epoch` and `offered_seq` to 0, so that a
            reconstruction does not add those records again.
        offered_time: A Unix time in seconds. No item that was put later has been sent.
        receipt: A value that the sink uses to detect a loss. See `Source.receipt`.
        rejected: If the sink rejects an item and dead-lettering it fails, the item stays queued.
            This is the sequence number of the last such item, or 0. The earlier items that the sink
            accepted have all been durably acked.
        unreported: The part of `lost` that no forwarder has reported on exit yet.
        origin: If the queue that wrote the file was restored from a backup, this is the first epoch
            that the queue had after the restore. Otherwise 0.
        running: Whether the ledger on disk is complete. The values are:
            0: Every change has been synced.
            A positive number: Changes were written but not synced, in the epoch with this number.
            -1 (UNSAVED): Some changes were never written.
            -2 (_OUTDATED): The journal is older than the header.
            -3 (PURGED): Some changes were never written, and the queue was also purged. An item
            after `seq` may therefore have left the queue although the sink never confirmed it.
        size: The length of the journal in bytes.
        events: The queue's count of losses to corruption (`Stats.loss_events`) when a forwarder
            last reported that count on exit, or 0 if none has.
        missing: An upper bound on the confirmed records that the sink is known to lack, and that
            have been neither resent nor counted in `lost` yet.
        in_doubt: Nonzero if the sink has reported a possible loss, and the operator has not yet
            responded by passing --acked. The value is `scope_of(uuid, name)` for the affected name,
            or ALL_NAMES.
        bases: A checksum of the saved `Bases` of the current and earlier destinations. If the
            journal is incomplete, the checksum shows whether the bases in it are up to date. The
            value is 0 if there are no bases, and -1 if they were lost.
        passed: The highest sequence number that a batch has passed over, or 0. For example, a batch
            of items 5 and 7 passes over item 6. An item up to this number that the ledger does not
            list must be moved to the end of the queue, and sent under its new sequence number.
        reboot: The epoch that the queue began at the newest reboot in `Reboots`, or 0. If the
            journal does not list this epoch, the journal is out of date.
    """

    queue: str
    sink: str = ""
    name: str = ""
    epoch: int = 0
    seq: int = 0
    since: int = 0
    sent: int = 0
    lost: int = 0
    offered_epoch: int = 0
    offered_seq: int = 0
    offered_time: float = 0.0
    receipt: int = 0
    rejected: int = 0
    unreported: int = 0
    origin: int = 0
    running: int = UNSAVED
    size: int = 0
    events: int = 0
    missing: int = 0
    in_doubt: int = 0
    bases: int = 0
    passed: int = 0
    reboot: int = 0

    def pack(self) -> bytes:
        """Return the encoded header, which fits in one disk sector."""
        fields = self._asdict()
        if not self.since:
            del fields["since"]
        for group, names in _GROUPS.items():
            fields[group] = [fields.pop(name) for name in names]
        if self.receipt.bit_length() > _DECIMAL_RECEIPT_BITS:
            value = max(self.receipt, ~self.receipt)
            digits = base64.b64encode(value.to_bytes((value.bit_length() + 7) // 8, "big"))
            fields["receipt"] = ("~" if self.receipt < 0 else "=") + digits.decode()
        return sector_record.pack(fields)

    def losing(self, records: int) -> State:
        """Return a copy with `records` added to the totals of lost and of unreported records."""
        return self._replace(lost=self.lost + records, unreported=self.unreported + records)

    @property
    def target(self) -> tuple[str, str]:
        """The destination, which consists of the sink's address and the queue's name."""
        return self.sink, self.name

    @property
    def offered(self) -> Offset:
        """The offset of the last item that may have been sent.

        It is never below the last confirmed offset, even if `offered_epoch` and `offered_seq` were
        reset to 0.
        """
        return max((self.offered_epoch, self.offered_seq), (self.epoch, self.seq))

    @property
    def offset(self) -> Offset | None:
        """The offset of the last confirmed record, or None if there is none."""
        return (self.epoch, self.seq) if self.seq else None


def scope_of(uuid: str, name: str) -> int:
    """Return a hash of a queue's UUID and its name in the sink, for use in `State.in_doubt`.

    The hash has at most five digits, because space in the header is limited. A collision can make
    the forwarder ask for --acked needlessly, but cannot hide a loss.
    """
    return 2 + xxh64(f"{uuid} {name}".encode()) % 99_998


def join_scopes(first: int, second: int) -> int:
    """Merge two values of `State.in_doubt`, each of which says where records may be lost.

    0 means nowhere. If the values identify two different names, the result is ALL_NAMES.
    """
    return ALL_NAMES if first and second and first != second else first or second


def unpack_header(data: bytes) -> State | None:
    """Return the header at the start of a state file's contents, or None if it is corrupt."""
    return sector_record.unpack(data[: sector_record.SIZE], _decode)


def _decode(receipt: int | str = 0, **fields: Any) -> State:
    for group, names in _GROUPS.items():
        fields.update(zip(names, fields.pop(group, ()), strict=False))
    if isinstance(receipt, str) and receipt.startswith(("=", "~")):
        value = int.from_bytes(base64.b64decode(receipt[1:]), "big")
        receipt = ~value if receipt[0] == "~" else value
    return State(receipt=int(receipt, 16) if isinstance(receipt, str) else receipt, **fields)


def read(directory: str | os.PathLike[str], queue: str, name: str = NAME) -> State | None:
    """Return the header of a state file of the queue whose files have the UUID `queue`.

    Return None if the file is missing, empty, inaccessible or corrupt, or belongs to another queue.
    Other errors, such as EIO, propagate. Returning None for them would make the caller overwrite a
    file that may be intact.
    """
    path = os.path.join(directory, name)
    try:
        with open(path, "rb") as file:
            state = unpack_header(file.read(sector_record.SIZE))
    except FileNotFoundError, IsADirectoryError, PermissionError:
        return None
    except OSError as error:
        raise OSError(error.errno, error.strerror, path) from None
    return state if state is not None and state.queue == queue else None


def read_progress(directory: Path) -> bytes:
    """Return the contents of the file `progress`, or b"" if it is missing or inaccessible."""
    try:
        return read_file(directory / PROGRESS_NAME)
    except FileNotFoundError, PermissionError, FormatError:
        return b""


def newest(state: State, copy: bytes, lineage: Container[str]) -> State:
    """Return the newer of the two saved copies of the `forward` file's header.

    `state` is the header of the file `forward`, and `copy` is the contents of the file `progress`.
    The totals of sent and lost items never decrease, so `progress` is newer if its totals are
    higher. With equal totals, it is newer if it records a later batch for the same destination.
    Whenever `progress` is newer, the ledger in `forward` lacks the latest changes, and the
    `running` field of the result says so.

    `lineage` has the UUIDs of this queue and of the queues that it was restored from. If `progress`
    was written under any other UUID, it was left by the queue that occupied this directory before a
    restore. Its offsets then describe other items, so only its count of unreported losses is used.
    """
    progress, writer = unpack_header(copy), copy[sector_record.SIZE :].decode(errors="replace")
    if progress is None or progress.queue != state.queue:
        return state
    # Earlier versions of mpqueue did not store the writing queue's UUID, so `writer` can be "".
    if writer and writer not in lineage:
        return state.losing(max(0, progress.unreported - state.unreported))
    if (progress.sent, progress.lost) < (state.sent, state.lost):
        return state
    if progress.origin == state.origin and progress.passed > state.passed:
        state = state._replace(passed=progress.passed)
    same_bases = all(
        getattr(state, field) == getattr(progress, field) for field in ("sink", "name", "origin")
    )
    if (progress.sent, progress.lost) == (state.sent, state.lost):
        # The forwarder can flag a possible loss (`in_doubt`) without changing either total, so keep
        # the flag if either file has it.
        scope = join_scopes(state.in_doubt, progress.in_doubt)
        if not same_bases or progress.offered_time <= state.offered_time:
            return state._replace(in_doubt=scope) if progress.in_doubt else state
        progress = progress._replace(in_doubt=scope)
    trusted = same_bases and {UNSAVED, PURGED}.isdisjoint((state.running, progress.running))
    return progress._replace(size=state.size, running=_OUTDATED if trusted else UNSAVED)


def salvage(queue: str, copy: bytes) -> State:
    """Rebuild the header of a missing or corrupt `forward` file from its copy in `progress`.

    `queue` is the UUID of the queue's files, and `copy` is the contents of `progress`. If `copy` is
    corrupt or belongs to another queue, return an empty state.

    Only the totals of sent, lost and missing items are kept, so that a loss is still reported.
    `progress` is never flushed, so its other fields may be too old to show what was sent.
    """
    progress = unpack_header(copy)
    if progress is None or progress.queue != queue:
        return State(queue)
    state = State(queue, sent=progress.sent, lost=progress.lost, unreported=progress.unreported)
    return state._replace(missing=max(progress.missing, progress.sent if progress.in_doubt else 0))


def current_contents(directory: Path, lineage: Container[str]) -> bytes:
    """Return the contents of the file `forward`, with the header from `progress` if it is newer.

    If the header of `forward` is corrupt and `progress` has unreported losses, return only the
    header from `salvage()`. `lineage` has the UUIDs of this queue and of the queues that it was
    restored from.
    """
    # Read `progress` first. If it were read second, a running forwarder could update both files in
    # between, and `forward` would wrongly appear to be out of date.
    progress = read_progress(directory)
    data = read_file(directory / NAME)
    state = unpack_header(data)
    if state is None:
        copy = unpack_header(progress)
        return salvage(copy.queue, progress).pack() if copy and copy.unreported else data
    header = newest(state, progress, lineage)
    return data if header is state else header.pack() + data[sector_record.SIZE :]


def journal_line(text: bytes) -> bytes:
    """Return the JSON `text` as a line that starts with its checksum."""
    return b"%016x %b\n" % (xxh64(text), text)


def parse_journal(journal: bytes) -> tuple[list[_Entry], int]:
    """Return the entries before the first invalid one, and their total length in bytes."""
    entries: list[_Entry] = []
    length = 0
    for line in journal.splitlines(keepends=True):
        if line != journal_line(line[17:-1]):
            break
        entry = json.loads(line[17:])
        if "notes" in entry:
            entries.append(entry["notes"])
        elif "resent" in entry:
            entries.append(Resend(entry["resent"], entry.get("exact", True)))
        elif "questions" in entry:
            entries.append(frozenset(entry["questions"]))
        elif "retracted" in entry:
            entries.append(Retraction([(after, until) for after, until in entry["retracted"]]))
        elif "reboots" in entry:
            entries.append(Reboots([(epoch, position) for epoch, position in entry["reboots"]]))
        elif "left" in entry:
            entries.append(LastReceipt(*entry["left"]))
        elif "watches" in entry:
            entries.append([Watch(*each) for each in entry["watches"]])
        elif "departures" in entry:
            rows = entry["departures"]
            entries.append({tuple(key): tuple(map(Base._make, bases)) for key, bases in rows})
        elif isinstance(entry, dict):
            earlier = [Base(*base) for base in entry.pop("earlier", ())]
            entries.append((*earlier, Base(**entry)) if entry["position"] else ())
        else:
            after, until, spans = entry
            entries.append(Change(after, until, [Span(*span) for span in spans]))
        length += len(line)
    return entries, length
