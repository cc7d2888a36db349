"""Each item arrives once and in order if a single NATS server rejects a part of a batch."""

from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

from brokers import Nats
from clusters import nats_version
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from test_nats_removals import nats

pytestmark = pytest.mark.extended

__all__ = ["forward_once", "nats"]  # fixtures

ITEMS = [b"%d" % number for number in range(10)]
Hooks = dict[bytes, Callable[[Any], Awaitable[object]]]


class SmallServer(Nats):
    settings = "jetstream { max_file_store: 1MB }"


@pytest.fixture(scope="module")
def server() -> Iterator[Nats]:
    for running in run_server("nats", SmallServer):
        if nats_version() < (2, 15):
            pytest.skip("NATS before 2.15 has no fast batches")
        yield running


@pytest.fixture
def before(nats: Nats, monkeypatch: pytest.MonkeyPatch) -> Hooks:
    """Map a body to a function that runs once, between that message and all earlier ones."""
    from nats.aio.client import Client
    from nats.js.errors import APIError

    async def publish(client: Any, subject: str, body: bytes = b"", **options: Any) -> None:
        if hook := hooks.pop(body, None):
            js = client.jetstream(timeout=60)
            with pytest.raises(APIError):  # The stream processes its messages in order.
                await js.publish("mpq.other", headers={"Nats-Expected-Stream": "none"})
            await hook(js)
        await original(client, subject, body, **options)

    hooks: Hooks = {}
    original = Client.publish
    monkeypatch.setattr(Client, "publish", publish)
    return hooks


async def fill(js: Any) -> None:
    await js.add_stream(name="filler", subjects=["filler"])
    await js.publish("filler", bytes(1_500_000))


async def free(js: Any) -> None:
    await js.delete_stream("filler")


def test_a_rejected_message_is_not_overtaken(
    nats: Nats, before: Hooks, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    (q := open_queue()).put_many(ITEMS)
    before |= {ITEMS[4]: fill, ITEMS[5]: free}
    forward_once(nats.url, "--create")
    assert (bodies(nats, q), before) == (ITEMS, {})
