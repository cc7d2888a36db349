"""An async put has the guarantees of Queue.put() and never blocks the event loop.

In these tests, only code on the event loop can unblock a flush or free capacity. A put that blocks
the loop therefore hangs the test.
"""

import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.aio import AsyncQueue, executor
from mpqueue.codecs import Aes


class BlockedFlushQueue(mpqueue.Queue):
    """A queue whose flush waits do not return until `resume` is set."""

    def __init__(self, *args: object, **options: object) -> None:
        self.resume = threading.Event()
        self.entered = threading.Event()
        super().__init__(*args, **options)

    def _await_flush(self, ticket: int, /) -> None:
        self.entered.set()
        self.resume.wait()
        super()._await_flush(ticket)


@pytest.fixture
def open_blocked(spool: Path) -> Iterator[Callable[..., BlockedFlushQueue]]:
    """Yield a BlockedFlushQueue factory. Teardown unblocks and closes every queue it opened."""
    opened: list[BlockedFlushQueue] = []

    def opener(
        kind: type[BlockedFlushQueue] = BlockedFlushQueue, **options: object
    ) -> BlockedFlushQueue:
        opened.append(kind(spool, **options))
        return opened[-1]

    yield opener
    for handle in opened:
        handle.resume.set()
        handle.close()


@pytest.mark.parametrize("durability", ["none", "interval", "group", "sync"])
def test_puts_are_enqueued_in_call_order(open_queue: OpenQueue, durability: str) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(durability=durability, capacity=50)) as q:
            bodies = [b"%d" % number for number in range(200)]
            bodies[17] += bytes(100_000)  # A body this large is copied in a worker thread.
            puts = [asyncio.create_task(q.put(body)) for body in bodies]
            async with q.consumer() as c:
                seen = []
                async for item in c:
                    with item:
                        seen.append(item.body)
                        if len(seen) == 200:
                            item.ack()
                            break
            seqs = await asyncio.gather(*puts)
            assert seqs == sorted(seqs)
            assert seen == bodies
            stats = q.queue.stats()
            assert stats.depth == 0
            assert durability in ("none", "interval") or stats.unsynced_items == 0

    asyncio.run(main())


@pytest.mark.parametrize("durability", ["group", "sync"])
def test_flush_does_not_block_the_loop(
    open_blocked: Callable[..., BlockedFlushQueue], durability: str
) -> None:
    async def main() -> None:
        handle = open_blocked(durability=durability)
        async with AsyncQueue(handle) as q:
            puts = [asyncio.create_task(q.put(b"%d" % number)) for number in range(3)]
            while not handle.entered.is_set() or len(handle) < 3:
                await asyncio.sleep(0)
            puts[1].cancel()
            await asyncio.wait([puts[1]])
            assert puts[1].cancelled()
            assert not puts[0].done()
            handle.resume.set()
            assert (await puts[0], await puts[2]) == (1, 3)
            assert len(handle) == 3, "a put cancelled during its flush must stay in the queue"

    asyncio.run(main())


def test_puts_share_flushes_and_threads(open_blocked: Callable[..., BlockedFlushQueue]) -> None:
    async def main() -> None:
        before = len(os.listdir("/proc/self/task"))
        handle = open_blocked(durability="group")
        async with AsyncQueue(handle) as q:
            puts = [asyncio.create_task(q.put(b"x")) for _ in range(500)]
            while len(handle) < 500:
                await asyncio.sleep(0)
            handle.resume.set()
            assert len(set(await asyncio.gather(*puts))) == 500
            stats = handle.stats()
            assert stats.unsynced_items == 0
            assert stats.sync_duration_seconds.count < 10
            assert len(os.listdir("/proc/self/task")) <= before + executor.THREADS

    asyncio.run(main())


@pytest.mark.parametrize("waits", ["for the disk", "for room"])
def test_put_abandoned_on_a_closed_loop_does_not_block_another_loop(
    open_blocked: Callable[..., BlockedFlushQueue], waits: str
) -> None:
    """An application may run each request or each test in a separate event loop."""
    handle = open_blocked(durability="group", capacity=2)
    q = AsyncQueue(handle)
    if waits == "for room":
        handle.put_many([b"x"] * 2)

    async def leave_a_put() -> None:
        asyncio.create_task(q.put(b"left"))  # noqa: RUF006
        while not (handle.entered.is_set() or handle.stats().full):
            await asyncio.sleep(0)

    loop = asyncio.new_event_loop()
    loop.run_until_complete(leave_a_put())
    abandoned = asyncio.all_tasks(loop)
    loop.close()  # Unlike asyncio.run(), this does not cancel pending tasks.

    async def main() -> None:
        if waits == "for room":
            async with q.consumer() as c:
                await c.ack_many(await c.reserve_many(2))
        handle.resume.set()
        await q.put(b"next", 60)
        await q.close()

    asyncio.run(main())
    (task,) = abandoned
    task._log_destroy_pending = False  # Suppress the expected warning about a pending task.


