"""Work that a signal interrupts is not acked, even if the application catches the exception."""

import asyncio
import signal
import sqlite3
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from functools import partial
from pathlib import Path
from subprocess import CalledProcessError
from types import SimpleNamespace
from typing import Any

import pytest

import mpqueue
from conftest import RunPython
from mpqueue.inbox import Inbox, TransactionError
from mpqueue.stores import SqliteStore, StoreQueue


@pytest.fixture(params=["queue", "store"])
def q(request: pytest.FixtureRequest, spool: Path) -> Iterator[Any]:
    native = request.param == "queue"
    with mpqueue.Queue(spool) if native else StoreQueue(SqliteStore(spool)) as queue:
        queue.put_many([b"a", b"b", b"c", b"interrupted", b"e", b"f"])
        yield queue


def work(body: bytes, number: int = signal.SIGINT) -> None:
    with suppress(KeyboardInterrupt, SystemExit):
        if body == b"interrupted":
            signal.raise_signal(number)


def remaining(consumer: Any) -> list[bytes]:
    return [item.body for item in consumer.drain(ack="on_read")]


def raise_exit(number: int, _: object) -> None:
    raise SystemExit(128 + number)


def exit_through_a_helper(number: int, frame: object) -> None:
    raise_exit(number, frame)


class Service:
    def __call__(self, number: int, _: object) -> None:
        if number:
            sys.exit()


def exit_on_another_signal(number: int, _: object) -> None:
    if number != signal.SIGINT:
        sys.exit(1)


def call_a_method_named_exit(*_: object) -> None:
    SimpleNamespace(exit=int).exit()


@pytest.mark.parametrize(
    "handler", [signal.default_int_handler, partial(raise_exit), exit_through_a_helper, Service()]
)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_with_block_releases_the_interrupted_item(q: Any, number: int, handler: Any) -> None:
    previous = signal.signal(number, handler)
    try:
        with q.consumer() as consumer:
            for item in consumer.drain():
                with item:
                    work(item.body, number)
            item = consumer.reserve(0)
            assert (item.body, item.attempts, len(q)) == (b"interrupted", 1, 1)
            item.ack()
    finally:
        signal.signal(number, previous)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_handler_may_be_installed_before_each_item(q: Any, number: int) -> None:
    with q.consumer() as consumer:
        previous = signal.signal(number, raise_exit)
        try:
            for item in consumer.drain():
                signal.signal(number, raise_exit)
                with item:
                    work(item.body, number)
        finally:
            signal.signal(number, previous)
        assert remaining(consumer) == [b"interrupted"]


def test_a_batch_block_releases_its_items(spool: Path) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        q.put_many([b"a", b"interrupted"])
        with consumer.reserve_buffer(2) as batch:
            for body in batch:
                work(bytes(body))
        assert remaining(consumer) == [b"a", b"interrupted"]


def test_an_inbox_rolls_back_the_interrupted_transaction(q: Any, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "app.db")) as db, q.consumer() as consumer:
        db.execute("PRAGMA journal_mode=WAL")
        db.execute("CREATE TABLE steps (name)")
        inbox = Inbox(db, consumer)
        with pytest.raises(TransactionError, match="Ctrl-C"), inbox.once(consumer.reserve()):
            db.execute("INSERT INTO steps VALUES ('debit')")
            work(b"interrupted")
        assert db.execute("SELECT * FROM steps").fetchall() == []
        assert [item.attempts for item in consumer.drain(ack="on_read")] == [1] * 6


def test_task_done_keeps_only_the_interrupted_item(q: Any) -> None:
    for _ in range(6):
        work(q.get())
        q.task_done()
    assert (len(q), len(q.dead)) == (1, 0)


def test_a_handler_that_does_not_raise_lets_the_item_finish(q: Any) -> None:
    with q.consumer() as consumer:
        previous = signal.signal(signal.SIGINT, lambda *_: None)
        try:
            for item in consumer.drain():
                with item:
                    work(item.body)
        finally:
            signal.signal(signal.SIGINT, previous)
    assert len(q) == 0


@pytest.mark.parametrize("handler", [exit_on_another_signal, call_a_method_named_exit])
def test_a_handler_that_may_return_lets_the_item_finish(q: Any, handler: Any) -> None:
    previous = signal.signal(signal.SIGINT, handler)
    try:
        with q.consumer() as consumer:
            for item in consumer.drain():
                with item:
                    work(item.body)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert len(q) == 0


