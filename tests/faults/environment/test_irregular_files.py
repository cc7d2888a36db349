"""Read-only tools reject a FIFO, socket, directory or symlink in place of a queue file.

Opening a FIFO could block forever, and following a symlink could leave the queue directory.
"""

import os
import shutil
import socket
from collections.abc import Callable
from pathlib import Path

import pytest

import mpqueue
from mpqueue import metrics
from mpqueue.cli.commands.doctor import examine
from mpqueue.cli.monitor.sampling import snapshot
from mpqueue.reader import verify

pytestmark = pytest.mark.extended


def _socket(path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(os.path.relpath(path))


def _link(path: Path) -> None:
    path.symlink_to("../elsewhere")


KINDS: dict[str, tuple[str, Callable[[Path], object]]] = {
    "fifo": ("a FIFO", os.mkfifo),
    "socket": ("a socket", _socket),
    "directory": ("a directory", Path.mkdir),
    "link": ("a symbolic link", _link),
    "link to nothing": ("a symbolic link", lambda path: path.symlink_to("nowhere")),
}


def _examine(path: Path) -> None:
    list(examine(str(path)))


def _top(path: Path) -> None:
    snapshot(str(path))


def _export(path: Path) -> None:
    with mpqueue.inspect(path) as view:
        list(view.items())


@pytest.mark.each_value
@pytest.mark.timeout(60)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", ["meta", "control", "cursor", "keys"])
def test_non_regular_file_is_rejected_with_its_name_and_type(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, kind: str
) -> None:
    monkeypatch.chdir(tmp_path)  # Unix socket paths have a length limit.
    spool = tmp_path / "spool"
    with mpqueue.Queue(spool, key_window=10) as q:
        q.put(b"x", key="1")
        q.consumer().close()
    shutil.move(spool / name, tmp_path / "elsewhere")
    text, create = KINDS[kind]
    create(spool / name)
    readers: list[Callable[[Path], object]] = [verify, _export, _examine, _top]
    for read in readers if name != "keys" else [verify]:
        with pytest.raises(mpqueue.FormatError, match=text) as refused:
            read(spool)
        assert str(refused.value).startswith(f"{spool / name}: ")
    if name != "keys":
        (reading,) = metrics.read_all([spool])
        assert text in str(reading)
    os.rename(tmp_path / "elsewhere", tmp_path / "kept")
    if kind == "directory":
        (spool / name).rmdir()
    else:
        (spool / name).unlink()
    shutil.move(tmp_path / "kept", spool / name)
    assert not verify(spool).corrupt


@pytest.mark.timeout(60)
@pytest.mark.parametrize("kind", KINDS)
def test_non_regular_segment_counts_as_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.chdir(tmp_path)
    spool = tmp_path / "spool"
    with mpqueue.Queue(spool) as q:
        q.put(b"x")
    (segment,) = spool.glob("segment-*1")
    shutil.move(segment, tmp_path / "elsewhere")
    KINDS[kind][1](segment)
    _export(spool)
    assert verify(spool).corrupt
