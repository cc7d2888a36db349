"""Subcommands show progress bars and formatted tables on a terminal, and nowhere else."""

import os
import pty
import sys
from pathlib import Path

import pytest

import mpqueue
from conftest import RunPython
from mpqueue import cli
from mpqueue.cli.support import progress_bar

ERASE = "\r\x1b[0K"


def terminal_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, *on: str) -> str:
    """Run a command with the streams named in `on` connected to a terminal, and return its text."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TERM", "xterm")
    with mpqueue.Queue("q", segment_size=1 << 16) as queue:
        queue.put(b"item")
    Path("in").write_text('{"body": "item"}\n')
    master, slave = pty.openpty()
    with (
        open(master, "rb", 0) as screen,
        open(slave, "w") as terminal,
        open("in") as stdin,
        open("out", "w") as file,
        monkeypatch.context() as patch,
    ):
        patch.setattr(sys, "stdin", stdin)
        for name in ("stdout", "stderr"):
            patch.setattr(sys, name, terminal if name in on else file)
        assert cli.main(command.split()) == 0
        os.write(slave, b"END")
        text = b""
        while not text.endswith(b"END"):
            text += screen.read(4096)
    assert "\x1b" not in Path("out").read_text()
    return text.decode().removesuffix("END")


@pytest.mark.parametrize(
    "command", ["verify q", "backup q b", "export q", "import q", "put q", "get q", "purge q --yes"]
)
def test_the_bar_is_drawn_and_erased(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setattr(progress_bar, "DELAY_S", 0)
    before, erased, after = terminal_output(tmp_path, monkeypatch, command, "stderr").rpartition(
        ERASE
    )
    assert erased and "%" in before and "%" not in after


@pytest.mark.parametrize(
    ("delay", "on"), [(3600, ["stderr"]), (0, []), (0, ["stdout", "stderr"])], ids=str
)
def test_there_is_no_bar_in_a_short_run_or_among_the_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, delay: int, on: list[str]
) -> None:
    monkeypatch.setattr(progress_bar, "DELAY_S", delay)
    assert "\x1b" not in terminal_output(tmp_path, monkeypatch, "export q", *on)


def test_a_table_wraps_and_shows_item_content_literally(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NO_COLOR", "1")
    with mpqueue.Queue(tmp_path / "q", segment_size=1 << 16) as queue, queue.consumer() as consumer:
        queue.put(b"[/red] :smile: \x1b[2J " + b"x" * 100)
        consumer.reserve().dead_letter()
    text = terminal_output(tmp_path, monkeypatch, "dead show q", "stdout")
    assert r"[/red] :smile: \x1b[2J" in text and "\x1b" not in text
    assert max(map(len, text.splitlines())) <= 80


@pytest.mark.extended
def test_redirected_output_does_not_load_rich(run_python: RunPython, tmp_path: Path) -> None:
    run_python(
        """
        import os, sys
        from mpqueue import cli
        for name in ("put", "get", "stats", "verify", "repair"):
            cli.main([name, sys.argv[1], *(["--file", os.devnull] if name == "put" else [])])
        assert "rich" not in sys.modules
        """,
        str(tmp_path / "q"),
    )


def test_backup_prints_its_result_last(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress_bar, "DELAY_S", 0)
    text = terminal_output(tmp_path, monkeypatch, "backup q b", "stdout", "stderr")
    assert "b: 1 item" in text.rpartition(ERASE)[2]
