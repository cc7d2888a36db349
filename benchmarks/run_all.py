"""Run the main benchmarks and write their results to benchmarks/results.

<date>-<machine>.json contains every measurement, <date>-<machine>.md summarizes them, and
growth.svg is the chart on the performance page. A run takes about 15 minutes on an idle machine.
It does not include overview.py, pool.py, forwarding.py, stores.py or logging_queue.py.

To run one benchmark without changing the stored results, run its script, such as latency.py.
"""

import json
import platform
import re
import sys
import time
import traceback
from collections.abc import Iterator
from pathlib import Path

import commands
import device
import durable
import event_loop
import flow
import growth
import harness
import idle_cpu
import instructions
import journal
import large
import latency
import log_handlers
import memory
import one_process
import open_time
import plot
import sides
import sync_overhead
import task_done
import throughput
import waiters

MODULES = (
    one_process,
    throughput,
    sides,
    task_done,
    event_loop,
    log_handlers,
    instructions,
    large,
    journal,
    waiters,
    latency,
    growth,
    sync_overhead,
    durable,
    device,
    open_time,
    memory,
    flow,
    idle_cpu,
    commands,
)


def render(path: Path) -> None:
    """Write the summary and the chart next to the result file `path`."""
    data = json.loads(path.read_text())
    reports, caption = harness.from_json(data), harness.describe(data["machine"])
    path.with_suffix(".md").write_text(harness.as_markdown(data, "run_all.py"))
    scaling = [
        report for report in reports if any(m.key.startswith("growth/") for m in report.metrics)
    ]
    if scaling:
        plot.chart(path.with_name("growth.svg"), scaling, caption)


def main() -> None:
    """Run the benchmarks, or render stored results."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument(
        "--render",
        type=Path,
        metavar="FILE",
        help="only regenerate the summary and chart from the JSON in FILE",
    )
    arguments = parser.parse_args()
    if arguments.render:
        render(arguments.render)
        return
    failed: list[str] = []

    def measure(options: harness.Options) -> Iterator[harness.Report]:
        for module in MODULES:
            started = time.monotonic()
            try:
                yield from module.measure(options)
            except Exception:  # One broken benchmark must not discard the other results.
                traceback.print_exc()
                failed.append(module.__name__)
            print(f"  ({module.__name__}: {time.monotonic() - started:.0f} s)", flush=True)

    data = harness.run(arguments, measure)
    path = arguments.json
    if path is None:
        name = f"{data['machine']['date']} {data['machine']['cpu']} {platform.machine()}"
        path = harness.RESULTS / (re.sub(r"[^a-z0-9]+", "-", name.lower()) + ".json")
        harness.write_json(path, data)
    render(path)
    if failed:
        sys.exit(f"these benchmarks failed: {', '.join(failed)}; see the tracebacks above")


if __name__ == "__main__":
    main()
