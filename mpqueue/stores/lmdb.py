"""A store backed by LMDB.

LMDB copies every page that it changes, so even a delete fails when its memory map is full. This
module therefore creates a map of about four times `map_size` and enforces lower limits itself. A
put fails if the pages in use would exceed `map_size`. Moving or delaying an item adds metadata, and
is allowed up to twice `map_size`. Other commits, such as acks, may use the entire map.
"""

import contextlib
import errno
import os
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from mpqueue._util import descriptors
from mpqueue._util.extras import library
from mpqueue._util.paths import absolute
from mpqueue.exceptions import FormatError, NoSpace
from mpqueue.stores.base import CorruptionGuard, Op, errno_of, prepare_directory, sync_directories
from mpqueue.stores.entry import DEAD_LETTERS, ITEMS, META, is_meta, keys_are_intact
from mpqueue.stores.headroom import Headroom, disk_full, preallocate
from mpqueue.stores.lmdb_file import is_truncated, lacks_header
from mpqueue.stores.session import Database

_SPARE = 1 << 20  # Extra bytes for LMDB's internal pages, which matter when map_size is small.
_HEADROOM = 4 << 20
_LOCK_SIZE = 8192  # The size of lock.mdb with the default number of readers.
_PAGE_KINDS = ("branch_pages", "leaf_pages", "overflow_pages")
# The binding's exceptions that only corruption can cause, given how the store uses LMDB. They are
# matched by name, because some exist only in recent versions.
_CORRUPTION = (
    "BadChecksumError",
    "BadTxnError",
    "CorruptedError",
    "CursorFullError",
    "IncompatibleError",
    "InvalidError",
    "PageFullError",
    "PageNotFoundError",
    "ProblemError",
    "VersionMismatchError",
)


def _is_corruption(error: Exception) -> bool:
    # For an unknown format version in the data file's header, the `lmdb` package raises its base
    # exception class, so that case is recognized by the message.
    return type(error).__name__ in _CORRUPTION or "LMDB data format v" in str(error)


def _used(stat: dict[str, int]) -> int:
    """Return the size in bytes of the pages that hold data."""
    return stat["psize"] * sum(stat[kind] for kind in _PAGE_KINDS)


def _open(data: str, open_env: Callable[[], Any]) -> Any:
    """Open the environment whose data file is `data`. The store must be locked."""
    found = descriptors.stat_first(data)
    # LMDB maps its lock file without allocating it, which would cause SIGBUS on a full disk.
    lock = os.path.join(os.path.dirname(data), "lock.mdb")
    fd = descriptors.open_or_create(lock, os.O_RDWR, found, 0o600)
    try:
        preallocate(fd, _LOCK_SIZE)
    finally:
        os.close(fd)
    try:
        return open_env()
    except Exception:
        # If creating the data file failed partway through its header, LMDB could never open it
        # again. Empty the file, so that the next attempt starts over.
        if found is None or not found.st_size:
            with contextlib.suppress(OSError):
                os.truncate(data, 0)
        raise


def _truncated(data: str) -> FormatError:
    return FormatError(
        f"{data}: the file is truncated at {os.path.getsize(data)} bytes; restore the store "
        "from a backup, or move its directory away to start an empty queue"
    )


def _refuse_truncated(data: str, env: Any) -> None:
    """Raise FormatError if the data file is truncated.

    Only the header pages are read through LMDB's memory map, so this cannot cause SIGBUS.
    """
    if is_truncated(data, env.stat()["psize"], env.info()["last_pgno"]):
        raise _truncated(data)


