"""A durable queue on top of a `Store`, shared by the threads of one process.

Items are keyed by sequence number, so the first and last keys give the head and tail. Reservations
exist only in memory, so items in flight become ready again after a crash.

I1  The state lock is not held during a call to the store, except in a child just after a fork.
I2  An item moves to or from the dead-letter queue in a single commit.
"""

import contextlib
import errno
import os
import struct
import threading
from collections.abc import Callable, Iterable, Iterator
from copy import copy
from types import SimpleNamespace
from typing import Any, Literal, Self
from weakref import WeakValueDictionary, finalize, proxy, ref

from mpqueue._checks.interrupts import Condition, defer_signals
from mpqueue._core.stdlib_compat import check_timeout
from mpqueue._core.tasks import Tasks
from mpqueue._model import foreign_options
from mpqueue._model.options import delays_of, to_native
from mpqueue._model.stats import Stats
from mpqueue._native import process_key
from mpqueue._util.deadlines import deadline_after, time_left
from mpqueue._util.log import warn
from mpqueue.codecs import Aes, Codec, registry
from mpqueue.codecs.keys import KeyState
from mpqueue.exceptions import Closed, ConsumerBusy, OptionsMismatch, QueueInUse
from mpqueue.stores import attempts
from mpqueue.stores import entry as entries
from mpqueue.stores.base import Store, corrupt_store
from mpqueue.stores.consumer import StoreConsumer
from mpqueue.stores.dead import StoreDeadLetters
from mpqueue.stores.dedup import DedupWindow
from mpqueue.stores.delays import Delays
from mpqueue.stores.entry import CIPHERS, ITEMS, KEYS, META
from mpqueue.stores.in_flight import BUSY_POLL_S, POLL_S
from mpqueue.stores.item import StoreItem
from mpqueue.stores.producer import NOT_WRITTEN, ProducerMixin
from mpqueue.stores.put import Put
from mpqueue.stores.quarantine import quarantine
from mpqueue.stores.reentry import ReentryGuard
from mpqueue.stores.role import Role
from mpqueue.stores.session import witness_of
from mpqueue.stores.stats import Counters, stats_of

Durability = Literal["sync", "group", "none"]

_CIPHER = struct.Struct("<I16s")  # The ID and fingerprint of an encryption key.
# The StoreQueue that last opened each store, by id(store).
_OPEN: WeakValueDictionary[int, StoreQueue[Any]] = WeakValueDictionary()


