"""Output helpers. Data goes to stdout and diagnostics go to stderr."""

import contextlib
import errno
import fcntl
import json
import os
import re
import resource
import stat
import sys
import time
from collections.abc import Iterable, Iterator
from typing import Any, TextIO

from mpqueue._util import descriptors, linux
from mpqueue._util.paths import file_type
from mpqueue.cli.support import pipe_format
from mpqueue.cli.support.exit_codes import UsageError, lacks_descriptors

_FULL_ADVICE = " (no item was lost; free some space, or write to another disk)"
_status_shown = False


def printable(text: str) -> str:
    """Escape unprintable characters, so that a path or a body cannot control the terminal."""
    return "".join(c if c.isprintable() else _escape(ord(c)) for c in text)


def _escape(code: int) -> str:
    if 0xDC80 <= code <= 0xDCFF:  # os.fsdecode() maps undecodable bytes to these surrogates.
        code -= 0xDC00
    return f"\\x{code:02x}" if code < 0x100 else f"\\u{code:04x}"


def report(text: str) -> None:
    """Print a one-line diagnostic to stderr, ignoring write errors."""
    show_status("")
    with contextlib.suppress(OSError):
        print(f"mpqueue: {printable(text)}", file=sys.stderr, flush=True)


def show_status(line: str) -> None:
    """Replace the temporary last line of the terminal on stderr. An empty `line` erases it."""
    global _status_shown
    if line or _status_shown:
        from rich.control import Control
        from rich.segment import ControlType

        _status_shown = bool(line)
        erase_rest = Control((ControlType.ERASE_IN_LINE, 0))
        with contextlib.suppress(OSError):
            print(f"\r{line}{erase_rest}", end="", file=sys.stderr, flush=True)


def describe_error(error: BaseException) -> str:
    """Return the message for an error.

    If an OSError has only the standard errno text and no file name, it is assumed to come from a
    write to stdout, and the message says so. Errors from other files have a file name, and errors
    from the C extension have a longer text.
    """
    if isinstance(error, OSError) and error.errno is not None and error.filename is None:
        bare = os.strerror(error.errno)
        # These errors cannot come from stdout, because writing to an open file never causes them.
        unrelated = errno.EMFILE, errno.ENFILE, errno.ENOENT
        if error.strerror == bare and error.errno not in unrelated:
            full = error.errno in (errno.ENOSPC, errno.EDQUOT)
            return f"stdout: {bare}{_FULL_ADVICE if full else ''}"
    if lacks_descriptors(error) and not re.search("ulimit -H?n", str(error)):
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return f"{error}; the limit is {limit}, so raise it with `ulimit -n`"
    return str(error) or type(error).__name__


@contextlib.contextmanager
def attribute_errors_to(name: str) -> Iterator[None]:
    """Re-raise any OSError from the block with `name` as its file name."""
    try:
        yield
    except OSError as error:
        raise OSError(error.errno, error.strerror, name) from error


# Whether stdout is a regular file that its readers can reach only by name. If so, a link count of 0
# means that the file has been deleted and the output is lost. The flag is false for an anonymous
# temporary file, which has a link count of 0 but can be read through a descriptor.
_stdout_needs_name = False
_stdout_name_synced = False


def prepare_stdout() -> None:
    """Prepare for the case that stdout is redirected to a file. Call this at startup.

    Record whether `sync_stdout_name` must sync the file's directory. If stderr goes to the same
    file, make both streams share one offset, so that they do not overwrite each other.
    """
    global _stdout_needs_name, _stdout_name_synced
    _stdout_name_synced = False
    with contextlib.suppress(OSError):
        _stdout_needs_name = descriptors.needs_name(1)
        if _stdout_needs_name and os.path.sameopenfile(1, 2):
            # After `>file 2>file`, stdout and stderr have separate offsets and would overwrite each
            # other's output. Make them share one offset.
            os.dup2(1, 2)


def _refuse_deleted_stdout() -> None:
    if _stdout_needs_name and not os.fstat(1).st_nlink:
        text = "the file was deleted, so further output would be lost; redirect to a new file"
        raise OSError(errno.ESTALE, text, "stdout")


def sync_stdout_name() -> None:
    """Make the name of the file on stdout durable, by syncing its directory once.

    A shell that creates the file for a redirection does not sync the directory.
    """
    global _stdout_name_synced
    if _stdout_needs_name and not _stdout_name_synced:
        descriptors.try_sync(os.path.dirname(os.path.realpath(linux.descriptor_link(1))))
        _stdout_name_synced = True


def sync_stdout() -> None:
    """Flush stdout, and make the output durable if it is redirected to a file."""
    sys.stdout.flush()
    if stdout_is_file():
        os.fsync(sys.stdout.fileno())
        sync_stdout_name()
        _refuse_deleted_stdout()


