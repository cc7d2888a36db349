"""A codec rejects values that it could not return to the consumer."""

import math
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import IntEnum
from typing import Any, NamedTuple
from uuid import UUID

import attrs
import msgspec
import pytest

from mpqueue.codecs import Json, Msgpack, Msgspec


class Reading(msgspec.Struct):
    value: float | None
    extra: msgspec.Raw = msgspec.Raw(b"null")


class Point(msgspec.Struct):
    x: int = 0


class LabeledPoint(Point):
    label: str = ""


@pytest.mark.parametrize(
    ("codec", "value"),
    [
        (Msgpack(), [{(1, 2): 3}]),
        (Json(), {1: "a", "1": "b"}),
        (Json(), [{"a": {None: 1, "null": 2}}]),
        (Json(), {-1e30: 1, "-1e+30": 2}),
        (Msgspec(dict), {1: "a", "1": "b"}),
        (Msgspec(float), math.inf),
        (Msgspec(dict), {"a": [{-math.inf}]}),
        (Msgspec(Reading), Reading(math.nan)),
        (Msgspec(Reading), {"value": "text"}),
        (Msgspec(int, "msgpack"), "text"),
    ],
)
def test_unreadable_values_are_rejected(codec: Any, value: Any) -> None:
    with pytest.raises(ValueError, match=r"unable to decode|JSON cannot represent"):
        codec.encode(value)


@pytest.mark.parametrize(
    ("codec", "value"),
    [
        (Msgpack(), {1: math.inf}),
        (Msgspec(float, "msgpack"), math.inf),
        (Msgspec(Reading), Reading(None)),
    ],
)
def test_similar_values_are_accepted(codec: Any, value: Any) -> None:
    assert codec.decode(codec.encode(value)) == value


@pytest.mark.parametrize("form", ["json", "msgpack"])
def test_msgspec_rejects_a_field_that_its_type_lacks(form: Any) -> None:
    for kind, value in (
        (Point, {"label": "a"}),
        (Point, LabeledPoint()),
        (dict[str, list[Point]], {"a": [Point(), LabeledPoint()]}),
    ):
        with pytest.raises(ValueError, match="would not receive the field 'label'"):
            Msgspec(kind, form).encode(value)


def test_msgspec_accepts_conversions_that_lose_no_field() -> None:
    for kind, value, expected in (
        (Reading, {"value": 1}, Reading(1.0)),
        (dict[float, int], {1: 2}, {1.0: 2}),
        (set[int], [2, 1], {1, 2}),
        (time, "01:02:03.000004000", time(1, 2, 3, 4)),
        (tuple[str, float], ["01:02:03.000000004", 1], ("01:02:03.000000004", 1.0)),
    ):
        codec = Msgspec(kind)
        assert codec.decode(codec.encode(value)) == expected


@pytest.mark.parametrize("form", ["json", "msgpack"])
def test_msgspec_rejects_an_integer_that_a_float_would_round(form: Any) -> None:
    exact = 2**53
    for kind, value in (
        (float, -exact - 1),
        (Reading, {"value": exact + 1, "extra": None}),
        (dict[str, list[float]], {"a": [1, exact + 1]}),
        (set[float], [1, exact + 1]),
    ):
        with pytest.raises(ValueError, match=f"the integer -?{exact + 1} is too large"):
            Msgspec(kind, form).encode(value)
    codec = Msgspec(tuple[int, float], form)
    assert codec.decode(codec.encode([exact + 1, exact + 2])) == (exact + 1, exact + 2)