class StoreQueue[T = bytes](ProducerMixin[T]):
    """A queue with most of the API of `mpqueue.Queue`, kept in a `Store` and used by one process.

    The options have the same meaning as for `mpqueue.Queue`, but only the codec's name is stored,
    so pass the others each time. ``len(q)`` is the number of unacked items.

    Args:
        store: An empty store, or one that holds a queue that is not open.
        codec: A codec or its name. An encrypted queue always requires its codec and keys.
        durability: With "sync", each put has its own durable commit. With "group", concurrent puts
            share one. With "none", a put does not wait for the disk unless the store always does.
        auto_ack: Make get() ack each item before returning it, so that delivery is at most once.
        capacity: The maximum number of unacked items, or None for no limit.
        max_item: The maximum size of a body in bytes.
        lease_timeout: Seconds after which an item in flight is redelivered, or None for never.
        max_attempts: The number of attempts after which a failing item is dead-lettered, or None
            for no limit.
        backoff: The retry delays in seconds, for the first failure, the second and so on. The last
            delay applies to all further failures.
        backoff_jitter: The maximum fraction, 0 to 1, by which a retry delay is randomly shortened.
        dead_retain: The age in seconds after which `checkpoint` or `DeadLetters.sweep()` deletes a
            dead letter, or None for never.
        key_window: The number of recent deduplication keys to remember. With None, puts with a key
            are rejected.

    Raises:
        Corrupt: Corrupt items were found and removed. Open the queue again to use the others.
        FormatError: The store is corrupt, or contains other data or a queue in a newer format.
        KeyMismatch: An encryption key is wrong or missing.
        OptionsMismatch: The queue was created with a different codec.
        QueueInUse: Another StoreQueue is using the store.
        ValueError: An option is out of range, or the codec is unknown.

    Example::

        with StoreQueue(SqliteStore("jobs.db"), codec="json") as q:
            q.put({"id": 1})
    """

    @foreign_options.explained("StoreQueue(store, capacity=100)")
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
        to_native({"backoff": (delays := delays_of(backoff)), "backoff_jitter": backoff_jitter})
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
        if other is not None and not (other._closed or other._poison):
            raise QueueInUse(
                errno.EAGAIN,
                f"{self.path}: another queue has this store open; use that queue or close it",
            )
        self.uuid, self.epoch, self._sealed = entries.begin_epoch(store)
        # Only warn if the database's index of store keys is corrupt. Raising would make the intact
        # items inaccessible too.
        if hasattr(store, "_index_is_intact") and not store._index_is_intact():
            warn(
                "%s: the database's index is corrupt, so some items may never be delivered; keep "
                "a copy of the store, and move the remaining items to a new one",
                self.path,
            )
        self._poison = []  # Holds an error once a commit fails. The dead-letter queue shares it.
        self._start(ITEMS, auto_ack)
        self._dedup = DedupWindow(store, key_window)
        self._set_codec(codec)
        dead = copy(self)  # The dead-letter queue uses the same store.
        dead._dedup = DedupWindow(store, None)
        dead.capacity = dead.lease_timeout = dead.max_attempts = None
        dead._encode = dead._decode = None
        dead._sealed = False
        dead._start(entries.DEAD_LETTERS)
        if corrupt := self._corrupt | dead._corrupt:
            raise quarantine(store, corrupt)
        witness = witness_of(store)
        if witness and (lost := witness.check(store, self._depth, dead._depth)) is not None:
            self._counters.update(lost_items=lost, loss_events=1)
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
        try:
            stored = (self.store.get(entries.CODEC) or b"").decode()
        except UnicodeDecodeError as error:
            raise corrupt_store(self.store, "the codec's name is not valid UTF-8") from error
        if found is None and stored not in ("", "bytes"):
            # Some codecs, such as "unsafe-pickle", must be requested explicitly. For those, `found`
            # stays None, and the check below reports the mismatch.
            with contextlib.suppress(OptionsMismatch):
                found = registry.recorded(stored, self.path)
        name = "bytes" if found is None else found.name
        self._codec_name: str = name
        if stored and name != stored:
            raise OptionsMismatch(
                f"{self.path}: the queue has codec = {stored!r}, not {name!r}; pass that codec"
            )
        if found is not None:
            bound = registry.bind(found, self)  # type: ignore[arg-type]
            self._encode = bound.encode
            self._decode = registry.Decoder(bound.decode, bound.name, self.path)
        # Record the codec. Do not assume "bytes" for a store that has items but no recorded codec,
        # because an older version may have written those items with any codec.
        if not stored and (found is not None or self.store.seek(ITEMS) is None):
            registry.warn_if_key_is_unused(name, self.path)
            self.store.commit([(entries.CODEC, name.encode())], False)

    @property
    def _files_uuid(self) -> str:
        return self.uuid

    def _unresolved(self) -> Iterator[StoreItem[T]]:
        """Yield the ready, delayed and in-flight items without delivering them."""
        consumer: Any = SimpleNamespace(queue=self)
        seq = 0
        # Also read the items that are appended during the scan. A concurrent requeue moves an item
        # to the end of the queue, so stopping at the original end could miss that item. The number
        # of steps is limited, because new items could keep arriving forever.
        for _ in range(2 * len(self) + 1):
            found = self.store.seek(entries.key_of(self._prefix, seq + 1))
            if found is None or not found[0].startswith(self._prefix):
                return
            seq = entries.seq_of(found[0])
            yield StoreItem(consumer, seq, entries.unpack(found[1]), 0, None)
        raise QueueInUse(
            errno.EAGAIN,
            f"{self.path}: items arrive too fast to be listed; try again when there are fewer puts",
        )

    def _keys(self) -> KeyState:
        """Return what the store records about encryption, in the form of `codecs.keys.KeyState`.

        The fields are the queue's UUID, an empty codec name, the ID and fingerprint of each key,
        and the encrypted secret that protects deduplication keys.
        """
        value = self.store.get(CIPHERS) or b""
        if len(value) % _CIPHER.size:
            raise corrupt_store(self.store, "the list of encryption keys is incomplete")
        mask = self.store.get(entries.DEDUP_MASK) or bytes(32)
        return self.uuid, "", tuple(_CIPHER.iter_unpack(value)), mask

    def _add_key(self, newest: object, id: int, check: bytes, mask: bytes) -> bool:
        value = (self.store.get(CIPHERS) or b"") + _CIPHER.pack(id, check)
        self.store.commit([(CIPHERS, value), (entries.DEDUP_MASK, mask)], True)
        return True

    def _start(self, prefix: bytes, auto_ack: bool = False) -> None:
        """Initialize the in-memory state for the items or dead letters under the key `prefix`."""
        self._prefix = prefix
        self._process = process_key()
        self._closed = self._is_shutdown = self._wants_space = False
        self._blocked_puts = {}
        # This is an RLock so that `_guard` can check whether the current thread holds it.
        self._state_lock = threading.RLock()
        self._space = Condition(self._state_lock)
        self._items = Condition(self._state_lock)
        self._counters = Counters()
        self._init_tasks(auto_ack)
        self._load()

    def _load(self) -> None:
        """Load the sequence numbers, depth, attempt counts and due times from the store."""
        prefix = self._prefix
        self._committing = threading.RLock()
        self._waiting: list[Put] = []
        self._role_ref: Callable[[], Role[T] | None] = lambda: None
        self._counts, self._unattributed = attempts.load(self)
        # How often each item was released with a delay. This number is not stored. However, a
        # stored attempt count of 0 shows that there was such a release, so start those items at 1.
        self._postponements = {seq: 1 for seq, count in self._counts.items() if count == 0}
        turn = self.store.get(entries.RETRY_TURN) if prefix == ITEMS else None
        # A saved sequence number, or 0. Unread items below it are delivered before the repeatedly
        # failed items that an earlier consumer left.
        self._retry_turn = int.from_bytes(turn or b"")
        # Whether `_retry_turn` has changed since it was last committed to the store.
        self._turn_unstored = False
        self._next = entries.last_seq(self.store, prefix) + 1
        if prefix == ITEMS:  # Do not reuse a sequence number that a deduplication key refers to.
            self._next = max(self._next, entries.last_seq(self.store, KEYS) + 1)
        elif (stored := self._stored_next_dead()) >= self._next:
            self._next = stored
        else:
            # An older mpqueue added dead letters without storing the next dead letter's sequence
            # number, so store it now.
            with contextlib.suppress(*NOT_WRITTEN):
                self.store.commit([(entries.NEXT_DEAD, self._next.to_bytes(8))], False)
        self._written = self._next  # Every put with a lower seq has committed or failed.
        self._oldest = next((seq for seq, _ in entries.scan(self.store, prefix)), self._next)
        self._depth = 0
        self._delays = Delays()
        self._corrupt: dict[bytes, bytes] = {}
        for seq, value in entries.scan(self.store, prefix):
            self._depth += 1
            if not entries.is_intact(value):
                self._corrupt[entries.key_of(prefix, seq)] = value
            elif due := entries.due_of(value):
                self._delays.add_stored(seq, due)

    def _stored_next_dead(self) -> int:
        value = self.store.get(entries.NEXT_DEAD)
        return 1 if value is None else int.from_bytes(entries.checked_size(self.store, value, 8))

    # ---- consuming

    @defer_signals(lambda consumer, _: consumer.close())
    def consumer(self, wait: float | None = None) -> StoreConsumer[T]:
        """Open the queue's consumer. Only one can be open at a time.

        Args:
            wait: Seconds to wait for another consumer to close. None does not wait.

        Returns:
            The open consumer.

        Raises:
            ConsumerBusy: Another consumer is still open.
            Closed: The queue is closed.
        """
        check_timeout(wait)
        deadline = deadline_after(wait or 0)
        with self._state_lock:
            self._check()
            while (left := self._role_wait(deadline)) is not None:
                if left <= 0:
                    raise ConsumerBusy(
                        errno.EAGAIN,
                        f"{self.path}: another consumer is open; close it first, or pass a longer "
                        "wait=",
                    )
                self._items.wait(min(left, POLL_S))
                self._check()
            consumer = StoreConsumer(self)
            self._role_ref = ref(consumer._role)
            return consumer

    def _role_wait(self, deadline: float) -> float | None:
        """Return the seconds to wait for the previous consumer, or None if it has finished.

        The result is 0 if that consumer is still open at `deadline`.
        """
        if (previous := self._role_ref()) is None:
            return None
        previous._close_if_dropped()
        if not previous.closed:
            return time_left(deadline)
        # A closed consumer may still be deleting or rewriting items in another thread.
        if previous._closing or any(each.committing for each in previous._in_flight.values()):
            self._guard.check()
            return BUSY_POLL_S
        return None

    def _own_consumer(self) -> Role[T] | None:
        """Return the `Role` object that implements the open consumer, or None.

        The queue refers to it weakly, so dropping the consumer allows another one to be opened.
        """
        role = self._role_ref()
        return None if role is None or role.closed else role

    def _new_tasks(self) -> Tasks:
        # The queue keeps this consumer for get(). To avoid a reference cycle, give the consumer
        # only a weak proxy of the queue.
        consumer = self.consumer()
        consumer._role.queue = proxy(self)
        finalize(self, setattr, consumer._role, "closed", True).atexit = False
        return Tasks(consumer, self)

    def _producer_blocked(self) -> bool:
        return self._wants_space

    def purge(self) -> int:
        """Durably discard all ready and delayed items.

        This uses the open consumer, or opens one temporarily. The deduplication keys of the
        discarded items are released. Dead letters and items in flight are kept.

        Returns:
            The number of items discarded.

        Raises:
            NoSpace: The store is full.
            FlushFailed: The commit failed, and its outcome is unknown.
            Poisoned: An earlier commit failed. Close and reopen the queue and its store.
            Closed: The queue is closed.
        """
        own = self._own_consumer()
        with self.consumer() if own is None else contextlib.nullcontext(own) as consumer:
            discarded = consumer._discard_until(consumer._end_seq())
            consumer.checkpoint()
        return discarded

    @defer_signals()
    def qsize(self) -> int:
        """Return the number of ready items, which excludes delayed items and items in flight."""
        self._expire_leases()
        with self._state_lock:
            role = self._own_consumer()
            in_flight = len(role._in_flight) if role else 0
            ready = max(0, self._depth - in_flight - self._count_delayed())
        return self._note_poll(ready)

    def _expire_leases(self) -> None:
        """End the deliveries whose lease has expired, unless this thread already holds the lock."""
        reentrant = self._state_lock._is_owned()  # type: ignore[attr-defined]
        with self._state_lock:
            role = self._own_consumer()
            if role and role._process == process_key() and not reentrant:
                role._check()

    def _count_delayed(self) -> int:
        """Make the due items ready, and return how many items are still delayed.

        The caller holds the state lock.
        """
        if (due := self._delays.pop_due()) and (role := self._own_consumer()):
            role._make_ready(due)
        return len(self._delays)

    @defer_signals()
    def stats(self) -> Stats:
        """Take a snapshot of the queue's statistics.

        Returns:
            The statistics. Counters start at zero when the queue is opened, and byte counts and
            fields that apply only to `mpqueue.Queue` are always zero.

        Raises:
            Closed: The store is closed.
        """
        self._expire_leases()
        return stats_of(self, next(entries.scan(self.store, self._prefix), None))

    @defer_signals()
    def _quick_stats(self) -> Stats:
        self._expire_leases()
        return stats_of(self, None)

    @defer_signals()
    def full(self) -> bool:
        """Return whether `capacity`, `map_size` or the disk leaves no space for a small item.

        The result is only advisory. For a custom store, only `capacity` is considered.

        Raises:
            Closed: The store is closed.
        """
        return self._exhausted() or bool(getattr(self.store, "_is_full", bool)())

    def _exhausted(self) -> bool:
        return self.capacity is not None and self._counted() >= self.capacity

    def __len__(self) -> int:
        return self._depth

    def __bool__(self) -> bool:
        return True

    @property
    def dead(self) -> StoreDeadLetters[T]:
        """The dead-letter queue, which is kept in the same store. See `mpqueue.Queue.dead`."""
        if self._prefix != ITEMS:
            raise ValueError(
                f"{self.path}: a store's dead-letter queue has no dead-letter queue of its own; "
                "ack or release its items instead"
            )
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
            raise Closed(f"{self.path}: this queue was closed; open it again")
        if self._process != process_key():
            self._take_over()
        if writes and self._poison:
            raise copy(self._poison[0])

    def _take_over(self) -> None:
        """Reload the queue in a forked child, such as a daemon, so that the child can use it.

        Raise Closed if the parent has not released the store, or if the store cannot be reopened.
        """
        if not hasattr(self.store, "_database"):
            raise Closed(
                f"{self.path}: this queue belongs to the parent process; open a new store and "
                "queue in this process"
            )
        with self._role_locks.setdefault(process_key(), threading.RLock()):
            if self._process != process_key():
                # The parent may have used the queue since the fork.
                _, self.epoch, sealed = entries.begin_epoch(self.store)
                if self._prefix == ITEMS:
                    self._sealed = sealed
                    self._dedup = DedupWindow(self.store, self._dedup.window)
                self._load()
                self._process = process_key()

    def _check_exists(self) -> None:
        self._check()

    @defer_signals()
    def flush(self) -> None:
        """Make all earlier puts and acks durable.

        Raises:
            FlushFailed: The commit failed.
            Poisoned: An earlier commit failed.
            NoSpace: The store is full.
            Closed: The queue is closed.
        """
        self._guard.check(self._state_lock, self._committing)
        with self._state_lock:
            self._check(writes=True)
        with self._committing:
            if self._waiting:
                self._write_waiting()
            self._commit_or_raise([(entries.FLUSHED, os.urandom(8))], durable=True)

    def checkpoint(self) -> None:
        """Make all earlier puts and acks durable, then delete expired dead letters.

        A dead letter expires after `dead_retain` seconds, unless it is parked. A failed deletion is
        only logged.

        Raises:
            NoSpace: The store is full.
            FlushFailed: The commit failed, and its outcome is unknown.
            Poisoned: An earlier commit failed. Close and reopen the queue and its store.
            Closed: The queue is closed.
        """
        self.flush()
        if self._prefix == ITEMS:
            self.dead._sweep_quietly()

    def seal(self) -> None:
        """Reject further puts. The consumer gets `Sealed` once the queue is drained.

        The change is durable on return.

        Raises:
            NoSpace: The store is full.
            FlushFailed: The commit failed, and its outcome is unknown.
            Poisoned: An earlier commit failed. Close and reopen the queue and its store.
            Closed: The queue is closed.
        """
        self._set_sealed(True)

    def unseal(self) -> None:
        """Accept puts again after `seal`. The change is durable on return.

        Raises:
            NoSpace: The store is full.
            FlushFailed: The commit failed, and its outcome is unknown.
            Poisoned: An earlier commit failed. Close and reopen the queue and its store.
            Closed: The queue is closed.
        """
        self._set_sealed(False)

    @defer_signals()
    def _set_sealed(self, sealed: bool) -> None:
        if self._prefix != ITEMS:
            raise ValueError(
                f"{self.path}: a store's dead-letter queue cannot be sealed or unsealed; call this "
                "method on the main queue"
            )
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
            except NOT_WRITTEN:
                self._sealed = before
                raise

    @defer_signals()
    def shutdown(self, immediate: bool = False) -> None:
        """Make put() raise `Sealed` from now on, and get() raise it once the queue is drained.

        No item is discarded. Reopening the queue ends the shutdown. A signal handler may call this.

        Args:
            immediate: Make gets raise `Sealed` even if items remain.

        Raises:
            Closed: The queue is closed.
        """
        self._check()
        self._is_shutdown = True
        if immediate:
            self._immediate_shutdown = True
        with self._state_lock:
            self._items.notify_all()
            self._space.notify_all()

    @defer_signals()
    def close(self) -> None:
        """Flush and close the queue, but not its store. This method is idempotent.

        A poisoned queue is not flushed. Blocked calls raise `Closed`. Items in flight are
        redelivered after the queue is reopened. The dead-letter queue stays open until its main
        queue is closed.

        Raises:
            FlushFailed: The final commit failed. The queue is closed anyway.
            NoSpace: The store had no space for the final commit. The queue is closed anyway.
        """
        if self._prefix != ITEMS:
            if role := self._own_consumer():
                role.close()
            self._tasks.clear()
            return
        self._guard.check(self._state_lock, self._committing)
        with self._state_lock:
            if self._closed:
                return
            can_flush = not self._poison and self._process == process_key()
            roles = self._own_consumer(), self._dead_queue._own_consumer()
        self._retry_dead_letters()
        for role in filter(None, roles):
            role.close()
        self._tasks.clear()
        try:
            if can_flush:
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
