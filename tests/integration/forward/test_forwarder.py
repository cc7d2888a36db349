"""Tests of the Forwarder behavior that is common to all brokers, using an in-memory sink."""

import contextlib
import errno
import os
import shutil
import time
from collections.abc import Sequence
from pathlib import Path
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue, RunPython, roll_back
from mpqueue import forward, metrics
from mpqueue._core.forward_state import StateFile
from mpqueue._sinks import offsets
from mpqueue._util import backoff
from mpqueue.cli import main
from mpqueue.cli.support.exit_codes import Terminated


class MemorySink:
    """An in-memory sink. Each write raises the next exception in `errors`, if there is one."""

    name = "memory"

    def __init__(self) -> None:
        self.records: list[forward.Record] = []
        self.errors: list[Exception] = []
        self.opened: list[forward.Source] = []
        self.max_per_write = 1 << 30

    def open(self, source: forward.Source) -> None:
        self.opened.append(source)

    def last_offset(self) -> forward.Offset | None:
        return self.records[-1].offset if self.records else None

    def write(self, batch: Sequence[forward.Record]) -> int:
        if self.errors:
            raise self.errors.pop(0)
        assert not self.records or batch[0].offset > self.records[-1].offset
        self.records += batch[: self.max_per_write]
        return min(len(batch), self.max_per_write)

    def close(self) -> None:
        pass

    def bodies(self) -> list[bytes]:
        return [record.body for record in self.records]


@pytest.fixture
def no_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backoff.Backoff, "next", lambda self: 0)


def run(q: mpqueue.Queue, sink: MemorySink, **options: object) -> forward.Forwarder:
    forwarder = forward.Forwarder(q, sink, on_warning=lambda text: None, **options)
    forwarder.run(once=True)
    return forwarder


@pytest.mark.usefixtures("no_backoff")
def test_partial_write_acks_the_accepted_items_and_retries_the_rest(open_queue: OpenQueue) -> None:
    q, sink = open_queue(max_attempts=2), MemorySink()
    q.put_many([b"%d" % n for n in range(10)])
    sink.max_per_write = 3
    sink.errors = [forward.SinkUnavailable("not now")] * 5  # This exceeds max_attempts.
    assert run(q, sink, retry_timeout=60).sent == 10
    assert sink.bodies() == [b"%d" % n for n in range(10)]
    assert len(q) == len(q.dead) == 0
    assert len(sink.opened) == 6


@pytest.mark.usefixtures("no_backoff")
def test_prefetched_batch_does_not_overtake_a_failed_batch(open_queue: OpenQueue) -> None:
    class PrefetchingSink(MemorySink):
        prefetch = staticmethod(lambda: None)

        def write(self, batch: Sequence[forward.Record]) -> int:
            self.prefetch()
            in_flight.append(len(q) - q.qsize())
            return super().write(batch)

    q, sink, in_flight = open_queue(max_attempts=1), PrefetchingSink(), []
    q.put_many([b"%d" % n for n in range(10)])
    sink.max_per_write, sink.errors = 2, [forward.SinkUnavailable("not now")]
    run(q, sink, batch=3)
    assert sink.bodies() == [b"%d" % n for n in range(10)]
    assert max(in_flight) == 6


@pytest.mark.parametrize("end", [forward.SinkRefused, KeyboardInterrupt])
def test_exit_during_a_batch_does_not_count_as_an_attempt(open_queue: OpenQueue, end: type) -> None:
    q, sink = open_queue(max_attempts=1), MemorySink()
    q.put(b"1")
    sink.errors = [end("now")]
    with pytest.raises(end):
        run(q, sink)
    run(q, sink)
    assert sink.bodies() == [b"1"]


