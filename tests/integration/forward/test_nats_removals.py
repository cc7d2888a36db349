"""Goal: what readers and limits remove from a stream is told from what the stream has lost.

Method: one server; a stream for each test, which is read, trimmed, set back or made anew.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue, roll_back
from engines import Nats, Proxy
from forward_rig import Once, bodies, once, server_of
from mpqueue.forward import Forwarder, SinkUnavailable, Source, open_sink

__all__ = ["once"]  # a fixture


@pytest.fixture(scope="module")
def server() -> Iterator[Nats]:
    yield from server_of("nats")


@pytest.fixture
def nats(server: Nats) -> Iterator[Nats]:
    yield server
    server.ask(lambda js: js.delete_stream("mpq"))


def make(nats: Nats, others: int = 0, **config: Any) -> None:
    """The stream, and so many more messages of somebody else."""
    nats.ask(lambda js: js.add_stream(name="mpq", subjects=["mpq.>"], **config))
    for _ in range(others):
        nats.ask(lambda js: js.publish("mpq.other", b""))


@pytest.mark.parametrize("others", [0, 1], ids=["own", "of another queue"])
def test_what_is_acked_behind_a_slow_job_is_not_lost(
    nats: Nats, open_queue: OpenQueue, once: Once, others: int
) -> None:
    async def work(js: Any) -> None:
        reader = await js.pull_subscribe("mpq.>", "reader")
        for number in range(3 + others):
            (message,) = await reader.fetch(1, 60)
            if number:
                await message.ack_sync()
        while (await js.stream_info("mpq")).state.messages > 1:
            pass

    make(nats, others, retention="workqueue")
    q = open_queue()
    q.put_many([b"1", b"2", b"3"])
    once(nats.url)
    nats.ask(work)
    q.put(b"4")
    assert "1 sent, 0 skipped, 0 resent, 0 lost" in once(nats.url)


@pytest.mark.parametrize("others", [0, 3], ids=["quiet", "written by others since"])
def test_a_trimmed_stream_that_was_set_back(
    nats: Nats, open_queue: OpenQueue, once: Once, others: int
) -> None:
    make(nats, 2)
    nats.ask(lambda js: js.purge_stream("mpq", keep=1))
    nats.snapshot()
    q = open_queue()
    q.put_many([b"1", b"2"])
    once(nats.url)
    nats.roll_back()
    make(nats, others)
    assert "2 resent" in once(nats.url)
    assert bodies(nats, q) == [b"1", b"2"]


def test_a_stream_that_is_made_anew_under_a_connection(nats: Nats, open_queue: OpenQueue) -> None:
    def between() -> None:
        if running.sent == 1 and not len(q):
            nats.ask(lambda js: js.delete_stream("mpq"))
            make(nats)
            q.put(b"2")

    q = open_queue()
    q.put(b"1")
    running = Forwarder(q, open_sink(nats.url, create=True), say=lambda text: None)
    running.run(once=True, alive=between)
    assert bodies(nats, q) == [b"1", b"2"]


@pytest.mark.parametrize("before", [[], [b"0"]], ids=["never forwarded", "forwarded"])
def test_a_backup_repeats_nothing_of_a_trimmed_subject(
    nats: Nats, open_queue: OpenQueue, once: Once, tmp_path: Path, before: list[bytes]
) -> None:
    q = open_queue()
    q.put_many(before)
    once(nats.url, "--create")
    q.put_many([b"1", b"2", b"3"])
    mpqueue.backup(q.path, tmp_path / "copy")
    once(nats.url)
    nats.ask(lambda js: js.purge_stream("mpq", keep=1))
    assert "0 sent, 3 skipped" in once(nats.url, path=tmp_path / "copy")
    nats.ask(lambda js: js.purge_stream("mpq"))
    assert "0 resent, 0 lost" in once(nats.url, path=tmp_path / "copy")


def test_another_item_of_the_same_number_is_no_repetition(
    nats: Nats, open_queue: OpenQueue, once: Once, spool: Path, tmp_path: Path
) -> None:
    """No message is left to show that the queue was written over; the server knows their ids."""
    with open_queue() as q:
        q.put(b"first")
        once(nats.url, "--create")
    shutil.copytree(spool, tmp_path / "copy")
    with open_queue() as q:
        q.put(b"old")
        once(nats.url)
    nats.ask(lambda js: js.delete_msg("mpq", 1))
    nats.ask(lambda js: js.delete_msg("mpq", 2))
    roll_back(tmp_path / "copy", spool)
    open_queue().put(b"new")
    once(nats.url)
    assert nats.ask(lambda js: js.get_msg("mpq", 3)).data == b"new"


def test_a_stream_that_would_drop_all_gets_nothing(
    nats: Nats, open_queue: OpenQueue, once: Once
) -> None:
    make(nats, retention="interest")
    open_queue().put(b"1")
    assert "no consumers" in once(nats.url, code=74)
    assert "1 sent" in once(nats.url, "--allow-weak")
    assert "0 resent" in once(nats.url, "--allow-weak")


def test_ids_without_a_hash_and_marks_without_a_receipt(nats: Nats) -> None:
    async def fill(js: Any) -> None:
        for mark, after in (("1:1", "0:0"), ("1:2", "1:1"), ("1:4", "1:3")):
            headers = {"Nats-Msg-Id": f"uuid:{mark}", "Mpq-After": after}
            await js.publish("mpq.name.uuid", b"", headers=headers)

    def last(confirmed: tuple[int, int] | None) -> object:
        sink = open_sink(nats.url)
        sink.open(Source("uuid", "name", "host", confirmed))
        found = sink.high_water()
        sink.close()
        return found

    make(nats)
    nats.ask(fill)
    assert last(None) == last((1, 1)) == last((1, 5)) == (1, 2)
    nats.ask(lambda js: js.purge_stream("mpq"))
    assert last((1, 2)) == (1, 2)


def test_a_cut_ends_the_look_before_a_batch(nats: Nats, open_queue: OpenQueue) -> None:
    def between() -> None:
        proxy.cut_after = [b"MSG.GET"]

    q, proxy = open_queue(), Proxy(nats.upstream())
    q.put_many([b"1", b"2"])
    sink = open_sink(nats.through(proxy.port), create=True, timeout=60)
    with pytest.raises(SinkUnavailable, match="was closed"):
        Forwarder(q, sink, batch=1, patience=0).run(once=True, alive=between)
    proxy.close()


@pytest.mark.parametrize("limit", ["max_msgs", "max_bytes", "max_msgs_per_subject"])
def test_a_stream_that_discards_old_messages_is_refused(
    nats: Nats, open_queue: OpenQueue, once: Once, limit: str
) -> None:
    make(nats, **{limit: 10_000})
    open_queue().put(b"1")
    assert f"{limit}=10000" in once(nats.url, code=7)
    assert "1 sent" in once(nats.url, "--allow-weak")
