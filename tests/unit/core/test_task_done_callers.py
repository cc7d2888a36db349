"""task_done() does not ack an item when its callers show that the work may be unfinished."""

import asyncio
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import BrokenExecutor, Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue._core.tasks import Tasks


@pytest.fixture
def q(open_queue: OpenQueue) -> Any:
    queue = open_queue(durability="none")
    queue.put_many([b"a", b"b", b"c"])
    return queue


def left(q: Any) -> tuple[int, int]:
    return len(q), len(q.dead)


def fetch(q: Any) -> Any:
    return q.get_nowait()


def finish(q: Any) -> None:
    q.task_done()


@contextmanager
def next_job(q: Any) -> Iterator[Any]:
    job = q.get_nowait()
    try:
        yield job
    finally:
        q.task_done()


def consume(source: Any) -> None:
    async def read_all() -> None:
        async for _ in source:
            pass

    with suppress(mpqueue.Empty):
        asyncio.run(read_all()) if hasattr(source, "__anext__") else list(source)


def helpers(q: Any) -> Iterator[Any]:
    while True:
        yield fetch(q)
        finish(q)


def comprehension(q: Any) -> Iterator[Any]:
    batch = [q.get() for _ in range(3)]
    yield from batch
    for _ in batch:
        q.task_done()


def fetched_earlier(q: Any) -> Iterator[Any]:
    def values(batch: list[Any]) -> Iterator[Any]:
        for job in batch:
            yield job
            q.task_done(job)

    return values([q.get(), q.get()])


def context_manager(q: Any) -> Iterator[Any]:
    while True:
        with next_job(q) as job:
            yield job


class IteratorClass:
    def __init__(self, q: Any) -> None:
        self.q, self.started = q, False

    def __iter__(self) -> Any:
        return self

    def __next__(self) -> Any:
        if self.started:
            self.q.task_done()
        self.started = True
        return self.q.get_nowait()


async def get_in_a_thread(q: Any) -> AsyncIterator[Any]:
    while True:
        yield await asyncio.to_thread(q.get_nowait)
        await asyncio.sleep(0)
        q.task_done()


async def both_in_a_thread(q: Any) -> AsyncIterator[Any]:
    while True:
        yield await asyncio.to_thread(fetch, q)
        await asyncio.to_thread(q.task_done)


SOURCES = [helpers, comprehension, fetched_earlier, context_manager, IteratorClass]


@pytest.mark.parametrize("source", [*SOURCES, get_in_a_thread, both_in_a_thread])
def test_a_request_for_the_next_value_does_not_ack(q: Any, source: Any) -> None:
    with pytest.raises(mpqueue.UnsettledItem, match="can yield between"):
        consume(source(q))
    assert left(q) == (3, 0)


def test_the_fast_path_does_not_hide_a_generator(q: Any) -> None:
    def source() -> Iterator[Any]:
        while True:
            yield fetch(q)
            q.task_done()

    fetch(q)
    q.task_done()
    with pytest.raises(mpqueue.UnsettledItem):
        consume(source())
    assert left(q) == (2, 0)


def results(q: Any) -> Iterator[Any]:
    yield q.path
    while True:
        with next_job(q) as job:
            result = job.upper()
        yield result


def progress(q: Any) -> Iterator[Any]:
    while True:
        fetch(q)
        yield "starting"
        finish(q)


def results_of_a_batch(q: Any) -> Iterator[Any]:
    def process(batch: list[Any]) -> Iterator[Any]:
        yield len(batch)
        for job in batch:
            q.task_done(job)
            yield job.upper()

    return process([q.get() for _ in range(3)])


def one_call_per_job(q: Any) -> Iterator[Any]:
    while True:
        yield (lambda: (fetch(q), finish(q)))()


async def results_with_heartbeats(q: Any) -> AsyncIterator[Any]:
    while True:
        yield q.path
        await asyncio.to_thread(q.get_nowait)
        await asyncio.to_thread(q.task_done)


@pytest.mark.parametrize(
    "source", [results, progress, results_of_a_batch, one_call_per_job, results_with_heartbeats]
)
def test_a_generator_can_process_items_itself(q: Any, source: Any) -> None:
    consume(source(q))
    assert left(q) == (0, 0)


def end(future: Any, outcome: str) -> None:
    if outcome == "canceled":
        future.cancel()
    elif outcome == "failed":
        future.set_exception(OSError())
    else:
        future.set_result(None)


