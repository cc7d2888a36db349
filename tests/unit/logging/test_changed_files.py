"""logd and the file sink rewrite or count the records that another program has removed."""

import errno
import gzip
import itertools
import json
import os
import shutil
import signal
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from mpqueue._sinks.files.rotating_file import RotatingFile
from mpqueue._sinks.files.text_log import Matcher, TextLog
from mpqueue._util import sector_record
from mpqueue.cli import main
from mpqueue.cli.support import exit_codes
from mpqueue.forward import Forwarder, forwarder, open_sink
from mpqueue.forward.log_file import LogFile
from mpqueue.forward.log_writer import LogWriter

pytestmark = pytest.mark.extended


@pytest.fixture
def out(tmp_path: Path) -> Path:
    (tmp_path / "logs").mkdir()
    return tmp_path / "logs" / "out"


def _write(spool: Path, out: Path, bodies: str, command: str = "logd") -> int:
    """Put one item for each character, run the command and return its exit status."""
    with mpqueue.Queue(spool) as q:
        q.put_many([body.encode() for body in bodies])
    if command == "logd":
        return main(["logd", str(spool), "--file", str(out), "--raw", "--until-empty"])
    return main(["forward", str(spool), f"file:{out}", "--once"])


def _text(out: Path) -> str:
    lines = out.read_text().splitlines()
    return "".join(json.loads(line)["body"] if line[0] == "{" else line for line in lines)


@pytest.mark.each_value
@pytest.mark.parametrize("command", ["logd", "forward"])
@pytest.mark.parametrize("when", ["stopped", "idle", "busy", "sealed"])
@pytest.mark.parametrize("how", ["overwritten", "replaced", "wiped"])
def test_a_restored_or_wiped_directory_is_rewritten(
    spool: Path, out: Path, monkeypatch: pytest.MonkeyPatch, command: str, when: str, how: str
) -> None:
    def alter_files() -> None:
        if how != "overwritten":
            shutil.rmtree(out.parent)
            out.parent.mkdir()
        if how != "wiped":
            shutil.copytree(old, out.parent, dirs_exist_ok=True)

    def between() -> None:
        step = next(steps)
        if step == 0 and when != "stopped":
            alter_files()
        if step == (2 if when == "idle" else 0):  # Step 1 comes just before the reconnection.
            assert when != "idle" or out.exists()
            q.put_many([] if when == "sealed" else [b"4"])
            q.seal()

    monkeypatch.setattr(forwarder, "_IDLE_CHECK_S", 0)
    _write(spool, out, "01", command)
    out.rename(f"{out}.1")  # The current file's copy is empty, so only the checkpoint is older.
    _write(spool, out, "", command)
    old, steps = shutil.copytree(out.parent, spool.parent / "old"), itertools.count()
    _write(spool, out, "23", command)
    out.rename(f"{out}.2")
    _write(spool, out, "", command)
    if when == "stopped":
        alter_files()
    with mpqueue.Queue(spool) as q:
        if command == "logd":
            file = LogFile(str(out), q.uuid, synced=False)
            running: Forwarder = LogWriter(q, file, lambda item: item.value + b"\n")
        else:
            running = Forwarder(q, open_sink(f"file:{out}"))
        running.run(heartbeat=between)
    expected = "01" * (how == "wiped") + "23" + "4" * (when != "sealed")
    assert (_text(out), running.lost, running.missing) == (expected, 0, 0)


