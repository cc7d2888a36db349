"""task_done() recognizes the failures and timeouts of gevent and Trio."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import RunPython
from test_task_done_callers import left, next_job, q

__all__ = ["q"]  # a fixture


def test_a_greenlet_callback_acks_only_successful_work(q: Any) -> None:
    gevent = pytest.importorskip("gevent")
    for work in int, lambda: 1 / 0, lambda: gevent.getcurrent().kill():
        q.get()
        gevent.spawn(work).link(lambda greenlet: q.task_done())
        gevent.wait()
    gevent.get_hub().destroy(destroy_loop=True)
    assert left(q) == (1, 1)


def test_task_done_after_only_spawning_a_greenlet_is_refused(q: Any) -> None:
    def consume() -> None:
        value = q.get()
        gevent.spawn(len, value)
        q.task_done()

    gevent = pytest.importorskip("gevent")
    with pytest.raises(mpqueue.UnsettledItem, match="spawn"):
        consume()
    gevent.wait()
    gevent.get_hub().destroy(destroy_loop=True)
    assert left(q) == (3, 0)
    q.task_done()


def test_a_gevent_timeout_causes_a_retry(q: Any) -> None:
    gevent = pytest.importorskip("gevent")
    with suppress(gevent.Timeout), next_job(q):
        raise gevent.Timeout
    with next_job(q) as job:
        assert job == b"a"


def test_a_gevent_timeout_among_several_items_does_not_keep_them_queued(q: Any) -> None:
    gevent = pytest.importorskip("gevent")
    q.get()
    with suppress(gevent.Timeout), next_job(q):
        raise gevent.Timeout
    q.task_done()
    assert left(q) == (1, 2)


@pytest.mark.parametrize("shield", [asyncio.shield, lambda call: call], ids=["shield", "plain"])
def test_a_timeout_causes_a_retry_if_task_done_runs_in_a_thread(q: Any, shield: Any) -> None:
    async def time_out() -> None:
        job = q.get()
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                try:
                    await asyncio.Event().wait()
                finally:
                    await shield(asyncio.to_thread(q.task_done, job))

    asyncio.run(time_out())
    with next_job(q) as job:
        assert job == b"a"


def test_task_done_in_a_thread_keeps_a_job_that_a_signal_canceled(
    run_python: RunPython, spool: Path
) -> None:
    script = """
        import asyncio, signal, sys, warnings, mpqueue
        warnings.simplefilter("ignore")
        async def work(job):
            try:
                signal.raise_signal(signal.SIGTERM)
                await asyncio.Event().wait()
            finally:
                await asyncio.to_thread(q.task_done, job)
        async def main():
            task = asyncio.create_task(work(q.get()))
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
            await asyncio.wait([task])
        with mpqueue.Queue(sys.argv[1]) as q:
            q.put(b"job")
            asyncio.run(main())
            print(q.join(0), len(q))
    """
    assert run_python(script, spool) == "True 1\n"


def test_a_trio_timeout_causes_a_retry(q: Any) -> None:
    async def time_out() -> None:
        with trio.move_on_after(0), next_job(q):
            await trio.sleep_forever()

    trio = pytest.importorskip("trio")
    trio.run(time_out)
    with next_job(q) as job:
        assert job == b"a"