@pytest.mark.parametrize(
    ("kind", "value"),
    [(bytes, b"hi"), (Decimal, Decimal("1.5")), (date, date(2001, 2, 3)), (UUID, UUID(int=1))],
)
def test_msgspec_rejects_a_value_that_would_arrive_as_text(kind: Any, value: Any) -> None:
    for declared in (Any, str):
        with pytest.raises(ValueError, match=f"receive a {kind.__name__} value as str"):
            Msgspec(dict[str, list[declared]]).encode({"a": (value,)})
    with pytest.raises(ValueError, match=f"receive a {kind.__name__} value as str"):
        Msgspec(dict).encode({"a": 1, value: 2})
    codec = Msgspec(dict[str, list[kind]])
    assert codec.decode(codec.encode({"a": (value,)})) == {"a": [value]}


def test_msgspec_rejects_text_that_would_be_decoded_as_base64() -> None:
    with pytest.raises(ValueError, match="receive a str value as bytes"):
        Msgspec(bytes).encode("test")


@dataclass
class Price:
    cents: int

    def __post_init__(self) -> None:
        self.cents *= 100


class OtherPoint(Point):
    pass


@pytest.mark.parametrize("form", ["json", "msgpack"])
def test_msgspec_rejects_a_value_that_decoding_would_change(form: Any) -> None:
    for kind, value in ((Price, Price(5)), (Point, OtherPoint()), (Any, Point())):
        with pytest.raises(ValueError, match="the consumer would receive a"):
            Msgspec(list[kind], form).encode([value])


class Move(NamedTuple):
    source: str
    target: str


class Reversed(NamedTuple):
    target: str
    source: str


class Pair(msgspec.Struct, array_like=True, tag=True):
    left: int
    right: int


class Renamed(msgspec.Struct, rename="camel"):
    any_value: Any


@dataclass(frozen=True)
class Doubled:
    number: int = field(compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "number", 2 * self.number)


Color, Status = IntEnum("Color", "RED"), IntEnum("Status", "FAILED")
ID = UUID(int=1)


@pytest.mark.parametrize("form", ["json", "msgpack"])
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Move, Reversed("a", "b")),
        (dict[str, list[Move]], {"a": [Reversed("a", "b")]}),
        (set[Move], {Reversed("a", "b")}),
        (Color, Status.FAILED),
        (dict[Color, int], {Status.FAILED: 1}),
        (Doubled, Doubled(1)),
        (set[str], {ID}),
        (dict[UUID, int], {ID: 1, str(ID): 1}),
        (set[int], [2, 1, 2]),
        (datetime, "2001-02-03T04:05:06.123456789Z"),
        (set[time], ["04:05:06.0000001"]),
        (timedelta, "PT0.123456789S"),
        (Pair, ["Pair", 1, 2, 3]),
        (Renamed, {"anyValue": ID}),
    ],
)
def test_msgspec_rejects_a_change_that_is_easy_to_miss(kind: Any, value: Any, form: Any) -> None:
    with pytest.raises(ValueError, match=r"the consumer would receive|two dict keys"):
        Msgspec(kind, form).encode(value)


@pytest.mark.parametrize("form", ["json", "msgpack"])
def test_msgspec_accepts_values_that_keep_their_meaning(form: Any) -> None:
    move = Move("a", "b")
    for kind, value, expected in (
        (Move, ("a", "b"), move),
        (tuple[Move, tuple[str, str]], (move, move), (move, move)),
        (set[Move], [move, ["c", "d"]], {move, Move("c", "d")}),
        (dict[Color, Color], {1: Color.RED}, {Color.RED: Color.RED}),
        (set[UUID], [str(ID)], {ID}),
        (Pair, ["Pair", 1, 2], Pair(1, 2)),
    ):
        codec = Msgspec(kind, form)
        assert codec.decode(codec.encode(value)) == expected


@pytest.mark.parametrize("form", ["json", "msgpack"])
def test_msgspec_detects_a_change_in_a_field_of_any_type(form: Any) -> None:
    for kind, value, change in (
        (Decimal, Decimal(1), lambda old: old * 100),
        (datetime, datetime(2001, 2, 3), lambda old: old + timedelta(hours=1)),
        (UUID, ID, lambda old: UUID(int=old.int + 1)),
        (list[int], [], lambda old: [*old, 1]),
        (set[int], {1}, lambda old: {max(old) + 1}),
    ):
        hook = {"__post_init__": lambda self, change=change: setattr(self, "x", change(self.x))}
        struct = msgspec.defstruct("Job", [("x", kind)], namespace=hook)
        with pytest.raises(ValueError, match="would receive a different"):
            Msgspec(struct, form).encode(struct(value))


