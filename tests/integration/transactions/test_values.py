"""Values survive the outbox exactly, whatever the database encoding and session settings."""

import contextlib
import json
import math
import random
import sqlite3
import struct
from decimal import Decimal
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

import mpqueue
from conftest import OpenQueue
from databases import Backend, Server, require_sqlite
from forked_cli import run_cli
from mpqueue.cli import main
from mpqueue.cli.support import exit_codes
from mpqueue.inbox import Inbox
from mpqueue.outbox import Outbox, Relay, WeakDurability


def _relayed_row(connection: Any, q: mpqueue.Queue, **options: Any) -> dict[str, Any]:
    connection.commit()
    with Relay(connection, q) as relay, q.consumer() as consumer:
        assert relay.step() == 1
        return json.loads(consumer.take().body.decode(), **options)["row"]


@pytest.mark.parametrize("encoding", ["UTF-8", "UTF-16"])
def test_sqlite_values(tmp_path: Path, open_queue: OpenQueue, encoding: str, seed: int) -> None:
    require_sqlite(3, 31)  # Generated columns
    floats = struct.unpack("1000d", random.Random(seed).randbytes(8000))
    values = [2**63 - 1, -(2**63), None, "", 'a\0"\\\n\u20ac', "Inf", 1.0, 5e-324, 0.1 + 0.2]
    values += [math.inf, -math.inf, *filter(math.isfinite, floats)]
    row = {f"c{number}": value for number, value in enumerate(values)}
    with contextlib.closing(sqlite3.connect(tmp_path / "database")) as connection:
        connection.executescript(f"PRAGMA encoding='{encoding}'; PRAGMA journal_mode=WAL")
        connection.execute(f"CREATE TABLE t ({', '.join(row)}, document, derived AS (c0 - 1))")
        Outbox(connection).watch("t")
        connection.execute(f"INSERT INTO t VALUES ({'?, ' * len(row)} json('[1]'))", values)
        found = _relayed_row(connection, open_queue())
    row.update(document="[1]", derived=2**63 - 2)
    assert list(map(repr, found.items())) == list(map(repr, row.items()))


def test_postgres_values(postgres: Backend, open_queue: OpenQueue) -> None:
    connection = postgres.connect(autocommit=True)
    connection.execute("CREATE TABLE t (a float8, b float8, c numeric, d bigint, e bytea)")
    Outbox(connection).watch("t")
    connection.execute("SET extra_float_digits = 0; SET bytea_output = escape")
    exact = Decimal("12345678901234567890.12345678901234567890")
    values = [0.1 + 0.2, -math.inf, exact, 2**63 - 1, b"\0\xff"]
    connection.execute("INSERT INTO t VALUES (%s, %s, %s, %s, %s)", values)
    found = list(_relayed_row(connection, open_queue(), parse_float=Decimal).values())
    assert found == [Decimal("0.30000000000000004"), "-Infinity", exact, 2**63 - 1, "\\x00ff"]


def test_sql_ascii_database(server: Server, postgres: Backend, open_queue: OpenQueue) -> None:
    from psycopg.conninfo import conninfo_to_dict

    admin = postgres.connect(autocommit=True)
    admin.execute("CREATE DATABASE legacy ENCODING 'SQL_ASCII' TEMPLATE template0")
    connection = postgres.connect(dbname="legacy", options="", autocommit=True)
    url = "postgresql://?" + urlencode(conninfo_to_dict(server.conninfo, dbname="legacy"))
    q = open_queue()
    forward = ["forward", q.path, url, "--once", "--create", "--acked", "skip"]
    connection.execute("CREATE TABLE t (name text)")
    for _ in range(2):
        Outbox(connection).watch("t")
        connection.execute("INSERT INTO t VALUES (%s)", ["caf\xe9"])
        assert _relayed_row(connection, q) == {"name": "caf\xe9"}
        q.put_many([b"inbox", b"\xff"])
        with q.consumer() as c, Inbox(connection, c) as inbox, inbox.once(c.reserve()) as fresh:
            assert fresh
        assert main(forward) == exit_codes.OK
    assert connection.execute("SELECT payload FROM mpq_message").fetchall() == [(b"\xff",)] * 2

    connection.execute("INSERT INTO t VALUES ('caf' || chr(233))")  # This is not valid UTF-8.
    with Relay(connection, q) as relay, q.consumer() as c:
        assert relay.step() == 1
        assert json.loads(c.take().body.decode("latin-1"))["row"] == {"name": "caf\xe9"}

    admin.execute("ALTER DATABASE legacy SET synchronous_commit = off")
    connection.execute("SET synchronous_commit = off")
    assert main(forward) == exit_codes.REFUSED
    with pytest.raises(WeakDurability, match="synchronous_commit"):
        Outbox(connection)
    with q.consumer() as c, pytest.raises(WeakDurability, match="synchronous_commit"):
        Inbox(connection, c)


def test_a_row_is_refused_although_the_encoding_lacks_a_character_of_the_reason(
    postgres: Backend, tmp_path: Path
) -> None:
    box = Outbox(connection := postgres.connect(client_encoding="LATIN1"))
    box.add(b"x" * 11)
    box.add(b"2")
    connection.commit()
    with mpqueue.Queue(tmp_path / "\u20ac", max_item=10) as q, Relay(connection, q) as relay:
        assert (relay.step(), relay.refused, len(q)) == (2, 1, 1)


