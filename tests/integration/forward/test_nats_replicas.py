"""The NATS sink handles renumbered and full streams, and reports what it has observed.

A single server imitates the faults of NATS 2.10 and 2.12 clusters, so no test needs an election.
"""

import json
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once
from mpqueue.forward import Forwarder, SinkUnavailable, Source, open_sink
from mpqueue.forward.reconcile import Reconciler
from test_nats_removals import (
    FIVE,
    clustered,
    create_stream,
    nats,
    restart_without,
    server,
    stored_bodies,
)

pytestmark = pytest.mark.exhaustive

__all__ = ["clustered", "forward_once", "nats", "server"]  # fixtures

MORE = [b"6", b"7", b"8"]


@pytest.fixture
def replica(nats: Nats, clustered: None) -> Iterator[Nats]:
    """Provide a server on which a recreated stream appears to be a replica of the original."""
    with mock.patch("mpqueue.forward.nats.identity.hash_created", return_value=1):
        yield nats


def omit(nats: Nats, *numbers: int) -> None:
    """Rebuild the stream without some messages, so that the later ones are renumbered."""

    async def rebuild(js: Any) -> None:
        info = await js.stream_info("mpq")
        kept = [seq for seq in range(1, info.state.last_seq + 1) if seq not in numbers]
        messages = [await js.get_msg("mpq", seq) for seq in kept]
        await js.delete_stream("mpq")
        await js.add_stream(info.config)
        for message in messages:
            await js.publish(message.subject, message.data or b"", headers=message.headers)

    nats.call(rebuild, timeout=60)


def send_unconfirmed(nats: Nats, forward_once: ForwardOnce) -> None:
    with mock.patch.object(Reconciler, "confirm", side_effect=SinkUnavailable("stopped")):
        forward_once(nats.url, "--retry-timeout", "0s", code=74)


@pytest.mark.parametrize(
    ("retention", "gone", "choice"),
    [
        ("limits", 3, "resend"),
        ("limits", 3, "skip"),
        ("limits", 5, "resend"),
        ("workqueue", 2, "resend"),
    ],
)
def test_a_batch_in_flight_does_not_hide_that_the_leader_omitted_a_message(
    replica: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    retention: str,
    gone: int,
    choice: str,
) -> None:
    q = open_queue()
    create_stream(replica, retention=retention, subjects=[f"mpq.spool.{q.uuid}"])
    q.put_many(FIVE)
    forward_once(replica.url)
    q.put_many(MORE)
    send_unconfirmed(replica, forward_once)
    omit(replica, gone)
    text = forward_once(replica.url, code=7)
    assert f"has a gap after item {gone - 1} (stream sequence {gone - 1})" in text
    assert "message 5 was confirmed as item 5, but is now item 6" in text
    forward_once(replica.url, "--acked", choice)
    assert "0 sent, 0 skipped, 0 resent, 0 lost" in forward_once(replica.url)
    assert {*FIVE, *MORE} - stored_bodies(replica) == ({b"3"} if choice == "skip" else set())


