"""One run of the command of `mpqueue exec`, in a process group.

It is given one item, or with --batch several.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from mpqueue._util.process_reaper import MARK, Guard

if TYPE_CHECKING:
    import mpqueue
    from mpqueue.cli.commands.exec.stderr_relay import Talk

PREFIX = b"MPQUEUE_H_"
FACTS = ("ID", "SEQ", "ATTEMPT", "ENQUEUED_AT", "SOURCE", "KEY", "HEADERS", "COUNT")


def outside(base: Mapping[bytes, bytes], path: str) -> dict[bytes, bytes]:
    """What every command is told; nothing of what exec itself was told about another item."""
    found = {
        name: value
        for name, value in base.items()
        if not name.startswith(PREFIX) and name not in _NAMES
    }
    found[b"MPQUEUE_SOURCE"] = os.fsencode(path)
    return found


def about(item: mpqueue.Item) -> dict[bytes, bytes]:
    """What a command is told about its item.

    Values of the environment have no NUL: a header or key with one is in MPQUEUE_HEADERS alone, or
    nowhere. Of headers whose names are written alike there, the first one counts.
    """
    headers = item.headers
    facts = {
        "ID": item.id,
        "SEQ": str(item.seq),
        "ATTEMPT": str(item.attempts),
        "ENQUEUED_AT": f"{item.enqueued_at:.6f}",
        "HEADERS": json.dumps(headers, ensure_ascii=False),
    }
    found = {f"MPQUEUE_{name}".encode(): value.encode() for name, value in facts.items()}
    key = item.key
    if key is not None and b"\0" not in key:
        found[b"MPQUEUE_KEY"] = key
    for name, value in headers.items():
        if "\0" not in value:
            word = re.sub(r"[^A-Z0-9]", "_", name.upper(), flags=re.ASCII)
            found.setdefault(PREFIX + word.encode(), value.encode())
    return found


_NAMES = frozenset(f"MPQUEUE_{name}".encode() for name in FACTS)


class Command:
    """A process at work on items."""

    def __init__(
        self,
        words: list[str],
        guard: Guard,
        items: Sequence[mpqueue.Item],
        body: bytes | memoryview,
        environ: Mapping[bytes, bytes],
        talk: Talk,
    ) -> None:
        """Starts it. Raises OSError when that cannot be."""
        self.items = items
        self._guard = guard
        self.late = False
        """It took longer than it may, and is being ended."""
        self.cancelled = False
        """It is being ended for no fault of its own."""
        self.deadline: float | None = None
        """When something is to be done about it, by the monotonic clock."""
        self.voice = talk.listen()
        stdin = -1
        try:
            stdin = _file_of(body)
            self._process = subprocess.Popen(
                words,
                stdin=stdin,
                stderr=self.voice.writing,
                env={**environ, MARK: guard.mark},
                process_group=0,
                close_fds=False,  # what is our own closes itself, the guard's pipe not too early
            )
        except BaseException:
            talk.forget(self.voice)
            raise
        finally:
            os.close(self.voice.writing)
            if stdin >= 0:
                os.close(stdin)
        self.pid = self._process.pid
        """Of the process, and of its group."""
        guard.tell(self.pid)

    def ended(self) -> bool:
        """It did; its number is still its own."""
        flags = os.WEXITED | os.WNOHANG | os.WNOWAIT
        return os.waitid(os.P_PID, self.pid, flags) is not None

    def signal(self, number: int) -> None:
        """Sends a signal to all of its group. Not after `finish`."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, number)

    def finish(self) -> int:
        """What it ended with, a negative number for a signal. Waits until it has ended.

        What it has started goes on, unless it was to be ended.
        """
        os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
        if self.late or self.cancelled:
            self.signal(signal.SIGKILL)
        self.voice.hear()
        self._guard.tell(self.pid)
        return self._process.wait()


def _file_of(body: bytes | memoryview) -> int:
    """In memory and without a name: no one has to feed it to a command that may not read it."""
    descriptor = os.memfd_create("mpqueue-item")
    try:
        rest = memoryview(body)
        while len(rest):
            rest = rest[os.write(descriptor, rest) :]
        os.lseek(descriptor, 0, os.SEEK_SET)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor
