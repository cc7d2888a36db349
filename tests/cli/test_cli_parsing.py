"""Unit tests for the CLI's value parsers, stream formats and argument parser."""

import argparse
import functools
import io
import json
import os
import sys
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import forked
from forked_cli import run_cli
from mpqueue import exceptions
from mpqueue.cli import SUBCOMMANDS, build_parser
from mpqueue.cli.formats import export_format, framing
from mpqueue.cli.support import arguments, exit_codes, stdin_pipe


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("50ms", 0.05), ("10s", 10.0), ("5m", 300.0), ("1h", 3600.0), ("0.5", 0.5), ("2d", 172800.0)],
)
def test_durations(text: str, seconds: float) -> None:
    assert arguments.duration(text) == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("text", "number"),
    [("16M", 1 << 24), ("64K", 65536), ("1G", 1 << 30), ("4096", 4096), ("1.5KiB", 1536)],
)
def test_sizes(text: str, number: int) -> None:
    assert arguments.size(text) == number


@pytest.mark.parametrize("text", ["", "-1", "ten", "5 parsecs", "1e9"])
def test_invalid_values_are_rejected(text: str) -> None:
    for convert in (
        arguments.duration,
        arguments.size,
        arguments.positive_int,
        arguments.durability,
    ):
        with pytest.raises(argparse.ArgumentTypeError):
            convert(text)


def test_durability_with_an_interval() -> None:
    given = {"durability": arguments.durability("interval:50ms")}
    assert arguments.option_values(given) == {"durability": "interval", "interval": 0.05}
    assert arguments.option_values({"durability": arguments.durability("sync")}) == {
        "durability": "sync"
    }
    with pytest.raises(argparse.ArgumentTypeError):
        arguments.durability("group:50ms")


def test_options_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MPQUEUE_SEGMENT_SIZE", "64K")
    monkeypatch.setenv("MPQUEUE_CAPACITY", "none")
    assert arguments.environment_options() == {"segment_size": 65536, "capacity": None}
    monkeypatch.setenv("MPQUEUE_RETAIN", "soon")
    with pytest.raises(exit_codes.UsageError, match="MPQUEUE_RETAIN"):
        arguments.environment_options()


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (exceptions.Sealed("x"), 3),
        (exceptions.ConsumerBusy(11, "x"), 4),
        (exceptions.Corrupt("x"), 5),
        (exceptions.Full("x"), 6),
        (exceptions.NotAQueue("x"), 7),
        (exceptions.FormatError("x"), 7),
        (exceptions.Poisoned(5, "x"), 74),
        (exceptions.NoSpace(28, "x"), 74),
        (OSError(5, "x"), 74),
        (exceptions.LockTimeout(110, "x"), 124),
        (exit_codes.UsageError("x"), 2),
        (RuntimeError("a bug"), -1),
    ],
)
def test_exit_codes(error: Exception, code: int) -> None:
    assert exit_codes.for_error(error) == code


def read(data: bytes, form: str) -> list[framing.Entry]:
    """Write `data` to a pipe and return the entries parsed from the other end."""
    reading, writing = os.pipe()

    def write() -> None:
        with os.fdopen(writing, "wb") as file:
            file.write(data)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        return [entry for batch in framing.read_batches(reading, form) for entry in batch]
    finally:
        os.close(reading)
        writer.join()


def test_lines_keep_every_byte_but_the_separator() -> None:
    data = b"one\r\n\n\xff\x00two\nlast"
    assert [e.body for e in read(data, "lines")] == [b"one\r", b"", b"\xff\x00two", b"last"]
    assert [e.body for e in read(b"a\nb\0\0c", "null")] == [b"a\nb", b"", b"c"]
    assert read(b"", "lines") == []


def test_a_line_longer_than_a_read_is_one_item() -> None:
    data = b"x" * (3 * stdin_pipe.CHUNK) + b"\nshort\n"
    assert [len(entry.body) for entry in read(data, "lines")] == [3 * stdin_pipe.CHUNK, 5]


