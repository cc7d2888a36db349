"""The command line stores only bodies that the queue's codec can decode."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import forked
import mpqueue
from forked_cli import run_cli
from mpqueue.cli import main

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Run:
    def run(*arguments: object, stdin: str = "") -> tuple[int, str, str]:
        (tmp_path / "stdin").write_text(stdin)
        with open(tmp_path / "stdin") as file:
            monkeypatch.setattr(sys, "stdin", file)
            return main([*map(str, arguments)]), *capfd.readouterr()

    return run


def values(queue: mpqueue.Queue) -> list[object]:
    with queue.consumer() as consumer:
        return [item.value for item in consumer.drain(ack="on_read")]


@pytest.mark.parametrize(
    ("command", "stdin"),
    [
        ("put", "1\nNaN\n3\n"),
        ("put", "1.0\n[-1e999]\n3\n"),
        ("import", '{"body": "1"}\n{"body": "{"}\n{"body": "3"}\n'),
    ],
)
def test_input_stops_at_an_undecodable_body(
    spool: Path, run: Run, command: str, stdin: str
) -> None:
    with mpqueue.Queue(spool, codec="json") as queue:
        code, _, error = run(command, spool, stdin=stdin)
        assert (code, values(queue)) == (2, [1])
        assert "item 2 is not valid for the queue's codec 'json'" in error


@pytest.mark.parametrize(("source", "target"), [("get", "import"), ("peek", "put")])
def test_a_copy_keeps_the_codec_and_every_body(
    spool: Path, tmp_path: Path, run: Run, source: str, target: str
) -> None:
    mpqueue.Queue(spool, codec="json").close()
    with mpqueue.Queue(spool, raw=True) as queue:
        queue.put_many([b"[1]", b"not JSON"])
    lines = run(source, spool, "-n", 2, "--jsonl")[1]
    assert run("init", tmp_path / "bytes")[0] == 0
    for name, codec in ("new", "json"), ("bytes", "bytes"):
        assert run(target, tmp_path / name, "--jsonl", stdin=lines)[0] == 0
        with mpqueue.Queue(tmp_path / name, raw=True) as copy:
            assert (copy.options.codec, values(copy)) == (codec, [b"[1]", b"not JSON"])
        mpqueue.destroy(tmp_path / name)


@pytest.mark.parametrize("codec", ["msgpack", "unsafe-pickle"])
@pytest.mark.parametrize("target", ["put", "import"])
def test_a_body_of_another_codec_is_refused(
    spool: Path, tmp_path: Path, run: Run, target: str, codec: str
) -> None:
    with mpqueue.Queue(spool, codec="json") as queue:
        queue.put(1)
    lines = run("peek", spool, "--jsonl")[1]
    with mpqueue.Queue(tmp_path / "copy", codec=codec) as copy:
        code, _, error = run(target, copy.path, "--jsonl", stdin=lines)
        assert (code, len(copy)) == (2, 0)
        assert "has the codec 'json'" in error


def test_exec_names_the_codec(spool: Path) -> None:
    with mpqueue.Queue(spool, codec="json") as queue:
        queue.put(1)
    result = run_cli("exec", spool, "--jsonl", "--until-empty", "--", "cat")
    assert b'"body_codec": "json"' in result.stdout


@pytest.mark.parametrize(
    ("codec", "form", "moved"),
    [("msgpack", "--lines", []), ("msgpack", "--frame=u32", []), ("json", "--lines", [1, 2])],
)
def test_a_pipe_moves_items_only_to_the_same_codec(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, codec: str, form: str, moved: list
) -> None:
    command = [sys.executable, "-m", "mpqueue", "get", spool, "-n", "all", form]
    with mpqueue.Queue(spool, codec="json") as a, mpqueue.Queue(tmp_path / "b", codec=codec) as b:
        a.put_many([1, 2])
        with forked.Popen(command, stdout=subprocess.PIPE) as get:
            monkeypatch.setattr(sys, "stdin", get.stdout)
            code = main(["put", str(b.path), form])
        assert (code, values(b), len(a)) == (0 if moved else 2, moved, 2 - len(moved))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("source", "target", "codec"),
    [("export", "import", "msgpack"), ("export", "import", None), ("get", "put", None)],
)
def test_u32_frames_keep_their_codec_in_a_pipe(
    spool: Path, monkeypatch: pytest.MonkeyPatch, source: str, target: str, codec: str | None
) -> None:
    copy = spool.with_name("copy")
    with mpqueue.Queue(spool, codec="json") as queue:
        queue.put(1)
    if codec:
        mpqueue.Queue(copy, codec=codec).close()
    command = [sys.executable, "-m", "mpqueue", source, spool, "--frame=u32"]
    with forked.Popen(command, stdout=subprocess.PIPE) as writer:
        monkeypatch.setattr(sys, "stdin", writer.stdout)
        code = main([target, str(copy), "--frame=u32"])
    with mpqueue.Queue(copy) as queue:
        assert (code, values(queue)) == ((2, []) if codec else (0, [1]))


def test_an_export_of_bytes_is_decoded_as_a_test(spool: Path, tmp_path: Path, run: Run) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put_many([b"1", b"not JSON"])
    with mpqueue.Queue(tmp_path / "copy", codec="json") as copy:
        code, _, error = run("import", copy.path, stdin=run("export", spool)[1])
        assert (code, values(copy)) == (2, [1])
        assert "item 2 is not valid" in error
