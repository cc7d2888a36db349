"""An inherited handle is rejected if the queue was rebuilt before the child first used it.

The child is not yet a member, so it does not prevent the rebuild. If its put succeeded, it would
update the obsolete control file and the item would be lost.
"""

from collections.abc import Callable
from pathlib import Path

RunPython = Callable[..., str]

SCRIPT = """
    import os, subprocess, sys
    import mpqueue

    path = sys.argv[1]
    start_read, start_write = os.pipe()
    result_read, result_write = os.pipe()
    parent = os.fork()
    if parent == 0:
        queue = mpqueue.Queue(path, segment_size=1 << 20)
        queue.put(b"before")
        if os.fork() == 0:
            os.read(start_read, 1)
            try:
                queue.put(b"of the child")
                outcome = b"accepted"
            except mpqueue.QueueRemoved as refused:
                outcome = b"refused: " + str(refused).encode()
            with mpqueue.Queue(path) as again:
                again.put(b"after")
            os.write(result_write, outcome)
        os._exit(0)
    os.waitpid(parent, 0)
    repair = [sys.executable, "-P", "-m", "mpqueue", "repair", path]
    subprocess.run(repair, check=True, stdout=subprocess.DEVNULL)
    with mpqueue.Queue(path) as queue:
        queue.put(b"meanwhile")
        os.write(start_write, b"x")
        print(os.read(result_read, 500).decode())
        with queue.consumer() as consumer:
            for _ in range(3):
                item = consumer.reserve(timeout=10)
                print(item.body.decode())
                consumer.ack(item)
        print(len(queue))
"""


def test_inherited_handle_must_be_reopened_after_a_rebuild(
    run_python: RunPython, spool: Path
) -> None:
    outcome, *items = run_python(SCRIPT, spool).splitlines()
    assert outcome.startswith("refused: ")
    assert "open it again" in outcome
    assert items == ["before", "meanwhile", "after", "0"]
