"""A pool acks no job whose output another of its processes would overwrite."""

import gzip
import subprocess
import sys
from pathlib import Path

import pytest

import mpqueue
from instruments import exhaustive

IMPORTS = "import dbm.dumb, fcntl, gzip, logging, os, shelve, sqlite3, sys, uuid, zipfile\n"
SHELF = "out = shelve.Shelf(dbm.dumb.open('out'))\n"
SCRIPT = """
import jobs, mpqueue
if __name__ == "__main__":
    with mpqueue.Queue("spool") as q:
        mpqueue.WorkerPool(q, jobs.handle, processes=1).run(until_empty=True)
"""


def run(directory: Path, module: str, option: str) -> tuple[int, int, str]:
    """Run three jobs, and return the exit status, the number of queued items and stderr."""
    (directory / "jobs.py").write_text(IMPORTS + module)
    (directory / "app.py").write_text(SCRIPT)
    work = ["-m", "mpqueue", "work", "spool", "jobs:handle", "--until-empty", option]
    command = [sys.executable, *(["app.py"] if option == "script" else work)]
    with mpqueue.Queue(directory / "spool", max_attempts=1) as q:
        q.put_many([b"a", b"b", b"c"])
        done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
        return done.returncode, len(q), done.stderr


@pytest.mark.parametrize(
    "case",
    [
        ("out = open('out', 'w')\ndef handle(v): print(v, file=out)", "-j1"),
        ("out = gzip.open('out', 'ab')\ndef handle(v): out.write(v)", "-j2"),
        (SHELF + "def handle(v): out[v.decode()] = v", "script"),
        *exhaustive(
            ("out = open('out', 'wb')\ndef handle(v): out.write(v)", "-j2"),
            ("out = zipfile.ZipFile('out', 'w')\ndef handle(v): out.writestr(str(v), v)", "-j1"),
            ("out = zipfile.ZipFile('out', 'a')\ndef handle(v): out.writestr(str(v), v)", "script"),
        ),
    ],
)
def test_a_write_to_a_shared_file_stops_the_pool(tmp_path: Path, case: tuple[str, str]) -> None:
    code, left, stderr = run(tmp_path, *case)
    assert (code, left) == (1 if "script" in case else 2, 3)
    assert f"a job wrote to {tmp_path}/out" in stderr


CORRECT = f"""
{SHELF}
own, packed = open(f"own{{uuid.uuid4()}}", "wb"), gzip.open(f"packed{{os.getpid()}}", "wb")
appended, lock, null = open("all", "ab"), open("lock", "w"), open(os.devnull, "wb")
print(os.getpid(), file=lock)
db = sqlite3.connect("db")
logging.basicConfig(filename="log", filemode="w")
def handle(v):
    for file in (own, packed, appended, null, sys.stdout.buffer):
        file.write(v)
    logging.error(out.get("key"))
    db.execute("CREATE TABLE IF NOT EXISTS jobs (n)")
"""


@pytest.mark.parametrize("option", ["-j1", *exhaustive("-j2", "script")])
def test_files_that_lose_no_output_are_allowed(tmp_path: Path, option: str) -> None:
    assert run(tmp_path, CORRECT, option)[:2] == (0, 0)
    assert sorted(b"".join(each.read_bytes() for each in tmp_path.glob("own*"))) == list(b"abc")


def test_a_sole_worker_can_append_to_a_compressed_file(tmp_path: Path) -> None:
    module = "out = gzip.open('out', 'ab')\ndef handle(v): out.write(v)"
    assert run(tmp_path, module, "-j1")[:2] == (0, 0)
    assert gzip.decompress((tmp_path / "out").read_bytes()) == b"abc"
