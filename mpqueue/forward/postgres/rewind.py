"""Lower the offsets in mpq_source without forgetting how high they were.

An offset is lowered for --acked resend, and when mpq_message is created again. The ledger normally
lists the records above the new offset, so the forwarder resends them or counts them as lost. The
ledger of a restored queue lacks the records that were sent after its backup, and the old offset is
the only evidence of them. Each statement that lowers an offset therefore also saves the highest one
so far in an extra row of mpq_source.

The key of that row is the queue's key with its digits reversed. Unlike uuid5(), this is easy to
compute in SQL, which `RESET` must do for every queue. The row's name is "(repair)", which policies
for row-level security must permit anyway.
"""

from typing import Any
from uuid import UUID

from mpqueue._model.offset import Offset


def _lowering(offset: str, condition: str) -> str:
    """Return a WITH clause that assigns `offset` to the rows that meet `condition`."""
    return (
        f"WITH old AS (SELECT * FROM mpq_source WHERE name <> '(repair)' AND {condition}), "
        "highest AS (INSERT INTO mpq_source AS saved (queue, name, host, epoch, next_seq) "
        "SELECT reverse(replace(queue::text, '-', ''))::uuid, '(repair)', '', epoch, next_seq "
        "FROM old WHERE epoch > 0 AND left(name, 1) <> '(' "
        "ON CONFLICT (queue) DO UPDATE SET epoch = EXCLUDED.epoch, next_seq = EXCLUDED.next_seq "
        "WHERE (saved.epoch, saved.next_seq) < (EXCLUDED.epoch, EXCLUDED.next_seq)), "
        f"lowered AS (UPDATE mpq_source SET (epoch, next_seq) = ({offset}) "
        "WHERE queue IN (SELECT queue FROM old))"
    )


RESET = _lowering("0, 0", "to_regclass('mpq_message') IS NULL") + " SELECT"
"""Sets every queue's offset to 0 before mpq_message is created.

It does nothing if that table exists, because another forwarder may have just created the table and
written to it.
"""
CLAUSE = _lowering("%s, %s", "queue = %s AND %s")
"""Lowers one queue's offset.

The parameters are the queue's key, whether to lower the offset, and the new epoch and next_seq.
"""


def highest_before(session: Any, queue: UUID) -> Offset | None:
    """Return the highest sink offset from which the queue's offset was ever lowered, or None."""
    query = "SELECT epoch, next_seq - 1 FROM mpq_source WHERE queue = %s"
    found: Offset | None = session.execute(query, [UUID(queue.hex[::-1])]).fetchone()
    return found
