"""The command line by the thousand: each run is a fork of a process that has imported it.

Starting an interpreter costs far more than rejecting an option. A run is still a process
of its own, which goes through `python -m mpqueue`.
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
"""Runs the program with these words, in this directory, which is its temporary one too."""

SLOW_IMPORTS = (
    "mpqueue._core.queue",
    "mpqueue.reader",
    "mpqueue._model.stats",
    "mpqueue.metrics",
    "psycopg",
)


@contextlib.contextmanager
def forks(scratch: Path) -> Iterator[Run]:
    """Keeps such a process; what its runs print passes through files in `scratch`."""
    with subprocess.Popen(
        [sys.executable, "-P", __file__, scratch],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={k: v for k, v in os.environ.items() if not k.startswith("MPQUEUE_")},
    ) as parent:

        def run(words: list[str], where: Path) -> subprocess.CompletedProcess[bytes]:
            assert parent.stdout is not None
            print(json.dumps([words, str(where)]), file=parent.stdin, flush=True)
            code = int(parent.stdout.readline())
            out, talk = ((scratch / name).read_bytes() for name in "12")
            return subprocess.CompletedProcess(words, code, out, talk)

        yield run


def _become(words: list[str], where: str, scratch: Path) -> None:
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    for number in (1, 2):
        (scratch / str(number)).unlink(missing_ok=True)
        os.dup2(os.open(scratch / str(number), os.O_WRONLY | os.O_CREAT, 0o600), number)
    os.chdir(where)
    os.environ["TMPDIR"] = where
    sys.argv[1:] = words
    try:
        runpy.run_module("mpqueue", run_name="__main__", alter_sys=True)
    except SystemExit as end:
        atexit._run_exitfuncs()
        sys.stdout.flush()
        os._exit(end.code)  # to take all modules apart would cost more than the run


def _serve(scratch: Path) -> None:
    build_parser()
    for name in SLOW_IMPORTS:
        with contextlib.suppress(ImportError):
            importlib.import_module(name)
    gc.freeze()  # or a collection in a child copies all pages
    for line in sys.stdin.buffer:
        child = os.fork()
        if child == 0:
            _become(*json.loads(line), scratch)
            return
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)


if __name__ == "__main__":
    _serve(Path(sys.argv[1]))
