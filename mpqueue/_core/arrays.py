"""Put the rows of a numpy array as items of equal length, and reserve them as one array.

To store an entire array as one item, with its dtype and shape, use the "numpy" codec instead.
"""

from typing import Any

import numpy
from numpy.typing import DTypeLike, NDArray

from mpqueue import _native
from mpqueue._core.reserved import ReservedArray
from mpqueue._core.stdlib_compat import check_timeout
from mpqueue._util.numpy_types import require_array
from mpqueue.codecs.arrays import Numpy, element_bytes

_ROWS_MAX = 2**32 - 1
_NPY = Numpy()


def put(
    queue: _native.Queue[Any],
    array: NDArray[Any],
    atomic: bool,
    timeout: float | None,
    delay: float | None,
) -> range | list[range]:
    """Implement Queue.put_array()."""
    _refuse_codec(queue, queue._encode)
    require_array(array, "put_array()")
    if array.dtype.hasobject:
        raise TypeError(
            f"dtype {array.dtype} contains Python objects, which have no raw bytes; convert the "
            "array to a fixed-size dtype with astype()"
        )
    if not array.ndim:
        raise ValueError("a 0-dimensional array has no rows; use put(array.tobytes())")
    if not len(array):
        return range(0) if atomic else []
    size = array.nbytes // len(array)
    if not size:
        raise ValueError(
            f"rows of shape {array.shape[1:]} and dtype {array.dtype} have no bytes; pass an "
            "array whose rows are not empty"
        )
    return queue._put_rows(element_bytes(array), size, atomic, timeout, delay)


def reserve(
    consumer: _native.Consumer[Any], n: int, dtype: DTypeLike, timeout: float | None
) -> ReservedArray:
    """Implement Consumer.reserve_array()."""
    queue = consumer.queue
    _refuse_codec(queue, queue._decode)
    kind = _plain_dtype(dtype)
    if n < 1:
        raise ValueError(f"reserve_array() requires n >= 1, not {n}")
    check_timeout(timeout)
    try:
        found = consumer._reserve_run(ReservedArray, min(n, _ROWS_MAX), kind.itemsize, timeout)
    except ValueError as error:
        if type(error) is ValueError:  # Only a plain ValueError means a wrong item length.
            _nack_other_length(consumer, kind.itemsize)
        raise
    row = numpy.empty(1, kind)  # numpy turns a shape in the dtype into extra dimensions.
    shape, strides = (len(found), *row.shape[1:]), (found._stride, *row.strides[1:])
    found._array = numpy.ndarray(shape, row.dtype, found._data, 0, strides)
    return found


def _nack_other_length(consumer: _native.Consumer[Any], size: int) -> None:
    """Nack the next item and raise ValueError, unless its body has `size` bytes.

    reserve_array() cannot return an item of the wrong length, so that item would block all later
    ones. The nack lets the queue delay it by the backoff, and dead-letter it at `max_attempts`.
    """
    if (item := consumer.reserve(0)) is None:
        return
    # If this item has the right length, another thread has reserved the one that did not.
    if len(item.body) == size:
        item.release()
        return
    problem = f"the next item, seq {item.seq}, has {len(item.body)} bytes, not {size}"
    item.nack(reason=f"the item has {len(item.body)} bytes, not {size}")
    raise ValueError(
        f"{consumer.queue.path}: {problem}, so it was nacked; correct the dtype, or use reserve() "
        "if the items can have different lengths"
    ) from None


def of_item(item: _native.Item[Any], dtype: DTypeLike | None) -> NDArray[Any]:
    """Implement Item.array(). The C extension calls this function."""
    value = item.value  # Decoding also decrypts and authenticates the item.
    if isinstance(value, numpy.ndarray):
        if dtype is None:
            view = value.view()
            view.flags.writeable = False
            return view
        value = value.tobytes()
    body: Any = value if isinstance(value, (bytes, bytearray, memoryview)) else item.body
    if dtype is None:
        try:
            return _NPY.decode(body)
        except ValueError as error:
            raise ValueError(
                f"item {item.seq} is not in the .npy format ({error}); "
                "pass the element type, as in item.array(dtype)"
            ) from None
    kind = _plain_dtype(dtype)
    if len(body) % kind.itemsize:
        raise ValueError(
            f"item {item.seq} has {len(body)} bytes, which is not a multiple of the size of "
            f"{kind} ({kind.itemsize} bytes); pass the dtype that the producer used"
        )
    array: NDArray[Any] = numpy.ndarray((len(body) // kind.itemsize,), kind, body)
    array.flags.writeable = False
    return array


def _plain_dtype(dtype: DTypeLike) -> numpy.dtype[Any]:
    kind = numpy.dtype(dtype)
    if kind.hasobject or not 0 < kind.itemsize < 2**32:
        raise TypeError(
            f"dtype {kind} must have a nonzero size below 4 GiB and contain no Python objects"
        )
    return kind


def _refuse_codec(queue: _native.Queue[Any], hook: object) -> None:
    if hook is not None:
        raise TypeError(
            "array rows are stored without encoding, but this queue's codec is "
            f"{queue._options()['codec']!r}; use put() and reserve(), or open it with raw=True"
        )
