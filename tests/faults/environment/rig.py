"""Helpers for the environment fault tests: fingerprints, child processes and mounts.

Tests synchronize with child processes through pipes or by polling a condition. A test is skipped if
the machine lacks a prerequisite such as root, loop devices or namespaces. With MPQ_REQUIRE_RIG=1,
it fails instead.
"""

import contextlib
import ctypes
import fcntl
import hashlib
import os
import re
import shutil
import signal
import struct
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import TracebackType
from typing import NoReturn, Self

import pytest

import forked
import mpqueue
from mpqueue._util import descriptors

TIMEOUT = 60.0
"""Seconds after which a child process is considered hung."""


def fingerprint(path: Path) -> str:
    """Hash the name, type, mode, size, inode and contents of every file under `path`."""
    digest = hashlib.sha256()
    for entry in sorted([path, *path.rglob("*")]):
        found = entry.lstat()
        digest.update(repr((os.fsencode(entry), found.st_mode, found.st_ino)).encode())
        if entry.is_file() and not entry.is_symlink():
            digest.update(b"%d" % found.st_size + entry.read_bytes())
    return digest.hexdigest()


@contextlib.contextmanager
def assert_unchanged(path: Path) -> Iterator[None]:
    """Assert that the `with` block changes nothing under `path`."""
    before = fingerprint(path)
    yield
    assert fingerprint(path) == before


def create_queue(path: Path, bodies: list[bytes], **options: object) -> None:
    """Create a queue that contains `bodies` and close it. Segments default to 64 KiB."""
    with mpqueue.Queue(path, **{"segment_size": 1 << 16, **options}) as q:
        for body in bodies:
            q.put(body)


def drain(path: Path) -> list[bytes]:
    """Consume and ack all ready items of the queue at `path`, and return their bodies."""
    with mpqueue.Queue(path, create=False) as q, q.consumer() as c:
        return [item.body for item in c.drain(ack="on_read")]


def assert_message(error: BaseException, path: Path | None, *patterns: str) -> None:
    """Assert that the error message contains `path` and matches each regular expression."""
    text = str(error)
    if path is not None:
        assert str(path) in text
    for pattern in patterns:
        assert re.search(pattern, text), f"{pattern!r} is not in {text!r}"


def wait_until(condition: Callable[[], object]) -> None:
    """Poll until `condition` returns true. Fail after TIMEOUT seconds."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        time.sleep(0.001)


def skip_unsupported(reason: str) -> NoReturn:
    """Skip the test because a prerequisite is missing, or fail it if MPQ_REQUIRE_RIG=1."""
    if os.environ.get("MPQ_REQUIRE_RIG") == "1":
        pytest.fail(f"MPQ_REQUIRE_RIG=1, but {reason}")
    pytest.skip(reason)


def need_root() -> None:
    """Skip the test unless it is running as root."""
    if os.geteuid() != 0:
        skip_unsupported("this test requires root")


def need_tool(name: str) -> str:
    """Return the path of a system tool, or skip the test if the tool is missing."""
    found = shutil.which(name, path=os.environ.get("PATH", "") + ":/usr/sbin:/sbin")
    if found is None:
        skip_unsupported(f"{name} is not installed")
    return found


def separate_shm_prefix(setup: str = "mount -t tmpfs t /dev/shm") -> tuple[str, ...]:
    """Return a command prefix that runs a program in a namespace with a separate /dev/shm."""
    need_root()
    return (need_tool("unshare"), "-m", "sh", "-c", f'{setup} && exec "$0" "$@"')


# ---- Child processes


class Child:
    """A Python subprocess that runs a script and exchanges lines of text with the test.

    Both sides use `send()` and `receive()`. The script can also use `mpqueue`, `os`, `sys` and
    `errno` without importing them, and finds its arguments, as bytes, in `args`.
    """

    _PRELUDE = """
import errno, os, sys
import mpqueue
mpqueue.Queue  # Trigger lazy imports before the script lowers its resource limits.
def _ensure(name, *rest, ensure=mpqueue._core.semaphore.ensure):  # See conftest.py.
    try:
        os.mkdir(os.environ["MPQ_SEMAPHORES"] + name)
    except OSError:
        pass
    return ensure(name, *rest)
mpqueue._core.semaphore.ensure = _ensure
args = [os.fsencode(text) for text in sys.argv[1:]]
def send(*words):  # A single write keeps the line intact if the process is killed.
    os.write(1, os.fsencode(" ".join(map(str, words))) + b"\\n")
def receive():
    return sys.stdin.readline().strip()
