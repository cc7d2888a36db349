"""The NATS sink handles gaps in a stream and outages longer than the deduplication window.

The tests simulate lost responses, and the dropped messages that can occur in a NATS cluster.
"""

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

import mpqueue
from brokers import Nats
from conftest import OpenQueue
from forward_rig import bodies, run_server
from mpqueue.forward import Forwarder, SinkUnavailable, open_sink
from test_nats_batches import restart_and_remove


@pytest.fixture
def nats() -> Iterator[Nats]:
    """Provide a server whose stream has the minimum deduplication window, 100 ms."""
    for server in run_server("nats"):
        server.call(lambda js: js.add_stream(name="mpq", subjects=["mpq.>"], duplicate_window=0.1))
        yield server


def wait_for_id_expiry(server: Nats) -> None:
    """Wait until all earlier message IDs have left the deduplication window."""

    async def repeat(js: Any) -> None:
        headers = {"Nats-Msg-Id": "probe"}
        await js.publish("mpq.probe", b"", headers=headers)
        while (await js.publish("mpq.probe", b"", headers=headers)).duplicate:
            await asyncio.sleep(0.01)

    server.call(repeat)


def lose_first_response(server: Nats, q: mpqueue.Queue, **options: Any) -> None:
    """Run a forwarder whose first write is stored but fails."""

    def drop_response(batch: Any) -> int:
        write(batch)
        raise SinkUnavailable("the response was lost")

    sink = open_sink(server.url)
    write = sink.write
    sink.write = drop_response  # type: ignore[method-assign]
    with pytest.raises(SinkUnavailable, match="was lost"):
        Forwarder(q, sink, retry_timeout=0, **options).run(once=True)


def test_outage_longer_than_the_deduplication_window_causes_no_duplicates(
    nats: Nats, open_queue: OpenQueue
) -> None:
    q = open_queue()
    q.put_many([b"%d" % n for n in range(30)])
    lose_first_response(nats, q, batch=10)
    assert len(q) == 30
    wait_for_id_expiry(nats)
    forwarder = Forwarder(q, open_sink(nats.url), batch=10)
    forwarder.run(once=True)
    assert (forwarder.skipped, forwarder.sent) == (10, 20)
    assert bodies(nats, q) == [b"%d" % n for n in range(30)]


def test_interrupted_resend_causes_no_duplicates_after_the_ids_have_expired(
    nats: Nats, open_queue: OpenQueue
) -> None:
    q = open_queue()
    q.put_many([b"%d" % n for n in range(1, 10)])
    Forwarder(q, open_sink(nats.url)).run(once=True)
    restart_and_remove(nats, [2, 4, 8])
    lose_first_response(nats, q, batch=4, acked="resend")
    wait_for_id_expiry(nats)
    Forwarder(q, open_sink(nats.url)).run(once=True)
    assert b"".join(each.body for each in nats.stored(q.uuid)) == b"135679248"


@pytest.mark.extended
def test_rollback_to_the_end_of_a_resend_causes_no_duplicates(
    nats: Nats, open_queue: OpenQueue
) -> None:
    """After the rollback, the newest message holds item 2, but items 3 to 5 are stored too."""
    q = open_queue()
    q.put_many([b"%d" % n for n in range(1, 6)])
    Forwarder(q, open_sink(nats.url)).run(once=True)
    restart_and_remove(nats, [2])
    Forwarder(q, open_sink(nats.url), acked="resend").run(once=True)
    nats.snapshot()
    q.put(b"6")
    Forwarder(q, open_sink(nats.url)).run(once=True)
    nats.roll_back()
    wait_for_id_expiry(nats)
    Forwarder(q, open_sink(nats.url)).run(once=True)
    assert b"".join(each.body for each in nats.stored(q.uuid)) == b"134526"


