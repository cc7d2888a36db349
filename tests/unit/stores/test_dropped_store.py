"""A store that was closed or dropped does not affect the next owner of its database."""

import gc
import multiprocessing
from pathlib import Path

from conftest import RunPython
from mpqueue.stores import SqliteStore, StoreQueue

PUT_AND_CRASH = """
import os, sys
from mpqueue.stores import SqliteStore, StoreQueue
queue = StoreQueue(SqliteStore(sys.argv[1]))
queue.put(b"second")
os._exit(0)
"""


def test_the_database_is_closed_before_its_lock(spool: Path, run_python: RunPython) -> None:
    gc.disable()  # A connection is part of a reference cycle, so it could outlive its store.
    try:
        with StoreQueue(SqliteStore(spool)) as queue:
            queue.put(b"first")
        del queue
        run_python(PUT_AND_CRASH, spool)
        with StoreQueue(SqliteStore(spool)) as queue:
            assert len(queue) == 2
    finally:
        gc.enable()


def test_an_idle_child_does_not_keep_a_closed_store_locked(spool: Path) -> None:
    store = SqliteStore(spool)
    with multiprocessing.get_context("fork").Pool(1):
        store.close()
        SqliteStore(spool).close()
