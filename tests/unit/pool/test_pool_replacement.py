"""A running pool survives a period in which it cannot start replacement workers."""

import atexit
import errno
import itertools
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Container
from typing import Any

import pytest

import mpqueue
from mpqueue._pool import scheduler
from mpqueue._pool.monitor import Monitor
from pool_rig import Rig
from pool_rig import rig as rig

DELAYS = (0, 0.1, 0.1)
ALL_REPLACEMENTS = range(1, 1000)


@pytest.fixture(autouse=True)
def short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "START_DELAYS", DELAYS)


def refuse() -> None:
    raise ConnectionError("no database")


def make_pool(
    rig: Rig, failing: Container[int], fail: Callable[[], object] = refuse, **options: Any
) -> mpqueue.WorkerPool:
    """Return a pool whose workers call `fail` if their serial number is in `failing`."""

    def initialize() -> None:
        with (rig.directory / "starts").open("ab", buffering=0) as file:
            size = file.write(b"%20f\n" % time.monotonic())
            if file.tell() // size - 1 in failing:
                fail()

    options = {"handler": "pool_jobs:handle", "processes": 1, "max_tasks_per_worker": 1, **options}
    return mpqueue.WorkerPool(rig.q, initializer=initialize, start_method="fork", **options)


@pytest.mark.extended
def test_a_pool_retries_with_a_backoff(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    def handle(is_last: bool) -> None:
        assert mpqueue.current_job().attempts == 1
        if is_last:
            rig.q.seal()

    rig.q.put_many([False, True])
    assert make_pool(rig, {1, 2, 3}, handler=handle).run() == mpqueue.Summary(done=2)
    starts = list(map(float, (rig.directory / "starts").read_text().split()))
    assert starts[4] - starts[2] >= 2 * DELAYS[-1]
    assert caplog.text.count("no database; starting another worker") == 3
    assert caplog.text.count("Traceback") == 1
    assert "started after 3 failures" in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize("how", ["exit", "thread", "atexit"])
def test_a_failed_start_is_not_an_unclean_exit(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    def fail() -> None:
        if how == "exit":
            os._exit(7)
        elif how == "thread":
            threading.Thread(target=threading.Event().wait).start()
        atexit.register(refuse)
        refuse()

    monkeypatch.setattr(scheduler, "QUIT_SECONDS", 0.1)
    rig.put("ok", "ok")
    assert make_pool(rig, {1}, fail).run(until_empty=True) == mpqueue.Summary(done=2)


def fail_forks(
    monkeypatch: pytest.MonkeyPatch, failing: Container[int], error: type[Exception] = OSError
) -> None:
    calls, original = itertools.count(), os.fork

    def fork() -> int:
        if next(calls) in failing:
            raise error(errno.EAGAIN, "too many processes")
        return original()

    monkeypatch.setattr(os, "fork", fork)


@pytest.mark.extended
def test_a_put_does_not_wait_forever_for_a_worker(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    def handle(action: str) -> None:
        if action == "crash":
            os._exit(1)
        while action == "fill":
            rig.q.put("ok")

    fail_forks(monkeypatch, range(2, 10**6))
    rig.q.set_options(capacity=2)
    rig.q.put_many(["crash", "fill"])
    summary = rig.run(handle, start_method="fork", max_attempts=1)
    assert (summary.done, summary.failed) == (1, 2)


@pytest.mark.extended
@pytest.mark.parametrize("error", [OSError, EOFError])  # A fork server's failure causes EOFError.
def test_a_pool_survives_a_failed_fork(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    fail_forks(monkeypatch, {1}, error)
    rig.put("ok", "ok")
    assert make_pool(rig, ()).run(until_empty=True).done == 2


@pytest.mark.extended
@pytest.mark.parametrize("until_empty", [False, True])
def test_a_pool_without_any_worker_gives_up(rig: Rig, until_empty: bool) -> None:
    rig.put("ok", "ok")
    with pytest.raises(mpqueue.WorkerStartError, match="no database"):
        make_pool(rig, ALL_REPLACEMENTS).run(until_empty=until_empty)
    assert rig.charged() == {1: 0}


@pytest.mark.extended
@pytest.mark.parametrize("replaced", [False, True])
def test_a_pool_gives_up_if_its_queue_is_gone(rig: Rig, replaced: bool) -> None:
    def fail() -> None:
        os.rename(rig.q.path, rig.directory / "renamed")
        if replaced:
            mpqueue.Queue(rig.q.path).close()
        raise LookupError("cannot open the queue")

    rig.put("ok", "ok")
    with pytest.raises(mpqueue.WorkerStartError, match="cannot open the queue"):
        make_pool(rig, {1}, fail).run(until_empty=True)
    assert len(rig.q) == 1


@pytest.mark.extended
def test_a_drained_pool_needs_no_replacement(rig: Rig) -> None:
    rig.put("ok")
    assert make_pool(rig, ALL_REPLACEMENTS).run(until_empty=True).done == 1


@pytest.mark.extended
def test_one_failure_among_the_first_workers_stops_the_pool(rig: Rig) -> None:
    with pytest.raises(mpqueue.WorkerStartError, match="no database"):
        make_pool(rig, {1}, processes=2).run()


@pytest.mark.extended
@pytest.mark.parametrize("serial", [0, pytest.param(1, marks=pytest.mark.extended)])
def test_a_slow_start_is_reported_but_not_interrupted(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, serial: int
) -> None:
    reported = multiprocessing.get_context("fork").Semaphore(0)

    def report(_: Monitor, text: str) -> None:
        assert "is still starting after" in text
        reported.release()

    def wait_for_reports() -> None:
        while reported.acquire(block=False):  # Ignore the reports about an earlier worker.
            pass
        reported.acquire()
        reported.acquire()

    monkeypatch.setattr(scheduler, "SLOW_START_SECONDS", 0.02)
    monkeypatch.setattr(Monitor, "report", report)
    rig.put("ok", "ok")
    summary = make_pool(rig, {serial}, wait_for_reports).run(until_empty=True)
    assert summary == mpqueue.Summary(done=2)


@pytest.mark.extended
@pytest.mark.parametrize("serial", [0, 1])
def test_sigterm_stops_a_pool_whose_initializer_hangs(rig: Rig, serial: int) -> None:
    def hang() -> None:
        os.kill(os.getppid(), signal.SIGTERM)
        threading.Event().wait()

    rig.put("ok", "ok")
    with pytest.raises(SystemExit, match="143"):
        make_pool(rig, {serial}, hang).run()
    assert len(rig.q) == 2 - serial


@pytest.mark.extended
def test_a_failed_fork_leaks_no_pipes(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    pipes, original = {}, os.pipe

    def pipe() -> tuple[int, int]:
        for end in (ends := original()):
            pipes[end] = os.path.realpath(f"/proc/self/fd/{end}")
        return ends

    monkeypatch.setattr(os, "pipe", pipe)
    fail_forks(monkeypatch, {1})
    rig.put("ok", "ok")
    assert make_pool(rig, ()).run(until_empty=True).done == 2
    assert not [n for n, name in pipes.items() if os.path.realpath(f"/proc/self/fd/{n}") == name]


@pytest.mark.extended
def test_a_failed_fork_does_not_close_reused_descriptors(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    reused: list[int] = []

    def reuse_and_fail() -> int:
        with open(os.devnull) as other:
            launch = sys._getframe(1).f_locals
            reused.extend(launch[end] for end in ("parent_r", "child_w", "child_r", "parent_w"))
            for read in reused[::2]:
                os.dup2(other.fileno(), read)
        raise BlockingIOError(errno.EAGAIN, "no more processes")

    monkeypatch.setattr(os, "fork", reuse_and_fail)
    rig.put("ok", "ok")
    with pytest.raises(mpqueue.WorkerStartError):
        make_pool(rig, ()).run(until_empty=True)
    assert [os.path.realpath(f"/proc/self/fd/{fd}") for fd in reused[::2]] == [os.devnull] * 2
    for fd in reused:
        os.close(fd)


@pytest.mark.extended
def test_a_wait_for_the_subprocesses_of_an_exited_worker_is_reported(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    pid_file, reports = rig.directory / "server", []

    def start_server() -> None:
        pid_file.write_text(str(subprocess.Popen(["sleep", "1000"]).pid))

    def report(_: Monitor, text: str) -> None:
        reports.append(text)
        os.kill(int(pid_file.read_text()), signal.SIGKILL)

    monkeypatch.setattr(Monitor, "report", report)
    rig.put("ok")
    summary = make_pool(rig, {0}, start_server, max_tasks_per_worker=None).run(until_empty=True)
    assert summary == mpqueue.Summary(done=1)
    assert ["waiting for its subprocesses" in text for text in reports] == [True]
