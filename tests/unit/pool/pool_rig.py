"""A queue of jobs for pool_jobs.handle, and the means to observe what the workers do."""

import json
import multiprocessing
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import forked
import mpqueue


class Rig:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        self.stack = stack
        self.q = stack.enter_context(mpqueue.Queue(directory / "spool", codec="json"))
        self._server = stack.enter_context(socket.socket(socket.AF_UNIX))
        self._server.bind(f"\0{directory}")
        self._server.listen()

    def put(self, *actions: str, argument: object = None, headers: Any = None) -> None:
        """Put one job for each action. The jobs are named by their position."""
        extra = [] if argument is None else [argument]
        values = [[str(self.directory), str(i), each, *extra] for i, each in enumerate(actions)]
        if headers is None:
            self.q.put_many(values)
        else:
            for value in values:
                self.q.put(value, headers=headers)

    def run(self, handler: Any = "pool_jobs:handle", **options: Any) -> mpqueue.Summary:
        # Use the default of multiprocessing, which is much faster than spawning the workers.
        options.setdefault("start_method", multiprocessing.get_all_start_methods()[0])
        pool = mpqueue.WorkerPool(self.q, handler, **{"processes": 2, **options})
        return pool.run(until_empty=True)

    def start(self, *arguments: object, **options: Any) -> subprocess.Popen[str]:
        """Start `mpqueue work` with the given options."""
        command = ["-m", "mpqueue", "work", self.q.path, "pool_jobs:handle", *map(str, arguments)]
        return self.start_python(*command, **options)

    def start_python(self, *arguments: str, **options: Any) -> subprocess.Popen[str]:
        options = {"stderr": subprocess.PIPE, "text": True, "cwd": Path(__file__).parent, **options}
        process = self.stack.enter_context(
            forked.Popen([sys.executable, *arguments], preexec_fn=forked.reset_signals, **options)
        )
        self.stack.callback(process.kill)
        return process

    def blocked(self) -> socket.socket:
        """Wait for a job to block. Closing the result lets it finish, and EOF means it died."""
        while True:
            connection = self.stack.enter_context(self._server.accept()[0])
            if connection.recv(100):  # Otherwise the job was killed before it blocked.
                return connection

    def runs(self) -> list[dict[str, Any]]:
        path = self.directory / "runs"
        return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []

    def attempts(self) -> dict[int, list[int]]:
        """Return the attempt number that each run of each job saw."""
        found: dict[int, list[int]] = {}
        for run in self.runs():
            found.setdefault(int(run["name"]), []).append(run["attempts"])
        return found

    def dead(self) -> dict[int, mpqueue.DeadLetter]:
        return {int(self.q.dead.value(letter)[1]): letter for letter in self.q.dead}

    def charged(self) -> dict[int, int]:
        """Return the number of attempts that each remaining job has used."""
        with self.q.consumer() as consumer:
            items = consumer.reserve_many(10_000, timeout=0)
            found = {int(item.value[1]): item.attempts - 1 for item in items}
            for item in items:
                item.release()
        return found


@pytest.fixture
def rig(tmp_path: Path) -> Iterator[Rig]:
    with ExitStack() as stack:
        yield Rig(tmp_path, stack)
