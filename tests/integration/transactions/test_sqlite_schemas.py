"""`Outbox.watch()` reports the changes of SQLite tables with unusual definitions."""

import contextlib
import json
import sqlite3
from pathlib import Path

import pytest

from databases import require_sqlite
from mpqueue.outbox import Outbox

INDEX = "; CREATE UNIQUE INDEX i ON t "
PARTIAL = INDEX + "(a + 0) WHERE "
SCHEMAS = [
    "t (a, desc)" + INDEX + "(a * 2, a AND desc)",
    "t (a, asc)" + INDEX + "(a, a IS NOT asc, NOT asc ASC, a LIKE asc DESC)",
    "t (a, like)" + INDEX + "(a, 0 * like ASC)",
    "t (a, b$desc)" + INDEX + "(a, 0 * b$desc)",
    "t (a, b)" + INDEX + "(a + 1. DESC)",
    "t (a, b)" + INDEX + "('a' COLLATE NOCASE DESC)",
    "t (a, b)" + INDEX + "(a) /* unterminated",
    "t (a, b)" + INDEX + "(a + 0); CREATE TRIGGER i AFTER DELETE ON t BEGIN SELECT 1; END",
    "t (a, b$where)" + PARTIAL + "b$where",
    "t (a, b\u20acwhere)" + PARTIAL + "b\u20acwhere",
    "t (a, desc)" + PARTIAL + "a AND desc",
    "t (a, b)" + PARTIAL + "main.t.b AND t.a",
    "t (a 'my-type', b [select])" + PARTIAL + "b",
    't (a "x""y", b "text, c")' + PARTIAL + "b > '0'",
    "t (a, b ANY)" + PARTIAL + "b > '0'",
    "t (a UNIQUE, _rowid_)",
    "t (a UNIQUE, [?'\"%s])",
    "t (mpqueue_body PRIMARY KEY, b) WITHOUT ROWID",
    "t (a, b, PRIMARY KEY (a, a COLLATE NOCASE)) WITHOUT ROWID",
    "t (a PRIMARY KEY, b) WITHOUT ROWID" + PARTIAL + "b",
    "live (a UNIQUE, b)",
    "t (a INT, b ANY) STRICT" + PARTIAL + "b < '0'",
]


@pytest.mark.parametrize("change", ["ADD COLUMN b BLOB", "RENAME TO u"])
def test_incremental_blob_writes_are_refused(tmp_path: Path, change: str) -> None:
    table, column = ("u", "a") if "RENAME" in change else ("t", "b")
    with contextlib.closing(sqlite3.connect(tmp_path / "database")) as connection:
        connection.executescript("PRAGMA journal_mode=WAL; CREATE TABLE t (a BLOB)")
        Outbox(connection).watch("t")
        connection.execute(f"ALTER TABLE t {change}")
        Outbox(connection).watch(table)
        connection.execute(f"INSERT INTO {table} ({column}) VALUES (zeroblob(3))")
        with pytest.raises(sqlite3.OperationalError, match="cannot open indexed column"):
            connection.blobopen(table, column, 1)
        with connection.blobopen(table, column, 1, readonly=True) as blob:
            assert blob.read() == bytes(3)
        indexes = connection.execute(f"SELECT name FROM pragma_index_list('{table}')").fetchall()
        assert indexes == [(f"mpqueue_outbox_{table}_blobs",)]


@pytest.mark.parametrize("schema", SCHEMAS)
def test_replaced_rows_are_reported(tmp_path: Path, schema: str) -> None:
    if "STRICT" in schema:
        require_sqlite(3, 37)
    table = schema.split()[0]
    with contextlib.closing(sqlite3.connect(tmp_path / "database")) as connection:
        connection.executescript(f"PRAGMA journal_mode=WAL; CREATE TABLE {schema}")
        Outbox(connection).watch(table)
        connection.executemany(f"REPLACE INTO {table} VALUES (?, 7)", [(1,), (2,), (1,)])
        column = connection.execute(f"SELECT * FROM {table}").description[0][0]
        connection.execute(f"UPDATE OR REPLACE {table} SET {column} = 2 WHERE {column} = 1")
        rows = connection.execute("SELECT body FROM mpqueue_outbox ORDER BY id")
        changes = [json.loads(body) for (body,) in rows]
    found = ", ".join(f"{each['op']} {each['row'][column]}" for each in changes)
    assert found == "insert 1, insert 2, delete 1, insert 1, delete 2, update 2"


