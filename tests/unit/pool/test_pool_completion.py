"""A job is acked only if the work that it returned or started has succeeded."""

import asyncio
import builtins
import contextlib
import functools
import gc
import multiprocessing
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue._pool.handler import _summarize
from pool_rig import Rig
from pool_rig import rig as rig

pytestmark = pytest.mark.extended
started: list[asyncio.Task[Any]] = []


def run(rig: Rig, handler: Any, **options: Any) -> mpqueue.Summary:
    return rig.run(handler, processes=1, start_method="fork", **{"max_attempts": 1, **options})


async def fail() -> None:
    raise KeyError("broken")


@pytest.mark.skipif(sys.version_info < (3, 15), reason="requires Python 3.15")
def test_work_is_found_in_the_types_that_python_3_15_adds(rig: Rig) -> None:
    results = {
        "frozendict": lambda: builtins.frozendict(a=ThreadPoolExecutor().submit(divmod, 1, 0)),
        "serialized": lambda: threading.serialize_iterator(map(str, [1])),
        "tee": lambda: threading.concurrent_tee(map(str, [1])),
        "plain": lambda: builtins.frozendict(a=1),
    }
    for name in results:
        rig.put(name)
    summary = run(rig, lambda value: results[value[2]]())
    assert (summary.done, summary.dead_lettered) == (1, 3)


def test_the_returned_value_decides_the_outcome(rig: Rig) -> None:
    cycle: list[object] = [1.5, {"a": (None, b"", Path())}, object()]
    cycle.append(cycle)

    async def async_generator() -> Any:
        yield

    def raise_warning() -> None:
        with warnings.catch_warnings(action="error"):
            warnings.warn("data was truncated", stacklevel=1)

    results = {
        "plain": lambda: [cycle, sqlite3.connect(":memory:").execute("SELECT 1")],
        "finished": lambda: [ThreadPoolExecutor().submit(int), asyncio.sleep(0)],
        "unwanted": lambda: mpqueue.Reject("unwanted"),
        "ZeroDivisionError": lambda: {"a": [ThreadPoolExecutor().submit(divmod, 1, 0)]},
        "UserWarning": lambda: ThreadPoolExecutor().submit(raise_warning),
        "KeyError": lambda: asyncio.sleep(0, [fail()]),
        "type map": lambda: map(str, [1]),
        "type function": lambda: lambda: cycle,
        "type partial": lambda: functools.partial(int, 1),
        "type method": lambda: Path().touch,
        "returned Path.mkdir": lambda: asyncio.sleep(0, Path().mkdir),
        "type _GeneratorContextManager": contextlib.contextmanager(lambda: (yield)),
        "type _AsyncGeneratorContextManager": contextlib.asynccontextmanager(async_generator),
        "Reject": lambda: mpqueue.Reject,
        "type _MainThread": lambda: (threading.main_thread(),),
    }
    rig.put(*results)
    assert run(rig, lambda value: results[value[2]]()).done == 2
    for index, name in list(enumerate(results))[2:]:
        letter = rig.dead()[index]
        assert name in (letter.last_failure or letter.reason)


def test_a_returned_greenlet_must_have_succeeded(rig: Rig) -> None:
    gevent = pytest.importorskip("gevent")
    results = {
        "finished": lambda: gevent.joinall([gevent.spawn(int)]),
        "ZeroDivisionError": lambda: gevent.joinall([gevent.spawn(divmod, 1, 0)]),
        "type Greenlet": lambda: gevent.spawn(int),
    }
    rig.put(*results)
    assert run(rig, lambda value: results[value[2]]()).done == 1
    for index, name in list(enumerate(results))[1:]:
        letter = rig.dead()[index]
        assert name in (letter.last_failure or letter.reason)


def test_other_returned_gevent_objects_must_have_succeeded(rig: Rig) -> None:
    pytest.importorskip("gevent")
    from gevent import event, pool, subprocess, threadpool

    def started(group: Any, join: bool = False) -> Any:
        group.spawn(int)
        if join:
            group.join()
        return group

    def finished(*call: Any) -> Any:
        (result := threadpool.ThreadPool(1).spawn(*call)).wait()
        return result

    results = {
        "finished": lambda: [started(pool.Pool(1), True), finished(int), subprocess.run("true")],
        "type Group": lambda: started(pool.Group()),
        "type Pool": lambda: {"pool": started(pool.Pool(1))},
        "type AsyncResult": event.AsyncResult,
        "ZeroDivisionError": lambda: finished(divmod, 1, 0),
        "type Popen": lambda: subprocess.Popen("cat", stdin=subprocess.PIPE),
        "status 1": lambda: subprocess.run("false"),
    }
    rig.put(*results)
    assert run(rig, lambda value: results[value[2]]()).done == 1
    for index, name in list(enumerate(results))[1:]:
        letter = rig.dead()[index]
        assert name in (letter.last_failure or letter.reason)


