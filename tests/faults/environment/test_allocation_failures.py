"""One failed Python allocation neither loses an item nor leaves it in flight."""

import sys
from pathlib import Path
from unittest.mock import patch

import pytest

import mpqueue
from conftest import RunPython

SWEEP = """
import _testcapi, contextlib, gc, sys
import mpqueue
from mpqueue.stores import MemoryStore, StoreQueue

path, kind, method = sys.argv[1:]

def fails(function, allocation):
    _testcapi.set_nomemory(allocation, allocation + 1)
    try:
        function()
    except Exception:
        return True
    finally:
        _testcapi.remove_mem_hooks()
    return False

def check(queue, allocation):
    queue.put(b"job")
    if method == "get":
        queue.get()
        queue.put(b"job")
        for tasks in queue._tasks.values():
            tasks._workers.clear()  # The next insertion has to allocate memory.
        failed = fails(queue.get, allocation)
        assert len(queue) == failed, allocation
    elif method == "second_get":
        queue.put(b"other")
        first = queue.get()
        if failed := fails(queue.get, allocation):
            assert queue.get_nowait() == b"other", allocation
        queue.task_done(first), queue.task_done()
        assert len(queue) == 0, allocation
    else:
        if method == "task_done":
            queue.put(b"other")
            queue.get(), queue.get(), queue.task_done()
            function = queue.task_done
        else:
            consumer = queue.consumer()
            function = getattr(consumer.reserve(), method)
        if failed := fails(function, allocation):
            with contextlib.suppress(ValueError, mpqueue.StaleItem):
                function()
    gc.collect()
    assert queue.stats().reserved_items == 0, allocation
    queue.purge()
    return failed

gc.freeze()
allocation = last_failure = 0
while allocation < last_failure + 10:
    auto_ack = method == "get"
    make, where = (StoreQueue, MemoryStore()) if kind == "store" else (mpqueue.Queue, path)
    with make(where, auto_ack=auto_ack) as queue:
        try:
            if check(queue, allocation):
                last_failure = allocation
        except mpqueue.Poisoned:  # The allocation failed inside the store's commit.
            last_failure = allocation
    allocation += 1
assert last_failure > 0
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    "case",
    [
        *("files get", "files second_get"),
        *("store get", "store task_done", "store nack", "store dead_letter"),
    ],
)
def test_each_allocation_can_fail(run_python: RunPython, spool: Path, case: str) -> None:
    if case.startswith("store") and sys.version_info[:2] == (3, 15):
        pytest.skip("Python 3.15.1 frees an object twice if list.append() runs out of memory")
    run_python(SWEEP, str(spool), *case.split())


@pytest.mark.parametrize("error", [MemoryError, KeyboardInterrupt])
def test_a_failed_task_done_releases_its_items(spool: Path, error: type[BaseException]) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put_many([b"first", b"second"])
        queue.get(), queue.get()
        queue.task_done()
        with patch("mpqueue._core.task_tracker.failed_items", side_effect=error):
            with pytest.raises(error) as caught:
                queue.task_done()
            assert queue.stats().ready_items == 2, caught  # The traceback refers to the items.
