"""Check the guarantees under power loss, kills, failing calls and corruption.

These tests build and run the C programs in this directory. Each program checks its own results,
and the tests assert that it covered enough cases. A failure prints a replay command for the
programs that `make -C tests/faults/crash` builds.

MPQ_PROOF=1 selects the long runs, which take minutes (`.ci/run proof`). MPQ_FULL=1 makes them
about six times as large. The tests are skipped without a C compiler or ptrace. CI treats such a
skip as a failure (skips.py).
"""

import os
import re
import sys
from pathlib import Path

import pytest

from instruments import FULL, SAMPLE, make, need_sanitizer, run, size

HERE = Path(__file__).resolve().parent
PROOF = os.environ.get("MPQ_PROOF") == "1"
SIZE = size(1, full=6)
# Each seed produces 20 crash states, plus those from crashes during recovery.
POWER_SEEDS, POWER_STATES = (150 * SIZE, 3_500 * SIZE) if PROOF else (60, 1_000)
STEP_STRIDE, DEATHS = (240 // SIZE, size(6_000, full=60_000)) if PROOF else (700, 1_500)
KILLS_PER_PATH, KILLS = (5 * SIZE, 200 * SIZE) if PROOF else (4, 60)
SHORT_PATHS = (
    *("put-none", "put-interval", "put-group", "put-sync", "put-forked", "roll"),
    *("takeover", "ack", "sync", "join"),
)
IO_ERRORS, FAILURES = ("sample" if FULL else "quick", 3_000) if PROOF else ("msync", 20)
BIT_STRIDE, FLIPS = (2_000, 50_000) if PROOF and FULL else (8_000, 10_000)
FILE_FAULTS = 300 if PROOF else 50

pytestmark = [pytest.mark.exhaustive, pytest.mark.crash, pytest.mark.timeout(1800)]


@pytest.fixture
def built(build: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the directory that contains the compiled fault-injection programs."""
    need_sanitizer("address,undefined", build)
    make("faults/crash", build)
    if not os.access("/dev/shm", os.W_OK):
        monkeypatch.setenv("MPQ_CRASH_DIR", str(tmp_path))
    return build


def _count(pattern: str, text: str) -> int:
    found = re.search(pattern, text)
    assert found is not None, text
    return int(found.group(1))


def test_quarantined_items_survive_a_power_cut_during_recovery(built: Path) -> None:
    assert _count(r"(\d+) intact items quarantined", run(built / "power", 164, 1, 20)) > 0


@pytest.mark.essential
def test_power_cuts_preserve_durable_items_and_acks(built: Path) -> None:
    out = run(built / "power", 1, POWER_SEEDS, 20)
    assert _count(r"(\d+) crash states", out) >= POWER_STATES
    assert POWER_SEEDS < _count(r"(\d+) distinct", out) < _count(r"(\d+) crash states", out)
    assert _count(r"(\d+) crashes during recovery", out) >= POWER_STATES // 25
    assert _count(r"(\d+) unsynced blocks", out) > 0
    assert _count(r"(\d+) dead letters", out) > 0
    assert _count(r"(\d+) of them also in the queue", out) > 0
    assert _count(r"(\d+) flipped bits reported", out) > 0
    assert _count(r"(\d+) intact items quarantined", out) > 0
    assert _count(r"(\d+) recoveries on a full disk", out) > 0
    assert _count(r"(\d+) holes", out) > 0
    for what in ("held items", "detached segments", "delayed items", "compactions", "killed"):
        assert _count(rf"(\d+) {what}", out) >= POWER_SEEDS // 10


def test_sequences_of_faults_lose_nothing(built: Path, seed: int) -> None:
    runs = size(100, full=2_000)
    out = run(built / "reboots", seed, runs)
    for what in ("power cuts", "kills", "failed calls", "audits"):
        assert _count(rf"(\d+) {what}", out) >= runs


@pytest.mark.parametrize(
    "known_seed",
    [
        pytest.param(72001895, id="the control file is deleted after a failed flush"),
        pytest.param(72001943, id="a durability change is killed"),
        pytest.param(73002222, id="a temporary link to meta is left behind"),
    ],
)
def test_rare_sequences_of_faults(built: Path, known_seed: int) -> None:
    run(built / "reboots", known_seed, 1)


def test_a_simulated_kill_at_any_instruction_is_recoverable(built: Path) -> None:
    out = run(built / "steps", 1, STEP_STRIDE, "copies" if FULL else "sample")
    total = out.splitlines()[-1]
    assert _count(r"(\d+) deaths", total) >= DEATHS
    assert DEATHS // 100 < _count(r"(\d+) distinct", total) < _count(r"(\d+) deaths", total)
    assert _count(r"(\d+) half done", total) > 0
    assert _count(r"(\d+) takeovers", total) > 0
    assert _count(r"(\d+) gaps", total) > 0


def test_a_kill_at_any_instruction_is_recoverable(built: Path) -> None:
    out = run(built / "steps", 1, 7, KILLS_PER_PATH)
    total = out.splitlines()[-1]
    assert _count(r"(\d+) kills", total) >= KILLS
    assert _count(r"(\d+) half done", total) > 0
    assert _count(r"(\d+) takeovers", total) > 0


@pytest.mark.skipif(not PROOF, reason="the same at regular intervals: .ci/run proof")
def test_kills_throughout_the_short_operations_are_recoverable(built: Path) -> None:
    stride = size(70, full=14)
    *paths, total = run(built / "steps", 2, stride, 0, ",".join(SHORT_PATHS)).splitlines()
    assert sorted(line.split()[1] for line in paths) == sorted(SHORT_PATHS)
    assert _count(r"(\d+) kills", total) >= _count(r"(\d+) instructions", total) // stride


def test_any_failing_call_is_reported_and_recoverable(built: Path) -> None:
    out = run(built / "io_errors", IO_ERRORS)
    assert _count(r"(\d+) runs", out) >= FAILURES


def test_a_flipped_bit_costs_one_item_at_most(built: Path) -> None:
    out = run(built / "bitrot", 1, BIT_STRIDE)
    assert _count(r"(\d+) bits flipped", out) >= FLIPS
    assert _count(r"(\d+) file faults", out) >= FILE_FAULTS


@pytest.mark.skipif(not PROOF, reason="the same under AddressSanitizer: .ci/run proof")
def test_corruption_causes_no_invalid_memory_access(built: Path) -> None:
    out = run(built / "bitrot-asan", 2, size(32_000, full=16_000))
    assert _count(r"(\d+) bits flipped", out) >= 4_000


@pytest.mark.essential
@pytest.mark.skipif(not PROOF, reason="tests of the instruments themselves: .ci/run proof")
def test_seeded_bugs_are_caught(built: Path) -> None:
    sample = ("--sample", SAMPLE) if SAMPLE else ()
    run(sys.executable, "-P", HERE / "seeded.py", "--built", built, "--trust", *sample)
