"""The `interval` durability policy limits both the number and the age of unsynced items."""

import os
import time
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import RunPython


def test_unsynced_items_never_exceed_interval_items_after_a_put(spool: Path) -> None:
    with mpqueue.Queue(spool, durability="interval", interval_items=10, interval=3600) as queue:
        unsynced = []
        for number in range(100):
            queue.put(b"%d" % number)
            unsynced.append(queue.stats().unsynced_items)
    assert max(unsynced) <= 10
    assert 0 in unsynced


def wait_until_flushed(queue: mpqueue.Queue) -> None:
    """Poll until nothing is unsynced. The test times out if no flush happens."""
    while queue.stats().unsynced_items:
        time.sleep(0.005)


def test_an_idle_producer_flushes_and_its_timer_exits(spool: Path) -> None:
    threads = set(os.listdir("/proc/self/task"))
    with mpqueue.Queue(spool, durability="interval") as queue:
        for _ in range(50):
            queue.put(b"reading")
        wait_until_flushed(queue)
        while set(os.listdir("/proc/self/task")) - threads:
            time.sleep(0.005)


@pytest.mark.parametrize(
    ("before", "change"),
    [
        ("interval", {"interval": 0.01}),
        ("interval", {"durability": "none"}),
        ("none", {"durability": "interval"}),
    ],
)
def test_changing_options_leaves_nothing_unsynced(spool: Path, before: Any, change: Any) -> None:
    with (
        mpqueue.Queue(spool, durability=before, interval=3600) as queue,
        mpqueue.Queue(spool) as other,
    ):
        queue.put(b"reading")
        other.set_options(**change)
        wait_until_flushed(queue)


def test_a_forked_child_starts_its_own_timer(spool: Path, run_python: RunPython) -> None:
    run_python(
        f"""
        import os, time, warnings, mpqueue
        warnings.filterwarnings("ignore", ".*fork")  # The queue has a timer thread.
        queue = mpqueue.Queue({str(spool)!r}, durability="interval", interval=3600)
        queue.put(b"parent")
        if os.fork() == 0:
            while queue.stats().unsynced_items:  # until the parent closes
                time.sleep(0.005)
            queue.put(b"child")
            queue.set_options(interval=0.01)
            while queue.stats().unsynced_items:
                time.sleep(0.005)
            queue.close()
            os._exit(0)
        queue.close()
        assert os.wait()[1] == 0
        """
    )


@pytest.mark.extended
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_multiprocessing_child_flushes_at_exit(
    spool: Path, run_python: RunPython, method: str
) -> None:
    run_python(
        f"""
        import mpqueue
        queue = mpqueue.Queue({str(spool)!r}, durability="interval", interval=3600)
        import multiprocessing
        child = multiprocessing.get_context({method!r}).Process(target=queue.put, args=(b"x",))
        child.start()
        child.join()
        assert (len(queue), queue.stats().unsynced_items) == (1, 0)
        """
    )


def test_a_handle_held_by_a_daemon_thread_flushes_at_exit(
    spool: Path, run_python: RunPython
) -> None:
    with mpqueue.Queue(spool, durability="interval", interval=3600) as queue:
        run_python(
            f"""
            import threading, mpqueue
            queue = mpqueue.Queue({str(spool)!r})
            queue.put(b"reading")
            threading.Thread(target=lambda q=queue: threading.Event().wait(), daemon=True).start()
            """
        )
        assert (len(queue), queue.stats().unsynced_items) == (1, 0)


