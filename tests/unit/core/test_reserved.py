"""reserve_buffer() and reserve_array() give the same guarantees as reserving single items.

The tests use /proc/self/maps to check that arrays are zero-copy, and Hypothesis to generate item
sizes and sequences of reserve calls.
"""

import contextlib
import gc
import operator
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import mpqueue
from conftest import OpenQueue, RunPython
from mpqueue._core import arrays
from mpqueue.codecs import Bytes

RECORD = np.dtype([("time", "<u8"), ("place", "<u4"), ("values", "<f4", 13)])  # 64 bytes


@pytest.fixture
def q(open_queue: OpenQueue) -> mpqueue.Queue:
    return open_queue(durability="none", segment_size=1 << 17)


@pytest.fixture
def c(q: mpqueue.Queue) -> Iterator[mpqueue.Consumer]:
    with q.consumer() as consumer:
        yield consumer


def _records(count: int) -> np.ndarray[Any, np.dtype[Any]]:
    made = np.zeros(count, RECORD)
    made["time"] = np.arange(count)
    made["values"] = np.arange(13)
    return made


def _mapped_file(address: int) -> str:
    """Return the path of the file that is mapped at `address`."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        ends, *_, path = line.split(maxsplit=5)
        first, last = (int(end, 16) for end in ends.split("-"))
        if first <= address < last:
            return path
    return ""


# ---- records


def test_rows_are_put_as_items_and_reserved_as_one_view(
    q: mpqueue.Queue, c: mpqueue.Consumer, on_overlayfs: bool
) -> None:
    records = _records(300)
    assert q.put_array(records) == range(1, 301)
    with c.reserve_array(200, RECORD) as taken:
        assert taken.array.dtype == RECORD
        assert (taken.array == records[:200]).all()
        assert not taken.array.flags.writeable
        assert on_overlayfs or "/segment-" in _mapped_file(taken.array.ctypes.data)
        assert taken.seqs == range(1, 201)
        assert taken[7] == records[7].tobytes()
        assert not taken.settled
    assert taken.settled
    assert (len(q), q.stats().items_acked) == (100, 200)
    with c.reserve() as item:
        assert item.array(RECORD)[0] == records[200]
    with c.reserve_array(1000, RECORD) as taken:
        assert len(taken) == 99


@pytest.mark.parametrize("shape", [(), (5,), (2, 3)])
def test_rows_may_have_a_shape(
    q: mpqueue.Queue, c: mpqueue.Consumer, shape: tuple[int, ...]
) -> None:
    whole = np.random.default_rng(5).random((40, *shape)).astype("<f4")
    q.put_array(whole[::2])  # not contiguous
    q.put_array(np.asfortranarray(whole))
    with c.reserve_array(60, ("<f4", shape)) as taken:
        assert (taken.array == np.concatenate([whole[::2], whole])).all()


def test_datetime_and_string_dtypes_round_trip(q: mpqueue.Queue, c: mpqueue.Consumer) -> None:
    for column in (np.array(["2026-12-24", "NaT"], "M8[s]"), np.array(["a", "xyz"])):
        q.put_array(column)
        with c.reserve_array(2, column.dtype) as taken:
            assert taken.array.tolist() == column.tolist()


def test_array_larger_than_a_batch_requires_atomic_false(
    q: mpqueue.Queue, c: mpqueue.Consumer
) -> None:
    with pytest.raises(mpqueue.TooLarge, match=r"atomic=False to .*put_array"):
        q.put_array(_records(5000))
    assert len(q) == 0
    ranges = q.put_array(_records(5000), atomic=False)
    assert [number for one in ranges for number in one] == list(range(1, 5001))
    times: list[int] = []
    while len(taken := c.reserve_array(5000, RECORD, timeout=0)):  # One segment per call.
        times += taken.array["time"].tolist()
        taken.ack()
    assert times == list(range(5000))


def test_array_ends_at_an_acked_differently_sized_or_corrupt_item(
    q: mpqueue.Queue, c: mpqueue.Consumer, spool: Path
) -> None:
    q.put_array(_records(10))
    q.put(b"text")
    marked = _records(6)
    marked["place"][2] = 0x4D524148  # "HARM"
    q.put_array(marked)
    items = c.reserve_many(10)
    items[3].ack()
    c.rewind()
    with c.reserve_array(100, RECORD) as taken:
        assert taken.array["time"].tolist() == [0, 1, 2]
    with c.reserve_array(100, RECORD) as taken:
        assert taken.array["time"].tolist() == [4, 5, 6, 7, 8, 9]
    with pytest.raises(ValueError, match=r"seq 11, has 4 bytes, not 64"):
        c.reserve_array(100, RECORD)
    assert c.take().attempts == 2

    (path,) = spool.glob("segment-*1")
    at = path.read_bytes().index(b"HARM")
    with path.open("r+b") as file:
        file.seek(at)
        file.write(b"h")
    with c.reserve_array(100, RECORD) as taken:
        assert taken.array["time"].tolist() == [0, 1]
    with pytest.raises(mpqueue.Corrupt):
        c.reserve_array(100, RECORD)
    with c.reserve_array(100, RECORD) as taken:
        assert taken.array["time"].tolist() == [3, 4, 5]
    assert q.stats().lost_items == 1


def test_an_array_outlives_ack_reclaim_consumer_queue_and_files(
    open_queue: OpenQueue, spool: Path
) -> None:
    q = open_queue(segment_size=1 << 17)
    records = _records(400)
    with q.consumer() as c:
        q.put_array(records)
        with c.reserve_array(400, RECORD) as taken:
            array = taken.array
        for _ in range(20):  # Cycle through every segment file that is kept for reuse.
            q.put_array(np.zeros(400, RECORD))
            while len(other := c.reserve_array(400, RECORD, timeout=0)):
                other.ack()
            c.checkpoint()
        assert q.stats().segments_removed + q.stats().segments_reused > 2
    del taken, other, c
    q.close()
    mpqueue.destroy(spool)
    gc.collect()
    assert (array == records).all()


@pytest.mark.extended
def test_interpreter_exit_with_live_arrays_is_clean(run_python: RunPython, spool: Path) -> None:
    """Views that survive until interpreter shutdown are safe, and unacked items stay queued."""
    script = """
        import sys, numpy, mpqueue
        q = mpqueue.Queue(sys.argv[1])
        q.put_array(numpy.arange(100))
        c = q.consumer()
        first, second = c.reserve_array(50, "i8"), c.reserve_buffer(10)
        first.ack()
        sys.modules["kept"] = first.array, second, memoryview(second.data)
        print(first.array.sum())
    """
    assert int(run_python(script, spool)) == sum(range(50))
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        with c.reserve() as item:
            assert item.attempts == 2
        assert len(q) == 49


def test_unsupported_arrays_and_dtypes_are_rejected(
    open_queue: OpenQueue, q: mpqueue.Queue, c: mpqueue.Consumer, tmp_path: Path
) -> None:
    refused: list[tuple[type[Exception], Any]] = [
        (TypeError, [1, 2]),
        (TypeError, np.array([1, None])),
        (TypeError, np.ma.masked_array([1, 2], [0, 1])),
        (ValueError, np.array(5)),
        (ValueError, np.zeros((3, 0))),
    ]
    for error, array in refused:
        with pytest.raises(error):
            q.put_array(array)
    assert q.put_array(np.zeros(0)) == range(0)
    assert len(q) == 0
    for dtype in (object, "V0"):
        with pytest.raises(TypeError, match="must have a nonzero size"):
            c.reserve_array(1, dtype)
    with pytest.raises(ValueError, match="n >= 1"):
        c.reserve_array(0, "i8")
    with (
        mpqueue.Queue(tmp_path / "typed", codec="json") as typed,
        typed.consumer() as consumer,
    ):
        with pytest.raises(TypeError, match="'json'"):
            typed.put_array(np.zeros(3))
        with pytest.raises(TypeError, match="'json'"):
            consumer.reserve_array(3, "f8")
    mpqueue.destroy(tmp_path / "typed")


def test_item_array(q: mpqueue.Queue, c: mpqueue.Consumer, tmp_path: Path) -> None:
    q.put(np.arange(6, dtype="<u2"))
    item = c.reserve()
    assert item.array(dtype="<u2").tolist() == list(range(6))
    assert item.array(("<u2", 3)).shape == (2, 3)
    with pytest.raises(ValueError, match="12 bytes, which is not a multiple"):
        item.array("f8")
    with pytest.raises(ValueError, match=r"item\.array\(dtype\)"):
        item.array()
    with pytest.raises(TypeError):
        item.array(object)
    item.ack()
    with mpqueue.Queue(tmp_path / "arrays", codec="numpy") as arrays:
        arrays.put(np.ones((2, 3)))
        with arrays.consumer(views=True) as consumer, consumer.reserve() as item:
            array = item.array()
    assert array.tolist() == [[1, 1, 1], [1, 1, 1]]
    mpqueue.destroy(tmp_path / "arrays")


# ---- batches


def test_a_batch_has_all_bodies_in_one_buffer(q: mpqueue.Queue, c: mpqueue.Consumer) -> None:
    bodies = [b"one", b"", b"x" * 20_000, b"four", b"y" * 300, b"z"]
    for body in bodies:
        q.put(body, headers={"n": body[:1].decode()})
    q.put_many(bodies)
    with c.reserve_buffer(100) as batch:
        assert list(batch) == bodies * 2
        assert (len(batch), batch[2]) == (12, bodies[2])
        assert bytes(batch.data) == b"".join(bodies * 2)
        assert batch.data.readonly
        offsets = batch.offsets.tolist()
        assert (offsets[:3], offsets[-1]) == ([0, 3, 3], len(batch.data))
        assert batch.seqs.tolist() == list(range(1, 13))
        with pytest.raises(IndexError):
            batch[12]
    assert len(q) == 0
    empty = c.reserve_buffer(5, timeout=0)
    assert (len(empty), len(empty.data), list(empty.offsets), list(empty.seqs)) == (0, 0, [0], [])


def test_items_can_be_settled_individually_or_together(
    q: mpqueue.Queue, c: mpqueue.Consumer
) -> None:
    q.put_array(np.arange(20))
    for take in (c.reserve_buffer, lambda n: c.reserve_array(n, "i8")):
        taken = take(10)
        taken.ack(positions=0)
        taken.ack(positions=0)  # Acking twice is allowed.
        taken.ack(positions=-1)
        taken.ack(positions=slice(2, 4))
        taken.ack(positions=np.flatnonzero(np.arange(10) == 5), durable=True)
        taken.nack(positions=[1])
        assert q.stats().reserved_items == 4
        with pytest.raises(mpqueue.StaleItem):
            taken.ack(positions=1)
        with pytest.raises(mpqueue.StaleItem):
            taken.nack(positions=0)
        for wrong, error in ((10, IndexError), ([True, False], TypeError), ("a", TypeError)):
            with pytest.raises(error):
                taken.ack(positions=wrong)
        assert not taken.settled
        taken.ack()
        assert taken.settled
        taken.ack()
        assert c.take().attempts == 2
    assert len(q) == q.stats().reserved_items == 0


def test_exception_nacks_the_remaining_items_and_records_the_failure(open_queue: OpenQueue) -> None:
    q = open_queue(max_attempts=1)
    q.put_many([b"a", b"b", b"c"])
    with q.consumer() as c:
        with pytest.raises(RuntimeError), c.reserve_buffer(3) as batch:
            batch.ack(positions=0)
            raise RuntimeError("no room")
        assert q.stats().items_nacked == 2
        for _ in range(2):  # Either item may have caused the failure, so each is retried alone.
            with pytest.raises(RuntimeError), c.reserve_buffer(3) as batch:
                assert len(batch) == 1
                raise RuntimeError("no room")
        assert c.reserve(0) is None
        letters = [(letter.body, letter.last_failure) for letter in q.dead.letters()]
        assert letters == [(b"b", "RuntimeError: no room"), (b"c", "RuntimeError: no room")]


def test_dropped_batch_is_returned_with_a_warning(q: mpqueue.Queue, c: mpqueue.Consumer) -> None:
    q.put_array(np.arange(10))
    for take in (c.reserve_buffer, lambda n: c.reserve_array(n, "i8")):
        taken = take(10)
        taken.ack(positions=9 if len(q) == 10 else 8)
        with pytest.warns(RuntimeWarning, match=r"^[89] reserved items of"):
            del taken
    assert (len(q), q.stats().reserved_items) == (8, 0)
    taken = c.reserve_buffer(10)
    c.rewind()
    with pytest.raises(mpqueue.StaleItem):
        taken.ack()
    del taken  # No warning is expected because the items are no longer in flight.
    taken = c.reserve_buffer(10)
    c.close()
    assert taken.settled
    with pytest.raises(mpqueue.Closed):
        taken.ack()


def test_batch_reserve_waits_for_an_item_and_raises_when_sealed(
    open_queue: OpenQueue, q: mpqueue.Queue, c: mpqueue.Consumer
) -> None:
    assert len(c.reserve_array(5, "i8", timeout=0.001)) == 0
    other = open_queue()
    for take in (lambda: c.reserve_buffer(5, linger=0.001), lambda: c.reserve_array(5, "i8")):
        putter = threading.Thread(target=other.put_array, args=(np.arange(3),))
        putter.start()
        got = 0
        while got < 3:
            with take() as taken:
                got += len(taken)
        putter.join()
    q.seal()
    with pytest.raises(mpqueue.Sealed):
        c.reserve_array(5, "i8")
    with pytest.raises(mpqueue.Sealed):
        c.reserve_buffer(5)


@settings(max_examples=25, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    sizes=st.lists(st.sampled_from((0, 8, 8, 8, 600, 9_000)), min_size=1, max_size=60),
    takes=st.lists(st.tuples(st.integers(1, 40), st.sampled_from("abi")), min_size=1, max_size=9),
)
def test_all_reserve_methods_deliver_the_same_items(
    q: mpqueue.Queue, c: mpqueue.Consumer, sizes: list[int], takes: list[tuple[int, str]]
) -> None:
    bodies = [bytes([index]) * size for index, size in enumerate(sizes)]
    q.put_many(bodies, atomic=False)
    found: list[bytes] = []
    while len(found) < len(bodies):
        count, way = takes[len(found) % len(takes)]
        if way == "a" and len(bodies[len(found)]) == 8:
            with c.reserve_array(count, "V8") as taken:
                assert [row.tobytes() for row in taken.array] == list(taken)
                found += taken
        elif way == "b":
            with c.reserve_buffer(count, max_bytes=count * 500) as taken:
                found += taken
        else:
            items = c.reserve_many(count)
            found += map(operator.attrgetter("body"), items)
            c.ack_many(items)
    assert found == bodies
    assert len(q) == 0


def test_limits_larger_than_64_bits_are_accepted(q: mpqueue.Queue, c: mpqueue.Consumer) -> None:
    q.put_many([b"one", b"two"])
    with c.reserve_buffer(2**70, max_bytes=2**70 + 1) as batch:
        assert [*batch] == [b"one", b"two"]


def test_reading_a_truncated_buffer_raises(q: mpqueue.Queue, c: mpqueue.Consumer) -> None:
    q.put_many([b"one", b"two"])
    with c.reserve_buffer(2) as batch:
        batch.data.obj.clear()
        with pytest.raises(BufferError):
            batch[1]


def test_nested_dimensions_of_a_dtype(q: mpqueue.Queue, c: mpqueue.Consumer) -> None:
    rows = np.arange(18, dtype="f4").reshape(3, 2, 3)
    q.put_array(rows)
    with c.reserve_array(9, (("f4", 3), 2)) as found:
        assert np.array_equal(found.array, rows)


@pytest.mark.parametrize("dtype", ["O", [("count", "i4"), ("what", "O")]])
def test_arrays_of_python_objects_are_rejected(q: mpqueue.Queue, dtype: Any) -> None:
    def in_a_batch(array: Any) -> None:
        with q.batch() as batch:
            batch.append(array)

    for put in (q.put, lambda array: q.put_many([array]), in_a_batch, Bytes().encode):
        with pytest.raises(TypeError, match="contains Python objects"):
            put(np.zeros(2, dtype))
    assert len(q) == 0
    q.put_many([np.zeros(2, [("Order", "i8")]), np.zeros(2, "M8[s]")])
    assert len(q) == 2


@pytest.mark.parametrize("kind", ["items", "buffer"])
def test_an_ack_with_one_stale_item_records_the_others_as_acked(spool: Path, kind: str) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as c:
        q.put_many([b"a", b"b", b"c"])
        if kind == "items":
            items = c.reserve_many(3)
            items[1].nack()
        else:
            batch = c.reserve_buffer(3)
            batch.nack(positions=1)

        def ack(*positions: int) -> None:
            if kind == "items":
                c.ack_many([items[position] for position in positions])
            else:
                batch.ack(positions=positions)

        with pytest.raises(mpqueue.StaleItem, match=r"item 2 .* this item was not changed"):
            ack(0, 1, 2)
        assert len(q) == 1
        c.reserve().ack()
        for _ in range(20):  # Make the core forget the deliveries.
            q.put_many([b""] * 4096)
            c.reserve_buffer(4096).ack()
        ack(0, 2)
        with pytest.raises(mpqueue.StaleItem):
            ack(1)


def test_an_item_with_a_released_view_has_a_repr(q: mpqueue.Queue) -> None:
    q.put(b"body")
    with q.consumer(views=True) as c, c.reserve() as item:
        body: Any = item.body
        body.release()
        assert f"seq={item.seq}" in repr(item)


@pytest.mark.extended
def test_a_concurrent_put_cannot_make_a_batch_exceed_max_bytes(
    run_python: RunPython, tmp_path: Path
) -> None:
    script = """
        import os, sys, time, mpqueue
        producer = os.fork() == 0
        # These options make most puts arrive just as the consumer runs out of items.
        with mpqueue.Queue(sys.argv[1], durability="none", capacity=2) as q:
            end = time.monotonic() + 0.3
            if producer:
                while time.monotonic() < end:
                    q.put(bytes(60), on_full="drop")
                os._exit(0)
            with q.consumer() as c:
                while time.monotonic() < end:
                    batch = c.reserve_many(9, max_bytes=100, timeout=0)
                    assert len(batch) <= 1
                    c.ack_many(batch)
            assert os.wait()[1] == 0
    """
    run_python(script, tmp_path / "q")


@pytest.mark.parametrize("max_attempts", [None, 2])
def test_an_item_of_another_length_does_not_block_the_rows_after_it(
    open_queue: OpenQueue, max_attempts: int | None
) -> None:
    q = open_queue(max_attempts=max_attempts)
    q.put(b"short")
    q.put_array(np.arange(100))
    rows: list[int] = []
    with q.consumer() as consumer:
        for _ in range(5):
            with contextlib.suppress(ValueError), consumer.reserve_array(100, "i8", timeout=0) as b:
                rows += b.array.tolist()
    assert rows == list(range(100))
    assert (len(q), len(q.dead)) == ((0, 1) if max_attempts else (1, 0))


def test_reserve_array_does_not_nack_a_valid_item_after_another_thread_took_the_invalid_one(
    q: mpqueue.Queue, c: mpqueue.Consumer, monkeypatch: pytest.MonkeyPatch
) -> None:
    q.put_many([b"odd", b"good"])
    nack_other_length = arrays._nack_other_length

    def lose_the_race(*args: Any) -> None:
        c.reserve().ack()
        nack_other_length(*args)

    monkeypatch.setattr(arrays, "_nack_other_length", lose_the_race)
    with pytest.raises(ValueError, match="3 bytes"):
        c.reserve_array(2, "u4")
    with c.reserve(0) as item:
        assert (item.body, item.attempts) == (b"good", 1)


@pytest.mark.parametrize("method", ["reserve", "reserve_buffer"])
def test_an_earlier_ctrl_c_does_not_keep_an_exit_stack_from_acking(
    open_queue: OpenQueue, method: str
) -> None:
    q = open_queue()
    q.put(b"job")
    with q.consumer() as consumer:
        with consumer.reserve(), contextlib.suppress(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)
        assert len(q) == 1
        with contextlib.ExitStack() as stack:
            stack.push(getattr(consumer, method)(1))
    assert len(q) == 0


def test_discard_until_accepts_a_numpy_integer(open_queue: OpenQueue) -> None:
    q = open_queue()
    end = np.uint64(q.put(b"job") + 1)
    with q.consumer() as consumer:
        assert consumer._discard_until(end) == 1


@pytest.mark.parametrize("which", [None, [0, 0, 1], [0, 0, 0]])
def test_an_ambiguous_selection_acks_nothing(
    q: mpqueue.Queue, c: mpqueue.Consumer, which: Any
) -> None:
    q.put_many([b"a", b"b", b"c"])
    with c.reserve_buffer(3) as batch:
        with pytest.raises(TypeError, match="expected positions"):
            batch.ack(positions=which)
        assert len(q) == 3


def test_a_count_seq_or_mask_is_not_taken_as_positions(
    q: mpqueue.Queue, c: mpqueue.Consumer
) -> None:
    q.put_many([b"a", b"b"])
    with c.reserve_buffer(2) as batch:
        for argument in 1, batch.seqs[:1], [0, 1]:
            with pytest.raises(TypeError, match="positions="):
                batch.ack(argument)
        assert len(q) == 2


def test_a_numpy_mask_is_not_mistaken_for_positions(q: mpqueue.Queue, c: mpqueue.Consumer) -> None:
    class Boolean(float):  # This class converts like numpy.bool_ in numpy 1.26.
        __index__ = float.__int__
        item = float.__bool__

    q.put_many([b"a", b"b", b"c"])
    batch = c.reserve_buffer(3)
    for settle in (batch.ack, batch.nack):
        with pytest.raises(TypeError, match="flatnonzero"):
            settle(positions=map(Boolean, [False, False, True]))
    assert q.stats().reserved_items == 3
    batch.ack()
