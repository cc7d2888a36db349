"""An unpickled handle reports a missing queue when it is used, and never creates one."""

import copy
import multiprocessing
import pickle
from operator import methodcaller
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue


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
