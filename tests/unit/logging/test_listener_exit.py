"""A listener that is still running at exit does not use the handlers that logging has closed."""

import subprocess
import sys
from pathlib import Path

import pytest

import mpqueue

# Exit functions run in reverse order, so each one runs after those of the imports that follow it.
SCRIPT = """
import atexit, sys
atexit.register(lambda: sys.argv[3] == "closed" and (log.error("last"), q.join(0.5)))
import logging
atexit.register(lambda: sys.argv[3] == "stop" and (log.error("last"), listener.stop()))
import mpqueue, mpqueue.logging
mpqueue.logging.listener.PAUSE_MAX_S = 600
q = mpqueue.Queue(sys.argv[1])
log = logging.Logger("app")
log.addHandler(mpqueue.logging.QueueHandler(q))
file = logging.FileHandler(sys.argv[2], mode="w")
listener = mpqueue.logging.QueueListener(q, file)
listener.start()
log.error("first")
q.join()
"""


@pytest.mark.parametrize(
    ("when", "written", "queued"), [("closed", ["first"], 1), ("stop", ["first", "last"], 0)]
)
def test_a_record_logged_at_exit_is_written_or_stays_queued(
    spool: Path, tmp_path: Path, when: str, written: list[str], queued: int
) -> None:
    command = [sys.executable, "-P", "-c", SCRIPT, spool, tmp_path / "out", when]
    done = subprocess.run(command, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert (tmp_path / "out").read_text().split() == written
    with mpqueue.Queue(spool) as queue:
        assert len(queue) == queued
