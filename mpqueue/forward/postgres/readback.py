"""Read the rows that mpq_message still has, for example after it was replaced or rewritten."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any
from uuid import UUID

from psycopg import errors

from mpqueue._model import once
from mpqueue._model.offset import Offset
from mpqueue._sinks.sql.database import text as as_text
from mpqueue.forward.postgres.corruption import FORCE_INDEX_SCAN
from mpqueue.forward.postgres.row_security import select
from mpqueue.forward.record import Record
from mpqueue.forward.sink import SinkRefused
from mpqueue.forward.watchdog import Watchdog

_PAGE = 20_000
_PAGE_BYTES = 16 << 20
_COUNT_MAX = 100_000  # has_rows() gives up above this many rows, to avoid a timeout.
_OFFSETS = (
    # Appending '' forces the server to read each whole value, which proves that it is readable.
    # Without it, the server could answer from the index and from the lengths stored in each row. It
    # would then never open the TOAST file, which stores large values and may be corrupt.
    "SELECT epoch, seq, octet_length(payload || ''), octet_length(headers::text || '') FROM "
    "(SELECT epoch, seq, payload, headers, sum(octet_length(payload)) OVER "
    "(ORDER BY epoch, seq ROWS UNBOUNDED PRECEDING) AS total FROM mpq_message "
    "WHERE queue = %s AND (epoch, seq) > (%s, %s) AND payload IS NOT NULL "
    # Return no rows if headers or payload was dropped and added again, which erases its values.
    # Such a column has a number (attnum) above the original 4 or 5.
    "AND (SELECT %s OR max(attnum) <= 5 FROM pg_attribute "
    "WHERE attrelid = 'mpq_message'::regclass AND attname IN ('headers', 'payload')) "
    "ORDER BY epoch, seq LIMIT %s) AS page "
    "WHERE total - octet_length(payload) < %s ORDER BY epoch, seq"
)
_IN_RANGE = "FROM mpq_message WHERE queue = %s AND (epoch, seq) BETWEEN (%s, %s) AND (%s, %s)"
_VALUES = "payload, headers::text, extract(epoch FROM enqueued_at)::float8"


def offsets(
    session: Any,
    queue: UUID,
    watchdog: Watchdog,
    heartbeat: Callable[[], object],
    after: Offset = (0, 0),
    *,
    same_columns: bool = False,
) -> Iterator[Offset]:
    """Yield the offsets of a queue's rows after the offset `after`, in ascending order.

    Nothing is yielded if the user may not read the rows. Nothing is yielded either if the column
    payload or headers seems to have been recreated, which erases its values. Pass
    `same_columns=True` to skip the test for a recreated column, if it is already known that neither
    column was recreated after the rows were written.
    """
    # Force the use of the index. A restored table has no planner statistics, so the server would
    # otherwise sort the table again for each page of results.
    query = f"{FORCE_INDEX_SCAN}; {_OFFSETS}"
    with suppress(errors.InsufficientPrivilege):
        while True:
            values = [queue, *after, same_columns, _PAGE, _PAGE_BYTES]
            with watchdog.limit():
                cursor = select(session, query, values)
            if not (rows := cursor.fetchall()):
                return
            yield from (row[:2] for row in rows)
            after = rows[-1][:2]
            heartbeat()


def has_rows(session: Any, queue: UUID, last: Offset, count: int) -> bool:
    """Return whether the queue has rows for at least `count` distinct offsets up to `last`.

    The result is also False if `count` exceeds `_COUNT_MAX`, or if the user may not read the rows.
    """
    if count <= _COUNT_MAX:
        query = f"SELECT count(*) FROM (SELECT DISTINCT epoch, seq {_IN_RANGE} LIMIT %s) AS found"
        with suppress(errors.InsufficientPrivilege):
            return bool(select(session, query, [queue, 0, 0, *last, count]).fetchone()[0] == count)
    return False


def compare(session: Any, queue: UUID, batch: Sequence[Record]) -> set[Offset]:
    """Return the offsets in the batch's range that already have a row in mpq_message.

    Raise SinkRefused if a row has the offset of a record in the batch, but has a different body or
    enqueue time, or lacks one of its headers.
    """
    bounds = [queue, *batch[0].offset, *batch[-1].offset]
    # Read the payloads only if the batch's range has any rows, because the user may not be
    # permitted to read payloads.
    if not select(session, f"SELECT {_IN_RANGE}", bounds).rowcount:
        return set()
    rows = select(session, f"SELECT epoch, seq, {_VALUES} {_IN_RANGE}", bounds)
    found = {row[:2]: row[2:] for row in rows}
    for offset, body, headers, enqueued_at in batch:
        if offset not in found:
            continue
        payload, text, when = found[offset]
        # With --allow-weak, the column payload can have the type text.
        if isinstance(payload, str):
            payload = payload.encode(session.info.encoding)
        if payload != body or abs((when or 0) - enqueued_at) > 1e-3 or _lacks(text, headers):
            raise SinkRefused(
                f"mpq_message has another item at {offset[0]}:{offset[1]} for queue {queue} (its "
                "payload, headers or enqueued_at differ); move that queue's rows out of the table"
            )
    return set(found)


def _lacks(text: str | bytes | None, headers: Mapping[str, str]) -> bool:
    # Ignore the headers that identify the duplicates of an item. For example, a queue that was
    # restored from a backup adds `once-id` to items that the original queue sent without it.
    names = headers.keys() - {once.ID, once.CHECK}
    try:
        stored = json.loads(as_text(text)) if text else {}
        return any(stored[name] != headers[name] for name in names)
    except ValueError, KeyError, TypeError:
        return True
