"""put_many() stores each value as it was when the iterator yielded it."""

from collections.abc import Iterator
from typing import Any

import pytest

from conftest import OpenQueue


@pytest.mark.parametrize("arguments", [{}, {"atomic": False}, {"keys": ["a", "b", "c"]}])
@pytest.mark.parametrize(("codec", "value"), [("bytes", bytearray(1)), ("json", [0])])
def test_a_generator_may_reuse_its_object(
    open_queue: OpenQueue, codec: str, value: Any, arguments: dict[str, Any]
) -> None:
    def values() -> Iterator[Any]:
        for number in range(3):
            value[0] = number
            yield value

    with open_queue(codec=codec, key_window=8) as queue, queue.consumer() as consumer:
        queue.put_many(values(), **arguments)
        assert [item.value[0] for item in consumer.drain(ack="on_read")] == [0, 1, 2]
