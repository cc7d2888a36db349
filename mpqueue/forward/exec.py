"""The `exec:COMMAND` sink, which pipes each batch to a shell command as JSON lines.

The command's exit status determines the outcome:

- 0 confirms the batch.
- 65 or 100 rejects a record permanently. The batch is halved until that record is isolated.
- 126 or 127 means that the command cannot be run, and forwarding stops.
- Any other status, a signal or a timeout causes a retry after a delay.

An interrupted command cannot report its progress, so forwarding resumes from the offset stored in
the queue. A batch may therefore be repeated. A repeated record has the same `id` as before.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Sequence

from mpqueue._model.offset import Offset
from mpqueue._util.process_reaper import RUN_ID_VARIABLE, ProcessReaper
from mpqueue.forward.jsonl import line
from mpqueue.forward.record import Record, Source
from mpqueue.forward.sink import RecordRefused, SinkOptions, SinkRefused, SinkUnavailable

_PERMANENT_FAILURES = (os.EX_DATAERR, 100)
_SIGNALS = {each.value: each.name for each in signal.Signals}
_CANNOT_RUN = (126, 127)


class Command:
    """A `Sink` that runs a command for each batch."""

    unverified = ("whether the command works and stores its input, because it was not run",)

    def __init__(self, url: str, options: SinkOptions) -> None:
        self._command = url.partition(":")[2]
        if not self._command.strip():
            raise ValueError("the exec: URL has no command; use exec:COMMAND ARG ...")
        # Show only a plain program name, because the rest of the command may contain secrets.
        program = self._command.split()[0]
        self.name = "exec " + (program if re.fullmatch(r"[\w./+-]+", program) else "sh")
        self.address = url
        self._timeout_s = options.timeout_s
        self._queue = self._decrypted_from = ""
        self._confirmed: Offset | None = None
        self._reaper: ProcessReaper | None = None

    def open(self, source: Source) -> None:
        """Implement `Sink.open`."""
        self._queue = source.uuid
        self._confirmed = source.confirmed if source.receipt >= 0 else None
        self._decrypted_from = source.decrypted_from

    def last_offset(self) -> Offset | None:
        """Implement `Sink.last_offset`."""
        return self._confirmed

    def write(self, batch: Sequence[Record]) -> int:
        """Implement `Sink.write`."""
        while True:
            code = self._run(
                b"".join(line(self._queue, each, self._decrypted_from) for each in batch)
            )
            if code == 0:
                self._confirmed = batch[-1].offset
                return len(batch)
            if code in _CANNOT_RUN:
                raise SinkRefused(f"the command cannot be run (exit status {code}); check its path")
            if code not in _PERMANENT_FAILURES:
                cause = (
                    f"exit status {code}" if code > 0 else _SIGNALS.get(-code, f"signal {-code}")
                )
                raise SinkUnavailable(f"the command ended with {cause}")
            if len(batch) == 1:
                raise RecordRefused(f"exit status {code}")
            batch = batch[: len(batch) // 2]

    def close(self) -> None:
        """Implement `Sink.close`."""
        reaper, self._reaper = self._reaper, None
        if reaper is not None:
            reaper.close()

    def _run(self, data: bytes) -> int:
        reaper = self._reaper = self._reaper or ProcessReaper()
        process = subprocess.Popen(
            ["/bin/sh", "-c", self._command],
            stdin=subprocess.PIPE,
            env={**os.environb, RUN_ID_VARIABLE: reaper.run_id},
            process_group=0,
            # The child must keep the pipe of the reaper process open until it calls exec(), which
            # closes that pipe.
            close_fds=False,
        )
        try:
            reaper.toggle(process.pid)
            process.communicate(data, timeout=self._timeout_s)
        except subprocess.TimeoutExpired:
            raise SinkUnavailable("the command took longer than --timeout") from None
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
            reaper.toggle(process.pid)
        return process.returncode


make = Command
