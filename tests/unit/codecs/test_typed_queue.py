"""A queue with a codec encodes values on put and decodes them on delivery.

An encoding error leaves the queue unchanged, and an undecodable item stays in the queue. The tests
insert undecodable bodies and malicious pickles through a raw handle.
"""

import gc
import io
import os
import pickle
import threading
from compression import zstd
from pathlib import Path
from typing import Any

import msgspec
import numpy
import pytest

import mpqueue
from conftest import OpenQueue, RunPython
from mpqueue import codecs


class Job(msgspec.Struct):
    number: int


class Counting:
    """A JSON codec that counts its calls."""

    name = "json"

    def __init__(self) -> None:
        self.encoded = self.decoded = 0
        self._json = codecs.Json()

    def encode(self, value: Any) -> bytes:
        self.encoded += 1
        return self._json.encode(value)

    def decode(self, body: bytes) -> Any:
        self.decoded += 1
        return self._json.decode(body)


def _put_raw(open_queue: OpenQueue, *bodies: bytes) -> None:
    with open_queue(raw=True) as raw:
        raw.put_many(bodies)


# ---- encoding and decoding ----------------------------------------------------------------------


def test_every_put_method_encodes_and_every_read_method_decodes(open_queue: OpenQueue) -> None:
    q = open_queue(codec="json")
    q.put({"a": [1, None]})
    q.put([], headers={"k": "v"})
    q.put_nowait("text", on_full="drop")
    q.put_nowait(3)
    q.put_many([4.5, True])
    q.put_many(iter([None]), atomic=False)
    with q.batch() as batch:
        batch.append({})
        batch.append(8)
    wanted = [{"a": [1, None]}, [], "text", 3, 4.5, True, None, {}, 8]
    with mpqueue.inspect(q.path) as view:
        assert [r.body for r in view.items()][:3] == [b'{"a":[1,null]}', b"[]", b'"text"']
    with q.consumer() as c:
        peeked = c.peek()
        assert peeked is not None
        assert peeked.value == wanted[0]
        items = c.reserve_many(9)
        assert [item.value for item in items] == wanted
        assert items[1].headers == {"k": "v"}
        assert items[0].body == b'{"a":[1,null]}'
        assert isinstance(items[0], mpqueue.Item)
        c.rewind()
        assert [item.value for item in c.drain(ack="on_read")] == wanted
    assert len(q) == 0


def test_get_take_and_on_read_return_decoded_values(open_queue: OpenQueue) -> None:
    q = open_queue(codec="json")
    q.put_many([None, {"a": 1}, [2], 3])
    assert q.get() is None  # None is an ordinary value here.
    assert q.get_nowait() == {"a": 1}
    q.task_done()
    q.task_done()
    c = q._own_consumer()
    assert c is not None
    assert c.take().value == [2]
    assert [item.value for item in c.follow("on_read") if q.seal() is None] == [3]
    assert q.join(timeout=0)


def test_value_is_decoded_lazily_and_cached(open_queue: OpenQueue) -> None:
    codec = Counting()
    q = open_queue(codec=codec)
    q.put_many([[1], [2]])
    assert codec.encoded == 2
    with q.consumer() as c:
        first, second = c.reserve_many(2)
        assert first.value is first.value
        assert codec.decoded == 1
        first.ack()
        assert first.value == [1]
        second.ack()
    assert codec.decoded == 1


