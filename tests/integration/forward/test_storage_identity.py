"""What the forwarder knows about one table, stream or name is not applied to another."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server
from mpqueue._model import once
from mpqueue.forward import Forwarder, SinkRefused, SinkUnavailable, open_sink
from test_forward_model import simulation
from test_forwarder import MemorySink, run
from test_loss_reports import put_and_forward

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once"]  # a fixture


@pytest.fixture(scope="module")
def nats() -> Iterator[Nats]:
    yield from run_server("nats")


@pytest.mark.parametrize(
    ("kept", "connected"),
    [([1, 2, 3], False), ([0, 2, 3], False), ([1, 0, 3], False), ([1, 0, 3], True)],
    ids=["complete", "no start", "no middle", "between batches"],
)
def test_a_copy_of_a_stream_is_accepted_only_if_it_is_complete(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, kept: list[int], connected: bool
) -> None:
    """In `kept`, 0 stands for a message on another subject."""

    async def copy(js: Any) -> None:
        messages = [seq and await js.get_msg("mpq", seq) for seq in kept]
        await js.delete_stream("mpq")
        await js.add_stream(name="mpq", subjects=["mpq.>"])
        for each in messages:
            if each:
                await js.publish(each.subject, each.data, headers=each.headers)
            else:
                await js.publish("mpq.other", b"")

    def replace() -> None:
        if first.sent == 3 and not len(q):
            nats.call(copy)
            q.put(b"4")

    q = open_queue()
    q.put_many([b"1", b"2", b"3"])
    first = Forwarder(q, open_sink(nats.url, create=True), on_warning=len)
    try:
        if connected:
            with pytest.raises(SinkRefused):
                first.run(once=True, heartbeat=replace)
        else:
            first.run(once=True)
            replace()
        forward_once(nats.url, code=0 if kept == [1, 2, 3] else 7)
        forward_once(nats.url, "--acked", "resend")
        assert sorted(each.body for each in nats.stored(q.uuid)) == [b"1", b"2", b"3", b"4"]
        forward_once(nats.url)
    finally:
        nats.call(lambda js: js.delete_stream("mpq"))


def test_the_receipt_of_another_sink_does_not_explain_missing_messages(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    from mpqueue.forward.nats.receipt import Receipt, hash_offset

    q, other = open_queue(), MemorySink()
    q.put_many([b"1", b"2"])
    forward_once(nats.url, "--create")
    try:
        drained = Receipt(2, False, False, False, 1, 1, offset=hash_offset((q.stats().epoch, 2)))
        other.receipt = drained.pack()
        run(q, other, acked="skip")
        nats.call(lambda js: js.purge_stream("mpq", keep=1))
        assert "may be missing" in forward_once(nats.url, code=7)
    finally:
        nats.call(lambda js: js.delete_stream("mpq"))


@pytest.mark.parametrize("how", ["deleted", "unreadable"])
def test_retiring_a_former_name_requires_one_choice(how: str) -> None:
    def open_new_name(source: Any) -> None:
        if how == "unreadable" and source.name == "orders":
            raise SinkUnavailable("no stream matches")
        original(source)

    with simulation({}) as world:
        q, sink, original = world.queue, world.broker, world.broker.open
        for name in ("orders", "new"):
            q.put(b"item")
            run(q, sink, name=name, acked="skip")
        sink.streams[0, q.uuid, "orders"].clear()
        sink.open = open_new_name
        with pytest.raises((SinkRefused, SinkUnavailable), match="former name orders"):
            run(q, sink)
        assert (run(q, sink, acked="skip").lost, run(q, sink).lost) == (0, 0)


@pytest.mark.parametrize("how", ["corrupt", "deleted", "corrupt and backed up"])
def test_an_unreported_loss_outlives_the_state_file(
    open_queue: OpenQueue, tmp_path: Path, how: str
) -> None:
    q, sink = open_queue(segment_size=1 << 18), MemorySink()
    put_and_forward(q, sink)
    sink.records.clear()
    failed = Forwarder(q, sink, on_warning=len)
    with pytest.raises(KeyboardInterrupt):
        failed.run(heartbeat=mock.Mock(side_effect=KeyboardInterrupt))
    path = q.path
    Path(path, "forward").write_bytes(b"corrupt")
    if how == "deleted":
        Path(path, "forward").unlink()
    elif how != "corrupt":
        mpqueue.backup(q.path, path := tmp_path / "copy")
    with mpqueue.Queue(path) as later:
        assert run(later, sink, acked="skip").lost == failed.lost > 0
        assert run(later, sink).lost == 0


def test_a_previous_sink_is_not_said_to_have_lost_what_it_never_had(open_queue: OpenQueue) -> None:
    q, old, new, warnings = open_queue(), MemorySink(), MemorySink(), []
    new.name = "new"
    for sink in (old, new):
        q.put(b"item")
        run(q, sink, acked="skip")
    Forwarder(q, old, on_warning=warnings.append).run(once=True)
    assert "missing from the sink" in warnings[0]


def test_returning_to_a_sink_does_not_clear_the_loss_of_another(open_queue: OpenQueue) -> None:
    q, old, new = open_queue(), MemorySink(), MemorySink()
    new.name = "new"
    for sink in (old, new):
        q.put(b"item")
        run(q, sink, acked="skip")
    old.records.clear()
    interrupted = mock.patch.object(old, "write", side_effect=KeyboardInterrupt)
    with interrupted, pytest.raises(KeyboardInterrupt):
        run(q, old, acked="resend")
    with pytest.raises(SinkRefused, match="previous sink lacked up to 2"):
        run(q, new)
    forwarder = Forwarder(q, new, acked="resend", on_warning=(warnings := []).append)
    forwarder.run(once=True)
    assert forwarder.lost == 2 and "cannot be inserted" in warnings[-1]


def test_a_copied_once_id_does_not_make_readers_drop_an_item(open_queue: OpenQueue) -> None:
    q, sink = open_queue(), MemorySink()
    headers = once.with_id("key", b"original", {})
    for body in (b"original", b"different"):
        q.put(body, headers=headers)
    for _ in ("send", "resend"):
        run(q, sink)
        assert [each.headers["once-id"] == "key" for each in sink.records] == [True, False]
        sink.records.clear()


def test_strict_does_not_report_that_nothing_was_lost(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q, sink = open_queue(segment_size=1 << 18), MemorySink()
    put_and_forward(q, sink)
    sink.records.clear()
    with mock.patch("mpqueue.cli.commands.forward.open_sink", return_value=sink):
        text = forward_once("memory:", "--strict", code=5)
        assert "0 resent, up to 100 still missing" in text
        forward_once("memory:", code=5)
    assert f"the other {len(sink.records)} of the 100 missing items can still be resent" in text