def test_leases_do_not_expire_during_a_slow_write(open_queue: OpenQueue) -> None:
    class Slow(MemorySink):
        def write(self, batch: Sequence[forward.Record]) -> int:
            time.sleep(0.1)
            return super().write(batch)

    q = open_queue(lease_timeout=0.05)
    q.put(b"1")
    found = run(q, Slow())
    assert (found.sent, found.skipped, len(q)) == (1, 0, 0)


def test_initial_connection_failure_is_raised(open_queue: OpenQueue) -> None:
    q, sink = open_queue(), MemorySink()
    q.put(b"1")
    sink.last_offset = lambda: (_ for _ in ()).throw(forward.SinkUnavailable("no such host"))
    with pytest.raises(forward.SinkUnavailable, match="no such host"):
        run(q, sink)
    with pytest.raises(forward.SinkUnavailable, match="no such host"):
        run(q, sink, retry_timeout=0.01)
    assert len(q) == 1


def test_redriven_items_keep_their_identity_and_are_sent_in_queue_order(
    open_queue: OpenQueue,
) -> None:
    """A redriven dead letter is stored in a new frame, which determines its sink offset."""
    q, sink = open_queue(), MemorySink()
    q.put_many([b"1", b"2"])
    with q.consumer() as consumer:
        item = consumer.reserve()
        name = item.id
        item.dead_letter()
    run(q, sink, acked="skip")
    q.dead.redrive()
    q.put(b"3")
    run(q, sink)
    assert sink.bodies() == [b"2", b"1", b"3"]
    assert [record.headers for record in sink.records] == [{}, {"once-id": name}, {}]
    assert len({record.offset[0] for record in sink.records}) == 1
    sink.records = sink.records[:1]
    assert run(q, sink).resent == 2
    assert [record.headers for record in sink.records] == [{}, {"once-id": name}, {}]


def test_delayed_item_is_sent_with_a_new_offset_when_it_is_due(
    open_queue: OpenQueue,
) -> None:
    """With its original offset, the item would be skipped as already sent."""
    q, sink = open_queue(), MemorySink()
    q.put(b"1")
    q.put(b"later", delay=0.3, headers={"a": "b"})
    q.put(b"2")
    while len(q):
        q.put(b"more")
        run(q, sink)
    assert [body for body in sink.bodies() if body != b"more"] == [b"1", b"2", b"later"]
    assert sum("once-id" in record.headers for record in sink.records) == 1
    sent, sink.records = sink.bodies(), []
    run(q, sink)
    assert sink.bodies() == sent, "a full resend must include the delayed item only once"


def test_items_acked_by_another_consumer_are_not_counted_as_lost(open_queue: OpenQueue) -> None:
    q, sink = open_queue(), MemorySink()
    q.put_many([b"1", b"2"])
    run(q, sink)
    q.put_many([b"3", b"4"])
    assert q.get() == b"3"
    q.task_done()
    q.close()
    q = open_queue()
    found = run(q, sink)
    assert (found.sent, found.resent, found.lost) == (1, 0, 0)
    assert sink.bodies() == [b"1", b"2", b"4"]


@pytest.mark.usefixtures("no_backoff")
def test_skipped_items_are_resent_if_the_sink_loses_them(open_queue: OpenQueue) -> None:
    class LostResponseSink(MemorySink):
        def write(self, batch: Sequence[forward.Record]) -> int:
            super().write(batch)
            raise forward.SinkUnavailable("the answer was lost")

    q = open_queue()
    q.put_many([b"1", b"2"])
    assert run(q, LostResponseSink()).skipped == 2
    assert run(q, MemorySink()).resent == 2


def test_checking_another_sink_or_using_a_wrong_url_keeps_the_offset_and_name(
    open_queue: OpenQueue,
) -> None:
    q, emptied = open_queue(), MemorySink()
    q.put(b"1")
    run(q, MemorySink(), name="orders")
    with pytest.raises(forward.SinkRefused):
        forward.Forwarder(q, forward.open_sink("exec:cat")).check()
    with pytest.raises(ValueError, match="cannot apply acked"):
        forward.Forwarder(q, forward.open_sink("exec:cat"), acked="skip").check()
    with pytest.raises(forward.SinkRefused):
        run(q, forward.open_sink(f"file:{q.path}"))
    assert run(q, emptied).resent == 1
    assert emptied.opened[0].name == "orders"


