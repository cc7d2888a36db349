"""A `with item:` block that only starts background work is refused."""

import asyncio
import contextlib
import runpy
import sys
import textwrap
import weakref
from concurrent import interpreters
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.stores import MemoryStore, StoreQueue

PROGRAM = """
import asyncio, json, multiprocessing.pool, threading, types
from concurrent.futures import ThreadPoolExecutor, wait

class Cluster(ThreadPoolExecutor):
    def submit(self, function, value):
        function(value)

async def main(item, work):
    async def async_work(value):
        work(value)

    futures, table, count, cluster = [], dict(), 0, Cluster()
    slots = threading.Semaphore()
    with ThreadPoolExecutor() as executor, multiprocessing.pool.ThreadPool(1) as pool:
        self = types.SimpleNamespace(executor=executor)
        async with asyncio.TaskGroup() as group:
            try:
{}
            except Exception as error:
                return error
"""
REFUSED = [
    "with item: executor.submit(work, item.value)",
    "with (\n item\n): self.executor.submit(lambda: work(item.value))",
    "with item: futures.append(executor.submit(work, json.loads(item.value)))",
    "with item: table[executor.submit(work, item)] = item.seq",
    "with item: v = item.value; print(v); pool.apply_async(work, [v]); count += 1",
    "with item:\n for part in item.value:\n  executor.submit(work, part)",
    "with item: task = asyncio.create_task(async_work(item)); task.add_done_callback(id)",
    "with item: asyncio.get_running_loop().run_in_executor(None, work, item.value)",
    "with item: loop = asyncio.get_event_loop(); loop.create_task(async_work(item.value))",
    "with item: asyncio.gather(async_work(item.value), async_work(item.value))",
    "with item: return async_work(item.value)",
    "with item:\n result = async_work(item.value)\n print(result)\n return result",
    "with item: threading.Timer(0, work, [item.value]).start()",
    "with item: executor.map(work, [item.value])",
    "with item:\n slots.acquire()\n executor.submit(work, item.value).add_done_callback(id)",
    "with item: pool.imap_unordered(work, [item.value])",
    "with item: group.create_task(async_work(item.value))",
    "with item: threading.Thread(target=work, args=[item.value]).start()",
    "with item: executor.submit(work, item.headers.get('a')); self.count += 1",
    "with item: return executor.submit(work, item.value)",
    "with item:\n executor.submit(work, item.value)\n if count: return",
    "with item:\n if not item.value: raise KeyError\n executor.submit(work, item.value)",
    "with item:\n if item.value is None: return\n executor.submit(work, item.value)",
    "with item:\n try: v = int(item.value)\n except ValueError: return\n executor.submit(work, v)",
]
ACCEPTED = [
    *(
        f"for _ in [1]:\n with item:\n  print(item.value)\n  if not item.value: {leave}\n"
        "  executor.submit(work, item.value)"
        for leave in ("continue", "break", "return")
    ),
    "with item:\n try: print(item.value[9])\n except IndexError: executor.submit(work, item.value)",
    "with item: print(item.value); [executor.submit(work, item) for x in item.value if x]",
    "with item: table[item.id] = pool.apply_async(work, [item.value]); table[item.id].get()",
    "with item: assert executor.submit(work, item.value).exception() is None",
    "with item: pool.apply_async(work, [item.value]).get()",
    "with item: result = pool.apply_async(work, [item.value]); result.get()",
    "with item: print(item.value); executor.submit(work, 1)",
    "with item:\n print(item.value)\n if item.value: executor.submit(work, item.value)",
    "with item: executor.submit(work, 'unrelated')",
    "with item:\n slots.acquire()\n future = executor.submit(work, item.value)\n"
    " future.add_done_callback(lambda _: slots.release())\n slots.acquire()",
    "with item: executor.submit(work, item.value).result()",
    "with item: await asyncio.gather(async_work(item.value))",
    "with item:\n result = work(item.value)\n return result",
    "with item:\n result = async_work(item.value)\n await result\n return None",
    "with item: pool.map(work, [item.value])",
    "with item: list(executor.map(work, [item.value]))",
    "with item: return work(item.value)",
    "with item: return pool.apply(work, [item.value])",
    "with item: wait([executor.submit(work, item.value)])",
    "with item: await asyncio.create_task(async_work(item.value))",
    "with item: await asyncio.get_running_loop().run_in_executor(None, work, item.value)",
    "with item: loop = asyncio.get_event_loop(); cluster.submit(work, item.value)",
    "with item, executor: executor.submit(work, item.value)",
    "with item:\n with executor: executor.submit(work, item.value)",
    "with item: work(item.value); executor.submit(id, item)",
    "with item: executor.submit(id, work(item.value))",
    "with item: table[item.seq] = item.value; executor.submit(work, item)",
    "with item: futures.append(item.value); executor.submit(work, item)",
    "with item: print(item.value, flush=True); executor.submit(work, item)",
    "with item: cluster.submit(work, item.value)",
    "with item: item.ack(); executor.submit(work, item.value)",
]


