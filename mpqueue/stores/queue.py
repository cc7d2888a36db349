"""A durable queue on top of a `Store`, shared by the threads of one process.

Items are keyed by sequence number, so the first and last keys give the head and tail. Reservations
exist only in memory, so items in flight become ready again after a crash.

I1  The state lock is not held during a call to the store, except in a child just after a fork.
I2  Puts are committed in sequence order, so no item appears below the consumer's cursor. The first
    thread to take the commit lock writes the puts of all waiting threads.
I3  An item moves to or from the dead-letter queue in a single commit.
"""

from __future__ import annotations

import contextlib
import errno
import os
import struct
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from itertools import repeat
from typing import Any, Generic, Literal, Self, Unpack, overload
from weakref import WeakValueDictionary, finalize, proxy, ref

from typing_extensions import TypeVar

from mpqueue import _native
from mpqueue._core.batch import Batch
from mpqueue._core.stdlib_compat import StdlibMixin, check_timeout
from mpqueue._core.tasks import Tasks
from mpqueue._model import extension, layout
from mpqueue._model.options import PutOptions, to_native
from mpqueue._model.stats import Stats
from mpqueue.codecs import Aes, Codec, registry
from mpqueue.exceptions import (
    Closed,
    ConsumerBusy,
    FlushFailed,
    Full,
    LockTimeout,
    NoSpace,
    OptionsMismatch,
    Poisoned,
    QueueInUse,
    QueueRemoved,
    Sealed,
    TooLarge,
)
from mpqueue.stores import entry as entries
from mpqueue.stores.base import Op, Store, errno_of
from mpqueue.stores.consumer import POLL_S, StoreConsumer
from mpqueue.stores.dead import StoreDeadLetters
from mpqueue.stores.dedup import DedupWindow, checked, checked_keys
from mpqueue.stores.entry import ATTEMPTS, CIPHERS, ITEMS, KEYS, META, Entry, key_of
from mpqueue.stores.put import Put
from mpqueue.stores.reentry import ReentryGuard
from mpqueue.stores.stats import Counters, delayed_count, stats_of

T = TypeVar("T", default=bytes)

Durability = Literal["sync", "group", "none"]

_NOT_WRITTEN = (NoSpace, LockTimeout, Closed, QueueRemoved)
_CIPHER = struct.Struct("<I16s")  # id, check value
_OPEN: WeakValueDictionary[int, StoreQueue[Any]] = WeakValueDictionary()  # Keyed by id(store).


