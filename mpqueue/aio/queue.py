"""An asyncio wrapper around `Queue`.

A put has two steps. Writing the item takes microseconds and is tried on the event loop. Writes that
would block run in a thread, in the order of their calls. If the durability policy requires a flush,
the put then waits for it in a thread. Concurrent puts share that flush, except under the "sync"
policy. `put_many()` always performs both steps in a thread.
"""

import asyncio
import contextlib
import contextvars
import functools
import weakref
from collections.abc import Buffer, Callable, Iterable, Mapping
from typing import Any, Self, Unpack, overload

from mpqueue import _native
from mpqueue._checks import uncommitted
from mpqueue._core import retries
from mpqueue._core.queue import Queue, require_queue
from mpqueue._model import foreign_options
from mpqueue._model.extension import header_dict
from mpqueue._model.options import PutOptions
from mpqueue.aio.consumer import AsyncConsumer
from mpqueue.aio.executor import CloseJob, ThreadPool, deadline_of, next_wait
from mpqueue.aio.put_coordinator import PutCoordinator, Turn
from mpqueue.exceptions import Corrupt, Full, LockTimeout


class AsyncQueue[T = bytes]:
    """Wraps a `Queue` for use with asyncio.

    Opening a `Queue` can block, especially after a system crash. Open it before the loop starts, or
    with ``await asyncio.to_thread(mpqueue.Queue, "spool")``.

    Each AsyncQueue runs blocking calls in its own pool of up to four threads. At most one of them
    waits for free space. If a thread cannot be started, the call runs on the event loop instead.
    In a forked child, `close` does nothing and other methods raise `Closed`.

    Args:
        queue: An open queue. It is closed by `close` or on leaving ``async with``. It is available
            as the ``queue`` attribute for non-blocking calls such as ``q.queue.stats()``.

    Raises:
        TypeError: `queue` is not a `Queue`. A `StoreQueue` cannot be wrapped.

    Example::

        async with AsyncQueue(mpqueue.Queue("spool")) as q:
            await q.put(b"hello")
    """

    @foreign_options.explained("AsyncQueue(mpqueue.Queue(path, capacity=100))")
    def __init__(self, queue: Queue[T]) -> None:
        """Wrap an open queue and take ownership of it."""
        require_queue(queue)
        self.queue: Queue[T] = queue
        self._threads = ThreadPool(queue.path)
        self._close_job = CloseJob(self._threads, queue.close)
        # The PutCoordinator of each event loop, which only that loop's unfinished puts keep alive.
        # `_coordinator` also keeps the most recently used one.
        self._coordinators = weakref.WeakValueDictionary[object, PutCoordinator]()
        self._coordinator: PutCoordinator | None = None
        self._consumers: weakref.WeakSet[AsyncConsumer[T]] = weakref.WeakSet()

    # ---- putting

    @overload
    async def put(
        self: AsyncQueue[bytes],
        item: Buffer,
        timeout: float | None = None,
        **options: Unpack[PutOptions],
    ) -> int: ...
    @overload
    async def put(
        self, item: T, timeout: float | None = None, **options: Unpack[PutOptions]
    ) -> int: ...

    @uncommitted.recorded
    async def put(
        self,
        item: Any,
        timeout: float | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> int:
        """Put one item and wait until it is as durable as the queue's policy requires.

        Items are added in the order of the calls. However, while one task's put waits for space, a
        smaller put of another task can overtake it. The calls made by one task, as in
        ``gather(q.put(a), q.put(b))``, stay in order. The exception is a put inside ``with item:``,
        where `item` came from this queue. To prevent a deadlock, it can overtake the puts that its
        task started outside the block.

        If the call is canceled while it waits behind other puts, the item is not added. If it is
        canceled during the flush, the item is in the queue. If it is canceled while waiting for
        free space or the header lock, the item may still be added within the next 0.25 seconds,
        ahead of the task's later puts.

        Args:
            item: A bytes-like object, or a value that the queue's codec accepts.
            timeout: Seconds to wait for free space, or None to wait indefinitely. The flush does
                not count toward the timeout.
            headers: String metadata to store with the item.
            key: A deduplication key. This requires the `key_window` option.
            delay: Seconds before the item can be delivered.

        Returns:
            The sequence number of the item or, if the item is a duplicate, that of the original.

        Raises:
            Full: The timeout expired. Also raised to end a deadlock in which every ``with item:``
                block of this queue's consumer is waiting for space. See `Queue.put` for the other
                exceptions.
            TypeError: The caller wrote ``q.put(item)`` as a statement, without ``await``.

        Example::

            await q.put(b"resize photo.jpg", timeout=5)
            await q.put(b"send reminder", delay=3600, headers={"user": "42"})
        """
        self._threads.check_process()
        deadline = deadline_of(timeout)
        encode = self.queue._encode
        body: Any = item if encode is None else encode(item)
        if isinstance(headers, Mapping):
            # Copy the headers, because another task may change them while this put waits.
            headers = header_dict(headers)
            if "once-id" in headers:
                retries.check_put(self.queue, body, headers)
        coordinator = self._get_coordinator()

        def try_now() -> tuple[int, int | None] | None:
            return self.queue._claim(body, headers, None, key, delay)

        # Do not overtake puts that are already waiting.
        claimed = None if coordinator.turns else try_now()
        if claimed is None:
            self._check_keys([key])
            # Copy a mutable body. If the put is canceled, the caller may reuse its buffer while the
            # thread is still reading it.
            body = _native.body_of(body)

            def claim(left: float) -> tuple[int, int | None]:
                return self.queue._claim(body, headers, left, key, delay)

            def flush_anyway(claimed: tuple[int, int | None]) -> None:
                if claimed[1] is not None:
                    with contextlib.suppress(RuntimeError):  # The event loop has ended.
                        coordinator.start_flush(claimed[1])

            turn = Turn(deadline, 1, len(body), key is not None)
            claimed = await self._claim_in_order(turn, claim, try_now, flush_anyway)
        seq, ticket = claimed
        if ticket is not None:
            await coordinator.flushed(ticket)
        return seq

    @overload
    def put_nowait(self: AsyncQueue[bytes], item: Buffer, **options: Unpack[PutOptions]) -> int: ...
    @overload
    def put_nowait(self, item: T, **options: Unpack[PutOptions]) -> int: ...

    def put_nowait(
        self,
        item: Any,
        *,
        headers: Mapping[str, str] | None = None,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> int:
        """Call `Queue.put_nowait`, without waiting for free space or yielding to other tasks.

        Under the "sync" and "group" durability policies, this blocks the event loop during the
        flush. Use ``await q.put(item, 0)`` to avoid that.

        Args:
            item: A bytes-like object, or a value for the queue's codec to encode.
            headers: Names and values to store with the item.
            key: A deduplication key. It requires the `key_window` option.
            delay: Seconds before the item can be delivered.

        Returns:
            The item's sequence number.

        Raises:
            Full: The queue is full. `Queue.put` lists the other errors.
        """
        self._threads.check_process()
        return self.queue.put_nowait(item, headers=headers, key=key, delay=delay)

    @overload
    async def put_many(
        self: AsyncQueue[bytes],
        items: Iterable[Buffer],
        *,
        timeout: float | None = None,
        keys: None = None,
        delay: float | None = None,
    ) -> range: ...
    @overload
    async def put_many(
        self: AsyncQueue[bytes],
        items: Iterable[Buffer],
        *,
        timeout: float | None = None,
        keys: Iterable[bytes | str | None],
        delay: float | None = None,
    ) -> list[int]: ...
    @overload
    async def put_many(
        self,
        items: Iterable[T],
        *,
        timeout: float | None = None,
        keys: None = None,
        delay: float | None = None,
    ) -> range: ...
    @overload
    async def put_many(
        self,
        items: Iterable[T],
        *,
        timeout: float | None = None,
        keys: Iterable[bytes | str | None],
        delay: float | None = None,
    ) -> list[int]: ...

    @uncommitted.recorded
    async def put_many(
        self,
        items: Iterable[Any],
        *,
        timeout: float | None = None,
        keys: Iterable[bytes | str | None] | None = None,
        delay: float | None = None,
    ) -> range | list[int]:
        """Put several items atomically, with one flush and the same durability as `put`.

        If the call is canceled, either all of the items are added or none is.

        Args:
            items: The items to put.
            timeout: Seconds to wait for free space, or None to wait indefinitely.
            keys: A deduplication key or None for each item.
            delay: Seconds before the items can be delivered.

        Returns:
            The sequence numbers, as a range, or as a list if `keys` is given.

        Raises:
            Full: The timeout expired. `Queue.put` lists further errors.
            TooLarge: The batch exceeds 4,096 items, half a segment, `capacity` or `max_bytes`.
            TypeError: `items` is a mapping, data frame, pydantic model, str, bytes or bytearray.
                Also raised if the caller wrote ``q.put_many(items)`` as a statement, without
                ``await``.

        Example::

            seqs = await q.put_many([b"first", b"second"])
        """
        self._threads.check_process()
        deadline = deadline_of(timeout)
        bodies = _native.bodies_of(items, self.queue._encode)
        # If `keys` is a single str or bytes, pass it on so that the put rejects it. list() would
        # split it into characters.
        named = keys if keys is None or isinstance(keys, str | bytes) else list(keys)
        if isinstance(named, list):
            self._check_keys(named)

        def put(left: float) -> range | list[int]:
            return self.queue._put_encoded(bodies, timeout=left, keys=named, delay=delay)

        turn = Turn(deadline, len(bodies), sum(map(len, bodies)), keys is not None)
        return await self._claim_in_order(turn, put)

    def _check_keys(self, keys: list[bytes | str | None]) -> None:
        """Raise if a put reuses the deduplication key of the item being processed.

        Such a put is meant as a retry, but would be discarded as a duplicate. The check compares
        each key with the `item.key` that the current thread read most recently. It must therefore
        run in the caller's thread, and before the put waits, because another task could read a
        different key during the wait.
        """
        for key in keys:
            if isinstance(key, bytes):  # Skip a str, which cannot have come from `Item.key`.
                self.queue._check_key(key)

    async def _claim_in_order[R](
        self,
        turn: Turn,
        claim: Callable[[float], R],
        try_now: Callable[[], R | None] = lambda: None,
        on_canceled_write: Callable[[R], None] = lambda result: None,
    ) -> R:
        """Wait for earlier puts, then write to the queue and return the result of the write.

        `try_now()` writes without blocking. If it cannot, it returns None, and `claim(seconds)` is
        called in a thread, where it waits up to `seconds` for free space or a lock. That call is
        repeated until `turn.deadline`, after which its Full or LockTimeout exception propagates.
        If this call is canceled but `claim()` succeeds, `on_canceled_write()` gets the result.
        """
        coordinator = self._get_coordinator()
        coordinator.join(turn)
        job: asyncio.Future[R] | None = None

        def leave(finished: asyncio.Future[R] | None) -> None:
            coordinator.leave(turn)
            # Retrieve any error, or asyncio would log it as unhandled.
            if finished is not None and finished.exception() is None:
                on_canceled_write(finished.result())

        try:
            try:
                await turn.ready
            except Full:
                # This put failed while it was waiting behind another put. The C core never saw it
                # and so has not counted it in `Stats.full`. Count it here.
                self.queue._count_full()
                raise
            if (claimed := try_now()) is not None:
                return claimed
            # Make the first try without waiting, so that report_blocked() below promptly tells the
            # puts behind this one that the queue is full.
            attempt, wait, yields = claim, 0.0, False
            while True:
                job = self._threads.start(contextvars.copy_context().run, attempt, wait)
                try:
                    await asyncio.wait([job])  # Unlike `await job`, this never cancels the future.
                    finished, job = job, None
                    return finished.result()
                except (Full, LockTimeout) as error:
                    if next_wait(turn.deadline) == 0:
                        if not yields:
                            raise
                        # The timeout has expired. The earlier tries (`yields` is true) left free
                        # space unused if it was set aside for a larger waiting put. Before giving
                        # up, try once more and allow this put to use that space.
                        attempt = functools.partial(_native.repeat_put, claim, False)
                        wait, yields = 0.0, False
                        continue
                    blocked = error
                coordinator.report_blocked(turn, blocked)
                if isinstance(blocked, Full):
                    attempt, yields = functools.partial(_native.repeat_put, claim, True), True
                await turn.ready
                wait = next_wait(turn.deadline) if turn is coordinator.first else 0.0
        finally:
            if job is not None and not job.done():
                # This put was interrupted, but its thread may still add the item. Keep its place in
                # line until `job` ends, or the items of later puts could overtake this one.
                job.add_done_callback(leave)
            else:
                leave(job)

    def _get_coordinator(self) -> PutCoordinator:
        coordinator = self._coordinator
        loop = asyncio.get_running_loop()
        if coordinator is None or coordinator.loop is not loop:
            coordinator = self._coordinators.get(loop) or PutCoordinator(self.queue, self._threads)
            self._coordinator = self._coordinators[loop] = coordinator
        return coordinator

    async def _wait_for_earlier_puts(self) -> None:
        """Wait until earlier puts have written their items, or one waits for space or a lock."""
        self._threads.check_process()
        await asyncio.sleep(0)  # A put that was just passed to create_task() has not run yet.
        coordinator = self._coordinators.get(asyncio.get_running_loop())
        if coordinator and coordinator.turns:
            await coordinator.wait_for_writes()

    async def flush(self) -> None:
        """Wait until all earlier puts and acks are on disk, except puts that wait for space.

        Raises:
            FlushFailed: Writing to disk failed, so it is unknown which items are durable.
            Poisoned: An earlier flush failed.
        """
        await self._wait_for_earlier_puts()
        await self._threads.start(self.queue.flush)

    async def seal(self) -> None:
        """Reject further puts from all processes. ``async for`` ends once the queue is drained.

        Puts that were started earlier add their items first. As with `Queue.seal`, those that have
        to wait for space raise `Sealed`.

        Raises:
            Closed: This handle is closed.
        """
        await self._wait_for_earlier_puts()
        await self._threads.start(self.queue.seal)

    async def unseal(self) -> None:
        """Accept items again after `seal()`. The change is durable on return.

        Raises:
            Closed: This handle is closed.
        """
        await self._wait_for_earlier_puts()
        await self._threads.start(self.queue.unseal)

    # ---- consuming

    def consumer(
        self,
        wait: float | None = None,
        views: bool = False,
        on_loss: Callable[[Corrupt], object] | None = None,
    ) -> AsyncConsumer[T]:
        """Create the queue's consumer, to be opened with ``async with``.

        Args:
            wait: Seconds to wait for another consumer to close before ``async with`` raises
                `ConsumerBusy`. None does not wait.
            views: Return bodies as read-only memoryviews instead of copying them.
            on_loss: A function that receives each `Corrupt` exception instead of it being raised.

        Returns:
            A consumer that is not open yet.
        """
        self._threads.check_process()
        options = {"views": views, "on_loss": on_loss}
        consumer = AsyncConsumer(self.queue, self._threads, wait, options)
        self._consumers.add(consumer)
        return consumer

    # ---- closing

    async def close(self) -> None:
        """Close the consumer, then flush and close the queue. This method is idempotent.

        This method waits for the puts that are already in progress. If such a put is waiting for
        space, it raises `Closed` instead, as do other waiting calls such as reserve().

        The queue closes even if this call fails or is canceled. A later call to close() waits until
        the queue is closed. In a forked child, this method does nothing.

        Raises:
            FlushFailed: The final flush failed.
            Poisoned: An earlier flush failed.
        """
        if self._threads.forked():
            return
        try:
            # A consumer that is still waiting for the consumer role counts as `closed`, so it sorts
            # first. If the active consumer were closed first, the waiting one could take the role.
            for consumer in sorted(self._consumers, key=lambda each: not each.closed):
                await consumer.close()
            await self._wait_for_earlier_puts()
        finally:
            try:
                await self._close_job.wait()
            finally:
                self._threads.end()

    async def __aenter__(self) -> Self:
        self._threads.check_process()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<mpqueue.aio.AsyncQueue of {self.queue!r}>"
