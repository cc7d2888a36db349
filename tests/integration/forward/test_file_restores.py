"""After a restore, the last line of the output does not prove that the earlier ones exist."""

import errno
import json
import os
import subprocess
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest

import mpqueue
from forward_rig import ForwardOnce, forward_once
from mpqueue._sinks.files.checkpoint import SLOT, Checkpoint, CheckpointFile
from mpqueue._sinks.files.deletion import DeletionWatch
from mpqueue._sinks.files.rotating_file import RotatingFile
from mpqueue.cli import main
from mpqueue.cli.support.exit_codes import Terminated
from mpqueue.forward import Forwarder, Record, SinkUnavailable
from mpqueue.forward.file import LinesFile
from test_final_checks import after_the_first_batch

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once"]  # fixtures


class Output:
    """The output file o/F, whose items are single characters."""

    def __init__(self, root: Path, spool: Path, forward_once: ForwardOnce) -> None:
        self.root, self.spool, self._forward = root, spool, forward_once
        self.shell("mkdir o")

    def shell(self, command: str) -> None:
        subprocess.run(["sh", "-ec", command], cwd=self.root, check=True)

    def put(self, bodies: str) -> None:
        with mpqueue.Queue(self.spool) as q:
            q.put_many([body.encode() for body in bodies])

    def send(self, bodies: str = "", *options: str, code: int = 0) -> str:
        self.put(bodies)
        return self._forward(f"file:{self.root}/o/F", *options, code=code, path=self.spool)

    def log(self, bodies: str = "") -> None:
        self.put(bodies)
        options = f"--file={self.root}/o/F", "--raw", "--until-empty"
        assert main(["logd", str(self.spool), *options]) == 0

    def bodies(self) -> set[str]:
        texts = (path.read_text() for path in self.root.glob("o/*") if path.suffix != ".mark")
        return {json.loads(line)["body"] for text in texts for line in text.splitlines()}


@pytest.fixture
def out(tmp_path: Path, spool: Path, forward_once: ForwardOnce) -> Output:
    return Output(tmp_path, spool, forward_once)


RESTORES = {
    "directory": "mv o old; cp -a b o",
    "both in place": "cp -a b/F b/F.mark o",
    "output": "mv b/F o",
    "output in place": "cp b/F o",
    "checkpoint": "mv b/F.mark o",
    "checkpoint in place": "cp b/F.mark o",
}


@pytest.mark.each_value
@pytest.mark.parametrize("running", [False, True])
@pytest.mark.parametrize("restore", RESTORES)
def test_a_restore_without_a_rotated_file_requires_a_choice(
    out: Output, restore: str, running: bool
) -> None:
    out.send("01")
    out.shell("mv o/F omitted")
    out.send("23")
    out.shell("cp -a o b")
    if running:
        with after_the_first_batch(lambda: out.shell(RESTORES[restore])):
            out.send("4", code=7)
    else:
        out.send("4")
        out.shell(RESTORES[restore])
    assert main(["forward", str(out.spool), f"file:{out.root}/o/F", "--check"]) == 7
    assert "lack up to 2 items" in out.send("5", code=7)
    out.send("", "--acked=resend")
    assert out.bodies() == set("012345")
    assert "0 resent" in out.send()


@pytest.mark.parametrize("restore", RESTORES)
def test_a_complete_restore_needs_no_choice(out: Output, restore: str) -> None:
    out.send("01")
    out.shell("mv o/F o/F.1")
    out.send("23")
    out.shell("cp -a o b")
    out.send("4")
    out.shell(RESTORES[restore])
    out.send()
    assert out.bodies() == set("01234")
    out.shell("rm o/F.1")  # A reader can remove rotated files again.
    assert "0 resent" in out.send("5")


