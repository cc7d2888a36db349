"""An I/O error is reported as such, and is not taken for a missing or corrupt file."""

import errno
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from mpqueue._sinks.files import rotated_names
from mpqueue.cli import main
from mpqueue.cli.commands.exec.stderr_relay import StderrRelay
from mpqueue.cli.support import stdin_pipe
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


def test_an_empty_nonblocking_socket_is_not_an_error() -> None:
    writer, reader = socket.socketpair()
    reader.setblocking(False)
    with writer, reader, mock.patch("select.select", side_effect=lambda *_: writer.send(b"late\n")):
        assert next(stdin_pipe.chunks(reader.fileno(), "lines")) == b"late\n"


def test_an_idle_nonblocking_terminal_is_not_an_error() -> None:
    keyboard, terminal = os.openpty()
    os.set_blocking(terminal, False)
    typing = mock.patch("select.select", side_effect=lambda *_: os.write(keyboard, b"late\n"))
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