@pytest.mark.parametrize("kind", ["pending", "already done", "asyncio"])
@pytest.mark.parametrize(
    ("outcome", "expected"), [("done", (1, 0)), ("canceled", (2, 0)), ("failed", (1, 1))]
)
def test_a_done_callback_follows_its_future(q: Any, kind: str, outcome: str, expected: Any) -> None:
    async def with_asyncio(outcome: str) -> None:
        future = asyncio.get_running_loop().create_future()
        future.add_done_callback(lambda _: finish(q))
        end(future, outcome)
        await asyncio.gather(future, return_exceptions=True)
        await asyncio.sleep(0)

    for each in ("done", outcome):  # The first job must not open the fast path.
        q.get()
        future: Future[None] = Future()
        steps = [partial(future.add_done_callback, lambda _: finish(q)), partial(end, future, each)]
        if kind == "asyncio":
            steps = [partial(asyncio.run, with_asyncio(each))]
        for step in reversed(steps) if kind == "already done" else steps:
            step()
    assert left(q) == expected and q.unfinished_tasks == 1


@pytest.mark.parametrize("route", ["executor", "task"])
@pytest.mark.parametrize(
    ("outcome", "expected"), [("done", (2, 0)), ("canceled", (3, 0)), ("failed", (2, 1))]
)
def test_a_done_callback_can_send_the_call_to_a_thread(
    q: Any, route: str, outcome: str, expected: Any
) -> None:
    async def main() -> None:
        def callback(_: object) -> None:
            if route == "executor":
                sent.set_result(loop.run_in_executor(None, q.task_done, value))
            else:
                sent.set_result(loop.create_task(asyncio.to_thread(q.task_done)))

        loop, value = asyncio.get_running_loop(), await asyncio.to_thread(q.get)
        future, sent = loop.create_future(), loop.create_future()
        future.add_done_callback(callback)
        end(future, outcome)
        await asyncio.gather(future, await sent, return_exceptions=True)

    asyncio.run(main())
    assert left(q) == expected and q.unfinished_tasks == 2


def test_a_done_callback_that_inspects_the_failure_does_not_ack(q: Any) -> None:
    q.get()
    future: Future[None] = Future()
    future.add_done_callback(lambda done: (done.exception(), q.task_done()))
    end(future, "failed")
    assert left(q) == (2, 1)


@pytest.mark.parametrize("error", [KeyboardInterrupt(), BrokenExecutor()], ids=repr)
def test_a_done_callback_cannot_handle_an_interruption(q: Any, error: BaseException) -> None:
    q.get()
    future: Future[None] = Future()
    future.add_done_callback(lambda done: (done.exception(), q.task_done()))
    future.set_exception(error)
    assert left(q) == (3, 0)


def work(job: bytes) -> None:
    if job == b"c":
        raise KeyboardInterrupt


@pytest.mark.parametrize("helper", [False, True])
def test_a_caught_keyboard_interrupt_prevents_the_ack(q: Any, helper: bool) -> None:
    while True:
        job = q.get_nowait()
        try:
            work(job)
        except KeyboardInterrupt, SystemExit:
            break
        finally:
            finish(q) if helper else q.task_done()
    assert left(q) == (1, 0) and q.join(0)


def test_a_clause_that_catches_any_exit_and_leaves_prevents_the_ack(q: Any) -> None:
    while True:
        job = q.get_nowait()
        try:
            work(job)
        except BaseException:
            break
        finally:
            q.task_done()
    assert left(q) == (1, 0)


def test_a_clause_that_exits_after_a_keyboard_interrupt_is_allowed(q: Any) -> None:
    def loop() -> None:
        while True:
            job = q.get_nowait()
            try:
                work(job)
            except KeyboardInterrupt:
                sys.exit(130)
            finally:
                q.task_done()

    with pytest.raises(SystemExit):
        loop()
    assert left(q) == (1, 0)


def test_the_queue_can_be_drained_after_a_keyboard_interrupt(q: Any) -> None:
    try:
        work(b"c")
    except KeyboardInterrupt:
        pass
    finally:
        while not q.empty():
            q.get()
            q.task_done()
    assert left(q) == (0, 0)


