"""Each broker receives every item once and in order, despite broker and forwarder failures.

The tests run `mpqueue forward` against real servers and compare the stored records with the items
that were put.
"""

import contextlib
import os
import re
import shutil
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import mpqueue
from brokers import Broker, Proxy
from conftest import OpenQueue, roll_back
from forward_rig import Forward, ForwardOnce, bodies, broker, forward, forward_once, wait_for_exit
from instruments import exhaustive
from mpqueue.forward import Forwarder, Record, SinkUnavailable, Source, forwarder, open_sink

__all__ = ["broker", "forward", "forward_once"]  # fixtures

KILLED_BETWEEN = """
import os, signal, sys
import mpqueue
from mpqueue.forward import Forwarder, open_sink

sink = open_sink(sys.argv[2], create=True)
write, left = sink.write, int(sys.argv[3])

def write_and_die(batch):
    global left
    taken = write(batch)
    left -= 1
    if left == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    return taken

sink.write = write_and_die
Forwarder(mpqueue.Queue(sys.argv[1]), sink, batch=10, wait=60).run()
"""


def wait_until(condition: Callable[[], bool]) -> None:
    """Poll until the condition is true."""
    while not condition():
        time.sleep(0.01)


def numbers(first: int, stop: int) -> list[bytes]:
    return [b"%d" % number for number in range(first, stop)]


