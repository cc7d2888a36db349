"""A process must sync another process's changes before it relies on them.

A change is visible as soon as it is made, but a power cut can undo it until it has been synced.
"""

import errno
import os
import shutil
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import forked
import mpqueue
from conftest import OpenQueue
from mpqueue.codecs import Aes
from mpqueue.inbox import Inbox, TransactionError
from mpqueue.outbox import Outbox, Relay
from mpqueue.stores import LmdbStore, MemoryStore, RocksdbStore, StoreQueue


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch) -> dict[Path, list[str]]:
    """Map each path that Python code syncs to its entries at that time, if it is a directory."""
    found = {}

    def fsync(fd: int) -> None:
        path = Path(f"/proc/self/fd/{fd}").readlink()
        found[path] = os.listdir(path) if path.is_dir() else []

    monkeypatch.setattr(os, "fsync", fsync)
    return found


@pytest.mark.parametrize("interrupted", [False, True])
@pytest.mark.parametrize(("kind", "file"), [(LmdbStore, "data.mdb"), (RocksdbStore, "CURRENT")])
def test_the_path_of_a_store_is_durable(
    tmp_path: Path, synced: dict[Path, list[str]], kind: Any, file: str, interrupted: bool
) -> None:
    path = tmp_path / "parent" / "store"
    if interrupted:  # The first process was killed after it had created the directories.
        path.mkdir(parents=True)
    with closing(kind(path)):
        for each in path / file, path, path.parent:
            assert each.name in synced.get(each.parent, [])


def test_a_key_file_is_durable_before_the_queue_requires_its_key(
    tmp_path: Path, synced: dict[Path, list[str]], open_queue: OpenQueue
) -> None:
    keys = tmp_path / "keys"
    keys.write_text(f"1 {'ab' * 32}\n")
    failure = OSError(errno.EIO, "injected")
    with mock.patch("os.fsync", side_effect=failure), pytest.raises(OSError, match="injected"):
        open_queue(codec=Aes(key_file=keys))
    assert not open_queue(raw=True)._keys()[2]
    open_queue(codec=Aes(key_file=keys))
    assert keys in synced and "keys" in synced[tmp_path]


@pytest.mark.parametrize("code", [errno.EINVAL, errno.EROFS])
def test_a_key_file_may_be_on_a_filesystem_without_fsync(
    tmp_path: Path, open_queue: OpenQueue, code: int
) -> None:
    (keys := tmp_path / "keys").write_text(f"1 {'ab' * 32}\n")
    with mock.patch("os.fsync", side_effect=OSError(code, "injected")):
        open_queue(codec=Aes(key_file=keys)).put(b"item")


def _connect(path: Path) -> closing[sqlite3.Connection]:
    connection = sqlite3.connect(path)
    connection.execute("PRAGMA journal_mode=WAL").fetchall()
    connection.execute("PRAGMA synchronous=FULL")
    return closing(connection)


def _copy_as_if_killed(database: Path) -> Path:
    """Copy an open database. As after a kill, the copy's log has commits that are not synced."""
    for suffix in "", "-wal":
        shutil.copy(f"{database}{suffix}", database.with_name(f"killed{suffix}"))
    return database.with_name("killed")


def test_an_inbox_syncs_a_commit_before_it_acks_the_duplicate(
    tmp_path: Path, synced: dict[Path, list[str]]
) -> None:
    with StoreQueue(MemoryStore()) as q, q.consumer() as c:
        for _ in range(2):
            q.put(b"item", headers={"once-id": "same"})
        with _connect(tmp_path / "db") as connection:
            with Inbox(connection, c).once(c.reserve()):
                pass
            copy = _copy_as_if_killed(tmp_path / "db")
        with _connect(copy) as connection:
            with Inbox(connection, c).once(c.reserve()) as fresh:
                assert not fresh
            assert connection.total_changes == 0  # SQLite therefore had no reason to sync.
            assert tmp_path / "killed-wal" in synced and "killed-wal" in synced[tmp_path]


def test_a_relay_syncs_a_commit_before_it_puts_the_rows(
    tmp_path: Path, synced: dict[Path, list[str]], open_queue: OpenQueue
) -> None:
    with _connect(tmp_path / "db") as connection:
        Outbox(connection).add(b"item")
        connection.commit()
        copy = _copy_as_if_killed(tmp_path / "db")
    with _connect(copy) as connection, Relay(connection, open_queue()) as relay:
        assert relay.step() == 1
        assert tmp_path / "killed-wal" in synced


def test_an_inbox_keeps_the_row_of_a_partial_effect_until_the_ack_is_durable(
    tmp_path: Path, spool: Path, open_queue: OpenQueue
) -> None:
    q = open_queue()
    q.put(b"item")
    with _connect(tmp_path / "db") as connection, q.consumer() as c:
        inbox = Inbox(connection, c)
        with pytest.raises(TransactionError), inbox.once(c.reserve()):
            connection.commit()
        with inbox.once(c.reserve()) as fresh:
            assert not fresh
        # Without the control file, a copy has only the acks that were flushed.
        shutil.copytree(spool, tmp_path / "copy", ignore=shutil.ignore_patterns("control"))
        assert not connection.execute("SELECT * FROM mpqueue_inbox").fetchall()
    with mpqueue.Queue(tmp_path / "copy") as copy:
        assert (len(copy), len(copy.dead)) == (0, 1)


_FAIL_TO_SYNC_DIRECTORY = """
import errno, os, sys
from mpqueue.cli import main

def fsync(fd):
    if os.path.samefile(fd, "."):
        raise OSError(errno.EIO, "injected")

os.fsync = fsync
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.extended
@pytest.mark.parametrize("command", [["get"], ["export"], ["exec", "--", "cat"]], ids=" ".join)
def test_output_is_not_durable_until_the_name_of_its_file_is_synced(
    tmp_path: Path, spool: Path, open_queue: OpenQueue, command: list[str]
) -> None:
    q = open_queue()
    q.put(b"item")
    q.seal()
    words = [sys.executable, "-c", _FAIL_TO_SYNC_DIRECTORY, command[0], str(spool), *command[1:]]
    with open(tmp_path / "out", "wb") as out, open(tmp_path / "errors", "wb") as errors:
        assert forked.run(words, stdout=out, stderr=errors, cwd=tmp_path).returncode != 0
    assert "injected" in (tmp_path / "errors").read_text()
    assert len(q) == 1