def test_msgspec_rejects_a_rounded_utc_offset_and_text_for_a_buffer() -> None:
    moment = datetime(2001, 2, 3, tzinfo=timezone(timedelta(seconds=20)))
    for kind, value in ((datetime, moment), (time, moment.timetz()), (bytearray, "test")):
        with pytest.raises(ValueError, match="the consumer would receive a"):
            Msgspec(kind).encode(value)


class RepeatedHour(tzinfo):
    def utcoffset(self, moment: Any) -> timedelta:
        return timedelta(hours=-4 - moment.fold)


@pytest.mark.parametrize("form", ["json", "msgpack"])
def test_msgspec_keeps_the_instant_in_a_repeated_hour(form: Any) -> None:
    codec = Msgspec(datetime, form)
    for fold in (0, 1):
        moment = datetime(2020, 11, 1, 1, 30, tzinfo=RepeatedHour(), fold=fold)
        assert codec.decode(codec.encode(moment)).timestamp() == moment.timestamp()


class Region(tzinfo):
    """Like a ZoneInfo, this time zone has no UTC offset without a date."""

    def utcoffset(self, moment: Any) -> timedelta | None:
        return moment and timedelta(hours=9)


class Box[T](msgspec.Struct):
    content: T


@pytest.mark.parametrize("form", ["json", "msgpack"])
def test_msgspec_rejects_a_change_that_equality_ignores(form: Any) -> None:
    kind, lossy = time, time(9, tzinfo=Region())
    job = msgspec.defstruct("Job", [("name", str), ("at", kind | None)])
    for declared, wrap in (
        (kind, lambda at: at),
        (list[job], lambda at: [job("a", None), job("b", at)]),
        (dict[kind, int], lambda at: {at: 1}),
        (dict[str, set[kind]], lambda at: {"a": {at}}),
        (tuple[Box, Box[kind], Box], lambda at: (Box(1), Box(at), Box(1))),
    ):
        codec = Msgspec(declared, form)
        with pytest.raises(ValueError, match="would receive a different"):
            codec.encode(wrap(lossy))
        for exact in (lossy.replace(tzinfo=None, fold=0), lossy.replace(tzinfo=UTC)):
            assert codec.decode(codec.encode(wrap(exact))) == wrap(exact)


def test_msgspec_accepts_a_private_field_that_cannot_be_encoded() -> None:
    @attrs.define
    class Job:
        name: str
        _lock: Any = attrs.field(init=False, default=None)

        def __attrs_post_init__(self) -> None:
            self._lock = object()

    codec = Msgspec(Job)
    assert codec.decode(codec.encode(Job("resize"))).name == "resize"


class Left(msgspec.Struct, frozen=True, tag=True):
    left: int


class Right(msgspec.Struct, frozen=True, tag=True):
    right: int


def test_msgspec_accepts_a_set_that_decoding_reorders() -> None:
    codec = Msgspec[Any](set[Left | Right])
    for value in (
        [Left(1), Right(2)],
        [Right(2), Left(1)],
        [Left(n) for n in range(20)] + [Right(0)],
    ):
        assert codec.decode(codec.encode(value)) == set(value)


def test_msgspec_rejects_an_integer_key_that_would_become_a_string() -> None:
    with pytest.raises(ValueError, match="key as a string"):
        Msgspec(dict).encode({17: 2})
    for codec in (Msgspec(dict[int, int]), Msgspec(dict, "msgpack")):
        assert codec.decode(codec.encode({17: 2})) == {17: 2}
