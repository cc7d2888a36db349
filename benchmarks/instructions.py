"""Count user-space instructions per item with Valgrind, independently of machine load.

Each loop runs with two item counts. Subtracting the results removes the cost of startup and exit.
"""

import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import harness

ITEMS = 20_000
LOOPS = {
    "item by item": "for body in bodies: put(body); reserve().ack()",
    "put_many, reserve_many": "q.put_many(bodies); c.ack_many(c.reserve_many(100))",
    "put_many, reserve_buffer": "q.put_many(bodies); c.reserve_buffer(100).ack()",
}
PROGRAM = """
import mpqueue

def run(q, c):
    put, reserve, bodies = q.put, c.reserve, [bytes(100)] * 100
    for _ in range({items} // 100):
        {loop}

with mpqueue.Queue("counted", durability="none") as q, q.consumer() as c:
    run(q, c)
mpqueue.destroy("counted")
"""


def _count(loop: str, items: int, directory: Path) -> Counter[str]:
    """Count a process's instructions, separately for the C extension and for all other code."""
    callgrind = ["valgrind", "-q", "--tool=callgrind", "--compress-strings=no"]
    program = PROGRAM.format(loop=loop, items=items)
    subprocess.run(
        [*callgrind, "--callgrind-out-file=counts", sys.executable, "-c", program],
        cwd=directory,
        env={**os.environ, "PYTHONHASHSEED": "0"},
        check=True,
    )
    measured: Counter[str] = Counter()
    component = ""
    lines = iter((directory / "counts").read_text().splitlines())
    for line in lines:
        if line.startswith("ob="):
            component = "mpqueue" if "mpqueue/_native" in line else "interpreter and libc"
        elif line.startswith("calls="):
            next(lines)  # Skip the call's inclusive cost, which is also listed under the callee.
        elif line and line[0] in "0123456789+-*":
            measured[component] += int(line.split()[1])
    return measured


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Report the instructions for one put, reserve and ack."""
    report = harness.Report("Instructions for put + reserve + ack of 100 bytes, policy none")
    if shutil.which("valgrind") is None:
        report.title += ": not measured, valgrind is not installed"
        return [report]
    for name, loop in LOOPS.items():
        few, many = (_count(loop, items, options.directory) for items in (ITEMS, 2 * ITEMS))
        for component, count in sorted((many - few).items(), reverse=True):
            label = f"{name}: {component}"
            report.metrics.append(
                harness.Metric(f"instructions/{label}", label, [count / ITEMS], "")
            )
    return [report]


if __name__ == "__main__":
    harness.main(__doc__, measure)