def test_resending_the_newest_message_does_not_hide_an_older_omission(
    replica: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    for items in (FIVE, MORE):
        q.put_many(items)
        forward_once(replica.url, "--create")
    omit(replica, 2, 8)
    assert "ends at message 6, but had confirmed message 8" in forward_once(replica.url, code=7)


def test_the_error_recommends_another_leader_if_the_current_one_omitted_a_message(
    replica: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put_many(FIVE)
    with mock.patch("mpqueue.forward.nats.servers.Servers.ids", list("abc")):
        forward_once(replica.url, "--create")
        omit(replica, 3)
        for _ in range(2):
            assert "nats stream cluster step-down mpq" in forward_once(replica.url, code=7)


@pytest.mark.parametrize("omitted", [1, 6], ids=["another queue's", "the newest"])
def test_a_diverged_leader_is_reported_even_if_the_subject_has_no_gap(
    replica: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, omitted: int
) -> None:
    create_stream(replica, 1)
    open_queue().put_many(FIVE)
    with mock.patch("mpqueue.forward.nats.servers.Servers.ids", list("abc")):
        assert "diverged" not in forward_once(replica.url)
        omit(replica, omitted)
        assert "may have diverged" in forward_once(replica.url)


def test_renumbering_needs_no_choice_if_the_subject_is_complete(
    replica: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    create_stream(replica, 1)
    q.put_many(FIVE)
    forward_once(replica.url)
    q.put_many(MORE)
    send_unconfirmed(replica, forward_once)
    omit(replica, 1)
    assert "0 sent, 3 skipped, 0 resent, 0 lost" in forward_once(replica.url)


@pytest.mark.usefixtures("clustered")
def test_a_version_whose_replicas_can_diverge_is_refused(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    create_stream(nats)
    open_queue()
    with mock.patch("mpqueue.forward.nats.servers.Servers.version", (2, 12, 1)):
        assert "a server with NATS 2.12" in forward_once(nats.url, code=7)
        forward_once(nats.url, "--allow-weak")
    with mock.patch("mpqueue.forward.nats.servers.Servers.version", (2, 15, 0)):
        forward_once(nats.url)


@pytest.mark.usefixtures("clustered")
@pytest.mark.parametrize("fate", ["rejected", "replicating"])
def test_items_whose_ids_the_server_remembers_arrive_once_and_in_order(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, fate: str
) -> None:
    from nats.aio.client import Client

    async def publish(client: Any, subject: str, body: bytes, **options: Any) -> None:
        headers = options.get("headers") or {}
        key = headers.get("Nats-Msg-Id")
        response: dict[str, Any] = {"seq": 0, "duplicate": True}
        if key and failing:
            held[key], response = (body, headers), {"error": {"description": "failed"}}
        if key in held:
            await original(client, options["reply"], json.dumps(response).encode())
            return
        while held and headers and fate == "replicating":  # Earlier messages are applied first.
            earlier, fields = held.pop(next(iter(held)))
            await original(client, subject, earlier, headers=fields)
        await original(client, subject, body, **options)

    held: dict[Any, Any] = {}
    q, original, failing = open_queue(), Client.publish, True
    q.put_many(FIVE)
    with mock.patch.object(Client, "publish", publish):
        forward_once(nats.url, "--create", "--retry-timeout", "0s", code=74)
        failing = False
        q.put_many(MORE)
        forward_once(nats.url, "--retry-timeout", "0s")
    assert bodies(nats, q) == FIVE + MORE


def test_an_item_that_exceeds_max_bytes_is_dead_lettered(nats: Nats, open_queue: OpenQueue) -> None:
    q = open_queue()
    create_stream(nats, discard="new", max_bytes=5000)
    q.put_many([b"1", bytes(6000), b"2"])
    with mock.patch("mpqueue.forward.nats.servers.Servers.version", (2, 15, 0)):
        Forwarder(q, open_sink(nats.url), retry_timeout=0).run(once=True)
    assert (bodies(nats, q), [letter.body for letter in q.dead]) == ([b"1", b"2"], [bytes(6000)])


def test_a_gap_is_reported_once(nats: Nats) -> None:
    warnings: list[str] = []
    create_stream(nats)
    headers = {"Nats-Msg-Id": "uuid:1:2", "Mpq-After": "1:1"}
    nats.call(lambda js: js.publish("mpq.name.uuid", b"", headers=headers))
    sink = open_sink(nats.url, on_warning=warnings.append)
    for _ in range(2):
        sink.open(Source("uuid", "name", "host", None))
        sink.last_offset()
        sink.close()
    assert len(warnings) == 1


def test_the_request_for_a_choice_names_the_gap_and_the_event(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put_many(FIVE)
    forward_once(nats.url, "--create")
    restart_without(nats, 3)
    for _ in range(3):
        text = forward_once(nats.url, code=7)
        assert "has a gap after item 2 (stream sequence 2)" in text
        assert "because the server has restarted" in text


@pytest.mark.usefixtures("clustered")
@pytest.mark.each_value
@pytest.mark.parametrize("retention", ["limits", "workqueue"])
@pytest.mark.parametrize(("before", "after", "code"), [(3, 0, 0), (1, 0, 7), (1, 2, 7)])
def test_messages_that_a_new_leader_lacks_must_have_been_consumed(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    retention: str,
    before: int,
    after: int,
    code: int,
) -> None:
    async def consume_and_remove_three(js: Any) -> None:
        reader = await js.pull_subscribe(subject, "reader")
        for count in before, after:
            for _ in range(count):
                await (await reader.fetch(timeout=60))[0].ack_sync(60)
            await js.purge_stream("mpq", seq=4)

    q, ids = open_queue(), "mpqueue.forward.nats.servers.Servers.ids"
    subject = f"mpq.spool.{q.uuid}"
    create_stream(nats, retention=retention, subjects=[subject])
    q.put_many(FIVE + MORE)
    with mock.patch(ids, list("abc")):
        forward_once(nats.url)
    nats.call(consume_and_remove_three, timeout=60)
    with mock.patch(ids, list("bac")):
        assert ("has a new leader" if code else "0 lost") in forward_once(nats.url, code=code)
        if code:
            assert "0 lost" in forward_once(nats.url, "--acked", "resend")
            assert stored_bodies(nats) == {*FIVE, *MORE}


@pytest.mark.parametrize("option", [(), ("--acked=resend",)], ids=["no choice", "resend"])
def test_a_skip_for_the_other_replicas_does_not_dismiss_a_gap_on_the_leader(
    replica: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, option: tuple[str, ...]
) -> None:
    async def limit_age(js: Any, seconds: int) -> None:
        await js.update_stream((await js.stream_info("mpq")).config, max_age=seconds)

    open_queue().put_many(FIVE)
    forward_once(replica.url, "--create")
    replica.call(lambda js: limit_age(js, 3600))
    forward_once(replica.url, code=7)
    replica.call(lambda js: limit_age(js, 0))
    assert "has every message" in forward_once(replica.url, *option, code=7)
    restart_without(replica, 5)
    text = forward_once(replica.url, *option, code=7)
    assert "may lack item 5," in text and "every message" not in text
    restart_without(replica, 3)
    assert "has a gap after item 2" in forward_once(replica.url, "--acked=skip", code=7)
    forward_once(replica.url, "--acked=skip")
