"""Smoke-test an mpqueue installation that has no compiler, PATH or extras available.

Usage: python smoke.py VENV_BIN_DIRECTORY
"""

import os
import subprocess
import sys
import tempfile

import mpqueue

EAGER = {"numpy", "asyncio", "argparse", "posix_ipc"} & set(sys.modules)


def main() -> None:
    """Put items through the API and both CLI entry points, then consume them."""
    assert not EAGER, f"import mpqueue loads {EAGER}"
    script = os.path.join(sys.argv[1], "mpqueue")
    with tempfile.TemporaryDirectory() as directory:
        path = os.path.join(directory, "spool")
        with mpqueue.Queue(path) as q:
            q.put(b"here")
            for command in ([script], [sys.executable, "-P", "-m", "mpqueue"]):
                subprocess.run([*command, "put", path, "--lines"], input=b"there\n", check=True)
            with q.consumer() as consumer:
                bodies = []
                for _ in range(3):
                    item = consumer.reserve(timeout=30)
                    assert item is not None
                    bodies.append(item.body)
                    item.ack()
            assert bodies == [b"here", b"there", b"there"], bodies
            assert len(q) == 0
        subprocess.run([script, "verify", path], check=True, stdout=subprocess.DEVNULL)
        mpqueue.destroy(path)
        assert not os.path.exists(path)
    print("smoke ok: Python", sys.version.split()[0])


main()
