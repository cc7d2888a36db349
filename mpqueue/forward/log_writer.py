"""The forwarder that `mpqueue logd` runs, which writes each item as text to a rotating file.

Its ledger is in the queue's file `logd`, separate from the ledger of `mpqueue forward`. Each of the
two commands therefore treats the other like any other consumer. Unlike `mpqueue forward`, logd
keeps writing if the log file does not match the ledger, because repeating a line is better than
stopping the log.

The checkpoint file beside the log (`LOG.mark`) holds the checkpoint, which includes the position of
the last record that was written.

I1  The ledger lists every acked record that may have been written to the current log. A listed
    record after the checkpoint's position is missing from the log, so logd writes it again or
    counts it as lost. The ledger is cleared only if it does not describe the current log. If the
    ledger is lost or outdated, the acked items that it lacks are added as possibly written.
I2  If the part of the log that the checkpoint covers has changed, writing resumes after the last
    record that is found in the log. Counting lines would not be enough, because lines that other
    programs append can hide a loss. Lines that are missing before that record are counted as lost.
    If no record is found, all records of the file count as missing, with the exceptions in
    `LogWriter._count_suffices`.
I3  If the checkpoint vanishes or an unknown file replaces the log, the end of the log is compared
    with the records that the queue still stores. The records after the matching one count as
    missing. If none matches, every record counts as missing. The exception is an unknown file that
    is evidently a new log to which another program has written. See `LogWriter._locate`.
I4  If a restored log has fewer lines than the ledger has records, logd only warns. The backup may
    have omitted rotated files, or an operator may have deleted them on purpose. Lines have no IDs,
    so logd cannot tell which records are absent.
I5  After a rotation, logd expects a new log. If that log ends with records that logd has already
    written, it is a restored copy, and logd writes the later records again. Any other contents do
    not imply a loss, because another program may have written them after the rotation.
"""

import json
import os
import shlex
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from types import SimpleNamespace
from typing import Any, BinaryIO

from mpqueue._core.consumer import Item
from mpqueue._core.forward_state import StateFile, name_of
from mpqueue._core.ledger_recovery import possibly_sent
from mpqueue._core.queue import Queue
from mpqueue._model.forwarding.forward_file import LOGD_NAME
from mpqueue._model.forwarding.ledger import Change, Ledger, Position, offset_of, position_of
from mpqueue._model.forwarding.omissions import Omissions
from mpqueue._model.offset import Offset
from mpqueue._sinks.files.checkpoint import read_rotated
from mpqueue._sinks.files.line_files import (
    CHUNK,
    LineReader,
    endings,
    head_of,
    names_of,
    read,
    summarize,
)
from mpqueue._sinks.files.text_log import Delta, Matcher
from mpqueue._sinks.offsets import Offsets
from mpqueue._util.descriptors import stat_first
from mpqueue._util.plural import count
from mpqueue.codecs.registry import require_key
from mpqueue.exceptions import CodecError
from mpqueue.forward import history
from mpqueue.forward.feed import Feed
from mpqueue.forward.forwarder import Forwarder
from mpqueue.forward.log_file import LogFile
from mpqueue.forward.reconcile import Reconciler
from mpqueue.forward.record import Record, Records
from mpqueue.forward.run import address_of
from mpqueue.forward.sink import SinkChanged, SinkRefused
from mpqueue.pipeline import ONCE_ID

_COMPARED_RECORDS = 8  # This many consecutive records are compared with the end of a log.
# After a rotation, the log should be new. It counts as a restored copy if it ends with this many
# consecutive records that logd wrote earlier, or if its last CHUNK bytes contain _COMPARED_RECORDS
# such records. Fewer do not count, because another program's lines can equal a record by chance.
_RESTORED_RECORDS = 2
# logd uses the state file's text field `notes` for the name of the log's line format (`style`).
_MIXED = "mixed"  # Is stored in `notes` instead if the log may have lines in several formats.
_SHARED = " shared"  # Is appended to `notes` if another queue has also written to the log.

_UNIDENTIFIED = "that could not be rewritten, because the missing lines cannot be identified"
_EMPTIED_TWICE = (
    "because it was emptied again, and logd restores each erased line only once; rotate the log by "
    "renaming it, or keep a readable copy in the same directory"
)


