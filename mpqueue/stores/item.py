"""The items that a StoreConsumer delivers."""

import contextlib
import sys
import warnings
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Self

from mpqueue import stores
from mpqueue._checks import blame, uncommitted, unwinding
from mpqueue._checks.block_entry import check_block
from mpqueue._checks.call_stack import task_cancellations
from mpqueue._core import retries
from mpqueue._model import extension, layout
from mpqueue._native import interrupts, signals_handled
from mpqueue.exceptions import Closed, ConsumerGone, StaleItem, UnsettledItem
from mpqueue.stores.entry import Entry


@dataclass(slots=True, eq=False)
class Delivery:
    """The state of one delivery of an item."""

    size: int = 0
    attempts: int = 0  # The number of attempts, including this one.
    due: float = 0.0  # The monotonic time at which the lease expires, or 0 without a lease.
    acked: bool = False
    # Whether an ack must raise an error, because the item's `Inbox.once()` transaction is open.
    ack_refused: bool = False
    expired: bool = False  # The lease has expired, and the item has not been put back in flight.
    # Whether the reserve has completed and handed the item to the application. rewind() skips the
    # item if this is false.
    received: bool = False
    started: bool = False  # The application has read the item or entered its `with` block.
    signals: int = field(default_factory=signals_handled)
    # If the item has a deduplication key, this identifies the application's latest access to the
    # item (see `retries.record_read()`). A put with the same key uses it to tell whether the
    # calling thread or task is processing this item.
    read_id: object = None
    # An ack, nack or move of the item is being written to the store, so lease expiry and rewind()
    # must skip it.
    committing: bool = False


