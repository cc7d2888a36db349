"""The `forward` file, which records what `mpqueue forward` has sent to its destination.

The destination is called the sink, and the list of sent items is called the ledger.

The queue's acks do not show what was sent, because they also cover items that were dead-lettered or
consumed by another program. The file is in the queue directory so that it is always copied together
with the queue. The file's first sector contains a `State`. A journal of ledger changes follows.
`mpqueue logd` keeps its own ledger in the file `logd`, which has the same format.

Invariants:
    I1. A record is saved in the ledger before it is sent. The sink's confirmation of the record is
        saved before its item is acked.
    I2. `State.size` is the valid length of the journal. One write of the first sector therefore
        commits both the state and the new journal entries, and a process crash leaves the two
        consistent.
    I3. `State.offered` is a durable upper bound on the records that were sent. It is increased and
        synced before a later record is sent. Other changes are synced only every SYNC_S seconds, so
        after a power cut it may be unknown which records below the bound were sent. The forwarder
        resets the bound to 0 after a loss, a rejected item or a write conflict, and syncs the
        ledger at the same time.
    I4. `StateFile.incomplete` is true whenever the ledger may lack records that were sent.
    I5. The file `progress` receives a copy of each `State` of `forward`. If `forward` is replaced
        by an older copy, the newer `State` from `progress` is used, and the ledger is incomplete as
        in I4. However, if `progress` was written neither by this queue nor by a queue of which this
        one is a backup, only the count of unreported losses is taken from `progress`. If `forward`
        is missing or corrupt, only the totals of sent, lost and missing items are taken.
    I6. Missing ledger entries are normally reconstructed by assuming that the sink confirmed every
        removed item. A purge breaks that assumption. So if a full disk keeps the ledger from being
        saved after a purge, the header (`State`) is the only record of which items the sink
        confirmed. The header is then synced after each confirmation, before the confirmed items are
        acked.
    I7. Before a batch is sent, `State.passed` durably covers every item that the batch passes over.
        For example, a batch of items 5 and 7 passes over item 6, so `passed` must be at least 6.
        The field is in the header, so that a full disk cannot keep it from being saved.

If there is no space to extend the file, changes are kept in memory until forwarding has freed some.
After a crash in that period, the next forwarder may refuse to continue with the sink, but it never
skips an item.
"""

import contextlib
import errno
import json
import os
import re
import time
from collections import deque
from operator import attrgetter
from pathlib import Path
from typing import Any

from mpqueue._core.queue import Queue
from mpqueue._model.forwarding.bases import Base, Bases, Departures, Watch
from mpqueue._model.forwarding.forward_file import (
    NAME,
    PLACEHOLDER,
    PROGRESS_NAME,
    PURGED,
    UNSAVED,
    LastReceipt,
    Resend,
    Retraction,
    State,
    journal_line,
    newest,
    parse_journal,
    read,
    read_progress,
    salvage,
)
from mpqueue._model.forwarding.ledger import Change, Ledger, Position, position_of
from mpqueue._model.forwarding.omissions import Reboots
from mpqueue._native import xxh64
from mpqueue._util import descriptors, sector_record
from mpqueue.exceptions import MpqueueError
from mpqueue.reader.files import read_meta

SYNC_S = 1.0
MAX_SPANS = 1 << 16
"""The number of separate ranges of sent items that the ledger keeps. Older ones are merged."""

_MAX_RETRACTED = 1024
# The journal is rewritten when it exceeds twice its size after the last rewrite, plus this many
# bytes.
_REWRITE_BYTES = 1 << 16
# The fields of `State` whose changes are always flushed to disk at once.
_SYNCED_FIELDS = attrgetter("offered", "offered_time", "lost", "rejected")


def name_of(path: str | os.PathLike[str]) -> str:
    """Return the default name under which a queue is forwarded, based on its directory's name."""
    return re.sub(r"[^A-Za-z0-9_-]", "_", os.path.basename(path))[:64] or "queue"


