"""The examples in the guides on leases, dead letters and delays run as written.

Each Python code block runs in its own directory, with warnings treated as errors.
"""

import re
import sys
from pathlib import Path

import pytest

import forked

DOCS = Path(__file__).resolve().parents[3] / "docs/howto"
PAGES = ("leases.md", "dead_letters.md", "delays.md")
BLOCKS = [
    pytest.param(block, id=f"{page}-{number}")
    for page in PAGES
    for number, block in enumerate(
        re.findall(r"^```python\n(.*?)^```$", (DOCS / page).read_text(), re.DOTALL | re.MULTILINE)
    )
]


@pytest.mark.parametrize("block", BLOCKS)
def test_an_example_runs(block: str, tmp_path: Path) -> None:
    done = forked.run(
        [sys.executable, "-P", "-W", "error", "-c", block],
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert list(tmp_path.iterdir()) == [], "the example must remove its files"
