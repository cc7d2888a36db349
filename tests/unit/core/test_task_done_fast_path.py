"""The fast path of get() and task_done() behaves exactly like the general path."""

import asyncio
import gc
import inspect
import os
import pickle
import random
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from instruments import size
from mpqueue import codecs
from mpqueue._core.stdlib_compat import StdlibMixin
from mpqueue._core.tasks import Tasks
from mpqueue._native import process_key

pytestmark = pytest.mark.filterwarnings("ignore:.*unacked item")


class General(mpqueue.Queue[Any]):
    """A queue that never uses the fast path."""

    get = vars(StdlibMixin)["get"]
    task_done = vars(StdlibMixin)["task_done"]


class Program:
    """The steps of a random program. Every get() outside a generator has the same caller."""

    def __init__(self, q: mpqueue.Queue[Any], other: Any = None) -> None:
        self.q = q
        self.other = other  # An executor whose thread runs no steps itself.
        self.values: list[Any] = []

    def get(self, nowait: bool = False, timeout: Any = 0) -> Any:
        self.values.append(self.q.get_nowait() if nowait else self.q.get(timeout=timeout))
        return self.values[-1]

    def cycle(self) -> None:
        self.get()
        self.done()

    def get_nowait(self) -> Any:
        return self.get(nowait=True)

    def bad_timeout(self) -> None:
        self.get(timeout=-1)

    def done(self) -> None:
        self.q.task_done()
        self.values.pop()

    def done_elsewhere(self) -> None:
        self.other.submit(self.done).result()

    def done_value(self) -> None:
        self.q.task_done(self.values.pop())

    def done_copy(self) -> None:
        self.q.task_done(object())

    def fail(self, kind: type[BaseException] = OSError) -> None:
        done = self.q.task_done  # The method is looked up before the exception is raised.
        try:
            raise kind
        finally:
            done()

    def interrupt(self) -> None:
        self.fail(SystemExit)

    def fail_at_lookup(self) -> None:
        with suppress(OSError):
            try:
                raise OSError
            finally:
                done = self.q.task_done
        done()

    def drain_in_finally(self) -> None:
        try:
            raise OSError
        finally:
            self.cycle()

    def cancel(self, at_lookup: bool = False) -> None:
        async def work() -> Callable[[], None]:
            task: Any = asyncio.current_task()
            task.cancel()
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
            if not at_lookup:
                done()
            return self.q.task_done if at_lookup else int

        done = self.q.task_done
        asyncio.run(work())()

    def cancel_at_lookup(self) -> None:
        self.cancel(at_lookup=True)

    def generate(self, nowait: bool = False) -> None:
        def values() -> Iterator[Any]:
            yield self.q.get_nowait() if nowait else self.q.get(False)
            self.q.task_done()

        list(values())

    def generate_nowait(self) -> None:
        self.generate(nowait=True)

    def done_after_failed_get(self) -> None:
        """Finish the item of another thread, which is an error only if the last get() raised."""
        _outcome(self.undecodable)
        self.other.submit(self.get).result()
        self.done()

    def _discard(self) -> None:
        consumer: Any = self.q._own_consumer()
        consumer._discard_until(consumer._end_seq())

    def run_out(self) -> None:
        self._discard()
        try:
            self.get()
        finally:
            self.q.put_many([b"1"] * 10)

    def undecodable(self) -> None:
        self._discard()
        self.q.put_many([b"{", *[b"[1]"] * 10])
        try:
            self.get()
        except mpqueue.CodecError as error:
            error.item.ack()


STEPS = [name for name in vars(Program) if not name.startswith("_")]
USUAL = ["cycle", "get", "done"] * 6


def _outcome(step: Callable[[], Any]) -> Any:
    try:
        return step()
    except BaseException as error:
        return type(error)


