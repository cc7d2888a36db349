"""A successful async job waits for its work, and all other tasks also run between jobs."""

import asyncio
import contextlib
import gc
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest

import mpqueue
from pool_rig import Rig
from pool_rig import rig as rig

kept: list[Any] = []


def run(rig: Rig, handler: Any, **options: Any) -> mpqueue.Summary:
    return rig.run(handler, processes=1, start_method="fork", max_attempts=1, **options)


def test_work_ends_before_the_next_job(rig: Rig) -> None:
    async def work(kind: str) -> None:
        await asyncio.sleep(0.01)
        kept.append(kind)

    async def generate(kind: str) -> AsyncIterator[None]:
        try:
            yield
        finally:
            await work(kind)

    async def handle(value: list[str]) -> None:
        gc.disable()
        assert kept == kinds[: int(value[1])]
        loop, kind = asyncio.get_running_loop(), value[2]
        if kind == "task":
            asyncio.gather(work(kind))
        elif kind == "callback":
            loop.call_soon(loop.call_soon, loop.create_task, work(kind))
        elif kind != "last":
            holder: list[Any] = [generate(kind)]
            holder.append(holder if kind == "cycle" else None)
            await anext(holder[0])

    kinds = ["task", "callback", "generator", "cycle", "last"]
    rig.put(*kinds)
    assert run(rig, handle).done == len(kinds)


def test_nested_generators_are_closed_without_a_garbage_collection(rig: Rig) -> None:
    async def generate(depth: int) -> AsyncIterator[None]:
        if depth:
            async for _ in generate(depth - 1):
                yield
        yield

    async def handle(value: list[str]) -> None:
        gc.disable()
        kept.append(gc.get_stats())
        assert kept[0] == kept[-1]
        await anext(generate(3))

    rig.put("first", "second")
    assert run(rig, handle).done == 2


@pytest.mark.extended
@pytest.mark.parametrize("ending", [mpqueue.Retry(delay=0), KeyError(), SystemExit()], ids=repr)
def test_a_client_outlives_the_failed_job_that_created_it(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, ending: BaseException
) -> None:
    monkeypatch.setattr("mpqueue._pool.completion.TASK_WAIT_SECONDS", 0)

    async def fail() -> None:
        raise ending

    async def handle(value: list[str]) -> None:
        if not kept:
            (rig.directory / "connected").touch(exist_ok=False)
            kept.append(asyncio.create_task(asyncio.Event().wait()))
            await asyncio.gather(fail())
        assert not kept[0].done()

    rig.put("first", "second")
    assert run(rig, handle).done == 1 + isinstance(ending, mpqueue.Retry)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["task", "gather", "canceled", "gathered thread"])
def test_the_work_of_a_failed_job_ends_before_its_retry(rig: Rig, kind: str) -> None:
    async def fail() -> None:
        raise KeyError("broken")

    async def work(seconds: float) -> None:
        try:
            await asyncio.sleep(seconds)
        finally:
            kept.append(bool(asyncio.current_task().cancelling()))

    def blocking_work() -> None:
        time.sleep(0.05)
        kept.append(False)

    async def handle(value: list[str]) -> None:
        if mpqueue.current_job().attempts > 1:
            assert kept == [False], "the work must have ended without being canceled"
        elif kind == "task":
            task = asyncio.create_task(work(0.05))
            await fail()
            await task
        elif kind == "gather":
            await asyncio.gather(work(0.05), fail())
        elif kind == "canceled":
            (future := asyncio.Future[None]()).cancel()
            await asyncio.gather(work(0.05), future)
        else:
            await asyncio.gather(asyncio.to_thread(blocking_work), fail())

    rig.put("job")
    assert rig.run(handle, processes=1, start_method="fork") == mpqueue.Summary(done=1, failed=1)


