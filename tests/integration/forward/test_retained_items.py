"""The `retain` option keeps acked items for as long as the forwarder may have to resend them."""

import os
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue import forward
from mpqueue._core.forward_state import StateFile
from mpqueue.cli import main
from test_forwarder import MemorySink, run

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("reboot", [False, True], ids=["reopened", "rebooted"])
def test_retained_items_survive_until_the_next_run(open_queue: OpenQueue, reboot: bool) -> None:
    q, sink = open_queue(segment_size=1 << 16, retain=3600), MemorySink()
    for _ in range(20):
        q.put(bytes(20_000))
    run(q, sink)
    for _ in range(2):
        q.checkpoint()
        q.close()
        if reboot:
            Path(q.path, "control").unlink()
        q = open_queue()
    sink.records.clear()
    assert run(q, sink, strict=True).resent == 20
    assert main(["verify", q.path]) == 0
    q.set_options(retain=0)
    q.checkpoint()
    assert not Path(q.path, "segment-000000000005").exists()  # The first four are kept for reuse.


def _forward_and_let_retention_end(open_queue: OpenQueue) -> tuple[mpqueue.Queue, MemorySink]:
    q, sink = open_queue(segment_size=1 << 16, retain=3600), MemorySink()
    for _ in range(40):
        q.put(bytes(20_000))
    run(q, sink)
    q.set_options(retain=1e-6)
    return q, sink


