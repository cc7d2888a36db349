"""`mpqueue exec` runs a command for each item and settles the item by the exit status.

The tests run real commands, then check their output, the queue and the dead letters.
"""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

import forked
import mpqueue
from exec_rig import (
    EXEC,
    Barrier,
    Rig,
    barrier,
    live_processes,
    rig,
    wait_for_group_exit,
    wait_for_stderr,
)
from mpqueue._model import layout
from mpqueue.cli import main

__all__ = ["barrier", "rig"]

STATUS_SCRIPT = """
read what
echo $what $MPQUEUE_ATTEMPT >>ran
case $what in
    twice) test $MPQUEUE_ATTEMPT = 2 ;;
    later) [ -e mark ] || { touch mark; exit 75; } ;;
    data) echo not this one >&2; exit 65 ;;
    hundred) exit 100 ;;
    never) echo no luck >&2; exit 3 ;;
    killed) kill -KILL $$ ;;
esac
"""


def test_exit_status_determines_how_an_item_is_settled(rig: Rig) -> None:
    args = ["ok", "twice", "later", "data", "hundred", "never", "killed", "last"]
    rig.q.put_many([arg.encode() for arg in args])
    stderr = rig.run(
        "--max-attempts", 3, "--backoff", "1ms", "--", "sh", "-c", STATUS_SCRIPT, code=9
    )
    ran = rig.lines("ran")
    assert ran.count("ok 1") == ran.count("last 1") == ran.count("data 1") == 1
    assert [line for line in ran if "twice" in line] == ["twice 1", "twice 2"]
    assert [line for line in ran if "later" in line] == ["later 1"] * 2, "75 is not an attempt"
    assert sorted(rig.dead_letters()) == [
        (b"data", "exit status 65: not this one", 1),
        (b"hundred", "exit status 100", 1),
        (b"killed", "killed by SIGKILL", 3),
        (b"never", "exit status 3: no luck", 3),
    ]
    assert "item 6: exit status 3, attempt 1 of 3; retrying in 1.0 ms\n" in stderr
    assert "item 3: exit status 75; retrying in 1.0 ms\n" in stderr
    assert "item 6: exit status 3, attempt 3 of 3; moving it to the dead-letter queue\n" in stderr
    assert stderr.endswith("mpqueue: 4 done, 7 failed attempts, 4 dead letters\n")
    assert stderr.count("no luck\n") == 3, "the command's stderr must be relayed"
    assert len(rig.q) == 0


def test_default_is_five_attempts(rig: Rig) -> None:
    rig.q.put_many([b"never", b"ok"])
    rig.run("--backoff", "none", "--", "sh", "-c", STATUS_SCRIPT, code=9)
    assert rig.lines("ran") == [*(f"never {n}" for n in range(1, 6)), "ok 1"]
    assert rig.dead_letters() == [(b"never", "exit status 3: no luck", 5)]


@pytest.mark.extended
@pytest.mark.parametrize(("own", "attempts"), [(None, 2), (1, 1), (2, 2), (7, 2)])
def test_lower_max_attempts_of_queue_and_command_line_applies(
    rig: Rig, own: int | None, attempts: int
) -> None:
    rig.q.set_options(max_attempts=2)
    rig.q.put(b"never")
    rig.run(
        *([] if own is None else ["--max-attempts", own]), "--", "sh", "-c", STATUS_SCRIPT, code=9
    )
    letter = rig.q.dead.peek()
    assert letter is not None
    assert letter.attempts == len(rig.lines("ran")) == attempts
    assert (letter.reason, letter.last_failure) == ("attempts", "exit status 3: no luck")


