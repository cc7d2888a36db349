"""The interfaces that only Linux has, such as /proc, OFD locks and pipe sizes.

The C core keeps its equivalents in native/base/linux.c. This module must import only the standard
library, because the script in process_reaper.py loads it without the package.
"""

import contextlib
import errno
import fcntl
import functools
import glob
import os
import re
import resource
import select
import signal
import stat
import struct
import termios
from collections.abc import Iterator, Set
from pathlib import Path
from typing import Any, NamedTuple

_FLOCK = struct.Struct("hhqqi4x")  # struct flock: type, whence, start, length and pid.
_FIEMAP = struct.Struct("QQIII4x")  # struct fiemap: start, length, flags, extents found and wanted.
_FIEMAP_EXTENT = struct.Struct("Q8xQ16xI12x")  # struct fiemap_extent: offset, length and flags.
_SYS_CLOSE_RANGE, _CLOSE_RANGE_UNSHARE = 436, 2  # These numbers are the same on every architecture.
_PR_GET_CHILD_SUBREAPER = 37
_NETWORKED = ("nfs", "cifs", "smb")
_IPPROTO_TCP, _TCP_INFO = 6, 11
TCP_ESTABLISHED, TCP_CLOSED, TCP_CLOSE_WAIT = 1, 7, 8
RENICE_INTERVAL_S = 0.1
POLL_PEER_CLOSED = select.POLLRDHUP


class Process(NamedTuple):
    """Some fields of /proc/PID/stat. See proc_pid_stat(5)."""

    pid: int
    state: str
    """A letter such as "R" for running, "T" for stopped or "Z" for a zombie."""
    parent: int
    group: int
    session: int
    start_time: int
    """The time at which the process started, in clock ticks since the boot."""