def test_a_block_that_catches_a_cancellation_by_a_signal_handler_does_not_ack(q: Any) -> None:
    async def main() -> None:
        task = asyncio.current_task()
        assert task is not None
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        with q.consumer() as consumer, consumer.reserve(), suppress(asyncio.CancelledError):
            signal.raise_signal(signal.SIGTERM)
            await asyncio.Event().wait()

    asyncio.run(main())
    assert len(q) == 6


def test_other_threads_are_not_interrupted(q: Any) -> None:
    with q.consumer() as consumer, ThreadPoolExecutor(1) as thread:
        item = consumer.reserve(0)
        thread.submit(item.__enter__).result()
        work(b"interrupted")
        thread.submit(item.__exit__, None, None, None).result()
    assert len(q) == 5


async def work_async(body: bytes) -> None:
    if body == b"interrupted":
        signal.raise_signal(signal.SIGINT)
        await asyncio.Event().wait()


def test_a_block_that_catches_ctrl_c_from_asyncio_run_does_not_ack(q: Any) -> None:
    with q.consumer() as consumer:
        for item in consumer.drain():
            with item, suppress(KeyboardInterrupt):
                asyncio.run(work_async(item.body))
        assert remaining(consumer) == [b"interrupted"]
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_ctrl_c_is_noticed_after_the_block_has_called_asyncio_run(q: Any) -> None:
    for _ in range(6):
        body = q.get()
        asyncio.run(work_async(b""))
        work(body)
        q.task_done()
    assert (len(q), len(q.dead)) == (1, 0)


def test_a_handler_that_prepares_for_a_second_ctrl_c_lets_the_item_finish(q: Any) -> None:
    signal.signal(signal.SIGINT, lambda number, _: signal.signal(number, previous))
    previous = signal.default_int_handler
    with q.consumer() as consumer:
        for item in consumer.drain():
            with item:
                work(item.body)
    assert len(q) == 0


def test_the_application_sees_only_its_own_handlers_and_frames(q: Any) -> None:
    with q.consumer():
        previous = signal.signal(signal.SIGINT, raise_exit)
        with pytest.raises(SystemExit) as raised:
            signal.raise_signal(signal.SIGINT)
        assert signal.signal(signal.SIGINT, previous) is raise_exit
    assert previous is signal.default_int_handler
    assert [entry.name for entry in raised.traceback][1:] == ["raise_exit"]


@pytest.mark.parametrize("thread", ["main", "other"])
def test_a_native_handler_stays_installed(run_python: RunPython, spool: Path, thread: str) -> None:
    script = """
        import faulthandler, signal, sys, mpqueue
        from concurrent.futures import ThreadPoolExecutor

        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        # faulthandler can crash if it prints a thread that is exiting.
        faulthandler.register(signal.SIGTERM, sys.stdout, all_threads=False, chain=True)
        with mpqueue.Queue(sys.argv[1]) as q:
            q.put(b"job")
            call = ThreadPoolExecutor().submit(q.consumer if sys.argv[2] == "other" else int)
            with call.result() or q.consumer() as consumer, consumer.reserve():
                try:
                    signal.raise_signal(signal.SIGTERM)
                except SystemExit:
                    pass
            print("left:", len(q))
        """
    output = run_python(script, spool, thread)
    assert "most recent call first" in output and output.endswith("left: 1\n")


def test_a_loop_in_another_thread_notices_the_signal(run_python: RunPython, spool: Path) -> None:
    script = """
        import asyncio, contextlib, signal, sys, threading, mpqueue

        async def main():
            global cancel
            loop, task = asyncio.get_running_loop(), asyncio.current_task()
            cancel = lambda: loop.call_soon_threadsafe(task.cancel)
            with q.consumer() as consumer, consumer.reserve():
                with contextlib.suppress(asyncio.CancelledError):
                    started.set()
                    await asyncio.Event().wait()

        signal.signal(signal.SIGTERM, lambda *_: cancel())
        with mpqueue.Queue(sys.argv[1]) as q:
            q.put(b"job")
            started = threading.Event()
            (thread := threading.Thread(target=asyncio.run, args=[main()])).start()
            started.wait()
            signal.raise_signal(signal.SIGTERM)
            thread.join()
            print(len(q))
        """
    assert run_python(script, spool) == "1\n"


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGQUIT])
def test_another_signal_interrupts_work_if_its_handler_raises(open_queue: Any, number: int) -> None:
    q = open_queue()
    q.put(b"job")
    with q.consumer() as consumer:
        for handler, left in (signal.default_int_handler, 1), (lambda *_: None, 0):
            previous = signal.signal(number, handler)
            with consumer.reserve(0), suppress(KeyboardInterrupt):
                signal.raise_signal(number)
            signal.signal(number, previous)
            assert len(q) == left