def test_a_checkpoint_that_is_restored_during_a_batch_is_not_overwritten(
    out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpoint = Path(f"{out}.mark")
    with RotatingFile(out, "queue", synced=False) as file:
        older = checkpoint.read_bytes()
        file.write([((1, 1), b"1\n")])
        monkeypatch.setattr(file, "_write_all", lambda data: checkpoint.write_bytes(older))
        with pytest.raises(OSError, match="replaced or deleted"):
            file.write([((1, 2), b"2\n")])
    assert checkpoint.read_bytes() == older


def test_a_checkpoint_may_point_at_a_record_counted_as_lost(spool: Path, out: Path) -> None:
    _write(spool, out, "012")
    old = shutil.copytree(out.parent, spool.parent / "old")
    _write(spool, out, "3")
    (spool / "control").unlink()  # Without `retain`, recovery deletes the acked items.
    os.truncate(out, 2)
    assert _write(spool, out, "45") == exit_codes.CORRUPT
    shutil.copytree(old, out.parent, dirs_exist_ok=True)
    assert (_write(spool, out, ""), _text(out)) == (exit_codes.OK, "01245")


@pytest.mark.parametrize("then", ["renamed", "refused and renamed", "refused and deleted"])
def test_rotation_does_not_hide_that_a_file_was_emptied(spool: Path, out: Path, then: str) -> None:
    _write(spool, out, "01", "forward")
    os.truncate(out, 0)
    if "refused" in then:
        assert _write(spool, out, "2", "forward") == exit_codes.REFUSED
    out.rename(f"{out}.1")
    out.touch()
    if "deleted" in then:
        os.unlink(f"{out}.1")
    for _ in range(2):
        assert _write(spool, out, "", "forward") == exit_codes.REFUSED
    assert main(["forward", str(spool), f"file:{out}", "--once", "--acked", "resend"]) == 0
    assert (_write(spool, out, "", "forward"), _text(out)[:2]) == (exit_codes.OK, "01")


@pytest.mark.parametrize("stored", [True, False])
def test_logd_rewrites_or_counts_only_the_emptied_file(
    spool: Path, out: Path, stored: bool
) -> None:
    _write(spool, out, "01")
    out.rename(f"{out}.1")
    _write(spool, out, "23")
    os.truncate(out, 0)
    if not stored:
        (spool / "control").unlink()
    expected = (exit_codes.OK, "234") if stored else (exit_codes.CORRUPT, "4")
    assert (_write(spool, out, "4"), _text(out)) == expected
    assert _write(spool, out, "") == exit_codes.OK


def test_lines_removed_from_the_middle_are_counted(spool: Path, out: Path) -> None:
    _write(spool, out, "01234")
    out.write_text("0\n3\n4\n")
    assert (_write(spool, out, "5"), _text(out)) == (exit_codes.CORRUPT, "0345")
    assert _write(spool, out, "") == exit_codes.OK


def test_a_log_that_was_cut_after_a_repeated_line_is_rewritten(spool: Path, out: Path) -> None:
    _write(spool, out, "0121")
    os.truncate(out, 4)
    assert (_write(spool, out, ""), _text(out)) == (exit_codes.OK, "0121")


def test_a_new_log_that_reuses_the_inode_number_was_not_emptied(
    spool: Path, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    generation = "mpqueue._sinks.files.rotating_file.inode_generation"
    monkeypatch.setattr(generation, lambda fd: 1)
    _write(spool, out, "01")
    os.truncate(out, 0)
    monkeypatch.setattr(generation, lambda fd: 2)
    assert (_write(spool, out, "2"), _text(out)) == (exit_codes.OK, "2")


@pytest.mark.parametrize("how", ["compressed", "deleted", "copied", "both rotated", "relinked"])
def test_ordinary_rotation_repeats_and_loses_nothing(spool: Path, out: Path, how: str) -> None:
    link, rotated = spool.parent / "link", Path(f"{out}.1")
    link.symlink_to(out)
    _write(spool, link, "01")
    if how == "relinked":
        link.unlink()
        link.symlink_to(out.with_name("new"))
    elif how == "copied":
        shutil.copy(out, rotated)
        os.truncate(out, 0)
    else:
        out.rename(rotated)
        out.touch()
    if how == "compressed":
        Path(f"{rotated}.gz").write_bytes(gzip.compress(rotated.read_bytes()))
    if how in ("compressed", "deleted"):
        rotated.unlink()
    if how == "both rotated":
        os.rename(f"{out}.mark", f"{out}.mark.1")
    assert (_write(spool, link, "2"), _text(link)) == (exit_codes.OK, "2")


def _compress(path: Path) -> None:
    Path(f"{path}.gz").write_bytes(gzip.compress(path.read_bytes()))
    path.unlink()


def test_logs_whose_first_lines_start_alike_are_not_confused(spool: Path, out: Path) -> None:
    def write(*numbers: int) -> None:
        with mpqueue.Queue(spool) as q:
            q.put_many([b"%070d" % number for number in numbers])
        assert _write(spool, out, "") == exit_codes.OK

    write(0)
    out.rename(f"{out}.1")
    write(1, 2)
    os.truncate(out, 0)
    write(3)
    assert list(map(int, out.read_text().split())) == [1, 2, 3]


@pytest.mark.parametrize("command", ["logd", "forward"])
def test_a_checkpoint_without_the_hash_of_the_whole_line_is_valid(
    spool: Path, out: Path, command: str
) -> None:
    _write(spool, out, "01", command)
    checkpoint = Path(f"{out}.mark")
    slots = [json.loads(line[:-16]) for line in checkpoint.read_bytes().splitlines()[:2]]
    older = [{name: value for name, value in slot.items() if name != "line"} for slot in slots]
    checkpoint.write_bytes(b"".join(map(sector_record.pack, older)))
    shutil.copy(out, f"{out}.1")
    os.truncate(out, 0)
    assert (_write(spool, out, "2", command), _text(out)) == (exit_codes.OK, "2")


@pytest.mark.each_value
@pytest.mark.parametrize("how", ["renamed", "compressed", "copied", "deleted"])
def test_a_header_in_each_log_is_not_a_loss(
    spool: Path, out: Path, capsys: pytest.CaptureFixture[str], how: str
) -> None:
    out.write_text("#\n" if how != "deleted" else "")
    _write(spool, out, "01")
    rotated = Path(f"{out}.1")
    (shutil.copy if how == "copied" else os.rename)(out, rotated)
    out.write_text("#\n")
    if how == "compressed":
        _compress(rotated)
    if how == "deleted":
        rotated.unlink()
    assert (_write(spool, out, "2"), _text(out)) == (exit_codes.OK, "#2")
    warnings = capsys.readouterr().err.splitlines()
    assert ["a rotation is assumed" in each for each in warnings] == [True] * (how == "deleted")


@pytest.mark.each_value
@pytest.mark.parametrize(
    ("left", "expected"), [("01", "012134"), ("#", "#012134"), ("01213#", "01213#4")]
)
def test_a_log_without_a_checkpoint_is_compared_with_the_records(
    spool: Path, out: Path, left: str, expected: str
) -> None:
    _write(spool, out, "01213")
    os.unlink(f"{out}.mark")
    out.write_text("\n".join(left) + "\n")
    assert (_write(spool, out, "4"), _text(out)) == (exit_codes.OK, expected)


@pytest.mark.parametrize("stored", [True, False])
@pytest.mark.parametrize("in_place", [True, False])
def test_a_log_from_before_a_rotation_is_not_a_new_log(
    spool: Path, out: Path, in_place: bool, stored: bool
) -> None:
    _write(spool, out, "012")
    out.rename(spool.parent / "first")
    _write(spool, out, "34")
    if not in_place:
        out.rename(spool.parent / "second")
    out.write_text("0\n1\n")
    if not stored:
        (spool / "control").unlink()
    expected = (exit_codes.OK, "012345") if stored else (exit_codes.CORRUPT, "015")
    assert (_write(spool, out, "5"), _text(out)) == expected


@pytest.mark.parametrize("command", ["logd", "forward"])
def test_compression_does_not_hide_that_a_file_was_emptied(
    spool: Path, out: Path, command: str
) -> None:
    _write(spool, out, "01", command)
    os.truncate(out, 0)
    rotated = out.rename(f"{out}.1")
    out.touch()
    _compress(rotated)
    expected = (exit_codes.OK, "01") if command == "logd" else (exit_codes.REFUSED, "")
    assert (_write(spool, out, "", command), _text(out)) == expected


def test_a_rotated_file_may_be_read_only(
    spool: Path, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def open_(path: str, flags: int, *args: Any, **options: Any) -> int:
        if path == f"{out}.1" and flags & os.O_RDWR:  # File modes do not restrict root.
            raise PermissionError(path)
        return real_open(path, flags, *args, **options)

    _write(spool, out, "01")
    out.rename(f"{out}.1")
    real_open = os.open
    monkeypatch.setattr(os, "open", open_)
    monkeypatch.setattr(os, "access", lambda path, mode, **_: path != f"{out}.1" or mode == os.R_OK)
    assert (_write(spool, out, "2"), _text(out)) == (exit_codes.OK, "2")


def test_logd_repeats_the_records_of_an_emptied_log_only_once(spool: Path, out: Path) -> None:
    """A record that is emptied a second time is reported as lost."""
    steps = [("01", "01", 0), ("2", "012", 0), ("3", "23", 5), ("", "3", 5), ("4", "4", 5)]
    for bodies, expected, code in steps:
        assert (_write(spool, out, bodies), _text(out)) == (code, expected)
        assert (_write(spool, out, ""), _text(out)) == (exit_codes.OK, expected)
        os.truncate(out, 0)


@pytest.mark.parametrize("stored", [True, False])
@pytest.mark.parametrize("command", ["logd", "forward"])
def test_rotating_the_checkpoint_repeats_nothing(
    spool: Path, out: Path, command: str, stored: bool
) -> None:
    _write(spool, out, "01", command)
    for name in (out, f"{out}.mark"):
        _compress(Path(name).rename(f"{name}.1"))
    if not stored:
        (spool / "control").unlink()
    assert (_write(spool, out, "2", command), _text(out)) == (exit_codes.OK, "2")


def test_a_repeated_line_does_not_confirm_an_older_log(spool: Path, out: Path) -> None:
    _write(spool, out, "012")
    (spool / "control").unlink()
    _write(spool, out, "31")
    os.unlink(f"{out}.mark")
    os.truncate(out, 4)
    assert (_write(spool, out, ""), _text(out)) == (exit_codes.CORRUPT, "0131")


def test_logd_notices_that_the_log_is_emptied_while_it_rewinds(
    spool: Path, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def rewind_and_empty(*arguments: Any) -> Any:
        monkeypatch.setattr(LogWriter, "_rewind", rewind)
        position = rewind(*arguments)
        os.truncate(out, 0)
        return position

    rewind = LogWriter._rewind
    _write(spool, out, "0123")
    os.truncate(out, 4)
    monkeypatch.setattr(LogWriter, "_rewind", rewind_and_empty)
    assert (_write(spool, out, ""), _text(out)) == (exit_codes.OK, "0123")


@pytest.mark.each_value
@pytest.mark.parametrize("running", [False, True])
def test_logd_rewrites_a_log_that_was_emptied_with_echo_and_then_rotated(
    spool: Path, out: Path, monkeypatch: pytest.MonkeyPatch, running: bool
) -> None:
    def empty_and_rotate(*_: object) -> None:
        if not rotated.exists() and out.exists() and _text(out):
            out.write_text("\n")
            out.rename(rotated)

    rotated = out.with_name("out.1")
    if running:
        monkeypatch.setattr("mpqueue.cli.support.sd_notify.Notifier.alive", empty_and_rotate)
    _write(spool, out, "01")
    empty_and_rotate()
    assert (_write(spool, out, "2"), _text(out)) == (exit_codes.OK, "012")


def test_logd_explains_a_copytruncate_that_loses_nothing(
    spool: Path, out: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def truncate_and_write(file: RotatingFile, entries: Any) -> None:
        monkeypatch.setattr(RotatingFile, "write", write)
        os.truncate(out, 0)
        write(file, entries)

    _write(spool, out, "0")
    shutil.copy(out, copy := Path(f"{out}.1"))
    _write(spool, out, "12")
    write = RotatingFile.write
    monkeypatch.setattr(RotatingFile, "write", truncate_and_write)
    assert _write(spool, out, "3") == exit_codes.OK
    assert (_text(copy), _text(out)) == ("0", "123")
    stderr = capsys.readouterr().err
    assert "has lost" not in stderr
    assert "rotated copy ends 2 lines early" in stderr
    assert "will be written again" in stderr
    assert "2 records were written again" in stderr and "possibly lost" not in stderr


@pytest.mark.parametrize(("left", "expected"), [("0234#", "0234#5"), ("023", "02345")])
def test_a_change_at_the_end_does_not_hide_a_gap(
    spool: Path, out: Path, left: str, expected: str
) -> None:
    _write(spool, out, "01234")
    out.write_text("\n".join(left) + "\n")
    assert (_write(spool, out, "5"), _text(out)) == (exit_codes.CORRUPT, expected)


def test_lines_from_before_a_deleted_ledger_are_rewritten(spool: Path, out: Path) -> None:
    _write(spool, out, "012")
    (spool / "logd").unlink()
    _write(spool, out, "3")
    os.truncate(out, 2)
    assert (_write(spool, out, "4"), _text(out)) == (exit_codes.OK, "01234")


def test_a_line_that_is_appended_just_before_a_batch_is_not_damage(
    out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    matcher = Matcher(lambda *_: pytest.fail("rewound"), lambda *_: None, lambda last: last)
    with TextLog(out, "q", matcher, synced=False) as file:
        write = file._write_all
        monkeypatch.setattr(file, "_write_all", lambda data: write(b"other\n" + data))
        for seq in (1, 2):
            file.write([((1, seq), b"%d\n" % seq)])
            file.refresh()


def test_logd_notices_a_copytruncate_while_it_counts_appended_lines(
    spool: Path, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def empty_and_count(*arguments: Any) -> bool:
        monkeypatch.setattr(TextLog, "_count_lines", count_lines)
        os.truncate(out, 0)
        return count_lines(*arguments)

    count_lines = TextLog._count_lines
    _write(spool, out, "01")
    shutil.copy(out, f"{out}.1")
    _write(spool, out, "23")
    out.write_text(out.read_text() + "#\n")
    monkeypatch.setattr(TextLog, "_count_lines", empty_and_count)
    assert (_write(spool, out, "4"), _text(out)) == (exit_codes.OK, "234")


@pytest.mark.parametrize(("copy", "text"), [("0\n1\n2\n", "3"), ("0\n2\n", "123")])
def test_copytruncate_may_drop_the_lines_of_another_program(
    spool: Path, out: Path, copy: str, text: str
) -> None:
    _write(spool, out, "012")
    Path(f"{out}.1").write_text(copy)
    out.write_text(out.read_text() + "#\n")
    _write(spool, out, "")
    os.truncate(out, 0)
    assert (_write(spool, out, "3"), _text(out)) == (exit_codes.OK, text)


@pytest.mark.parametrize("others", [1, 4])
def test_uncounted_lines_in_a_copy_do_not_replace_a_batch(
    spool: Path, out: Path, others: int
) -> None:
    """Lines are appended and copied just before a batch, which is then erased."""
    out.write_text("#\n")
    _write(spool, out, "012")
    Path(f"{out}.1").write_text("#\n" + "+\n" * others)
    os.utime(f"{out}.1", (0, 0))
    os.truncate(out, 0)
    assert (_write(spool, out, "3"), _text(out)) == (exit_codes.OK, "0123")


@pytest.mark.parametrize("command", ["logd", "forward"])
def test_a_second_copytruncate_does_not_hide_a_rewritten_record(
    spool: Path, out: Path, command: str
) -> None:
    _write(spool, out, "0", command)
    shutil.copy(out, f"{out}.2")
    _write(spool, out, "1", command)
    write = RotatingFile._write_all

    def truncate_and_write(file: RotatingFile, data: bytes) -> None:
        patch.stop()
        os.truncate(out, 0)
        write(file, data)
        shutil.copy(out, f"{out}.1")
        os.utime(f"{out}.1", ns=(0, os.stat(out).st_mtime_ns - 1))

    (patch := mock.patch.object(RotatingFile, "_write_all", truncate_and_write)).start()
    _write(spool, out, "2", command)
    _write(spool, out, "", command)
    assert _text(out) == "212"
    os.truncate(out, 0)
    status = _write(spool, out, "", command)
    assert (status, _text(out)) == ((0, "12") if command == "logd" else (7, ""))


@pytest.mark.parametrize(("copy", "rewritten"), [("", "xx"), ("x\n", "x")])
def test_an_earlier_log_with_the_same_text_is_not_a_copy(
    spool: Path, out: Path, copy: str, rewritten: str
) -> None:
    Path(f"{out}.2").write_text("x\n" * 3)
    os.utime(f"{out}.2", (0, 0))
    _write(spool, out, "xx")
    Path(f"{out}.1").write_text(copy)
    os.truncate(out, 0)
    assert (_write(spool, out, ""), _text(out)) == (exit_codes.OK, rewritten)


def test_copytruncate_erases_a_record_with_several_lines(
    spool: Path, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _write(spool, out, "012")
    shutil.copy(out, f"{out}.1")
    monkeypatch.setenv("MPQ_BOOT_ID", "next")  # The queue then stores none of the copy's records.
    with mpqueue.Queue(spool) as q:
        q.put(b"a\nb\nc")
    _write(spool, out, "")
    os.truncate(out, 0)
    assert (_write(spool, out, ""), _text(out)) == (exit_codes.OK, "abc")


def test_a_long_erased_record_does_not_repeat_earlier_logs(spool: Path, out: Path) -> None:
    _write(spool, out, "012")
    out.rename(out.with_name("archived"))
    _write(spool, out, "3")
    shutil.copy(out, f"{out}.1")
    with mpqueue.Queue(spool) as q:
        q.put(b"a\nb\nc\nd")
    _write(spool, out, "")
    os.truncate(out, 0)
    assert (_write(spool, out, ""), _text(out)) == (exit_codes.OK, "abcd")


def test_returning_to_a_log_does_not_repeat_the_records_of_another(spool: Path, out: Path) -> None:
    _write(spool, out, "01")
    _write(spool, out.with_name("second"), "ab")
    _write(spool, out.with_name("unused"), "")
    assert (_write(spool, out, "2"), _text(out)) == (exit_codes.OK, "012")


@pytest.mark.parametrize("runs", [0, 2])
def test_lost_records_of_the_original_queue_are_reported(
    spool: Path, out: Path, tmp_path: Path, runs: int
) -> None:
    _write(spool, out, "01")
    with mpqueue.Queue(spool) as q:
        q.put(b"2")
    mpqueue.backup(spool, backup := tmp_path / "backup")
    _write(spool, out, "345")
    for _ in range(runs):
        assert _write(backup, out, "") == exit_codes.OK
    os.truncate(out, 8)
    assert _write(backup, out, "6") == exit_codes.CORRUPT


def test_an_edit_of_a_reclaimed_record_is_not_a_loss(
    spool: Path, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _write(spool, out, "0s" + "123456789" * 4)
    monkeypatch.setenv("MPQ_BOOT_ID", "rebooted")
    _write(spool, out, "")
    out.write_text(edited := out.read_text().replace("s", "redacted"))
    assert (_write(spool, out, "a"), out.read_text()) == (exit_codes.OK, edited + "a\n")


def test_an_edit_throughout_a_large_log_does_not_repeat_it(spool: Path, out: Path) -> None:
    with mpqueue.Queue(spool) as q:
        q.put_many([b"started", *(b"%01000d secret" % n for n in range(100))])
    _write(spool, out, "")
    out.write_text(out.read_text().replace("secret", "redacted"))
    assert (_write(spool, out, "a"), out.read_text().count("secret")) == (exit_codes.OK, 0)


def test_an_edit_before_the_lines_of_another_program_is_not_a_loss(spool: Path, out: Path) -> None:
    _write(spool, out, "0s2")
    out.write_text(out.read_text() + "#" * 80 + "\n")
    _write(spool, out, "")
    out.write_text(edited := out.read_text().replace("s", "redacted"))
    assert (_write(spool, out, "3"), out.read_text()) == (exit_codes.OK, edited + "3\n")


@pytest.mark.parametrize("later", ["", "3"])
@pytest.mark.parametrize(
    ("how", "expected"),
    [("deleted", "12"), ("recreated", "#12"), ("compressed", ""), ("moved", ""), ("edited", "x2")],
)
def test_logd_rewrites_a_log_that_is_deleted_while_it_is_open(
    spool: Path, out: Path, how: str, expected: str, later: str
) -> None:
    def remove() -> None:
        if len(q) or next(calls):
            return
        if how == "compressed":
            _compress(out)
        else:
            (out.rename(spool.parent / "moved") if how == "moved" else out).unlink()
        if how in ("recreated", "edited"):
            out.write_text("#\n" if how == "recreated" else "x\n2\n")
        q.put_many([body.encode() for body in later])
        q.seal()

    _write(spool, out, "0")
    out.rename(f"{out}.1")
    with mpqueue.Queue(spool) as q:
        q.put_many([b"1", b"2"])
        file, calls = LogFile(str(out), q.uuid, synced=False), itertools.count()
        writer = LogWriter(q, file, lambda item: item.value + b"\n")
        writer.run(heartbeat=remove)
    out.touch()
    assert (_text(out), writer.lost, writer.missing) == (expected + later, 0, 0)


@pytest.mark.parametrize("size", [0, 4])
def test_logd_notices_a_truncation_while_it_searches_a_log_without_a_checkpoint(
    spool: Path, out: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    find = LogWriter._find
    _write(spool, out, "0123")
    os.unlink(f"{out}.mark")
    monkeypatch.setattr(LogWriter, "_find", lambda *args: os.truncate(out, size) or find(*args))
    assert (_write(spool, out, "4"), _text(out)) == (exit_codes.OK, "01234")


@pytest.mark.parametrize("stop", [exit_codes.Terminated, KeyboardInterrupt])
@pytest.mark.parametrize("how", ["deleted", "recreated", "copied", "edited"])
def test_logd_remembers_a_deletion_just_before_it_stops(
    spool: Path, out: Path, stop: type[BaseException], how: str
) -> None:
    def delete_and_stop() -> None:
        if how == "copied":
            shutil.copy(out, f"{out}.1")
        out.unlink()
        if how in ("recreated", "edited"):
            out.write_text("x\n" if how == "recreated" else "x\n0\n1\n")
        raise stop(15)

    _write(spool, out, "01")
    with mpqueue.Queue(spool) as q:
        file = LogFile(str(out), q.uuid, synced=True)
        running = LogWriter(q, file, lambda item: item.value + b"\n")
        running._reported_after = (exit_codes.Terminated,)
        with pytest.raises(stop):
            running.run(heartbeat=delete_and_stop)
    reported = stop is exit_codes.Terminated and how in ("deleted", "recreated")
    assert running.missing == (2 if reported else 0)
    assert _write(spool, out, "2") == 0
    assert _text(out) == {"deleted": "012", "copied": "2"}.get(how, "x012")


@pytest.mark.parametrize("check", ["idle", "final"])
def test_a_check_does_not_succeed_while_the_directory_of_the_log_is_missing(
    spool: Path, out: Path, monkeypatch: pytest.MonkeyPatch, check: str
) -> None:
    def delete_directory() -> None:
        if out.exists():
            shutil.rmtree(out.parent)
            monkeypatch.setattr(Forwarder, "_allow_expiry", allow_expiry)

    _write(spool, out, "01")
    allow_expiry = mock.Mock()
    if check == "idle":
        monkeypatch.setattr(forwarder, "_IDLE_CHECK_S", 0)
    with mpqueue.Queue(spool) as q:
        file = LogFile(str(out), q.uuid, synced=True)
        running = LogWriter(q, file, lambda item: item.value + b"\n")
        with pytest.raises(FileNotFoundError):
            running.run(once=True, heartbeat=delete_directory)
    allow_expiry.assert_not_called()


def test_an_io_error_names_the_log(
    spool: Path, out: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    error = OSError(errno.EIO, os.strerror(errno.EIO))
    with mock.patch.object(RotatingFile, "_flush", side_effect=error):
        assert _write(spool, out, "0") == exit_codes.IO_ERROR
    assert str(out) in capfd.readouterr().err


@pytest.mark.parametrize("command", ["logd", "forward"])
def test_compressing_the_file_after_sigterm_repeats_no_line(
    spool: Path, out: Path, command: str
) -> None:
    def write_and_stop(file: RotatingFile, data: bytes) -> None:
        write_all(file, data)
        signal.raise_signal(signal.SIGTERM)

    write_all = RotatingFile._write_all
    _write(spool, out, "0", command)
    with mock.patch.object(RotatingFile, "_write_all", write_and_stop):
        assert (_write(spool, out, "1", command), _text(out)) == (128 + signal.SIGTERM, "01")
    Path(f"{out}.1.gz").write_bytes(gzip.compress(out.read_bytes()))
    out.unlink()
    assert (_write(spool, out, "2", command), _text(out)) == (exit_codes.OK, "2")