@pytest.mark.each_value
@pytest.mark.parametrize("last", ["2", ""])
@pytest.mark.parametrize("queue", ["kept", "restored earlier", "restored too"])
def test_a_restore_is_checked_even_if_the_sink_offset_is_current(
    out: Output, queue: str, last: str
) -> None:
    def restore_queue() -> None:
        mpqueue.backup(out.spool, out.root / "copy")
        out.spool = out.root / "copy"

    out.send("0")
    out.shell("mv o/F o/F.2")
    if queue == "restored earlier":
        restore_queue()
    out.send("1", "--trust-backup")
    out.shell("mv o/F o/F.1")
    out.send(last)
    if queue == "restored too":
        restore_queue()
    out.shell("mv o b; cp -a b o; rm o/F.1")
    assert "lack up to 1 item " in out.send("", "--trust-backup", code=7)
    out.send("", "--trust-backup", "--acked=skip")
    out.send("3")
    out.shell("mv o c; cp -a c o; rm o/F.2")  # The choice does not cover another loss.
    out.send(code=7)
    out.shell("cp b/F.1 b/F.2 o")
    assert "0 resent" in out.send()


@pytest.mark.each_value
@pytest.mark.parametrize("running", [False, True])
@pytest.mark.parametrize("restore", [*RESTORES, "same lines"])
def test_a_restored_queue_checks_the_items_from_before_its_backup(
    out: Output, restore: str, running: bool
) -> None:
    command = RESTORES.get(restore, "cp o/F b; mv b/F o")
    out.send("01")
    out.shell("mv o/F omitted")
    out.send("2")
    mpqueue.backup(out.spool, out.root / "copy")
    out.spool = out.root / "copy"
    out.send("3", "--trust-backup")
    out.shell("cp -a o b")
    if running:
        with after_the_first_batch(lambda: out.shell(command)):
            out.send("4", code=7)
    else:
        out.send("4")
        out.shell(command)
    assert "lack up to 2 items" in out.send(code=7)
    out.shell("mv omitted o/F.1")
    out.send()
    assert out.bodies() == set("01234")


@pytest.mark.parametrize("torn", [False, True])
@pytest.mark.parametrize("cause", ["dead letter", "corruption"])
def test_a_disk_snapshot_sends_the_items_that_the_file_omits(
    out: Output, cause: str, torn: bool
) -> None:
    with mpqueue.Queue(out.spool) as q:
        q.put_many([b"x"] * 512)
        q.put(b"omitted")
        q.put(b"y")
        q.flush()
        snapshot = f"cp -a {out.spool} snapshot"
        with after_the_first_batch(lambda: out.shell(snapshot), terminate=True):
            main(["forward", str(out.spool), f"file:{out.root}/o/F"])
        if cause == "dead letter":
            with q.consumer() as consumer:
                consumer.reserve().dead_letter("test")
    if cause == "corruption":
        for path in filter(Path.is_file, out.spool.rglob("*")):
            with path.open("r+b") as file:
                if (at := file.read(1 << 20).find(b"omitted")) >= 0:
                    os.pwrite(file.fileno(), b"?", at)
    out.send(code=5 if cause == "corruption" else 0)
    assert out.bodies() == set("xy")
    out.shell("mv o/F shipped" + torn * "; tail -c +1025 o/F.mark | head -c 30 >>o/F.mark")
    out.spool = out.root / "snapshot"
    out.send("", "--strict")
    assert out.bodies() == {"omitted"}


def test_the_checkpoint_file_keeps_only_the_newest_omissions(tmp_path: Path) -> None:
    checkpoints = CheckpointFile(f"{tmp_path}/F", 0o600)
    with closing(checkpoints.file):
        for turn, size in enumerate([5, 100, 1, 200, 200, 3] * 3):
            checkpoints.write_omissions(text := f"{turn:{size}}")
            checkpoints.write(Checkpoint(turn, "", 0, 0, 0, 0, 0, True, ""), flush=False)
            assert checkpoints.read_omissions() == text
        assert (tmp_path / "F.mark").stat().st_size < 2 * SLOT + 100
        os.pwrite(checkpoints.file.fileno(), b"?" * 2 * SLOT, 0)
        assert checkpoints.read(lambda warning: None) is None


def test_an_old_empty_file_is_not_a_rotation(out: Output) -> None:
    out.send("01")
    out.shell("touch -d yesterday empty; mv empty o/F")
    out.send(code=7)
    assert "2 resent" in out.send("", "--acked=resend")


def test_an_old_empty_file_reveals_a_restore_just_after_a_rotation(out: Output) -> None:
    out.send("01")
    out.shell("mv o/F o/F.1")
    out.send()
    out.shell("rm o/F o/F.1; touch -d yesterday o/F")
    assert "lack up to 2 items" in out.send(code=7)


