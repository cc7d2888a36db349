"""One failed Python allocation neither loses an item nor leaves it in flight."""

from pathlib import Path

import pytest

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
    "case", ["files get", "store get", "store task_done", "store nack", "store dead_letter"]
)
def test_each_allocation_can_fail(run_python: RunPython, spool: Path, case: str) -> None:
    run_python(SWEEP, str(spool), *case.split())
