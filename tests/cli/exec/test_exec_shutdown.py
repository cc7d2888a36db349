"""When `mpqueue exec` stops, no command outlives it and no item is lost or miscounted.

The tests signal the worker while its commands wait at a barrier, then check the items that the next
consumer receives.
"""

import contextlib
import os
import select
import signal
import sys
import time
from pathlib import Path
from unittest import mock

import pytest

import forked
from exec_rig import (
    EXEC,
    Barrier,
    Rig,
    barrier,
    live_processes,
    rig,
    signal_until_exit,
    wait_for_group_exit,
    wait_for_stderr,
)
from mpqueue._util import linux
from mpqueue.cli import main

__all__ = ["barrier", "rig"]

SHUTDOWN_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@pytest.mark.parametrize("number", SHUTDOWN_SIGNALS)
def test_first_signal_waits_for_running_commands_and_starts_no_more(
    rig: Rig, barrier: Barrier, number: signal.Signals
) -> None:
    rig.q.put_many([b"x"] * 3)
    process = rig.start("-j", 2, "--", *barrier.command)
    assert {barrier.arrival().seq, barrier.arrival().seq} == {1, 2}
    process.send_signal(number)
    wait_for_stderr(process, b"shutting down; waiting for 2 commands")
    barrier.release(2)
    assert process.wait() == 128 + number
    with rig.q.consumer() as consumer:
        item = consumer.reserve(0)
        assert item is not None
        assert (item.seq, item.attempts, len(rig.q)) == (3, 1, 1)


@pytest.mark.extended
@pytest.mark.parametrize("number", SHUTDOWN_SIGNALS)
def test_second_signal_kills_commands_without_counting_attempts(
    rig: Rig, barrier: Barrier, number: signal.Signals
) -> None:
    rig.q.put_many([b"x"] * 2)
    process = rig.start("-j", 2, "--", *barrier.command)
    groups = [barrier.arrival().group, barrier.arrival().group]
    # A signal during interpreter shutdown kills the process. A shell reports the same status.
    assert signal_until_exit(process, number) in (128 + number, -number)
    for group in groups:
        wait_for_group_exit(group)
    process = rig.start("-j", 2, "--", *barrier.command)
    assert [barrier.arrival().attempt, barrier.arrival().attempt] == [1, 1]


def test_a_signal_that_also_reaches_the_commands_counts_no_attempt(
    rig: Rig, barrier: Barrier
) -> None:
    rig.q.put(b"x")
    process = rig.start("--", *barrier.command)
    group = barrier.arrival().group
    process.terminate()
    os.killpg(group, signal.SIGTERM)
    assert process.wait() == 143
    with rig.q.consumer() as consumer:
        item = consumer.reserve(0)
        assert item is not None
        assert item.attempts == 1


def test_a_command_that_traps_a_signal_to_the_whole_service_is_not_acked(
    rig: Rig, barrier: Barrier
) -> None:
    rig.q.put(b"x")
    process = rig.start("--", "sh", "-c", f"trap 'exit 0' TERM; {barrier.command[-1]}")
    barrier.arrival()
    children = sorted(each.pid for each in linux.processes() if each.parent == process.pid)
    for pid in process.pid, *children:
        os.kill(pid, signal.SIGTERM)
    wait_for_stderr(process, b"not acked, because SIGTERM")
    assert process.wait() == 143
    with rig.q.consumer() as consumer:
        assert consumer.take(0).attempts == 1


@pytest.mark.extended
@pytest.mark.parametrize("status", [1, 137])
def test_an_unrelated_failure_during_a_shutdown_counts_an_attempt(rig: Rig, status: int) -> None:
    rig.q.put(b"x")
    rig.run("--", "sh", "-c", f"kill $PPID; exit {status}", code=143)
    with rig.q.consumer() as consumer:
        assert consumer.take().attempts == 2


def test_idle_worker_exits_on_sigterm(rig: Rig) -> None:
    rig.q.put(b"x")
    process = rig.start("--", "sh", "-c", "echo ran >&2")
    wait_for_stderr(process, b"ran")
    process.terminate()
    assert process.wait() == 143
    assert len(rig.q) == 0


@pytest.mark.extended
def test_signals_that_are_ignored_stay_ignored(rig: Rig, barrier: Barrier) -> None:
    """Ignored signals are inherited from nohup, or from a shell that starts a background job."""
    rig.q.put(b"x")
    process = rig.start("--until-empty", "--", *barrier.command, preexec_fn=_ignore_hangups)
    barrier.arrival()
    process.send_signal(signal.SIGHUP)
    barrier.release()
    assert process.wait() == 0


def _ignore_hangups() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)


def test_sigkill_of_the_worker_kills_commands_and_redelivers_their_items(
    rig: Rig, barrier: Barrier
) -> None:
    rig.q.put_many([b"x"] * 2)
    process = rig.start("-j", 2, "--", *barrier.command)
    groups = [barrier.arrival().group, barrier.arrival().group]
    process.kill()
    for group in groups:
        wait_for_group_exit(group)
    process = rig.start("--until-empty", "-j", 2, "--", *barrier.command)
    assert [barrier.arrival().attempt, barrier.arrival().attempt] == [2, 2]
    barrier.release(2)
    assert process.wait() == 0


