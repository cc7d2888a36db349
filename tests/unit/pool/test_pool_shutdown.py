"""Signals, takeover and the output of `mpqueue work`."""

import contextlib
import multiprocessing
import os
import pty
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from socket import socket, socketpair
from types import SimpleNamespace

import pytest

import mpqueue
from conftest import OpenQueue, RunPython
from mpqueue._pool.job import NeedsRestart
from mpqueue._pool.shutdown import Shutdown
from mpqueue._util import linux
from mpqueue._util.signals import DUPLICATE_WINDOW_S
from pool_rig import Rig
from pool_rig import rig as rig

BACKLOG = (*["ok"] * 100, "block", *["ok"] * 100)  # The blocking job is in the middle of a batch.
SCRIPT = """
import sys, mpqueue
mpqueue.WorkerPool(mpqueue.Queue(sys.argv[1]), "pool_jobs:handle").run()
"""
WAITING = dict.fromkeys(range(101, 201), 0)


def test_sigterm_lets_the_running_job_finish(rig: Rig) -> None:
    rig.put(*BACKLOG)
    process = rig.start("-j", 1)
    with rig.blocked():
        process.terminate()
        os.kill(rig.runs()[-1]["pid"], signal.SIGTERM)  # systemd signals every process.
        assert "waiting for 1 job" in process.stderr.readline()
    assert process.stderr.read() == "mpqueue: 101 done, 0 failed attempts, 0 dead letters\n"
    assert (process.wait(), rig.charged()) == (143, WAITING)


@pytest.mark.parametrize("cause", ["grace", "second signal"])
@pytest.mark.extended
def test_a_cancelled_job_loses_no_attempt(rig: Rig, cause: str) -> None:
    rig.put(*BACKLOG)
    process = rig.start("-j", 1, "--grace", "10ms" if cause == "grace" else "1h")
    job = rig.blocked()
    process.send_signal(signal.SIGINT)
    if cause == "second signal":
        process.stderr.readline()
        time.sleep(2 * DUPLICATE_WINDOW_S)
        process.send_signal(signal.SIGINT)
    assert (job.recv(1), process.wait()) == (b"", 130)
    assert rig.charged() == {100: 0} | WAITING


