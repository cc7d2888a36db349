"""Regenerate the results table in docs/reliability.md from the log of a complete CI run.

Usage: MPQ_FULL=1 .ci/run >LOG 2>&1 && python tests/support/results.py LOG

Run it in the checkout that produced the log, because the table names that checkout's core.
"""

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "reliability.md"
MARKER = "<!-- tests/support/results.py generates the rest of this page. -->\n"
CORE = "mpqueue/native"
ROWS = (  # an instrument, and the unit that follows a count in its summary line
    ("power", "distinct crash states"),
    ("reboots", "power cuts"),
    ("powercut", "distinct disk images"),
    ("steps", "distinct states"),
    ("steps", "kills"),
    ("storm", "kills"),
    ("storm", "feature subsets"),
    ("pool storm", "kills"),
    ("io_errors", "runs"),
    ("bitrot", "bits flipped"),
    ("seeded", "bugs caught"),
)


def table(log: str) -> str:
    """Return the table for a log, or raise ValueError if the run failed or was incomplete."""
    if "== all of it passed" not in log:
        raise ValueError("the log is not from a successful .ci/run")
    lines = ["| instrument | result |", "|---|---|"]
    for name, unit in ROWS:
        counts = re.findall(rf"^{name}: .*?(\d+) {unit}\b.* 0 (?:violations|missed)$", log, re.M)
        if not counts:
            raise ValueError(f"the log has no count of {unit} from {name}; run all of .ci/run")
        # Runs of one instrument can overlap, so their counts are not added.
        lines.append(f"| {name} | {max(map(int, counts)):,} {unit} |")
    return "\n".join(lines) + "\n"


def _git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()


def main() -> None:
    """Rewrite the page from the log named on the command line."""
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    if _git("status", "--porcelain", CORE):
        sys.exit(f"{CORE} has uncommitted changes; commit them first")
    try:
        results = table(Path(sys.argv[1]).read_text(errors="replace"))
    except (OSError, ValueError) as error:
        sys.exit(str(error))
    core = _git("rev-parse", "--short=10", f"HEAD:{CORE}")
    caption = (
        f"These runs found no violation of a guarantee. They tested the Git tree `{core}` of the\n"
        f"C core, as printed by `git rev-parse HEAD:{CORE}`."
    )
    PAGE.write_text(f"{PAGE.read_text().partition(MARKER)[0]}{MARKER}\n{caption}\n\n{results}")


if __name__ == "__main__":
    main()
