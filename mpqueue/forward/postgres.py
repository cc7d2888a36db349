"""PostgreSQL: `postgresql://USER@HOST/DATABASE`, as libpq takes it.

`mpq_message` has the records of all queues, `mpq_source` one row for each queue with its mark. Both
change in one transaction, so readers may delete what they have done, and the mark stays.

The row is taken by its old mark: a transaction of a connection that was given up, and is done after
all, makes the next one find another mark, and then the forwarder asks again.

Both tables have the uuid for a key. It belongs to the first name under which the queue has sent
something; any other name is a source of its own, with a uuid that is made of both.
"""

from __future__ import annotations

import contextlib
import json
import math
import re
import struct
import uuid
from itertools import takewhile
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from mpqueue._sinks.database import Postgres
from mpqueue.forward.sink import RecordRefused, SinkRefused, SinkUnavailable, missing
from mpqueue.forward.url import check
from mpqueue.forward.watchdog import Watch

try:
    import psycopg
    from psycopg import errors, pq, sql
    from psycopg.conninfo import conninfo_to_dict, make_conninfo

    from mpqueue.forward.postgres_copy import Copy
except ImportError as error:
    raise missing("psycopg", "postgres", error) from error

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from mpqueue._sinks.offsets import Mark
    from mpqueue.forward.record import Record, Source
    from mpqueue.forward.sink import Terms

CHANNEL = "mpqueue"
"""Of NOTIFY; the payload is the name of the queue."""

_TABLES = {
    "mpq_source": "queue uuid PRIMARY KEY, name text NOT NULL, host text NOT NULL, "
    "epoch bigint NOT NULL DEFAULT 0, next_seq bigint NOT NULL DEFAULT 0",
    "mpq_message": "queue uuid, epoch bigint, seq bigint, payload bytea NOT NULL, headers json, "
    "enqueued_at timestamptz NOT NULL, PRIMARY KEY (queue, epoch, seq)",
}
_COLUMNS = "mpq_message (queue, epoch, seq, payload, headers, enqueued_at)"
_COPY = f"COPY {_COLUMNS} FROM STDIN (FORMAT BINARY)".encode()
_MOVE = (
    b"UPDATE mpq_source SET epoch = %d, next_seq = %d "
    b"WHERE epoch = %d AND next_seq = %d AND queue = '%b' AND name = %b; NOTIFY %b, %b; "
)
_CLAIM = (
    "INSERT INTO mpq_source AS old (queue, name, host) VALUES (%s, %s, %s) "
    "ON CONFLICT (queue) DO UPDATE SET name = EXCLUDED.name, host = EXCLUDED.host "
    "WHERE old.name = EXCLUDED.name OR old.epoch = 0"
)
_MOVED = "somebody else has moved the mark of this queue"

# The binary format of COPY: fields are a length and bytes; times are microseconds since 2000.
_BEGIN = b"PGCOPY\n\xff\r\n\0" + bytes(8)
_END = b"\xff\xff"
_BEGIN_OF_ROW = struct.Struct(">hi16siqi")  # all that is the same in the rows of one epoch
_SEQ_AND_SIZE = struct.Struct(">qi")
_END_OF_ROW = struct.Struct(">iiq")
_NULL = -1  # the length of a field that is NULL
_EPOCH_S = 946_684_800
_CHUNK = 256
_BODY = attrgetter("body")
_BODY_MAX = (1 << 30) - (1 << 20)

_NOT_OF_A_ROW = re.compile("0[38ABFLPZ]|2[4568BD]|3[4BDF]|4[02]|5[3578]|72|F0|HV|XX")
"""Classes of SQLSTATE that speak of server, session or schema. A trigger may make up any other."""
_NOWHERE = "/dev/null/nowhere"
_REFUSALS = (
    "authentication failed",
    "no password supplied",
    "no pg_hba.conf entry",
    "pg_hba.conf rejects",
    "FATAL: role",
    "FATAL: database",
)
"""Connections that are refused come without an SQLSTATE."""


