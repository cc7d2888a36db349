"""The results table reports distinct states, and only from a complete, successful run."""

import pytest

import results

LOG = """\
power: seeds 1..9, 5000 crash states, 2000 distinct crash states, 0 violations
reboots: seeds 1..9, 50 power cuts, 40 kills, 0 violations
powercut: seed 1, ext4, 30 distinct disk images, 0 violations
steps: seed 1, 900 deaths, 27 distinct states, 0 missed, 0 violations
steps: seed 1, 70 kills, 0 missed, 0 violations
steps: seed 2, 50 kills, 0 missed, 0 violations
storm: seed 8, 300 kills, 8 feature subsets, 0 violations
pool storm: seed 1, 150 kills, 0 violations
io_errors: 40 runs, 0 violations
bitrot: seed 1, 60 bits flipped, 0 violations
seeded: 4 bugs caught, 0 missed
== all of it passed
"""


def test_repeated_states_and_overlapping_runs_are_not_counted() -> None:
    rows = results.table(LOG).splitlines()
    assert "| power | 2,000 distinct crash states |" in rows
    assert "| steps | 27 distinct states |" in rows
    assert "| steps | 70 kills |" in rows


@pytest.mark.parametrize("missing", ["== all of it passed", "storm:"])
def test_an_incomplete_log_is_refused(missing: str) -> None:
    with pytest.raises(ValueError, match="the log"):
        results.table(LOG.replace(missing, ""))
