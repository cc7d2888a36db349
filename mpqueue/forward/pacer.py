"""Size each write so that it completes in time, even if the link or the sink is slow.

Repeating a write that timed out would fail in the same way forever. The next write is therefore
smaller. A single record cannot be divided, so a large one gets a longer timeout instead.

If a write raises SinkUnavailable after a second or more, it may have timed out, whatever the
message says. A proxy, a server or an `exec:` command may have its own time limit, and each reports
that limit differently. Writes also shrink if they keep failing quickly, because a proxy or server
may limit the size of a request.

An outage or a rate limit causes the same failures as a size or time limit, and smaller writes make
a rate limit worse. Three rules keep writes large in those cases:

- If a write with at least as many records has succeeded before, a failed write is retried several
  times at the same size. It shrinks sooner if it has reached the forwarder's own timeout, or if its
  size in bytes is near or above a size that has already failed.
- After the size has been reduced, each successful write doubles it.
- A size that fails repeatedly and never succeeds is probably above a real limit. Writes stay below
  that size, and try it again at increasing intervals until it succeeds.
"""

import math
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from time import monotonic

from mpqueue._util.plural import count
from mpqueue.forward.record import Record
from mpqueue.forward.sink import BaseSink, SinkUnavailable

_SLOW_S = 1.0  # A write that fails after this long may have reached another program's timeout.
# After a failure, the write size may be divided by this factor. Two other values are multiplied by
# it: the timeout of a single record that has timed out, and the number of writes that must succeed
# before a size that keeps failing is tried again.
_STEP = 4
# The maximum interval, in successful writes, before a size that has failed is tried again. If the
# sink really has a size limit, about one write in this many fails.
_MAX_SUCCESSES_NEEDED = 64
# After this many consecutive failures, a write shrinks even if one with as many records has
# succeeded before. With backoff, the failures take up to 13 seconds, which outlasts most rate
# limits.
_PROVEN_FAILURES = 8
# Two write sizes count as the same if the smaller exceeds this fraction of the larger.
_SIMILAR = 0.75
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
        # The size in bytes of the largest write that failed. Once `_limit` has grown back to this
        # size, the limit is removed.
        self._failed_size = 0
        # The smallest write size, in bytes, that has failed and has not succeeded since then. It
        # may exceed a limit of the sink. It is infinity if there is no such size.
        self._suspect_size = math.inf
        self._successes = 0  # The number of successful writes since the size was last reduced.
        # The number of writes that must succeed before the failed size `_suspect_size` is tried
        # again.
        self._successes_needed = 1
        # The longer timeout to use for a single record, after such a write has timed out, or 0.
        self._extended_s = 0.0
        self._failures = 0  # The number of writes that have failed since the last success.
        self._proven = 0  # The most records that one write has stored.

    @property
    def is_limiting(self) -> bool:
        """Whether a batch may be divided into several writes."""
        return self._limit < math.inf

    def write(self, records: Sequence[Record]) -> int:
        """Pass as many leading records to `Sink.write` as the current size limit allows.

        At least one record is passed. Return the number that the sink has stored.
        """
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
            self._failures += 1
            size = sum(map(_size, records))
            if len(records) <= self._proven and size <= _SIMILAR * self._suspect_size:
                may_be_too_large = self._failures >= _PROVEN_FAILURES
            else:
                may_be_too_large = self._failures > 1 or took >= _SLOW_S
            if may_be_too_large or took >= timeout_s:
                self._shrink(size)
            if self._failures > 1 and len(records) == 1:
                seq, size = records[0].offset[1], len(records[0].body)
                error.args = (f"{error} (next to send: item {seq}, {count(size, 'byte')})",)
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
        self._failures, self._proven = 0, max(self._proven, accepted)
        if self.is_limiting or self._suspect_size < math.inf:
            self._grow(sum(map(_size, records[:accepted])))
        return accepted

    def _shrink(self, size: int) -> None:
        if size > _SIMILAR * self._suspect_size:
            self._successes_needed = min(_STEP * self._successes_needed, _MAX_SUCCESSES_NEEDED)
        else:
            self._successes_needed = 1
        self._successes, self._suspect_size = 0, min(self._suspect_size, size)
        self._limit = min(self._limit, size / _STEP)
        self._failed_size = max(self._failed_size, size)

    def _grow(self, size: int) -> None:
        self._successes += 1
        if size >= self._suspect_size:
            self._suspect_size = math.inf
        doubled = 2 * max(self._limit, size)
        if doubled <= _SIMILAR * self._suspect_size or self._successes >= self._successes_needed:
            self._limit = doubled
        if self._limit >= self._failed_size:
            self._limit, self._failed_size, self._extended_s = math.inf, 0, 0.0


def _size(record: Record) -> int:
    headers = sum(len(name) + len(value) for name, value in record.headers.items())
    return _RECORD_OVERHEAD + len(record.body) + headers