def test_complete_line_is_yielded_before_end_of_input() -> None:
    reading, writing = os.pipe()
    batches = framing.read_batches(reading, "lines")
    os.write(writing, b"first\nsec")
    assert [entry.body for entry in next(batches)] == [b"first"]
    os.write(writing, b"ond\n")
    assert [entry.body for entry in next(batches)] == [b"second"]
    os.close(writing)
    assert next(batches, None) is None
    os.close(reading)


ITEM = SimpleNamespace(
    seq=7, id="u:1:7", enqueued_at=1.5, attempts=1, headers={"k": "v"}, key=None, body=b""
)


@pytest.mark.parametrize("body", [b"", b"text\nwith lines", "h\u00e9".encode(), b"\xff\xfe\x00"])
@pytest.mark.parametrize("form", ["jsonl", "u32", "null"])
def test_formats_round_trip(body: bytes, form: str) -> None:
    if form == "null" and b"\0" in body:
        pytest.skip("the format cannot hold it")
    out = io.BytesIO()
    for _ in range(3):
        out.write(framing.encoder(form, lambda _: "")(ITEM, body))
    entries = read(out.getvalue(), form)
    assert [entry.body for entry in entries] == [body] * 3
    assert all(entry.headers == ({"k": "v"} if form == "jsonl" else None) for entry in entries)


@pytest.mark.parametrize("data", [b"\x05\0\0\0abc", b"\x01\0", b"\xff\xff\xff\xffabc"])
def test_broken_frames_are_refused(data: bytes) -> None:
    with pytest.raises(exit_codes.UsageError):
        read(data, "u32")


@pytest.mark.parametrize(
    "line", [b"[]", b"{}", b'{"body": 5}', b"nonsense", b'{"body_base64":"?"}']
)
def test_invalid_json_is_rejected_with_its_line_number(line: bytes) -> None:
    with pytest.raises(exit_codes.UsageError, match="line 2"):
        read(b'{"body": "good"}\n' + line + b"\n", "jsonl")


@pytest.mark.parametrize(
    ("headers", "problem"),
    [
        ('{"k": 1}', "'k' is not a string"),
        ('{"k": null}', "'k' is not a string"),
        ('{"k": {"a": "b"}}', "'k' is not a string"),
        ('["k", "v"]', "an object with string values"),
        ("5", "an object with string values"),
        ('""', "an object with string values"),
        ('{"k": "\\ud800"}', "not valid Unicode"),
        (f'{{"k": "{"v" * 61440}"}}', "more than 61,440 bytes"),
    ],
)
def test_invalid_headers_are_rejected_with_their_line_number(headers: str, problem: str) -> None:
    """Values such as 1 and null must not be converted to strings."""
    line = b'{"body": "x", "headers": %s}\n' % headers.encode()
    entries = []
    reading, writing = os.pipe()
    os.write(writing, b'{"body": "before", "headers": {}}\n')
    threading.Thread(target=lambda: (os.write(writing, line), os.close(writing))).start()
    with pytest.raises(exit_codes.UsageError, match=f"line 2 .*{problem}"):
        for batch in framing.read_batches(reading, "jsonl"):
            entries += batch
    os.close(reading)
    assert entries == [framing.Entry(b"before", None)]


@pytest.mark.parametrize(
    ("form", "data", "before"),
    [
        ("jsonl", b'{"body": "a"}\n{"body": "b"}\nnonsense\n{"body": "c"}\n', [b"a", b"b"]),
        ("u32", b"\x01\0\0\0a\xff\xff\xff\xffb", [b"a"]),
        ("u32", b"\x01\0\0\0a\x05\0\0\0b", [b"a"]),
    ],
)
def test_valid_entries_before_a_parse_error_are_yielded(
    form: str, data: bytes, before: list[bytes]
) -> None:
    """The valid and invalid entries arrive in the same read."""
    reading, writing = os.pipe()
    os.write(writing, data)
    os.close(writing)
    bodies = []
    with pytest.raises(exit_codes.UsageError):
        for batch in framing.read_batches(reading, form):
            bodies += [entry.body for entry in batch]
    os.close(reading)
    assert bodies == before


