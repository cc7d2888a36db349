"""Each codec round-trips valid values and rejects malformed input.

Hypothesis generates both the values and the malformed bodies. Decoders are tested with bytes and
with read-only memoryviews, because a consumer can deliver either.
"""

import contextlib
import dataclasses
import io
import os
import pickle
import struct
import sys
import threading
from collections.abc import Callable
from compression import zstd
from pathlib import Path
from typing import Any

import msgspec
import numpy
import pytest
from hypothesis import HealthCheck, example, given, reject, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from conftest import OpenQueue
from instruments import exhaustive
from mpqueue import codecs


class Job(msgspec.Struct):
    number: int
    name: str = ""


FLOATS = st.floats(allow_nan=False, allow_infinity=False)
TEXT = st.text(st.characters(exclude_categories=["Cs"]))
# Disable Hypothesis's time limits so that the tests pass on a busy machine.
no_deadline = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
LEAVES = st.none() | st.booleans() | st.integers(-(1 << 63), (1 << 64) - 1) | FLOATS | TEXT


def _trees(leaves: st.SearchStrategy[Any], keys: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.recursive(
        leaves, lambda inner: st.lists(inner, max_size=4) | st.dictionaries(keys, inner, max_size=4)
    )


JSON = _trees(LEAVES, TEXT)
PACKED = _trees(LEAVES | st.binary(), TEXT | st.integers(-5, 5) | st.binary())
JOBS = st.builds(Job, st.integers(-(1 << 63), (1 << 63) - 1), TEXT)
DTYPES = (
    arrays.boolean_dtypes()
    | arrays.integer_dtypes(endianness="?")
    | arrays.floating_dtypes(endianness="?")
    | arrays.complex_number_dtypes()
    | arrays.datetime64_dtypes()
    | arrays.byte_string_dtypes(min_len=1)
    | arrays.unicode_string_dtypes(min_len=1)
)
ARRAYS = arrays.arrays(
    DTYPES | arrays.array_dtypes(DTYPES, max_size=3, allow_subarrays=True),
    arrays.array_shapes(min_dims=0, max_dims=4, min_side=0, max_side=4),
)


def round_trip(codec: codecs.Codec[Any], value: Any) -> tuple[Any, Any]:
    """Encode `value` and return it decoded twice, from bytes and from a memoryview."""
    body = bytes(memoryview(codec.encode(value)))
    return codec.decode(body), codec.decode(memoryview(body))  # type: ignore[arg-type]


CODECS: dict[str, tuple[Callable[[], codecs.Codec[Any]], st.SearchStrategy[Any]]] = {
    "json": (codecs.Json, JSON),
    "msgpack": (codecs.Msgpack, PACKED),
    "msgspec-json": (lambda: codecs.Msgspec(Job), JOBS),
    "msgspec-msgpack": (lambda: codecs.Msgspec(Job, "msgpack"), JOBS),
    "unsafe-pickle": (codecs.UnsafePickle, PACKED | st.frozensets(LEAVES)),
    "json+zstd": (lambda: codecs.Zstd(codecs.Json(), level=1), JSON),
    "bytes+zstd": (codecs.Zstd, st.binary(max_size=10_000)),
}


@pytest.mark.parametrize("examples", [25, *exhaustive(100)])
@pytest.mark.parametrize("name", CODECS)
def test_values_round_trip(name: str, examples: int) -> None:
    @settings(no_deadline, max_examples=examples)
    @given(data=st.data())
    def check(data: st.DataObject) -> None:
        make, values = CODECS[name]
        value = data.draw(values)
        for decoded in round_trip(make(), value):
            assert decoded == value
            assert type(decoded) is type(value)

    check()


@pytest.mark.extended
@pytest.mark.parametrize("examples", [25, *exhaustive(100)])
def test_arrays_round_trip_read_only_with_dtype_and_shape(examples: int) -> None:
    @settings(no_deadline, max_examples=examples)
    @given(array=ARRAYS, order=st.sampled_from("CF"), step=st.sampled_from([1, 2, -1]))
    @example(array=numpy.zeros((3, 0), "<f8"), order="F", step=-1)
    @example(array=numpy.array(7, ">i4"), order="C", step=1)
    def check(array: numpy.ndarray[Any, Any], order: Any, step: int) -> None:
        try:
            codecs.Numpy().encode(array)
        except UnicodeEncodeError:  # Field names outside Latin-1 have their own test.
            reject()
        array = numpy.asarray(array, order=order)
        if array.ndim:
            array = array[::step]
        for codec in (codecs.Numpy(), codecs.Numpy(array.dtype), codecs.Zstd("numpy")):
            for decoded in round_trip(codec, array):
                assert (decoded.dtype, decoded.shape) == (array.dtype, array.shape)
                assert decoded.tobytes() == array.tobytes()
                assert not decoded.flags.writeable
                with pytest.raises(ValueError, match="WRITEABLE"):
                    decoded.flags.writeable = True
            own = bytearray(codec.encode(array))  # A wrapping codec may pass a writable buffer.
            assert not codec.decode(own).flags.writeable  # type: ignore[arg-type]

    check()


def test_arrays_are_stored_as_npy_and_decoded_without_a_copy() -> None:
    array = numpy.arange(12, dtype="<u2").reshape(3, 4)
    body = codecs.Numpy().encode(array)
    assert numpy.array_equal(numpy.load(io.BytesIO(body), allow_pickle=False), array)
    saved = io.BytesIO()
    numpy.save(saved, array)
    assert numpy.array_equal(codecs.Numpy().decode(saved.getvalue()), array)
    assert numpy.shares_memory(codecs.Numpy().decode(body), numpy.frombuffer(body, "u1"))


@pytest.mark.parametrize(
    "value",
    [
        [1, 2],
        3.0,
        b"x",
        numpy.float64(3),
        numpy.array([object()]),
        numpy.array([(1, None)], dtype=[("a", "i4"), ("b", "O")]),
        numpy.ma.masked_array([1, 2], mask=[0, 1]),
        numpy.zeros(3, "V0"),
    ],
    ids=lambda value: f"{type(value).__name__}-{getattr(value, 'dtype', '')}",
)
def test_numpy_rejects_values_other_than_plain_arrays(value: Any) -> None:
    with pytest.raises(TypeError, match=r"needs a numpy array|objects|item size of zero"):
        codecs.Numpy().encode(value)


def test_renaming_the_fields_of_a_decoded_array_does_not_affect_later_items() -> None:
    codec, array = codecs.Numpy(), numpy.zeros(1, [("a", ">i4"), ("b", [("c", "<i2")], 2)])
    first = codec.decode(body := codec.encode(array))
    first.dtype["b"].base.names = ("z",)
    first.dtype.names = ("x", "y")
    assert codec.decode(body).dtype.descr == array.dtype.descr


@pytest.mark.parametrize("bad", [-1, float("nan")])
def test_invalid_max_size_is_rejected(bad: Any) -> None:
    with pytest.raises(ValueError, match="max_size must be"):
        codecs.Zstd("bytes", max_size=bad)


def test_field_names_that_npy_cannot_store_are_rejected() -> None:
    with pytest.raises(ValueError, match="latin-1"):
        codecs.Numpy().encode(numpy.zeros(1, [("\u0100", "i4")]))
    with pytest.raises(ValueError, match="Header info length"):
        codecs.Numpy().encode(numpy.zeros(1, [(f"{i:0>100}", "i4") for i in range(200)]))


def test_fixed_dtype_is_enforced_on_encode_and_decode() -> None:
    fixed = codecs.Numpy("<f4")
    assert fixed.name == "numpy:<f4"
    with pytest.raises(ValueError, match="float64"):
        fixed.encode(numpy.zeros(2))
    with pytest.raises(ValueError, match="float64"):
        fixed.decode(codecs.Numpy().encode(numpy.zeros(2)))
    one, other = [("a", "<i4"), ("b", "<f8")], [("a", "<i4"), ("c", "<f8")]
    names = {codecs.Numpy(one).name, codecs.Numpy(other).name, codecs.Numpy("<M8[ns]").name}
    assert len(names) == 3
    assert all(len(name) <= 31 for name in names)
    with pytest.raises(TypeError, match="objects"):
        codecs.Numpy("O")


def test_npy_header_caches_are_bounded() -> None:
    codec = codecs.Numpy()
    for length in range(1000):
        assert codec.decode(codec.encode(numpy.zeros(length, "u1"))).shape == (length,)
    assert codec._header.cache_info().currsize <= 256
    assert codec._layout.cache_info().currsize <= 256


# ---- malformed input ----------------------------------------------------------------------------


def _npy(header: bytes, body: bytes = b"", version: bytes = b"\1\0") -> bytes:
    return b"\x93NUMPY" + version + struct.pack("<H", len(header)) + header + body


NPY = [
    _npy(b"{'descr': '<i4', 'fortran_order': False, 'shape': (3,), }\n", b"short"),
    _npy(b"{'descr': '<i4', 'fortran_order': False, 'shape': (-1, -1), }\n", b"1234"),
    _npy(b"{'descr': '<i4', 'fortran_order': False, 'shape': (1 << 70,), }\n"),
    _npy(b"{'descr': '<i4', 'fortran_order': False, 'shape': (%d,), }\n" % (1 << 70)),
    _npy(b"{'descr': '<i4', 'fortran_order': False, 'shape': (True,), }\n", b"1234"),
    _npy(b"{'descr': '|V0', 'fortran_order': False, 'shape': (5,), }\n"),
    _npy(b"{'descr': '|O', 'fortran_order': False, 'shape': (1,), }\n", pickle.dumps([1])),
    _npy(b"-" * 9000 + b"1"),
    _npy(b"(" * 9000),
    _npy(b"[" * 50 + b"]" * 50),
    _npy(b"{}"),
    _npy(b"{'descr': '<i4', 'fortran_order': False, 'shape': (), }\n", b"1234", b"\3\0"),
    b"\x93NUMPY\1\0\xff\xff",
]
DECODE_ERRORS = (ValueError, TypeError, RecursionError, msgspec.MsgspecError, zstd.ZstdError)
DECODERS: dict[str, codecs.Codec[Any]] = {
    "json": codecs.Json(),
    "msgpack": codecs.Msgpack(),
    "msgspec-json": codecs.Msgspec(Job),
    "msgspec-msgpack": codecs.Msgspec(Job, "msgpack"),
    "numpy": codecs.Numpy(),
    "json+zstd": codecs.Zstd("json"),
    "numpy+zstd": codecs.Zstd("numpy"),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", DECODERS)
@no_deadline
@given(body=st.binary() | st.sampled_from(NPY) | st.builds(_npy, st.binary(), st.binary()))
@example(body=b"")
@example(body=b"[" * 100_000)
@example(body=b"\x91" * 100_000)
def test_arbitrary_bytes_decode_or_raise_a_decoding_error(name: str, body: bytes) -> None:
    """In particular, bad input must not raise MemoryError, which is treated as a system failure."""
    decode = DECODERS[name].decode
    for form in (body, memoryview(body)):
        with contextlib.suppress(*DECODE_ERRORS):
            decode(form)  # type: ignore[arg-type]


@pytest.mark.parametrize("body", NPY)
def test_malformed_arrays_are_refused(body: bytes) -> None:
    with pytest.raises(ValueError, match=r"header|shape|array data|version|objects"):
        codecs.Numpy().decode(body)


def test_object_arrays_are_rejected_on_decode() -> None:
    body = _npy(b"{'descr': '|O', 'fortran_order': False, 'shape': (1,), }\n", bytes(8))
    with pytest.raises(ValueError, match="would have to be unpickled"):
        codecs.Numpy().decode(body)


@pytest.mark.parametrize(
    ("name", "body"),
    [
        ("json", b"NaN"),
        ("json", b"[1] [2]"),
        ("json", b'"\xff"'),
        ("json", '{"a": 1}'.encode("utf-16")),
        ("msgpack", b"\x01\x02"),
        ("msgspec-json", b'{"number": "1"}'),
        ("msgspec-json", b"{}"),
        ("msgspec-msgpack", b"\x81\xa6number\xa11"),
        ("json+zstd", b"{}"),
        ("json+zstd", zstd.compress(b"{}") + b"x"),
        ("json+zstd", zstd.compress(b"{}") + zstd.compress(b"")),
        ("json+zstd", zstd.compress(b"{}")[:-1]),
        (
            "json+zstd",
            zstd.compress(b"{}", options={zstd.CompressionParameter.content_size_flag: 0}),
        ),
    ],
)
def test_nearly_valid_bodies_are_rejected(name: str, body: bytes) -> None:
    with pytest.raises(DECODE_ERRORS):
        DECODERS[name].decode(body)


@pytest.mark.parametrize("value", [float("nan"), float("inf"), "\ud800", {1, 2}, b"bytes"])
def test_json_rejects_values_outside_standard_json(value: object) -> None:
    with pytest.raises((ValueError, TypeError)):
        codecs.Json().encode([value])


# ---- compression --------------------------------------------------------------------------------


def test_max_size_is_enforced_on_encode_and_decode() -> None:
    narrow, wide = codecs.Zstd("bytes", max_size=100), codecs.Zstd("bytes")
    assert narrow.decode(narrow.encode(b"x" * 100)) == b"x" * 100
    with pytest.raises(ValueError, match="max_size is 100"):
        narrow.encode(b"x" * 101)
    with pytest.raises(ValueError, match="max_size is 100"):
        narrow.decode(wide.encode(b"x" * 101))
    assert len(wide.encode(bytes(100_000))) < 100
    with pytest.raises(ValueError, match="level"):
        codecs.Zstd("bytes", level=100)


def test_zstd_codec_is_thread_safe() -> None:
    codec = codecs.Zstd("bytes")
    failures: list[object] = []
    together = threading.Barrier(4)

    def work(index: int) -> None:
        body = os.urandom(1 << 16) + bytes([index]) * (1 << 18)
        together.wait()
        for _ in range(50):
            if codec.decode(codec.encode(body)) != body:
                failures.append(index)

    threads = [threading.Thread(target=work, args=(index,)) for index in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failures


# ---- names --------------------------------------------------------------------------------------

ALL = [
    codecs.Bytes(),
    codecs.Json(),
    codecs.Msgpack(),
    codecs.Msgspec(Job),
    codecs.Msgspec(Job, "msgpack", schema="v2"),
    codecs.Numpy(),
    codecs.Numpy([("a", "<i4")]),
    codecs.UnsafePickle(),
    codecs.Zstd("numpy", 5, 1000),
    codecs.Zstd(codecs.Msgspec(Job, schema="v3")),
]


@pytest.mark.parametrize("codec", ALL, ids=repr)
def test_codecs_support_pickle_equality_hash_and_repr(codec: codecs.Codec[Any]) -> None:
    copy = pickle.loads(pickle.dumps(codec))
    assert copy == codec
    assert hash(copy) == hash(codec)
    assert repr(copy) == repr(codec)
    assert copy.name == codec.name
    assert [other for other in ALL if other == codec] == [codec]


@pytest.mark.parametrize("name", ["bytes", "json", "msgpack", "numpy", "unsafe-pickle"])
def test_codecs_are_found_by_name(name: str) -> None:
    assert codecs.lookup(name).name == name
    assert codecs.lookup(name + "+zstd") == codecs.Zstd(codecs.lookup(name))


def test_codec_name_identifies_the_stored_format() -> None:
    assert codecs.Msgspec(Job).name == codecs.Json().name == "json"
    assert codecs.Msgspec(Job, "msgpack").name == codecs.Msgpack().name == "msgpack"
    assert codecs.Msgspec(Job, schema="job-2").name == "json:job-2"
    with pytest.raises(ValueError, match="'json' or 'msgpack'"):
        codecs.Msgspec(Job, "yaml")  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("name", "message"),
    [("jsno", "use bytes, json"), ("pickle", "unsafe-pickle"), ("", "1 to 31")],
)
def test_unknown_codec_name_raises_a_helpful_error(name: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        codecs.lookup(name)


def test_a_missing_library_names_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "msgpack", None)
    with pytest.raises(ImportError, match=r"pip install 'mpqueue\[msgpack\]'"):
        codecs.Msgpack()


def test_a_python_without_zstd_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("compression.zstd")
    monkeypatch.setitem(sys.modules, "compression.zstd", None)
    with pytest.raises(ImportError, match="use a Python that was built with libzstd"):
        codecs.Zstd()


def test_zstd_reads_the_frames_that_earlier_versions_wrote() -> None:
    frame = bytes.fromhex("28b52ffd20797d0000405b22616263222c5d01002e693102")
    assert codecs.Zstd("json").decode(frame) == ["abc"] * 20


def test_zstd_rejects_a_frame_that_understates_its_size() -> None:
    frame = bytearray(zstd.compress(bytes(200)))
    assert frame[5] == 200  # This byte of a small frame is its uncompressed size.
    frame[5] = 10
    with pytest.raises(DECODE_ERRORS):
        codecs.Zstd(max_size=100).decode(bytes(frame))


def test_optional_libraries_are_imported_lazily(
    run_python: Callable[..., str], tmp_path: Path
) -> None:
    run_python(
        """
        import sys
        import mpqueue.codecs
        heavy = {"msgpack", "msgspec", "numpy", "compression.zstd"}
        assert not heavy & set(sys.modules), heavy & set(sys.modules)
        with mpqueue.Queue(sys.argv[1], codec="json") as q:
            q.put({"a": 1})
        assert not heavy & set(sys.modules), heavy & set(sys.modules)
        mpqueue.destroy(sys.argv[1])
        """,
        tmp_path / "spool",
    )


def test_a_custom_comparison_does_not_hide_a_changed_value() -> None:
    fields = [("value", float | None)]
    reading = msgspec.defstruct("Reading", fields, namespace={"__eq__": lambda *_: True})
    with pytest.raises(ValueError, match="JSON"):
        codecs.Msgspec(reading).encode(reading(float("nan")))


class Prefixed(codecs.Json):
    def __init__(self, prefix: bytes = b"") -> None:
        super().__init__()
        self.prefix = prefix


class Reversed(codecs.Msgspec[int]):
    def encode(self, value: int, /) -> bytes:
        return super().encode(value)[::-1]

    def decode(self, body: bytes, /) -> int:
        return super().decode(body[::-1])


def test_pickling_keeps_the_arguments_of_a_subclass() -> None:
    for codec in (Prefixed(b"v2"), Prefixed(prefix=b"v2")):
        assert pickle.loads(pickle.dumps(codec)).prefix == b"v2"


def test_a_subclass_of_msgspec_can_override_decode() -> None:
    codec = Reversed(int)
    for reader in (codec, pickle.loads(pickle.dumps(codec))):
        assert reader.decode(codec.encode(12)) == 12


@dataclasses.dataclass(frozen=True)
class Frozen(codecs.Bytes):
    version: int


class Allocated(codecs.Zstd[object]):
    def __new__(cls, *args: object) -> Allocated:
        return super().__new__(cls)


def test_a_subclass_can_be_frozen_or_define_new() -> None:
    for codec in (Allocated("json"), Frozen(2)):
        assert pickle.loads(pickle.dumps(codec)) == codec


def test_bytes_accepts_only_the_arguments_of_a_mixin() -> None:
    mixin = dataclasses.make_dataclass("Mixin", ["version"])
    assert type("Mixed", (codecs.Bytes, mixin), {})(2).version == 2
    with pytest.raises(TypeError):
        codecs.Bytes(2)


def test_equality_includes_the_arguments_of_a_subclass() -> None:
    assert Prefixed(b"v1") == Prefixed(b"v1") != Prefixed(b"v2")


def test_pickling_ignores_later_changes_to_a_list_of_fields() -> None:
    codec = codecs.Numpy(fields := [("a", "i4")])
    fields.append(("b", "i4"))
    assert pickle.loads(pickle.dumps(codec)) == codec


@pytest.mark.parametrize("layout", ["C", "Fortran", "strided", "nested"])
def test_the_omitted_fields_of_a_view_are_not_stored(open_queue: OpenQueue, layout: str) -> None:
    table = numpy.array([[(1, b"secret", 2, b"secret")] * 2] * 4, "i4,S6,i2,S6")
    view = table[["f0", "f2"]]
    nested = view.view([("pair", view.dtype, 2)])
    value = {"C": view, "Fortran": view.T, "strided": view[::2], "nested": nested}[layout]
    body = codecs.Numpy().encode(value)
    assert b"secret" not in body
    assert numpy.array_equal(codecs.Numpy().decode(body), value)
    with open_queue() as q, q.consumer() as consumer:
        q.put_array(value)
        assert consumer.take(0).body.startswith(b"\1" + bytes(9) + b"\2" + bytes(7))
    assert (table["f1"] == b"secret").all()
