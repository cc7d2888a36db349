"""`--acked skip` dismisses only the loss that an error has shown."""

import asyncio
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from brokers import Nats, Redis
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, broker, forward_once
from mpqueue.forward import Forwarder, open_sink
from mpqueue.forward.nats.chain import list_breaks
from test_nats_removals import create_stream, nats, restart_without, server
from test_refusals import postgres
from test_table_refusals import Schema, schema

pytestmark = pytest.mark.exhaustive

__all__ = ["broker", "forward_once", "nats", "postgres", "schema", "server"]  # fixtures

NOT_APPLIED = "did not apply --acked skip"


@pytest.mark.parametrize("retention", ["limits", "workqueue"])
@pytest.mark.parametrize("first", [1, 2])
def test_the_error_shows_every_gap_in_a_nats_subject(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, retention: str, first: int
) -> None:
    (q := open_queue()).put_many([b"x"] * 12)
    create_stream(nats, retention=retention, subjects=[f"mpq.spool.{q.uuid}"])
    forward_once(nats.url)
    restart_without(nats, first, 5, 6, 7, 10)
    assert f"lacks up to 5 items: {first}, 5 to 7, 10." in forward_once(nats.url, code=7)
    forward_once(nats.url, "--acked=skip")
    forward_once(nats.url)


