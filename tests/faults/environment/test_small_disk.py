"""A queue keeps working on a nearly full disk, and the amounts that `doctor` states are enough."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
from mpqueue._model import layout
from mpqueue.cli import main
from mpqueue.cli.commands import doctor
from rig import mount, tmpfs

MS_REMOUNT = 32


@pytest.fixture
def path(tmp_path: Path) -> Iterator[Path]:
    with tmpfs(tmp_path / "small", 12 << 20) as disk:
        yield disk / "spool"


def limit(path: Path, *, size: int | None = None, inodes: int | None = None) -> None:
    """Resize the filesystem so that it has the given number of free bytes or inodes."""
    disk = os.statvfs(path)
    if size is not None:
        option = f"size={(disk.f_blocks - disk.f_bfree) * disk.f_frsize + size}"
    else:
        option = f"nr_inodes={disk.f_files - disk.f_ffree + (inodes or 0)}"
    mount("tmpfs", path.parent, "tmpfs", MS_REMOUNT, option)


def findings(path: Path, topic: str) -> str:
    return "\n".join(entry.text for entry in doctor.examine(str(path)) if entry.topic == topic)


def apply_remedy(path: Path, problem: str) -> None:
    """Free exactly what `doctor` asks for."""
    assert main(["doctor", str(path)]) == 6
    (text,) = (line for line in findings(path, "blocked").splitlines() if problem in line)
    disk = os.statvfs(path)
    if size := re.search(r"free at least ([\d.]+) ([KM])iB", text):
        more = float(size[1]) * {"K": 1 << 10, "M": 1 << 20}[size[2]]
        limit(path, size=disk.f_bfree * disk.f_frsize + int(more) // 4096 * 4096)
    if files := re.search(r"delete at least (\d+) file", text):
        limit(path, inodes=disk.f_ffree + int(files[1]))
    assert problem not in findings(path, "blocked")


@pytest.mark.parametrize("free", [40 << 10, 600 << 10])
def test_an_empty_queue_leaves_its_settled_last_segment(path: Path, free: int) -> None:
    with mpqueue.Queue(path, segment_size=1 << 20, max_segments=8) as q, q.consumer() as c:
        limit(path, size=(1 << 20) + free)
        for _ in range(300):
            assert not q.full()
            q.put_nowait(bytes(10_000))
            c.take()
            c.checkpoint()


def test_an_empty_queue_is_full_only_while_puts_fail(path: Path) -> None:
    with mpqueue.Queue(path, segment_size=1 << 16) as q, q.consumer() as c:
        limit(path, size=1 << 16)
        while not q.full():
            q.put_nowait(bytes(10_000))
            c.take()
        with pytest.raises(mpqueue.NoSpace):
            q.put_nowait(bytes(10_000))
        assert "80%" not in findings(path, "backlog")
        apply_remedy(path, "puts fail")
        assert not q.full()
        q.put_nowait(bytes(10_000))


def test_a_disk_that_is_smaller_than_a_segment(path: Path) -> None:
    with mpqueue.Queue(path) as q:
        assert main(["doctor", str(path)]) == 0
        assert "max_bytes" not in findings(path, "disk")
        for _ in range(31):
            q.put_nowait(bytes(100_000))
        limit(path, size=0)
        assert (main(["doctor", str(path)]), q.full()) == (0, False)
        q.put_nowait(bytes(100_000))


def test_the_suggested_max_bytes_fits_on_the_disk(path: Path) -> None:
    with mpqueue.Queue(path, segment_size=1 << 20) as q:
        (command,) = re.findall("`(.*?)`", findings(path, "disk"))
        assert main(shlex.split(command)[1:]) == 0
        assert "Puts fail" not in findings(path, "disk")
        with pytest.raises(mpqueue.Full):
            while True:
                q.put_nowait(bytes(100_000))


@pytest.mark.parametrize(
    "free", [{"size": 0}, {"size": 1 << 20}, {"inodes": 0}, {"inodes": 3}, {"inodes": 5}], ids=str
)
def test_an_item_that_cannot_be_dead_lettered(path: Path, free: dict[str, int]) -> None:
    with mpqueue.Queue(path, max_bytes=1 << 20, max_attempts=1) as q, q.consumer() as c:
        q.put(b"bad")
        limit(path, **free)
        assert main(["doctor", str(path)]) == 0
        c.reserve().nack()
        assert c.reserve(0) is None
        assert "item 1 cannot be dead-lettered" in findings(path, "blocked")
    assert "cursor" not in findings(path, "files")
    apply_remedy(path, "item 1 cannot be dead-lettered")
    with mpqueue.Queue(path) as q, q.consumer() as c:
        assert (c.reserve(0), len(q), q.stats().dead_items) == (None, 0, 1)
    assert "item 1" not in findings(path, "dead")


@pytest.mark.parametrize("acked", [0, 30, 40])
@pytest.mark.parametrize("lost", [["control"], ["cursor"], ["control", "cursor"]], ids=str)
def test_the_space_that_opening_needs(path: Path, lost: list[str], acked: int) -> None:
    with mpqueue.Queue(path, max_bytes=1 << 20, key_window=100) as q, q.consumer() as c:
        q.put_many([bytes(20_000)] * 40, atomic=False)
        for _ in range(acked):
            c.take()
    with mpqueue.inspect(path) as view:
        size = layout.control_bytes(view.options["max_members"], view.meta.window_items, 100)
    assert (path / "control").stat().st_size == size
    for name in lost:
        (path / name).unlink()
    limit(path, size=0)
    if "cannot be used" in findings(path, "blocked"):
        with pytest.raises(mpqueue.NoSpace), mpqueue.Queue(path) as q:
            q.consumer()
        apply_remedy(path, "cannot be used")
    with mpqueue.Queue(path) as q, q.consumer():
        assert len(q) >= 40 - acked


def test_exec_does_not_claim_a_move_that_failed(path: Path) -> None:
    with mpqueue.Queue(path, max_attempts=1) as q:
        q.put(b"bad")
    limit(path, size=0)
    command = [sys.executable, "-P", "-m", "mpqueue", "exec", path, "--until-empty", "--", "false"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 6
    assert "attempt 1 of 1" in done.stderr
    assert "dead-lettered" not in done.stderr
