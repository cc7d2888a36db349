"""Goal: no power cut, kill, failing call or flipped bit breaks a promise.

Method: the C instruments beside this file are built with make and run; each checks every state
itself and prints how many there were, which is compared with the counts below. A failure shows the
instrument's own replay line, to be run with the programs that `make -C tests/faults/crash` builds.

MPQ_PROOF=1 asks for the counts that the project publishes (minutes; `.ci/run proof`), otherwise
there are few of each. Without a C compiler, or where the kernel forbids ptrace, these tests are
skipped; in CI that is a failure (skips.py).
"""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest

from instruments import make, need_sanitizer, run

HERE = Path(__file__).resolve().parent
PROOF = os.environ.get("MPQ_PROOF") == "1"
POWER_SEEDS, POWER_STATES = (2_100, 50_000) if PROOF else (60, 1_000)  # 20 states a seed and
# the crashes inside their recoveries
APART, DEATHS = (7, 150_000) if PROOF else (700, 1_500)  # instructions
KILLS_A_PATH, KILLS = (60, 1_200) if PROOF else (4, 60)
SHORT_PATHS = (
    *("put-none", "put-interval", "put-group", "put-sync", "put-forked", "roll"),
    *("takeover", "ack", "sync", "join"),
)
NTH, FAILURES = ((), 3_000) if PROOF else (("msync",), 20)
ROT_APART, FLIPS, HARMS = (36, 160_000, 450) if PROOF else (8_000, 10_000, 50)  # bits

pytestmark = [pytest.mark.exhaustive, pytest.mark.crash, pytest.mark.timeout(1800)]


@pytest.fixture
def built(build: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory with the built instruments."""
    need_sanitizer("address,undefined", build)
    make("faults/crash", build)
    if not os.access("/dev/shm", os.W_OK):
        monkeypatch.setenv("MPQ_CRASH_DIR", str(tmp_path))
    return build


def _count(pattern: str, text: str) -> int:
    found = re.search(pattern, text)
    assert found is not None, text
    return int(found.group(1))


def test_power_cuts_take_nothing_that_was_promised(built: Path) -> None:
    out = run(built / "power", 1, POWER_SEEDS, 20)
    assert _count(r"(\d+) crash states", out) >= POWER_STATES
    assert POWER_SEEDS < _count(r"(\d+) distinct", out) < _count(r"(\d+) crash states", out)
    assert _count(r"(\d+) cuts inside recovery", out) >= POWER_STATES // 25
    assert _count(r"(\d+) pieces old or new", out) > 0
    assert _count(r"(\d+) dead letters", out) > 0
    assert _count(r"(\d+) of them beside their items", out) > 0
    assert _count(r"(\d+) flipped bits reported", out) > 0
    assert _count(r"(\d+) intact items quarantined", out) > 0


def test_a_death_at_any_instruction_stops_nobody(built: Path) -> None:
    out = run(built / "steps", 1, APART, "copies")
    total = out.splitlines()[-1]
    assert _count(r"(\d+) deaths", total) >= DEATHS
    assert DEATHS // 100 < _count(r"(\d+) distinct", total) < _count(r"(\d+) deaths", total)
    assert _count(r"(\d+) half done", total) > 0
    assert _count(r"(\d+) takeovers", total) > 0
    assert _count(r"(\d+) gaps", total) > 0


def test_a_kill_at_any_instruction_stops_nobody(built: Path) -> None:
    out = run(built / "steps", 1, 7, KILLS_A_PATH)
    total = out.splitlines()[-1]
    assert _count(r"(\d+) kills", total) >= KILLS
    assert _count(r"(\d+) half done", total) > 0
    assert _count(r"(\d+) takeovers", total) > 0


@pytest.mark.skipif(not PROOF, reason="the same at every 7th instruction: .ci/run proof")
def test_a_kill_at_every_seventh_instruction_stops_nobody(built: Path) -> None:
    *paths, total = run(built / "steps", 2, 7, 0, ",".join(SHORT_PATHS)).splitlines()
    assert sorted(line.split()[1] for line in paths) == sorted(SHORT_PATHS)
    assert _count(r"(\d+) kills", total) >= _count(r"(\d+) instructions", total) // 7


def test_any_failing_call_is_told_and_survived(built: Path) -> None:
    out = run(built / "nth", *NTH)
    assert _count(r"(\d+) runs", out) >= FAILURES


def test_a_flipped_bit_costs_one_item_at_most(built: Path) -> None:
    out = run(built / "rot", 1, ROT_APART)
    assert _count(r"(\d+) bits flipped", out) >= FLIPS
    assert _count(r"(\d+) other kinds of damage", out) >= HARMS


@pytest.mark.skipif(not PROOF, reason="the same under AddressSanitizer: .ci/run proof")
def test_damage_leads_to_no_stray_access(built: Path) -> None:
    out = run(built / "rot-asan", 2, 16_000)
    assert _count(r"(\d+) bits flipped", out) >= 4_000


@pytest.mark.skipif(not PROOF, reason="tests of the instruments themselves: .ci/run proof")
def test_every_seeded_bug_is_caught(built: Path) -> None:
    run(sys.executable, "-P", HERE / "seeded.py", "--built", built, "--trust")
