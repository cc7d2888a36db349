"""A filesystem that can be made full: a tmpfs that only this process and its children see."""

import ctypes
import errno
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import mpqueue

_CLONE_NEWNS, _CLONE_NEWUSER = 0x20000, 0x10000000
_MS_REMOUNT, _MS_REC, _MS_PRIVATE = 0x20, 0x4000, 0x40000
_SIZE = 4 << 30
_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def retry_while_full[T](call: Callable[[], T]) -> T:
    """Repeat a call until the disk has enough space for it."""
    while True:
        try:
            return call()
        except mpqueue.NoSpace:
            time.sleep(0.01)


class Disk:
    """Mounts the filesystem, or raises OSError where mount namespaces are not permitted."""

    def __init__(self, path: Path) -> None:
        self._path = path
        uid, gid = os.geteuid(), os.getegid()
        _check(_libc.unshare(_CLONE_NEWNS | (_CLONE_NEWUSER if uid else 0)))
        if uid:
            Path("/proc/self/setgroups").write_text("deny")
            Path("/proc/self/uid_map").write_text(f"{uid} {uid} 1")
            Path("/proc/self/gid_map").write_text(f"{gid} {gid} 1")
        _check(_libc.mount(None, b"/", None, _MS_REC | _MS_PRIVATE, None))
        self._mount(0, _SIZE)

    def _mount(self, flags: int, size: int) -> None:
        _check(_libc.mount(b"storm", bytes(self._path), b"tmpfs", flags, b"size=%d" % size))

    def fill(self) -> None:
        """Shrink the filesystem to the space in use."""
        try:
            self._mount(_MS_REMOUNT, shutil.disk_usage(self._path).used)
        except OSError as error:
            if error.errno != errno.EINVAL:  # usage grew after it was measured
                raise

    def free(self) -> None:
        """Restore the original size."""
        self._mount(_MS_REMOUNT, _SIZE)

    def unmount(self) -> None:
        """Unmount the filesystem and leave a copy of its files in its place."""
        copy = shutil.copytree(self._path, self._path.with_suffix(".copy"))
        _check(_libc.umount(bytes(self._path)))
        os.replace(copy, self._path)
