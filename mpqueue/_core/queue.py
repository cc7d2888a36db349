"""Queue: the handle of one process on a queue directory, and what acts on a path as a whole.

The native half puts, flushes and counts. Here are paths, options, the method names of
`queue.Queue`, pickling, and what is said in the log. A handle needs no set-up
after a fork: a forked child joins anew at its first call.
"""

from __future__ import annotations

import os
import time
import weakref
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any, Literal, Self, TypedDict, Unpack, overload

from typing_extensions import TypeVar

import mpqueue
from mpqueue import _native
from mpqueue._core import exit_flush, semaphore
from mpqueue._core.batch import Batch
from mpqueue._core.consumer import Consumer
from mpqueue._core.dead_letters import DeadLetters
from mpqueue._core.stdlib_compat import StdlibNames, check_timeout
from mpqueue._core.tasks import Tasks
from mpqueue._model.options import (
    NO_CODEC,
    Durability,
    Options,
    from_native,
    requested,
    to_native,
    warn_if_ignored,
)
from mpqueue._model.stats import Member, Stats, member
from mpqueue._model.stats import from_native as stats_from_native
from mpqueue._util import log
from mpqueue._util.init_once import refuse_again
from mpqueue._util.numpy_types import Array
from mpqueue._util.plural import count
from mpqueue.exceptions import (
    Closed,
    ConsumerBusy,
    Corrupt,
    MpqueueError,
    NotAQueue,
)

Path = str | bytes | os.PathLike[str] | os.PathLike[bytes]
T = TypeVar("T", default=bytes)
V = TypeVar("V")


class _Given(TypedDict, total=False):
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
    ack_window: int | None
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


__all__ = ["Path", "Queue", "absolute_path"]

_ALLOW_FILESYSTEM = "MPQUEUE_ALLOW_FILESYSTEM"
_PATIENCE_S = 10.0  # while another thread of this process has the role for a moment


def absolute_path(path: Path) -> bytes:
    name = os.fsencode(path)
    if not name:
        raise ValueError("an empty path is no directory of a queue: '.' is the current one")
    return os.path.abspath(name)


def _holds_dead_letters(path: str) -> bool:
    around, name = os.path.split(path)
    return name == "dead" and os.path.exists(os.path.join(around, "meta"))