def test_failed_flush_raises_in_every_waiting_put(
    open_blocked: Callable[..., BlockedFlushQueue],
) -> None:
    class Failing(BlockedFlushQueue):
        def _await_flush(self, ticket: int, /) -> None:
            super()._await_flush(ticket)
            raise mpqueue.FlushFailed(5, "the disk is gone")

    async def main() -> None:
        handle = open_blocked(Failing, durability="group")
        async with AsyncQueue(handle) as q:
            handle.resume.set()
            results = await asyncio.gather(*(q.put(b"x") for _ in range(9)), return_exceptions=True)
            assert {type(result) for result in results} == {mpqueue.FlushFailed}

    asyncio.run(main())


@pytest.mark.parametrize("bound", ["capacity", "bytes"])
def test_put_raises_full_after_the_timeout(open_queue: OpenQueue, bound: str) -> None:
    options = {"capacity": 2} if bound == "capacity" else {"max_bytes": 256}

    async def main() -> None:
        async with AsyncQueue(open_queue(**options)) as q:
            while True:
                try:
                    await q.put(b"x" * 48, 0)
                except mpqueue.Full:
                    break
            depth = len(q.queue)
            for timeout in (0, 0.001, 0.3):
                puts = [asyncio.create_task(q.put(b"x" * 48, timeout)) for _ in range(5)]
                results = await asyncio.gather(*puts, return_exceptions=True)
                assert {type(result) for result in results} == {mpqueue.Full}
                assert {result.reason for result in results} == {bound}
                with pytest.raises(mpqueue.Full):
                    await q.put_many([b"x" * 48] * 2, timeout=timeout)
            with pytest.raises(mpqueue.Full):
                q.put_nowait(b"x" * 48)
            for wrong in (-1, float("nan")):
                with pytest.raises(ValueError, match="timeout"):
                    await q.put(b"", wrong)
            assert len(q.queue) == depth

    asyncio.run(main())


def test_put_many_accepts_dedup_keys_and_a_delay(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(key_window=8)) as q:
            names = ("a", None, b"b")
            seqs = await q.put_many([b"1", b"2", b"3"], keys=iter(names), delay=3600)
            assert seqs == [1, 2, 3]
            again = await q.put_many([b"1", b"4"], keys=["a", "c"])
            assert again == [1, 4], "the first item must be deduplicated"
            async with q.consumer() as c:
                ready = await c.reserve_many(9, timeout=0)
                assert [item.body for item in ready] == [b"4"]
                await c.ack_many(ready)

    asyncio.run(main())


def test_blocked_puts_share_one_thread(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(capacity=1, durability="none")) as q:
            first = await q.put(b"first")
            before = len(os.listdir("/proc/self/task"))
            puts = [asyncio.create_task(q.put(b"%d" % number)) for number in range(500)]
            await asyncio.sleep(0)
            while q.queue.stats().full < 1:  # Wait until one put blocks in the C extension.
                await asyncio.sleep(0)
            assert len(os.listdir("/proc/self/task")) <= before + 1
            for task in puts[1::2]:
                task.cancel()
            async with q.consumer() as c:
                bodies = []
                for _ in range(251):
                    item = await c.reserve()
                    bodies.append(item.body)
                    item.ack()
                assert bodies == [b"first", *(b"%d" % number for number in range(0, 500, 2))]
                assert await c.reserve(0.001) is None, "a put cancelled early must add no item"
            assert await puts[0] == first + 1
            assert len(q.queue) == 0

    asyncio.run(main())


def test_later_puts_run_on_the_loop_after_one_put_blocks(spool: Path) -> None:
    """Using a worker thread and a separate flush for each later put would be much slower."""

    class FirstClaimBlocks(mpqueue.Queue):
        """A queue whose first claim reports that it would block, as at a segment boundary."""

        on_the_loop, in_a_thread = 0, 0

        def _claim(self, body: bytes, headers: object, timeout: float | None, *more: object) -> Any:
            if timeout is None:
                self.on_the_loop += 1
                return None if self.on_the_loop == 1 else super()._claim(body, headers, None, *more)
            self.in_a_thread += 1
            return super()._claim(body, headers, timeout, *more)

    async def main() -> None:
        with mpqueue.Queue(spool) as q:
            q.put(b"makes the first segment")
        async with AsyncQueue(FirstClaimBlocks(spool)) as q:
            seqs = await asyncio.gather(*(q.put(b"%d" % number) for number in range(500)))
            assert seqs == sorted(seqs)
            assert q.queue.in_a_thread < 10

    asyncio.run(main())