def test_an_exception_inside_a_returned_dict_is_data(rig: Rig) -> None:
    error = KeyError("broken")
    results = {
        "report": lambda: {"ok": 9, "errors": [error]},
        "async reports": lambda: asyncio.sleep(0, [{"error": error}]),
        "KeyError": lambda: [{"error": error}, [[error]]],
        "broken": lambda: asyncio.sleep(0, {"task": fail()}),
        "unwanted": lambda: {"error": mpqueue.Reject("unwanted")},
    }
    rig.put(*results)
    assert run(rig, lambda value: results[value[2]]()).done == 2
    for index, name in list(enumerate(results))[2:]:
        letter = rig.dead()[index]
        assert name in (letter.last_failure or letter.reason)


def test_the_tasks_of_a_job_decide_its_outcome(rig: Rig) -> None:
    async def nested(action: str) -> None:
        await asyncio.sleep(0)
        work = fail() if action == "late" else asyncio.to_thread((rig.directory / action).touch)
        started.append(asyncio.create_task(work))

    async def handle(value: list[str]) -> None:
        if value[2] == "handled":
            await asyncio.gather(fail(), return_exceptions=True)
        elif value[2] == "early":
            await asyncio.wait([asyncio.create_task(fail())])
        else:
            started.append(asyncio.create_task(nested(value[2])))

    rig.put("handled", "early", "late", "ok")
    assert run(rig, handle).done == 2
    assert sorted(rig.dead()) == [1, 2]
    assert (rig.directory / "ok").exists()


@pytest.mark.parametrize("own_loop", [True, False])
def test_a_failed_task_fails_the_job_unless_it_is_canceled(rig: Rig, own_loop: bool) -> None:
    async def handle(value: list[str]) -> None:
        winner, loser = asyncio.create_task(asyncio.sleep(0)), asyncio.create_task(fail())
        await winner
        assert loser.done()
        if value[2] == "cancel":
            loser.cancel()

    rig.put("cancel", "forget")
    assert run(rig, (lambda value: asyncio.run(handle(value))) if own_loop else handle).done == 1
    assert "KeyError" in rig.dead()[1].last_failure
    assert "cancel()" in rig.dead()[1].last_failure


@pytest.mark.parametrize("first_use", [False, True])
def test_a_long_lived_task_uses_up_no_attempt(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, first_use: bool
) -> None:
    monkeypatch.setattr("mpqueue._pool.completion.TASK_WAIT_SECONDS", 0.01)

    async def keep_alive() -> None:
        while True:
            await asyncio.create_task(asyncio.sleep(0))

    async def connect(value: object = None) -> None:
        if not started:
            started.append(asyncio.create_task(keep_alive()))
        await asyncio.sleep(0)
        assert not started[0].done()

    rig.put("ok", "ok")
    summary = run(rig, connect, initializer=None if first_use else connect)
    assert summary == mpqueue.Summary(done=2)


@pytest.mark.parametrize("limit", [None, 1, 2])
def test_a_job_that_always_leaves_a_task_running_is_dead_lettered(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, limit: int | None
) -> None:
    monkeypatch.setattr("mpqueue._pool.completion.TASK_WAIT_SECONDS", 0)

    async def handle(value: object) -> None:
        started.append(asyncio.create_task(asyncio.Event().wait()))

    rig.put("ok")
    assert run(rig, handle, max_tasks_per_worker=limit).done == 0
    assert "still running" in rig.dead()[0].last_failure


def test_a_job_ignores_the_exception_under_which_its_worker_was_forked(
    open_queue: OpenQueue,
) -> None:
    q = open_queue(key_window=10)
    q.put(b"page", key="page")
    pool = mpqueue.WorkerPool(
        q, lambda page: q.put(page, key="page"), processes=1, max_attempts=1, start_method="fork"
    )
    try:
        raise ImportError
    except ImportError:
        assert pool.run(until_empty=True).done == 1


