"""A codec that stores NumPy arrays in .npy format and decodes them without copying.

The .npy header is a Python literal of at most 10,000 bytes that gives the dtype, shape and order.
Object arrays require pickle and are rejected. Most queues contain few distinct shapes, so generated
and parsed headers are cached.
"""

import io
from functools import lru_cache
from math import prod
from typing import TYPE_CHECKING, Any

from mpqueue._util.numpy_types import Array, require_array
from mpqueue.codecs.base import Base

if TYPE_CHECKING:
    import numpy as np

_MAGIC = b"\x93NUMPY\x01\x00"
_CACHE_SIZE = 256


class Numpy(Base):
    """Stores NumPy arrays of any shape and any dtype that does not contain Python objects.

    Decoded arrays are read-only views of ``item.body``. With ``consumer(views=True)`` they refer
    directly to the mapped file, and they remain valid after ack and close.

    Args:
        dtype: The only dtype to accept, or None to accept any. The dtype becomes part of the codec
            name, so every process must open the queue with the same one.

    Raises:
        TypeError: The dtype contains Python objects.
    """

    def __init__(self, dtype: Any = None) -> None:
        import numpy

        self._np = numpy
        self._dtype = None if dtype is None else numpy.dtype(dtype)
        self.name = "numpy"
        self._header = lru_cache(_CACHE_SIZE)(self._build_header)
        self._layout = lru_cache(_CACHE_SIZE)(self._parse_header)
        if self._dtype is not None:
            self._arguments = (self._dtype,)
            _reject_objects(self._dtype)
            self.name = f"numpy:{_label(self._dtype)}"

    def encode(self, value: Array, /) -> bytes:
        """Return the array in .npy format. A non-contiguous array costs one extra copy.

        Args:
            value: A numpy array.

        Raises:
            TypeError: The value is not an array, is masked, or has an unsupported dtype.
            ValueError: The dtype differs from the codec's, or its field names are not Latin-1 or
                exceed 10,000 bytes in total.
        """
        require_array(value, "the codec")
        if self._dtype is not None and value.dtype != self._dtype:
            raise ValueError(
                f"the array has dtype {value.dtype}, but this queue has {self._dtype}; use astype()"
            )
        fortran = value.flags.f_contiguous and not value.flags.c_contiguous
        header = self._header(value.dtype, value.shape, fortran)
        return b"".join((header, element_bytes(value.T if fortran else value)))

    def decode(self, body: bytes, /) -> Array:
        """Return a read-only view of the array in `body`, without copying the data.

        Args:
            body: The stored bytes of one item.

        Raises:
            ValueError: The body is not a valid array.
        """
        length = int.from_bytes(body[8:10], "little")
        header = bytes(body[: 10 + length])
        dtype, shape, order, size = self._layout(header)
        if len(body) != len(header) + size:
            raise ValueError(f"expected {size} bytes of array data, got {len(body) - len(header)}")
        if dtype.names:  # Copy the cached dtype, because the application can rename its fields.
            dtype = dtype.newbyteorder("|")
        array: Array = self._np.ndarray(shape, dtype, body, len(header), order=order)
        array.flags.writeable = False
        return array

    def _build_header(self, dtype: np.dtype[Any], shape: tuple[int, ...], fortran: bool) -> bytes:
        _reject_objects(dtype)
        if not dtype.itemsize:
            raise TypeError(f"dtype {dtype} has an item size of zero and cannot be stored")
        form = self._np.lib.format
        out = io.BytesIO()
        fields = {"descr": form.dtype_to_descr(dtype), "fortran_order": fortran, "shape": shape}
        form.write_array_header_1_0(out, fields)
        header = out.getvalue()
        if self._layout(header)[0] != dtype:
            raise TypeError(
                f"dtype {dtype} cannot be written as .npy; convert the array with astype()"
            )
        return header

    def _parse_header(self, header: bytes) -> tuple[Any, ...]:
        if not header.startswith(_MAGIC):
            raise ValueError("the body is not an array in .npy format version 1.0")
        try:
            shape, fortran, dtype = self._np.lib.format.read_array_header_1_0(
                io.BytesIO(header[len(_MAGIC) :])
            )
        except Exception as error:  # This includes the parser's MemoryError on deep nesting.
            raise ValueError(f"numpy cannot read the .npy header: {error}") from error
        if dtype.hasobject:
            raise ValueError(
                "arrays of objects are not decoded, because they would have to be unpickled"
            )
        if self._dtype is not None and dtype != self._dtype:
            raise ValueError(f"the array has dtype {dtype}, but this queue has {self._dtype}")
        if not dtype.itemsize or any(type(length) is not int or length < 0 for length in shape):
            raise ValueError(f"the .npy header has an invalid shape {shape} or dtype {dtype}")
        return dtype, shape, "F" if fortran else "C", prod(shape) * dtype.itemsize


def element_bytes(array: Array) -> memoryview:
    """Return the elements of an array in C order, with zeros in place of any padding.

    The padding can hold private data. In a view such as ``array[["a", "c"]]``, it contains the
    values of the omitted fields.
    """
    import numpy

    data = numpy.ascontiguousarray(array).reshape(-1).view(numpy.uint8)
    if array.dtype.names is not None and (mask := _field_mask(array.dtype)) is not None:
        data = (data.reshape(-1, len(mask)) & mask).reshape(-1)
    return data.data


@lru_cache(_CACHE_SIZE)
def _field_mask(dtype: np.dtype[Any]) -> Array | None:
    """Return a byte mask for one element of `dtype`, or None if the element has no padding.

    The mask is 0 for padding bytes and 255 for data bytes.
    """
    import numpy

    record = dtype.base  # This differs from `dtype` if the element is a subarray.
    if record.fields is None or record.kind != "V":
        return None
    mask = numpy.zeros(record.itemsize, numpy.uint8)
    for field, offset, *_ in record.fields.values():
        nested = _field_mask(field)
        mask[offset : offset + field.itemsize] |= 255 if nested is None else nested
    return None if mask.all() else numpy.tile(mask, prod(dtype.shape))


def _label(dtype: np.dtype[Any]) -> str:
    """Return the dtype string for the codec name, or a hash for a structured or long dtype."""
    if dtype.fields is None and dtype.subdtype is None and len(dtype.str) <= 25:
        return dtype.str
    # Import hashlib on demand, because it loads OpenSSL, which most programs do not need.
    from hashlib import blake2b

    return blake2b(repr(dtype.descr).encode(), digest_size=8).hexdigest()


def _reject_objects(dtype: np.dtype[Any]) -> None:
    if dtype.hasobject:
        raise TypeError(f"dtype {dtype} holds objects, which need pickle; use a fixed-size dtype")
