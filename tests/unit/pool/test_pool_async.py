"""The work of an async job ends with that job, and background tasks run between jobs."""

import asyncio
import atexit
import gc
import threading
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest

import mpqueue
from pool_rig import Rig
from pool_rig import rig as rig

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
WAIT = "mpqueue._pool.completion.ABANDONED_WAIT_SECONDS"
kept: list[Any] = []


def run(rig: Rig, handler: Any, **options: Any) -> mpqueue.Summary:
    return rig.run(handler, processes=1, start_method="fork", max_attempts=1, **options)


async def abandon_call(function: Any) -> None:
    loop, started = asyncio.get_running_loop(), threading.Event()
    future = loop.run_in_executor(None, lambda: (started.set(), function()))
    started.wait()
    future.cancel()


@pytest.mark.parametrize("fails", [False, True])
def test_work_ends_before_the_next_job(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    monkeypatch.setattr(WAIT, 60)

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
        elif kind == "call":
            await abandon_call(lambda: (time.sleep(0.01), kept.append(kind)))
        elif kind == "callback":
            loop.call_soon(loop.call_soon, loop.create_task, work(kind))
        elif kind == "timer":
            loop.call_later(0.01, kept.append, kind)
        elif kind != "last":
            holder: list[Any] = [generate(kind)]
            holder.append(holder if kind == "cycle" else None)
            await anext(holder[0])
        if fails:
            raise mpqueue.Reject("unwanted")

    kinds = ["task", "call", "callback", "generator", "cycle", *["timer"] * fails, "last"]
    rig.put(*kinds)
    run(rig, handle)
    assert [each.reason for each in rig.dead().values()] == ["unwanted"] * len(kinds) * fails


@pytest.mark.parametrize("ending", [KeyError, SystemExit, asyncio.CancelledError, None])
def test_endless_work_is_stopped_before_the_item_is_settled(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, ending: Any
) -> None:
    monkeypatch.setattr(WAIT, 0)
    stopped, canceled = rig.directory / "stopped", threading.Event()

    async def keep_alive() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            canceled.set()

    async def connect() -> None:
        kept.append(asyncio.create_task(keep_alive()))

    async def fail() -> None:
        raise ending

    async def handle(value: list[str]) -> None:
        if value[2] == "abandon":
            atexit.register(lambda: stopped.write_text(str(rig.q.stats().depth)))
            await (asyncio.gather(keep_alive(), fail()) if ending else abandon_call(canceled.wait))
        elif value[2] == "after":
            assert int(stopped.read_text()) >= 3
            assert not kept[0].done()

    rig.put(*["before"] * 4, "abandon", "after", "after")
    summary = run(rig, handle, initializer=connect)
    assert (summary.done, summary.unclean_exits) == (6 if ending else 7, 0)
    assert not ending or ending.__name__ in rig.dead()[4].reason


def test_a_failed_job_does_not_break_a_shared_client(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(WAIT, 0)
    monkeypatch.setattr("mpqueue._pool.completion.TASK_WAIT_SECONDS", 0)

    async def handle(value: list[str]) -> None:
        if not kept:
            kept.append(asyncio.create_task(asyncio.Event().wait()))
        assert not kept[0].done()
        assert value[2] == "good"

    rig.put("bad", "good", "bad", "good")
    assert run(rig, handle).done == 2


def test_background_tasks_run_while_the_worker_is_idle(rig: Rig) -> None:
    async def seal() -> None:
        for _ in range(100):
            await asyncio.sleep(0)
        rig.q.seal()

    async def start() -> None:
        kept.append(asyncio.create_task(seal()))

    pool = mpqueue.WorkerPool(rig.q, len, processes=1, initializer=start, start_method="fork")
    assert pool.run() == mpqueue.Summary()