@pytest.mark.parametrize(
    ("kind", "expected"), [(asyncio.CancelledError, (2, 0)), (OSError, (1, 1)), (KeyError, (1, 0))]
)
def test_a_function_in_a_thread_sees_the_awaiting_coroutine(
    q: Any, kind: type[BaseException], expected: Any
) -> None:
    async def job(step: Callable[[], Any]) -> None:
        await asyncio.to_thread(lambda: q.get())
        try:
            with suppress(KeyError):
                step()
        finally:
            await asyncio.to_thread(lambda: q.task_done())

    def fail() -> None:
        raise kind

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1, "asyncio"))
        await job(int)
        await job(fail)

    with suppress(kind):
        asyncio.run(main())
    assert left(q) == expected


def test_a_failing_coroutine_can_drain_the_queue_in_a_thread(q: Any) -> None:
    async def main() -> None:
        try:
            raise OSError
        finally:
            await asyncio.to_thread(lambda: [q.task_done(q.get()) for _ in range(3)])

    with suppress(OSError):
        asyncio.run(main())
    assert left(q) == (0, 0)


def test_a_worker_thread_is_not_affected_by_a_later_failure_of_its_task(q: Any) -> None:
    started, failing = threading.Event(), threading.Event()

    def worker() -> None:
        q.get()
        started.set()
        failing.wait()
        q.task_done()

    async def main() -> None:
        loop = asyncio.get_running_loop()
        running = loop.run_in_executor(None, worker)
        try:
            await asyncio.to_thread(started.wait)
            raise OSError
        finally:
            loop.call_soon(failing.set)
            await running

    with suppress(OSError):
        asyncio.run(main())
    assert left(q) == (2, 0)


@pytest.mark.extended
@pytest.mark.parametrize("runner", ["anyio on asyncio", "anyio on trio", "trio"])
def test_a_function_in_a_worker_thread_sees_the_awaiting_coroutine(q: Any, runner: str) -> None:
    to_thread = pytest.importorskip(f"{runner.split()[0]}.to_thread")

    async def main() -> None:
        for divisor in (1, 1, 0):
            value = await to_thread.run_sync(q.get)
            try:
                divmod(1, divisor)
            finally:
                await to_thread.run_sync(lambda value: q.task_done(value), value)

    with pytest.raises(ZeroDivisionError):
        pytest.importorskip("anyio").run(main, backend=runner.split()[-1])
    assert left(q) == (0, 1)


def wait_for(awaitable: Any) -> Any:
    return asyncio.wait_for(awaitable, 60)


@pytest.mark.parametrize("wait", [asyncio.shield, wait_for, lambda future: asyncio.wait([future])])
def test_an_executor_call_sees_a_coroutine_that_waits_indirectly(q: Any, wait: Any) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        for divisor in (1, 1, 0):
            await wait(loop.run_in_executor(None, q.get))
            try:
                divmod(1, divisor)
            finally:
                await wait(loop.run_in_executor(None, finish, q))

    with pytest.raises(ZeroDivisionError):
        asyncio.run(main())
    assert left(q) == (0, 1)


@pytest.mark.extended
@pytest.mark.parametrize("guard", [asyncio.shield, wait_for, lambda c: wait_for(asyncio.shield(c))])
@pytest.mark.parametrize("threaded", [False, True])
def test_a_guarded_cleanup_sees_the_awaiting_coroutine(q: Any, guard: Any, threaded: bool) -> None:
    async def clean_up() -> None:
        await asyncio.sleep(0)
        q.task_done()

    async def handle(error: type[BaseException] | None) -> None:
        await asyncio.to_thread(q.get)
        try:
            if error:
                raise error
        finally:
            await guard(asyncio.to_thread(finish, q) if threaded else clean_up())

    async def main() -> None:
        for error in (None, ValueError, asyncio.CancelledError):
            with suppress(ValueError, asyncio.CancelledError):
                await handle(error)

    asyncio.run(main())
    assert left(q) == (1, 1)
    assert [letter.body for letter in q.dead] == [b"b"]


def test_a_worker_task_is_not_affected_by_a_failing_task_that_waits_for_it(q: Any) -> None:
    async def work() -> None:
        for _ in range(3):
            fetch(q)
            await asyncio.sleep(0)
            finish(q)

    async def main() -> None:
        worker = asyncio.create_task(work())
        try:
            await asyncio.sleep(0)
            raise KeyError
        finally:
            await wait_for(worker)

    with pytest.raises(KeyError):
        asyncio.run(main())
    assert left(q) == (0, 0)


