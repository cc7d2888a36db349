"""A signal, a restored backup or another host name must not hide a loss or inflate its count."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from brokers import Broker, Postgres
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, broker, forward_once
from mpqueue import metrics
from mpqueue.cli import main
from mpqueue.cli.support.exit_codes import Terminated
from mpqueue.forward import Forwarder, SinkChanged, SinkRefused, SinkUnavailable, open_sink
from test_forward_model import simulation
from test_forwarder import MemorySink, PerQueueSink, run

pytestmark = pytest.mark.exhaustive

__all__ = ["broker", "forward_once"]  # fixtures


def put_and_forward(q: mpqueue.Queue, sink: MemorySink) -> None:
    """Forward 100 items, of which the queue keeps only the last few."""
    for _ in range(20):
        q.put_many([bytes(20_000)] * 5)
    run(q, sink)


def stop_at_the_first_retry(q: mpqueue.Queue, sink: Any, between: Any) -> Forwarder:
    def warn(text: str) -> None:
        if "retrying" in text:
            raise Terminated

    def heartbeat() -> None:
        if forwarder.sent == 2:
            between()

    q.put_many([b"1", b"2", b"3"])
    forwarder = Forwarder(q, sink, batch=1, on_warning=warn)
    with pytest.raises(Terminated):
        forwarder.run(once=True, heartbeat=heartbeat)
    assert metrics.read(q.path).values["forward_lag_items"] == len(q) + forwarder.missing
    return forwarder


def test_a_rollback_that_a_write_finds_is_saved_before_the_retry(
    broker: Broker, open_queue: OpenQueue
) -> None:
    def roll_back() -> None:  # Broker.roll_back() may close the connection.
        if broker.url.startswith("nats"):
            broker.call(lambda js: js.delete_stream("mpq"))
            broker.call(lambda js: js.add_stream(name="mpq", subjects=["mpq.>"]))
        elif broker.url.startswith("redis"):
            broker.client().delete(f"mpq:spool:{q.uuid}")
        else:
            with broker.client() as client:
                client.execute("DELETE FROM mpq_source WHERE queue = %s", [q.uuid])

    q = open_queue()
    assert stop_at_the_first_retry(q, open_sink(broker.url, create=True), roll_back).missing == 2


def test_a_shortened_file_is_saved_before_the_retry(open_queue: OpenQueue, tmp_path: Path) -> None:
    def shorten() -> None:
        os.truncate(file, file.read_bytes().index(b"\n") + 1)

    file = tmp_path / "out"
    assert stop_at_the_first_retry(open_queue(), open_sink(f"file:{file}"), shorten).missing == 1


@pytest.mark.parametrize(
    ("error", "answers", "missing"),
    [(SinkChanged, True, 0), (SinkChanged, False, 2), (SinkUnavailable, False, 0)],
    ids=["harmless change", "unknown change", "outage"],
)
def test_a_failed_write_counts_as_missing_only_what_the_sink_may_lack(
    open_queue: OpenQueue, error: type[Exception], answers: bool, missing: int
) -> None:
    def fail() -> None:
        sink.errors.append(error("failed"))
        if not answers:
            sink.last_offset = mock.Mock(side_effect=SinkUnavailable("closed"))

    sink = MemorySink()
    assert stop_at_the_first_retry(open_queue(), sink, fail).missing == missing


SIGNAL_AT_EVERY_STEP = """
import os, signal, sys
from mpqueue.__main__ import main
from mpqueue._core.forward_state import StateFile

NAMES = "TERM INT HUP QUIT ABRT USR1 USR2 ALRM XCPU PWR RTMIN".split()
NUMBERS = [getattr(signal, "SIG" + name) for name in NAMES]

def terminate(*_, kill=os.kill, pid=os.getpid(), numbers=NUMBERS):
    for number in numbers:
        kill(pid, number)

class Last:
    __del__ = terminate  # This runs after the interpreter has removed its signal handlers.

def close(file, original=StateFile.close, **options):
    original(file, **options)
    sys.setprofile(terminate)

