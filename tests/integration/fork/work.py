"""Worker functions for the fork tests, in a module that spawned processes can import."""

import ctypes
import multiprocessing
import os
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import mpqueue

METHODS = ("os", "c", "fork", "spawn", "forkserver")
CONTEXTS = ("fork", "spawn", "forkserver")


def run(method: str, number: int, call: Callable[..., object], *arguments: object) -> None:
    """Run `call(index, *arguments)` in `number` processes and assert that they all succeed.

    The method "c" calls fork(2) without Python's fork hooks, so the parent must be single-threaded.
    """
    if method in ("os", "c"):
        # PyDLL does not release the GIL.
        fork = os.fork if method == "os" else ctypes.PyDLL(None).fork
        pids = []
        for index in range(number):
            pid = fork()
            if pid == 0:
                status = 1
                try:
                    call(index, *arguments)
                    status = 0
                finally:
                    os._exit(status)
            pids.append(pid)
        assert [os.waitpid(pid, 0)[1] for pid in pids] == [0] * number
        return
    context: Any = multiprocessing.get_context(method)
    children = [context.Process(target=call, args=(i, *arguments)) for i in range(number)]
    for child in children:
        child.start()
    for child in children:
        child.join()
    assert [child.exitcode for child in children] == [0] * number


def put_numbers(index: int, queue: mpqueue.Queue, count: int) -> None:
    """Put `count` items of the form `index:number`, alternating single puts and batches."""
    for start in range(0, count, 10):
        queue.put(b"%d:%d" % (index, start))
        queue.put_many(b"%d:%d" % (index, start + i) for i in range(1, 10))


def check_numbers(queue: mpqueue.Queue, number: int, count: int) -> None:
    """Assert that all items are delivered in per-producer order and that the counters match."""
    expected = [0] * number
    with queue.consumer() as consumer:
        for item in consumer.drain(ack="on_read"):
            index, value = map(int, item.body.split(b":"))
            assert value == expected[index], f"process {index}: got {value}, not {expected[index]}"
            assert item.attempts == 1
            expected[index] += 1
    assert expected == [count] * number
    stats = queue.stats()
    assert (stats.items_enqueued, stats.items_acked) == (number * count, number * count)
    assert (stats.claim_gaps, stats.depth, stats.items_redelivered) == (0, 0, 0)


def put_one(queue: mpqueue.Queue, body: bytes) -> int:
    """Put one item through a handle that was passed to the pool worker."""
    return queue.put(body, block=False)


_opened: mpqueue.Queue


def open_here(path: str) -> None:
    """Open the queue in a pool worker. This is used as the pool's initializer."""
    global _opened
    _opened = mpqueue.Queue(path)


def put_opened(body: bytes) -> int:
    """Put one item through the handle that the pool's initializer opened."""
    return _opened.put(body)


def executor(method: str, **options: Any) -> ProcessPoolExecutor:
    """Return an executor with two workers that uses the given start method."""
    return ProcessPoolExecutor(2, multiprocessing.get_context(method), **options)
