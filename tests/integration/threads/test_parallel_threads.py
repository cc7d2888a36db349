"""Use one handle from many threads. On free-threaded Python, the threads run in parallel."""

import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue, RunPython

FREE_THREADED = "t" in sys.abiflags
THREADS = 4


@pytest.fixture(autouse=True)
def _interleave_threads() -> Iterator[None]:
    """Switch threads often if there is a GIL."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(interval)


def run_together(*functions: Callable[[], object]) -> None:
    """Start one thread for each function at the same time, and raise the first error."""
    barrier = threading.Barrier(len(functions))

    def run(function: Callable[[], object]) -> None:
        barrier.wait()
        function()

    with ThreadPoolExecutor(len(functions)) as pool:
        list(pool.map(run, functions))


@pytest.mark.parametrize("codec", [None, "unsafe-pickle"])
@pytest.mark.parametrize("method", ["reserve", "reserve_many", "iterate", "get"])
def test_each_item_is_delivered_once(open_queue: OpenQueue, method: str, codec: str | None) -> None:
    queue = open_queue(durability="none", codec=codec)
    consumer = None if method == "get" else queue.consumer()
    bodies = [b"%d" % number for number in range(THREADS * 2000)]
    shares = [bodies[i::THREADS] for i in range(THREADS)]
    received: list[bytes] = []

    def produce() -> None:
        for body in shares.pop():
            queue.put(body)

    def produce_all() -> None:
        run_together(*[produce] * THREADS)
        queue.seal()

    def consume() -> None:
        with suppress(mpqueue.Sealed):
            while method == "get":
                received.append(queue.get())
                queue.task_done()
            while method == "reserve_many":
                items = consumer.reserve_many(8)
                received.extend([item.value for item in items])
                consumer.ack_many(items)
            for item in consumer if method == "iterate" else iter(consumer.reserve, None):
                with item:
                    received.append(item.value)

    run_together(produce_all, *[consume] * THREADS)
    assert sorted(received) == sorted(bodies)
    assert len(queue) == 0


def test_items_are_created_and_freed_in_parallel(open_queue: OpenQueue) -> None:
    """All Items share a free list, and those of one handle share a list and a reference count."""
    queue = open_queue(durability="none")
    queue.put_many([b"x"] * THREADS * 20_001, atomic=False)
    consumer = queue.consumer()

    def churn() -> None:
        for _ in range(20_000):
            consumer.reserve().ack()  # Repeated releases would be throttled.

    run_together(*[churn] * THREADS)
    consumer.close()
    assert len(queue) == THREADS


@pytest.mark.extended
@pytest.mark.parametrize("round_", range(10))
def test_close_races_with_other_calls(open_queue: OpenQueue, round_: int) -> None:
    queue = open_queue(durability="none")
    consumer = queue.consumer()
    put: list[int] = []
    acked: list[int] = []
    busy = threading.Event()

    def produce() -> None:
        with suppress(mpqueue.Closed):
            while True:
                put.append(queue.put(b"x"))

    def consume() -> None:
        with suppress(mpqueue.Closed):
            while True:
                item = consumer.reserve()
                item.ack()
                acked.append(item.seq)
                if len(acked) > 20 * round_:
                    busy.set()

    def close() -> None:
        busy.wait()
        queue.close()

    run_together(produce, produce, consume, consume, close, close)
    assert len(set(acked)) == len(acked)
    assert len(open_queue()) == len(put) - len(acked)


def test_a_codec_does_not_block_other_threads(open_queue: OpenQueue) -> None:
    """The encoder spins, because a thread that blocks would release any lock by itself."""
    queue = open_queue(durability="none")
    encoding = threading.Event()
    others: list[object] = []

    def encode(body: bytes) -> bytes:
        if body == b"slow":
            encoding.set()
            while not others:
                pass
        return body

    queue._encode = encode
    run_together(
        lambda: queue.put(b"slow"), lambda: encoding.wait() and others.append(queue.put(b"fast"))
    )
    assert len(queue) == 2


@pytest.mark.extended
def test_fork_and_exit_while_threads_use_the_queue(run_python: RunPython, spool: Path) -> None:
    """A thread that stops at a fork or at exit must not keep the extension locked."""
    script = """
        import os, signal, sys, threading, warnings, mpqueue

        warnings.simplefilter("ignore", DeprecationWarning)  # fork() with threads
        sys.setswitchinterval(1e-4)
        queue = mpqueue.Queue(sys.argv[1], durability="none")

        def spin():
            while True:
                queue.uuid

        for _ in range(6):
            threading.Thread(target=spin, daemon=True).start()
        for _ in range(30):
            if (pid := os.fork()) == 0:
                signal.alarm(20)
                os._exit(0 if queue.uuid else 1)
            assert os.waitpid(pid, 0)[1] == 0
        signal.alarm(20)
    """
    run_python(script, spool)


def test_using_a_queue_does_not_enable_the_gil(run_python: RunPython, spool: Path) -> None:
    script = """
        import sys, mpqueue, mpqueue.aio, mpqueue.cli, mpqueue.logging, mpqueue.reader
        from mpqueue._core import semaphore

        with mpqueue.Queue(sys.argv[1]) as queue:
            name = queue._semaphore_name
            queue.put(b"x")
            queue.get()
            queue.task_done()
            assert semaphore.inspect(name).identity != (0, 0)
        mpqueue.destroy(sys.argv[1])
        assert semaphore.inspect(name) is None
        print(sys._is_gil_enabled())
    """
    assert run_python(script, spool).strip() == str(not FREE_THREADED)
