"""A consumer that the tasks of one event loop can share.

Waiting tasks are kept in FIFO order. While any task is waiting, the loop watches the consumer's
notification descriptor. The callback reserves items for the waiters in order until a reserve finds
nothing, after which the descriptor is no longer readable.
"""

import asyncio
import contextlib
import sys
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import Any, Self, overload

from mpqueue._checks.blame import is_shutdown_since
from mpqueue._core.consumer import Consumer, Item
from mpqueue._core.iteration import LoopState, refuse_loop
from mpqueue._core.queue import Queue
from mpqueue._native import is_shutdown, signals_handled
from mpqueue.aio.executor import CloseJob, ThreadPool, deadline_of, next_wait
from mpqueue.aio.throttle import RESERVES_PER_ITERATION, Throttle
from mpqueue.exceptions import Closed, ConsumerBusy, Corrupt, MpqueueError, Sealed

type Waiters = OrderedDict[asyncio.Future[Any], Callable[[], Any]]

_STALL_CHECK_S = 0.5


class AsyncConsumer[T = bytes]:
    """The consumer of an `AsyncQueue`, created by `AsyncQueue.consumer()`.

    ``async with`` opens and closes the consumer. Any number of tasks may reserve concurrently, and
    each item goes to the task that has waited longest.

    Items are ordinary `mpqueue.Item` objects. Some of their methods wait for the disk and therefore
    block the event loop. Examples are a durable ack, any ack under ``durability="sync"``, and a
    nack with a delay. To avoid blocking, await the methods of this class instead.

    ``async for item in consumer`` yields items until the queue is sealed and drained. It never
    acks, so use ``with item:`` or `ack`. If the loop body discards an item without settling it,
    the item stays queued and the next iteration raises `UnsettledItem`. Several tasks may iterate
    over one consumer.

    Example::

        async with q.consumer() as consumer:
            async for item in consumer:
                with item:
                    await handle(item.value)
    """

    def __init__(
        self, queue: Queue[T], threads: ThreadPool, wait: float | None, options: dict[str, Any]
    ) -> None:
        """Do not call this directly. Use `AsyncQueue.consumer()`."""
        self._queue = queue
        self._threads = threads
        self._standby = wait
        self._options = options
        self._consumer: Consumer[T] | None = None
        self._closing = False
        self._signals = signals_handled()
        self._shutdown = threading.Event()
        self._close_job: CloseJob | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._waiters: Waiters = OrderedDict()
        self._fd = -1
        self._watched = False
        self._stall_timer: asyncio.TimerHandle | None = None
        self._throttle = Throttle()
        self._unreported: deque[Corrupt] = deque()

    # ---- opening and closing

    async def __aenter__(self) -> Self:
        self._threads.check_process()
        if self._consumer is not None or self._closing:
            raise Closed(
                f"{self._queue.path}: a consumer can be entered only once; call consumer() to "
                "create another"
            )
        deadline = deadline_of(self._standby or 0)
        while self._consumer is None:
            if self._closing:
                raise self._closed_error()
            left = next_wait(deadline)
            try:
                self._consumer = await self._threads.start(
                    self._queue.consumer, wait=left, **self._options
                )
            except ConsumerBusy:
                if deadline is not None and next_wait(deadline) == 0:
                    raise
            else:
                self._consumer._event_loop = asyncio.get_running_loop()
                close = partial(_close, self._consumer, self._shutdown)
                self._close_job = CloseJob(self._threads, close)
        if self._closing:  # close() ran while the consumer was still being opened.
            await self.close()
            raise self._closed_error()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Persist the acks and close the consumer. Items in flight become ready again.

        Tasks that are waiting in a reserve get `Closed`. The consumer closes even if this call
        fails or is canceled. A later call to close() waits until the consumer is closed. In a
        forked child, this method does nothing.

        Raises:
            FlushFailed: The acks could not be written to disk.
            Poisoned: A background flush of the acks failed.
        """
        if self._threads.forked():
            return
        self._closing = True
        error = sys.exception()
        if is_shutdown(None) if error is None else is_shutdown_since(error, self._signals):
            self._shutdown.set()
        while self._waiters:
            future, _ = self._waiters.popitem(last=False)
            if not future.done():
                with contextlib.suppress(RuntimeError):  # The future's loop is already closed.
                    future.set_exception(self._closed_error())
        if self._stall_timer is not None:
            self._stall_timer.cancel()
        self._unwatch()
        if self._close_job is not None:
            await self._close_job.wait()

    @property
    def closed(self) -> bool:
        """Whether the consumer is not open.

        This is true before ``async with``, after the consumer or its queue has finished closing,
        and in a forked child.
        """
        if self._threads.forked() or self._consumer is None or self._close_job is None:
            return True
        return self._close_job.done or (self._consumer.closed and not self._closing)

    @property
    def consumer(self) -> Consumer[T]:
        """The underlying `Consumer`, for calls such as ``peek()`` and ``rewind()``.

        Raises:
            Closed: The consumer is not open.
        """
        if self._threads.forked() or self._closing or self._consumer is None:
            raise self._closed_error()
        return self._consumer

    def _closed_error(self) -> Closed:
        if self._threads.forked():
            return self._threads.fork_error()
        how = "was closed" if self._closing else "is not open: enter it with `async with`"
        return Closed(f"{self._queue.path}: this consumer {how}")

    # ---- reserving

    @overload
    async def reserve(self, timeout: None = None) -> Item[T]: ...
    @overload
    async def reserve(self, timeout: float | None) -> Item[T] | None: ...

    async def reserve(self, timeout: float | None = None) -> Item[T] | None:
        """Reserve the next ready item.

        Cancellation is safe. An item that was already reserved for the canceled task becomes ready
        again, and no delivery attempt is counted.

        Args:
            timeout: Seconds to wait for an item, or None to wait indefinitely.

        Returns:
            The item, or None if the timeout expired.

        Raises:
            Sealed: The queue is sealed or its handle is shut down, and no unacked item remains.
                After `shutdown(immediate=True)`, this is raised even if items remain.
            Corrupt: Items were lost and `on_loss` is not set. Each loss is reported to one task.
            Closed: The consumer is not open.

        Example::

            item = await consumer.reserve()
            with item:
                await handle(item.value)
        """
        return await self._take(partial(self.consumer.reserve, _try_timeout(timeout)), timeout)

    async def reserve_many(
        self, n: int, *, max_bytes: int | None = None, timeout: float | None = None
    ) -> list[Item[T]]:
        """Wait for one item, then reserve up to `n` items that are ready.

        Cancellation is safe, as it is for `reserve`.

        Args:
            n: The maximum number of items.
            max_bytes: The maximum total size of the bodies in bytes. The first item may exceed it.
            timeout: Seconds to wait for the first item, or None to wait indefinitely.

        Returns:
            The items, or an empty list if the timeout expired.

        Raises:
            ValueError: `n` or `max_bytes` is less than 1.
            Sealed: See `reserve`.
            Corrupt: See `reserve`.
            Closed: The consumer is not open.

        Example::

            items = await consumer.reserve_many(100)
            await save([item.value for item in items])
            await consumer.ack_many(items)
        """
        brief = _try_timeout(timeout)
        take = partial(self.consumer.reserve_many, n, max_bytes=max_bytes, timeout=brief)
        return await self._take(take, timeout) or []

    def __aiter__(self) -> _Items[T]:
        return _Items(self)

    async def _take[R](self, take: Callable[[], R | None], timeout: float | None) -> R | None:
        deadline = deadline_of(timeout)
        polling = timeout == 0
        if (polling or not self._waiters) and not self._throttle.admit():
            await self._throttle.wait()
            if self._closing or self._threads.forked():
                raise self._closed_error()
        if polling and self._waiters:
            # This call has a timeout of 0, so it cannot wait behind the other tasks. Serve those
            # tasks now, and then take an item if one is left.
            self._watch()
            self._dispatch(len(self._waiters))
        if not self._waiters:  # Do not overtake tasks that are already waiting.
            if self._unreported:
                raise self._unreported.popleft()
            found = take()
            if found:
                return found
        if polling:
            return None
        self._throttle.reset()
        return await self._wait_in_order(take, deadline)

    async def _wait_in_order[R](
        self, take: Callable[[], R | None], deadline: float | None
    ) -> R | None:
        loop = self._watch()
        future: asyncio.Future[R | None] = loop.create_future()
        self._waiters[future] = take
        timer = None if deadline is None else loop.call_at(deadline, _expire, future)
        try:
            found = await future
            for item in _as_list(found):
                item._set_prefetched(False)
            return found
        except asyncio.CancelledError:
            if future.done() and not future.cancelled():
                self._undo_delivery(future)
            raise
        finally:
            self._waiters.pop(future, None)
            if timer is not None:
                timer.cancel()

    def _undo_delivery(self, future: asyncio.Future[Any]) -> None:
        """Undo a reserve whose task was canceled before it received the result.

        The items return to the queue without counting an attempt. If the result was a Corrupt
        error, it is passed to another waiting task, or saved for the next reserve.
        """
        if self._threads.forked():
            return
        error = future.exception()
        if error is None:
            for item in _as_list(future.result()):
                item._unreserve()
        elif isinstance(error, Corrupt):
            # The consumer raises Corrupt only once per loss, so pass the error to another task.
            for other in self._waiters:
                if not other.done():
                    other.set_exception(error)
                    return
            self._unreported.append(error)

    def _dispatch(self, limit: int = RESERVES_PER_ITERATION) -> None:
        """Reserve items for up to `limit` waiting tasks, oldest first.

        The event loop calls this method when the consumer's notification descriptor is readable,
        which means that an item may be ready. An error in a reserve is passed to the task that was
        waiting for it. If no task is waiting, stop watching the descriptor.
        """
        # A forked child shares the event loop's selector (its epoll descriptor) with the parent.
        # Removing the reader in the child would stop the parent from receiving items.
        if self._threads.forked():
            return
        if not self._waiters:
            self._unwatch()
        # Limit the reserves so that the loop can do other work. If items remain, the descriptor
        # stays readable, and the loop calls this method again for the remaining tasks.
        for _ in range(limit):
            if not self._waiters:
                return
            future, take = next(iter(self._waiters.items()))
            if not future.done():
                try:
                    found = take()
                except Exception as error:
                    future.set_exception(error)
                else:
                    if not found:
                        return
                    for item in _as_list(found):
                        item._set_prefetched(True)
                    future.set_result(found)
            self._waiters.pop(future, None)

    def _watch(self) -> asyncio.AbstractEventLoop:
        self._threads.check_process()
        loop = asyncio.get_running_loop()
        if self._loop is None:
            # Set `_loop` only after fileno() has succeeded, so that a later call retries a failure.
            self._fd = self.consumer.fileno()
            self._loop = loop
        elif self._loop is not loop:
            raise RuntimeError(
                f"{self._queue.path}: this consumer belongs to another event loop; close it, and "
                "open a new consumer in this loop"
            )
        if not self._watched:
            loop.add_reader(self._fd, self._dispatch)
            self._watched = True
        if self._stall_timer is None:
            self._stall_timer = loop.call_later(_STALL_CHECK_S, self._check_stall)
        return loop

    def _check_stall(self) -> None:
        """Warn if tasks are waiting for an item while the consumer's unacked items fill the queue.

        This is not an error, because another task or a callback may still ack those items. The
        check schedules itself again while tasks are waiting.
        """
        self._stall_timer = None
        if self._waiters and not self.closed:
            self._watch()
            with contextlib.suppress(MpqueueError, OSError):  # Leave these for a reserve to raise.
                self._queue._reserve_blocked(blocks_thread=False)

    def _unwatch(self) -> None:
        """Stop watching the consumer's descriptor. Never call this in a forked child."""
        if self._watched and self._loop is not None and not self._loop.is_closed():
            self._loop.remove_reader(self._fd)
        self._watched = False

    # ---- settling

    def _acks_wait(self) -> bool:
        """Return whether the queue's current durability policy makes each ack wait for the disk."""
        return self._consumer is not None and self._consumer._acks_wait()

    async def ack(self, item: Item[T], *, durable: bool = False) -> None:
        """Ack an item, using a thread if the ack has to wait for the disk.

        If the call is canceled, the item may or may not be acked.

        Args:
            item: An item in flight.
            durable: Return only after the ack is on disk.

        Raises:
            StaleItem: The item was already nacked, released or moved.
            ConsumerGone: The consumer is closed.
            FlushFailed: The ack could not be written to disk.
        """
        self._threads.check_process()
        if durable or self._acks_wait():
            await self._threads.start(partial(item.ack, durable=durable))
        else:
            item.ack()

    async def ack_many(self, items: Iterable[Item[T]], *, durable: bool = False) -> None:
        """Ack several items.

        Args:
            items: Items in flight.
            durable: Whether to wait until the acks are on disk.

        Raises:
            StaleItem: Some items are neither in flight nor already acked. The others were acked.
                Also raised, without acking anything, if an item belongs to another consumer.
            Closed: The consumer is closed.
            FlushFailed: The acks could not be written to disk.
        """
        self._threads.check_process()
        refuse_loop(items)
        items = list(items)
        # After close(), the `consumer` property would only raise Closed. Use the underlying
        # consumer directly, because it both refuses the ack and logs a warning about it.
        consumer = self._consumer or self.consumer
        if durable or self._acks_wait():
            await self._threads.start(partial(consumer.ack_many, items, durable=durable))
        else:
            consumer.ack_many(items)

    # nack(), requeue() and dead_letter() set `item._rejected`, which stops `with item:` from acking
    # the item. These methods are not `async def`, so that the flag is set even if the task is
    # canceled before the coroutine starts.

    def nack(
        self, item: Item[T], delay: float | None = None, *, reason: str | None = None
    ) -> Coroutine[Any, Any, None]:
        """Return an item to the queue for redelivery. A nack with a delay runs in a thread.

        If the call is canceled, the item may or may not be nacked, but leaving ``with item:`` will
        not ack it.

        Args:
            item: An item in flight.
            delay: Seconds before the redelivery. None uses the queue's `backoff` option.
            reason: A description of the failure, kept if the item becomes a dead letter.

        Returns:
            A coroutine that nacks the item when it is awaited. Its result is None.

        Raises:
            StaleItem: The item was already settled.
            ConsumerGone: The consumer is closed.
        """
        item._rejected = True
        return self._nack(item, delay, reason)

    async def _nack(self, item: Item[T], delay: float | None, reason: str | None) -> None:
        self._threads.check_process()
        if delay == 0 or (delay is None and not self._queue.options.backoff):
            item.nack(delay, reason=reason)
        else:
            await self._threads.start(item.nack, delay, reason=reason)

    def requeue(self, item: Item[T]) -> Coroutine[Any, Any, None]:
        """Move an item to the end of the queue by running `Consumer.requeue` in a thread.

        If the call is canceled, the item may or may not be moved, but leaving ``with item:`` will
        not ack it.

        Args:
            item: An item in flight.

        Returns:
            A coroutine that moves the item when it is awaited. Its result is None.

        Raises:
            StaleItem: The reservation has ended.
            Full: No segment is available. The item stays in flight.
            NoSpace: The disk is full. The item stays in flight.
            Closed: The consumer is not open.
        """
        item._rejected = True
        return self._requeue(item)

    async def _requeue(self, item: Item[T]) -> None:
        await self._threads.start(self.consumer.requeue, item)

    def dead_letter(self, item: Item[T], reason: str = "rejected") -> Coroutine[Any, Any, None]:
        """Move an item to the dead-letter queue by running `Item.dead_letter` in a thread.

        If the call is canceled, the item may or may not be moved, but leaving ``with item:`` will
        not ack it.

        Args:
            item: An item in flight.
            reason: A description of the failure, stored with the dead letter.

        Returns:
            A coroutine that moves the item when it is awaited. Its result is None.

        Raises:
            StaleItem: The reservation has ended.
            Full: The dead-letter queue is full. The item stays in flight.
            NoSpace: The disk is full. The item stays in flight.
            ConsumerGone: The consumer is closed.
        """
        item._rejected = True
        return self._dead_letter(item, reason)

    async def _dead_letter(self, item: Item[T], reason: str) -> None:
        await self._threads.start(item.dead_letter, reason)

    def __repr__(self) -> str:
        state = " closed" if self.closed else ""
        return f"<mpqueue.aio.AsyncConsumer of {self._queue.path!r}{state}>"


