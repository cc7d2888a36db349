"""A `with item:` block does not ack an item by leaving its loop before it has used the item."""

import asyncio
import contextlib
import runpy
import textwrap
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue.aio import AsyncQueue
from mpqueue.stores import MemoryStore, StoreQueue

FOR = "for item in c.drain():\n with item:\n  "
# In each program, `work(item)` processes an item, and `stop()` is true once two are processed.
HANDLER = "def handle(item, {flag}):\n with item:\n  {body}\nfor x in c.drain(): handle(x, stop())"
REFUSED = [
    HANDLER.format(flag="stopping", body="if stopping: return\n  work(item.value)"),
    HANDLER.format(flag="running", body="if not running: print(); return 0\n  work(item)"),
    FOR + "try:\n   if should_exit: continue\n   work(item)\n  except OSError: pass",
    FOR + "if c.stop_event.is_set(): continue\n  work(item.value)",
    "def fetch():\n with c.reserve() as item: return item.value\nwork(fetch())",
    FOR + "if not stop(): work(item.value)\n  else: break",
    FOR + "if stop(): break\n  else: work(item.value)",
    FOR + "with contextlib.nullcontext():\n   if stop(): break\n   work(item.value)",
    FOR + "if item.seq == last: break\n  work(item.value)",
    FOR + "if stop(): break\n  work(item)",
    FOR + "print('got', item.value)\n  if stop(): break\n  work(item.value)",
    FOR + "if stop(): break\n  print(item.value)",
    FOR + "if not stop(): work(item.value)",
    FOR + "if item.value is None or stop(): break\n  work(item.value)",
    FOR + "job = item.value\n  if job == b'end': break\n  if stop(): break\n  work(job)",
    "def fetch():\n with c.reserve() as item: return item.body.decode()\nwork(fetch())",
    FOR + "job = item.value\n  if stop(): break\n  work(job)",
    FOR + "a, b, _ = item.body.decode()\n  if stop(): break\n  work(a + b)",
    HANDLER.format(flag="stop", body="job = item.value[0]\n  if stop: return\n  work(job)"),
    FOR + "print('next')\n  if stop(): return\n  work(item)",
    FOR + "try:\n   if stop(): break\n   work(item)\n  except OSError: pass",
    FOR + "try: assert not stop()\n  except AssertionError: break\n  work(item)",
    "for n, item in enumerate(c.drain()):\n with item:\n  if n == 2: break\n  work(item)",
    "while True:\n with c.reserve() as item:\n  if stop(): break\n  work(item)",
    "while item := c.reserve():\n with contextlib.nullcontext(), item:\n  if stop(): break\n"
    "  work(item)",
    "while True:\n item = c.reserve()\n if item is None: continue\n with item:\n"
    "  if stop(): break\n  work(item)",
]
ALLOWED = [
    "work = type('', (), {'stopped': 0, 'run': work})\n"
    + FOR
    + "if work.stopped: continue\n  work.run(item)\n if stop(): break",
    HANDLER.format(flag="stopping", body="if stopping: item.release(); return\n  work(item)"),
    "def handle(item, dry_run):\n with item:\n  if dry_run: return\n  work(item)\n"
    "for _ in range(2): handle(c.reserve(), False)",
    FOR + "work('tick')\n  if stop(): break\n  print(item.seq, item.id)",
    FOR + "while True:\n   if stop(): return\n   work(item)\n   break\n if stop(): break",
    "def run(): work(item)\n" + FOR + "run()\n  if stop(): break\n  print(item.value)",
    "for item in c.drain():\n with item, contextlib.nullcontext(item.value) as job:\n  work(job)\n"
    "  if stop(): break\n  print(item.value)",
    FOR + "work(item)\n  if stop(): break",
    FOR + "print(item.value); work(0)\n  if len(work.__self__) == 2: break\n  len(item.body)",
    FOR + "work(item)\n  if not stop(): str(item.value)\n if stop(): break",
    FOR + "print(item.value); work(0)\n  if not stop(): str(item.value)\n if stop(): break",
    FOR + "print(work(item))\n  if stop(): break\n  str(item.value)",
    FOR + "print(item.value); work(0)\n  if stop(): break\n  print(item.value)",
    FOR + "if item.value is None: break\n  work(item)\n if stop(): break",
    FOR + "job = item.value\n  work(job)\n  if stop(): break\n  print(job)",
    FOR + "job = item.value\n  if job is None: break\n  work(job)\n if stop(): break",
    "work(0); c.take()\n" + FOR + "job = item.value\n  if c: break\n  print(job)\nwork(job)",
    FOR + "try: job = item.value[0]\n  except IndexError: break\n  work(job)\n if stop(): break",
    "global job\n" + FOR + "job = item.value\n  work(0)\n  if stop(): break\n  print(job)",
    "def run(): work(job)\n" + FOR + "job = item.value\n  run()\n  if stop(): break\n  print(job)",
    "d = {}\n" + FOR + "d[0] = item.value\n  work(d)\n  if stop(): break\n  print(item.value)",
    FOR + "if stop():\n   item.release()\n   break\n  work(item)",
    FOR + "for n in range(3): break\n  work(item)\n if stop(): break",
    FOR + "def helper(): return\n  work(item)\n if stop(): break",
    FOR + "try:\n   if stop(): break\n   work(item); item.ack()\n  finally:\n"
    "   if item.seq == last: item.release()",
    "for item in c.drain():\n work(item)\n with item:\n  if stop(): break\n  print(item)",
    "for item, _ in ((x, work(x)) for x in c.drain()):\n with item:\n  if stop(): break\n"
    "  print(item)",
    "for item in c.drain():\n with item: work(item)\n with (lock := contextlib.nullcontext()):\n"
    "  if stop(): break\n  print(lock)",
]


@pytest.fixture(params=["Queue", "StoreQueue"])
def q(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    is_store = request.param == "StoreQueue"
    with StoreQueue(MemoryStore()) if is_store else mpqueue.Queue(tmp_path / "q") as queue:
        yield queue


def run(q: Any, code: str, script: Path) -> tuple[bool, int, int]:
    """Return whether `code` was refused, and the numbers of processed and of queued items."""
    script.write_text(
        f"import contextlib\ndef main(c, work, stop, last):\n{textwrap.indent(code, ' ')}\n"
    )
    last = [q.put(b"job") for _ in range(3)][-1]
    done: list[Any] = []
    is_refused = True
    with q.consumer() as consumer, contextlib.suppress(mpqueue.UnsettledItem):
        runpy.run_path(str(script))["main"](consumer, done.append, lambda: len(done) == 2, last)
        is_refused = False
    result = is_refused, len(done), len(q)
    with q.consumer() as consumer:
        consumer.ack_many(list(consumer.drain()))
    return result


def test_an_exit_before_the_first_use_is_refused(q: Any, tmp_path: Path) -> None:
    for number, code in enumerate(REFUSED):
        assert run(q, code, tmp_path / f"program{number}.py") == (True, 0, 3), code


def test_other_exits_are_allowed(q: Any, tmp_path: Path) -> None:
    for number, code in enumerate(ALLOWED):
        assert run(q, code, tmp_path / f"program{number}.py") == (False, 2, 1), code


def test_ack_many_does_not_reserve_items(q: Any) -> None:
    q.put_many([b"job"] * 3)
    with q.consumer() as consumer:
        for items in consumer.drain(), consumer.follow(), consumer, islice(consumer, 2):
            with pytest.raises(TypeError, match="never received"):
                consumer.ack_many(items)
    assert len(q) == 3


def test_the_asyncio_ack_many_does_not_reserve_items(tmp_path: Path) -> None:
    async def main() -> None:
        async with AsyncQueue(q) as wrapper, wrapper.consumer() as consumer:
            for items in consumer.consumer.drain(), aiter(consumer):
                with pytest.raises(TypeError, match="never received"):
                    await consumer.ack_many(items)
            assert len(q) == 1

    with mpqueue.Queue(tmp_path / "q") as q:
        q.put(b"job")
        asyncio.run(main())


def test_a_traced_block_is_checked_too(tmp_path: Path) -> None:
    code = (
        "import mpqueue.otel; traced = mpqueue.otel.Traced(c.queue)\n"
        "for item in c.drain():\n with traced.process(item):\n"
        "  if stop(): break\n  work(item.value)"
    )
    with mpqueue.Queue(tmp_path / "q") as q:
        assert run(q, code, tmp_path / "program.py") == (True, 0, 3)


@pytest.mark.parametrize(
    ("body", "result"),
    [
        ("if stop(): break\n  if fresh: work(item.value)", (True, 0, 3)),
        ("if not fresh: continue\n  if stop(): break\n  work(item.value)", (True, 0, 3)),
        ("if fresh:\n   if stop(): break\n   work(item.value)", (True, 0, 3)),
        ("if fresh: pool.submit(work, item.value)", (True, 0, 3)),
        ("if not fresh: break\n  work(item.value)\n if stop(): break", (False, 2, 1)),
        ("if fresh: pool.submit(work, item.value).result()", (False, 3, 0)),
    ],
)
def test_the_block_of_an_inbox_is_checked_too(
    tmp_path: Path, body: str, result: tuple[bool, int, int]
) -> None:
    loop = f"for item in c.drain():\n with inbox.once(item) as fresh:\n  {body}"
    code = (
        "import concurrent.futures, sqlite3, mpqueue.inbox\n"
        f"with contextlib.closing(sqlite3.connect({str(tmp_path / 'db')!r})) as db, \\\n"
        "concurrent.futures.ThreadPoolExecutor() as pool:\n"
        " db.execute('PRAGMA journal_mode=WAL')\n"
        f" inbox = mpqueue.inbox.Inbox(db, c)\n{textwrap.indent(loop, ' ')}"
    )
    with mpqueue.Queue(tmp_path / "q") as q:
        assert run(q, code, tmp_path / "program.py") == result
