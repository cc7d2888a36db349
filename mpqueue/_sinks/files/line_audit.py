"""Check that a changed output file and its rotated copies still have the items written to them.

A program that processes the output may delete rotated files, so normally only the current file must
be complete. After a restore from a backup, the rotated files must be checked too, because the
backup may lack some of them.

To detect a restore, the sink saves the output's *identity* in its receipt, a value that the
forwarder stores in the queue directory. The identity is a checksum of the checkpoint file's inode
and of a random number, the *stamp*, in the checkpoint. The stamp is replaced at each of these signs
of a restore, none of which a rotation can cause:

- The checkpoint is missing, or is older than the last entry that the sink has confirmed.
- The current file has entries, but its inode differs from the one in the checkpoint, or its last
  entry is earlier than the checkpoint states.
- The current file has gained an entry that was written to an earlier file.
- The modification time of the current file has been set back.
- The operator is asked about missing lines.

If the identity differs from the one in the saved receipt, the sink looks for every item that the
ledger lists as sent. The forwarder saves the new receipt only after that search, so the search is
repeated if a crash interrupts it.
"""

import errno
import os
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, pairwise
from operator import itemgetter
from typing import BinaryIO

from mpqueue import _native
from mpqueue._model.forwarding.ledger import Kind, Span, offset_of, position_of
from mpqueue._sinks.files import line_files
from mpqueue._sinks.files.checkpoint import Checkpoint
from mpqueue._util.descriptors import stat_first
from mpqueue._util.linux import descriptor_link, inode_generation

Runs = list[tuple[int, int]]  # Disjoint, ascending, inclusive ranges of sequence numbers.


class FileVanished(Exception):
    """`forward --check` found neither the output file nor a rotated copy of it.

    The argument is the epoch and sequence number of the last item that was written.
    """


