"""Goal: `mpqueue exec --batch N` gives a command many items, and one bad item costs no other any.

Method: the real program; what its commands wrote, the queue and its dead letters tell.
"""

from __future__ import annotations

import json

import pytest

from exec_rig import Gate, Rig, await_end_of, gate, rig, until_said

__all__ = ["gate", "rig"]

AT_THE_GATE = ["sh", "-c", "echo 0 0 $$ >here; read go <go"]  # without an item that it is about


def _put(rig: Rig, count: int) -> None:
    rig.q.put_many([b"%d" % number for number in range(1, count + 1)])


def test_a_command_gets_what_is_ready_up_to_so_many(rig: Rig) -> None:
    _put(rig, 250)
    command = 'echo "$MPQUEUE_COUNT $MPQUEUE_SOURCE $MPQUEUE_SEQ" >>runs; cat >>ran'
    said = rig.run("--batch", 100, "--", "sh", "-c", command)
    assert rig.lines("runs") == [f"{count} {rig.q.path} " for count in (100, 100, 50)]
    assert rig.lines("ran") == [str(number) for number in range(1, 251)]
    assert said == "mpqueue: 250 done, 0 failed attempts, 0 dead letters\n"
    assert len(rig.q) == 0


@pytest.mark.parametrize("status", ["1", "65", "KILL"])
def test_a_bad_one_is_found_and_the_others_have_had_no_attempt(rig: Rig, status: str) -> None:
    _put(rig, 100)
    end = "kill -KILL $$" if status == "KILL" else f"exit {status}"
    command = f"cat >got$$; if grep -qx 37 got$$; then {end}; fi; cat got$$ >>ran; rm got$$"
    said = rig.run("--batch", 100, "--max-attempts", 1, "--", "sh", "-c", command, code=9)
    assert sorted(map(int, rig.lines("ran"))) == [n for n in range(1, 101) if n != 37]
    ((body, reason, attempts),) = rig.letters()
    assert (body, attempts) == (b"37", 1)
    assert reason == ("killed by SIGKILL" if status == "KILL" else f"exit status {status}")
    assert said.count("retrying each half") == 7, "100, 50, 25, 13, 7, 4 or 3, 2 or 1"
    assert "99 done" in said


def test_status_75_is_of_all_and_counts_for_none(rig: Rig) -> None:
    _put(rig, 4)
    command = "cat >>ran; [ -e mark ] || { touch mark; exit 75; }"
    words = ["--batch", 10, "--backoff", "1ms", "--max-attempts", 1]
    said = rig.run(*words, "--jsonl", "--", "sh", "-c", command)
    assert "4 items, 1 to 4: exit status 75; retrying in 1.0 ms\n" in said
    ran = [json.loads(line) for line in rig.lines("ran")]
    assert [(int(line["id"].rpartition(":")[2]), line["attempts"]) for line in ran] == [
        (seq, 1) for seq in (1, 2, 3, 4) * 2
    ]


def test_the_last_attempt_is_for_an_item_alone(rig: Rig, gate: Gate) -> None:
    """Whoever ended the worker with the others, it is not to be a dead letter for that."""
    _put(rig, 3)
    for _ in range(2):
        process = rig.start("--batch", 3, "--max-attempts", 3, "--", *AT_THE_GATE)
        gate.arrival()
        process.kill()
        process.wait()
    words = ["--batch", 3, "--max-attempts", 3, "--", "sh", "-c"]
    rig.run(*words, 'echo "$MPQUEUE_COUNT" >>runs; ! grep -qx 2', code=9)
    assert rig.lines("runs") == ["1"] * 3
    assert [body for body, _, _ in rig.letters()] == [b"2"]


def test_forms(rig: Rig) -> None:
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


def test_a_batch_that_fails_while_it_ends_comes_again_whole(rig: Rig, gate: Gate) -> None:
    _put(rig, 4)
    process = rig.start("--batch", 4, "--", "sh", "-c", f"{AT_THE_GATE[-1]}; exit 1")
    gate.arrival()
    process.terminate()
    until_said(process, b"shutting down")
    gate.let_go()
    assert process.wait() == 143
    with rig.q.consumer() as consumer:
        items = consumer.reserve_many(9, timeout=0)
        assert [item.attempts for item in items] == [1] * 4


def test_after_their_grace_commands_are_ended_without_blame(rig: Rig, gate: Gate) -> None:
    """One ends when it is told to, and its status 0 comes too late; one does not listen."""
    _put(rig, 2)
    script = """
    trap 'echo told >>told; [ $MPQUEUE_SEQ = 2 ] || exit 0' TERM
    echo $MPQUEUE_SEQ $MPQUEUE_ATTEMPT $$ >here
    while :; do sleep 1000 & wait; done
    """
    words = ["-j", 2, "--grace", "100ms", "--kill-after", "500ms", "--max-attempts", 1]
    process = rig.start(*words, "--", "sh", "-c", script)
    groups = [gate.arrival().group, gate.arrival().group]
    process.terminate()
    assert process.wait() == 143
    for group in groups:
        await_end_of(group)
    assert rig.lines("told") == ["told"] * 2
    with rig.q.consumer() as consumer:
        items = consumer.reserve_many(9, timeout=0)
        assert [(item.body, item.attempts) for item in items] == [(b"1", 1), (b"2", 1)]


@pytest.mark.parametrize(("form", "body"), [([], b"b\nc"), (["--null"], b"b\0c")])
def test_a_body_with_the_separator_is_not_split(rig: Rig, form: list[str], body: bytes) -> None:
    rig.q.put_many([b"a", body, b"d"])
    stderr = rig.run("--batch", 3, *form, "--", "sh", "-c", r"tr '\0' '\n' >>ran", code=9)
    assert rig.lines("ran") == ["a", "d"]
    assert [letter[0] for letter in rig.letters()] == [body]
    assert "contains the batch separator" in stderr
