"""Goal: no interleaving of real processes loses, alters or doubles an item. Method: ptrace."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from instruments import make


@pytest.mark.exhaustive
@pytest.mark.crash
@pytest.mark.timeout(600)
def test_processes_led_against_each_other(build: Path) -> None:
    total = make("faults/interleave", build, "check").splitlines()[-1]
    counts = {name: int(count) for count, name in re.findall(r"(\d+) ([a-z]+)", total)}
    assert counts["runs"] >= 1_000
    assert min(counts["kills"], counts["takeovers"], counts["gaps"]) > 0
