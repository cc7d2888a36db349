"""Record which item is at the sink offset, in an extra row of mpq_source.

Each batch's transaction writes the offset and enqueue time of its last item to that row. A queue
that was rolled back to a snapshot can reuse an offset, and the time then tells the two items apart.
The item's own row in mpq_message cannot serve this purpose, because readers may update or delete
that row.
"""

from collections.abc import Sequence
from typing import Any
from uuid import UUID, uuid5

from mpqueue._sinks.sql.database import text as as_text
from mpqueue.forward.record import Record

# The value of the column `name` in the extra row of mpq_source. It cannot collide with a queue's
# --name, which has no parentheses.
_NAME = "(last)"

CLAUSE = (
    f"WITH last_write AS (INSERT INTO mpq_source (queue, name, host) VALUES (%b, '{_NAME}', %b) "
    "ON CONFLICT (queue) DO UPDATE SET host = EXCLUDED.host WHERE EXCLUDED.host <> '')"
)
"""An SQL WITH clause that records a batch's last item in an extra row of mpq_source.

It precedes the UPDATE that moves the sink offset. `literals()` supplies its two `%b` values.
"""


def literals(queue: UUID, batch: Sequence[Record]) -> tuple[bytes, bytes]:
    """Return the two SQL literals with which `CLAUSE` records the last item of `batch`.

    If `batch` is empty, `CLAUSE` leaves an existing row unchanged.
    """
    value = " ".join(_describe(batch[-1])) if batch else ""
    return f"'{uuid5(queue, _NAME).hex}'".encode(), f"'{value}'".encode()


def contradicts(session: Any, queue: UUID, record: Record) -> bool:
    """Return whether the forwarder's last write ended with another item at `record.offset`.

    A queue that was rolled back to a snapshot can reuse an offset. The enqueue times tell the two
    items apart.
    """
    query = "SELECT host FROM mpq_source WHERE queue = %s"
    row = session.execute(query, [uuid5(queue, _NAME)]).fetchone()
    offset, _, when = as_text(row[0] if row else "").partition(" ")
    own_offset, own_time = _describe(record)
    return offset == own_offset and when != own_time


def _describe(record: Record) -> tuple[str, str]:
    return "{}:{}".format(*record.offset), f"{record.enqueued_at:.6f}"
