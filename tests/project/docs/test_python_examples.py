"""Run the Python examples in the README and the documentation, with warnings as errors.

Each example runs in its own process and directory. Pages whose examples depend on each other, such
as the tutorial, are tested separately.
"""

from pathlib import Path
from textwrap import dedent

import pytest

import mpqueue
from conftest import RunPython
from doc_project import PAGES_WITH_FILES
from pages import blocks

EXAMPLES: dict[str, str] = {}
for page, block in blocks("python", ("tutorial.md", "transactions.md", *PAGES_WITH_FILES)):
    if not block.startswith('"handlers":'):  # tests/unit/logging runs these fragments.
        EXAMPLES[f"{page}-{1 + sum(name.startswith(page) for name in EXAMPLES)}"] = block

AROUND = {
    "README-2": (
        EXAMPLES["README-1"]
        + "    q.seal()\nseen = []\nprint = lambda value, flush: seen.append(value)",
        "assert (seen, q.stats().depth) == ([{'resize': 'photo.jpg'}], 0)",
    ),
    # In the next two examples, all workers are idle before the items arrive. Neither handler
    # returns until both have started.
    "asyncio-2": (
        """
        import mpqueue, trio, trio.testing
        q, seen, both = mpqueue.Queue("spool"), [], trio.Event()
        async def handle(body):
            seen.append(body)
            if len(seen) == 2:
                both.set()
            await both.wait()
        """,
        """
        async def main(consumer):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(consume, consumer)
                await trio.testing.wait_all_tasks_blocked()
                q.put_many([b"one", b"two"])
                q.seal()
        with q, q.consumer() as consumer:
            trio.run(main, consumer)
            assert (seen, len(q)) == ([b"one", b"two"], 0)
        """,
    ),
    "asyncio-3": (
        """
        import mpqueue, gevent.event, gevent.socket
        q, seen, both = mpqueue.Queue("spool"), [], gevent.event.Event()
        def handle(body):
            seen.append(body)
            if len(seen) == 2:
                both.set()
            both.wait()
        """,
        """
        with q, q.consumer() as consumer:
            workers = [gevent.spawn(consume, consumer) for _ in range(2)]
            gevent.idle()
            q.put_many([b"one", b"two"])
            q.seal()
            gevent.joinall(workers)
            assert all(isinstance(each.exception, mpqueue.Sealed) for each in workers)
            assert (seen, len(q)) == ([b"one", b"two"], 0)
        """,
    ),
    "backup-1": (
        "import mpqueue\nwith mpqueue.Queue('spool') as q: q.put(b'x')",
        "assert made.items == 1",
    ),
    "codecs-1": ("def fetch(url): q.seal()", "assert len(q) == 0"),
    "codecs-3": (
        """
        import logging as log, mpqueue
        with mpqueue.Queue("spool", raw=True, codec="json") as q:
            q.put_many([b"{}", b"no JSON", b"1"])
            q.seal()
        q, seen = mpqueue.Queue("spool"), []
        consumer, handle = q.consumer(), seen.append
        """,
        "assert (seen, len(q)) == ([{}, 1], 0)",
    ),
    "codecs-4": (
        "import mpqueue",
        "q.put({1, 2}); assert q.get() == {1, 2}; q.task_done(); q.join()",
    ),
    "codecs-5": (
        "import mpqueue",
        """
        with mpqueue.Queue("lines", codec=Lines()) as q:
            q.put(["a", "b"])
            assert q.get() == ["a", "b"]
        """,
    ),
    "forward-1": (
        """
        import mpqueue, mpqueue.forward
        with mpqueue.Queue("spool") as q: q.put(b"x")
        with mpqueue.Queue("spool") as q: q.seal()
        found = mpqueue.forward.open_sink
        mpqueue.forward.open_sink = lambda url: found("file:out")
        """,
        'assert "x" in open("out").read()',
    ),
    "custom_sink-1": (
        """
        from collections.abc import Sequence
        from typing import Protocol
        from mpqueue.forward import Offset, Record, Source
        """,
        "",
    ),
    "metrics-1": (
        "import mpqueue\nmpqueue.Queue('spool').close()",
        "assert b'mpqueue_depth' in prometheus_client.generate_latest()",
    ),
    "metrics-2": (
        "import mpqueue\nq = mpqueue.Queue('spool')\nconsumer, seen = q.consumer(), []\n"
        "work = seen.append",
        "assert (seen, len(q)) == ([b'hello'], 0)",
    ),
}
"""Setup code to run before an example, and checks to run after it."""


@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_runs(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run_python: RunPython
) -> None:
    monkeypatch.chdir(tmp_path)
    before, after = AROUND.get(name, ("", ""))
    try:
        run_python("\n".join((dedent(before), EXAMPLES[name], dedent(after))))
    finally:
        for meta in tmp_path.glob("*/meta"):
            mpqueue.destroy(meta.parent)


def test_all_setup_code_belongs_to_an_example() -> None:
    assert set(AROUND) <= set(EXAMPLES)
