"""Items that expire, are canceled or are changed while the application holds them."""

import asyncio
import contextlib
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

import mpqueue
from mpqueue import pipeline
from mpqueue._checks import blame, uncommitted
from mpqueue.aio import AsyncQueue
from mpqueue.stores import SqliteStore, StoreQueue


@pytest.fixture(params=["queue", "store"])
def opener(request, tmp_path):
    if request.param == "queue":
        yield lambda **options: mpqueue.Queue(tmp_path / "q", **options)
    else:
        with contextlib.closing(SqliteStore(tmp_path / "s")) as store:
            yield lambda **options: StoreQueue(store, **options)


@pytest.mark.parametrize("progress", [False, True])
def test_a_loop_raises_if_leases_keep_expiring_without_an_ack(opener, progress):
    with opener(lease_timeout=600) as q, q.consumer() as consumer:
        q.put_many([b"x"] * 40)
        loop = iter(consumer)
        for _ in range(2):
            held = [next(loop) for _ in range(len(q))]
            if progress:
                held.pop().ack()
            for item in held:
                item.extend_lease(0)
        if progress:
            next(loop).ack()
        else:
            with pytest.raises(mpqueue.UnsettledItem, match="semaphore"):
                next(loop)
            assert len(q) == 40


@pytest.mark.parametrize("named", [False, True])
def test_task_done_nacks_a_job_that_timed_out(opener, named):
    async def handle(value):
        async with asyncio.timeout(0):
            try:
                await asyncio.Event().wait()
            finally:
                q.task_done(*[value] * named)

    with opener() as q:
        q.put(b"x")
        with pytest.raises(TimeoutError):
            asyncio.run(handle(q.get()))
        assert not q.join(0)
        assert q.stats().items_nacked == 1


def test_entering_an_acked_item_is_logged_once_per_consumer(opener, caplog):
    def handle(item):
        with item:
            pass

    with opener() as q, ThreadPoolExecutor(1) as executor:
        for count in (1, 2):
            q.put_many([b"x"] * 3)
            with q.consumer() as consumer:
                items = consumer.reserve_many(3)
                for item in items:
                    handle(item)
                if count == 1:
                    assert type(executor.submit(handle, item).exception()) is mpqueue.StaleItem
                    assert "only in the code that does the work" in caplog.text
            for item in items:  # A worker may start after the consumer has closed.
                assert executor.submit(handle, item).exception()
            assert len(caplog.records) == count


def test_a_worker_that_enters_before_the_first_block_ends_settles_the_item(opener, caplog):
    with opener() as q, q.consumer() as consumer, ThreadPoolExecutor(1) as worker:
        q.put(b"x")
        with consumer.reserve() as item:
            worker.submit(item.__enter__).result()
        assert not item.settled
        worker.submit(item.__exit__, KeyError, KeyError(), None).result()
        assert (len(q), q.stats().items_nacked, caplog.text) == (1, 1, "")


def test_a_worker_that_enters_during_the_ack_is_logged(opener, caplog, monkeypatch):
    with opener() as q, q.consumer() as consumer, ThreadPoolExecutor(1) as worker:
        q.put(b"x")
        with consumer.reserve() as item:
            uncommitted.count_put()  # Make the block call refuse_uncommitted() before its ack.
            monkeypatch.setattr(
                uncommitted, "refuse_uncommitted", lambda _: worker.submit(item.__enter__).result()
            )
        assert "only in the code that does the work" in caplog.text


def test_changes_to_headers_last_for_one_delivery(opener):
    with opener() as q, q.consumer() as consumer:
        q.put(b"x", headers={"token": "secret"})
        item = consumer.reserve()
        del item.headers["token"]
        assert json.dumps(item.headers) == "{}"
        item.release()
        assert consumer.take().headers == {"token": "secret"}


def test_changed_headers_are_forwarded_and_keep_the_identity(tmp_path):
    with mpqueue.Queue(tmp_path / "q") as q, q.consumer() as consumer:
        q.put(b"x")
        pipeline.forward(consumer.reserve(), q, b"y")
        item = consumer.reserve()
        identity = pipeline.identity(item)
        item.headers["stage"] = "b"
        assert pipeline.identity(item) == identity
        pipeline.forward(item, q, b"z")
        assert consumer.take().headers["stage"] == "b"


def _fail_block(item, _):
    item.__exit__(ValueError, ValueError(), None)


