"""An incomplete write of the state file must not hide a loss, invent one or repeat items."""

import os
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue._core.forward_state import StateFile
from mpqueue._model.forwarding import forward_file
from mpqueue.forward import RecordRefused, history
from test_forwarder import MemorySink, run


def full_disk() -> Any:
    """Return a patch that lets the state file save its header, but no ledger entries."""
    write = StateFile._write
    return mock.patch.multiple(
        StateFile,
        _write=lambda file, data, offset: not offset and write(file, data, offset),
        _rewrite=lambda file: None,
    )


def test_a_confirmed_batch_is_not_repeated_after_a_full_disk(open_queue: OpenQueue) -> None:
    q, sink = open_queue(), MemorySink()
    q.put_many([b"1", b"2"])
    crash = mock.patch.object(mpqueue.Consumer, "ack_many", side_effect=KeyboardInterrupt)
    with full_disk(), crash, pytest.raises(KeyboardInterrupt):
        run(q, sink)
    assert (run(q, sink).skipped, sink.bodies()) == (2, [b"1", b"2"])


@pytest.mark.parametrize("delay", [1e-6, 3600])
def test_a_delayed_item_is_not_counted_as_lost_after_a_full_disk(
    open_queue: OpenQueue, delay: float
) -> None:
    q, sink = open_queue(), MemorySink()
    q.put(b"1")
    q.put(b"2", delay=delay)
    q.put(b"3")
    with full_disk():
        sent = run(q, sink).sent
    sink.records.clear()
    found = run(q, sink)
    assert (found.resent, found.lost) == (sent, 0)


@pytest.mark.extended
@pytest.mark.parametrize("later", [[], [b"3"]])
def test_a_dead_letter_does_not_count_as_sent_after_a_power_cut(
    spool: Path, monkeypatch: pytest.MonkeyPatch, later: list[bytes]
) -> None:
    def flush(file: StateFile) -> None:
        if not len(q.dead):  # The power fails once the dead letter is durable.
            durable.update({name: (spool / name).read_bytes() for name in ("forward", "progress")})

    sink, durable = MemorySink(), dict[str, bytes]()
    with mpqueue.Queue(spool) as q:
        q.put(b"1")
        run(q, sink)
        q.put_many([b"2", *later])
        sink.errors = [RecordRefused("invalid")]
        with mock.patch.object(StateFile, "_flush", flush):
            run(q, sink)
    for name, data in durable.items():
        (spool / name).write_bytes(data)
    monkeypatch.setenv("MPQ_BOOT_ID", "next")
    with mpqueue.Queue(spool) as q:
        assert run(q, sink, strict=True).lost == 0
        assert sink.bodies() == [b"1", *later]
        assert forward_file.read(q.path, q.uuid).sent == len(sink.records)


@pytest.mark.extended
def test_lost_records_still_count_as_possibly_sent_after_a_rejection(open_queue: OpenQueue) -> None:
    q, sink = open_queue(), MemorySink()
    q.put_many([b"1", b"2"])
    run(q, sink)
    lost = sink.records.pop()
    q.put(b"3")
    sink.errors = [RecordRefused("invalid")] * 2
    found = run(q, sink)
    assert (found.lost, found.dead) == (1, 1)
    run(q, sink)
    assert sink.opened[-1].sent_until >= lost.offset[1]


def test_a_loss_stays_unreported_until_the_last_write(open_queue: OpenQueue) -> None:
    def observed(call: Any) -> Any:
        def wrapper(*arguments: Any) -> Any:
            saved.append(forward_file.read(q.path, q.uuid).unreported)
            return call(*arguments)

        return wrapper

    q, sink, saved = open_queue(), MemorySink(), list[int]()
    q.put(b"1")
    run(q, sink)
    sink.records.clear()
    with (
        mock.patch.object(history, "missing_records", return_value=()),
        mock.patch.multiple(os, pwrite=observed(os.pwrite), fdatasync=observed(os.fdatasync)),
    ):
        assert run(q, sink).lost == 1
    assert all(saved[saved.index(1) :])
    assert run(q, sink).lost == 0
