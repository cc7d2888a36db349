"""`mpqueue demo`: show that no items are lost when processes are killed.

Four producers put every line of the input files while one consumer reads them. One producer and the
consumer are killed with SIGKILL and restarted along the way. Every delivered line is compared with
a digest computed directly from the input.
"""

import argparse
import os
import signal
import sys
import time
from array import array
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import mpqueue
from mpqueue.cli.commands.demo import workers
from mpqueue.cli.commands.demo.workers import Job, ProgressFile
from mpqueue.cli.support import (
    arguments,
    exit_codes,
    output,
    progress_bar,
    queues,
    render,
    subprocesses,
)

EXAMPLES = """\
mpqueue demo
mpqueue demo logs/*.log --durability sync --batch 10
"""

PRODUCERS = 4
VICTIM = 0  # The index of the producer to kill.


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments."""
    parser.add_argument(
        "files",
        metavar="FILE",
        nargs="*",
        help="text files to enqueue, one item per line (default: the Python standard library)",
    )
    arguments.add_durability(parser)
    arguments.add_count(parser, "--batch", "lines per put call", default=100)
    parser.add_argument(
        "--path",
        metavar="DIR",
        help="create the queue in DIR and keep it afterward (default: a temporary directory)",
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON")


def run(args: argparse.Namespace) -> int:
    """Run the demo. Return exit code 5 if any line was lost or altered."""
    files = [Path(name) for name in args.files] or library_files()
    for file in files:
        if not file.is_file():
            raise exit_codes.UsageError(f"{file} does not exist or is not a regular file")
    with subprocesses.work_directory("mpqueue-demo-", args.path) as (work, path):
        queues.create(path, {"durability": args.durability}).close()
        shares = [files[index::PRODUCERS] for index in range(PRODUCERS)]
        try:
            digests, sizes = zip(*map(workers.digests_of, shares), strict=True)
            job = Job(path, work, shares, [len(table) for table in digests], args.batch)
            result = Demo(job, list(digests), sum(sizes)).run()
            result["durability"] = args.durability[0]
        finally:
            subprocesses.kill_all()
            if args.path is None:
                mpqueue.destroy(path)
    intact = not result["lost"] and not result["altered"]
    if args.json:
        output.print_json(result)
    else:
        _show(result, intact)
    return exit_codes.OK if intact else exit_codes.CORRUPT


def library_files() -> list[Path]:
    """Return the source files of the running interpreter's standard library."""
    files = sorted(Path(os.__file__).parent.rglob("*.py"))
    return [file for file in files if "site-packages" not in file.parts and file.is_file()]


