"""Stress-test the worker pool behind a Django site, by killing its processes at random.

Run this with `stress/run.sh pool`. It needs Django and gunicorn.

Clients post jobs to the site in website/, which runs under gunicorn and enqueues them as Django
tasks. `manage.py mpqueue_work` runs the tasks, while a second supervisor stands by. The storm sends
SIGKILL to web workers, pool workers and the supervisor, and adds jobs that segfault or hang.
pool_oracle.py then accounts for every job. No process of a pool may outlive its supervisor.

The seed selects the faults, but a replay does not reproduce their timing.
"""

import argparse
import contextlib
import ctypes
import http.client
import importlib.util
import itertools
import json
import os
import random
import resource
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import mpqueue
import pool_oracle
from ledger import Ledger

HERE = Path(__file__).resolve().parent
CLIENTS = 3
WEB_WORKERS = 3
POOL_OPTIONS = ("-j", "4", "--timeout", "2s", "--backoff", "50ms", "--wait", "1h")
START_METHODS = {"fork": 8, "forkserver": 1, "spawn": 1}  # Each supervisor gets one at random.
HEALTHY = {"instant": 70, "short": 29.5, "slow": 0.5}
KILLS_PER_POISON_JOB = {"segfault": 10, "hang": 50}
BACKLOG_MAX = 2000  # Clients pause above this depth, so that the final drain is short.
PAUSE_SECONDS = (0.01, 0.06)  # between injected faults
JOBS_PER_FAULT = 10  # The minimum, so that the kills cannot outpace the work on a slow machine.
WATCHDOG_SECONDS = 30.0
_PR_SET_CHILD_SUBREAPER = 36


class Violation(Exception):
    """A process hung, exited unexpectedly or outlived its supervisor."""


@dataclass
class Supervisor:
    """A running `manage.py mpqueue_work`."""

    number: int
    process: subprocess.Popen[bytes]
    expected_code: int | None = None  # Set when the storm has signaled the process.


def _children(pid: int) -> list[int]:
    """Return the children of a single-threaded process, or of a process's main thread."""
    try:
        return list(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))
    except OSError:
        return []


def _state(pid: int) -> tuple[bool, int]:
    """Return whether a process is alive, and its process group."""
    try:
        state, _, group, *_ = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return False, 0
    return state not in "ZX", int(group)


def _pool_workers(pid: int) -> list[int]:
    """Return the descendants that lead a process group. The others are helpers or subprocesses."""
    found = []
    for child in _children(pid):
        with contextlib.suppress(OSError):
            if b"_MPQUEUE_COMMAND_ID=" in Path(f"/proc/{child}/cmdline").read_bytes():
                continue  # The reaper also leads a group.
        found += [child] if _state(child) == (True, child) else _pool_workers(child)
    return found


