"""Recognize errors that report corruption, and detect that a file of mpq_message was truncated.

A shorter file does not prove corruption, because VACUUM also shortens the file after readers have
deleted rows. However, VACUUM removes the index entries first. An entry that points past the end of
the file therefore proves corruption, and PostgreSQL reports an error if an index scan follows that
entry.
"""

from contextlib import suppress
from typing import Any
from uuid import UUID

from psycopg import errors

from mpqueue._model.offset import Offset
from mpqueue.forward.postgres.row_security import select

# The message recommends VACUUM FULL because it rebuilds the free space map. With the old map, older
# versions of PostgreSQL keep trying to insert rows into a page that no longer exists.
CORRUPT = (
    "the database is corrupt, so rows that readers have not processed may have been lost. Repair "
    "the database, and then pass --acked resend. To repair a table whose file was truncated, run "
    "REINDEX TABLE, delete any unreadable rows and run VACUUM FULL"
)
# Force an ordinary index scan, because the other kinds of scan ignore missing pages. Also turn off
# JIT compilation. PostgreSQL gives a disabled kind of scan a very high cost estimate, and would
# waste time compiling any query that still needs such a scan.
_DISABLED = "enable_seqscan", "enable_bitmapscan", "enable_indexonlyscan", "jit"
FORCE_INDEX_SCAN = "; ".join(f"SET LOCAL {setting} = off" for setting in _DISABLED)
# Payloads above about 2 kB are stored in a separate TOAST file. The check reads one of them, but
# skips those above 64 MiB to stay fast.
_IS_TOASTED = "pg_column_size(payload) > 2032 AND octet_length(payload) <= 64 << 20"
_MAY_READ_PAYLOADS = "has_column_privilege('mpq_message', 'payload', 'SELECT')"
_RECENT_ITEMS = 1000


def is_corruption(error: errors.Error) -> bool:
    """Return whether the server has found a corrupt or missing file of a table or an index."""
    # XX001 and XX002 always mean corruption. 58P01 (missing file) and XX000 (internal error) count
    # only if the server's storage code raised them. PostgreSQL 12 uses XX000 for missing TOAST
    # data.
    return error.sqlstate in ("XX001", "XX002") or (error.sqlstate, error.diag.source_file) in (
        ("58P01", "md.c"),
        ("XX000", "tuptoaster.c"),
    )


def read_newest_row(session: Any, queue: UUID) -> Offset:
    """Return the offset of the queue's newest row, or (0, 0) if the user can see no row.

    If the page with that row, or with a recent large payload, is missing from its file, the query
    fails and psycopg's exception propagates.
    """
    rows = f"FROM mpq_message WHERE queue = '{queue}'"
    # With --allow-weak, the user need not be able to read the rows.
    with suppress(errors.InsufficientPrivilege):
        if row := _newest(session, f"SELECT epoch, seq, {_MAY_READ_PAYLOADS} {rows}"):
            epoch, seq, may_read = row
            # Read a payload only if the user has the privilege. Otherwise, the server would log a
            # permission error at every check.
            if may_read:
                # Search only the newest items, because the index can have millions of entries for
                # deleted rows.
                recent = f"epoch = {epoch} AND seq > {seq - _RECENT_ITEMS}"
                read_end = "substr(payload, length(payload)) IS NULL"
                _newest(session, f"SELECT {read_end} {rows} AND {recent} AND {_IS_TOASTED}")
            return epoch, seq
    return 0, 0


def _newest(session: Any, query: str) -> Any:
    """Return the query's row with the highest offset, or None."""
    newest = f"{FORCE_INDEX_SCAN}; {query} ORDER BY epoch DESC, seq DESC LIMIT 1"
    return select(session, newest).fetchone()
