"""Replaying the items of `Outbox.watch()` reproduces a SQLite table, whatever wrote to it."""

import contextlib
import json
import re
import sqlite3
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from databases import require_sqlite
from instruments import size
from mpqueue.outbox import Outbox

INDEX = "; CREATE UNIQUE INDEX i ON t "
SCHEMAS = [
    "(a, b, c)",
    "(a UNIQUE, b TEXT UNIQUE, c REAL)",
    "(a TEXT PRIMARY KEY, b, c, UNIQUE (b COLLATE NOCASE, c))",
    "(a INTEGER PRIMARY KEY, b COLLATE NOCASE UNIQUE, c TEXT UNIQUE)",
    "(a INTEGER PRIMARY KEY, b, c)" + INDEX + "(a % 3)",
    "(a INTEGER PRIMARY KEY, b, c TEXT)" + INDEX + "(lower(b) DESC) WHERE t.c > 1 AND rowid > 1",
    "(a, b, c UNIQUE, PRIMARY KEY (a, b COLLATE NOCASE)) WITHOUT ROWID",
    "(a UNIQUE ON CONFLICT REPLACE, b NOT NULL DEFAULT (abs(-1)) UNIQUE, c)",
    "(a INTEGER PRIMARY KEY, b, c REFERENCES t ON UPDATE CASCADE ON DELETE SET NULL, UNIQUE(b, c))",
    "(a UNIQUE, b UNIQUE, c REFERENCES t (a) ON UPDATE SET NULL ON DELETE CASCADE)",
]
WRITES = [
    "REPLACE INTO t VALUES ({}, {}, {})",
    "REPLACE INTO t VALUES (NULL, {}, {}), ({}, {}, {})",
    "REPLACE INTO t (rowid, b, c) VALUES ({}, {}, {})",
    "INSERT INTO t VALUES ({}, {}, {})",
    "INSERT OR IGNORE INTO t VALUES ({}, {}, {})",
    "INSERT OR FAIL INTO t VALUES ({}, {}, {}), ({}, {}, 1)",
    "INSERT INTO t VALUES ({}, {}, {}) ON CONFLICT DO UPDATE SET c = {}",
    "UPDATE OR REPLACE t SET a = {}, b = {} WHERE c IS NOT {}",
    "UPDATE OR REPLACE t SET b = {} WHERE a IS {}",
    "UPDATE OR REPLACE t SET rowid = {} WHERE b IS {}",
    "UPDATE OR IGNORE t SET c = {}, b = {}",
    "UPDATE t SET c = c WHERE a IS {}",
    "DELETE FROM t WHERE a IS {} OR b IS {}",
]
VALUES = ["1", "2", "3", "1.0", "'x'", "'X'", "NULL"]


def _writes(values: list[str]) -> st.SearchStrategy[str]:
    arguments = st.lists(st.sampled_from(values), min_size=5, max_size=5)
    return st.builds(lambda sql, row: sql.format(*row), st.sampled_from(WRITES), arguments)


@st.composite
def _triggers(draw: st.DrawFn) -> str:
    event = draw(st.sampled_from(["INSERT", "UPDATE", "DELETE"]))
    # The result is undefined in SQLite if a BEFORE trigger changes the row that is being written.
    time = draw(st.sampled_from(["AFTER", "BEFORE"])) if event == "INSERT" else "AFTER"
    row = "OLD" if event == "DELETE" else "NEW"
    write = draw(_writes([*VALUES, *(f"{row}.{column}" for column in "aabc")]))
    # FAIL would keep the outer write, but skip the remaining triggers, including the outbox's.
    write = write.replace("OR FAIL", "")
    return (
        f"CREATE {draw(st.sampled_from(['', 'TEMP']))} TRIGGER {{}} {time} {event} ON t "
        f"WHEN (SELECT n FROM fuel) BEGIN UPDATE fuel SET n = n - 1; {write}; END"
    )