def test_a_job_that_is_killed_before_its_recall_is_not_acked(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An error stops the pool, and the supervisor sees the other worker die before the recall."""
    signal_session = linux.signal_session

    def signal_and_wait(pid: int, number: int) -> None:
        signal_session(pid, number)
        with contextlib.suppress(ChildProcessError):
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)

    def handle(is_slow: bool) -> None:
        both_started.wait()
        if is_slow:
            signal.pause()
        raise NeedsRestart("old code")

    both_started = multiprocessing.get_context("fork").Barrier(2)
    monkeypatch.setattr(linux, "signal_session", signal_and_wait)
    monkeypatch.setattr("mpqueue._pool.scheduler.RECALL_SECONDS", 3600)
    rig.q.put_many([True, False])
    with pytest.raises(mpqueue.WorkerStartError, match="old code"):
        rig.run(handle, grace=0, start_method="fork")
    assert len(rig.q) == 2


@pytest.mark.parametrize("start_method", ["fork", "spawn", "forkserver"])
@pytest.mark.extended
def test_workers_and_their_subprocesses_die_with_the_supervisor(
    rig: Rig, start_method: str
) -> None:
    rig.put("block", "block", "ok", argument=True)
    process = rig.start("-j", 2, "--start-method", start_method)
    jobs = [rig.blocked(), rig.blocked()]
    process.kill()
    assert [job.recv(1) for job in jobs] == [b"", b""]
    process.wait()
    assert rig.charged() == {0: 1, 1: 1, 2: 0}


def test_a_killed_supervisor_charges_only_the_running_job(rig: Rig) -> None:
    rig.put(*BACKLOG)
    process = rig.start("-j", 1)
    rig.blocked()
    while rig.q.stats().reserved_items > 1:
        time.sleep(0.005)
    process.terminate()
    process.stderr.readline()  # The supervisor has now finished recalling the batch.
    process.kill()
    process.wait()
    assert rig.charged() == {100: 1} | WAITING


@pytest.mark.exhaustive
@pytest.mark.parametrize("headers", [None, {"a": "b"}])  # Headers bypass the fast path in C.
def test_only_the_job_that_kills_the_supervisor_is_dead_lettered(
    rig: Rig, headers: dict[str, str] | None
) -> None:
    rig.put(*["ok"] * 10, "kill supervisor", "ok", headers=headers)
    options = ("-j", 1, "--max-attempts", 1, "--until-empty", "--start-method", "fork")
    codes = (rig.start(*options).wait() for _ in range(15))
    assert next(code for code in codes if code != -signal.SIGKILL) == 9
    assert (list(rig.dead()), len(rig.q)) == ([10], 0)


def test_a_crash_in_a_batch_does_not_condemn_a_job_on_its_last_attempt(
    open_queue: OpenQueue, run_python: RunPython
) -> None:
    """The jobs of a batch run before their attempts are counted."""
    q = open_queue()
    q.put_many([b"healthy", b"poison"])
    script = """
        import mpqueue, os, sys
        consumer = mpqueue.Queue(sys.argv[1]).consumer()
        consumer._supervise(1)
        (first := consumer.reserve())._count_attempt()
        second = consumer.reserve()
        os._exit(0)
    """
    run_python(script, q.path)
    with q.consumer() as consumer:
        consumer._supervise(1)
        assert consumer.take().body == b"healthy"


@pytest.mark.extended
def test_a_job_that_reads_the_terminal_is_not_stopped(rig: Rig) -> None:
    rig.put("read")
    primary, terminal = pty.openpty()
    rig.stack.callback(os.close, primary)
    script = "import os; os.login_tty(0)" + SCRIPT.replace("run()", "run(until_empty=True)")
    process = rig.start_python("-c", script, rig.q.path, stdin=terminal)
    os.close(terminal)
    assert (process.wait(), rig.attempts()) == (0, {0: [1]})


def test_a_standby_takes_over(rig: Rig) -> None:
    rig.put("block", "ok")
    first = rig.start("-j", 1)
    with rig.blocked():
        refused = rig.start("-j", 1)
        assert "mpqueue work -j N" in refused.stderr.read()
        assert refused.wait() == 4
        second = rig.start("-j", 1, "--wait", "1h", "--until-empty")
        assert "standing by" in second.stderr.readline()
        first.terminate()
        first.stderr.readline()
    assert (first.wait(), second.wait(), rig.attempts()) == (143, 0, {0: [1], 1: [1]})


@pytest.mark.extended
def test_a_standby_loads_the_handler_first_and_gives_up_in_time(rig: Rig) -> None:
    with rig.q.consumer(), mpqueue.Queue(rig.q.path) as other:
        with pytest.raises(mpqueue.WorkerStartError):
            mpqueue.WorkerPool(other, "absent:handle", processes=1).run()
        start = time.monotonic()
        with pytest.raises(mpqueue.ConsumerBusy):
            mpqueue.WorkerPool(other, "pool_jobs:handle", processes=1, wait=0.2).run()
        assert time.monotonic() - start >= 0.2


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, -2)])
@pytest.mark.extended
def test_a_signal_ends_the_program_after_the_shutdown(rig: Rig, number: int, code: int) -> None:
    rig.put("block")
    process = rig.start_python("-c", SCRIPT, rig.q.path)
    with rig.blocked():
        process.send_signal(number)
        assert "waiting for 1 job" in process.stderr.readline()
    assert (process.wait(), len(rig.q)) == (code, 0)


@pytest.mark.extended
@pytest.mark.parametrize("immediate", [False, True])
def test_another_thread_can_stop_the_pool(rig: Rig, immediate: bool) -> None:
    rig.put("block", "ok")
    pool = mpqueue.WorkerPool(rig.q, "pool_jobs:handle", processes=1)
    with ThreadPoolExecutor() as executor:
        finished = executor.submit(pool.run)
        job = rig.blocked()
        pool.stop(immediate=immediate)
        if not immediate:
            job.close()
        assert finished.result().done == (not immediate)
    assert rig.charged() == ({0: 0, 1: 0} if immediate else {1: 0})


@pytest.mark.extended
def test_an_immediate_stop_lets_idle_workers_exit(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpqueue._pool.scheduler.QUIT_SECONDS", 60)
    pool = mpqueue.WorkerPool(rig.q, len, processes=1)
    monkeypatch.setattr(
        "mpqueue._pool.monitor.Monitor.started", lambda _: pool.stop(immediate=True)
    )
    assert pool.run() == mpqueue.Summary()


def test_the_pool_ends_when_a_sealed_queue_is_drained(rig: Rig) -> None:
    rig.put("ok", "retry")
    rig.q.seal()
    assert mpqueue.WorkerPool(rig.q, "pool_jobs:handle").run().done == 2


@pytest.mark.parametrize("kind", ["pipe", "socket"])
@pytest.mark.extended
def test_a_broken_stdout_stops_the_pool_without_charging_jobs(rig: Rig, kind: str) -> None:
    rig.put("print", "print")
    reading, writing = os.pipe() if kind == "pipe" else map(socket.detach, socketpair())
    os.close(reading)
    process = rig.start("--max-attempts", 1, "--until-empty", stdout=writing)
    os.close(writing)
    assert (process.wait(), rig.charged(), rig.dead()) == (141, {0: 0, 1: 0}, {})


@pytest.mark.extended
def test_a_closed_stdout_keeps_the_jobs_that_print_queued(rig: Rig) -> None:
    rig.put("ok", "print")
    script = "import os, sys; os.close(1); os.execv(sys.executable, sys.argv[1:])"
    command = (sys.executable, "-B", "-m", "mpqueue", "work", rig.q.path, "pool_jobs:handle")
    process = rig.start_python("-c", script, *command, "--max-attempts=1", "--until-empty")
    assert (process.wait(), rig.charged(), rig.dead()) == (141, {1: 0}, {})


@pytest.mark.extended
def test_a_crash_keeps_the_output_of_earlier_jobs(rig: Rig) -> None:
    rig.put("print", "kill")
    options = {"stdout": subprocess.PIPE, "env": os.environ | {"PYTHONUNBUFFERED": ""}}
    process = rig.start("-j", 1, "--max-attempts", 1, "--until-empty", **options)
    assert process.stdout.read() == "output\n"


@pytest.mark.extended
def test_a_failed_initializer_is_a_usage_error(rig: Rig) -> None:
    process = rig.start("--initializer", "pool_jobs:broken_initializer")
    text = process.stderr.read()
    assert "in broken_initializer" in text
    assert text.endswith("pool_jobs:broken_initializer: RuntimeError: no database\n")
    assert process.wait() == 2


@pytest.mark.extended
def test_progress_is_shown_on_a_terminal(rig: Rig) -> None:
    rig.put("block", "reject")
    primary, terminal = pty.openpty()
    process = rig.start("--until-empty", stderr=terminal, env=os.environ | {"TERM": "xterm"})
    os.close(terminal)
    job, screen = rig.blocked(), b""
    with contextlib.suppress(OSError), open(primary, "rb", buffering=0) as file:
        while True:  # Reading fails once the last process has closed the terminal.
            screen += file.read(4096)
            if b" left; 0 done" in screen:
                job.close()
    assert screen.endswith(
        b"mpqueue: 1 done, 0 failed attempts, 1 dead letter "
        b"(run `mpqueue dead list` to see the reasons)\r\n"
    )
    assert process.wait() == 9


def test_a_flood_of_signals_does_not_nest_handlers(monkeypatch: pytest.MonkeyPatch) -> None:
    def on_signal() -> None:
        calls.append(shutdown.immediate)
        signal.raise_signal(signal.SIGTERM)  # The next signal arrives during the handler.

    calls: list[bool] = []
    now, shutdown = 0.0, Shutdown()
    monkeypatch.setattr("mpqueue._pool.shutdown.time", SimpleNamespace(monotonic=lambda: now))
    with shutdown.listening(on_signal):
        signal.raise_signal(signal.SIGTERM)
        now += 2 * DUPLICATE_WINDOW_S
        signal.raise_signal(signal.SIGTERM)
    assert calls == [False, True]


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
@pytest.mark.extended
def test_workers_finish_their_output(rig: Rig, method: str) -> None:
    rig.put("ok", "ok", "ok")
    path = rig.directory / "results"
    with path.open("a") as inherited:
        inherited.write("supervisor\n")
        options = {"initializer": "pool_jobs:open_results", "initargs": (path,), "processes": 1}
        rig.run("pool_jobs:write_result", start_method=method, **options)
    assert sorted(path.read_text().split()) == ["0", "1", "2", "atexit", "supervisor"]


@pytest.mark.extended
@pytest.mark.parametrize("thread", ["executor", "daemon"])
def test_workers_exit_cleanly_if_another_thread_runs_the_pool(
    run_python: RunPython, tmp_path: Path, thread: str
) -> None:
    script = """
        import atexit, signal, sys, threading, warnings, mpqueue
        from concurrent.futures import ThreadPoolExecutor

        def handle(value):
            atexit.register(print, "exit function")
            threading.Thread(target=finish).start()

        def finish():
            threading.main_thread().join()
            print("thread, daemon:", threading.current_thread().daemon)

        def run_forever():
            while True:
                pool.run()

        signal.alarm(30)  # End the process if it hangs.
        warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)
        q = mpqueue.Queue(sys.argv[1])
        q.put(b"job")
        pool = mpqueue.WorkerPool(q, handle, processes=1, start_method="fork")
        if sys.argv[2] == "executor":
            ThreadPoolExecutor().submit(pool.run, until_empty=True).result()
        else:
            threading.Thread(target=run_forever, daemon=True).start()
            q.join()
        """
    output = run_python(script, tmp_path / "spool", thread)
    assert output == "thread, daemon: False\nexit function\n"


@pytest.mark.extended
def test_a_pool_runs_in_a_greenlet(run_python: RunPython, tmp_path: Path) -> None:
    """gevent's sockets wait for data despite MSG_DONTWAIT, which would stall the supervisor."""
    pytest.importorskip("gevent")
    script = """
        from gevent import monkey
        monkey.patch_all()
        import gevent, signal, sys, mpqueue

        signal.alarm(30)  # End the process if it hangs.
        with mpqueue.Queue(sys.argv[1]) as q:
            q.put_many([b"job"] * 5)
            pool = mpqueue.WorkerPool(q, len, processes=1)
            print(gevent.spawn(pool.run, until_empty=True).get().done, len(q))
        """
    assert run_python(script, tmp_path / "spool") == "5 0\n"


