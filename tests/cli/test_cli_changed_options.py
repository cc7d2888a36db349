"""A running `get` or `logd` follows the options that `mpqueue set` changes."""

import os
import sys
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue.cli import main
from mpqueue.cli.commands import get, logd
from mpqueue.cli.support import pipe_format, stdout_pipe


def set_after_start(
    monkeypatch: pytest.MonkeyPatch, spool: Path, option: str, writer: Any = get._ItemWriter
) -> None:
    original = writer.__init__

    def start(*args: Any, **options: Any) -> None:
        original(*args, **options)
        assert main(["set", str(spool), option]) == 0

    monkeypatch.setattr(writer, "__init__", start)


def test_output_is_synced_under_a_new_durability(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool, durability="none") as queue, (tmp_path / "out").open("w") as out:
        queue.put(b"job")
        synced = []
        set_after_start(monkeypatch, spool, "durability=group")
        monkeypatch.setattr(sys, "stdout", out)
        monkeypatch.setattr(os, "fsync", lambda fd: synced.append((fd, len(queue))))
        assert main(["get", str(spool)]) == 0
        assert (out.fileno(), 1) in synced


@pytest.mark.parametrize("policy", ["group", "interval"])
def test_a_log_is_synced_under_a_new_durability(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, policy: str
) -> None:
    with mpqueue.Queue(spool, durability="none") as queue:
        queue.put(b"line")
        log, synced = tmp_path / "log", []
        set_after_start(monkeypatch, spool, f"durability={policy}", logd.LogWriter)
        monkeypatch.setattr(os, "fdatasync", lambda fd: synced.append((os.fstat(fd), len(queue))))
        assert main(["logd", str(spool), "--file", str(log), "--raw", "--until-empty"]) == 0
        assert (log.stat().st_ino, 5, 1) in [(x.st_ino, x.st_size, depth) for x, depth in synced]


def test_a_new_lease_does_not_expire(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mpqueue.Queue(spool) as queue, (tmp_path / "out").open("w") as out:
        queue.put_many([b"a", b"b", b"c"])
        set_after_start(monkeypatch, spool, "lease_timeout=0.000001s")
        monkeypatch.setattr(sys, "stdout", out)
        assert main(["get", str(spool), "-n", "3"]) == 0
        assert ((tmp_path / "out").read_text(), len(queue)) == ("a\nb\nc\n", 0)


def test_space_is_freed_for_put_even_before_a_limit_is_set(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In `get A | put A`, a limit can be set while `get` waits for `put` to read an item."""
    reading, writing = os.pipe()
    with mpqueue.Queue(spool) as queue, open(reading, "rb", 0) as pipe, open(writing, "w") as out:
        queue.put_many([b"a", b"b", b"c"])
        seen = []

        def read(*_: object) -> None:
            seen.append((pipe.read(2), len(queue)))

        monkeypatch.setattr(sys, "stdout", out)
        monkeypatch.setattr(pipe_format, "reader_format", lambda _: "lines")
        monkeypatch.setattr(stdout_pipe.Reader, "wait", read)
        assert main(["get", str(spool), "-n", "all"]) == 0
    assert seen == [(b"a\n", 3), (b"b\n", 2), (b"c\n", 1)]
