"""The exceptions that mpqueue raises. All of them are also available from `mpqueue`.

Each derives from MpqueueError, and most also derive from the matching standard exception. They can
be pickled with their attributes, so they pass through process pools. Other operating system errors,
such as EACCES and EMFILE, are raised as plain OSError.
"""

import errno as _errno
import queue as _queue
from typing import Any

import mpqueue

__all__ = [
    "Closed",
    "CodecError",
    "ConsumerBusy",
    "ConsumerGone",
    "Corrupt",
    "Empty",
    "FlushFailed",
    "FormatError",
    "Full",
    "InternalError",
    "KeyMismatch",
    "LockTimeout",
    "MpqueueError",
    "NoSpace",
    "NotAQueue",
    "OptionsMismatch",
    "Poisoned",
    "QueueInUse",
    "QueueRemoved",
    "Reject",
    "Retry",
    "Sealed",
    "StaleItem",
    "TooLarge",
    "UnfinishedTasks",
    "UnsettledItem",
    "UnsupportedFilesystem",
    "WorkerStartError",
]


class MpqueueError(Exception):
    """Base class of all mpqueue exceptions.

    Attributes:
        accepted: The number of items that a failed put accepted before the error, including any
            duplicates. It can be nonzero if `put_many(atomic=False)` stopped partway, or if the
            error occurred during the wait for the disk. An exception from a signal handler, such as
            KeyboardInterrupt, also gets this attribute if the interrupted put accepted any items.
    """

    accepted: int = 0


class _SystemError(MpqueueError, OSError):
    """An OSError whose string form omits the "[Errno N]" prefix."""

    def __str__(self) -> str:
        return str(self.args[1] if len(self.args) > 1 else super().__str__())


class Full(MpqueueError, _queue.Full):
    """The queue had no space before the timeout. Retry after the consumer has acked items.

    Attributes:
        reason: The limit that was reached. It is "capacity", "bytes" (`max_bytes`) or "ring"
            (`max_segments`).
    """

    reason: str = "capacity"


class Empty(MpqueueError, _queue.Empty):
    """`get()` or `get_nowait()` found no ready item before the timeout."""


class Closed(MpqueueError, ValueError):
    """The call used an object, such as a handle or a consumer, that is closed.

    This is also raised if a forked child uses its parent's consumer, batch or `StoreQueue`.
    """


class Sealed(MpqueueError, _queue.ShutDown):
    """The queue accepts no more puts, because `seal()` or the handle's `shutdown()` was called.

    Puts raise this immediately. A consumer gets it once the queue is drained, or at once after
    `shutdown(immediate=True)`. It is a subclass of `queue.ShutDown`.
    """


class UnfinishedTasks(MpqueueError, RuntimeError):
    """A call cannot proceed because items that get() returned are still unacked.

    No item was lost. The error is raised in the following cases:

    - The unacked items have blocked the call for 30 seconds, and no other thread is known to be
      working on them. If waiting cannot help, the error is raised sooner.
    - `join()` would wait forever, because the process holds the consumer role and has no other
      thread that could finish the items.
    """


class TooLarge(MpqueueError, ValueError):
    """The item or batch would not fit even in an empty queue, so it was not stored.

    An item is limited by `max_item` and `max_bytes`. An atomic batch is also limited to 4,096
    items, half a segment, `capacity`, and `max_bytes` in total.
    """


class ConsumerBusy(_SystemError, BlockingIOError):
    """Another consumer, in this or another process, holds the consumer role.

    Attributes:
        pid: The process ID of the holder, or -1 if it is unknown. It is for diagnostics only.
    """

    pid: int = -1


class StaleItem(MpqueueError):
    """The item is no longer in flight, or belongs to another consumer. The item was not changed.

    A call that settles several items, such as `ack_many()`, may still have settled the others.
    """


class ConsumerGone(StaleItem, Closed):
    """The item cannot be settled because its consumer is closed or belongs to the parent process.

    If the consumer was closed, the item will be delivered again.
    """