StateFile.close, last = close, Last()
status = main()
sys.setprofile(None)
sys.exit(status)
"""


@pytest.mark.parametrize("command", ["forward", "logd"])
def test_a_signal_does_not_replace_the_status_of_a_reported_loss(
    open_queue: OpenQueue, tmp_path: Path, command: str
) -> None:
    file = tmp_path / "out"
    words = [f"file:{file}", "--once"]
    if command == "logd":
        words = ["--file", str(file), "--raw", "--until-empty"]
    with open_queue() as q:
        q.put_many([b"1", b"2"])
    before = signal.getsignal(signal.SIGTERM)
    assert main([command, q.path, *words]) == 0
    assert signal.getsignal(signal.SIGTERM) == before
    Path(q.path, "control").unlink()  # Recovery deletes the acked items.
    os.truncate(file, file.read_bytes().index(b"\n") + 1)
    program = [sys.executable, "-P", "-c", SIGNAL_AT_EVERY_STEP]
    assert subprocess.run([*program, command, q.path, *words]).returncode == 5


@pytest.mark.parametrize("later", [0, 1], ids=["same offset", "later offset"])
@pytest.mark.parametrize("choice", ["resend", "skip"])
def test_a_backup_does_not_assume_that_the_original_lost_nothing(
    open_queue: OpenQueue, tmp_path: Path, later: int, choice: str
) -> None:
    q, sink = open_queue(segment_size=1 << 18), PerQueueSink()
    put_and_forward(q, sink)
    mpqueue.backup(q.path, tmp_path / "copy")
    sink.records.clear()
    q.put_many([b"later"] * later)
    assert run(q, sink).lost
    with mpqueue.Queue(tmp_path / "copy") as restored:
        with pytest.raises(SinkRefused, match="restored from a backup"):
            run(restored, sink)
        with pytest.raises(SinkRefused, match="--trust-backup"):
            run(restored, sink, acked="skip")
        options = {"acked": choice} if choice == "resend" else {"trust_backup": True}
        found = run(restored, sink, **options)
        assert found.resent + found.lost == (100 if choice == "resend" else 0)
        assert found.lost_is_exact == (choice == "skip")
        again = run(restored, sink)
        assert (again.resent, again.lost) == (0, 0)


@pytest.mark.parametrize("unreported", [False, True])
def test_restoring_a_backup_twice_over_a_queue_counts_only_real_losses(
    open_queue: OpenQueue, spool: Path, tmp_path: Path, unreported: bool
) -> None:
    def restore() -> mpqueue.Queue:
        shutil.copytree(tmp_path / "copy", spool, dirs_exist_ok=True)
        return open_queue()

    sink = PerQueueSink()
    with open_queue(segment_size=1 << 18) as q:
        put_and_forward(q, sink)
        mpqueue.backup(spool, tmp_path / "copy")
    with restore() as q:
        run(q, sink, trust_backup=True)
        put_and_forward(q, sink)
        failed = Forwarder(q, sink, on_warning=lambda text: None)
        if unreported:
            sink.records.clear()
            with pytest.raises(KeyboardInterrupt):
                failed.run(heartbeat=mock.Mock(side_effect=KeyboardInterrupt))
            assert failed.lost
    with restore() as q:
        mpqueue.backup(spool, tmp_path / "second")
        with mpqueue.Queue(tmp_path / "second") as second:
            for each in (q, second):
                found = run(each, sink, trust_backup=True)
                assert (found.resent, found.lost) == (0, failed.lost)
                assert run(each, sink).lost == 0


def test_trusting_a_backup_does_not_answer_a_question_about_the_sink(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q, file, copy = open_queue(), tmp_path / "out", tmp_path / "copy"
    q.put(b"1")
    forward_once(f"file:{file}")
    mpqueue.backup(q.path, copy)
    file.write_bytes(b"")
    assert "was emptied" in forward_once(f"file:{file}", "--trust-backup", path=copy, code=7)
    assert "address has" in forward_once(f"file:{file}2", "--trust-backup", path=copy, code=7)
    assert "--trust-backup" in forward_once(f"file:{file}", "--acked=skip", path=copy, code=7)
    forward_once(f"file:{file}", "--acked=skip", "--trust-backup", path=copy)


def test_the_count_after_an_interrupted_resend_of_a_backup_is_an_upper_bound(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    q, sink = open_queue(segment_size=1 << 18), PerQueueSink()
    put_and_forward(q, sink)
    mpqueue.backup(q.path, tmp_path / "copy")
    with mpqueue.Queue(tmp_path / "copy") as restored:
        interrupt = mock.patch.object(Forwarder, "_missing", side_effect=KeyboardInterrupt)
        with interrupt, pytest.raises(KeyboardInterrupt):
            run(restored, sink, acked="resend")
        found = run(restored, sink)
        assert found.lost
        assert (found.resent + found.lost, found.lost_is_exact) == (100, False)


def test_a_check_of_a_restored_queue_reports_the_records_of_the_original(
    broker: Broker, open_queue: OpenQueue, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    q, copy = open_queue(), str(tmp_path / "copy")
    q.put(b"1")
    assert main(["forward", q.path, broker.url, "--once", "--create"]) == 0
    mpqueue.backup(q.path, copy)
    assert main(["forward", copy, broker.url, "--check"]) == 0
    text = capfd.readouterr().err
    assert f"last item sent is {q.stats().epoch}:1; 0 items queued" in text
    assert "unknown: whether the original queue's forwarder found a loss" in text
    assert main(["forward", copy, broker.url, "--once"]) == 7
    assert main(["forward", copy, broker.url, "--check", "--name=other"]) == 7
    assert "without --check" in capfd.readouterr().err


@pytest.mark.parametrize("choice", ["resend", "skip"])
def test_a_check_of_a_previous_sink_saves_nothing(open_queue: OpenQueue, choice: str) -> None:
    q, old, new = open_queue(), MemorySink(), MemorySink()
    new.name = "new"
    for sink in (old, new):
        q.put(b"item")
        run(q, sink, acked=choice)
    before = Path(q.path, "forward").read_bytes()
    checker = Forwarder(q, old)
    checker.check()
    assert checker.missing == 1
    unsafe = SinkRefused("the sink discards records")
    unsafe._distrust = lambda receipt: receipt + 1
    with mock.patch.object(old, "open", side_effect=unsafe), pytest.raises(SinkRefused):
        checker.check()
    assert Path(q.path, "forward").read_bytes() == before


def test_a_new_sink_is_not_said_to_have_lost_records(open_queue: OpenQueue) -> None:
    q, new, warnings = open_queue(segment_size=1 << 18), MemorySink(), []
    put_and_forward(q, MemorySink())
    new.name = "new"
    Forwarder(q, new, acked="resend", on_warning=warnings.append).run(once=True)
    choice, lost, resent = warnings
    assert "--acked resend applies because the address has changed" in choice
    assert "missing and could not be written again" in lost
    assert "missing from the sink and sent again" in resent


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize("renames", [1, 2])
@pytest.mark.parametrize("stored", [True, False], ids=["resent", "counted"])
def test_a_new_name_does_not_hide_the_loss_of_every_item(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce, renames: int, stored: bool
) -> None:
    with open_queue() as q:
        q.put_many([b"1", b"2"])
    forward_once(broker.url)
    if renames == 2:
        forward_once(broker.url, "--name=a", "--acked=skip")
    if not stored:
        Path(q.path, "control").unlink()  # Recovery deletes the acked items.
    q = open_queue()
    q.put(b"3")
    with broker.client() as client:
        client.delete(f"mpq:spool:{q.uuid}")
    refusal = forward_once(broker.url, "--name=b", code=7)
    text = forward_once(broker.url, "--name=b", "--acked=skip", code=0 if stored else 5)
    assert ("2 resent, 0 lost" if stored else "0 resent, 2 lost") in text
    assert "lost up to 2 acked items" in refusal
    forward_once(broker.url)
    assert bodies(broker, q) == ([b"1", b"2", b"3"] if stored else [b"3"])


@pytest.mark.parametrize("broker", ["postgres"], indirect=True)
def test_a_new_name_does_not_hide_a_possible_loss(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put(b"1")
    forward_once(broker.url, "--create")
    with broker.client() as client:
        client.execute("TRUNCATE mpq_message")
    assert "truncated" in forward_once(broker.url, "--name=b", code=7)
    assert "--name spool" in forward_once(broker.url, "--name=b", "--acked=skip", code=7)
    assert "1 resent" in forward_once(broker.url, "--name=b", "--acked=resend")


@pytest.mark.parametrize("reboots", [1, 2])
def test_sequence_numbers_that_a_reboot_skips_are_not_counted_as_lost(reboots: int) -> None:
    with simulation({"retain": 3600}) as world:
        world.put(["now"] * 3, 10)
        world.settle()
        for _ in range(reboots):
            world.reboot()
        world.put(["now"] * 6, 10)
        world.without_space(True, ("power_cut", 4, 1, "header", False, 0))
        world.roll_back(1000)
        world.verify()
        assert world.lost == 0


@pytest.mark.parametrize("broker", ["postgres"], indirect=True)
@pytest.mark.parametrize("pages", [0, 1])
def test_a_truncated_table_file_is_distinguished_from_a_vacuumed_one(
    broker: Postgres, open_queue: OpenQueue, forward_once: ForwardOnce, pages: int
) -> None:
    def execute(*statements: str) -> None:
        with broker.client() as client:
            for statement in statements:
                client.execute(statement)

    q, items = open_queue(), [bytes(1000)] * 10
    q.put_many(items)
    execute("TRUNCATE mpq_message")
    forward_once(broker.url, "--create")
    execute("VACUUM ANALYZE mpq_message", "CHECKPOINT")
    with broker.client() as client:
        (file,) = client.execute("SELECT pg_relation_filepath('mpq_message')").fetchone()
    broker.kill()
    os.truncate(broker.server.data / file, pages * 8192)
    broker.start()
    assert "REINDEX" in forward_once(broker.url, code=7)
    execute("REINDEX TABLE mpq_message")
    forward_once(broker.url, code=7)
    execute("VACUUM FULL mpq_message")
    forward_once(broker.url, "--acked=resend")
    assert bodies(broker, q) == items
    execute("DELETE FROM mpq_message", "VACUUM mpq_message")
    forward_once(broker.url)
