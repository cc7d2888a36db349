"""Check the durability guarantees with a short run of powercut.py.

MPQ_POWERCUT_POINTS sets the number of crash points. The tests are skipped without root, FUSE or
loop devices. CI treats such a skip as a failure (skips.py).
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).resolve().parent
POINTS = int(os.environ.get("MPQ_POWERCUT_POINTS", "160"))
UNSUPPORTED = 3
LOSS = re.compile(r"FAILED .*: (item \d+, seq \d+, is lost|reserve: .* lost|verify: .* lost)")


def _powercut(build: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-P", str(HERE / "powercut.py"), "--build", str(build), *arguments],
        capture_output=True,
        text=True,
    )


def _skip_if_unsupported(done: subprocess.CompletedProcess[str]) -> None:
    if done.returncode == UNSUPPORTED:
        pytest.skip(done.stdout.strip().splitlines()[-1])


@pytest.mark.exhaustive
@pytest.mark.essential
@pytest.mark.timeout(1800)
def test_guarantees_hold_after_power_cuts(build: Path, seed: int) -> None:
    each = min(100, max(1, POINTS // 16))  # 16 recordings pair every filesystem with every policy
    done = _powercut(
        build, "--seed", str(seed), "--points", str(POINTS), "--per-recording", str(each)
    )
    _skip_if_unsupported(done)
    assert done.returncode == 0, done.stdout + done.stderr
    count = re.search(r" (\d+) crash points and", done.stdout)
    assert count is not None and int(count[1]) >= POINTS and "ONLY" not in done.stdout
    print(done.stdout)


@pytest.mark.exhaustive
@pytest.mark.essential
@pytest.mark.timeout(600)
def test_a_skipped_flush_is_detected(build: Path, tmp_path: Path) -> None:
    """A core whose msync does nothing loses items, and the saved recording reproduces the loss."""
    native, own = tmp_path / "native", tmp_path / "build"
    shutil.copytree(HERE.parents[2] / "mpqueue" / "native", native)  # preserves mtimes for make
    if (build / "fast/core").exists():
        shutil.copytree(build / "fast/core", own / "fast/core")
    text, flush = (native / "base/io.c").read_text(), "return msync(address, bytes, MS_SYNC);"
    assert text.count(flush) == 1
    (native / "base/io.c").write_text(text.replace(flush, "return (void)address, (void)bytes, 0;"))
    keep = tmp_path / "kept"
    broken = ("--native", str(native), "--policies", "sync", "--filesystems", "ext4")
    # This seed copies no items, so the first violation is a plain loss.
    one = ("--seed", "33", "--per-recording", "200")
    done = _powercut(own, *broken, *one, "--points", "200", "--keep", str(keep))
    _skip_if_unsupported(done)
    assert done.returncode == 1 and LOSS.search(done.stderr), done.stdout + done.stderr
    assert "ONLY 0 of 200" in done.stdout
    point = done.stderr.rstrip().rpartition(" ")[2]
    for number in range(int(point), 200, 15):  # Cuts during recovery do not replay exactly.
        again = _powercut(own, *broken, "--replay", str(keep), "--point", str(number))
        if again.returncode != 0:
            break
    assert again.returncode == 1 and LOSS.search(again.stdout), again.stdout + again.stderr
