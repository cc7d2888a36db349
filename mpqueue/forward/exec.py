"""A command: `exec:COMMAND`, which gets each batch as lines of JSON on its input.

| it ends with | then |
|---|---|
| 0 | the batch is done |
| 65, 100 | it can never take one of them: tried by halves, until that one is alone |
| 126, 127 | it cannot be run: a person has to look |
| anything else, a signal, or not in time | tried again after a pause |

A command does not tell what it had done when it was interrupted. So the queue's own mark counts,
and a batch may come twice; the `id` in each line is then the same.
"""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
from typing import TYPE_CHECKING

from mpqueue._util.process_reaper import MARK, Guard
from mpqueue.forward.jsonl import line
from mpqueue.forward.sink import RecordRefused, SinkRefused, SinkUnavailable

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mpqueue._sinks.offsets import Mark
    from mpqueue.forward.record import Record, Source
    from mpqueue.forward.sink import Terms

_NEVER = (os.EX_DATAERR, 100)
_SIGNALS = {each.value: each.name for each in signal.Signals}
_CANNOT_RUN = (126, 127)


class Command:
    """A `Sink`. See the module."""

    def __init__(self, url: str, terms: Terms) -> None:
        """Raises ValueError without a command."""
        self._command = url.partition(":")[2]
        if not self._command.strip():
            raise ValueError("exec: there is no command: exec:COMMAND ARG ...")
        self.name = f"exec {_program(self._command)}"
        self._timeout_s = terms.timeout_s
        self._queue = ""
        self._confirmed: Mark | None = None
        self._guard: Guard | None = None

    def open(self, source: Source) -> None:
        """See Sink."""
        self._queue, self._confirmed = source.uuid, source.confirmed

    def high_water(self) -> Mark | None:
        """See Sink."""
        return self._confirmed

    def write(self, batch: Sequence[Record]) -> int:
        """See Sink."""
        while True:
            code = self._run(b"".join(line(self._queue, record) for record in batch))
            if code == 0:
                self._confirmed = batch[-1].mark
                return len(batch)
            if code in _CANNOT_RUN:
                raise SinkRefused(f"exit status {code}, which means that it cannot be run")
            if code not in _NEVER:
                what = f"exit status {code}" if code > 0 else _SIGNALS.get(-code, f"signal {-code}")
                raise SinkUnavailable(f"ended with {what}")
            if len(batch) == 1:
                raise RecordRefused(f"exit status {code}")
            batch = batch[: len(batch) // 2]

    def close(self) -> None:
        """See Sink."""
        guard, self._guard = self._guard, None
        if guard is not None:
            guard.close()

    def _run(self, data: bytes) -> int:
        guard = self._guard = self._guard or Guard()
        process = subprocess.Popen(
            ["/bin/sh", "-c", self._command],
            stdin=subprocess.PIPE,
            env={**os.environb, MARK: guard.mark},
            process_group=0,
            close_fds=False,  # what is our own closes itself, the guard's pipe not too early
        )
        try:
            guard.tell(process.pid)
            process.communicate(data, timeout=self._timeout_s)
        except subprocess.TimeoutExpired:
            raise SinkUnavailable("took longer than --timeout") from None
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
            guard.tell(process.pid)
        return process.returncode


def _program(command: str) -> str:
    """Return the program name without the variable assignments, which may contain secrets."""
    first = command.split()[0]
    if "=" not in first:
        return first
    if "$" in command or "`" in command:  # shlex would split a substitution into words.
        return "sh"
    try:
        return next((word for word in shlex.split(command) if "=" not in word), "sh")
    except ValueError:
        return "sh"


make = Command