@pytest.mark.parametrize("finisher", [mpqueue.Queue.task_done, finish])
def test_an_exit_stack_callback_sees_a_failed_cleanup(q: Any, finisher: Any) -> None:
    for target in "/dev/null", "/dev/null", "/dev/full":
        with suppress(OSError), ExitStack() as stack:
            body = q.get()
            stack.callback(finisher, q)
            stack.enter_context(open(target, "wb")).write(body)
    assert left(q) == (0, 1)


def test_an_exit_stack_callback_can_finish_other_items_after_a_failed_cleanup(q: Any) -> None:
    def drain() -> None:
        while not q.empty():
            q.get()
            q.task_done()

    with suppress(OSError), ExitStack() as stack:
        stack.callback(drain)
        stack.enter_context(open("/dev/full", "wb")).write(b"x")
    assert left(q) == (0, 0)


@pytest.mark.parametrize("in_thread", [False, True])
def test_a_task_that_handles_a_shared_exception_does_not_hide_it(q: Any, in_thread: bool) -> None:
    async def work(login: Any) -> None:
        q.get()
        try:
            await login
        finally:
            await asyncio.sleep(0)
            await asyncio.to_thread(finish, q) if in_thread else finish(q)

    async def main() -> None:
        login = asyncio.get_running_loop().create_future()
        login.set_exception(OSError())
        worker = asyncio.create_task(work(login))
        await asyncio.sleep(0)
        try:
            await login
        except OSError:
            await asyncio.gather(worker, return_exceptions=True)

    asyncio.run(main())
    assert left(q) == (2, 1)


def finish_after_a_failed_cleanup(q: Any) -> None:
    try:
        raise KeyError
    except KeyError:
        q.task_done()


@pytest.mark.parametrize("helper", [False, True])
@pytest.mark.parametrize(("kind", "expected"), [(OSError, (2, 1)), (KeyboardInterrupt, (3, 0))])
def test_a_nested_except_does_not_hide_a_propagating_exception(
    q: Any, kind: Any, expected: Any, helper: bool
) -> None:
    q.get()
    with suppress(kind):
        try:
            raise kind
        finally:
            try:
                finish_after_a_failed_cleanup(q) if helper else int("cleanup")
            except ValueError:
                q.task_done()
    assert left(q) == expected


def test_a_nested_except_acks_only_if_the_outer_clause_handles_its_exception(q: Any) -> None:
    q.get()
    try:
        raise OSError
    except OSError:
        try:
            raise KeyError
        except KeyError:
            q.task_done()
    assert left(q) == (2, 0)
    q.get()
    with suppress(OSError):
        try:
            raise OSError
        except OSError:
            try:
                raise KeyError
            except KeyError:
                q.task_done()
            raise
    assert left(q) == (1, 1)


def test_a_handled_exception_that_replaced_another_one_acks(q: Any) -> None:
    async def main() -> None:
        q.get()
        try:
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        except TimeoutError:
            q.task_done()

    asyncio.run(main())
    assert left(q) == (2, 0)


@pytest.mark.parametrize("auto_ack", [False, True])
def test_a_canceled_get_in_a_thread_leaves_the_next_item(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, auto_ack: bool
) -> None:
    async def main() -> None:
        def cancel_and_wait(*args: Any) -> Any:
            task.get_loop().call_soon_threadsafe(task.cancel)
            return wait(*args)

        task: Any = asyncio.current_task()
        with monkeypatch.context() as patch, suppress(asyncio.CancelledError):
            patch.setattr(Tasks, "_wait", cancel_and_wait)
            await asyncio.to_thread(q.get)
        q.put(b"late")

    q, wait = open_queue(auto_ack=auto_ack), Tasks._wait
    asyncio.run(main())
    assert q.get_nowait() == b"late"


def test_threads_that_one_task_waits_for_do_not_share_their_puts(q: Any) -> None:
    step = threading.Barrier(2, timeout=30)

    def produce() -> None:
        step.wait()
        with q.batch() as batch:
            batch.append(b"d")
            step.wait()
            step.wait()

    def consume() -> None:
        q.get()
        step.wait()
        step.wait()
        try:
            q.task_done()
        finally:
            step.wait()

    async def main() -> None:
        loop = asyncio.get_running_loop()
        futures = [loop.run_in_executor(None, function) for function in (produce, consume)]
        await asyncio.wait(futures)
        await asyncio.gather(*futures)

    asyncio.run(main())
    assert left(q) == (3, 0)