def test_postgres_ignores_the_writers_styles(postgres: Backend, open_queue: OpenQueue) -> None:
    connection = postgres.connect(autocommit=True)
    connection.execute("CREATE TABLE t (i interval, r daterange)")
    Outbox(connection).watch("t")
    connection.execute("SET DateStyle = 'SQL, DMY'; SET IntervalStyle = sql_standard")
    connection.execute("INSERT INTO t VALUES ('-1 day -2 hours', '[2020-02-01,2020-03-01)')")
    found = _relayed_row(connection, open_queue())
    assert found == {"i": "-1 days -02:00:00", "r": "[2020-02-01,2020-03-01)"}


def test_a_row_with_deeply_nested_headers_does_not_stop_the_relay(
    sqlite: Backend, open_queue: OpenQueue
) -> None:
    q, box = open_queue(), Outbox(connection := sqlite.connect())
    sql = "INSERT INTO mpqueue_outbox (body, headers) VALUES ('invalid', ?)"
    connection.execute(sql, ["[" * 1_000_000])
    box.add(b"valid")
    connection.commit()
    with Relay(connection, q) as relay:
        assert (relay.step(), relay.refused, len(q)) == (2, 1, 1)


@pytest.mark.parametrize(
    "terms",
    ["lower(desc)", "asc || desc", "desc DESC", "lower(desc)ASC ", "desc COLLATE NOCASE DESC"],
)
def test_an_indexed_column_can_be_named_desc(tmp_path: Path, terms: str) -> None:
    with contextlib.closing(sqlite3.connect(tmp_path / "database")) as connection:
        connection.executescript("PRAGMA journal_mode=WAL; CREATE TABLE t (asc, desc)")
        connection.execute(f"CREATE UNIQUE INDEX i ON t ({terms})")
        Outbox(connection).watch("t")
        connection.executemany("REPLACE INTO t VALUES (?, ?)", [("a", "b")] * 2)
        rows = connection.execute("SELECT body FROM mpqueue_outbox ORDER BY id")
        assert [json.loads(body)["op"] for (body,) in rows] == ["insert", "delete", "insert"]


@pytest.mark.parametrize("command", ["export --jsonl", "export --frame full", "get --jsonl"])
@pytest.mark.extended
def test_an_imported_dead_letter_repeats_no_effect(
    tmp_path: Path, open_queue: OpenQueue, command: str
) -> None:
    name, *options = command.split()
    q = open_queue()
    q.put(b"payment")
    with contextlib.closing(sqlite3.connect(tmp_path / "db")) as connection, q.consumer() as c:
        connection.execute("PRAGMA journal_mode=WAL")
        inbox = Inbox(connection, c)
        with c.reserve() as item:
            with inbox.once(item) as fresh:
                assert fresh
            item.dead_letter("a later step failed")
        exported = run_cli(name, q.dead.path, *options).stdout
        run_cli("import", q.path, *options, stdin=exported).check_returncode()
        with inbox.once(c.reserve(timeout=0)) as fresh:
            assert not fresh


def test_virtual_columns_are_not_reported_as_null(postgres: Backend) -> None:
    connection = postgres.connect(autocommit=True)
    if connection.info.server_version < 180000:
        pytest.skip("virtual generated columns require PostgreSQL 18")
    connection.execute("CREATE TABLE t (n int, j json, s int GENERATED ALWAYS AS (n + 1) STORED)")
    Outbox(connection).watch("t")
    connection.execute("ALTER TABLE t ADD v int GENERATED ALWAYS AS (1 / n) VIRTUAL")
    document = {"v": None, "text": "\0\1\ud800\\u0001\u20ac"}
    connection.execute("INSERT INTO t VALUES (1, %s)", [json.dumps(document)])
    connection.execute("UPDATE t SET n = 0, j = NULL; DELETE FROM t; TRUNCATE t")
    old, new = {"n": 1, "j": document, "s": 2}, {"n": 0, "j": None, "s": 1}
    rows = connection.execute("SELECT body FROM mpqueue_outbox ORDER BY id")
    assert [json.loads(body) for (body,) in rows] == [
        {"op": "insert", "table": "t", "row": old},
        {"op": "update", "table": "t", "row": new, "old": old},
        {"op": "delete", "table": "t", "row": new},
        {"op": "truncate", "table": "t", "row": None},
    ]


@pytest.mark.parametrize("name", ["mpqueue_outbox", "MPQUEUE_Outbox", "main.mpqueue_outbox"])
def test_an_outbox_cannot_watch_itself(sqlite: Backend, name: str) -> None:
    with pytest.raises(ValueError, match="letters" if "." in name else "which is the outbox"):
        Outbox(sqlite.connect()).watch(name)


def test_a_postgres_outbox_cannot_watch_itself(postgres: Backend) -> None:
    connection = postgres.connect(autocommit=True)
    outbox = Outbox(connection)
    [(schema,)] = connection.execute("SELECT current_schema()")
    connection.execute("CREATE TABLE parent (); ALTER TABLE mpqueue_outbox INHERIT parent")
    for name in ("mpqueue_outbox", f"{schema}.mpqueue_outbox", "parent"):
        with pytest.raises(ValueError, match="which is the outbox"):
            outbox.watch(name)
    with pytest.raises(ValueError, match="which is the outbox"):
        Outbox(connection, table=f"{schema}.mpqueue_outbox").watch("mpqueue_outbox")
