"""The NATS sink acks no item that a subject mapping in the server has diverted."""

from collections.abc import Iterator

import pytest

from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once"]  # a fixture


class MappingServer(Nats):
    settings = """mappings: {
        "mpq.all.*": "mpq.other.$1"
        "mpq.away.*": "elsewhere.$1"
        "mpq.some.*": [{destination: "mpq.other.$1", weight: 20%}]
    }"""


@pytest.fixture(scope="module")
def nats() -> Iterator[Nats]:
    yield from run_server("nats", MappingServer)


@pytest.mark.parametrize("name", ["all", "some"])
def test_diverted_items_stay_queued(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, name: str
) -> None:
    q = open_queue()
    q.put_many([b"item"] * 400)
    text = forward_once(nats.url, "--create", "--name", name, code=7)
    assert f"under the subject mpq.other.{q.uuid}; remove the mapping" in text
    assert len(q) == 400


def test_forwarding_stops_if_another_stream_receives_the_items(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    nats.call(lambda js: js.add_stream(name="other", subjects=["elsewhere.>"]))
    (q := open_queue()).put(b"item")
    options = "--create", "--name", "away", "--timeout", "2s", "--retry-timeout", "5s"
    assert "the stream other responded instead of mpq" in forward_once(nats.url, *options, code=7)
    assert len(q) == 1