@pytest.mark.parametrize("kind", ["queue", "store"])
def test_a_block_is_refused_only_if_it_does_nothing_but_start_work(tmp_path, kind):
    q = mpqueue.Queue(tmp_path / "q") if kind == "queue" else StoreQueue(MemoryStore())
    with contextlib.closing(q), q.consumer() as consumer:
        for number, block in enumerate(REFUSED + ACCEPTED):
            script = tmp_path / f"program{number}.py"
            script.write_text(PROGRAM.format(textwrap.indent(block, " " * 16)))
            q.put(b"1")
            calls = []
            error = asyncio.run(
                runpy.run_path(str(script))["main"](consumer.reserve(), calls.append)
            )
            if block in REFUSED:
                assert isinstance(error, mpqueue.UnsettledItem), block
                assert "without waiting for the result" in str(error)
                assert (calls, len(q)) == ([], 1), block
                consumer.reserve().ack()
            else:
                assert (error, len(calls), len(q)) == (None, 1, 0), block


def test_a_block_that_only_calls_another_interpreter_in_a_thread_is_refused(open_queue: OpenQueue):
    q = open_queue()
    q.put(b"1")
    with contextlib.closing(interpreters.create()) as interpreter, q.consumer() as consumer:

        def start(item: mpqueue.Item[bytes]) -> None:
            with item:
                interpreter.call_in_thread(len, item.value)

        with pytest.raises(mpqueue.UnsettledItem, match="call_in_thread"):
            start(consumer.reserve())
        assert len(q) == 1
        with consumer.reserve() as item:
            interpreter.call_in_thread(len, item.value).join()
        assert len(q) == 0


@pytest.mark.parametrize("source", [None, b"not ) Python", b"\xff\0"])
def test_a_block_runs_if_its_source_file_is_gone_or_invalid(tmp_path, source):
    script = tmp_path / "program.py"
    if source is not None:
        script.write_bytes(source)
    with mpqueue.Queue(tmp_path / "q") as q, q.consumer() as consumer:
        q.put(b"1")
        code = compile("with item: submit(item.value)", script, "exec")
        exec(code, {"item": consumer.reserve(), "submit": len})
        assert len(q) == 0


@pytest.mark.parametrize("traced", [False, True])
def test_the_check_does_not_change_the_lifetime_of_variables(tmp_path, traced):
    def consume(item, submit):
        dropped = weakref.ref(resource := set())
        with item:
            submit(item.value)
        del resource
        return dropped(), submit

    def trace(*_):
        return trace

    consume.__code__ = consume.__code__.replace()  # Each code object is checked only once.
    with mpqueue.Queue(tmp_path / "q") as q, q.consumer() as consumer:
        q.put(b"1")
        previous = sys.gettrace()
        sys.settrace(trace if traced else None)
        try:
            resource, submit = consume(consumer.reserve(), len)
        finally:
            sys.settrace(previous)
        assert submit is len
        assert traced or resource is None  # A trace function makes Python copy the variables again.


