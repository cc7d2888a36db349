"""Run the CLI in a forked process (forked.py), with pipes as its standard streams.

A run uses the same entry point as `python -m mpqueue`, but it skips the interpreter's shutdown.
Tests of startup, shutdown and signals must not use it.
"""

import os
import subprocess
import sys
from collections.abc import Mapping

import forked

_PRELOAD = ("mpqueue.cli", "mpqueue._core.admin", "hashlib", "tempfile", "psycopg")
_MAIN = """
import atexit, os, runpy, sys
try:
    runpy.run_module("mpqueue", run_name="__main__", alter_sys=True)
except SystemExit as end:
    atexit._run_exitfuncs()
    sys.stdout.flush()
    os._exit(end.code)  # Interpreter shutdown would take longer than the run itself.
"""


def run_cli(
    *args: object,
    stdin: bytes = b"",
    cwd: object = None,
    env: Mapping[str, str] | None = None,
    text: bool = False,
) -> subprocess.CompletedProcess:
    """Run `mpqueue ARGS` and capture its output, like `subprocess.run`.

    `env` is added to this process's environment, from which MPQUEUE_* variables are removed.
    """
    words = list(map(str, args))
    inherited = {k: v for k, v in os.environ.items() if not k.startswith("MPQUEUE_")}
    done = forked.run(
        [sys.executable, "-P", "-c", _MAIN, *words],
        input=stdin,
        capture_output=True,
        cwd=cwd,
        env={**inherited, **(env or {})},
        preload=_PRELOAD,
    )
    out, err = (data.decode() if text else data for data in (done.stdout, done.stderr))
    return subprocess.CompletedProcess(words, done.returncode, out, err)
