"""mpqueue: a durable, at-least-once queue shared by processes through a directory of files.

Any process opens the directory and puts; one process at a time consumes:

>>> q = mpqueue.Queue("spool")  # doctest: +SKIP
>>> seq = q.put(b"hello")  # doctest: +SKIP
>>> with q.consumer() as c:  # doctest: +SKIP
...     for item in c:
...         with item:  # acks on success, nacks on an exception
...             handle(item.body)
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from mpqueue import codecs as codecs
    from mpqueue._core.batch import Batch
    from mpqueue._core.consumer import Consumer, Item
    from mpqueue._core.dead_letters import DeadLetter, DeadLetters
    from mpqueue._core.queue import Queue, backup, destroy, inspect, repair
    from mpqueue._core.reserved import ReservedArray, ReservedBatch
    from mpqueue._model.options import Options
    from mpqueue._model.stats import Backup, Histogram, Member, Repair, Stats
    from mpqueue.exceptions import (
        Closed,
        CodecError,
        ConsumerBusy,
        ConsumerGone,
        Corrupt,
        Empty,
        FlushFailed,
        FormatError,
        Full,
        InternalError,
        KeyMismatch,
        LockTimeout,
        MpqueueError,
        NoSpace,
        NotAQueue,
        OptionsMismatch,
        OutOfRange,
        Poisoned,
        QueueInUse,
        QueueRemoved,
        Sealed,
        StaleItem,
        TooLarge,
        UnfinishedTasks,
        UnsettledItem,
        UnsupportedFilesystem,
    )

__all__ = [
    "Backup",
    "Batch",
    "Closed",
    "CodecError",
    "Consumer",
    "ConsumerBusy",
    "ConsumerGone",
    "Corrupt",
    "DeadLetter",
    "DeadLetters",
    "Empty",
    "FlushFailed",
    "FormatError",
    "Full",
    "Histogram",
    "InternalError",
    "Item",
    "KeyMismatch",
    "LockTimeout",
    "Member",
    "MpqueueError",
    "NoSpace",
    "NotAQueue",
    "Options",
    "OptionsMismatch",
    "OutOfRange",
    "Poisoned",
    "Queue",
    "QueueInUse",
    "QueueRemoved",
    "Repair",
    "ReservedArray",
    "ReservedBatch",
    "Sealed",
    "StaleItem",
    "Stats",
    "TooLarge",
    "UnfinishedTasks",
    "UnsettledItem",
    "UnsupportedFilesystem",
    "backup",
    "destroy",
    "inspect",
    "repair",
]

_LIBRARIES = ("codecs",)
"""Public modules whose names are not repeated here."""

_PARTS = (
    "_core.batch",
    "_core.consumer",
    "_core.dead_letters",
    "exceptions",
    "_model.options",
    "_core.queue",
    "_core.reserved",
    "_model.stats",
)
"""Modules that hold the names above. They are imported at the first use of one."""


def __getattr__(name: str) -> object:
    if name == "__version__":
        from importlib.metadata import version

        return version("mpqueue")
    if name == "_native":  # each `from mpqueue import _native` asks here first
        return _load_extension()
    if name in __all__:
        for part in _PARTS:
            module = __import__(f"mpqueue.{part}", fromlist=["*"])
            globals().update(
                {public: vars(module)[public] for public in module.__all__ if public in __all__}
            )
        return globals()[name]
    if name in _PARTS or name in _LIBRARIES:
        return __import__(f"mpqueue.{name}", fromlist=["*"])
    raise AttributeError(f"module 'mpqueue' has no attribute {name!r}")


def _load_extension() -> object:
    """The compiled core. Python that runs in the source tree finds that first, which has none: it
    takes the one of the installed package then."""
    try:
        return __import__("mpqueue._native", fromlist=["*"])
    except ModuleNotFoundError:
        from pkgutil import extend_path

        __path__[:] = extend_path(__path__, "mpqueue")
    try:
        return __import__("mpqueue._native", fromlist=["*"])
    except ModuleNotFoundError as error:
        raise ImportError(
            f"{__path__[0]} has no compiled core (mpqueue._native) for this Python: if it is in "
            "the source tree, install that with pip",
            name="mpqueue._native",
        ) from error


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, *_LIBRARIES, "__version__"})