class _Lines(Records):
    """Convert items to records whose bodies are lines, or are empty if decoding fails."""

    def __init__(self, queue: Queue[Any], offsets: Offsets, line: Callable[[Any], bytes]) -> None:
        super().__init__(offsets)
        self.queue = queue
        self.line = line

    def of(self, items: Sequence[Item[Any]]) -> list[Record]:
        first, last = self._offsets.of(items[0])[0], self._offsets.of(items[-1])[0]
        records = []
        for item in items:
            try:
                body = self.line(item)
            except CodecError:
                require_key(self.queue, item.body)
                body = b""
            offset = (first, item.seq) if first == last else self._offsets.of(item)
            records.append(tuple.__new__(Record, (offset, body, {}, item.enqueued_at)))
        return records


class _Ending:
    """Finds records in the last bytes of a log file, which may include other programs' lines."""

    def __init__(self, data: bytes) -> None:
        self.text = b"\n" + data
        self._lines = set(data.split(b"\n"))

    def end_of(self, body: bytes) -> int:
        """Return the byte offset in `text` just after the last occurrence of `body`, or 0."""
        part = (b"\n" + body)[-CHUNK // 2 :]
        _, is_whole, line = part[:-1].rpartition(b"\n")
        if (is_whole and line not in self._lines) or (at := self.text.rfind(part)) < 0:
            return 0
        return at + len(part)


class LogWriter(Forwarder):
    """Forward a queue to a `LogFile`. The function `line` converts each item to bytes to log."""

    undecodable = False
    """Whether an item could not be decoded."""
    style = "default"
    """The name of the line format. A search of the log cannot find lines in any other format."""

    _state: StateFile
    _needs_bytes = False

    def __init__(
        self, queue: Queue[Any], file: LogFile, line: Callable[[Any], bytes], **options: Any
    ) -> None:
        super().__init__(queue, file, linger=0, **options)
        self._file = file
        self._line = line
        self._records = _Lines(queue, self._offsets, line)
        self._start_over = False
        self._state_size: int | None = None  # The size of logd's state file, if the file existed.
        self._resumed_at: Position = 0
        self._reached = True  # Also retry if the file changes during the first connection.

    def run(self, **options: Any) -> None:
        """Run the forwarder. If the log does not match the queue, write all queued items again."""
        try:
            try:
                super().run(**options)
            except SinkRefused:
                self._warn(
                    f"{self._queue.path}: the queue was replaced by an older copy, so all queued "
                    "records are written and some may be repeated"
                )
                self._start_over = True
                super().run(**options)
        finally:
            self._file.release()
        # Set `undecodable` if this run may have dead-lettered items that an earlier run failed to
        # decode. This run does not try to decode those items again, so _reject() does not set it.
        self.undecodable |= bool(self.dead and self._state.state.rejected)

    def _use_choice(self) -> str:
        return "skip"

    def _open_state(self) -> StateFile:
        found = stat_first(os.path.join(self._queue.path, LOGD_NAME))
        self._state_size = found.st_size if found else None
        self._state = StateFile(self._queue, LOGD_NAME)
        if self._start_over:
            self._clear_ledger()
            self._start_over = False
        return self._state

    def _reconciler(self, file: StateFile) -> Reconciler:
        reconciler = super()._reconciler(file)
        self._attach()
        return reconciler

    def _connect(self, reconciler: Reconciler, file: StateFile) -> None:
        if self._file.stale:
            self._attach()
        super()._connect(reconciler, file)

    def _pump(self, feed: Feed, reconciler: Reconciler, once: bool, interval: float) -> None:
        super()._pump(feed, reconciler, once, interval)
        # The log is `stale` if its checkpoint file has changed or vanished. Periodic checks allow
        # that while the log's directory is missing, because the directory may reappear. The run
        # must not end with a stale log, so raise an error that makes the forwarder reopen it.
        if self._file.stale:
            raise SinkChanged(
                "another program has changed, replaced or deleted the checkpoint file (.mark)"
            )

    def _allow_expiry(self, reconciler: Reconciler, checked_ns: int) -> None:
        if not self._file.stale:
            super()._allow_expiry(reconciler, checked_ns)

    def _is_rewriting(self) -> bool:
        """Return whether the log has lost confirmed records that are yet to be written again."""
        return self._state.state.receipt < 0

    def _begin_rewriting(self) -> None:
        """Note that the log has lost confirmed records. The caller must save the state file."""
        self._state.state = self._state.state._replace(receipt=-1)

    def _attach(self) -> None:
        """Open the log, and warn if it was restored without some of its older records."""
        ledger, resending = self._state.ledger, self._is_rewriting()
        log = self._file.attach(self._resume, Matcher(self._rewind, self._locate, self._recognize))
        if not self._file._load_omissions():
            # The checkpoint file has no list of the items that the log lacks, because that file is
            # new or logd was killed while creating it. An earlier list may have been lost, so save
            # a list which says that any item up to the current position may be absent.
            self._file._save_omissions(json.dumps(Omissions(start=position_of(log.position))))
        if not log.was_restored and (resending or self._resumed_at >= ledger.confirmed):
            return
        files = filter(None, (read(name, summarize) for name in names_of(log.path)))
        written = self._count_records(0, position_of(log.position))
        if (absent := written - sum(each.lines for each in files)) > 0:
            self._warn(
                f"{self._file.name}: the log was restored or rolled back, and its files lack "
                f"{count(absent, 'earlier record')}, which will not be written again. Unless the "
                "older logs were removed on purpose, check whether the backup has omitted a file"
            )

    def _resume(self, uuid: str, last: Offset) -> Offset:
        """Choose the offset after which logd resumes writing, and update the ledger to match.

        `uuid` and `last` are the queue UUID and the offset in the log's checkpoint. If the log has
        no checkpoint, they are "" and (0, 0). The result is normally `last`. It is (0, 0) if all
        queued items must be written, for example because the ledger describes another log.
        """
        file, ledger, position = self._state, self._state.ledger, position_of(last)
        address, origin = address_of(self._file), self._offsets.first_epoch
        # If the queue was restored from a backup, remove the unconfirmed records from the ledger.
        # The original queue may never have written them.
        if file.state.origin < origin:
            file.apply(Change(ledger.confirmed, ledger.end))
        ancestors = dict(self._offsets.ancestors)
        # Ignore the epochs that the original queue began after the backup, because this queue uses
        # the same epoch numbers for different items.
        if uuid in ancestors:
            position = min(position, position_of((ancestors[uuid] + 1, 0)) - 1)
        related = uuid == self._queue.uuid or uuid in ancestors
        # A missing ledger is normal on the first run, so treat it as lost only if logd has run
        # before. A nonempty state file shows that. So does a checkpoint from this queue or its
        # original, with one exception: if the state file is empty and the checkpoint has no
        # position, the earlier run was stopped before it wrote anything.
        has_run = self._state_size or (related and (position or self._state_size is None))
        ledger_lost = bool(has_run) and not file.state.sink
        outdated = file.state.sink == address and not ledger.explains(position)
        if ledger_lost or (uuid == self._queue.uuid and outdated):
            position = self._extend_ledger(position if related else 0)
        same_path = (ledger_lost or file.state.sink == address) and ledger.confirmed > 0
        if same_path and not uuid:  # The log's checkpoint file is missing or corrupt.
            uuid, position = self._queue.uuid, self._position_without_checkpoint(position)
        own = uuid == self._queue.uuid
        related |= own
        recorded = ledger.kind_at(position) is not None
        shared = file.notes.endswith(_SHARED)
        if related and position <= ledger.confirmed:
            keep_ledger = recorded or same_path
        elif own and recorded:  # The last batch was written, but not confirmed.
            keep_ledger = True
        else:
            # The checkpoint was written by another queue or by a copy of this one, so it does not
            # show which queued items the log has. Resume after the last confirmed record. Keep the
            # ledger if possible, because it is needed to detect a later loss.
            keep_ledger = (related or same_path) and not self._is_rewriting()
            position, shared = ledger.confirmed, True
            file.apply(Change(position, ledger.end))
        if not keep_ledger:
            rejected = file.state.rejected
            self._clear_ledger()
            file.state = file.state._replace(rejected=rejected)
        same_style = not ledger_lost and file.notes.removesuffix(_SHARED) in ("", self.style)
        notes = (self.style if same_style else _MIXED) + (_SHARED if shared else "")
        file.annotate(notes if ledger.end else self.style)
        # Save the current paths of the log file and the queue. If either has moved, the reconciler
        # would otherwise treat the file as a different sink.
        file.save(file.state._replace(sink=address, name=name_of(self._queue.path), origin=origin))
        file.sync()
        self._resumed_at = position if keep_ledger else 0
        return offset_of(self._resumed_at)

    def _position_without_checkpoint(self, default: Position) -> Position:
        """Return the position of the log's last record if the checkpoint is missing or corrupt.

        The position is found by comparing the end of the log with the records that the queue still
        stores. It is at most the last confirmed position. The special results are:

        - `default`, if neither the log nor a rotated file has any data.
        - 0, if no record is found, or if the checkpoint file was lost while logd was rewriting
          missing records. Every record then counts as missing.
        """
        confirmed, ends = self._state.ledger.confirmed, endings(self._file.address)
        if (newest := next(ends, None)) is None:
            self._warn(
                f"{self._file.name}: the log and its checkpoint file (.mark) have disappeared"
            )
            return default
        if self._is_rewriting():
            self._warn(
                f"{self._file.name}: the checkpoint file (.mark) was lost while logd was rewriting "
                "missing records, so every record counts as missing"
            )
            self.lost_is_exact = False
            return 0
        self._warn(
            f"{self._file.name}: the checkpoint file (.mark) is missing or corrupt, so logd "
            "compares the log with the records in the queue"
        )
        # If the current file matches no record, try the next older file. The current one may
        # contain only a line that another program has written.
        found = self._find(newest) or self._find(next(ends, b"")) or self._rotated_position()
        if found < confirmed:
            self._begin_rewriting()
            self.lost_is_exact &= bool(found)
        return min(found, confirmed)

    def _extend_ledger(self, position: Position) -> Position:
        """Add the acked items that a lost or outdated ledger lacks, marked as possibly written.

        `position` is the position in the log's checkpoint. Return the position after which to
        resume writing: the lower of `position` and that of the last item added, if any.
        """
        file, after = self._state, self._state.ledger.confirmed
        epoch, seq = offset_of(history.newest_resolved(self._queue))
        if seq <= offset_of(after)[1]:
            return position
        if seq <= offset_of(position)[1]:  # newest_resolved() may overestimate the epoch.
            epoch = min(epoch, offset_of(position)[0])
        elif position:
            self._warn(
                f"{self._file.name}: some acked items are newer than the log's last record. The "
                f"queue's `{LOGD_NAME}` file does not show whether they belong in the log, so they "
                "count as missing"
            )
        until = position_of((epoch, seq))
        spans = possibly_sent(self._queue, after, until)
        file.apply(Change(after, max(until, file.ledger.end), spans))
        file.ledger.advance(until)
        file.state = file.state._replace(epoch=epoch, seq=seq, offered_time=0)
        return min(position, until)

    def _rotated_position(self) -> Position:
        """Return the position in a rotated checkpoint file of this queue, or 0 if there is none.

        Also return 0 if the queue still stores any confirmed record. The caller has then searched
        the log for those records, and that search is more reliable than an old checkpoint.
        """
        saved, confirmed = read_rotated(self._file.address), self._state.ledger.confirmed
        if saved is None or saved.queue != self._queue.uuid or any(self._stored(0, confirmed)):
            return 0
        return position_of((saved.epoch, saved.seq))

    def _clear_ledger(self) -> None:
        file = self._state
        # If logd was rewriting lost records, only the log's previous checkpoint showed how far it
        # had got. That checkpoint is gone, so count every confirmed record as lost.
        lost = self._count_records(0, file.ledger.confirmed) if self._is_rewriting() else 0
        file.clear()
        self._count_as_lost(lost)

    def _rewind(self, last: Offset, delta: Delta) -> Offset:
        """Return the offset after which to resume writing to a log that another program changed.

        `last` is the offset of the last record written, and `delta` describes how the file differs
        from its checkpoint. The records after the result are written again.

        Two kinds of missing records are counted as lost and are not written again: those that
        precede a record that is still in the log, and those that were already rewritten once.
        """
        file, end = self._state, position_of(last)
        # Estimate where the log now ends, assuming one line per record. `estimate` is the position
        # before the first lost line, and `oldest` is the position before the file's first record.
        oldest = self._position_before_file(end, delta)
        has_lines = delta.lines < delta.expected
        estimate = file.ledger.rewind(end, max(0, delta.lines)) if has_lines else oldest
        start, trailing = self._last_remaining(end, delta)
        # The erased lines can include records from before `start`, if logd had written those again
        # after an earlier loss.
        if delta.copytruncate and delta.first:
            earliest = max(estimate, self._position_before_first(end, delta))
            start = earliest if self._lacks_any(earliest, start) else start
        # Each branch computes `lost`, the number of missing lines that rewriting will not restore.
        if not start:  # No record was recognized in the log.
            if delta.copytruncate and has_lines:
                estimate = self._refine_by_size(estimate, end, delta)
            start = estimate if self._count_suffices(estimate, end, delta) else oldest
            if delta.copytruncate and start > oldest:
                # The log was rotated by copying and truncating it (copytruncate). If another
                # program appended lines to it before the copy, the line count understates the loss.
                # Search the files for the lines up to `start`, and move `start` back by one record
                # for each line that is not found.
                absent, _ = self._count_absent(oldest, start, delta)
                start = file.ledger.rewind(start, absent)
            lost = delta.lines - self._count_lines(start, end)
        elif start == end and (not trailing or (delta.same_tail and not delta.lines)):
            # The end of the log is intact, so only earlier lines can be missing.
            lost = delta.lines
            # The missing lines may all be another program's, such as a header.
            if delta.copytruncate or delta.replaced:
                lost = min(lost, sum(self._count_absent(oldest, end, delta)))
        else:  # The log was truncated or changed after the record at `start`.
            lost = delta.lines + trailing - self._count_lines(start, end)
            if lost > 0:
                if estimate < start and not self._stores_all(estimate - 1, start):
                    # The matching line may belong to an earlier record with the same text, which
                    # the queue no longer stores. Resume at `estimate`, which is before `start`,
                    # because repeating lines is better than losing them.
                    start = estimate
                lost = self._exclude_foreign_lines(lost, trailing, oldest, start, delta)
        already_rewritten = min(position_of(delta.repeated), end)
        resume_after = max(start, already_rewritten)
        if resume_after < file.ledger.confirmed:
            self._begin_rewriting()
        self._count_as_lost(max(0, lost))
        if resume_after > start:
            self._count_as_lost(self._count_records(start, resume_after), _EMPTIED_TWICE)
        return offset_of(resume_after)

    def _refine_by_size(self, estimate: Position, end: Position, delta: Delta) -> Position:
        """Correct an estimate of where a log ends, which assumed one line per record.

        If the last records up to `end` have exactly as many lines and bytes as the log has lost,
        return the position before them. Otherwise, return `estimate`.
        """
        sizes = [(x.body.count(b"\n"), len(x.body)) for x in self._stored(estimate, end)]
        lines = size = 0
        for records, (more_lines, more_bytes) in enumerate(reversed(sizes), 1):
            lines, size = lines + more_lines, size + more_bytes
            if (lines, size) == (delta.lines, delta.size):
                return self._state.ledger.rewind(end, records)
        return estimate

    def _position_before_file(self, end: Position, delta: Delta) -> Position:
        """Return a position before every record that was written to the changed file.

        The file's number of lines is not enough to compute it, because the file may have lost lines
        before. `delta.first` is not enough either, because it does not cover the records that a
        restored file already had.
        """
        return self._position_before_first(self._state.ledger.rewind(end, delta.expected), delta)

    def _position_before_first(self, until: Position, delta: Delta) -> Position:
        """Return the position before the record `delta.first`, or `until` if that is lower."""
        ledger = self._state.ledger
        for span in ledger.between(0, until) if delta.first else ():
            if offset_of(span.last)[1] >= delta.first:
                first = max(span.first, position_of((offset_of(span.first)[0], delta.first)))
                return ledger.rewind(first - 1, 0)
        return until

    def _exclude_foreign_lines(
        self, missing: int, trailing: int, after: Position, until: Position, delta: Delta
    ) -> int:
        """Return an upper bound on the number of lost lines that came from this queue.

        The log has lost `missing` lines, some of which another program may have written. Only the
        records in (after, until] are considered. `trailing` is the number of lines in the log after
        the last record that was recognized. The result is 0 for a copy made by copytruncate.
        """
        if delta.copytruncate:
            return 0
        absent = sum(self._count_absent(after, until, delta))
        if self._state.notes.endswith(_SHARED):
            # Another queue shares the log, so the lost lines may be its records. Count them too.
            absent = max(absent, missing - trailing)
        return min(missing, absent)

    def _last_remaining(self, end: Position, delta: Delta) -> tuple[Position, int]:
        """Find the last record that remains in a log that another program has changed.

        `end` is the position of the last record written. Return the position of the record that was
        found and the number of lines after it, or (0, 0) if none is found. If several records have
        the same text, select the earliest one that is consistent with the number of lost lines.
        """
        ledger, ending = self._state.ledger, _Ending(delta.ending)
        first = ledger.rewind(end, max(0, delta.lines) + delta.ending.count(b"\n"))
        best, matches = 0, list[Position]()
        for record in self._stored(first - 1, end) if delta.ending else ():
            if (at := ending.end_of(record.body)) > best:
                best, matches = at, []
            if at == best > 0:
                matches.append(position_of(record.offset))
        if not matches:
            return 0, 0
        trailing = ending.text.count(b"\n", best)
        lowest = ledger.rewind(end, max(0, delta.lines + trailing))
        return next((each for each in matches if each >= lowest), matches[-1]), trailing

    def _count_suffices(self, start: Position, end: Position, delta: Delta) -> bool:
        """Return whether counting lines is enough to tell which records a changed log has lost.

        Call this if a search has found no record in the log. The line count suggests that the log
        lacks only the records in (start, end]. That estimate is trusted in any of these cases:

        - The log is empty.
        - The log is a copy made by copytruncate, and has lost lines. The caller checks the copy.
        - The number of lines and the last bytes are unchanged, so the log was only edited.
        - The number of lines is unchanged, and the search covered a full CHUNK bytes, in which it
          would have recognized any unedited record. The lines were then probably edited in place. A
          loss is unlikely, because another program would have had to replace it line for line.
        - The log has lost lines, and the search failed because the queue no longer stores the
          record at `start`. In addition, the size that the file has lost must equal that of the
          records in (start, end]. If the queue lacks one of those records too, the size is not
          compared.
        """
        if (delta.copytruncate and delta.lines > 0) or not delta.ending:
            return True
        if not (delta.lines or delta.copytruncate):
            comparable = len(delta.ending) == CHUNK and self._state.notes == self.style
            first = self._state.ledger.rewind(end, delta.ending.count(b"\n"))
            return delta.same_tail or (comparable and first < end and self._stores_all(first, end))
        if delta.lines <= 0 or any(self._stored(start - 1, start)):
            return False
        sizes = [len(each.body) for each in self._stored(start, end)]
        return sum(sizes) == delta.size or len(sizes) < self._count_records(start, end)

    def _count_lines(self, after: Position, until: Position) -> int:
        """Count the lines of the records in (after, until].

        A record that the queue no longer stores counts as one line.
        """
        extra = sum(each.body.count(b"\n") - 1 for each in self._stored(after, until))
        return self._count_records(after, until) + extra

    def _count_absent(self, after: Position, until: Position, delta: Delta) -> tuple[int, int]:
        """Search the log and its newest rotated files for the records in (after, until].

        Return the number of their lines that were not found, and the number of records that could
        not be searched for because the queue no longer stores them. The records before the one
        that was the log's first line (`delta.head`) normally belong to an older file, and are
        ignored. They count only if `delta.first` shows that logd has rewritten them to this file.
        """
        gone, wanted = self._count_records(after, until), Counter[int]()
        started, previous = False, 0
        for batch in self._in_batches(self._stored(after, until)):
            gone -= len(batch)
            for each in batch:
                started |= 0 < delta.first <= previous
                if not started and (started := delta.head.matches(head_of(each.body))):
                    wanted.clear()  # The earlier records belong to an older file.
                previous = each.offset[1]
                wanted.update(map(hash, each.body[:-1].split(b"\n")))
        return self._count_unfound(wanted, 3 if delta.copytruncate else 2), gone

    def _lacks_any(self, after: Position, until: Position) -> bool:
        """Return whether the newest log files lack a line of a stored record in (after, until]."""
        records = self._stored(after, until) if after < until else ()
        lines = (each.body[:-1].split(b"\n") for each in records)
        return self._count_unfound(Counter(map(hash, chain.from_iterable(lines))), 3) > 0

    def _count_unfound(self, wanted: Counter[int], files: int) -> int:
        """Return how many lines are not in the newest `files` logs. `wanted` has their hashes."""

        def subtract(file: BinaryIO) -> None:
            wanted.subtract(
                key for line in reader.lines(file) if (key := hash(line[:-1])) in wanted
            )

        reader = LineReader(self._heartbeat)
        for name in names_of(self._file.address)[:files] if wanted else ():
            read(name, subtract)
        return (+wanted).total()

    def _locate(self, last: Offset, delta: Delta, backdated: bool) -> Offset | None:
        """Return the offset of the last record in a file that has replaced the log.

        Return None if the file appears to be a new log and not an older copy. Return (0, 0) if it
        may be an older copy but no record is found, so that every record counts as missing.

        `last` is the offset of the last record written, and `delta` compares the file with the
        log. `backdated` is true if the file seems to have been restored with an old mtime.
        """
        file, end, ending = self._state, position_of(last), delta.ending
        found = self._find(ending)
        if not found:
            is_header = b"\n" not in ending[:-1]
            # The search found no record. That proves that the file has none only if the whole file
            # was searched, the line format has never changed, and the queue stores every record.
            comparable = len(ending) < CHUNK and not file.notes.startswith(_MIXED)
            # Text without a newline does not indicate a new log, because it may be a torn record.
            may_be_new = not backdated and b"\n" in ending
            if may_be_new and (is_header or (comparable and self._stores_all(0, end))):
                return None
            self.lost_is_exact = False
        elif delta.expected and self._position_before_file(end, delta) < found <= end:
            runs = (matched for at, _, matched, _ in self._matches(ending) if at == found)
            if next(runs, 0) >= _RESTORED_RECORDS:  # The log was edited, as by `sed -i 1,400d`.
                self._warn(f"{self._file.name}: the log's first lines were changed or removed")
                return self._rewind(last, delta)
        if found >= end and not delta.expected:  # The caller has already handled the old lines.
            return last
        if found >= end:
            self._warn(
                f"{self._file.name}: the log was replaced by a file that has the last record but "
                "not the first line; any lines that were removed from it are not counted as lost"
            )
            return last
        return self._resume_after(found, "the log was replaced, and no rotated copy is next to it")

    def _recognize(self, last: Offset) -> Offset:
        """Check whether a log file that should be new is really a restored older copy.

        It is a copy if it contains a series of records that were written before. In that case,
        return the offset of the last one, so that the later records are written again. Otherwise,
        return `last`, the offset of the last record written.
        """
        end = position_of(last)
        log = read(self._file.address, summarize) if end else None
        if log is None or log.lines < _RESTORED_RECORDS:
            return last
        best, found = (0, 0), end
        for position, at, matched, _ in self._matches(log.ending):
            # In a tie, prefer the last record, so that a complete log is not written again.
            better = (at, matched) > best or ((at, matched) == best and position == end)
            # Whether the match ends the file. `at` also counts a newline that `_Ending` prepends.
            is_last = at > log.ending.rfind(b"\n") + 1
            if better and matched >= (_RESTORED_RECORDS if is_last else _COMPARED_RECORDS):
                best, found = (at, matched), position
        if found >= end:
            return last
        return self._resume_after(found, "the log was replaced by an older copy")

    def _resume_after(self, found: Position, why: str) -> Offset:
        """Return the offset of the log's last record, at `found`, after which writing resumes.

        Log the warning `why`. If confirmed records follow `found`, durably note that they are
        missing.
        """
        self._warn(f"{self._file.name}: {why}")
        if found < self._state.ledger.confirmed:
            self._begin_rewriting()
        self._count_as_lost(0)  # This only syncs the state file.
        return offset_of(found)

    def _find(self, ending: bytes) -> Position:
        """Return the position of the last record that appears in `ending`, or 0 if none does.

        `ending` is the last bytes of a log file. It is searched for the records that the queue
        still stores. If several records have the same text, choose the one whose predecessors match
        the most preceding lines. In a tie, choose the earliest, so that records are repeated
        instead of skipped.

        If the queue has deleted some confirmed records, the matching line may really belong to a
        deleted record with the same text. Return 0 in that case, unless one of these is true:

        - The previous stored record matches too.
        - The matching record is the oldest stored one.
        - The file contains only the matching record.
        """
        best, found, convincing = (0, 0), 0, False
        for position, at, matched, is_convincing in self._matches(ending):
            if (at, matched) > best:
                best, found, convincing = (at, matched), position, is_convincing
        return found if convincing or self._stores_all(0, self._state.ledger.confirmed) else 0

    def _matches(self, ending: bytes) -> Iterator[tuple[Position, int, int, bool]]:
        """Yield a tuple for each stored record that appears in the last bytes of a log.

        The tuple has four values: the record's position, the byte offset of the end of its text,
        the number of consecutive records that match up to this one, and whether the match is
        unlikely to be a deleted record with the same text (see the conditions in `_find()`).
        """
        ledger, log = self._state.ledger, _Ending(ending)
        recent: deque[bytes] = deque(maxlen=_COMPARED_RECORDS)
        batches = self._in_batches(self._stored(0, ledger.end) if ending else ())
        for record in chain.from_iterable(batches):
            recent.append(record.body)
            at, run, matched = log.end_of(record.body), b"", 0
            for body in reversed(recent) if at else ():
                run = body + run
                if not log.text.endswith((b"\n" + run)[len(log.text) - at - CHUNK :], 0, at):
                    break
                matched += 1
            if matched:
                convincing = matched >= min(2, len(recent)) or record.body == ending
                yield position_of(record.offset), at, matched, convincing

    def _stores_all(self, after: Position, until: Position) -> bool:
        return sum(1 for _ in self._stored(after, until)) >= self._count_records(after, until)

    def _stored(self, after: Position, until: Position) -> Iterable[Record]:
        """Return the formatted records in (after, until] that the queue still stores."""
        file, part = self._state, Ledger(until)
        part.spans, part.sink = file.ledger.spans, after
        return self._format(history.missing_records(self._queue, part, file.state.offered_time))

    def _count_records(self, after: Position, until: Position) -> int:
        return sum(span.records for span in self._state.ledger.between(after, until))

    def _count_as_lost(self, lost: int, why: str = _UNIDENTIFIED) -> None:
        """Add `lost` to the count of lost records, and sync the state file.

        The count must be on disk before the log's checkpoint is updated, because the new checkpoint
        no longer shows that lines are missing.
        """
        self._state.save(self._state.state.losing(lost))
        self._state.sync()
        if lost:
            self.lost_is_exact = False
            self._warn(f"{self._file.name}: the log lost at most {count(lost, 'record')} {why}")

    def _report_resent(self, reconciler: Reconciler, resent: int) -> None:
        # These records are now in the log. Any that could not be rewritten are reported separately.
        self._warn(f"{self._file.name}: {count(resent, 'record', 'were')} written again")

    def _missing(self, reconciler: Reconciler) -> Iterable[Record]:
        return self._format(super()._missing(reconciler))

    def _format(self, records: Iterable[Record]) -> Iterable[Record]:
        for record in records:
            (epoch, seq), value, headers, enqueued_at = record
            name = headers.get(ONCE_ID, f"{self._queue.uuid}:{epoch}:{seq}")
            item = SimpleNamespace(id=name, value=value, enqueued_at=enqueued_at)
            yield record._replace(body=self._line(item))

    def _reject(self, feed: Feed, reconciler: Reconciler, item: Item[Any]) -> None:
        self.undecodable, dead = True, self.dead
        try:
            super()._reject(feed, reconciler, item)
        except SinkRefused:  # run() would take SinkRefused to mean that the queue was restored.
            path = os.path.realpath(self._queue.path)
            raise CodecError(
                f"item {item.seq} cannot be decoded, and cannot be dead-lettered because {path} is "
                "itself a dead-letter queue. This item and the later ones stay queued. Remove the "
                f"item with `mpqueue dead drop {shlex.quote(os.path.dirname(path))} d{item.seq}`"
            ) from None
        outcome = "was dead-lettered" if self.dead > dead else "stays queued"
        self._warn(f"item {item.id} cannot be decoded and {outcome}")
