"""`mpqueue exec --batch N` passes several items to each command.

A failing item must not use up the attempts of the other items in its batch.
"""

import json

import pytest

from conftest import RunPython
from exec_rig import Barrier, Rig, barrier, rig, wait_for_group_exit, wait_for_stderr

__all__ = ["barrier", "rig"]

BARRIER_COMMAND = ["sh", "-c", "echo 0 0 $$ >here; read go <go"]  # A batch has no seq or attempt.


def _put(rig: Rig, count: int) -> None:
    rig.q.put_many([b"%d" % number for number in range(1, count + 1)])


def test_command_receives_ready_items_up_to_the_batch_size(rig: Rig) -> None:
    _put(rig, 250)
    command = 'echo "$MPQUEUE_COUNT $MPQUEUE_SOURCE $MPQUEUE_SEQ" >>runs; cat >>ran'
    stderr = rig.run("--batch", 100, "--", "sh", "-c", command)
    assert rig.lines("runs") == [f"{count} {rig.q.path} " for count in (100, 100, 50)]
    assert rig.lines("ran") == [str(number) for number in range(1, 251)]
    assert stderr == "mpqueue: 250 done, 0 failed attempts, 0 dead letters\n"
    assert len(rig.q) == 0


@pytest.mark.parametrize("status", ["1", "65", "KILL"])
def test_bisection_isolates_a_failing_item_without_failing_the_others(
    rig: Rig, status: str
) -> None:
    _put(rig, 100)
    end = "kill -KILL $$" if status == "KILL" else f"exit {status}"
    command = f"cat >got$$; if grep -qx 37 got$$; then {end}; fi; cat got$$ >>ran; rm got$$"
    stderr = rig.run("--batch", 100, "--max-attempts", 1, "--", "sh", "-c", command, code=9)
    assert sorted(map(int, rig.lines("ran"))) == [n for n in range(1, 101) if n != 37]
    ((body, reason, attempts),) = rig.dead_letters()
    assert (body, attempts) == (b"37", 1)
    assert reason == ("killed by SIGKILL" if status == "KILL" else f"exit status {status}")
    assert stderr.count("retrying each half") == 7, "isolating 1 of 100 items takes 7 splits"
    assert "99 done" in stderr


def test_status_75_retries_the_batch_without_counting_an_attempt(rig: Rig) -> None:
    _put(rig, 4)
    command = "cat >>ran; [ -e mark ] || { touch mark; exit 75; }"
    args = ["--batch", 10, "--backoff", "1ms", "--max-attempts", 1]
    stderr = rig.run(*args, "--jsonl", "--", "sh", "-c", command)
    assert "4 items (1 to 4): exit status 75; retrying in 1.0 ms\n" in stderr
    ran = [json.loads(line) for line in rig.lines("ran")]
    assert [(int(line["id"].rpartition(":")[2]), line["attempts"]) for line in ran] == [
        (seq, 1) for seq in (1, 2, 3, 4) * 2
    ]


def test_last_attempt_runs_in_a_batch_of_one(rig: Rig, barrier: Barrier) -> None:
    """An item must not be dead-lettered because another item in its batch killed the worker."""
    _put(rig, 3)
    for _ in range(2):
        process = rig.start("--batch", 3, "--max-attempts", 3, "--", *BARRIER_COMMAND)
        barrier.arrival()
        process.kill()
        process.wait()
    args = ["--batch", 3, "--max-attempts", 3, "--", "sh", "-c"]
    rig.run(*args, 'echo "$MPQUEUE_COUNT" >>runs; ! grep -qx 2', code=9)
    assert rig.lines("runs") == ["1"] * 3
    assert [body for body, _, _ in rig.dead_letters()] == [b"2"]


def test_input_formats(rig: Rig) -> None:
    bodies = [b"a\nb", b"", b"\0\xff"]
    rig.q.put_many(bodies)
    rig.run("--batch", 3, "--frame", "u32", "--", "sh", "-c", "cat >ran")
    frames = b"".join(len(body).to_bytes(4, "little") + body for body in bodies)
    assert (rig.where / "ran").read_bytes() == frames
    rig.q.put(b"x", headers={"a": "b"})
    rig.run("--jsonl", "--", "sh", "-c", 'cat >ran; echo "$MPQUEUE_SEQ" >>ran')
    line, seq = rig.lines("ran")
    value = json.loads(line)
    assert (value["body"], value["headers"], seq) == ("x", {"a": "b"}, "4")