def test_errors_that_python_only_prints_fail_the_job(rig: Rig) -> None:
    async def handle(value: list[str]) -> None:
        if value[2] == "KeyError":
            asyncio.gather(fail(), fail())
        elif value[2] == "never awaited":
            fail()
        elif value[2] == "ZeroDivisionError":
            thread = threading.Thread(target=divmod, args=(1, 0))
            thread.start()
            thread.join()

    reasons = ["KeyError", "never awaited", "ZeroDivisionError"]
    rig.put(*reasons, "ok")
    assert run(rig, handle).done == 1
    for index, reason in enumerate(reasons):
        assert reason in rig.dead()[index].last_failure


def test_a_coroutine_from_an_executor_fails_only_its_own_job(rig: Rig) -> None:
    # An executor's thread can keep a result until after the job. Simulate that with `kept`.
    kept: list[object] = []

    async def handle(value: list[str]) -> None:
        kept.clear()
        if value[2] == "unawaited":
            kept.append(await asyncio.to_thread(asyncio.sleep, 0))
        else:
            await (await asyncio.to_thread(asyncio.sleep, 0))

    rig.put("unawaited", "awaited")
    assert run(rig, handle).done == 1
    assert "an executor does not run an `async def` function" in rig.dead()[0].last_failure


def test_errors_in_other_loops_and_in_executors_fail_the_job(rig: Rig) -> None:
    async def start_task() -> None:
        await asyncio.wait([asyncio.create_task(fail())])

    async def start_call(divisor: int) -> None:
        loop, returned = asyncio.get_running_loop(), threading.Event()
        loop.run_in_executor(None, lambda: returned.wait() / divisor)
        loop.call_later(0.01, returned.set)

    async def handle_error() -> None:
        await asyncio.gather(asyncio.to_thread(divmod, 1, 0), return_exceptions=True)

    jobs = {
        "KeyError": lambda: asyncio.run(start_task()),
        "ZeroDivisionError": lambda: start_call(0),
        "ok": lambda: start_call(1),
        "handled": handle_error,
        "handled in its own loop": lambda: asyncio.run(handle_error()),
    }
    rig.put(*jobs)
    assert run(rig, lambda value: jobs[value[2]]()).done == 3
    for index, reason in enumerate(list(jobs)[:2]):
        assert reason in rig.dead()[index].last_failure


@pytest.mark.parametrize("kind", ["run", "Popen", "Process", "asyncio"])
def test_a_returned_process_must_have_succeeded(rig: Rig, kind: str) -> None:
    async def in_loop(command: str) -> object:
        await (process := await asyncio.create_subprocess_shell(command)).wait()
        return process

    def handle(value: list[str]) -> object:
        command = f"exit {value[2]}"
        if kind == "run":
            return subprocess.run(command, shell=True, check=False)
        if kind == "asyncio":
            return in_loop(command)
        if kind == "Popen":
            (child := subprocess.Popen(command, shell=True)).wait()
            return child
        process = multiprocessing.get_context("fork").Process(target=os._exit, args=[int(value[2])])
        process.start()
        process.join()
        if not process.exitcode:
            process.close()
        return process

    rig.put("3", "0")
    assert run(rig, handle).done == 1
    assert "status 3" in rig.dead()[0].last_failure


@pytest.mark.parametrize("cause", ["inherited", "ignored by the job", "reaped"])
def test_a_lost_exit_status_is_not_a_success(rig: Rig, cause: str) -> None:
    def handle(_: object) -> object:
        if cause == "inherited":
            subprocess.run(["false"], check=True)
            return None
        if cause == "reaped":
            os.waitpid((child := subprocess.Popen(["false"])).pid, 0)
            return child
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        return subprocess.run(["false"], check=False)

    rig.put("job")
    inherited = signal.SIG_IGN if cause == "inherited" else signal.SIG_DFL
    previous = signal.signal(signal.SIGCHLD, inherited)
    try:
        assert run(rig, handle).done == 0
    finally:
        signal.signal(signal.SIGCHLD, previous)
    assert "status" in rig.dead()[0].last_failure


def test_an_uncommitted_batch_fails_the_job(rig: Rig) -> None:
    kept: list[mpqueue.Batch] = []

    def append(keep: bool) -> mpqueue.Batch:
        batch = mpqueue.Queue(rig.directory / "out").batch()
        batch.append(b"result")
        kept.extend([batch] * keep)
        return batch

    async def in_loop(keep: bool) -> None:
        append(keep)

    jobs = {
        "kept": lambda: append(True),
        "kept by a coroutine": lambda: in_loop(True),
        "dropped in another loop": lambda: asyncio.run(in_loop(False)),
        "committed": lambda: append(True).commit(),
    }
    rig.put(*jobs)
    assert run(rig, lambda value: jobs[value[2]]()).done == 1
    assert ["commit" in rig.dead()[index].last_failure for index in range(3)] == [True] * 3


