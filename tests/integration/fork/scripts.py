"""Run fork tests in a separate interpreter, away from pytest's threads."""

import os
import sys
import textwrap
from pathlib import Path

import forked

_HEAD = """
import os, signal, sys, threading
import mpqueue, work
from mpqueue import Queue
path = sys.argv[1]
"""


class Script:
    """A callable that runs a script. The script can import the modules in this directory."""

    def __init__(self, directory: Path, spool: Path) -> None:
        self._file = directory / "script.py"  # The spawn method needs a file to import.
        self._spool = spool

    def __call__(self, text: str, *arguments: object) -> str:
        """Run the script and return its stdout. Any error or stderr output fails the test."""
        self._file.write_text(_HEAD + textwrap.dedent(text))
        environment = {
            **os.environ,
            "PYTHONPATH": os.fspath(Path(__file__).parent),
            "PYTHONFAULTHANDLER": "1",
            "SPOOL": os.fspath(self._spool),
        }
        command = [sys.executable, "-P", "-W", "error"]
        # These tests deliberately fork multithreaded processes.
        command += ["-W", "ignore:This process:DeprecationWarning"]
        done = forked.run(
            [*command, self._file, self._spool, *map(str, arguments)],
            capture_output=True,
            text=True,
            env=environment,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        assert not done.stderr, done.stderr
        return done.stdout
