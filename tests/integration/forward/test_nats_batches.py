"""The NATS sink keeps items in order when a cluster drops, skips or rejects a part of a batch.

A single server stands in for the cluster.
"""

import asyncio
import contextlib
import itertools
import json
import os
import signal
import tempfile
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

import mpqueue
from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from mpqueue.cli import main
from mpqueue.cli.support import signals
from mpqueue.forward import Forwarder, SinkUnavailable, open_sink
from test_failover import require_recent_nats
from test_nats_mappings import MappingServer
from test_nats_model import stored_numbers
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
            if body and options.get("headers") and body == self.drop:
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


@pytest.mark.parametrize("remembered", [range(5), range(3, 5)], ids=["all", "the newest"])
def test_discarded_messages_whose_ids_the_server_remembers_are_resent_in_order(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce, remembered: range
) -> None:
    async def store_and_purge(client: Any) -> None:
        for index in remembered:
            await network.remember(client, index)
        raise TimeoutError

    network.before = store_and_purge
    forward_once(nats.url, "--create")
    assert (bodies(nats, q), network.before) == (ITEMS, None)


def restart_and_remove(nats: Nats, seqs: Iterable[int]) -> None:
    """Remove messages after a restart, so that they may be lost but their ids are remembered."""

    async def remove(js: Any) -> None:
        for seq in seqs:
            await js.delete_msg("mpq", seq)

    nats.kill()
    nats.start()
    nats.call(remove)


@pytest.fixture(params=["cluster", "single server"])
def requests(request: pytest.FixtureRequest, nats: Nats) -> Iterator[mock.Mock]:
    """Provide either kind of deployment, and a mock that counts the round trips for messages."""
    from mpqueue.forward.nats import messages, publisher

    def counted(client: Any, work: Any, timeout_s: float) -> Any:
        counter()
        return original(client, work, timeout_s)

    if request.param == "cluster":
        request.getfixturevalue("network")
    counter, original = mock.Mock(), publisher.unless_stalled
    with (
        mock.patch.object(publisher, "unless_stalled", counted),
        mock.patch(f"{messages.Requests.__module__}.unless_stalled", counted),
    ):
        yield counter


MANY = [b"%d" % number for number in range(500)]


@pytest.mark.parametrize(
    "removed", [range(1, 501), range(2, 500, 2), [2]], ids=["all", "every second", "one"]
)
def test_a_resend_of_remembered_ids_needs_no_round_trip_for_each_item(
    nats: Nats, requests: mock.Mock, open_queue: OpenQueue, forward_once: ForwardOnce, removed: Any
) -> None:
    (q := open_queue()).put_many(MANY)
    forward_once(nats.url, "--create")
    restart_and_remove(nats, removed)
    sink = open_sink(nats.url)
    write, counts = sink.write, []

    def counted_write(batch: Any) -> int:
        requests.reset_mock()
        accepted = write(batch)
        counts.append(requests.call_count)
        return accepted

    with mock.patch.object(sink, "write", counted_write):
        Forwarder(q, sink, acked="resend", retry_timeout=0).run(once=True)
    kept = [body for seq, body in enumerate(MANY, 1) if seq not in removed]
    assert [each.body for each in nats.stored(q.uuid)] == kept + [MANY[n - 1] for n in removed]
    assert sum(counts) < len(MANY) / 3
    assert "0 resent, 0 lost" in forward_once(nats.url)


