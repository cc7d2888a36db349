"""Verify the Promela models in this directory with Spin.

usage: run.py [--full] [MODEL ...]

Each run compiles a verifier, searches the state space exhaustively and prints the number of states.
Correct models must pass. Variants with a seeded bug must fail, which shows that the model can
detect that bug. --full adds larger configurations, which need minutes and several GB of memory.
The verifiers are compiled much faster if tcc is installed.
"""

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
FLAGS = ["-w", "-DSAFETY", "-DNOREDUCE", "-DMEMLIM=6000"]

# These tables map each model to its configurations, written as preprocessor definitions.
# In SEEDED_BUGS, the first word selects the bug and is prefixed with BREAK_.
CORRECT: dict[str, list[str]] = {
    "lock": ["MEMBERS=2 DEATHS=2", "NO_POLLING DEATHS=0 INCARNATIONS=3"],
    "claim": ["INCARNATIONS=2 VICTIMS=1"],
    "flush": [
        "PRODUCERS_ONLY VICTIMS=2 INCARNATIONS=2",
        "PRODUCERS_ONLY VICTIMS=2 INCARNATIONS=2 STOPS DEATHS=0",
        "ORPHANS INCARNATIONS=1",
        "ORPHANS EIO INCARNATIONS=1",
    ],
    "cursor": ["DEATHS=2", "POWER SEQS=4 DEATHS=0"],
    "held": ["SEQS=2"],
    "segment": ["INCARNATIONS=2 LASTGEN=2", "INCARNATIONS=2 TIMEOUTS LASTGEN=2 DEATHS=0"],
    "open": ["OPENERS=2 DEATHS=2", "DEATHS=0"],
}
LARGE: dict[str, list[str]] = {
    "lock": ["INCARNATIONS=3", ""],
    "claim": ["INCARNATIONS=2 VICTIMS=2", "INCARNATIONS=2", ""],
    "flush": [
        "ORPHANS EIO INCARNATIONS=2 DEATHS=0",
        "ORPHANS INCARNATIONS=2 VICTIMS=2",
        "ORPHANS INCARNATIONS=2",
    ],
    "cursor": ["POWER SEQS=4", "POWER"],
    "held": ["SEQS=2 WINDOW=1 DEATHS=2", "SEQS=2 DEATHS=2", "DEATHS=0"],
    "segment": ["INCARNATIONS=2", "", "INCARNATIONS=2 TIMEOUTS LASTGEN=2", "TIMEOUTS"],
    "open": [""],
}
SEEDED_BUGS: dict[str, list[str]] = {
    "lock": [
        "TIMEOUT",
        "PID",
        "NO_TAKEOVER",
        "TAKEOVER_STORE",
        "WAITERS NO_POLLING DEATHS=0 INCARNATIONS=3",
    ],
    "claim": [
        "IN_PLACE",
        "SELECT_FIRST",
        "PUBLISH_FIRST",
        "FIRST_TO_LAST",
        "GAP_ALIVE",
        "GAP_BLIND",
        "GAP_ORDER DEATHS=2 INCARNATIONS=2",
        "NO_RECHECK INCARNATIONS=2 DEATHS=0",
    ],
    "flush": [
        "NUMBER_LATE PRODUCERS_ONLY VICTIMS=2 INCARNATIONS=2",
        "TICKET_EARLY PRODUCERS_ONLY VICTIMS=2 INCARNATIONS=2",
        "DONE_FIRST PRODUCERS_ONLY VICTIMS=2 INCARNATIONS=2",
        "WATERMARK_STORE ORPHANS VICTIMS=2 INCARNATIONS=2",
        "WATERMARK_LATE PRODUCERS_ONLY VICTIMS=2 INCARNATIONS=2",
        "OWN_PAGES PRODUCERS_ONLY VICTIMS=2 INCARNATIONS=2",
        "NO_SUCCESSOR PRODUCERS_ONLY VICTIMS=2 INCARNATIONS=2",
        "NO_TIMEOUT PRODUCERS_ONLY VICTIMS=2 INCARNATIONS=2 STOPS DEATHS=0",
        "NO_CONSUMER ORPHANS INCARNATIONS=1",
        "NO_REDIRTY ORPHANS EIO INCARNATIONS=2",
        "DONE_ON_ERROR ORPHANS EIO INCARNATIONS=2 DEATHS=0",
    ],
    "cursor": [
        "UNTAGGED",
        "PASS_UNMARKED",
        "WORD_FIRST",
        "NO_REPEAT",
        "WINDOW_BY_SEQ",
        "ONE_SLOT POWER SEQS=4",
        "SLOT_RESTART POWER SEQS=4",
        "RECLAIM_NEWEST POWER SEQS=4",
        "NO_OPEN_SYNC POWER SEQS=4",
    ],
    "held": [
        "MARK_LATE SEQS=2",
        "NO_RELEASE SEQS=2",
        "NO_UNDO SEQS=2",
        "NO_ADOPT SEQS=2",
        "SYNC_EARLY SEQS=2",
        "NO_RESYNC SEQS=2",
        "RECLAIM_NEWEST SEQS=2",
        "WINDOW_WAITS SEQS=2",
        "RECLAIM_IN_ORDER SEQS=2",
    ],
    "segment": [
        "NO_TAKEOVER",
        "PREPARED_FIRST",
        "RENAME TIMEOUTS LASTGEN=2 DEATHS=0",
        "KEPT_LOAD INCARNATIONS=2",
        "EARLY_RECLAIM LASTGEN=2",
    ],
    "open": [
        "NO_OPEN_LOCK OPENERS=2",
        "UNLOCK_EARLY OPENERS=2",
        "NAME_FIRST OPENERS=2",
        "BLIND_JOIN",
        "TEMP_DELETED OPENERS=2",
    ],
}