@pytest.mark.extended
def test_a_forked_child_of_the_supervisor_exits_cleanly(
    run_python: RunPython, tmp_path: Path
) -> None:
    """gunicorn forks its web workers in this way from a master that has preloaded the pool."""
    script = """
        import os, signal, sys, threading, warnings, mpqueue

        signal.alarm(30)  # End the process if it hangs.
        warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)
        q = mpqueue.Queue(sys.argv[1])
        q.put(b"job")
        threading.Thread(target=mpqueue.WorkerPool(q, len, processes=1).run, daemon=True).start()
        q.join()
        if os.fork() == 0:
            os.dup2(1, 2)
            sys.exit()
        os.wait()
        q.put(b"job")
        q.join()
        """
    assert run_python(script, tmp_path / "spool") == ""


@pytest.mark.parametrize("moment", ["after setting", "before restoring"])
def test_ctrl_c_does_not_leave_a_closed_wakeup_descriptor(
    monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    set_wakeup_fd = signal.set_wakeup_fd

    def interrupted(descriptor: int, **options: bool) -> int:
        if descriptor < 0 and moment == "before restoring":
            signal.raise_signal(signal.SIGINT)
        previous = set_wakeup_fd(descriptor, **options)
        if descriptor >= 0 and moment == "after setting":
            signal.raise_signal(signal.SIGINT)
        return previous

    monkeypatch.setattr(signal, "set_wakeup_fd", interrupted)
    shutdown = Shutdown()
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt), shutdown.listening(lambda: None):
        pass
    signal.signal(signal.SIGINT, handler)
    assert (set_wakeup_fd(-1), shutdown.signal) == (-1, signal.SIGINT)