class LmdbStore:
    """A `Store` in an LMDB environment.

    Every commit is durable regardless of the queue's policy, because a power cut can corrupt an
    LMDB database that is not synced.

    Args:
        path: The directory of the environment. It is created with mode 0700 if necessary.
        map_size: The number of bytes that puts may fill. The space is not preallocated.

    Raises:
        FormatError: The data file is truncated or corrupt.
        ImportError: The ``lmdb`` extra is not installed.
        NotAQueue: The directory contains other files or another database. Nothing was changed.
        NoSpace: The disk is too full to open the store.
        OSError: A system call failed, for example for lack of permission.
        QueueInUse: The store is already open.
        lmdb.Error: LMDB cannot open the environment for another reason.
    """

    _always_durable = True

    def __init__(self, path: str | os.PathLike[str], *, map_size: int = 1 << 34) -> None:
        self._lmdb: Any = library("lmdb", "lmdb", "LmdbStore")
        self.path = absolute(path)
        self._size = map_size
        self._guard = CorruptionGuard(self.path, _is_corruption)
        # Serialize commits, because some versions of the `lmdb` package refuse a second write
        # transaction instead of waiting.
        self._write_lock = threading.Lock()
        open_env = partial(self._lmdb.open, self.path, map_size=4 * map_size + _SPARE, mode=0o600)
        headroom = Headroom(self.path, os.path.join(self.path, "mpqueue-headroom"), _HEADROOM)
        self._headroom = headroom

        def connect(handles: list[Any]) -> None:
            headroom.create()
            handles.append(env := _open(data, open_env))
            _refuse_truncated(data, env)
            sync_directories(os.path.dirname(data))

        lock, data = (os.path.join(self.path, name) for name in ("in-use", "data.mdb"))
        with headroom.reporting_full_disk(), self._guard:
            try:
                prepare_directory(self.path, "data.mdb", r"in-use|lock\.mdb", self._why_foreign)
                self._database = Database(self.path, lock, connect, headroom, data_file=data)
            except self._lmdb.InvalidError as error:
                if lacks_header(data):
                    raise _truncated(data) from error
                raise

    def _why_foreign(self) -> str | None:
        if self._headroom.exists() or os.path.exists(f"{self.path}/mpqueue-witness"):
            return None
        if not os.path.getsize(os.path.join(self.path, "data.mdb")):
            return None
        # Pass lock=False, because even a read-only environment would otherwise write to lock.mdb,
        # and this check must not change the directory.
        with self._lmdb.open(self.path, readonly=True, lock=False) as env, env.begin() as reader:
            _refuse_truncated(os.path.join(self.path, "data.mdb"), env)
            # This also detects another application's database whose data is all in named
            # sub-databases, because LMDB stores their names as entries of the main database.
            if env.stat()["entries"] and not is_meta(reader.get(META)):
                return "the database has other data and no queue"
        return None

    @property
    def _env(self) -> Any:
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
        with self._guard, self._env.begin() as transaction:
            value: bytes | None = transaction.get(key)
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
        with self._guard, self._env.begin() as transaction, transaction.cursor() as cursor:
            return cursor.item() if cursor.set_range(key) else None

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
        with self._guard, self._env.begin() as transaction, transaction.cursor() as cursor:
            found = cursor.set_range(key)
            if not found or cursor.key() != key:
                found = cursor.prev() if found else cursor.last()
            return cursor.item() if found else None

    def commit(self, ops: Sequence[Op], durable: bool) -> None:
        """Apply a sequence of writes atomically and durably.

        Args:
            ops: (key, value) pairs. A value of None deletes the key.
            durable: Ignored, because every commit is durable.

        Raises:
            FormatError: The database is corrupt. Nothing was written.
            NoSpace: The store has reached `map_size`, or the disk is full. Nothing was written.
            OSError: A system call failed.
            lmdb.Error: The commit failed for another reason.
        """
        self._database.check_present()
        with self._guard:
            self._headroom.commit(self, ops, partial(self._write, ops), self._reusable)

    def _reusable(self) -> int:
        stat = self._env.stat()
        return int(stat["psize"] * self._env.info()["last_pgno"]) - _used(stat)

    def _index_is_intact(self) -> bool:
        with self._guard, self._env.begin() as transaction, transaction.cursor() as cursor:
            return keys_are_intact(cursor.iternext(values=False), transaction.stat()["entries"])

    def _is_full(self) -> bool:
        return _used(self._env.stat()) >= self._size or self._headroom.is_full(self._reusable)

    def _write(self, ops: Sequence[Op]) -> None:
        # Get the environment before taking `_write_lock`. In a forked child this can raise, which
        # is better than waiting for a lock that was held at the fork.
        env = self._env
        try:
            with self._write_lock, env.begin(write=True) as transaction:
                written = removed = 0
                for key, value in ops:
                    if value is None:
                        existed = transaction.delete(key)
                    else:
                        existed = transaction.replace(key, value) is not None
                    if key.startswith((ITEMS, DEAD_LETTERS)):
                        written += value is not None
                        removed += existed
                limit = self._size * (1 if written > removed else 2)
                if written and _used(transaction.stat()) > limit:
                    raise self._full()
        except self._lmdb.MapFullError as error:
            raise self._full() from error
        except self._lmdb.Error as error:
            # LMDB reports a short write on a full disk as EIO. Nothing was committed then, because
            # LMDB writes its commit record last, and that write needs no new space.
            short = errno_of(error) == errno.EIO and self._headroom.free_bytes() < _SPARE
            if short or errno_of(error) in (errno.ENOSPC, errno.EDQUOT):
                raise disk_full(self.path) from error
            raise

    def _full(self) -> NoSpace:
        return NoSpace(
            errno.ENOSPC,
            f"{self.path}: the store has reached its map_size of {self._size} bytes; consume "
            "items, purge dead letters, or increase map_size",
        )

    def close(self) -> None:
        """Close the database and release its lock. This method is idempotent."""
        self._database.close()

    def __repr__(self) -> str:
        return f"<LmdbStore {self.path!r}>"
