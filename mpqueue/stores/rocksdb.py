"""A store backed by RocksDB."""

import contextlib
import errno
import os
import re
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any

from mpqueue._util.extras import library
from mpqueue._util.paths import absolute
from mpqueue.exceptions import MpqueueError, QueueRemoved
from mpqueue.stores.base import (
    CorruptionGuard,
    Op,
    prepare_directory,
    reported_errno,
    sync_directories,
)
from mpqueue.stores.entry import DEAD_LETTERS, ITEMS, META, is_meta
from mpqueue.stores.headroom import Headroom, disk_full
from mpqueue.stores.session import Database

_LEFTOVERS = r"LOCK|LOG\.old\.\d+|IDENTITY|MANIFEST-\d+|\d+\.dbtmp|rocksdict-config\.json"
_DATA_FILES = r"CURRENT|IDENTITY|MANIFEST-\d+|\d+\.(log|sst|ldb|blob)"
# The RocksDB messages that indicate corruption. "Invalid argument" is one, because the store always
# passes valid options, so the fault must be in the OPTIONS file. A missing manifest is another,
# because the file CURRENT, which holds the manifest's name, may be corrupt.
_CORRUPTION = r"Corruption:|NotFound:|Invalid argument:|IO error: No such file.*/MANIFEST-"
_WRITE_BUFFER = 4 << 20
# RocksDB stops accepting writes once it has run out of space, so a commit is refused unless there
# is enough space for a new log, a table file and a manifest.
_WORKING_SPACE = 4 * _WRITE_BUFFER
_COMPACTION_MAX = 2 << 30  # RocksDB keeps an automatic compaction below about this size.
_RUNNING_JOBS = ("rocksdb.num-running-compactions", "rocksdb.num-running-flushes")

_threads_owner: int | None = None  # The process in which RocksDB started its background threads.


def _claim_threads(path: str) -> None:
    """Raise MpqueueError if RocksDB's background threads were started before a fork.

    All databases of a process share those threads. A forked child does not inherit them, but
    RocksDB would wait for them forever.
    """
    global _threads_owner
    if _threads_owner not in (None, os.getpid()):
        raise MpqueueError(
            f"{path}: cannot open a RocksdbStore in this process, because it was forked after "
            "another RocksdbStore had been opened, and RocksDB does not survive a fork; open the "
            "first store after the fork, use the 'spawn' start method, or use another kind of store"
        )
    _threads_owner = os.getpid()


def _is_corruption(error: Exception) -> bool:
    # rocksdict raises a plain Exception with the text of RocksDB's status.
    return re.match(_CORRUPTION, str(error)) is not None


def _why_no_queue(rocks: Any, path: str) -> str | None:
    """Return None if the database is empty or holds a queue, or else a reason to refuse it."""
    options = rocks.Options(raw_mode=True)
    if others := set(rocks.Rdict.list_cf(path, options)) - {"default"}:
        return f"the database has another application's column family {min(others)!r}"
    # Let the database close when this function returns. Calling close() would try to flush the
    # read-only database, and fail.
    database = rocks.Rdict(path, options, access_type=rocks.AccessType.read_only())
    if next(database.keys(), None) is not None and not is_meta(database.get(META)):
        return "the database has other data and no queue"
    return None


def _pair_at(cursor: Any) -> tuple[bytes, bytes] | None:
    cursor.status()  # Raise any read error, which would otherwise look like the end of the data.
    return (cursor.key(), cursor.value()) if cursor.valid() else None


def _leftovers(path: str) -> str:
    """Return a pattern for the names of the files that an interrupted creation can leave in `path`.

    RocksDB eventually deletes a file named LOG, so that name is included only if the file is empty
    or begins with one of RocksDB's timestamps.
    """
    with contextlib.suppress(OSError), open(f"{path}/LOG", "rb") as log:
        if not re.match(rb"\0|\Z|\d{4}/\d\d/\d\d-\d\d:", log.read(16)):
            return _LEFTOVERS
    return f"LOG|{_LEFTOVERS}"


