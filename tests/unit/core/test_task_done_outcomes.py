"""The outcome of a job does not depend on the executor, callback or wrapper that reports it."""

import asyncio
import contextvars
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from subprocess import CalledProcessError
from typing import Any
from unittest import mock

import anyio
import pytest
import trio

import mpqueue
from conftest import OpenQueue
from cost import steps
from mpqueue._checks import call_stack
from test_task_done_callers import finish, left, next_job, q

__all__ = ["q"]  # a fixture


async def fail(q: Any, run: Callable[..., Any]) -> None:
    q.get()
    with suppress(KeyError):
        try:
            raise KeyError
        finally:
            await run(finish, q)


@pytest.mark.parametrize("library", ["asyncio", "anyio", "trio"])
def test_a_failure_is_seen_in_an_instrumented_thread(
    q: Any, monkeypatch: pytest.MonkeyPatch, library: str
) -> None:
    def start_wrapped(thread: Any) -> None:
        run = thread.run
        thread.run = lambda: run()
        start(thread)

    start = threading.Thread.start
    monkeypatch.setattr(threading.Thread, "start", start_wrapped)
    if library == "trio":
        trio.run(fail, q, trio.to_thread.run_sync)
    else:
        asyncio.run(fail(q, anyio.to_thread.run_sync if library == "anyio" else asyncio.to_thread))
    assert left(q) == (2, 1)


@pytest.mark.skipif(not sys._is_gil_enabled(), reason="reads the frames of another thread")
def test_a_failure_is_seen_in_a_custom_default_executor(
    q: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    ready = threading.Event()

    class Executor(ThreadPoolExecutor):
        def submit(self, *args: Any, **kwargs: Any) -> Any:
            future = super().submit(*args, **kwargs)
            future.add_done_callback(lambda _: ready.set())
            ready.wait()  # The call starts before asyncio has received its future.
            return future

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(Executor())
        await fail(q, asyncio.to_thread)

    monkeypatch.setattr(call_stack, "_pause", lambda _: ready.set() or True)
    asyncio.run(main())
    assert left(q) == (2, 1)


@pytest.mark.skipif(not sys._is_gil_enabled(), reason="reads the frames of another thread")
def test_a_put_is_seen_in_a_custom_default_executor(q: Any) -> None:
    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor())
        with q.batch() as batch, q.consumer() as consumer, consumer.reserve():
            await asyncio.to_thread(batch.append, b"output")

    with pytest.raises(mpqueue.UnsettledItem, match="not committed"):
        asyncio.run(main())


def test_calls_that_only_resemble_to_thread_do_not_wait(
    q: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call_stack, "_pause", pause := mock.Mock(return_value=False))
    with ThreadPoolExecutor() as executor:
        for _ in range(3):
            q.get()
            executor.submit(partial(contextvars.copy_context().run, finish, q)).result()
    assert (left(q), pause.call_count) == ((0, 0), 0)


def test_a_failure_is_seen_by_an_event_loop_inside_an_executor(q: Any) -> None:
    async def call(function: Any, argument: Any) -> None:
        function(argument)

    with ThreadPoolExecutor() as executor:
        executor.submit(asyncio.run, fail(q, lambda *args: asyncio.shield(call(*args)))).result()
    assert left(q) == (2, 1)


@pytest.mark.parametrize("kind", [Future, asyncio.Future])
def test_a_done_callback_may_overwrite_its_argument(q: Any, kind: Any) -> None:
    batch = [q.get(), q.get()]

    def done(_: object) -> None:
        for _ in batch:
            q.task_done()

    async def main() -> None:
        future = kind()
        future.add_done_callback(done)
        future.set_exception(KeyError())
        await asyncio.sleep(0)
        future.exception()

    asyncio.run(main())
    assert left(q) == (1, 2)


def test_a_done_callback_keeps_a_job_whose_subprocess_got_ctrl_c(q: Any) -> None:
    q.get()
    future: Future[None] = Future()
    future.add_done_callback(lambda _: q.task_done())
    future.set_exception(CalledProcessError(-signal.SIGINT, "job"))
    assert left(q) == (3, 0)
    with pytest.warns(RuntimeWarning, match="1 unacked item"):
        q.close()


@pytest.mark.parametrize(("error", "dead"), [(KeyError, 0), (OSError, 1)])
def test_a_context_manager_can_handle_the_error(q: Any, error: type[Exception], dead: int) -> None:
    @contextmanager
    def job() -> Iterator[Any]:
        try:
            yield q.get()
        except KeyError:
            pass
        finally:
            q.task_done()

    with suppress(OSError), job():
        raise error
    assert left(q) == (2, dead)


def test_a_translated_error_can_be_handled_inside_a_with_block(q: Any) -> None:
    with threading.Lock():
        try:
            try:
                int(q.get())
            except ValueError as error:
                raise KeyError from error
        except KeyError:
            q.task_done()
    assert left(q) == (2, 0)


def raise_elsewhere() -> None:
    future: Future[None] = Future()
    future.set_exception(sys.exception())
    with ThreadPoolExecutor() as executor:
        executor.submit(future.result)


def test_an_error_that_another_thread_raises_too_can_be_handled(q: Any) -> None:
    first, second = q.get(), q.get()
    try:
        try:
            raise KeyError
        finally:
            raise_elsewhere()
            q.task_done(first)
    except KeyError:
        raise_elsewhere()
        q.task_done(second)
    assert left(q) == (1, 1)


def test_an_exit_stack_acks_after_a_shared_error_is_handled(q: Any) -> None:
    with q.consumer() as consumer, ExitStack() as stack:
        stack.enter_context(consumer.reserve())
        try:
            raise KeyError
        except KeyError:
            raise_elsewhere()
            stack.close()
    assert left(q) == (2, 0)