def test_logd_rewrites_a_log_that_was_restored_empty(out: Output) -> None:
    out.log("01")
    out.shell("touch -d yesterday empty; mv empty o/F")
    out.log()
    assert (out.root / "o/F").read_text() == "0\n1\n"


def test_a_file_that_disappears_between_runs_is_reported(out: Output) -> None:
    out.send("01")
    out.shell("rm o/F")
    assert "its 2 lines" in out.send("2")
    assert "lines" not in out.send()
    out.shell("rm o/F.mark")  # This is the remedy that the warning gives.
    out.send("", "--acked=resend")
    assert out.bodies() == set("012")


@pytest.mark.parametrize("later", ["", "3"])
def test_logd_reports_lines_that_it_cannot_find(
    out: Output, capfd: pytest.CaptureFixture[str], later: str
) -> None:
    out.log("01")
    out.shell("rm o/F")
    out.log("2")
    assert "its 2 lines" in capfd.readouterr().err
    out.shell("cp -a o b")
    out.log(later)
    out.shell(RESTORES["both in place" if later else "directory"])
    out.log()
    assert "lack 2 earlier records" in capfd.readouterr().err


@pytest.mark.each_value
@pytest.mark.parametrize("running", [False, True])
@pytest.mark.parametrize(
    "rotate",
    [
        "mv F F.1; touch F; gzip F.1",
        "mv F ../elsewhere; touch F",
        "mv F F.1; rm F.1",
        "head -1 F >F.1; : >F",
        "head -1 F >F.1; tail -1 F >t; cat t >F",
    ],
)
def test_rotation_does_not_require_the_earlier_files(
    out: Output, rotate: str, running: bool
) -> None:
    out.send("0")
    out.shell("mv o/F shipped")
    if running:
        with after_the_first_batch(lambda: out.shell(f"cd o; {rotate}")):
            out.send("123")
    else:
        out.send("123")
        out.shell(f"cd o; {rotate}")
        main(["forward", str(out.spool), f"file:{out.root}/o/F", "--check"])
    out.send("4")


@pytest.mark.parametrize("complete", [True, False])
def test_a_deleted_checkpoint_needs_no_choice_after_a_reboot_if_every_line_remains(
    out: Output, monkeypatch: pytest.MonkeyPatch, complete: bool
) -> None:
    out.send("01")
    out.put("234")
    monkeypatch.setenv("MPQ_BOOT_ID", "second")
    out.send()
    out.shell("rm o/F.mark" + "; sed -i 4d o/F" * (not complete))
    out.send(code=0 if complete else 7)


def test_the_error_for_an_emptied_file_also_shows_what_the_rotated_files_lack(out: Output) -> None:
    """One --acked skip dismisses both problems, so the operator must see both."""
    out.send("01")
    out.shell("mv o/F omitted")
    out.send("234")
    out.shell("sed 2d o/F > edited; mv o b; cp -a b o; cp edited o/F")
    text = out.send(code=7)
    assert "lacks lines at its start or in its middle" in text
    assert "lack up to 3 items with sequence numbers from 1 to 4" in text
    out.send("5", "--acked=skip")
    out.send()


@pytest.mark.parametrize("damage", ["mv o b; cp -a b o; rm o/F.2", ": >o/F", "sed -i 1d o/F"])
def test_a_skip_does_not_dismiss_a_file_that_was_deleted_after_the_error(
    out: Output, damage: str
) -> None:
    out.send("01")
    out.shell("mv o/F o/F.2")
    out.send("23")
    out.shell("mv o/F o/F.1")
    out.send("45")
    out.shell(damage)
    out.send(code=7)
    out.shell("rm o/F.1")
    assert "did not apply --acked skip" in out.send("", "--acked=skip", code=7)
    out.send("6", "--acked=skip")
    out.send()


def test_a_file_that_is_deleted_while_its_disk_is_full_counts_as_lost(out: Output) -> None:
    def delete(*_: object) -> None:
        full.stop()
        out.shell("rm o/F")

    out.send("01")
    error = OSError(errno.ENOSPC, "No space left on device")
    (full := mock.patch.object(RotatingFile, "_write_all", side_effect=error)).start()
    with mock.patch.object(Forwarder, "_pause", delete):
        assert "deleted without being renamed first" in out.send("2", code=7)


