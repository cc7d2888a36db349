"""Size each write so that it completes in time, even if the link or the sink is slow.

Repeating a write that timed out would fail in the same way forever. The next write is therefore
smaller. A single record cannot be divided, so a large one gets a longer timeout instead.

If a write raises SinkUnavailable after a second or more, it is treated as a timeout, whatever the
message says. A proxy, a server or an `exec:` command may have its own time limit, and each reports
that limit differently. Writes also shrink if they keep failing quickly, because a proxy or server
may limit the size of a request.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from time import monotonic

from mpqueue._model.offset import Offset
from mpqueue._util.plural import count
from mpqueue.forward.record import Record
from mpqueue.forward.sink import BaseSink, SinkUnavailable

_SLOW_S = 1.0  # A write that fails after this long may have reached another program's timeout.
_ASSUMED_TIMEOUT_S = 10.0  # If writes keep failing quickly, each counts as having taken this long.
_STEP = 4  # After a timeout, the write size is divided by this, or the timeout is multiplied by it.
_MIN_GROWTH = 1.01  # Each successful write raises the size limit by at least this factor.
# The lowest transfer rate that a working connection is assumed to have. The timeout for a large
# record is extended to at most its size divided by this rate, so that a stalled write still fails.
_MIN_BYTES_PER_S = 1000
_RECORD_OVERHEAD = 100


class Pacer:
    """Write to a sink. Batches are passed on unchanged until writes time out or keep failing."""

    def __init__(self, sink: BaseSink) -> None:
        self._sink = sink
        self._timeout_s = sink.write_timeout
        self._limit = math.inf  # The maximum size of a write, in bytes.
        # The size of the largest failed write. `_limit` is removed once it has grown to this size.
        self._failed_size = 0
        # The size limit rises quickly as long as writes take less than this many seconds.
        self._target_s = 0.0
        self._extended_s = 0.0  # The timeout for a single large record.
        self._failing = False  # Whether the previous write failed.
        # If the previous write failed and had only one record, this is the record's offset and the
        # write's timeout. It is used to recognize an identical retry.
        self._failed_alone: tuple[Offset, float] | None = None

    @property
    def is_limiting(self) -> bool:
        """Whether a batch may be divided into several writes."""
        return self._limit < math.inf

    def write(self, records: Sequence[Record]) -> int:
        """Call `Sink.write` with one or more leading records, and return its result."""
        timeout_s = self._timeout_s
        if self.is_limiting:
            sizes = list(accumulate(map(_size, records)))
            records = records[: bisect_right(sizes, self._limit) or 1]
            if len(records) == 1:
                timeout_s = max(timeout_s, min(self._extended_s, sizes[0] / _MIN_BYTES_PER_S))
        self._sink.write_timeout = timeout_s
        began = monotonic()
        try:
            accepted = self._sink.write(records)
        except SinkUnavailable as error:
            took = monotonic() - began
            if took >= min(_SLOW_S, timeout_s):
                self._shrink(sum(map(_size, records)), took)
            elif self._failing:
                self._shrink(sum(map(_size, records)), _ASSUMED_TIMEOUT_S)
            if self._failing and len(records) == 1:
                seq, size = records[0].offset[1], len(records[0].body)
                error.args = (f"{error} (next to send: item {seq}, {count(size, 'byte')})",)
            self._failing = True
            self._failed_alone = (records[0].offset, timeout_s) if len(records) == 1 else None
            if took >= timeout_s:
                remedy = "increase --timeout"
                if len(records) == 1:
                    self._extended_s = _STEP * timeout_s
                else:
                    remedy += " or reduce --batch"
                remedy += "; otherwise, check the server's log and free disk space"
                cause = str(error).removesuffix(".")
                error.args = (f"{cause}; if the link or the sink is slow, {remedy}",)
            raise
        finally:
            self._sink.write_timeout = self._timeout_s
        took = monotonic() - began
        if self._failed_alone == (records[0].offset, timeout_s):
            # The record failed and then succeeded with the same timeout, so the cause was an outage
            # and not a slow write. Raise the target duration, so that the size limit rises quickly
            # again. Do not remove the limit at once, because a large write may have caused the
            # outage.
            self._target_s = max(self._target_s, min(2 * took, self._timeout_s))
        self._failing, self._failed_alone = False, None
        if self.is_limiting:
            self._grow(sum(map(_size, records[:accepted])), took)
        return accepted

    def _shrink(self, size: int, took: float) -> None:
        self._limit = min(self._limit, size / _STEP)
        self._failed_size = max(self._failed_size, size)
        self._target_s = min(took, self._timeout_s) / 2

    def _grow(self, size: int, took: float) -> None:
        factor = self._target_s / max(took, self._target_s / 2)  # The size at most doubles.
        self._limit = max(self._limit * _MIN_GROWTH, size * factor)
        if self._limit >= self._failed_size:
            self._limit, self._failed_size, self._extended_s = math.inf, 0, 0.0


def _size(record: Record) -> int:
    headers = sum(len(name) + len(value) for name, value in record.headers.items())
    return _RECORD_OVERHEAD + len(record.body) + headers
