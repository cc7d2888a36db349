"""An unpickled handle reports a missing queue when it is used, and never creates one."""

import copy
import multiprocessing
import pickle
from operator import methodcaller
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.aio import AsyncQueue
from mpqueue.logging import QueueHandler


def test_a_moved_queue_is_not_created_again(open_queue: OpenQueue, spool: Path) -> None:
    q = open_queue()
    moved = spool.rename(spool.with_name("moved"))
    unopened = copy.deepcopy(pickle.loads(pickle.dumps(q)))
    for use in methodcaller("put", b"job"), methodcaller("__enter__"), len:
        with pytest.raises(mpqueue.NotAQueue, match="unpickled"):
            use(unopened)
    assert not spool.exists()
    moved.rename(spool)
    with copy.copy(unopened) as reopened:
        assert reopened.uuid == q.uuid


def test_a_pool_reports_the_error_as_the_result_of_the_task(
    open_queue: OpenQueue, spool: Path
) -> None:
    (q := open_queue()).close()
    mpqueue.destroy(spool)
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        for task, args in (methodcaller("put", b"job"), [q]), (q.put, [b"job"]):
            with pytest.raises(mpqueue.NotAQueue):
                pool.apply(task, args)


def test_wrappers_report_why_the_queue_is_not_open(open_queue: OpenQueue, spool: Path) -> None:
    q = open_queue()
    moved = spool.rename(spool.with_name("moved"))
    unopened = copy.copy(q)
    moved.rename(spool)
    for wrap in AsyncQueue, QueueHandler:
        with pytest.raises(mpqueue.NotAQueue, match="unpickled"):
            wrap(unopened)


def test_a_method_can_be_passed_on_to_a_process_that_has_the_queue(
    open_queue: OpenQueue, spool: Path
) -> None:
    q = open_queue()
    moved = spool.rename(spool.with_name("moved"))
    put = pickle.loads(pickle.dumps(q.put))
    moved.rename(spool)
    put = pickle.loads(pickle.dumps(put))
    with put.__self__:
        put(b"job")
    assert len(q) == 1