class Demo:
    """Starts the workers, kills and restarts two of them, and checks the deliveries."""

    def __init__(self, job: Job, digests: list[array[int]], size: int) -> None:
        self._job = job
        self._digests = digests
        self._size = size
        self._total = sum(job.totals)
        self._progress_files = [ProgressFile(job.work, index) for index in range(PRODUCERS)]
        self._kills = {"producer": 0, "consumer": 0}
        self._next_report = 0.0
        job.log.touch()

    def run(self) -> dict[str, Any]:
        """Run until all lines are consumed and return the results."""
        totals = self._job.totals
        started = time.monotonic()
        victim_stops = totals[VICTIM] // 2 if totals[VICTIM] > 1 else -1
        producers = [
            self._start(workers.produce, index, victim_stops if index == VICTIM else -1)
            for index in range(PRODUCERS)
        ]
        consumer_stops = self._total // 2 if self._total > 1 else -1
        consumer = self._start(workers.consume, self._digests, consumer_stops)
        sealed = False
        with progress_bar.erased():
            while consumer.exitcode is None or not sealed:
                wait([p.sentinel for p in (*producers, consumer) if p.exitcode is None], 0.05)
                delivered = self._job.log.stat().st_size // workers.LOG_ENTRY.size
                self._show_progress(delivered)
                # Kill one producer and the consumer when each has done a third of its work.
                own = self._progress_files[VICTIM].read()[1]
                if 3 * own >= totals[VICTIM] > 1 and not self._kills["producer"]:
                    self._kill(producers[VICTIM], "producer")
                    producers[VICTIM] = self._start(workers.produce, VICTIM, -1)
                if 3 * delivered >= self._total > 1 and not self._kills["consumer"]:
                    self._kill(consumer, "consumer")
                    consumer = self._start(workers.consume, self._digests, -1)
                if not sealed and all(producer.exitcode == 0 for producer in producers):
                    with mpqueue.Queue(self._job.queue, create=False) as queue:
                        queue.seal()
                    sealed = True
                subprocesses.check(producers, "producer")
                subprocesses.check([consumer], "consumer")
        return self._result(time.monotonic() - started)

    def _show_progress(self, delivered: int) -> None:
        """Show the progress on stderr, as a bar or as periodic log lines."""
        text = f"accepted {self._put_counts()[1]}/{self._total}, delivered {delivered}"
        if output.supports_ansi(sys.stderr):
            progress_bar.draw(delivered, self._total, text)
        elif time.monotonic() >= self._next_report:
            self._next_report = time.monotonic() + 2
            output.report(text)

    def _start(self, work: Any, *values: Any) -> BaseProcess:
        return subprocesses.start(work, self._job, *values)

    def _kill(self, process: BaseProcess, role: str) -> None:
        process.kill()
        process.join()
        self._kills[role] += process.exitcode == -signal.SIGKILL

    def _put_counts(self) -> tuple[int, int]:
        """Return how many lines the producers have passed to put, and how many were accepted.

        A line that is put again after a restart counts twice in the first number.
        """
        attempted, accepted = zip(*(file.read() for file in self._progress_files), strict=True)
        return sum(attempted), sum(accepted)

    def _result(self, seconds: float) -> dict[str, Any]:
        """Compute the demo's results by comparing the consumer's log with the input lines."""
        seen = [bytearray(total) for total in self._job.totals]
        seqs: set[int] = set()
        twice = altered = 0
        data = self._job.log.read_bytes()
        delivered = len(data) // workers.LOG_ENTRY.size
        data = data[: delivered * workers.LOG_ENTRY.size]
        for seq, number, producer, intact in workers.LOG_ENTRY.iter_unpack(data):
            if seq in seqs:
                continue
            seqs.add(seq)
            if not intact:
                altered += 1
            elif seen[producer][number]:
                twice += 1
            else:
                seen[producer][number] = 1
        lost = sum(counts.count(0) for counts in seen)
        attempted, accepted = self._put_counts()
        with mpqueue.Queue(self._job.queue, create=False) as queue:
            stats = queue.stats()
        return {
            "lines": self._total,
            "attempted": attempted,
            "accepted": accepted,
            "put_twice": twice,
            "delivered": delivered,
            "redelivered": stats.items_redelivered,
            "checked_again": delivered - len(seqs),
            "gaps": stats.claim_gaps,
            "lost": lost,
            "altered": altered,
            "seconds": round(seconds, 3),
            "items_per_second": round(delivered / seconds),
            "megabytes_per_second": round(self._size / seconds / 1e6, 1),
            "flushes": stats.sync_duration_seconds.count,
            "killed_producers": self._kills["producer"],
            "killed_consumers": self._kills["consumer"],
            "batch": self._job.batch,
        }


def _show(result: dict[str, Any], intact: bool) -> None:
    rows = {
        "input": "{lines:,} lines",
        "killed": "{killed_producers} producer and {killed_consumers} consumer, with SIGKILL",
        "accepted": "{accepted:,} of {attempted:,} attempted",
        "put twice": "{put_twice:,} (the producer died before it recorded their put)",
        "gaps": "{gaps:,} (puts that the killed producer did not finish)",
        "delivered": "{delivered:,}",
        "redelivered": "{redelivered:,} (reserved by the killed consumer, but not acked)",
        "processed twice": "{checked_again:,} (the consumer died between processing and acking)",
        "altered": "{altered:,}",
        "lost": "{lost:,}",
        "items/s": "{items_per_second:,}",
        "MB/s": "{megabytes_per_second}",
        "flushes": "{flushes:,} (durability {durability}, batch size {batch})",
        "time": "{seconds:.1f} s",
    }
    render.print_table([(name, text.format_map(result)) for name, text in rows.items()])
    verdict = "nothing lost, nothing altered" if intact else "ITEMS WERE LOST OR ALTERED"
    print(render.colored(verdict, "green" if intact else "red"))
