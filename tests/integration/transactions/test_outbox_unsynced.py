"""The relay copes with a SQLite commit that is visible before it is durable."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from conftest import OpenQueue
from mpqueue._util import descriptors
from mpqueue.outbox import Relay

pytestmark = pytest.mark.extended
INSERT = "INSERT INTO mpqueue_outbox (id, body) VALUES (1, 'item');"


def test_a_running_relay_syncs_a_commit_before_the_put(
    tmp_path: Path, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    q = open_queue()
    with closing(sqlite3.connect(tmp_path / "db")) as db, Relay(db, q) as relay:
        synced = []
        monkeypatch.setattr(descriptors, "try_sync", lambda path: synced.append((path, len(q))))
        assert (relay.step(), synced) == (0, [])
        db.executescript(INSERT)  # By default, SQLite does not sync the deletion of its journal.
        assert relay.step() == 1
    assert (os.path.realpath(tmp_path), 0) in synced


def test_a_row_that_reuses_an_id_is_relayed(tmp_path: Path, open_queue: OpenQueue) -> None:
    q = open_queue()
    with closing(sqlite3.connect(tmp_path / "db")) as db:
        with Relay(db, q) as relay:
            db.executescript(INSERT + "PRAGMA query_only = ON")
            with pytest.raises(sqlite3.OperationalError):  # The row is put but not deleted.
                relay.step()
        # Undo the insert as a power cut would, and then insert an equal row.
        db.executescript("PRAGMA query_only = OFF; DELETE FROM mpqueue_outbox;" + INSERT)
        with Relay(db, q) as relay:
            assert relay.step() == 1
    assert len({item.headers["once-id"] for item in q.consumer().drain("on_read")}) == 2
