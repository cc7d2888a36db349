"""The puts of a StoreQueue, and the commits that they share.

Puts are committed in sequence order, because the consumer would miss an item that was committed
after it had read a later one. The first thread to take the commit lock writes the puts of all
waiting threads in one commit, except under the "sync" policy, which commits each put separately.
"""

import math
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from copy import copy
from functools import cache
from itertools import compress, repeat
from typing import TYPE_CHECKING, Any, Literal, Unpack, cast, overload

from mpqueue import _native
from mpqueue._checks.interrupts import Condition, defer_signals
from mpqueue._core import retries
from mpqueue._core.batch import Batch
from mpqueue._core.stdlib_compat import StdlibMixin, check_timeout
from mpqueue._model import extension, layout
from mpqueue._model.options import PutOptions
from mpqueue._util.deadlines import deadline_after, monotonic, time_left
from mpqueue._util.plural import count
from mpqueue.exceptions import (
    Closed,
    FlushFailed,
    FormatError,
    Full,
    LockTimeout,
    NoSpace,
    Poisoned,
    QueueRemoved,
    Sealed,
    TooLarge,
)
from mpqueue.stores import entry as entries
from mpqueue.stores.base import Op, errno_of
from mpqueue.stores.dedup import DedupWindow, checked, checked_keys
from mpqueue.stores.delays import Delays
from mpqueue.stores.entry import Entry, key_of
from mpqueue.stores.in_flight import POLL_S
from mpqueue.stores.put import Put
from mpqueue.stores.reentry import ReentryGuard
from mpqueue.stores.stats import Counters

NOT_WRITTEN = (NoSpace, LockTimeout, Closed, QueueRemoved, FormatError)
# On a full queue, a small put lets an older, larger put have the free space first. If no space is
# freed for this many seconds, the small put stops giving way. This is less than PUT_WARN_SECONDS,
# so the small put proceeds before it would log a warning.
_NO_PROGRESS_S = 3.0


