"""PostgreSQL: `postgresql://USER@HOST/DATABASE`, as libpq takes it.

`mpq_message` has the records of all queues, `mpq_source` one row for each queue with its mark. Both
change in one transaction, so readers may delete what they have done, and the mark stays.

The row is taken by its old mark: a transaction of a connection that was given up, and is done after
all, makes the next one find another mark, and then the forwarder asks again.
"""

from __future__ import annotations

import contextlib
import json
import math
import struct
import uuid
from itertools import takewhile
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from mpqueue._database import Postgres, WeakDurability, require_durable
from mpqueue.forward.sink import RecordRefused, SinkRefused, SinkUnavailable, missing
from mpqueue.forward.url import check
from mpqueue.forward.watch import Watch

try:
    import psycopg
    from psycopg import errors, sql
    from psycopg.conninfo import conninfo_to_dict

    from mpqueue.forward.postgres_copy import Copy
except ImportError as error:
    raise missing("psycopg", "postgres", error) from error

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from mpqueue._marks import Mark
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
    b"WHERE epoch = %d AND next_seq = %d AND queue = '%b'; %b; "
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

_OF_A_ROW = (errors.DataError, errors.IntegrityError, errors.RaiseException)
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
        check(url)
        try:
            given = conninfo_to_dict(url)
        except psycopg.ProgrammingError as error:
            raise ValueError(_line(error).replace(url, "...")) from None
        if not all(port.isdecimal() for port in str(given.get("port") or 0).split(",")):
            raise ValueError(f"port {given['port']!r} is no number")
        if "@" in str(given.get("host"))[1:] and "/" not in str(given["host"]):
            raise ValueError("in the password of a URL, write @ as %40")
        place = {key: given.get(key) for key in ("user", "host", "port", "dbname", "options")}
        self.name = "postgresql " + " ".join(f"{k}={v}" for k, v in place.items() if v is not None)
        self.meanwhile: Callable[[], None] = lambda: None
        self._url = url
        self._terms = terms
        self._session: Any = None
        self._watch: Watch
        self._queue, self._notify = uuid.UUID(int=0), b""
        self._mark: Mark = (0, 0)  # as mpq_source has it: epoch and next seq

    def open(self, source: Source) -> None:
        """See Sink."""
        self.close()
        self._queue = uuid.UUID(source.uuid)
        with self._errors():
            self._session = psycopg.connect(
                self._url,
                autocommit=True,
                connect_timeout=math.ceil(self._terms.timeout_s),
                application_name=f"mpqueue forward {source.name}",
            )
        self._watch = Watch(self._session.fileno(), self._terms.timeout_s)
        with self._errors(), self._watch.limit():
            notify = sql.SQL("NOTIFY {}, {}").format(sql.Identifier(CHANNEL), source.name)
            self._notify = notify.as_bytes(self._session)
            database = Postgres(self._session)
            require_durable(database, self._terms.allow_weak)
            for table, columns in _TABLES.items():
                if self._terms.create:
                    database.create(table, f"CREATE TABLE {table} ({columns})")
            self._session.execute(
                "INSERT INTO mpq_source (queue, name, host) VALUES (%s, %s, %s) "
                "ON CONFLICT (queue) DO UPDATE SET name = EXCLUDED.name, host = EXCLUDED.host",
                [self._queue, source.name, source.host],
            )

    def high_water(self) -> Mark | None:
        """See Sink."""
        query = "SELECT epoch, next_seq FROM mpq_source WHERE queue = %s"
        with self._errors(), self._watch.limit():
            self._mark = self._session.execute(query, [self._queue]).fetchone() or (0, 0)
        epoch, next_seq = self._mark
        return (epoch, next_seq - 1) if epoch else None

    def write(self, batch: Sequence[Record]) -> int:
        """See Sink."""
        if max(map(len, map(_BODY, batch))) > _BODY_MAX:
            batch = list(takewhile(lambda record: len(record.body) <= _BODY_MAX, batch))
            if not batch:
                raise RecordRefused(f"a field of PostgreSQL holds {_BODY_MAX} bytes at most")
        put = self._copy
        while True:
            epoch, seq = batch[-1].mark
            move = _MOVE % (epoch, seq + 1, *self._mark, self._queue.hex.encode(), self._notify)
            try:
                with self._errors(*_OF_A_ROW), self._watch.limit():
                    put(move, batch)
                self._mark = (epoch, seq + 1)
                return len(batch)
            except _OF_A_ROW as error:
                if isinstance(error, errors.UniqueViolation) and put == self._copy:
                    put = self._insert  # where mpq_source was changed by hand, what is there stays
                    continue
                if len(batch) == 1:
                    raise RecordRefused(_line(error)) from error
                batch = batch[: len(batch) // 2]  # down to the one, or to those before it

    def close(self) -> None:
        """See Sink."""
        if self._session is not None:
            self._watch.close()
            self._session.close()
            self._session = None

    def _copy(self, move: bytes, batch: Sequence[Record]) -> None:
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
        copy.committed()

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

    def _insert(self, move: bytes, batch: Sequence[Record]) -> None:
        with self._session.transaction(), self._session.cursor() as cursor:
            if cursor.execute(move, prepare=False).rowcount != 1:
                raise SinkUnavailable(_MOVED)
            cursor.executemany(
                f"INSERT INTO {_COLUMNS} VALUES (%s, %s, %s, %s, %s, to_timestamp(%s)) "
                "ON CONFLICT (queue, epoch, seq) DO NOTHING",
                [
                    (self._queue, *mark, body, json.dumps(dict(headers)) if headers else None, when)
                    for mark, body, headers, when in batch
                ],
            )

    @contextlib.contextmanager
    def _errors(self, *passing: type[Exception]) -> Iterator[None]:
        """What errors of PostgreSQL are to the forwarder."""
        try:
            yield
        except passing:
            raise
        except errors.UndefinedTable as error:
            raise SinkRefused(f"{_line(error)}; --create makes the tables") from error
        except (errors.ProgrammingError, errors.IntegrityError, WeakDurability) as error:
            raise SinkRefused(_line(error)) from error
        except psycopg.Error as error:
            text = _line(error)
            if any(words in text for words in _REFUSALS):
                raise SinkRefused(text) from error
            raise SinkUnavailable(text) from error


def _line(error: Exception) -> str:
    return " ".join(str(error).split())


make = PostgresTables