class Queue(_native.Queue[T], StdlibNames[T]):
    """A durable queue in a directory: any number of processes put, one consumes.

    Items are bytes, or with a codec the objects that it makes bytes of: `Queue[Job]`.

    Opening needs no server and no parent: every process opens the path itself, or inherits or
    unpickles the handle. `len(q)` counts unacked items; `bool(q)` is always true.

    >>> import mpqueue, tempfile
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     with mpqueue.Queue(directory + "/spool") as q:
    ...         q.put(b"hello")
    ...         with q.consumer() as c, c.reserve() as item:
    ...             item.body
    ...     mpqueue.destroy(directory + "/spool")
    1
    b'hello'
    """

    __module__ = "mpqueue"

    @overload
    def __init__(
        self: Queue[bytes],
        path: Path,
        *,
        raw: Literal[True],
        codec: mpqueue.codecs.Codec[Any] | str | None = ...,
        **options: Unpack[_Given],
    ) -> None: ...
    @overload
    def __init__(
        self: Queue[V],
        path: Path,
        *,
        codec: mpqueue.codecs.Codec[V],
        raw: bool = ...,
        **options: Unpack[_Given],
    ) -> None: ...
    @overload
    def __init__(
        self, path: Path, *, codec: None = ..., raw: bool = ..., **options: Unpack[_Given]
    ) -> None: ...
    @overload
    def __init__(
        self: Queue[bytes],
        path: Path,
        *,
        codec: Literal["bytes", "bytes+zstd"],
        raw: bool = ...,
        **options: Unpack[_Given],
    ) -> None: ...
    @overload
    def __init__(
        self: Queue[Any], path: Path, *, codec: str, raw: bool = ..., **options: Unpack[_Given]
    ) -> None: ...

    def __init__(
        self,
        path: Path,
        *,
        create: bool = True,
        codec: mpqueue.codecs.Codec[Any] | str | None = None,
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
        ack_window: int | None = None,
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
        """Open the queue at `path`, or make it when `create` is true and nothing is there.

        Options (see `mpqueue.Options`; sizes in bytes, durations in seconds) apply when the queue
        is created. An existing queue keeps its stored options, with one RuntimeWarning if they
        differ. OptionsMismatch is raised only if the queue has a different codec, weaker durability
        or a smaller key_window than requested. on_loss is the default of consumer().

        auto_ack: get() acks each item before returning it (at most once), for code that never calls
        task_done(). It applies to this handle and its forked or pickled copies.

        codec: an object with name, encode and decode, or the name of one (see `mpqueue.codecs`).
        The queue records the name. None: the one that is recorded, if it is bytes, json, msgpack,
        numpy or one of these with +zstd; others are used only when they are named, and those that
        encrypt (`codecs.Aes`) when they are given with their keys.
        raw: put and get the bytes as they are stored, whatever the codec, which is not loaded.

        Blocks while another process recovers or destroys the queue, and while this one recovers it
        after an operating-system crash.

        Raises NotAQueue, FormatError, OptionsMismatch, KeyMismatch, UnsupportedFilesystem, NoSpace,
        ValueError for an option out of range or an unknown codec, ImportError when a codec misses
        its library, OSError; on any of them nothing that existed was changed.
        """
        refuse_again(self, "_dead")
        self._given = requested(locals())
        if on_loss is not None and not callable(on_loss):
            raise TypeError("on_loss is None or a callable that takes a Corrupt")
        self._codec: mpqueue.codecs.Codec[T] | None = None
        self._named = codec
        self._raw = raw
        if codec is not None:
            from mpqueue.codecs import Aes, registry

            if raw and isinstance(codec, Aes):
                raise ValueError(
                    "raw=True would bypass the Aes codec and store plaintext; pass only one of them"
                )
            if not raw and codec != NO_CODEC:
                self._codec = registry.check(codec)
            self._given["codec"] = registry.name_of(codec)
        self._create = create
        self._on_loss = on_loss
        self._consumer: Callable[[], Consumer[T] | None] = lambda: None
        self._consumer_pid = -1
        self._init_tasks(auto_ack)
        self._gated = False
        where = absolute_path(path)
        if not raw:
            self._judge(where)
        super().__init__(
            where,
            create=create,
            options=to_native(self._given),
            allow_filesystem=os.environ.get(_ALLOW_FILESYSTEM),
        )
        exit_flush.register(self)
        self._dead: Queue[Any] | None = None  # The dead-letter queue, opened on first use.
        stored = self._options()
        if self._codec is not None or (codec is None and not raw and stored["codec"]):
            self._use_codec(stored["codec"])
        warn_if_ignored(self.path, self._given, stored)
        gate = self._semaphore_name
        if _holds_dead_letters(self.path):  # nobody would remove it with the queue around this one
            self._open_gate(None, 0, 0)
            return
        self._gated = semaphore.ensure(gate, stored["file_mode"], self.path)
        self._open_gate(gate if self._gated else None, *semaphore.identity(gate))

    def _judge(self, path: bytes) -> None:
        """Refuses by what meta says of codec and keys, before anything is joined or recovered."""
        if self._codec is None and self._named is not None:
            return
        try:
            look = _native.look(path)
        except (MpqueueError, OSError):
            return  # there is none yet, or opening says what is wrong
        if look[1]:
            from mpqueue.codecs import registry

            registry.judge(self._codec, look, os.fsdecode(path))

    def _use_codec(self, name: str) -> None:
        """Sets the hooks; `name` is recorded. Keys are judged again: this is the queue itself."""
        from mpqueue.codecs import registry

        try:
            if self._codec is None:
                self._codec = registry.recorded(name, self.path)
            bound = registry.bind(self._codec, self)
        except BaseException:
            super().close()
            raise
        self._encode = bound.encode
        self._decode = registry.decoder(bound, self.path)

    # ---- consuming

    def consumer(
        self,
        wait: float | None = None,
        views: bool = False,
        on_loss: Callable[[Corrupt], object] | None = None,
    ) -> Consumer[T]:
        """Take the consumer role. One process at a time, one consumer a handle.

        wait: seconds to stand by for a live holder to end; None raises ConsumerBusy at once.
        views: hand out read-only memoryviews over the segments instead of bytes; they stay valid
        after ack, close and exit of the consumer.
        on_loss: called with each Corrupt instead of it being raised from reserve.
        """
        if on_loss is None:
            on_loss = self._on_loss
        return self._register(Consumer(self, wait=wait, views=views, on_loss=on_loss))

    def _new_tasks(self) -> Tasks:
        # A consumer keeps its queue object alive. This one is owned by the queue, so it gets a
        # second object for the same native handle, which avoids a reference cycle.
        alias: Queue[T] = Queue.__new__(Queue)
        alias._share(self)
        alias._gated = self._gated
        consumer = self._register(Consumer(alias, on_loss=self._on_loss))
        options = self.options
        return Tasks(consumer, options.ack_window, options.lease_timeout)

    def _register(self, consumer: Consumer[T]) -> Consumer[T]:
        self._consumer = weakref.ref(consumer)
        self._consumer_pid = os.getpid()
        return consumer

    def _own_consumer(self) -> Consumer[T] | None:
        """The open consumer of this handle in this process, which may be a forked child's."""
        consumer = self._consumer()
        if consumer is None or consumer.closed or self._consumer_pid != os.getpid():
            return None
        return consumer

    def qsize(self) -> int:
        """Items that are ready now; `len(q)` counts those in hand too."""
        return int(self._stats()["ready_items"])

    def shutdown(self, immediate: bool = False) -> None:
        """End the work of this handle, as `queue.Queue.shutdown` of Python 3.13 does.

        From now on put() raises Sealed, which is `queue.ShutDown` there, and get() does once
        every item has been delivered. With `immediate`, get() raises at once, and join() waits only
        for the items that get() has returned. Blocked calls end in the same way.

        It holds for this handle alone, in this process and in children that are forked later.
        Nothing is dropped: what was not taken is there for whoever opens the queue next. `seal()`
        ends the input of all processes, durably.
        """
        self._shut(immediate)
        if immediate:
            self._shut_at_once = True

    def full(self) -> bool:
        """`capacity` or `max_bytes` is reached now. Advisory, as in `queue.Queue`."""
        bounds, now = self._options(), self._stats()
        capacity, max_bytes = bounds["capacity"], bounds["max_bytes"]
        return bool(
            (capacity and now["depth"] >= capacity)
            or (max_bytes and now["backlog_bytes"] >= max_bytes)
        )

    def checkpoint(self) -> None:
        """Flush, persist all acks, and give back the disk space that they free.

        With the option dead_retain, old dead letters are dropped; a failure of that is a WARNING.

        Uses the consumer of this handle, or takes the role for the moment. Raises ConsumerBusy
        when another process has it, FlushFailed, Poisoned.
        """
        patient_until = time.monotonic() + _PATIENCE_S
        while not self._checkpoint_once(time.monotonic() < patient_until):
            time.sleep(0.001)
        if self._options()["dead_retain_ns"]:
            self.dead._sweep_quietly()

    def _checkpoint_once(self, patient: bool) -> bool:
        """False, where `patient`: the role is taken, or given back, just now; perhaps by another
        thread of this process."""
        consumer = self._own_consumer()
        try:
            if consumer is not None:
                consumer.checkpoint()
            else:
                with self.consumer() as temporary:
                    temporary.checkpoint()
        except ConsumerBusy as busy:
            if busy.pid not in (-1, os.getpid()) or not patient:
                raise
            return False
        except Closed:
            if self.closed:
                raise
            return False
        return True

    # ---- putting

    def batch(self, timeout: float | None = None) -> Batch[T]:
        """Collect items and put them as one: all or nothing, one flush, on leaving `with`.

        >>> with q.batch() as b:  # doctest: +SKIP
        ...     b.append(b"one")
        ...     b.append(b"two")

        Nothing is put when the body raises. Without `with`, commit() puts. timeout: as for
        put_many(), of each commit.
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
        """Put each row of a numpy array as an item: its plain bytes, copied once.

        Rows are what `len(array)` counts. consumer.reserve_array() takes them back as an array, and
        item.array(dtype) reads one. Everything else, delay, bounds and errors included, is as
        for put_many(). For arrays of changing shapes use the codec "numpy" and put().
        """
        from mpqueue._core import arrays

        return arrays.put(self, array, atomic, timeout if block else 0, delay)

    # ---- looking

    @property
    def dead(self) -> DeadLetters[T]:
        """The dead letters of this queue: to look at them, put them back, drop them."""
        return DeadLetters(self)

    @property
    def options(self) -> Options:
        """The options of the queue now."""
        return from_native(self._options())

    def set_options(self, **changes: Any) -> None:
        """Change options for all processes, durably; they see it at their next call.

        None stands for "no bound" where an option can be absent. segment_size, ack_window,
        max_members and key_window are fixed: ValueError.
        """
        self._set_options(to_native(changes))

    def stats(self) -> Stats:
        """Counters and gauges now; after close() those from when it began."""
        return stats_from_native(self._stats())

    def members(self) -> list[Member]:
        """Who is attached, as far as the table of members has room."""
        return [member(entry, _native.ROLE_CONSUMER) for entry in self._members()]

    # ---- the handle

    def close(self) -> None:
        """Leave the queue. Local and idempotent; other processes go on, sealing is seal().

        Flushes what this handle published, closes its consumer (items in hand are ready again),
        and ends its blocked calls with Closed. Views stay valid. Raises FlushFailed or Poisoned
        when the flush failed; the handle is closed all the same.
        """
        held = self._own_consumer()  # the native half works with it until the end
        try:
            try:
                if held is not None:
                    held._tell_losses()
            finally:
                super().close()
        finally:
            del held
            if self._dead is not None:
                self._dead.close()
            self._tasks.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def __reduce__(self) -> tuple[Any, ...]:
        settings = {"codec": self._named, "raw": self._raw, "auto_ack": self._auto_ack}
        return _reopen, (type(self), self.path, self._create, self._given, settings)

    def __repr__(self) -> str:
        if self.closed:
            return f"<mpqueue.Queue {self.path!r} closed>"
        return f"<mpqueue.Queue {self.path!r} depth={len(self)}>"

    def _report_events(
        self,
        events: int,
        lost_items: int,
        lost_bytes: int,
        holder: int,
        torn_items: int,
        at_most: int,
        dead: str,
    ) -> None:
        """Say in the log what the native half noticed; it calls this on its slow paths."""
        path = self.path
        if events & _native.EVENT_LOSS:
            log.warn(
                "%s: damage met and passed: %s, %s lost; run `mpqueue verify`",
                path,
                count(lost_items, "item"),
                count(lost_bytes, "byte"),
            )
        if events & _native.EVENT_RECOVERED:
            log.warn(
                "%s: recovered after a crash: %s torn, at most %d may be missing%s",
                path,
                count(torn_items, "item", "were"),
                at_most,
                "; see corrupt/ for the discarded bytes" if torn_items else "",
            )
        if events & _native.EVENT_DEAD:
            log.warn(
                "%s: the dead letters in %s/dead take nothing (%s): items past max_attempts stay "
                "in the queue, are not handed out, and are tried again; `mpqueue doctor` says more",
                path,
                path,
                dead,
            )
        if events & _native.EVENT_TAKEOVER:
            log.warn("%s: the header lock was taken over from a dead process", path)
        if events & _native.EVENT_LOCK_WAIT:
            log.warn(
                "%s: waited more than 10 s for the header lock, held by process %d: is it stopped?",
                path,
                holder,
            )
        if events & _native.EVENT_WEAK:
            log.warn(
                "%s: this filesystem cannot pin lock bytes by a mapping: descriptors are kept and "
                "segment files are not reused",
                path,
            )
        if events & _native.EVENT_GATE and self._gated:  # else said when it could not be made
            log.warn(
                "%s: its semaphore is missing or not the one that its other processes use: here "
                "waits for the header lock use a futex, and theirs may last a slice (up to 64 ms) "
                "longer; nothing is lost. Mount the same /dev/shm in every container, or start "
                "them in one IPC namespace (--ipc=container:NAME); where the semaphore was "
                "removed, close the queue in every process and open it again",
                path,
            )


def _reopen(
    kind: type[Queue[T]], path: str, create: bool, given: dict[str, Any], settings: dict[str, Any]
) -> Queue[T]:
    """Copy a handle. Like the original, the copy follows option changes made since it opened."""
    try:
        queue = kind(path, create=False, key_window=given.get("key_window"), **settings)
    except NotAQueue:
        if not create:
            raise
        return kind(path, **{**given, **settings})
    queue._create, queue._given = create, given
    return queue