@pytest.mark.extended
def test_failed_jobs_wait_only_once_for_a_task_that_never_ends(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def handle(value: list[str]) -> None:
        monkeypatch.setattr("mpqueue._pool.completion.TASK_WAIT_SECONDS", 3600 * len(kept))
        kept.append(asyncio.create_task(asyncio.Event().wait()))
        raise KeyError("broken")

    rig.put("first", "second")
    assert run(rig, handle).failed == 2


def test_a_client_that_is_created_on_first_use_does_not_time_out_every_job(rig: Rig) -> None:
    async def handle(value: list[str]) -> None:
        if not kept:
            kept.append(asyncio.create_task(asyncio.Event().wait()))

    rig.put("first")
    assert rig.run(handle, processes=1, start_method="fork", timeout=0.5).done == 1


def test_a_canceled_executor_call_does_not_block_the_next_job(rig: Rig) -> None:
    barrier = threading.Barrier(2)

    async def handle(value: list[str]) -> None:
        if value[2] == "cancel":
            loop = asyncio.get_running_loop()
            kept.append(loop.run_in_executor(None, lambda: (barrier.wait(), barrier.wait())))
        kept[0].get_loop().call_soon(kept[0].cancel)
        barrier.wait()

    rig.put("cancel", "release")
    assert run(rig, handle).done == 2


def test_a_failed_job_does_not_break_a_shared_client(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpqueue._pool.completion.TASK_WAIT_SECONDS", 0)

    async def handle(value: list[str]) -> None:
        if not kept:
            kept.append(asyncio.create_task(asyncio.Event().wait()))
        assert not kept[0].done()
        assert value[2] == "good"

    rig.put("bad", "good", "bad", "good")
    assert run(rig, handle).done == 2


@pytest.mark.extended
@pytest.mark.parametrize("event", ["nothing", "stop", "exit"])
def test_background_tasks_run_while_the_worker_is_idle(rig: Rig, event: str) -> None:
    async def later(steps: int, function: Any) -> None:
        for _ in range(steps):
            await asyncio.sleep(0)
        function()

    async def start() -> None:
        (rig.directory / "started").touch(exist_ok=False)
        action = {"nothing": int, "stop": asyncio.get_running_loop().stop, "exit": sys.exit}[event]
        kept.extend(map(asyncio.create_task, [later(50, action), later(100, rig.q.seal)]))

    pool = mpqueue.WorkerPool(rig.q, len, processes=1, initializer=start, start_method="fork")
    assert pool.run() == mpqueue.Summary()


def test_the_tasks_of_a_failed_job_run_while_the_worker_is_idle(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpqueue._pool.completion.TASK_WAIT_SECONDS", 0)

    async def seal() -> None:
        while rig.q.stats().depth:
            await asyncio.sleep(0.001)
        rig.q.seal()

    async def handle(value: list[str]) -> None:
        kept.append(asyncio.create_task(seal()))
        raise mpqueue.Reject("unwanted")

    rig.put("first")
    pool = mpqueue.WorkerPool(rig.q, handle, processes=1, start_method="fork")
    assert pool.run().dead_lettered == 1


@pytest.mark.extended
@pytest.mark.parametrize("state", ["unstarted", "waiting", "nested"])
def test_a_canceled_task_may_hold_an_unstarted_coroutine(rig: Rig, state: str) -> None:
    async def limited(coroutine: Any) -> None:
        async with asyncio.Semaphore(0):
            await coroutine

    async def nested() -> None:
        await limited(asyncio.sleep(0))

    async def handle(value: list[str]) -> None:
        if state == "nested":
            tasks = [asyncio.create_task(nested())]
        else:
            tasks = [asyncio.create_task(limited(limited(asyncio.sleep(0)))) for _ in range(3)]
        if state != "unstarted":
            await asyncio.sleep(0)
        for task in tasks:
            task.cancel()
        for task in tasks:
            with contextlib.suppress(asyncio.CancelledError):
                await task
        if value[2] == "forget":
            asyncio.sleep(0)

    rig.put("correct", "forget", "correct")
    assert run(rig, handle).done == 2
    assert "never awaited" in rig.dead()[1].last_failure


@pytest.mark.extended
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("removed_in", ["async job", "sync job", "initializer"])
def test_a_worker_disregards_a_signal_after_its_handler_is_removed(
    rig: Rig, removed_in: str, number: int
) -> None:
    async def listen() -> None:
        loop, received = asyncio.get_running_loop(), asyncio.Event()
        loop.add_signal_handler(number, received.set)
        signal.raise_signal(number)
        await received.wait()
        assert loop.remove_signal_handler(number)

    def handle(value: list[str]) -> object:
        signal.raise_signal(number)
        return listen() if removed_in == "async job" else asyncio.run(listen())

    rig.put("first", "second")
    initializer = (lambda: asyncio.run(listen())) if removed_in == "initializer" else None
    assert run(rig, handle, initializer=initializer).done == 2