def test_forwarding_preserves_order_bodies_and_headers(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue(segment_size=4 << 20)
    every = bytes(range(256))
    given = [b"", b"\0", every, every * 4096, b"last"]
    headers = {"kind": "a", "": "", "\u00fc\U0001f600": 'quotes " and \\ and \n\x00'}
    for body in given:
        q.put(body, headers=headers)
    q.put(b"none")
    text = forward_once(broker.url, *broker.extra)
    assert "6 sent, 0 skipped" in text
    assert len(q) == 0
    assert bodies(broker, q) == [*given, b"none"]
    assert [record.headers for record in broker.stored(q.uuid)] == [headers] * 5 + [{}]


@pytest.mark.exhaustive
def test_forwarder_killed_between_write_and_ack_sends_no_duplicates(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce, spool: Path
) -> None:
    q = open_queue()
    q.put_many(numbers(0, 45))
    for batches in (1, 2):
        child = os.spawnv(
            os.P_WAIT,
            sys.executable,
            [sys.executable, "-P", "-c", KILLED_BETWEEN, str(spool), broker.url, str(batches)],
        )
        assert child == -signal.SIGKILL
    assert len(q) == 25  # The second run acked ten skipped items and ten that it sent.
    assert bodies(broker, q) == numbers(0, 30)
    assert "15 sent, 10 skipped" in forward_once(broker.url)
    assert bodies(broker, q) == numbers(0, 45)


@pytest.mark.exhaustive
def test_forwarding_resumes_after_an_outage(
    broker: Broker, open_queue: OpenQueue, forward: Forward
) -> None:
    q = open_queue()
    q.put(b"0")
    process = forward(broker.url, *broker.extra)
    wait_until(lambda: len(q) == 0)
    broker.kill()
    q.put_many(numbers(1, 2000))
    assert process.stderr is not None
    assert any("retrying" in line for line in process.stderr)
    broker.start()
    wait_until(lambda: len(q) == 0)
    process.send_signal(signal.SIGTERM)
    assert re.search("available again|writing resumed", wait_for_exit(process))
    assert bodies(broker, q) == numbers(0, 2000)


@pytest.mark.exhaustive
def test_forwarder_reconnects_to_a_stalled_server(
    broker: Broker, open_queue: OpenQueue, forward: Forward, forward_once: ForwardOnce
) -> None:
    """When the server resumes, it still executes requests from the abandoned connection."""
    q = open_queue()
    q.put(b"0")
    arguments = ["--batch", 100, "--retry-timeout", "60s"]
    process = forward(broker.url, *broker.extra, "--timeout", "200ms", *arguments)
    wait_until(lambda: len(q) == 0)
    broker.pause()
    q.put_many(numbers(1, 1000))
    assert process.stderr is not None
    assert any("retrying" in line for line in process.stderr)
    broker.resume()
    wait_until(lambda: len(q) == 0)
    # On a busy machine, this forwarder's final check could exceed its short timeout. Check the
    # broker with a second forwarder that has the default timeout.
    process.kill()
    process.wait()
    assert ": 0 sent, 0 skipped, 0 resent" in forward_once(broker.url)
    assert bodies(broker, q) == numbers(0, 1000)


@pytest.mark.exhaustive
def test_timeout_applies_to_writes_larger_than_the_socket_buffers(
    broker: Broker, open_queue: OpenQueue
) -> None:
    sink = open_sink(broker.url, create=True, timeout=0.3)
    source = Source(open_queue().uuid, "spool", "host", None)
    while True:
        with contextlib.suppress(SinkUnavailable):  # Connecting can time out on a busy machine.
            sink.open(source)
            sink.last_offset()
            break
    broker.pause()
    try:
        with pytest.raises(SinkUnavailable):
            sink.write([Record((1, seq), bytes(1 << 20), {}, 1e9) for seq in range(1, 13)])
        sink.close()
    finally:
        broker.resume()


@pytest.mark.extended
def test_lost_response_causes_no_duplicates(
    broker: Broker, open_queue: OpenQueue, forward: Forward
) -> None:
    q = open_queue()
    proxy = Proxy(broker.upstream())
    process = forward(broker.proxy_url(proxy.port), *broker.extra, "--linger", "0s")
    q.put(b"before")
    wait_until(lambda: len(q) == 0)
    for number in range(3):
        proxy.dropped.clear()
        proxy.drop_after = [b"cut here %d" % number, *broker.commit_markers]
        q.put(b"cut here %d" % number)
        assert proxy.dropped.wait(60)
        q.put(b"behind")
        wait_until(lambda: len(q) == 0)
    process.send_signal(signal.SIGTERM)
    assert "3 skipped" in wait_for_exit(process)
    proxy.close()
    wanted = [b"before"]
    for number in range(3):
        wanted += [b"cut here %d" % number, b"behind"]
    assert bodies(broker, q) == wanted


@pytest.mark.each_value
@pytest.mark.parametrize("retained", [True, False])
def test_items_lost_in_a_broker_rollback_are_resent_or_counted(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce, retained: bool
) -> None:
    """A 128 KiB segment holds 28 items. Without retention, only the spare segments remain."""
    q = open_queue(segment_size=1 << 17, retain=3600 if retained else 0)
    items = [b"%04d" % number + b"." * 4000 for number in range(150)]
    q.put_many(items[:10])
    forward_once(broker.url, *broker.extra)
    broker.snapshot()
    for at in range(10, 150, 35):
        q.put_many(items[at : at + 35], atomic=False)
        forward_once(broker.url)
    q.checkpoint()
    assert bodies(broker, q) == items
    broker.roll_back()
    assert bodies(broker, q) == items[:10]
    q.put(b"next")
    if retained:
        assert "140 resent, 0 lost by the sink" in forward_once(broker.url, "--strict")
        assert bodies(broker, q) == [*items, b"next"]
        return
    stopped = forward_once(broker.url, "--strict", code=5)
    assert len(q) == 1
    text = forward_once(broker.url, code=5)
    stored = bodies(broker, q)
    again = len(stored) - 11
    assert 0 < again < 140
    assert stored == [*sorted({*stored} & {*items}), b"next"]
    assert f": {140 - again} items were lost" in stopped
    assert f"{again} resent, {140 - again} lost by the sink" in text
    assert "0 sent, 0 skipped, 0 resent, 0 lost" in forward_once(broker.url)


@pytest.mark.exhaustive
@pytest.mark.each_value
@pytest.mark.parametrize("more", [[], [b"3"]], ids=["idle", "busy"])
def test_rollback_between_batches_is_detected(
    broker: Broker,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    monkeypatch: pytest.MonkeyPatch,
    more: list[bytes],
) -> None:
    """No request is in progress during the rollback, so no failed request reveals it."""
    monkeypatch.setattr(forwarder, "_IDLE_CHECK_S", 0.01)
    q = open_queue()
    q.put(b"1")
    forward_once(broker.url, *broker.extra)
    broker.snapshot()
    q.put(b"2")
    running = Forwarder(q, open_sink(broker.url), on_warning=lambda text: None)
    lost = False

    def between() -> None:
        nonlocal lost
        if running.sent and not lost:
            lost = True
            broker.roll_back()
            q.put_many(more)
        if running.resent or running.sent > 1:
            q.seal()

    running.run(heartbeat=between)
    assert bodies(broker, q) == [b"1", b"2", *more]


@pytest.mark.extended
def test_new_items_after_a_power_failure_are_not_skipped_as_duplicates(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce, spool: Path, tmp_path: Path
) -> None:
    """The broker has received items that were never flushed to the queue's disk."""
    q = open_queue(durability="none")
    q.put_many(numbers(0, 10))
    q.flush()
    q.close()
    shutil.copytree(spool, tmp_path / "disk")
    q = open_queue()
    q.put_many(numbers(10, 20))
    forward_once(broker.url, *broker.extra)
    q.close()
    for path in spool.iterdir():  # Revert each file in place to its flushed contents.
        if path.name == "forward":  # The forwarder flushed this file.
            continue
        if (tmp_path / "disk" / path.name).exists():
            path.write_bytes((tmp_path / "disk" / path.name).read_bytes())
        else:
            path.unlink()
    (spool / "control").unlink()
    q = open_queue()
    q.put_many(numbers(20, 30))
    assert "10 sent, 10 skipped" in forward_once(broker.url)
    assert bodies(broker, q) == numbers(0, 30)
    q.put(b"later")
    forward_once(broker.url)
    assert bodies(broker, q) == [*numbers(0, 30), b"later"]


@pytest.mark.extended
def test_original_queue_is_refused_after_its_copy_was_forwarded(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce, spool: Path, tmp_path: Path
) -> None:
    q = open_queue()
    q.put_many(numbers(0, 10))
    forward_once(broker.url, *broker.extra)
    q.put_many(numbers(10, 20))
    q.flush()
    copy = tmp_path / "copy"
    shutil.copytree(spool, copy)
    with mpqueue.Queue(copy) as other:
        other.put(b"of the copy")
        assert other.stats().epoch > q.stats().epoch
    assert "11 sent" in forward_once(broker.url, path=copy)
    q.put(b"of the first")
    assert "later epoch" in forward_once(broker.url, code=7)
    assert len(q) == 11
    assert bodies(broker, q) == [*numbers(0, 20), b"of the copy"]


@pytest.mark.extended
def test_restored_backup_is_a_separate_source(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q = open_queue()
    q.put_many([b"1", b"2"])
    mpqueue.backup(q.path, tmp_path / "copy")
    forward_once(broker.url, *broker.extra)
    q.put(b"3")
    with mpqueue.Queue(tmp_path / "copy") as restored:
        restored.put(b"new")
        assert "3 sent, 0 skipped" in forward_once(broker.url, path=tmp_path / "copy")
        assert "1 sent, 0 skipped" in forward_once(broker.url)
        assert bodies(broker, restored) == [b"1", b"2", b"new"]
    assert bodies(broker, q) == [b"1", b"2", b"3"]


@pytest.mark.extended
def test_oversized_record_is_dead_lettered_without_blocking_others(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put_many([b"1", b"2"])
    q.put(b"." * broker.too_large)
    q.put(b"3")
    assert "3 sent" in forward_once(broker.url, *broker.extra, code=9)
    assert bodies(broker, q) == [b"1", b"2", b"3"]
    assert len(q) == 0
    assert [len(letter.body) for letter in q.dead] == [broker.too_large]


@pytest.mark.exhaustive
def test_full_broker_pauses_forwarding_without_counting_attempts(
    broker: Broker, open_queue: OpenQueue, forward: Forward, forward_once: ForwardOnce
) -> None:
    """A small item that still fits must not overtake a larger item that was rejected."""
    q = open_queue(max_attempts=2)
    q.put(b"first")
    forward_once(broker.url, *broker.extra)
    broker.limit_space(3 << 20)
    items = [b"%d" % n + b"." * (1 if n % 2 else 400_000) for n in range(40)]
    for item in items:
        q.put(item)
    process = forward(broker.url, "--batch", 8)
    assert process.stderr is not None
    assert any("retrying" in line for line in process.stderr)
    stored = bodies(broker, q)
    assert stored == [b"first", *items][: len(stored)]
    assert 0 < len(q) < 41
    broker.limit_space(0)
    wait_until(lambda: len(q) == 0)
    process.send_signal(signal.SIGTERM)
    wait_for_exit(process)
    assert bodies(broker, q) == [b"first", *items]
    assert len(q.dead) == 0


def test_second_forwarder_is_rejected(
    open_queue: OpenQueue, forward: Forward, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put(b"1")
    first = forward("exec:cat")
    wait_until(lambda: len(q) == 0)
    forward_once("exec:cat", code=4)
    first.send_signal(signal.SIGTERM)
    wait_for_exit(first)


@pytest.mark.extended
def test_rolled_back_queue_can_be_forwarded_under_a_new_name(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce, spool: Path, tmp_path: Path
) -> None:
    with open_queue() as q:
        q.put(b"1")
        forward_once(broker.url, *broker.extra)
    shutil.copytree(spool, tmp_path / "copy")
    with open_queue() as q:
        q.put(b"2")
        forward_once(broker.url)
    roll_back(tmp_path / "copy", spool)
    q = open_queue()
    q.put_many([b"A", b"B"])
    assert "another --name" in forward_once(broker.url, code=7)
    forward_once(broker.url, "--name", "other", "--acked", "skip")
    assert "0 resent" in forward_once(broker.url)
    assert sorted(record.body for record in broker.stored(q.uuid)) == [b"1", b"2", b"A", b"B"]


@pytest.mark.extended
@pytest.mark.parametrize("change", ["name", *exhaustive("uuid")])
def test_a_rollback_of_items_that_could_not_be_resent_is_reported(
    broker: Broker,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    spool: Path,
    monkeypatch: pytest.MonkeyPatch,
    change: str,
) -> None:
    with open_queue() as q:
        q.put(b"1")
        forward_once(broker.url, *broker.extra)
        broker.snapshot()
        q.put_many([b"2", b"3"])
        forward_once(broker.url)
    monkeypatch.setenv("MPQ_BOOT_ID", "next")  # Recovery deletes the acked items.
    open_queue().close()
    path, name = spool, ["--name", "other"]
    if change == "uuid":
        path, name = spool.with_name("backup"), []
        mpqueue.backup(spool, path)
    assert "at most 3 lost" in forward_once(
        broker.url, *name, "--acked", "resend", code=5, path=path
    )
    forward_once(broker.url, path=path)
    broker.roll_back()
    assert "an earlier run counted" in forward_once(broker.url, code=5, path=path)
    forward_once(broker.url, path=path)


@pytest.mark.extended
def test_backup_forwarded_under_a_new_name_is_sent_in_full(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q = open_queue()
    q.put_many([b"1", b"2"])
    mpqueue.backup(q.path, tmp_path / "copy")
    forward_once(broker.url, *broker.extra)
    forward_once(broker.url, "--name", "other", "--acked", "skip", path=tmp_path / "copy")
    with mpqueue.Queue(tmp_path / "copy") as restored:
        assert bodies(broker, restored) == [b"1", b"2"]
    assert "0 resent" in forward_once(broker.url)


@pytest.mark.exhaustive
def test_replica_at_another_address_receives_its_missing_items(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put(b"1")
    forward_once(broker.url, *broker.extra, "--name", "orders")
    broker.snapshot()
    q.put(b"2")
    forward_once(broker.url)
    broker.roll_back()
    q.put(b"3")
    with contextlib.closing(Proxy(broker.upstream())) as proxy:
        assert "1 resent" in forward_once(broker.proxy_url(proxy.port))
    assert bodies(broker, q) == [b"1", b"2", b"3"]
