"""The NATS sink keeps items in order when a cluster drops, skips or rejects a part of a batch.

A single server stands in for the cluster.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from mpqueue.forward import Forwarder, open_sink
from test_failover import require_recent_nats
from test_nats_mappings import MappingServer
from test_nats_removals import clustered, create_stream, nats

pytestmark = pytest.mark.exhaustive

__all__ = ["clustered", "forward_once", "nats"]  # fixtures

ITEMS = [b"%d" % number for number in range(10)]
NO_RETRY = "--retry-timeout", "0s"
Hook = Callable[[Any], Awaitable[object]]


@pytest.fixture(scope="module")
def server() -> Iterator[Nats]:
    require_recent_nats()
    yield from run_server("nats", MappingServer)


class Network:
    """Holds back each fast batch until it is complete, so that a test can interfere with it."""

    def __init__(self, publish: Any) -> None:
        self.drop = b""  # The next message with this body finds no leader.
        self.before: Hook | None = None  # Called with the client before the next batch is sent.
        self.after: Hook | None = None  # Called when the server has answered that batch.
        self.sizes: list[int] = []  # The size of each fast batch.
        self.batch: list[tuple[str, bytes, Any]] = []  # The messages of the latest batch.
        self._publish = publish

    async def publish(self, client: Any, subject: str, body: bytes, **options: Any) -> None:
        if not (reply := options.get("reply", "")).endswith(".$FI"):
            await self.send(client, [(subject, body, options)])
            return
        self.batch = [*([] if reply.endswith(".0.$FI") else self.batch), (subject, body, options)]
        if reply.endswith(".2.$FI"):
            self.sizes.append(len(self.batch))
            before, after, self.before, self.after = self.before, self.after, None, None
            if before:
                await before(client)
            await self.send(client, self.batch)
            if after:
                await self.store(client, "mpq.other", b"", {})  # This message follows the batch.
                await after(client)

    async def send(self, client: Any, messages: list[tuple[str, bytes, Any]]) -> None:
        for subject, body, options in messages:
            if options.get("headers") and body == self.drop:
                self.drop, response = b"", {"error": {"description": "no leader"}}
                await self._publish(client, options["reply"], json.dumps(response).encode())
            else:
                await self._publish(client, subject, body, **options)

    async def store(self, client: Any, subject: str, body: bytes, options: Any) -> int:
        """Store an ordinary copy of a message, and return its stream sequence number."""
        ack = await client.jetstream(timeout=60).publish(
            subject, body, headers=options.get("headers")
        )
        return int(ack.seq)

    async def remember(self, client: Any, index: int) -> None:
        """Make the server remember the id of a message in the batch, without keeping it."""
        seq = await self.store(client, *self.batch[index])
        await client.jsm(timeout=60).delete_msg("mpq", seq)


@pytest.fixture
def network(nats: Nats, clustered: None, monkeypatch: pytest.MonkeyPatch) -> Network:
    from nats.aio.client import Client

    network = Network(Client.publish)
    monkeypatch.setattr(Client, "publish", lambda *args, **kwargs: network.publish(*args, **kwargs))
    monkeypatch.setattr("mpqueue.forward.nats.fast_batch.VERSION", (2, 15))
    return network


@pytest.fixture
def q(open_queue: OpenQueue) -> mpqueue.Queue:
    queue = open_queue()
    queue.put_many(ITEMS)
    return queue


def unordered(nats: Nats, q: mpqueue.Queue) -> list[bytes]:
    """Return the sorted bodies in a subject that has received a resent message."""
    return sorted(each.body for each in nats.stored(q.uuid))


@pytest.mark.parametrize("dropped", [0, 4, 8])
def test_a_message_that_an_election_drops_is_not_overtaken(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce, dropped: int
) -> None:
    q.put_many(ITEMS)
    network.drop = ITEMS[dropped]
    forward_once(nats.url, "--create", "--batch", 10, *NO_RETRY)
    assert bodies(nats, q) == ITEMS * 2
    assert network.sizes[0] == 9
    assert network.sizes[1:]


def test_every_queue_sends_fast_batches_to_a_shared_stream(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    with mpqueue.Queue(tmp_path / "other") as other:
        other.put_many(ITEMS)
        for each in q, other:
            assert "slow" not in forward_once(nats.url, "--create", *NO_RETRY, path=each.path)
            assert bodies(nats, each) == ITEMS
    assert network.sizes == [9, 9]


def test_a_second_stream_stores_the_republished_messages_of_a_batch(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    from nats.js.api import RePublish

    create_stream(nats, allow_batched=True, republish=RePublish("mpq.>", "copy.>"))
    nats.call(lambda js: js.add_stream(name="copy", subjects=["copy.>"]))
    forward_once(nats.url, *NO_RETRY)
    last = nats.call(lambda js: js.publish("copy.end", b""))
    nats.call(lambda js: js.delete_stream("copy"))
    assert (last.seq, network.sizes) == (len(ITEMS) + 1, [9])


def test_items_are_sent_one_at_a_time_if_the_stream_does_not_allow_fast_batches(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    create_stream(nats)
    network.drop = ITEMS[4]
    text = forward_once(nats.url)
    assert bodies(nats, q) == ITEMS
    assert (text.count("nats stream edit mpq --allow-fast"), network.sizes) == (1, [])


@pytest.mark.parametrize(("share", "writes"), [(1000, 1), (0, len(ITEMS) - 1)])
def test_single_items_share_the_checks_of_one_write_until_its_time_is_up(
    nats: Nats, network: Network, q: mpqueue.Queue, share: int, writes: int
) -> None:
    create_stream(nats)
    sink = open_sink(nats.url)
    with (
        mock.patch("mpqueue.forward.nats.publisher._SERIAL_SHARE", share),
        mock.patch.object(sink, "write", wraps=sink.write) as write,
    ):
        Forwarder(q, sink).run(once=True)
    assert (bodies(nats, q), write.call_count) == (ITEMS, writes)


def test_only_the_rejected_one_of_several_single_items_is_dead_lettered(
    nats: Nats, network: Network, q: mpqueue.Queue
) -> None:
    create_stream(nats, max_msg_size=1000)
    q.put_many([bytes(2000), b"last"])
    with mock.patch("mpqueue.forward.nats.retention.within_limit", lambda batch, _: batch):
        Forwarder(q, open_sink(nats.url), retry_timeout=0).run(once=True)
    assert bodies(nats, q) == [*ITEMS, b"last"]
    assert [letter.body for letter in q.dead] == [bytes(2000)]


@pytest.mark.parametrize("arrived", [1, 5, 9])
def test_the_late_arrival_of_an_abandoned_batch_adds_no_duplicates(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce, arrived: int
) -> None:
    async def abandon(_: Any) -> None:
        late = network.batch[:arrived]
        network.before = lambda client: network.send(client, late)
        raise TimeoutError

    network.before = abandon
    forward_once(nats.url, "--create")
    assert (bodies(nats, q), network.before) == (ITEMS, None)
    q.put(b"last")
    assert "1 sent, 0 skipped, 0 resent" in forward_once(nats.url, *NO_RETRY)


def test_the_receipt_is_exact_if_a_late_copy_completes_a_batch(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    async def interleave(client: Any) -> None:
        first, network.batch = network.batch[:5], network.batch[5:]
        await network.send(client, first)
        for message in network.batch:
            await network.store(client, *message)

    network.before = interleave
    sink = open_sink(nats.url, create=True)
    with mock.patch.object(sink, "_receipt_after", wraps=sink._receipt_after) as receipt:
        Forwarder(q, sink, retry_timeout=0).run(once=True)
    assert bodies(nats, q) == ITEMS
    assert [call.args[1] for call in receipt.call_args_list[:2]] == [9, 10]


def test_a_batch_is_not_confirmed_if_the_server_could_not_store_one_of_its_messages() -> None:
    from mpqueue.forward.nats.fast_batch import Responses, reply_subjects

    responses, replies = Responses(3), reply_subjects("inbox", 3)
    assert not responses.add(replies[1], {"error": {"description": "disk error"}})
    assert responses.add(replies[2], {"seq": 2, "batch": "id", "count": 3})
    assert responses.last_seq == 0


def test_discarded_messages_whose_ids_the_server_remembers_are_resent_in_order(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    async def store_and_purge(client: Any) -> None:
        for index in range(5):
            await network.remember(client, index)
        raise TimeoutError

    network.before = store_and_purge
    forward_once(nats.url, "--create")
    assert (bodies(nats, q), network.before) == (ITEMS, None)


@pytest.mark.parametrize("skipped", [0, 4, 8])
def test_a_message_that_the_server_skips_is_not_confirmed(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce, skipped: int
) -> None:
    async def abandon(client: Any) -> None:
        await network.remember(client, skipped)
        raise TimeoutError

    network.before = abandon
    with mock.patch("mpqueue.forward.nats.publisher.Publisher.limit", lambda _, batch, __: batch):
        forward_once(nats.url, "--create")
    assert unordered(nats, q) == ITEMS
    assert "0 resent, 0 lost" in forward_once(nats.url, *NO_RETRY)


def test_a_purge_by_a_reader_does_not_hide_a_skipped_message_in_a_resend(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    from mpqueue.forward.nats.sink import NatsSubject

    def resending(sink: Any, source: Any) -> None:
        original(sink, source)
        sink._resend_until = source.confirmed[0], 1000

    forward_once(nats.url, "--create")
    q.put_many(more := [b"more %d" % number for number in range(10)])
    original, network.before = NatsSubject.open, lambda client: network.remember(client, 4)
    with mock.patch.object(NatsSubject, "open", resending):
        forward_once(nats.url)
    assert unordered(nats, q) == ITEMS + more


def test_messages_that_a_reader_removes_at_once_are_not_sent_again(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    network.after = lambda client: client.jsm(timeout=60).purge_stream("mpq")
    forward_once(nats.url, "--create", *NO_RETRY)
    assert (bodies(nats, q), network.after) == (ITEMS[-1:], None)


def test_a_removal_does_not_excuse_a_batch_that_ended_early(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    create_stream(nats, others=20, allow_batched=True)
    network.drop = ITEMS[4]
    network.after = lambda client: client.jsm(timeout=60).purge_stream("mpq", subject="mpq.other")
    forward_once(nats.url, *NO_RETRY)
    assert (bodies(nats, q), network.after) == (ITEMS, None)


@pytest.mark.parametrize("purged", [False, True])
def test_the_items_of_a_partly_diverted_batch_stay_queued(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce, purged: bool
) -> None:
    async def divert(client: Any) -> None:
        network.batch[4] = f"mpq.all.{q.uuid}", *network.batch[4][1:]
        if purged:
            await client.jsm(timeout=60).purge_stream("mpq")

    create_stream(nats, others=5, allow_batched=True)
    network.before = divert
    assert f"under the subject mpq.other.{q.uuid}; remove" in forward_once(nats.url, code=7)
    assert len(q) == len(ITEMS)


@pytest.mark.parametrize("change", [{"allow_batched": False}, {"max_msg_size": 1000}], ids=str)
def test_a_setting_can_change_during_a_batch(
    nats: Nats, network: Network, q: mpqueue.Queue, change: Any
) -> None:
    async def edit(client: Any) -> None:
        manager = client.jsm(timeout=60)
        await manager.update_stream((await manager.stream_info("mpq")).config, **change)

    network.before, large = edit, [bytes(2000)]
    q.put_many([*large, b"last"])
    Forwarder(q, open_sink(nats.url, create=True), retry_timeout=0).run(once=True)
    kept, dead = ([], large) if "max_msg_size" in change else (large, [])
    assert bodies(nats, q) == [*ITEMS, *kept, b"last"]
    assert [letter.body for letter in q.dead] == dead


def test_a_queue_uses_the_stream_that_another_queue_has_just_created(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    from nats.js import JetStreamContext, errors

    create_stream(nats, description="differs from the stream that --create requests")
    with mock.patch.object(
        JetStreamContext, "find_stream_name_by_subject", side_effect=errors.NotFoundError
    ):
        forward_once(nats.url, "--create", *NO_RETRY)
    assert bodies(nats, q) == ITEMS


def test_a_cluster_without_fast_batches_receives_each_batch_in_one_write(
    nats: Nats, clustered: None, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    from nats.aio.transport import TcpTransport

    open_queue().put_many([b"(item)"] * 300)
    with mock.patch.object(
        TcpTransport, "writelines", autospec=True, side_effect=TcpTransport.writelines
    ) as write:
        forward_once(nats.url, "--create")
    sizes = [b"".join(call.args[1]).count(b"(item)") for call in write.call_args_list]
    assert list(filter(None, sizes)) == [299, 1]  # The last record is always sent separately.


def test_a_former_name_causes_no_warning_about_slow_forwarding(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    create_stream(nats, subjects=["mpq.spool.>"])
    nats.call(lambda js: js.add_stream(name="new", subjects=["mpq.new.>"], allow_batched=True))
    assert "slow" in forward_once(nats.url)
    q.put_many(ITEMS)
    text = forward_once(nats.url, "--name", "new", "--acked", "skip")
    nats.call(lambda js: js.delete_stream("new"))
    assert ("slow" in text, network.sizes) == (False, [9])
