"""Groups of in-flight items, as returned by reserve_buffer() and reserve_array()."""

import sys

from mpqueue import _native
from mpqueue._checks.loop_variable import is_in_loop_header
from mpqueue._util.numpy_types import Array


class ReservedBatch(_native.Reserved):
    """The bodies of several in-flight items in one buffer.

    The batch supports len(), indexing and iteration, which copy each body to a bytes object. Bodies
    are the stored bytes, even if the queue has a codec. Headers, deduplication keys and attempt
    counts are available only from `Consumer.reserve_many()`.

    ack() and nack() settle all remaining items, or only those at the given positions. A `with`
    block acks on success and nacks on an exception. If an orderly shutdown ends the block, the
    deliveries do not count as attempts; see `Item`. If the batch is garbage-collected, its
    unsettled items are redelivered and a RuntimeWarning is issued.

    If a loop over the batch ends without reaching all of the unsettled items, the `with` block
    returns the unsettled items to the queue and raises `UnsettledItem`. This also applies to a
    `break` or `return` in the last iteration, because the last item may not have been processed. To
    leave the loop on purpose, first call `batch.nack(positions=slice(n, None))`, where `n` is the
    number of items that were processed.
    """

    __module__ = "mpqueue"

    __slots__ = ()

    @property
    def data(self) -> memoryview:
        """A read-only view of the concatenated bodies. It stays valid after the ack."""
        return memoryview(self._data).toreadonly()

    @property
    def offsets(self) -> memoryview:
        """The boundaries of the bodies in `data`, as `len(batch) + 1` int64 values.

        Body i is `data[offsets[i]:offsets[i + 1]]`, as in Apache Arrow's large_binary layout. The
        offsets are recomputed on each access.
        """
        return self._offsets


class ReservedArray(_native.Reserved):
    """Several in-flight items as one numpy array. They are settled as in `ReservedBatch`."""

    __module__ = "mpqueue"

    __slots__ = ("_array",)

    _array: Array

    @property
    def array(self) -> Array:
        """A read-only array that maps the segment file directly.

        The array stays valid after the ack and after the consumer is closed. As long as the array
        exists, the segment file cannot be reused.
        """
        caller = sys._getframe().f_back
        if caller is None or not is_in_loop_header(caller.f_code, caller.f_lasti):
            return self._array
        from mpqueue._core.watched_array import watch

        return watch(self._array, self, caller.f_code)
