"""The PostgreSQL sink, for libpq URLs such as `postgresql://USER@HOST/DATABASE`.

If the URL lists several hosts, libpq connects to the first one that accepts writes.

The table `mpq_message` holds the records of all queues, and `mpq_source` holds each queue's offset.
Both are updated in one transaction. Readers can delete records without affecting the offset.

The offset is updated only if it has the expected value. If an abandoned connection commits late,
the next write fails and the forwarder reads the offset again.

Both tables are keyed by UUID. The queue's own UUID is used for the first name under which it sends
records. Any other name is a separate source, with a UUID derived from the queue's UUID and name.
"""

from __future__ import annotations

import contextlib
import json
import math
import re
import struct
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from operator import attrgetter
from typing import Any

import psycopg
from psycopg import errors, pq, sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from mpqueue._model.offset import Offset
from mpqueue._sinks.database import Postgres, WeakDurability
from mpqueue.forward.postgres_copy import Copy
from mpqueue.forward.record import Record, Source
from mpqueue.forward.sink import RecordRefused, SinkOptions, SinkRefused, SinkUnavailable
from mpqueue.forward.url import check
from mpqueue.forward.watchdog import Watchdog

CHANNEL = "mpqueue"
"""The NOTIFY channel. The payload is the queue's name."""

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
_UNLOGGED = (
    "SELECT oid::regclass FROM pg_class WHERE relpersistence <> 'p' "
    "AND (oid IN ('mpq_message'::regclass, 'mpq_source'::regclass) "
    "OR oid IN (SELECT relid FROM pg_partition_tree('mpq_message')))"
)
_TRIGGERS = (  # The bits of tgtype select BEFORE INSERT ... FOR EACH ROW.
    "SELECT 1 FROM pg_trigger WHERE tgtype & 7 = 7 AND (tgrelid = 'mpq_message'::regclass "
    "OR tgrelid IN (SELECT relid FROM pg_partition_tree('mpq_message')))"
)
_MOVED = "another session has changed this queue's row in mpq_source"

# In binary COPY, each field is prefixed by its length, and times are microseconds since 2000.
_BEGIN = b"PGCOPY\n\xff\r\n\0" + bytes(8)
_END = b"\xff\xff"
_BEGIN_OF_ROW = struct.Struct(">hi16siqi")  # The prefix shared by all rows of an epoch.
_SEQ_AND_SIZE = struct.Struct(">qi")
_END_OF_ROW = struct.Struct(">iiq")
_NULL = -1  # The field length that represents NULL.
_EPOCH_S = 946_684_800
_CHUNK = 256
_BODY = attrgetter("body")
_BODY_MAX = (1 << 30) - (1 << 20)

_NON_ROW_ERRORS = re.compile("0[38ABFLPZ]|2[4568BD]|3[4BDF]|4[02]|5[3578]|72|F0|HV|XX")
"""SQLSTATE classes for server, session and schema errors. Any other may be caused by a row."""
_NOWHERE = "/dev/null/nowhere"
_REFUSALS = (
    "authentication failed",
    "no password supplied",
    "no pg_hba.conf entry",
    "pg_hba.conf rejects",
    "FATAL: role",
    "FATAL: database",
)
"""Connection errors that retrying cannot fix. They have no SQLSTATE, so their text is matched."""
_READ_ONLY = ("session is read-only", "server is in hot standby mode", "make a writable connection")