@pytest.mark.parametrize("key", [None, "key"])
def test_each_put_that_finds_the_queue_full_is_counted_once(
    open_queue: OpenQueue, key: str | None
) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(capacity=1, key_window=16)) as q:
            await q.put(b"first")
            with pytest.raises(mpqueue.Full):
                await q.put(b"x", timeout=0.05, key=key)
            assert q.queue.stats().full == 1
            ahead = asyncio.create_task(q.put_many([b"x"], keys=key and [key]))
            await asyncio.sleep(0)
            with pytest.raises(mpqueue.Full):
                await q.put(b"behind", timeout=0.05)
            async with q.consumer() as c:
                (await c.reserve()).ack()
                await ahead
            assert q.queue.stats().full == 3

    asyncio.run(main())


def test_cancelling_a_put_that_waits_for_capacity(open_queue: OpenQueue) -> None:
    """The cancelled item is enqueued intact or not at all, and the next put proceeds."""

    async def main() -> None:
        async with AsyncQueue(open_queue(capacity=1)) as q, q.consumer() as c:
            await q.put(b"first")
            victim = asyncio.create_task(q.put(b"victim"))
            while not q.queue.stats().full:
                await asyncio.sleep(0)
            after = asyncio.create_task(q.put(b"after"))
            await asyncio.sleep(0)
            victim.cancel()
            bodies = []
            while b"after" not in bodies:
                item = await c.reserve()
                bodies.append(item.body)
                item.ack()
            await after
            assert victim.cancelled()
            assert bodies[0] == b"first"
            assert set(bodies) <= {b"first", b"victim", b"after"}
            assert len(bodies) == len(set(bodies))

    asyncio.run(main())


@pytest.mark.parametrize("durability", ["group", "sync"])
def test_a_canceled_put_flushes_the_item_that_it_has_added(spool: Path, durability: str) -> None:
    class SlowWrite(mpqueue.Queue):
        def _claim(self, body: bytes, headers: None, timeout: float | None, *rest: Any) -> Any:
            if timeout is None:
                return None  # Make the put continue in a thread.
            writing.set()
            canceled.wait()
            return super()._claim(body, headers, timeout, *rest)

    async def main() -> None:
        async with AsyncQueue(SlowWrite(spool, durability=durability)) as q:
            put = asyncio.create_task(q.put(b"job"))
            await asyncio.to_thread(writing.wait)
            put.cancel()
            await asyncio.wait([put])
            canceled.set()
            while not (stats := q.queue.stats()).depth or stats.unsynced_items:
                await asyncio.sleep(0.001)
            with q.queue.consumer() as consumer:
                assert consumer.take(0).body == b"job"

    writing, canceled = threading.Event(), threading.Event()
    asyncio.run(main())


@pytest.mark.parametrize("how", ["queue", "handle"])
def test_close_interrupts_blocked_puts(open_queue: OpenQueue, how: str) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(capacity=1)) as q:
            await q.put(b"first")
            puts = [asyncio.create_task(q.put(b"x")) for _ in range(10)]
            while not q.queue.stats().full:
                await asyncio.sleep(0)
            if how == "queue":
                await q.close()
            else:
                await asyncio.to_thread(q.queue.close)
            results = await asyncio.gather(*puts, return_exceptions=True)
            assert {type(result) for result in results} == {mpqueue.Closed}
            for call in (q.put(b"x"), q.put_many([b"x"]), q.flush(), q.seal()):
                with pytest.raises(mpqueue.Closed):
                    await call
            await q.close()

    asyncio.run(main())


def test_put_and_put_many_validate_their_items(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue()) as q:
            assert await q.put_many([b"a", bytearray(b"b")]) == range(1, 3)
            assert await q.put_many([]) == range(0)
            with pytest.raises(mpqueue.TooLarge):
                await q.put_many([b""] * 5000)
            for wrong in ("text", 5, None):
                with pytest.raises(TypeError):
                    await q.put(wrong)
                with pytest.raises(TypeError):
                    await q.put_many([b"", wrong])
            with pytest.raises(mpqueue.TooLarge):
                await q.put(bytes(100 << 20))
            assert await q.put(memoryview(b"c")) == 3
            await q.flush()
            await q.seal()
            with pytest.raises(mpqueue.Sealed):
                await q.put(b"d")
            await q.unseal()
            assert await q.put(b"d", headers={"k": "v"}) == 4

    asyncio.run(main())


def test_interpreter_exits_while_a_put_is_blocked(spool: Path, run_python: object) -> None:
    script = """
    import asyncio, sys
    import mpqueue
    from mpqueue.aio import AsyncQueue
    q = AsyncQueue(mpqueue.Queue(sys.argv[1], capacity=1))
    async def main():
        await q.put(b"first")
        asyncio.create_task(q.put(b"second"))
        while not q.queue.stats().full:
            await asyncio.sleep(0)
    asyncio.run(main())
    """
    run_python(script, spool)