class StoreItem[T = bytes]:
    """One delivery of an item from a `StoreQueue`. It behaves like `mpqueue.Item`.

    ``with item:`` acks the item when the block succeeds and nacks it when the block raises. During
    an orderly shutdown, such as Ctrl-C, an interrupted block releases the item instead. The item is
    never acked if the block has tried to nack, release, requeue or dead-letter it, even if that
    call failed.
    """

    def __init__(
        self,
        role: stores.role.Role[T],
        seq: int,
        entry: Entry,
        attempts: int,
        delivery: Delivery | None,
    ) -> None:
        self._role = role
        self._entry = entry
        self._delivery = delivery
        self._settled = delivery is None  # A peeked item needs no ack or nack.
        self._on_drop: Callable[[int], bool] | None = None
        self._exception = 0  # The id() of sys.exception() when the `with` block began.
        # The asyncio task's count of cancellations when the `with` block began.
        self._cancellations = 0
        # How many puts this process had started when work on this item began. Any later put may be
        # part of that work, so the `with` block does not ack while such a put is unfinished.
        self._puts_started = uncommitted.puts_started()
        self._interrupts = 0  # The process's count of Ctrl-C presses when the `with` block began.
        self._single = False  # The item was reserved by itself, not by reserve_many().
        self._signals = signals_handled()
        self._exceptions = 0 if delivery is None else self._count_exceptions()
        # The application has tried to nack, release, requeue or dead-letter the item, so its `with`
        # block must not ack it.
        self._rejected = False
        # The number of open `with item:` blocks. Only the outermost one acks the item.
        self._blocks = 0
        self._entries = 0  # The number of times that `with item:` has been entered.
        self._refusals = 0  # How often `with item:` has raised StaleItem on entry.
        self._value: tuple[T] | None = None
        self._headers: dict[str, str] | None = None
        self.seq = seq
        """The sequence number of the item."""
        self.attempts = attempts
        """The number of attempts, including this delivery. A peek does not count as one."""

    @property
    def _codec_name(self) -> str:
        return self._role.queue._codec_name

    @property
    def body(self) -> bytes:
        """The stored bytes."""
        return self._start().body

    @property
    def value(self) -> T:
        """The body decoded by the queue's codec.

        Raises:
            CodecError: The body cannot be decoded.
        """
        if self._value is None:
            decode: Any = self._role.queue._decode
            value: Any = self.body if decode is None else decode(self)
            self._value = (value,)
        return self._value[0]

    @property
    def id(self) -> str:
        """The ID assigned by the original put, in the form ``uuid:epoch:seq``."""
        origin = self._metadata().get(layout.EXT_ORIGIN)
        if origin is None:
            return f"{self._role.queue.uuid}:{self._entry.epoch}:{self.seq}"
        return extension.unpack_origin(origin)

    @property
    def enqueued_at(self) -> float:
        """The Unix time in seconds of the original put, or of the move to the dead-letter queue."""
        return self._entry.enqueued_at / 1e9

    @property
    def headers(self) -> dict[str, str]:
        """The item's headers. Changes apply to this object, not to the stored item."""
        if self._headers is None:
            self._start()
            self._headers = self._stored_headers
        return self._headers

    @property
    def _stored_body(self) -> bytes:
        return self._entry.body

    @property
    def _stored_headers(self) -> dict[str, str]:
        return extension.unpack_headers(self._metadata().get(layout.EXT_HEADERS, b""))

    @property
    def key(self) -> bytes | None:
        """The deduplication key that was passed to the put, or None."""
        key = extension.unpack(self._start().extension).get(layout.EXT_KEY)
        cipher = self._role.queue._cipher
        if key is not None and cipher is not None:
            key = cipher.decrypt_key(key)
        # A put that reuses this item's key would be dropped as a duplicate. Remember the returned
        # object, so that `put(..., key=item.key)` can recognize it by identity and raise an error
        # instead (see _core/retries.py). Skip one-byte keys: Python shares one object for each
        # one-byte value, so an unrelated put could pass the same object.
        if key is not None and len(key) > 1 and self._delivery is not None:
            if retries.this_thread.key != (last := (key, self._role.queue.uuid)):
                retries.this_thread.key = last
            retries.this_thread.attempts = self.attempts
            return retries.this_thread.key[0]
        return key

    @property
    def settled(self) -> bool:
        """Whether this delivery has ended, for example by an ack, a nack or a redelivery.

        It is always true for an item that `peek` returned. Closing the consumer does not change it.
        """
        if self._role.closed:
            return self._settled or not self._role._is_valid(self)
        return self._settled or not self._role._holds(self)

    @property
    def _extension(self) -> bytes:
        return self._entry.extension

    def _metadata(self) -> dict[int, bytes]:
        return extension.unpack(self._entry.extension)

    def _start(self, entering: bool = False) -> Entry:
        """Return the stored entry, and record that the application has read the item.

        If the consumer closes before the item is read, the delivery does not count as an attempt.
        After this call it does count, except in an orderly shutdown such as Ctrl-C. `entering` is
        true if the call comes from the start of a `with item:` block.
        """
        if (delivery := self._delivery) is not None:
            if not delivery.started:
                self._puts_started = uncommitted.puts_started()
            delivery.started = True
            if self._entry.extension and not self._settled and (entering or not self._blocks):
                key = self._metadata().get(layout.EXT_KEY, b"")
                if key:
                    delivery.read_id = retries.record_read(self._role.queue.uuid, self.seq)
        return self._entry

    def ack(self, *, durable: bool = False) -> None:
        """Remove the item from the queue. Acking it again has no effect.

        Args:
            durable: Return only after the ack is on disk. The "sync" policy always does this.

        Raises:
            StaleItem: The item was already nacked, released or moved. If the delivery ended because
                its lease expired, the call logs a warning instead of raising, and acks nothing.
            Closed: The consumer or the queue is closed.
            FlushFailed: The commit failed, and its outcome is unknown.
            NoSpace: The store has no space for the commit.
        """
        self._role.ack(self, durable)

    def nack(self, delay: float | None = None, *, reason: str | None = None) -> None:
        """Return the item to the queue after a failed attempt.

        Args:
            delay: Seconds before the redelivery. None uses the queue's `backoff` option. A delay is
                stored as durably as a put.
            reason: A description of the failure. With `max_attempts`, the first and latest reasons
                that this consumer saw are stored if the item becomes a dead letter.

        Raises:
            StaleItem: The delivery has already ended. If an expired lease ended it, the call logs a
                warning instead of raising.
            Closed: The consumer or the queue is closed.
            NoSpace: The store has no space to record `delay`. The item stays in flight.
            FlushFailed: The commit failed, and its outcome is unknown.
        """
        self._role.nack(self, delay, reason=reason)

    def dead_letter(self, reason: str = "rejected") -> None:
        """Move the item to the dead-letter queue, atomically and as durably as a put.

        Args:
            reason: A description of the failure, stored with the dead letter.

        Raises:
            StaleItem: The delivery has already ended. If an expired lease ended it, the call logs a
                warning instead of raising.
            NoSpace: The store is full. The item stays in flight.
            Closed: The consumer or the queue is closed.
            FlushFailed: The commit failed, and its outcome is unknown.
        """
        self._role._dead_letter(self, reason)

    def extend_lease(self, seconds: float) -> None:
        """Make the lease expire `seconds` from now. Without `lease_timeout`, only 0 has an effect.

        Args:
            seconds: The new remaining time. 0 ends this delivery immediately.

        Raises:
            StaleItem: The reservation has ended.
            Closed: The consumer or the queue is closed.
        """
        self._role._extend(self, seconds)

    def release(self, delay: float = 0) -> None:
        """Return the item to the queue without counting a delivery attempt.

        This undoes the reservation. The item keeps its position, so it is delivered again before
        newer items. To let other items go first, pass a delay. After a failure, use `nack()`.

        After 1,000 releases of one item, each call sleeps for a millisecond to avoid a busy loop.
        Other items are then delivered first, unless the last `backoff` delay is 0.

        Args:
            delay: Seconds before the item can be delivered again. With a nonzero delay below one
                millisecond, the call also sleeps for a millisecond.

        Raises:
            StaleItem: The delivery has already ended. If an expired lease ended it, the call logs a
                warning instead of raising.
            Closed: The consumer or the queue is closed.
            NoSpace: The store has no space to record `delay`. The item stays in flight.
            FlushFailed: The commit failed, and its outcome is unknown.
        """
        self._role._release(self, delay)

    @property
    def _lost(self) -> bool:
        """Whether the lease has expired and this delivery can no longer settle the item."""
        return self._delivery is not None and self._delivery.expired and self.settled

    @property
    def _acked(self) -> bool:
        return self._delivery is not None and self._delivery.acked

    @property
    def _ack_refused(self) -> bool:
        return self._delivery is not None and self._delivery.ack_refused

    @_ack_refused.setter
    def _ack_refused(self, refused: bool) -> None:
        if self._delivery is not None:
            self._delivery.ack_refused = refused

    def _note_waiting(self) -> None:
        """Do nothing, so a crash counts as an attempt even if processing has not started.

        Storing the attempt later would make the first read of the item write to the store. That
        write could wait forever for a transaction of the application in the same database.
        """

    def _unreserve(self) -> None:
        """Release the item without counting an attempt, unless it is no longer in flight."""
        with contextlib.suppress(StaleItem, Closed):
            self.release()
        self._settled = True

    def __enter__(self) -> Self:
        if not self._role._holds(self):
            self._report_reentry()
            if not self._settled:
                self._role._report_closed()
            if self._refusals:
                blame.throttle_retry(self._role.queue.path, self.seq, self._acked, self._refusals)
            self._refusals += 1
            with self._role._lock:
                self._role._check(ConsumerGone)
            # This delivery has ended, so normally raise StaleItem. The exception is an item from
            # reserve_many() that was redelivered after its lease expired. Its block still runs,
            # because raising would abort the application's loop over the rest of the batch. See
            # item_enter() in native/python/item/item.c.
            if self._single or not self._lost:
                self._role._raise_stale(self)
            self._refusals = 0
        self._start(entering=True)
        if not self._blocks:
            self._cancellations, self._interrupts = task_cancellations(), interrupts()
            self._exception = id(sys.exception())
            self._puts_started = uncommitted.begin_block()
        self._blocks += 1
        self._entries += 1
        if self._settled:  # Another thread has settled the item since the check above.
            self._report_reentry()
        try:
            check_block(1)
        except UnsettledItem as refusal:
            self.__exit__(UnsettledItem, refusal, None)
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: object, _: object) -> None:
        entries = self._entries
        # Do not go below 0: ExitStack.push() calls __exit__() without calling __enter__().
        self._blocks = max(0, self._blocks - 1)
        if kind is None and (error := unwinding.hidden_by_close(self._exception)) is not None:
            kind = type(error)
        self._role._raised_blocks += kind is not None
        if self._settled:
            return
        self._role._report_closed()
        if kind is None and not self._rejected:
            if self._blocks:
                return
            canceled = task_cancellations() > self._cancellations
            stopping = canceled and blame.is_shutdown_since(None, self._signals)
            if stopping or interrupts() > self._interrupts:
                # The block caught Ctrl-C or a cancellation, so its work may be unfinished. Return
                # the item without counting an attempt.
                self._unreserve()
                return
            if canceled:
                self._role._fail_shared(self, "CancelledError")
                return
            try:
                uncommitted.refuse_uncommitted(self._puts_started)
            except (Exception, SystemExit) as refusal:
                self._role._raised_blocks += 1
                self._fail_block(type(refusal), refusal)
                raise
            self.ack()
            if self._entries != entries:
                # Another thread entered `with item:` while this block was exiting.
                self._report_reentry()
        elif kind is None:
            # A nack, release, requeue or dead_letter call did not complete. The block must not ack
            # the item, so schedule its redelivery without writing to the store.
            committing = self._delivery is not None and self._delivery.committing
            if committing:
                # Another thread is still settling the item, so leave the item to that thread.
                return
            if self._role._holds(self):
                self._role._abandon(self)
            self._settled = True
        else:
            self._fail_block(kind, error)

    def _report_reentry(self) -> None:
        """Warn, once per consumer, if a `with` block was entered for an item that is acked."""
        if self._acked and not self._role._reported_reentry:
            self._role._reported_reentry = True
            blame.report_reentry(self._role.queue.path, self.seq)

    def _fail_block(self, kind: type[BaseException], error: object) -> None:
        """Nack or release the item after its `with` block has raised.

        __exit__() must call this method directly, because `blame.is_shared()` inspects a stack
        frame at a fixed depth.
        """
        queue, stopping = self._role.queue, blame.is_shutdown_since(error, self._signals)
        if stopping and not blame.is_repeated_exit(queue.uuid, self.seq, error):
            self._unreserve()
            blame.report_exit(queue.path, error)
        elif self._role._holds(self):
            reason = kind.__name__
            with contextlib.suppress(Exception):  # The exception's __str__() may raise.
                reason += f": {error}"
            if blame.is_shared(error, depth=2):
                self._role._fail_shared(self, reason)
            else:
                self.nack(reason=reason)

    def _count_exceptions(self) -> int:
        return self._role._raised_blocks + interrupts()

    def __del__(self) -> None:
        if getattr(self, "_settled", True):
            return
        role = self._role
        try:
            if role.closed or role.queue._closed or not role._is_valid(self):
                return
        except ReferenceError:  # The interpreter is exiting and has already freed the queue.
            return
        reported = self._on_drop is not None and self._on_drop(self.seq)
        role._abandon(self)
        # Do not warn about the items of a batch that are left over because an exception ended the
        # application's loop. A finalizer cannot see that exception. Assume that there was one if,
        # since this item's delivery, any `with item:` block has raised or Ctrl-C was pressed.
        if not reported and self._count_exceptions() == self._exceptions:
            warnings.warn(
                f"{role.queue.path}: an item was dropped without ack or nack and will be "
                "delivered again; use `with item:`, or call item.ack() or item.release()",
                RuntimeWarning,
                stacklevel=2,
            )

    def __repr__(self) -> str:
        size = len(self._entry.body)
        return f"<mpqueue.Item seq={self.seq} attempts={self.attempts} bytes={size}>"
