"""Goal: no way to skip a test passes where the rig was promised. Method: a pytest of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

WAYS = """
import pytest
@pytest.fixture(scope="session")
def _on_a_disk(): pass
def test_call(): pytest.skip("no tool")
@pytest.mark.skipif(True, reason="no root")
def test_mark(): pass
@pytest.mark.xfail(reason="known")
def test_expected(): assert False
def test_excused(): pytest.skip("no IPv6 here")
"""


@pytest.mark.parametrize(
    ("promised", "code", "outcome"),
    [("1", 1, "2 failed, 1 skipped, 2 errors"), ("", 0, "4 skipped, 1 xfailed")],
)
def test_a_skip_fails_where_the_rig_was_promised(
    tmp_path: Path, promised: str, code: int, outcome: str
) -> None:
    (tmp_path / "test_ways.py").write_text(WAYS)
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('not_there')")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "skips", "--continue-on-collection-errors"],
        cwd=tmp_path,
        env={
            "PATH": os.defpath,
            "PYTHONPATH": str(Path(__file__).resolve().parents[2] / "support"),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "MPQ_REQUIRE_RIG": promised,
        },
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stdout.splitlines()[-1].split(" in ")[0]) == (code, outcome)
