"""A stream with the same name on another leaf node cannot confirm the forwarder's messages."""

import contextlib
import json
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from brokers import Nats
from clusters import Cluster, nats_version, poll
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server

__all__ = ["forward_once"]  # a fixture
pytestmark = pytest.mark.extended


class HubAndLeaf(Cluster):
    """Two servers that each have a stream named mpq. `limits` has each stream's `max_msgs`."""

    def __init__(self, domains: tuple[str, str], limits: tuple[int, int] = (-1, 2)) -> None:
        self._domains, self._limits = domains, limits
        super().__init__()

    def _start(self) -> None:
        address = f"127.0.0.1:{self._port()}"
        links = f"listen: {address}", f"remotes: [{{url: 'nats://{address}'}}]"
        for link, domain, limit in zip(links, self._domains, self._limits, strict=True):
            text = f"leafnodes {{{link}}}\njetstream {{{domain and f'domain: {domain}'}}}"
            self.nodes.append(node := self._own(type("Node", (Nats,), {"settings": text})()))
            config = {"name": "mpq", "subjects": ["mpq.>"], "max_msgs": limit, "discard": "new"}
            config |= {"allow_batched": True} if nats_version() >= (2, 15) else {}
            request = "$JS.API.STREAM.CREATE.mpq", json.dumps(config).encode()
            node.call(lambda js, request=request: js._nc.request(*request, timeout=60))
        self.hub, self.leaf = self.nodes
        # Wait for the leaf connection without storing a message, so that the streams' sequence
        # numbers stay equal.
        poll(lambda: self.leaf.call(_count_responders) == 2)


async def _count_responders(js: Any) -> int:
    """Return how many streams promptly reject an invalid message."""
    replies = await js._nc.subscribe(inbox := js._nc.new_inbox())
    await js._nc.publish("mpq.probe", reply=inbox, headers={"Nats-Rollup": "invalid"})
    count = 0
    with contextlib.suppress(TimeoutError):
        while count < 2:
            await replies.next_msg(timeout=0.2)
            count += 1
    return count


@contextlib.contextmanager
def rejections_arrive_last(*, ever: bool = True) -> Iterator[None]:
    """Deliver both responses to an ordinary message together, with any rejection second.

    If `ever` is false, drop the rejection.
    """
    from mpqueue.forward.nats.publisher import Publisher

    original, pending = Publisher._note_ack, dict[str, Any]()

    async def note_ack(publisher: Publisher, message: Any) -> None:
        if (other := pending.setdefault(message.subject, message)) is not message:
            for each in sorted((other, message), key=lambda each: b'"error"' in each.data):
                if ever or b'"error"' not in each.data:
                    await original(publisher, each)

    with mock.patch.object(Publisher, "_note_ack", note_ack):
        yield


@pytest.mark.parametrize("domains", [("hub", "edge"), ("", "edge"), ("hub", ""), ("", "")])
def test_an_item_that_only_the_other_stream_stores_stays_queued(
    open_queue: OpenQueue, forward_once: ForwardOnce, domains: tuple[str, str]
) -> None:
    q = open_queue()
    for servers in run_server("nats", lambda: HubAndLeaf(domains)):
        q.put_many([b"1", b"2"])
        with rejections_arrive_last():
            forward_once(servers.leaf.url)
            q.put(b"3")
            text = forward_once(
                servers.leaf.url, "--retry-timeout=0", code=74 if any(domains) else 7
            )
        assert ("conflicting responses" in text) == (not any(domains))
        assert (bodies(servers.leaf, q), len(q)) == ([b"1", b"2"], 1)


def test_a_confirmation_beyond_the_end_of_the_stream_is_not_trusted(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    for servers in run_server("nats", lambda: HubAndLeaf(("", ""))):
        q.put_many([b"1", b"2"])
        with rejections_arrive_last(ever=False):
            forward_once(servers.leaf.url)
            q.put(b"3")
            assert "but lacks it" in forward_once(servers.leaf.url, "--retry-timeout=0", code=74)
        assert len(q) == 1


def test_a_full_stream_in_another_domain_does_not_stop_the_forwarder(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    for servers in run_server("nats", lambda: HubAndLeaf(("hub", "edge"), (1, -1))):
        q.put_many([b"1", b"2"])
        with rejections_arrive_last():
            forward_once(servers.leaf.url, "--retry-timeout=0")
        assert bodies(servers.leaf, q) == [b"1", b"2"]