def test_renaming_the_directory_keeps_the_source_name(
    open_queue: OpenQueue, spool: Path, tmp_path: Path
) -> None:
    q, sink = open_queue(), MemorySink()
    q.put(b"1")
    run(q, sink)
    q.close()
    spool.rename(tmp_path / "other name")
    with mpqueue.Queue(tmp_path / "other name") as moved:
        moved.put(b"2")
        run(moved, sink)
        assert {source.name for source in sink.opened} == {"spool"}
        sink = MemorySink()
        sink.name = "another address"
        with pytest.raises(forward.SinkRefused, match="name has changed"):
            run(moved, sink, name="given")
        assert run(moved, sink, name="given", acked="skip").resent == 0
        assert sink.opened[-1].name == "given"
        assert sink.opened[-1].confirmed is None
    (tmp_path / "other name").rename(spool)


class PerQueueSink(MemorySink):
    """A sink that stores each queue's records separately, as real brokers do."""

    def __init__(self) -> None:
        super().__init__()
        self.streams: dict[str, list[forward.Record]] = {}

    def open(self, source: forward.Source) -> None:
        super().open(source)
        self.records = self.streams.setdefault(source.uuid, [])


def test_restored_backup_sends_every_item_that_it_does_not_know_to_be_confirmed(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    """The backup is forwarded as a separate queue under the original's name.

    The original's sink offset does not show which items it sent. Items from the original carry
    their original ID in a header.
    """
    q, sink = open_queue(), PerQueueSink()
    q.put(b"1")
    run(q, sink)
    q.put_many([b"2", b"3"])
    mpqueue.backup(q.path, tmp_path / "monday")
    with q.consumer() as consumer:
        names = [item.id for item in consumer.peek_many(2)]

    def stop() -> None:
        if len(sink.records) == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):  # Interrupt between items 2 and 3.
        forward.Forwarder(q, sink, batch=1).run(once=True, heartbeat=stop)
    with mpqueue.Queue(tmp_path / "monday") as restored:
        assert restored.uuid != q.uuid
        restored.put(b"4")
        found = run(restored, sink, trust_backup=True)
        assert (found.sent, found.skipped, found.resent) == (3, 0, 0)
        assert [record[1:3] for record in sink.streams[restored.uuid]] == [
            (b"2", {"once-id": names[0]}),
            (b"3", {"once-id": names[1]}),
            (b"4", {}),
        ]
        restored.put(b"5")
        assert run(restored, sink).sent == 1
    assert {source.name for source in sink.opened} == {"spool"}
    assert run(q, sink).sent == 1, "the backup must not affect the original"


def test_a_sink_ahead_of_the_queue_is_refused(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"1")
    epoch = q.stats().epoch
    for offset, why in (((epoch, 2), "beyond the newest"), ((epoch + 1, 1), "later epoch")):
        sink = MemorySink()
        sink.records = [forward.Record(offset, b"", {}, 0.0)]
        with pytest.raises(forward.SinkRefused, match=why):
            run(q, sink)
        assert len(q) == 1