class ProducerMixin[T = bytes](StdlibMixin[T]):
    """The methods of `StoreQueue` that add items. `StoreQueue` initializes the attributes."""

    capacity: int | None
    max_item: int
    durability: str
    epoch: int
    _prefix: bytes
    _next: int
    _written: int
    _depth: int
    _sealed: bool
    _is_shutdown: bool
    _wants_space: bool
    # The number of items in each put that is waiting for space, oldest put first.
    _blocked_puts: dict[object, int]
    _poison: list[Poisoned]
    _encode: Any
    _cipher: Any
    _waiting: list[Put]
    _counters: Counters
    _dedup: DedupWindow
    uuid: str
    _delays: Delays
    _guard: ReentryGuard
    _state_lock: threading.RLock
    _committing: threading.RLock
    _space: Condition
    _items: Condition

    if TYPE_CHECKING:

        def _check(self, writes: bool = False) -> None: ...
        def _own_consumer(self) -> Any: ...

    def _counted(self) -> int:
        """Return the number of items that count toward `capacity`."""
        role = self._own_consumer()
        return max(0, self._depth - int(role.exempt)) if role else self._depth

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

        Args:
            item: The value to encode, or bytes if the queue has no codec.
            block: Whether to wait for space if the queue is full.
            timeout: Seconds to wait for space. None waits forever.
            on_full: With "drop", a full queue discards the item instead of raising `Full`. The put
                then waits for space only if `timeout` is given.
            headers: Strings that are delivered with the item.
            key: A deduplication key. This requires the `key_window` option.
            delay: Seconds before the item can be delivered.

        Returns:
            The sequence number, or None if ``on_full="drop"`` discarded the item. A duplicate is
            not put, and gets the sequence number of the original item.

        Raises:
            Full: The queue stayed at its `capacity` until the timeout expired.
            TooLarge: The item exceeds `max_item`.
            Sealed: The queue is sealed or shut down.
            NoSpace: The store is full. Nothing was put.
            FlushFailed: The commit failed, and its outcome is unknown.
            Poisoned: An earlier commit failed. Close and reopen the queue and its store.
            Closed: The queue is closed.
            ValueError: An argument is invalid, or the caller tried to retry the item that it is
                processing by putting it again with the same key. That put would be a duplicate.
        """
        check_timeout(timeout)
        if on_full not in ("raise", "drop"):
            raise ValueError(f"on_full must be 'raise' or 'drop', got {on_full!r}")
        if block not in (True, False, None):
            raise TypeError(
                "put() takes one item, and its second argument, block, must be True or False, not "
                f"a value of {type(block)}; combine several values into one item, and pass options "
                "by keyword"
            )
        drop = on_full == "drop"
        wait = timeout if block and not (drop and timeout is None) else 0
        body = _native.body_of(item if self._encode is None else self._encode(item))
        try:
            extension = entries.pack_headers(headers) + entries.pack_delay(delay)
            if headers:
                retries.check_put(self, body, headers)
            if key is not None:
                seq = self._append_keyed([(body, extension)], [checked(key)], wait)[0]
                if self._is_retry([seq]) and retries.suggests_retry(delay):
                    raise retries.same_key(self.path)
                return seq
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
        """Put one item without waiting for free space. It is as durable as with `put`.

        Args:
            item: The value to encode, or bytes if the queue has no codec.
            on_full: With "drop", a full queue discards the item instead of raising `Full`.
            headers: Strings that are delivered with the item.
            key: A deduplication key. This requires the `key_window` option.
            delay: Seconds before the item can be delivered.

        Returns:
            The sequence number, or None if ``on_full="drop"`` discarded the item. A duplicate is
            not put, and gets the sequence number of the original item.

        Raises:
            Full: The queue is at its `capacity`.
            TooLarge: The item exceeds `max_item`.
            Sealed: The queue is sealed or shut down.
            NoSpace: The store is full. Nothing was put.
            FlushFailed: The commit failed, and its outcome is unknown.
            Poisoned: An earlier commit failed. Close and reopen the queue and its store.
            Closed: The queue is closed.
            ValueError: See `put`.
        """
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
        """Put several items, by default in one atomic commit, as durably as `put` does.

        Args:
            items: The values to encode, or bytes if the queue has no codec.
            atomic: If false, the items are put in several commits if necessary. If one fails, the
                exception's ``accepted`` attribute is the number of items already put.
            block: Whether to wait for free space.
            timeout: Seconds to wait for free space, or None to wait indefinitely.
            keys: One deduplication key or None for each item.
            delay: Seconds before the items can be delivered.

        Returns:
            The sequence numbers as a range, as a list of ranges if `atomic` is false, or as a list
            of integers if `keys` is given.

        Raises:
            Full: The queue had no space for the items until the timeout expired.
            TooLarge: An item exceeds `max_item`, or an atomic batch can never fit.
            Sealed: The queue is sealed or shut down.
            NoSpace: The store is full. If `atomic` is true, nothing was put.
            FlushFailed: The commit failed, and its outcome is unknown.
            Poisoned: An earlier commit failed. Close and reopen the queue and its store.
            Closed: The queue is closed.
            ValueError: See `put`.
            TypeError: `items` is a mapping, data frame, pydantic model, str, bytes or bytearray.
        """
        bodies = _native.bodies_of(items, self._encode)
        wait = timeout if block else 0
        seqs = self._put_encoded(bodies, atomic=atomic, timeout=wait, keys=keys, delay=delay)
        if keys is not None and self._is_retry(cast(Any, seqs)) and retries.suggests_retry(delay):
            raise retries.same_key(self.path, accepted=len(seqs))
        return seqs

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
        # Cache the result for each delay, so that items with the same delay get the same due time.
        bodies = list(zip(items, map(cache(entries.pack_delay), delays), strict=True))
        names = None if keys is None else checked_keys(keys)
        if names is not None and len(names) != len(bodies):
            raise ValueError(
                f"keys has length {len(names)}, not {len(bodies)}; pass one key or None per item"
            )
        if not bodies:
            return range(0) if names is None and atomic else []
        if atomic:
            if names is not None:
                keyed = self._append_keyed(bodies, names, timeout)
                if isinstance(delay, tuple) and self._is_retry(list(compress(keyed, delay))):
                    raise retries.same_key(self.path, accepted=len(keyed))
                return keyed
            return self._put(bodies, timeout).span
        deadline = deadline_after(timeout)
        ranges: list[range] = []
        seqs: list[int] = []
        at = 0
        while at < len(bodies):
            remaining = len(bodies) if self.capacity is None else self.capacity - self._counted()
            limit = max(1, min(remaining, layout.BATCH_MAX))
            # Wait for space only if this part is a single item. A larger part was sized to the free
            # space, so if it no longer fits, the loop tries again with a smaller one.
            part, left = bodies[at : at + limit], 0 if limit > 1 else time_left(deadline)
            try:
                if names is not None:
                    seqs += self._append_keyed(part, names[at : at + limit], left)
                else:
                    ranges.append(self._put(part, left).span)
            except BaseException as error:
                if isinstance(error, Full) and limit > 1:
                    # Another thread's put has taken the free space, so retry with a smaller part.
                    continue
                at += len(part) if getattr(error, "accepted", 0) else 0
                error.accepted = at  # type: ignore[attr-defined]
                if at < len(bodies):
                    error.add_note(f"{at} of {count(len(bodies), 'item', 'were')} already put")
                raise
            at += len(part)
        return ranges if names is None else seqs

    def batch(self, timeout: float | None = None) -> Batch[T]:
        """Start a batch of items that are put atomically.

        Args:
            timeout: Seconds that each commit waits for space, or None to wait indefinitely.

        Returns:
            An empty `Batch`. Call its commit(), or use it in a `with` block, which commits unless
            the block raises.

        Raises:
            ValueError: `timeout` is negative.
        """
        check_timeout(timeout)
        return Batch(self, timeout)  # type: ignore[arg-type]

    def _check_key(self, key: object) -> None:
        self._prepare_keys([checked(key)])

    def _prepare_keys(
        self, keys: Sequence[bytes | None]
    ) -> tuple[Sequence[bytes | None], list[bytes | None]]:
        """Return the deduplication keys in their stored form, and their hashes.

        Raise ValueError if the caller passed `key=item.key` for an item that it received from this
        queue, and the put would be dropped as a duplicate of that item.
        """
        cipher = self._cipher
        stored = keys if cipher is None else [key and cipher.encrypt_key(key) for key in keys]
        hashes = self._dedup.hashes(stored, self.path)
        delivered, uuid = retries.this_thread.key
        if delivered and any(
            key is delivered and self._dedup.seq_of(hashes[at]) for at, key in enumerate(keys)
        ):
            if uuid == self.uuid:
                raise retries.same_key(self.path)
            if retries.this_thread.attempts == 1:
                retries.warn_same_key(self.path)
        return stored, hashes

    def _is_retry(self, seqs: list[int]) -> bool:
        """Return whether the caller is processing an item whose original seq is in `seqs`."""
        return any(retries.is_current(self._read_id(seq)) for seq in seqs)

    def _read_id(self, first: int) -> object:
        """Return the `Delivery.read_id` of the item in flight that was first put as seq `first`.

        Return None if no such item is in flight, or the application has not read it. Pass the
        result to `retries.is_current()` to learn whether the calling thread or task is processing
        the item. After a redrive, several items can match, and the one that the caller is
        processing is preferred.
        """
        if (role := self._own_consumer()) is None:
            return None
        # Copy the set, because another thread may change it while the state lock is not held.
        moved = role._moved_to.get(first, set()).copy()
        deliveries = map(role._in_flight.get, (first, *moved))
        read_ids = (each.read_id for each in deliveries if each and each.read_id)
        return max(read_ids, key=retries.is_current, default=None)

    def _append_keyed(
        self,
        bodies: Sequence[tuple[bytes, bytes]],
        keys: Sequence[bytes | None],
        timeout: float | None,
    ) -> list[int]:
        """Put the items that are not duplicates, and return a sequence number for every item."""
        stored, hashes = self._prepare_keys(keys)
        keyed = [
            (body, ext if key is None else ext + extension.pack({layout.EXT_KEY: key}))
            for (body, ext), key in zip(bodies, stored, strict=True)
        ]
        deadline = deadline_after(timeout)
        put = self._put(keyed, timeout, hashes=hashes)
        retry = []
        for at, other in put.before.items():
            self._finish(other)
            if isinstance(other.error, NOT_WRITTEN):
                # The earlier put with this key wrote nothing, so this item is not a duplicate after
                # all. Put it again below.
                retry.append(at)
            elif other.error is not None:
                raise copy(other.error) from other.error.__cause__
        if retry:
            some = [bodies[at] for at in retry], [keys[at] for at in retry]
            for at, seq in zip(retry, self._append_keyed(*some, time_left(deadline)), strict=True):
                put.seqs[at] = seq
        duplicates = [at for at, seq in enumerate(put.seqs) if seq < put.first]
        # The application may try to retry the item that it is processing by putting it again with
        # the same key, but that put is dropped as a duplicate. Warn about each duplicate that might
        # be such a retry. If it certainly is one, the callers of this method raise ValueError.
        for at in duplicates:
            seq, delayed = put.seqs[at], layout.EXT_NOT_BEFORE in extension.unpack(bodies[at][1])
            retries.check_duplicate(self.path, self.uuid, seq, delayed, self._read_id(seq))
        return put.seqs

    @defer_signals(lambda put, error: setattr(error, "accepted", put.count))
    def _put(
        self,
        bodies: Sequence[tuple[bytes, bytes]],
        timeout: float | None,
        also: Sequence[Op] = (),
        *,
        enqueued_at: int | None = None,
        bounded: bool = True,
        hashes: Sequence[bytes | None] = (),
    ) -> Put:
        """Put (body, metadata) pairs, wait for their commit, and return the finished `Put`.

        Args:
            bodies: The pairs.
            timeout: Seconds to wait for free space, or None to wait indefinitely.
            also: Further operations for the same commit, which delete a moved item's original.
            enqueued_at: A Unix time in nanoseconds. The default is now.
            bounded: If false, accept the items even if the queue is full or sealed.
            hashes: The hash of each item's deduplication key, or None for an item without a key.
        """
        for body, _ in bodies:
            # Do not check the size of an item that is being moved (`also` deletes its original),
            # because max_item may have been higher when the item was put.
            if len(body) > self.max_item and not also:
                raise TooLarge(
                    f"{self.path}: an item of {len(body)} bytes is larger than max_item "
                    f"({self.max_item}); nothing was put. Split the item, or increase max_item"
                )
        self._guard.check(self._state_lock, self._committing)
        # Do this first: in a forked child it reloads the queue, which changes the `self.epoch` that
        # is stored with each item below.
        self._check()
        now = enqueued_at or time.time_ns()
        values = [entries.pack(Entry(now, self.epoch, ext, body)) for body, ext in bodies]
        put = self._claim(values, also, deadline_after(timeout), hashes, bounded)
        self._finish(put)
        if put.error is not None:
            # Raise a copy, because other threads share this error and each sets `accepted` on it.
            raise copy(put.error) from put.error.__cause__
        return put

    def _claim(
        self,
        values: Sequence[bytes],
        also: Sequence[Op],
        deadline: float,
        hashes: Sequence[bytes | None],
        bounded: bool,
    ) -> Put:
        given, full = values, False
        caller, woken_at = object(), 0.0
        with self._state_lock, ExitStack() as cleanup:
            while True:
                capacity = self.capacity or math.inf
                if hashes:
                    fresh = self._dedup.fresh(hashes)
                    values = [given[at] for at in fresh]
                if len(given) > layout.BATCH_MAX or len(values) > capacity:
                    limit = "capacity" if len(values) > capacity else "the limit for a batch"
                    raise TooLarge(
                        f"{self.path}: a batch of {count(len(given), 'item')} can never fit: "
                        f"{limit} is {capacity if len(values) > capacity else layout.BATCH_MAX}; "
                        "split it"
                    )
                self._check(writes=True)
                if not bounded:
                    break
                if self._sealed:
                    raise Sealed(f"{self.path}: the queue is sealed; nothing was put")
                if self._is_shutdown:
                    raise Sealed(f"{self.path}: this handle was shut down; open the queue again")
                left = time_left(deadline)
                expired = left == 0
                fits = not values or self._counted() + len(values) <= capacity
                if fits and (not full or expired or not self._must_yield(len(values), woken_at)):
                    break
                if not full:
                    full = True
                    self._counters["full"] += 1
                    self._blocked_puts[caller] = len(values)
                    cleanup.callback(self._blocked_puts.pop, caller, None)
                if expired:
                    raise Full(
                        f"{self.path}: the queue is full at capacity={self.capacity}; consume "
                        "items, or increase capacity"
                    )
                self._wants_space = True
                woken = self._space.wait(min(left, POLL_S))
                if woken:
                    woken_at = monotonic()
                elif left == math.inf:
                    # Release the lock, because _put_blocked() needs it to read the queue
                    # statistics.
                    self._state_lock.release()
                    try:
                        self._put_blocked()
                    finally:
                        self._state_lock.acquire()
            put = Put(self._next, len(values))
            keys = (key_of(self._prefix, put.first + at) for at in range(put.count))
            put.due_times = [entries.due_of(value) for value in values]
            put.ops = [*zip(keys, values, strict=True), *also]
            if hashes:
                self._note_keys(put, hashes, fresh)
            self._next += put.count
            if self._prefix == entries.DEAD_LETTERS:
                put.ops.append((entries.NEXT_DEAD, self._next.to_bytes(8)))
            self._depth += put.count
            if not put.done:
                self._waiting.append(put)
        return put

    def _must_yield(self, count: int, woken_at: float) -> bool:
        """Return whether a waiting put must leave the free space to an older, larger one.

        The result is false if the larger put might never fit: there is no consumer, all queued
        items are delayed or in flight, or no space has been freed recently. `count` is the number
        of items in the waiting put, and `woken_at` is the monotonic time at which space was last
        freed. The caller holds the state lock.
        """
        role = self._own_consumer()
        return (
            count < next(iter(self._blocked_puts.values()))
            and role is not None
            and not 0 < self._depth <= len(role._in_flight) + len(self._delays)
            and monotonic() - woken_at < _NO_PROGRESS_S
        )

    def _note_keys(self, put: Put, hashes: Sequence[bytes | None], fresh: Sequence[int]) -> None:
        """Add a put's new deduplication keys to the deduplication window and to `put.ops`.

        Also set `put.seqs`, in which a duplicate gets the sequence number of its original. `fresh`
        has the indexes of the items that are not duplicates. The caller holds the lock.
        """
        keys = self._dedup
        seqs = {at: put.first + number for number, at in enumerate(fresh)}
        own = {hashes[at]: seq for at, seq in seqs.items()}
        for at, digest in enumerate(hashes):  # Look up duplicates before new keys evict old ones.
            if at not in seqs and digest is not None:
                seqs[at], other = (own[digest], None) if digest in own else keys.find(digest)
                if other is not None:
                    put.before[at] = other
        for digest, seq in own.items():
            if digest is not None:
                put.ops += keys.remember(digest, seq, put)
                put.digests.append(digest)
        put.seqs = [seqs[at] for at in range(len(hashes))]
        self._counters["duplicate_items"] += len(hashes) - len(fresh)

    @defer_signals()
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
        ops = [op for put in puts for op in put.ops]
        error = self._commit(ops, appended=sum(put.count for put in puts))
        with self._state_lock:
            for put in puts:
                put.error = error
                put.done = True
                self._written = put.first + put.count
                self._dedup.written(put.digests, not isinstance(error, NOT_WRITTEN))
                if isinstance(error, NOT_WRITTEN):
                    self._depth -= put.count
                    self._space.notify_all()
                else:
                    self._counters["enqueued_items"] += put.count
                    for seq, due in zip(put.span, put.due_times, strict=True):
                        if due:
                            self._delays.add_stored(seq, due)
            self._items.notify_all()

    def _commit(
        self, ops: Sequence[Op], durable: bool | None = None, appended: int = 0
    ) -> BaseException | None:
        """Commit `ops`, and return the error or None. The caller defers signal handlers.

        If `durable` is None, the durability policy decides. `appended` is the number of items that
        `ops` put or move. If an error leaves it unknown whether the commit was written, the queue
        is also poisoned.
        """
        if durable is None:
            durable = self.durability != "none"
        began = monotonic()
        try:
            self._guard.commit(ops, durable, appended)
        except NOT_WRITTEN as error:
            return error
        except BaseException as error:
            text = f"{self.path}: a commit failed: {error}"
            code = errno_of(error)
            self._poison[:] = [Poisoned(code, f"{text}; close and reopen the queue and its store")]
            failure = FlushFailed(code, f"{text}; its outcome is unknown")
            failure.__cause__ = error
            return failure if isinstance(error, Exception) else error
        if durable:
            # If another commit has failed, report this one as failed too. Linux reports a write
            # error only once, so this commit may appear to succeed although it depends on data that
            # the other commit did not write.
            if self._poison:
                return FlushFailed(*self._poison[0].args)
            with self._state_lock:
                self._counters.flushed(monotonic() - began)
        return None

    def _commit_or_raise(self, ops: Sequence[Op], durable: bool | None = None) -> None:
        if failure := self._commit(ops, durable):
            raise failure
