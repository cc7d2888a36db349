"""A codec rejects values that it could not return to the consumer."""

import math
from typing import Any

import msgspec
import pytest

from mpqueue.codecs import Json, Msgpack, Msgspec


class Reading(msgspec.Struct):
    value: float | None
    extra: msgspec.Raw = msgspec.Raw(b"null")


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