@pytest.mark.parametrize("failures", [1, 3])
def test_a_deletion_is_remembered_while_the_checkpoint_cannot_be_written(
    out: Output, failures: int
) -> None:
    """A full copy-on-write filesystem also refuses to overwrite the checkpoint."""

    def pause(*_: object) -> None:
        pauses.append(None)
        if len(pauses) == failures:
            out.shell("rm o/F")
        if len(pauses) == failures + 2:
            full.stop()

    def fill(sink: LinesFile, batch: Sequence[Record]) -> int:
        if not pauses:
            full.start()
        return write(sink, batch)

    out.send("01")
    pauses, write = list[None](), LinesFile.write
    error = OSError(errno.ENOSPC, "No space left on device")
    full = mock.patch.object(CheckpointFile, "write", side_effect=error)
    with mock.patch.object(Forwarder, "_pause", pause), mock.patch.object(LinesFile, "write", fill):
        assert "another program deleted it without renaming it first" in out.send("2")
    assert out.bodies() == set("012")


@pytest.mark.parametrize("stop", [SinkUnavailable, Terminated])
def test_a_queue_that_replaces_the_source_is_neither_read_nor_written(
    out: Output, stop: type[BaseException]
) -> None:
    def replace(*_: object) -> int:
        out.shell(f"mv {out.spool} old; : >o/F")
        out.put("new")
        raise stop("the write did not finish")

    out.send("01")
    with mock.patch.object(LinesFile, "write", replace):
        assert "another queue is now at this path" in out.send("2", code=74)
    assert not (out.spool / "forward").exists()


def test_a_file_is_watched_even_if_the_disk_is_full_from_the_start(out: Output) -> None:
    def delete(*_: object) -> None:
        out.shell("rm o/F")
        full.stop()

    out.send("01")
    error = OSError(errno.ENOSPC, "No space left on device")
    (full := mock.patch.object(CheckpointFile, "write", side_effect=error)).start()
    with mock.patch.object(Forwarder, "_pause", delete):
        assert "deleted without being renamed" in out.send("2", "--retry-timeout=1h", code=7)


def test_the_space_of_a_rotated_and_deleted_file_is_freed(tmp_path: Path) -> None:
    (file := tmp_path / "F").touch()
    before, watch = os.listdir("/proc/self/fd"), DeletionWatch(print)
    watch.watch_path(str(file))
    file.rename(tmp_path / "taken").unlink()
    watch.record()
    assert len(os.listdir("/proc/self/fd")) <= len(before)


def test_nothing_is_written_to_a_mounted_file_that_was_deleted(out: Output) -> None:
    def delete_and_write(sink: LinesFile, batch: Sequence[Record]) -> int:
        out.shell("rm -f host")
        return write(sink, batch)

    out.shell("touch host o/F")
    mount = ["mount", "--bind", out.root / "host", out.root / "o/F"]
    if subprocess.run(mount, capture_output=True).returncode:
        pytest.skip("cannot mount a file")
    write = LinesFile.write
    try:
        assert "mount its directory" in out.send("0", code=7)
        out.send("", "--allow-weak")
        with mock.patch.object(LinesFile, "write", delete_and_write):
            text = out.send("1", "--allow-weak", "--retry-timeout=0", code=74)
        assert "deleted, but is still mounted" in text
        with mpqueue.Queue(out.spool) as q:
            assert len(q) == 1
    finally:
        out.shell("umount o/F")


def test_another_queue_cannot_take_over_a_file_without_a_checkpoint(
    out: Output, forward_once: ForwardOnce
) -> None:
    out.send("01")
    out.shell("rm o/F.mark")
    mpqueue.Queue(other := out.root / "other").close()
    assert "another queue" in forward_once(f"file:{out.root}/o/F", code=7, path=other)
    out.send("2")
    assert out.bodies() == set("012")


def test_the_notice_about_a_choice_states_the_problem_once(out: Output) -> None:
    out.send("012")
    out.shell("sed -i 2d o/F")
    assert (
        "/o/F: --acked skip applies because the sink may have lost items that were not read: the "
        "current and rotated files lack up to 1 item"
    ) in out.send("", "--acked=skip")
