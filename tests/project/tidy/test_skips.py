"""With MPQ_REQUIRE_RIG set, skips and xfails count as failures unless they are on the allowlist."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import pytest
@pytest.fixture(scope="session")
def _on_a_disk(): pass
def test_call(): pytest.skip("no tool")
@pytest.mark.skipif(True, reason="no root")
def test_mark(): pass
@pytest.mark.xfail(reason="known")
def test_expected(): assert False
def test_allowed(): pytest.skip("no IPv6 here")
"""


@pytest.mark.parametrize(
    ("required", "code", "outcome"),
    [("1", 1, "2 failed, 1 skipped, 2 errors"), ("", 0, "4 skipped, 1 xfailed")],
)
@pytest.mark.extended
def test_skips_fail_when_all_tests_are_required(
    tmp_path: Path, required: str, code: int, outcome: str
) -> None:
    (tmp_path / "test_sample.py").write_text(TESTS)
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('not_there')")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "skips", "--continue-on-collection-errors"],
        cwd=tmp_path,
        env={
            "PATH": os.defpath,
            "PYTHONPATH": str(Path(__file__).resolve().parents[2] / "support"),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "MPQ_REQUIRE_RIG": required,
        },
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stdout.splitlines()[-1].split(" in ")[0]) == (code, outcome)