def process(pid: int) -> Process | None:
    """Return the fields of a process's /proc/PID/stat, or None if that file cannot be read."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        parent, group, session = int(fields[1]), int(fields[2]), int(fields[3])
        return Process(pid, fields[0].decode(), parent, group, session, int(fields[19]))
    except OSError, IndexError:
        return None


def is_pending(pid: int, number: int) -> bool:
    """Return whether a signal is pending for a process, or False if that cannot be read."""
    try:
        mask = Path(f"/proc/{pid}/status").read_bytes().split(b"\nShdPnd:")[1].split()[0]
    except OSError, IndexError:
        return False
    return bool(int(mask, 16) >> (number - 1) & 1)


def pid_was_reused(pid: int, start_time: int) -> bool:
    """Return whether `pid` now belongs to a process other than the one started at `start_time`.

    The result is False if `start_time` is 0, which means that it is unknown.
    """
    return bool(start_time and (now := process(pid)) and now.start_time != start_time)


def processes() -> Iterator[Process]:
    """Yield a Process for every process that is visible in /proc."""
    return filter(None, map(process, _pids()))


def _pids() -> list[int]:
    try:
        return [int(name) for name in os.listdir("/proc") if name.isdigit()]
    except OSError:
        return []


def session_leaders_with(variable: bytes) -> Iterator[int]:
    """Yield the PIDs of the session leaders whose environment has this NAME=VALUE entry."""
    for pid in _pids():
        with contextlib.suppress(OSError), open(f"/proc/{pid}/environ", "rb") as file:
            if os.getsid(pid) == pid and variable in file.read().split(b"\0"):
                yield pid


def session_members(sessions: Set[int]) -> Iterator[tuple[int, int, int]]:
    """Yield the PID, group and session of each process in `sessions`, except their leaders."""
    for pid in _pids() if sessions else ():
        try:
            # Read the group first. In the opposite order, a process that calls setsid() in between
            # would be reported with a group outside the session.
            group, session = os.getpgid(pid), os.getsid(pid)
        except OSError:
            continue
        if session in sessions and pid != session:
            yield pid, group, session


def signal_session(session: int, number: int) -> None:
    """Send a signal once to each process group in a session, even if its leader has exited."""
    groups, signaled = {session}, set[int]()
    # For SIGKILL, search again after each round, because a process may have just started another
    # group. Other signals get one round, because a process that survives them could keep starting
    # groups.
    for _ in range(100 if number == signal.SIGKILL else 1):
        groups.update(group for _, group, _ in session_members({session}))
        if groups == signaled:
            break
        for group in groups - signaled:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(group, number)
        signaled |= groups


def pass_on_niceness(session: int) -> bool:
    """Give a child's session this process's nice value. Return False if the call must be repeated.

    Each job runs in its own session. With autogroups (see sched(7)), the kernel divides the CPU
    among sessions regardless of the nice values of their processes, so starting the worker pool
    under nice(1) would not lower the priority of its jobs.

    The kernel accepts only one unprivileged change every RENICE_INTERVAL_S seconds. If it refuses
    this change for that reason, the result is False. Other errors are ignored.
    """
    try:
        niceness = os.getpriority(os.PRIO_PROCESS, 0)
        # Check that /proc belongs to this PID namespace. If it does not, /proc/SESSION describes an
        # unrelated process.
        if niceness and os.readlink("/proc/self") == str(os.getpid()):
            Path(f"/proc/{session}/autogroup").write_bytes(b"%d" % niceness)
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return True


def reap_orphans(sessions: Set[int]) -> set[int]:
    """Reap this process's exited children in `sessions`.

    Return the sessions in which a child was found, whether or not it had exited. The caller must
    check those again later.

    If this process is process 1 of a container or a subreaper, it inherits the subprocesses that
    jobs leave behind. Their zombies would eventually use up the available process IDs. The session
    leaders and the children outside `sessions` are not reaped, because other code needs their exit
    statuses.
    """
    if not (sessions and _inherits_orphans()):
        return set()
    remaining = set()
    for pid, _, session in session_members(sessions):
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)
            remaining.add(session)
    return remaining


def _inherits_orphans() -> bool:
    """Return whether this process may be process 1 or a subreaper."""
    try:
        import ctypes

        subreaper = ctypes.c_int(1)
        _libc().prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(subreaper), 0, 0, 0)
    except ImportError, OSError:  # Python was built without ctypes or linked statically.
        return True
    return os.getpid() == 1 or bool(subreaper.value)


def boot_id() -> str:
    """Return the kernel's boot ID, or an empty string if it is hidden from this process.

    As in the C core, the first 39 bytes of the environment variable MPQ_BOOT_ID override the ID.
    """
    if override := os.environb.get(b"MPQ_BOOT_ID"):
        return override[:39].decode("ascii", "replace")
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text("utf-8").strip()
    except FileNotFoundError, PermissionError:
        return ""


def filesystem(path: Path) -> str:
    """Return the type of the filesystem that contains `path`, or "unknown"."""
    try:
        mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return "unknown"
    path = path.resolve()
    device = path.stat().st_dev
    wanted = f"{os.major(device)}:{os.minor(device)}"
    best, kind = -1, "unknown"
    for line in mounts:
        left, _, right = line.partition(" - ")
        fields = left.split()
        point = fields[4].replace("\\040", " ")
        inside = point == "/" or f"{path}/".startswith(point + "/")
        # Prefer a mount with the same device number. Subvolumes and overlays may have no such
        # mount, so fall back to the longest mount point.
        score = len(point) + (1 << 16) * (fields[2] == wanted)
        if inside and score > best:
            best, kind = score, right.split()[0]
    return kind


def is_mount_point(path: str) -> bool:
    """Return whether a resolved path is a mount point. os.path.ismount() misses bind mounts."""
    escaped = re.sub(rb"[ \t\n\\]", lambda found: b"\\%03o" % found[0][0], os.fsencode(path))
    with contextlib.suppress(OSError):
        mounts = Path("/proc/self/mountinfo").read_bytes().split(b"\n")
        return any(line.split(b" ")[4:5] == [escaped] for line in mounts)
    return False


def inode_generation(descriptor: int) -> int:
    """Return a file's generation number, which changes if its inode is reused, or 0 if unknown."""
    fs_ioc_getversion = 0x80007601 | struct.calcsize("l") << 16
    try:
        return int(struct.unpack_from("I", fcntl.ioctl(descriptor, fs_ioc_getversion, bytes(8)))[0])
    except OSError:
        return 0


def has_nocow_flag(path: Path) -> bool:
    """Return whether a file has the attribute that `chattr +C` sets. See ioctl_iflags(2)."""
    fs_ioc_getflags, fs_nocow_fl = 0x80006601 | struct.calcsize("l") << 16, 0x800000
    with contextlib.suppress(OSError), open(path, "rb") as file:
        flags = struct.unpack_from("I", fcntl.ioctl(file, fs_ioc_getflags, bytes(8)))[0]
        return bool(flags & fs_nocow_fl)
    return False


