"""A sink detects a loss even if the forwarder has no confirmation or receipt for the lost items."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once
from mpqueue.forward import Forwarder, open_sink
from mpqueue.forward.reconcile import Reconciler
from test_nats_removals import create_stream, nats, server

__all__ = ["forward_once", "nats", "server"]  # fixtures

ITEMS = [b"%d" % number for number in range(10)]


def send_without_confirming(q: Any, url: str) -> None:
    q.put_many(ITEMS)
    stop = mock.patch.object(Reconciler, "confirm", side_effect=KeyboardInterrupt)
    with stop, pytest.raises(KeyboardInterrupt):
        Forwarder(q, open_sink(url)).run(once=True)
    assert len(q) == len(ITEMS)


def read(nats: Nats, number: int) -> list[bytes]:
    """Create a durable consumer if there is none, ack `number` messages and return their bodies."""
    found = []

    async def run(js: Any) -> None:
        await js.add_consumer("mpq", durable_name="reader", ack_policy="explicit")
        reader = await js.pull_subscribe_bind("reader", "mpq")
        for _ in range(number):
            (message,) = await reader.fetch(timeout=60)
            await message.ack_sync(60)
            found.append(message.data)

    nats.call(run)
    return found


@pytest.mark.exhaustive
@pytest.mark.parametrize("retention", ["limits", "workqueue"])
@pytest.mark.parametrize("history", ["first batch", "late consumer", "drained"])
@pytest.mark.parametrize("consumed", [0, 8])
def test_purged_messages_of_an_unconfirmed_batch_are_resent_only_if_unread(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    retention: str,
    history: str,
    consumed: int,
) -> None:
    q = open_queue()
    create_stream(nats, retention=retention, subjects=[f"mpq.spool.{q.uuid}"])
    if history != "late consumer":
        read(nats, 0)
    if history == "drained":
        q.put(b"earlier")
        forward_once(nats.url)
        read(nats, 1)
        nats.call(lambda js: js.purge_stream("mpq"))
        forward_once(nats.url)
    send_without_confirming(q, nats.url)
    read(nats, consumed)
    nats.call(lambda js: js.purge_stream("mpq", seq=9 + (history == "drained")))
    for _ in range(2):
        forward_once(nats.url, "--strict")
        stored = nats.call(lambda js: js.stream_info("mpq")).state.messages
        assert (len(q), stored) == (0, len(ITEMS) - consumed)
    assert sorted(read(nats, stored)) == ITEMS[consumed:]


@pytest.mark.parametrize("complete", [True, False])
def test_output_files_are_checked_after_a_switch_to_another_sink_and_back(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, complete: bool
) -> None:
    q, path = open_queue(), tmp_path / "out"
    q.put_many(ITEMS)
    forward_once(f"file:{path}")
    forward_once("exec:cat", "--acked=skip")
    Path(shutil.copy(f"{path}.mark", tmp_path / "backup")).replace(f"{path}.mark")
    if not complete:
        path.unlink()
    forward_once(f"file:{path}", code=0 if complete else 7)
    forward_once(f"file:{path}", "--acked=resend")
    assert len(path.read_text().splitlines()) == len(ITEMS)