@pytest.mark.parametrize("event", ["outage", "failed run", "check"])
def test_retained_items_do_not_expire_before_they_are_resent(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    q, sink = _forward_and_let_retention_end(open_queue)
    sink.records.clear()
    failures = [forward.SinkUnavailable("failing over")] * (event != "check")

    def connect(source: forward.Source) -> None:
        if failures:
            q.checkpoint()  # This frees every segment that has expired.
            raise failures.pop()

    monkeypatch.setattr(sink, "open", connect)
    if event == "check":
        forward.Forwarder(q, sink, on_warning=lambda text: None).check()
    elif event == "failed run":
        with pytest.raises(forward.SinkUnavailable):
            run(q, sink)
    assert run(q, sink, strict=True, retry_timeout=60).resent == 40


def test_a_second_forwarder_on_the_same_handle_does_not_end_the_retention(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect(source: forward.Source) -> None:
        with pytest.raises(mpqueue.ConsumerBusy):
            run(q, MemorySink())
        q.checkpoint()

    q, sink = _forward_and_let_retention_end(open_queue)
    sink.records.clear()
    monkeypatch.setattr(sink, "open", connect)
    assert run(q, sink, strict=True).resent == 40


@pytest.mark.parametrize("command", ["repair", "purge --yes", "seal", "set capacity=99", "doctor"])
def test_maintenance_keeps_the_items_that_a_stopped_forwarder_must_resend(
    open_queue: OpenQueue, command: str
) -> None:
    q, sink = _forward_and_let_retention_end(open_queue)
    sink.records.clear()
    q.close()
    name, *options = command.split()
    assert main([name, q.path, *options]) == 0
    assert run(open_queue(), sink, strict=True).resent == 40


def test_dropping_dead_letters_keeps_those_that_a_forwarder_must_resend(
    open_queue: OpenQueue,
) -> None:
    def add_dead_letters(total: int) -> None:
        with q.consumer() as consumer:
            for _ in range(total):
                q.put(bytes(20_000))
                consumer.reserve().dead_letter()

    q, sink = open_queue(segment_size=1 << 16), MemorySink()
    add_dead_letters(40)
    with mpqueue.Queue(q.dead.path, raw=True) as dead:
        dead.set_options(retain=3600)
        run(dead, sink)
        add_dead_letters(1)
        dead.set_options(retain=1e-6)
        sink.records.clear()
        assert main(["dead", "drop", q.path, "--all"]) == 0
        assert run(dead, sink, strict=True).resent == 40


@pytest.mark.parametrize("then", ["run", "consume"])
def test_retained_items_expire_once_they_are_not_needed(open_queue: OpenQueue, then: str) -> None:
    q, sink = _forward_and_let_retention_end(open_queue)
    forward.Forwarder(q, sink).check()
    assert Path(q.path, "segment-000000000005").exists()
    run(q, sink) if then == "run" else q.checkpoint()
    assert not Path(q.path, "segment-000000000005").exists()


@pytest.mark.parametrize("between", ["nothing", "restart", "compaction", "clock set back"])
def test_resent_items_survive_a_second_rollback(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, between: str
) -> None:
    q, sink = _forward_and_let_retention_end(open_queue)
    # Stop the forwarder's clock, so that no time passes after a resend.
    now = time.time_ns()
    clock = SimpleNamespace(monotonic=lambda: 0.0, time_ns=lambda: now)
    monkeypatch.setattr("mpqueue.forward.forwarder.time", clock)
    for _ in range(2):
        sink.records.clear()
        assert run(q, sink, strict=True).resent == 40
        if between == "compaction":
            with closing(StateFile(q)) as file:
                file._rewrite()
        now -= between == "clock set back"
        if between != "nothing":
            run(q, sink)
    now += 10**9
    run(q, sink)
    assert not Path(q.path, "segment-000000000005").exists()


def test_a_purge_leaves_the_state_file_of_a_running_forwarder_alone(open_queue: OpenQueue) -> None:
    def purge() -> None:
        if sink.records:
            before = Path(q.path, "forward").read_bytes()
            q.purge()
            assert Path(q.path, "forward").read_bytes() == before

    q, sink = open_queue(), MemorySink()
    q.put_many([b"1", b"2"])
    forward.Forwarder(q, sink, batch=1).run(once=True, heartbeat=purge)
    assert sink.bodies() == [b"1"]


@pytest.mark.parametrize("order", ["reboot first", "purge first", "full disk", "still full"])
@pytest.mark.parametrize("lost", [0, 2])
def test_items_that_are_purged_after_a_crash_do_not_count_as_sent(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, order: str, lost: int
) -> None:
    def crash() -> None:
        if len(sink.records) == 4:
            files.update({path: path.read_bytes() for path in files})
            raise KeyboardInterrupt

    q, sink = open_queue(retain=3600), MemorySink()
    items = [b"%d" % number for number in range(10)]
    q.put_many(items)
    files = {Path(q.path, name): b"" for name in ("forward", "progress")}
    with pytest.raises(KeyboardInterrupt):
        forward.Forwarder(q, sink, batch=2).run(heartbeat=crash)
    for path, data in files.items():  # Undo the orderly shutdown.
        path.write_bytes(data)
    if order == "purge first":
        assert q.purge() == 6
    q.close()
    monkeypatch.setenv("MPQ_BOOT_ID", "rebooted")
    q = open_queue()
    if order == "full disk":  # The journal cannot grow until the purge has freed some space.
        write, rewrite = StateFile._write, StateFile._rewrite
        monkeypatch.setattr(StateFile, "_rewrite", lambda file: len(q) or rewrite(file))
        monkeypatch.setattr(
            StateFile, "_write", lambda *args: not (args[2] and len(q)) and write(*args)
        )
    with monkeypatch.context() as patch:
        if order == "still full":
            _fill_disk(patch)
        assert q.purge() == 6 * (order != "purge first")
        if order == "still full":
            run(q, sink)
    del sink.records[4 - lost :]
    assert run(q, sink, strict=True).resent == lost
    assert sink.bodies() == items[:4]


def _fill_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let only the header of the state file be written."""
    write = StateFile._write
    monkeypatch.setattr(StateFile, "_rewrite", lambda file: None)
    monkeypatch.setattr(StateFile, "_write", lambda *args: not args[2] and write(*args))


@pytest.mark.parametrize("full", [False, True])
@pytest.mark.parametrize("purged", [0, 3, 6])
def test_a_killed_purge_neither_sends_its_items_nor_hides_a_loss(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, full: bool, purged: int
) -> None:
    def sync(fd: int) -> None:
        if os.path.samestat(os.fstat(fd), path.stat()):
            durable[:] = path.read_bytes()

    def cut_power(*_: object) -> None:
        at_cut[:] = durable
        raise KeyboardInterrupt

    def crash_in(action: Callable[[], object]) -> mpqueue.Queue:
        with pytest.raises(KeyboardInterrupt):
            action()
        path.write_bytes(at_cut)
        path.with_name("progress").unlink()
        q.close()
        path.with_name("control").unlink()
        return open_queue()

    def send(total: int) -> None:
        forwarder = forward.Forwarder(q, sink, batch=1)
        forwarder.run(heartbeat=lambda: len(sink.records) == total and cut_power())

    q, sink = open_queue(retain=3600), MemorySink()
    path, durable, at_cut = Path(q.path, "forward"), bytearray(), bytearray()
    monkeypatch.setattr(os, "fdatasync", sync)
    q.put_many(items := [b"%d" % number for number in range(12)])
    if full:
        _fill_disk(monkeypatch)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr("mpqueue._core.forward_state.SYNC_S", 0)
        send(4)
    path.write_bytes(at_cut)  # The forwarder was killed.
    monkeypatch.setattr(
        "mpqueue._core.purge._discard", lambda each: cut_power(each._discard_until(5 + purged))
    )
    q = crash_in(q.purge)
    del items[4 : 4 + purged]
    q = crash_in(lambda: send(len(items)))
    assert sink.bodies() == items
    sink.records.pop()
    run(q, sink, strict=True)
    assert sink.bodies() == items


@pytest.mark.parametrize(("retain", "advice"), [(0, "set the queue's"), (3600, "max_segments")])
def test_the_advice_for_a_loss_depends_on_whether_retain_is_set(
    open_queue: OpenQueue, retain: int, advice: str
) -> None:
    q, sink = open_queue(segment_size=1 << 16, max_segments=8, retain=retain), MemorySink()
    for _ in range(10):
        for _ in range(3):
            q.put(bytes(20_000), timeout=10)
        run(q, sink)
        q.checkpoint()
    sink.records.clear()
    with pytest.raises(forward.SinkLost, match=advice):
        run(q, sink, strict=True)