class UnsettledItem(MpqueueError, RuntimeError):
    """The application's control flow could ack or drop an item that it has not processed.

    The affected items are not acked. If a `with` block fails with this error, the attempt counts
    toward `max_attempts`. The error is raised in the following cases:

    - A loop over a consumer neither settled an item nor kept a reference to it.
    - A loop over a consumer holds many items whose leases keep expiring, and none is acked.
    - A single-threaded consumer would wait forever because its own unacked items fill the queue.
    - A loop over a batch ended early, so the `with` block could ack unprocessed items.
    - A generator would yield inside the `with` block of an item or a batch.
    - A `with` block would only pass its item to a thread or task, without waiting for the result.
    - `task_done()` was called at a point where the item may be unfinished.
    - The code that processed an item called a coroutine function without `await`.
    - An item would be acked before a put or an inbox transaction that belongs to it is committed.
    """


class Corrupt(MpqueueError):
    """The consumer found corrupt data.

    Each loss is counted and reported once, and the next reserve continues after it. If the consumer
    has an `on_loss` callback, the exception is passed to the callback instead of being raised.

    `Consumer.peek()` is different: it raises this exception even if there is a callback, and it
    neither skips the data nor counts a loss.

    Attributes:
        segment: The generation number of the affected segment file, or 0 if it is unknown.
        offset: The byte offset in that file at which the corruption starts, or 0 if the whole file
            is missing or unusable.
        lost_items: The number of items that are known to be lost.
        lost_bytes: The number of bytes that were skipped.
    """

    segment: int = 0
    offset: int = 0
    lost_items: int = 0
    lost_bytes: int = 0


class Poisoned(_SystemError):
    """An earlier flush failed with the error in `errno`.

    Puts and durable acks fail in every process until the queue is recovered. To recover it, close
    it in all processes, and then open it or call `repair()`.
    """


class FlushFailed(Poisoned):
    """The flush of this call failed, so its items or acks may or may not survive a power cut."""


class NoSpace(_SystemError):
    """The disk or quota is full. Free some space and retry.

    The queue is unchanged, except that `put_many(atomic=False)` may have added some of its items.
    The attribute `accepted` is then their number.
    """


class NotAQueue(MpqueueError):
    """The path contains no queue, or unrelated files prevent creating one there."""


class QueueRemoved(_SystemError, FileNotFoundError):
    """The queue's files were deleted or replaced while this handle was open.

    Under the "sync" and "group" policies, the next put detects this. Under the other policies, the
    next flush, durable ack or close does. Truncating the control file also causes this error. If
    the directory is only renamed, the handle keeps working, except that reading the dead letters
    raises this error.

    This error is also raised if another queue appears at the handle's path, for example because the
    original was renamed and a new one was created. No items are lost in that case. The consumer
    keeps delivering the original queue's items, and raises this error once none is ready or in
    flight.

    If `errno` is `ENOSPC`, the files still exist, but the disk was too full to overwrite blocks
    that they share with a snapshot or a reflink copy. Free some space and open the queue again.

    A `StoreQueue` raises this error at the next write after its store was deleted, replaced or
    renamed.
    """


class FormatError(MpqueueError):
    """The files have an unsupported format or are too corrupt to open. They were not changed.

    This is also raised if a process with an incompatible version of mpqueue has the queue open.
    """


class OptionsMismatch(MpqueueError, ValueError):
    """The queue's stored options conflict with the request. The queue was not changed.

    The queue has a different codec, a weaker durability policy or a smaller `key_window` than the
    call needs. This is also raised if the call omits a codec that must be requested explicitly,
    such as pickle.
    """


class KeyMismatch(MpqueueError):
    """An encryption key is missing or wrong. Nothing was changed.

    The command-line tool also reports this error if it is given a key for an unencrypted queue.
    """


class UnsupportedFilesystem(_SystemError):
    """The filesystem cannot store a queue safely.

    The cause is one of the following:

    - Filesystems of this type are known to have unreliable shared memory mappings. To skip this
      check, set the environment variable MPQUEUE_ALLOW_FILESYSTEM to the type.
    - The filesystem lacks open file description locks.
    - The filesystem is btrfs, and copy-on-write cannot be disabled.

    Attributes:
        fstype: The filesystem type, or "" if the cause is the lack of locks.
    """

    fstype: str = ""


class LockTimeout(_SystemError, TimeoutError):
    """The timeout expired during a wait for a lock. The operation that waited changed nothing.

    The lock is usually the header lock, which a producer holds briefly during each put. Even a
    non-blocking call waits up to 250 ms for that lock, so this error suggests that the process
    holding it is suspended. A put can also time out while it waits for another put with the same
    deduplication key. A SQLite store can time out while another connection locks its database.

    Attributes:
        pid: The process ID of the holder, or -1 if it is unknown.
    """

    pid: int = -1