def test_one_string_is_not_split_into_keys(spool: Path) -> None:
    async def main() -> None:
        async with AsyncQueue(mpqueue.Queue(spool, key_window=10)) as q:
            with pytest.raises(TypeError, match="not one key"):
                await q.put_many([b"1", b"2"], keys="aa")
            assert len(q.queue) == 0

    asyncio.run(main())


class SlowWriteQueue(mpqueue.Queue):
    """A queue that writes the body b"slow" in a thread, and only after `resume` is set."""

    def __init__(self, path: Path) -> None:
        self.resume = threading.Event()
        self.entered = threading.Event()
        super().__init__(path)
        self.put(b"first")

    def _claim(self, body: bytes, headers: object, timeout: float | None, *more: object) -> Any:
        if body == b"slow":
            if timeout is None:
                return None
            self.entered.set()
            self.resume.wait()
        return super()._claim(body, headers, timeout, *more)


@pytest.mark.parametrize("case", ["the later put times out", "the earlier put is canceled"])
def test_a_put_never_overtakes_a_slow_write(spool: Path, case: str) -> None:
    async def main() -> None:
        handle = SlowWriteQueue(spool)
        async with AsyncQueue(handle) as q:
            slow = asyncio.create_task(q.put(b"slow"))
            await asyncio.to_thread(handle.entered.wait)
            if case == "the earlier put is canceled":
                slow.cancel()
                await asyncio.wait([slow])
            later = asyncio.create_task(q.put(b"later", 0))
            await asyncio.wait([later], timeout=0.05)  # Give the put a chance to overtake.
            handle.resume.set()
            assert await later == 3

    asyncio.run(main())


def test_a_put_that_times_out_does_not_overtake_a_blocked_put(open_queue: OpenQueue) -> None:
    async def main() -> None:
        async with AsyncQueue(open_queue(capacity=2)) as q, q.consumer() as c:
            await q.put(b"first")
            blocked = asyncio.create_task(q.put_many([b"a", b"b"]))
            await asyncio.sleep(0)
            for timeout in (0, 0.001):
                with pytest.raises(mpqueue.Full) as raised:
                    await q.put(b"later", timeout)
                assert raised.value.reason == "capacity"
            (await c.reserve()).ack()
            assert await blocked == range(2, 4)

    asyncio.run(main())


def test_puts_do_not_hang_if_their_flush_cannot_start(
    open_blocked: Callable[..., BlockedFlushQueue],
) -> None:
    async def main() -> None:
        q = AsyncQueue(queue := open_blocked())
        first, second = (asyncio.create_task(q.put(body)) for body in (b"a", b"b"))
        while not q._get_coordinator()._unflushed:
            await asyncio.sleep(0)
        q._threads._pool.submit = Mock(side_effect=RuntimeError("can't start new thread"))
        queue.resume.set()
        assert await asyncio.gather(first, second) == [1, 2]
        assert queue.stats().unsynced_items == 0

    asyncio.run(main())


def test_put_many_encrypts_a_str_key_once(open_queue: OpenQueue) -> None:
    q = open_queue(codec=Aes(keys={1: os.urandom(32)}), key_window=10)
    encrypt = q._cipher.encrypt_key = Mock(wraps=q._cipher.encrypt_key)
    asyncio.run(AsyncQueue(q).put_many([b"job"], keys=["key"]))
    encrypt.assert_called_once()


def test_a_put_in_another_loop_does_not_reorder_waiting_puts(open_queue: OpenQueue) -> None:
    q = AsyncQueue(open_queue(capacity=3))

    async def main() -> None:
        await q.put(b"first")
        batch = asyncio.create_task(q.put_many([b"a", b"b", b"c"]))
        await asyncio.sleep(0)
        await asyncio.to_thread(asyncio.run, other_loop())
        with pytest.raises(mpqueue.Full):
            await q.put(b"later", 0)
        batch.cancel()
        await q.close()

    async def other_loop() -> None:
        with pytest.raises(mpqueue.Full):
            await q.put_many([b"x", b"y", b"z"], timeout=0)

    asyncio.run(main())


def test_a_put_adds_its_items_once_if_no_thread_can_start(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        q = AsyncQueue(open_queue())
        with monkeypatch.context() as patch:
            patch.setattr("threading.Thread.start", Mock(side_effect=RuntimeError("no thread")))
            results = await asyncio.gather(q.put_many([b"a"]), return_exceptions=True)
        await q.flush()  # This starts a thread, which finds the first call in the pool's queue.
        assert (len(q.queue), results) == (1, [range(1, 2)])
        await q.close()

    asyncio.run(main())
