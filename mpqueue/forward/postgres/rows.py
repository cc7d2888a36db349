"""Encode records as rows of mpq_message, in the binary format of PostgreSQL's COPY.

Each row starts with its number of fields, and each field with its length. The fields are in the
order of `postgres.copy.COLUMNS`. Times are in microseconds since the start of the year 2000.
"""

import json
import struct
from collections.abc import Sequence
from itertools import repeat
from uuid import UUID

from mpqueue.forward.postgres.copy import EPOCH_S
from mpqueue.forward.record import PlainRecords, Record

BEGIN = b"PGCOPY\n\xff\r\n\0" + bytes(8)
"""The data that precedes the first row."""
END = b"\xff\xff"
"""The data that follows the last row."""

# The start of a row: the number of fields, the fields queue and epoch, and the length of seq.
_PREFIX = struct.Struct(">hi16siqi")
# All bytes before the payload, in the row for a record that has no headers.
_PLAIN = struct.Struct(f">{_PREFIX.size}sqiqii")
_NULL = -1  # The field length that represents NULL.


def encode(queue: UUID, batch: Sequence[Record]) -> bytes:
    """Return the rows for records of one epoch. `queue` is the value of the column `queue`."""
    prefix = _PREFIX.pack(6, 16, queue.bytes, 8, batch[0].offset[0] if batch else 0, 8)
    if isinstance(batch, PlainRecords):
        times = [int((each - EPOCH_S) * 1e6) for each in batch.times]
        fields = repeat(prefix), batch.seqs, repeat(8), times, repeat(_NULL), map(len, batch.bodies)
        parts = [b""] * (2 * len(batch))
        parts[::2], parts[1::2] = map(_PLAIN.pack, *fields, strict=False), batch.bodies
        return b"".join(parts)
    parts = []
    for (_, seq), body, headers, enqueued_at in batch:
        when = int((enqueued_at - EPOCH_S) * 1e6)
        if headers:
            text = json.dumps(dict(headers)).encode()
            middle = struct.pack(">qiqi", seq, 8, when, len(text))
            parts += prefix, middle, text, len(body).to_bytes(4), body
        else:
            parts += _PLAIN.pack(prefix, seq, 8, when, _NULL, len(body)), body
    return b"".join(parts)