class Storm:
    """One run against a new site."""

    def __init__(self, seed: int, directory: Path) -> None:
        self.seed = seed
        self.directory = directory
        self.choices = random.Random(seed)
        self.ledgers = directory / "ledgers"
        self.ledgers.mkdir()
        self.kill_ledger = Ledger(self.ledgers / "kills")
        (directory / "spool").mkdir()
        self.queue: mpqueue.Queue[Any] = mpqueue.Queue(directory / "spool/default", codec="json")
        self.kills: Counter[str] = Counter()
        self.counts: Counter[str] = Counter()
        self.poison: deque[str] = deque()
        self.job_numbers = itertools.count()
        self.supervisor_numbers = itertools.count()
        self.supervisors: list[Supervisor] = []
        self.orphans: dict[int, float] = {}
        self.stop_load = threading.Event()
        self.resolved, self.resolved_at = 0, time.monotonic()
        self.next_fault = 0  # The value of `resolved` at which the next fault is due.
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.port = listener.getsockname()[1]
            arguments = ["gunicorn", "--preload", f"--workers={WEB_WORKERS}"]
            arguments += [f"--bind=fd://{listener.fileno()}", "website.wsgi"]
            self.gunicorn = self._start("gunicorn", arguments, descriptors=(listener.fileno(),))

    def _start(
        self, name: str, arguments: list[str], descriptors: tuple[int, ...] = (), **variables: str
    ) -> subprocess.Popen[bytes]:
        variables |= {
            "POOL_STORM": str(self.directory),
            "DJANGO_SETTINGS_MODULE": "website.settings",
        }
        # gunicorn and killed fork servers leave files in these directories.
        variables |= dict.fromkeys(("HOME", "TMPDIR"), str(self.directory))
        with open(self.directory / f"{name}.log", "wb") as log:
            return subprocess.Popen(
                [sys.executable, "-m", *arguments],
                cwd=HERE,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=descriptors,
            )

    def _start_supervisor(self) -> None:
        number = next(self.supervisor_numbers)
        method = self.choices.choices(list(START_METHODS), list(START_METHODS.values()))[0]
        arguments = ["django", "mpqueue_work", *POOL_OPTIONS, "--start-method", method]
        arguments += ["--initializer", "website.tasks:ledger"]
        process = self._start(f"supervisor-{number}", arguments, POOL_STORM_SUPERVISOR=str(number))
        self.supervisors.append(Supervisor(number, process))

    # ---- Load

    def _post_jobs(self, client: int) -> None:
        choices = random.Random(f"{self.seed} {client}")
        ledger = Ledger(self.ledgers / f"client-{client}")
        while not self.stop_load.wait(0.05 if len(self.queue) > BACKLOG_MAX else 0):
            kinds = choices.choices(list(HEALTHY), list(HEALTHY.values()), k=choices.randint(1, 8))
            with contextlib.suppress(IndexError):
                kinds.insert(choices.randrange(len(kinds)), self.poison.popleft())
            jobs = [(next(self.job_numbers), kind) for kind in kinds]
            ledger.write("".join(f"p {time.monotonic_ns()} {n} {kind}\n" for n, kind in jobs))
            connection = http.client.HTTPConnection("127.0.0.1", self.port, WATCHDOG_SECONDS)
            with contextlib.closing(connection):
                try:
                    connection.request("POST", "/jobs", json.dumps(jobs))
                    status = connection.getresponse().status
                except ConnectionError:  # The web worker was killed, so the outcome is unknown.
                    continue
                except TimeoutError:
                    raise Violation("the web server did not answer a request") from None
            if status != 202:
                raise Violation(f"the web server answered with status {status}; see gunicorn.log")
            ledger.write("".join(f"a {number}\n" for number, _ in jobs))

    # ---- Fault injection

    def _active(self) -> Supervisor | None:
        """Return the supervisor that holds the consumer role, unless it was already signaled."""
        pid = self.queue.stats().consumer_pid
        running = (each for each in self.supervisors if each.expected_code is None)
        return next((each for each in running if each.process.pid == pid), None)

    def _kill(self, kind: str, pid: int, record: str = "") -> None:
        """Kill a process unless it has already exited, and add a poison job if one is due."""
        before = time.monotonic_ns()
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            return
        if record:
            self.kill_ledger.write(f"{before} {time.monotonic_ns()} {record}\n")
        self.kills[kind] += 1
        for poison, period in KILLS_PER_POISON_JOB.items():
            if self.kills.total() % period == period // 2:
                self.poison.append(poison)

    def _kill_web_worker(self) -> None:
        if pids := [pid for pid in _children(self.gunicorn.pid) if _state(pid)[0]]:
            self._kill("web workers", self.choices.choice(pids))

    def _kill_pool_worker(self, active: Supervisor) -> None:
        if pids := _pool_workers(active.process.pid):
            pid = self.choices.choice(pids)
            self._kill("pool workers", pid, f"{active.number} {pid}")

    def _kill_supervisor(self, active: Supervisor) -> None:
        active.expected_code = -signal.SIGKILL
        self._kill("supervisors", active.process.pid, f"{active.number} 0")

    def _terminate_supervisor(self, active: Supervisor) -> None:
        """Hand over to the standby, as in a deploy. This must not repeat or charge any job."""
        active.expected_code = 128 + signal.SIGTERM
        active.process.terminate()
        self.counts["graceful shutdowns"] += 1

    def _inject_fault(self) -> None:
        faults: dict[Callable[[Supervisor], None], int] = {
            lambda _: self._kill_web_worker(): 35,
            self._kill_pool_worker: 56,
        }
        # Without a standby, most of the run would be spent waiting for Django to start.
        if all(any(self.ledgers.glob(f"worker-{each.number}-*")) for each in self.supervisors):
            faults |= {self._kill_supervisor: 16, self._terminate_supervisor: 2}
        if self.resolved >= self.next_fault and (active := self._active()):
            self.next_fault = self.resolved + JOBS_PER_FAULT
            self.choices.choices(list(faults), list(faults.values()))[0](active)

    # ---- Monitoring

    def _watch(self) -> None:
        """Pause, and then check the processes and the progress of the queue."""
        time.sleep(self.choices.uniform(*PAUSE_SECONDS))
        if self.gunicorn.poll() is not None:
            raise Violation("gunicorn exited; see gunicorn.log")
        for each in list(self.supervisors):
            if (code := each.process.poll()) is not None:
                self.supervisors.remove(each)
                if code != each.expected_code:
                    raise Violation(f"supervisor-{each.number} exited with status {code}")
        self._check_orphans()
        resolved, now = self.queue.stats().items_resolved, time.monotonic()
        if resolved != self.resolved:
            self.resolved, self.resolved_at = resolved, now
        elif now - self.resolved_at > WATCHDOG_SECONDS:
            raise Violation(f"no item was resolved for {WATCHDOG_SECONDS:.0f} s")

    def _check_orphans(self) -> None:
        """This process is a subreaper, so it inherits every process whose parent has died."""
        started = {self.gunicorn.pid, *(each.process.pid for each in self.supervisors)}
        for pid in set(_children(os.getpid())) - started:
            since = self.orphans.setdefault(pid, time.monotonic())
            if os.waitpid(pid, os.WNOHANG)[0]:
                del self.orphans[pid]
            elif time.monotonic() - since > WATCHDOG_SECONDS:
                command = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
                raise Violation(f"process {pid} outlived its parent: {command}")

    # ---- The run

    def run(self, kills: int) -> list[tuple[int, int]]:
        """Inject faults, drain the queue, and return the job and attempts of each dead letter."""
        with ThreadPoolExecutor(CLIENTS) as threads:
            try:
                clients = [threads.submit(self._post_jobs, client) for client in range(CLIENTS)]
                # Continue until each of the three kinds of process has been killed.
                while self.kills.total() < kills or len(self.kills) < 3:
                    if any(client.done() for client in clients):
                        break
                    while len(self.supervisors) < 2:
                        self._start_supervisor()
                    self._inject_fault()
                    self._watch()
            finally:
                self.stop_load.set()
        for client in clients:
            client.result()
        if all(each.expected_code is not None for each in self.supervisors):
            self._start_supervisor()
        while len(self.queue):
            self._watch()
        while self.supervisors or self.orphans:
            if active := self._active():
                self._terminate_supervisor(active)
            self._watch()
        dead = self.queue.dead
        return [(dead.value(letter)["args"][0], letter.attempts) for letter in dead]

    def close(self) -> None:
        """Kill every remaining process."""
        while pids := _children(os.getpid()):
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
        self.queue.close()


