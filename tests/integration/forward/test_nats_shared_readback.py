"""After a restart, the NATS sink skips other subjects only if its own is provably intact."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server

pytestmark = pytest.mark.extended

__all__ = ["forward_once"]  # a fixture

OTHERS = 300  # The number of another subject's messages before each item.
ITEMS = [b"body of item %d" % number for number in range(4)]


@pytest.fixture
def nats(open_queue: OpenQueue, forward_once: ForwardOnce) -> Iterator[Nats]:
    """Provide a server with a stream in which other messages separate ITEMS."""

    async def publish(js: Any) -> None:
        for _ in range(OTHERS - 1):
            await js._nc.publish("mpq.other")
        await js.publish("mpq.other")

    for server in run_server("nats"):
        server.call(lambda js: js.add_stream(name="mpq", subjects=["mpq.>"]))
        q = open_queue(retain=3600)
        for item in ITEMS:
            server.call(publish)
            q.put(item)
            forward_once(server.url)
        yield server


def restart(nats: Nats, corrupt: bytes = b"") -> None:
    """Restart the server, and overwrite the body `corrupt` while it is down."""
    nats.process.terminate()
    nats.process.wait()
    if corrupt:
        (block,) = Path(nats.directory).glob("data/**/msgs/*.blk")
        block.write_bytes(block.read_bytes().replace(corrupt, corrupt.upper()))
    nats.start()


@pytest.mark.parametrize("purged", [False, True])
def test_the_other_subjects_are_not_read(
    nats: Nats, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch, purged: bool
) -> None:
    from mpqueue.forward.nats.reads import Requests

    async def fetch(self: Any, requests: dict[int, bytes]) -> Any:
        sent.extend(requests)
        return await original(self, requests)

    if purged:
        nats.call(lambda js: js.purge_stream("mpq", seq=OTHERS + 10))
        forward_once(nats.url)
    restart(nats)
    sent, original = list[int](), Requests.fetch
    monkeypatch.setattr(Requests, "fetch", fetch)
    monkeypatch.setattr("mpqueue.forward.nats.readback._STEP_MESSAGES", 2)
    forward_once(nats.url)
    assert 0 < len(sent) < OTHERS


@pytest.mark.parametrize("case", ["first", "middle", "resent"])
def test_a_corrupt_message_among_other_subjects_is_found(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, case: str
) -> None:
    if case == "resent":  # The subject then has the items 2 and 3 before the items 0 and 1.
        nats.call(lambda js: js.purge_stream("mpq", seq=2 * OTHERS + 3))
        restart(nats)
        forward_once(nats.url, "--acked=resend")
        open_queue().put(b"later")
        forward_once(nats.url)
    restart(nats, corrupt=ITEMS[case != "first"])
    assert "--acked resend" in forward_once(nats.url, code=7)
