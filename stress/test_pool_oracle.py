"""Test that the pool's oracle detects each kind of violation in hand-written ledgers."""

from pathlib import Path

import pytest

import pool_oracle

GOOD = {
    "client-0": "p 1 0 instant\np 1 1 slow\np 1 2 hang\na 0\na 1\na 2\np 2 3 instant\n",
    "worker-0-10": "s 10 0 1\ne\ns 11 1 1\n",
    "worker-0-11": "s 20 2 5\n",
    "worker-0-12": "s 30 1 2\ne\n",
    "kills": "12 13 0 10\n",
}
DEAD = [(2, 5)]
ACCEPTED = "p 1 4 instant\na 4\n"
SUPERVISOR_KILLED = GOOD["kills"] + "40 41 0 0\n"


@pytest.mark.parametrize(
    ("changed", "dead", "expected"),
    [
        ({}, DEAD, None),
        ({"client-1": ACCEPTED}, DEAD, "job 4 (instant) never ran"),
        ({}, [], "job 2 (hang) has dead letters with the attempt counts []"),
        ({}, [(2, 4)], "job 2 (hang) has dead letters with the attempt counts [4]"),
        ({}, [*DEAD, (0, 1)], "job 0 (instant) is a dead letter"),
        ({}, DEAD * 2, "more items were duplicated"),
        ({"kills": SUPERVISOR_KILLED}, DEAD * 2, None),
        ({"kills": ""}, DEAD, "job 1 (slow) was interrupted"),
        ({"worker-0-12": ""}, DEAD, "job 1 (slow) never finished"),
        ({"worker-1-13": "s 50 0 1\ne\n"}, DEAD, "job 0 (instant) ran again"),
        ({"worker-1-13": "s 50 0 1\ne\n", "kills": SUPERVISOR_KILLED}, DEAD, None),
        # Job 0 had finished, and its worker had started another job.
        ({"worker-1-13": "s 50 0 2\ne\n", "kills": SUPERVISOR_KILLED}, DEAD, "job 0 lost"),
        # Job 4 was only prefetched, unless a worker died between two jobs.
        ({"client-1": ACCEPTED, "worker-1-13": "s 50 4 2\ne\n"}, DEAD, "job 4 lost attempt 1"),
        (
            {"client-1": ACCEPTED, "worker-1-13": "s 50 4 2\ne\n", "kills": SUPERVISOR_KILLED},
            DEAD,
            None,
        ),
        (
            {"client-1": ACCEPTED, "worker-1-13": "s 50 4 3\ne\n", "kills": SUPERVISOR_KILLED},
            DEAD,
            "job 4 lost attempt 2",
        ),
    ],
)
def test_the_verdict(
    tmp_path: Path, changed: dict[str, str], dead: list[tuple[int, int]], expected: str | None
) -> None:
    for name, text in (GOOD | changed).items():
        (tmp_path / name).write_text(text)
    violations, _ = pool_oracle.judge(tmp_path, dead)
    assert violations[0].startswith(expected) if expected else not violations