@pytest.mark.parametrize(
    ("module", "name", "suffix"),
    [
        ("twisted.internet.threads", "deferToThread", ""),
        ("twisted.internet.threads", "deferToThreadPool", ".addCallback(id).addErrback(print)"),
        ("twisted.internet.base", "callInThread", ""),
        ("tornado.ioloop", "spawn_callback", ""),
        ("tornado.ioloop", "run_in_executor", ""),
        ("tornado.platform.asyncio", "add_callback", ""),
        ("distributed.client", "submit", ""),
    ],
)
def test_the_check_covers_twisted_tornado_and_dask(tmp_path, module, name, suffix):
    script = tmp_path / "program.py"
    script.write_text(f"def {name}(*args): pass\nwith item: {name}(print, item.value){suffix}")
    with StoreQueue(MemoryStore()) as q, q.consumer() as consumer:
        q.put(b"1")
        code = compile(script.read_text(), script, "exec")
        with pytest.raises(mpqueue.UnsettledItem, match="without waiting for the result"):
            exec(code, {"__name__": module, "item": consumer.reserve()})
        assert len(q) == 1


def test_a_method_of_a_compiled_event_loop_is_recognized(open_queue):
    class Loop(asyncio.AbstractEventLoop):
        run_in_executor = print  # Like the methods of uvloop, this is not a Python function.

    async def consume(item):
        loop = Loop()
        with item:
            loop.run_in_executor(None, len, item.value)

    q = open_queue()
    q.put(b"1")
    with q.consumer() as consumer, pytest.raises(mpqueue.UnsettledItem, match="without waiting"):
        asyncio.run(consume(consumer.reserve()))


def plain(q: Any, executor: Any) -> None:
    value = q.get()
    executor.submit(len, value)
    q.task_done()


def in_finally(q: Any, executor: Any) -> None:
    value = q.get()
    try:
        executor.submit(len, value)
    finally:
        q.task_done()


def after_except(q: Any, executor: Any) -> None:
    try:
        value = q.get(timeout=60)
    except mpqueue.Empty:
        return
    executor.submit(len, value)
    q.task_done()


def in_else(q: Any, executor: Any) -> None:
    try:
        value = q.get_nowait()
    except mpqueue.Empty:
        pass
    else:
        try:
            executor.submit(len, value)
        except RuntimeError:
            print("The job was not started")
        finally:
            q.task_done(value)


@pytest.mark.parametrize("consume", [plain, in_finally, after_except, in_else])
def test_task_done_is_refused_if_the_work_was_only_started(
    open_queue: OpenQueue, consume: Any
) -> None:
    q = open_queue()
    q.put(b"job")
    with ThreadPoolExecutor() as executor, pytest.raises(mpqueue.UnsettledItem, match="without"):
        consume(q, executor)
    assert len(q) == 1
    q.task_done()


def waits(q: Any, executor: Any) -> None:
    value = q.get()
    executor.submit(len, value).result()
    q.task_done()


def waits_in_finally(q: Any, executor: Any) -> None:
    value = q.get()
    try:
        future = executor.submit(len, value)
    finally:
        future.result()
        q.task_done()


def works_if_rejected(q: Any, executor: Any) -> None:
    executor.shutdown()
    value = q.get()
    try:
        executor.submit(q.task_done, value)
        return
    except RuntimeError:
        value.upper()
    q.task_done()


def skips_if_rejected(q: Any, executor: Any) -> None:
    executor.shutdown()
    value = q.get()
    try:
        executor.submit(q.task_done, value)
    except RuntimeError:
        q.task_done()


@pytest.mark.parametrize("consume", [waits, waits_in_finally, works_if_rejected, skips_if_rejected])
def test_task_done_acks_if_no_work_is_left_running(open_queue: OpenQueue, consume: Any) -> None:
    q = open_queue()
    q.put(b"job")
    with ThreadPoolExecutor() as executor:
        consume(q, executor)
    assert len(q) == 0


def test_task_done_may_finish_an_earlier_item_after_work_was_started(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put_many([b"first", b"second"])
    with ThreadPoolExecutor() as executor:
        previous = q.get()
        value = q.get()
        executor.submit(len, value)
        q.task_done(previous)
    q.task_done(value)
    assert len(q) == 0


def test_a_decorator_may_call_task_done_only_for_a_plain_function(open_queue: OpenQueue) -> None:
    async def handle(value: bytes) -> None:
        pass

    def finishing(function: Any, value: bytes) -> Any:
        try:
            return function(value)
        finally:
            q.task_done(value)

    q = open_queue()
    q.put(b"job")
    value = q.get()
    with pytest.warns(RuntimeWarning, match="never awaited"), pytest.raises(mpqueue.UnsettledItem):
        finishing(handle, value)
    assert len(q) == 1
    finishing(len, value)
    assert len(q) == 0
