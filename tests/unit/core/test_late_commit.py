"""A `with item:` block is refused if an enclosing block would commit its work after the ack."""

import asyncio
import contextlib
import runpy
import sqlite3
import textwrap

import pytest

import mpqueue
from mpqueue.otel import Traced
from mpqueue.stores import MemoryStore, StoreQueue

PROGRAM = """
import contextlib, io, sqlite3, threading, types

async def main(consumer, traced, db, path):
    @contextlib.contextmanager
    def atomic():
        with db:
            yield

    @contextlib.asynccontextmanager
    async def transaction():
        with db:
            yield

    def save():
        db.execute("INSERT INTO results VALUES (1)")

    def store():
        save()
        db.commit()

    self = types.SimpleNamespace(db=db, begin=atomic, flush=save)
    lock = threading.Lock()
{}
"""
RESERVE = "item = consumer.reserve()\n"
REFUSED = [
    RESERVE + "with db, item: save()",
    RESERVE + "with (\n self.db,\n lock,\n item,\n): save()",
    RESERVE + "with db:\n with item: save()",
    RESERVE + "with open(path, 'a') as file, item: file.write('1')",
    RESERVE + "with open(path, 'wb') as file:\n with item: file.write(b'1')",
    RESERVE + "async with transaction():\n with item: save()",
    RESERVE + "with self.begin(), item: self.flush()",
    RESERVE + "with db, traced.process(item): save()",
    "with db, consumer.reserve() as item: save()",
    "with db, consumer.reserve_buffer(1) as batch: save()",
    "with atomic():\n for item in consumer.drain():\n  with item: save()",
]
ACCEPTED = [
    RESERVE + "with item, db: save()",
    RESERVE + "with item, atomic(), lock: save()",
    RESERVE + "with item:\n with db, lock: save()",
    RESERVE + "with lock, item: store()",
    RESERVE + "with db, item: save(); db.commit()",
    RESERVE + "with db, item:\n with atomic(): save()",
    RESERVE + "with contextlib.closing(sqlite3.connect(path)) as other, item: store()",
    RESERVE + "with open(path) as file, item: store()",
    RESERVE + "with io.StringIO() as file, item: store()",
    RESERVE + "with open(path, 'a') as file, item: print(store(), file=file, flush=True)",
    RESERVE + "with atomic(): save()\nwith item: pass",
    RESERVE + "with atomic():\n def handle():\n  with item, lock: store()\nhandle()",
    "with db:\n for item in consumer.drain():\n  with item: store()",
    "with atomic():\n for item in consumer.drain():\n  with item: save(); item.ack()",
]


@pytest.mark.parametrize("kind", ["queue", "store"])
def test_a_block_is_refused_only_if_the_commit_would_follow_the_ack(tmp_path, kind):
    q = mpqueue.Queue(tmp_path / "q") if kind == "queue" else StoreQueue(MemoryStore())
    with contextlib.closing(q), q.consumer() as consumer:
        for number, block in enumerate(REFUSED + ACCEPTED):
            if kind == "store" and "reserve_buffer" in block:
                continue
            script = tmp_path / f"program{number}.py"
            script.write_text(PROGRAM.format(textwrap.indent(block, "    ")))
            (output := tmp_path / "output").touch()
            q.put(b"1")
            with contextlib.closing(sqlite3.connect(":memory:")) as db:
                db.execute("CREATE TABLE results (value)")
                main = runpy.run_path(str(script))["main"](consumer, Traced(q), db, output)
                if block in REFUSED:
                    with pytest.raises(mpqueue.UnsettledItem, match="Enter the item first"):
                        asyncio.run(main)
                    assert (db.total_changes, len(q)) == (0, 1), block
                    consumer.reserve().ack()
                else:
                    asyncio.run(main)
                    assert (db.total_changes, db.in_transaction, len(q)) == (1, False, 0), block