class _Items[T = bytes](LoopState[T]):
    """The iterator of one `async for` statement."""

    _statement = "async for"

    def __init__(self, consumer: AsyncConsumer[T]) -> None:
        super().__init__(consumer._queue)
        self._consumer = consumer

    def _sync_consumer(self) -> Consumer[T]:
        return self._consumer.consumer

    def __aiter__(self) -> Self:
        return self

    def __anext__(self) -> Coroutine[Any, Any, Item[T]]:
        self._begin_step()
        return self._next()

    async def _next(self) -> Item[T]:
        with contextlib.suppress(Sealed):
            while not self._finished:
                item = await self._consumer.reserve(self._timeout)
                self._end_step(item)
                if item is not None:
                    return item
                self._finished = self._consumer.consumer._at_end()
        self._end_step(None)
        self._finished = True
        raise StopAsyncIteration


def _close(consumer: Consumer[Any], shutdown: threading.Event) -> None:
    """Close a consumer. This function runs in a thread of the AsyncQueue's pool.

    `shutdown` is set if the process or its event loop is shutting down in an orderly way. In that
    case, no delivery attempt is counted for the items in flight.
    """
    # Consumer.close() recognizes an orderly shutdown by the exception that is propagating in its
    # thread, so raise SystemExit around the call.
    with contextlib.suppress(SystemExit):
        try:
            if shutdown.is_set():
                raise SystemExit
        finally:
            consumer.close()


def _try_timeout(timeout: float | None) -> float:
    """Return the timeout for each synchronous reserve that a call with this `timeout` makes.

    A synchronous reserve must not wait, because it runs on the event loop. However, a synchronous
    reserve with a timeout of 0 first dead-letters every item that has no attempts left, which can
    block the loop for seconds. The result is therefore one nanosecond, unless the caller's own
    `timeout` is 0. Such a short timeout expires at once, so the reserve leaves the remaining
    dead-lettering to later calls.
    """
    return 0 if timeout == 0 else 1e-9


def _as_list(found: Any) -> list[Item[Any]]:
    """Return the items in the result of reserve() or reserve_many()."""
    if found is None:
        return []
    return found if isinstance(found, list) else [found]


def _expire[R](future: asyncio.Future[R | None]) -> None:
    if not future.done():
        future.set_result(None)
