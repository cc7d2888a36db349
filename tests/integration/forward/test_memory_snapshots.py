"""A virtual machine that is reverted with its memory gives old offsets to new items."""

import errno
import json
import os
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from brokers import Broker
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, broker, forward_once
from mpqueue._core.forward_state import StateFile
from mpqueue._model.forwarding.ledger import position_of
from mpqueue._model.forwarding.omissions import Omissions
from mpqueue._sinks.offsets import Sequencer
from mpqueue.cli.support.exit_codes import DEAD_LETTERS
from mpqueue.forward import Forwarder, Record, SinkRefused, SinkUnavailable, open_sink
from mpqueue.forward.log_file import LogFile
from mpqueue.forward.log_writer import LogWriter

pytestmark = pytest.mark.exhaustive

__all__ = ["broker", "forward_once"]  # fixtures


def fail_after_storing(queue: mpqueue.Queue, url: str, change: Callable[[Record], Record]) -> None:
    """Run a forwarder whose write fails after the sink has stored two changed records."""

    def fail(batch: Sequence[Record]) -> int:
        assert write([change(record) for record in batch[:2]]) == 2
        raise SinkUnavailable("the connection was reset")

    sink: Any = open_sink(url)
    write, sink.write = sink.write, fail
    with pytest.raises(SinkUnavailable, match="reset"):
        Forwarder(queue, sink, retry_timeout=0).run(once=True)


def before_the_revert(record: Record) -> Record:
    """Return the item that the machine sent under this offset between snapshot and revert."""
    return record._replace(body=b"old", enqueued_at=record.enqueued_at - 0.1)


@pytest.mark.parametrize("reverted", [False, True])
def test_a_failed_write_is_confirmed_only_by_its_own_items(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce, reverted: bool
) -> None:
    (q := open_queue()).put(b"1")
    forward_once(broker.url, "--create")
    q.put_many([b"2", b"3", b"4"])
    fail_after_storing(q, broker.url, before_the_revert if reverted else lambda record: record)
    if reverted:
        for _ in range(2):
            assert "but this queue never sent that item" in forward_once(broker.url, code=7)
        assert len(q) == 3
        assert "3 sent" in forward_once(broker.url, "--name=new", "--acked=skip")
    else:
        assert "1 sent, 2 skipped" in forward_once(broker.url)
        assert bodies(broker, q) == [b"1", b"2", b"3", b"4"]


