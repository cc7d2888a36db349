"""Statements and a COPY behind them as one request to PostgreSQL, and so as one transaction.

psycopg waits for the answer to each step, and takes a COPY only by itself: four round trips, in
which one side or the other is idle. With libpq, which it offers as `pgconn`, they are two, and the
caller may work during both. Waits have no limit here: see `watch`.
"""

from __future__ import annotations

import contextlib
import select
from typing import TYPE_CHECKING

from psycopg import OperationalError, errors
from psycopg.pq import DiagnosticField, ExecStatus

if TYPE_CHECKING:
    from psycopg.pq.abc import PGconn, PGresult


class Copy:
    """One request. Its methods come in their order, and raise what psycopg would.

    After an error that the server has told, the connection is ready for another request; after any
    other exception it is to be closed, which rolls back.
    """

    def __init__(self, connection: PGconn, statements: bytes) -> None:
        """Sends them; the last one is COPY FROM STDIN. The connection is in no transaction."""
        self._connection = connection
        connection.send_query(statements)
        self._flush()

    def begun(self) -> int | None:
        """Waits until the server wants data; returns the rows that the first statement changed."""
        return self._results()[0].command_tuples

    def write(self, data: bytes) -> None:
        """The server begins with it at once."""
        while not self._connection.put_copy_data(data):
            self._flush()
        self._flush()

    def end(self, failure: bytes | None = None) -> None:
        """The server is to commit; or, with a reason, to roll back and tell that as an error."""
        while not self._connection.put_copy_end(failure):
            self._flush()
        self._flush()

    def committed(self) -> int:
        """Waits until it has; returns the rows that went into the table."""
        return self._results()[-1].command_tuples or 0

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
            self._wait(select.POLLIN | select.POLLOUT)  # it may have to get rid of notices first

    def _wait(self, events: int) -> None:
        poll = select.poll()
        poll.register(self._connection.socket, events)
        poll.poll()
        self._connection.consume_input()


def _error_of(result: PGresult) -> Exception:
    text = result.error_field(DiagnosticField.MESSAGE_PRIMARY) or result.error_message
    state = (result.error_field(DiagnosticField.SQLSTATE) or b"").decode()
    kind: type[errors.Error] = OperationalError
    for code in (f"{state[:2]}000", state):  # a code of the user's own counts as its class
        with contextlib.suppress(KeyError):
            kind = errors.lookup(code)
    error = kind(text.decode(errors="replace"))
    error.sqlstate = state
    return error