class Watched:
    """A watched table `t`, and a replica with the same constraints."""

    def __init__(self, schema: str, *setup: str, recursive: bool = False) -> None:
        self.recursive = recursive
        self.source = self._connect(f"CREATE TABLE t {schema}")
        self.source.executescript("CREATE TABLE fuel (n); INSERT INTO fuel VALUES (0)")
        # The replica has other rowids, and must not repeat the foreign key actions.
        self.replica = sqlite3.connect(":memory:")
        self.replica.executescript(f"CREATE TABLE t {schema}")
        for sql in setup:
            self.source.execute(sql)
        for row in self.source.execute("SELECT * FROM t"):
            self.replica.execute("INSERT INTO t VALUES (?, ?, ?)", row)
        self.run("watch")

    def _connect(self, script: str) -> sqlite3.Connection:
        connection = sqlite3.connect(":memory:", isolation_level=None)
        connection.executescript(
            f"{script}; PRAGMA foreign_keys = ON; PRAGMA recursive_triggers = {self.recursive}"
        )
        return connection

    def run(self, step: str) -> list[str]:
        """Run a statement, check the replica, and return the operations that were reported."""
        if step == "watch":
            Outbox(self.source, allow_weak=True).watch("t")
        elif step == "restore":
            with contextlib.closing(self.source) as dumped:
                # Some Python versions dump this table before the statement that creates it.
                lines = (line for line in dumped.iterdump() if "sqlite_sequence" not in line)
                self.source = self._connect("\n".join(lines))
        else:
            self.source.execute("UPDATE fuel SET n = 3")  # This limits the nested writes.
            try:
                self.source.execute(step)
            except sqlite3.Error as error:
                if not re.search("constraint failed|datatype mismatch", str(error)):
                    raise
        rows = self.source.execute("SELECT body FROM mpqueue_outbox ORDER BY id").fetchall()
        self.source.execute("DELETE FROM mpqueue_outbox")
        operations = [self._replay(json.loads(body)) for (body,) in rows]
        source, replica = (
            sorted(map(repr, each.execute("SELECT * FROM t")))
            for each in (self.source, self.replica)
        )
        assert replica == source
        return operations

    def _replay(self, change: dict[str, Any]) -> str:
        if change["op"] != "insert":
            rows = self.replica.execute("SELECT * FROM t").fetchall()
            old = repr(tuple(change.get("old", change["row"]).values()))
            del rows[list(map(repr, rows)).index(old)]
            self.replica.execute("DELETE FROM t")
            self.replica.executemany("INSERT INTO t VALUES (?, ?, ?)", rows)
        if change["op"] != "delete":
            self.replica.execute("INSERT OR ABORT INTO t VALUES (:a, :b, :c)", change["row"])
        return change["op"]

    def close(self) -> None:
        self.source.close()
        self.replica.close()


@contextlib.contextmanager
def watched(schema: str, *setup: str, recursive: bool = False) -> Iterator[Watched]:
    with contextlib.closing(Watched(schema, *setup, recursive=recursive)) as table:
        yield table


@pytest.mark.extended
@settings(max_examples=size(100, full=500), deadline=None, phases=[Phase.generate])
@given(
    schema=st.sampled_from(SCHEMAS),
    recursive=st.booleans(),
    triggers=st.lists(_triggers(), max_size=4),
    older=st.integers(0, 2),
    steps=st.lists(
        st.one_of(*(_writes(VALUES) for _ in range(6)))
        | st.sampled_from(["restore", "VACUUM", "watch"]),
        min_size=10,
        max_size=30,
    ),
)
def test_random_writes(
    schema: str, recursive: bool, triggers: list[str], older: int, steps: list[str]
) -> None:
    require_sqlite(3, 35)  # DO UPDATE without a list of columns
    triggers = [sql.format(f"nested{number}") for number, sql in enumerate(triggers)]
    if "WITHOUT ROWID" in schema:
        triggers, steps = ([sql.replace("rowid", "a") for sql in x] for x in (triggers, steps))
    with watched(schema, *triggers[:older], recursive=recursive) as table:
        for step in *triggers[older:], *steps:
            if triggers:  # The outer FAIL would also apply to the statements of the triggers.
                step = step.replace("OR FAIL", "")
            table.run(step)


