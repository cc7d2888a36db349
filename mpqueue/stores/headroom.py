"""Disk space that an on-disk store sets aside, so that it can be drained on a full disk.

A database needs space even to delete a key. The store therefore preallocates a "headroom" file. If
a commit such as an ack fails for lack of space, the store shrinks the file and tries again. Puts
cannot use that space, and must first restore the file's full size.

If the store is a directory, the presence of the headroom file also shows that the database belongs
to mpqueue.
"""

import contextlib
import errno
import os
from collections.abc import Callable, Iterator, Sequence

from mpqueue._util import descriptors
from mpqueue.exceptions import MpqueueError, NoSpace
from mpqueue.stores.base import Op, Store, errno_of
from mpqueue.stores.entry import DEAD_LETTERS, ITEMS

# Reserved space is released in small steps, because other processes can take it once it is free.
_STEP = 256 << 10
_SMALL_PUT = 32 << 10  # The space that a database may need for one small item.
# ext4 keeps up to this many free bytes for itself, which even root cannot use.
_FILESYSTEM_OWN = 16 << 20
_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
_ITEM_KEYS = (ITEMS, DEAD_LETTERS)


class Headroom:
    """A file that reserves disk space, so that items can still be acked when the disk is full.

    The file is opened only while it is resized, so a process may close all of its descriptors.

    Args:
        store: The store's file or directory, whose owner and mode the headroom file gets.
        path: The headroom file, which the first put creates if necessary.
        size: The number of bytes to reserve. A large put reserves more.
        to_open: The free bytes that the database needs to open.
        for_acks: The bytes that are kept for acks. A commit that moves an item cannot use them.
    """

    def __init__(
        self, store: str, path: str, size: int, to_open: int = _STEP, for_acks: int = 0
    ) -> None:
        self._path, self._base, self._to_open = path, size, to_open
        self._store, self._size, self._for_acks = store, 0, for_acks

    def exists(self) -> bool:
        """Return whether the headroom file, which reserves the disk space, exists."""
        return os.path.lexists(self._path)

    def create(self) -> None:
        """Create the empty file in which disk space will be reserved, unless it exists.

        Errors are ignored. The caller must hold the store's lock.
        """
        if not self.exists():
            self._resize(0)

    def free_bytes(self) -> int:
        """Return the free space on the disk, or a very large number if it is unknown."""
        with contextlib.suppress(OSError):
            disk = os.statvfs(os.path.dirname(self._path))
            if disk.f_blocks:
                for_root = disk.f_bfree * disk.f_frsize - _FILESYSTEM_OWN
                return max(disk.f_bavail * disk.f_frsize, for_root if os.geteuid() == 0 else 0)
        return 1 << 62

    @contextlib.contextmanager
    def reporting_full_disk(self) -> Iterator[None]:
        """Raise NoSpace if the block fails to open the store because the disk is full."""
        try:
            yield
        except MpqueueError:
            raise
        except Exception as error:
            code = errno_of(error)
            # LMDB and the other database libraries may report a full disk as EIO, so also check the
            # free space.
            if code in _NO_SPACE or (code == errno.EIO and self.free_bytes() < _STEP // 2):
                raise NoSpace(
                    errno.ENOSPC,
                    f"{self._store}: cannot open the store on a full disk ({error}); free disk "
                    "space and try again",
                ) from error
            raise

    def prepare_open(self) -> None:
        """Release some of the reserved space if the disk is too full to open the database.

        The caller must hold the store's lock.
        """
        with contextlib.suppress(OSError):
            found = os.lstat(self._path)
            self._size = min(found.st_size, found.st_blocks * 512)
            # A backup tool may have made the file sparse. It then reserves less disk space than its
            # size suggests, so allocate its blocks again.
            if self._size < found.st_size:
                self._resize(found.st_size)
        if (missing := self._to_open + max(0, self._size - self._base) - self.free_bytes()) > 0:
            self.release(missing)

    def release(self, size: int) -> bool:
        """Release up to `size` bytes of the reserved disk space. Return False if none were left."""
        before = self._size
        if before:
            self._resize(max(0, before - size))
        return self._size < before

    def is_full(self, reusable: Callable[[], int], needed: int = _SMALL_PUT) -> bool:
        """Return whether the disk is too full for a put of `needed` bytes.

        `reusable` returns the number of unused bytes within the database's own files.
        """
        needed += max(0, self._base - self._size)
        return self.free_bytes() < needed and reusable() + self.free_bytes() < needed

    def commit(
        self,
        store: Store,
        ops: Sequence[Op],
        write: Callable[[], None],
        reusable: Callable[[], int],
    ) -> None:
        """Call `write`. If the disk is full, release some of the reserved space and try again.

        The space in the headroom file is kept for draining the queue. A commit that adds items must
        therefore restore the file's full size first, and may not shrink it. However, unused pages
        in the database can take the place of that space. For example, if the file is 1 MiB too
        small but the database has 2 MiB of unused pages, a small put is accepted.

        Args:
            store: The store, which is read to tell new items from rewritten ones.
            ops: The operations that `write` applies.
            write: Commits `ops`, or raises NoSpace and writes nothing.
            reusable: Returns the unused bytes within the database's own files. It may first
                return unused space to the filesystem.

        Raises:
            NoSpace: The disk is full. Nothing was written.
        """
        size = sum(len(value) for _, value in ops if value is not None)
        # Reserve additional disk space for a large commit, because the database may write the data
        # a second time when it copies its write-ahead log to its main files.
        target = self._base + size // _STEP * _STEP

        def fits_in_files(released: int) -> bool:
            # Return whether the database's unused pages can hold this commit and also make up for
            # what the headroom file lacks, once the file has shrunk by another `released` bytes.
            # Unused pages are as good as reserved space, because acks can write to them even if the
            # disk is full.
            return reusable() >= max(0, target - self._size) + released + size + _SMALL_PUT

        short = self._size < target and _adds_items(store, ops)
        # Grow the headroom file to `target` before adding items. Try twice, because the call to
        # fits_in_files() can compact the database and so free disk space.
        if short and not (self._resize(target) or fits_in_files(0) or self._resize(target)):
            raise disk_full(os.path.dirname(self._path))
        step = _STEP
        while True:
            try:
                return write()
            except NoSpace:
                if _adds_items(store, ops) and not fits_in_files(step):
                    # fits_in_files() calls reusable(), which may have returned space to the
                    # filesystem, so retry the commit once.
                    return write()
                kept = self._for_acks if _writes_new_key(store, ops) else 0
                if kept and self._size <= kept:
                    reusable()
                    return write()
                if not self.release(min(step, self._size - kept)):
                    raise
                step *= 2

    def _resize(self, size: int) -> bool:
        """Try to resize the headroom file. Return False only if the disk lacks the space."""
        if size - self._size > self.free_bytes():
            return False
        try:
            model = descriptors.stat_first(self._store)
            fd = descriptors.open_or_create(self._path, os.O_WRONLY | os.O_NOFOLLOW, model, 0o600)
            try:
                if size > self._size:
                    os.posix_fallocate(fd, 0, size)
                self._size = size
            finally:
                try:
                    os.ftruncate(fd, self._size)  # This also undoes a partial allocation.
                finally:
                    os.close(fd)
        except OSError as error:
            # Only a lack of space counts as a failure. After any other error, such as a denied
            # permission, return True so that the store keeps working without reserved space.
            return error.errno not in _NO_SPACE
        return True


def preallocate(fd: int, size: int) -> None:
    """Allocate `size` bytes if the filesystem supports it. Raise OSError if the disk is full."""
    try:
        os.posix_fallocate(fd, 0, size)
    except OSError as error:
        if error.errno in _NO_SPACE:
            raise


def disk_full(path: str) -> NoSpace:
    """Return the exception for a commit that was refused because the disk is full."""
    return NoSpace(
        errno.ENOSPC,
        f"{path}: the disk is full; nothing was written. Consume items or free disk space",
    )


def _adds_items(store: Store, ops: Sequence[Op]) -> bool:
    """Return whether a commit increases the total number of items and dead letters."""
    change = sum(-1 if value is None else 1 for key, value in ops if key.startswith(_ITEM_KEYS))
    return change > 0 and _writes_new_key(store, ops)


def _writes_new_key(store: Store, ops: Sequence[Op]) -> bool:
    """Return whether a commit adds or moves an item or a dead letter."""
    written = [key for key, value in ops if value is not None and key.startswith(_ITEM_KEYS)]
    return bool(written) and store.get(written[-1]) is None