@pytest.mark.parametrize("action", ["open", "consume", "close"])
def test_another_process_flushes_for_a_dead_producer(
    spool: Path, run_python: RunPython, action: str
) -> None:
    with (
        mpqueue.Queue(spool, durability="interval", interval=3600) as queue,
        mpqueue.Queue(spool) as other,
    ):
        run_python(
            f"import os, mpqueue; q = mpqueue.Queue({str(spool)!r}); q.put(b''); os._exit(0)"
        )
        assert queue.stats().unsynced_items == 1
        queue.set_options(interval=0.01)
        if action == "open":
            with mpqueue.Queue(spool):
                wait_until_flushed(queue)
        elif action == "consume":
            with other.consumer() as consumer, consumer.reserve():
                while queue.stats().unsynced_items:
                    assert consumer.reserve(timeout=0.05) is None
        else:
            other.close()
        assert queue.stats().unsynced_items == 0


def test_an_idle_consumer_flushes_for_a_killed_producer(spool: Path, run_python: RunPython) -> None:
    run_python(
        f"""
        import os, signal, time, warnings, mpqueue
        warnings.filterwarnings("ignore", ".*fork")  # The queue has a timer thread.
        queue = mpqueue.Queue({str(spool)!r}, durability="interval", interval=3600)
        consumer = queue.consumer()
        if os.fork() == 0:
            queue.put(b"x")
            signal.raise_signal(signal.SIGKILL)
        os.wait()
        assert queue.stats().unsynced_items == 1
        queue.set_options(interval=0.01)
        while queue.stats().unsynced_items:
            time.sleep(0.005)
        """
    )


def test_close_leaves_nothing_unsynced(spool: Path) -> None:
    queue = mpqueue.Queue(spool, durability="interval", interval_items=1000, interval=3600)
    queue.flush()
    queue.put(b"published only")
    assert queue.stats().unsynced_items == 1
    queue.close()
    with mpqueue.Queue(spool) as reopened:
        assert reopened.stats().unsynced_items == 0


def test_sigterm_flushes_and_still_kills(spool: Path, run_python: RunPython) -> None:
    run_python(
        f"""
        import multiprocessing, signal, mpqueue
        queue = mpqueue.Queue({str(spool)!r}, durability="interval", interval=3600)
        context = multiprocessing.get_context("fork")
        ready = context.Semaphore(0)
        def work():
            queue.put(b"x")
            ready.release()
            signal.pause()
        worker = context.Process(target=work)
        worker.start()
        ready.acquire()
        assert queue.stats().unsynced_items
        worker.terminate()
        worker.join()
        assert worker.exitcode == -signal.SIGTERM
        assert queue.stats().unsynced_items == 0
        """
    )


def test_a_terminated_pool_leaves_nothing_unsynced(spool: Path, run_python: RunPython) -> None:
    run_python(
        f"""
        import multiprocessing, mpqueue
        queue = mpqueue.Queue({str(spool)!r}, durability="interval", interval=3600)
        def put(body):
            queue.put(body)
        for _ in range(3):
            with multiprocessing.get_context("fork").Pool(2) as pool:
                pool.map(put, [b"x"] * 20)
            assert queue.stats().unsynced_items == 0
        """
    )


@pytest.mark.parametrize("order", [1, -1])
def test_the_applications_sigterm_handler_is_kept(
    spool: Path, run_python: RunPython, order: int
) -> None:
    run_python(
        f"""
        import signal, mpqueue
        queue = mpqueue.Queue({str(spool)!r}, durability="interval", interval=3600)
        seen = []
        def install():
            signal.signal(signal.SIGTERM, lambda *_: seen.append(1))
        for step in [install, lambda: queue.put(b"x")][::{order}]:
            step()
        signal.raise_signal(signal.SIGTERM)
        assert seen
        """
    )


def test_exit_flushes_the_items_of_a_killed_child(spool: Path, run_python: RunPython) -> None:
    with mpqueue.Queue(spool, durability="interval", interval=3600) as queue:
        run_python(
            f"""
            import ctypes, os, mpqueue
            queue = mpqueue.Queue({str(spool)!r})
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(queue))  # It is never closed.
            if os.fork() == 0:
                queue.put(b"x")
                os._exit(0)
            os.wait()
            assert queue.stats().unsynced_items
            """
        )
        assert queue.stats().unsynced_items == 0
