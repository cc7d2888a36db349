"""Headers round-trip unchanged, and invalid headers are rejected before anything is written.

Each put method is tested. Items are read back by both the consumer and the independent reader.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.aio import AsyncQueue

Put = Callable[[mpqueue.Queue, Any], object]
MAX_PAIR_BYTES = 61_440 - 4 - 4  # Excludes the prefixes of the extension entry and the pair.


def _put_async(q: mpqueue.Queue, headers: Any) -> int:
    return asyncio.run(AsyncQueue(q).put(b"x", headers=headers))


PUT_METHODS: dict[str, Put] = {
    "put": lambda q, headers: q.put(b"x", headers=headers),
    "put_nowait": lambda q, headers: q.put_nowait(b"x", headers=headers),
    "drop": lambda q, headers: q.put(b"x", on_full="drop", headers=headers),
    "aio": _put_async,
}


class Mapping:
    """A minimal mapping that is not a dict and implements only items()."""

    def __init__(self, *pairs: Any) -> None:
        self._pairs = pairs

    def items(self) -> list[Any]:
        return list(self._pairs)


GOOD = [
    {},
    {"a": "1", "B": "2", "a ": ""},
    {"": "", "\0": "\n", "\u00fc": "\U0001f600"},
    {"k": "v" * (MAX_PAIR_BYTES - 1)},
    {"k" * MAX_PAIR_BYTES: ""},
    {str(number): "x" for number in range(1000)},
]
BAD: list[tuple[Any, type[Exception], str]] = [
    ({"good": "x", "n": 1}, TypeError, "header 'n'"),
    ({7: "x"}, TypeError, "header 7"),
    ({"b": b"x"}, TypeError, "header 'b'"),
    ({"none": None}, TypeError, "header 'none'"),
    ({"half": "\ud800"}, ValueError, "header 'half'"),
    ({"\udfff": "x"}, ValueError, r"header '\\udfff'"),
    ({"k": "v" * MAX_PAIR_BYTES}, ValueError, "header 'k' .* 61,440"),
    ({"a": "v" * 40_000, "second": "v" * 40_000}, ValueError, "header 'second' .* 61,440"),
    ("text", TypeError, "mapping of str to str, not 'text'"),
    ([("a", "b")], TypeError, "must be a mapping"),
    (5, TypeError, "mapping of str to str, not 5"),
    (Mapping("ab"), TypeError, "header 'ab' must have a str name"),
    (Mapping(("a", "b", "c")), TypeError, "must have a str name"),
]


@pytest.mark.parametrize("way", PUT_METHODS)
def test_headers_arrive_as_they_were_put(open_queue: OpenQueue, way: str) -> None:
    q = open_queue()
    for headers in GOOD:
        PUT_METHODS[way](q, headers)
    PUT_METHODS[way](q, Mapping(("a", "1")))
    expected = [*GOOD, {"a": "1"}]
    with mpqueue.inspect(Path(q.path)) as view:
        assert [record.headers for record in view.items()] == expected
    q.close()
    with open_queue() as reopened, reopened.consumer() as consumer:
        assert [item.headers for item in consumer.drain(ack="on_read")] == expected


@pytest.mark.parametrize("way", PUT_METHODS)
@pytest.mark.parametrize("case", range(len(BAD)))
def test_invalid_header_is_reported_and_nothing_is_written(
    open_queue: OpenQueue, spool: Path, way: str, case: int
) -> None:
    headers, kind, pattern = BAD[case]
    q = open_queue(segment_size=1 << 16, max_members=16)
    q.put(b"first")
    before = {file: file.read_bytes() for file in spool.glob("segment-*")}
    with pytest.raises(kind, match=pattern):
        PUT_METHODS[way](q, headers)
    assert {file: file.read_bytes() for file in spool.glob("segment-*")} == before
    assert q.stats().items_dropped == 0
    assert q.put(b"next") == 2


def test_codec_does_not_apply_to_headers(open_queue: OpenQueue) -> None:
    q = open_queue(codec="json+zstd")
    q.put({"a": 1}, headers={"k": "v"})
    with mpqueue.inspect(Path(q.path)) as view:
        assert [record.headers for record in view.items()] == [{"k": "v"}]