def search(model: str, definitions: str, compiler: str) -> tuple[int, str]:
    """Verify a configuration and return the state count and the first violation, or ""."""
    flags = [f"-D{one}" for one in definitions.split()]
    with tempfile.TemporaryDirectory() as work:

        def call(*command: str) -> str:
            done = subprocess.run(command, cwd=work, capture_output=True, text=True)
            if done.returncode != 0:
                raise SystemExit(f"{' '.join(command)}\n{done.stdout}{done.stderr}")
            return done.stdout

        call("spin", "-a", *flags, str(HERE / f"{model}.pml"))
        call(*compiler.split(), *FLAGS, "-o", "pan", "pan.c")
        output = call("./pan", "-n", "-m400000", "-w22")
    states = re.search(r"([\d.e+]+) states, stored", output)
    errors = re.search(r"errors: (\d+)", output)
    if states is None or errors is None or "max search depth too small" in output:
        raise SystemExit(f"{model} {definitions}: the search is not complete\n{output}")
    if errors[1] == "0" and "Search not completed" in output:  # out of memory
        raise SystemExit(f"{model} {definitions}: the search stopped early; check MEMLIM\n{output}")
    violation = re.search(r"pan:1: (.*?) \(at depth", output)
    if errors[1] != "0" and violation is None:
        raise SystemExit(f"{model} {definitions}: cannot parse the verifier's output\n{output}")
    return int(float(states[1])), violation[1] if violation else ""


def main(arguments: list[str]) -> int:
    """Print one line per run, and return 1 if any result is unexpected."""
    full = "--full" in arguments
    models = [one for one in arguments if not one.startswith("-")] or list(CORRECT)
    # Most searches take less time than an optimizing compiler needs to build their verifier.
    quick = "tcc" if shutil.which("tcc") else "cc -O0"
    total = runs = bad = 0
    for model in models:
        instances = [(one, False) for one in CORRECT[model] + (LARGE[model] if full else [])]
        instances += [(f"BREAK_{one}", True) for one in SEEDED_BUGS[model]]
        for definitions, broken in instances:
            compiler = "cc -O1 -DCOLLAPSE" if full and not broken else quick
            states, violation = search(model, definitions, compiler)
            unexpected = bool(violation) != broken
            total += states
            runs += 1
            bad += unexpected
            verdict = violation or "verified"
            print(
                f"{'FAILED ' if unexpected else ''}{model} {definitions or '(defaults)'}: "
                f"{states} states, {verdict}",
                flush=True,
            )
            if unexpected:
                print(f"replay: python {__file__} {'--full ' if full else ''}{model}")
    print(f"spin: {runs} runs, {total} states, {bad} unexpected results")
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