def test_a_resend_to_a_complete_stream_needs_no_write_for_each_item(
    nats: Nats, network: Network, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    """The operator requests such a resend if other replicas may lack the leader's messages."""
    from mpqueue.forward.nats.gaps import AT_START

    (q := open_queue()).put_many(MANY)
    forward_once(nats.url, "--create")
    sink, gaps = open_sink(nats.url), itertools.chain([[AT_START]], itertools.repeat([]))
    with (
        mock.patch.object(sink, "_find_older_gaps", side_effect=gaps),
        mock.patch.object(sink, "write", wraps=sink.write) as write,
    ):
        (forwarder := Forwarder(q, sink, retry_timeout=0)).run(once=True)
    assert (bodies(nats, q), forwarder.resent, network.sizes) == (MANY, 0, [499])
    assert write.call_count < 10


@pytest.mark.usefixtures("requests")
@pytest.mark.parametrize("answer", ["given", "failed"])
def test_a_resend_keeps_the_order_if_the_server_remembers_only_some_ids(
    nats: Nats, q: mpqueue.Queue, forward_once: ForwardOnce, answer: str
) -> None:
    from mpqueue.forward.nats.publisher import Publisher

    async def remember(js: Any) -> None:
        for seq in 3, 4, 6:
            await js.publish("mpq.other", b"", headers=messages[seq].headers)
        await js.purge_stream("mpq")

    def parse(publisher: Any, message: Any) -> Any:
        """Fail the first question about message 4."""
        response = original(publisher, message)
        if response.get("duplicate") and response["seq"] == len(ITEMS) + 2 and failures:
            return failures.pop()
        return response

    forward_once(nats.url, "--create")
    messages = {seq: nats.call(lambda js, seq=seq: js.get_msg("mpq", seq)) for seq in (3, 4, 6)}
    nats.call(lambda js: js.purge_stream("mpq"))
    restart_and_remove(nats, [])  # The server forgets the ids of the purged messages.
    nats.call(remember)
    original, failures = Publisher._parse, [{"error": {"description": "no leader"}}]
    with mock.patch.object(Publisher, "_parse", parse if answer == "failed" else original):
        assert "10 resent, 0 lost" in forward_once(nats.url, "--acked=resend", *NO_RETRY)
    assert (bodies(nats, q), bool(failures)) == (ITEMS, answer == "given")


@pytest.mark.parametrize("dropped", [1, 4, 7])
def test_an_election_during_a_resend_under_new_ids_causes_no_duplicates(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce, dropped: int
) -> None:
    forward_once(nats.url, "--create")
    restart_and_remove(nats, range(1, 11))
    network.drop = ITEMS[dropped]
    assert "10 resent, 0 lost" in forward_once(nats.url, "--acked=resend", *NO_RETRY)
    assert (bodies(nats, q), network.drop, network.sizes[1]) == (ITEMS, b"", 7)


def test_a_message_after_a_stored_duplicate_states_no_bound_for_its_predecessor(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    from mpqueue.forward.nats.publisher import Publisher

    async def abandon(_: Any) -> None:
        late.extend(network.batch[2:4])
        raise TimeoutError

    async def recall(publisher: Any, ids: Any) -> Any:
        while late:
            await network.store(publisher._client, *late.pop(0))
        return await original(publisher, ids)

    create_stream(nats, others=1, allow_batched=True)
    nats.call(lambda js: js.purge_stream("mpq"))
    network.before, late, original = abandon, list[Any](), Publisher._recall
    with mock.patch.object(Publisher, "_recall", recall):
        forward_once(nats.url)
    messages = [nats.call(lambda js, seq=seq: js.get_msg("mpq", seq)) for seq in range(2, 12)]
    assert sorted(each.data for each in messages) == ITEMS
    (after,) = (each.headers["Mpq-After"] for each in messages if each.data == ITEMS[4])
    assert after.endswith(":0")


class Episode(NamedTuple):
    """What happens to the first batch. Each set has indexes in that batch."""

    remembered: frozenset[int]  # The server has already stored and removed these messages.
    dropped: int | None  # An election drops this message.
    consumed: frozenset[int]  # A reader removes these messages before the batch is verified.
    purges_others: bool  # The messages of another subject are removed during the batch.


INDEXES = st.frozensets(st.integers(0, 8))


@settings(max_examples=60, suppress_health_check=list(HealthCheck))
@given(
    episode=st.builds(Episode, INDEXES, st.none() | st.integers(0, 8), INDEXES, st.booleans()),
    is_shared=st.booleans(),
    is_announced=st.booleans(),
)
@example(Episode(frozenset({3, 4}), None, frozenset(), True), True, False)
@example(Episode(frozenset({3, 4}), None, frozenset(), True), True, True)
@example(Episode(frozenset({3, 4}), None, frozenset({0}), False), False, False)
@example(Episode(frozenset(), None, frozenset(range(9)), False), True, False)
@example(Episode(frozenset(), 5, frozenset(range(9)), False), False, True)
def test_every_item_of_a_batch_reaches_the_readers(
    nats: Nats, network: Network, episode: Episode, is_shared: bool, is_announced: bool
) -> None:
    """If `is_announced` is true, the sink is told that the items may have been sent before."""

    async def remember(publisher: Any, batch: Any) -> None:
        js = publisher._client.jetstream(timeout=60)
        for index in sorted(episode.remembered):
            fields = {"Nats-Msg-Id": publisher._messages.id_of(batch[index], 0)}
            await js.delete_msg("mpq", (await js.publish(subject, b"", headers=fields)).seq)
        await publisher._check()

    async def send_fast(publisher: Any, batch: Any, after: Any, timeout_s: float, *_: bool) -> Any:
        if not prepared:
            prepared.append(await remember(publisher, batch))
        return await original(publisher, batch, after, timeout_s, is_announced)

    async def verifying(publisher: Any, *arguments: Any) -> Any:
        result = await send(publisher, *arguments)
        js = publisher._client.jetstream(timeout=60)
        await js.purge_stream("mpq", subject="mpq.other" if episode.purges_others else "mpq.none")
        for seq in await stored_numbers(js) if not consumed else ():
            message = await js.get_msg("mpq", seq)
            if message.subject == subject and int(message.data) in episode.consumed:
                consumed.append(message.data)
                await js.delete_msg("mpq", seq)
        return result

    from mpqueue.forward.nats.publisher import Publisher

    original, send, prepared, consumed = Publisher.send_fast, Publisher._send_fast, [], []
    network.drop = b"" if episode.dropped is None else ITEMS[episode.dropped]
    with contextlib.ExitStack() as stack:
        path = stack.enter_context(tempfile.TemporaryDirectory()) + "/spool"
        stack.callback(mpqueue.destroy, path)
        q = stack.enter_context(mpqueue.Queue(path))
        subject = f"mpq.spool.{q.uuid}"
        subjects = ["mpq.>"] if is_shared else [subject]
        if nats.call(lambda js: js.streams_info()):  # The previous example has left its stream.
            nats.call(lambda js: js.delete_stream("mpq"))
        create_stream(nats, others=20 * is_shared, subjects=subjects, allow_batched=True)
        q.put_many(ITEMS)
        stack.enter_context(
            mock.patch.multiple(Publisher, send_fast=send_fast, _send_fast=verifying)
        )
        sink = open_sink(nats.url)
        # Only the send is tested. The final check would also ask about the removed messages.
        stack.enter_context(mock.patch.object(sink, "_must_resend", return_value=False))
        Forwarder(q, sink).run(once=True)
        kept = [each.body for each in nats.stored(q.uuid)]
    assert sorted({*kept, *consumed}) == ITEMS
    if is_announced or not episode.remembered:
        assert (len(kept + consumed), kept) == (len(ITEMS), sorted(kept))


def test_a_first_run_asks_for_remembered_ids_because_its_ledger_may_be_lost(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    async def abandon(client: Any) -> None:
        await network.remember(client, 4)
        raise TimeoutError

    network.before = abandon
    forward_once(nats.url, "--create", *NO_RETRY, code=74)
    Path(q.path, "forward").unlink()
    forward_once(nats.url, "--acked=resend")
    assert bodies(nats, q) == ITEMS


def test_consumed_messages_are_not_repeated_if_the_question_about_their_ids_fails(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    async def fail(_: Any, ids: Any) -> list[None]:
        return [None] * len(ids)

    network.after = lambda client: client.jsm(timeout=60).purge_stream("mpq")
    with mock.patch("mpqueue.forward.nats.publisher.Publisher._recall", fail):
        Forwarder(q, open_sink(nats.url, create=True), retry_timeout=0).run(once=True)
    assert (bodies(nats, q), network.after) == (ITEMS[-1:], None)


def test_a_rejected_batch_is_verified_only_after_its_messages_are_replicated(
    nats: Nats, network: Network, q: mpqueue.Queue
) -> None:
    from mpqueue.forward.nats.messages import Messages

    async def reject_early(client: Any) -> None:
        late.extend(network.batch[:-1])
        network.batch, network.drop = network.batch[-1:], ITEMS[8]

    async def last_accepted(messages: Messages, timeout_s: float) -> int:
        if next(calls) == 0:
            raise SinkUnavailable("too many requests")
        if late:  # Replicate one more message.
            await network.store(messages.client, *late.pop(0))
        return await original(messages, timeout_s) + len(late)

    late, calls, original = list[Any](), itertools.count(), Messages.last_accepted
    network.before, sink = reject_early, open_sink(nats.url, create=True)
    with (
        mock.patch.object(Messages, "last_accepted", last_accepted),
        mock.patch.object(sink, "write", wraps=sink.write) as write,
    ):
        Forwarder(q, sink, retry_timeout=0).run(once=True)
    assert (bodies(nats, q), late) == (ITEMS, [])
    assert write.call_args_list[1].args[0][0].body == ITEMS[8]


def test_a_consumed_batch_is_verified_without_a_round_trip_for_each_item(
    nats: Nats, network: Network, q: mpqueue.Queue
) -> None:
    from mpqueue.forward.nats.reads import Requests

    q.put_many(ITEMS * 49)
    network.after = lambda client: client.jsm(timeout=60).purge_stream("mpq")
    with mock.patch.object(Requests, "fetch", autospec=True, side_effect=Requests.fetch) as fetch:
        Forwarder(q, open_sink(nats.url, create=True), retry_timeout=0).run(once=True)
    assert (bodies(nats, q), network.sizes) == (ITEMS[-1:], [499])
    assert fetch.call_count < 50


def test_allow_atomic_is_refused_in_a_cluster(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    create_stream(nats, allow_atomic=True)
    assert "--no-allow-batch --allow-fast" in forward_once(nats.url, code=7)
    nats.call(lambda js: js.update_stream(name="mpq", subjects=["mpq.>"], allow_batched=True))
    forward_once(nats.url)
    assert (bodies(nats, q), network.sizes) == (ITEMS, [9])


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


@pytest.mark.parametrize(("version", "chunks"), [((99,), [511]), ((2, 15), [256, 255])])
def test_a_cluster_receives_a_batch_in_one_write_or_a_fast_batch_in_two(
    nats: Nats,
    clustered: None,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    version: tuple[int, ...],
    chunks: list[int],
) -> None:
    from nats.aio.transport import TcpTransport

    open_queue().put_many([b"(item)"] * 512)
    with (
        mock.patch("mpqueue.forward.nats.fast_batch.VERSION", version),
        mock.patch.object(
            TcpTransport, "writelines", autospec=True, side_effect=TcpTransport.writelines
        ) as write,
    ):
        forward_once(nats.url, "--create")
    sizes = [b"".join(call.args[1]).count(b"(item)") for call in write.call_args_list]
    assert list(filter(None, sizes)) == [*chunks, 1]  # The last record is always sent separately.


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


def test_sigterm_does_not_make_the_next_run_repeat_a_consumed_batch(
    nats: Nats, network: Network, q: mpqueue.Queue
) -> None:
    async def consume_and_stop(client: Any) -> None:
        os.kill(os.getpid(), signal.SIGTERM)
        await client.jsm(timeout=60).purge_stream("mpq")

    q.put(b"next batch")
    network.after, command = consume_and_stop, ["forward", q.path, nats.url, "--batch", "10"]
    with mock.patch.object(signals, "_DEFERRAL_MAX_S", 600):
        assert (main([*command, "--create"]), len(q)) == (0, 1)
    assert main([*command, "--once"]) == 0
    assert bodies(nats, q) == [ITEMS[-1], b"next batch"]


@pytest.mark.parametrize(
    ("number", "limit", "status"), [(signal.SIGTERM, 0.1, 0), (signal.SIGINT, 600, 130)]
)
def test_a_write_that_hangs_is_interrupted_by_a_signal(
    nats: Nats, network: Network, q: mpqueue.Queue, number: int, limit: float, status: int
) -> None:
    async def hang(_: Any) -> None:
        os.kill(os.getpid(), number)
        await asyncio.Event().wait()

    network.before = hang
    with (
        mock.patch.object(signals, "_DEFERRAL_MAX_S", limit),
        mock.patch.object(Forwarder, "_stop_timeout_s", 60),
    ):
        assert main(["forward", q.path, nats.url, "--create", "--timeout", "10m"]) == status
    assert len(q) == len(ITEMS)
