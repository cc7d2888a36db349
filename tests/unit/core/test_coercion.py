"""Arguments of an unusual type keep their meaning or are refused."""

import asyncio
import ctypes
import sqlite3
import time
from collections import ChainMap
from collections.abc import Iterator
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal

import numpy as np
import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue._util.dict_types import DICTS
from mpqueue.aio.executor import deadline_of
from mpqueue.codecs import Bytes, Msgspec
from mpqueue.inbox import Inbox
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.fixture(params=["files", "store"])
def queue(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    opened = mpqueue.Queue(tmp_path) if request.param == "files" else StoreQueue(MemoryStore())
    with opened:
        yield opened


def add_dead_letter(queue: Any) -> mpqueue.DeadLetter:
    queue.put(b"a")
    with queue.consumer() as consumer:
        consumer.reserve().dead_letter()
    return list(queue.dead)[-1]


def test_a_batch_does_not_read_nanoseconds_as_seconds(queue: Any) -> None:
    half_a_second = np.timedelta64(500_000_000, "ns")
    with pytest.raises(TypeError, match="number of seconds"):
        queue.batch(timeout=half_a_second)
    with queue.batch() as batch, pytest.raises(TypeError, match="number of seconds"):
        batch.append(b"a", delay=half_a_second)
    assert len(queue) == 0


@pytest.mark.extended
def test_a_float32_age_does_not_round_the_clock(
    queue: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    dead_at = add_dead_letter(queue).dead_at
    for age in range(1, 256, 8):  # As a float32, the current time has a resolution of 128 seconds.
        monkeypatch.setattr(time, "time", lambda age=age: dead_at + age)
        assert queue.dead.sweep(older=np.float32(age + 1)) == 0
    assert queue.dead.sweep(older=np.float32(age - 1)) == 1


def test_a_float32_duration_does_not_round_the_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "monotonic", lambda: 2.0**25)  # About a year of uptime.
    second: Any = np.float32(1)

    async def deadline() -> Any:
        return deadline_of(second)

    with StoreQueue(MemoryStore(), lease_timeout=60) as queue, queue.consumer() as consumer:
        queue.put(b"a")
        item = consumer.reserve(0)
        item.extend_lease(second)
        assert consumer.next_delay() == 1
        item.nack(second)
        assert consumer.reserve(0) is None
    assert float(asyncio.run(deadline())) == 2**25 + 1


def test_a_dict_of_booleans_does_not_select_all_its_keys(queue: Any) -> None:
    first, second = add_dead_letter(queue), add_dead_letter(queue)
    for false in (False, np.False_):
        with pytest.raises(TypeError, match="to False"):
            queue.dead.drop({first.id: false, second.id: True})
    assert queue.dead.drop({second.id: second}) == 1
    assert list(queue.dead) == [first]


def test_a_generator_from_a_predicate_does_not_select_everything(queue: Any) -> None:
    add_dead_letter(queue)
    with pytest.raises(TypeError, match=r"any\(\)"):
        queue.dead.drop(lambda letter: (word in letter.reason for word in ("x", "y")))
    assert len(queue.dead) == 1


@pytest.mark.parametrize("backoff", [{1: 60, 2: 600}, {1, 60, 3600}, b"60"])
def test_backoff_must_list_the_delays_in_order(open_queue: Any, backoff: Any) -> None:
    q = open_queue()
    with pytest.raises(ValueError, match="sequence of seconds"):
        mpqueue.WorkerPool(q, print, backoff=backoff)
    with pytest.raises(ValueError, match="sequence of seconds"):
        q.set_options(backoff=backoff)
    with pytest.raises(ValueError, match="sequence of seconds"):
        StoreQueue(MemoryStore(), backoff=backoff)


def test_the_string_false_does_not_enable_auto_ack(tmp_path: Path) -> None:
    setting: Any = "false"
    with pytest.raises(TypeError, match="True or False"):
        mpqueue.Queue(tmp_path / "q", auto_ack=setting)
    store = MemoryStore()
    with pytest.raises(TypeError, match="True or False"):
        StoreQueue(store, auto_ack=setting)
    StoreQueue(store).close()


def test_msgspec_accepts_a_literal_of_mixed_types() -> None:
    codec = Msgspec[Any](list[Literal["a", 1, None]])
    assert codec.decode(codec.encode(["a", 1, None])) == ["a", 1, None]


def test_an_inbox_keeps_its_rows_for_a_float32_duration(open_queue: Any, tmp_path: Path) -> None:
    """SQLite binds a float32 as a BLOB, which compares greater than every timestamp."""
    q, firsts = open_queue(), []
    day: Any = np.float32(86400)
    with closing(sqlite3.connect(tmp_path / "db")) as db, q.consumer() as consumer:
        db.execute("PRAGMA journal_mode=WAL")
        for _ in range(2):
            q.put(b"a", headers={"once-id": "order-1"})
            with closing(Inbox(db, consumer, keep=day)) as inbox:
                with inbox.once(consumer.reserve()) as first:
                    firsts.append(first)
                inbox.prune()
    assert firsts == [True, False]


class Frame(list[str]):
    """Like a pandas DataFrame, this class yields the names of its columns."""

    keys = columns = ndim = None


@pytest.mark.parametrize("items", [ChainMap({"a": 1}), Frame(["column"])])
def test_put_many_does_not_put_keys_instead_of_data(tmp_path: Path, items: Any) -> None:
    with mpqueue.Queue(tmp_path, codec="json") as q, StoreQueue(MemoryStore(), codec="json") as s:
        for each in (q, s):
            with pytest.raises(TypeError, match="iterable of items"):
                each.put_many(items)
            assert len(each) == 0


@pytest.mark.parametrize("name", ["delay", "timeout"])
def test_put_does_not_read_nanoseconds_as_seconds(queue: Any, name: str) -> None:
    with pytest.raises(TypeError, match="number of seconds"):
        queue.put(b"a", **{name: np.timedelta64(500_000_000, "ns")})
    assert len(queue) == 0


def test_put_refuses_pointers_next_to_a_datetime_field(queue: Any) -> None:
    with pytest.raises((TypeError, ValueError)):  # A store passes on the error from numpy.
        queue.put(np.array([(0, "text")], "M8[s],O"))
    assert len(queue) == 0


@pytest.mark.parametrize("boolean", [bool, np.bool_])
@pytest.mark.parametrize("mapping", [*DICTS, ChainMap])
def test_a_batch_does_not_ack_a_position_that_maps_to_false(
    tmp_path: Path, boolean: type, mapping: type
) -> None:
    with mpqueue.Queue(tmp_path) as q, q.consumer() as consumer:
        q.put_many([b"failed", b"done"])
        with pytest.raises(TypeError, match="dict of booleans"), consumer.reserve_buffer(2) as b:
            b.ack(positions=mapping({0: boolean(False), 1: boolean(True)}))
        assert len(q) == 2


@pytest.mark.extended
def test_put_many_does_not_put_the_fields_of_a_pydantic_model(tmp_path: Path) -> None:
    from pydantic import RootModel

    class Numbers(RootModel[list[int]]):
        def __iter__(self) -> Any:
            return iter(self.root)

    with mpqueue.Queue(tmp_path, codec="json") as q, StoreQueue(MemoryStore(), codec="json") as s:
        for each in (q, s):
            with pytest.raises(TypeError, match="iterable of items"):
                each.put_many(RootModel[list[int]]([1, 2]))
            each.put_many(Numbers([1, 2]))
            assert len(each) == 2


def test_a_buffer_that_lacks_part_of_its_value_is_refused(queue: Any) -> None:
    class Record(ctypes.Structure):
        _fields_ = (("name", ctypes.c_wchar_p), ("size", ctypes.c_double))

    masked = np.ma.masked_array([1, 2], [False, True], "u1")
    pointers = ctypes.c_char_p(b"a"), ctypes.c_wchar_p("a"), ctypes.pointer(ctypes.c_int())
    untyped = ctypes.c_void_p(1), (ctypes.c_void_p * 2)(), ctypes.CFUNCTYPE(None)(print)
    for put in (queue.put, lambda value: queue.put_many([value]), Bytes().encode):
        for value in (masked, np.ma.masked, *pointers, *untyped, Record("a")):
            with pytest.raises(TypeError, match=r"mask|pointers"):
                put(value)
    plain = [np.zeros(1, kind) for kind in ("F", "D", "G", [("z", "i8"), ("P", "uintp")])]
    queue.put_many([*plain, masked.filled(0), masked.toflex().view(np.recarray)])
    assert len(queue) == 6


def test_a_second_value_is_not_taken_as_the_block_argument(queue: Any) -> None:
    for second in b"payload", {"user": "7"}, (), 30:
        with pytest.raises(TypeError, match="takes one item"):
            queue.put(b"topic", second)
    assert len(queue) == 0
    for block in True, False, 0, 1, None, np.True_:
        queue.put(b"item", block)
    assert len(queue) == 6


def test_keep_protects_the_newest_dead_letters_from_a_sweep_by_age(queue: Any) -> None:
    letters = [add_dead_letter(queue) for _ in range(3)]
    assert queue.dead.sweep(older=3600, keep=1) == 0
    assert queue.dead.sweep(older=0, keep=1) == 2
    assert list(queue.dead) == letters[-1:]


def test_ctrl_c_while_an_argument_is_inspected_is_not_discarded(open_queue: OpenQueue) -> None:
    class Interrupting:
        def __getattr__(self, name: str) -> object:
            raise KeyboardInterrupt

        def __float__(self) -> float:
            return 1.0

        def __iter__(self) -> Iterator[bytes]:
            yield b"item"

    q, argument = open_queue(), Interrupting()
    for call in (
        lambda: q.put(b"item", timeout=argument),
        lambda: q.put(b"item", delay=argument),
        lambda: q.put_many(argument),
    ):
        with pytest.raises(KeyboardInterrupt):
            call()
    assert len(q) == 0


@pytest.mark.parametrize("mapping", DICTS)
@pytest.mark.parametrize("value", [{1: 1}, {"price": Decimal("1.5")}, {"x": float("nan")}])
def test_msgspec_checks_the_contents_of_every_dict_type(mapping: type, value: object) -> None:
    for outer in mapping(value), [mapping(value)]:
        with pytest.raises(ValueError, match=r"would receive|cannot represent"):
            Msgspec(Any).encode(outer)
    assert Msgspec(Any).encode(mapping(a=[1])) == b'{"a":[1]}'
