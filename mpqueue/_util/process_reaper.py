"""Kill a consumer's subprocesses when it dies, so that they stop working on redelivered items.

The reaper is a helper process that reads from a pipe whose write end only the consumer holds. An
unexpected end of file means that the consumer has died.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import subprocess
import sys

RUN_ID_VARIABLE = b"MPQUEUE_EXEC"

# The reaper's program. Each input line is the ID of a process group. Sending an ID registers the
# group, and sending it again unregisters the group. The line "0" makes the reaper exit without
# killing anything.
#
# The consumer can die after starting a subprocess but before registering it. To find such a
# subprocess, the reaper also searches for process group leaders that have
# `ProcessReaper.run_id` in their environment. It repeats the search after 0.1 seconds, because the
# environment of a process that is still in exec is not visible yet.
_SCRIPT = """
import os, signal, sys, time
for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
    signal.signal(number, signal.SIG_IGN)
groups = set()
for line in sys.stdin.buffer:
    groups ^= {int(line)}
    if 0 in groups:
        sys.exit()

def kill(groups):
    for group in groups:
        try:
            os.killpg(group, signal.SIGKILL)
        except OSError:
            pass

kill(groups)
sys.path.append(sys.argv[2])
import linux
for pause in (0, 0.1):
    time.sleep(pause)
    kill(linux.group_leaders_with(os.fsencode(sys.argv[1])))
"""


class ProcessReaper:
    """Controls a helper process that kills the registered process groups if this process dies."""

    def __init__(self) -> None:
        """Start the reaper in its own session, out of reach of signals to the consumer's group."""
        if getattr(sys, "frozen", False):  # sys.executable would start the application again.
            raise RuntimeError(
                f"cannot supervise a command, because {sys.executable} is a frozen program and not "
                "a Python interpreter; use another sink, or run mpqueue with Python"
            )
        self.run_id = secrets.token_hex(16).encode()
        """A random ID that each subprocess needs in its environment for the helper to find it."""
        variable = RUN_ID_VARIABLE + b"=" + self.run_id
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", "-B", "-c", _SCRIPT, variable, os.path.dirname(__file__)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            cwd="/",
            start_new_session=True,
        )

    def __enter__(self) -> ProcessReaper:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop the reaper without killing any subprocess."""
        self.toggle(0)
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()

    def toggle(self, group: int) -> None:
        """Register a process group, or unregister it if it is already registered."""
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # Subprocesses still run if the reaper died.
            self._process.stdin.write(b"%d\n" % group)