def shared_bytes(path: Path) -> int:
    """Return how many bytes a file shares with snapshots or reflink copies, or 0 if unknown."""
    fs_ioc_fiemap, extent_last, extent_shared, batch = 0xC020660B, 0x1, 0x2000, 256
    total = start = 0
    with contextlib.suppress(OSError), open(path, "rb") as file:
        while True:
            request = bytearray(_FIEMAP.size + batch * _FIEMAP_EXTENT.size)
            _FIEMAP.pack_into(request, 0, start, (1 << 63) - 1 - start, 0, 0, batch)
            fcntl.ioctl(file, fs_ioc_fiemap, request)
            found = _FIEMAP.unpack_from(request)[3]
            flags = extent_last
            for index in range(found):
                at = _FIEMAP.size + index * _FIEMAP_EXTENT.size
                offset, length, flags = _FIEMAP_EXTENT.unpack_from(request, at)
                total += length if flags & extent_shared else 0
                start = offset + length
            if flags & extent_last:
                break
    return total


def is_in_lower_layer(path: Path) -> bool:
    """Return whether overlayfs must copy a file before it can be written, or False if unknown.

    overlayfs has no interface for this question, but it copies the file when it is opened for
    writing. This function opens the file under a file size limit of 0, so that the open fails if a
    copy is needed. The limit briefly applies to the whole process, so no other thread may write to
    a file during this call.
    """
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    try:
        resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
        os.close(os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW))
    except OSError as error:
        return error.errno in (errno.EFBIG, errno.ENOSPC, errno.EDQUOT)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    return False


def attribute(descriptor: int, name: str) -> bytes | None:
    """Return an extended attribute of a file, or None if it is missing or cannot be read."""
    try:
        return os.getxattr(descriptor, name)
    except OSError:
        return None


def try_set_attribute(descriptor: int, name: str, value: bytes) -> None:
    """Set an extended attribute of a file, if the filesystem permits it."""
    with contextlib.suppress(OSError):
        os.setxattr(descriptor, name, value)


def descriptor_link(fd: int) -> str:
    """Return a path that opens the file of a descriptor, even after a rename."""
    return f"/proc/self/fd/{fd}"


def can_reopen(path: str) -> bool:
    """Return whether `path` names a regular file that another process can open by that path."""
    return os.path.isfile(path) and not path.startswith(("/dev/fd/", "/proc/self/"))


def descriptor_path(descriptor: int) -> str:
    """Return the path of an open file."""
    return os.readlink(descriptor_link(descriptor))


def written_paths(pid: int) -> set[str]:
    """Return the paths of the files that a process has open for writing, as far as visible."""
    paths = set()
    for link in glob.iglob(f"/proc/{pid}/fd/*"):
        with contextlib.suppress(OSError):  # The descriptor may have been closed meanwhile.
            if os.lstat(link).st_mode & stat.S_IWUSR:
                paths.add(os.readlink(link))
    return paths


def is_abandoned(descriptor: int) -> bool:
    """Return whether a file was deleted, and no visible process has it open for reading.

    The caller must already have checked that the file's link count is 0.
    """
    if fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_RDWR | os.O_TMPFILE):
        return False
    path = descriptor_path(descriptor)
    if not path.endswith(" (deleted)"):  # On some filesystems, the link count is always 0.
        return False
    for link in glob.iglob("/proc/[0-9]*/fd/*"):
        with contextlib.suppress(OSError):  # The descriptor may have been closed meanwhile.
            # The link's S_IRUSR bit is set if the descriptor is open for reading.
            if os.readlink(link) == path and os.lstat(link).st_mode & stat.S_IRUSR:
                return False
    return True


def process_exists(pid: int) -> bool:
    """Return whether a process is running or has not been reaped yet."""
    return os.path.exists(f"/proc/{pid}")


def reopen(descriptor: int) -> int:
    """Open a descriptor's file again. The new descriptor shares no locks with the old one."""
    mode = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE
    return os.open(descriptor_link(descriptor), mode)


def io_signal(descriptor: int) -> int:
    """Return the signal that set_io_signal() chose for an open file, or 0 if none was chosen."""
    return fcntl.fcntl(descriptor, fcntl.F_GETSIG)


def set_io_signal(descriptor: int, number: int) -> None:
    """Choose the signal that the kernel sends instead of SIGIO for an open file."""
    fcntl.fcntl(descriptor, fcntl.F_SETSIG, number)


def take_read_lease(descriptor: int) -> None:
    """Take a read lease on a file, or raise BlockingIOError if the file is open for writing."""
    # The kernel signals the lease's holder if a writer opens the file. Request SIGURG, which is
    # ignored, because the default SIGIO would kill this process.
    set_io_signal(descriptor, signal.SIGURG)
    fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)