@pytest.mark.parametrize("reboot", [False, True])
@pytest.mark.parametrize("forwarded", [True, False], ids=["offset restored", "offset kept"])
def test_queue_rolled_back_in_place_is_refused(
    open_queue: OpenQueue, spool: Path, tmp_path: Path, forwarded: bool, reboot: bool
) -> None:
    """The epoch is unchanged, so new items reuse sequence numbers that the sink already has."""
    sink = MemorySink()
    with open_queue() as q:
        q.put(b"1")
        if forwarded:
            run(q, sink)
    shutil.copytree(spool, tmp_path / "copy")
    with open_queue() as q:
        q.put_many([b"2", b"3"])
        run(q, sink)
    roll_back(tmp_path / "copy", spool)
    q = open_queue()
    q.put_many([b"A", b"B", b"C"])
    if reboot:
        q.close()
        (spool / "control").unlink()
        q = open_queue()
    with pytest.raises(forward.SinkRefused, match="never sent"):
        run(q, sink)
    run(q, elsewhere := MemorySink(), name="other", acked="skip")
    assert elsewhere.bodies()[-3:] == [b"A", b"B", b"C"]


@pytest.mark.parametrize("forwarded", [False, True])
def test_items_put_after_a_restore_are_forwarded(
    open_queue: OpenQueue, spool: Path, tmp_path: Path, forwarded: bool
) -> None:
    sink = MemorySink()
    with open_queue() as q:
        q.put(b"1")
        if forwarded:
            run(q, sink)
    shutil.copytree(spool, tmp_path / "copy")
    for body in (b"2", b"3", b"4"):
        with open_queue() as q:
            q.put(body)
            try:
                run(q, sink)
            except forward.SinkRefused:  # Refusing is safe; skipping the item is not.
                assert body in [item.body for item in q.consumer().drain(ack="on_read")]
            else:
                # The restored item is sent again if it is queued, because it cannot be read back.
                tail = [body] if forwarded or body == b"2" else [body, b"1"]
                assert sink.bodies()[-len(tail) :] == tail
        shutil.copytree(tmp_path / "copy", spool, dirs_exist_ok=True)


def test_forwarding_continues_without_the_state_file_after_one_choice(
    open_queue: OpenQueue, spool: Path
) -> None:
    q, sink = open_queue(), MemorySink()
    q.put(b"1")
    run(q, sink)
    (spool / "forward").unlink()
    with pytest.raises(forward.SinkRefused, match="--acked skip"):
        run(q, sink)
    run(q, sink, acked="skip")
    q.put(b"2")
    run(q, sink)
    assert sink.bodies() == [b"1", b"2"]


def test_first_run_needs_a_choice_only_if_items_were_acked(open_queue: OpenQueue) -> None:
    for bodies in ([], [b"1"], [b"2"]):  # Each reboot leaves unused sequence numbers.
        with open_queue() as q:
            q.put_many(bodies)
        Path(q.path, "control").unlink()
    q, sink = open_queue(), MemorySink()
    forward.Forwarder(q, sink).check()
    with q.consumer() as consumer:
        consumer.reserve().ack()
    with pytest.raises(forward.SinkRefused, match="--acked skip"):
        run(q, sink)
    run(q, sink, acked="skip")
    assert sink.bodies() == [b"2"]


