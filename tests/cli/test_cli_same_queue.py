"""A pipeline from a queue back into itself ends even if the queue has little or no free space."""

import subprocess
import sys
from pathlib import Path

import pytest

import forked
import mpqueue

PUT = """
import sys
from mpqueue._core import stdlib_compat
from mpqueue.cli import main
stdlib_compat.STALL_WARN_SECONDS = 0
sys.exit(main(["put", sys.argv[1]]))
"""


def test_space_for_one_item_is_enough(spool: Path) -> None:
    with mpqueue.Queue(spool, capacity=3) as queue:
        queue.put_many([b"a", b"b"])
    script = f"{forked.MPQUEUE} get {spool} -n all | {forked.MPQUEUE} put {spool}"
    assert forked.shell(script).returncode == 0
    with mpqueue.inspect(spool) as view:
        assert [(item.seq, item.body) for item in view.items()] == [(3, b"a"), (4, b"b")]


@pytest.mark.extended
@pytest.mark.parametrize("limit", [{"capacity": 42}, {"max_bytes": 42 * 64}])
@pytest.mark.parametrize("jobs", ["exec {} -j4 -- sed -n s/^x//p", "work {} jobs:run"])
def test_jobs_that_replace_their_items_need_little_space(
    spool: Path, jobs: str, limit: dict[str, int]
) -> None:
    spool.with_name("jobs.py").write_text("def run(x): x[1:] and print(x[1:].decode())")
    with mpqueue.Queue(spool, **limit) as queue:
        queue.put_many([b"xxy"] * 40)
        consumer = jobs.format(f"{spool} --until-empty")
        script = f"{forked.MPQUEUE} {consumer} | {forked.MPQUEUE} put {spool}"
        assert forked.shell(script, cwd=spool.parent).returncode == 0
        assert (len(queue), queue.stats().items_enqueued) == (0, 120)


def test_any_reader_can_reuse_the_space_of_the_item_that_it_has_read(spool: Path) -> None:
    with mpqueue.Queue(spool, capacity=3) as queue:
        queue.put_many([b"a", b"b", b"c"])
        command = [sys.executable, "-m", "mpqueue", "get", str(spool), "-n", "all"]
        with forked.Popen(command, stdout=subprocess.PIPE, bufsize=0) as get:
            for line in get.stdout:
                queue.put(line.strip().upper(), timeout=30)
        assert get.returncode == 0
    with mpqueue.inspect(spool) as view:
        assert [item.body for item in view.items()] == [b"A", b"B", b"C"]


def test_a_full_queue_is_reported(spool: Path) -> None:
    with mpqueue.Queue(spool, capacity=1) as queue:
        queue.put(b"a")
        command = [sys.executable, "-m", "mpqueue", "get", str(spool)]
        with forked.Popen(command, stdout=subprocess.PIPE) as get:
            put = forked.run([sys.executable, "-c", PUT, str(spool)], stdin=get.stdout)
        assert (put.returncode, get.returncode, len(queue)) == (6, 141, 1)
