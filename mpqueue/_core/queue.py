"""The Queue class, a process's handle on a queue directory.

The C extension implements puts, flushes and counters. This module adds paths, options, codecs
and pickling.
"""

import inspect
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Literal, Self, TypedDict, Unpack, overload

from mpqueue import _native
from mpqueue._core import exit_flush, semaphore
from mpqueue._core.batch import Batch
from mpqueue._core.consumer import Consumer
from mpqueue._core.dead_letters import DeadLetters
from mpqueue._core.events import report_events
from mpqueue._core.purge import purge
from mpqueue._core.retention import sparing_retained
from mpqueue._core.stdlib_compat import StdlibMixin, check_timeout, consuming_handles
from mpqueue._core.tasks import Tasks
from mpqueue._core.unpickling import UnopenedQueue, reopen
from mpqueue._model import foreign_options, sizing
from mpqueue._model.options import (
    NO_CODEC,
    Durability,
    Options,
    from_native,
    requested,
    to_native,
    warn_if_ignored,
)
from mpqueue._model.stats import Member, Stats, member, require_delays, with_delays
from mpqueue._model.stats import from_native as stats_from_native
from mpqueue._native import process_key
from mpqueue._util.deadlines import monotonic
from mpqueue._util.numpy_types import Array
from mpqueue._util.paths import absolute
from mpqueue._util.queue_files import is_dead_letter_queue
from mpqueue.codecs import Aes, Codec, registry
from mpqueue.exceptions import Closed, ConsumerBusy, Corrupt, MpqueueError, NotAQueue

Path = str | bytes | os.PathLike[str] | os.PathLike[bytes]


class _OpenOptions(TypedDict, total=False):
    create: bool
    auto_ack: bool
    segment_size: int | None
    max_segments: int | None
    keep_segments: int | None
    capacity: int | None
    max_bytes: int | None
    max_item: int | None
    durability: Durability | None
    interval_items: int | None
    interval: float | None
    ack_linger: float | None
    max_members: int | None
    key_window: int | None
    retain: float | None
    lease_timeout: float | None
    max_attempts: int | None
    backoff: Iterable[float] | None
    backoff_jitter: float | None
    dead_retain: float | None
    mode: int | None
    on_loss: Callable[[Corrupt], object] | None


_ALLOW_FILESYSTEM = "MPQUEUE_ALLOW_FILESYSTEM"
_ROLE_TIMEOUT_S = 10.0  # How long checkpoint() waits for another thread to close its consumer.


def absolute_path(path: Path) -> bytes:
    """Return `path` as an absolute path in bytes. Raise ValueError if it is empty."""
    return os.fsencode(absolute(path))


def _with_fast_path(name: Literal["get", "task_done"], parameters: str) -> _native.FastMethod:
    """Build a get() or task_done() method that tries the C fast path, then `StdlibMixin`.

    The fast path applies while one thread handles one item at a time.
    """
    doc = f"{name}($self, /, {parameters})\n--\n\n{inspect.getdoc(getattr(StdlibMixin, name))}"
    return _native.FastMethod(name, vars(StdlibMixin)[name], doc)


