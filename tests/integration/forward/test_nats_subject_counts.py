"""The NATS sink counts a subject's messages correctly after the server deletes a block file."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once
from test_nats_removals import create_stream, nats, server

pytestmark = [
    pytest.mark.extended,
    pytest.mark.parametrize("retention", ["workqueue", "limits"]),
    pytest.mark.parametrize("shared", [False, True], ids=["own", "shared"]),
]

__all__ = ["forward_once", "nats", "server"]  # fixtures

LARGE = [bytes(1 << 18)] * 36  # These items fill more than a block file, which has at most 8 MiB.
UNREAD = [b"x"] * 5


@pytest.fixture
def forward_again(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, retention: str, shared: bool
) -> Callable[..., str]:
    """Forward all items, then ack and remove the large ones. Return a function for the next run.

    The server deletes the subject's first block file, but the subject never becomes empty.
    """
    q = open_queue()
    subject = f"mpq.spool.{q.uuid}"
    options = ["--allow-weak"] if shared and retention == "workqueue" else []

    async def read(js: Any) -> None:
        reader = await js.pull_subscribe(subject, "reader")
        for _ in LARGE:
            (message,) = await reader.fetch(timeout=60)
            await message.ack_sync(timeout=60)
        if retention == "limits":
            await js.purge_stream("mpq", keep=len(UNREAD))
        while (await js.stream_info("mpq")).state.messages > len(UNREAD):
            pass

    create_stream(nats, retention=retention, subjects=["mpq.>" if shared else subject])
    nats.call(lambda js: js.pull_subscribe(subject, "reader"))
    q.put_many(LARGE + UNREAD, atomic=False)
    run = partial(forward_once, nats.url, *options)
    run()
    nats.call(read)
    return run


def test_unread_messages_in_a_later_block_are_not_reported_as_missed(
    open_queue: OpenQueue, forward_again: Callable[..., str]
) -> None:
    open_queue().put(b"next")
    assert "1 sent, 0 skipped, 0 resent, 0 lost" in forward_again()


def test_a_purge_of_unread_messages_in_a_later_block_is_counted_exactly(
    nats: Nats, forward_again: Callable[..., str]
) -> None:
    nats.call(lambda js: js.purge_stream("mpq", keep=len(UNREAD) - 2))
    assert "the consumer reader missed at least 2)" in forward_again(code=7)
