"""Use ptrace to check that no interleaving of processes loses, alters or duplicates an item."""

import re
from pathlib import Path

import pytest

from instruments import make, size


@pytest.mark.exhaustive
@pytest.mark.essential
@pytest.mark.crash
@pytest.mark.timeout(600)
def test_interleaved_processes_preserve_items(build: Path) -> None:
    sizes = f"ROUNDS={size(40, full=200)}", f"POINTS={size(20, full=60)}"
    total = make("faults/interleave", build, "check", *sizes).splitlines()[-1]
    counts = {name: int(count) for count, name in re.findall(r"(\d+) ([a-z]+)", total)}
    assert counts["runs"] >= size(500, full=1_000)
    assert min(counts["kills"], counts["takeovers"], counts["gaps"]) > 0