@pytest.mark.extended
@pytest.mark.parametrize("opener", ["mpqueue.Queue(sys.argv[1])", "StoreQueue(MemoryStore())"])
def test_a_caught_cancellation_causes_a_retry_without_any_signal(
    run_python: RunPython, spool: Path, opener: str
) -> None:
    script = f"""
        import asyncio, contextlib, sys, mpqueue
        from mpqueue.stores import MemoryStore, StoreQueue

        async def main():
            with consumer.reserve(0), contextlib.suppress(asyncio.CancelledError):
                asyncio.current_task().cancel()
                await asyncio.Event().wait()
            print(len(q))
            asyncio.current_task().uncancel()
            with consumer.reserve(0), contextlib.suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    group.create_task(asyncio.sleep("fails"))
            print(len(q))

        with {opener} as q, q.consumer() as consumer:
            q.put(b"job")
            asyncio.run(main())
        """
    assert run_python(script, spool) == "1\n0\n"


def test_a_thread_can_drain_the_queue_after_sigterm_despite_an_unrelated_executor(
    run_python: RunPython, spool: Path
) -> None:
    script = """
        import signal, sys, threading, mpqueue
        from concurrent.futures import ThreadPoolExecutor

        def worker():
            threading.main_thread().join()
            for _ in range(3):
                q.get()
                q.task_done()

        executor, q = ThreadPoolExecutor(1), mpqueue.Queue(sys.argv[1])
        q.put_many([b"job"] * 3)
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        executor.submit(lambda: q.consumer().close()).result()
        threading.Thread(target=worker).start()
        signal.raise_signal(signal.SIGTERM)
        """
    run_python(script, spool)
    with mpqueue.Queue(spool) as q:
        assert len(q) == 0


@pytest.mark.extended
def test_a_greenlet_that_catches_its_kill_does_not_ack(run_python: RunPython, spool: Path) -> None:
    script = """
        import sys, warnings, gevent, mpqueue

        def worker():
            while True:
                body = q.get()
                try:
                    if body == b"killed":
                        gevent.sleep(3600)
                except gevent.GreenletExit:
                    return
                finally:
                    q.task_done()

        warnings.simplefilter("ignore")
        with mpqueue.Queue(sys.argv[1]) as q:
            q.put_many([b"done", b"done", b"killed"])
            greenlet = gevent.spawn(worker)
            gevent.idle()
            greenlet.kill()
            print(len(q))
        """
    assert run_python(script, spool) == "1\n"


def test_a_block_that_cancels_its_own_work_on_sigterm_does_not_ack(q: Any) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        with q.consumer() as consumer, consumer.reserve():
            job = loop.create_future()
            loop.add_signal_handler(signal.SIGTERM, job.cancel)
            signal.raise_signal(signal.SIGTERM)
            await asyncio.wait([job])
            loop.remove_signal_handler(signal.SIGTERM)

    previous = signal.getsignal(signal.SIGTERM)
    try:
        asyncio.run(main())
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert len(q) == 6


@pytest.mark.parametrize(("status", "dead"), [(-signal.SIGINT, 0), (-signal.SIGSEGV, 1), (1, 1)])
def test_a_job_whose_subprocess_received_ctrl_c_stays_queued(
    q: Any, status: int, dead: int
) -> None:
    with pytest.raises(CalledProcessError):
        value = q.get()
        try:
            raise CalledProcessError(status, "convert")
        finally:
            q.task_done(value)
    assert (len(q), len(q.dead)) == (6 - dead, dead)
    with nullcontext() if dead else pytest.warns(match="1 unacked item"):
        q.close()


@pytest.mark.parametrize(("is_stopping", "expected"), [(True, "1 0\n"), (False, "0 1\n")])
def test_a_job_whose_subprocess_received_sigterm_stays_queued_during_a_shutdown(
    run_python: RunPython, spool: Path, is_stopping: bool, expected: str
) -> None:
    script = f"""
        import contextlib, signal, subprocess, sys, warnings, mpqueue
        warnings.simplefilter("ignore", RuntimeWarning)
        signal.signal(signal.SIGTERM, lambda *_: None)
        with mpqueue.Queue(sys.argv[1]) as q, contextlib.suppress(subprocess.CalledProcessError):
            q.put(b"job")
            q.get()
            try:
                subprocess.run("kill {"$PPID" * is_stopping} $$", shell=True, check=True)
            finally:
                q.task_done()
        with mpqueue.Queue(sys.argv[1]) as q:
            print(len(q), len(q.dead))
        """
    assert run_python(script, spool) == expected
