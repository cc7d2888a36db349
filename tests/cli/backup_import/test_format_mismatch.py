"""An export that is read in the wrong format is rejected."""

import os
from pathlib import Path

import pytest

import mpqueue
from forked_cli import run_cli
from mpqueue.cli.formats import export_format, framing
from mpqueue.cli.support.exit_codes import UsageError


def export(path: Path, *options: str) -> bytes:
    with mpqueue.Queue(path) as queue:
        queue.put(b"body")
    return run_cli("export", path, *options).stdout


@pytest.mark.parametrize("command", ["put --frame u32", "import --frame u32", "put", "put --null"])
def test_full_frames_are_not_stored_as_bodies(tmp_path: Path, command: str) -> None:
    data = export(tmp_path / "old", "--frame", "full")
    with mpqueue.Queue(tmp_path / "new") as queue:
        done = run_cli(*command.split(), queue.path, stdin=data)
        assert (done.returncode, len(queue)) == (2, 0)
    assert b"import --frame full" in done.stderr


@pytest.mark.parametrize(("command", "indent"), [("put", b""), ("put", b" "), ("import", b"")])
def test_a_line_with_two_bodies_is_rejected(spool: Path, command: str, indent: bytes) -> None:
    line = indent + export(spool).replace(b'"body": ', b'"body": "other", "body": ')
    done = run_cli(command, spool, "--jsonl", stdin=line)
    with mpqueue.Queue(spool) as queue:
        assert (done.returncode, len(queue)) == (2, 1)
    assert b"line 1 repeats the field 'body'" in done.stderr


@pytest.mark.parametrize("form", ["u32", "full"])
def test_json_lines_are_rejected_before_the_writer_exits(spool: Path, form: str) -> None:
    reading, writing = os.pipe()
    with open(reading, "rb"), open(writing, "wb", buffering=0) as pipe:
        pipe.write(export(spool))
        with pytest.raises(UsageError, match="--jsonl"):
            list(export_format.read(reading, form, framing.FRAME_MAX))


@pytest.mark.parametrize("text", [b'{\n  "body": "1"\n}\n', b'[\r\n  {"body": "1"}\r\n]\r\n'])
def test_pretty_printed_json_is_not_reported_as_truncated(spool: Path, text: bytes) -> None:
    done = run_cli("import", spool, stdin=text)
    assert done.returncode == 2 and b"each record must be on one line" in done.stderr
    assert b"truncated" not in done.stderr