def test_concurrent_threads_get_the_same_value_object(open_queue: OpenQueue) -> None:
    """A barrier forces both threads to be inside the decoder at the same time."""
    both = threading.Barrier(2)

    class Slow(Counting):
        def decode(self, body: bytes) -> Any:
            both.wait()
            return super().decode(body)

    q = open_queue(codec=Slow())
    q.put([])
    values: list[Any] = []
    with q.consumer() as c, c.reserve() as item:
        threads = [threading.Thread(target=lambda: values.append(item.value)) for _ in range(2)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert values[0] is values[1]


def test_without_a_codec_the_value_is_the_body(open_queue: OpenQueue) -> None:
    for q in (open_queue(), open_queue(codec="bytes"), open_queue(raw=True)):
        q.put(b"x")
        with q.consumer() as c, c.reserve() as item:
            assert item.value is item.body
            assert item.value == b"x"
        assert (q._encode, q._decode, q.options.codec) == (None, None, "bytes")


def test_batch_encodes_on_append_and_survives_an_encoding_error(open_queue: OpenQueue) -> None:
    codec = Counting()
    q = open_queue(codec=codec)
    job = {"a": 1}
    with q.batch() as batch:
        batch.append(job)
        job["a"] = 2
        with pytest.raises(TypeError):
            batch.append(object())
        batch.append(3)
    assert codec.encoded == 3
    assert [q.get(), q.get()] == [{"a": 1}, 3]


def test_batch_copies_a_buffer_that_the_codec_passes_through(open_queue: OpenQueue) -> None:
    q = open_queue(codec=codecs.Bytes())
    body = bytearray(b"before")
    with q.batch() as batch:
        batch.append(body)
        body[:] = b"after!"
    assert q.get() == b"before"


def test_structs_are_checked_when_they_are_decoded(open_queue: OpenQueue) -> None:
    q = open_queue(codec=codecs.Msgspec(Job))
    q.put(Job(1))
    open_queue(codec="json").put({"number": "no number"})
    assert q.get() == Job(1)
    with pytest.raises(mpqueue.CodecError, match="Expected `int`, got `str`") as error:
        q.get()
    assert isinstance(error.value.__cause__, msgspec.ValidationError)
    assert error.value.item is not None
    error.value.item.ack()


def test_array_views_point_into_the_segment_and_stay_valid_after_close(
    open_queue: OpenQueue, on_overlayfs: bool
) -> None:
    q = open_queue(codec="numpy")
    array = numpy.arange(5000, dtype="<f8").reshape(50, 100)
    q.put(array)
    with q.consumer(views=True) as c:
        with c.reserve() as item:
            value, body = item.value, memoryview(item.body)
        address = value.__array_interface__["data"][0]
    q.checkpoint()
    q.close()
    assert numpy.array_equal(value, array)
    assert not value.flags.writeable
    at = numpy.frombuffer(body, "u1").__array_interface__["data"][0]
    assert at < address < at + len(body)
    assert on_overlayfs or any(
        int(line.split("-")[0], 16) <= address < int(line.split("-")[1].split()[0], 16)
        for line in Path("/proc/self/maps").read_text().splitlines()
        if "segment-" in line or "spool" in line
    )


@pytest.mark.parametrize("codec", ["json", "msgpack", "unsafe-pickle", "json+zstd"])
def test_views_are_decoded_too(open_queue: OpenQueue, codec: str) -> None:
    q = open_queue(codec=codec)
    q.put({"a": "b" * 1000})
    with q.consumer(views=True) as c, c.reserve() as item:
        assert isinstance(item.body, memoryview)
        assert item.value == {"a": "b" * 1000}


# ---- encoding errors ----------------------------------------------------------------------------


def test_encoding_error_leaves_the_queue_unchanged(open_queue: OpenQueue) -> None:
    q = open_queue(codec="json")
    q.put(1)
    before = q.stats()
    bad = object()
    calls = [
        lambda: q.put(bad),
        lambda: q.put_nowait(bad),
        lambda: q.put_many([1, 2, bad]),
        lambda: q.put_many([1, 2, bad], atomic=False),
        lambda: q.put_many([float("nan")]),
        lambda: q.put(bad, on_full="drop"),
    ]
    for call in calls:
        with pytest.raises((TypeError, ValueError)) as error:
            call()
        assert getattr(error.value, "accepted", 0) == 0
    with pytest.raises(TypeError), q.batch() as batch:
        batch.append(1)
        batch.append(bad)
    assert batch.seqs is None
    after = q.stats()
    assert after.next_seq == before.next_seq
    assert (after.depth, after.items_dropped) == (1, 0)


def test_encoder_that_returns_non_bytes_puts_nothing(open_queue: OpenQueue) -> None:
    class Text(Counting):
        def encode(self, value: Any) -> Any:
            return value

    q = open_queue(codec=Text())
    for value in ("text", 5, None):
        with pytest.raises(TypeError):
            q.put(value)
        with pytest.raises(TypeError):
            q.put_many([b"1", value])
        with pytest.raises(TypeError), q.batch() as batch:
            batch.append(value)
    assert len(q) == 0


# ---- decoding errors ----------------------------------------------------------------------------


def test_undecodable_item_stays_in_flight_and_is_reported_by_id(open_queue: OpenQueue) -> None:
    q = open_queue(codec="json")
    _put_raw(open_queue, b"{not json", b"2")
    with q.consumer() as c:
        item = c.reserve()
        for _ in range(2):  # Every access must raise, not only the first.
            with pytest.raises(mpqueue.CodecError) as raised:
                _ = item.value
            error = raised.value
            assert error.item is item
            assert error.id == item.id
            assert item.id in str(error)
            assert q.path in str(error)
            assert isinstance(error.__cause__, ValueError)
        assert not item.settled
        assert (item.body, len(q)) == (b"{not json", 2)
        with c.reserve() as other:
            assert other.value == 2
        item.nack()


def test_undecodable_item_can_be_acked_nacked_or_skipped(open_queue: OpenQueue) -> None:
    q = open_queue(codec="json")
    _put_raw(open_queue, b"first", b"second", b"3")
    with q.consumer() as c:
        with pytest.raises(mpqueue.CodecError) as raised:
            _ = c.reserve().value
        raised.value.item.ack()
        with pytest.raises(mpqueue.CodecError) as raised:
            _ = c.reserve().value
        seq = raised.value.item.seq
        raised.value.item.nack()
        assert c._discard_until(seq + 1) == 1
        assert c.take().value == 3
    assert (len(q), q.stats().items_skipped) == (0, 1)


def test_undecodable_item_can_be_acked_in_a_loop_or_skipped_after_it(open_queue: OpenQueue) -> None:
    q = open_queue(codec="json")
    _put_raw(open_queue, b"1", b"bad", b"3", b"worse", b"5")
    seen: list[object] = []
    with q.consumer() as c:
        for item in c.drain():
            with item:
                try:
                    seen.append(item.value)
                except mpqueue.CodecError as error:
                    seen.append(error.id.rpartition(":")[2])
                    item.ack()
                if len(seen) == 3:
                    break
        with pytest.raises(mpqueue.CodecError):
            for item in c.drain():
                with item:
                    seen.append(item.value)
        c.reserve().ack()
        seen += [item.value for item in c.drain(ack="on_read")]
    assert seen == [1, "2", 3, 5]
    assert len(q) == 0


@pytest.mark.parametrize("way", ["take", "on_read"])
def test_at_most_once_delivery_does_not_ack_an_undecodable_item(
    open_queue: OpenQueue, way: str
) -> None:
    q = open_queue(codec="json")
    _put_raw(open_queue, b"bad", b"2")
    with q.consumer() as c:
        with pytest.raises(mpqueue.CodecError) as raised:
            _ = c.take() if way == "take" else next(c.drain("on_read"))
        assert not raised.value.item.settled
        assert len(q) == 2
        assert c.take().value == 2
        raised.value.item.nack()
        del raised
        with c.reserve() as item:
            assert item.body == b"bad"


def test_get_raises_codec_error_and_continues_with_the_next_item(open_queue: OpenQueue) -> None:
    q = open_queue(codec="json")
    _put_raw(open_queue, b"1", b"bad", b"3")
    assert q.get() == 1
    with pytest.raises(mpqueue.CodecError) as raised:
        q.get()
    assert q.get() == 3
    q.task_done()
    q.task_done()
    with pytest.raises(ValueError, match="too many times"):
        q.task_done()
    assert len(q) == 1
    raised.value.item.ack()
    assert q.join(timeout=0)


def test_discarding_the_codec_error_nacks_its_item(open_queue: OpenQueue) -> None:
    q = open_queue(codec="json")
    _put_raw(open_queue, b"bad")
    with q.consumer() as c:
        with pytest.raises(mpqueue.CodecError) as raised:
            c.take()
        with pytest.warns(RuntimeWarning, match="without ack or nack"):
            del raised
        assert c._discard_until(2) == 1


def test_codec_error_pickles_without_its_item(open_queue: OpenQueue) -> None:
    q = open_queue(codec="json")
    _put_raw(open_queue, b"bad")
    with q.consumer() as c, pytest.raises(mpqueue.CodecError) as raised:
        c.take()
    copy = pickle.loads(pickle.dumps(raised.value))
    assert (str(copy), copy.id, copy.item) == (str(raised.value), raised.value.id, None)
    assert raised.value.item is not None


def test_memory_error_and_keyboard_interrupt_are_not_wrapped(open_queue: OpenQueue) -> None:
    class Failing(Counting):
        fault: type[BaseException] = MemoryError

        def decode(self, body: bytes) -> Any:
            raise self.fault

    codec = Failing()
    q = open_queue(codec=codec)
    q.put(1)
    with q.consumer() as c:
        item = c.reserve()
        for codec.fault in (MemoryError, KeyboardInterrupt):
            with pytest.raises(codec.fault):
                _ = item.value
        assert not item.settled
        item.ack()


def test_item_in_a_reference_cycle_is_collected_and_nacked(
    open_queue: OpenQueue,
) -> None:
    q = open_queue(codec="json")
    q.put([])
    with q.consumer() as c:
        item = c.reserve()
        item.value.append(item)
        del item
        with pytest.warns(RuntimeWarning, match="without ack or nack"):
            gc.collect()
        with c.reserve() as item:
            assert item.value == []


# ---- codec selection ----------------------------------------------------------------------------


def test_codec_name_is_stored_and_other_codecs_are_rejected(
    open_queue: OpenQueue, spool: Path
) -> None:
    q = open_queue(codec="json")
    q.put(1)
    assert q.options.codec == "json"
    with mpqueue.inspect(spool) as view:
        assert view.options["codec"] == "json"
    for other in ("msgpack", "bytes", "unsafe-pickle", "json+zstd", codecs.Numpy()):
        for raw in (False, True):
            with pytest.raises(mpqueue.OptionsMismatch, match="codec"):
                mpqueue.Queue(spool, codec=other, raw=raw)
    with pytest.raises(ValueError, match="fixed"):
        q.set_options(codec="msgpack")
    q.close()
    assert q.options.codec == "json"
    with pytest.raises(mpqueue.OptionsMismatch, match="codec"):
        mpqueue.Queue(spool, codec="msgpack")


@pytest.mark.parametrize(
    ("made", "other"),
    [
        (codecs.Numpy("<f4"), codecs.Numpy("<f8")),
        (codecs.Numpy("<f4"), codecs.Numpy()),
        (codecs.Msgspec(Job, schema="v1"), codecs.Msgspec(Job, schema="v2")),
        (codecs.Msgspec(Job, schema="v1"), codecs.Json()),
    ],
    ids=lambda codec: codec.name,
)
def test_schema_in_the_codec_name_must_match(
    open_queue: OpenQueue, spool: Path, made: Any, other: Any
) -> None:
    open_queue(codec=made)
    open_queue(codec=made)
    with pytest.raises(mpqueue.OptionsMismatch, match=made.name):
        mpqueue.Queue(spool, codec=other)
    with pytest.raises(mpqueue.OptionsMismatch, match="must be requested explicitly"):
        mpqueue.Queue(spool)


@pytest.mark.parametrize("name", ["json", "msgpack", "numpy", "json+zstd", "bytes+zstd"])
def test_stored_safe_codec_is_used_by_default(open_queue: OpenQueue, name: str) -> None:
    value = numpy.arange(3) if name == "numpy" else b"x" if name == "bytes+zstd" else [1]
    open_queue(codec=name).put(value)
    q = open_queue()
    q.put(value)
    assert [numpy.array_equal(q.get(), value), numpy.array_equal(q.get(), value)] == [True, True]


def test_a_recorded_codec_without_its_library_is_refused(
    open_queue: OpenQueue, spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_queue(codec="msgpack").put(1)
    monkeypatch.setitem(__import__("sys").modules, "msgpack", None)
    with pytest.raises(ImportError, match=r"mpqueue\[msgpack\]"):
        mpqueue.Queue(spool)
    raw = open_queue(raw=True)
    assert raw.get() == b"\x01"
    assert len([member for member in raw.members() if member.alive]) == 2


def test_a_refused_codec_leaves_no_queue_and_no_member(open_queue: OpenQueue, spool: Path) -> None:
    for codec in ("jsno", "pickle", "", "x" * 32, "\u00e9", "a\nb"):
        with pytest.raises(ValueError, match="codec"):
            mpqueue.Queue(spool, codec=codec)
    for codec in (5, object(), codecs.Json, type("Half", (), {"name": "half"})()):
        with pytest.raises(TypeError, match="name, encode"):
            mpqueue.Queue(spool, codec=codec)  # type: ignore[call-overload]
    assert not spool.exists()
    q = open_queue(codec="unsafe-pickle")
    with pytest.raises(mpqueue.OptionsMismatch) as refused:
        mpqueue.Queue(spool)
    assert len([member for member in q.members() if member.alive]) == 1
    del refused  # Until now, the traceback prevented garbage collection from closing the handle.


def test_raw_mode_bypasses_the_codec(open_queue: OpenQueue) -> None:
    raw = open_queue(codec="no codec that is known", raw=True)
    assert raw.options.codec == "no codec that is known"
    raw.put(b"1")
    with raw.batch() as batch:
        batch.append(bytearray(b"2"))
    assert [raw.get(), raw.get()] == [b"1", b"2"]


@pytest.mark.extended
def test_the_command_line_works_on_bytes(run_python: RunPython, spool: Path) -> None:
    run_python(
        """
        import subprocess, sys
        import mpqueue
        def cli(*words, stdin=b""):
            done = subprocess.run([sys.executable, "-P", "-m", "mpqueue", *words], input=stdin,
                                  stdout=subprocess.PIPE)
            assert done.returncode == 0
            return done.stdout
        path = sys.argv[1]
        cli("init", path, "--codec", "json")
        cli("put", path, "--lines", stdin=b'{"a":1}\\n[2]\\n')
        with mpqueue.Queue(path) as q:
            assert q.get() == {"a": 1}
            q.task_done()
            q.put("three")
        assert cli("get", path, "-n", "2", "--lines") == b'[2]\\n"three"\\n'
        other = path + "2"
        cli("init", other, "--codec", "unsafe-pickle")
        cli("put", other, "--lines", stdin=b"not loaded\\n")
        assert cli("get", other, "--lines") == b"not loaded\\n"
        cli("destroy", other, "--yes")
        """,
        spool,
    )


# ---- malicious pickles --------------------------------------------------------------------------


class MaliciousPickle:
    """An object that creates a marker directory when it is unpickled."""

    def __init__(self, marker: Path) -> None:
        self._marker = marker

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (str(self._marker),)


def _malicious_bodies(marker: Path) -> list[bytes]:
    plain = pickle.dumps(MaliciousPickle(marker))
    saved = io.BytesIO()
    numpy.save(saved, numpy.array([MaliciousPickle(marker)], dtype=object), allow_pickle=True)
    bodies = [plain, pickle.dumps(MaliciousPickle(marker), 0), saved.getvalue()]
    # Without the padding, a pickle of 130 bytes would form a valid MessagePack extension.
    bodies.append(b"\xc7" + plain + bytes(130))
    return bodies + [zstd.compress(body) for body in bodies]


@pytest.mark.parametrize("name", ["json", "msgpack", "numpy", "json+zstd", "numpy+zstd", "msgspec"])
def test_safe_codecs_never_load_a_pickle(open_queue: OpenQueue, tmp_path: Path, name: str) -> None:
    marker = tmp_path / "mark"
    bodies = _malicious_bodies(marker)
    q = open_queue(codec=codecs.Msgspec(Job) if name == "msgspec" else name)
    _put_raw(open_queue, *bodies)
    reader = q if name == "msgspec" else open_queue()
    with reader.consumer() as c:
        for item in c.drain():
            with item, pytest.raises(mpqueue.CodecError):
                _ = item.value
    assert not marker.exists()


def test_pickle_codec_must_be_requested_explicitly(
    open_queue: OpenQueue, spool: Path, tmp_path: Path
) -> None:
    marker = tmp_path / "mark"
    named = open_queue(codec="unsafe-pickle")
    _put_raw(open_queue, pickle.dumps(MaliciousPickle(marker)))
    for codec in (None, "json", "bytes"):
        with pytest.raises(mpqueue.OptionsMismatch, match="unsafe-pickle"):
            mpqueue.Queue(spool, codec=codec)
    with open_queue(raw=True) as raw:
        assert pickle.dumps(MaliciousPickle(marker)) == raw.get()
    assert not marker.exists()
    named.get()
    assert marker.exists(), "loading the malicious pickle must create the marker"


@pytest.mark.parametrize(
    "name", ["unsafe-pickle", "unsafe-pickle+zstd", "planted", "json:x", "json+zstd+zstd+zstd"]
)
def test_stored_codec_name_selects_only_safe_codecs(
    open_queue: OpenQueue, spool: Path, name: str
) -> None:
    open_queue(codec=name, raw=True)
    with pytest.raises(mpqueue.OptionsMismatch, match="must be requested explicitly"):
        mpqueue.Queue(spool)
