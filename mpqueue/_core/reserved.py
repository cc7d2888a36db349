"""What reserve_buffer() and reserve_array() return: many items in hand, in one object."""

from mpqueue import _native
from mpqueue._util.numpy_types import Array

__all__ = ["ReservedArray", "ReservedBatch"]


class ReservedBatch(_native.Reserved):
    """The bodies of many items in one buffer, without an object for each.

    `len(batch)`, `batch[i]` (one body, as new bytes) and iteration work; `batch.seqs` has the seqs.
    `ack()` and `nack()` settle all that is still in hand, or with positions only those. In a `with`
    block a normal end acks and an exception nacks. Dropped unsettled, the items are ready again,
    with a RuntimeWarning. Headers, keys and attempts are not kept: reserve_many() has them.

    Bodies are the stored bytes, as `item.body`, also where the queue has a codec.
    """

    __module__ = "mpqueue"

    __slots__ = ()

    @property
    def data(self) -> memoryview:
        """All bodies, one behind the other; read-only, and valid for as long as it is held."""
        return memoryview(self._data).toreadonly()

    @property
    def offsets(self) -> memoryview:
        """Where each body begins in `data`, and where the last one ends: len() + 1 int64 numbers.

        Body i is `data[offsets[i]:offsets[i + 1]]`, the layout of Apache Arrow's large_binary.
        Made anew at each access.
        """
        return self._offsets


class ReservedArray(_native.Reserved):
    """Records in hand, as one numpy array.

    `array` is read-only and lies in the segment itself. It stays valid after ack and close, and
    keeps its segment file from being used again. The rest is as in ReservedBatch.
    """

    __module__ = "mpqueue"

    __slots__ = ("array",)

    array: Array
