"""A queue keeps working on a nearly full disk, and the amounts that `doctor` states are enough."""

import contextlib
import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import forked
import mpqueue
from instruments import exhaustive
from mpqueue._model import layout
from mpqueue.cli import main
from mpqueue.cli.commands import doctor
from rig import mount, tmpfs

pytestmark = pytest.mark.extended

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
def test_an_empty_queue_leaves_its_resolved_last_segment(path: Path, free: int) -> None:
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
    "free",
    [{"size": 0}, {"inodes": 0}, *exhaustive({"size": 1 << 20}, {"inodes": 3}, {"inodes": 5})],
    ids=str,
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


@pytest.mark.each_value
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
    done = forked.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 6
    assert "attempt 1 of 1" in done.stderr
    assert "dead-lettered" not in done.stderr


def keep_segments(q: mpqueue.Queue, c: mpqueue.Consumer) -> None:
    """Pass items through a queue of 1 MiB segments until several files are kept for reuse."""
    q.put_many([bytes(50_000)] * 85, atomic=False)
    for _ in range(85):
        c.take()
    c.checkpoint()
    assert q.stats().kept_segments >= 2


@pytest.mark.parametrize("explicit", [False, True])
def test_kept_segments_make_space_for_a_dead_letter(path: Path, explicit: bool) -> None:
    with mpqueue.Queue(path, segment_size=1 << 20, max_attempts=1) as q, q.consumer() as c:
        keep_segments(q, c)
        q.put(b"bad")
        limit(path, size=0)
        if explicit:
            c.reserve().dead_letter("bad")
        else:
            c.reserve().nack()
        assert (c.reserve(0), len(q), [each.body for each in q.dead]) == (None, 0, [b"bad"])


def test_kept_segments_make_space_for_an_item_larger_than_a_segment(path: Path) -> None:
    with mpqueue.Queue(path, segment_size=1 << 20) as q, q.consumer() as c:
        keep_segments(q, c)
        limit(path, size=0)
        q.put_nowait(bytes(1_500_000))
        assert c.take().body == bytes(1_500_000)


def test_a_partly_created_dead_letter_queue_is_empty(path: Path) -> None:
    with mpqueue.Queue(path) as q, q.consumer() as c:
        q.put(b"bad")
        limit(path, size=20_000)
        with pytest.raises(mpqueue.NoSpace):
            c.reserve().dead_letter("bad")
        assert os.listdir(q.dead.path) == ["meta"]
        assert (len(q.dead), list(q.dead), q.dead.redrive(), q.dead.purge()) == (0, [], 0, 0)


def test_dead_letters_are_read_without_their_control_file(path: Path) -> None:
    with mpqueue.Queue(path) as q, q.consumer() as c:
        q.put(b"bad")
        c.reserve().dead_letter("bad")
    (path / "dead" / "control").unlink()
    limit(path, size=0)
    with mpqueue.Queue(path) as q:
        assert (len(q.dead), [each.body for each in q.dead]) == (1, [b"bad"])
        with pytest.raises(mpqueue.NoSpace):
            q.dead.purge()