@pytest.mark.extended
def test_a_job_can_terminate_a_child_that_it_has_just_forked(
    tmp_path: Path, run_python: RunPython
) -> None:
    script = """
        import os, signal, sys, mpqueue
        in_job = []
        # This hook runs in the child before the worker's hook, which is registered later.
        os.register_at_fork(after_in_child=lambda: in_job and os.kill(os.getpid(), signal.SIGTERM))

        def handle(value):
            in_job.append(True)
            if (child := os.fork()) == 0:
                os._exit(0)
            print(os.waitpid(child, 0)[1], signal.pthread_sigmask(signal.SIG_BLOCK, ()))

        with mpqueue.Queue(sys.argv[1]) as q:
            q.put(b"job")
            mpqueue.WorkerPool(q, handle, processes=1, start_method="fork").run(until_empty=True)
        mpqueue.destroy(sys.argv[1])
        """
    assert run_python(script, tmp_path / "spool") == f"{signal.SIGTERM:d} set()\n"


def test_a_forked_child_that_returns_from_the_handler_exits_with_status_0(
    tmp_path: Path, run_python: RunPython
) -> None:
    script = """
        import os, sys, mpqueue

        def handle(value):
            if child := os.fork():
                print(os.waitpid(child, 0)[1])

        with mpqueue.Queue(sys.argv[1]) as q:
            q.put(b"job")
            mpqueue.WorkerPool(q, handle, processes=1, start_method="fork").run(until_empty=True)
        mpqueue.destroy(sys.argv[1])
        """
    assert run_python(script, tmp_path / "spool") == "0\n"


