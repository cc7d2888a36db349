"""A new queue can be created at a path where destroy() was killed or is still running."""

import contextlib
import fcntl
import os
import select
import shutil
from pathlib import Path

import pytest

import mpqueue
from mpqueue._model import layout
from rig import Child, create_queue, drain, wait_until

pytestmark = pytest.mark.extended


def _half_destroyed(path: Path, gone: int) -> None:
    """Simulate a destroy() that was killed after processing `gone` directory entries."""
    create_queue(path, [b"1", b"2"])
    (path / "corrupt").mkdir()
    (path / "corrupt" / "00000000000000000007-segment-000000000001").write_bytes(b"x")
    (path / ".foreign").write_bytes(b"somebody's")
    os.rename(path / "meta", path / "destroyed")
    for file in sorted(path.glob("[cs]*[lrt0-9]"))[:gone]:
        if file.is_file():
            file.unlink()


@pytest.mark.parametrize("gone", [0, 1, 2, 3])
def test_destroy_completes_an_interrupted_destroy(tmp_path: Path, gone: int) -> None:
    path = tmp_path / "spool"
    _half_destroyed(path, gone)
    with pytest.raises(mpqueue.NotAQueue):
        mpqueue.Queue(path, create=False)
    mpqueue.destroy(path)
    assert [file.name for file in path.iterdir()] == [".foreign"]
    with pytest.raises(mpqueue.NotAQueue):
        mpqueue.destroy(path)


@pytest.mark.parametrize("gone", [0, 1, 2, 3])
def test_queue_can_be_created_after_an_interrupted_destroy(tmp_path: Path, gone: int) -> None:
    path = tmp_path / "spool"
    _half_destroyed(path, gone)
    with mpqueue.Queue(path) as q:
        assert len(q) == 0
        assert q.put(b"new") == 1
    assert (path / ".foreign").read_bytes() == b"somebody's"
    assert not (path / "destroyed").exists()
    assert not (path / "corrupt").exists()
    assert drain(path) == [b"new"]


def test_creation_waits_for_a_running_destroy(tmp_path: Path) -> None:
    path = tmp_path / "spool"
    _half_destroyed(path, 1)
    with (path / "destroyed").open("r+b") as lock_file:
        fcntl.lockf(lock_file, fcntl.LOCK_EX, 1, layout.BYTE_OPEN)
        with Child("send('here'); q = mpqueue.Queue(args[0]); send(q.put(b'new'))", path) as child:
            assert child.receive() == "here"
            wait_until(lambda: Path(f"/proc/{child.pid}/stat").read_text().split()[2] == "S")
            shutil.rmtree(path / "corrupt")
            for file in sorted(path.iterdir(), key=lambda file: file.name == "destroyed"):
                assert file.name != "meta"
                if file.is_file():
                    file.unlink()
            fcntl.lockf(lock_file, fcntl.LOCK_UN, 1, layout.BYTE_OPEN)
            assert child.receive() == "1"
            child.expect_exit()
    assert drain(path) == [b"new"]


@pytest.mark.exhaustive
def test_open_succeeds_during_concurrent_destroys(tmp_path: Path) -> None:
    path = tmp_path / "spool"
    script = """
for n in range(150):
    with mpqueue.Queue(args[0], segment_size=65536, durability="none") as q:
        q.put(b"%d" % n)
send("done")
"""
    with Child(script, path) as child:
        # The short pause gives the child a chance to take the open lock.
        while not select.select([child.process.stdout], [], [], 0.001)[0]:
            with contextlib.suppress(mpqueue.QueueInUse, mpqueue.NotAQueue):
                mpqueue.destroy(path)
        assert child.receive() == "done"
        child.expect_exit()


def test_destroy_reports_why_it_cannot_complete_an_earlier_destroy(tmp_path: Path) -> None:
    path = tmp_path / "spool"
    _half_destroyed(path, 1)
    with (path / "destroyed").open("r+b") as lock_file:
        fcntl.lockf(lock_file, fcntl.LOCK_EX, 1, layout.BYTE_OPEN)
        with pytest.raises(mpqueue.LockTimeout, match="another process is still destroying"):
            mpqueue.destroy(path)
    mpqueue.destroy(path)
    assert [file.name for file in path.iterdir()] == [".foreign"]
