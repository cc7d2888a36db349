"""Shared benchmark code: worker processes, interleaved rounds and reporting.

A benchmark compares systems (see systems.py). Each system runs in its own processes, which finish
their setup before a barrier starts them together. Every round runs every system, so a temporary
slowdown of the machine affects all of them. Ratios are computed within each round and reported as
a median with the minimum and maximum.
"""

import argparse
import importlib.util
import json
import multiprocessing
import os
import platform
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from systems import System, load

ROOT = Path(__file__).resolve().parent.parent
RESULTS = ROOT / "benchmarks" / "results"
CALIBRATION_ITEMS = 300
ITEMS_MAX = 4_000_000
CONTEXT = multiprocessing.get_context("fork")


@dataclass
class Options:
    """Settings for a benchmark run."""

    directory: Path  # scratch space, on the filesystem to be measured
    rounds: int = 7
    seconds: float = 0.6  # target length of one measured run


@dataclass
class Row:
    """The rate of one system in each round, in items per second."""

    name: str
    rates: list[float]
    note: str = ""

    @property
    def median(self) -> float:
        return statistics.median(self.rates)


@dataclass
class Metric:
    """A ratio, duration or size, with one value per round."""

    key: str  # identifies the metric across result files
    label: str
    values: list[float]
    unit: str

    @property
    def median(self) -> float:
        return statistics.median(self.values)


@dataclass
class Report:
    """The results of one comparison."""

    title: str
    rows: list[Row] = field(default_factory=list)
    metrics: list[Metric] = field(default_factory=list)

    def ratio(self, key: str, label: str, numerator: str, denominator: str) -> None:
        """Add the per-round ratio of two named rows, if both were measured."""
        rows = {row.name: row for row in self.rows}
        if numerator in rows and denominator in rows:
            pairs = zip(rows[numerator].rates, rows[denominator].rates, strict=True)
            self.metrics.append(Metric(key, label, [a / b for a, b in pairs], "x"))


# ---- the machine ---------------------------------------------------------------------------------


def _cpu_model() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _commit() -> str:
    command = ["git", "rev-parse", "--short", "HEAD"]
    try:
        return subprocess.check_output(command, cwd=ROOT, text=True).strip()
    except OSError, subprocess.CalledProcessError:
        return "unknown"


def machine(directory: Path) -> dict[str, Any]:
    """Return the hardware, software versions, date and checked-out commit of this run."""
    return {
        "cpu": _cpu_model(),
        "cores": os.cpu_count(),
        "kernel": platform.release(),
        "filesystem": load("mpqueue._util.linux").filesystem(directory.resolve()),
        "python": platform.python_version(),
        "date": time.strftime("%Y-%m-%d"),
        "commit": _commit(),
    }


def describe(facts: dict[str, Any]) -> str:
    """Format the result of `machine()` as a sentence."""
    return (
        "Commit {commit}, {date}: {cpu}, {cores} cores, {filesystem}, Linux {kernel}, "
        "Python {python}."
    ).format_map(facts)


def refuse_debug_build() -> None:
    """Exit if the C extension was built with assertions."""
    if getattr(load("mpqueue._native"), "DEBUG", False):
        sys.exit("cannot benchmark a debug build; install a release build with 'pip install .'")


# ---- running -------------------------------------------------------------------------------------


def _worker(
    steps: Callable[[], Iterator[None]], barrier: Any, finished: Any, results: Any, directory: str
) -> None:
    os.chdir(directory)
    run = steps()
    next(run)  # setup
    barrier.wait()
    started = time.monotonic()
    next(run)  # the measured loop
    results.put((started, time.monotonic()))
    finished.wait()  # Cleanup must not slow down workers that are still being timed.
    for _ in run:
        pass


