"""Stress-test a queue by killing its processes at random.

Run this with stress/run.sh. A "storm" runs producers, consumers and CLI commands on one queue and
sends them SIGKILL and other signals. Under every durability policy, no accepted item may be lost,
corrupted or redelivered without cause, no ready item may be withheld, and no process may hang.

To simulate a reboot, the storm kills all processes, changes the boot id (MPQ_BOOT_ID) and then
kills some processes during recovery. The page cache survives, so even `none` must lose nothing.

A run consists of several storms with consecutive seeds. Each seed selects the features, faults and
options of its storm (scenario.py).
"""

import argparse
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import admin
import consumer
import encoding
import oracle
import payload
import producer
from children import Child, Children
from control import Control
from disk import Disk
from leaks import LeakMonitor, sample, sample_queue
from ledger import Ledger
from scenario import CODECS, CYCLE, Scenario

PRODUCERS = 4
CONSUMERS = 2  # One process holds the consumer role while the other waits for it.
KILLS_PER_BOOT = 40
FULL_KILLS = 2000
# The disk is full, or no consumer runs, during the last quarter of every so many kills. The
# periods are coprime, so the faults overlap with each other and with reboots in varying ways.
OUTAGE_KILLS = {"full_disk": 53, "no_consumer": 67}
WATCH_SECONDS = 0.02
STOPPED_SECONDS = 0.2
PAUSE_SECONDS = (0.001, 0.012)  # between injected faults
JOBS = 2  # The number of stress runs to execute in parallel.
META_UUID = slice(24, 40)


@dataclass(frozen=True)
class Plan:
    """The length, seed and watchdog timeout of one storm."""

    kills: int
    seconds: float
    seed: int
    watchdog: float


class Hang(Exception):
    """The storm stopped making progress. The message shows where each process was blocked."""


