"""Run the user's command on an item or a batch, in its own process group."""

from __future__ import annotations

import json
import math
import os
import re
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence

import mpqueue
from mpqueue._pool.capture import Capture
from mpqueue._pool.supervisor import Child
from mpqueue._util import linux
from mpqueue._util.process_reaper import RUN_ID_VARIABLE, ProcessReaper
from mpqueue.cli.commands.exec.stderr_relay import StderrRelay

_BLOCK = 4096
PREFIX = b"MPQUEUE_H_"
VARIABLES = ("ID", "SEQ", "ATTEMPT", "ENQUEUED_AT", "SOURCE", "KEY", "HEADERS", "COUNT")
_NAMES = frozenset(f"MPQUEUE_{name}".encode() for name in VARIABLES)


def base_environment(path: str) -> dict[bytes, bytes]:
    """Return the environment variables that every command receives.

    If this process was started by another `mpqueue exec`, the variables that describe the outer
    process's item are left out.
    """
    names = (name for name in os.environb if not name.startswith(PREFIX) and name not in _NAMES)
    return {name: os.environb[name] for name in names} | {b"MPQUEUE_SOURCE": os.fsencode(path)}


def item_environment(item: mpqueue.Item) -> dict[bytes, bytes]:
    """Return the environment variables that describe an item.

    Environment variables cannot contain NUL bytes. A deduplication key that contains NUL is
    omitted, and a header whose value contains NUL appears only in MPQUEUE_HEADERS. If several
    headers map to the same variable name, the first header is used.
    """
    headers = item.headers
    values = {
        "ID": item.id,
        "SEQ": str(item.seq),
        "ATTEMPT": str(item.attempts),
        "ENQUEUED_AT": f"{item.enqueued_at:.6f}",
        "HEADERS": json.dumps(headers, ensure_ascii=False),
    }
    found = {f"MPQUEUE_{name}".encode(): value.encode() for name, value in values.items()}
    key = item.key
    if key is not None and b"\0" not in key:
        found[b"MPQUEUE_KEY"] = key
    for name, value in headers.items():
        if "\0" not in value:
            word = re.sub(r"[^A-Z0-9]", "_", name.upper(), flags=re.ASCII)
            found.setdefault(PREFIX + word.encode(), value.encode())
    return found


class Command(Child):
    """A running command and the items that it is processing."""

    def __init__(
        self,
        argv: list[str],
        reaper: ProcessReaper,
        items: Sequence[mpqueue.Item],
        body: bytes | memoryview,
        environ: Mapping[bytes, bytes],
        relay: StderrRelay,
        capture: bool,
    ) -> None:
        """Start the process, or raise OSError. `capture` collects its stdout."""
        self.items = items
        self._reaper = reaper
        self.input_offset = 0
        """The file offset at which the command left its stdin. `finish` sets it."""
        self.last_item_offset = 0
        """The offset of the last item in stdin."""
        self.exited_at = math.inf
        """The monotonic time since which only subprocesses can keep stdout open."""
        self.reported = False
        """Whether the wait for those subprocesses has been reported."""
        self._stdin = -1
        self.stdout: Capture | None = None
        self.pipe = relay.open_pipe()
        try:
            if capture:
                self.stdout = Capture()
            # Pass the input in an in-memory file, because writing to a pipe would block the
            # supervisor if the command did not read its stdin.
            with open(linux.anonymous_file("mpqueue-item"), "wb") as stdin:
                stdin.write(body)
                stdin.seek(0)
                if len(items) > 1:
                    self._stdin = os.dup(stdin.fileno())
                self._process = subprocess.Popen(
                    argv,
                    stdin=stdin,
                    stdout=self.stdout.writing if self.stdout else None,
                    stderr=self.pipe.writing,
                    env={**environ, RUN_ID_VARIABLE: reaper.run_id},
                    process_group=0,
                    # If the supervisor dies, the ProcessReaper's pipe closes and the reaper kills
                    # every process whose environment has the run ID. The child has that environment
                    # only after exec(). Let it inherit the pipe, which it closes on exec(), so that
                    # the reaper does not search too early.
                    close_fds=False,
                )
        except BaseException:
            relay.close_pipe(self.pipe)
            if self.stdout:
                self.stdout.close()
            if self._stdin >= 0:
                os.close(self._stdin)
            raise
        finally:
            os.close(self.pipe.writing)
            if self.stdout:
                os.close(self.stdout.writing)
        self.pid = self._process.pid
        """The process id, which is also the process group id."""
        reaper.toggle(self.pid)

    def has_exited(self) -> bool:
        """Return whether the process has exited, leaving it unreaped so its pid is not reused.

        If stdout is collected and the command succeeded, return False until the command's
        subprocesses have closed stdout too. The output is incomplete until then.
        """
        status = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if status is None:
            return False
        if self.stdout is None or status.si_status or self.timed_out or self.canceled:
            return True
        self.stdout.read()
        self.exited_at = min(self.exited_at, time.monotonic())
        return self.stdout.closed

    def skipped_items(self) -> bool:
        """Return whether the finished command stopped reading before the last item of its batch.

        The command's stdin is a file, so the file offset shows how far the command has read. The
        result is False if the offset is a multiple of the block size, because the command may then
        have read everything in another way. For example, the offset stays 0 if the command uses
        mmap or opens /dev/stdin, and `tac` reads the blocks in reverse order.
        """
        return self.input_offset % _BLOCK != 0 and self.input_offset <= self.last_item_offset

    def finish(self) -> int:
        """Reap the process and return its exit status, or the negated number of a fatal signal.

        The rest of its process group is killed only after a timeout or a cancellation.
        """
        os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
        if self.timed_out or self.canceled:
            self.signal(signal.SIGKILL)
        self.pipe.read()
        if self._stdin >= 0:
            self.input_offset = os.lseek(self._stdin, 0, os.SEEK_CUR)
            os.close(self._stdin)
            self._stdin = -1
        self._reaper.toggle(self.pid)
        return self._process.wait()
