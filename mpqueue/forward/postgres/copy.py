"""Send several statements, including one COPY, to PostgreSQL as one request and one transaction.

psycopg requires COPY to be a separate request, so the transaction would take four round trips.
Using libpq directly takes two, and the caller can do other work while it waits for either reply.
The caller must enforce a timeout with `mpqueue.forward.watchdog`.
"""

import contextlib
import select
from typing import Any

from psycopg import OperationalError, errors
from psycopg.postgres import types
from psycopg.pq import DiagnosticField, ExecStatus
from psycopg.pq.abc import PGconn, PGresult

from mpqueue.forward.sink import SinkRefused

COLUMNS = "mpq_message (queue, epoch, seq, enqueued_at, headers, payload)"
EPOCH_S = 946_684_800  # PostgreSQL counts time from the start of the year 2000.

_KEY = {"queue": "uuid", "epoch": "bigint"}
_VALUES = {"payload": "bytea", "headers": "json", "enqueued_at": "timestamptz"}
_TYPES = [
    *(("mpq_message", *column) for column in {**_KEY, "seq": "bigint", **_VALUES}.items()),
    *(("mpq_source", *column) for column in {**_KEY, "next_seq": "bigint"}.items()),
]
# This query finds the column types without needing table privileges. If a column's type is a domain
# (CREATE DOMAIN), the server reports the underlying type.
_DESCRIBE = "SELECT " + ", ".join(f"(NULL::{table}).{column}" for table, column, _ in _TYPES)
# This query raises UndefinedTable if either table is missing.
_EXIST = "SELECT 'mpq_message'::regclass, 'mpq_source'::regclass"
_FULL_PRECISION = (-1, 6)  # The type modifiers with which a timestamp keeps its microseconds.


def check_types(session: Any, allow_weak: bool) -> None:
    """Raise SinkRefused if a column has the wrong type, because binary COPY does not convert."""
    result = session.execute(f"WITH tables AS ({_EXIST}) {_DESCRIBE}").pgresult
    for number, (table, column, wanted) in enumerate(_TYPES):
        accepted = [types[wanted].oid]
        # A text column is safe for headers, which are ASCII. For payloads, accept it only with
        # allow_weak, because a text column can reject binary data or change its encoding.
        if column == "headers" or (column == "payload" and allow_weak):
            accepted.append(types["text"].oid)
        if result.ftype(number) not in accepted or result.fmod(number) not in _FULL_PRECISION:
            raise SinkRefused(
                f"the column {table}.{column} must have the type {wanted}, because another type or "
                "a lower precision could alter or reject values; change it with ALTER TABLE"
            )


class Copy:
    """A request that contains one COPY statement.

    Call `wait_ready`, `write`, `end` and `wait_committed` in that order. They raise psycopg errors.

    The connection can be reused after an error reported by the server. After any other exception it
    must be closed, which rolls the transaction back.
    """

    def __init__(self, connection: PGconn, statements: bytes) -> None:
        """Send statements that include one COPY FROM STDIN. They form one transaction."""
        self._connection = connection
        connection.send_query(statements)
        self._flush()

    def run(self, data: bytes) -> None:
        """Wait until the server is ready, send `data`, end the COPY and wait for the commit."""
        self.wait_ready()
        self.write(data)
        self.end()
        self.wait_committed()

    def wait_ready(self) -> int | None:
        """Wait until the server has run the statements before COPY and is ready for the data.

        Return the row count of the first statement that reports one, such as an UPDATE. Return None
        if no statement does.
        """
        counts = (result.command_tuples for result in self._results())
        return next((count for count in counts if count is not None), None)

    def write(self, *parts: bytes) -> None:
        """Send the parts of a chunk of data immediately."""
        for part in filter(None, parts):
            while not self._connection.put_copy_data(part):
                self._flush()
        self._flush()

    def end(self, failure: bytes | None = None) -> None:
        """End the data, or make the COPY fail with `failure` as the error message."""
        while not self._connection.put_copy_end(failure):
            self._flush()
        self._flush()

    def wait_committed(self) -> int:
        """Wait for the commit, and return the number of rows that COPY inserted."""
        return self._results()[0].command_tuples or 0

    def _results(self) -> list[PGresult]:
        found: list[PGresult] = []
        while not found or found[-1].status != ExecStatus.COPY_IN:
            while self._connection.is_busy():
                self._wait(select.POLLIN)
            result = self._connection.get_result()
            if result is None:
                break
            found.append(result)
        for result in found:
            if result.status not in (ExecStatus.COMMAND_OK, ExecStatus.COPY_IN):
                raise _error_of(result)
        return found

    def _flush(self) -> None:
        while self._connection.flush():
            # Wait for input too. The server may stop reading the COPY data until this client has
            # read the notices that the server sent.
            self._wait(select.POLLIN | select.POLLOUT)

    def _wait(self, events: int) -> None:
        poll = select.poll()
        poll.register(self._connection.socket, events)
        poll.poll()
        self._connection.consume_input()


def _error_of(result: PGresult) -> Exception:
    text = result.error_field(DiagnosticField.MESSAGE_PRIMARY) or result.error_message
    state = (result.error_field(DiagnosticField.SQLSTATE) or b"").decode()
    kind: type[errors.Error] = OperationalError
    # psycopg has no exception for a user-defined SQLSTATE. Fall back to the exception for the first
    # two characters of the code, which give its class.
    for code in (f"{state[:2]}000", state):
        with contextlib.suppress(KeyError):
            kind = errors.lookup(code)
    error = kind(text.decode(errors="replace"), info=result)
    error.sqlstate = state
    return error
