"""Detect that the file of mpq_message has been truncated.

The file's size is no evidence, because VACUUM also shortens the file after readers have deleted
rows. However, VACUUM removes the index entries first. An entry that points past the end of the file
therefore proves corruption, and PostgreSQL reports it if an index scan follows that entry.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any
from uuid import UUID

from psycopg import errors

CORRUPT = (
    "the database is corrupt, so unread rows may have been lost. Repair it (after a truncated "
    "file, run REINDEX TABLE mpq_message), and then pass --acked resend"
)
# Force an ordinary index scan, because the other kinds of scan ignore missing pages. Also turn off
# JIT compilation, which the very high cost estimate of a disabled kind of scan would trigger.
_DISABLED = "enable_seqscan", "enable_bitmapscan", "enable_indexonlyscan", "jit"


def read_newest_row(session: Any, queue: UUID) -> None:
    """Raise DataCorrupted if the page that holds the queue's newest row is missing."""
    with suppress(errors.InsufficientPrivilege):  # allow_weak accepts a user who cannot read rows.
        session.execute(
            "".join(f"SET LOCAL {setting} = off; " for setting in _DISABLED)
            + f"SELECT FROM mpq_message WHERE queue = '{queue}' "
            "ORDER BY epoch DESC, seq DESC LIMIT 1"
        )
