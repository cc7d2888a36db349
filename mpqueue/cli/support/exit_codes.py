"""Exit codes, and the exceptions that map to them."""

from __future__ import annotations

from mpqueue import exceptions

OK = 0
EMPTY = 1
USAGE = 2
SEALED = 3
BUSY = 4
CORRUPT = 5
FULL = 6
REFUSED = 7
UNDECODABLE = 8
DEAD_LETTERS = 9
IO_ERROR = 74
TIMEOUT = 124

DESCRIPTIONS = (
    ("0", "ok"),
    ("1", "empty, not found"),
    ("2", "usage"),
    ("3", "sealed"),
    ("4", "another consumer is attached, or others have the queue open"),
    ("5", "damage found"),
    ("6", "full, also when the room did not come within `put --timeout`"),
    ("7", "refused to open: no queue, version, options, key"),
    ("8", "an item cannot be decoded or decrypted"),
    ("9", "`exec` gave up an item, or more: they are dead letters"),
    ("74", "I/O error, poisoned; also of stdin and stdout"),
    ("124", "time-out"),
    (
        "130, 143",
        "SIGINT, SIGTERM: at any time, without a traceback. A second one does not wait",
    ),
    ("141", "the reader of stdout went away"),
)
"""What each exit code means, in the words of the manual."""


class Terminated(BaseException):
    """SIGTERM arrived; raised where the program stands, so that every block is left in order."""


class UsageError(Exception):
    """The command line asks for something that cannot be."""


class WorkerFailed(Exception):
    """A process that the command started ended by itself with an error."""


def for_error(error: BaseException) -> int:
    """Exit code that an exception stands for; -1 for a bug, which deserves its traceback."""
    table: tuple[tuple[type[BaseException], int], ...] = (
        (UsageError, USAGE),
        (WorkerFailed, IO_ERROR),
        (exceptions.Empty, EMPTY),
        (exceptions.Sealed, SEALED),
        (exceptions.ConsumerBusy, BUSY),
        (exceptions.QueueInUse, BUSY),
        (exceptions.Corrupt, CORRUPT),
        (exceptions.Full, FULL),
        (exceptions.TooLarge, USAGE),
        (exceptions.OutOfRange, USAGE),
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