def test_every_subcommand_has_help_and_a_module() -> None:
    text = build_parser().format_help()
    for subcommand, summary in SUBCOMMANDS.items():
        assert subcommand in text
        assert summary.split(",")[0].split()[0] in text


def test_help_imports_no_subcommand_and_nothing_heavy() -> None:
    code = (
        "import sys, mpqueue.cli\n"
        "try: mpqueue.cli.main(['--help'])\n"
        "except SystemExit: pass\n"
        "heavy = {'numpy', 'asyncio', 'multiprocessing', 'xxhash', 'mpqueue.reader'}\n"
        "loaded = heavy & set(sys.modules)\n"
        "loaded |= {m for m in sys.modules if m.startswith('mpqueue.cli.commands')}\n"
        "sys.exit(str(loaded) if loaded else 0)\n"
    )
    done = forked.run([sys.executable, "-P", "-c", code], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_extra_argument_prints_the_usage_of_the_subcommand(tmp_path: Path) -> None:
    """Passing the item as an argument to `put` is a common mistake, so the error has a hint."""
    path = str(tmp_path / "spool")
    for args, expected in (
        (["put", path, "hello"], "echo hello | mpqueue put"),
        (["stats", path, "now"], "unrecognized arguments: now"),
        (["peek", path, "--now", "later"], "unrecognized arguments: --now ..."),
    ):
        done = run_cli(*args, text=True)
        assert done.returncode == 2
        assert expected in done.stderr
        assert done.stderr.startswith(f"usage: mpqueue {args[0]} ")
    assert not os.path.exists(path)


@pytest.mark.parametrize("body", [{"body": 'a "b"\n'}, {"body_base64": "/w=="}, {}], ids=str)
def test_the_shortcut_for_ordinary_lines_agrees_with_the_general_parser(
    body: dict[str, str],
) -> None:
    def outcome(parse: Any, line: dict[str, Any]) -> object:
        try:
            return parse(json.dumps(line).encode())
        except framing.InvalidEntry as error:
            return str(error)

    uuid = "a" * 32
    ids = [f"{uuid}:{rest}" for rest in ("1:2", "01:2", "1:02", "1:-2", "1: 2", f"1:{10**19}")]
    values = [None, True, -1, 3, 1.5, 2**32, 1e30, "", "x", "\ud800", [], {"a": "b"}, {"a": 1}]
    line = {"seq": 2, "id": ids[0], "enqueued_at": 1.7e9 + 0.1, "attempts": 0, "headers": {}}
    values += ["/w", "/w=", "/x==", "=", "====", "AAAA=", "AAAA====", "AA==AA==", "AAA\n", "_-A="]
    values += [0, 2, 10**19, "k" * 1025, {"a": "b" * framing.HEADERS_MAX}, {"a": "\ud800"}]
    general = functools.partial(framing.parse_json_line, export_format._from_json)
    fields = [*line, "body", "body_base64", "codec", "key", "key_base64", "checksum", "other"]
    for changed in (line | body | {field: value} for field in fields for value in values + ids):
        assert outcome(export_format._from_line, changed) == outcome(general, changed), changed


def test_invalid_full_frame_is_called_a_frame(tmp_path: Path) -> None:
    (path := tmp_path / "input").write_bytes(b"\4\0\0\0\xff\0\0\0")
    with path.open("rb") as file, pytest.raises(exit_codes.UsageError, match="frame 1 "):
        list(export_format.read(file.fileno(), "full", 100))
