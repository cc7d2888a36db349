"""The ack checks still work when Sentry or OpenTelemetry wraps tasks and executors."""

import asyncio
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import MethodType
from typing import Any

import pytest

import mpqueue
from mpqueue.aio import AsyncQueue


async def wrap_tasks() -> None:
    """Run the coroutine of each new task inside another coroutine, as both libraries do."""

    async def traced(coroutine: Any) -> Any:
        return await coroutine

    asyncio.get_running_loop().set_task_factory(
        lambda loop, coroutine, **options: asyncio.Task(traced(coroutine), loop=loop, **options)
    )


def process(path: Path, body: Any) -> int:
    """Await `body(queue)` in the block of a full queue's only item. Return the final depth."""

    async def main() -> int:
        await wrap_tasks()
        async with AsyncQueue(mpqueue.Queue(path, capacity=1)) as q, q.consumer() as consumer:
            await q.put(b"input")
            with await consumer.reserve():
                await body(q)
            return q.queue.qsize()

    return asyncio.run(main())


def test_a_failed_put_in_a_wrapped_task_prevents_the_ack(tmp_path: Path) -> None:
    async def body(q: Any) -> None:
        await asyncio.wait([asyncio.create_task(q.put(b"output", timeout=0))])

    with pytest.raises(mpqueue.UnsettledItem, match="Await the task"):
        process(tmp_path, body)


def test_a_handled_put_failure_allows_the_ack(tmp_path: Path) -> None:
    async def handle(put: Any) -> None:
        with pytest.raises(mpqueue.Full):
            await put

    async def body(q: Any) -> None:
        await handle(asyncio.create_task(q.put(b"output", timeout=0)))
        await asyncio.wait([asyncio.create_task(handle(q.put(b"output", timeout=0)))])

    assert process(tmp_path, body) == 0


def test_canceling_a_waiting_put_in_a_wrapped_task_allows_the_ack(tmp_path: Path) -> None:
    async def body(q: Any) -> None:
        task = asyncio.create_task(q.put(b"output"))
        await asyncio.sleep(0)
        task.cancel()

    process(tmp_path, body)


def test_an_unrelated_error_after_a_handled_put_failure_allows_the_ack(tmp_path: Path) -> None:
    async def handle(put: Any) -> None:
        with pytest.raises(mpqueue.Full):
            await put
        raise KeyError("unrelated")

    async def body(q: Any) -> None:
        tasks.append(asyncio.create_task(handle(q.put(b"output", timeout=0))))
        await asyncio.wait(tasks)

    tasks: list[Any] = []
    assert process(tmp_path, body) == 0
    assert isinstance(tasks[0].exception(), KeyError)


def test_a_put_that_starts_after_a_cancellation_prevents_the_ack(tmp_path: Path) -> None:
    async def put_finally(put: Any) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await put

    async def body(q: Any) -> None:
        task = asyncio.create_task(put_finally(q.put(b"output")))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.sleep(0)

    with pytest.raises(mpqueue.UnsettledItem, match="Await the put"):
        process(tmp_path, body)


def test_a_failed_put_prevents_the_ack_after_its_caller_was_freed(tmp_path: Path) -> None:
    async def prepare(q: Any) -> Any:
        return q.put(b"output", timeout=0)

    async def body(q: Any) -> None:
        asyncio.get_running_loop().set_task_factory(None)
        put = await asyncio.create_task(prepare(q))
        await asyncio.sleep(0)  # The next task can now reuse the address of the first one.
        await asyncio.wait([asyncio.create_task(put)])

    with pytest.raises(mpqueue.UnsettledItem):
        process(tmp_path, body)


def test_ctrl_c_does_not_warn_about_an_awaited_put(
    tmp_path: Path, recwarn: pytest.WarningsRecorder
) -> None:
    async def body(q: Any) -> None:
        task = asyncio.create_task(q.put(b"output"))
        asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGINT)
        await task

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            process(tmp_path, body)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert not recwarn.list


class FunctionWrapper:
    """Imitates the class of the same name in wrapt."""

    def __init__(self, function: Any) -> None:
        self.__wrapped__ = function

    def __get__(self, instance: object, owner: type) -> Any:
        return MethodType(self.__wrapped__, instance)


def test_a_wrapped_submit_is_background_work(tmp_path: Path) -> None:
    class Executor(ThreadPoolExecutor):
        submit = FunctionWrapper(ThreadPoolExecutor.submit)

    with mpqueue.Queue(tmp_path) as q, q.consumer() as consumer, Executor() as executor:
        q.put(b"input")

        def handle(item: Any) -> None:
            with item:
                executor.submit(len, item.value)

        with pytest.raises(mpqueue.UnsettledItem, match="without waiting"):
            handle(consumer.reserve())


def run_pool(path: Path, handler: Any, initializer: Any, *values: bytes) -> int:
    with mpqueue.Queue(path) as q:
        q.put_many(values)
        pool = mpqueue.WorkerPool(
            q, handler, initializer=initializer, processes=1, start_method="fork", max_attempts=1
        )
        return pool.run(until_empty=True).done


@pytest.mark.extended
def test_a_traced_wait_does_not_hide_a_failed_executor_call(tmp_path: Path) -> None:
    def trace_wait() -> None:
        def wait(futures: Any, **options: Any) -> Any:
            for future in futures:
                future.add_done_callback(lambda done: done.exception())
            return asyncio.tasks.wait(futures, **options)

        asyncio.wait = wait

    async def pause() -> None:
        for _ in range(10):
            await asyncio.sleep(0)

    def fail(loop: Any) -> None:
        asyncio.run_coroutine_threadsafe(pause(), loop).result()  # Outlast the handler.
        raise KeyError("broken")

    async def handler(value: bytes) -> None:
        loop = asyncio.get_running_loop()
        loop.run_in_executor(None, fail, loop)

    assert run_pool(tmp_path, handler, trace_wait, b"job") == 0


@pytest.mark.extended
def test_a_wrapped_job_is_canceled_when_a_callback_exits(tmp_path: Path) -> None:
    async def handler(value: bytes) -> None:
        assert len(asyncio.all_tasks()) == 1
        if value == b"exit":
            asyncio.get_running_loop().call_soon(sys.exit)
            await asyncio.sleep(3600)

    assert run_pool(tmp_path, handler, wrap_tasks, b"exit", b"next") == 1