def test_metrics_include_forwarding_counters(open_queue: OpenQueue, spool: Path) -> None:
    q, sink = open_queue(segment_size=1 << 16), MemorySink()
    assert "mpqueue_forward" not in metrics.render([spool])
    for _ in range(20):
        q.put(b"." * 20_000)
        run(q, sink)
    q.checkpoint()
    q.put(b"waits")
    sink.records = sink.records[:1]
    lost = forward.Forwarder(q, sink, on_warning=lambda text: None)
    lost.check()
    assert lost.missing == 19
    found = metrics.read(spool).values
    assert (found["forward_lag_items"], found["forward_sent_items"]) == (1 + 19, 20)
    assert found["forward_sink_lost"] == 0
    lost.run(once=True)
    found = metrics.read(spool).values
    assert found["forward_lag_items"] == 0
    assert found["forward_sink_lost"] == lost.lost == 19 - lost.resent > 0


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize(
    ("error", "code"), [(Terminated, 5), (forward.SinkRefused, 7)], ids=["SIGTERM", "sink error"]
)
def test_an_unfinished_resend_is_reported_until_it_is_finished(
    open_queue: OpenQueue,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    error: type[BaseException],
    code: int,
) -> None:
    def fail(*arguments: object) -> int:
        raise error

    def output(code: int, command: str, *arguments: str) -> str:
        assert main([command, q.path, *arguments]) == code
        return "".join(capfd.readouterr())

    q, sink = open_queue(), MemorySink()
    q.put_many([b"1", b"2", b"3", b"4"])
    run(q, sink)
    sink.records.clear()
    write = sink.write
    monkeypatch.setattr("mpqueue.cli.commands.forward.open_sink", lambda *_, **__: sink)
    with monkeypatch.context() as patch:
        patch.setattr(sink, "write", lambda batch: fail() if sink.records else write(batch[:1]))
        assert "up to 3 still missing" in output(code, "forward", "memory:")
        assert "lacks up to 3 acked items" in output(5, "forward", "memory:", "--check")
        patch.setattr(sink, "open", fail)  # This run knows of the items only from the state file.
        assert "up to 3 acked items may be missing" in output(code, "forward", "memory:")
    assert metrics.read(q.path).values["forward_lag_items"] == 3
    assert "lacks up to 3 acked items" in output(0, "doctor")
    finished = run(q, sink)
    assert (finished.resent, finished.missing, finished.lost) == (3, 0, 0)
    assert metrics.read(q.path).values["forward_lag_items"] == 0
    assert "lacks" not in output(0, "doctor")


def test_a_loss_found_while_idle_is_reported_if_the_forwarder_cannot_reconnect(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpqueue.forward.forwarder._IDLE_CHECK_S", 0)
    q, sink = open_queue(), MemorySink()
    q.put_many([b"1", b"2"])
    forwarder = forward.Forwarder(q, sink, retry_timeout=0, on_warning=lambda text: None)
    with pytest.raises(forward.SinkUnavailable):
        forwarder.run(heartbeat=sink.records.clear)
    assert forwarder.missing == metrics.read(q.path).values["forward_lag_items"] == 2


def test_destroy_removes_the_forwarding_state_file(open_queue: OpenQueue, spool: Path) -> None:
    q = open_queue()
    q.put(b"1")
    run(q, MemorySink())
    q.close()
    assert (spool / "forward").exists()
    assert main(["verify", str(spool)]) == 0
    mpqueue.destroy(spool)
    assert not spool.exists()


@pytest.mark.parametrize(
    "options", [{"batch": 0}, {"batch_bytes": 0}, {"name": "a:b"}, {"name": ""}], ids=str
)
def test_invalid_options_are_rejected(open_queue: OpenQueue, options: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"batch|name"):
        forward.Forwarder(open_queue(), MemorySink(), **options)


def test_queue_with_a_codec_must_be_opened_raw(open_queue: OpenQueue) -> None:
    with pytest.raises(ValueError, match="raw=True"):
        forward.Forwarder(open_queue(codec="json"), MemorySink())


def test_backoff_doubles_up_to_its_limit_and_can_be_reset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backoff.random, "uniform", lambda least, most: most)
    pauses = backoff.Backoff(0.1, 1.0)
    assert [pauses.next() for _ in range(6)] == [0.1, 0.2, 0.4, 0.8, 1.0, 1.0]
    pauses.reset()
    assert pauses.next() == 0.1


def test_invalid_urls_are_usage_errors(spool: Path, capsys: pytest.CaptureFixture[str]) -> None:
    mpqueue.Queue(spool).close()
    for url, text in (
        ("redis", "is not a URL"),
        ("kafka://host", "no sink has the scheme 'kafka'"),
        ("redis://host:port", "a port in the URL is invalid"),
        ("nats://", "has no host"),
        ("nats://host:port", "a port in the URL is invalid"),
        ("postgresql://host:port/", "must be a number"),
    ):
        assert main(["forward", str(spool), url]) == 2
        assert text in capsys.readouterr().err


