"""An orderly shutdown costs unprocessed items no attempt, but a failure always costs one."""

import signal
import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import forked
import mpqueue
from conftest import OpenQueue
from mpqueue.stores import MemoryStore, StoreQueue

Open = Callable[[], Any]
SHUTDOWNS = [KeyboardInterrupt(), SystemExit(), SystemExit(0), SystemExit(130), SystemExit(143)]
FAILURES = [KeyError(), SystemExit(1), SystemExit("bad item"), GeneratorExit()]


@pytest.fixture(params=["files", "store"])
def opener(request: pytest.FixtureRequest, spool: Path) -> Open:
    """Return a function that opens a queue with three items."""
    kind, where = (
        (StoreQueue, MemoryStore()) if request.param == "store" else (mpqueue.Queue, spool)
    )
    reopen = partial(kind, where, max_attempts=9, codec="json")
    with reopen() as q:
        q.put_many([1, 2, 3])
    return reopen


def attempts_used(opener: Open) -> list[int]:
    with opener() as q, q.consumer() as c:
        return [item.attempts for item in c.peek_many(9)]


@pytest.mark.parametrize("closes", ["consumer", "queue"])
@pytest.mark.parametrize("read", ["value", "body", "headers", "key"])
def test_only_items_that_were_read_use_an_attempt(opener: Open, read: str, closes: str) -> None:
    with opener() as q:
        c = q.consumer()
        items = c.reserve_many(3)
        getattr(items[1], read)
        assert [(item.id, item.seq, item.attempts, repr(item)) for item in items]
        (c if closes == "consumer" else q).close()
        with pytest.raises(mpqueue.Closed):
            items[0].ack()
    assert attempts_used(opener) == [0, 1, 0]


@pytest.mark.filterwarnings("ignore:.*dropped without ack")
def test_breaking_out_of_a_batch_costs_the_rest_no_attempt(opener: Open) -> None:
    with opener() as q, q.consumer() as c:
        for item in c.reserve_many(3):
            item.ack()
            break
    assert attempts_used(opener) == [0, 0]


@pytest.mark.each_value
@pytest.mark.parametrize("in_block", [False, True])
@pytest.mark.parametrize("error", SHUTDOWNS + FAILURES, ids=repr)
def test_only_a_failure_costs_the_current_item_an_attempt(
    opener: Open, error: BaseException, in_block: bool
) -> None:
    with pytest.raises(type(error)), opener() as q, q.consumer() as c:
        items = c.reserve_many(3)
        with items[0] if in_block else nullcontext():
            assert in_block or items[0].value == 1
            raise type(error)(*error.args)
    assert attempts_used(opener) == [error in FAILURES, 0, 0]


def test_exiting_because_of_an_error_is_a_failure(opener: Open) -> None:
    with pytest.raises(SystemExit), opener() as q, q.consumer() as c:
        item = c.reserve()
        try:
            len(item.value)
        except TypeError:
            sys.exit()
    assert attempts_used(opener) == [1, 0, 0]


def test_interrupted_get_uses_no_attempt(opener: Open) -> None:
    with pytest.raises(KeyboardInterrupt), opener() as q:
        q.get()
        raise KeyboardInterrupt
    assert attempts_used(opener) == [0, 0, 0]


@pytest.mark.parametrize(("error", "used"), [(KeyboardInterrupt, 0), (KeyError, 1)])
def test_buffer_block(open_queue: OpenQueue, error: type[BaseException], used: int) -> None:
    q = open_queue()
    q.put_many([b"a", b"b"])
    with q.consumer() as c:
        with pytest.raises(error), c.reserve_buffer(2):
            raise error
        assert [item.attempts for item in c.peek_many(2)] == [used, used]


@pytest.mark.parametrize(("error", "used"), [(KeyboardInterrupt, 0), (KeyError, 1)])
def test_buffer_outside_a_block(spool: Path, error: type[BaseException], used: int) -> None:
    with pytest.raises(error), mpqueue.Queue(spool, max_attempts=9) as q, q.consumer() as c:
        q.put_many([b"a", b"b", b"c"])
        batch = c.reserve_buffer(3).__enter__()
        batch.ack(positions=0)
        raise error
    with pytest.raises(mpqueue.ConsumerGone):
        batch.__exit__(None, None, None)
    assert attempts_used(partial(mpqueue.Queue, spool)) == [used, used]


@pytest.mark.filterwarnings("ignore:.*dropped without ack")
@pytest.mark.parametrize(("error", "used"), [(KeyboardInterrupt, 0), (KeyError, 1)])
def test_buffer_dropped_by_an_exception(
    open_queue: OpenQueue, error: type[BaseException], used: int
) -> None:
    def fail() -> None:
        raise error

    q = open_queue()
    q.put(b"a")
    with q.consumer() as c:
        with pytest.raises(error):
            print(c.reserve_buffer(1), fail())
        assert [item.attempts for item in c.peek_many(1)] == [used]


WORKER = """
import mpqueue, signal, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
consumer = mpqueue.Queue(sys.argv[1]).consumer()
for item in consumer.reserve_many(100):
    with item:
        if item.body == b"10":
            exec(sys.argv[2])
"""


@pytest.mark.parametrize(
    ("action", "status", "dead"),
    [
        ("signal.raise_signal(signal.SIGTERM)", 0, []),
        ("signal.raise_signal(signal.SIGINT)", -signal.SIGINT, []),
        ("1 / 0", 1, [b"10"]),
    ],
)
def test_program_that_exits_in_the_middle_of_a_batch(
    open_queue: OpenQueue, action: str, status: int, dead: list[bytes]
) -> None:
    q = open_queue(max_attempts=1)
    q.put_many([b"%d" % number for number in range(100)])
    done = forked.run([sys.executable, "-P", "-c", WORKER, q.path, action], capture_output=True)
    assert done.returncode == status, done.stderr
    with q.consumer() as c:
        assert [item.attempts for item in c.drain(ack="on_read")] == [1] * (90 - len(dead))
    assert [letter.body for letter in q.dead] == dead


def test_ctrl_c_costs_no_attempt_if_the_handle_is_never_closed(spool: Path) -> None:
    with mpqueue.Queue(spool) as q:
        q.put(b"job")
        script = "import mpqueue, sys; q = mpqueue.Queue(sys.argv[1]); q.get(); "
        script += "raise KeyboardInterrupt"
        forked.run([sys.executable, "-P", "-c", script, spool], capture_output=True)
        with q.consumer() as c, c.reserve() as item:
            assert (item.attempts, q.stats().items_delivered) == (1, 2)