@pytest.mark.exhaustive
def test_unconfirmed_message_before_resent_ones_is_not_duplicated(
    nats: Nats, open_queue: OpenQueue
) -> None:
    """Each run stores one item, so that the newest message never reveals that item 7 is stored."""

    def stop() -> None:
        if forwarder.sent:
            raise KeyboardInterrupt

    q = open_queue()
    q.put_many([b"1", b"2", b"3"])
    Forwarder(q, open_sink(nats.url)).run(once=True)
    q.put_many([b"4", b"5", b"6", b"7"])
    lose_first_response(nats, q)
    restart_and_remove(nats, [2, 4, 5, 6])
    lose_first_response(nats, q, acked="resend")
    while len(q):
        wait_for_id_expiry(nats)
        forwarder = Forwarder(q, open_sink(nats.url), batch=1)
        with contextlib.suppress(KeyboardInterrupt):
            forwarder.run(once=True, heartbeat=stop)
    assert b"".join(each.body for each in nats.stored(q.uuid)) == b"1372456"


def test_message_dropped_from_the_middle_of_a_batch_is_resent(
    nats: Nats, open_queue: OpenQueue
) -> None:
    """Checking only the last stored message would not reveal the gap."""
    q = open_queue()
    q.put_many([b"%d" % n for n in range(3)])
    Forwarder(q, open_sink(nats.url)).run(once=True)
    q.put_many([b"%d" % n for n in range(3, 9)])
    sink = open_sink(nats.url)
    publish = sink._publish  # type: ignore[attr-defined]

    async def drop_one(batch: Any) -> int:
        client = sink._client  # type: ignore[attr-defined]
        send = client.publish

        async def send_others(subject: str, body: bytes, **options: Any) -> None:
            if body != b"5":
                await send(subject, body, **options)

        client.publish = send_others
        return int(await publish(batch))

    sink._publish = drop_one  # type: ignore[attr-defined]
    sink.write_timeout = 0.5  # type: ignore[attr-defined]
    with pytest.raises(SinkUnavailable):
        Forwarder(q, sink, retry_timeout=0, on_warning=lambda text: None).run(once=True)
    warnings: list[str] = []
    forwarder = Forwarder(q, open_sink(nats.url, on_warning=warnings.append))
    forwarder.run(once=True)
    assert (forwarder.skipped, forwarder.sent) == (4, 2)
    assert "arrive out of order" in warnings[0]
    assert {record.body for record in nats.stored(q.uuid)} == {b"%d" % n for n in range(9)}


def test_permanently_rejected_items_are_dead_lettered(nats: Nats, open_queue: OpenQueue) -> None:
    """The sink may detect the problem in advance, or the server may report it during a batch."""

    def narrow() -> None:
        nats.call(lambda js: js.update_stream(name="mpq", subjects=["mpq.>"], max_msg_size=4096))

    q = open_queue()
    for body in (b"1", b"2"):
        q.put(b"wordy", headers={"a": "\u00e9" * 11000})
        q.put(body)
    Forwarder(q, open_sink(nats.url), retry_timeout=0).run(once=True)
    q.put_many([b"3", bytes(5000), b"4"])
    Forwarder(q, open_sink(nats.url), retry_timeout=0).run(once=True, heartbeat=narrow)
    assert bodies(nats, q) == [b"1", b"2", b"3", b"4"]
    assert [letter.body for letter in q.dead] == [b"wordy", b"wordy", bytes(5000)]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("before", "refused"), [("nothing", b"1"), ("expired", b"1"), ("lost", b"1"), ("lost", b"2")]
)
def test_rejected_message_is_resent_even_if_later_messages_were_stored(
    nats: Nats, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, before: str, refused: bytes
) -> None:
    from nats.aio.client import Client

    def run() -> None:
        Forwarder(q, open_sink(nats.url, create=True), retry_timeout=0).run(once=True)

    async def force_rejection(client: Any, subject: str, body: bytes, **options: Any) -> None:
        if body == refused:
            options["headers"]["Nats-Expected-Stream"] = "another"
        await publish(client, subject, body, **options)

    q, publish = open_queue(), Client.publish
    if before == "expired":
        q.put(b"0")
        run()
        nats.call(lambda js: js.purge_stream("mpq"))
    q.put_many([b"1", b"2", b"3"])
    if before == "lost":
        run()
        nats.call(lambda js: js.delete_stream("mpq"))
    with monkeypatch.context() as patch, pytest.raises(SinkUnavailable, match="expected stream"):
        patch.setattr(Client, "publish", force_rejection)
        run()
    run()
    assert {record.body for record in nats.stored(q.uuid)} == {b"1", b"2", b"3"}