def has_other_writer(descriptor: int) -> bool:
    """Return whether the file of `descriptor` is known to be open for writing elsewhere too.

    The test requests a read lease, which the kernel refuses if the file has any writer.
    `descriptor` itself must not count as a writer, so it is reopened read-only during the test.
    That resets its offset and drops its locks. Only the file's owner and root can take a lease, so
    the result is False for other users.
    """
    link = descriptor_link(descriptor)
    flags, tag = fcntl.fcntl(descriptor, fcntl.F_GETFL), io_signal(descriptor)

    def replace(flags: int) -> None:
        with open(os.open(link, flags), "rb", buffering=0) as new:
            set_io_signal(new.fileno(), tag)
            os.dup2(new.fileno(), descriptor, inheritable=False)

    if not os.access(link, os.R_OK | os.W_OK, effective_ids=True):
        return False
    try:
        replace(os.O_RDONLY)
        take_read_lease(descriptor)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except BlockingIOError:  # Network filesystems can refuse a lease even without a writer.
        return not filesystem(Path(descriptor_path(descriptor)).parent).startswith(_NETWORKED)
    except OSError:
        pass
    finally:
        replace(flags)
    return False


def set_lock(descriptor: int, kind: int, start: int, length: int) -> None:
    """Lock or unlock a range of bytes with an open file description (OFD) lock.

    Args:
        descriptor: An open file.
        kind: `fcntl.F_RDLCK`, `fcntl.F_WRLCK` or `fcntl.F_UNLCK`.
        start: The offset of the range.
        length: The size of the range in bytes, or 0 for the rest of the file.

    Raises:
        BlockingIOError: A conflicting lock exists.
    """
    fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, start, length, 0))


def is_locked(descriptor: int, byte: int, length: int = 1) -> bool:
    """Return whether another open file description has locked any of `length` bytes at `byte`.

    A length of 0 stands for all bytes from that offset on.
    """
    query = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, byte, length, 0)
    kind: int = _FLOCK.unpack(fcntl.fcntl(descriptor, fcntl.F_OFD_GETLK, query))[0]
    return kind != fcntl.F_UNLCK


def find_lock(descriptor: int, start: int, length: int) -> int | None:
    """Return the offset of a lock that another process holds in a range of bytes, or None."""
    query = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, start, length, 0)
    kind, _, offset, _, _ = _FLOCK.unpack(fcntl.fcntl(descriptor, fcntl.F_GETLK, query))
    return None if kind == fcntl.F_UNLCK else int(offset)


def own_write_locks() -> Iterator[int]:
    """Yield the offset of each POSIX write lock that this process holds, on any file.

    Nothing is yielded if /proc is unavailable.
    """
    for path in Path("/proc/self/fdinfo").glob("*"):
        with contextlib.suppress(OSError):  # The descriptor has been closed.
            # See proc_pid_fdinfo(5). An example is "lock: 1: POSIX ADVISORY WRITE 9 08:01:7 0 EOF".
            for fields in map(bytes.split, path.read_bytes().splitlines()):
                if fields[:1] + fields[2:5] == [b"lock:", b"POSIX", b"ADVISORY", b"WRITE"]:
                    yield int(fields[7])


def is_connected_to_self(descriptor: int) -> bool:
    """Return whether the other end of a TCP or Unix socket belongs to this process."""
    import socket

    @contextlib.contextmanager
    def borrowed(number: int) -> Iterator[socket.socket]:
        # With SOCK_NONBLOCK, Python does not apply its default timeout, which would change the
        # mode of the descriptor.
        sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=number)
        try:
            yield sock
        finally:
            sock.detach()

    with contextlib.suppress(OSError), borrowed(descriptor) as own:
        if own.family == socket.AF_UNIX:
            pid: int = own.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)  # The first field.
            return pid == os.getpid()
        # Compare only the ports, because the two ends can see an address as IPv4 and as IPv6.
        ports = own.getpeername()[1:2], own.getsockname()[1:2]
        for number in open_descriptors():
            with contextlib.suppress(OSError, TypeError), borrowed(number) as other:
                if (other.getsockname()[1:2], other.getpeername()[1:2]) == ports:
                    return number != descriptor
    return False


def open_descriptors() -> set[int]:
    """Return this process's descriptor numbers, some of which may have been closed since."""
    return set(map(int, os.listdir("/proc/self/fd")))


def anonymous_file(name: str) -> int:
    """Create a file without a path, in memory, and return its descriptor."""
    # Some builds of Python, such as those of conda-forge, lack os.memfd_create().
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    create, mfd_cloexec = getattr(_libc(), "memfd_create", None), 1
    if create and (descriptor := int(create(name.encode(), mfd_cloexec))) >= 0:
        return descriptor
    import tempfile

    with tempfile.TemporaryFile(prefix=name, dir="/dev/shm") as file:
        return os.dup(file.fileno())


