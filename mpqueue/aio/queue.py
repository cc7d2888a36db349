"""AsyncQueue: a Queue whose puts may be awaited.

A put has two parts. The claim, which takes microseconds, is tried on the loop; where it would have
to wait it goes to a thread, one put at a time and in the order in which they came. Then the flush
that the policy asks for is waited for in a thread, one for all puts that were claimed meanwhile.
"""

from __future__ import annotations

import asyncio
import weakref
from typing import TYPE_CHECKING, Generic

from mpqueue._util.init_once import refuse_again
from mpqueue.aio.consumer import AsyncConsumer
from mpqueue.aio.executor import Ending, Threads, deadline_of, slice_of
from mpqueue.aio.put_coordinator import Together
from mpqueue.exceptions import Full

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from types import TracebackType
    from typing import Any, Self, overload

    from typing_extensions import Buffer, TypeVar

    from mpqueue._core.queue import Queue
    from mpqueue.exceptions import Corrupt

    T = TypeVar("T", default=bytes)
    R = TypeVar("R")
else:
    from typing import TypeVar

    T = TypeVar("T")

__all__ = ["AsyncQueue"]


class AsyncQueue(Generic[T]):
    """A handle on a queue for one event loop: `AsyncQueue(mpqueue.Queue("spool"))`.

    The handle is `queue`, for all that does not wait: `len(q.queue)`, `q.queue.stats()`. Opening it
    may take time, after a crash of the machine in particular: open it before the loop runs, or with
    `await asyncio.to_thread(mpqueue.Queue, "spool")`.

    Waits happen in at most four threads, which all tasks share, and each AsyncQueue has its own.
    One of them at most waits for room.

    A context manager: leaving `async with` closes the handle.

    It belongs to one process: in a forked child its calls raise Closed before they do anything, but
    for close() and the end of `async with`, which do nothing. `queue` works there.
    """

    def __init__(self, queue: Queue[T]) -> None:
        """Wrap an open handle, which from then on is closed by close()."""
        refuse_again(self, "_consumer")
        self.queue: Queue[T] = queue
        self._threads = Threads(queue.path)
        self._ending = Ending(self._threads, queue.close)
        self._together: Together | None = None
        self._consumer: Callable[[], AsyncConsumer[T] | None] = lambda: None

    # ---- putting

    if TYPE_CHECKING:

        @overload
        async def put(
            self: AsyncQueue[bytes],
            item: Buffer,
            timeout: float | None = None,
            *,
            headers: Mapping[str, str] | None = None,
            key: bytes | str | None = None,
            delay: float | None = None,
        ) -> int: ...
        @overload
        async def put(
            self,
            item: T,
            timeout: float | None = None,
            *,
            headers: Mapping[str, str] | None = None,
            key: bytes | str | None = None,
            delay: float | None = None,
        ) -> int: ...

    async def put(
        self,
        item: Any,
        timeout: float | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> int:
        """Put one item, wait for what the durability policy promises, return its seq.

        Waits up to `timeout` seconds for room, then raises Full. Puts of one AsyncQueue that wait
        for room go in in the order in which they came. The time of a flush does not count.

        Cancelled before anything began, the item is not in the queue; while it waits for the disk,
        it is. In between, while a thread waits for room or for the header lock on its behalf, the
        outcome is unknown: it may still be put within a quarter of a second.

        Raises what `Queue.put` raises.
        """
        self._threads.check_process()
        deadline = deadline_of(timeout)
        encode = self.queue._encode
        body: Any = item if encode is None else encode(item)
        claimed = None
        together = self._shared()

        def at_once() -> tuple[int, int | None] | None:
            return self.queue._claim(body, headers, None, key, delay)

        if not together.waiting:  # else it would overtake
            claimed = at_once()
        if claimed is None:

            def claim(left: float) -> tuple[int, int | None]:
                return self.queue._claim(body, headers, left, key, delay)

            claimed = await self._in_line(deadline, claim, at_once)
        seq, ticket = claimed
        if ticket is not None:
            await together.flushed(ticket)
        return seq

    if TYPE_CHECKING:

        @overload
        def put_nowait(
            self: AsyncQueue[bytes],
            item: Buffer,
            *,
            headers: Mapping[str, str] | None = None,
            key: bytes | str | None = None,
            delay: float | None = None,
        ) -> int: ...
        @overload
        def put_nowait(
            self,
            item: T,
            *,
            headers: Mapping[str, str] | None = None,
            key: bytes | str | None = None,
            delay: float | None = None,
        ) -> int: ...

    def put_nowait(
        self,
        item: Any,
        *,
        headers: Mapping[str, str] | None = None,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> int:
        """`Queue.put_nowait`: no wait for room, and no task switch.

        Under sync and group it holds up the loop for the time of a flush; `await put(item, 0)`
        does not.
        """
        self._threads.check_process()
        return self.queue.put_nowait(item, headers=headers, key=key, delay=delay)

    if TYPE_CHECKING:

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

    async def put_many(
        self,
        items: Iterable[Any],
        *,
        timeout: float | None = None,
        keys: Iterable[bytes | str | None] | None = None,
        delay: float | None = None,
    ) -> range | list[int]:
        """Put all of them or none, with one flush; returns their seqs.

        Bounds, keys and delay as of `Queue.put_many`: at most 4,096 items and half a segment, else
        TooLarge. Done in a thread. Cancelled once that began, the outcome is unknown: all are put,
        or none is.
        """
        self._threads.check_process()
        deadline = deadline_of(timeout)
        encode = self.queue._encode
        bodies = [item if encode is None else encode(item) for item in items]
        named = None if keys is None else list(keys)

        def put(left: float) -> range | list[int]:
            return self.queue._put_encoded(bodies, timeout=left, keys=named, delay=delay)

        return await self._in_line(deadline, put)

    async def _in_line(
        self,
        deadline: float | None,
        claim: Callable[[float], R],
        at_once: Callable[[], R | None] = lambda: None,
    ) -> R:
        """claim(seconds) in a thread, in slices, once all that came before are through.

        Whoever waited only for those before it needs no thread: `at_once` is tried first.
        """
        together = self._shared()
        together.waiting += 1
        try:
            try:
                async with asyncio.timeout_at(deadline):
                    await together.line.acquire()
            except TimeoutError:
                return await self._threads.start(claim, 0.0)  # it says what is full
            try:
                if (claimed := at_once()) is not None:
                    return claimed
                while True:
                    try:
                        return await self._threads.start(claim, slice_of(deadline))
                    except Full:
                        if deadline is not None and slice_of(deadline) == 0:
                            raise
            finally:
                together.line.release()
        finally:
            together.waiting -= 1

    def _shared(self) -> Together:
        together = self._together
        if together is None or together.loop is not asyncio.get_running_loop():
            together = self._together = Together(self.queue, self._threads)
        return together

    async def flush(self) -> None:
        """Everything that was put before, and all acks, are on the disk when it returns."""
        await self._threads.start(self.queue.flush)

    async def seal(self) -> None:
        """No more puts, in any process; the consumer drains, then `async for` ends."""
        await self._threads.start(self.queue.seal)

    async def unseal(self) -> None:
        """Accept items again after `seal()`. The change is durable on return."""
        await self._threads.start(self.queue.unseal)

    # ---- consuming

    def consumer(
        self,
        wait: float | None = None,
        views: bool = False,
        on_loss: Callable[[Corrupt], object] | None = None,
    ) -> AsyncConsumer[T]:
        """The consumer role, taken by `async with`, which raises ConsumerBusy.

        Arguments as for `Queue.consumer`: `wait` seconds to stand by for a live holder to end.
        """
        self._threads.check_process()
        options = {"views": views, "on_loss": on_loss}
        consumer = AsyncConsumer(self.queue, self._threads, wait, options)
        self._consumer = weakref.ref(consumer)
        return consumer

    # ---- the handle

    async def close(self) -> None:
        """Close the consumer, then the handle, as `Queue.close` does. Idempotent.

        Tasks that wait get Closed, but for puts that wait for the disk: they return, as the handle
        is closed when all that was put through it is there. Raises FlushFailed or Poisoned when the
        last flush failed; it is closed all the same. So it is when this is cancelled: the job goes
        on, and calling close() again waits for it. Silent in a forked child, where it touches
        nothing.
        """
        if self._threads.foreign():
            return
        consumer = self._consumer()
        try:
            if consumer is not None:
                await consumer.close()
        finally:
            await self._end()

    async def _end(self) -> None:
        try:
            await self._ending.wait()
        finally:
            self._threads.end()  # what was started before goes on

    async def __aenter__(self) -> Self:
        self._threads.check_process()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<mpqueue.aio.AsyncQueue of {self.queue!r}>"