class Storm:
    """Runs the scenario of one seed against a new queue."""

    def __init__(self, plan: Plan, directory: Path) -> None:
        self.plan = plan
        self.scenario = Scenario.from_seed(plan.seed)
        self.queue = directory / "disk" / "queue"
        self.queue.parent.mkdir()
        self.disk = self._mount() if self.scenario.uses("full_disk") else None
        self.ledgers = directory / "ledgers"
        self.ledgers.mkdir(parents=True)
        self.choices = random.Random(f"storm {plan.seed}")
        self.children = Children(directory, full_disk=self.disk is not None)
        self.number = 0
        self.boots = Ledger(self.ledgers / "boots")
        self.counts = {"reboots": 0, "stops": 0, "interrupts": 0, "semaphores removed": 0}
        self.counts |= {"lock holders killed": 0, "lock takeovers": 0, "most detached segments": 0}
        self.stopped: tuple[Child, float] | None = None
        self.progress_at = time.monotonic()
        self.seen_bytes = 0
        self.stall_max = 0.0
        os.environ.pop("MPQ_BOOT_ID", None)
        self.key_file = directory / "keys"
        encoding.write_key_file(self.key_file)
        options = self.scenario.options(self.choices)
        encoding.open_queue(self.queue, self.scenario, **options).close()
        with open(self.queue / "meta", "rb") as meta:
            self.semaphore = Path("/dev/shm/sem.mpq-" + meta.read(4096)[META_UUID].hex())
        self.monitors = {"steady-producer": LeakMonitor("producer")}
        self.monitors["steady-consumer"] = LeakMonitor("consumer")
        self.monitors["queue"] = LeakMonitor("queue")

    def _mount(self) -> Disk | None:
        try:
            return Disk(self.queue.parent)
        except OSError as error:
            if os.environ.get("MPQ_REQUIRE_RIG"):
                raise
            print(f"full disks are not tested: cannot mount a tmpfs: {error}")
            self.scenario = replace(self.scenario, features=self.scenario.features - {"full_disk"})
            return None

    @staticmethod
    def cli(*words: object) -> str:
        """Run an mpqueue subcommand and return its output. Raise RuntimeError if it fails."""
        command = [sys.executable, "-P", "-m", "mpqueue", *map(str, words)]
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(f"mpqueue {words[0]} exited with {done.returncode}: {done.stderr}")
        return done.stdout

    # ---- Starting processes

    def _start(self, kind: str, scenario: Scenario | None = None) -> Child:
        scenario = scenario or self.scenario
        self.number += 1
        number, queue = self.number, str(self.queue)
        role = kind.removeprefix("steady-")
        name = f"{role}-{number}"
        path = self.ledgers / name
        bodies = {
            "producer": lambda: producer.run(queue, path, number, scenario),
            "consumer": lambda: consumer.run(queue, path, number, scenario),
            "opener": lambda: encoding.open_queue(queue, scenario).close(),
            "admin": lambda: admin.run(queue, number, scenario),
            "redriver": lambda: admin.redrive_all(queue, scenario),
            "cli": lambda: self._put_by_cli(number, path),
        }
        return self.children.start(kind, name, bodies[role])

    def _put_by_cli(self, number: int, path: Path) -> None:
        """Replace this process with `timeout -s KILL ... mpqueue put`, with items on stdin."""
        choices = random.Random(number)
        values = [payload.make(number, n) for n in range(choices.randint(1, 150))]
        if self.scenario.uses("codec", "compression"):
            data, options = encoding.frames(values, self.scenario), ["--frame", "u32"]
        else:
            data, options = b"".join(value + b"\n" for value in values), ["--lines"]
        if self.scenario.uses("encryption"):
            options += ["--key-file", str(self.key_file)]
        with tempfile.TemporaryFile(dir=self.ledgers.parent) as source:
            source.write(data)
            source.flush()
            os.lseek(source.fileno(), 0, os.SEEK_SET)
            os.dup2(source.fileno(), 0)
        os.dup2(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), 1)
        seconds = f"{choices.uniform(0.05, 0.6):.3f}"
        command = [sys.executable, "-P", "-m", "mpqueue", "put", str(self.queue), *options]
        os.execvp("timeout", ["timeout", "-s", "KILL", seconds, *command, "--print-seq"])

    def _respawn(self) -> None:
        """Start processes to replace those that have exited."""
        if self.scenario.steady and not self.monitors["queue"].samples:
            self._start("steady-producer")
            self._start("steady-consumer")
            self._sample()
        self._respawn_kind("producer", PRODUCERS)
        if self.scenario.uses("dead_letters", "max_attempts", "option_changes"):
            self._respawn_kind("admin", 1)
        if not self._in_outage("no_consumer"):
            self._respawn_kind("consumer", CONSUMERS)

    def _respawn_kind(self, kind: str, wanted: int) -> None:
        for _ in range(wanted - len(self.children.of(kind))):
            self._start(kind)

    # ---- Fault injection

    def _in_outage(self, fault: str) -> bool:
        period = OUTAGE_KILLS[fault]
        phase = sum(self.children.kills.values()) % period
        return self.scenario.uses(fault) and phase >= period * 3 // 4

    def _apply_outages(self) -> None:
        if self._in_outage("no_consumer"):
            for child in self.children.of("consumer"):
                self.children.kill(child)
        if self.disk is not None:
            if self._in_outage("full_disk"):
                self.disk.fill()
            else:
                self.disk.free()

    def _kill_random(self) -> None:
        kind = self.choices.choices(("producer", "consumer", "opener", "admin"), (5, 3, 2, 1))[0]
        if kind == "opener" or not self.children.of(kind):
            self._kill_an_opener()
        else:
            self.children.kill(self.choices.choice(self.children.of(kind)))

    def _kill_a_lock_holder(self) -> None:
        """Kill a producer, preferably one that was stopped while it held the header lock."""
        control = Control(self.queue)
        most = max(self.counts["most detached segments"], control.detached)
        self.counts["most detached segments"] = most
        members = control.incarnations()
        producers = {child.pid: child for child in self.children.of("producer")}
        victim = self.choices.choice(list(producers.values()))
        deadline = time.monotonic() + WATCH_SECONDS
        while time.monotonic() < deadline:
            owner = control.owner()
            child = producers.get(members.get(owner, 0))
            if child is None:
                continue
            os.kill(child.pid, signal.SIGSTOP)
            os.waitid(os.P_PID, child.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            if control.owner() == owner:
                victim = child
                self.counts["lock holders killed"] += 1
                break
            os.kill(child.pid, signal.SIGCONT)
        self.children.kill(victim)
        control.close()

    def _kill_an_opener(self) -> None:
        """Start a process and try to kill it while it opens or recovers the queue."""
        child = self._start("opener")
        time.sleep(self.choices.uniform(0, 0.008))
        self.children.kill(child)

    def _terminate_random(self) -> None:
        os.kill(self.choices.choice(self.children.of("producer", "consumer")).pid, signal.SIGTERM)

    def _interrupt_random(self) -> None:
        os.kill(self.choices.choice(self.children.of("producer", "consumer")).pid, signal.SIGINT)
        self.counts["interrupts"] += 1

    def _stop_random(self) -> None:
        if self.stopped is None:
            child = self.choices.choice(self.children.of("producer", "consumer"))
            os.kill(child.pid, signal.SIGSTOP)
            self.stopped = child, time.monotonic() + STOPPED_SECONDS
            self.counts["stops"] += 1

    def _continue(self, *, now: bool = False) -> None:
        if self.stopped is not None and (now or time.monotonic() > self.stopped[1]):
            if self.stopped[0].pid in self.children.running:
                os.kill(self.stopped[0].pid, signal.SIGCONT)
            self.stopped = None
            self.progress_at = time.monotonic()

    def _remove_semaphore(self) -> None:
        self.semaphore.unlink(missing_ok=True)
        self.counts["semaphores removed"] += 1

    def _count_takeovers(self) -> None:
        """Add the control file's takeover count to the total before the file is replaced."""
        control = Control(self.queue)
        self.counts["lock takeovers"] += control.takeovers
        control.close()

    def _simulate_reboot(self) -> None:
        """Kill all processes, change the boot id, interrupt a few recoveries and restart."""
        self.children.kill_all()
        self._count_takeovers()
        self.stopped = None
        self.boots.write(f"b {time.monotonic_ns()}\n")
        os.environ["MPQ_BOOT_ID"] = str(uuid.UUID(int=self.choices.getrandbits(128)))
        self.counts["reboots"] += 1
        for _ in range(self.choices.randint(0, 3)):
            self._kill_an_opener()
            self.children.wait_for(("opener",), self.plan.watchdog)
        self._respawn()
        self.progress_at = time.monotonic()

    # ---- Monitoring

    def _check_progress(self) -> None:
        """Track the time since the last delivery, and raise Hang if it exceeds the limit."""
        consumers = self.children.of("consumer", "steady-consumer")
        paths = [self.ledgers / child.name for child in consumers]
        seen = sum(path.stat().st_size for path in paths if path.exists())
        now = time.monotonic()
        if seen != self.seen_bytes:
            if self.stopped is None:
                self.stall_max = max(self.stall_max, now - self.progress_at)
            self.seen_bytes, self.progress_at = seen, now
        elif now - self.progress_at > self.plan.watchdog:
            raise Hang(f"nothing delivered for {self.plan.watchdog} s\n{self.children.describe()}")

    def _sample(self) -> None:
        """Sample the resource usage of the long-lived processes and the queue directory."""
        for child in self.children.of("steady-producer", "steady-consumer"):
            self.monitors[child.kind].add(sample(child.pid, self.queue))
        # The segments that hold the backlog are not a leak, however many there are.
        control = Control(self.queue)
        needed = control.in_ring + control.detached
        control.close()
        self.monitors["queue"].add({"files": sample_queue(self.queue)["files"] - needed})

    def _inject_faults(self) -> None:
        started_at = self.progress_at = time.monotonic()
        actions: dict[Callable[[], object], int] = {
            self._kill_random: 80,
            self._stop_random: 6,
            self._terminate_random: 4,
            self._interrupt_random: 6,
            self._remove_semaphore: 2,
            self._kill_a_lock_holder: 50,
            lambda: self._start("cli"): 5,
        }
        while True:
            kills = sum(self.children.kills.values())
            if (self.plan.kills and kills >= self.plan.kills) or (
                self.plan.seconds and time.monotonic() - started_at >= self.plan.seconds
            ):
                return
            self.children.reap()
            if self.children.errors:
                return
            self._apply_outages()
            self._respawn()
            self._check_progress()
            time.sleep(self.choices.uniform(*PAUSE_SECONDS))
            self._continue()
            if self.scenario.steady:
                self._sample()
            elif self.scenario.uses("reboots") and kills // KILLS_PER_BOOT > self.counts["reboots"]:
                self._simulate_reboot()
            self.choices.choices(list(actions), list(actions.values()))[0]()

    def _drain(self) -> None:
        """Stop the producers, seal the queue and wait for the consumers to empty it."""
        self._continue(now=True)
        if self.disk is not None:
            self.disk.free()
        for child in self.children.of("admin"):
            self.children.kill(child)
        self._respawn_kind("consumer", CONSUMERS)
        producers = ("producer", "steady-producer")
        for child in self.children.of(*producers):
            os.kill(child.pid, signal.SIGTERM)
        deadline = time.monotonic() + self.plan.watchdog
        while not self.children.wait_for((*producers, "cli", "opener", "admin"), 0.2):
            if time.monotonic() > deadline:
                raise Hang("producers did not exit\n" + self.children.describe())
            # Replace consumers that exit, because a producer may be blocked on a full queue.
            self._respawn_kind("consumer", CONSUMERS)
        self._start("consumer")  # The others may be about to exit because of an earlier signal.
        self.cli("seal", self.queue)
        self._wait_for("consumer", "steady-consumer")
        if self.scenario.uses("dead_letters", "max_attempts"):
            self._start("redriver")
            self._wait_for("redriver")
            self._start("consumer", Scenario(self.scenario.features & CODECS))
            self._wait_for("consumer")

    def _wait_for(self, *kinds: str) -> None:
        """Wait for children to exit, for as long as deliveries continue."""
        self.progress_at = time.monotonic()
        while not self.children.wait_for(kinds, 0.2):
            self._check_progress()

    # ---- Running the storm

    def run(self) -> tuple[list[str], dict[str, Any]]:
        """Run the storm and return its violations and statistics."""
        started_at = time.monotonic()
        violations: list[str] = []
        stats: dict[str, Any] = {}
        try:
            self._respawn()
            self._inject_faults()
            if not self.children.errors:
                self._drain()
                self.cli("verify", self.queue, "--json")
                stats = json.loads(self.cli("stats", self.queue, "--json"))
                for name in ("depth", "lost_items", "reserved_items"):
                    if stats[name]:
                        violations.append(f"stats: {name} is {stats[name]}, expected 0")
                if self.scenario.uses("encryption"):
                    for file in encoding.files_with_plaintext(self.queue):
                        violations.append(f"{file} contains plaintext")
                self._count_takeovers()
                if not violations:  # Otherwise, keep the files for debugging.
                    self.cli("destroy", self.queue, "--yes")
                    if self.semaphore.exists():
                        violations.append("destroy left the semaphore behind")
        except (Hang, RuntimeError) as error:
            violations.append(str(error))
        finally:
            self.children.kill_all()
            if self.disk is not None:
                self.disk.unmount()
        violations += self.children.errors
        if self.scenario.steady:
            for monitor in self.monitors.values():
                violations += monitor.errors()
        verdict = oracle.judge(self.ledgers, self.scenario)
        if stats:  # Missing items count as lost only if the queue was drained.
            violations += verdict.violations
        else:
            violations += [text for text in verdict.violations if not text.startswith("LOST")]
        counts: dict[str, Any] = {"kills": sum(self.children.kills.values())}
        counts.update({f"killed: {kind}": n for kind, n in sorted(self.children.kills.items())})
        counts.update(self.counts)
        counts.update(verdict.counts)
        for name in ("claim_gaps", "torn_items", "dead_items", "leases_expired"):
            counts[f"stats: {name}"] = stats.get(name, "?")
        if self.scenario.steady:
            counts["resource usage"] = "; ".join(map(str, self.monitors.values()))
        counts["longest stall, s"] = round(self.stall_max, 2)
        counts["seconds"] = round(time.monotonic() - started_at, 1)
        return violations, counts


def run_storm(plan: Plan, arguments: argparse.Namespace) -> int:
    """Run one storm in this process."""
    directory = Path(tempfile.mkdtemp(prefix="mpqueue-storm-", dir=arguments.dir))
    storm = Storm(plan, directory)
    violations, counts = storm.run()
    print(f"storm: seed {plan.seed}, {storm.scenario}")
    print("  " + ", ".join(f"{name} {value}" for name, value in counts.items()))
    for text in violations[:20]:
        print(f"  VIOLATION in seed {plan.seed}: {text}")
    if violations:
        amount = f"--seconds {plan.seconds}" if plan.seconds else f"--kills {plan.kills}"
        print(f"  {len(violations)} violation(s); files kept in {directory}")
        print(f"  replay: stress/run.sh {amount} --seed {plan.seed} --storms 1")
    elif not arguments.keep:
        shutil.rmtree(directory)
    return 1 if violations else 0


def run_storms(total: int, seed: int, arguments: argparse.Namespace) -> int:
    """Run storms with consecutive seeds, each in its own process, a few at a time."""
    share = (
        ("--seconds", str(arguments.seconds / arguments.storms * JOBS))
        if arguments.seconds
        else ("--kills", str(-(-total // arguments.storms)))
    )
    shared = [*share, "--storms", "1", "--watchdog", str(arguments.watchdog)]
    shared += ["--dir", str(arguments.dir)] if arguments.dir else []
    shared += ["--keep"] if arguments.keep else []

    def run(storm_seed: int) -> tuple[bool, str]:
        command = [sys.executable, "-P", __file__, *shared, "--seed", str(storm_seed)]
        environment = {**os.environ, "PYTHONPATH": str(Path(__file__).resolve().parent)}
        done = subprocess.run(command, capture_output=True, text=True, env=environment)
        print(done.stdout + done.stderr, end="", flush=True)
        return done.returncode != 0, done.stdout

    with ThreadPoolExecutor(JOBS) as pool:
        outcomes = list(pool.map(run, range(seed, seed + arguments.storms)))
    # On a busy machine few kills land inside the header lock. A full run continues until one has.
    while total >= FULL_KILLS and len(outcomes) < 4 * CYCLE:
        if any(bad or re.search("lock takeovers [1-9]", text) for bad, text in outcomes):
            break
        outcomes.append(run(seed + len(outcomes)))
    failed = any(bad for bad, _ in outcomes)
    text = "".join(text for _, text in outcomes)
    kills = sum(map(int, re.findall(r"^  kills (\d+)", text, re.MULTILINE)))
    takeovers = sum(map(int, re.findall(r"lock takeovers (\d+)", text)))
    if kills < total:
        print(f"  VIOLATION: {kills} kills, not {total}")
        failed = True
    if kills >= FULL_KILLS and not failed and not takeovers:
        print("  VIOLATION: no process died holding the header lock, so takeover was not tested")
        failed = True
    if kills < FULL_KILLS:
        print(f"a short run: {kills} kills, a full check has {FULL_KILLS}")
    outcome = "FAILED" if failed else "0 violations"
    subsets = len({Scenario.from_seed(seed + i).features for i in range(len(outcomes))})
    print(
        f"storm: seed {seed}, {kills} kills, {subsets} feature subsets, "
        f"{takeovers} lock takeovers, {outcome}"
    )
    return 1 if failed else 0


def main() -> int:
    """Run the storms and return 0 if none violated a guarantee."""
    parser = argparse.ArgumentParser(
        prog="stress/run.sh", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument("--kills", type=int, default=0, help="total number of kills (default 500)")
    parser.add_argument(
        "--seconds", type=float, default=0, help="total duration, instead of --kills"
    )
    parser.add_argument("--seed", type=int, help="random seed, to replay an earlier storm")
    parser.add_argument("--storms", type=int, default=CYCLE, help="number of seeds (default 8)")
    parser.add_argument("--watchdog", type=float, default=30.0, help="hang timeout in seconds")
    parser.add_argument("--dir", type=Path, help="working directory (default: a temporary one)")
    parser.add_argument("--keep", action="store_true", help="keep the files even on success")
    arguments = parser.parse_args()
    seed = arguments.seed if arguments.seed is not None else random.SystemRandom().getrandbits(32)
    total = arguments.kills or (0 if arguments.seconds else 500)
    if arguments.storms > 1:
        return run_storms(total, seed, arguments)
    watchdog = arguments.watchdog
    return run_storm(Plan(total, arguments.seconds, seed, watchdog), arguments)


if __name__ == "__main__":
    sys.exit(main())