class StoreQueue(StdlibMixin[T], Generic[T]):
    """A queue with the API of `mpqueue.Queue`, kept in a `Store` and used by one process.

    The options have the same meaning as for `mpqueue.Queue`, but they are not stored, so pass them
    each time. ``len(q)`` is the number of unacked items.

    Args:
        store: An empty store, or one that holds a queue that is not open.
        codec: A codec or its name. An encrypted queue always requires its codec and keys.
        durability: With "sync", each put has its own durable commit. With "group", concurrent puts
            share one. With "none", a put does not wait for the disk unless the store always does.

    Raises:
        FormatError: The store contains other data or a queue in a newer format.
        KeyMismatch: An encryption key is wrong or missing.
        OptionsMismatch: The queue was created with a different codec.
        QueueInUse: Another StoreQueue is using the store.

    Example::

        with StoreQueue(SqliteStore("jobs.db"), codec="json") as q:
            q.put({"id": 1})
    """

    def __init__(
        self,
        store: Store,
        *,
        codec: Codec[T] | str | None = None,
        auto_ack: bool = False,
        capacity: int | None = None,
        max_item: int = 64 << 20,
        durability: Durability = "group",
        lease_timeout: float | None = None,
        max_attempts: int | None = None,
        backoff: Iterable[float] = (0, 1, 4, 16, 64, 256),
        backoff_jitter: float = 0,
        dead_retain: float | None = None,
        key_window: int | None = None,
    ) -> None:
        if durability not in ("sync", "group", "none"):
            raise ValueError(f"durability must be 'sync', 'group' or 'none', got {durability!r}")
        if max_item < 1:
            raise ValueError(f"max_item must be at least 1 byte, got {max_item}")
        # Validate the remaining options as Queue does.
        to_native({"capacity": capacity, "key_window": key_window, "max_attempts": max_attempts})
        to_native({"lease_timeout": lease_timeout, "dead_retain": dead_retain})
        to_native({"backoff": (delays := tuple(backoff)), "backoff_jitter": backoff_jitter})
        self.store = store
        self._guard = ReentryGuard(store, self.path)
        self.backoff, self.backoff_jitter = delays, backoff_jitter
        self.capacity = capacity
        self.max_item = max_item
        self.durability = durability
        self.lease_timeout = lease_timeout
        self.max_attempts = max_attempts
        self.dead_retain = dead_retain
        other = _OPEN.get(id(store))
        if other is not None and not (other._closed or other._poison or other._dead_queue._poison):
            raise QueueInUse(
                errno.EAGAIN, f"{self.path}: another queue has this store open; share or close it"
            )
        self.uuid, self.epoch, self._sealed = entries.begin_epoch(store)
        self._start(ITEMS, auto_ack)
        self._key_window = key_window
        self._dedup = DedupWindow(store, key_window)
        self._set_codec(codec)
        dead = copy(self)  # The dead-letter queue uses the same store.
        dead._dedup = DedupWindow(store, None)
        dead.capacity = dead.lease_timeout = dead.max_attempts = None
        dead._encode = dead._decode = None
        dead._sealed = False
        dead._start(entries.DEAD_LETTERS)
        self._dead_queue: Any = dead
        _OPEN[id(store)] = self

    def _set_codec(self, codec: Codec[T] | str | None) -> None:
        self._encode: Any = None
        self._decode: Any = None
        self._cipher: Any = None
        encrypted = bool(self._keys()[2])
        found: Any = None if codec is None else registry.check(codec)
        if encrypted and not isinstance(found, Aes):
            raise OptionsMismatch(f"{self.path}: the items are encrypted; pass an Aes codec")
        if isinstance(found, Aes) and not encrypted and self._next > 1:
            raise OptionsMismatch(f"{self.path}: the items are not encrypted; do not use Aes")
        stored = (self.store.get(entries.CODEC) or b"").decode()
        if found is None and stored not in ("", "bytes"):
            with contextlib.suppress(OptionsMismatch):  # Reported below.
                found = registry.recorded(stored, self.path)
        name = "bytes" if found is None else found.name
        if stored and name != stored:
            raise OptionsMismatch(
                f"{self.path}: the queue has codec = {stored!r}, not {name!r}; pass that codec"
            )
        if found is not None:
            bound = registry.bind(found, self)  # type: ignore[arg-type]
            self._encode, self._decode = bound.encode, registry.decoder(bound, self.path)
        # Record the codec. Do not assume "bytes" for a store that has items but no recorded codec,
        # because an older version may have written those items with any codec.
        if not stored and (found is not None or self.store.seek(ITEMS) is None):
            self.store.commit([(entries.CODEC, name.encode())], False)

    @property
    def _files_uuid(self) -> str:
        return self.uuid

    def _keys(self) -> tuple[str, str, tuple[tuple[int, bytes], ...], bytes]:
        """Return the record of the queue's encryption keys. See `codecs.keys`."""
        value = self.store.get(CIPHERS) or b""
        mask = self.store.get(entries.DEDUP_MASK) or bytes(32)
        return self.uuid, "", tuple(_CIPHER.iter_unpack(value)), mask

    def _add_key(self, newest: object, id: int, check: bytes, mask: bytes) -> bool:
        value = (self.store.get(CIPHERS) or b"") + _CIPHER.pack(id, check)
        self.store.commit([(CIPHERS, value), (entries.DEDUP_MASK, mask)], True)
        return True

    def _start(self, prefix: bytes, auto_ack: bool = False) -> None:
        """Initialize the in-memory state from the keys that start with `prefix`."""
        self._prefix = prefix
        self._pid = os.getpid()
        self._closed = self._is_shutdown = self._wants_space = False
        self._poison: str | None = None
        self._poison_errno = 0
        self._state_lock = threading.RLock()  # `_guard` needs the owner that an RLock records.
        self._space = threading.Condition(self._state_lock)
        self._items = threading.Condition(self._state_lock)
        self._counters = Counters()
        self._init_tasks(auto_ack)
        self._load()

    def _load(self) -> None:
        """Read the state of the items from the store."""
        prefix = self._prefix
        self._committing = threading.RLock()
        self._waiting: list[Put] = []
        self._consumer_ref: Callable[[], StoreConsumer[T] | None] = lambda: None
        self._counts: dict[int, int] = {}  # Delivery counts by sequence number.
        counts = prefix == ITEMS and any(entries.scan(self.store, ATTEMPTS))
        # Stored counts must be deleted with their items, because sequence numbers can be reused.
        self._has_counts = bool(self.max_attempts or counts)
        self._next = entries.last_seq(self.store, prefix) + 1
        if prefix == ITEMS:  # Do not reuse a sequence number that a deduplication key refers to.
            self._next = max(self._next, entries.last_seq(self.store, KEYS) + 1)
        self._written = self._next  # All puts below this number have committed or failed.
        self._oldest = next((seq for seq, _ in entries.scan(self.store, prefix)), self._next)
        self._depth = sum(1 for _ in entries.scan(self.store, prefix))

    # ---- putting

    @overload
    def put(
        self,
        item: T,
        block: bool = ...,
        timeout: float | None = ...,
        *,
        on_full: Literal["raise"] = ...,
        **options: Unpack[PutOptions],
    ) -> int: ...
    @overload
    def put(
        self,
        item: T,
        block: bool = ...,
        timeout: float | None = ...,
        *,
        on_full: Literal["raise", "drop"],
        **options: Unpack[PutOptions],
    ) -> int | None: ...
    def put(
        self,
        item: T,
        block: bool = True,
        timeout: float | None = None,
        *,
        on_full: Literal["raise", "drop"] = "raise",
        headers: Mapping[str, str] | None = None,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> int | None:
        """Put one item. Unless the policy is "none", the item is durable on return.

        See `mpqueue.Queue.put` for the arguments.

        Returns:
            The sequence number, or None if ``on_full="drop"`` discarded the item.

        Raises:
            Full: The queue stayed at its `capacity` until the timeout expired.
            TooLarge: The item exceeds `max_item`.
            Sealed: The queue is sealed or shut down.
            NoSpace: The store is full. Nothing was put.
            FlushFailed: The commit failed, and its outcome is unknown.
            Poisoned: An earlier commit failed. Close and reopen the queue.
        """
        check_timeout(timeout)
        if on_full not in ("raise", "drop"):
            raise ValueError(f"on_full must be 'raise' or 'drop', got {on_full!r}")
        drop = on_full == "drop"
        wait = timeout if block and not (drop and timeout is None) else 0
        body = _native.body_of(item if self._encode is None else self._encode(item))
        try:
            extension = entries.pack_headers(headers) + entries.pack_delay(delay)
            if key is not None:
                return self._append_keyed([(body, extension)], [checked(key)], wait)[0]
            return self._put([(body, extension)], wait).first
        except Full:
            if drop:
                with self._state_lock:
                    self._counters["dropped_items"] += 1
                return None
            raise

    def put_nowait(
        self,
        item: T,
        *,
        on_full: Literal["raise", "drop"] = "raise",
        headers: Mapping[str, str] | None = None,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> int | None:
        """Put one item without waiting for free space. See `put`."""
        return self.put(item, False, on_full=on_full, headers=headers, key=key, delay=delay)

    def put_many(
        self,
        items: Iterable[T],
        *,
        atomic: bool = True,
        block: bool = True,
        timeout: float | None = None,
        keys: Iterable[bytes | str | None] | None = None,
        delay: float | None = None,
    ) -> range | list[range] | list[int]:
        """Put several items, by default atomically in one commit. See `mpqueue.Queue.put_many`.

        With ``atomic=False``, the items are put in several commits if necessary. If one fails, the
        exception's ``accepted`` attribute is the number of items already put.

        Returns:
            The sequence numbers as a range, as a list of ranges if `atomic` is false, or as a list
            of integers if `keys` is given.
        """
        bodies = _native.bodies_of(items, self._encode)
        wait = timeout if block else 0
        return self._put_encoded(bodies, atomic=atomic, timeout=wait, keys=keys, delay=delay)

    def _put_encoded(
        self,
        items: Sequence[bytes],
        *,
        atomic: bool = True,
        timeout: float | None = None,
        keys: Iterable[bytes | str | None] | None = None,
        delay: float | tuple[float | None, ...] | None = None,
    ) -> range | list[range] | list[int]:
        check_timeout(timeout)
        delays = delay if isinstance(delay, tuple) else repeat(delay, len(items))
        bodies = list(zip(items, map(entries.pack_delay, delays), strict=True))
        names = None if keys is None else checked_keys(keys)
        if names is not None and len(names) != len(bodies):
            raise ValueError(
                f"keys has length {len(names)}, not {len(bodies)}; pass one key or None per item"
            )
        if not bodies:
            return range(0) if names is None else []
        if atomic:
            if names is not None:
                return self._append_keyed(bodies, names, timeout)
            return self._put(bodies, timeout).span
        limit = min(self.capacity or layout.BATCH_MAX, layout.BATCH_MAX)
        deadline = _deadline(timeout)
        ranges: list[range] = []
        seqs: list[int] = []
        for at in range(0, len(bodies), limit):
            part, left = bodies[at : at + limit], _left(deadline)
            try:
                if names is not None:
                    seqs += self._append_keyed(part, names[at : at + limit], left)
                else:
                    ranges.append(self._put(part, left).span)
            except Exception as error:
                error.accepted = at  # type: ignore[attr-defined]
                raise
        return ranges if names is None else seqs

    def batch(self, timeout: float | None = None) -> Batch[T]:
        """Return a context manager that collects items and puts them atomically on exit.

        Args:
            timeout: Seconds that each commit waits for space, or None to wait indefinitely.
        """
        check_timeout(timeout)
        return Batch(self, timeout)  # type: ignore[arg-type]

    def _check_key(self, key: object) -> None:
        self._dedup.hashes([checked(key)], self.path)

    def _append_keyed(
        self,
        bodies: Sequence[tuple[bytes, bytes]],
        keys: Sequence[bytes | None],
        timeout: float | None,
    ) -> list[int]:
        """Put the items that are not duplicates, and return a sequence number for every item."""
        cipher = self._cipher
        stored = keys if cipher is None else [key and cipher.encrypt_key(key) for key in keys]
        hashes = self._dedup.hashes(stored, self.path)
        keyed = [
            (body, ext if key is None else ext + extension.pack({layout.EXT_KEY: key}))
            for (body, ext), key in zip(bodies, stored, strict=True)
        ]
        deadline = _deadline(timeout)
        put = self._put(keyed, timeout, hashes=hashes)
        retry = []
        for at, other in put.before.items():
            self._finish(other)
            if isinstance(other.error, _NOT_WRITTEN):
                retry.append(at)  # The original put failed, so this item is not a duplicate.
            elif other.error is not None:
                raise other.error
        if retry:
            some = [bodies[at] for at in retry], [keys[at] for at in retry]
            for at, seq in zip(retry, self._append_keyed(*some, _left(deadline)), strict=True):
                put.seqs[at] = seq
        return put.seqs

    def _put(
        self,
        bodies: Sequence[tuple[bytes, bytes]],
        timeout: float | None,
        also: Sequence[Op] = (),
        moved: Entry | None = None,
        hashes: Sequence[bytes | None] = (),
    ) -> Put:
        """Put (body, extension) pairs and apply the operations `also` in the same commit.

        `moved` is an entry being requeued, which keeps its time and ignores capacity and sealing.
        """
        if len(bodies) > min(self.capacity or layout.BATCH_MAX, layout.BATCH_MAX):
            raise TooLarge(f"{self.path}: a batch of size {len(bodies)} can never fit; split it")
        for body, _ in bodies:
            if len(body) > self.max_item:
                raise TooLarge(
                    f"{self.path}: an item of {len(body)} bytes is larger than max_item "
                    f"({self.max_item}); nothing was put"
                )
        self._guard.check(self._state_lock, self._committing)
        self._check()  # In a forked child this changes self.epoch, which is used below.
        now = time.time_ns() if moved is None else moved.enqueued_at
        values = [entries.pack(Entry(now, self.epoch, ext, body)) for body, ext in bodies]
        put = self._claim(values, also, _deadline(timeout), hashes, moved is None)
        try:
            self._finish(put)
        except BaseException as interrupt:  # Commit the put even if a signal handler raises.
            self._finish(put)
            if put.error is None:
                interrupt.accepted = put.count  # type: ignore[attr-defined]
            raise
        if put.error is not None:
            raise put.error
        return put

    def _claim(
        self,
        values: Sequence[bytes],
        also: Sequence[Op],
        deadline: float | None,
        hashes: Sequence[bytes | None],
        bounded: bool,
    ) -> Put:
        given, full = values, False
        with self._state_lock:
            while True:
                if hashes:
                    fresh = self._dedup.fresh(hashes)
                    values = [given[at] for at in fresh]
                self._check(writes=True)
                if not bounded:
                    break
                if self._sealed:
                    raise Sealed(f"{self.path}: the queue is sealed; nothing was put")
                if self._is_shutdown:
                    raise Sealed(f"{self.path}: this handle was shut down: open the queue again")
                if self.capacity is None or self._depth + len(values) <= self.capacity:
                    break
                self._counters["full"] += not full
                full = True
                left = _left(deadline)
                if left is not None and left <= 0:
                    raise Full(f"{self.path}: the queue is full at capacity={self.capacity}")
                self._wants_space = True
                woken = self._space.wait(POLL_S if left is None else min(left, POLL_S))
                if left is None and not woken:
                    self._state_lock.release()  # _put_blocked() reads the queue statistics.
                    try:
                        self._put_blocked()
                    finally:
                        self._state_lock.acquire()
            put = Put(self._next, len(values))
            keys = (key_of(self._prefix, put.first + at) for at in range(put.count))
            put.ops = [*zip(keys, values, strict=True), *also]
            if hashes:
                self._note_keys(put, hashes, fresh)
            self._next += put.count
            self._depth += put.count
            if not put.done:
                self._waiting.append(put)
        return put

    def _note_keys(self, put: Put, hashes: Sequence[bytes | None], fresh: Sequence[int]) -> None:
        """Record new deduplication keys and find each duplicate's original. The lock is held."""
        keys = self._dedup
        seqs = {at: put.first + number for number, at in enumerate(fresh)}
        own = {hashes[at]: seq for at, seq in seqs.items()}
        for at, name in enumerate(hashes):  # Look up duplicates before new keys evict old ones.
            if at not in seqs and name is not None:
                seqs[at], other = (own[name], None) if name in own else keys.find(name)
                if other is not None:
                    put.before[at] = other
        for name, seq in own.items():
            if name is not None:
                put.ops += keys.remember(name, seq, put)
                put.names.append(name)
        put.seqs = [seqs[at] for at in range(len(hashes))]
        self._counters["duplicate_items"] += len(hashes) - len(fresh)

    def _finish(self, put: Put) -> None:
        while not put.done:
            with self._committing:
                if not put.done:
                    self._write_waiting()

    def _write_waiting(self) -> None:
        """Commit all waiting puts, or only the oldest one under the "sync" policy."""
        with self._state_lock:
            number = 1 if self.durability == "sync" else len(self._waiting)
            puts, self._waiting = self._waiting[:number], self._waiting[number:]

        def on_done(error: Exception | None) -> None:
            with self._state_lock:
                for put in puts:
                    put.error = error
                    put.done = True
                    self._written = put.first + put.count
                    if put.names:
                        self._dedup.written(put.names, not isinstance(error, _NOT_WRITTEN))
                    if isinstance(error, _NOT_WRITTEN):
                        self._depth -= put.count
                        self._space.notify_all()
                    else:
                        self._counters["enqueued_items"] += put.count
                self._items.notify_all()

        self._commit([op for put in puts for op in put.ops], on_done)

    def _commit(
        self,
        ops: Sequence[Op],
        on_done: Callable[[Exception | None], None],
        durable: bool | None = None,
    ) -> Exception | None:
        """Commit `ops`, call `on_done` with the error or with None, and return the same value.

        An interrupt such as KeyboardInterrupt is raised only after `on_done` has run.
        """
        if durable is None:
            durable = self.durability != "none"
        interrupt: BaseException | None = None
        failure: Exception | None = None
        began = time.monotonic()
        while True:
            try:
                self._guard.commit(ops, durable)
                if durable:
                    with self._state_lock:
                        self._counters.flushed(time.monotonic() - began)
                break
            except _NOT_WRITTEN as error:
                failure = error
                break
            except Exception as error:
                text = f"{self.path}: a commit failed: {error}"
                self._poison = f"{text}; close and reopen the queue to recover"
                self._poison_errno = errno_of(error)
                failure = FlushFailed(self._poison_errno, f"{text}; its outcome is unknown")
                failure.__cause__ = error
                break
            except BaseException as error:  # Retry after an interrupt. Commits are idempotent.
                interrupt = error
        on_done(failure)
        if interrupt is not None:
            raise interrupt
        return failure

    def _commit_or_raise(self, ops: Sequence[Op], durable: bool | None = None) -> None:
        if failure := self._commit(ops, lambda error: None, durable):
            raise failure

    # ---- consuming

    def consumer(self, wait: float | None = None) -> StoreConsumer[T]:
        """Open and return the queue's consumer. Only one can be open at a time.

        Args:
            wait: Seconds to wait for another consumer to close. None does not wait.

        Raises:
            ConsumerBusy: Another consumer is still open.
        """
        check_timeout(wait)
        deadline = _deadline(wait or 0)
        with self._state_lock:
            self._check()
            while self._consumer is not None:
                left = _left(deadline)
                if left is None or left <= 0:
                    raise ConsumerBusy(errno.EAGAIN, f"{self.path}: another consumer is open")
                self._items.wait(min(left, POLL_S))
                self._check()
            consumer = StoreConsumer(self)
            self._consumer_ref = ref(consumer)
            return consumer

    def _own_consumer(self) -> StoreConsumer[T] | None:
        """Return the open consumer. The reference is weak, so dropping it releases the role."""
        consumer = self._consumer_ref()
        return None if consumer is None or consumer.closed else consumer

    _consumer = property(_own_consumer)

    def _new_tasks(self) -> Tasks:
        # The queue owns this consumer, so the consumer gets a weak proxy to avoid a cycle.
        consumer = self.consumer()
        consumer.queue = proxy(self)
        finalize(self, setattr, consumer, "closed", True).atexit = False
        return Tasks(consumer, self.lease_timeout)

    def _producer_blocked(self) -> bool:
        return self._wants_space

    def purge(self) -> int:
        """Durably discard all ready and delayed items, and return their number.

        This uses the open consumer, or opens one temporarily. Dead letters, deduplication keys and
        items in flight are kept. See `flush` for the exceptions.
        """
        own = self._consumer
        with self.consumer() if own is None else contextlib.nullcontext(own) as consumer:
            discarded = consumer.discard_until(consumer._end_seq())
            consumer.checkpoint()
        return discarded

    def qsize(self) -> int:
        """Return the number of ready items, including delayed ones not yet read by a consumer."""
        with self._state_lock:
            consumer = self._consumer
            return self._depth - (
                len(consumer._in_flight) + delayed_count(consumer._delayed) if consumer else 0
            )

    def stats(self) -> Stats:
        """Return the statistics since the queue was opened. Fields that do not apply are zero."""
        return stats_of(self)

    def full(self) -> bool:
        """Return whether the queue has reached its `capacity`."""
        return self.capacity is not None and self._depth >= self.capacity

    def __len__(self) -> int:
        return self._depth

    def __bool__(self) -> bool:
        return True

    @property
    def dead(self) -> StoreDeadLetters[T]:
        """The dead-letter queue, which is kept in the same store. See `mpqueue.Queue.dead`."""
        return StoreDeadLetters(self, self._dead_queue)

    # ---- flushing, sealing and closing

    @property
    def path(self) -> str:
        """The path of the store, or its repr if it has no path."""
        return str(getattr(self.store, "path", None) or repr(self.store))

    @property
    def closed(self) -> bool:
        """Whether the queue has been closed."""
        return self._closed

    def _check(self, writes: bool = False) -> None:
        if self._closed:
            raise Closed(f"{self.path}: this queue was closed")
        if self._pid != os.getpid():
            self._take_over()
        if writes and self._poison is not None:
            raise Poisoned(self._poison_errno, self._poison)

    def _take_over(self) -> None:
        """Continue in a forked child, such as a daemon, once the parent has released the store."""
        if not hasattr(self.store, "_database"):
            raise Closed(f"{self.path}: this queue belongs to the parent process")
        with self._role_locks.setdefault(os.getpid(), threading.RLock()):
            if self._pid != os.getpid():
                # The parent may have used the queue since the fork.
                _, self.epoch, sealed = entries.begin_epoch(self.store)
                if self._prefix == ITEMS:
                    self._sealed = sealed
                    self._dedup = DedupWindow(self.store, self._key_window)
                self._load()
                self._pid = os.getpid()

    def _check_exists(self) -> None:
        self._check()

    def flush(self) -> None:
        """Make all earlier puts and acks durable.

        Raises:
            FlushFailed: The commit failed.
            Poisoned: An earlier commit failed.
        """
        self._guard.check(self._state_lock, self._committing)
        with self._state_lock:
            self._check(writes=True)
        with self._committing:
            if self._waiting:
                self._write_waiting()
            self._commit_or_raise([(entries.FLUSHED, os.urandom(8))], durable=True)

    def checkpoint(self) -> None:
        """Flush, then delete dead letters older than `dead_retain`. A failed delete is logged."""
        self.flush()
        if self._prefix == ITEMS:
            self.dead._sweep_quietly()

    def seal(self) -> None:
        """Reject further puts. The consumer gets `Sealed` once the queue is drained.

        The change is durable on return. See `flush` for the exceptions.
        """
        self._set_sealed(True)

    def unseal(self) -> None:
        """Accept items again, with the same durability and exceptions as `seal`."""
        self._set_sealed(False)

    def _set_sealed(self, sealed: bool) -> None:
        self._guard.check(self._state_lock, self._committing)
        with self._state_lock:
            self._check(writes=True)
            before, self._sealed = self._sealed, sealed
            self._items.notify_all()
            self._space.notify_all()
        with self._committing:
            try:
                value = entries.pack_meta(self.uuid, self.epoch, self._sealed)
                self._commit_or_raise([(META, value)], durable=True)
            except _NOT_WRITTEN:
                self._sealed = before
                raise

    def shutdown(self, immediate: bool = False) -> None:
        """Make puts on this handle raise `Sealed`, and gets too once the queue is drained.

        No item is discarded. Reopening the queue ends the shutdown. A signal handler may call this.

        Args:
            immediate: Make gets raise `Sealed` even if items remain.
        """
        self._check()
        self._is_shutdown = True
        if immediate:
            self._immediate_shutdown = True
        # Skip the notification in a signal handler whose own thread already holds the lock.
        if not self._state_lock._is_owned():  # type: ignore[attr-defined]
            with self._state_lock:
                self._items.notify_all()
                self._space.notify_all()

    def close(self) -> None:
        """Flush and close the queue, but not its store. This method is idempotent.

        Blocked calls raise `Closed`. Items in flight are redelivered after the queue is reopened.
        """
        self._guard.check(self._state_lock, self._committing)
        with self._state_lock:
            if self._closed:
                return
            poisoned = self._poison is not None or self._pid != os.getpid()
            consumers = [each for each in (self._consumer, self._dead_queue._consumer) if each]
        for consumer in consumers:
            consumer.close()
        self._tasks.clear()
        try:
            if not poisoned:
                self.flush()
        finally:
            for queue in (self, self._dead_queue):
                with queue._state_lock:
                    queue._closed = True
                    queue._space.notify_all()
                    queue._items.notify_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        state = "closed" if self._closed else f"depth={self._depth}"
        return f"<mpqueue.stores.StoreQueue {self.path!r} {state}>"


def _deadline(timeout: float | None) -> float | None:
    return None if timeout is None else time.monotonic() + timeout


def _left(deadline: float | None) -> float | None:
    return None if deadline is None else deadline - time.monotonic()
