"""Consumer.fileno() is readable whenever reserve() would not block, and is cheap while idle.

The tests poll the file descriptor before and after each event that can make an item ready. They
wait for readability without a timeout, so a lost notification hangs the test.
"""

import gc
import os
import select
import signal
import sys
import threading
import time
from pathlib import Path

import pytest

import forked
import mpqueue
from conftest import OpenQueue, RunPython


def wait_readable(c: mpqueue.Consumer) -> None:
    assert select.select([c], [], [])[0] == [c]


def not_readable(c: mpqueue.Consumer) -> bool:
    return not select.select([c], [], [], 0)[0]


def take(c: mpqueue.Consumer) -> mpqueue.Item:
    """Reserve the next item, blocking only on the file descriptor."""
    while True:
        wait_readable(c)
        item = c.reserve(0)
        if item is not None:
            return item


def thread_ids() -> set[str]:
    return set(os.listdir("/proc/self/task"))


def wait_for_thread_count(count: int) -> set[str]:
    """Wait for `count` threads and return their ids. A joined thread stays in /proc briefly."""
    while len(thread_ids()) != count:
        pass
    return thread_ids()


@pytest.mark.parametrize("durability", ["none", "interval", "group", "sync"])
def test_fd_is_readable_when_an_item_is_ready(open_queue: OpenQueue, durability: str) -> None:
    q = open_queue(durability=durability)
    with q.consumer() as c:
        fd = c.fileno()
        assert c.fileno() == fd
        assert not_readable(c)
        q.put(b"a")
        item = take(c)
        assert not not_readable(c), "the fd must stay readable until a reserve finds no item"
        for check in (lambda: c.reserve(0), c.peek, lambda: c.wait(0)):
            assert not check()
            assert not_readable(c)
        item.nack()
        item = take(c)
        assert (item.attempts, c.reserve(0), not_readable(c)) == (2, None, True)
        c.rewind()
        item = take(c)
        assert (item.attempts, c.reserve_many(5, timeout=0), not_readable(c)) == (3, [], True)
        item._unreserve()
        item = take(c)
        assert (item.attempts, c.reserve(0), not_readable(c)) == (3, None, True)
        item.ack()
        assert c.reserve(0) is None
        assert not_readable(c)


def test_fd_reflects_existing_items_and_seal_immediately(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"a")
    with q.consumer() as c:
        c.fileno()
        assert not not_readable(c)
        take(c).ack()
        q.seal()
    with q.consumer() as c:
        c.fileno()
        assert not not_readable(c)
        with pytest.raises(mpqueue.Sealed):
            c.reserve(0)
        assert not not_readable(c)