def main() -> int:
    """Run one storm, and return 0 if it violated no guarantee."""
    parser = argparse.ArgumentParser(
        prog="stress/run.sh pool", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument("--kills", type=int, default=500, help="number of kills (default 500)")
    parser.add_argument("--seed", type=int, help="random seed, to replay an earlier storm")
    parser.add_argument("--dir", type=Path, help="working directory (default: a temporary one)")
    parser.add_argument("--keep", action="store_true", help="keep the files even on success")
    arguments = parser.parse_args()
    if not all(map(importlib.util.find_spec, ("django", "gunicorn"))):
        parser.error("set PYTHON to an interpreter that has mpqueue[django] and gunicorn")
    seed = arguments.seed if arguments.seed is not None else random.SystemRandom().getrandbits(32)
    print(f"pool storm: seed {seed}", flush=True)
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = Path(tempfile.mkdtemp(prefix="mpqueue-pool-storm-", dir=arguments.dir)).resolve()
    started_at = time.monotonic()
    with contextlib.closing(Storm(seed, directory)) as storm:
        try:
            violations, counts = pool_oracle.judge(storm.ledgers, storm.run(arguments.kills))
        except Violation as violation:
            violations, counts = [str(violation)], Counter()
    counts.update(storm.counts, seconds=round(time.monotonic() - started_at))
    print("  killed: " + ", ".join(f"{name} {value}" for name, value in storm.kills.items()))
    print("  " + ", ".join(f"{name} {value}" for name, value in counts.items()))
    for text in violations[:20]:
        print(f"  VIOLATION: {text}")
    if violations:
        print(f"  replay: stress/run.sh pool --kills {arguments.kills} --seed {seed}")
    if violations or arguments.keep:
        print(f"  files kept in {directory}")
    else:
        mpqueue.destroy(directory / "spool/default")
        shutil.rmtree(directory)
    print(f"pool storm: seed {seed}, {storm.kills.total()} kills, {len(violations)} violations")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