def test_small_moves_need_little_space(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with mpqueue.Queue(path) as q, q.consumer() as c:
        q.put_many([b"first", b"second", b"third"])
        c.reserve().dead_letter("bad")
    monkeypatch.setenv("MPQ_BOOT_ID", "next")  # Recovery closes the last segment of both queues.
    limit(path, size=64 << 10)
    with mpqueue.Queue(path) as q, q.consumer() as c:
        c.reserve().dead_letter("bad")
        assert q.dead.redrive() == 2
        assert [item.body for item in c.drain(ack="on_read")] == [b"third", b"first", b"second"]


def test_dead_letters_leave_space_for_a_redrive(path: Path) -> None:
    with mpqueue.Queue(path) as q, q.consumer() as c:
        q.put_many([bytes(300_000)] + [bytes(40_000)] * 150)
        with pytest.raises(mpqueue.NoSpace):
            while item := c.reserve(0):
                item.dead_letter("bad")
        assert shutil.disk_usage(path).free > 320_000  # The largest dead letter still fits.
        item.ack()
        while c.take(0):
            pass
        letters = len(q.dead)
    with mpqueue.Queue(path) as q, q.consumer() as c:
        while len(q.dead):
            with contextlib.suppress(mpqueue.NoSpace):
                q.dead.redrive()
            assert len(q)
            while c.take(0):
                letters -= 1
            c.checkpoint()
        assert letters == 0


def test_a_redrive_moves_the_dead_letters_that_fit(path: Path) -> None:
    with mpqueue.Queue(path) as q, q.consumer() as c:
        q.put_many([bytes(40_000)] * 30)
        while item := c.reserve(0):
            item.dead_letter("bad")
        limit(path, size=200_000)
        with pytest.raises(mpqueue.NoSpace):
            q.dead.redrive()
        assert 0 < len(q) == 30 - len(q.dead)


def test_raising_max_attempts_recovers_a_blocked_item(
    path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with mpqueue.Queue(path, max_attempts=1) as q, q.consumer() as c:
        q.put(b"bad")
        limit(path, size=0)
        c.reserve().nack()
        assert c.reserve(0) is None
    assert "raise max_attempts" in caplog.text
    (command,) = re.findall("`(.*?)`", findings(path, "blocked"))
    assert main(shlex.split(command)[1:]) == 0
    with mpqueue.Queue(path) as q, q.consumer() as c:
        assert c.take(30).body == b"bad"


def test_a_tiny_max_bytes_is_not_suggested(path: Path) -> None:
    with mpqueue.Queue(path, segment_size=1 << 20):
        limit(path, size=(3 << 20) + 8192)
        assert "Puts fail" in findings(path, "disk")
        assert "max_bytes" not in findings(path, "disk")


@pytest.mark.parametrize("size", [1000, 25_000])
def test_the_suggested_max_bytes_allows_for_unused_space_in_segments(path: Path, size: int) -> None:
    with mpqueue.Queue(path, segment_size=1 << 16) as q:
        q.put(bytes(size))
        limit(path, size=2 << 20)
        (command,) = re.findall("`(.*?)`", findings(path, "disk"))
        assert main(shlex.split(command)[1:]) == 0
        with pytest.raises(mpqueue.Full):
            q.put_many([bytes(size)] * 3000, atomic=False, timeout=0)


def test_exec_uses_the_space_that_it_freed_for_a_dead_letter(path: Path) -> None:
    with mpqueue.Queue(path, segment_size=1 << 20, max_attempts=1) as q:
        q.put(b"bad")
        q.put_many([b"x" * 900_000] * 6, atomic=False)
    limit(path, size=0)
    command = [sys.executable, "-P", "-m", "mpqueue", "exec", path, "--until-empty", "--"]
    done = forked.run(
        [*command, "sh", "-c", "test $(wc -c) != 4"], capture_output=True, text=True, timeout=60
    )
    assert "6 done, 1 failed attempt, 1 dead letter" in done.stderr
    with mpqueue.Queue(path) as q:
        assert (len(q), len(q.dead)) == (0, 1)


@pytest.mark.exhaustive
def test_until_empty_fails_if_no_remaining_item_can_be_dead_lettered(path: Path) -> None:
    with mpqueue.Queue(path, max_attempts=1) as q:
        q.put_many([b"1", b"65", b"0"])  # One item runs out of attempts, and one is rejected.
    limit(path, size=0)
    command = [sys.executable, "-P", "-m", "mpqueue", "exec", path, "--until-empty", "--"]
    done = forked.run([*command, "sh", "-c", "exit $(cat)"], capture_output=True, timeout=60)
    assert done.returncode == 74
    with mpqueue.Queue(path) as q:
        assert len(q) == 2


def test_put_reports_one_correct_count_when_the_disk_fills(path: Path) -> None:
    mpqueue.Queue(path, segment_size=1 << 20).close()
    limit(path, size=1 << 20)
    command = [sys.executable, "-P", "-m", "mpqueue", "put", path]
    done = forked.run(command, input="x\n" * 200_000, capture_output=True, text=True, timeout=60)
    limit(path, size=4 << 20)
    with mpqueue.Queue(path) as q:
        assert re.findall(r"(\d+) items", done.stderr) == [str(len(q))]
    assert "free space" in done.stderr and "queue is unchanged" not in done.stderr
