"""Goal: each item once and in order in each engine, whatever happens to either side.

Method: real servers and the real program; what an engine holds in the end is compared with what was
put. Nothing waits by the clock: a step follows when the one before it can be seen.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue, roll_back
from engines import Engine, Proxy
from forward_rig import Forward, Once, bodies, engine, forward, once, said
from mpqueue.forward import Forwarder, Record, SinkUnavailable, Source, forwarder, open_sink

__all__ = ["engine", "forward", "once"]  # fixtures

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


def until(true: Callable[[], bool]) -> None:
    """Returns when it is."""
    while not true():
        time.sleep(0.01)


def numbers(first: int, behind: int) -> list[bytes]:
    return [b"%d" % number for number in range(first, behind)]


def test_order_bytes_and_headers_arrive_as_they_were_put(
    engine: Engine, open_queue: OpenQueue, once: Once
) -> None:
    q = open_queue(segment_size=4 << 20)
    every = bytes(range(256))
    given = [b"", b"\0", every, every * 4096, b"last"]
    headers = {"kind": "a", "": "", "\u00fc\U0001f600": 'quotes " and \\ and \n\x00'}
    for body in given:
        q.put(body, headers=headers)
    q.put(b"none")
    text = once(engine.url, *engine.extra)
    assert "6 sent, 0 skipped" in text
    assert len(q) == 0
    assert bodies(engine, q) == [*given, b"none"]
    assert [record.headers for record in engine.stored(q.uuid)] == [headers] * 5 + [{}]


def test_a_forwarder_killed_between_the_two_acks_repeats_nothing(
    engine: Engine, open_queue: OpenQueue, once: Once, spool: Path
) -> None:
    """The engine has the batch, the queue does not know it."""
    q = open_queue()
    q.put_many(numbers(0, 45))
    for batches in (1, 2):
        child = os.spawnv(
            os.P_WAIT,
            sys.executable,
            [sys.executable, "-P", "-c", KILLED_BETWEEN, str(spool), engine.url, str(batches)],
        )
        assert child == -signal.SIGKILL
    assert len(q) == 25  # acked: ten that were found there, and the next ten
    assert bodies(engine, q) == numbers(0, 30)
    assert "15 sent, 10 skipped" in once(engine.url)
    assert bodies(engine, q) == numbers(0, 45)


def test_an_outage_is_waited_for(engine: Engine, open_queue: OpenQueue, forward: Forward) -> None:
    q = open_queue()
    q.put(b"0")
    process = forward(engine.url, *engine.extra, "--timeout", "1s")
    until(lambda: len(q) == 0)
    engine.kill()
    q.put_many(numbers(1, 2000))
    assert process.stderr is not None
    assert "retrying" in process.stderr.readline()
    engine.begin()
    until(lambda: len(q) == 0)
    process.send_signal(signal.SIGTERM)
    assert "forwarding resumed" in said(process)
    assert bodies(engine, q) == numbers(0, 2000)


def test_a_server_that_stands_still_is_left_and_found_again(
    engine: Engine, open_queue: OpenQueue, forward: Forward
) -> None:
    """Requests of the connection that was given up are done after all, when it goes on."""
    q = open_queue()
    q.put(b"0")
    words = ["--batch", 100, "--patience", "60s"]
    process = forward(engine.url, *engine.extra, "--timeout", "200ms", *words)
    until(lambda: len(q) == 0)
    engine.halt()
    q.put_many(numbers(1, 1000))
    assert process.stderr is not None
    assert "retrying" in process.stderr.readline()
    engine.go_on()
    until(lambda: len(q) == 0)
    process.send_signal(signal.SIGTERM)
    said(process)
    assert bodies(engine, q) == numbers(0, 1000)


def test_the_time_limit_holds_for_more_than_the_network_buffers(
    engine: Engine, open_queue: OpenQueue
) -> None:
    sink = open_sink(engine.url, create=True, timeout=0.3)
    source = Source(open_queue().uuid, "spool", "host", None)
    while True:
        with contextlib.suppress(SinkUnavailable):  # a busy machine
            sink.open(source)
            sink.high_water()
            break
    engine.halt()
    try:
        with pytest.raises(SinkUnavailable):
            sink.write([Record((1, seq), bytes(1 << 20), {}, 1e9) for seq in range(1, 13)])
        sink.close()
    finally:
        engine.go_on()


def test_an_answer_that_is_lost_repeats_nothing(
    engine: Engine, open_queue: OpenQueue, forward: Forward
) -> None:
    q = open_queue()
    proxy = Proxy(engine.upstream())
    process = forward(engine.through(proxy.port), *engine.extra, "--linger", "0s")
    q.put(b"before")
    until(lambda: len(q) == 0)
    for number in range(3):
        proxy.cut.clear()
        proxy.cut_after = [b"cut here %d" % number, *engine.settles]
        q.put(b"cut here %d" % number)
        assert proxy.cut.wait(60)
        q.put(b"behind")
        until(lambda: len(q) == 0)
    process.send_signal(signal.SIGTERM)
    assert "3 skipped" in said(process)
    proxy.close()
    wanted = [b"before"]
    for number in range(3):
        wanted += [b"cut here %d" % number, b"behind"]
    assert bodies(engine, q) == wanted


@pytest.mark.parametrize("retained", [True, False])
def test_what_a_rolled_back_engine_has_lost_is_sent_again_or_counted(
    engine: Engine, open_queue: OpenQueue, once: Once, retained: bool
) -> None:
    """Segments of 128 KiB hold 28 items; without retention only the last one or two are left."""
    q = open_queue(segment_size=1 << 17, keep_segments=0, retain=3600 if retained else 0)
    items = [b"%04d" % number + b"." * 4000 for number in range(150)]
    q.put_many(items[:10])
    once(engine.url, *engine.extra)
    engine.snapshot()
    for at in range(10, 150, 35):
        q.put_many(items[at : at + 35], atomic=False)
        once(engine.url)
    q.checkpoint()
    assert bodies(engine, q) == items
    engine.roll_back()
    assert bodies(engine, q) == items[:10]
    q.put(b"next")
    if retained:
        assert "140 resent, 0 lost by the sink" in once(engine.url, "--strict")
        assert bodies(engine, q) == [*items, b"next"]
        return
    assert "lost at most" in once(engine.url, "--strict", code=5)
    assert len(q) == 1
    text = once(engine.url)
    there = bodies(engine, q)
    again = len(there) - 11
    assert 0 < again < 60
    assert there == [*items[:10], *items[150 - again :], b"next"]
    assert f"{again} resent, {140 - again} lost by the sink" in text
    assert "0 sent, 0 skipped, 0 resent, 0 lost" in once(engine.url)


@pytest.mark.parametrize("more", [[], [b"3"]], ids=["idle", "busy"])
def test_a_loss_between_two_batches_is_noticed(
    engine: Engine,
    open_queue: OpenQueue,
    once: Once,
    monkeypatch: pytest.MonkeyPatch,
    more: list[bytes],
) -> None:
    """No request is under way that could fail."""
    monkeypatch.setattr(forwarder, "_IDLE_CHECK_S", 0.01)
    q = open_queue()
    q.put(b"1")
    once(engine.url, *engine.extra)
    engine.snapshot()
    q.put(b"2")
    running = Forwarder(q, open_sink(engine.url), say=lambda text: None)
    lost = False

    def between() -> None:
        nonlocal lost
        if running.sent and not lost:
            lost = True
            engine.roll_back()
            q.put_many(more)
        if running.resent or running.sent > 1:
            q.seal()

    running.run(alive=between)
    assert bodies(engine, q) == [b"1", b"2", *more]


def test_after_a_power_cut_nothing_new_is_taken_for_old(
    engine: Engine, open_queue: OpenQueue, once: Once, spool: Path, tmp_path: Path
) -> None:
    """The engine has items that the disk of the queue never had."""
    q = open_queue(durability="none")
    q.put_many(numbers(0, 10))
    q.flush()
    q.close()
    shutil.copytree(spool, tmp_path / "disk")
    q = open_queue()
    q.put_many(numbers(10, 20))
    once(engine.url, *engine.extra)
    q.close()
    for path in spool.iterdir():  # the same files, with what the disk had
        if (tmp_path / "disk" / path.name).exists():
            path.write_bytes((tmp_path / "disk" / path.name).read_bytes())
        else:
            path.unlink()
    (spool / "control").unlink()
    q = open_queue()
    q.put_many(numbers(20, 30))
    assert "10 sent, 10 skipped" in once(engine.url)
    assert bodies(engine, q) == numbers(0, 30)
    q.put(b"later")
    once(engine.url)
    assert bodies(engine, q) == [*numbers(0, 30), b"later"]


def test_of_a_queue_and_its_copy_one_is_refused(
    engine: Engine, open_queue: OpenQueue, once: Once, spool: Path, tmp_path: Path
) -> None:
    q = open_queue()
    q.put_many(numbers(0, 10))
    once(engine.url, *engine.extra)
    q.put_many(numbers(10, 20))
    q.flush()
    copy = tmp_path / "copy"
    shutil.copytree(spool, copy)
    with mpqueue.Queue(copy) as other:
        other.put(b"of the copy")
        assert other.stats().epoch > q.stats().epoch
    assert "11 sent" in once(engine.url, path=copy)
    q.put(b"of the first")
    assert "later epoch" in once(engine.url, code=7)
    assert len(q) == 11
    assert bodies(engine, q) == [*numbers(0, 20), b"of the copy"]


def test_a_restored_backup_is_another_source_and_repeats_nothing(
    engine: Engine, open_queue: OpenQueue, once: Once, tmp_path: Path
) -> None:
    q = open_queue()
    q.put_many([b"1", b"2"])
    mpqueue.backup(q.path, tmp_path / "copy")
    once(engine.url, *engine.extra)
    q.put(b"3")
    with mpqueue.Queue(tmp_path / "copy") as restored:
        restored.put(b"new")
        assert "1 sent, 2 skipped" in once(engine.url, path=tmp_path / "copy")
        assert "1 sent, 0 skipped" in once(engine.url)
        assert bodies(engine, restored) == [b"new"]
    assert bodies(engine, q) == [b"1", b"2", b"3"]


def test_a_record_that_is_too_large_is_a_dead_letter_and_holds_up_nothing(
    engine: Engine, open_queue: OpenQueue, once: Once
) -> None:
    q = open_queue()
    q.put_many([b"1", b"2"])
    q.put(b"." * engine.too_large)
    q.put(b"3")
    assert "3 sent" in once(engine.url, *engine.extra, code=9)
    assert bodies(engine, q) == [b"1", b"2", b"3"]
    assert len(q) == 0
    assert [len(letter.body) for letter in q.dead] == [engine.too_large]


def test_a_full_engine_holds_the_queue_and_counts_no_attempt(
    engine: Engine, open_queue: OpenQueue, forward: Forward, once: Once
) -> None:
    """Of unlike items a small one may still fit where a larger one did not: it must not pass it."""
    q = open_queue(max_attempts=2)
    q.put(b"first")
    once(engine.url, *engine.extra)
    engine.bound(3 << 20)
    items = [b"%d" % n + b"." * (1 if n % 2 else 400_000) for n in range(40)]
    for item in items:
        q.put(item)
    process = forward(engine.url, "--batch", 8)
    assert process.stderr is not None
    assert "retrying" in process.stderr.readline()
    there = bodies(engine, q)
    assert there == [b"first", *items][: len(there)]
    assert 0 < len(q) < 41
    engine.bound(0)
    until(lambda: len(q) == 0)
    process.send_signal(signal.SIGTERM)
    said(process)
    assert bodies(engine, q) == [b"first", *items]
    assert len(q.dead) == 0


def test_a_second_forwarder_is_turned_away(
    open_queue: OpenQueue, forward: Forward, once: Once
) -> None:
    q = open_queue()
    q.put(b"1")
    first = forward("exec:cat")
    until(lambda: len(q) == 0)
    once("exec:cat", code=4)
    first.send_signal(signal.SIGTERM)
    said(first)


def test_another_name_saves_the_items_of_a_queue_that_was_written_over(
    engine: Engine, open_queue: OpenQueue, once: Once, spool: Path, tmp_path: Path
) -> None:
    with open_queue() as q:
        q.put(b"1")
        once(engine.url, *engine.extra)
    shutil.copytree(spool, tmp_path / "copy")
    with open_queue() as q:
        q.put(b"2")
        once(engine.url)
    roll_back(tmp_path / "copy", spool)
    q = open_queue()
    q.put_many([b"A", b"B"])
    assert "another --name" in once(engine.url, code=7)
    once(engine.url, "--name", "other")
    assert "0 resent" in once(engine.url)
    assert sorted(record.body for record in engine.stored(q.uuid)) == [b"1", b"2", b"A", b"B"]


def test_under_another_name_all_of_a_backup_is_sent(
    engine: Engine, open_queue: OpenQueue, once: Once, tmp_path: Path
) -> None:
    q = open_queue()
    q.put_many([b"1", b"2"])
    mpqueue.backup(q.path, tmp_path / "copy")
    once(engine.url, *engine.extra)
    once(engine.url, "--name", "other", path=tmp_path / "copy")
    with mpqueue.Queue(tmp_path / "copy") as restored:
        assert bodies(engine, restored) == [b"1", b"2"]
    assert "0 resent" in once(engine.url)


def test_a_replica_at_another_address_gets_what_it_lacks(
    engine: Engine, open_queue: OpenQueue, once: Once
) -> None:
    q = open_queue()
    q.put(b"1")
    once(engine.url, *engine.extra, "--name", "orders")
    engine.snapshot()
    q.put(b"2")
    once(engine.url)
    engine.roll_back()
    q.put(b"3")
    with contextlib.closing(Proxy(engine.upstream())) as proxy:
        assert "1 resent" in once(engine.through(proxy.port))
    assert bodies(engine, q) == [b"1", b"2", b"3"]