class Audit:
    """Detects items that are missing from the output files although a later item is present.

    Attributes:
        checking: Whether `forward --check` is running. If so, the writer raises `FileVanished`
            when the output file has disappeared. Otherwise, the writer assumes a rotation and
            overwrites the checkpoint, which is the only record that the file existed.
        first: The sequence number of the first item that the current file must hold.
        highest: The highest sequence number that was ever written.
        mtime: The modification time of the file when it was last written or scanned.
        position_of: Returns the epoch and sequence number in a line, or None.
        stamp: A random number that changes at each sign of a restore from a backup. Initially 0.
    """

    def __init__(
        self,
        path: str,
        position_of: Callable[[bytes], line_files.Position | None],
        sent: Callable[[int, int], Sequence[Span]],
        confirmed: int,
        heartbeat: Callable[[], object],
    ) -> None:
        """Prepare to check the output file `path`.

        `position_of` extracts the epoch and sequence number from a line. `sent(after, until)`
        returns the ranges of items that were written between two sequence numbers. `confirmed` is
        the sequence number of the last item whose write succeeded. `heartbeat` is called regularly
        while the files are searched.
        """
        self._path, self.position_of, self._sent = path, position_of, sent
        self._reader = line_files.LineReader(heartbeat)
        self.first = self.mtime = self.stamp = 0
        self.checking = False
        # The positions that the last search found in the current file and in all files, or None if
        # another program may have changed the current file since then.
        self._survivors: tuple[Runs, Runs] | None = None
        self.highest = confirmed
        self._scanned: tuple[int, Runs] | None = None
        self._checkpoint_inode = (0, 0)

    def load(self, fd: int, saved: Checkpoint | None) -> None:
        """Load this audit's fields from `saved`, the checkpoint in the checkpoint file `fd`.

        Call `distrust()` if the checkpoint is older than the last write that is known to have
        succeeded.
        """
        self._checkpoint_inode = os.fstat(fd).st_ino, inode_generation(fd)
        if saved is not None:
            self.first, self.mtime, self.stamp = saved.first, saved.mtime, saved.stamp
        highest = saved.seq + saved.owed if saved else 0
        if highest < self.highest:
            self.distrust()
        self.highest = max(self.highest, highest)

    def distrust(self) -> None:
        """Record that the output files may have been restored from a backup.

        This changes `identity`, which makes the sink check that the files have every item it sent.
        """
        self.stamp = 1 + int.from_bytes(os.urandom(3))

    @property
    def identity(self) -> int:
        """A checksum that changes whenever the output files may have been restored."""
        return checksum((self._checkpoint_inode, self.stamp))

    def absent(self, until: int) -> Runs:
        """Return the ranges of sequence numbers that were written but may now be in no file.

        Only sequence numbers up to `until` are checked.
        """
        spans = self._sent(0, until)
        found: Runs = []
        for name in self._names(None):
            if not spans:
                break
            if scanned := line_files.read(name, self._scan):
                found = _joined(sorted(found + scanned[1]))
                spans = [span for span in spans if _count(found, *_seqs(span)) < span.records]
        return [gap for span in spans for gap in _gaps(found, *_seqs(span))]

    def survivors(self, first: line_files.Position) -> Iterator[line_files.Position]:
        """Return the positions of the entries in the files, in ascending order from `first`."""
        start, (_, found) = position_of(first), self._search()
        return (offset_of(each) for a, b in found for each in range(max(a, start), b + 1))

    def count_survivors(self, positions: Sequence[line_files.Position]) -> int:
        """Return how many of `positions`, which come from survivors(), are in the current file.

        Raise OSError if another program has since removed one of those entries from the files.
        """
        current, found = self._survivors or self._search()
        wanted = list(map(position_of, positions))
        if not all(_count(found, each, each) for each in wanted):
            raise OSError(errno.ESTALE, "the file lost lines during a resend", self._path)
        return sum(_count(current, each, each) for each in wanted)

    def _search(self) -> tuple[Runs, Runs]:
        def scan(file: BinaryIO) -> Runs:
            found = map(position_of, self._positions(file))
            return _joined(sorted(_joined((each, each) for each in found)))

        files = [line_files.read(name, scan) or [] for name in line_files.names_of(self._path)]
        self._survivors = files[0], _joined(sorted(chain.from_iterable(files)))
        return self._survivors

    def _positions(self, file: BinaryIO) -> Iterator[line_files.Position]:
        return filter(None, map(self.position_of, self._reader.lines(file)))

    def _scan(self, file: BinaryIO) -> tuple[int, Runs]:
        mtime = os.fstat(file.fileno()).st_mtime_ns
        runs = _joined((seq, seq) for _, seq in self._positions(file))
        return mtime, _joined(sorted(runs))

    def adopt(self, fd: int, until: int, saved: Checkpoint | None) -> int:
        """Remember the open file's first item and modification time, to detect later changes.

        If the file now begins with an earlier item than the checkpoint `saved` expects, call
        `distrust()`. Return the number of the file's items whose sequence numbers are at most
        `until`.
        """
        # Reuse the scan that has_gap() has already checked for missing items. A new scan could
        # include a later change by another program, which would then be accepted without a check.
        scanned, self._scanned, self._survivors = self._scanned, None, None
        self.mtime, runs = scanned or line_files.read(descriptor_link(fd), self._scan) or (0, [])
        self.first = runs[0][0] if runs else 0
        if saved and runs and self.first < _first_of(saved):
            self.distrust()
        return _count(runs, 0, until)

    def is_unchanged(self, fd: int, saved: Checkpoint | None) -> bool:
        """Return whether an open file has the inode, size and mtime in the checkpoint `saved`."""
        found = os.fstat(fd)
        state = found.st_ino, found.st_size, found.st_mtime_ns
        return saved is not None and state == (saved.inode, saved.size, saved.mtime)

    def recorded_in(self, saved: Checkpoint) -> Checkpoint:
        """Return a copy of the checkpoint `saved` with this audit's `first`, `mtime` and `stamp`.

        The copy's `owed` field is the highest sequence number that was ever written, minus
        `saved.seq`. This method also discards the scan of the output file that has_gap() cached.
        """
        self._scanned = None
        self.highest = max(self.highest, saved.seq)
        owed = self.highest - saved.seq
        return saved._replace(first=self.first, mtime=self.mtime, stamp=self.stamp, owed=owed)

    def has_gap(self, saved: Checkpoint, until: int, fd: int | None) -> bool:
        """Return whether an item is missing from the files although a later one is present.

        Only the items of the file that the checkpoint `saved` describes are checked, up to the
        sequence number `until`. `fd` is that file if it is still open, or None. It is searched even
        if it has been moved to another directory.
        """
        deleted = fd is not None and line_files.may_be_deleted_from(self._path, fd)
        if fd is not None and self.is_unchanged(fd, saved) and not deleted:
            return False
        first, last = _first_of(saved), saved.seq
        found: Runs = []
        end = 0
        for name in self._names(fd):
            scanned = line_files.read(name, self._scan)
            if name == self._path:
                self._scanned = scanned
            if scanned is None or not (runs := _clipped(scanned[1], first, last)):
                continue
            found = _joined(sorted(found + runs))
            # The items from `first` to `end` must all be present. `end` is the last item, up to
            # `until`, in the current file or in a copy that is not older than the last write
            # (`saved.mtime`). An older copy can supply items, but is expected to end early, so it
            # does not set `end`.
            if name == self._path or scanned[0] >= saved.mtime:
                end = max(end, min(until, runs[-1][1]))
            if not self._lacks(found, first, end or until, saved, name == self._path):
                return False
        # If the writer resumes at the end of an older copy, it relies on that copy's items.
        return end > 0 or (bool(found) and (until < last or found[-1][1] >= until))

    def was_copied_empty(self) -> bool:
        """Return whether logrotate may have copied the output file while it was still empty.

        logrotate's copytruncate copies a file and then truncates it. If the file's first entries
        are written between those two steps, they are lost and the copy is empty. This method
        examines the newest copy that was modified no later than `self.mtime`.
        """
        # Search twice, in case logrotate compresses a copy during the first search.
        for _ in range(2):
            for name in line_files.names_of(self._path)[1:]:
                if (found := stat_first(name)) and found.st_mtime_ns <= self.mtime:
                    if line_files.read(name, lambda file: file.read(1)) == b"":
                        return True
                    break
        return False

    def _names(self, fd: int | None) -> Iterable[str]:
        yield self._path
        # A file that was renamed and then deleted shows which items its reader has received.
        if fd is not None and not line_files.may_be_deleted_from(self._path, fd):
            current = stat_first(self._path)
            if not (current and os.path.samestat(current, os.fstat(fd))):
                yield descriptor_link(fd)
        for _ in range(2):  # Search twice, in case a copy is renamed or compressed meanwhile.
            yield from line_files.names_of(self._path)[1:]

    def _lacks(
        self, found: Runs, first: int, end: int, saved: Checkpoint, is_current: bool
    ) -> bool:
        """Return whether an entry that was written is missing from the ranges in `found`.

        Only the sequence numbers from `first` to `end` are checked. `saved` is the file's
        checkpoint. `is_current` is true if `found` comes only from the current file.
        """
        # Decide from the checkpoint's count of entries if possible. The ledger is less exact,
        # because it can list items that the operator skipped, and only summarizes old items.
        #
        # For example, suppose that 10 entries were written, and 7 are found up to `end`. The other
        # 3 (`others`) are either missing or came after `end`. If 3 items were sent after `end`,
        # none is missing. If there are fewer than 3 sequence numbers after `end`, some are missing.
        # Otherwise, look for each item that the ledger lists.
        others = saved.lines - _count(found, first, end)
        # After a resend, an older file can have more entries in this range than the checkpoint
        # counts. That surplus could hide missing entries, so the count proves nothing then.
        has_surplus = others < 0 and not is_current
        if not has_surplus and others <= _count(self._expected(end + 1, saved.seq), 0, saved.seq):
            return False
        if others > saved.seq - end:
            return True
        return any(_count(found, a, b) <= b - a for a, b in self._expected(first, end))

    def _expected(self, first: int, last: int) -> Runs:
        return [_seqs(span) for span in self._sent(first - 1, last) if span.kind == Kind.SENT]


