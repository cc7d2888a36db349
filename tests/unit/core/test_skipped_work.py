"""task_done() does not ack a value that a loop has skipped in order to stop."""

import runpy
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from test_task_done import Open, opener

__all__ = ["opener"]  # a fixture

pytestmark = pytest.mark.filterwarnings("ignore:.*closed with . unacked item")

# In each program, `work(job)` processes a value, and `stop()` is true once two are processed.
GET = "while True:\n job = q.get()\n"
FINALLY = GET + " try:\n  {}\n finally: q.task_done()"
BODY = " try:\n  if stop(): break\n  work(job)\n finally: q.task_done()"
SKIPS = [
    "for job in iter(q.get, None):\n" + BODY,
    "while (job := q.get()) is not None:\n" + BODY,
    "while True:\n job: bytes = q.get()\n other = {}.get(1)\n" + BODY,
    "while True:\n (job,) = q.get()\n" + BODY,
    FINALLY.format("if job == b'end': break\n  if stop(): break\n  work(job)"),
    FINALLY.format("if stop(): break\n  if job == b'3': work(0); continue\n  work(job)"),
    FINALLY.format("if not job: break\n  print(len(job))\n  if stop(): break\n  work(job)"),
    FINALLY.format("if stop(): import logging; logging.warning('%s', job); break\n  work(job)"),
    FINALLY.format("if not stop(): work(job)\n  else: break"),
    "import threading; lock = threading.Lock()\n"
    + FINALLY.format("with lock:\n   if stop(): break\n   work(job)"),
    FINALLY.format("if stop(): break\n  work(job)"),
    FINALLY.format("if stop():\n   print('leaving', job)\n   return\n  work(job)"),
    FINALLY.format("if job is None or stop(): break\n  work(job)"),
    FINALLY.format("if job is None: break\n  if stop(): break\n  work(job)"),
    FINALLY.format("print(job)\n  if stop(): break\n  else: work(job)"),
    FINALLY.format("if stop(): break\n  work(job)\n except OSError: print(job)"),
    FINALLY.format("if stop(): break\n  work(job)").replace("done()", "done(job)"),
    GET + " if stop(): q.task_done(); break\n work(job)\n q.task_done()",
    GET + " if stop(): break\n work(job)\n q.task_done()\nq.task_done()",
    "while True:\n try: job = q.get(timeout=1)\n except OSError: continue\n"
    " try:\n  if stop(): break\n  work(job)\n finally: q.task_done()",
    "def step(stop):\n job = q.get()\n try:\n  if stop: return\n  work(job)\n"
    " finally: q.task_done()\nfor _ in range(3): step(stop())",
]
FINISHES = [
    "work(q.get()); q.task_done()\n" + GET + " if stop(): break\n work(job)\n break\nq.task_done()",
    FINALLY.format("work(job)\n  if stop(): break"),
    FINALLY.format("work(job)\n  if stop(): break\n  work"),
    FINALLY.format("if job == b'2' or stop(): work(job); break\n  work(job)"),
    FINALLY.format("if work.__self__: work(job); break\n  work(job)"),
    FINALLY.format("print(job); work(0)\n  if stop(): break"),
    FINALLY.format("print(job); work(0)\n  if len(work.__self__) == 2: break\n  len(job)"),
    "def run(): work(job)\n" + FINALLY.format("run()\n  if stop(): break\n  str(job)"),
    "def step(dry_run):\n job = q.get()\n try:\n  if dry_run: return work(0)\n  work(job)\n"
    " finally: q.task_done()\nstep(True); step(False)",
]


def run(q: Any, code: str, script: Path) -> int:
    """Run a program and return the number of values that it has processed."""
    script.write_text(f"def main(q, work, stop):\n{textwrap.indent(code, ' ')}\n")
    done: list[object] = []
    runpy.run_path(str(script))["main"](q, done.append, lambda: len(done) == 2)
    return len(done)


@pytest.mark.each_value
@pytest.mark.parametrize("code", SKIPS + FINISHES, ids=range(len(SKIPS + FINISHES)))
def test_only_processed_values_are_acked(opener: Open, tmp_path: Path, code: str) -> None:
    with opener() as q:
        q.put_many([b"1", b"2", b"3"])
        assert (run(q, code, tmp_path / "program.py"), len(q)) == (2, 1)
        assert q.join(timeout=0) == (code in SKIPS)  # join() does not wait for a skipped item.


def test_a_loop_that_would_skip_every_item_is_refused(opener: Open, tmp_path: Path) -> None:
    with opener() as q:
        q.put_many([b"1", b"2", b"3"])
        with pytest.raises(mpqueue.UnsettledItem, match=r"`continue` at .* during a shutdown"):
            run(q, FINALLY.format("if stop(): continue\n  work(job)"), tmp_path / "program.py")
        assert len(q) == 1


@pytest.mark.parametrize("sentinel", [None, "", "end", {"op": 7}, {}])
def test_a_sentinel_is_acked(opener: Open, tmp_path: Path, sentinel: object) -> None:
    code = FINALLY.format(
        "if stop(): break\n  if job == 'end' or job == END or not job: break\n  work(job)"
    )
    with opener(codec="json") as q:
        q.put_many([1, 2, sentinel])
        assert (run(q, "END = {'op': 7}\n" + code, tmp_path / "program.py"), len(q)) == (2, 0)


def test_a_skip_does_not_keep_the_items_of_other_threads(opener: Open) -> None:
    def work() -> None:
        while True:
            job = q.get()
            try:
                if stop.is_set():
                    break
                done.append(job)
                stop.set()
            finally:
                q.task_done()

    stop, done = threading.Event(), list[bytes]()
    with opener() as q, ThreadPoolExecutor(1) as slow:
        q.put_many([b"slow", b"finished", b"skipped"])
        slow.submit(q.get).result()
        work()
        slow.submit(q.task_done).result()
        assert (done, len(q)) == ([b"finished"], 1)
