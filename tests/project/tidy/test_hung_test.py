"""With the project's pytest settings, a hung test fails alone and the summary is still printed."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
TESTS = """
import signal, threading, pytest

@pytest.mark.timeout(0.1, func_only=True)
def test_hangs():
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    threading.Event().wait()

def test_passes():
    pass
"""


@pytest.mark.exhaustive
def test_hung_test_fails_alone(tmp_path: Path) -> None:
    (tmp_path / "test_sample.py").write_text(TESTS)
    options = ["-c", ROOT / "pyproject.toml", "--rootdir", tmp_path, "--maxprocesses=1"]
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            *options,
            "--basetemp",
            tmp_path / "tmp",
            "test_sample.py",
        ],
        cwd=tmp_path,
        env={},
        capture_output=True,
        text=True,
    )
    assert "FAILED test_sample.py::test_hangs" in done.stdout
    assert "1 failed, 1 passed" in done.stdout.splitlines()[-1]