def checksum(value: object) -> int:
    """Return a nonzero checksum of 31 bits."""
    return _native.xxh64(repr(value).encode()) >> 33 or 1


def _first_of(saved: Checkpoint) -> int:
    """Return the lowest sequence number that belongs in the file that `saved` describes."""
    return saved.first or saved.start_seq + 1


def _seqs(span: Span) -> tuple[int, int]:
    return offset_of(span.first)[1], offset_of(span.last)[1]


def _gaps(runs: Runs, first: int, last: int) -> Runs:
    pairs = pairwise([(0, first - 1), *_clipped(runs, first, last), (last + 1, 0)])
    return [(end + 1, start - 1) for (_, end), (start, _) in pairs if end + 1 < start]


def _joined(runs: Iterable[tuple[int, int]]) -> Runs:
    result: Runs = []
    for first, last in runs:
        if result and result[-1][0] <= first <= result[-1][1] + 1:
            result[-1] = result[-1][0], max(last, result[-1][1])
        else:
            result.append((first, last))
    return result


def _clipped(runs: Runs, first: int, last: int) -> Runs:
    start = bisect_left(runs, first, key=itemgetter(1))
    stop = bisect_left(runs, last + 1, key=itemgetter(0))
    return [(max(a, first), min(b, last)) for a, b in runs[start:stop] if first <= last]


def _count(runs: Runs, first: int, last: int) -> int:
    return sum(b - a + 1 for a, b in _clipped(runs, first, last))