def shared_descriptor_link(descriptor: int) -> str:
    """Return a path through which another process of this user can open this process's file."""
    return f"/proc/{os.getpid()}/fd/{descriptor}"


def unnamed_file(directory: int) -> int:
    """Create a file without a name in an open directory, and return a descriptor for writing."""
    return os.open(".", os.O_TMPFILE | os.O_WRONLY, 0o600, dir_fd=directory)


def pipe_size(descriptor: int) -> int:
    """Return the capacity of a pipe in bytes."""
    return fcntl.fcntl(descriptor, fcntl.F_GETPIPE_SZ)


def unread_bytes(descriptor: int) -> int:
    """Return the number of bytes that are waiting to be read from a pipe or a socket."""
    return int(struct.unpack("i", fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)))[0])


def unacknowledged_bytes(descriptor: int) -> int:
    """Return how many sent bytes the peer has not acknowledged (TCP) or read (Unix sockets)."""
    return int(struct.unpack("i", fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)))[0])


def tcp_received_bytes(sock: Any) -> int:
    """Return the number of bytes that have arrived, or 0 if `sock` is not an open TCP socket."""
    try:
        info = sock.getsockopt(_IPPROTO_TCP, _TCP_INFO, 136)
        return int(struct.unpack_from("Q", info, 128)[0])  # The field tcpi_bytes_received.
    except OSError, struct.error:
        return 0


def tcp_state(sock: Any) -> int | None:
    """Return the state of a connection, or None if `sock` is not an open TCP socket."""
    try:
        return int(sock.getsockopt(_IPPROTO_TCP, _TCP_INFO, 1)[0])
    except AttributeError, OSError:
        return None


def grow_pipe(descriptor: int, size: int) -> None:
    """Raise the capacity of a pipe to at least `size` bytes."""
    if size > pipe_size(descriptor):
        resize_pipe(descriptor, size)


def resize_pipe(descriptor: int, size: int) -> None:
    """Set the capacity of a pipe to `size` bytes, rounded up to a power of two."""
    fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, size)


def watch_writes(pipe: int) -> select.epoll:
    """Return an object whose poll() waits for a write to a pipe, even if it has unread data."""
    writes = select.epoll()
    writes.register(pipe, select.EPOLLIN | select.EPOLLET)
    return writes


def move_bytes(source: int, target: int, size: int) -> int:
    """Move up to `size` bytes between two pipes with splice(2), and return their number."""
    return os.splice(source, target, size)


def tee(source: int, target: int, size: int) -> int:
    """Copy up to `size` bytes between two pipes without consuming them, and return their number.

    The result is 0 if the source pipe is empty and has no writer.

    Raises:
        BlockingIOError: The source pipe is empty and still has a writer.
    """
    import ctypes

    arguments = source, target, ctypes.c_size_t(size), os.SPLICE_F_NONBLOCK
    copied: int = _libc().tee(*arguments)
    if copied < 0:
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
    return copied


def flush_c_stdout() -> None:
    """Write out what C code has printed with stdio, or raise OSError.

    fflush(NULL) would lock every stream, so it would hang while any thread waits in fgets().
    """
    libc = _libc()
    if libc.fflush(libc.stdout):
        import ctypes

        raise OSError(code := ctypes.get_errno(), os.strerror(code), "stdout")


def usable_cpus() -> int:
    """Return the number of CPUs on which this process may run."""
    return len(os.sched_getaffinity(0))


def thread_id() -> int:
    """Return an ID of the operating system's thread, even if gevent has patched `threading`."""
    return int(_libc().pthread_self())


def thread_writes() -> bytes | None:
    """Return a value that changes whenever the calling thread calls write() or a variant of it.

    send() does not count. Return None if the kernel does not provide the number.
    """
    with contextlib.suppress(OSError), open("/proc/thread-self/io", "rb", buffering=0) as file:
        return file.read(512).partition(b"syscw:")[2].partition(b"\n")[0] or None
    return None


def drop_descriptor_table() -> bool:
    """Give the calling thread its own, empty descriptor table, and return whether that worked.

    The system call needs Linux 5.9.
    """
    import ctypes

    arguments = _SYS_CLOSE_RANGE, 0, 2**31 - 1, _CLOSE_RANGE_UNSHARE
    return bool(_libc().syscall(*map(ctypes.c_long, arguments)) == 0)


@functools.cache
def _libc() -> Any:
    import ctypes

    libc: Any = ctypes.CDLL(None, use_errno=True)
    libc.pthread_self.restype = ctypes.c_void_p
    libc.tee.restype = ctypes.c_ssize_t
    libc.stdout = ctypes.c_void_p.in_dll(libc, "stdout")
    return libc
