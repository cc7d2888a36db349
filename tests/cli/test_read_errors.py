"""An I/O error is reported as such, and is not taken for a missing or corrupt file."""

import builtins
import errno
import os
import socket
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from mpqueue._model.forwarding import forward_file
from mpqueue._sinks.files import rotated_names
from mpqueue.cli import main
from mpqueue.cli.commands.exec.stderr_relay import StderrRelay
from mpqueue.cli.support import stdin_pipe
from mpqueue.codecs import Aes
from mpqueue.logging import files


@contextmanager
def failing(owner: object, function: str, path: Path) -> Iterator[None]:
    """Make a function fail with EIO if its first argument is `path`."""
    original = getattr(owner, function)

    def call(first: object, *args: Any, **kwargs: Any) -> Any:
        if str(first) == str(path):
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
        return original(first, *args, **kwargs)

    with mock.patch.object(owner, function, call):
        yield


def test_rotation_keeps_a_file_whose_status_is_unreadable(tmp_path: Path) -> None:
    (tmp_path / "log.1").write_text("older lines")
    with failing(os, "lstat", tmp_path / "log.1"), pytest.raises(OSError, match="Errno 5"):
        next(rotated_names.shifts(str(tmp_path / "log"), 9))


def test_unreadable_dead_letters_are_not_reported_as_corrupt(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        queue.put(b"item")
        consumer.reserve().dead_letter("invalid")
    with failing(os, "open", spool / "dead/cursor"):
        assert main(["verify", str(spool)]) == 74


def test_unreadable_boot_id_is_not_taken_for_a_reboot(spool: Path) -> None:
    mpqueue.Queue(spool).close()
    with failing(Path, "read_text", Path("/proc/sys/kernel/random/boot_id")):
        assert main(["verify", str(spool)]) == 74


def test_a_failed_rollover_keeps_a_backup_whose_status_is_unreadable(tmp_path: Path) -> None:
    log, backup = tmp_path / "log", tmp_path / "log.1"
    log.touch()
    backup.write_text("older lines")
    with failing(os, "lstat", backup), pytest.raises(OSError, match="Errno 5"):
        files.rotate(mock.Mock(side_effect=OSError(errno.EIO, "")), str(log), str(backup))
    assert backup.read_text() == "older lines"


READABLE = "mpqueue._util.readiness.readable"


def test_an_empty_nonblocking_socket_is_not_an_error() -> None:
    writer, reader = socket.socketpair()
    reader.setblocking(False)
    sending = mock.patch(READABLE, side_effect=lambda _: writer.send(b"late\n"))
    with writer, reader, sending:
        assert next(stdin_pipe.chunks(reader.fileno(), "lines")) == b"late\n"


def test_an_idle_nonblocking_terminal_is_not_an_error() -> None:
    keyboard, terminal = os.openpty()
    os.set_blocking(terminal, False)
    typing = mock.patch(READABLE, side_effect=lambda _: os.write(keyboard, b"late\n"))
    with open(keyboard), open(terminal), typing:
        assert next(stdin_pipe.chunks(terminal, "lines")) == b"late\n"


def test_exec_keeps_its_messages_while_a_nonblocking_stderr_is_full() -> None:
    (relay := StderrRelay()).report("summary")
    ((_, _, flush),) = relay.poll_targets()
    with mock.patch("os.write", side_effect=BlockingIOError):
        flush()
    assert relay.pending


def test_a_backup_does_not_omit_a_file_whose_status_is_unreadable(
    spool: Path, tmp_path: Path
) -> None:
    mpqueue.Queue(spool).close()
    (spool / "logd").touch()
    with failing(os, "lstat", spool / "logd"):
        assert main(["backup", str(spool), str(tmp_path / "backup")]) == 74
    assert not (tmp_path / "backup").exists()


@pytest.mark.parametrize(
    ("owner", "function", "name"),
    [(builtins, "open", "forward"), (forward_file, "read_file", "progress")],
)
def test_a_failed_read_does_not_discard_the_ledger(
    spool: Path, owner: object, function: str, name: str
) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"item")
    command = ["forward", str(spool), f"file:{spool.with_name('out')}", "--once"]
    assert main(command) == 0
    written = (spool / "forward").read_bytes()
    with failing(owner, function, spool / name):
        assert main(command) == 74
    assert (spool / "forward").read_bytes() == written
    assert main(command) == 0


@pytest.mark.parametrize(
    ("command", "file"),
    [
        ("dead retry {0} --all", "meta"),
        ("put {0} --file {0}/.file", "meta"),
        ("relay {0} --sqlite {0}/.file --until-empty", ".file"),
    ],
)
def test_a_file_whose_status_is_unreadable_is_not_taken_for_missing(
    spool: Path, capfd: pytest.CaptureFixture[str], command: str, file: str
) -> None:
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        queue.put(b"item")
        consumer.reserve().dead_letter("invalid")
    (spool / ".file").touch()
    with failing(os, "stat", spool / file):
        assert main([word.format(spool) for word in command.split()]) == 74
    assert os.strerror(errno.EIO) in capfd.readouterr().err


def test_a_key_is_not_recorded_without_syncing_its_file(spool: Path) -> None:
    (keys := spool.with_name("keys")).write_text(f"1 {'ab' * 32}\n")
    codec = Aes(key_file=keys)
    with failing(os, "stat", keys), pytest.raises(OSError, match="Errno 5"):
        mpqueue.Queue(spool, codec=codec).close()


def test_an_unreadable_source_database_is_not_reported_as_corrupt(spool: Path) -> None:
    (source := spool.with_name("source")).touch()
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = sqlite3.SQLITE_IOERR_READ
    with mock.patch("sqlite3.connect", side_effect=error):
        assert main(["import", str(spool), "--from", str(source)]) == 74
