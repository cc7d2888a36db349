"""StoreQueue: a durable queue over any store, for the threads of one process.

Keys are seqs, and cursors are not stored: the next seq is that of the last key and one, the oldest
item the first key. What is in hand is known in memory alone, so that it is ready again after a
crash.

I1 the lock is never held while the store works. I2 puts are written in the order of their seqs, by
whoever comes first for all that wait; the consumer sees what is written, so nothing appears below
what it has seen. I3 an item moves between queue and dead letters in one commit.
"""

from __future__ import annotations

import errno
import os
import struct
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from itertools import repeat
from typing import TYPE_CHECKING, Any, Generic, Literal, Self, overload
from weakref import WeakValueDictionary, finalize, proxy, ref

from mpqueue import _native
from mpqueue._core.batch import Batch
from mpqueue._core.stdlib_compat import StdlibNames, check_timeout
from mpqueue._core.tasks import Tasks
from mpqueue._model import extension, layout
from mpqueue._model.options import to_native
from mpqueue.exceptions import (
    Closed,
    ConsumerBusy,
    FlushFailed,
    FormatError,
    Full,
    LockTimeout,
    NoSpace,
    OptionsMismatch,
    Poisoned,
    QueueInUse,
    Sealed,
    TooLarge,
)
from mpqueue.stores import entry as entries
from mpqueue.stores.base import errno_of
from mpqueue.stores.consumer import SLICE_S, StoreConsumer
from mpqueue.stores.dedup import Keys, checked
from mpqueue.stores.entry import (
    ATTEMPTS,
    CIPHERS,
    FLUSHED,
    ITEMS,
    KEYS,
    LETTERS,
    META,
    Entry,
    key_of,
    seq_of,
)
from mpqueue.stores.stats import Tally, stats_of

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    from mpqueue._model.stats import Stats
    from mpqueue.codecs import Codec
    from mpqueue.stores.base import Op, Store
    from mpqueue.stores.dead import StoreDeadLetters

    T = TypeVar("T", default=bytes)
else:
    from typing import TypeVar

    T = TypeVar("T")

__all__ = ["StoreQueue"]

Durability = Literal["sync", "group", "none"]

FORMAT = 1
_UNACKED_MAX = 32768  # Bounds the memory of get(), as the default ack_window does for Queue.
_NOT_DONE = (NoSpace, LockTimeout)
_META = struct.Struct("<IIQ16s")  # format, sealed, epoch, uuid
_CIPHER = struct.Struct("<I16s")  # id, check value
_OPEN: WeakValueDictionary[int, StoreQueue[Any]] = WeakValueDictionary()  # by the id of the store


class _Put:
    """Items that are written together."""

    def __init__(self, first: int, count: int) -> None:
        self.first, self.count = first, count
        self.ops: list[Op] = []
        self.done = count == 0
        self.error: BaseException | None = None
        self.names: list[bytes] = []  # hashes of its keys
        self.seqs: list[int] = []  # with keys: of each item that was given
        self.before: dict[int, _Put] = {}  # ... and who puts it, where that is another one