def timed(roles: Sequence[Callable[[], Iterator[None]]], directory: Path) -> float:
    """Run each role in its own process and return the seconds from first start to last finish."""
    barrier, finished = CONTEXT.Barrier(len(roles)), CONTEXT.Event()
    results = CONTEXT.SimpleQueue()
    workers = [
        CONTEXT.Process(target=_worker, args=(role, barrier, finished, results, str(directory)))
        for role in roles
    ]
    for worker in workers:
        worker.start()
    spans: list[tuple[float, float]] = []
    while len(spans) < len(workers):
        if results.empty() and any(worker.exitcode not in (None, 0) for worker in workers):
            for worker in workers:
                worker.kill()
            raise RuntimeError("a benchmark process failed; see its traceback above")
        if results.empty():
            time.sleep(0.01)
        else:
            spans.append(results.get())
    finished.set()
    for worker in workers:
        worker.join()
    return max(end for _, end in spans) - min(started for started, _ in spans)


def run_once(system: System, producers: int, consumers: int, items: int, scratch: Path) -> float:
    """Run `system` once and return its rate in items per second.

    `consumers` is 0 or 1. If `producers` is 0, a single process runs `system.cycle()`.
    """
    directory = Path(tempfile.mkdtemp(dir=scratch))
    try:
        system.prepare(directory)
        share = max(1, items // max(1, producers) // system.step) * system.step
        roles: list[Callable[[], Iterator[None]]] = []
        if producers == 0:
            roles.append(lambda: system.cycle(share))
        for _ in range(producers):
            roles.append(lambda: system.produce(share))
        if consumers:
            roles.append(lambda: system.consume(share * producers))
        seconds = timed(roles, directory)
        system.finish(directory)
        return share * max(1, producers) / seconds
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def interleave(
    systems: Sequence[System],
    options: Options,
    *,
    producers: int,
    consumers: int,
    reference: System | None = None,
) -> list[Row]:
    """Measure every system once per round, in runs calibrated to last `options.seconds`.

    If `reference` is given, every system gets the number of items that is calibrated for it.
    """
    count: dict[str, int] = {}
    for system in systems if reference is None else [reference]:
        items = CALIBRATION_ITEMS * max(1, producers)
        while True:
            rate = run_once(system, producers, consumers, items, options.directory)
            if items / rate >= options.seconds / 4 or items >= ITEMS_MAX:
                break
            items *= 4
        count[system.name] = min(ITEMS_MAX, int(rate * options.seconds))
    rates: dict[str, list[float]] = {system.name: [] for system in systems}
    for turn in range(options.rounds):
        for system in (systems, list(reversed(systems)))[turn % 2]:
            items = count[(reference or system).name]
            rate = run_once(system, producers, consumers, items, options.directory)
            rates[system.name].append(rate)
    return [Row(system.name, rates[system.name], system.note) for system in systems]


def available(*systems: System) -> list[System]:
    """Return the systems that are installed, and list the others on stderr."""
    kept = []
    for system in systems:
        if system.package is None or importlib.util.find_spec(system.package) is not None:
            kept.append(system)
        else:
            print(
                f"skipping {system.name}: install the 'bench' extra to measure it", file=sys.stderr
            )
    return kept


# ---- reporting -----------------------------------------------------------------------------------


def show(report: Report) -> None:
    """Print a report as an aligned table."""
    from rich.console import Console
    from rich.table import Column, Table

    numbers = (Column(justify="right", no_wrap=True) for _ in range(2))
    table = Table.grid(Column(), *numbers, padding=(0, 0, 0, 2), pad_edge=True)
    for row in report.rows:
        spread = f"[{min(row.rates):,.0f} .. {max(row.rates):,.0f}]"
        each = f"{1e6 / row.median:.2f} us"
        table.add_row(row.name, f"{row.median:,.0f}/s", each, spread, row.note)
    for metric in report.metrics:
        spread = f"[{min(metric.values):.2f} .. {max(metric.values):.2f}]"
        table.add_row(metric.label, f"{metric.median:.2f} {metric.unit}", "", spread)
    width = None if sys.stdout.isatty() else 200
    Console(width=width, markup=False, highlight=False).print(f"\n{report.title}", table)


def as_json(reports: Sequence[Report], options: Options) -> dict[str, Any]:
    """Return the reports as JSON-compatible data, including the values of every round."""
    return {
        "machine": machine(options.directory),
        "rounds": options.rounds,
        "seconds": options.seconds,
        "reports": [asdict(report) for report in reports],
    }


def from_json(data: dict[str, Any]) -> list[Report]:
    """Rebuild the reports from the result of `as_json()`."""
    return [
        Report(
            report["title"],
            [Row(**row) for row in report["rows"]],
            [Metric(**metric) for metric in report["metrics"]],
        )
        for report in data["reports"]
    ]


def _table_row(label: str, values: Sequence[float], unit: str) -> str:
    numbers = (statistics.median(values), min(values), max(values))
    cells = (f"{number:,.0f}" if number >= 100 else f"{number:.2f}" for number in numbers)
    return f"| {label} | {' | '.join(cells)} | {unit} |"


def as_markdown(data: dict[str, Any], command: str) -> str:
    """Summarize the result of `as_json()`. `command` is the script that produced it."""
    lines = ["# Benchmark results", "", describe(data["machine"]), ""]
    if "note" in data:
        lines += [data["note"], ""]
    settings = "--rounds {rounds} --seconds {seconds}".format_map(data)
    lines.append(f"    python benchmarks/{command} {settings}")
    for report in from_json(data):
        lines += ["", f"## {report.title}", ""]
        lines += ["| Measurement | Median | Minimum | Maximum | Unit |", "|---|--:|--:|--:|---|"]
        for row in report.rows:
            label = f"{row.name} ({row.note})" if row.note else row.name
            lines.append(_table_row(label, row.rates, "per second"))
        lines += [_table_row(metric.label, metric.values, metric.unit) for metric in report.metrics]
    return "\n".join(lines) + "\n"


def argument_parser(description: str | None) -> argparse.ArgumentParser:
    """Return a parser for the options that the benchmarks share."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements to FILE")
    parser.add_argument(
        "--rounds", type=int, default=7, help="number of rounds (default: %(default)s)"
    )
    parser.add_argument(
        "--seconds", type=float, default=0.6, help="target duration of a run (default: %(default)s)"
    )
    parser.add_argument("--dir", type=Path, help="directory for temporary queues (default: build/)")
    return parser


@contextmanager
def scratch(arguments: argparse.Namespace) -> Iterator[Options]:
    """Yield options with a temporary directory, which is removed on exit."""
    parent = (arguments.dir or ROOT / "build").resolve()
    parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="scratch-", dir=parent) as directory:
        yield Options(Path(directory), arguments.rounds, arguments.seconds)


def run(
    arguments: argparse.Namespace, measure: Callable[[Options], Iterable[Report]]
) -> dict[str, Any]:
    """Run a benchmark, print each report, honor --json, and return the JSON data."""
    refuse_debug_build()
    with scratch(arguments) as options:
        print(describe(machine(options.directory)))
        reports = []
        for report in measure(options):
            show(report)
            reports.append(report)
        data = as_json(reports, options)
    if arguments.json:
        write_json(arguments.json, data)
    return data


def write_json(path: Path, data: dict[str, Any]) -> None:
    """Write a result file."""
    path.write_text(json.dumps(data, indent=1) + "\n")


def main(description: str | None, measure: Callable[[Options], Iterable[Report]]) -> None:
    """Run a benchmark with the options given on the command line."""
    run(argument_parser(description).parse_args(), measure)


def publishing_main(
    name: str,
    description: str | None,
    measure: Callable[[Options], Iterable[Report]],
    **defaults: float,
) -> None:
    """Like `main()`, but add --publish, which stores the results of the script `name`.py."""
    parser = argument_parser(description)
    parser.set_defaults(**defaults)
    parser.add_argument("--publish", action="store_true", help=f"write results/{name}.{{json,md}}")
    arguments = parser.parse_args()
    data = run(arguments, measure)
    if arguments.publish:
        write_json(RESULTS / f"{name}.json", data)
        (RESULTS / f"{name}.md").write_text(as_markdown(data, f"{name}.py --publish"))
