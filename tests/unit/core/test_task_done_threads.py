"""Worker threads that use task_done() neither stall a small queue nor lose items at exit."""

import gc
import math
import signal
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

import pytest

import forked
import mpqueue
from conftest import OpenQueue
from mpqueue._core import stdlib_compat, tasks


def test_deferred_acks_leave_space_for_the_puts_of_workers(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def finish_the_other_job(_: float) -> None:
        q.task_done()

    monkeypatch.setattr(tasks, "PAUSE_AFTER_SECONDS", math.inf)
    monkeypatch.setattr(tasks, "PAUSE_SECONDS", 60)
    q = open_queue(capacity=10)
    q.put_many([b"other", b"job"])
    with ThreadPoolExecutor(1) as other:
        other.submit(q.get).result()
        monkeypatch.setattr(q._take_role()._balanced, "wait", finish_the_other_job)
        for _ in range(12):
            q.put_nowait(q.get())
            q.task_done()
    assert len(q) == 1


@pytest.mark.filterwarnings("ignore:.*fill the queue")
def test_workers_that_all_wait_for_space_raise(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasks, "SLOW_WARN_SECONDS", 0)
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as two, open_queue(capacity=2) as q:
        q.put_many([b"a", b"b"])
        for worker in one, two:
            worker.submit(q.get).result()
        puts = [worker.submit(q.put, b"next") for worker in (one, two)]
        assert isinstance(next(as_completed(puts, 30)).exception(), mpqueue.UnfinishedTasks)


@pytest.mark.extended
@pytest.mark.parametrize("end", ["signal", "handled signal", "signal, then join", "return"])
def test_jobs_that_fail_during_the_exit_after_ctrl_c_stay_queued(spool: Path, end: str) -> None:
    script = """
        import contextlib, signal, sys, threading, warnings, mpqueue
        from concurrent.futures import ThreadPoolExecutor

        def work():
            for _ in range(10):
                job = q.get()
                try:
                    if job == b"late":
                        started.set()
                        signaled.wait() if "join" in end else threading.main_thread().join()
                    if end == "signal":
                        pool.submit(len, job).result()
                except Exception:
                    pass
                finally:
                    q.task_done()

        warnings.simplefilter("ignore")
        signal.signal(signal.SIGINT, signal.default_int_handler)
        q, end, pool = mpqueue.Queue(sys.argv[1]), sys.argv[2], ThreadPoolExecutor()
        q.put_many([b"early"] * 3 + [b"late"] * 7)
        started, signaled = threading.Event(), threading.Event()
        (worker := threading.Thread(target=work)).start()
        started.wait()
        if end == "signal":
            signal.raise_signal(signal.SIGINT)
        elif "signal" in end:
            with contextlib.suppress(KeyboardInterrupt):
                signal.raise_signal(signal.SIGINT)
        if "join" in end:
            signaled.set()
            worker.join()
    """
    code = subprocess.call([sys.executable, "-c", textwrap.dedent(script), spool, end])
    assert code == (-signal.SIGINT if end == "signal" else 0)
    with mpqueue.Queue(spool) as q:
        assert (len(q), len(q.dead)) == (7 if end == "signal" else 0, 0)


def test_join_with_auto_ack_waits_for_the_work_of_another_handle(open_queue: OpenQueue) -> None:
    producer, consumer = open_queue(auto_ack=True), open_queue(auto_ack=True)
    producer.put_many([b"first", b"second"])
    consumer.get(), consumer.get()
    assert open_queue().join(0)  # A handle without auto_ack waits only for the acks.
    for unfinished in (2, 1):
        assert (producer.join(0), producer.unfinished_tasks) == (False, unfinished)
        consumer.task_done()
    assert producer.join(0)
    producer.put(b"sentinel")
    consumer.get()
    consumer.close()
    assert producer.join(0) and consumer.join(0)


def test_join_with_auto_ack_waits_for_another_process_until_it_dies(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    q = open_queue(auto_ack=True)
    q.put(b"job")
    code = f"import mpqueue; q = mpqueue.Queue({q.path!r}, auto_ack=True); "
    code += "print(q.get(), flush=True); input()"
    warnings = []

    def warn(message: str, *arguments: object) -> None:
        warnings.append(message % arguments)
        child.kill()

    monkeypatch.setattr(stdlib_compat, "STALL_WARN_SECONDS", 0)
    monkeypatch.setattr(stdlib_compat, "SLOW_WARN_SECONDS", 0)
    monkeypatch.setattr(stdlib_compat, "_sleeps_alone", lambda: True)
    monkeypatch.setattr(stdlib_compat.log, "warn", warn)
    pipe = subprocess.PIPE
    with forked.Popen([sys.executable, "-c", code], stdin=pipe, stdout=pipe) as child:
        child.stdout.readline()
        assert q.join()
    assert len(warnings) == 1 and "task_done() on 1 item" in warnings[0]
    with q.consumer():  # The next consumer does not inherit the count.
        assert q.join(0)


@pytest.mark.parametrize("interrupted", [False, True])
def test_an_exit_is_reported_only_if_it_leaves_items_unacked(
    open_queue: OpenQueue,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    interrupted: bool,
) -> None:
    """Items that are received during the exit, as in a final flush, are not interrupted by it."""
    gc.collect()  # An earlier test's queue would warn if it were freed during the exit.
    for counter in ("interrupts", "signals_handled"):  # Ignore the signals of earlier tests.
        monkeypatch.setattr(f"mpqueue._checks.blame.{counter}", int)
    q = open_queue()
    q.put_many([b"a", b"b"])
    with pytest.raises(SystemExit):
        try:
            batch = [q.get(), q.get()] if interrupted else None
            raise SystemExit(0)
        finally:
            for _ in batch or [q.get(), q.get()]:
                q.task_done()
    assert len(q) == 2 * interrupted
    assert (f"{q.path}: sys.exit() was called" in caplog.text) == interrupted