@pytest.mark.parametrize("own_loop", [True, False])
def test_a_kept_task_fails_only_the_job_that_started_it(rig: Rig, own_loop: bool) -> None:
    async def handle(value: list[str]) -> None:
        work = fail if value[2] == "bad" else lambda: asyncio.sleep(0)
        started[:] = [asyncio.create_task(work()) for _ in range(2)]
        await asyncio.wait(started)
        gc.collect()

    rig.put("bad", "good")
    assert run(rig, (lambda value: asyncio.run(handle(value))) if own_loop else handle).done == 1
    assert b"bad" in rig.dead()[0].body


def test_a_failed_executor_call_fails_only_the_job_that_started_it(rig: Rig) -> None:
    async def handle(value: list[str]) -> None:
        started.clear()
        gc.collect()
        if value[2] == "bad":
            loop = asyncio.get_running_loop()
            started.extend(loop.run_in_executor(None, divmod, 1, 0) for _ in range(2))

    rig.put("bad", "good")
    assert run(rig, handle).done == 1
    assert list(rig.dead()) == [0]


def test_an_iterator_without_pending_work_is_accepted(rig: Rig) -> None:
    finished = (each for each in "a")
    results = {"harmless": [iter(list(finished)), iter({1: 2}), finished], "": iter([KeyError()])}
    rig.put(*results)
    assert run(rig, lambda value: results[value[2]]).done == 1
    assert "KeyError" in rig.dead()[1].last_failure


@pytest.mark.parametrize("wrap", [lambda f: f, functools.partial, functools.singledispatch])
def test_an_annotation_may_use_an_undefined_name(rig: Rig, wrap: Any) -> None:
    exec("def handle(value: Missing): pass", namespace := {})
    rig.put("job")
    assert run(rig, wrap(namespace["handle"])).done == 1


def start_daemon() -> object:
    thread = threading.Thread(target=threading.Event().wait, daemon=True)
    thread.start()
    return "server", thread


async def start_keep_alive() -> object:
    started.append(asyncio.create_task(asyncio.Event().wait()))
    return started[-1]


@pytest.mark.parametrize("initializer", [start_daemon, start_keep_alive])
def test_an_initializer_may_return_its_background_work(rig: Rig, initializer: Any) -> None:
    rig.put("job")
    assert run(rig, len, initializer=initializer).done == 1


def connect_in_generator() -> Any:
    yield


async def connect_in_async_generator() -> Any:
    yield


@pytest.mark.parametrize(
    "initializer",
    [
        connect_in_generator,
        connect_in_async_generator,
        contextlib.contextmanager(connect_in_generator),
    ],
)
def test_an_initializer_that_yields_is_refused(rig: Rig, initializer: Any) -> None:
    rig.put("job")
    with pytest.raises(mpqueue.WorkerStartError, match="remove its `yield`"):
        run(rig, len, initializer=initializer)
    assert len(rig.q) == 1


@pytest.mark.parametrize(("length", "marker"), [(300, ""), (301, "...")])
def test_a_shortened_error_message_ends_with_an_ellipsis(length: int, marker: str) -> None:
    assert _summarize(ValueError("x" * length)) == f"ValueError: {'x' * 300}{marker}"


@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
def test_a_kept_task_is_checked_if_the_job_imports_its_event_loop(rig: Rig, library: str) -> None:
    (rig.directory / "jobs.py").write_text(f"""
import sys

class Tracer:  # Like the finders of instrumentation libraries, it delegates to all others.
    def find_spec(*args):
        specs = (each.find_spec(*args) for each in sys.meta_path if each is not Tracer)
        return next(filter(None, specs), None)

sys.meta_path.insert(0, Tracer)

async def fail():
    raise KeyError("broken")

async def main():
    import asyncio
    global kept
    await asyncio.wait([kept := asyncio.create_task(fail())])

def run(_):
    assert "{library}" not in sys.modules, "the worker must not spend its startup on this import"
    import {library}
    assert type({library}.__loader__) is type(__loader__)
    {library}.run(main())
""")
    rig.put("job")
    work = f"{sys.executable} -m mpqueue work spool jobs:run -j1 --until-empty --max-attempts 1"
    subprocess.run(work.split(), cwd=rig.directory, check=False)
    assert "KeyError" in rig.dead()[0].last_failure