@pytest.mark.parametrize("moment", ["during the fork", "later"])
@pytest.mark.extended
def test_a_forked_child_of_the_supervisor_has_the_handlers_of_the_application(
    tmp_path: Path, run_python: RunPython, moment: str
) -> None:
    script = """
        import os, signal, sys, threading, warnings
        early = []
        os.register_at_fork(after_in_child=lambda: early and signal.raise_signal(signal.SIGTERM))
        import mpqueue

        def fork():
            q.join()
            if sys.argv[2] == "during the fork":
                early.append(True)
            if (child := os.fork()) == 0:
                if signal.getsignal(signal.SIGHUP) is print and signal.set_wakeup_fd(-1) == -1:
                    early or signal.raise_signal(signal.SIGTERM)
                os._exit(0)
            print(os.waitpid(child, 0)[1], signal.pthread_sigmask(signal.SIG_BLOCK, ()))
            pool.stop()

        warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)
        signal.signal(signal.SIGHUP, print)
        with mpqueue.Queue(sys.argv[1]) as q:
            q.put(b"job")
            pool = mpqueue.WorkerPool(q, len, processes=1)
            threading.Thread(target=fork).start()
            pool.run()
        """
    assert run_python(script, tmp_path / "spool", moment) == f"{signal.SIGTERM:d} set()\n"


@pytest.mark.extended
def test_a_forked_worker_disregards_sigterm_while_it_starts(
    tmp_path: Path, run_python: RunPython
) -> None:
    script = """
        import os, signal, sys, mpqueue
        os.register_at_fork(after_in_child=lambda: signal.raise_signal(signal.SIGTERM))
        with mpqueue.Queue(sys.argv[1]) as q:
            q.put(b"job")
            pool = mpqueue.WorkerPool(q, len, processes=1, start_method="fork")
            print(pool.run(until_empty=True).done)
        """
    assert run_python(script, tmp_path / "spool") == "1\n"


@pytest.mark.parametrize(
    ("command", "attempts"), [("kill $$", 0), ("exit 143", 0), ("kill -9 $$", 1), ("exit 1", 1)]
)
@pytest.mark.extended
def test_a_subprocess_that_dies_from_the_shutdown_signal_costs_no_attempt(
    rig: Rig, command: str, attempts: int
) -> None:
    rig.put("block and run", argument=command)
    process = rig.start("-j", 1)
    with rig.blocked():
        process.terminate()
        assert "waiting for 1 job" in process.stderr.readline()
    assert (process.wait(), rig.charged()) == (143, {0: attempts})


def test_a_pool_reports_that_its_working_directory_was_deleted(rig: Rig, tmp_path: Path) -> None:
    (release := tmp_path / "release").mkdir()
    with contextlib.chdir(release):
        release.rmdir()
        with pytest.raises(mpqueue.WorkerStartError, match="the working directory was deleted"):
            rig.run(start_method="spawn")


@pytest.mark.skipif(os.geteuid() == 0, reason="root may enter any directory")
def test_a_pool_reports_that_it_may_not_enter_its_working_directory(
    rig: Rig, tmp_path: Path
) -> None:
    (release := tmp_path / "release").mkdir()
    with contextlib.chdir(release):
        release.chmod(0o600)
        with pytest.raises(mpqueue.WorkerStartError, match="may not enter the working directory"):
            rig.run(start_method="spawn")


def test_a_returncode_that_is_not_an_integer_does_not_crash_the_worker(rig: Rig) -> None:
    rig.put("invalid status")
    rig.run(max_attempts=1)
    assert rig.dead()[0].last_failure.startswith("CalledProcessError")


@pytest.mark.parametrize(
    ("signaled", "ended"),
    [("both", False), ("both", True), ("supervisor", False), ("worker", False)],
)
def test_a_job_is_not_acked_if_the_shutdown_signal_may_have_reached_its_subprocess(
    rig: Rig, signaled: str, ended: bool
) -> None:
    rig.put("run while blocked", argument=ended)
    process = rig.start("-j", 1, "--until-empty")
    with rig.blocked():
        if signaled != "worker":
            process.terminate()
            assert "waiting for 1 job" in process.stderr.readline()
        if signaled != "supervisor":
            os.kill(rig.runs()[-1]["pid"], signal.SIGTERM)
    assert ("not acked" in process.stderr.read()) == (signaled == "both")
    process.wait()
    assert rig.charged() == ({0: 0} if signaled == "both" else {})