def test_a_delayed_item_does_not_explain_another_item_under_its_offset(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    def renumber(record: Record) -> Record:
        epoch, seq = record.offset
        return before_the_revert(record)._replace(offset=(epoch, min(seq, 3)))

    (q := open_queue()).put(b"1")
    forward_once(broker.url, "--create")
    q.put(b"2")
    q.put(b"3", delay=3600)
    q.put(b"4")
    fail_after_storing(q, broker.url, renumber)
    assert "but this queue never sent that item" in forward_once(broker.url, code=7)
    assert len(q) == 3


@pytest.mark.parametrize("broker", ["postgres"], indirect=True)
@pytest.mark.parametrize("reverted", [False, True])
@pytest.mark.parametrize(
    "statement",
    ["DELETE FROM mpq_message", "UPDATE mpq_message SET enqueued_at = now() + '1h'"],
    ids=["deleted", "postponed"],
)
def test_a_reader_of_the_table_does_not_affect_the_comparison(
    broker: Any, open_queue: OpenQueue, forward_once: ForwardOnce, reverted: bool, statement: str
) -> None:
    (q := open_queue()).put(b"1")
    forward_once(broker.url, "--create")
    q.put_many([b"2", b"3", b"4"])
    fail_after_storing(q, broker.url, before_the_revert if reverted else lambda record: record)
    with broker.client() as client:
        client.execute(statement)
    forward_once(broker.url, code=7 if reverted else 0)
    assert len(q) == (3 if reverted else 0)


@pytest.mark.parametrize("broker", ["nats"], indirect=True)
def test_the_last_item_before_a_nats_gap_is_compared(
    broker: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    """The revert interrupted a batch, and a reader has removed the second of its three messages."""

    def fail(batch: Sequence[Record]) -> int:
        assert sink._run(sink._send([before_the_revert(record) for record in batch[:3]])) == 3
        raise SinkUnavailable("the connection was reset")

    async def remove(js: Any) -> None:
        await js.delete_msg("mpq", (await js.stream_info("mpq")).state.last_seq - 1)

    (q := open_queue()).put(b"1")
    forward_once(broker.url, "--create")
    q.put_many([b"2", b"3", b"4", b"5"])
    sink: Any = open_sink(broker.url)
    sink.write = fail
    with pytest.raises(SinkUnavailable, match="reset"):
        Forwarder(q, sink, retry_timeout=0).run(once=True)
    broker.call(remove)
    assert "but this queue never sent that item" in forward_once(broker.url, code=7)
    assert len(q) == 4


@pytest.mark.parametrize("later", [[], [b"4"]])
def test_a_confirmed_offset_does_not_vouch_for_a_restored_broker(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce, later: list[bytes]
) -> None:
    """The broker ends as if restored from a backup that was made between snapshot and revert."""

    def store_other_items(batch: Sequence[Record]) -> int:
        write([before_the_revert(record) for record in batch[:2]])
        return len(batch)

    (q := open_queue(retain=600)).put(b"1")
    forward_once(broker.url, "--create")
    q.put_many([b"2", b"3", *later])
    sink: Any = open_sink(broker.url)
    write, sink.write = sink.write, store_other_items
    with suppress(SinkRefused):
        Forwarder(q, sink, on_warning=print).run(once=True)
    assert "but this queue never sent that item" in forward_once(broker.url, code=7)


def test_a_moved_item_does_not_confirm_the_items_before_it(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    """Before and after the revert, the delayed item is moved to the same offset."""

    def revert_and_move(sequencer: Sequencer, item: Any) -> Any:
        q.put(b"new")
        other = open_sink(broker.url)
        other.open(sources[-1])
        epoch, seq = other.last_offset() or (0, 0)
        old = Record((epoch, seq + 2), b"old", {}, item.enqueued_at)
        assert other.write([old, old._replace(offset=(epoch, seq + 3), body=b"delayed")]) == 2
        other.close()
        return move(sequencer, item)

    def write_to_dead_connection(batch: Sequence[Record]) -> int:
        raise SinkUnavailable("the connection was reset")

    (q := open_queue()).put(b"1")
    forward_once(broker.url, "--create")
    q.put(b"delayed", delay=0.001)
    with q.consumer() as consumer:
        consumer.wait(60)
    sink: Any = open_sink(broker.url)
    sources, connect, move = [], sink.open, Sequencer._move
    sink.open = lambda source: (sources.append(source), connect(source))
    sink.write = write_to_dead_connection
    with (
        mock.patch.object(Sequencer, "_move", revert_and_move),
        pytest.raises(SinkRefused, match="never sent that item"),
    ):
        Forwarder(q, sink, on_warning=print).run(once=True)
    assert len(q) == 2


@pytest.mark.parametrize("broker", ["nats"], indirect=True)
def test_a_later_item_does_not_confirm_one_that_nats_rejects(
    broker: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    """Between snapshot and revert, the large item was dead-lettered and the others were sent."""

    def fail(batch: Sequence[Record]) -> int:
        write([batch[0], batch[0]._replace(offset=(batch[0].offset[0], 4), body=b"4")])
        raise SinkUnavailable("the connection was reset")

    (q := open_queue(segment_size=1 << 23)).put(b"1")
    forward_once(broker.url, "--create")
    q.put_many([b"2", bytes(3 << 20), b"4"])
    sink: Any = open_sink(broker.url)
    write, sink.write = sink.write, fail
    with pytest.raises(SinkUnavailable, match="reset"):
        Forwarder(q, sink, retry_timeout=0).run(once=True)
    assert "but this queue never sent that item" in forward_once(broker.url, code=7)
    assert len(q) == 3


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize("listed", [True, False])
def test_an_item_that_was_dead_lettered_before_the_revert_is_not_a_loss(
    broker: Any, open_queue: OpenQueue, forward_once: ForwardOnce, listed: bool
) -> None:
    """The snapshot was taken during a write. Afterward, item 3 was rejected and item 4 was sent."""

    def fail(batch: Sequence[Record]) -> int:
        assert write(batch) == 1
        if listed:
            rejected = position_of(batch[1].offset)
            sink._save_omissions(json.dumps(Omissions(0, [(rejected - 1, rejected)])))
        write(batch[2:])
        raise SinkUnavailable("the connection was reset")

    (q := open_queue(segment_size=1 << 23)).put(b"1")
    forward_once(broker.url)
    q.put_many([b"2", bytes(broker.too_large), b"4"])
    sink: Any = open_sink(broker.url)
    write, sink.write = sink.write, fail
    with pytest.raises(SinkUnavailable, match="reset"):
        Forwarder(q, sink, retry_timeout=0).run(once=True)
    if not listed:
        assert "never added" in forward_once(broker.url, code=7)
        return
    assert "0 lost by the sink, 1 dead letter" in forward_once(broker.url, code=DEAD_LETTERS)
    q.put(b"5")
    forward_once(broker.url)
    assert bodies(broker, q) == [b"1", b"2", b"4", b"5"]


def test_a_file_is_checked_before_a_new_item_enters_the_ledger(
    tmp_path: Path, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    """After the revert, the forwarder is killed before its write could report the conflict."""

    def revert() -> None:
        if not len(q):
            if not (child := os.fork()):
                try:
                    write([Record((q.stats().epoch, 2), b"old", {}, 1.0)])
                finally:
                    os._exit(0)
            os.waitpid(child, 0)
            q.put(b"new")

    (q := open_queue()).put(b"1")
    forward_once(url := f"file:{tmp_path}/output")
    sink: Any = open_sink(url)
    write, sink.write = sink.write, mock.Mock(side_effect=MemoryError)
    with suppress(MemoryError, SinkRefused):
        Forwarder(q, sink, on_warning=print).run(once=True, heartbeat=revert)
    assert "never sent that item" in forward_once(url, code=7)
    assert len(q) == 1


def revert_before_a_write(sink: Any, batches: int, event: str) -> None:
    """Make the sink's next write find other items, which were written before a revert.

    The output is on another machine's disk. A child process stands in for the lost history.
    """

    def revert_and_write(batch: Sequence[Record]) -> int:
        sink.write = write
        if not (child := os.fork()):
            try:
                for record in batch[:batches]:
                    write([before_the_revert(record)._replace(body=b"old\n")])
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        if event == "file removed":
            os.rename(output := sink.name.removeprefix("file "), Path(output).with_name("shipped"))
        failure = mock.patch("os.pread", side_effect=OSError(errno.EIO, "the lock was lost"))
        with failure if event == "I/O error" else nullcontext():
            return write(batch)

    write: Callable[[Sequence[Record]], int] = sink.write
    sink.write = revert_and_write


@pytest.mark.parametrize("batches", [1, 2])
@pytest.mark.parametrize("event", ["none", "first batch", "file removed", "I/O error"])
def test_a_file_that_was_not_reverted_does_not_confirm_new_items(
    tmp_path: Path, open_queue: OpenQueue, forward_once: ForwardOnce, event: str, batches: int
) -> None:
    q, output = open_queue(), tmp_path / "output"
    if event != "first batch":
        q.put(b"1")
        forward_once(f"file:{output}")
    q.put_many([b"2", b"3", b"4"])
    revert_before_a_write(sink := open_sink(f"file:{output}"), batches, event)
    with pytest.raises(SinkRefused, match="never sent that item"):
        Forwarder(q, sink, on_warning=print).run(once=True)
    assert "never sent that item" in forward_once(f"file:{output}", code=7)
    assert len(q) == 3
    assert "3 sent" in forward_once(f"file:{tmp_path}/new", "--acked=resend")


@pytest.mark.parametrize("batches", [1, 2, 3])
@pytest.mark.parametrize("event", ["none", "first batch", "file removed", "I/O error", "bad item"])
def test_a_log_that_was_not_reverted_does_not_confirm_new_records(
    tmp_path: Path, open_queue: OpenQueue, event: str, batches: int
) -> None:
    def line(item: Any) -> bytes:
        if item.value == b"bad":
            raise mpqueue.CodecError("the item cannot be decoded")
        return b"%b\n" % item.value

    def run(batches: int = 0) -> None:
        file = LogFile(str(log), q.uuid, synced=False, on_warning=print)
        if batches:
            revert_before_a_write(file, batches, event)
        LogWriter(q, file, line, on_warning=print).run(once=True)

    q, log = open_queue(), tmp_path / "log"
    if event != "first batch":
        q.put(b"1")
        run()
    q.put_many([b"bad"] * (event == "bad item") + [b"2", b"3", b"4"])
    with suppress(OSError):
        run(batches)
    run()
    assert log.read_text().split()[-3:] == ["2", "3", "4"]
    assert len(q) == 0


@pytest.mark.parametrize("kind", ["file", "log"])
def test_a_withdrawn_batch_does_not_return_when_the_ledger_is_reconstructed(
    tmp_path: Path, open_queue: OpenQueue, kind: str
) -> None:
    """The queue's disk is full, so the next run must reconstruct the ledger."""

    def write_header(file: StateFile, data: bytes, offset: int) -> bool:
        return not offset and write(file, data, offset)

    def run(reverted: bool = False) -> None:
        log = LogFile(str(output), q.uuid, synced=False, on_warning=print)
        sink = log if kind == "log" else open_sink(f"file:{output}")
        if reverted:
            revert_before_a_write(sink, 2, "none")
        options: dict[str, Any] = {"retry_timeout": 0, "on_warning": print}
        if kind == "log":
            LogWriter(q, log, lambda item: b"%b\n" % item.value, **options).run(once=True)
        else:
            Forwarder(q, sink, **options).run(once=True)

    q, output, write = open_queue(), tmp_path / "output", StateFile._write
    q.put(b"1")
    run()
    q.put_many([b"2", b"3", b"4"])
    full = mock.patch.multiple(StateFile, _write=write_header, _rewrite=lambda file: None)
    with full, pytest.raises(SinkUnavailable):
        run(reverted=True)
    if kind == "log":
        run()
        assert output.read_text().split()[-3:] == ["2", "3", "4"]
    else:
        with pytest.raises(SinkRefused, match="never sent that item"):
            run()
        assert len(q) == 3
