"""Compare `WorkerPool` with other process pools and task queues, using two worker processes.

Each system drains a backlog of 100-byte jobs that was prepared beforehand. mpqueue uses its default
durability, and its time includes starting and stopping the workers and flushing the acks. It forks
its workers, as the other systems do. The in-memory pools are started before the clock starts, and
the task queues are timed only until their last job begins. The task queues store no results and do
not flush each job to disk.
"""

import concurrent.futures
import contextlib
import shutil
import signal
import subprocess
import sys
import time
import timeit
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import harness
import systems
from harness import CONTEXT
from systems import BODY, FRAME_BYTES, load

HERE = Path(__file__).resolve().parent
WORKERS = 2
LARGE_CHUNK = 1000
MEMORY_JOBS = 5_000_000
IDLE_SECONDS = 10.0

Job = Callable[[Any], None]


def no_op(value: object) -> None:
    """Do nothing."""


def _compute(iterations: int, value: object) -> None:
    for _ in range(iterations):
        pass


def _one_millisecond_job() -> Job:
    """Return a job with a fixed amount of work, so that a preempted job takes longer."""
    seconds = min(timeit.repeat(partial(_compute, 100_000, None), number=1, repeat=50))
    return partial(_compute, int(100_000 * 0.001 / seconds))


def _backlog(path: Path, count: int) -> Any:
    """Return an open queue with `count` jobs."""
    queue = load("mpqueue").Queue(path, max_segments=4 + count * FRAME_BYTES // (15 << 20))
    for done in range(0, count, 4000):
        queue.put_many([BODY] * min(4000, count - done))
    return queue


class _WorkerPool(systems.System):
    name = "mpqueue WorkerPool"

    def __init__(self, job: Job) -> None:
        self._job = job

    def finish(self, directory: Path) -> None:
        load("mpqueue").destroy(directory / "queue")

    def cycle(self, count: int) -> Iterator[None]:
        with _backlog(Path("queue"), count) as queue:
            pool = load("mpqueue").WorkerPool(
                queue, self._job, processes=WORKERS, start_method="fork"
            )
            yield
            summary = pool.run(until_empty=True)
            yield
            assert summary.done == count


class _BareLoops(systems.System):
    name = "two bare loops"
    step = WORKERS

    def __init__(self, job: Job) -> None:
        self._job = job

    def _loop(self, count: int) -> None:
        for _ in range(count):
            self._job(BODY)

    def cycle(self, count: int) -> Iterator[None]:
        loops = [
            CONTEXT.Process(target=self._loop, args=[count // WORKERS]) for _ in range(WORKERS)
        ]
        yield
        for loop in loops:
            loop.start()
        for loop in loops:
            loop.join()
        yield


class _Imap(systems.System):
    note = "in memory"

    def __init__(self, job: Job, chunksize: int = 1) -> None:
        self.name = "Pool.imap_unordered" + (f", chunks of {chunksize}" if chunksize > 1 else "")
        self._job, self._chunksize = job, chunksize

    def cycle(self, count: int) -> Iterator[None]:
        # Pickle would send a chunk of identical objects as one object.
        bodies = [b"%0100d" % number for number in range(count)]
        with CONTEXT.Pool(WORKERS) as pool:
            yield
            for _ in pool.imap_unordered(self._job, bodies, self._chunksize):
                pass
            yield


class _Futures(systems.System):
    """pebble or loky, with one future for each job so that each job has its own outcome."""

    note = "in memory"

    def __init__(self, package: str) -> None:
        self.name = self.package = package

    def cycle(self, count: int) -> Iterator[None]:
        if self.name == "pebble":
            pool = load("pebble").ProcessPool(WORKERS)
            submit = partial(pool.schedule, len, [BODY])
        else:
            pool = load("loky").ProcessPoolExecutor(WORKERS, context=CONTEXT)
            submit = partial(pool.submit, len, BODY)
        with pool:
            submit().result()
            yield
            concurrent.futures.wait([submit() for _ in range(count)])
            yield


class _Huey(systems.System):
    name = "huey on SQLite"
    note = "WAL, fsync=False"
    package = "huey"

    def cycle(self, count: int) -> Iterator[None]:
        huey = load("huey").SqliteHuey(filename="huey.db", fsync=False, results=False, timeout=60)
        drained = CONTEXT.Event()
        job, last = huey.task()(no_op), huey.task(name="last")(lambda: drained.set())
        for _ in range(count - 1):
            job(BODY)
        last()
        huey.storage.close()  # A SQLite connection must not cross a fork.
        consumer = huey.create_consumer(workers=WORKERS, worker_type="process", periodic=False)
        yield
        consumer.start()
        drained.wait()
        yield
        for process in CONTEXT.active_children():
            process.kill()
            process.join()


class _Dramatiq(systems.System):
    name = "dramatiq on Redis"
    note = "Unix socket, 1 thread, prefetch 256, no middleware"
    package = "dramatiq"

    def __init__(self, server: Any) -> None:
        self._server = server

    def cycle(self, count: int) -> Iterator[None]:
        dramatiq, client = load("dramatiq"), self._server.client()
        client.flushall()
        broker = load("dramatiq.brokers.redis").RedisBroker(client=client, middleware=[])
        drained = CONTEXT.Event()
        job = dramatiq.actor(no_op, broker=broker)
        last = dramatiq.actor(lambda: drained.set(), actor_name="last", broker=broker)
        for _ in range(count - 1):
            job.send("." * len(BODY))
        last.send()

        def work() -> None:
            worker = dramatiq.Worker(broker, worker_threads=1)
            worker.queue_prefetch = 256
            worker.start()
            signal.pause()

        workers = [CONTEXT.Process(target=work) for _ in range(WORKERS)]
        yield
        for process in workers:
            process.start()
        drained.wait()
        yield
        for process in workers:
            process.kill()
            process.join()


def _compare(
    key: str, title: str, contenders: list[systems.System], options: harness.Options
) -> harness.Report:
    ours, *peers = contenders = harness.available(*contenders)
    rows = harness.interleave(contenders, options, producers=0, consumers=0)
    report = harness.Report(f"{title}, {WORKERS} workers", rows)
    for peer in peers:
        report.ratio(f"pool/{key}/{peer.name}", f"WorkerPool / {peer.name}", ours.name, peer.name)
    return report


def _no_op_jobs(options: harness.Options) -> harness.Report:
    contenders = [_WorkerPool(no_op), _Imap(no_op), _Imap(no_op, LARGE_CHUNK)]
    contenders += [_Futures("pebble"), _Futures("loky"), _Huey()]
    with contextlib.ExitStack() as running:
        if shutil.which("redis-server") is None:
            print("skipping dramatiq: install redis-server to measure it", file=sys.stderr)
        else:
            tests = HERE.parent / "tests"
            sys.path += [str(tests / "support"), str(tests / "integration/forward")]
            server = load("brokers").Redis()
            running.callback(server.stop)
            contenders.append(_Dramatiq(server))
        return _compare("no_op", "No-op jobs", contenders, options)


def _anonymous_kib(pid: int) -> int:
    """Return the memory of a process, excluding mapped files, which belong to the page cache."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0])


def _cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a process and of its descendants."""
    seconds = 0.0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        seconds += int((thread / "schedstat").read_text().split()[0]) / 1e9
        seconds += sum(map(_cpu_seconds, map(int, (thread / "children").read_text().split())))
    return seconds


def _resources(options: harness.Options) -> harness.Report:
    """Sample the memory of `mpqueue work` while it drains a backlog, and then its idle CPU time."""
    path = options.directory / "pool"
    command = [sys.executable, "-m", "mpqueue", "work", str(path), "pool:no_op", f"-j{WORKERS}"]
    memory = {}
    with _backlog(path, MEMORY_JOBS) as queue, subprocess.Popen(command, cwd=HERE) as supervisor:
        try:
            for done in (MEMORY_JOBS // 50, MEMORY_JOBS // 2, MEMORY_JOBS):
                while len(queue) > MEMORY_JOBS - done:
                    if supervisor.poll() is not None:
                        raise RuntimeError("mpqueue work exited before it had drained the queue")
                    time.sleep(0.02)
                memory[done] = _anonymous_kib(supervisor.pid)
            time.sleep(1)  # Reclaiming the last segments is not idle time.
            before = _cpu_seconds(supervisor.pid)
            time.sleep(IDLE_SECONDS)
            idle = (_cpu_seconds(supervisor.pid) - before) / IDLE_SECONDS
        finally:
            supervisor.terminate()
    load("mpqueue").destroy(path)
    report = harness.Report(f"Resources of mpqueue work, {WORKERS} workers")
    report.metrics = [
        harness.Metric(
            f"pool/memory/{done}", f"supervisor memory after {done:,} jobs", [kib], "KiB"
        )
        for done, kib in memory.items()
    ]
    label = "idle supervisor and workers, share of one core"
    report.metrics.append(harness.Metric("pool/idle", label, [100 * idle], "%"))
    return report


def measure(options: harness.Options) -> Iterator[harness.Report]:
    """Measure throughput and resources, using longer runs to amortize starting the workers."""
    options = replace(options, seconds=1.5 * options.seconds)
    yield _no_op_jobs(options)
    job = _one_millisecond_job()
    contenders = [_WorkerPool(job), _BareLoops(job), _Imap(job)]
    yield _compare("cpu", "Jobs that compute for 1 ms", contenders, options)
    yield _resources(options)


if __name__ == "__main__":
    harness.publishing_main("pool", __doc__, measure)