def test_batch_that_fails_during_shutdown_is_released(rig: Rig, barrier: Barrier) -> None:
    _put(rig, 4)
    process = rig.start("--batch", 4, "--", "sh", "-c", f"{BARRIER_COMMAND[-1]}; exit 1")
    barrier.arrival()
    process.terminate()
    wait_for_stderr(process, b"shutting down")
    barrier.release()
    assert process.wait() == 143
    with rig.q.consumer() as consumer:
        items = consumer.reserve_many(9, timeout=0)
        assert [item.attempts for item in items] == [1] * 4


def test_commands_killed_after_the_grace_period_do_not_use_an_attempt(
    rig: Rig, barrier: Barrier
) -> None:
    """One command exits with 0 on SIGTERM, too late to be acked. The other keeps running."""
    _put(rig, 2)
    script = """
    trap 'echo told >>told; [ $MPQUEUE_SEQ = 2 ] || exit 0' TERM
    echo $MPQUEUE_SEQ $MPQUEUE_ATTEMPT $$ >here
    while :; do sleep 1000 & wait; done
    """
    args = ["-j", 2, "--grace", "100ms", "--kill-after", "500ms", "--max-attempts", 1]
    process = rig.start(*args, "--", "sh", "-c", script)
    groups = [barrier.arrival().group, barrier.arrival().group]
    process.terminate()
    assert process.wait() == 143
    for group in groups:
        wait_for_group_exit(group)
    assert rig.lines("told") == ["told"] * 2
    with rig.q.consumer() as consumer:
        items = consumer.reserve_many(9, timeout=0)
        assert [(item.body, item.attempts) for item in items] == [(b"1", 1), (b"2", 1)]


@pytest.mark.parametrize(("form", "body"), [([], b"b\nc"), (["--null"], b"b\0c")])
def test_a_body_with_the_separator_is_not_split(rig: Rig, form: list[str], body: bytes) -> None:
    rig.q.put_many([b"a", body, b"d"])
    stderr = rig.run("--batch", 3, *form, "--", "sh", "-c", r"tr '\0' '\n' >>ran", code=9)
    assert rig.lines("ran") == ["a", "d"]
    assert [letter[0] for letter in rig.dead_letters()] == [body]
    assert "contains the batch separator" in stderr


def _refuse(pattern: str, runs: int) -> list[str]:
    """Return a command that exits with 75 for matching items during its first `runs` runs."""
    script = f"""
    batch=$(cat); echo $MPQUEUE_COUNT >>runs
    if echo "$batch" | grep -qxE '{pattern}'; then
        [ $(wc -l <runs) -gt {runs} ] || exit 75
        echo "$batch" >>late
    else echo "$batch" >>ran; fi
    """
    return ["--batch", "20", "--max-attempts", "1", "--", "sh", "-c", script]


@pytest.mark.extended
@pytest.mark.parametrize(("pattern", "jobs"), [("7", 1), ("7|15", 4)])
def test_items_with_status_75_do_not_block_their_batch(rig: Rig, pattern: str, jobs: int) -> None:
    _put(rig, 20)
    stderr = rig.run("-j", jobs, "--backoff", "5ms", *_refuse(pattern, 40))
    assert sorted(rig.lines("late"), key=int) == pattern.split("|")
    assert "20 done, 0 failed attempts" in stderr


@pytest.mark.extended
def test_an_outage_does_not_multiply_the_commands(rig: Rig) -> None:
    _put(rig, 20)
    stderr = rig.run("--backoff", "5ms", *_refuse(".*", 60))
    assert stderr.count("retrying in") >= 25


@pytest.mark.extended
def test_a_split_after_status_75_keeps_strict_order(rig: Rig) -> None:
    _put(rig, 30)
    script = """
    batch=$(cat)
    if echo "$batch" | grep -qx 7 && [ ! -e refused ]; then
        [ $MPQUEUE_COUNT != 1 ] || touch refused
        exit 75
    fi
    echo "$batch" >>ran
    """
    stderr = rig.run("--backoff", "0s", "--batch", "20", "--", "sh", "-c", script)
    assert rig.lines("ran") == [str(number) for number in range(1, 31)]
    assert "item 7: exit status 75; pausing for 1 s" in stderr


@pytest.mark.extended
def test_a_thread_limit_does_not_count_as_an_attempt(rig: Rig, run_python: RunPython) -> None:
    _put(rig, 2)
    script = """
        import sys, threading, mpqueue.cli

        def start(thread):
            raise RuntimeError("can't start new thread")

        threading.Thread.start = start
        try:
            print(mpqueue.cli.main(["exec", sys.argv[1], "--batch", "2", "--", "cat"]))
        except RuntimeError as error:
            print(error)
    """
    status = run_python(script, rig.q.path)
    with rig.q.consumer() as consumer:
        consumer.ack_many(items := consumer.reserve_many(2))
    assert [item.attempts for item in items] == [1, 1]
    assert status == "74\n"
