"""Keep row-level security from hiding rows, which the checks would then take to be absent.

Row-level security must not apply to mpq_message. It can be enabled at any time, so every query for
that table's rows begins with `UNFILTERED`. PostgreSQL applies only the policies of the table that a
query names, so the policies of a partition have no effect.

Row-level security may apply to mpq_source if the policies permit all of the queue's rows, which
`check_source()` verifies for each connection. A policy may later hide the row with the queue's
offset, or the row with the random value that is part of the table's identity (see `postgres.sink`).
The next check then finds a mismatch, and the forwarder stops or reconnects.
"""

from collections.abc import Sequence
from typing import Any
from uuid import UUID, uuid5

from psycopg import ClientCursor, errors

from mpqueue.forward.sink import SinkRefused

UNFILTERED = "SET LOCAL row_security = off"
"""Makes the later statements of a request fail if row-level security applies to them."""
_BYPASS = "connect as the table's owner or as a role with BYPASSRLS"
MESSAGE_REFUSAL = (
    "row-level security applies to this user on mpq_message, so PostgreSQL rejects COPY and can "
    f"hide rows; {_BYPASS}"
)
_EXTRA_ROWS = "(last)", "(omitted)", "(repair)"
_TRIAL = (
    "INSERT INTO mpq_source AS old (queue, name, host) VALUES (%s, %s, 'test') "
    "ON CONFLICT (queue) DO UPDATE SET host = old.host; ROLLBACK"
)


def execute(session: Any, request: str, values: Sequence[object] | None = None) -> Any:
    """Run a request that contains `UNFILTERED`, and return a cursor at its first result."""
    try:
        # The statements of one request form a transaction, which limits the scope of SET LOCAL.
        return ClientCursor(session).execute(request, values)
    except errors.InsufficientPrivilege as error:
        # Row-level security raises the same SQLSTATE as a missing privilege, which callers may
        # ignore. Raise another exception for it, so that it is not ignored too.
        if error.diag.source_function == "check_enable_rls":
            raise SinkRefused(MESSAGE_REFUSAL) from error
        raise


def select(session: Any, query: str, values: Sequence[object] | None = None) -> Any:
    """Return a cursor for a query on mpq_message. Raise SinkRefused if rows could be hidden."""
    cursor = execute(session, f"{UNFILTERED}; {query}", values)
    while cursor.nextset():  # Skip the results of SET statements.
        pass
    return cursor


def check_source(session: Any, queue: UUID) -> None:
    """Raise if a policy rejects or hides one of the queue's extra rows in mpq_source.

    The extra rows store metadata, such as the list of omitted items. Each is tested with an upsert,
    because unlike SELECT, an upsert fails if the row exists but is hidden. The upsert is rolled
    back.
    """
    if session.execute("SELECT 1 WHERE row_security_active('mpq_source')").rowcount:
        for name in _EXTRA_ROWS:
            ClientCursor(session).execute(_TRIAL, [uuid5(queue, name), name])


def remedy(error: errors.Error) -> str:
    """Return the text to append to `error` if a policy has rejected a row, or else ""."""
    if error.diag.source_function != "ExecWithCheckOptions" or error.sqlstate != "42501":
        return ""
    return (
        f"; change the table's policies, or {_BYPASS}. The policies of mpq_source must permit the "
        f"rows with the queue's name and with the names {', '.join(_EXTRA_ROWS)}"
    )