@pytest.mark.parametrize("closed", ["consumer", "queue"])
@pytest.mark.parametrize(
    "use",
    [
        lambda item, _: item.__enter__(),
        lambda item, _: item.__exit__(None, None, None),
        _fail_block,
        lambda item, _: item.ack(),
        lambda item, consumer: consumer.ack(item),
        lambda item, consumer: consumer.ack_many([item]),
    ],
    ids=["enter", "exit", "fail", "ack", "consumer.ack", "ack_many"],
)
def test_using_items_after_the_close_warns_once(opener, use, closed, caplog, monkeypatch):
    monkeypatch.setattr(blame, "was_signaled", lambda: False, raising=False)
    with opener() as q, q.consumer() as consumer:
        q.put_many([b"a", b"b"])
        items = consumer.reserve_many(2)
        (consumer if closed == "consumer" else q).close()
    for item in items:
        with contextlib.suppress(mpqueue.Closed):
            use(item, consumer)
    [warning] = caplog.messages
    assert "Wait for the workers before closing the consumer" in warning


@pytest.mark.parametrize("method", ["__enter__", "ack"])
def test_using_a_buffer_after_the_close_warns(open_queue, method, caplog, monkeypatch):
    monkeypatch.setattr(blame, "was_signaled", lambda: False, raising=False)
    (q := open_queue()).put(b"a")
    with q.consumer() as consumer:
        batch = consumer.reserve_buffer(1)
    with pytest.raises(mpqueue.ConsumerGone):
        getattr(batch, method)()
    assert "Wait for the workers" in caplog.text


@pytest.mark.parametrize("stop", ["", "SIGINT", "SIGTERM"])
def test_a_late_worker_is_not_reported_after_a_signal(run_python, tmp_path, stop):
    script = """
        import contextlib, logging, signal, sys, mpqueue
        from concurrent.futures import ThreadPoolExecutor
        logging.basicConfig(stream=sys.stdout)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, lambda *_: None)
        with contextlib.suppress(KeyboardInterrupt), mpqueue.Queue(sys.argv[1]) as q:
            q.put(b"a")
            with q.consumer() as consumer:
                item = consumer.reserve()
                if sys.argv[2]:
                    signal.raise_signal(getattr(signal, sys.argv[2]))
        with ThreadPoolExecutor() as pool:
            assert isinstance(pool.submit(item.ack).exception(), mpqueue.ConsumerGone)
    """
    assert ("Wait for the workers" in run_python(script, tmp_path / "q", stop)) == (not stop)


def test_an_async_ack_after_the_close_warns(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(blame, "was_signaled", lambda: False, raising=False)

    async def main():
        async with AsyncQueue(mpqueue.Queue(tmp_path / "q")) as q:
            await q.put(b"a")
            async with q.consumer() as consumer:
                item = await consumer.reserve()
            with pytest.raises(mpqueue.Closed):
                await consumer.ack_many([item])

    asyncio.run(main())
    assert "Wait for the workers" in caplog.text


def test_settling_after_a_failed_block_names_the_remedy(opener):
    with opener() as q, q.consumer() as consumer:
        q.put(b"x")
        with contextlib.suppress(ValueError), consumer.reserve() as item:
            raise ValueError
        with pytest.raises(mpqueue.StaleItem, match=r"settle the item inside that block$"):
            item.dead_letter()
        assert len(q) == 1


_KILLED_WITH_A_BACKLOG = """
import asyncio, os, sys, mpqueue, mpqueue.aio

def process_some(items):
    items[0].__enter__()
    items[1].seq
    items[2].nack(delay=0)
    os._exit(0)

async def main():
    async with mpqueue.aio.AsyncQueue(mpqueue.Queue(sys.argv[1])).consumer() as consumer:
        loop = aiter(consumer)
        process_some([await anext(loop) for _ in range(6)])

if sys.argv[2] == "asyncio":
    asyncio.run(main())
loop = getattr(mpqueue.Queue(sys.argv[1]).consumer(), sys.argv[2])()
process_some([next(loop) for _ in range(6)])
"""


@pytest.mark.crash
@pytest.mark.parametrize("loop", ["follow", "drain", "asyncio"])
def test_a_kill_uses_no_attempt_of_the_items_that_wait_for_a_worker(spool, run_python, loop):
    with mpqueue.Queue(spool) as q:
        q.put_many([b"x"] * 6)
        for kills in 1, 2:
            run_python(_KILLED_WITH_A_BACKLOG, spool, loop)
            with q.consumer() as consumer:
                attempts = {item.seq: item.attempts for item in consumer.peek_many(6)}
            # The loop did not get past item 6, so that item may have caused the crash.
            assert attempts == {1: kills, 2: kills, 3: kills, 4: 0, 5: 0, 6: kills}