def test_environment_describes_only_the_current_item(rig: Rig) -> None:
    headers = {"content-type": "text/x", "Content.Type": "alike", "nul": "a\0b", "g": "gr\u00fcn"}
    rig.q.put(b"x", headers=headers)
    (record,) = mpqueue.inspect(rig.q.path).items()
    stale = {"MPQUEUE_H_OLD": "1", "MPQUEUE_KEY": "old", "MPQUEUE_SEQ": "99", "OTHER": "kept"}
    rig.run("--", "sh", "-c", "env -0 >env", env={**os.environ, **stale})
    environment = dict(
        line.split("=", 1) for line in (rig.where / "env").read_text().split("\0") if line
    )
    assert (environment["OTHER"], len(environment.pop("MPQUEUE_EXEC"))) == ("kept", 32)
    assert environment.pop("MPQUEUE_EXEC_JOB").startswith(rig.q.uuid)
    assert {name: value for name, value in environment.items() if name.startswith("MPQUEUE_")} == {
        "MPQUEUE_ID": record.id,
        "MPQUEUE_SEQ": "1",
        "MPQUEUE_ATTEMPT": "1",
        "MPQUEUE_ENQUEUED_AT": f"{record.enqueued_at:.6f}",
        "MPQUEUE_SOURCE": rig.q.path,
        "MPQUEUE_H_CONTENT_TYPE": "text/x",
        "MPQUEUE_H_G": "gr\u00fcn",
        "MPQUEUE_HEADERS": '{"content-type": "text/x", "Content.Type": "alike", '
        '"nul": "a\\u0000b", "g": "gr\u00fcn"}',
    }


def test_deduplication_key_is_in_the_environment(tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "queue", key_window=10) as q:
        q.put(b"x", key="order-17")
        rig = Rig(q, tmp_path)
        rig.run("--", "sh", "-c", 'echo "$MPQUEUE_KEY" >key')
        rig.close()
    assert rig.lines("key") == ["order-17"]
    mpqueue.destroy(tmp_path / "queue")


def test_a_read_loop_receives_every_line(rig: Rig) -> None:
    rig.q.put_many([b"one", b"", b"two\nlines", b"ended\n", "\u00fc\tx".encode()])
    rig.run("--", "sh", "-c", 'while read -r line; do echo "<$line>"; done >>ran')
    assert rig.lines("ran") == ["<one>", "<>", "<two>", "<lines>", "<ended>", "<\u00fc\tx>"]


@pytest.mark.extended
@pytest.mark.parametrize("body", [b"\x08*", b"\0\0line", b"caf\xe9"])
def test_a_body_that_is_not_text_needs_an_explicit_format(rig: Rig, body: bytes) -> None:
    rig.q.put_many([body, b"text"])
    assert "--raw" in rig.run("--", "sh", "-c", "cat >>ran", code=9)
    assert [letter[0] for letter in rig.dead_letters()] == [body]
    rig.q.put(body)
    rig.run("--lines", "--", "sh", "-c", "cat >>ran")
    assert (rig.where / "ran").read_bytes() == b"text\n" + body + b"\n"