@pytest.mark.parametrize("words", [["extra"], ["--batch"], ["--acked"], ["--linger"], ["--url"]])
def test_argument_errors_do_not_reveal_a_password(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(["forward", "spool", "url", *words, "redis://:my secret@host/0"])
    assert "secret" not in capsys.readouterr().err


def test_third_party_sinks_are_loaded_from_entry_points(
    run_python: RunPython, tmp_path: Path, spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    info = tmp_path / "paper-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: paper\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[mpqueue.sinks]\npaper = paper:Paper\n")
    (tmp_path / "paper.py").write_text(
        """
class Paper:
    def __init__(self, url, terms):
        self.name = url
        print(url, terms.create)
    def open(self, source): pass
    def last_offset(self): return getattr(self, "last", None)
    def write(self, batch):
        self.last = batch[-1].offset
        print(*(record.body.decode() for record in batch))
        return len(batch)
    def close(self): pass
"""
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with mpqueue.Queue(spool) as q:
        q.put_many([b"one", b"two"])
    script = "import sys; from mpqueue.cli import main; sys.exit(main(sys.argv[1:]))"
    output = run_python(script, "forward", spool, "paper://desk", "--create", "--once")
    assert output == "paper://desk True\none two\n"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("package", "scheme", "extra"),
    [("redis", "redis", "redis"), ("psycopg", "postgresql", "postgres"), ("nats", "nats", "nats")],
)
def test_a_missing_client_package_is_named_with_its_extra(
    run_python: RunPython, spool: Path, package: str, scheme: str, extra: str
) -> None:
    mpqueue.Queue(spool).close()
    run_python(
        """
        import io, sys
        from mpqueue.cli import main
        path, package, scheme, extra = sys.argv[1:]
        sys.modules[package] = None
        sys.stderr = io.StringIO()
        assert main(["forward", path, f"{scheme}://127.0.0.1/0"]) == 2
        assert f"pip install 'mpqueue[{extra}]'" in sys.stderr.getvalue(), sys.stderr.getvalue()
        """,
        spool,
        package,
        scheme,
        extra,
    )


@pytest.mark.parametrize("reboot", [False, True])
def test_losses_after_spare_segments_are_counted(open_queue: OpenQueue, reboot: bool) -> None:
    q, sink = open_queue(segment_size=1 << 18), MemorySink()
    for _ in range(20):
        q.put_many([bytes(20_000)] * 5)
    run(q, sink)
    if reboot:
        q.close()
        Path(q.path, "control").unlink()
        q = open_queue()
    sink.records.clear()
    with pytest.raises(forward.SinkLost):
        run(q, sink, strict=True)
    forwarder = run(q, sink)
    assert forwarder.resent == len(sink.records) == 100 - forwarder.lost
    assert run(q, sink).lost == 0


@pytest.mark.parametrize("checked", [False, True])
def test_skipping_to_a_new_sink_counts_a_known_loss(open_queue: OpenQueue, checked: bool) -> None:
    q, sink = open_queue(segment_size=1 << 18), MemorySink()
    for _ in range(20):
        q.put_many([bytes(20_000)] * 5)
    run(q, sink)
    del sink.records[10:]
    if checked:
        forward.Forwarder(q, sink).check()
    else:
        with pytest.raises(forward.SinkLost):
            run(q, sink, strict=True)
    elsewhere = MemorySink()
    elsewhere.name = "another address"
    with pytest.raises(forward.SinkLost, match="at most 90 items that the previous"):
        run(q, elsewhere, name="other", acked="skip", strict=True)
    assert run(q, elsewhere, name="other", acked="skip").lost == 90
    assert run(q, elsewhere).lost == 0


def test_a_retry_that_another_consumer_delayed_is_sent_in_order(open_queue: OpenQueue) -> None:
    """If later items overtook it, the item would be skipped as already sent."""
    q, sink = open_queue(), MemorySink()
    q.put_many([b"held", b"acked", b"in flight", b"in the window", b"new"])
    with q.consumer() as c:
        held, acked, _, in_window = items = c.reserve_many(4)
        held.nack(3600)
        acked.ack()
        in_window.nack(3600)
    run(q, sink, acked="skip")
    assert sink.bodies() == [b"held", b"in flight", b"in the window", b"new"]
    assert [record.offset[1] for record in sink.records] == [items[0].seq, 3, 4, 5]


def test_a_full_ring_of_delayed_items_is_drained_and_can_be_resent(open_queue: OpenQueue) -> None:
    q = open_queue(segment_size=1 << 16, max_segments=8, durability="none", retain=3600)
    sink, bodies = MemorySink(), []
    with contextlib.suppress(mpqueue.Full):
        while True:
            q.put(b"%2000d" % len(bodies), delay=1e-6, timeout=0)
            bodies.append(b"%2000d" % len(bodies))
    run(q, sink)
    assert (sorted(sink.bodies()), len(q)) == (bodies, 0)
    sink.records.clear()
    forwarder = run(q, sink)
    assert len(set(sink.bodies())) == forwarder.resent == len(bodies) - forwarder.lost


def test_an_overtaken_item_that_cannot_be_moved_is_an_error_and_stays_queued(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def requeue(self: object, item: object) -> None:
        raise mpqueue.NoSpace("the disk is full")

    q, sink = open_queue(), MemorySink()
    q.put(b"late", delay=1e-6)
    q.put(b"1")
    with q.consumer() as c:
        late = c.reserve()
        sink.records.append(forward.Record((q.stats().epoch, c.take().seq), b"1", {}, 0.0))
        late.release()
    with contextlib.closing(StateFile(q)) as file:
        file.save(file.state._replace(name="spool", epoch=q.stats().epoch, seq=2))
    monkeypatch.setattr(offsets, "_FULL_RETRY_S", 0.01)
    with monkeypatch.context() as patch, pytest.raises(mpqueue.NoSpace):
        patch.setattr(mpqueue.Consumer, "requeue", requeue)
        run(q, sink, acked="skip")
    while len(q):
        run(q, sink)
    assert sink.bodies() == [b"1", b"late"]


def test_losses_after_a_detached_segment_are_counted(open_queue: OpenQueue) -> None:
    q, sink = open_queue(segment_size=1 << 16), MemorySink()
    q.put(b"held", delay=3600)
    for _ in range(40):
        q.put(bytes(20_000))
    run(q, sink)
    sink.records.clear()
    forwarder = run(q, sink)
    assert 0 < forwarder.resent == len(sink.records) == 40 - forwarder.lost < 40


def test_forwarding_starts_on_a_full_disk(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    q, sink, pwrite = open_queue(), MemorySink(), os.pwrite
    q.put(b"x")

    def write_once_drained(descriptor: int, data: bytes, offset: int) -> int:
        if len(q):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return pwrite(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", write_once_drained)
    run(q, sink)
    with contextlib.closing(StateFile(q)) as file:
        assert (sink.bodies(), file.state.offset) == ([b"x"], sink.last_offset())


def test_nothing_is_acked_while_an_outdated_state_cannot_be_replaced(open_queue: OpenQueue) -> None:
    q, sink = open_queue(), MemorySink()
    q.put(b"1")
    run(q, sink)
    q.put(b"2")
    full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    with mock.patch("os.pwrite", side_effect=full), contextlib.suppress(OSError):
        run(q, sink)
    del sink.records[1:]
    run(q, sink)
    assert sink.bodies() == [b"1", b"2"]


def test_an_item_that_cannot_be_dead_lettered_is_sent_in_order(open_queue: OpenQueue) -> None:
    """If later items overtook it, the item would be skipped once max_attempts is raised."""
    q, sink = open_queue(max_attempts=1), MemorySink()
    q.put_many([b"dead", b"no space", b"later"])
    with q.consumer() as c:
        c.reserve().dead_letter("first")
        q.dead.queue.set_options(capacity=1)
        c.reserve().nack()
    run(q, sink, acked="skip")
    assert (sink.bodies(), len(q)) == ([b"no space", b"later"], 0)


class PickySink(MemorySink):
    def write(self, batch: Sequence[forward.Record]) -> int:
        if batch[0].body == b"bad":
            raise forward.RecordRefused("bad")
        return super().write(batch[:1])


def test_a_rejected_item_waits_for_space_while_later_items_are_sent(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(offsets, "_FULL_RETRY_S", 0.001)
    q, sink = open_queue(), PickySink()
    q.put(b"first")
    with q.consumer() as c:
        c.reserve().dead_letter("first")
    assert main(["set", f"{q.path}/dead", "capacity=1"]) == 0
    for _ in range(2):  # The second run must not ack the rejected item as already sent.
        q.put_many([b"a", b"bad", b"b"])
        with pytest.raises(mpqueue.Full):
            run(q, sink, batch=2, acked="skip")
    assert (sink.bodies(), len(q)) == ([b"a", b"b"] * 2, 2)
    assert main(["set", f"{q.path}/dead", "capacity=10"]) == 0
    run(q, sink)
    assert [letter.body for letter in q.dead] == [b"first", b"bad", b"bad"]
    assert (len(sink.records), len(q)) == (4, 0)


def test_an_idle_forwarder_syncs_its_last_confirmation(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sync(file: StateFile) -> None:
        original(file)
        synced.append(file.state.seq)

    def check() -> None:
        assert synced[-1] == 1
        q.seal()

    q, original, synced = open_queue(), StateFile.sync, list[int]()
    monkeypatch.setattr(StateFile, "sync", sync)
    q.put(b"1")
    steps = iter([list, list, check])  # The heartbeats precede the batch and two idle waits.
    forward.Forwarder(q, MemorySink()).run(heartbeat=lambda: next(steps)(), interval=0.01)


def test_a_check_that_finds_a_loss_invalidates_the_receipt(open_queue: OpenQueue) -> None:
    q, sink = open_queue(), MemorySink()
    q.put_many([b"kept", b"lost"])
    run(q, sink)
    sink.records.pop()
    forward.Forwarder(q, sink).check()
    with mock.patch.object(sink, "open", wraps=sink.open) as opened:
        run(q, sink)
    assert opened.call_args_list[0].args[0].receipt < 0


def test_a_failover_just_before_the_queue_is_sealed_is_repaired(open_queue: OpenQueue) -> None:
    def open_new_leader(source: forward.Source) -> None:
        sink.records.pop()  # The old connection would never have shown this loss.
        del sink.open
        sink.open(source)

    def roll_back_and_seal() -> None:
        if not len(q) and not q.stats().sealed:
            sink.open = open_new_leader
            q.seal()

    q, sink = open_queue(), MemorySink()
    q.put_many([b"kept", b"lost"])
    forwarder = forward.Forwarder(q, sink, on_warning=lambda text: None)
    forwarder.run(heartbeat=roll_back_and_seal)
    assert (forwarder.resent, len(sink.records)) == (1, 2)


def test_a_check_reports_a_loss_that_a_failed_run_found(open_queue: OpenQueue) -> None:
    q, sink = open_queue(segment_size=1 << 18), MemorySink()
    for _ in range(20):
        q.put_many([bytes(20_000)] * 5)
    run(q, sink)
    sink.records.clear()
    failed = forward.Forwarder(q, sink, on_warning=lambda text: None)
    with pytest.raises(KeyboardInterrupt):
        failed.run(heartbeat=mock.Mock(side_effect=KeyboardInterrupt))
    checker = forward.Forwarder(q, sink)
    checker.check()
    assert checker.lost == failed.lost > 0