def append_to_stdout(chunks: Iterable[bytes], *, sync: bool = False) -> None:
    """Write `chunks` to the regular file on stdout. If that fails, remove what was written.

    If `sync` is true, also make the output durable, and treat a failure to do so as a failed write.
    If another process has written to the file in the meantime, nothing is removed after a failure,
    and a warning is printed instead.
    """
    descriptor, done = sys.stdout.fileno(), 0
    start = os.fstat(descriptor).st_size
    try:
        for chunk in chunks:
            before = done
            while done < before + len(chunk):
                done += os.write(descriptor, memoryview(chunk)[done - before :])
        if sync:
            sync_stdout()
        _refuse_deleted_stdout()
    except OSError:
        with contextlib.suppress(OSError):
            if os.fstat(descriptor).st_size == os.lseek(descriptor, 0, os.SEEK_CUR) == start + done:
                os.ftruncate(descriptor, start)
                # Move the offset back too, because the shell may share it and write next.
                os.lseek(descriptor, start, os.SEEK_SET)
                done = 0
        if done:
            report(
                "the output file may end with part of an item that is still queued; remove that "
                "part before appending to the file"
            )
        raise


def would_extend_partial_item(form: str) -> bool:
    """Return whether stdout appends to a file that ends inside an item of the format `form`."""
    descriptor = sys.stdout.fileno()
    if not (stdout_is_file() and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND):
        return False
    # The file cannot be checked if it is not readable.
    with contextlib.suppress(OSError), open(linux.descriptor_link(descriptor), "rb") as file:
        size = file.seek(0, os.SEEK_END)
        if form == "u32":
            end = file.seek(0)
            while end < size:
                end = file.seek(end + 4 + int.from_bytes(file.read(4), "little"))
            complete = end == size
        else:
            file.seek(max(size - 1, 0))
            complete = file.read(1) in (b"", pipe_format.ENDINGS[form])
        # If the file has grown, another process was in the middle of a write.
        return not complete and os.fstat(descriptor).st_size == size
    return False


def stdout_is_writable() -> bool:
    """Return whether stdout is open for writing.

    The result is False if stdout was closed at startup, because `mpqueue.__main__` then replaces it
    with a read-only descriptor.
    """
    return fcntl.fcntl(1, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY


def stdout_is_file() -> bool:
    """Return whether stdout is redirected to a regular file."""
    return stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode)


def replace_file(path: str, text: str, signature: bytes) -> None:
    """Create or replace a file atomically, so that readers never see partial contents.

    An existing file must be empty or begin with a match of the regular expression `signature`,
    which identifies earlier output. A symbolic link, a special file or a queue's own file is
    refused.
    """
    # Import these modules lazily to keep startup fast, because few subcommands write files.
    import tempfile

    from mpqueue._util.queue_files import refuse_queue_file

    refuse_queue_file(path)
    # Refuse special files, so that a command run as root cannot replace /dev/null.
    if file_type(path) not in (0, stat.S_IFREG):
        raise UsageError(f"{path} is not a regular file; choose another output path")
    # Refuse symbolic links, because following one would let its owner choose which file is
    # overwritten.
    if os.path.islink(path):
        raise UsageError(f"{path} is a symbolic link; pass the path of the file itself")
    with contextlib.suppress(FileNotFoundError), open(path, "rb") as old:
        if (head := old.read(1 << 16)) and not re.match(signature, head):
            raise UsageError(
                f"{path} exists and was not written by this command; remove it or choose another "
                "output path"
            )
    directory, name = os.path.split(path)
    # The .tmp suffix hides the temporary file from node_exporter, which reads every *.prom file.
    with attribute_errors_to(path):
        descriptor, temporary = tempfile.mkstemp(".tmp", f".{name}.", directory or ".")
        try:
            with open(descriptor, "w", encoding="utf-8") as file:
                if previous := descriptors.stat_first(path):
                    descriptors.inherit_access(descriptor, previous)
                else:
                    os.fchmod(descriptor, 0o644)  # The file is usually read by another user.
                file.write(text)
                file.flush()
                # Sync before the rename. A power cut could otherwise leave a file with invalid
                # contents. They would not match `signature`, so the next run would refuse to
                # replace the file.
                os.fsync(descriptor)
            os.replace(temporary, path)
        except BaseException:
            with contextlib.suppress(OSError):
                os.unlink(temporary)
            raise


def print_json(value: Any) -> None:
    """Print an indented JSON document to stdout."""
    print(json.dumps(value, indent=2, default=str))


def supports_ansi(stream: TextIO) -> bool:
    """Return whether the stream is a terminal that supports ANSI escape sequences."""
    return stream.isatty() and os.environ.get("TERM", "dumb") not in ("dumb", "")


def human_bytes(value: float) -> str:
    """Format a byte count, for example as "1.5 MiB"."""
    for unit, size in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if value >= size:
            return f"{value / size:.1f} {unit}"
    return f"{value:.0f} B"


def utc_time(seconds: float) -> str:
    """Format a Unix time as a date and time in UTC."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))
