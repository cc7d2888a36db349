"""get() and task_done() never ack an unfinished item or stall silently.

A handle that is garbage collected must also release the consumer role.
"""

import asyncio
import gc
import math
import os
import pickle
import random
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import forked
import mpqueue
from conftest import OpenQueue
from mpqueue._core import tasks as _tasks
from mpqueue._native import process_key
from mpqueue.stores import MemoryStore, StoreQueue

Open = Callable[..., Any]
REMEDIES = r"task_done\(value\).*auto_ack=True"


@pytest.fixture(params=["files", "store"])
def opener(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Open]:
    if request.param == "store":
        yield partial(StoreQueue, MemoryStore())
    else:
        yield partial(mpqueue.Queue, tmp_path / "queue")
        mpqueue.destroy(tmp_path / "queue")


@pytest.fixture
def no_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_tasks, "STALL_WARN_SECONDS", 0)
    monkeypatch.setattr(_tasks, "SLOW_WARN_SECONDS", 0)


@pytest.fixture(autouse=True)
def _no_timed_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make get() pause only after a number of items, however slowly the test runs."""
    monkeypatch.setattr(_tasks, "PAUSE_AFTER_SECONDS", math.inf)


def expire_lease(q: Any) -> None:
    """End the lease of the only unfinished item."""
    q._tasks[process_key()]._sole[0].extend_lease(1e-6)


def jobs(count: int) -> list[bytes]:
    return [b"job %d" % number for number in range(count)]


@pytest.mark.parametrize("seed", range(6))
def test_only_items_known_to_be_finished_are_acked(opener: Open, seed: int) -> None:
    rng = random.Random(seed)
    unacked, running, deferred = set(jobs(60)), [], set()
    with opener() as q, ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as two:
        q.put_many(jobs(60))
        for _ in range(60):
            thread = rng.choice([one, two])
            if not running or rng.random() < 0.5:
                running.append(thread.submit(q.get_nowait).result())
                continue
            value = running.pop(rng.randrange(len(running)))
            if rng.random() < 0.3:
                thread.submit(q.task_done, value).result()
                unacked.remove(value)
            else:
                thread.submit(q.task_done).result()
                deferred.add(value)
            if not running:
                unacked -= deferred
            assert (len(q), q.unfinished_tasks) == (len(unacked), len(unacked - deferred))
    with opener(auto_ack=True) as q:
        assert {q.get() for _ in range(len(q))} == unacked
        assert len(q) == 0


@pytest.mark.parametrize("earlier_jobs", [0, 2])
@pytest.mark.parametrize("sealed", [False, True])
def test_an_idle_worker_cannot_finish_the_job_of_another(
    opener: Open, earlier_jobs: int, sealed: bool
) -> None:
    def poll() -> Any:
        with suppress(mpqueue.Empty):
            return q.get_nowait()

    def work() -> None:
        try:
            poll()
        finally:
            q.task_done()

    with opener() as q, ThreadPoolExecutor(1) as idle:
        q.put_many(jobs(1 + earlier_jobs))
        q.get()
        if sealed:
            q.seal()
        for _ in range(earlier_jobs):
            idle.submit(work).result()
        with pytest.raises(ValueError, match="belong to other threads"):
            idle.submit(work).result()
        assert (len(q), q.unfinished_tasks) == (1 + earlier_jobs, 1)
        q.task_done()
        assert (len(q), len(q.dead)) == (0, 0)


def test_a_batch_that_ends_with_empty_can_be_finished(opener: Open) -> None:
    def work() -> None:
        batch = []
        with suppress(mpqueue.Empty):
            while True:
                batch.append(q.get_nowait())
        for _ in batch:
            q.task_done()

    with opener() as q, ThreadPoolExecutor(1) as worker:
        q.put_many(jobs(4))
        q.get()
        worker.submit(work).result()
        q.task_done()
        assert len(q) == 0


def test_a_thread_that_found_no_item_can_still_finish_a_hand_off(opener: Open) -> None:
    async def wait_in_a_thread() -> None:
        with pytest.raises(mpqueue.Empty):
            q.get_nowait()
        q.put(b"job")
        await asyncio.to_thread(q.get)
        q.task_done()

    with opener() as q, ThreadPoolExecutor(1) as pool:
        assert isinstance(pool.submit(lambda: q.get(block=False)).exception(), mpqueue.Empty)
        q.put_many(jobs(2))
        q.get()
        pool.submit(lambda: q.task_done(...)).result()
        value = pool.submit(q.get).result()
        with pytest.raises(mpqueue.Empty):
            q.get_nowait()
        q.task_done(value)
        asyncio.run(wait_in_a_thread())
        assert len(q) == 0


def test_values_are_matched_by_identity(opener: Open) -> None:
    with opener(codec="json") as q:
        q.put_many([None, None, [1]])
        values = [q.get() for _ in range(3)]
        with pytest.raises(ValueError, match="not a copy"):
            q.task_done([1])
        for left, value in zip((2, 1, 0), values, strict=True):
            q.task_done(value)
            assert len(q) == left


@pytest.mark.extended
def test_get_pauses_so_that_a_busy_pool_acks(opener: Open, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_tasks, "PAUSE_SECONDS", 60)
    monkeypatch.setattr(_tasks, "PAUSE_MAX_SECONDS", 60)
    with opener() as q, ThreadPoolExecutor(1) as worker:
        q.put_many(jobs(_tasks.PAUSE_AFTER_ITEMS + 3))
        q.get()
        for _ in range(_tasks.PAUSE_AFTER_ITEMS + 1):
            worker.submit(q.get, timeout=0.001).result()  # A pause must not cause Empty.
            worker.submit(q.task_done).result()
        paused = worker.submit(q.get)
        with pytest.raises(TimeoutError):
            paused.result(0.05)
        q.task_done()
        paused.result()
        assert len(q) == 1


def test_one_slow_job_pauses_get_only_once(opener: Open, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_tasks, "PAUSE_AFTER_ITEMS", 2)
    monkeypatch.setattr(_tasks, "PAUSE_SECONDS", 0.001)
    with opener() as q, ThreadPoolExecutor(1) as slow:
        q.put_many(jobs(30))
        slow.submit(q.get).result()
        for number in range(29):
            if number == 3:  # From now on, a pause would make the test time out.
                monkeypatch.setattr(_tasks, "PAUSE_SECONDS", 3600)
                monkeypatch.setattr(_tasks, "PAUSE_MAX_SECONDS", 3600)
            q.get()
            q.task_done()
        slow.submit(q.task_done).result()
        assert len(q) == 0


@pytest.mark.parametrize("only_one_missing", [False, True])
def test_missing_task_done_warns_and_then_raises(
    opener: Any, only_one_missing: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def consume(count: int) -> None:
        for _ in range(count):
            q.get_nowait()
            if only_one_missing:
                q.task_done()

    monkeypatch.setattr(_tasks, "UNACKED_MAX", 1536)
    with opener() as q:
        q.put_many(jobs(2000))
        q.get()
        with pytest.warns(RuntimeWarning, match=REMEDIES):
            consume(1100)
        with pytest.raises(mpqueue.UnfinishedTasks, match=REMEDIES) as raised:
            consume(2000)
        raised.match("its limit of 1,536 unacked items")
        assert len(q) == 2000


def test_items_without_task_done_do_not_accumulate_forever(
    opener: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_tasks, "UNACKED_MAX", 10)
    with opener() as q:
        q.put_many(jobs(100))
        with pytest.raises(mpqueue.UnfinishedTasks, match=REMEDIES):
            for _ in range(50):
                q.task_done(q.get_nowait())
                q.get_nowait()


def test_interrupted_items_do_not_accumulate_forever(
    opener: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_tasks, "UNACKED_MAX", 10)
    with opener() as q:
        q.put_many(jobs(11))
        for _ in range(10):
            with suppress(KeyboardInterrupt):
                try:
                    q.get_nowait()
                    raise KeyboardInterrupt
                finally:
                    q.task_done()
        for job in jobs(11):
            assert q.get_nowait() == job
            q.task_done()


@pytest.mark.usefixtures("no_grace")
def test_a_producer_blocked_by_unacked_items_is_reported(opener: Open) -> None:
    with ThreadPoolExecutor(1) as producer, opener(capacity=3) as q:
        q.put_many(jobs(2))
        first, _ = q.get(), q.get()
        producer.submit(q.put_many, jobs(2))
        with pytest.raises(RuntimeWarning, match=REMEDIES):  # Warnings are errors in this suite.
            q.get(timeout=60)
        q.task_done(first)
        assert q.get() == b"job 0"


@pytest.mark.usefixtures("no_grace")
def test_a_put_blocked_by_its_own_thread_raises(opener: Open) -> None:
    with opener(capacity=1) as q, ThreadPoolExecutor(1) as unrelated:
        unrelated.submit(int).result()  # An idle thread must not turn the error into a stall.
        q.put(b"first")
        q.get()
        with pytest.warns(RuntimeWarning), pytest.raises(mpqueue.UnfinishedTasks, match=REMEDIES):
            q.put(b"second")
        assert len(q) == 1


def test_a_single_thread_does_not_wait_for_its_own_ack(open_queue: OpenQueue) -> None:
    q = open_queue(capacity=2)
    q.put_many(jobs(2))
    code = "q.task_done(q.get()); q.put(b''); q.get(); q.get(); q.get()"
    command = [sys.executable, "-c", f"import mpqueue; q = mpqueue.Queue({q.path!r}); {code}"]
    result = forked.run(command, capture_output=True, timeout=60, check=False)
    assert b"UnfinishedTasks" in result.stderr


@pytest.mark.usefixtures("no_grace")
def test_a_slow_worker_is_not_an_error(opener: Open) -> None:
    with opener(capacity=1) as q, ThreadPoolExecutor(1) as worker:
        q.put(b"slow")
        worker.submit(q.get).result()
        with pytest.raises(mpqueue.Empty):
            q.get(timeout=0.01)


def test_deferred_acks_do_not_cause_endless_redelivery(opener: Open) -> None:
    with opener(lease_timeout=0.05) as q:
        q.put(b"fails once")
        assert q.get() == q.get()
        q.task_done()
        with pytest.raises(mpqueue.UnfinishedTasks, match="lease"):
            q.get()
        assert len(q) == 1
        q.task_done()
        assert len(q) == 0


def _shorten_leases(q: Any) -> None:
    if isinstance(q, StoreQueue):
        q.lease_timeout = 0.05
    else:
        q.set_options(lease_timeout=0.05)


def test_finished_items_do_not_expire_behind_a_slow_job(
    opener: Open, caplog: pytest.LogCaptureFixture
) -> None:
    with opener(max_attempts=1) as q, ThreadPoolExecutor(1) as slow:
        q.put_many(jobs(4))
        slow.submit(q.get).result()
        for number in range(1, 4):
            assert q.get() == b"job %d" % number
            q.task_done()
            _shorten_leases(q)
        for _ in range(2):
            with pytest.raises(mpqueue.Empty):
                q.get(timeout=0.1)
        slow.submit(q.task_done).result()
        assert (len(q), len(q.dead)) == (0, 0)
    [warning] = caplog.messages
    assert "lease_timeout (0.05 s)" in warning
    assert "task_done(value)" in warning


def test_an_interrupted_item_gets_its_lease_back(opener: Open) -> None:
    with opener(lease_timeout=600) as q:
        q.put_many(jobs(2))
        first, _ = q.get(), q.get()
        q.task_done()
        _shorten_leases(q)
        with suppress(KeyboardInterrupt):
            try:
                raise KeyboardInterrupt
            finally:
                q.task_done(first)
        assert q.get(timeout=30) == first
        q.task_done()


@pytest.mark.parametrize("end", ["shutdown", "seal"])
def test_get_ends_without_waiting_for_task_done(opener: Open, end: str) -> None:
    with opener() as q:
        q.put(b"last")
        q.get()
        assert not q.is_shutdown
        thread = threading.Thread(target=getattr(q, end))
        thread.start()
        with pytest.raises(mpqueue.Sealed):
            q.get(timeout=60)
        thread.join()
        assert (q.is_shutdown, q.unfinished_tasks) == (end == "shutdown", 1)
        q.task_done()
        assert q.join(0)


def test_immediate_shutdown_counts_only_delivered_items(opener: Open) -> None:
    with opener() as q:
        q.put_many(jobs(3))
        q.get()
        q.shutdown(immediate=True)
        assert q.unfinished_tasks == 1
        q.task_done()
        assert (q.unfinished_tasks, len(q)) == (0, 2)


def test_auto_ack_survives_pickling_and_fork(open_queue: OpenQueue) -> None:
    q = open_queue(auto_ack=True)
    q.put_many(jobs(3))
    with pickle.loads(pickle.dumps(q)) as copy:
        copy.get()
        copy.task_done()
        copy.get()
    if (pid := os.fork()) == 0:
        try:
            q.get_nowait()
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    assert len(q) == 0


@pytest.mark.parametrize("codec", [None, "bytes+zstd", "aes"])
def test_a_dropped_handle_releases_the_role(opener: Open, codec: Any) -> None:
    if codec == "aes":
        codec = mpqueue.codecs.Aes("bytes", keys={1: bytes(range(32))})
    gc.disable()
    try:
        q = opener(codec=codec)
        q.put_many(jobs(3))
        q.consumer().reserve().dead_letter()
        assert len(q.dead) == 1
        q.task_done(q.get())
        q.get()
        q.checkpoint()
        dropped = weakref.ref(q)
        del q
        assert dropped() is None
        assert opener(codec=codec).get_nowait() == b"job 2"
        assert opener(codec=codec).dead.redrive() == 1
    finally:
        gc.enable()


def interrupt(q: Any, kind: type[BaseException], value: Any = ...) -> None:
    with pytest.raises(kind):
        try:
            raise kind
        finally:
            q.task_done(value)


@pytest.mark.parametrize("named", [False, True])
@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, asyncio.CancelledError])
def test_interrupted_work_counts_for_join_but_is_not_acked(
    opener: Open, kind: Any, named: bool
) -> None:
    with opener() as q:
        q.put_many(jobs(3))
        first, _ = q.get(), q.get()
        interrupt(q, kind, first if named else ...)
        q.task_done()
        assert not q.join(0)
        q.task_done(q.get())
        assert q.join(0) and q.unfinished_tasks == 0
    with opener(auto_ack=True) as q:
        assert [q.get() for _ in range(len(q))] == jobs(1 if named else 2)


def dead_bodies(q: Any) -> list[bytes]:
    return sorted(letter.body for letter in q.dead)


@pytest.mark.parametrize("named", [False, True])
def test_failed_work_is_dead_lettered(
    opener: Open, named: bool, caplog: pytest.LogCaptureFixture
) -> None:
    with opener() as q:
        q.put(b"job")
        value = q.get()
        interrupt(q, ValueError, value if named else ...)
        assert q.join(0) and len(q) == 0
        assert dead_bodies(q) == [b"job"]
    assert "ValueError" in caplog.text and "dead-lettered" in caplog.text


def test_only_a_propagating_exception_is_a_failure(opener: Open) -> None:
    def handled() -> None:
        try:
            raise mpqueue.Empty
        except mpqueue.Empty:
            for _ in range(1):
                q.task_done()

    def handled_before_finally() -> None:
        try:
            raise OSError
        except OSError:
            pass
        finally:
            q.task_done()

    def raised_again() -> None:
        try:
            raise OSError
        except OSError:
            q.task_done()
            raise

    def in_exit_stack() -> None:
        with ExitStack() as stack:
            stack.callback(q.task_done)
            raise OSError

    @contextmanager
    def finishing() -> Iterator[None]:
        try:
            yield
        finally:
            q.task_done()

    def in_context_manager() -> None:
        with finishing():
            raise OSError

    def drained_in_finally() -> None:
        q.task_done()
        try:
            raise OSError
        finally:
            q.put(b"drained")
            q.get()
            q.task_done()

    failing = [in_context_manager, in_exit_stack, raised_again]
    with opener() as q:
        for work in [handled, handled_before_finally, drained_in_finally, *failing]:
            q.put(work.__name__.encode())
            q.get()
            with suppress(OSError):
                work()
        assert len(q) == 0
        assert dead_bodies(q) == [work.__name__.encode() for work in failing]


@pytest.mark.parametrize("handed_off", [False, True])
def test_a_deferred_failure_dead_letters_every_candidate(opener: Open, handed_off: bool) -> None:
    with opener() as q, ThreadPoolExecutor(1) as worker:
        q.put_many(jobs(3))
        q.get()
        for finish in (partial(interrupt, q, ValueError), q.task_done):
            q.get() if handed_off else worker.submit(q.get).result()
            worker.submit(finish).result()
        q.task_done()
        assert len(q) == 0
        assert dead_bodies(q) == jobs(2)  # The last item was delivered after the failure.


def test_failed_work_stays_queued_if_it_cannot_be_dead_lettered(open_queue: OpenQueue) -> None:
    q = open_queue()
    Path(q.path, "dead").write_bytes(b"not a directory")
    q.put(b"job")
    interrupt(q, ValueError, q.get())
    assert q.join(0) and len(q) == 1


@pytest.mark.parametrize("kind", [asyncio.CancelledError, ValueError])
def test_task_done_in_another_thread_sees_the_exception(opener: Open, kind: Any) -> None:
    async def work() -> None:
        await asyncio.to_thread(q.get)
        try:
            raise kind
        finally:
            await asyncio.to_thread(q.task_done)

    with opener() as q:
        q.put(b"job")
        with pytest.raises(kind):
            asyncio.run(work())
        assert q.join(0) == (kind is ValueError)  # A canceled job is nacked, so it is unfinished.
        assert (len(q), len(q.dead)) == ((0, 1) if kind is ValueError else (1, 0))


@pytest.mark.parametrize("style", ["caught", "caught, in a thread", "callback"])
def test_a_cancellation_that_does_not_propagate_prevents_the_ack(opener: Open, style: str) -> None:
    async def work(batch: list[bytes]) -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        if style == "caught":
            for value in batch:
                q.task_done(value)
        elif style != "callback":
            await asyncio.gather(*[asyncio.to_thread(q.task_done, value) for value in batch])

    async def main() -> None:
        task = asyncio.create_task(work([q.get(), q.get()]))
        for _ in range(2 * (style == "callback")):
            task.add_done_callback(lambda _: q.task_done())
        await asyncio.sleep(0)

    with opener() as q:
        q.put_many(jobs(2))
        asyncio.run(main())
        assert q.join(0) and len(q) == 2


def test_a_task_that_recovers_from_a_cancellation_acks_again(opener: Open) -> None:
    async def work() -> None:
        task: Any = asyncio.current_task()
        task.cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0)
        q.task_done(q.get())
        value = await asyncio.to_thread(q.get)
        q.task_done(value)

    with opener() as q:
        q.put_many(jobs(2))
        asyncio.run(work())
        assert len(q) == 0


def test_a_generator_cannot_ack_because_it_was_resumed(opener: Open) -> None:
    def plain() -> Iterator[Any]:
        while True:
            yield q.get()
            q.task_done()

    def named_in_finally() -> Iterator[Any]:
        for value in iter(q.get_nowait, None):
            try:
                yield value
            finally:
                q.task_done(value)

    def batched() -> Iterator[Any]:
        batch = [q.get(), q.get()]
        yield from batch
        for _ in batch:
            q.task_done()

    def finishes_first() -> Iterator[Any]:
        for value in iter(q.get, b"job 9"):
            q.task_done()
            yield value

    @contextmanager
    def next_job() -> Iterator[Any]:
        yield q.get()
        q.task_done()

    with opener() as q:
        q.put_many(jobs(10))
        with next_job():
            pass
        assert list(finishes_first()) == jobs(9)[1:]
        q.task_done()
        q.put_many(jobs(10))
        for generator in (plain, named_in_finally, batched):
            with pytest.raises(mpqueue.UnsettledItem, match=r"can yield between.*`async def`"):
                list(generator())
        assert (len(q), len(q.dead)) == (10, 0)


def test_an_interrupt_handler_can_drain_the_queue(opener: Open) -> None:
    with opener() as q:
        q.put(b"job")
        try:
            raise KeyboardInterrupt
        except KeyboardInterrupt:
            q.task_done(q.get())
        assert len(q) == 0


def test_interrupted_work_is_redelivered_when_it_blocks_the_queue(opener: Open) -> None:
    with opener(capacity=1) as q:
        q.put(b"job")
        interrupt(q, asyncio.CancelledError, q.get())
        assert q.get_nowait() == b"job"
        assert not q.join(0)
        q.task_done()
        assert len(q) == 0


@pytest.mark.extended
@pytest.mark.parametrize("end", ["q.close()", "pass"])
@pytest.mark.parametrize("queue", ["Queue(sys.argv[1])", "StoreQueue(MemoryStore())"])
def test_an_unacked_sentinel_is_reported_once(open_queue: OpenQueue, queue: str, end: str) -> None:
    code = "import sys; from mpqueue import Queue; from mpqueue.stores import *; "
    code += f"q = {queue}; q.put(b'stop'); q.get(); {end}"
    command = [sys.executable, "-c", code, open_queue().path]
    errors = forked.run(command, capture_output=True, timeout=60, check=True).stderr
    assert errors.count(b"Warning") == errors.count(b"including a sentinel") == 1
    assert b"Error" not in errors


@pytest.mark.usefixtures("no_grace")
def test_a_slow_job_in_an_executor_is_not_an_error(opener: Open) -> None:
    with opener(capacity=2) as q, ThreadPoolExecutor(1) as worker:
        q.put_many(jobs(2))
        q.get(), q.get()
        worker.submit(q.task_done).result()
        with pytest.raises(mpqueue.Empty):
            q.get(timeout=0.01)


@pytest.mark.parametrize("same_thread", [False, True])
def test_a_redelivered_interned_value(opener: Open, same_thread: bool) -> None:
    with opener(codec="json", lease_timeout=3600) as q, ThreadPoolExecutor(1) as other:
        q.put(1)
        q.get() if same_thread else other.submit(q.get).result()
        expire_lease(q)
        q.get()
        if same_thread:
            q.task_done(1)
        else:
            other.submit(q.task_done, 1).result()
            assert len(q) == 1
        q.task_done(1)
        assert len(q) == 0


def test_waiting_for_more_items_reports_an_interrupted_item(
    opener: Open, caplog: pytest.LogCaptureFixture
) -> None:
    with opener() as q:
        q.put(b"job")
        q.get()
        interrupt(q, KeyboardInterrupt)
        for _ in range(2):
            with pytest.raises(mpqueue.Empty):
                q.get_nowait()
        assert caplog.text.count("task_done() did not ack 1 item") == 1
        with pytest.warns(RuntimeWarning, match="1 unacked item"):
            q.close()


def test_join_with_auto_ack_waits_for_task_done(opener: Open) -> None:
    with opener(auto_ack=True) as q:
        q.put_many(jobs(2))
        q.get(), q.get()
        assert not q.join(0) and q.unfinished_tasks == 2
        q.task_done()
        assert not q.join(0)
        q.task_done()
        assert q.join(0)


@pytest.mark.parametrize("auto_ack", [False, True])
def test_join_raises_instead_of_waiting_for_its_own_thread(
    opener: Open, auto_ack: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpqueue._core.stdlib_compat.STALL_WARN_SECONDS", 0)
    monkeypatch.setattr(threading, "active_count", lambda: 1)
    monkeypatch.setattr(sys, "_current_frames", lambda: {0: None})
    with opener(auto_ack=auto_ack) as q:
        q.put(b"job")
        q.get()
        with pytest.raises(mpqueue.UnfinishedTasks, match="task_done"):
            q.join()
        q.task_done()
        assert q.join()


@pytest.mark.parametrize("links", [1, 3])
def test_put_raises_instead_of_waiting_for_its_own_consumer(
    opener: Open, monkeypatch: pytest.MonkeyPatch, links: int
) -> None:
    monkeypatch.setattr("mpqueue._core.stdlib_compat.STALL_WARN_SECONDS", 0)
    monkeypatch.setattr("mpqueue._util.threads.is_only_thread", lambda: True)
    monkeypatch.delitem(sys.modules, "greenlet", raising=False)
    monkeypatch.setattr("mpqueue.stores.producer.POLL_S", 0.01)
    with opener(capacity=links) as q, q.consumer() as consumer:
        q.put(b"page")
        with consumer.reserve(), pytest.raises(mpqueue.Full, match="also the consumer"):
            q.put(b"link") if links == 1 else q.put_many([b"link"] * links)
        assert len(q) == 0


@pytest.mark.filterwarnings("ignore:.*no matching task_done")
@pytest.mark.parametrize("executor", [False, True], ids=["worker threads", "executor"])
def test_deferred_acks_behind_a_slow_job_do_not_stop_deliveries(
    opener: Open, monkeypatch: pytest.MonkeyPatch, executor: bool
) -> None:
    monkeypatch.setattr(_tasks, "UNACKED_MAX", 10)
    with opener() as q, ThreadPoolExecutor(1) as other:
        q.put_many([b"slow", *jobs(100)])
        assert (q.get() if executor else other.submit(q.get).result()) == b"slow"
        for job in jobs(100):
            assert q.get_nowait() == job
            other.submit(q.task_done).result() if executor else q.task_done()
        assert len(q) == 101
        other.submit(q.task_done).result()
        assert len(q) == 0


def test_redrive_raises_instead_of_waiting_for_its_own_consumer(
    opener: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpqueue._core.stdlib_compat.STALL_WARN_SECONDS", 0)
    monkeypatch.setattr("mpqueue._util.threads.is_only_thread", lambda: True)
    monkeypatch.delitem(sys.modules, "greenlet", raising=False)
    with opener(capacity=1) as q, q.consumer() as consumer:
        for job in jobs(2):
            q.put(job)
            consumer.reserve().dead_letter("failed")
        with pytest.raises(mpqueue.Full, match=r"also the consumer.*1 dead letter was moved"):
            q.dead.redrive(timeout=None)
        assert (len(q), len(q.dead)) == (1, 1)


@pytest.mark.usefixtures("no_grace")
def test_a_long_delay_does_not_hide_a_blocked_put(opener: Open) -> None:
    with opener(capacity=2) as q:
        q.put(b"reminder", delay=86_400)
        q.put(b"first")
        q.get()
        with pytest.warns(RuntimeWarning), pytest.raises(mpqueue.UnfinishedTasks):
            q.put(b"second")
        q.task_done()


def test_a_batch_above_the_capacity_names_the_capacity(opener: Open) -> None:
    with opener(capacity=5) as q, pytest.raises(mpqueue.TooLarge, match="capacity is 5"):
        q.put_many(jobs(10))