@pytest.mark.exhaustive
def test_commands_starting_when_the_worker_is_killed_are_also_killed(rig: Rig) -> None:
    """The worker usually dies before it has registered the newest command with the reaper."""
    rig.q.put_many([b"x"] * 300)
    marker = f"TEST={rig.q.path}"

    def marked_processes() -> list[str]:
        found = []
        for name in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if marker in Path(f"/proc/{name}/environ").read_text(errors="replace"):
                    found.append(Path(f"/proc/{name}/cmdline").read_text())
        return found

    for _ in range(3):
        environ = {**os.environ, "TEST": rig.q.path}
        process = rig.start("-j", 300, "--", "sleep", 1000, env=environ)
        while not any(args.startswith("sleep") for args in marked_processes()):
            assert process.poll() is None
        process.kill()
        process.wait()
        while marked_processes():
            time.sleep(0.001)


def test_item_is_dead_lettered_if_the_worker_dies_during_its_last_attempt(
    rig: Rig, barrier: Barrier
) -> None:
    rig.q.put(b"x")
    process = rig.start("--max-attempts", 1, "--", *barrier.command)
    barrier.arrival()
    process.kill()
    process.wait()
    rig.run("--max-attempts", 1, "--", "sh", "-c", "echo >ran", code=9)
    assert rig.lines("ran") == []
    assert rig.dead_letters() == [(b"x", "attempts", 1)]


@pytest.mark.exhaustive
def test_repeated_sigkill_loses_no_items(rig: Rig) -> None:
    rig.q.put_many([b"%d\n" % number for number in range(60)])
    for lines in (1, 15, 30):
        process = rig.start("-j", 4, "--max-attempts", 9, "--", "sh", "-c", "cat >>ran")
        while len(rig.lines("ran")) < lines:
            assert process.poll() is None
        process.kill()
        process.wait()
    rig.run("-j", 4, "--max-attempts", 9, "--", "sh", "-c", "cat >>ran")
    assert set(map(int, rig.lines("ran"))) == set(range(60))
    assert rig.dead_letters() == []


def test_no_child_process_remains_after_exit(rig: Rig, barrier: Barrier) -> None:
    rig.q.put(b"x")
    process = rig.start("--until-empty", "--", *barrier.command)
    command = barrier.arrival().group
    (reaper,) = set(live_processes(1, process.pid)) - {command}
    barrier.release()
    assert process.wait() == 0
    for pid in (reaper, command):
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)


def test_worker_continues_if_the_reaper_is_killed(rig: Rig, barrier: Barrier) -> None:
    rig.q.put_many([b"x"] * 2)
    process = rig.start("--until-empty", "--", *barrier.command)
    command = barrier.arrival().group
    (reaper,) = set(live_processes(1, process.pid)) - {command}
    os.kill(reaper, signal.SIGKILL)
    barrier.release(2)
    assert process.wait() == 0
    assert len(rig.q) == 0


def test_worker_does_not_spin_while_all_items_are_delayed(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    poll = mock.Mock(wraps=select.poll)  # The worker creates one poll object for each wait.
    monkeypatch.setattr(select, "poll", poll)
    monkeypatch.chdir(rig.where)
    rig.q.put_many([b"x"] * 4)
    command = 'echo ${MPQUEUE_ID##*:} >>ran; [ "$MPQUEUE_ATTEMPT" = 2 ]'
    args = ["--until-empty", "--backoff", "1s", "--", "sh", "-c", command]
    assert main(["exec", rig.q.path, *args]) == 0
    order = [int(line) for line in rig.lines("ran")]
    assert order == [1, 2, 3, 4] * 2
    assert 0 < poll.call_count < 200, "the worker is busy-waiting"
    assert signal.getsignal(signal.SIGCHLD) is signal.SIG_DFL


def test_items_dead_lettered_by_the_queue_are_reported(rig: Rig) -> None:
    rig.q.set_options(max_attempts=1)
    rig.q.put(b"job")
    crash = "import mpqueue, os, sys; c = mpqueue.Queue(sys.argv[1]).consumer(); i = c.reserve()"
    forked.run([sys.executable, "-P", "-c", f"{crash}; os._exit(0)", rig.q.path], check=True)
    done = forked.run([*EXEC, rig.q.path, "--until-empty", "--", "true"], capture_output=True)
    assert (done.returncode, len(rig.q.dead)) == (9, 1)
    assert b"1 dead letter" in done.stderr


@pytest.mark.extended
def test_a_signal_stops_the_dead_lettering_of_unusable_items(rig: Rig) -> None:
    rig.q.put_many([b"\x01"] * 1000)
    process = rig.start("--", "cat")
    while len(rig.q) == 1000:
        assert process.poll() is None
    process.terminate()
    left = len(rig.q)
    process.communicate()
    assert len(rig.q) >= left - 2
