"""A fork server for tests that run the CLI thousands of times.

Starting an interpreter takes far longer than rejecting an option, so each run is forked from a
process that has already imported the CLI. It uses the same entry point as `python -m mpqueue`.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import importlib
import json
import os
import runpy
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from mpqueue.cli import build_parser

Run = Callable[[list[str], Path], subprocess.CompletedProcess[bytes]]
"""Run the CLI with the given arguments. The path is both its working directory and TMPDIR."""

SLOW_IMPORTS = (
    "mpqueue._core.queue",
    "mpqueue.reader",
    "mpqueue._model.stats",
    "mpqueue.metrics",
    "psycopg",
)


@contextlib.contextmanager
def forks(scratch: Path) -> Iterator[Run]:
    """Start the fork server and yield a `Run` function. Output is captured in `scratch`."""
    with subprocess.Popen(
        [sys.executable, "-P", __file__, scratch],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={k: v for k, v in os.environ.items() if not k.startswith("MPQUEUE_")},
    ) as parent:

        def run(args: list[str], cwd: Path) -> subprocess.CompletedProcess[bytes]:
            assert parent.stdout is not None
            print(json.dumps([args, str(cwd)]), file=parent.stdin, flush=True)
            code = int(parent.stdout.readline())
            out, stderr = ((scratch / name).read_bytes() for name in "12")
            return subprocess.CompletedProcess(args, code, out, stderr)

        yield run


def _run_in_child(args: list[str], cwd: str, scratch: Path) -> None:
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    for number in (1, 2):
        (scratch / str(number)).unlink(missing_ok=True)
        os.dup2(os.open(scratch / str(number), os.O_WRONLY | os.O_CREAT, 0o600), number)
    os.chdir(cwd)
    os.environ["TMPDIR"] = cwd
    sys.argv[1:] = args
    try:
        runpy.run_module("mpqueue", run_name="__main__", alter_sys=True)
    except SystemExit as end:
        atexit._run_exitfuncs()
        sys.stdout.flush()
        os._exit(end.code)  # Interpreter shutdown would take longer than the run itself.


def _serve(scratch: Path) -> None:
    build_parser()
    for name in SLOW_IMPORTS:
        with contextlib.suppress(ImportError):
            importlib.import_module(name)
    gc.freeze()  # Otherwise garbage collection in a child triggers copy-on-write of every page.
    for line in sys.stdin.buffer:
        child = os.fork()
        if child == 0:
            _run_in_child(*json.loads(line), scratch)
            return
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)


if __name__ == "__main__":
    _serve(Path(sys.argv[1]))
