"""Calls that retry or wait respect their timeout and can be interrupted."""

import sysconfig
from importlib.util import find_spec
from pathlib import Path

import pytest

from rig import run

pytestmark = pytest.mark.extended

LOCK_META = """
import fcntl, struct
def lock_meta():  # Hold the lock like a process that was stopped while it wrote the file.
    fd = os.open(args[0] + b"/meta", os.O_RDWR)
    fcntl.fcntl(fd, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 2**61 + 2, 1, 0))
    return fd
"""


def test_preallocation_does_not_wait_for_the_lock_on_meta(spool: Path) -> None:
    script = """
with mpqueue.Queue(args[0], durability="none") as q:
    q.put(b"")
    fd = lock_meta()
    try:
        while True:  # Use up the sequence numbers below the high-water mark.
            q.put_many([b""] * 1000, timeout=0)
    except mpqueue.LockTimeout:
        os.close(fd)
    q.put_many([b""] * 1000, timeout=0)
mpqueue.destroy(args[0])
"""
    run(LOCK_META + script, spool)


@pytest.mark.skipif(find_spec("gevent") is None, reason="gevent is not installed")
@pytest.mark.skipif(
    bool(sysconfig.get_config_var("Py_GIL_DISABLED")), reason="a wait cannot switch greenlets"
)
def test_put_under_gevent_waits_for_the_lock_on_meta(spool: Path) -> None:
    script = """
import gevent.monkey
gevent.monkey.patch_all()
with mpqueue.Queue(args[0]) as q:
    gevent.spawn(os.close, lock_meta())
    q.put(b"x")
"""
    run(LOCK_META + script, spool)


def test_put_repeats_the_key_of_a_gap_256_segments_later(spool: Path) -> None:
    """A handle cannot map both segments at once, because they share a slot in its table."""
    script = """
import mmap
options = dict(segment_size=65536, max_segments=300, key_window=256, durability="none")
with mpqueue.Queue(args[0], **options) as q:
    with open(args[0] + b".body", "w+b") as file:
        file.truncate(40_000)
        body = mmap.mmap(file.fileno(), 0)
        file.truncate(0)
    try:
        q.put(body, key="k")
    except OSError as error:
        assert error.errno == errno.EFAULT
    for _ in range(256):
        last = q.put(bytes(40_000))
    assert q.put(b"x", key="k", timeout=0) == last + 1
    assert q.put(b"x", key="k", timeout=0) == last + 1
"""
    run(script, spool)


@pytest.mark.parametrize("call", ["c.reserve(0)", "c.checkpoint()", "last.nack()"])
def test_a_backlog_of_dead_letters_can_be_interrupted(spool: Path, call: str) -> None:
    script = f"""
import fcntl, logging, signal
logging.disable()
with mpqueue.Queue(args[0], max_attempts=1) as q, q.consumer() as c:
    q.put_many([b"x"] * 4)
    *items, last = [c.reserve() for _ in range(4)]
    open(args[0] + b"/dead", "x").close()  # This file makes every move fail.
    for item in items:
        item.nack()
    os.unlink(args[0] + b"/dead")
    # The signal arrives when the first move creates the dead-letter queue.
    signal.signal(signal.SIGIO, signal.default_int_handler)
    fcntl.fcntl(os.open(args[0], os.O_RDONLY), fcntl.F_NOTIFY, fcntl.DN_CREATE)
    try:
        {call}
        raise AssertionError("the call was not interrupted")
    except KeyboardInterrupt:
        assert len(q.dead) == 1, len(q.dead)
    c.checkpoint()
    assert (len(q), len(q.dead)) == {(0, 4) if "nack" in call else (1, 3)}
"""
    run(script, spool)


def test_the_consumer_does_not_reclaim_a_truncated_tail_segment(spool: Path) -> None:
    script = """
import logging, pathlib
from mpqueue._model import layout
logging.disable()
with mpqueue.Queue(args[0], segment_size=65536) as q:
    with mpqueue.Queue(args[0]) as producer:
        producer.put(bytes(50_000))
        producer.put(bytes(10_000))
    first, tail = sorted(pathlib.Path(q.path).glob("segment-*"))
    first.unlink()
    tail.write_bytes(bytes(layout.SEGMENT_FIRST))
    losses = []
    with q.consumer(on_loss=losses.append) as c:
        assert c.reserve(0) is None
        c.checkpoint()
        q.put(b"next", timeout=0)
        assert c.take(0).body == b"next"
    assert sum(loss.lost_items for loss in losses) == 2
"""
    run(script, spool)


def test_a_put_in_a_forked_child_can_wait_to_rejoin_a_full_queue(spool: Path) -> None:
    script = """
import contextlib, fcntl, signal
from mpqueue._model import layout
from mpqueue._util import linux

class Queue(mpqueue.Queue):
    def _put_blocked(self):
        assert unlocked, "the stall check would wait for the join that it has interrupted"
        os._exit(0)

def unlock(*_):
    global ticks, unlocked
    if (ticks := ticks + 1) == 5:  # The put has paused several times for the open lock.
        os.close(fd)
        unlocked = True

with Queue(args[0], capacity=1) as q:
    q.put(b"first")
    with contextlib.suppress(mpqueue.Full):
        q.put(b"marks a producer as waiting", timeout=0.01)
    if not os.fork():
        fd, ticks, unlocked = os.open(args[0] + b"/meta", os.O_RDWR), 0, False
        linux.set_lock(fd, fcntl.F_WRLCK, layout.BYTE_OPEN, 1)
        signal.signal(signal.SIGALRM, unlock)
        signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)
        q.put(b"second")
    assert os.wait()[1] == 0
"""
    run(script, spool)


@pytest.mark.parametrize("caller", ["handler", "thread"])
def test_a_signal_handler_can_put_while_a_forked_child_waits_to_rejoin(
    spool: Path, caller: str
) -> None:
    script = f"""
import fcntl, signal
from concurrent.futures import ThreadPoolExecutor
from mpqueue._model import layout
from mpqueue._util import linux

def handle(*_):
    global ticks
    if (ticks := ticks + 1) == 5:  # The put has paused several times for the open lock.
        os.close(fd)
        if {caller == "thread"}:
            ThreadPoolExecutor().submit(q.put, b"inner", timeout=10).result()
        else:
            q.put(b"inner", timeout=10)

with mpqueue.Queue(args[0]) as q:
    if not os.fork():
        fd, ticks = os.open(args[0] + b"/meta", os.O_RDWR), 0
        linux.set_lock(fd, fcntl.F_WRLCK, layout.BYTE_OPEN, 1)
        signal.signal(signal.SIGALRM, handle)
        signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)
        q.put(b"outer")
        q.close()
        os._exit(0)
    assert os.wait()[1] == 0
    with q.consumer() as consumer:
        assert [item.value for item in consumer.reserve_many(3)] == [b"inner", b"outer"]
"""
    run(script, spool)