class QueueInUse(_SystemError, BlockingIOError):
    """`destroy()` or `repair()` needs exclusive access, but the queue is open. It was not changed.

    Opening a `StoreQueue` also raises this error if its store is already in use.
    `Inspection.items()` raises it if a producer is stalled, or if the consumer moves items faster
    than they can be read.

    Attributes:
        pid: The ID of one process that has the queue open, or -1 if it is unknown.
    """

    pid: int = -1


class CodecError(MpqueueError, ValueError):
    """An item could not be decoded. The codec's exception is in `__cause__`.

    The error does not settle the item. If the item is in flight, ack it to discard it, nack it to
    retry, or dead-letter it. An item from `peek()` is not in flight.

    Attributes:
        item: The item, or None if the exception was pickled.
        id: The ID of the item.
    """

    item: mpqueue.Item[Any] | None = None
    id: str = ""

    def __reduce__(self) -> tuple[Any, ...]:
        state = {name: value for name, value in self.__dict__.items() if name != "item"}
        return type(self), self.args, state


class Retry(MpqueueError):
    """Raised by the handler of a `WorkerPool` to run the job again later.

    The run does not count as an attempt, so a job can be retried in this way indefinitely.

    Args:
        message: The reason for the retry, which is logged if it is not empty.
        delay: Seconds before the next run, or None to use the pool's backoff. Delays below 0.01
            are rounded up to avoid a busy loop.

    Raises:
        TypeError: `message` is not a string.
        ValueError: `delay` is not a number from 0 to 1e9.
    """

    def __init__(self, message: str = "", *, delay: float | None = None) -> None:
        if not isinstance(message, str):
            raise TypeError(
                f"message must be a str, not {message!r}; to set a delay, use Retry(delay=seconds)"
            )
        if delay is not None and not (isinstance(delay, int | float) and 0 <= delay <= 1e9):
            raise ValueError(f"delay must be a number of seconds from 0 to 1e9, not {delay!r}")
        super().__init__(message)
        self.delay = delay


class Reject(MpqueueError):
    """Raised by the handler of a `WorkerPool` to dead-letter the job without further attempts.

    The message becomes the reason of the dead letter.
    """


class WorkerStartError(MpqueueError):
    """A worker process could not start, so its pool stopped. Unfinished jobs stay queued.

    The process could not be created, could not load its handler or run its initializer, or died
    while it was starting. A pool that runs until its queue is empty also stops with this error if a
    Django task needs newer code than the workers have loaded.
    """


class InternalError(MpqueueError):
    """mpqueue has a bug, the kernel behaved unexpectedly, or the control file was overwritten.

    Please report the message.
    """


_DEFAULT_ERRNO = {
    "ConsumerBusy": _errno.EAGAIN,
    "QueueInUse": _errno.EAGAIN,
    "NoSpace": _errno.ENOSPC,
    "QueueRemoved": _errno.ENOENT,
    "UnsupportedFilesystem": _errno.ENOTSUP,
    "LockTimeout": _errno.ETIMEDOUT,
}


def _from_native(
    name: str,
    message: str,
    errno: int,
    reason: str,
    pid: int,
    generation: int,
    offset: int,
    lost_items: int,
    lost_bytes: int,
    accepted: int,
) -> BaseException:
    """Build the exception for an error status. The C extension calls this function."""
    if name == "ValueError":
        return ValueError(message)
    if name == "MemoryError":
        return MemoryError(message)
    if name == "OSError":
        return OSError(errno, message)
    kind: type[MpqueueError] = globals()[name]
    error: MpqueueError
    if issubclass(kind, _SystemError):
        error = kind(errno or _DEFAULT_ERRNO.get(name, _errno.EIO), message)
    else:
        error = kind(message)
    if isinstance(error, Full):
        error.reason = reason
    elif isinstance(error, UnsupportedFilesystem):
        error.fstype = reason
    elif isinstance(error, Corrupt):
        error.segment = generation
        error.offset = offset
        error.lost_items = lost_items
        error.lost_bytes = lost_bytes
    elif isinstance(error, (ConsumerBusy, LockTimeout, QueueInUse)):
        error.pid = pid
    if accepted:
        error.accepted = accepted
    return error
