"""Tests of the `file:` and `exec:` sinks.

A file receives each record once, despite kills and rotation. A command accepts or rejects a batch
through its exit status.
"""

import errno
import gzip
import itertools
import json
import os
import select
import signal
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue
from forward_rig import Forward, ForwardOnce, forward, forward_once
from mpqueue._sinks.files.checkpoint import CheckpointFile
from mpqueue.cli import main
from mpqueue.forward import Forwarder, SinkRefused, forwarder, open_sink
from mpqueue.forward.feed import Feed
from mpqueue.forward.reconcile import Reconciler

__all__ = ["forward", "forward_once"]  # fixtures


def lines(*paths: Path) -> list[dict[str, object]]:
    return [json.loads(line) for path in paths for line in path.read_text().splitlines()]


def test_file_output_is_valid_input_for_put_jsonl(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, spool: Path
) -> None:
    q = open_queue()
    q.put(b"text", headers={"a": "b"})
    q.put(b"\xff")
    forward_once(f"file:{tmp_path}/out")
    first, second = lines(tmp_path / "out")
    assert first["id"] == f"{q.uuid}:{q.stats().epoch}:1"
    assert (first["body"], first["headers"]) == ("text", {"a": "b"})
    assert second["body_base64"] == "/w=="
    with (tmp_path / "out").open() as file:
        put = [sys.executable, "-P", "-m", "mpqueue", "put", spool, "--jsonl"]
        subprocess.run(put, stdin=file, check=True)
    with q.consumer() as consumer:
        items = consumer.reserve_many(3)
        assert [(item.body, item.headers) for item in items] == [
            (b"text", {"a": "b"}),
            (b"\xff", {}),
        ]
        consumer.ack_many(items)