def test_a_binary_file_is_passed_unchanged(rig: Rig) -> None:
    rig.q.put(image := b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR")
    rig.run("--", "sh", "-c", "cat >ran")
    assert (rig.where / "ran").read_bytes() == image


def test_the_bodies_of_a_binary_codec_are_passed_unchanged(tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "queue", codec="msgpack") as q:
        q.put_many([65, None])  # The body of 65 is b"A", which looks like text.
        Rig(q, tmp_path).run("--", "sh", "-c", "cat >>ran")
    assert (tmp_path / "ran").read_bytes() == b"A\xc0"


@pytest.mark.parametrize("option", ["--batch=2", "--lines"])
def test_raw_excludes_other_formats(rig: Rig, option: str) -> None:
    assert "cannot be combined" in rig.run("--raw", option, "--", "cat", code=2)


def test_raw_passes_the_body_unchanged(rig: Rig) -> None:
    big = bytes(range(256)) * 4096
    rig.q.put_many([b"", b"no newline", big, big], atomic=False)
    body = 'case $MPQUEUE_SEQ in 4) exit 0;; *) cat >"body$MPQUEUE_SEQ";; esac'
    stderr = rig.run("--raw", "--", "sh", "-c", body)  # The fourth command does not read stdin.
    assert [(rig.where / f"body{n}").read_bytes() for n in (1, 2, 3)] == [b"", b"no newline", big]
    assert stderr == "mpqueue: 4 done, 0 failed attempts, 0 dead letters\n"


def test_jobs_option_limits_running_commands_and_reserved_items(rig: Rig, barrier: Barrier) -> None:
    rig.q.put_many([b"x"] * 5)
    process = rig.start("--until-empty", "-j", 3, "--", *barrier.command)
    assert sorted(barrier.arrival().seq for _ in range(3)) == [1, 2, 3]
    assert rig.q.stats().reserved_items == 3
    barrier.release()
    assert barrier.arrival().seq == 4
    barrier.release(4)
    assert process.wait() == 0
    assert len(rig.q) == 0


def test_item_in_backoff_does_not_block_other_items(rig: Rig) -> None:
    """The item also keeps its delay and attempt count after the worker exits."""
    rig.q.set_options(max_attempts=2)
    rig.q.put_many([b"never", b"ok", b"ok"])
    process = rig.start("--backoff", "1h", "--", "sh", "-c", STATUS_SCRIPT)
    assert b"attempt 1 of 2; retrying in 60 min" in wait_for_stderr(process, b"item 1")
    rig.q.put(b"last")
    while "last 1" not in rig.lines("ran"):
        assert process.poll() is None
        time.sleep(0.001)
    process.terminate()
    _, stderr = process.communicate()
    assert (process.returncode, stderr.splitlines()[-1]) == (
        143,
        b"mpqueue: 3 done, 1 failed attempt, 0 dead letters",
    )
    with mpqueue.inspect(rig.q.path) as view:
        (never,) = view.items()
    assert (never.body, never.attempts) == (b"never", 1)
    assert never.due_at is not None and never.due_at > never.enqueued_at + 3000


@pytest.mark.extended
@pytest.mark.parametrize("limit", ["queue", "command line"])
def test_a_command_that_kills_exec_takes_no_other_item_with_it(rig: Rig, limit: str) -> None:
    options = ["--max-attempts", 1]
    if limit == "queue":
        options = []
        rig.q.set_options(max_attempts=1)
    rig.q.put_many([b"a", b"b", b"poison", b"c"])
    command = """
    read what
    if [ $what = poison ]; then touch killed; kill -KILL $PPID; fi
    [ -e killed ] && [ $MPQUEUE_ATTEMPT = 2 -o $what = c ] || sleep 1000
    """
    arguments = (*options, "-j", 3, "--until-empty", "--", "sh", "-c", command)
    assert [rig.start(*arguments).wait() for _ in range(3)] == [-9, -9, 9]
    assert (rig.dead_letters(), len(rig.q)) == ([(b"poison", "attempts", 2)], 0)


@pytest.mark.exhaustive
def test_a_slow_suspect_withholds_only_other_suspects(rig: Rig, barrier: Barrier) -> None:
    rig.q.put_many([b"x"] * 2)
    arguments = ("--max-attempts", 1, "-j", 2, "--until-empty", "--")
    process = rig.start(*arguments, *barrier.command)
    barrier.arrival(), barrier.arrival()
    process.kill()
    process.wait()
    rig.q.put(b"new")
    script = """
    echo $MPQUEUE_SEQ >>ran
    [ $MPQUEUE_SEQ != 1 ] || { until grep -q 3 ran; do sleep 0.1; done; echo done >>ran; }
    """
    rig.run(*arguments, "sh", "-c", script)
    assert rig.lines("ran") == ["1", "3", "done", "2"]


def test_the_largest_item_becomes_a_dead_letter_after_max_item_is_lowered(rig: Rig) -> None:
    body, headers = bytes(1 << 20), {"h": "x" * 61_000}
    rig.q.put(body, headers=headers)
    rig.q.set_options(max_item=10)
    rig.run("--", "sh", "-c", "printf %5000s x >&2; exit 65", code=9)
    assert [(letter.body, letter.headers) for letter in rig.q.dead] == [(body, headers)]


@pytest.mark.extended
def test_timeout_kills_the_subprocesses_in_every_process_group(rig: Rig) -> None:
    rig.q.put_many([b"deaf", b"obeys"])
    command = """
    echo $$ >>groups
    read what
    if [ $what = deaf ]; then trap '' TERM; else trap 'echo told >told; exit 0' TERM; fi
    timeout 1000 sh -c "trap '' TERM; exec sleep 1000" & echo $! >>groups
    sh -c "trap '' TERM; exec sleep 1000" & wait; wait; sleep 1000
    """
    args = ["--timeout", "1s", "--kill-after", "1s", "--max-attempts", 1, "-j", 2]
    rig.run(*args, "--", "sh", "-c", command, code=9)
    assert {reason for _, reason, _ in rig.dead_letters()} == {"took longer than 1.0 s"}
    assert rig.lines("told") == ["told"], "SIGTERM must be sent before SIGKILL"
    for group in map(int, rig.lines("groups")):
        wait_for_group_exit(group)


def test_background_process_of_a_command_is_left_running(rig: Rig) -> None:
    """The worker exits even though the background process keeps stderr open."""
    rig.q.put(b"x")
    null = subprocess.DEVNULL
    rig.run("--", "sh", "-c", "sleep 1000 & echo $! >left", stdout=null, stderr=null)
    (left,) = rig.lines("left")
    os.kill(int(left), 9)


def test_lease_does_not_expire_during_a_command_or_a_backoff(rig: Rig) -> None:
    rig.q.set_options(lease_timeout=0.01)
    rig.q.put_many([b"slow", b"fails"])
    command = """
    read what; echo $what $MPQUEUE_ATTEMPT >>ran
    if [ $what = slow ]; then sleep 0.2; else test $MPQUEUE_ATTEMPT = 2; fi
    """
    rig.run("-j", 2, "--backoff", "0.2s", "--", "sh", "-c", command)
    assert sorted(rig.lines("ran")) == ["fails 1", "fails 2", "slow 1"]
    assert rig.q.stats().leases_expired == 0


def test_worker_exits_after_draining_a_sealed_queue(rig: Rig, barrier: Barrier) -> None:
    rig.q.put(b"x")
    process = rig.start("--", *barrier.command)
    barrier.arrival()
    rig.q.put(b"y")
    rig.q.seal()
    barrier.release(2)
    assert barrier.arrival().seq == 2
    assert process.wait() == 0


def _assert_still_queued(rig: Rig, item_attempts: int = 0) -> None:
    with rig.q.consumer() as consumer:
        item = consumer.peek()
        assert item is not None
        assert item.attempts == item_attempts


@pytest.mark.extended
@pytest.mark.parametrize(
    ("args", "text"),
    [
        ([], "no command given"),
        (["--"], "no command given"),
        (["--", ""], "command not found"),
        (["--", "no-such-command"], "no-such-command: command not found"),
        (["--", "/dev/null"], "not executable"),
        (["true"], "must be preceded by --"),
        (["-j", "0", "--", "true"], "argument -j"),
        (["--max-attempts", "0", "--", "true"], "argument --max-attempts"),
        (["--backoff", "1s,-1s", "--", "true"], "argument --backoff"),
        (["--backoff", "", "--", "true"], "argument --backoff"),
        (["--timeout", "0", "--", "true"], "argument --timeout"),
        (["--kill-after", "soon", "--", "true"], "argument --kill-after"),
    ],
)
def test_invalid_arguments_are_rejected_before_an_item_is_reserved(
    rig: Rig, args: list[str], text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    rig.q.put(b"x")
    code = 0
    try:
        code = main(["exec", rig.q.path, *args])
    except SystemExit as end:  # Raised by argparse.
        code = int(str(end.code))
    assert code == 2
    assert text in capsys.readouterr().err
    _assert_still_queued(rig)


def test_exit_codes_for_a_missing_queue_and_a_busy_consumer(rig: Rig, tmp_path: Path) -> None:
    assert forked.run([*EXEC, tmp_path / "none", "--", "true"], stderr=-3).returncode == 7
    with rig.q.consumer():
        rig.run("--", "true", code=4)


def test_the_path_may_come_from_the_environment(rig: Rig) -> None:
    rig.q.put(b"x")
    environ = {**os.environ, "MPQUEUE_PATH": rig.q.path}
    command = ["sh", "-c", 'cat >took; echo "$@" >>took', "name", "-j", "--", "--help"]
    args = [*EXEC, "--until-empty", "--", *command]
    forked.run(args, env=environ, cwd=rig.where, check=True)
    assert rig.lines("took") == ["x", "-j -- --help"]


@pytest.mark.parametrize("status", [126, 127])
def test_an_unrunnable_item_does_not_block_the_others(rig: Rig, status: int) -> None:
    rig.q.put_many([b"exit %d" % status, b"echo ok >ran"])
    rig.run("--max-attempts=2", "--", "sh", code=9)
    assert rig.lines("ran") == ["ok"]
    assert rig.dead_letters() == [(b"exit %d" % status, f"exit status {status}", 2)]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("line", "option"), [("missing", "-j3"), ("-S missing -x", "--batch=2"), ("sh\r", "-j1")]
)
def test_a_missing_interpreter_stops_the_run(rig: Rig, line: str, option: str) -> None:
    script = rig.where / "script"
    script.write_text(f"#!/usr/bin/env {line}\n")
    script.chmod(0o700)
    for _ in range(4):
        rig.q.put(b"x", headers={"a": "b"})
    assert "cannot run" in rig.run(option, "--max-attempts=1", "--", script, code=2)
    assert len(rig.q) == 4
    _assert_still_queued(rig)


@pytest.mark.extended
def test_a_missing_program_stops_the_run_unless_a_header_may_name_it(rig: Rig) -> None:
    rig.q.put(b"x", headers={"program": "missing"})
    rig.run("--max-attempts=1", "--", "sh", "-c", "$MPQUEUE_H_PROGRAM", code=9)
    rig.q.put(b"y")
    assert "cannot run" in rig.run("--max-attempts=1", "--", "nice", "missing", code=2)
    assert (len(rig.q), len(rig.q.dead)) == (1, 1)


@pytest.mark.parametrize("option", ["-j4", "--batch=2"])
def test_a_missing_program_uses_no_attempt_of_any_item(rig: Rig, option: str) -> None:
    rig.q.put_many([b"x"] * 4)
    assert "cannot run" in rig.run(option, "--max-attempts=1", "--", "sh", "-c", "missing", code=2)
    assert (len(rig.q), len(rig.q.dead)) == (4, 0)


def test_a_batch_that_names_a_missing_program_is_at_fault(rig: Rig) -> None:
    rig.q.put(b"missing")
    rig.run("--batch=2", "--max-attempts=1", "--", "sh", code=9)


def test_deleted_command_stops_the_worker_without_using_an_attempt(rig: Rig) -> None:
    script = rig.where / "script"
    script.write_text("#!/bin/sh\nrm script\n")
    script.chmod(0o700)
    rig.q.put_many([b"x"] * 3)
    assert "No such file or directory; item 2 stays in the queue" in rig.run("--", script, code=2)
    _assert_still_queued(rig)


def test_headers_too_large_for_the_environment_fail_only_their_item(rig: Rig) -> None:
    rig.q.put(b"x", headers={"large": "\1" * 60_000})
    rig.q.put(b"y")
    stderr = rig.run("--max-attempts", 1, "--", "sh", "-c", "cat >>ran", code=9)
    assert "item 1: cannot be started: Argument list too long, attempt 1 of 1" in stderr
    assert rig.lines("ran") == ["y"]


@pytest.mark.extended
def test_command_receives_only_the_descriptors_that_the_worker_inherited(rig: Rig) -> None:
    rig.q.put(b"x")
    reading, writing = os.pipe()
    script = """
import contextlib, os
for number in range(3, 100):
    with contextlib.suppress(OSError):
        os.fstat(number)
        print(number, file=open("open", "a"))
"""
    rig.run("--", sys.executable, "-c", script, pass_fds=[reading])
    os.close(reading)
    os.close(writing)
    assert rig.lines("open") == [str(reading)]


def test_corrupt_item_is_skipped_and_sets_the_exit_code(rig: Rig) -> None:
    rig.q.put_many([b"one", b"two", b"three"])
    with mpqueue.inspect(rig.q.path) as view:
        record = list(view.items())[1]
    with (Path(rig.q.path) / layout.segment_name(record.generation)).open("r+b") as file:
        file.seek(record.offset + layout.FRAME_HEADER)
        file.write(b"!!!")
    stderr = rig.run("--", "sh", "-c", "cat >>ran", code=5)
    assert rig.lines("ran") == ["one", "three"]
    assert "2 done" in stderr


@pytest.mark.extended
def test_full_dead_letter_queue_stops_the_worker_after_the_other_items(rig: Rig) -> None:
    """The item stays in the queue, and its command does not run again in the meantime."""
    rig.q.put(b"first")
    rig.run("--", "sh", "-c", "exit 65", code=9)
    dead = rig.q.dead.queue
    assert dead is not None
    dead.set_options(capacity=1)
    rig.q.put_many([b"data", b"ok"])
    assert "full" in rig.run("--", "sh", "-c", STATUS_SCRIPT, code=6)
    assert (rig.lines("ran"), len(rig.q)) == (["data 1", "ok 1"], 1)
    dead.set_options(capacity=None)
    rig.run("--", "sh", "-c", "exit 65", code=9)
    assert [body for body, _, _ in rig.dead_letters()] == [b"first", b"data"]


def test_an_item_past_max_attempts_is_counted_only_if_it_was_moved(rig: Rig) -> None:
    rig.q.put(b"first")
    with rig.q.consumer() as consumer:
        consumer.reserve().dead_letter("bad")
    assert rig.q.dead.queue is not None
    rig.q.dead.queue.set_options(capacity=1)
    rig.q.set_options(max_attempts=1)
    rig.q.put(b"bad")
    stderr = rig.run("--", "false", code=6)
    assert "0 dead letters" in stderr and "cannot dead-letter 1 item" in stderr, stderr
    assert len(rig.q) == 1


@pytest.mark.extended
def test_decrypted_items_are_not_imported_into_a_plain_queue(tmp_path: Path) -> None:
    pytest.importorskip("cryptography.hazmat.primitives.ciphers.aead")
    keys = tmp_path / "keys"
    keys.touch(0o600)
    keys.write_text(f"1 {'17' * 32}\n")
    with (
        mpqueue.Queue(tmp_path / "queue", codec=mpqueue.codecs.Aes(key_file=keys)) as q,
        mpqueue.Queue(tmp_path / "plain") as plain,
    ):
        q.put(b"secret")
        rig = Rig(q, tmp_path)
        command = [sys.executable, "-P", "-m", "mpqueue", "import", plain.path]
        stderr = rig.run("--jsonl", "--key-file", keys, "--max-attempts", 1, "--", *command, code=9)
        rig.close()
        assert "would be stored as plaintext" in stderr
        assert (len(plain), [q.dead.value(letter) for letter in q.dead]) == (0, [b"secret"])


def test_an_encrypted_queue(tmp_path: Path) -> None:
    """The command gets plaintext; its stderr is encrypted in the dead letter."""
    pytest.importorskip("cryptography.hazmat.primitives.ciphers.aead")
    (tmp_path / "keys").write_text(f"1 {'17' * 32}\n")
    (tmp_path / "other").write_text(f"1 {'18' * 32}\n")
    path = tmp_path / "queue"
    put = [sys.executable, "-P", "-m", "mpqueue", "put", path, "--key-file", tmp_path / "keys"]
    forked.run(put, input=b"secret\n", check=True, stderr=subprocess.DEVNULL)
    with mpqueue.Queue(path, raw=True) as q:
        q.put(b"not encrypted at all")
        rig = Rig(q, tmp_path)
        rig.run("--", "true", code=7)
        rig.run("--key-file", "other", "--", "true", code=7)
        command = "cat >took; cat took >&2; exit 1"
        args = ["--key-file", "keys", "--max-attempts", 1]
        stderr = rig.run(*args, "--", "sh", "-c", command, code=8)
        rig.close()
        assert rig.lines("took") == ["secret"]
        assert "secret" in stderr
        assert not any("secret" in reason for _, reason, _ in rig.dead_letters())
    with mpqueue.Queue(path, codec=mpqueue.codecs.Aes(key_file=tmp_path / "keys")) as q:
        reasons = [each.last_failure or each.reason for each in q.dead]
        assert reasons == ["exit status 1: secret", "cannot be decoded"]
    mpqueue.destroy(path)


@pytest.mark.extended
def test_timeout_is_enforced_while_stderr_is_blocked(rig: Rig) -> None:
    rig.q.put(b"x")
    args = ["--timeout", "1s", "--max-attempts", 1, "--", "sh", "-c", "yes >&2"]
    process = rig.start("--until-empty", *args)
    while len(rig.q.dead) == 0:
        assert process.poll() is None
        time.sleep(0.001)
    _, stderr = process.communicate()
    assert process.returncode == 9
    assert stderr.startswith(b"y\ny\n")
    assert b"\nmpqueue: 0 done, 1 failed attempt, 1 dead letter\n" in stderr
    ((_, reason, _),) = rig.dead_letters()
    assert reason.startswith("took longer than 1.0 s: y y")
    assert len(reason) < 450


@pytest.mark.extended
def test_blocked_stderr_does_not_cause_unbounded_buffering(rig: Rig) -> None:
    """The worker stops starting commands when its stderr buffer is full."""
    rig.q.put_many([b"x"] * 40)
    command = "head -c 60000 /dev/zero >&2; echo >>ran"
    process = rig.start("--until-empty", "--", "sh", "-c", command)
    quiet = 0
    while quiet < 50:
        assert process.poll() is None
        quiet = (
            quiet + 1
            if len(rig.lines("ran")) > 4 and len(live_processes(1, process.pid)) == 1
            else 0
        )
    assert len(rig.lines("ran")) < 20
    _, stderr = process.communicate()
    assert process.returncode == 0
    assert stderr.count(b"\0") == 40 * 60000


def test_worker_message_starts_on_a_new_line(rig: Rig) -> None:
    rig.q.put(b"x")
    stderr = rig.run("--max-attempts", 1, "--", "sh", "-c", "printf oops >&2; exit 9", code=9)
    assert stderr.splitlines()[:2] == [
        "oops",
        "mpqueue: item 1: exit status 9, attempt 1 of 1; moving it to the dead-letter queue",
    ]


@pytest.mark.extended
@pytest.mark.parametrize("how", ["closed", "gone"])
def test_closed_or_broken_stderr_is_tolerated(rig: Rig, how: str) -> None:
    rig.q.put_many([b"x"] * 3)
    reading, writing = os.pipe()
    os.close(reading)
    options: dict[str, object] = {"stderr": writing}
    if how == "closed":
        options = {"stderr": None, "preexec_fn": lambda: os.close(2)}
    rig.run("--", "sh", "-c", "echo talk >&2", **options)
    os.close(writing)
    assert len(rig.q) == 0


@pytest.mark.extended
@pytest.mark.parametrize("command", ["cat /dev/tty", "stty -echo </dev/tty"])
def test_a_command_that_opens_the_terminal_fails(rig: Rig, command: str) -> None:
    rig.q.put(b"x")
    primary, terminal = os.openpty()
    with open(primary, "rb"), open(terminal, "rb"):
        arguments = ["--max-attempts", 1, "--", "sh", "-c", command]
        rig.run(*arguments, code=9, stdin=terminal, preexec_fn=lambda: os.login_tty(0))
    assert "/dev/tty" in rig.dead_letters()[0][1]