"""

    def __init__(
        self,
        script: str,
        *arguments: object,
        prefix: tuple[str, ...] = (),
        env: dict[str, str] | None = None,
    ) -> None:
        command = [*prefix, sys.executable, "-P", "-W", "error", "-c"]
        self.process = forked.Popen(
            [
                *command,
                self._PRELUDE + textwrap.dedent(script),
                *(_to_argument(a) for a in arguments),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "PYTHONFAULTHANDLER": "1", **(env or {})},
        )

    @property
    def pid(self) -> int:
        return self.process.pid

    def receive(self) -> str:
        """Return the next output line, or "" if the child exited or was killed after TIMEOUT."""
        assert self.process.stdout is not None
        watchdog = threading.Timer(TIMEOUT, self.process.kill)
        watchdog.start()
        try:
            line = self.process.stdout.readline()
        finally:
            watchdog.cancel()
        return line.strip()

    def send(self, line: str = "") -> None:
        """Send a line, which the script reads with `receive()`."""
        assert self.process.stdin is not None
        self.process.stdin.write(line + "\n")
        self.process.stdin.flush()

    def signal(self, number: int) -> None:
        self.process.send_signal(number)

    def kill(self) -> None:
        """Send SIGKILL and wait for the child to exit."""
        self.process.kill()
        self.process.wait()

    def expect_exit(self, status: int = 0) -> None:
        """Wait for the child to exit, and assert that its exit status is `status`."""
        try:
            assert self.process.wait(TIMEOUT) == status
        except subprocess.TimeoutExpired:
            self.process.send_signal(signal.SIGABRT)  # Make faulthandler print a traceback.
            self.process.wait()
            pytest.fail("timed out waiting for the child process to exit")

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGCONT)
            self.process.kill()
        self.process.wait()
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                with contextlib.suppress(BrokenPipeError):
                    pipe.close()


def _to_argument(argument: object) -> str:
    if isinstance(argument, (bytes, os.PathLike)):
        return os.fsdecode(argument)
    return str(argument)


def run(script: str, *arguments: object, **options: object) -> list[str]:
    """Run a script in a child process, assert that it succeeds, and return its output lines."""
    with Child(script, *arguments, **options) as child:  # type: ignore[arg-type]
        lines = []
        while line := child.receive():
            lines.append(line)
        child.expect_exit()
    return lines


def remove(directory: Path) -> None:
    """Delete a queue directory, retrying while other processes create files in it."""
    while directory.exists():
        shutil.rmtree(directory, ignore_errors=True)


# ---- Mounts

_libc = ctypes.CDLL(None, use_errno=True)


def mount(source: str, target: Path, kind: str, flags: int = 0, data: str = "") -> None:
    """Call mount(2), and skip the test if the call fails."""
    names = (source.encode(), os.fsencode(target), kind.encode())
    if _libc.mount(*names, ctypes.c_ulong(flags), data.encode()) != 0:
        skip_unsupported(f"cannot mount {kind}: {os.strerror(ctypes.get_errno())}")


def unmount(target: Path) -> None:
    """Detach the filesystem immediately, even if it is in use."""
    _libc.umount2(os.fsencode(target), 2)  # MNT_DETACH


@contextlib.contextmanager
def tmpfs(target: Path, size: int) -> Iterator[Path]:
    """Mount a tmpfs of `size` bytes at `target`."""
    need_root()
    target.mkdir()
    mount("tmpfs", target, "tmpfs", data=f"size={size}")
    try:
        yield target
    finally:
        unmount(target)


@contextlib.contextmanager
def small_ext4(directory: Path, size: int, options: str = "loop") -> Iterator[Path]:
    """Create an ext4 image of `size` bytes and mount it through a loop device."""
    need_root()
    image, target = directory / "image", directory / "small"
    with open(image, "wb") as file:
        file.truncate(size)
    subprocess.run([need_tool("mkfs.ext4"), "-qF", "-m", "0", str(image)], check=True)
    target.mkdir()
    done = subprocess.run(
        [need_tool("mount"), "-o", options, str(image), str(target)], capture_output=True, text=True
    )
    if done.returncode != 0:
        skip_unsupported(f"cannot mount through a loop device: {done.stderr.strip()}")
    try:
        yield target
    finally:
        subprocess.run([need_tool("umount"), "-l", str(target)], check=True)


def cut_power(target: Path) -> None:
    """Discard the unsynced changes of a filesystem from `small_ext4()`, and mount it again."""
    ext4_ioc_shutdown, no_log_flush = 0x8004587D, 2  # See include/uapi/linux/ext4.h.
    with descriptors.directory(target) as fd:
        fcntl.ioctl(fd, ext4_ioc_shutdown, struct.pack("I", no_log_flush))
    # Mount a copy, because another test's mount namespace can keep the original mounted.
    copy = shutil.copy(target.with_name("image"), target.with_name("copy"))
    unmount(target)
    subprocess.run([need_tool("mount"), "-o", "loop", copy, target], check=True)


# ---- Fault injection with shim.c


def load_shim(directory: Path) -> tuple[Path, dict[str, str]]:
    """Compile shim.c. Return its settings file and the environment variables that preload it."""
    compiler = shutil.which("cc")
    if compiler is None:
        skip_unsupported("no C compiler is installed")
    library, settings = directory / "shim.so", directory / "settings"
    source = Path(__file__).with_name("shim.c")
    subprocess.run([compiler, "-shared", "-fPIC", "-O1", "-o", library, source], check=True)
    settings.write_bytes(struct.pack("<qqqq", 0, -1, -1, 0))
    return settings, {"LD_PRELOAD": str(library), "MPQ_SHIM": str(settings)}
