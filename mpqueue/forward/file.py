"""The `file:/PATH?max_bytes=N&backups=N` sink, which appends one JSON line per record.

See `mpqueue._sinks.files.rotating_file` for crash recovery and rotation.

The sink's receipt, which the forwarder saves between runs, has two parts. The low 31 bits are the
value of `Audit.identity` at the last successful check. That value changes whenever the files may
have been restored. The high bits are a checksum of the missing items that the operator has accepted
with --acked skip, so that the sink does not report the same items again.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

from mpqueue._model.forwarding.messages import Doubt
from mpqueue._model.offset import Offset
from mpqueue._sinks.files.audited_file import AuditedFile
from mpqueue._sinks.files.checkpoint import source_uuid
from mpqueue._sinks.files.deletion import DeletionWatch
from mpqueue._sinks.files.line_audit import Audit, FileVanished, Runs, checksum
from mpqueue._sinks.files.line_files import has_corrupt_successor, is_deleted, newest_position, read
from mpqueue._sinks.files.rotated_copies import COPY_WINDOW_S
from mpqueue._util import linux
from mpqueue._util.paths import file_type
from mpqueue._util.plural import count
from mpqueue._util.queue_files import refuse_queue_file
from mpqueue.forward.jsonl import line, offset_in, queue_in
from mpqueue.forward.record import Record, Source, Stored
from mpqueue.forward.sink import (
    BaseSink,
    SinkChanged,
    SinkOptions,
    SinkRefused,
    SinkUnavailable,
    WriteConflict,
)

_NOT_LOCAL = "the URL does not name a local file; use file:/PATH"
_IDENTITIES = 1 << 31


class LinesFile(BaseSink):
    """A `Sink` that appends to a rotating file."""

    _is_file = _shared_with_backups = True
    _min_retain_s = COPY_WINDOW_S
    receipt = 0

    def __init__(self, url: str, options: SinkOptions) -> None:
        try:
            parts = urlsplit(url)
        except ValueError:  # Hide urlsplit()'s message, which can quote a password.
            raise ValueError(_NOT_LOCAL) from None
        self._path = unquote(parts.path, errors="surrogateescape")
        if parts.netloc or not self._path or "\0" in self._path or "://" in parts.path:
            raise ValueError(_NOT_LOCAL)
        if "#" in url:
            raise ValueError("the URL contains '#', which would end the path; write it as %23")
        given = dict(parse_qsl(parts.query, keep_blank_values=True))
        if given.keys() - {"max_bytes", "backups"} or not all(map(str.isdecimal, given.values())):
            raise ValueError("invalid URL option; use only max_bytes=INTEGER and backups=INTEGER")
        self._max_bytes = int(given["max_bytes"]) if "max_bytes" in given else None
        self._backups = int(given["backups"]) if "backups" in given else None
        if 0 in (self._max_bytes, self._backups):
            raise ValueError("max_bytes and backups must be at least 1, or be omitted")
        if self._backups and not self._max_bytes:
            raise ValueError("backups requires max_bytes, which enables rotation")
        if not os.path.isabs(self._path):  # The application may change its directory later.
            self._path = os.path.join(os.getcwd(), self._path)
        self.name = f"file {os.path.abspath(self._path)}"
        self._warn = options.on_warning
        self._allow_weak = options.allow_weak
        self._file: AuditedFile | None = None
        self._deletion = DeletionWatch(self._warn)
        self._queue = self._decrypted_from = self._unsaved_omissions = ""
        self._is_backup = False
        self._acked: Callable[..., str | None]
        # The offset of the last item that was written to an output file that has since vanished. It
        # is set only during a check (`forward --check`), and is None if the file was found.
        self._vanished_at: Offset | None = None

    @property
    def unverified(self) -> list[str]:
        """Phrases that describe what the sink cannot verify, for `forward --check` to print."""
        subject = "whether the previous file was rotated or deleted, because it cannot be found"
        found = [subject] if self._vanished_at else []
        with suppress(OSError):
            space = os.statvfs(os.path.dirname(os.path.realpath(self._path)))
            if (space.f_blocks and not space.f_bavail) or (space.f_files and not space.f_favail):
                found.append("whether the next item fits, because the file system is full")
        return found

    def open(self, source: Source) -> None:
        """Implement `Sink.open`."""
        self._close_writer()
        if self._backups and not self._allow_weak:
            raise SinkRefused(
                f"backups={self._backups} deletes the oldest file even if it has not been read; "
                "remove the option, or pass --allow-weak"
            )
        # Use the original queue's UUID, so that a restored backup can append to the same file.
        self._queue = source.origin_uuid or source.uuid
        self._is_backup, self._unsaved_omissions = self._queue != source.uuid, ""
        self._decrypted_from = source.decrypted_from
        self._acked = source.acked
        # The last sequence number that a backup knows to be written, in its first run after a
        # restore.
        self._backup_end = (source.confirmed or (0, 0))[1] if source.from_backup else None
        self.receipt = max(source.receipt, ~source.receipt)
        self._found_every_record = False
        self._has_history = bool(source.receipt and source.confirmed)
        path, position_of = os.path.realpath(self._path), partial(offset_in, self._queue)
        confirmed = (source.confirmed or (0, 0))[1]
        self._audit = Audit(path, position_of, source.sent, confirmed, source.heartbeat)
        self._audit.checking, self._vanished_at = self._checking, None
        try:
            self._deletion.record()
            has_checkpoint = self._has_checkpoint()
            # Do this first: opening the writer can fail on a full disk, and a later deletion of the
            # file must still be noticed.
            self._deletion.watch_path(path)
            kind = linux.filesystem(Path(path).parent)
            if kind in ("tmpfs", "ramfs", "devtmpfs") and not self._allow_weak:
                raise SinkRefused(
                    f"the file is on {kind}, so a reboot would delete it; choose a path on a disk, "
                    "or pass --allow-weak"
                )
            if linux.is_mount_point(path) and not self._allow_weak:
                raise SinkRefused(
                    "the file is a mount point, so its rotation cannot be followed; mount its "
                    "directory instead, or pass --allow-weak"
                )
            if has_checkpoint or newest_position(path, position_of):
                if source.renamed:
                    raise SinkRefused(
                        f"--name {source.name} differs from the name last used for this queue, and "
                        "the file already contains this queue's items; omit --name to keep the "
                        "previous name, or forward to another file"
                    )
                self._open_file()
            else:  # Create no file yet, because Forwarder.check() must not leave one behind.
                _check_writable(path)
                # The file may belong to another queue whose checkpoint file was deleted.
                self._check_owner(queue_in(read(path, lambda file: file.read(128)) or b""))
        except FileVanished as error:
            self._vanished_at = error.args[0]
        except OSError as error:
            raise SinkUnavailable(str(error)) from error

    def _has_checkpoint(self) -> bool:
        """Return whether the output file has a valid checkpoint that names this queue.

        Raise SinkRefused if the path is not a regular file, or the checkpoint names another queue.
        """
        if file_type(self._path) not in (0, stat.S_IFREG):
            raise SinkRefused("the path is not a regular file; use exec: for pipes and devices")
        queue = source_uuid(self._path) or ""
        self._check_owner(queue)
        return bool(queue)

    def _check_owner(self, queue: str, *, expects_new: bool = False) -> None:
        """Raise unless this sink may use a file that belongs to the queue with the UUID `queue`.

        `queue` is "" if the file belongs to no queue. `expects_new` is true if the file belonged to
        no queue when this sink was opened, in which case it must still belong to none.
        """
        if queue not in ("", self._queue):
            raise SinkRefused("the file has the items of another queue; choose a different file")
        if queue and expects_new:
            raise WriteConflict("a copy of this queue has started writing to the file")

    def _open_file(self, *, expects_new: bool = False) -> AuditedFile:
        def resume(queue: str, position: Offset) -> Offset:
            # Another forwarder can claim the file at any time until this one holds the lock.
            self._check_owner(queue, expects_new=expects_new and self._file is None)
            return position

        self._file = AuditedFile(
            self._path,
            self._queue,
            self._audit,
            self._must_resend,
            synced=True,
            max_bytes=self._max_bytes,
            backups=self._backups,
            dated=True,
            private=bool(self._decrypted_from),
            resume=resume,
            on_warning=self._warn,
        )
        self._deletion.release()
        # While `checking` is set, the audit raises FileVanished if the output file is gone. Only
        # open() handles that exception, so clear the flag for later calls.
        self._audit.checking = False
        self._identity_at_open = self._audit.identity
        return self._file

    def _ask(self) -> tuple[str | None, str]:
        """Tell the forwarder that items may be lost, and ask it for the value of --acked.

        Return that value (None if it does not apply), and a phrase that describes the missing items
        ("" if none is found). The forwarder applies --acked skip only if the phrase is the one that
        it reported earlier. The phrase therefore covers the current and all rotated files, so that
        every check of the same files produces the same phrase.
        """
        extent = _describe(self._audit.absent(self._audit.highest))
        # The lambda returns position 0, because a resend to a file starts from the first record.
        return self._acked(Doubt.STORAGE, extent, lambda *_: 0), extent

    def _must_resend(self, gap: bool) -> bool:
        choice, extent = self._ask()
        if choice is None:
            problem = "was emptied or replaced, or was deleted without being renamed first"
            if gap:
                problem = "lacks lines at its start or in its middle"
            elif has_corrupt_successor(self._path):
                problem = "was emptied or rotated, and its newest compressed copy is corrupt"
            # When the operator passes --acked, it will also apply to the missing items that
            # _verify() finds, so include those items in this message.
            total = extent and f"In total, {extent}. "
            raise SinkRefused(
                f"the file {problem}. Its directory has no readable copy of the missing lines, so "
                f"they may have been lost before another program read them. {total}Pass --acked "
                "resend to send the acked items again, or --acked skip if the lines were saved "
                "elsewhere"
            )
        return choice == "resend"

    def _verify(self, position: Offset | None) -> None:
        """If the files may have been restored, check that they have all items up to `position`.

        If items are missing, resend or skip them as --acked says, or raise SinkRefused if that
        option does not apply. Missing items that the operator has already skipped are accepted.
        Finally, store `Audit.identity` in the receipt. That number changes whenever the files may
        have been restored, so a later call can detect a restore.
        """
        skipped, identity = divmod(self.receipt, _IDENTITIES)
        # Decide whether the files may have been restored. If a receipt was saved, compare the
        # identity in it with the files' current identity. A receipt from another kind of sink
        # always differs, and so also causes a check. If there is no receipt yet, use `stamp`, which
        # the audit sets to a nonzero value whenever it suspects a restore.
        compare = identity or self._has_history
        changed = identity != self._audit.identity if compare else self._audit.stamp
        absent = self._audit.absent(position[1]) if changed and position else []
        self._found_every_record = bool(changed and position and not absent)
        if absent and checksum(absent) != skipped:
            if (choice := self._ask()[0]) is None:
                raise SinkRefused(
                    "the file or its checkpoint file (.mark) was restored or replaced: "
                    f"{_describe(absent)}. Restore the missing files, pass --acked resend to send "
                    "the acked items again, or pass --acked skip if a reader has saved those items"
                )
            skipped = checksum(absent) if choice == "skip" else 0
            if choice == "resend" and self._file:
                self._file.start_over()
        self.receipt = skipped * _IDENTITIES + self._audit.identity

    def _verify_since_backup(self, position: Offset | None) -> None:
        """Require --acked if the file has lost lines that were written after the queue's backup.

        Only the checkpoint knows of those lines, because the restored ledger does not list them.
        """
        if self._count_after_receipt() and (position or (0, 0))[1] < self._audit.highest:
            if self._ask()[0] is None:
                raise SinkRefused(
                    "the file has lost lines that the original queue wrote after the backup was "
                    "taken. Restore those lines, pass --acked resend to count them as lost, or "
                    "pass --acked skip if a reader has saved them"
                )
            self._backup_end = None

    def _count_after_receipt(self) -> int:
        return 0 if self._backup_end is None else max(0, self._audit.highest - self._backup_end)

    def last_offset(self) -> Offset | None:
        """Implement `Sink.last_offset`."""
        try:
            if self._file is None:
                if self._vanished_at:
                    self._verify(self._vanished_at)
                return self._vanished_at
            self._file.refresh()
            if self._is_backup and self._audit.identity != self._identity_at_open:
                # This queue was restored from a backup. Force a reconnection, which checks that the
                # file still has the items that the original queue sent.
                changed = SinkChanged("the file was restored or replaced")
                raise changed._with_offset(self._file.position)
            self._verify(self._file.position)
            self._verify_since_backup(self._file.position)
        except OSError as error:
            raise SinkUnavailable(str(error)) from error
        return self._file.position

    def write(self, batch: Sequence[Record]) -> int:
        """Implement `Sink.write`."""
        self._require_unchanged()
        self._already_stored = 0
        try:
            if (file := self._file) is None:
                file = self._open_file(expects_new=True)
                self._verify(file.position)
            if self._unsaved_omissions:
                file._checkpoints.write_omissions(self._unsaved_omissions)
            for is_stored, run in groupby(batch, lambda each: isinstance(each, Stored)):
                if is_stored:
                    file.skip(offsets := [each.offset for each in run])
                    self._already_stored += len(offsets)
                else:
                    file.write((x.offset, line(self._queue, x, self._decrypted_from)) for x in run)
        except OSError as error:
            kind = SinkChanged if error.errno == errno.ESTALE and self._file else SinkUnavailable
            raise kind(str(error)) from error
        self._unsaved_omissions = ""
        return len(batch)

    def _offsets_after_gap(self, first: Offset) -> Iterator[Offset]:
        try:
            return self._audit.survivors(first)
        except OSError as error:
            raise SinkUnavailable(str(error)) from error

    def _require_unchanged(self) -> None:
        """Raise WriteConflict if the checkpoint file has changed since this sink last saw it.

        WriteConflict tells the forwarder that the batch was not written. After any other error, the
        forwarder reads the sink offset, and assumes that the batch was written if that offset has
        advanced. That would be wrong if the file has different items with the same offsets. For
        example, the queue's virtual machine is reverted to a snapshot that includes its memory, and
        reuses offsets. A file on another machine is not reverted, and keeps the old items.
        """
        try:
            if self._file is not None:
                self._file._require_checkpoint()
            elif self._has_checkpoint():
                self._check_owner(self._queue, expects_new=True)
        except OSError as error:
            raise WriteConflict(str(error)) from error

    def _load_omissions(self) -> str:
        try:
            return self._file._checkpoints.read_omissions() if self._file else ""
        except OSError as error:
            raise SinkUnavailable(str(error)) from error

    def _save_omissions(self, text: str) -> None:
        if self._file is None:
            self._unsaved_omissions = text
            return
        try:
            self._file._checkpoints.write_omissions(text)
        except OSError as error:
            kind = SinkChanged if error.errno == errno.ESTALE else SinkUnavailable
            raise kind(str(error)) from error

    def close(self) -> None:
        """Implement `Sink.close`."""
        self._close_writer()
        self._deletion.finish()

    def _close_writer(self) -> None:
        if self._file is not None:
            # If the file has been deleted, record now whether it was rotated (renamed) first. That
            # cannot be determined once the descriptor is closed. A file that still exists is
            # checked by the next connection instead.
            self._acked = lambda *_: None
            with suppress(OSError, SinkRefused):
                if not self._file._lost and is_deleted(self._file._fd):
                    self._file.refresh(create=True)
            self._deletion.watch(self._file.path, self._file._file)
            self._file.close()
            self._file = None


def _describe(absent: Runs) -> str:
    if not absent:
        return ""
    items = count(sum(last - first + 1 for first, last in absent), "item")
    return (
        f"the current and rotated files lack up to {items} with sequence numbers from "
        f"{absent[0][0]} to {absent[-1][1]}"
    )


def _check_writable(path: str) -> None:
    """Raise OSError unless the file and its checkpoint file can be written or created."""
    refuse_queue_file(path)
    for name in (path, f"{path}.mark"):
        try:
            os.close(os.open(name, os.O_RDWR | os.O_CLOEXEC))
        except FileNotFoundError:
            directory = os.path.dirname(path)
            if not os.path.isdir(directory):
                raise
            if not os.access(directory, os.W_OK, effective_ids=True):
                raise OSError(errno.EACCES, os.strerror(errno.EACCES), name) from None


make = LinesFile