class Queue[T = bytes](_native.Queue[T], StdlibMixin[T]):
    """A durable queue in a directory, with any number of producers and one consumer.

    No server is needed. Each process opens the path itself, inherits a handle through fork, or
    unpickles one. Threads can share a handle. Items are bytes unless the queue has a codec.
    `len(q)` is the number of unacked items, and `bool(q)` is always true.

    Opening blocks while the queue is being recovered or destroyed. If it fails, an existing queue
    is unchanged.

    The keyword arguments that are not listed here are described in `Options`, and apply when the
    queue is created. An existing queue keeps its stored options, with one RuntimeWarning if they
    differ from the requested ones. However, a few differences raise OptionsMismatch instead, as
    described below.

    Args:
        path: The queue directory.
        create: Create the queue if the directory is missing or empty. Dotfiles and `lost+found` are
            ignored.
        codec: A codec or its name; see `mpqueue.codecs`. None selects the stored codec if it is
            bytes, json, msgpack or numpy, with or without "+zstd". Any other codec must be given
            explicitly, and `codecs.Aes` needs its encryption keys.
        raw: Put and get the stored bytes, without loading the codec.
        auto_ack: Make get() ack each item before returning it, so that delivery is at most once.
            This is for code that never calls task_done(), although join() still waits for those
            calls. It applies to this handle and its forked or pickled copies.
        on_loss: The default for the `on_loss` argument of consumer().

    Raises:
        NotAQueue: There is no queue, and `create` is false or the directory contains other files.
        FormatError: The files have a newer format or are too corrupt to open.
        OptionsMismatch: The queue has a different codec, weaker durability or a smaller
            `key_window` than requested.
        KeyMismatch: The encryption key is missing or wrong.
        UnsupportedFilesystem: The filesystem cannot store a queue safely.
        NoSpace: The disk is full.
        ValueError: An option is out of range or has the wrong type, the limits contradict each
            other, or the codec is unknown.
        TypeError: `path`, `codec` or `on_loss` has the wrong type.
        ImportError: The codec's library is not installed.
        OSError: A file could not be opened.

    Example:
        ::

            with mpqueue.Queue("spool", codec="json") as q:
                q.put({"task": "resize"})
                with q.consumer() as consumer, consumer.reserve() as item:
                    print(item.value, flush=True)
    """

    __module__ = "mpqueue"
    # The statistics of a closed handle, cached once the queue has been reopened to count its
    # delayed items.
    _final_stats: dict[str, int] | None = None

    @overload
    def __init__(
        self: Queue[bytes],
        path: Path,
        *,
        raw: Literal[True],
        codec: Codec[Any] | str | None = ...,
        **options: Unpack[_OpenOptions],
    ) -> None: ...
    @overload
    def __init__[V](
        self: Queue[V],
        path: Path,
        *,
        codec: Codec[V],
        raw: bool = ...,
        **options: Unpack[_OpenOptions],
    ) -> None: ...
    @overload
    def __init__(
        self, path: Path, *, codec: None = ..., raw: bool = ..., **options: Unpack[_OpenOptions]
    ) -> None: ...
    @overload
    def __init__(
        self: Queue[bytes],
        path: Path,
        *,
        codec: Literal["bytes", "bytes+zstd"],
        raw: bool = ...,
        **options: Unpack[_OpenOptions],
    ) -> None: ...
    @overload
    def __init__(
        self: Queue[Any],
        path: Path,
        *,
        codec: str,
        raw: bool = ...,
        **options: Unpack[_OpenOptions],
    ) -> None: ...

    @foreign_options.explained("Queue(path, capacity=100)")
    def __init__(
        self,
        path: Path,
        *,
        create: bool = True,
        codec: Codec[Any] | str | None = None,
        raw: bool = False,
        auto_ack: bool = False,
        segment_size: int | None = None,
        max_segments: int | None = None,
        keep_segments: int | None = None,
        capacity: int | None = None,
        max_bytes: int | None = None,
        max_item: int | None = None,
        durability: Durability | None = None,
        interval_items: int | None = None,
        interval: float | None = None,
        ack_linger: float | None = None,
        max_members: int | None = None,
        key_window: int | None = None,
        retain: float | None = None,
        lease_timeout: float | None = None,
        max_attempts: int | None = None,
        backoff: Iterable[float] | None = None,
        backoff_jitter: float | None = None,
        dead_retain: float | None = None,
        mode: int | None = None,
        on_loss: Callable[[Corrupt], object] | None = None,
    ) -> None:
        self._given = requested(locals())
        if on_loss is not None and not callable(on_loss):
            raise TypeError("on_loss must be None or a callable that accepts a Corrupt error")
        self._codec: Codec[T] | None = None
        # The codec that encodes and decodes items. For an encrypted queue, it is a version of
        # `_codec` that has been given the queue's UUID, which encryption needs.
        self._bound_codec: Codec[T] | None = None
        self._named = codec
        self._raw = raw
        if codec is not None:
            if raw and isinstance(codec, Aes):
                raise ValueError(
                    "raw=True would bypass the Aes codec and store plaintext; omit either "
                    "raw=True or codec="
                )
            if not raw and codec != NO_CODEC:
                self._codec = registry.check(codec)
            self._given["codec"] = registry.name_of(codec)
        self._on_loss = on_loss
        self._consumer: Callable[[], Consumer[T] | None] = lambda: None
        self._consumer_process = -1
        self._init_tasks(auto_ack)
        self._has_semaphore = False
        where = absolute_path(path)
        if not raw:
            self._check_stored_codec(where)
        options = sizing.for_creation(to_native(self._given))
        if create and not os.path.lexists(os.path.join(where, b"meta")):
            sizing.check(options)
            if not is_dead_letter_queue(shown := os.fsdecode(where)):
                registry.warn_if_key_is_unused(self._given.get("codec") or "", shown)
        super().__init__(
            where,
            create=create,
            options=options,
            allow_filesystem=os.environ.get(_ALLOW_FILESYSTEM),
        )
        exit_flush.register(self)
        self._dead: Queue[Any] | None = None  # The dead-letter queue, opened on first use.
        stored = self._options()
        try:
            if self._codec is not None or (codec is None and not raw and stored["codec"]):
                self._use_codec(stored["codec"])
            # This is inside the `try` because a warning filter can turn the warning into an error.
            warn_if_ignored(self.path, self._given, stored)
        except BaseException:
            super().close()
            raise
        name = self._semaphore_name
        # Create no semaphore for a dead-letter queue. destroy() removes only the semaphore of the
        # main queue, so a second one would be left behind.
        if is_dead_letter_queue(self.path):
            self._open_semaphore(None, 0, 0)
            return
        self._has_semaphore = semaphore.ensure(name, self.path)
        self._open_semaphore(name if self._has_semaphore else None, *semaphore.identity(name))

    def _check_stored_codec(self, path: bytes) -> None:
        """Reject a wrong codec or encryption key before opening can recover or change the queue.

        Do nothing if `meta` cannot be read, because opening the queue then creates it or reports
        the error.
        """
        if self._codec is None and self._named is not None:
            return
        try:
            meta = _native.read_meta(path)
        except MpqueueError, OSError:
            return  # The queue does not exist yet, or opening it will report the error.
        if meta[1]:
            registry.verify(self._codec, meta, os.fsdecode(path))

    def _use_codec(self, name: str) -> None:
        """Set up encoding and decoding with the codec that was passed to `Queue()`.

        If none was passed, use `name`, the codec name that is stored in the queue.

        Encryption keys are checked again, in case the queue was replaced after
        _check_stored_codec() checked them.
        """
        if self._codec is None:
            self._codec = registry.recorded(name, self.path)
        bound = registry.bind(self._codec, self)
        self._bound_codec = bound
        self._encode = bound.encode
        self._decode = registry.Decoder(bound.decode, bound.name, self.path)

    # ---- consuming

    if not TYPE_CHECKING:
        get = _with_fast_path("get", "block=True, timeout=None")
        task_done = _with_fast_path("task_done", "value=...")

    def consumer(
        self,
        wait: float | None = None,
        views: bool = False,
        on_loss: Callable[[Corrupt], object] | None = None,
    ) -> Consumer[T]:
        """Take the consumer role, which only one consumer can hold at a time.

        Args:
            wait: The number of seconds to wait for another consumer to release the role. With None,
                the call does not wait.
            views: Deliver bodies as read-only memoryviews of the segment files instead of as bytes.
                A view stays valid after the ack and after the consumer is closed, so it keeps its
                segment on disk. If space for segments runs short, new bodies are copied.
            on_loss: A function that receives each Corrupt error, which reserve() would otherwise
                raise.

        Returns:
            The consumer. Close it, or use it in a `with` block, to release the role.

        Raises:
            ConsumerBusy: Another consumer holds the role.
            Closed: This handle is closed.

        Example::

            with queue.consumer() as consumer:
                for item in consumer:
                    with item:
                        process(item.value)
        """
        if on_loss is None:
            on_loss = self._on_loss
        return self._register(Consumer(self, wait=wait, views=views, on_loss=on_loss))

    def _init_tasks(self, auto_ack: bool) -> None:
        super()._init_tasks(auto_ack)
        # The consumer that _temporary_consumer() has opened, and the lock that serializes calls of
        # that method. Both are keyed by process, because a forked child must not use its parent's.
        self._temporary = weakref.WeakValueDictionary[int, Any]()
        self._temporary_locks: dict[int, threading.RLock] = {}

    @contextmanager
    def _temporary_consumer(self) -> Iterator[Consumer[T]]:
        """Yield this handle's consumer, or open a temporary one if the handle has none.

        A temporary consumer is closed at the end of the block. However, if the first get() on this
        handle is called during the block, get() takes over that consumer, which then stays open.
        """
        process = process_key()
        with self._temporary_locks.setdefault(process, threading.RLock()):
            with self._role_lock():
                own = consumer = self._own_consumer()
                if consumer is None:
                    consumer = self._temporary[process] = self._internal_consumer()
            try:
                yield consumer
            finally:
                with self._role_lock():
                    if own is None and self._temporary.pop(process, None):
                        consumer.close()

    def _internal_consumer(self) -> Consumer[T]:
        # This queue owns the consumer that get() uses, and a consumer refers to its queue. To avoid
        # a reference cycle, give the consumer a second Queue object that shares the native handle.
        alias: Queue[T] = Queue.__new__(Queue)
        alias._share(self)
        alias._has_semaphore = self._has_semaphore
        return self._register(Consumer(alias, on_loss=self._on_loss))

    def _new_tasks(self) -> Tasks:
        consumer = self._temporary.pop(process_key(), None) or self._internal_consumer()
        tasks = Tasks(consumer, self.options, StdlibMixin.get_nowait.__code__)
        self._set_tasks(tasks)
        return tasks

    def _register(self, consumer: Consumer[T]) -> Consumer[T]:
        self._consumer = weakref.ref(consumer)
        self._consumer_process = process_key()
        consuming_handles[self.uuid] = self
        return consumer

    def _own_consumer(self) -> Consumer[T] | None:
        """Return the open consumer that this process created from this handle, or None."""
        consumer = self._consumer()
        if consumer is None or consumer.closed or self._consumer_process != process_key():
            return None
        return consumer

    def qsize(self) -> int:
        """Return the number of ready items. `len(q)` also counts delayed and in-flight items.

        Raises:
            UnfinishedTasks: See empty().
            OSError: See stats().
            Closed: See stats().
        """
        return self._note_poll(self._ready_count.count(self))

    def _depth_and_unfinished(self) -> tuple[int, int]:
        stats = self._stats()
        # On a closed handle, `stats` was saved just before the close. `unfinished_items` counts the
        # auto-acked items that await task_done(). That call can still come only if the consumer
        # belonged to another handle, so report 0 otherwise.
        stale = self.closed and not stats["consumer_is_other"]
        return stats["depth"], 0 if stale else stats["unfinished_items"]

    def _consumer_is_other(self) -> bool:
        return bool(self._bounded_stats()["consumer_is_other"])

    def shutdown(self, immediate: bool = False) -> None:
        """Shut down this handle, like `queue.Queue.shutdown`.

        Afterward put() raises Sealed, and get() does so once every item has been delivered. Blocked
        calls end in the same way. Remaining items stay queued for the next consumer.

        This affects only this handle, including in children that are forked later. Use seal() to
        stop the puts of all processes durably.

        Args:
            immediate: Make get() raise immediately, and make join() wait only for the items that
                get() has already returned.

        Raises:
            Closed: This handle is closed.
        """
        self._shutdown(immediate)
        if immediate:
            self._immediate_shutdown = True

    def full(self) -> bool:
        """Return whether the next put would probably have to wait for space.

        The limits are `capacity`, `max_bytes`, `max_segments` and the free disk space. The result
        is only advisory, because the size of the next item is unknown. This method estimates it
        from the average size of the unacked items and of all items ever put.
        """
        now, options = self._bounded_stats(), self.options
        free, backlog, depth = now["free_bytes"], now["backlog_bytes"], now["depth"]
        frame = sizing.expected_frame(backlog, depth, now["enqueued_bytes"], now["enqueued_items"])
        if sizing.is_full(free, backlog, depth) or self._free_on_disk(now, options) < frame:
            return True
        # The test above assumed that the next item is as large as the average unacked item. That is
        # misleading if a few small, slow items keep every segment file in use, although the typical
        # item is much larger. So if max_segments is the limit that applies, test again with the
        # average size of all items ever put.
        average = sizing.average_frame(backlog, depth)
        limited_by_segments = (
            now["segments"] >= options.max_segments - 1
            and not (options.capacity and free >= (options.capacity - depth) * average)
            and not (options.max_bytes and free >= options.max_bytes - backlog)
        )
        return bool(depth and limited_by_segments) and sizing.is_full(
            free, now["enqueued_bytes"], now["enqueued_items"]
        )

    def _free_on_disk(self, now: dict[str, Any], options: Options) -> int:
        allocated, kept, empty = now["allocated_free_bytes"], now["kept_segments"], not now["depth"]
        return sizing.free_on_disk(self.path, options.segment_size, allocated, kept, empty)

    def _unresolved(self) -> Iterator[Any]:
        """Yield the ready, delayed and in-flight items without delivering them."""
        from mpqueue.reader.inspect import Inspection

        with Inspection(self.path) as view:
            if view.meta.files_uuid != self._files_uuid:
                raise NotAQueue(
                    f"{self.path}: another queue is now at this path; close the queue, then open "
                    "it again"
                )
            yield from view._items()

    def _exhausted(self) -> bool:
        return sizing.is_full(self._bounded_stats()["free_bytes"], 0, 0)

    def purge(self) -> int:
        """Durably discard all ready and delayed items, and reclaim their disk space.

        This uses the handle's consumer, or takes the consumer role temporarily. The items are not
        decoded and are counted in `items_skipped`. Their deduplication keys are released, so they
        can be put again. Dead letters, items in flight and unfinished puts are kept.

        Returns:
            The number of items discarded.

        Raises:
            ConsumerBusy: Another handle holds the consumer role. Nothing was discarded.
            TimeoutError: Another producer is stalled in a put, so only the items before that put
                were discarded.
            FlushFailed: The flush failed, so the items may return after a power cut.
            Poisoned: An earlier flush failed.
            Closed: This handle is closed.
        """
        with sparing_retained(self):
            return purge(self._temporary_consumer())

    def checkpoint(self) -> None:
        """Make all puts and acks durable, and reclaim the disk space of acked items.

        This uses the handle's consumer, or takes the consumer role temporarily. If `dead_retain` is
        set, it also deletes expired dead letters, and logs a warning if that fails.

        Raises:
            ConsumerBusy: Another handle holds the consumer role.
            FlushFailed: The flush failed.
            Poisoned: An earlier flush failed.
            Closed: This handle is closed.
        """
        deadline = monotonic() + _ROLE_TIMEOUT_S
        while not self._checkpoint_once(monotonic() < deadline):
            time.sleep(0.001)
        if self._options()["dead_retain_ns"]:
            self.dead._sweep_quietly()

    def _checkpoint_once(self, may_retry: bool) -> bool:
        """Try to checkpoint, and return whether the checkpoint was made.

        False means that another thread was taking or releasing the consumer role at the same time,
        so the caller should try again. ConsumerBusy propagates if another handle holds the role, or
        if `may_retry` is false.
        """
        consumer = self._own_consumer()
        try:
            if consumer is not None:
                consumer.checkpoint()
            else:
                with self._temporary_consumer() as temporary:
                    temporary.checkpoint()
        except ConsumerBusy:
            if self._consumer_is_other() or not may_retry:
                raise
            return False
        except Closed:
            if self.closed:
                raise
            return False
        return True

    # ---- putting

    def batch(self, timeout: float | None = None) -> Batch[T]:
        """Start a batch of items that are put atomically, with a single flush.

        Args:
            timeout: The number of seconds that each commit waits for space, or None for no limit.

        Returns:
            An empty batch. Call its commit(), or use it in a `with` block, which commits unless the
            block raises.

        Raises:
            ValueError: `timeout` is negative.

        Example:
            ::

                with q.batch() as batch:
                    batch.append(b"one")
                    batch.append(b"two")
        """
        check_timeout(timeout)
        return Batch(self, timeout)

    def put_array(
        self,
        array: Array,
        *,
        atomic: bool = True,
        block: bool = True,
        timeout: float | None = None,
        delay: float | None = None,
    ) -> range | list[range]:
        """Put the raw bytes of each row of a numpy array as one item.

        Read the rows with `Consumer.reserve_array()` or `Item.array()`. For arrays of varying
        shapes, use put() with the "numpy" codec. Durability, limits and further errors are those of
        put_many().

        Args:
            array: An array whose first axis indexes the rows.
            atomic: Put all rows or none. If false, a large array is split into several batches.
            block: Whether to wait for space.
            timeout: The number of seconds to wait for space, or None for no limit.
            delay: The number of seconds before the items can be delivered.

        Returns:
            The range of sequence numbers, or a list of ranges if `atomic` is false.

        Raises:
            TypeError: The queue has a codec, or the array is masked or contains objects.
            ValueError: The array has no dimensions, or its rows are empty.
        """
        from mpqueue._core import arrays

        return arrays.put(self, array, atomic, timeout if block else 0, delay)

    # ---- inspection and options

    @property
    def dead(self) -> DeadLetters[T]:
        """The interface for reading, redriving and deleting this queue's dead letters."""
        return DeadLetters(self)

    @property
    def options(self) -> Options:
        """A copy of the queue's current options. It does not reflect later changes."""
        return from_native(self._options())

    def set_options(self, **changes: Any) -> None:
        """Change options durably. All processes use the new values from their next call on.

        A new `max_bytes` also increases `max_segments` as far as needed, unless the same call sets
        `max_segments`.

        Args:
            **changes: New values for fields of `Options`. None removes an optional limit.

        Raises:
            ValueError: A value is out of range, the option is fixed at creation, or the limits
                would contradict each other.
            TypeError: An option is unknown.
            Closed: This handle is closed.
        """
        self._set_options(sizing.for_change(to_native(changes), self._options()))

    def stats(self) -> Stats:
        """Read the queue's statistics.

        Returns:
            The current values or, on a closed handle, those that were saved when close() began.
            If close() skipped counting the delayed items of a long backlog, the first call briefly
            reopens the queue to count them.

        Raises:
            OSError: The delayed items could not be read in order to count them.
            Closed: The call had to reopen the queue, but the queue was deleted or replaced.
        """
        now = self._complete_stats()
        with suppress(Closed):
            free = min(now["free_bytes"], self._free_on_disk(now, self.options))
            now = {**now, "free_bytes": free}
        return stats_from_native(now)

    def _counter_stats(self) -> Stats:
        return stats_from_native(self._bounded_stats())

    def _quick_stats(self) -> Stats:
        return stats_from_native(self._stats())

    def _complete_stats(self) -> dict[str, Any]:
        if not (stats := self._final_stats or self._stats())["delays_unknown"] or not self.closed:
            return require_delays(stats, self.path)
        with suppress(FileNotFoundError, NotAQueue), Queue(self.path, create=False, raw=True) as q:
            if q.uuid == self.uuid:
                self._final_stats = with_delays(stats, q._complete_stats())
                return self._final_stats
        raise Closed(
            f"{self.path}: cannot count the delayed items, because this handle is closed and the "
            "queue was removed or replaced; read the statistics before closing the handle"
        )

    def members(self) -> list[Member]:
        """List the handles of this queue in all processes.

        Returns:
            One entry for each handle that has not been closed, up to `max_members` entries. The
            list can include handles whose process has died, for which `Member.alive` is false.

        Raises:
            Closed: This handle is closed.
        """
        return [member(entry) for entry in self._members()]

    # ---- the handle

    def close(self) -> None:
        """Flush this handle's puts and close it. Other handles are not affected.

        The handle's consumer is also closed, so items in flight will be delivered again. Calls that
        are blocked in other threads raise Closed. Zero-copy views of item bodies stay valid.
        Closing twice has no effect.

        Raises:
            FlushFailed: The flush failed. The handle is closed anyway.
            Poisoned: An earlier flush failed. The handle is closed anyway.
        """
        held = self._own_consumer()  # Keep the consumer alive until the C extension has closed it.
        try:
            try:
                if held is not None:
                    self._retry_dead_letters()
                    held._report_losses()
            finally:
                super().close()
        finally:
            del held
            if self._dead is not None:
                self._dead.close()
            self._set_tasks(None)
            self._tasks.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __reduce__(self) -> tuple[Any, ...]:
        settings = {"codec": self._named, "raw": self._raw, "auto_ack": self._auto_ack}
        # Of the queue's options, pickle only `key_window`, which is fixed at creation. The others
        # may have been changed by set_options() since this handle was opened. Requesting their old
        # values would then make the unpickled handle warn or fail.
        settings["key_window"] = self._given.get("key_window")
        return reopen, (type(self), self.path, settings)

    def __repr__(self) -> str:
        if self.closed:
            return f"<mpqueue.Queue {self.path!r} closed>"
        return f"<mpqueue.Queue {self.path!r} depth={len(self)}>"

    _report_events = report_events  # The C extension calls this method.


def require_queue(queue: object) -> None:
    """Raise TypeError unless `queue` is a Queue. StoreQueue and AsyncQueue are rejected too."""
    if isinstance(queue, UnopenedQueue):
        queue._fail()
    if not isinstance(queue, Queue):
        raise TypeError(f"queue must be an open mpqueue.Queue, not {type(queue).__name__}")
