"""Fixtures and helpers that run `mpqueue exec` as a subprocess.

Tests synchronize with commands through a `Barrier` instead of sleeping.
"""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

import forked
import mpqueue
from conftest import OpenQueue

EXEC = [sys.executable, "-P", "-m", "mpqueue", "exec"]


class Arrival(NamedTuple):
    """The sequence number, attempt and process group of a command that reached the barrier."""

    seq: int
    attempt: int
    group: int


class Barrier:
    """A pair of FIFOs on which commands report their arrival and block until released."""

    command = ["sh", "-c", "echo $MPQUEUE_SEQ $MPQUEUE_ATTEMPT $$ >here; read go <go"]

    def __init__(self, where: Path) -> None:
        for name in ("here", "go"):
            os.mkfifo(where / name)
        self._here = os.open(where / "here", os.O_RDWR)
        self._go = os.open(where / "go", os.O_RDWR)
        self._buffer = b""

    def arrival(self) -> Arrival:
        """Wait for the next command to reach the barrier."""
        while b"\n" not in self._buffer:
            self._buffer += os.read(self._here, 4096)
        line, _, self._buffer = self._buffer.partition(b"\n")
        return Arrival(*map(int, line.split()))

    def release(self, number: int = 1) -> None:
        """Let `number` commands continue, whether they are waiting now or arrive later."""
        os.write(self._go, b"\n" * number)

    def close(self) -> None:
        """Close both FIFOs."""
        os.close(self._here)
        os.close(self._go)


class Rig:
    """A queue, a working directory and the `mpqueue exec` processes started on them."""

    def __init__(self, q: mpqueue.Queue, where: Path) -> None:
        self.q = q
        self.where = where
        self._started: list[subprocess.Popen[bytes]] = []

    def start(self, *args: object, **options: object) -> subprocess.Popen[bytes]:
        """Start `mpqueue exec`. `args` contains its options, "--" and the command."""
        process = forked.Popen(
            [*EXEC, self.q.path, *map(str, args)],
            **{
                "cwd": self.where,
                "stderr": subprocess.PIPE,
                "preexec_fn": forked.reset_signals,
                **options,
            },
        )
        self._started.append(process)
        return process

    def run(self, *args: object, code: int = 0, **options: object) -> str:
        """Run `mpqueue exec --until-empty`, check its exit code and return its stderr."""
        process = self.start("--until-empty", *args, **options)
        _, stderr = process.communicate()
        assert process.returncode == code, stderr
        text = (stderr or b"").decode()
        assert "Traceback" not in text
        return text

    def dead_letters(self) -> list[tuple[bytes, str, int]]:
        """Return the body, the last failure or else the reason, and the attempts of each letter."""
        return [
            (each.body, each.last_failure or each.reason, each.attempts) for each in self.q.dead
        ]

    def lines(self, name: str) -> list[str]:
        """Return the lines of a file in the working directory, or [] if it does not exist."""
        file = self.where / name
        return file.read_text().splitlines() if file.exists() else []

    def close(self) -> None:
        """Kill any `mpqueue exec` process that is still running."""
        for process in self._started:
            process.kill()
            process.wait()
            if process.stderr is not None:
                process.stderr.close()


def wait_for_stderr(process: subprocess.Popen[bytes], text: bytes) -> bytes:
    """Read stderr until a line contains `text`, and return that line."""
    assert process.stderr is not None
    for line in process.stderr:
        if text in line:
            return bytes(line)
    raise AssertionError(f"stderr was closed without a line containing {text!r}")


def live_processes(field: int, number: int) -> list[int]:
    """Return the PIDs whose parent (field 1) or process group (field 2) is `number`.

    Zombies are excluded because init can be slow to reap orphans.
    """
    found = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            fields = Path(f"/proc/{name}/stat").read_text().rpartition(")")[2].split()
            if int(fields[field]) == number and fields[0] not in "ZX":
                found.append(int(name))
    return found


def wait_for_group_exit(group: int) -> None:
    """Wait until every process in the process group has exited."""
    while live_processes(2, group):
        time.sleep(0.001)


@pytest.fixture
def barrier(tmp_path: Path) -> Iterator[Barrier]:
    barrier = Barrier(tmp_path)
    yield barrier
    barrier.close()


@pytest.fixture
def rig(tmp_path: Path, open_queue: OpenQueue) -> Iterator[Rig]:
    rig = Rig(open_queue(durability="none"), tmp_path)
    yield rig
    rig.close()


def signal_until_exit(process: subprocess.Popen[bytes], number: signal.Signals) -> int:
    """Send a signal until the process exits, and return its exit status.

    Sending it twice is not enough, because signals in quick succession count as one.
    """
    while process.poll() is None:
        process.send_signal(number)
    return process.returncode