def test_a_nested_write_does_not_hide_a_replaced_row() -> None:
    nested = "CREATE TRIGGER n BEFORE INSERT ON t BEGIN UPDATE t SET c = c + 1 WHERE a = 0; END"
    rows = "INSERT INTO t VALUES (0, 0, 0), (1, 1, 1)"
    with watched("(a UNIQUE, b, c)", rows, nested) as table:
        assert table.run("REPLACE INTO t VALUES (1, 2, 2)") == ["update", "delete", "insert"]


@pytest.mark.parametrize("step", ["restore", "VACUUM"])
@pytest.mark.parametrize("schema", ["(a UNIQUE, b, c)", "(a, b, c)"])
def test_renumbered_rows_are_not_reported(schema: str, step: str) -> None:
    with watched(schema, "INSERT INTO t (rowid, a) VALUES (5, 1), (9, 2)") as table:
        table.run("INSERT OR IGNORE INTO t (rowid, a) VALUES (9, 2)")
        assert table.run(step) == []
        assert table.run("INSERT INTO t (a) VALUES (3)") == ["insert"]
        assert table.run("UPDATE t SET b = 1") == ["update"] * 3


def test_an_index_can_use_an_automatic_rowid() -> None:
    with watched("(a INTEGER PRIMARY KEY, b, c)" + INDEX + "(a % 2)") as table:
        table.run("INSERT INTO t (b) VALUES (1), (2)")
        for _ in range(2):
            assert table.run("REPLACE INTO t (b) VALUES (3)") == ["delete", "insert"]


@pytest.mark.parametrize("kind", ["", "TEMP"])
@pytest.mark.parametrize(
    ("write", "nested", "merged"),
    [
        ("insert INTO t VALUES (3, 'X', 0)", "update t SET b = 'y' WHERE a = NEW.a", "insert"),
        ("insert INTO t VALUES (3, 'X', 0)", "update t SET b = b WHERE a = NEW.a", "insert"),
        ("update t SET b = 'y' WHERE a = 1", "delete FROM t WHERE a = NEW.a", "delete"),
        ("delete FROM t WHERE a = 1", "insert INTO t VALUES (OLD.a, 0, 0)", "delete insert"),
    ],
)
def test_a_trigger_can_change_its_row(kind: str, write: str, nested: str, merged: str) -> None:
    with watched("(a UNIQUE, b, c)", "INSERT INTO t (a) VALUES (1), (2)") as table:
        table.run(f"CREATE {kind} TRIGGER n AFTER {write[:6]} ON t BEGIN {nested}; END")
        assert table.run(write) == merged.split()


def test_the_changes_of_an_older_trigger_are_not_merged() -> None:
    with watched("(a UNIQUE, b, c)") as table:
        table.run("CREATE TRIGGER n AFTER INSERT ON t BEGIN UPDATE t SET b = 1; END")
        for step in "watch", "VACUUM", "restore":
            table.run(step)
        assert table.run("INSERT INTO t (a) VALUES (1)") == ["insert", "update"]


@pytest.mark.parametrize("key", ["INTEGER PRIMARY KEY", "UNIQUE"])
def test_a_foreign_key_action_can_change_its_own_row(key: str) -> None:
    schema = f"(a {key}, b REFERENCES t (a) ON UPDATE CASCADE, c)"
    with watched(schema, "INSERT INTO t VALUES (1, 1, 1)") as table:
        table.run("UPDATE t SET a = 2")
        assert table.replica.execute("SELECT * FROM t").fetchall() == [(2, 2, 1)]


@pytest.mark.parametrize("write", ["UPDATE OR REPLACE t SET a = 1 WHERE a = 2", "DELETE FROM t"])
def test_a_cascade_can_delete_the_row_that_replaces_its_parent(write: str) -> None:
    schema = "(a INTEGER PRIMARY KEY, b REFERENCES t ON DELETE CASCADE, c)"
    with watched(schema, "INSERT INTO t (a, b) VALUES (1, NULL), (2, 1), (3, 1)") as table:
        table.source.execute(write)
        rows = table.source.execute("SELECT body FROM mpqueue_outbox ORDER BY id")
        assert [json.loads(body)["row"]["a"] for (body,) in rows] == [2, 3, 1]


@pytest.mark.parametrize("action", ["IGNORE", "\n fail, 'constraint failed'"])
def test_a_newer_trigger_cannot_skip_the_outbox(action: str) -> None:
    with watched("(a, b, c)") as table:
        Outbox(table.source, table="second", allow_weak=True).watch("t")
        body = f"INSERT ON t WHEN NEW.a = 2 BEGIN SELECT RAISE ({action}); END"
        table.run(f"CREATE TRIGGER harmless BEFORE {body.replace('2', '0')}")
        assert table.run("INSERT INTO t (a) VALUES (1)") == ["insert"]
        table.run(f"CREATE TRIGGER n AFTER {body}")
        with pytest.raises(sqlite3.IntegrityError, match=r'watch\("t"\) again'):
            table.source.execute("INSERT INTO t (a) VALUES (2)")
        Outbox(table.source, table="second", allow_weak=True).watch("t")
        table.run("watch")
        assert table.run("INSERT INTO t (a) VALUES (2)") == ["insert"]


def test_a_migration_can_rebuild_the_table(caplog: pytest.LogCaptureFixture) -> None:
    with watched("(a UNIQUE, b, c)", "INSERT INTO t (rowid, a) VALUES (5, 1)") as table:
        table.source.executescript(
            "CREATE TABLE u (a UNIQUE, b, c); INSERT INTO u SELECT * FROM t; DROP TABLE t; "
            "ALTER TABLE u RENAME TO t"
        )
        assert table.run("watch") == []
        assert "Check whether any program wrote to the table" in caplog.text
        assert table.run("REPLACE INTO t VALUES (1, 2, 3)") == ["delete", "insert"]


ROWS = st.dictionaries(st.sampled_from("12345"), st.sampled_from([1, "x", "X", None]))


@settings(max_examples=size(40, full=1000), deadline=None, database=None)
@given(ROWS, ROWS, st.sampled_from(["INTEGER PRIMARY KEY", "TEXT PRIMARY KEY"]))
def test_watch_reports_what_changed_while_a_rebuilt_table_had_no_triggers(
    before: dict[str, Any], after: dict[str, Any], key: str
) -> None:
    with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as db:
        outbox = Outbox(db, allow_weak=True)
        for rows, column in (before, "dropped"), (after, "added"):
            db.execute("DROP TABLE IF EXISTS t")
            db.execute(f"CREATE TABLE t (a {key}, b COLLATE NOCASE, {column} DEFAULT 0)")
            db.executemany("INSERT INTO t (a, b) VALUES (?, ?)", rows.items())
            outbox.watch("t")
        changes = [json.loads(body) for (body,) in db.execute("SELECT body FROM mpqueue_outbox")]
    replica = before.copy()
    for change in changes:
        row, old = change["row"], change.get("old", change["row"])
        if change["op"] != "insert":
            assert (replica.pop(str(old["a"])), old["dropped"]) == (old["b"], 0)
        if change["op"] != "delete":
            replica[str(row["a"])] = row["b"]
            assert row["added"] == 0
    assert replica == after
    assert len(changes) == len(dict(before.items() ^ after.items()))


