"""What ends the commands of a consumer that was killed.

A command that outlived it would still be at work on its items while the next consumer has them. So
a process beside it, the guard, waits for the end of a pipe that it alone holds, and then kills.
"""

from __future__ import annotations

import contextlib
import secrets
import subprocess
import sys
from types import TracebackType

MARK = b"MPQUEUE_EXEC"

# A number that comes is a group, one that comes again is none any more, 0 is an orderly end. Of one
# that began just at the kill no one may have told: it is found by its mark. The pipe ends only
# when it has been started, because it held the pipe until then; and the mark shows a moment later.
_GUARD = """
import os, signal, sys, time
for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
    signal.signal(number, signal.SIG_IGN)
groups, rest = set(), b""
while chunk := os.read(0, 4096):
    *lines, rest = (rest + chunk).split(b"\\n")
    for line in lines:
        groups ^= {int(line)}
    if 0 in groups:
        sys.exit()

def marked(pid):
    with open(f"/proc/{pid}/environ", "rb") as file:
        return os.fsencode(sys.argv[1]) in file.read().split(b"\\0") and os.getpgid(pid) == pid

for pause in (0, 0.1):
    time.sleep(pause)
    for pid in [*groups, *(int(name) for name in os.listdir("/proc") if name.isdigit())]:
        try:
            if pid in groups or marked(pid):
                os.killpg(pid, signal.SIGKILL)
        except OSError:
            pass
    groups.clear()
"""


class Guard:
    """The process that kills the groups of commands whose consumer has ended without a word."""

    def __init__(self) -> None:
        """Starts it, in a session of its own: no signal to the consumer's group is for it."""
        self.mark = secrets.token_hex(16).encode()
        """In the environment of all commands, as `MARK`."""
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _GUARD, MARK + b"=" + self.mark],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            cwd="/",
            start_new_session=True,
        )

    def __enter__(self) -> Guard:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Ends it, and nothing else."""
        self.tell(0)
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()

    def tell(self, group: int) -> None:
        """Of a group that has begun; or, the second time, that has ended."""
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # killed: commands can do without it
            self._process.stdin.write(b"%d\n" % group)