class PostgresTables:
    """A `Sink`. See the module."""

    def __init__(self, url: str, terms: Terms) -> None:
        """Raises ValueError for a URL that cannot be."""
        given = _parse(url)
        place = {key: given.get(key) for key in ("user", "host", "port", "dbname", "options")}
        self.name = "postgresql " + " ".join(f"{k}={v}" for k, v in place.items() if v is not None)
        self.meanwhile: Callable[[], None] = lambda: None
        self._url = url
        self._terms = terms
        self._session: Any = None
        self._watch: Watch
        self._queue, self._called = uuid.UUID(int=0), ""
        self._warned = False
        self._mark: Mark = (0, 0)  # as mpq_source has it: epoch and next seq

    def open(self, source: Source) -> None:
        """See Sink."""
        self.close()
        self._called = source.name
        with self._errors():
            self._session = psycopg.connect(
                self._url,
                autocommit=True,
                connect_timeout=math.ceil(self._terms.timeout_s),
                application_name=f"mpqueue forward {source.name}",
            )
        self._watch = Watch(self._session.fileno(), self._terms.timeout_s)
        with self._errors(), self._watch.limit():
            self._quoted = sql.Literal(source.name).as_bytes(self._session)
            database = Postgres(self._session)
            _, weakness = database.settings()
            if weakness and not self._terms.allow_weak:
                raise SinkRefused(
                    f"a commit there may be gone after a power cut: {weakness}; or allow it with "
                    "--allow-weak"
                )
            for table, columns in _TABLES.items():
                if self._terms.create:
                    database.create(table, f"CREATE TABLE {table} ({columns})")
            self._queue = self._claim(source)

    def _claim(self, source: Source) -> uuid.UUID:
        """The key of this queue under this name; it has a row then."""
        execute = self._session.execute
        own = uuid.UUID(source.uuid)
        other = uuid.uuid5(own, source.name)
        known = execute("SELECT 1 FROM mpq_source WHERE queue = %s", [other]).rowcount
        for key in (other,) if known else (own, other):
            if execute(_CLAIM, [key, source.name, source.host]).rowcount:
                return key
        raise SinkRefused(f"the row {other} of mpq_source is not called {source.name}")

    def high_water(self) -> Mark | None:
        """See Sink."""
        query = "SELECT epoch, next_seq FROM mpq_source WHERE queue = %s AND name = %s"
        with self._errors(), self._watch.limit():
            row = self._session.execute(query, [self._queue, self._called]).fetchone()
        epoch, next_seq = self._mark = row or (0, 0)
        return (epoch, next_seq - 1) if epoch else None

    def write(self, batch: Sequence[Record]) -> int:
        """See Sink."""
        if max(map(len, map(_BODY, batch))) > _BODY_MAX:
            batch = list(takewhile(lambda record: len(record.body) <= _BODY_MAX, batch))
            if not batch:
                raise RecordRefused(f"a field of PostgreSQL holds {_BODY_MAX} bytes at most")
        there: set[Mark] | None = None
        with self._errors():
            while True:
                epoch, seq = batch[-1].mark
                new = [record for record in batch if record.mark not in there] if there else batch
                try:
                    with self._watch.limit():
                        self._copy((epoch, seq + 1), new)
                    return len(batch)
                except psycopg.Error as error:
                    if not error.sqlstate or _NOT_OF_A_ROW.match(error.sqlstate):
                        raise
                    if isinstance(error, errors.UniqueViolation) and there is None:
                        there = self._there(batch)
                    elif len(batch) > 1:
                        batch = batch[: len(batch) // 2]  # down to the one, or to those before it
                    else:
                        with self._watch.limit():
                            self._copy(self._mark, [])  # fails, too, where the row is not at fault
                        raise RecordRefused(_line(error)) from error

    def close(self) -> None:
        """See Sink."""
        if self._session is not None:
            self._watch.close()
            self._session.close()
            self._session = None

    def _copy(self, mark: Mark, batch: Sequence[Record]) -> None:
        key, name = self._queue.hex.encode(), self._quoted
        move = _MOVE % (*mark, *self._mark, key, name, CHANNEL.encode(), name)
        copy = Copy(self._session.pgconn, move + _COPY)
        first = _BEGIN + self._rows(batch[:_CHUNK])
        if copy.begun() != 1:
            copy.end(_MOVED.encode())
        else:
            copy.write(first)
            for at in range(_CHUNK, len(batch), _CHUNK):  # the server works while the next is made
                copy.write(self._rows(batch[at : at + _CHUNK]))
            copy.write(_END)
            copy.end()
            self.meanwhile()
        absent = len(batch) - copy.committed()
        self._mark = mark
        if absent and not self._warned:
            self._warned = True
            self._terms.say(
                f"{self.name}: a trigger keeps rows out of mpq_message, {absent} so far. They "
                "count as sent: one that does not store them elsewhere has to RAISE"
            )

    def _rows(self, batch: Sequence[Record]) -> bytes:
        middle, end = _SEQ_AND_SIZE.pack, _END_OF_ROW.pack
        parts: list[bytes] = []
        add = parts.extend
        newest, begin = -1, b""
        for (epoch, seq), body, headers, enqueued_at in batch:
            if epoch != newest:
                newest, begin = epoch, _BEGIN_OF_ROW.pack(6, 16, self._queue.bytes, 8, epoch, 8)
            when = int((enqueued_at - _EPOCH_S) * 1e6)
            if headers:
                text = json.dumps(dict(headers)).encode()
                last = struct.pack(">i", len(text)) + text + struct.pack(">iq", 8, when)
            else:
                last = end(_NULL, 8, when)
            add((begin, middle(seq, len(body)), body, last))
        return b"".join(parts)

    def _there(self, batch: Sequence[Record]) -> set[Mark]:
        """Those that the table has above its mark, as after mpq_source was changed by hand."""
        with self._watch.limit():
            rows = self._session.execute(
                "SELECT epoch, seq, payload, extract(epoch FROM enqueued_at)::float8 "
                "FROM mpq_message WHERE queue = %s AND (epoch, seq) BETWEEN (%s, %s) AND (%s, %s)",
                [self._queue, *batch[0].mark, *batch[-1].mark],
            )
        found = {(epoch, seq): (payload, when) for epoch, seq, payload, when in rows}
        for mark, body, _, enqueued_at in batch:
            payload, when = found.get(mark, (body, enqueued_at))
            if payload != body or abs(when - enqueued_at) > 1e-3:
                raise SinkRefused(
                    f"mpq_message has another item as {mark[0]}:{mark[1]} of {self._queue}: take "
                    "the rows of that queue out of it"
                )
        return set(found)

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        """What errors of PostgreSQL are to the forwarder."""
        try:
            yield
        except errors.UndefinedTable as error:
            raise SinkRefused(f"{_line(error)}; --create makes the tables") from error
        except (errors.ProgrammingError, errors.IntegrityError) as error:
            raise SinkRefused(_line(error)) from error
        except psycopg.Error as error:
            text = _line(error)
            if any(words in text for words in _REFUSALS):
                raise SinkRefused(text) from error
            raise SinkUnavailable(text) from error


def _parse(url: str) -> dict[str, Any]:
    """Its parameters. Raises ValueError, which quotes no password."""
    check(url)
    try:
        given = conninfo_to_dict(url)
    except psycopg.ProgrammingError as error:
        secret = "@" in url or "password" in url
        raise ValueError(re.sub('".*"', "...", _line(error)) if secret else _line(error)) from None
    if "@" in str(given.get("host"))[1:] and "/" not in str(given["host"]):
        raise ValueError("in the password of a URL, write @ as %40")
    for key, value in given.items():
        numeric = key.startswith(("port", "keepalives", "tcp_user_timeout"))
        if numeric and not re.fullmatch("[0-9,]*", str(value)):
            raise ValueError(f"its {key} is no number")
    # libpq judges values only when it connects, and before it looks for the server.
    nowhere = make_conninfo(url, host=_NOWHERE, hostaddr="", port=1)
    trial = pq.PGconn.connect_start(nowhere.encode())
    complaint = trial.error_message.decode(errors="replace").strip()
    trial.finish()
    if complaint and _NOWHERE not in complaint:
        raise ValueError(complaint)
    return given


def _line(error: Exception) -> str:
    return " ".join(str(error).split())


make = PostgresTables