def test_seal_signals_the_fd_once_all_items_are_resolved(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put_many([b"a", b"b"])
    with q.consumer() as c:
        items = [take(c), take(c)]
        assert c.reserve(0) is None
        q.seal()
        assert c.reserve(0) is None, "Sealed must not be raised while items are in flight"
        items[0].ack()
        assert not_readable(c)
        items[1].ack()
        wait_readable(c)
        with pytest.raises(mpqueue.Sealed):
            c.reserve(0)


def test_put_in_another_process_signals_the_fd(
    open_queue: OpenQueue, run_python: RunPython
) -> None:
    q = open_queue()
    with q.consumer() as c:
        c.fileno()
        for number in range(3):
            assert c.reserve(0) is None
            script = "import mpqueue, sys; mpqueue.Queue(sys.argv[1]).put(sys.argv[2].encode())"
            run_python(script, q.path, number)
            item = take(c)
            assert item.body == b"%d" % number
            item.ack()


def test_corruption_signals_the_fd_and_only_reserve_skips_it(open_queue: OpenQueue) -> None:
    """peek() and wait() must not call on_loss, because they would report one loss repeatedly."""
    q = open_queue(durability="none")
    q.put(b"whole")
    q.put(b"broken" * 20)
    segment = next(Path(q.path).glob("segment-*"))
    raw = segment.read_bytes()
    with segment.open("r+b") as file:
        file.seek(raw.index(b"brokenbroken"))
        file.write(b"B")
    losses: list[mpqueue.Corrupt] = []
    with q.consumer(on_loss=losses.append) as c:
        take(c).ack()
        wait_readable(c)
        assert c.wait()
        with pytest.raises(mpqueue.Corrupt):
            c.peek()
        assert not losses
        assert not not_readable(c)
        assert c.reserve(0) is None
        assert [error.lost_items for error in losses] == [1]
        assert not_readable(c)


def test_removing_the_queue_signals_the_fd(open_queue: OpenQueue) -> None:
    q = open_queue(durability="none")
    c = q.consumer()
    c.fileno()
    assert c.reserve(0) is None
    for name in ("meta", "control"):
        os.rename(f"{q.path}/{name}", f"{q.path}/{name}.away")
    try:
        while True:
            wait_readable(c)
            try:
                assert c.reserve(0) is None
            except mpqueue.QueueRemoved:
                break
    finally:
        for name in ("meta", "control"):
            os.rename(f"{q.path}/{name}.away", f"{q.path}/{name}")


@pytest.mark.parametrize("what", ["consumer", "queue"])
def test_fd_stays_readable_after_close(open_queue: OpenQueue, what: str) -> None:
    q = open_queue()
    c = q.consumer()
    poll = select.poll()
    fd = c.fileno()
    poll.register(fd, select.POLLIN)
    assert c.reserve(0) is None
    seen: list[list[tuple[int, int]]] = []
    thread = threading.Thread(target=lambda: seen.append(poll.poll()))
    thread.start()
    (c if what == "consumer" else q).close()
    thread.join()
    assert seen == [[(fd, select.POLLIN)]]
    with pytest.raises(mpqueue.Closed):
        c.fileno()
    with pytest.raises(mpqueue.Closed):
        c.reserve(0)
    assert poll.poll(0) == [(fd, select.POLLIN)]
    del c
    gc.collect()
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(fd)


def test_one_watcher_thread_runs_from_fileno_until_close(open_queue: OpenQueue) -> None:
    q = open_queue(durability="none")
    before = thread_ids()
    for _ in range(3):
        c = q.consumer()
        assert thread_ids() == before
        c.fileno()
        threads = thread_ids() - before
        assert len(threads) == 1
        status = Path(f"/proc/self/task/{threads.pop()}/status").read_text()
        blocked = int(status.split("SigBlk:")[1].split()[0], 16)
        for number in set(signal.valid_signals()) - {
            *(signal.SIGKILL, signal.SIGSTOP, signal.SIGBUS, signal.SIGSEGV),
        }:
            assert blocked >> (number - 1) & 1, number
        for _ in range(1000):
            assert c.reserve(0) is None
            c.fileno()
        assert len(thread_ids() - before) == 1
        c.close()
        assert wait_for_thread_count(len(before)) == before


@pytest.mark.parametrize("armed", [False, True])
def test_interpreter_exits_while_the_watcher_thread_runs(
    run_python: RunPython, tmp_path: Path, armed: bool
) -> None:
    script = """
    import sys, mpqueue
    q = mpqueue.Queue(sys.argv[1])
    c = q.consumer()
    c.fileno()
    if int(sys.argv[2]):
        assert c.reserve(0) is None
    sys.keep = c
    print("end")
    """
    assert run_python(script, tmp_path / "spool", int(armed)) == "end\n"


@pytest.mark.extended
def test_cleanup_in_a_forked_child_does_not_signal_the_fd(
    run_python: RunPython, spool: Path
) -> None:
    """The child shares the parent's eventfd, so the parent would see any write to it."""
    script = """
    import gc, os, select, sys, warnings
    import mpqueue
    warnings.simplefilter("ignore", DeprecationWarning)
    q = mpqueue.Queue(sys.argv[1])
    c = q.consumer()
    fd = c.fileno()
    def readable(wait=0):
        return bool(select.select([fd], [], [], wait)[0])
    for how in range(4):
        assert c.reserve(0) is None and not readable()
        pid = os.fork()
        if pid == 0:
            assert len(os.listdir("/proc/self/task")) == 1
            try:
                c.fileno()
            except mpqueue.Closed:
                pass
            else:
                os._exit(1)
            if how == 1:
                c.close()
            if how == 2:
                q.close()
            if how == 3:
                q.put(b"of the child")
                assert q.stats().consumer_pid == os.getppid()
            del c
            gc.collect()
            sys.exit(0)
        assert os.waitpid(pid, 0)[1] == 0
        if how < 3:
            assert not readable()
    assert readable(None)
    with c.reserve(0) as item:
        assert item.body == b"of the child"
    c.close()
    assert readable()
    """
    run_python(script, spool)


def test_idle_fd_uses_almost_no_cpu(open_queue: OpenQueue) -> None:
    """Like a blocking reserve, the watcher thread checks the queue only once every 100 ms."""
    q = open_queue(durability="none")
    code = "import time, mpqueue, sys; q = mpqueue.Queue(sys.argv[1]); time.sleep(3); q.put(b'')"
    with q.consumer() as c:
        c.fileno()
        assert c.reserve(0) is None
        with forked.Popen([sys.executable, "-P", "-c", code, q.path]) as other:
            cpu, began = time.process_time(), time.monotonic()
            item = take(c)
            share = (time.process_time() - cpu) / (time.monotonic() - began)
            print(f"{share:.3%} of a core")
            assert share < 0.01
            item.ack()
        assert other.returncode == 0
