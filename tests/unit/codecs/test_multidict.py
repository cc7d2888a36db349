"""Multidicts and other objects that have hidden values are stored completely or refused."""

import asyncio
from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass
from functools import cached_property
from http.cookies import SimpleCookie
from typing import Any

import pytest
from werkzeug.datastructures import CombinedMultiDict, Headers, ImmutableMultiDict, MultiDict

from conftest import OpenQueue
from databases import Backend
from mpqueue import otel, pipeline
from mpqueue.aio import AsyncQueue
from mpqueue.codecs import Json, Msgpack, Msgspec
from mpqueue.outbox import Outbox
from mpqueue.stores import MemoryStore, StoreQueue

PAIRS = [("name", "x"), ("tag", "1"), ("tag", "2")]


class QueryDict(dict[str, list[str]]):
    """Like Django's class, this one shows the last value of each key."""

    def getlist(self, key: str) -> list[str]:
        return self[key]

    def items(self) -> Any:
        return ((key, self[key][-1]) for key in self)


class Settings(dict[str, str]):
    def getlist(self, key: str) -> list[str]:
        return self[key].split(",")


class Sections(dict[str, str]):
    def getlist(self, section: str, key: str) -> list[str]:
        raise NotImplementedError


@pytest.mark.parametrize("codec", [Json, Msgpack])
@pytest.mark.parametrize(
    "form",
    [ImmutableMultiDict(PAIRS), CombinedMultiDict([MultiDict(PAIRS)]), QueryDict(tag=["1", "2"])],
)
def test_several_values_are_refused_at_any_depth(codec: Any, form: Any) -> None:
    for value in form, {"form": form}, [(1, OrderedDict(form=form))]:
        with pytest.raises(ValueError, match=r"one of the 2 values.*'tag'.*lists\(\)"):
            codec().encode(value)


@pytest.mark.parametrize("codec", [Json, Msgpack])
@pytest.mark.parametrize(
    "value",
    [
        MultiDict(PAIRS[:2]),
        OrderedDict(a=[1, 2]),
        defaultdict(list, a=[1, 2]),
        Counter("aab"),
        Settings(a="1,2"),
        Sections(a="1"),
    ],
)
def test_other_dict_subclasses_are_stored(codec: Any, value: Any) -> None:
    assert codec().decode(codec().encode((value,))) == [dict(value.items())]


@pytest.mark.parametrize("codec", [Json(), Msgspec(Any), Msgspec(Any, "msgpack")])
def test_a_view_of_other_dicts_is_not_stored_as_empty(codec: Any) -> None:
    values = CombinedMultiDict([MultiDict(PAIRS[:1])])  # The type of Flask's `request.values`.
    for value in values, {"form": values}:
        with pytest.raises(ValueError, match="empty dict"):
            codec.encode(value)
    assert codec.decode(codec.encode(CombinedMultiDict([]))) == {}


@pytest.mark.parametrize("codec", [Json, Msgpack])
def test_a_cookie_is_not_stored_without_its_value(codec: Any) -> None:
    cookies = SimpleCookie("session=abc")
    for value in cookies, {"session": cookies["session"]}:
        with pytest.raises(ValueError, match="without its value"):
            codec().encode(value)


def test_an_attribute_that_is_not_a_field_is_not_replaced_by_its_default() -> None:
    @dataclass
    class Job:
        url: str
        priority = 0

        @cached_property
        def length(self) -> int:
            return len(self.url)

    codec, job = Msgspec(list[Job]), Job("x")
    job.priority = job.length - 1
    assert codec.decode(codec.encode([job])) == [job]
    job.priority = 9
    with pytest.raises(ValueError, match="'priority', because it is not a field of Job"):
        codec.encode([job])


@pytest.mark.parametrize("kind", [MultiDict, Headers])
@pytest.mark.parametrize("route", ["put", "asyncio", "store", "pipeline", "outbox", "otel"])
def test_a_header_with_several_values_is_refused(
    open_queue: OpenQueue, sqlite: Backend, kind: Any, route: str
) -> None:
    async def put_async(headers: Any) -> None:
        async with AsyncQueue(open_queue()) as wrapper:
            await wrapper.put(b"x", headers=headers)

    queue, outbox = open_queue(), Outbox(sqlite.connect())
    queue.put(b"input")
    with (
        queue.consumer() as consumer,
        consumer.reserve() as item,
        StoreQueue(MemoryStore()) as store,
    ):
        put = {
            "put": lambda headers: queue.put(b"x", headers=headers),
            "asyncio": lambda headers: asyncio.run(put_async(headers)),
            "store": lambda headers: store.put(b"x", headers=headers),
            "pipeline": lambda headers: pipeline.put(item, queue, b"", part="", headers=headers),
            "outbox": lambda headers: outbox.add(b"x", headers),
            "otel": otel.inject,
        }[route]
        with pytest.raises(ValueError, match="header 'tag' has several values"):
            put(kind(PAIRS))
        with pytest.raises(TypeError, match="must be a mapping"):
            put(PAIRS)
        assert (len(queue), len(store)) == (1, 0)
        put(kind(PAIRS[:2]))
        item.ack()
