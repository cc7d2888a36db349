"""Check the public type annotations by running mypy and pyright on api.py.

Each trailing comment in api.py gives the expected revealed type, or "error". The output of the type
checkers must match those comments exactly.
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from mypy import api

API = Path(__file__).parent / "api.py"


@pytest.fixture
def expected() -> dict[int, str]:
    """Return the expected type or "error" for each annotated line, keyed by line number."""
    lines = enumerate(API.read_text().splitlines(), 1)
    found = {number: line.rpartition("  # ")[2] for number, line in lines if "  # " in line}
    assert len(found) > 30
    return found


@pytest.mark.exhaustive
def test_mypy_infers_the_expected_types(
    expected: dict[int, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # Check the installed package, not the source tree.
    config = tmp_path / "mypy.ini"
    config.write_text("[mypy]\nstrict = true\n")
    out, stderr, _ = api.run(
        [
            f"--config-file={config}",
            f"--cache-dir={tmp_path / 'cache'}",
            f"--python-executable={sys.executable}",
            str(API),
        ]
    )
    assert not stderr
    found: dict[int, str] = {}
    for line in out.splitlines():
        place = re.match(r".*api\.py:(\d+): (error|note): (.*)", line)
        if place is None:
            continue
        number, text = int(place[1]), place[3]
        if place[2] == "error":
            found[number] = "error"
        elif text.startswith("Revealed type is "):
            named = text.removeprefix("Revealed type is ").strip('"')
            found[number] = re.sub(r"\b(?:\w+\.)+(\w+)", r"\1", named)
    assert found == expected, out


def test_pyright_infers_the_expected_types(expected: dict[int, str], tmp_path: Path) -> None:
    checker = shutil.which("basedpyright", path=Path(sys.executable).parent)
    if checker is None:
        pytest.skip("basedpyright is not installed: pip install 'mpqueue[types]'")
    config = tmp_path / "pyrightconfig.json"
    config.write_text(json.dumps({"include": [str(API)], "typeCheckingMode": "standard"}))
    done = subprocess.run(
        [checker, "--outputjson", "-p", str(config), "--pythonpath", sys.executable],
        capture_output=True,
        text=True,
        cwd=tmp_path,
    )
    found: dict[int, str] = {}
    for diagnostic in json.loads(done.stdout)["generalDiagnostics"]:
        number = diagnostic["range"]["start"]["line"] + 1
        if diagnostic["severity"] == "error":
            found[number] = "error"
        elif revealed := re.fullmatch(r'Type of ".*" is "(.*)"', diagnostic["message"], re.DOTALL):
            found[number] = revealed[1]
    assert found == expected, done.stdout