class RocksdbStore:
    """A `Store` in the default column family of a RocksDB database.

    A durable commit syncs the write-ahead log, which also makes all earlier commits durable.

    Args:
        path: The database directory. It is created with mode 0700 if necessary.

    Raises:
        FormatError: The database is corrupt.
        ImportError: The ``rocksdb`` extra is not installed.
        MpqueueError: This process was forked after a `RocksdbStore` had been opened.
        NotAQueue: The directory contains other files or another database. Nothing was changed.
        NoSpace: The disk is too full to open the store.
        OSError: A system call failed, for example for lack of permission.
        QueueInUse: The store is already open.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._rocks: Any = library("rocksdict", "rocksdb", "RocksdbStore")
        # Resolve symbolic links, so that every path to this database uses the same lock file.
        self.path = os.path.realpath(absolute(path))
        _claim_threads(self.path)
        self._guard = CorruptionGuard(self.path, _is_corruption)
        rocks, directory = self._rocks, self.path
        options = rocks.Options(raw_mode=True)
        options.set_write_buffer_size(_WRITE_BUFFER)
        options.set_disable_auto_compactions(True)
        # Limit RocksDB's diagnostic LOG files. By default, they have no size limit, each open
        # creates a new one, and 1000 of them are kept.
        options.set_max_log_file_size(1 << 20)
        options.set_keep_log_file_num(2)
        self._compaction_paused = True
        self._write_failed = False
        self._headroom = headroom = Headroom(
            self.path,
            os.path.join(self.path, "mpqueue-headroom"),
            3 * _WORKING_SPACE,
            _WORKING_SPACE,
            # Keep this much for acks, because moving an item frees no disk space until RocksDB's
            # next compaction.
            for_acks=3 * _WRITE_BUFFER,
        )

        def connect(handles: list[Any]) -> None:
            headroom.create()
            handles.append(rocks.Rdict(directory, options))
            sync_directories(directory)

        self._has_garbage = True  # Keys may have been deleted since the last compaction.
        with headroom.reporting_full_disk(), self._guard:
            prepare_directory(self.path, "CURRENT", _leftovers(self.path), self._why_foreign)
            # RocksDB cannot be reopened after the process daemonizes, because the old instance
            # cannot be closed safely. After a fork, its background threads are gone. If only the
            # descriptors were closed, those threads would still use the old descriptor numbers.
            self._database = Database(
                self.path, f"{self.path}-lock", connect, headroom, resumable=False
            )
        self._options = {durable: self._rocks.WriteOptions() for durable in (False, True)}
        self._options[True].sync = True
        self._log = 0  # The number of the newest write-ahead log that has been seen.

    def _why_foreign(self) -> str | None:
        if self._headroom.exists() or os.path.exists(f"{self.path}/mpqueue-witness"):
            return None
        with contextlib.suppress(FileNotFoundError):
            config = Path(self.path, "rocksdict-config.json").read_bytes()
            if re.search(rb'"raw_mode":\s*false', config):
                return "the database belongs to another application that uses rocksdict"
        # Even in read-only mode, rocksdict rewrites its configuration file. Open the database
        # through a directory of symbolic links instead.
        with tempfile.TemporaryDirectory(prefix="mpqueue-") as links:
            for name in os.listdir(self.path):
                if re.fullmatch(_DATA_FILES, name):
                    os.symlink(os.path.join(self.path, name), os.path.join(links, name))
            try:
                return _why_no_queue(self._rocks, links)
            except Exception as error:  # rocksdict has no exception class of its own.
                if reported_errno(error) not in (None, errno.ENOENT, errno.EINVAL):
                    raise
                reason = str(error).replace(links, self.path)
                return f"the database cannot be read as a store ({reason})"

    @property
    def _db(self) -> Any:
        return self._database.handles()[0]

    def get(self, key: bytes) -> bytes | None:
        """Read the value of a key.

        Args:
            key: The key to look up.

        Returns:
            The value, or None if the key does not exist.

        Raises:
            Closed: The store is closed.
            FormatError: The database is corrupt.
        """
        with self._guard:
            value: bytes | None = self._db.get(key)
        return value

    def seek(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Find the lowest key that is greater than or equal to `key`, in byte order.

        Args:
            key: The lower bound, which need not exist.

        Returns:
            The key that was found and its value, or None if there is no such key.

        Raises:
            Closed: The store is closed.
            FormatError: The database is corrupt.
        """
        with self._guard:
            cursor = self._db.iter()
            cursor.seek(key)
            return _pair_at(cursor)

    def seek_back(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Find the highest key that is less than or equal to `key`, in byte order.

        Args:
            key: The upper bound, which need not exist.

        Returns:
            The key that was found and its value, or None if there is no such key.

        Raises:
            Closed: The store is closed.
            FormatError: The database is corrupt.
        """
        with self._guard:
            cursor = self._db.iter()
            cursor.seek_for_prev(key)
            return _pair_at(cursor)

    def commit(self, ops: Sequence[Op], durable: bool) -> None:
        """Apply a sequence of writes atomically.

        Args:
            ops: (key, value) pairs. A value of None deletes the key.
            durable: Whether this and all earlier commits must be on disk on return.

        Raises:
            FormatError: The database is corrupt. Nothing was written.
            NoSpace: The disk is full. Nothing was written.
            OSError: A system call failed.
            Exception: RocksDB reported another error, which is propagated unchanged.
        """
        self._database.check_present()
        self._check_log()
        with self._guard:
            self._headroom.commit(self, ops, partial(self._write, ops, durable), self._compact)

    def _check_log(self) -> None:
        """Raise QueueRemoved if the write-ahead log was deleted, for example by a cleanup job.

        RocksDB also deletes logs, but only after it has created one with a higher number. A missing
        log is therefore an error only if there is no newer one.
        """
        if os.path.exists(f"{self.path}/{self._log:06}.log"):
            return
        # Skip the check if the directory cannot be listed, as after dropping privileges.
        with contextlib.suppress(PermissionError):
            logs = (re.fullmatch(r"(\d+)\.log", name) for name in os.listdir(self.path))
            newest = max((int(found[1]) for found in logs if found), default=-1)
            if newest < self._log:
                raise QueueRemoved(
                    errno.ENOENT,
                    f"{self.path}: the write-ahead log (*.log) was deleted while in use; nothing "
                    "was written. Close the store to save its items, and open it again",
                )
            self._log = newest

    def _compact(self) -> int:
        """Return the space of deleted items to the filesystem, if few items remain.

        A RocksDB compaction copies the remaining items, so it could run out of space if there were
        many. Always return 0, because `Headroom` expects the number of reusable bytes within the
        database's files, and RocksDB has none.
        """
        if self._has_garbage:
            self._has_garbage = False
            remaining = ((self.seek(kind), kind) for kind in (ITEMS, DEAD_LETTERS))
            space = self._headroom.free_bytes() - 2 * _WRITE_BUFFER
            if not any(first and first[0].startswith(kind) for first, kind in remaining) or all(
                size < space for size in accumulate(len(k) + len(v) for k, v in self._db.items())
            ):
                self._db.compact_range(None, None)
                # The compaction call can return before RocksDB's background threads have deleted
                # the old files, so wait for those threads.
                while any(map(self._db.property_int_value, _RUNNING_JOBS)):
                    time.sleep(0.001)
        return 0

    def _is_full(self) -> bool:
        with self._guard:
            return self._headroom.is_full(self._compact, _WORKING_SPACE)

    def _write(self, ops: Sequence[Op], durable: bool) -> None:
        needed = _WORKING_SPACE + 2 * sum(len(value) for _, value in ops if value is not None)
        if (spare := self._headroom.free_bytes() - needed) < 0:
            raise disk_full(self.path)
        # Pause automatic compactions while the disk may be too full for them. Once a compaction has
        # run out of space, RocksDB refuses all further ones, even those that would free space.
        tables = "rocksdb.live-sst-files-size"
        pause = spare < _COMPACTION_MAX and spare < self._db.property_int_value(tables)
        if pause != self._compaction_paused:
            self._compaction_paused = pause
            self._db.set_options({"disable_auto_compactions": str(pause).lower()})
        batch = self._rocks.WriteBatch(raw_mode=True)
        for key, value in ops:
            if value is None:
                batch.delete(key)
                self._has_garbage = True
            else:
                batch.put(key, value)
        try:
            self._db.write(batch, self._options[durable])
        except Exception:
            self._write_failed = True
            raise

    def close(self) -> None:
        """Close the database and release its lock. This method is idempotent."""
        try:
            with self._guard:
                self._database.close()
        except Exception:
            # RocksDB repeats the error of a failed write in every later write, and in its close.
            # That error was already reported, and reopening the store is the only remedy.
            if not self._write_failed:
                raise

    def __repr__(self) -> str:
        return f"<RocksdbStore {self.path!r}>"
