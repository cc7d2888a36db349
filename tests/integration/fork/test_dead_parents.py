"""The death of a process is detected even while its forked children are alive.

The tests kill a parent whose children inherited its handle. The parent's unfinished put must become
a gap, and its consumer role must become available.
"""

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.reader.frame import CLAIMED

_PARENT = """
import os, signal, sys
import mpqueue
q = mpqueue.Queue(sys.argv[1], create=False)
q.put(b"parent")
if "consume" in sys.argv:
    c = q.consumer()
    item = c.reserve()
for number in range(2):
    if os.fork() == 0:
        if number:
            q.put(b"child")  # Only one of the two children becomes a member.
        os.write(1, b"%d\\n" % os.getpid())
        signal.pause()
        os._exit(0)
os.write(1, b"%d\\n" % os.getpid())
if "claim" in sys.argv:
    large = b"x" * (32 << 20)
    while True:
        q.put(large)
signal.pause()
"""


class Family:
    """A parent process and its two forked children."""

    def __init__(self, path: str, *modes: str) -> None:
        self.parent = subprocess.Popen(
            [sys.executable, "-P", "-c", _PARENT, path, *modes], stdout=subprocess.PIPE
        )
        assert self.parent.stdout is not None
        pids = {int(self.parent.stdout.readline()) for _ in range(3)}
        self.children = pids - {self.parent.pid}

    def kill_parent(self) -> None:
        self.parent.kill()
        assert self.parent.wait() == -signal.SIGKILL
        for pid in self.children:
            os.kill(pid, 0)

    def end(self) -> None:
        self.parent.kill()
        self.parent.wait()
        for pid in self.children:
            os.kill(pid, signal.SIGKILL)
        assert self.parent.stdout is not None
        self.parent.stdout.close()


@pytest.fixture
def families() -> Iterator[list[Family]]:
    started: list[Family] = []
    yield started
    for family in started:
        family.end()


@pytest.mark.crash
def test_consumer_role_of_a_dead_parent_is_free(
    open_queue: OpenQueue, families: list[Family]
) -> None:
    q = open_queue()
    families.append(Family(q.path, "consume"))
    with pytest.raises(mpqueue.ConsumerBusy) as busy:
        q.consumer()
    assert busy.value.pid == families[0].parent.pid
    assert q.stats().reserved_items == 1
    families[0].kill_parent()
    with q.consumer() as c:
        first, second = c.reserve_many(2)
        assert (first.body, first.attempts) == (b"parent", 2)
        assert (second.body, second.attempts) == (b"child", 1)
        c.ack_many([first, second])
        assert q.stats().consumer_pid == os.getpid()
    assert q.stats().members_alive == 2  # This process and the child that put an item.


@pytest.mark.extended
@pytest.mark.crash
def test_standby_gets_the_role_of_a_dead_parent(
    open_queue: OpenQueue, families: list[Family]
) -> None:
    q = open_queue()
    families.append(Family(q.path, "consume"))
    standby = subprocess.Popen(
        [
            sys.executable,
            "-P",
            "-c",
            "import sys, mpqueue\n"
            "q = mpqueue.Queue(sys.argv[1])\n"
            "print(1, flush=True)\n"
            "with q.consumer(wait=3600) as c, c.reserve() as item:\n"
            "    print(item.body.decode(), item.attempts)\n",
            q.path,
        ],
        stdout=subprocess.PIPE,
        text=True,
    )
    assert standby.stdout is not None
    assert standby.stdout.readline() == "1\n"
    families[0].kill_parent()
    assert standby.communicate()[0] == "parent 2\n"


def _drain(consumer: mpqueue.Consumer) -> None:
    consumer.queue.flush()
    while consumer.take(0) is not None:  # drain() would wait for the stopped producer.
        pass


