"""The relay, the outbox and the inbox stop using a SQLite file that has lost its name."""

import contextlib
import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from conftest import OpenQueue
from mpqueue.inbox import Inbox
from mpqueue.outbox import Outbox, Relay


@pytest.fixture(params=["delete", "wal"])
def connection(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[sqlite3.Connection]:
    (tmp_path / "link").symlink_to("db")
    with contextlib.closing(sqlite3.connect(tmp_path / "link")) as opened:
        opened.executescript(f"PRAGMA journal_mode={request.param}; PRAGMA synchronous=extra")
        yield opened


@pytest.mark.parametrize("replace", [True, False])
def test_a_replaced_or_deleted_file_is_reported(
    connection: sqlite3.Connection, open_queue: OpenQueue, tmp_path: Path, replace: bool
) -> None:
    q, outbox = open_queue(), Outbox(connection)
    q.put(b"job")
    with Relay(connection, q) as relay, q.consumer() as consumer:
        inbox = Inbox(connection, consumer)
        refused = pytest.raises(sqlite3.OperationalError, match="replaced, moved or deleted")
        with refused, inbox.once(consumer.reserve()):
            if replace:
                Path(shutil.copy(tmp_path / "db", tmp_path / "copy")).replace(tmp_path / "db")
            else:
                (tmp_path / "db").unlink()
        with refused:
            relay.step()
        with refused:
            outbox.add(b"item")
    assert len(q) == 1


def test_changes_that_keep_the_file_are_accepted(
    connection: sqlite3.Connection, open_queue: OpenQueue, tmp_path: Path
) -> None:
    outbox = Outbox(connection)
    with Relay(connection, open_queue()) as relay:
        (tmp_path / "link").unlink()
        connection.execute("VACUUM")
        with contextlib.closing(sqlite3.connect(tmp_path / "copy")) as copy:
            connection.backup(copy)
            with contextlib.closing(sqlite3.connect(tmp_path / "db")) as target:
                copy.backup(target)
        with connection:
            outbox.add(b"item")
        assert relay.step() == 1
