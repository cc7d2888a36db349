"""A daemon's child can get the process ID of the exited process that opened a queue."""

import subprocess
import sys
from pathlib import Path

# Choosing a process ID needs privileges, so the script simulates the IDs.
SCRIPT = """
import os
from mpqueue import _native

pid = first = os.getpid()
os.getpid = _native.getpid = lambda: pid
os.register_at_fork(after_in_child=lambda: globals().update(pid=next_pid))

import mpqueue
from mpqueue.stores import SqliteStore, StoreQueue

q, stored = mpqueue.Queue("queue"), StoreQueue(SqliteStore("store"))
q.put_many([b"a", b"b"])
q.get()
(batch := q.batch()).append(b"c")
for next_pid in first + 1, first:
    if os.fork():
        os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
for call in q.get, q.purge, batch.commit, lambda: stored.put(b"d"):
    try:
        print(call(), flush=True)
    except mpqueue.MpqueueError as error:
        print(type(error).__name__, flush=True)
os._exit(0)
"""


def test_a_descendant_does_not_use_the_state_of_its_ancestor(tmp_path: Path) -> None:
    output = subprocess.check_output([sys.executable, "-c", SCRIPT], cwd=tmp_path, text=True)
    assert output.split() == ["ConsumerBusy", "ConsumerBusy", "Closed", "Closed"]