def _stop_in_put(q: mpqueue.Queue, pid: int) -> None:
    """Stop the producer `pid` after it claims a frame but before it publishes the frame."""
    while True:
        before = q.stats().next_seq
        while q.stats().next_seq == before:
            pass
        os.kill(pid, signal.SIGSTOP)
        os.waitid(os.P_PID, pid, os.WSTOPPED)
        with mpqueue.inspect(q.path) as view:
            if any(frame.kind == CLAIMED for frame in view.scan()):
                return
        with q.consumer() as c:
            _drain(c)
        os.kill(pid, signal.SIGCONT)


@pytest.mark.extended
@pytest.mark.crash
@pytest.mark.parametrize("durability", ["none", "group"])
def test_unfinished_put_of_a_dead_parent_becomes_a_gap(
    open_queue: OpenQueue, families: list[Family], durability: str
) -> None:
    q = open_queue(durability=durability, max_segments=8)
    families.append(Family(q.path, "claim"))
    pid = families[0].parent.pid
    _stop_in_put(q, pid)
    with q.consumer() as c:
        _drain(c)
        while q.stats().blocked_on_claim != pid:
            assert not c.wait(0.001)
        assert (len(q), q.stats().claim_gaps) == (1, 0)
        q.put(b"after")  # The stopped producer must not block this put.
        assert c.reserve(timeout=0) is None
        families[0].kill_parent()
        with c.reserve() as item:
            assert item.body == b"after"
        stats = q.stats()
        assert (stats.claim_gaps, stats.depth, stats.blocked_on_claim) == (1, 0, 0)
        assert stats.items_enqueued == stats.items_acked + 1
        assert (stats.bytes_enqueued, stats.backlog_bytes) == (stats.bytes_resolved, 0)


@pytest.mark.crash
def test_children_continue_after_their_parent_is_killed(open_queue: OpenQueue, spool: Path) -> None:
    """The parent is killed while its children are blocked in put() on a full queue."""
    q = open_queue(capacity=1)
    q.put(b"full")
    code = (
        "import multiprocessing, os, sys, mpqueue\n"
        "q = mpqueue.Queue(sys.argv[1])\n"
        "assert q.put(b'', block=False, on_full='drop') is None\n"
        "def put(number):\n"
        "    os.write(1, b'%d\\n' % os.getpid())\n"
        "    q.put(b'%d' % number)\n"
        "context = multiprocessing.get_context('fork')\n"
        "for number in range(3):\n"
        "    context.Process(target=put, args=(number,)).start()\n"
    )
    parent = subprocess.Popen([sys.executable, "-P", "-c", code, q.path], stdout=subprocess.PIPE)
    assert parent.stdout is not None
    for _ in range(3):
        assert parent.stdout.readline()
    while q.stats().full < 4:
        time.sleep(0.001)
    parent.kill()
    parent.wait()
    with q.consumer() as c:
        bodies = []
        for _ in range(4):
            with c.reserve() as item:
                bodies.append(item.body)
    assert sorted(bodies) == [b"0", b"1", b"2", b"full"]
    assert parent.stdout.read() == b""  # End of file means that all children exited.
    parent.stdout.close()
    # The kernel may release their file locks after it closes the pipe.
    while q.stats().members_alive > 1:
        time.sleep(0.001)


@pytest.mark.exhaustive
def test_the_consumer_warns_once_about_a_stopped_producer(
    tmp_path: Path, families: list[Family], caplog: pytest.LogCaptureFixture
) -> None:
    consumers = []
    for durability in ("none", "group"):  # The two queues share the wait for the warning.
        q = mpqueue.Queue(tmp_path / durability, durability=durability, max_segments=8)
        families.append(Family(q.path, "claim"))
        _stop_in_put(q, families[-1].parent.pid)
        consumers.append(q.consumer())
    while caplog.text.count("kill -CONT") < 2:
        for c in select.select(consumers, [], [])[0]:  # An event loop waits in the same way.
            c.ack_many(c.reserve_many(100, timeout=0))
    for c, family in zip(consumers, families, strict=True):
        assert c.reserve(0.01) is None
        assert caplog.text.count(f"`kill -CONT {family.parent.pid}`") == 1
        c.queue.close()
