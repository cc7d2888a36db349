"""A daemon's child can get the process ID of the exited process that opened a queue."""

import os
import subprocess
import sys
from pathlib import Path

# Choosing a process ID needs privileges, so a preloaded library makes every ID the same.
GETPID = b"int getpid(void) { return 4242; }"
SCRIPT = """
import os

import mpqueue
from mpqueue._util.descriptors import Descriptor
from mpqueue.stores import SqliteStore, StoreQueue

q, stored = mpqueue.Queue("queue"), StoreQueue(SqliteStore("store"))
q.put_many([b"a", b"b"])
q.get()
(batch := q.batch()).append(b"c")
(locked := Descriptor(os.open("lock", os.O_CREAT | os.O_RDWR), "lock")).lock()
for _ in range(2):
    if os.fork():
        os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
for call in q.get, q.purge, batch.commit, lambda: stored.put(b"d"), locked.fileno:
    try:
        print(call(), flush=True)
    except (mpqueue.MpqueueError, OSError) as error:
        print(type(error).__name__, flush=True)
os._exit(0)
"""


def test_a_descendant_does_not_use_the_state_of_its_ancestor(tmp_path: Path) -> None:
    library = tmp_path / "getpid.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=GETPID, check=True)
    env = os.environ | {"LD_PRELOAD": f"{os.environ.get('LD_PRELOAD', '')} {library}"}
    output = subprocess.check_output(
        [sys.executable, "-c", SCRIPT], cwd=tmp_path, env=env, text=True
    )
    assert output.split() == ["ConsumerBusy", "ConsumerBusy", "Closed", "Closed", "BlockingIOError"]