def initial_contents(path: str | os.PathLike[str], queue: str) -> bytes:
    """Return the contents of `forward` for a backup of a queue that was never forwarded.

    The contents record the original queue's default name in a sink, so that the backup uses the
    same name even if its directory is named differently. `path` is the original queue's directory,
    and `queue` is the UUID of its files.
    """
    return State(queue, name=name_of(path)).pack()


class StateFile:
    """The open file that records which items have been forwarded. Only the consumer writes it.

    Attributes:
        state: The file's current header. Changes take effect on disk at the next `save()`.
        ledger: The current ledger. Change its contents only through `apply()`.
        bases: The records that count as sent although the sink does not store them under this
            queue's current UUID and name. Change it only through `rebase()`.
        bases_lost: Whether the `bases` and `departures` that were loaded do not match the checksum
            in the file's header. The flag persists across restarts, so the caller must clear it
            once the operator has passed --acked.
        departures: For each destination that was used earlier, the value that `bases` had when the
            forwarder switched away from it. Change it only through `set_departures()`.
        notes: Text that the sink saves here to detect a loss later. Change it only through
            `annotate()`.
        questions: Hashes of the possible losses for which the forwarder has requested --acked since
            its last successful connection. Change it only through `set_questions()`.
        resent: The time of the latest resend, and whether its count of items is exact. Change it
            only through `set_resent()`.
        watches: The records that the sink still has under another name or UUID, although they may
            have been counted as lost. Change it only through `set_watches()`.
        retracted: The newest ranges (after, until] of records that were sent and then left the
            ledger, such as those that were counted as lost. A failover can bring such a record
            back. Change it only through `retract()`.
        reboots: The reboots after which items were still queued. Each may have been a rollback of
            the queue's disk. Change it only through `set_reboots()`.
        last_receipts: The last receipt of each destination that the forwarder has switched away
            from. Change it only through `leave()`.
        corrupt: Whether the file had contents that could not be used.
        incomplete: Whether the ledger that was loaded may lack records up to `state.offered`.
        purged: Whether a purge may have removed items since the ledger was last saved (I6).
        synced: Normally None. A power cut can leave the header in `forward` older than its copy in
            `progress`. `state` then comes from `progress`, and this attribute has the older header,
            which matches the loaded ledger. `ledger_recovery` reconstructs the entries that came
            after it. It is set only if `progress` counts more confirmed records and both headers
            have the same `_SYNCED_FIELDS`.
    """

    def __init__(self, queue: Queue[Any], name: str = NAME) -> None:
        """Open the file `name` in the queue directory, creating it if necessary, and load it.

        Corrupt or incomplete contents do not raise an error. They set the attributes `corrupt`,
        `incomplete` or `bases_lost` instead.
        """
        queue._check_path()  # Do not open the file of another queue that has replaced this one.
        self.name = name
        self._queue = queue
        found = read(queue.path, queue._files_uuid, name)
        state = found or State(queue._files_uuid)
        self._directory = Path(queue.path)
        self._paths = os.path.join(queue.path, name), os.path.join(queue.path, "meta")
        self._file = descriptors.open_like(*self._paths)
        self._writer = queue.uuid.encode()
        self._progress: descriptors.Descriptor | None = None
        if name == NAME and found is not None:
            lineage = {queue.uuid, *dict(read_meta(self._directory)[0].previous_uuids)}
            state = newest(found, read_progress(self._directory), lineage)
        elif name == NAME:
            state = salvage(queue._files_uuid, read_progress(self._directory))
        # `state.events` counts the losses to corruption that were already reported. The queue's own
        # count of losses can be lower after a power cut or in a backup. Lower `events` to match, or
        # the next losses would seem to have been reported. In a new file `events` is 0, so all
        # losses are reported again.
        state = state._replace(events=min(state.events, queue._counter_stats().loss_events))
        self.ledger = Ledger(position_of(state.offset))
        self.bases: Bases = ()
        self.departures: Departures = {}
        self.notes = ""
        self.questions: frozenset[int] = frozenset()
        self.resent = Resend()
        self.watches: list[Watch] = []
        self.reboots = Reboots()
        self.last_receipts: dict[str, LastReceipt] = {}
        self.retracted: deque[tuple[Position, Position]] = deque(maxlen=_MAX_RETRACTED)
        self.corrupt = found is None and os.pread(self._fileno(), 2, 0) not in (b"", PLACEHOLDER)
        self._size = self._replay(state.size)
        intact = self._size == state.size and state.running in (0, queue._counter_stats().epoch)
        self.incomplete, self.purged = not intact, state.running == PURGED
        self.state = state if intact else state._replace(running=0)
        self.synced: State | None = None
        if found and self._size == found.size and 0 < found.running < queue._counter_stats().epoch:
            same = _SYNCED_FIELDS(found) == _SYNCED_FIELDS(state) and state.running != UNSAVED
            self.synced = found if same and found.sent < state.sent else None
        self._saved: State | None = None
        self._pending: list[bytes] = []
        if state.reboot > max(dict(self.reboots.confirmed), default=0):
            # The file's header records a newer reboot than its journal does. It is therefore
            # unknown which items the sink had confirmed before that reboot, so assume that it had
            # confirmed none.
            self.set_reboots(Reboots([(state.reboot, 0)]))
        # `state.bases` is a checksum of `self.bases` and `self.departures`, which were just loaded
        # from the journal. Earlier versions of mpqueue included each range's `receipt` field in
        # that checksum, so accept both forms.
        accepted = 0, self._checksum_bases(), _checksum(self.departures, self.bases)
        self.bases_lost = state.bases not in accepted
        outdated = self._size != state.size or state.running in (UNSAVED, PURGED)
        if self.bases_lost or (outdated and not state.bases):
            # `self.bases` lists the items that were sent under earlier UUIDs or names. It was
            # loaded from an incomplete journal and may be out of date. Discard it, because an
            # outdated list could make the forwarder skip items that the sink lacks.
            self.rebase(())
        # `_rewrite_at` is the journal size at which the file is compacted. Compute it from only the
        # newest MAX_SPANS ranges, which are those that compacting keeps. If older ranges counted
        # too, each restart would raise `_rewrite_at` above the journal's size, and a series of
        # short runs would never compact the file.
        kept = Change(0, self.ledger.end, self.ledger.spans[-MAX_SPANS:])
        self._rewrite_at = _REWRITE_BYTES + 2 * len(_entry(kept))
        self._unsaved = False  # Whether the file lacks a change because the disk was full.
        self._synced = time.monotonic()
        self._changed = False
        self._name_synced = False

    def _replay(self, size: int) -> int:
        """Load up to `size` bytes of the journal, and return how many bytes were valid.

        Loading stops at the first invalid entry.
        """
        entries, length = parse_journal(os.pread(self._fileno(), size, sector_record.SIZE))
        for entry in entries:
            if isinstance(entry, Change):
                self.ledger.apply(entry)
            elif isinstance(entry, str):
                self.notes = entry
            elif isinstance(entry, frozenset):
                self.questions = entry
            elif isinstance(entry, Resend):
                self.resent = entry
            elif isinstance(entry, Retraction):
                self.retracted += entry.ranges
            elif isinstance(entry, Reboots):
                self.reboots = entry
            elif isinstance(entry, LastReceipt):
                self.last_receipts[entry.destination] = entry
            elif isinstance(entry, list):
                self.watches = entry
            elif isinstance(entry, dict):
                self.departures = entry
            else:
                self.bases = entry
        return length

    def _checksum_bases(self) -> int:
        # Leave out each range's receipt, the value with which the sink detects lost records. Any
        # periodic check of the sink can change a receipt, and a full disk or a power cut can keep
        # that change from reaching the journal. The checksum must still match in that case, because
        # the ranges are correct and can be used with their previous receipts.
        departures = {key: _without_receipts(bases) for key, bases in self.departures.items()}
        return _checksum(departures, _without_receipts(self.bases))

    def _header(self, size: int) -> State:
        """Return the state to write at the start of the file, for a journal of `size` bytes."""
        bases = -1 if self.bases_lost else self._checksum_bases()
        return self.state._replace(size=size, bases=bases)

    def _fileno(self) -> int:
        # Reopen the file if other code closed its descriptor, as a daemonizing process does.
        if self._file.lost:
            self._file = descriptors.open_like(*self._paths)
        return self._file.fileno()

    def apply(self, change: Change) -> None:
        """Update the ledger in memory. The next `save()` writes the change."""
        self._pending.append(_entry(change))
        self.ledger.apply(change)

    def rebase(self, bases: Bases) -> None:
        """Set the ranges that count as sent, but not under the queue's current UUID and name.

        The next `save()` writes them to the file.
        """
        if bases != self.bases:
            self._pending.append(_bases_entry(bases))
            self.bases = bases

    def set_departures(self, departures: Departures) -> None:
        """Replace `departures`, the saved `bases` of each destination that was used earlier.

        They say where the earlier records are stored, in case the forwarder returns to that
        destination. The next `save()` writes them to the file.
        """
        if departures or self.departures:
            self._pending.append(_departures_entry(departures))
            self.departures = departures

    @property
    def is_saved(self) -> bool:
        """False if a full disk has kept `save()` from writing a change."""
        return not self._unsaved

    def annotate(self, notes: str) -> None:
        """Set `notes`, the text in which the sink keeps extra data for detecting a loss.

        The next `save()` writes it to the file.
        """
        if notes != self.notes:
            self._pending.append(_named_entry(notes=notes))
            self.notes = notes

    def set_questions(self, questions: frozenset[int]) -> None:
        """Set the hashes of the possible losses that require --acked.

        The next `save()` writes them to the file.
        """
        if questions != self.questions:
            self._pending.append(_named_entry(questions=sorted(questions)))
            self.questions = questions

    def set_resent(self, resend: Resend) -> None:
        """Record the time of the latest resend. The next `save()` writes it."""
        self._pending.append(_named_entry(resent=resend.time_ns, exact=resend.exact))
        self.resent = resend

    def set_watches(self, watches: list[Watch]) -> None:
        """Set the ranges of records to keep checking under the queue's former names or UUIDs.

        The next `save()` writes them to the file.
        """
        if watches != self.watches:
            self._pending.append(_named_entry(watches=watches))
            self.watches = watches

    def set_reboots(self, reboots: Reboots) -> None:
        """Replace the list of the machine's reboots at which items were still queued.

        The next `save()` writes it to the file.
        """
        if reboots != self.reboots:
            self._pending.append(_named_entry(reboots=reboots.confirmed))
            self.reboots = reboots

    def leave(self, last: LastReceipt) -> None:
        """Remember the receipt of the destination that the forwarder is switching away from.

        A receipt is a value with which the sink can later detect that it has lost records. It is
        needed if the forwarder returns to that destination. The next `save()` writes it to the
        file.
        """
        self._pending.append(_named_entry(left=last))
        self.last_receipts[last.destination] = last

    def retract(self, ranges: list[tuple[Position, Position]]) -> None:
        """Remember ranges of records that were sent, but that the ledger no longer lists.

        The next `save()` writes them to the file.
        """
        if ranges:
            self._pending.append(_named_entry(retracted=ranges[-_MAX_RETRACTED:]))
            self.retracted += ranges

    def clear(self) -> None:
        """Forget the sink and which records were sent to it. The next `save()` commits this.

        Only the totals `sent`, `lost`, `unreported` and `events` are kept in the header.
        """
        self.apply(Change(0, self.ledger.end))
        self.rebase(())
        self.set_departures({})
        self.set_watches([])
        self.ledger.confirmed = self.ledger.sink = 0
        self.incomplete = False
        old = self.state
        self.state = State(
            old.queue, sent=old.sent, lost=old.lost, unreported=old.unreported, running=0
        )._replace(events=old.events)

    def unreported_events(self) -> int:
        """Return the number of losses to corruption that no forwarder has reported yet."""
        return self._queue._counter_stats().loss_events - self.state.events

    def save(self, state: State) -> None:
        """Write the header `state` to the file, with any unsaved changes to the ledger.

        The file is synced if the last sync is at least SYNC_S seconds old. If the file cannot be
        extended, the changes stay in memory, and a later call tries to write them. Other write
        errors raise OSError. If the journal has grown too long, the file is replaced with a
        compacted one.
        """
        entries = b"".join(self._pending)
        if entries and not self._unsaved:
            if self._write(entries, sector_record.SIZE + self._size):
                self._size += len(entries)
            else:
                self._unsaved = True
        self.state = state
        self._commit(self._header(self._size))
        self._pending.clear()
        due = time.monotonic() - self._synced >= SYNC_S
        if self._size > self._rewrite_at or (self._unsaved and due):
            self._rewrite()
        if due:
            self.sync()

    def sync_or_discard_journal(self) -> None:
        """Flush the file to disk.

        If a full disk kept a change from being written, the journal is out of date. In that case,
        discard the journal first.
        """
        if self._unsaved:
            self._size = 0
            self.save(self.state)
        self.sync()

    def _pack(self, state: State) -> bytes:
        unsaved_as = PURGED if self.purged else UNSAVED
        return (state._replace(running=unsaved_as) if self._unsaved else state).pack()

    def _commit(self, state: State) -> None:
        self.purged &= self._unsaved
        header = self._pack(state)
        self._unsaved |= not self._write(header, 0)
        self._saved = state
        if self.purged:
            self._flush()
        if self.name == NAME:
            self._write_progress(header)
        elif self._unsaved and state.sent and not os.fstat(self._fileno()).st_size:
            # The state file `logd` is still empty, because the disk had no space for its header.
            # Extend the file to one zero byte (PLACEHOLDER), so that the next run can tell that log
            # records were written to the output. On a full disk, even that can fail.
            with contextlib.suppress(OSError):
                os.ftruncate(self._fileno(), len(PLACEHOLDER))
                os.fsync(self._fileno())

    def _write_progress(self, header: bytes) -> None:
        """Copy `header` to the file `progress`, unless the disk is full.

        Skipping the write is harmless, because `progress` is used only if it is newer than
        `forward`.
        """
        path = f"{self._directory}/{PROGRESS_NAME}"
        try:
            if self._progress is None or self._progress.lost:
                self._progress = descriptors.open_like(path, self._paths[1])
            os.pwrite(self._progress.fileno(), header + self._writer, 0)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise OSError(error.errno, error.strerror, path) from None

    def _write(self, data: bytes, offset: int) -> bool:
        """Write to the file, and return whether all of `data` was written.

        If the disk is full or the quota is exceeded, return False. For other errors, raise OSError.

        On a copy-on-write filesystem, even overwriting the header can fail for lack of space. Raise
        OSError in that case too. If forwarding continued, the old header would not cover the newly
        sent records, and the next run could not detect their loss.
        """
        self._changed = True
        try:
            return os.pwrite(self._fileno(), data, offset) == len(data)
        except OSError as error:
            outdated = not offset and os.fstat(self._fileno()).st_size >= sector_record.SIZE
            if outdated or error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise OSError(error.errno, error.strerror, self._paths[0]) from None
            return False

    def _rewrite(self) -> None:
        """Replace the file with one whose journal has the current ledger, without its history.

        Ranges older than the newest MAX_SPANS are summarized first. If the new file cannot be
        written, the old one is kept and no error is raised.
        """
        self.ledger.summarize(MAX_SPANS)
        journal = b"".join(
            [
                _departures_entry(self.departures),
                _named_entry(questions=sorted(self.questions)),
                _named_entry(resent=self.resent.time_ns, exact=self.resent.exact),
                _named_entry(watches=self.watches),
                _named_entry(reboots=self.reboots.confirmed),
                *(_named_entry(left=each) for each in self.last_receipts.values()),
                _named_entry(retracted=[*self.retracted]),
                _entry(Change(0, self.ledger.end, self.ledger.spans)),
                _named_entry(notes=self.notes),
                _bases_entry(self.bases),
            ]
        )
        state = self._header(len(journal))
        data = state.pack() + journal
        temporary = self._directory / f"making-{os.urandom(8).hex()}"
        self._rewrite_at = _REWRITE_BYTES + 2 * self._size
        try:
            # This raises an OSError if another queue has replaced this one.
            self._queue._check_path()
            with contextlib.closing(descriptors.open_like(str(temporary), self._paths[1])) as file:
                if os.pwrite(file.fileno(), data, 0) != len(data):
                    return
                os.fdatasync(file.fileno())
            # After the rename, the open descriptor refers to the old file. If this call is
            # interrupted before it reopens the file, None keeps close() from writing to it.
            self._saved = None
            temporary.rename(self._paths[0])
        except OSError:
            return
        finally:
            with contextlib.suppress(OSError):
                temporary.unlink()
        self._file.close()
        self._file = descriptors.open_like(*self._paths)
        self._size, self._unsaved, self._name_synced = len(journal), False, False
        self._saved, self._rewrite_at = state, _REWRITE_BYTES + 2 * len(journal)
        self.sync()

    def _flush(self) -> None:
        if self._changed:
            try:
                os.fdatasync(self._fileno())
            except OSError as error:
                raise OSError(error.errno, error.strerror, self._paths[0]) from None
            self._changed = False

    def sync(self) -> None:
        """Flush to disk everything that `save()` has written, and the file's directory entry."""
        self._flush()
        if not self._name_synced:
            with descriptors.directory(self._directory) as directory:
                try:
                    os.fsync(directory)
                except OSError as error:
                    raise OSError(error.errno, error.strerror, str(self._directory)) from None
            self._name_synced = True
        self._synced = time.monotonic()

    def _clear_losses(self, state: State) -> None:
        """Record that the losses in `state` have been reported.

        The user learns of the losses from the exit status. If the process is killed after this call
        but before it exits, the losses are therefore never reported. To keep that interval short,
        this is the last write to the file, and it is not flushed. At worst, a power cut undoes the
        write, and the next run reports the same losses again.
        """
        cleared = state._replace(unreported=0)
        with contextlib.suppress(MpqueueError):
            cleared = cleared._replace(events=self._queue._counter_stats().loss_events)
        if cleared != state:
            if self.name == NAME:
                self._write_progress(self._pack(cleared))
            self._write(self._pack(cleared), 0)

    def close(self, *, reported: bool = False) -> None:
        """Record that the run has ended, sync the file and close it. Write errors are ignored.

        Changes that were not passed to `save()` are dropped.

        Args:
            reported: Whether the caller tells the user about the lost records that are counted in
                `state.unreported`. If so, that count and `unreported_events()` are reset to 0.
        """
        with contextlib.suppress(OSError):
            if self._unsaved and not self._pending:
                self._rewrite()
            if self._saved is not None:
                self._commit(self._saved._replace(running=0))
                self.sync()
                if reported:
                    self._clear_losses(self._saved)
        self._file.close()
        if self._progress is not None:
            self._progress.close()


def _without_receipts(bases: Bases) -> Bases:
    return tuple(base._replace(receipt=0) for base in bases)


def _checksum(departures: Departures, bases: Bases) -> int:
    if not departures and not any(base.uuid for base in bases):
        return 0
    return xxh64(_departures_entry(departures) + _bases_entry(bases)) >> 32 | 1


def _entry(change: Change) -> bytes:
    spans = b",".join(b"[%d,%d,%d,%d]" % span for span in change.spans)
    return journal_line(b"[%d,%d,[%b]]" % (change.after, change.until, spans))


def _named_entry(**fields: Any) -> bytes:
    return journal_line(json.dumps(fields).encode())


def _departures_entry(departures: Departures) -> bytes:
    # The JSON key `position` is never used. It is still written because the checksum in
    # `State.bases` is computed from this line, so removing the key would invalidate the checksums
    # in existing files.
    return _named_entry(position=0, departures=[*departures.items()])


def _bases_entry(bases: Bases) -> bytes:
    *earlier, newest = bases or (Base(),)
    fields = newest._asdict()
    if not newest.name:
        del fields["name"]
    if earlier:
        fields["earlier"] = [base if base.name else base[:-1] for base in earlier]
    return _named_entry(**fields)