@pytest.mark.exhaustive
def test_file_receives_each_record_once_despite_kills_and_rotation(
    open_queue: OpenQueue, forward: Forward, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q = open_queue(segment_size=1 << 20)
    q.put_many([b"%d" % n for n in range(4000)])
    url = f"file:{tmp_path}/out?max_bytes=50000"
    for left in (3000, 2000, 1000):
        process = forward(url, "--batch", 7)
        while len(q) > left:
            time.sleep(0.001)
        process.send_signal(signal.SIGKILL)
        process.wait()
    forward_once(url)
    rotated = sorted(tmp_path.glob("out.[0-9]*"))
    assert len(rotated) > 3
    assert [line["body"] for line in lines(*rotated, tmp_path / "out")] == [
        str(n) for n in range(4000)
    ]


@pytest.mark.each_value
@pytest.mark.parametrize("when", ["stopped", "idle", "busy"])
@pytest.mark.parametrize("how", ["overwritten", "renamed", "torn", "rotated"])
def test_lines_that_an_older_copy_of_the_file_lacks_are_resent(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, when: str, how: str
) -> None:
    """A rotation also removes lines from the file, but must not cause a resend."""

    def replace() -> None:
        first, second, _ = out.read_bytes().splitlines(keepends=True)
        older = {"torn": first + second[:-9], "rotated": b""}.get(how, first)
        if how == "renamed":
            out.rename(tmp_path / "away")
        if how == "rotated":
            (tmp_path / "out.1").write_bytes(out.read_bytes())
        out.write_bytes(older)

    def between() -> None:
        step = next(steps)
        if step == 0 and when != "stopped":
            replace()
        if step == (2 if when == "idle" else 0):
            q.put(b"4")
            q.seal()

    monkeypatch.setattr(forwarder, "_IDLE_CHECK_S", 0)
    q, out, steps = open_queue(), tmp_path / "out", itertools.count()
    items = ["1" * 200_000, "2", "3", "4"]  # The first line is read in several chunks.
    q.put_many([item.encode() for item in items[:3]])
    Forwarder(q, open_sink(f"file:{out}")).run(once=True)
    if when == "stopped":
        replace()
    warnings: list[str] = []
    sink = open_sink(f"file:{out}", on_warning=warnings.append)
    running = Forwarder(q, sink, on_warning=warnings.append)
    running.run(heartbeat=between)
    found = [json.loads(line)["body"] for line in out.read_text().splitlines() if line[-1] == "}"]
    assert (found, running.resent) == ((["4"], 0) if how == "rotated" else (items, 2))
    if when == "idle" and how != "rotated":
        assert "have changed since the last write" in warnings[0]


def test_a_file_of_another_queue_is_refused(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q = open_queue()
    q.put(b"1")
    with mpqueue.Queue(tmp_path / "other") as other:
        other.put(b"2")
    forward_once(f"file:{tmp_path}/out", path=tmp_path / "other")
    assert "another queue" in forward_once(f"file:{tmp_path}/out", code=7)
    assert "not a regular file" in forward_once("file:/dev/null", code=7)
    assert "No such file" in forward_once(f"file:{tmp_path}/no/out", code=74)
    options = ("max=1", "backups=x", "backups=1", "max_bytes=0", "max_bytes=9&backups=0")
    for url in ("file:", "file://host/out", *(f"file:/out?{each}" for each in options)):
        forward_once(url, code=2)
    assert len(q) == 1


def test_a_file_that_another_queue_claims_just_before_the_lock_is_refused(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    def lock(checkpoints: CheckpointFile) -> None:
        with mock.patch.object(CheckpointFile, "lock", original):
            Forwarder(other, open_sink(url)).run(once=True)
        original(checkpoints)

    (q := open_queue()).put(b"second")
    url, original = f"file:{tmp_path}/out", CheckpointFile.lock
    with mpqueue.Queue(tmp_path / "other") as other:
        other.put(b"first")
        with mock.patch.object(CheckpointFile, "lock", lock):
            assert "choose a different file" in forward_once(url, code=7)
        other.put(b"third")
    forward_once(url, path=tmp_path / "other")
    mpqueue.destroy(tmp_path / "other")
    assert [each["body"] for each in lines(tmp_path / "out")] == ["first", "third"]
    assert len(q) == 1


COMMAND = """exec:
while read -r line; do
    case $line in
        *unwanted*) exit 65 ;;
        *later*) [ -e mark ] || { : >mark; exit 1; } ;;
    esac
    echo "$line" >>batch
done
cat batch >>got; rm batch
"""


def test_command_exit_status_determines_the_outcome(
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    q = open_queue()
    bodies = [b"%d" % n for n in range(20)]
    q.put_many([*bodies[:10], b"unwanted", *bodies[10:], b"later"])
    command = COMMAND.replace("\n", "\nrm -f batch\n", 1)
    text = forward_once(command, "--retry-timeout", "60s", code=9)
    assert "21 sent" in text
    assert "ended with exit status 1" in text
    assert [line["body"] for line in lines(tmp_path / "got")] == [
        *(body.decode() for body in bodies),
        "later",
    ]
    assert [letter.body for letter in q.dead] == [b"unwanted"]
    q.put(b"stays")
    assert "cannot be run" in forward_once("exec:/no/such/command", "--acked=skip", code=7)
    assert "took longer" in forward_once(
        "exec:sleep 1000", "--acked=skip", "--timeout", "10ms", "--retry-timeout", "0s", code=74
    )
    assert "SIGKILL" in forward_once(
        "exec:kill -9 $$", "--acked=skip", "--retry-timeout", "0s", code=74
    )
    forward_once("exec:", code=2)
    assert len(q) == 1


def test_command_is_killed_after_the_timeout(
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    open_queue().put(b"1")
    forward_once(
        "exec:timeout 200 sleep 200 & echo $! >pid; wait $!",
        "--timeout",
        "500ms",
        "--retry-timeout",
        "0s",
        code=74,
    )
    pid = int((tmp_path / "pid").read_text())
    while os.path.exists(f"/proc/{pid}"):
        if "Z" in Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2]:
            break
        time.sleep(0.01)


def test_a_command_does_not_outlive_a_killed_forwarder(
    open_queue: OpenQueue, forward: Forward
) -> None:
    """A surviving command could deliver its batch after the batches of the next forwarder."""
    open_queue().put(b"1")
    process = forward(
        "exec:sleep 1000 & echo $$; wait $!", "--timeout", "1h", stdout=subprocess.PIPE
    )
    assert process.stdout is not None
    with process.stdout as output:
        group = int(output.readline())
        process.kill()
        # The pipe reaches end of file when the last process in the group exits.
        if not select.select([output], [], [], 30)[0]:
            os.killpg(group, signal.SIGKILL)
            pytest.fail("the command is still running")


def test_check_does_not_modify_or_create_files(open_queue: OpenQueue, tmp_path: Path) -> None:
    q = open_queue()
    (tmp_path / "out").write_text("no line end")
    for name, code in (("out", 0), ("out-new", 0), ("out-none/file", 74), ("out/file", 74)):
        assert main(["forward", q.path, f"file:{tmp_path}/{name}", "--check"]) == code
    assert [path.read_text() for path in tmp_path.glob("out*")] == ["no line end"]


def test_an_empty_sink_at_a_new_address_requires_a_choice(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q = open_queue()
    q.put(b"1")
    forward_once(f"file:{tmp_path}/first")
    assert "1 resent" in forward_once(f"file:{tmp_path}/second", "--acked", "resend")
    q.put(b"2")
    assert "--acked skip" in forward_once(f"file:{tmp_path}/third", code=7)
    forward_once(f"file:{tmp_path}/third", "--acked", "skip")
    assert [line["body"] for line in lines(tmp_path / "third")] == ["2"]


def test_backup_takes_over_the_file_only_under_the_original_name(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q, url, copy = open_queue(), f"file:{tmp_path}/out", tmp_path / "copy"
    q.put(b"1")
    forward_once(url)
    mpqueue.backup(q.path, copy)
    assert "another file" in forward_once(url, "--name", "other", path=copy, code=7)
    with mpqueue.Queue(copy) as restored:
        restored.put(b"new")
    assert "1 sent, 0 skipped, 0 resent" in forward_once(url, "--trust-backup", path=copy)
    q.put(b"2")
    assert "or another file" in forward_once(url, code=7)
    forward_once(f"{url}2", "--acked", "skip")
    assert [line["body"] for line in lines(tmp_path / "out2")] == ["2"]


def test_a_file_url_with_a_fragment_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="%23"):
        open_sink(f"file:{tmp_path}/report#2.jsonl")


def test_rotation_that_deletes_files_requires_allow_weak(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    open_queue().put(b"1")
    url = f"file:{tmp_path}/out?max_bytes=2000&backups=1"
    assert "backups=1 deletes" in forward_once(url, code=7)
    assert "1 sent" in forward_once(url, "--allow-weak")


def test_a_command_with_other_arguments_is_a_new_address(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    open_queue().put(b"1")
    forward_once(f"exec:cat >>{tmp_path}/a")
    assert "address has changed" in forward_once(f"exec:cat >>{tmp_path}/b", code=7)
    forward_once(f"exec:cat >>{tmp_path}/b", "--acked", "resend")
    assert lines(tmp_path / "a") == lines(tmp_path / "b")


@pytest.mark.parametrize("change", ["checkpoint deleted", "truncated and rotated"])
def test_sink_offset_is_taken_from_the_last_line(
    open_queue: OpenQueue, tmp_path: Path, change: str
) -> None:
    q, file = open_queue(retain=3600), tmp_path / "out"
    q.put_many([b"0", b"1", b"2"])
    Forwarder(q, open_sink(f"file:{file}")).run(once=True)
    if change == "checkpoint deleted":
        (tmp_path / "out.mark").unlink()
    else:
        os.truncate(file, file.read_bytes().index(b"\n") + 1)
        file.rename(tmp_path / "out.1")
    q.put(b"3")
    Forwarder(q, open_sink(f"file:{file}")).run(once=True)
    bodies = [json.loads(line)["body"] for line in file.read_text().splitlines()]
    assert bodies == list("0123" if change == "checkpoint deleted" else "123")


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("size", [1, 200_000], ids=["fits in the pipe", "larger than the pipe"])
@pytest.mark.parametrize("command", ["true", "read -r line"])
def test_a_command_that_leaves_input_unread_confirms_nothing(
    open_queue: OpenQueue, forward_once: ForwardOnce, command: str, size: int
) -> None:
    q = open_queue()
    q.put_many([b"1", b"2" * size])
    assert "bytes unread" in forward_once(f"exec:{command}", code=7)
    assert len(q) == 2
    assert "2 sent" in forward_once("exec:cat /dev/stdin >/dev/null")


@pytest.mark.extended
@pytest.mark.parametrize(("choice", "resent"), [("resend", 2), ("skip", 0)])
def test_a_file_that_was_emptied_without_a_copy_requires_a_choice(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, choice: str, resent: int
) -> None:
    open_queue().put_many([b"1", b"2"])
    url = f"file:{tmp_path}/out"
    forward_once(url)
    os.truncate(tmp_path / "out", 0)
    (tmp_path / "out.1.gz").write_bytes(b"corrupt")
    for _ in range(2):
        assert "the file was emptied" in forward_once(url, code=7)
    assert f"{resent} resent, 0 lost" in forward_once(url, "--acked", choice)
    assert "0 resent, 0 lost" in forward_once(url)


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("how", ["copytruncate", "compressed", "renamed", "overwritten"])
@pytest.mark.parametrize("first_line", ["foreign", "torn"])
def test_a_copy_without_a_complete_line_has_lost_the_items_of_its_file(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, first_line: str, how: str
) -> None:
    q, out = open_queue(), tmp_path / "out"
    q.put(b"in an earlier file")
    forward_once(f"file:{out}")
    out.rename(tmp_path / "out.2")
    out.write_bytes(b"{}\n" if first_line == "foreign" else b"")
    q.put_many([b"1", b"2"])
    forward_once(f"file:{out}")
    kept = out.read_bytes()[: 3 if first_line == "foreign" else 70]
    out.write_bytes(kept if how in ("renamed", "overwritten") else b"")
    if how == "renamed":
        out.rename(tmp_path / "out.1")
    elif how == "copytruncate":
        (tmp_path / "out.1").write_bytes(kept)
    elif how == "compressed":
        (tmp_path / "out.1.gz").write_bytes(gzip.compress(kept))
    assert "2 resent, 0 lost" in forward_once(f"file:{out}")
    assert "0 resent, 0 lost" in forward_once(f"file:{out}")


def test_an_unknown_exit_status_confirms_nothing(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q, url = open_queue(), "exec:cat >/dev/null; exit 3"
    q.put(b"1")
    previous = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        with pytest.raises(SinkRefused, match="exit status is unknown"):
            Forwarder(q, open_sink(url), retry_timeout=0).run(once=True)
        assert "exit status 3" in forward_once(url, "--retry-timeout", "0s", code=74)
    finally:
        signal.signal(signal.SIGCHLD, previous)
    assert len(q) == 1


def test_check_reports_what_allow_weak_skips_as_unknown(
    open_queue: OpenQueue, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert (
        main(["forward", open_queue().path, f"file:{tmp_path}/o", "--check", "--allow-weak"]) == 0
    )
    text = capfd.readouterr().err
    assert "unknown: whether the sink keeps" in text
    assert ": OK" not in text


@pytest.mark.parametrize("option", ["--name", "--key-file"])
def test_a_url_in_another_option_is_not_shown(
    open_queue: OpenQueue, forward_once: ForwardOnce, option: str
) -> None:
    open_queue()
    assert "secret" not in forward_once("exec:cat", option, "redis://:secret@host", code=2)


def test_a_rotated_copy_is_flushed(
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    out, copy, flushed = tmp_path / "out", tmp_path / "out.1", set()
    open_queue().put(b"1")
    forward_once(f"file:{out}")
    copy.write_bytes(out.read_bytes())
    os.truncate(out, 0)
    monkeypatch.setattr(os, "fdatasync", lambda fd: flushed.add(os.fstat(fd).st_ino))
    forward_once(f"file:{out}")
    assert copy.stat().st_ino in flushed


@pytest.mark.parametrize("choice", ["skip", "resend"])
def test_a_choice_applies_only_to_the_first_connection(
    open_queue: OpenQueue, tmp_path: Path, choice: str
) -> None:
    def empty_the_file() -> None:
        if running.sent == 1 and not len(q):
            (tmp_path / "out").write_bytes(b"")
            q.put(b"2")

    q, warnings = open_queue(), []
    q.put_many([b"0", b"1"])
    with q.consumer() as consumer:
        consumer.reserve().ack()
    sink = open_sink(f"file:{tmp_path}/out")
    running = Forwarder(q, sink, acked=choice, on_warning=warnings.append)
    with pytest.raises(SinkRefused, match="was emptied"):
        running.run(once=True, heartbeat=empty_the_file)
    assert sum(f"--acked {choice} applies" in text for text in warnings) == 1
    with pytest.raises(SinkRefused, match="was emptied"):
        running.run(once=True)


@pytest.mark.extended
@pytest.mark.parametrize("command", ["forward", "logd"])
@pytest.mark.parametrize("state", ["kept", "lost"])
def test_corruption_is_reported_by_the_next_run_if_a_run_fails(
    open_queue: OpenQueue, spool: Path, tmp_path: Path, command: str, state: str
) -> None:
    q, out = open_queue(), tmp_path / "out"
    q.put_many([b"first", b"corrupt item", b"last"], atomic=False)
    for path in filter(Path.is_file, spool.rglob("*")):
        with path.open("r+b") as file:
            if (at := file.read(1 << 16).find(b"corrupt item")) >= 0:
                os.pwrite(file.fileno(), b"rot", at)
    options = [f"file:{out}", "--once"] if command == "forward" else ["--file", str(out)]
    arguments = [command, str(spool), *options, *["--until-empty"] * (command == "logd")]
    with mock.patch.object(Forwarder, "_pump", side_effect=skip_and_fail):
        assert main(arguments) == 74
    if state == "lost":
        (spool / command).unlink()
        arguments += ["--acked=skip"] * (command == "forward")
    assert [main(arguments), main(arguments)] == [5, 0]


def test_a_command_is_not_on_the_command_line_of_its_shell(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put(b"1")
    text = forward_once("exec:TOKEN=secret cat; cat /proc/$$/cmdline >&2; true")
    assert "/bin/sh" in text
    assert "secret" not in text


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize(("command", "code"), [('cat "x', 7), ("false", 74)])
def test_once_gives_up_on_a_command_that_never_works(
    open_queue: OpenQueue, forward_once: ForwardOnce, command: str, code: int
) -> None:
    q = open_queue()
    q.put(b"1")
    with mock.patch("mpqueue._util.backoff.Backoff.next", side_effect=[0] * 20):
        forward_once(f"exec:{command}", code=code)
    assert len(q) == 1


def test_a_restored_queue_names_the_backup_as_the_cause_of_a_loss(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q, out, copy = open_queue(retain=3600, segment_size=1 << 16), tmp_path / "out", tmp_path / "b"
    for _ in range(12):
        q.put(b"x" * 20_000)
    forward_once(f"file:{out}")
    mpqueue.backup(q.path, copy)
    os.truncate(out, out.read_bytes().index(b"\n") + 1)
    text = forward_once(f"file:{out}", "--trust-backup", path=copy, code=5)
    assert "omits acked items" in text
    assert "lost and could not be written again (the exact number is unknown)" in text


def test_a_backup_takes_over_the_file_after_an_orderly_stop_during_a_write(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    def interrupt(*_: object, **options: object) -> None:
        patch.undo()
        raise KeyboardInterrupt

    q, url = open_queue(), f"file:{tmp_path}/out"
    q.put(b"1")
    running = Forwarder(q, open_sink(url))
    running._reported_after = (KeyboardInterrupt,)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Reconciler, "confirm", interrupt)
        with pytest.raises(KeyboardInterrupt):
            running.run(once=True)
    assert running.sent == 1
    mpqueue.backup(q.path, tmp_path / "copy")
    forward_once(url, "--trust-backup", path=tmp_path / "copy")
    assert [line["body"] for line in lines(tmp_path / "out")] == ["1"]


def skip_and_fail(feed: Feed, *_: object) -> None:
    with pytest.raises(mpqueue.Corrupt):
        while batch := feed.take(0, 0):
            feed.consumer.ack_many(batch.items)
    raise OSError(errno.EIO, "failed")


@pytest.mark.extended
def test_a_rejected_dead_letter_stops_the_forwarder_with_a_remedy(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put_many([b"first", b"wrong", b"last"])
    forward_once("exec:exit 65", code=9)
    url, dead = "exec:! grep wrong || exit 65", Path(q.path, "dead")
    for _ in range(2):
        assert f"`mpqueue dead drop {q.path} d2`" in forward_once(url, path=dead, code=7)
        assert len(q.dead) == 2
    assert main(["dead", "drop", q.path, "d2"]) == 0
    assert "1 sent, 0 skipped" in forward_once(url, path=dead)