class StoreQueue(StdlibNames[T], Generic[T]):
    """The producer and consumer API of `mpqueue.Queue` over a `Store`, inside one process.

    Calls, semantics and exceptions are those of `mpqueue.Queue`; docs/howto/stores.md says what is for
    that one alone. `len(q)` counts unacked items.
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
        backoff: Iterable[float] = (),
        backoff_jitter: float = 0,
        dead_retain: float | None = None,
        key_window: int | None = None,
    ) -> None:
        """Take what is in the store, or begin there. One queue at a time has a store.

        Options are those of `mpqueue.Queue`; none is kept in the store. codec: one that encrypts
        has to be given at each opening, and its keys are those that were. durability: under "sync"
        each put has a commit of its own, under "group" one is for all that wait, and both are
        durable when put() returns; under "none" as the store has it.

        Raises FormatError for a store of something else or of a newer version, KeyMismatch,
        OptionsMismatch where items are encrypted and this codec does not, or the other way round,
        QueueInUse, what the store raises, ValueError.
        """
        if durability not in ("sync", "group", "none"):
            raise ValueError(f"durability is {durability!r}: it is sync, group or none")
        bounds = {"capacity": capacity, "max_item": max_item, "key_window": key_window}
        for name, value in bounds.items():
            if value is not None and value < 1:
                raise ValueError(f"{name} is {value}: it is 1 or more")
        for name, option in (("lease_timeout", lease_timeout), ("max_attempts", max_attempts)):
            if option is not None and not option > 0:
                raise ValueError(f"{name} is {option}: it is above 0, or None")
        to_native({"backoff": (delays := tuple(backoff)), "backoff_jitter": backoff_jitter})
        self.store = store
        self.backoff, self.backoff_jitter = delays, backoff_jitter
        self.capacity = capacity
        self.max_item = max_item
        self.durability = durability
        self.lease_timeout = lease_timeout
        self.max_attempts = max_attempts
        self.dead_retain = dead_retain
        other = _OPEN.get(id(store))
        if other is not None and not (other._closed or other._poison or other._letters._poison):
            raise QueueInUse(errno.EAGAIN, f"{self.path}: has an open queue: share or close that")
        self.uuid, self.epoch, self._sealed = _begin(store)
        self._start(ITEMS, auto_ack)
        self._remembered = Keys(store, key_window)
        self._set_codec(codec)
        self._letters: Any = copy(self)  # a queue of its own beside this one
        self._letters._remembered = Keys(store, None)
        self._letters.capacity = self._letters.lease_timeout = self._letters.max_attempts = None
        self._letters._encode = self._letters._decode = None
        self._letters._sealed = False
        self._letters._start(LETTERS)
        _OPEN[id(store)] = self

    def _set_codec(self, codec: Codec[T] | str | None) -> None:
        self._encode: Any = None
        self._decode: Any = None
        self._cipher: Any = None
        encrypted = bool(self._keys()[2])
        if codec is None and not encrypted:
            return
        from mpqueue.codecs import Aes, registry

        found: Any = None if codec is None else registry.check(codec)
        if encrypted and not isinstance(found, Aes):
            raise OptionsMismatch(f"{self.path}: its items are encrypted: give the codec and keys")
        if isinstance(found, Aes) and not encrypted and self._next > 1:
            raise OptionsMismatch(f"{self.path}: holds items that are not encrypted")
        bound = registry.bind(found, self)  # type: ignore[arg-type]
        self._encode, self._decode = bound.encode, registry.decoder(bound, self.path)

    @property
    def _files_uuid(self) -> str:
        return self.uuid

    def _keys(self) -> tuple[str, str, tuple[tuple[int, bytes], ...], bytes]:
        """Ids and check values of the keys that items are encrypted with; see `codecs.keys`."""
        value = self.store.get(CIPHERS) or b""
        mask = self.store.get(entries.DEDUP_MASK) or bytes(32)
        return self.uuid, "", tuple(_CIPHER.iter_unpack(value)), mask

    def _add_key(self, newest: object, id: int, check: bytes, mask: bytes) -> bool:
        value = (self.store.get(CIPHERS) or b"") + _CIPHER.pack(id, check)
        self.store.commit([(CIPHERS, value), (entries.DEDUP_MASK, mask)], True)
        return True

    def _start(self, lane: bytes, auto_ack: bool = False) -> None:
        """Derives the cursors from the keys of a lane."""
        self._lane = lane
        self._pid = os.getpid()
        self._closed = self._is_shutdown = self._wants_space = False
        self._poison: str | None = None
        self._poison_errno = 0
        self._lock_state = threading.Lock()
        self._space = threading.Condition(self._lock_state)
        self._items = threading.Condition(self._lock_state)
        self._committing = threading.Lock()
        self._waiting: list[_Put] = []
        self._consumer_ref: Callable[[], StoreConsumer[T] | None] = lambda: None
        self._counts: dict[int, int] = {}  # hand-outs of items that were handed out
        counts = self.store.seek(ATTEMPTS) if lane == ITEMS else None
        # What an earlier opening counted has to go with its item, as seqs may begin anew.
        self._has_counts = bool(self.max_attempts or (counts and counts[0][:1] == ATTEMPTS))
        self._tally = Tally()
        self._init_tasks(auto_ack)
        last = self.store.seek_back(key_of(lane, (1 << 64) - 1))
        found = last is not None and last[0][:1] == lane
        self._next = seq_of(last[0]) + 1 if last is not None and found else 1
        if lane == ITEMS:  # a key that is remembered has the seq of its item
            known = self.store.seek_back(key_of(KEYS, (1 << 64) - 1))
            if known is not None and known[0][:1] == KEYS:
                self._next = max(self._next, seq_of(known[0]) + 1)
        self._written = self._next  # all below it is in the store, or will never be
        first = self.store.seek(key_of(lane, 0)) if found else None
        self._oldest = seq_of(first[0]) if first is not None else self._next
        self._depth = self._count(self._oldest) if found else 0

    def _count(self, seq: int) -> int:
        number = 0
        while (found := self.store.seek(key_of(self._lane, seq))) and found[0][:1] == self._lane:
            number, seq = number + 1, seq_of(found[0]) + 1
        return number

    # ---- putting

    @overload
    def put(
        self,
        item: T,
        block: bool = ...,
        timeout: float | None = ...,
        *,
        on_full: Literal["raise"] = ...,
        headers: Mapping[str, str] | None = ...,
        key: bytes | str | None = ...,
        delay: float | None = ...,
    ) -> int: ...
    @overload
    def put(
        self,
        item: T,
        block: bool = ...,
        timeout: float | None = ...,
        *,
        on_full: Literal["raise", "drop"],
        headers: Mapping[str, str] | None = ...,
        key: bytes | str | None = ...,
        delay: float | None = ...,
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
        """Put one item; returns its seq. delay: seconds before which nobody gets it. key: with a
        key_window, an item whose key was accepted before is not put again. See `mpqueue.Queue.put`.

        Raises Full, Sealed, TooLarge, Closed, NoSpace, LockTimeout, FlushFailed, Poisoned,
        OptionsMismatch.
        """
        check_timeout(timeout)
        if on_full not in ("raise", "drop"):
            raise ValueError("on_full is 'raise' or 'drop'")
        drop = on_full == "drop"
        wait = timeout if block and not (drop and timeout is None) else 0
        body = _native.body_of(item if self._encode is None else self._encode(item))
        try:
            extension = entries.pack_headers(headers) + entries.pack_delay(delay)
            if key is not None:
                return self._append_keyed([(body, extension)], [checked(key)], wait)[0]
            return self._append([(body, extension)], wait).start
        except Full:
            if drop:
                with self._lock_state:
                    self._tally["dropped_items"] += 1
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
        """put() that does not wait for room."""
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
        """All or nothing, with one commit; returns the seqs. atomic=False: in parts that fit, a
        list of ranges; what is raised has `accepted`. keys: one an item or None, and a list of
        seqs. See `mpqueue.Queue.put_many`."""
        if isinstance(items, (bytes, str)):
            raise TypeError("put_many() takes an iterable of items, not one item")
        encode = self._encode
        bodies = [item if encode is None else encode(item) for item in items]
        wait = timeout if block else 0
        seqs: range | list[range] | list[int] = self._put_encoded(
            bodies, atomic=atomic, timeout=wait, keys=keys, delay=delay
        )
        return seqs

    def _put_encoded(
        self,
        items: Sequence[Any],
        *,
        atomic: bool = True,
        timeout: float | None = None,
        keys: Iterable[bytes | str | None] | None = None,
        delay: float | tuple[float | None, ...] | None = None,
    ) -> Any:
        check_timeout(timeout)
        delays = delay if isinstance(delay, tuple) else repeat(delay, len(items))
        bodies = [
            (_native.body_of(item), entries.pack_delay(each))
            for item, each in zip(items, delays, strict=True)
        ]
        names = None if keys is None else [None if key is None else checked(key) for key in keys]
        if names is not None and len(names) != len(bodies):
            raise ValueError(f"{len(names)} keys for {len(bodies)}: one key an item, or None")
        if not bodies:
            return range(0) if names is None else []
        if atomic:
            if names is not None:
                return self._append_keyed(bodies, names, timeout)
            return self._append(bodies, timeout)
        most = min(self.capacity or layout.BATCH_MAX, layout.BATCH_MAX)
        deadline = _deadline(timeout)
        ranges: list[range] = []
        seqs: list[int] = []
        for at in range(0, len(bodies), most):
            part, left = bodies[at : at + most], _left(deadline)
            try:
                if names is not None:
                    seqs += self._append_keyed(part, names[at : at + most], left)
                else:
                    ranges.append(self._append(part, left))
            except Exception as error:
                error.accepted = at  # type: ignore[attr-defined]
                raise
        return ranges if names is None else seqs

    def batch(self, timeout: float | None = None) -> Batch[T]:
        """Collect items and put them as one, on leaving `with`. See `mpqueue.Queue.batch`."""
        check_timeout(timeout)
        return Batch(self, timeout)  # type: ignore[arg-type]

    def _check_key(self, key: object) -> None:
        self._remembered.hashes([checked(key)], self.path)

    def _append_keyed(
        self,
        bodies: Sequence[tuple[bytes, bytes]],
        keys: Sequence[bytes | None],
        timeout: float | None,
    ) -> list[int]:
        """Puts those whose key is new; returns the seq of each, durable as a put leaves it."""
        cipher = self._cipher
        stored = keys if cipher is None else [key and cipher.encrypt_key(key) for key in keys]
        hashes = self._remembered.hashes(stored, self.path)
        whole = [
            (body, ext if key is None else ext + extension.pack({layout.EXT_KEY: key}))
            for (body, ext), key in zip(bodies, stored, strict=True)
        ]
        deadline = _deadline(timeout)
        put = self._put(whole, timeout, hashes=hashes)
        again = []
        for at, other in put.before.items():
            self._finish(other)
            if isinstance(other.error, _NOT_DONE):
                again.append(at)  # it was not accepted then
            elif other.error is not None:
                raise other.error
        if again:
            some = [bodies[at] for at in again], [keys[at] for at in again]
            for at, seq in zip(again, self._append_keyed(*some, _left(deadline)), strict=True):
                put.seqs[at] = seq
        return put.seqs

    def _append(
        self,
        bodies: Sequence[tuple[bytes, bytes]],
        timeout: float | None,
        also: Sequence[Op] = (),
        moved: Entry | None = None,
    ) -> range:
        """Puts bodies with their extensions, and does `also` in the same commit. moved: the item
        of this lane that it replaces; it keeps its time, and no bound holds it back."""
        put = self._put(bodies, timeout, also, moved)
        return range(put.first, put.first + put.count)

    def _put(
        self,
        bodies: Sequence[tuple[bytes, bytes]],
        timeout: float | None,
        also: Sequence[Op] = (),
        moved: Entry | None = None,
        hashes: Sequence[bytes | None] = (),
    ) -> _Put:
        if len(bodies) > min(self.capacity or layout.BATCH_MAX, layout.BATCH_MAX):
            raise TooLarge(f"{self.path}: a batch of {len(bodies)} can never fit; nothing was put")
        for body, _ in bodies:
            if len(body) > self.max_item:
                raise TooLarge(
                    f"{self.path}: an item of {len(body)} bytes is larger than max_item "
                    f"({self.max_item}); nothing was put"
                )
        now = time.time_ns() if moved is None else moved.enqueued_at
        values = [entries.pack(Entry(now, self.epoch, ext, body)) for body, ext in bodies]
        put = self._claim(values, also, _deadline(timeout), hashes, moved is None)
        try:
            self._finish(put)
        except BaseException as interrupt:  # of a signal handler: what is claimed is put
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
    ) -> _Put:
        given, full = values, False
        with self._lock_state:
            while True:
                if hashes:
                    fresh = self._remembered.fresh(hashes)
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
                self._tally["full"] += not full
                full = True
                left = _left(deadline)
                if left is not None and left <= 0:
                    raise Full(
                        f"{self.path}: full, {self._depth} of {self.capacity}: no room in time"
                    )
                self._wants_space = True
                woken = self._space.wait(SLICE_S if left is None else min(left, SLICE_S))
                if left is None and not woken:
                    self._lock_state.release()  # The check reads the statistics.
                    try:
                        self._put_blocked()
                    finally:
                        self._lock_state.acquire()
            put = _Put(self._next, len(values))
            keys = (key_of(self._lane, put.first + at) for at in range(put.count))
            put.ops = [*zip(keys, values, strict=True), *also]
            if hashes:
                self._note_keys(put, hashes, fresh)
            self._next += put.count
            self._depth += put.count
            if not put.done:
                self._waiting.append(put)
        return put

    def _note_keys(self, put: _Put, hashes: Sequence[bytes | None], fresh: Sequence[int]) -> None:
        """Lock held: whose seq is whose."""
        keys = self._remembered
        seqs = {at: put.first + number for number, at in enumerate(fresh)}
        mine = {hashes[at]: seq for at, seq in seqs.items()}
        for at, name in enumerate(hashes):  # before the window moves on
            if at not in seqs and name is not None:
                seqs[at], other = (mine[name], None) if name in mine else keys.find(name)
                if other is not None:
                    put.before[at] = other
        for name, seq in mine.items():
            if name is not None:
                put.ops += keys.remember(name, seq, put)
                put.names.append(name)
        put.seqs = [seqs[at] for at in range(len(hashes))]
        self._tally["duplicate_items"] += len(hashes) - len(fresh)

    def _finish(self, put: _Put) -> None:
        while not put.done:
            with self._committing:
                if not put.done:
                    self._write_waiting()

    def _write_waiting(self) -> None:
        """Commits what waits, oldest first: all of it, or one put under sync."""
        with self._lock_state:
            number = 1 if self.durability == "sync" else len(self._waiting)
            puts, self._waiting = self._waiting[:number], self._waiting[number:]

        def tell(error: Exception | None) -> None:
            with self._lock_state:
                for put in puts:
                    put.error = error
                    put.done = True
                    self._written = put.first + put.count
                    if put.names:
                        self._remembered.written(put.names, not isinstance(error, _NOT_DONE))
                    if isinstance(error, _NOT_DONE):
                        self._depth -= put.count
                        self._space.notify_all()
                    else:
                        self._tally["enqueued_items"] += put.count
                self._items.notify_all()

        self._commit([op for put in puts for op in put.ops], tell)

    def _commit(
        self,
        ops: Sequence[Op],
        tell: Callable[[Exception | None], None],
        durable: bool | None = None,
    ) -> None:
        """Writes, and tells what came of it before anything is raised: what a signal handler raises
        meanwhile waits for that."""
        if durable is None:
            durable = self.durability != "none"
        interrupt: BaseException | None = None
        failure: Exception | None = None
        began = time.monotonic()
        while True:
            try:
                self.store.commit(ops, durable)
                if durable:
                    with self._lock_state:
                        self._tally.flushed(time.monotonic() - began)
                break
            except _NOT_DONE as error:
                failure = error
                break
            except Exception as error:
                text = f"{self.path}: a commit failed: {error}"
                self._poison = f"{text}; open the queue anew, which sees what there is"
                self._poison_errno = errno_of(error)
                failure = FlushFailed(self._poison_errno, f"{text}; whether it was done is unknown")
                failure.__cause__ = error
                break
            except BaseException as error:  # once more: to do it twice is to do it
                interrupt = error
        tell(failure)
        if interrupt is not None:
            raise interrupt

    def _commit_or_raise(self, ops: Sequence[Op], durable: bool | None = None) -> None:
        failures: list[Exception] = []
        self._commit(ops, lambda error: failures.extend([error] if error else []), durable)
        if failures:
            raise failures[0]

    # ---- the consumer's side

    def consumer(self, wait: float | None = None) -> StoreConsumer[T]:
        """Take the consumer role: one at a time. wait: seconds to stand by for another to end.

        Raises ConsumerBusy.
        """
        check_timeout(wait)
        deadline = _deadline(wait or 0)
        with self._lock_state:
            self._check()
            while self._consumer is not None:
                left = _left(deadline)
                if left is None or left <= 0:
                    raise ConsumerBusy(errno.EAGAIN, f"{self.path}: another consumer is at work")
                self._items.wait(min(left, SLICE_S))
                self._check()
            consumer = StoreConsumer(self)
            self._consumer_ref = ref(consumer)
            return consumer

    @property
    def _consumer(self) -> StoreConsumer[T] | None:
        """The open consumer. The reference is weak, so dropping it releases the role."""
        consumer = self._consumer_ref()
        return None if consumer is None or consumer.closed else consumer

    def _new_tasks(self) -> Tasks:
        # The queue owns this consumer, so a strong reference back would form a cycle.
        consumer = self.consumer()
        consumer.queue = proxy(self)
        finalize(self, setattr, consumer, "closed", True).atexit = False
        return Tasks(consumer, _UNACKED_MAX, self.lease_timeout)

    def _producer_blocked(self) -> bool:
        return self._wants_space

    def qsize(self) -> int:
        """Items that are ready now; `len(q)` counts those in hand too. One that is due later counts
        as ready until the consumer has met it."""
        with self._lock_state:
            taken = self._consumer
            return self._depth - (len(taken._held) + len(taken._later) if taken else 0)

    def stats(self) -> Stats:
        """What `mpqueue.Queue.stats()` tells, as far as there is such a thing here. Counters are of
        this opening."""
        return stats_of(self)

    def full(self) -> bool:
        """`capacity` is reached now."""
        return self.capacity is not None and self._depth >= self.capacity

    def __len__(self) -> int:
        return self._depth

    def __bool__(self) -> bool:
        return True

    @property
    def dead(self) -> StoreDeadLetters[T]:
        """The dead letters, which lie in the same store. See `mpqueue.Queue.dead`."""
        from mpqueue.stores.dead import StoreDeadLetters

        return StoreDeadLetters(self, self._letters)

    # ---- the handle

    @property
    def path(self) -> str:
        """The store in words: messages begin with it."""
        return str(getattr(self.store, "path", None) or repr(self.store))

    @property
    def closed(self) -> bool:
        """close() was called."""
        return self._closed

    def _check(self, writes: bool = False) -> None:
        if self._closed:
            raise Closed(f"{self.path}: this queue was closed")
        if self._pid != os.getpid():
            raise Closed(
                f"{self.path}: this queue belongs to the parent process, and its store too"
            )
        if writes and self._poison is not None:
            raise Poisoned(self._poison_errno, self._poison)

    def _still_there(self) -> None:
        self._check()

    def flush(self) -> None:
        """Everything put and acked before is durable. Raises FlushFailed, Poisoned, Closed."""
        with self._lock_state:
            self._check(writes=True)
        with self._committing:
            if self._waiting:
                self._write_waiting()
            self._commit_or_raise([(FLUSHED, os.urandom(8))], durable=True)

    def checkpoint(self) -> None:
        """flush(); with dead_retain, old dead letters are dropped, whose failure is a WARNING."""
        self.flush()
        if self._lane == ITEMS:
            self.dead._sweep_quietly()

    def _write_meta(self) -> None:
        identity = uuid.UUID(self.uuid).bytes
        value = _META.pack(FORMAT, self._sealed, self.epoch, identity)
        self._commit_or_raise([(META, value)], durable=True)

    def seal(self) -> None:
        """No more puts, also after it is opened anew; the consumer drains, then gets Sealed."""
        self._set_sealed(True)

    def unseal(self) -> None:
        """Accept items again after `seal()`. The change is stored on return."""
        self._set_sealed(False)

    def _set_sealed(self, sealed: bool) -> None:
        with self._lock_state:
            self._check(writes=True)
            before, self._sealed = self._sealed, sealed
            self._items.notify_all()
            self._space.notify_all()
        with self._committing:
            try:
                self._write_meta()
            except _NOT_DONE:
                self._sealed = before
                raise

    def shutdown(self, immediate: bool = False) -> None:
        """From now on put() raises Sealed, and get() once nothing is left or, with `immediate`, at
        once. Nothing is dropped, and the next opening is not concerned. A signal handler may call
        it. See `mpqueue.Queue.shutdown`. Raises Closed."""
        self._check()
        self._is_shutdown = True
        if immediate:
            self._shut_at_once = True
        if self._lock_state.acquire(timeout=0.05):  # a signal handler's own thread may hold it
            try:
                self._items.notify_all()
                self._space.notify_all()
            finally:
                self._lock_state.release()

    def close(self) -> None:
        """Flush, and leave the store, which stays open. Ends blocked calls with Closed; items in
        hand are ready for the next queue over it. Idempotent."""
        with self._lock_state:
            if self._closed:
                return
            poisoned = self._poison is not None or self._pid != os.getpid()
            consumers = [each for each in (self._consumer, self._letters._consumer) if each]
        for consumer in consumers:
            consumer.close()
        self._tasks.clear()
        try:
            if not poisoned:
                self.flush()
        finally:
            for queue in (self, self._letters):
                with queue._lock_state:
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


def _begin(store: Store) -> tuple[str, int, bool]:
    """uuid, a new epoch, and whether it is sealed; written to the store."""
    value = store.get(META)
    identity, before, sealed = uuid.uuid4().bytes, 0, 0
    if value is not None:
        if len(value) != _META.size or value[:4] != FORMAT.to_bytes(4, "little"):
            raise FormatError(
                f"{store!r}: holds something else, or the queue of a newer mpqueue; nothing was "
                "touched"
            )
        _, sealed, before, identity = _META.unpack(value)
    elif store.seek(b"") is not None:
        raise FormatError(f"{store!r}: holds something else than a queue; nothing was touched")
    epoch = max(before + 1, time.time_ns() // 1000)
    store.commit([(META, _META.pack(FORMAT, sealed, epoch, identity))], value is None)
    return identity.hex(), epoch, bool(sealed)


def _deadline(timeout: float | None) -> float | None:
    return None if timeout is None else time.monotonic() + timeout


def _left(deadline: float | None) -> float | None:
    return None if deadline is None else deadline - time.monotonic()
