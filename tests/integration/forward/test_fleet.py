"""The multi-machine example, docs/examples/fleet.py, prints the output shown in the docs."""

import importlib.util
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from databases import absent

DOCS = Path(__file__).resolve().parents[3] / "docs"


def can_create_networks() -> bool:
    if os.geteuid() != 0 or shutil.which("ip") is None or shutil.which("unshare") is None:
        return False
    command = ["unshare", "--net", "--mount", "ip", "link", "add", "one", "type", "veth"]
    return subprocess.run(command, capture_output=True).returncode == 0


@pytest.mark.parametrize("arguments", [[], ["--network"]], ids=["names", "networks"])
@pytest.mark.exhaustive
def test_example_output_matches_the_documentation(arguments: list[str]) -> None:
    if arguments and not can_create_networks():
        pytest.skip("cannot create network namespaces (requires root and iproute2)")
    for name in ("redis", "gunicorn"):
        if importlib.util.find_spec(name) is None:
            absent(f"{name} is not installed")
    if shutil.which("redis-server") is None:
        absent("redis-server is not installed: apt-get install redis-server")
    done = subprocess.run(
        [sys.executable, "-P", DOCS / "examples/fleet.py", "50", *arguments],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    page = (DOCS / "howto/scaling_out.md").read_text()
    (shown,) = re.findall(r"^\$ python docs/examples/fleet.py\n(.*?)^```$", page, re.DOTALL | re.M)
    numbers = re.compile(r"\b[1-9]\d*\b")
    assert numbers.sub("N", done.stdout) == numbers.sub("N", shown)
