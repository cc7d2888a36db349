"""A shutdown of asyncio.run() costs no attempt, but any other cancellation does."""

import asyncio
import contextlib
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
from mpqueue.aio import AsyncConsumer, AsyncQueue


@pytest.fixture(autouse=True)
def default_sigint() -> Iterator[None]:
    """asyncio.run() handles Ctrl-C only if the default handler is installed."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, previous)


def next_attempts(path: Path) -> list[int]:
    with mpqueue.Queue(path) as q, q.consumer() as c:
        items = c.reserve_many(10, timeout=10)
        c.ack_many(items)
        return [item.attempts for item in items]


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:.*dropped without ack:RuntimeWarning")
@pytest.mark.parametrize("block", [True, False])
@pytest.mark.parametrize(
    ("how", "attempts"), [("ctrl-c", 1), ("exit", 1), ("return", 1), ("exit 1", 2), ("error", 2)]
)
def test_only_an_orderly_end_of_the_loop_refunds_attempts(
    tmp_path: Path, how: str, attempts: int, block: bool
) -> None:
    started = asyncio.Barrier(4)

    async def work(c: AsyncConsumer) -> None:
        async for item in c:
            with item if block else contextlib.nullcontext():
                assert item.body
                await started.wait()
                await asyncio.Event().wait()

    async def consume() -> None:
        async with AsyncQueue(mpqueue.Queue(tmp_path / "q", backoff=[0])) as q, q.consumer() as c:
            await q.put_many([b"x"] * 3)
            await asyncio.gather(*(work(c) for _ in range(3)))

    async def main() -> None:
        task = asyncio.create_task(consume())
        await started.wait()
        if how == "return":
            return
        if how == "error":
            raise LookupError
        if how == "ctrl-c":
            signal.raise_signal(signal.SIGINT)
        else:
            asyncio.get_running_loop().call_soon(sys.exit, int(how == "exit 1"))
        await task

    with contextlib.suppress(KeyboardInterrupt, SystemExit, LookupError):
        asyncio.run(main())
    assert next_attempts(tmp_path / "q") == [attempts] * 3


@pytest.mark.parametrize("how", ["timeout", "wait_for"])
def test_a_timeout_counts_as_an_attempt(tmp_path: Path, how: str) -> None:
    async def handle(item: mpqueue.Item) -> None:
        with item:
            await asyncio.Event().wait()

    async def main() -> None:
        async with AsyncQueue(mpqueue.Queue(tmp_path / "q")) as q, q.consumer() as c:
            await q.put(b"x")
            item = await c.reserve()
            with contextlib.suppress(TimeoutError):
                if how == "timeout":
                    async with asyncio.timeout(0.01):
                        await handle(item)
                else:
                    await asyncio.wait_for(handle(item), 0.01)

    asyncio.run(main())
    assert next_attempts(tmp_path / "q") == [2]
