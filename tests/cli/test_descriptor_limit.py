"""`work` reports a lack of file descriptors as `exec` does."""

import subprocess
import sys
from pathlib import Path

import pytest

import mpqueue


@pytest.mark.parametrize("limit", [8, 20], ids=["helper process", "worker"])
def test_work_recommends_a_higher_limit(spool: Path, limit: int) -> None:
    mpqueue.Queue(spool).close()
    script = f'ulimit -n {limit}; exec "$0" -m mpqueue work "$1" builtins:len -j 16'
    done = subprocess.run(["sh", "-c", script, sys.executable, spool], capture_output=True)
    assert done.returncode == 74
    assert f"the limit is {limit}, so raise it with `ulimit -n`".encode() in done.stderr
