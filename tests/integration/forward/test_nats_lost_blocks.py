"""The NATS sink finds a gap although the server's lists of missing messages are inexact."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server
from mpqueue.cli import main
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
