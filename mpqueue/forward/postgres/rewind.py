"""Lower the offsets in mpq_source without forgetting how high they were.

An offset is lowered for --acked resend, and when mpq_message is created again. The ledger normally
lists the records above the new offset, so the forwarder resends them or counts them as lost. The
ledger of a restored queue lacks the records that were sent after its backup, and the old offset is
the only evidence of them. Each statement that lowers an offset therefore also saves the highest one
so far in an extra row of mpq_source.

`RESET` and `CLAUSE` use separate rows. Another database user may run `RESET`, and row-level
security could then forbid the queue's own user to update the row. Each key is a permutation of the
digits of the queue's key, because SQL has no uuid5(). Both rows have the name "(repair)", which
policies for row-level security must permit anyway.
"""

from typing import Any
from uuid import UUID

from mpqueue._model.offset import Offset


def _lowering(offset: str, condition: str, key: str) -> str:
    """Return a WITH clause that assigns `offset` to the rows that meet `condition`.

    `key` computes the key of the extra row from `digits`, the digits of the queue's key.
    """
    return (
        "WITH old AS (SELECT name, epoch, next_seq, queue, replace(queue::text, '-', '') AS digits "
        f"FROM mpq_source WHERE name <> '(repair)' AND {condition}), "
        "highest AS (INSERT INTO mpq_source AS saved (queue, name, host, epoch, next_seq) "
        f"SELECT ({key})::uuid, '(repair)', '', epoch, next_seq "
        "FROM old WHERE epoch > 0 AND left(name, 1) <> '(' "
        "ON CONFLICT (queue) DO UPDATE SET epoch = EXCLUDED.epoch, next_seq = EXCLUDED.next_seq "
        "WHERE (saved.epoch, saved.next_seq) < (EXCLUDED.epoch, EXCLUDED.next_seq)), "
        f"lowered AS (UPDATE mpq_source SET (epoch, next_seq) = ({offset}) "
        "WHERE queue IN (SELECT queue FROM old))"
    )


RESET = _lowering("0, 0", "to_regclass('mpq_message') IS NULL", "reverse(digits)") + " SELECT"
"""Sets every queue's offset to 0 before mpq_message is created.

It does nothing if that table exists, because another forwarder may have just created the table and
written to it.
"""
CLAUSE = _lowering("%s, %s", "queue = %s AND %s", "right(digits, 16) || left(digits, 16)")
"""Lowers one queue's offset.

The parameters are the queue's key, whether to lower the offset, and the new epoch and next_seq.
"""


def highest_before(session: Any, queue: UUID) -> Offset | None:
    """Return the highest sink offset from which the queue's offset was ever lowered, or None."""
    keys = UUID(queue.hex[::-1]), UUID(queue.hex[16:] + queue.hex[:16])
    query = "SELECT epoch, next_seq - 1 FROM mpq_source WHERE queue IN (%s, %s)"
    found: Offset | None = max(session.execute(query, keys), default=None)
    return found
