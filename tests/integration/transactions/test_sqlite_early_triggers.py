"""`watch()` and the relay refuse a SQLite trigger that could keep a change from being captured."""

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
from mpqueue.outbox import Outbox, Relay

SCHEMA = """
PRAGMA synchronous = EXTRA;
PRAGMA foreign_keys = ON;
CREATE TABLE t (id INTEGER PRIMARY KEY, parent REFERENCES t ON DELETE SET NULL);
CREATE TABLE "the child" (id PRIMARY KEY REFERENCES T ON DELETE CASCADE);
CREATE TABLE grandchild (id REFERENCES "the child" ON DELETE SET NULL);
CREATE TABLE plain_child (id REFERENCES t);
CREATE TABLE audit (id UNIQUE);
CREATE TABLE strict_audit (id UNIQUE ON CONFLICT FAIL);
CREATE VIEW refusal AS SELECT 1 AS id;
CREATE TRIGGER refuse INSTEAD OF INSERT ON refusal BEGIN SELECT RAISE(FAIL, 'no'); END;
"""
FAIL = "BEGIN SELECT RAISE(FAIL, 'no'); END"
IGNORE = "BEGIN SELECT raise /* skip */ (ignore); END"
UNSAFE = [
    f'TRIGGER n AFTER DELETE ON "the child" {FAIL}',
    f"TRIGGER n UPDATE OF id ON grandchild {FAIL}",
    f"TRIGGER n AFTER UPDATE ON t {FAIL}",
    "TRIGGER n AFTER DELETE ON [the child] BEGIN INSERT INTO 'Refusal' VALUES (1); END",
    "TRIGGER n AFTER DELETE ON [the child] BEGIN INSERT OR FAIL INTO audit VALUES (1); END",
    "TRIGGER n AFTER DELETE ON [the child] BEGIN INSERT INTO strict_audit VALUES (1); END",
    f"TRIGGER n BEFORE INSERT ON mpqueue_outbox {IGNORE}",
    f"TRIGGER n AFTER INSERT ON mpqueue_outbox {FAIL}",
]
SAFE = [
    f"TRIGGER n AFTER INSERT ON t {FAIL}",
    f"TEMP TRIGGER n BEFORE INSERT ON t {IGNORE}",
    f'TRIGGER n BEFORE INSERT ON "the child" {FAIL}',
    f'TRIGGER n AFTER DELETE ON "the child" {IGNORE}',
    f"TRIGGER n AFTER DELETE ON plain_child {FAIL}",
    f"TRIGGER n AFTER DELETE ON mpqueue_outbox {IGNORE}",
    "TRIGGER n AFTER DELETE ON [the child] BEGIN SELECT RAISE(ABORT, 'RAISE(FAIL) OR FAIL'); END",
    "TRIGGER n AFTER DELETE ON [the child] BEGIN INSERT INTO audit SELECT * FROM refusal; END",
]


@pytest.fixture
def connection(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    with contextlib.closing(sqlite3.connect(tmp_path / "db")) as opened:
        opened.executescript(SCHEMA)
        Outbox(opened)
        yield opened


@pytest.mark.parametrize("trigger", [*UNSAFE, f"TEMP TRIGGER n AFTER INSERT ON main.t {IGNORE}"])
def test_watch_refuses_the_trigger(connection: sqlite3.Connection, trigger: str) -> None:
    connection.execute(f"CREATE {trigger}")
    before = list(connection.iterdump())
    with pytest.raises(ValueError, match=r"cannot watch t, because the trigger (n|refuse) "):
        Outbox(connection).watch("t")
    assert list(connection.iterdump()) == before


@pytest.mark.parametrize(
    "trigger", [*UNSAFE, "TRIGGER n AFTER INSERT ON t BEGIN INSERT INTO refusal VALUES (1); END"]
)
def test_the_relay_refuses_a_later_trigger(
    connection: sqlite3.Connection, spool: Path, trigger: str, caplog: pytest.LogCaptureFixture
) -> None:
    Outbox(connection).watch("t")
    connection.executescript(f"INSERT INTO t VALUES (1, NULL); CREATE {trigger}")
    with mpqueue.Queue(spool) as queue, Relay(connection, queue) as relay:
        with pytest.raises(mpqueue.MpqueueError, match="changes to t may be lost"):
            relay.run(until_empty=True)
        assert len(queue) == caplog.text.count("changes to t may be lost") == 1
        connection.execute("DROP TRIGGER n")
        relay.run(until_empty=True)


def test_a_harmless_later_trigger_stops_neither_writes_nor_the_relay(
    connection: sqlite3.Connection, spool: Path
) -> None:
    Outbox(connection).watch("t")
    connection.executescript(
        "CREATE TRIGGER n AFTER INSERT ON t BEGIN INSERT INTO audit VALUES (NEW.id); END;"
        "INSERT INTO t VALUES (1, NULL)"
    )
    with mpqueue.Queue(spool) as queue, Relay(connection, queue) as relay:
        relay.run(until_empty=True)
        assert len(queue) == 1


@pytest.mark.parametrize("trigger", SAFE)
def test_other_triggers_are_accepted(
    connection: sqlite3.Connection, spool: Path, trigger: str
) -> None:
    connection.execute(f"CREATE {trigger}")
    Outbox(connection).watch("t")
    with mpqueue.Queue(spool) as queue, Relay(connection, queue) as relay:
        relay.run(until_empty=True)