def _run(q: mpqueue.Queue[Any], threads: list[ThreadPoolExecutor], seed: int) -> list[Any]:
    """Run one program with a new consumer, and return everything that it can observe."""
    rng, history, program = random.Random(seed), [], Program(q, threads[2])
    q.put_many([b"[%d]" % number for number in range(10)])
    # The first cycle opens the fast path. The seed then selects each step in turn, both with and
    # without an unfinished item.
    first, unfinished = STEPS[seed // 2 % len(STEPS)], seed % 2
    names = ["cycle", "cycle", *["get"] * unfinished, first, *rng.choices(STEPS + USUAL, k=5)]
    for index, name in enumerate(names):
        thread = index > 2 + unfinished and rng.random() < 0.2
        outcome = threads[thread].submit(_outcome, getattr(program, name)).result()
        history.append((name, thread, outcome, len(q), q.unfinished_tasks))
    tasks = q._tasks.pop(process_key())
    history.append((tasks.unfinished, tasks.delivered, tasks._handed_off, len(tasks._workers)))
    tasks.consumer.close()
    q._set_tasks(None)
    with q.consumer() as consumer:
        for item in consumer.drain():
            history.append((item.body, item.attempts))
            item.ack()
    return [*history, q.stats().dead_items]


@pytest.mark.parametrize("codec", [None, "json"])
@pytest.mark.parametrize(
    "count", [2 * len(STEPS), pytest.param(size(200, full=600), marks=pytest.mark.exhaustive)]
)
def test_both_paths_agree(tmp_path: Path, codec: str | None, count: int) -> None:
    options: Any = {"durability": "none", "segment_size": 1 << 16, "codec": codec, "backoff": ()}
    with (
        mpqueue.Queue(tmp_path / "fast", **options) as fast,
        General(tmp_path / "general", **options) as general,
        ThreadPoolExecutor(1) as one,
        ThreadPoolExecutor(1) as two,
        ThreadPoolExecutor(1) as three,
    ):
        fast._encode = general._encode = None
        threads = [one, two, three]
        for seed in range(count):
            assert _run(fast, threads, seed) == _run(general, threads, seed), f"seed {seed}"


@pytest.mark.parametrize("finish", [Program.done, Program.done_value])
@pytest.mark.parametrize("nowait", [False, True])
def test_one_item_at_a_time_stays_on_the_fast_path(
    open_queue: OpenQueue, nowait: bool, finish: Any
) -> None:
    q, called = open_queue(durability="none"), set()
    q.put_many([b"job"] * 4)
    program = Program(q)
    program.get()
    finish(program)
    previous = sys.getprofile()
    sys.setprofile(lambda frame, *_: called.add(frame.f_globals["__name__"]))
    try:
        for _ in range(2):
            program.get(nowait)
            finish(program)
    finally:
        sys.setprofile(previous)
    assert len(q) == 1 and Tasks.__module__ not in called


@pytest.mark.parametrize("same_thread", [False, True])
def test_an_item_delivered_during_decoding_is_tracked(
    open_queue: OpenQueue, same_thread: bool
) -> None:
    def decode(body: bytes) -> bytes:
        if body == b'"outer"' and same_thread:
            program.get()
        elif body == b'"outer"':
            thread = threading.Thread(target=program.get)
            thread.start()
            thread.join()
        return body

    q = open_queue(codec=SimpleNamespace(name="hooked", encode=codecs.Json().encode, decode=decode))
    q.put_many(["first", "outer", "inner"])
    program = Program(q)
    program.cycle()
    program.cycle()
    assert (len(q), q.unfinished_tasks) == (2, 1)
    q.task_done()
    assert len(q) == 0


def test_a_forked_child_does_not_use_the_fast_path(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put_many([b"job"] * 3)
    program = Program(q)
    program.cycle()
    program.get()
    if (pid := os.fork()) == 0:
        signal.alarm(30)
        os._exit(_outcome(q.task_done) is not ValueError)
    assert os.waitpid(pid, 0)[1] == 0 and len(q) == 2


def test_a_dropped_handle_reports_the_item_and_releases_the_role(spool: Path) -> None:
    program = Program(mpqueue.Queue(spool))
    program.q.put_many([b"first", b"second"])
    program.cycle()
    program.get()
    gc.disable()
    try:
        with pytest.warns(RuntimeWarning, match="1 unacked item"):
            del program
    finally:
        gc.enable()
    with mpqueue.Queue(spool, auto_ack=True) as q:
        assert q.get_nowait() == b"second"


@pytest.mark.parametrize("name", ["get", "task_done"])
def test_bound_methods_are_documented_and_can_be_pickled(open_queue: OpenQueue, name: str) -> None:
    bound, function = getattr(open_queue(), name), getattr(mpqueue.Queue, name)
    assert inspect.getdoc(bound) == inspect.getdoc(function)
    ours, theirs = (inspect.signature(each).parameters.values() for each in (bound, function))
    assert [(p.name, p.default) for p in ours] == [(p.name, p.default) for p in theirs][1:]
    copy = pickle.loads(pickle.dumps(bound))
    copy.__self__.close()
    assert copy.__name__ == name
