"""Exit codes, and the exceptions that map to them."""

import contextlib
import errno
import signal
from collections.abc import Iterator

from mpqueue import exceptions
from mpqueue._pool import CORRUPT as CORRUPT
from mpqueue._pool import DEAD_LETTERS as DEAD_LETTERS
from mpqueue._pool import IO_ERROR as IO_ERROR
from mpqueue._pool import UNDECODABLE as UNDECODABLE

OK = 0
EMPTY = 1
USAGE = 2
SEALED = 3
BUSY = 4
FULL = 6
REFUSED = 7
NOT_PRINTED = 10
TIMEOUT = 124

DESCRIPTIONS = (
    ("0", "success"),
    ("1", "the queue is empty, or nothing matched"),
    ("2", "invalid arguments or input"),
    ("3", "the queue is sealed"),
    ("4", "another consumer is attached, or the queue is in use"),
    ("5", "corruption was found, or items were lost"),
    ("6", "the queue is full, even after `put --timeout`, or `doctor` found it blocked"),
    ("7", "the queue is missing, its version, options or key do not match, or a sink is unusable"),
    ("8", "an item cannot be decoded or decrypted"),
    ("9", "an item was dead-lettered, or `relay` refused a row"),
    ("10", "`put --print-seq` processed all of its input, but could not write to stdout"),
    ("74", "I/O error on the queue, stdin or stdout, or a worker's output is incomplete"),
    ("124", "a timeout expired"),
    ("129", "interrupted by SIGHUP, as when the terminal is closed"),
    ("130, 143", "interrupted by SIGINT (130) or SIGTERM (143)"),
    ("141", "the reader of stdout closed the pipe"),
)
"""The exit codes as listed in --help and the man page."""


class Terminated(BaseException):
    """Raised on SIGTERM or SIGHUP, like KeyboardInterrupt on SIGINT, so that cleanup code runs."""

    def __init__(self, number: int = signal.SIGTERM) -> None:
        self.number = number


class UsageError(Exception):
    """The arguments or the input are invalid."""


class InvalidInput(UsageError):
    """An item in the input cannot be stored because of its content."""


class WorkerFailed(Exception):
    """A child process of the subcommand failed."""


@contextlib.contextmanager
def as_usage_error(*kinds: type[Exception], prefix: str = "") -> Iterator[None]:
    """Convert the given exceptions to UsageError. An MpqueueError keeps its own exit code."""
    try:
        yield
    except exceptions.MpqueueError:
        raise
    except kinds as error:
        raise UsageError(f"{prefix}{error}") from None


def lacks_descriptors(error: BaseException) -> bool:
    """Return whether the error was caused by the limit on open files."""
    # A WorkerStartError has no errno, but its message quotes the error that caused it.
    if isinstance(error, exceptions.WorkerStartError):
        return f"[Errno {errno.EMFILE}]" in str(error)
    return isinstance(error, OSError) and error.errno == errno.EMFILE


def for_error(error: BaseException) -> int:
    """Return the exit code for an exception, or -1 if it is unexpected and should propagate."""
    table: tuple[tuple[type[BaseException], int], ...] = (
        (UsageError, USAGE),
        (exceptions.WorkerStartError, IO_ERROR if lacks_descriptors(error) else USAGE),
        (WorkerFailed, IO_ERROR),
        (exceptions.Empty, EMPTY),
        (exceptions.Sealed, SEALED),
        (exceptions.ConsumerBusy, BUSY),
        (exceptions.QueueInUse, BUSY),
        (exceptions.Corrupt, CORRUPT),
        (exceptions.Full, FULL),
        (exceptions.TooLarge, USAGE),
        (exceptions.LockTimeout, TIMEOUT),
        (exceptions.NotAQueue, REFUSED),
        (exceptions.FormatError, REFUSED),
        (exceptions.OptionsMismatch, REFUSED),
        (exceptions.KeyMismatch, REFUSED),
        (exceptions.CodecError, UNDECODABLE),
        (exceptions.UnsupportedFilesystem, REFUSED),
        (exceptions.MpqueueError, IO_ERROR),
        (OSError, IO_ERROR),
        (MemoryError, IO_ERROR),
    )
    return next((code for kind, code in table if isinstance(error, kind)), -1)