@pytest.mark.parametrize("key", ["INTEGER", "TEXT", "INTEGER COLLATE NOCASE"])
def test_watching_a_rebuilt_table_does_not_take_quadratic_time(key: str) -> None:
    def cost(rows: int) -> int:
        values = ", ".join(f"({n}, 0, 0)" for n in range(rows))
        steps: list[None] = []
        with watched("(a INTEGER PRIMARY KEY, b, c)", f"INSERT INTO t VALUES {values}") as table:
            table.source.executescript(
                f"CREATE TABLE u (a {key} PRIMARY KEY, b, c); INSERT INTO u SELECT * FROM t; "
                "DROP TABLE t; ALTER TABLE u RENAME TO t"
            )
            table.source.set_progress_handler(lambda: steps.append(None), 100)
            Outbox(table.source, allow_weak=True).watch("t")
        return len(steps)

    assert cost(1000) < 12 * cost(100)


@settings(max_examples=size(20, full=1000), deadline=None, database=None)
@given(st.lists(st.tuples(st.integers(1 - 10**15, 10**15 - 1), st.integers(-14, 0)), min_size=20))
def test_a_decimal_of_up_to_15_digits_is_captured_exactly(parts: list[tuple[int, int]]) -> None:
    numbers = [Decimal("19.99"), *(Decimal(digits).scaleb(exponent) for digits, exponent in parts)]
    with watched("(a DECIMAL, b, c)") as table:
        table.source.executemany("INSERT INTO t (a) VALUES (?)", [[float(x)] for x in numbers])
        bodies = table.source.execute("SELECT body FROM mpqueue_outbox ORDER BY id")
        assert [json.loads(body, parse_float=Decimal)["row"]["a"] for (body,) in bodies] == numbers


@pytest.mark.parametrize("schema", SCHEMAS[:4] + SCHEMAS[5:8])
def test_neither_a_write_nor_a_second_watch_scans_the_table(schema: str) -> None:
    def cost(rows: int) -> int:
        values = ", ".join(f"({n}, {n}, {n})" for n in range(1, rows))
        steps: list[None] = []
        with watched(schema, f"INSERT INTO t VALUES {values}") as table:
            table.source.set_progress_handler(lambda: steps.append(None), 10)
            Outbox(table.source, allow_weak=True).watch("t")
            key = "a" if "WITHOUT" in schema else "rowid"
            table.source.executescript(
                f"REPLACE INTO t VALUES (2, 3, 4); UPDATE t SET b = 0 WHERE {key} = 5; "
                f"DELETE FROM t WHERE {key} = 5"
            )
        return len(steps)

    assert cost(1000) < cost(10) + 50


@pytest.mark.parametrize(
    "schema",
    [
        "(a INTEGER PRIMARY KEY, b UNIQUE, c)",
        "(a INTEGER PRIMARY KEY, b, c, UNIQUE (c, b))",
        "(a PRIMARY KEY, b, c) WITHOUT ROWID" + INDEX + "(a) WHERE b > 0",
    ],
)
def test_a_write_does_not_scan_null_keys_after_analyze(schema: str) -> None:
    def cost(rows: int) -> int:
        values = ", ".join(f"({n}, NULL, 0)" for n in range(1, rows))
        steps: list[None] = []
        with watched(schema, f"INSERT INTO t VALUES {values}") as table:
            table.source.execute("ANALYZE")
            table.source.set_progress_handler(lambda: steps.append(None), 10)
            table.source.executescript(
                "REPLACE INTO t VALUES (2, 3, 4); UPDATE t SET b = 1 WHERE a = 5"
            )
        return len(steps)

    assert cost(1000) < cost(100) + 50


def test_a_newer_before_trigger_can_mention_after() -> None:
    with watched("(a, b, retry_after)") as table:
        table.source.execute(
            "CREATE TRIGGER not_after_hours BEFORE INSERT ON t WHEN NEW.retry_after < 0 "
            "BEGIN SELECT RAISE(FAIL, 'too early'); END"
        )
        table.source.execute("INSERT INTO t VALUES (1, 2, 3)")
        assert table.source.execute("SELECT count(*) FROM mpqueue_outbox").fetchone() == (1,)
