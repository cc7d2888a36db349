"""Goal: the README's promises quote the sums of the ledger. Method: both are read."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

import ledger


def _unfounded() -> list[str]:
    sums = {f"{count:,} {unit}" for (_, unit), count in ledger.totals().items()}
    table = "".join(re.findall(r"^\| G\d+ .*", ledger.README.read_text(), re.MULTILINE))
    quoted = re.findall(r"\d+(?:,\d{3})+ [\w ]+", re.sub(r"\([^)]* in CI\)", "", table))
    assert quoted
    return [words for words in quoted if not words.startswith(tuple(sums))]


def test_every_count_of_the_promises_is_a_sum_of_the_ledger() -> None:
    assert _unfounded() == []


@pytest.mark.parametrize(("code", "more"), [(0, 7), (1, 0)])
def test_only_a_run_without_a_violation_adds_to_both(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, more: int
) -> None:
    for name in ("PAGE", "README"):
        monkeypatch.setattr(ledger, name, Path(shutil.copy(getattr(ledger, name), tmp_path)))
    monkeypatch.setattr(ledger, "git", lambda *words: "")
    before = ledger.totals()["powercut", "ext4 crash points"]
    said = "powercut: seed 1, 7 ext4 and ext4-4k crash points, 0 violations"
    assert ledger.run(["sh", "-c", f"echo {said}; exit {code}"]) == code
    assert ledger.totals()["powercut", "ext4 crash points"] == before + more
    assert _unfounded() == []