def test_a_shared_error_during_cleanup_does_not_hide_the_failure(q: Any) -> None:
    async def work(cleanup: Any) -> None:
        job = q.get()
        try:
            raise KeyError
        finally:
            try:
                await cleanup
            except OSError:
                await asyncio.sleep(0)
                q.task_done(job)

    async def main() -> None:
        cleanup: asyncio.Future[None] = asyncio.Future()
        jobs = asyncio.gather(work(cleanup), work(cleanup), return_exceptions=True)
        await asyncio.sleep(0)
        cleanup.set_exception(OSError())
        await jobs

    asyncio.run(main())
    assert left(q) == (1, 2)


def test_a_translated_error_during_cleanup_does_not_hide_an_exit(q: Any) -> None:
    try:
        sys.exit(q.get())
    except SystemExit:
        try:
            try:
                raise OSError
            except OSError as error:
                raise KeyError from error
        except KeyError:
            q.task_done()
    assert left(q) == (3, 0)
    with pytest.warns(RuntimeWarning, match="1 unacked item"):
        q.close()


@pytest.mark.parametrize("run", [asyncio.to_thread, anyio.to_thread.run_sync])
def test_a_failure_is_seen_through_a_second_event_loop(q: Any, run: Any) -> None:
    async def call(function: Any, argument: Any) -> None:
        function(argument)

    asyncio.run(fail(q, lambda *args: run(asyncio.run, call(*args))))
    assert left(q) == (2, 1)


def test_a_put_is_seen_if_the_task_awaits_the_thread_late(q: Any) -> None:
    started, awaited = asyncio.Event(), threading.Event()

    def work(loop: Any, batch: Any) -> None:
        batch.append(b"first")
        loop.call_soon_threadsafe(started.set)
        awaited.wait()
        batch.append(b"second")

    async def main() -> None:
        loop = asyncio.get_running_loop()
        with q.batch() as batch, q.consumer() as consumer, consumer.reserve():
            future = loop.run_in_executor(None, work, loop, batch)
            await started.wait()
            loop.call_soon(awaited.set)
            await future

    with pytest.raises(mpqueue.UnsettledItem, match="not committed"):
        asyncio.run(main())


def test_a_generator_may_not_finish_the_batch_that_it_last_yielded(q: Any) -> None:
    def batches() -> Iterator[list[bytes]]:
        previous: list[bytes] = []
        while len(q):
            batch = []
            while not q.empty():
                batch.append(q.get())
            for job in previous:
                q.task_done(job)
            yield batch
            previous = batch

    with pytest.raises(mpqueue.UnsettledItem, match="can yield"):
        list(batches())
    with pytest.warns(RuntimeWarning, match="3 unacked items"):
        q.close()


def test_a_block_may_yield_any_kind_of_constant(q: Any) -> None:
    def progress() -> Iterator[object]:
        with q.consumer() as consumer, consumer.reserve():
            yield 1
            yield None

    assert (list(progress()), left(q)) == ([1, None], (2, 0))


def test_a_closed_queue_does_not_replace_an_exit(q: Any, open_queue: OpenQueue) -> None:
    with pytest.raises(SystemExit), next_job(q), q:
        sys.exit()
    with pytest.raises(mpqueue.Closed):
        q.task_done()
    assert left(open_queue(durability="none")) == (3, 0)


def test_canceling_many_blocks_lists_the_tasks_once(q: Any) -> None:
    async def work(item: Any) -> None:
        with item:
            await asyncio.Event().wait()

    async def main() -> None:
        jobs = asyncio.gather(*map(work, consumer.reserve_many(3)))
        await asyncio.sleep(0)
        jobs.cancel()
        with mock.patch("asyncio.all_tasks", wraps=asyncio.all_tasks) as all_tasks:
            await asyncio.gather(jobs, return_exceptions=True)
        assert all_tasks.call_count == 1

    with q.consumer() as consumer:
        asyncio.run(main())


def test_the_cost_of_get_in_a_thread_does_not_grow_with_the_batch(q: Any) -> None:
    q.put_many([b"job"] * 200)
    costs = asyncio.run(asyncio.to_thread(lambda: [steps(q.get) for _ in range(200)]))
    for _ in costs:
        q.task_done()
    assert min(costs[-10:]) == min(costs[10:20])


@pytest.mark.parametrize(
    ("statement", "dead"),
    [
        ("sys.exit(1)", 1),
        ("sys.exit(f'failed: {q}')", 1),
        ("exit(len('x'))", 1),
        ("sys.exit()", 0),
        ("sys.exit(0)", 0),
        ("raise SystemExit", 0),
        ("raise SystemExit()", 0),
        ("raise SystemExit(None)", 0),
        ("raise SystemExit(0) from None", 0),
        ("raise SystemExit(1)", 1),
        ("raise SystemExit(q.path)", 1),
        ("raise SystemExit(0 if not q.path else 1)", 1),
        ("raise SystemExit(1 if q.path else 0)", 1),
        ("if not q.path: sys.exit(1)", 0),
        ("print('exit', 1)", 0),
        ("exit = threading.Event(); exit.set()", 0),
    ],
)
def test_an_except_clause_that_exits_with_an_error_has_failed(
    q: Any, statement: str, dead: int
) -> None:
    code = f"q.get()\ntry: raise KeyError\nexcept KeyError:\n q.task_done()\n {statement}"
    with suppress(SystemExit):
        exec(code, {"q": q, "sys": sys, "threading": threading, "exit": sys.exit})
    assert left(q) == (2, dead)
