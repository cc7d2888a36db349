"""The NATS sink finds a gap although the server's lists of missing messages are inexact."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from brokers import Nats
from clusters import nats_version
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server
from mpqueue.cli import main
from mpqueue.forward.sink import SinkUnavailable
from test_nats_removals import stored_bodies

pytestmark = pytest.mark.extended

__all__ = ["forward_once"]  # a fixture


@pytest.fixture
def nats() -> Iterator[Nats]:
    yield from run_server("nats")


def misreport(monkeypatch: pytest.MonkeyPatch, deleted: list[int], lost: list[int]) -> None:
    """Replace the lists in the server's responses."""
    from mpqueue.forward.nats.sink import NatsSubject

    async def request(sink: Any, operation: str, **arguments: Any) -> Any:
        response = await original(sink, operation, **arguments)
        if arguments.get("deleted_details"):
            response["state"] |= {"deleted": deleted, "lost": {"msgs": lost, "bytes": 1}}
        return response

    original = NatsSubject._request
    monkeypatch.setattr(NatsSubject, "_request", request)


def test_a_block_that_the_server_drops_at_a_restart_is_resent(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    items = [b"%03d" % number + b"x" * 100_000 for number in range(200)]
    open_queue(retain=3600).put_many(items, atomic=False)
    forward_once(nats.url, "--create")
    nats.process.terminate()
    nats.process.wait()
    with sorted(nats.directory.glob("data/**/msgs/*.blk"))[1].open("r+b") as file:
        file.write(bytes(512))
    nats.start()
    assert "--acked resend" in forward_once(nats.url, code=7)
    assert " 0 lost" in forward_once(nats.url, "--acked=resend")
    assert len(stored_bodies(nats)) == len(items)


@pytest.mark.parametrize(
    ("deleted", "lost"),
    [
        ([5, 6], [1, 2, 3, 4, 5, 6]),
        ([], [1, 2, 3, 4, 5, 6]),
        ([1, 2, 3, 4, 5, 6], []),
        ([], [1, 2]),
        ([], [5, 6]),
        ([], []),
    ],
    ids=str,
)
def test_a_gap_is_found_whatever_the_server_lists(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    monkeypatch: pytest.MonkeyPatch,
    deleted: list[int],
    lost: list[int],
) -> None:
    items = [b"%d" % number for number in range(10)]
    open_queue(retain=3600).put_many(items)
    forward_once(nats.url, "--create")
    nats.call(lambda js: js.delete_msg("mpq", 5))
    nats.call(lambda js: js.delete_msg("mpq", 6))
    nats.process.terminate()
    nats.process.wait()
    nats.start()
    misreport(monkeypatch, deleted, lost)
    assert "--acked resend" in forward_once(nats.url, code=7)
    assert " 0 lost" in forward_once(nats.url, "--acked=resend")
    assert set(stored_bodies(nats)) == set(items)


def test_check_reports_an_inconsistent_list_as_unknown(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    (q := open_queue()).put_many([b"x"] * 3)
    forward_once(nats.url, "--create")
    for deleted in list[int](), [2]:
        misreport(monkeypatch, deleted, [])
        assert main(["forward", q.path, nats.url, "--check"]) == 0
        assert ("unknown: whether unreadable" in capfd.readouterr().err) == bool(deleted)


def test_a_gap_at_the_start_is_described_as_missing_oldest_items(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put_many([b"x"] * 3)
    forward_once(nats.url, "--create")
    nats.call(lambda js: js.purge_stream("mpq", seq=2))
    nats.process.terminate()
    nats.process.wait()
    nats.start()
    assert "mpq lacks the queue's oldest items on the subject" in forward_once(nats.url, code=7)


@pytest.mark.parametrize("has_read", [True, False])
def test_no_item_is_sent_while_a_consumer_is_beyond_the_end_of_the_stream(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, has_read: bool
) -> None:
    if nats_version() < (2, 15):
        pytest.skip("NATS before 2.15 may keep the sequence numbers of a corrupt block")

    async def publish_and_read(js: Any) -> None:
        for _ in range(60):
            await js.publish("mpq.other", bytes(200_000))
        policy = "all" if has_read else "new"
        await js.add_consumer("mpq", durable_name="reader", deliver_policy=policy)
        reader = await js.pull_subscribe_bind("reader", "mpq")
        for _ in range(61 * has_read):
            await (await reader.fetch(1))[0].ack_sync()

    async def is_ahead(js: Any) -> bool:
        position = (await js.consumer_info("mpq", "reader")).delivered.stream_seq
        return bool(position > (await js.stream_info("mpq")).state.last_seq)

    q = open_queue()
    q.put(b"read")
    forward_once(nats.url, "--create")
    nats.call(publish_and_read)
    nats.process.terminate()
    nats.process.wait()
    with sorted(nats.directory.glob("data/**/msgs/*.blk"))[-1].open("r+b") as file:
        file.write(bytes(512))
    nats.start()
    assert nats.call(is_ahead)
    q.put(b"new")
    assert "would skip new messages" in forward_once(nats.url, code=7)
    assert len(q) == 1


def test_an_outdated_stream_state_in_a_cluster_causes_only_a_retry() -> None:
    pytest.importorskip("nats")
    from mpqueue.forward.nats.optional import OptionalChecks

    async def request(operation: str) -> Any:
        if operation == "STREAM.INFO":
            return {"state": {"last_seq": ends.pop(0)}}
        consumer = {"name": "reader", "delivered": {"consumer_seq": 5, "stream_seq": 5}}
        return {"limit": 256, "total": 1, "consumers": [consumer], "missing": ["offline"]}

    ends = [4, 5]
    with pytest.raises(SinkUnavailable, match="if this error persists"):
        asyncio.run(
            OptionalChecks(request).check_consumers((2, 15), clustered=True, allow_weak=False)
        )
    asyncio.run(OptionalChecks(request).check_consumers((2, 15), clustered=True, allow_weak=False))


def test_an_offline_consumer_does_not_keep_a_recent_cluster_from_accepting_items() -> None:
    pytest.importorskip("nats")
    from mpqueue.forward.nats.optional import OptionalChecks

    async def never_respond(_: str) -> None:
        await asyncio.Event().wait()

    check = OptionalChecks(never_respond).check_consumers((2, 15), clustered=True, allow_weak=False)
    assert "one is offline" in asyncio.run(asyncio.wait_for(check, 60))[0]