DEFAULTS = [
    "(a, b NOT NULL DEFAULT 'en', UNIQUE (a, b))",
    "(a, b NOT NULL DEFAULT en UNIQUE)",
    '(a, b NOT NULL DEFAULT "a""(\'" UNIQUE)',
    "(a, b NOT NULL DEFAULT [a] UNIQUE)",
    "(a, b NOT NULL DEFAULT true UNIQUE)",
    "(a, b NOT NULL DEFAULT x'00' UNIQUE)",
    "(a, b NOT NULL DEFAULT -1.5 UNIQUE)",
    "(a, b NOT NULL DEFAULT (1 + 2 -- sum\n) UNIQUE)",
    "(a, b NOT NULL DEFAULT (CURRENT_DATE > '2000') UNIQUE)",
    "(a, b TEXT NOT NULL DEFAULT 1)" + INDEX + "(typeof(B))",
    "(a, b INT NOT NULL DEFAULT '1')" + INDEX + "(a) WHERE b = 1",
    "(a, b INT NOT NULL DEFAULT '1')" + PARTIAL + "b = 1",
    "(a, b INT DEFAULT '1' PRIMARY KEY) WITHOUT ROWID",
    "(a UNIQUE, b NOT NULL DEFAULT (random()))",
    "(a, b NOT NULL ON CONFLICT REPLACE DEFAULT 1 UNIQUE ON CONFLICT REPLACE)",
]


@pytest.mark.parametrize("schema", DEFAULTS)
def test_rows_that_a_default_replaces_are_reported(tmp_path: Path, schema: str) -> None:
    clause = "" if "ON CONFLICT" in schema else "OR REPLACE"
    with contextlib.closing(sqlite3.connect(tmp_path / "database")) as connection:
        connection.executescript(f"PRAGMA journal_mode=WAL; CREATE TABLE t {schema}")
        Outbox(connection).watch("t")
        for values in "1, NULL", "1, NULL", "2, x'07'":
            connection.execute(f"INSERT {clause} INTO t VALUES ({values})")
        connection.execute(f"UPDATE {clause} t SET a = 1, b = NULL WHERE a = 2")
        connection.execute("INSERT OR IGNORE INTO t VALUES (1, NULL)")
        rows = connection.execute("SELECT body FROM mpqueue_outbox ORDER BY id")
        found = " ".join(json.loads(body)["op"] for (body,) in rows)
    assert found == "insert delete insert insert delete update"


@pytest.mark.parametrize(
    "columns",
    [
        "b NOT NULL DEFAULT (random() % 1) UNIQUE",
        "b NOT NULL DEFAULT 1, c AS (d + 1) UNIQUE, d AS (b + 1)",
    ],
)
def test_a_computed_default_can_replace_a_row(tmp_path: Path, columns: str) -> None:
    require_sqlite(3, 31)
    with contextlib.closing(sqlite3.connect(tmp_path / "database")) as connection:
        connection.executescript(f"PRAGMA journal_mode=WAL; CREATE TABLE t (a, {columns})")
        Outbox(connection).watch("t")
        connection.execute("REPLACE INTO t (a) VALUES (1)")
        connection.execute("REPLACE INTO t (b) VALUES (NULL)")
        rows = connection.execute("SELECT body FROM mpqueue_outbox ORDER BY id")
        assert [json.loads(body)["op"] for (body,) in rows] == ["insert", "delete", "insert"]


@pytest.mark.parametrize("schema", ["new (a)", "OLD (a)", "t (rowid, _rowid_, OID)"])
def test_names_that_hide_a_changed_row_are_refused(tmp_path: Path, schema: str) -> None:
    with contextlib.closing(sqlite3.connect(tmp_path / "database")) as connection:
        connection.executescript(f"PRAGMA journal_mode=WAL; CREATE TABLE {schema}")
        with pytest.raises(ValueError, match="rename"):
            Outbox(connection).watch(schema.split()[0])


def test_a_table_without_rowid_is_watched_as_in_sqlite_3_26(tmp_path: Path) -> None:
    def authorize(action: int, name: str | None, argument: str | None, *_: object) -> int:
        # Before SQLite 3.30, these pragmas return no rows if they are given the name of a table.
        describes_index = action == sqlite3.SQLITE_PRAGMA and name in ("index_info", "index_xinfo")
        return sqlite3.SQLITE_IGNORE if describes_index and argument == "t" else sqlite3.SQLITE_OK

    with contextlib.closing(sqlite3.connect(tmp_path / "database")) as connection:
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("CREATE TABLE t (a PRIMARY KEY, b) WITHOUT ROWID")
        connection.set_authorizer(authorize)
        Outbox(connection).watch("t")
        connection.executemany("REPLACE INTO t VALUES (1, ?)", [(1,), (2,)])
        rows = connection.execute("SELECT body FROM mpqueue_outbox ORDER BY id")
        assert [json.loads(body)["op"] for (body,) in rows] == ["insert", "delete", "insert"]


def test_watch_requires_sqlite_3_26(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.closing(sqlite3.connect(tmp_path / "database")) as connection:
        connection.executescript("PRAGMA journal_mode=WAL; CREATE TABLE t (a)")
        monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 25, 3))
        with pytest.raises(ValueError, match=r"upgrade to SQLite 3\.26"):
            Outbox(connection).watch("t")
        monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 26, 0))
        Outbox(connection).watch("t")