def test_a_gap_that_a_resend_has_filled_is_not_shown(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    create_stream(nats)
    open_queue().put_many([b"x"] * 8)
    forward_once(nats.url)
    restart_without(nats, 2)
    forward_once(nats.url, "--acked=resend")
    restart_without(nats, 4, 7)
    assert "lacks up to 2 items: 4, 7." in forward_once(nats.url, code=7)


def test_a_long_list_of_gaps_is_shortened(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    create_stream(nats)
    open_queue().put_many([b"x"] * 51)
    forward_once(nats.url)
    restart_without(nats, *range(2, 51, 2))
    text = forward_once(nats.url, code=7)
    assert "lacks up to 25 items: 2, 4, " in text
    assert "20, (5 more gaps), 32, " in text


@pytest.mark.parametrize("gone", [1, 4, 8], ids=["purged by a reader", "older gap", "newer gap"])
def test_a_skip_does_not_dismiss_a_nats_gap_that_appeared_after_the_error(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, gone: int
) -> None:
    create_stream(nats)
    open_queue().put_many([b"x"] * 10)
    forward_once(nats.url)
    restart_without(nats, 6)
    forward_once(nats.url, code=7)
    restart_without(nats, gone)
    if gone > 1:
        assert NOT_APPLIED in forward_once(nats.url, "--acked=skip", code=7)
    forward_once(nats.url, "--acked=skip")


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize("reader", ["stopped", "continues"])
def test_a_skip_does_not_dismiss_a_redis_trim_after_the_error(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce, reader: str
) -> None:
    (q := open_queue()).put_many([b"x"] * 10)
    forward_once(broker.url)
    client: Any
    with broker.client() as client:
        (key,) = client.keys(f"mpq:*:{q.uuid}")
        client.xgroup_create(key, "group", "0")
        client.xreadgroup("group", "reader", {key: ">"}, 2, noack=True)
        client.xtrim(key, 7, approximate=False)
        assert "1 item was removed" in forward_once(broker.url, code=7)
        if reader == "continues":
            client.xreadgroup("group", "reader", {key: ">"}, 5, noack=True)
        client.xtrim(key, 2, approximate=False)
    if reader == "stopped":
        assert "6 items were removed" in forward_once(broker.url, "--acked=skip", code=7)
    forward_once(broker.url, "--acked=skip")


def test_a_skip_for_a_rewrite_does_not_dismiss_a_later_truncate(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    q.put(b"x")
    forward_once(url)
    client.execute("VACUUM FULL mpq_message")
    forward_once(url, code=7)
    client.execute("TRUNCATE mpq_message")
    assert NOT_APPLIED in forward_once(url, "--acked=skip", code=7)
    forward_once(url, "--acked=skip")


def test_a_purge_during_the_search_for_gaps_does_not_cancel_a_skip(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def list_while_purging(next_link: Any, *arguments: Any) -> Any:
        async def read(seq: int) -> Any:
            if seq == 3:
                await asyncio.to_thread(nats.call, lambda js: js.purge_stream("mpq", seq=7))
            return await next_link(seq)

        return await list_breaks(read, *arguments)

    create_stream(nats)
    open_queue().put_many([b"x"] * 10)
    forward_once(nats.url)
    restart_without(nats, 3)
    forward_once(nats.url, code=7)
    monkeypatch.setattr("mpqueue.forward.nats.messages.list_breaks", list_while_purging)
    forward_once(nats.url, "--acked=skip")
    assert nats.call(lambda js: js.stream_info("mpq")).state.first_seq == 7


@pytest.mark.parametrize("retention", ["limits", "workqueue"])
@pytest.mark.parametrize("kept", [0, 2])
@pytest.mark.parametrize("reader", ["stopped", "continues", "redelivers"])
def test_a_skip_does_not_dismiss_a_purge_of_unread_nats_messages_after_the_error(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    retention: str,
    kept: int,
    reader: str,
) -> None:
    async def read(js: Any, messages: int, redeliver: bool = False) -> None:
        subscription = await js.pull_subscribe(f"mpq.spool.{q.uuid}", "reader", stream="mpq")
        if redeliver:
            await (await subscription.fetch(1, 60))[0].nak()
        for _ in range(messages):
            await (await subscription.fetch(1, 60))[0].ack_sync()

    (q := open_queue()).put_many([b"x"] * 12)
    create_stream(nats, retention=retention, subjects=[f"mpq.spool.{q.uuid}"])
    forward_once(nats.url)
    nats.call(lambda js: read(js, 2))
    forward_once(nats.url)
    nats.call(lambda js: js.purge_stream("mpq", seq=6))
    assert "missed at least 3" in forward_once(nats.url, code=7)
    if reader != "stopped":
        nats.call(lambda js: read(js, 7 - kept, reader == "redelivers"))
    nats.call(lambda js: js.purge_stream("mpq", seq=13 - kept))
    if reader == "stopped":
        text = forward_once(nats.url, "--acked=skip", code=7)
        assert f"missed at least {10 - kept} messages" in text
    forward_once(nats.url, "--acked=skip")
    forward_once(nats.url)


@pytest.mark.parametrize("damaged", [2, 7], ids=["oldest message", "later message"])
@pytest.mark.parametrize("shutdown", ["terminate", "kill"])
def test_a_skip_does_not_dismiss_nats_corruption_after_the_error(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, damaged: int, shutdown: str
) -> None:
    create_stream(nats)
    open_queue().put_many([b"item %d" % number for number in range(1, 10)])
    forward_once(nats.url)
    restart_without(nats, 1)
    forward_once(nats.url, code=7)
    getattr(nats.process, shutdown)()
    nats.process.wait()
    (block,) = nats.directory.glob("data/**/mpq/msgs/*.blk")
    block.write_bytes(block.read_bytes().replace(b"item %d" % damaged, b"item ?"))
    nats.start()
    assert NOT_APPLIED in forward_once(nats.url, "--acked=skip", code=7)
    forward_once(nats.url, "--acked=skip")
    forward_once(nats.url)


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_another_url_for_the_same_broker_keeps_a_skip(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    (tmp_path / "alias").symlink_to(broker.url.removeprefix("redis+unix://"))
    q, alias = open_queue(), f"redis+unix://{tmp_path}/alias"
    q.put_many([b"old"] * 5)
    forward_once(f"file:{tmp_path}/old")
    for url, options in (broker.url, ["--acked=skip"]), (alias, []):
        q.put(b"new")
        forward_once(url, *options)
    with broker.client() as client:
        client.flushall()
    assert " 2 resent, 0 lost" in forward_once(alias)
    assert bodies(broker, q) == [b"new"] * 2


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_a_skip_does_not_apply_to_a_former_broker_that_has_the_newest_item(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q = open_queue()
    q.put_many([b"old"] * 5)
    forward_once(broker.url)
    q.put(b"unacked")
    stop = mock.patch.object(mpqueue.Consumer, "ack_many", side_effect=KeyboardInterrupt)
    with stop, pytest.raises(KeyboardInterrupt):
        Forwarder(q, open_sink(broker.url)).run(once=True)
    assert "1 sent" in forward_once(f"file:{tmp_path}/other", "--acked=skip")
    forward_once(broker.url)
    with broker.client() as client:
        client.flushall()
    assert " 6 resent, 0 lost" in forward_once(broker.url)


def test_the_error_names_the_items_after_the_end_of_a_restored_nats_stream(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    create_stream(nats)
    open_queue().put_many([b"x"] * 8)
    forward_once(nats.url)
    restart_without(nats, 1, 6, 7, 8)
    text = forward_once(nats.url, code=7)
    assert "lacks up to 1 item: 1." in text and "may lack items 6 to 8," in text
    assert " 3 resent" in forward_once(nats.url, "--acked=skip")
