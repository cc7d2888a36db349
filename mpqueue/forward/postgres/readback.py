"""List the rows that mpq_message still has after it was replaced or rewritten."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any
from uuid import UUID

from psycopg import errors

from mpqueue._model.offset import Offset
from mpqueue.forward.watchdog import Watchdog

_PAGE = 20_000
_OFFSETS = (
    "SELECT epoch, seq, pg_column_size(payload) FROM mpq_message "
    "WHERE queue = %s AND (epoch, seq) > (%s, %s) "
    # A column that was recreated has lost its values, and has a higher number.
    "AND (SELECT max(attnum) <= 5 FROM pg_attribute "
    "WHERE attrelid = 'mpq_message'::regclass AND attname IN ('headers', 'payload')) "
    "ORDER BY epoch, seq LIMIT %s"
)


def offsets(
    session: Any, queue: UUID, watchdog: Watchdog, heartbeat: Callable[[], object]
) -> Iterator[Offset]:
    """Yield the ascending offsets of a queue's rows. Stop early if the rows cannot be read."""
    after = 0, 0
    with suppress(errors.InsufficientPrivilege, errors.DataCorrupted):
        while True:
            with watchdog.limit():
                rows = session.execute(_OFFSETS, [queue, *after, _PAGE]).fetchall()
            # The size comes from the table, whereas the key alone could come from a stale index.
            yield from ((epoch, seq) for epoch, seq, size in rows if size)
            if len(rows) < _PAGE:
                return
            after = rows[-1][:2]
            heartbeat()
