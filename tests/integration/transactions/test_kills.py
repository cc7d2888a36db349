"""Each effect is applied exactly once, wherever an inbox, outbox or pipeline worker is killed.

kills.py kills the worker before each call that accesses a file or the database. With MPQ_PROOF=1,
it does so before and after every call. Only processes fail here, so the files are kept in memory.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from databases import Backend

SCRIPT = Path(__file__).with_name("kills.py")
EVERY = ["every"] if os.environ.get("MPQ_PROOF") == "1" else []
# The kills must produce these states, which shows that they hit both sides of each commit and ack.
STATES = {
    "inbox": {"0 done, 2 queued", "1 done, 2 queued", "1 done, 1 queued", "2 done, 0 queued"},
    "outbox": {"2 to relay, 0 queued", "2 to relay, 2 queued", "0 to relay, 2 queued"},
    "pipeline": {
        "2 in the first, 0 in the second",
        "2 in the first, 1 in the second",
        "1 in the first, 1 in the second",
    },
}
pytestmark = pytest.mark.crash


@pytest.fixture
def memory() -> Iterator[str]:
    place = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="mpq-kills-", dir=place) as directory:
        yield directory


def _each_effect_once(scenario: str, directory: str, database: str) -> None:
    done = subprocess.run(
        [sys.executable, "-P", str(SCRIPT), scenario, directory, database, *EVERY],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    found = json.loads(done.stdout)
    print(f"{scenario}: {found['deaths']} deaths, {found['states']}")
    assert STATES[scenario] <= set(found["states"])


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
@pytest.mark.parametrize("scenario", ["inbox", "outbox", "pipeline"])
def test_effects_are_applied_once_with_sqlite(scenario: str, memory: str) -> None:
    _each_effect_once(scenario, memory, f"{memory}/database")


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
@pytest.mark.parametrize("scenario", ["inbox", "outbox"])
def test_effects_are_applied_once_with_postgres(
    scenario: str, memory: str, postgres: Backend
) -> None:
    postgres.admin.execute("DROP TABLE effects")
    postgres.admin.commit()
    _each_effect_once(scenario, memory, postgres.place)