class PostgresTables:
    """A `Sink` that copies records into a PostgreSQL table."""

    def __init__(self, url: str, options: SinkOptions) -> None:
        given = _parse(url)
        place = {key: given.get(key) for key in ("user", "host", "port", "dbname", "options")}
        self.name = "postgresql " + " ".join(f"{k}={v}" for k, v in place.items() if v is not None)
        self.prefetch: Callable[[], None] = lambda: None
        self._url = url
        # An attribute such as "any" would let libpq choose the same standby on every connection.
        self._wanted = given.get("target_session_attrs", "read-write")
        if self._wanted not in ("read-write", "primary"):
            raise ValueError(
                f"target_session_attrs={self._wanted} can select a standby; remove it from the URL"
            )
        self._options = options
        self._session: Any = None
        self._watchdog: Watchdog
        self._queue, self._source_name = uuid.UUID(int=0), ""
        self._warned = False
        self._has_triggers = False
        self._offset: Offset = (0, 0)  # The epoch and next sequence number, as in mpq_source.

    def open(self, source: Source) -> None:
        """Implement `Sink.open`."""
        self.close()
        self._source_name = source.name
        with self._errors():
            self._session = psycopg.connect(
                self._url,
                autocommit=True,
                target_session_attrs=self._wanted,
                connect_timeout=math.ceil(self._options.timeout_s),
                application_name=f"mpqueue forward {source.name}",
            )
        self._watchdog = Watchdog(self._session.fileno(), self._options.timeout_s)
        with self._errors(), self._watchdog.limit():
            self._quoted = sql.Literal(source.name).as_bytes(self._session)
            database = Postgres(self._session)
            _, weakness = database.settings()
            if weakness and not self._options.allow_weak:
                raise SinkRefused(
                    f"the database can lose a commit in a power cut: {weakness}, or pass "
                    "--allow-weak"
                )
            for table, columns in _TABLES.items():
                if self._options.create:
                    # _check_tables() decides whether an existing unlogged table is acceptable.
                    with suppress(WeakDurability):
                        database.create(table, f"CREATE TABLE IF NOT EXISTS {table} ({columns})")
            self._queue = self._claim(source)
            self._check_tables()

    def _check_tables(self) -> None:
        """Raise if mpq_message cannot be written, or if a table is unlogged without `allow_weak`.

        Also record whether mpq_message has a trigger that could discard rows.
        """
        execute = self._session.execute
        execute(f"EXPLAIN INSERT INTO {_COLUMNS} VALUES (NULL, NULL, NULL, NULL, NULL, NULL)")
        if (unlogged := execute(_UNLOGGED).fetchone()) and not self._options.allow_weak:
            raise SinkRefused(
                f"the table {unlogged[0]} is unlogged, so a crash would empty it; run ALTER TABLE "
                f"{unlogged[0]} SET LOGGED, or pass --allow-weak"
            )
        self._has_triggers = bool(execute(_TRIGGERS).rowcount)

    def _claim(self, source: Source) -> uuid.UUID:
        """Find or create the mpq_source row for this queue and name, and return its key."""
        execute = self._session.execute
        own = uuid.UUID(source.uuid)
        other = uuid.uuid5(own, source.name)
        known = execute("SELECT 1 FROM mpq_source WHERE queue = %s", [other]).rowcount
        for key in (other,) if known else (own, other):
            if execute(_CLAIM, [key, source.name, source.host]).rowcount:
                return key
        raise SinkRefused(
            f"row {other} of mpq_source is not named {source.name}; use another --name"
        )

    def last_offset(self) -> Offset | None:
        """Implement `Sink.last_offset`."""
        query = "SELECT epoch, next_seq FROM mpq_source WHERE queue = %s AND name = %s"
        with self._errors(), self._watchdog.limit():
            row = self._session.execute(query, [self._queue, self._source_name]).fetchone()
        epoch, next_seq = self._offset = row or (0, 0)
        return (epoch, next_seq - 1) if epoch else None

    def write(self, batch: Sequence[Record]) -> int:
        """Implement `Sink.write`."""
        if max(map(len, map(_BODY, batch))) > _BODY_MAX:
            batch = list(takewhile(lambda record: len(record.body) <= _BODY_MAX, batch))
            if not batch:
                raise RecordRefused(f"the body exceeds the PostgreSQL limit of {_BODY_MAX} bytes")
        stored: set[Offset] | None = None
        with self._errors():
            while True:
                epoch, seq = batch[-1].offset
                new = (
                    [record for record in batch if record.offset not in stored] if stored else batch
                )
                try:
                    with self._watchdog.limit():
                        self._copy((epoch, seq + 1), new)
                    return len(batch)
                except psycopg.Error as error:
                    if not error.sqlstate or _NON_ROW_ERRORS.match(error.sqlstate):
                        raise
                    if isinstance(error, errors.UniqueViolation) and stored is None:
                        stored = self._stored_offsets(batch)
                    elif len(batch) > 1:
                        batch = batch[: len(batch) // 2]  # Isolate the rejected row.
                    else:
                        with self._watchdog.limit():
                            # Repeat the write with no rows. If that fails too, the row was not the
                            # cause, and the error propagates.
                            self._copy(self._offset, [])
                        raise RecordRefused(_line(error)) from error

    def close(self) -> None:
        """Implement `Sink.close`."""
        if self._session is not None:
            self._watchdog.close()
            self._session.close()
            self._session = None

    def _copy(self, offset: Offset, batch: Sequence[Record]) -> None:
        # An explicit transaction costs two extra round trips. Use one only if a trigger could
        # discard rows, in which case the batch must be rolled back.
        guarded = self._has_triggers and not self._options.allow_weak
        with self._session.transaction() if guarded else contextlib.nullcontext():
            absent = len(batch) - self._send(offset, batch)
            if absent and guarded:
                raise SinkRefused(
                    f"a trigger discards rows of mpq_message ({absent} in this batch); make the "
                    "trigger RAISE, or pass --allow-weak if it stores the rows elsewhere"
                )
        self._offset = offset
        if absent and not self._warned:
            self._warned = self._has_triggers = True
            self._options.on_warning(
                f"{self.name}: a trigger keeps rows out of mpq_message ({absent} so far), but they "
                "count as sent; make the trigger RAISE unless it stores them elsewhere"
            )

    def _send(self, offset: Offset, batch: Sequence[Record]) -> int:
        """Move the sink offset, copy the records, and return the number of rows inserted."""
        key, name = self._queue.hex.encode(), self._quoted
        move = _MOVE % (*offset, *self._offset, key, name, CHANNEL.encode(), name)
        copy = Copy(self._session.pgconn, move + _COPY)
        first = _BEGIN + self._rows(batch[:_CHUNK])
        if copy.wait_ready() != 1:
            copy.end(_MOVED.encode())
        else:
            copy.write(first)
            for at in range(_CHUNK, len(batch), _CHUNK):  # Encode while the server is working.
                copy.write(self._rows(batch[at : at + _CHUNK]))
            copy.write(_END)
            copy.end()
            self.prefetch()
        return copy.wait_committed()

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

    def _stored_offsets(self, batch: Sequence[Record]) -> set[Offset]:
        """Return the offsets in the batch's range that already have a row in mpq_message.

        Such rows can exist after mpq_source was edited. Raise SinkRefused if a row has the offset
        of a record in the batch, but a different body or enqueue time.
        """
        with self._watchdog.limit():
            rows = self._session.execute(
                "SELECT epoch, seq, payload, extract(epoch FROM enqueued_at)::float8 "
                "FROM mpq_message WHERE queue = %s AND (epoch, seq) BETWEEN (%s, %s) AND (%s, %s)",
                [self._queue, *batch[0].offset, *batch[-1].offset],
            )
        found = {(epoch, seq): (payload, when) for epoch, seq, payload, when in rows}
        for offset, body, _, enqueued_at in batch:
            payload, when = found.get(offset, (body, enqueued_at))
            if payload != body or abs(when - enqueued_at) > 1e-3:
                raise SinkRefused(
                    f"mpq_message has another item at {offset[0]}:{offset[1]} for queue "
                    f"{self._queue}; move that queue's rows out of the table"
                )
        return set(found)

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        """Translate PostgreSQL errors into sink errors."""
        try:
            yield
        except errors.UndefinedTable as error:
            raise SinkRefused(f"{_line(error)}; pass --create to create the tables") from error
        except (errors.ProgrammingError, errors.IntegrityError) as error:
            raise SinkRefused(_line(error)) from error
        except psycopg.Error as error:
            text = _line(error)
            if any(words in text for words in _REFUSALS):
                raise SinkRefused(f"{text}; check the URL's user, password and database") from error
            if any(words in text for words in _READ_ONLY):
                text = (
                    "no host in the URL accepts writes; promote a standby, or add the primary to "
                    f"the URL's list of hosts ({text})"
                )
            raise SinkUnavailable(text) from error


def _parse(url: str) -> dict[str, Any]:
    """Return the URL's parameters, or raise a ValueError that does not reveal the password."""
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
            raise ValueError(f"the URL's {key} must be a number")
    # libpq validates values only when it connects, so try a socket path that cannot exist.
    nowhere = make_conninfo(url, host=_NOWHERE, hostaddr="", port=1)
    trial = pq.PGconn.connect_start(nowhere.encode())
    message = trial.error_message.decode(errors="replace").strip()
    trial.finish()
    if message and _NOWHERE not in message:
        raise ValueError(message)
    return given


def _line(error: Exception) -> str:
    return " ".join(str(error).split())


make = PostgresTables
