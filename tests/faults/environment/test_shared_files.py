"""On a full disk, files that are shared with an image, a snapshot or a copy cannot be overwritten.

The call must fail with ENOSPC and lose nothing, and `doctor` must say how much space to free.
"""

import contextlib
import errno
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
import rig
from mpqueue._util import linux
from mpqueue.cli.commands import doctor

MIB = 1 << 20
BODIES = [b"%03d" % n * 3000 for n in range(200)]


def create(path: Path) -> None:
    with mpqueue.Queue(path, segment_size=MIB) as queue:
        queue.put_many(BODIES, atomic=False)


def sync(disk: Path) -> None:
    subprocess.run(["sync", "-f", disk], check=True)


def fill(disk: Path) -> None:
    with open(disk / "filler", "ab") as file:
        for piece in 8 * MIB, MIB, 1 << 16, 4096:
            sync(disk)
            with contextlib.suppress(OSError):
                while True:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, piece)


def free(disk: Path, size: int) -> None:
    os.truncate(disk / "filler", ((disk / "filler").stat().st_size - size) // 4096 * 4096)
    sync(disk)


def blocked(path: Path) -> str:
    return "\n".join(each.text for each in doctor.examine(str(path)) if each.topic == "blocked")


def advised_bytes(text: str) -> int:
    ((number, unit),) = re.findall(r"free at least ([\d.]+) ([KM])iB", text)
    return int(float(number) * {"K": 1 << 10, "M": MIB}[unit])


@pytest.fixture
def image(tmp_path: Path) -> Iterator[tuple[Path, Path]]:
    """Yield the path of a queue in a lower layer, and the disk that contains the upper layer."""
    with (
        rig.tmpfs(tmp_path / "lower", 16 * MIB) as lower,
        rig.tmpfs(tmp_path / "disk", 16 * MIB) as disk,
    ):
        create(lower / "spool")
        merged = tmp_path / "merged"
        for directory in disk / "upper", disk / "work", merged:
            directory.mkdir()
        options = f"lowerdir={lower},upperdir={disk / 'upper'},workdir={disk / 'work'}"
        rig.mount("overlay", merged, "overlay", data=options)
        try:
            yield merged / "spool", disk
        finally:
            rig.unmount(merged)


@pytest.fixture
def btrfs(tmp_path: Path) -> Iterator[Path]:
    """Yield a small btrfs filesystem that has a queue at volume/spool."""
    rig.need_root()
    file, disk = tmp_path / "image", tmp_path / "disk"
    with open(file, "wb") as opened:
        opened.truncate(128 * MIB)
    disk.mkdir()
    subprocess.run([rig.need_tool("mkfs.btrfs"), "-q", file], check=True, capture_output=True)
    if subprocess.run(["mount", "-o", "loop", file, disk]).returncode != 0:
        pytest.skip("cannot mount btrfs")
    try:
        subprocess.run(["btrfs", "-q", "subvolume", "create", disk / "volume"], check=True)
        create(disk / "volume/spool")
        yield disk
    finally:
        rig.unmount(disk)


def share(disk: Path, how: str) -> None:
    sync(disk)
    if how == "snapshot":
        command = ["btrfs", "-q", "subvolume", "snapshot", "volume", "copy"]
    else:  # A file can share blocks only with a file that has the same attribute.
        command = ["sh", "-ec", "mkdir copy; chattr +C copy; cp -a --reflink volume/spool copy"]
    subprocess.run(command, cwd=disk, check=True)


@pytest.mark.parametrize("left", [0, 2 * MIB])
def test_a_queue_in_a_lower_layer_needs_space_for_a_copy(
    image: tuple[Path, Path], left: int
) -> None:
    path, disk = image
    fill(disk)
    free(disk, left)
    assert "copied from a read-only layer" in blocked(path)
    assert not list(disk.glob("upper/spool/*"))  # doctor must not use up the remaining space.
    with pytest.raises(mpqueue.NoSpace, match=r"read-only layer.*free space") as raised:
        mpqueue.Queue(path)
    assert raised.value.errno == errno.ENOSPC
    free(disk, advised_bytes(blocked(path)))
    mpqueue.Queue(path).close()
    fill(disk)
    assert "read-only layer" not in blocked(path)
    assert rig.drain(path) == BODIES


@pytest.mark.extended
def test_no_amount_of_free_space_loses_items_of_a_lower_layer(image: tuple[Path, Path]) -> None:
    path, disk = image
    fill(disk)
    while True:
        text = blocked(path)
        with contextlib.suppress(mpqueue.NoSpace):
            assert rig.drain(path) == BODIES
            break
        assert "the queue cannot be opened" in text
        free(disk, 1 << 16)


def test_doctor_reports_the_holes_of_a_sparse_copy(tmp_path: Path) -> None:
    create(tmp_path / "spool")
    with rig.tmpfs(tmp_path / "disk", 16 * MIB) as disk:
        subprocess.run(["cp", "-a", "--sparse=always", tmp_path / "spool", disk], check=True)
        fill(disk)
        with pytest.raises(mpqueue.NoSpace, match="sparse"):
            mpqueue.Queue(disk / "spool")
        text = blocked(disk / "spool")
        assert "sparse segments" in text
        free(disk, advised_bytes(text))
        assert rig.drain(disk / "spool") == BODIES


@pytest.mark.parametrize("reboot", [False, True])
@pytest.mark.parametrize("how", ["snapshot", "reflink"])
def test_opening_a_queue_with_shared_blocks_raises_no_space(
    btrfs: Path, how: str, reboot: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = btrfs / "volume/spool"
    assert linux.shared_bytes(path / "control") == 0
    share(btrfs, how)
    assert blocked(path) == ""
    fill(btrfs)
    if reboot:
        monkeypatch.setenv("MPQ_BOOT_ID", "another")
    script = """
try:
    mpqueue.Queue(args[0])
except mpqueue.NoSpace as error:
    send(error.errno, error.strerror)
"""
    (line,) = rig.run(script, path)
    assert re.match(rf"{errno.ENOSPC} .*snapshot or a reflink copy.*free space", line)
    text = blocked(path)
    assert "shared with a snapshot or a reflink copy" in text
    free(btrfs, advised_bytes(text))
    assert rig.drain(path) == BODIES


def test_doctor_warns_if_only_some_shared_blocks_can_be_overwritten(btrfs: Path) -> None:
    path = btrfs / "volume/spool"
    with mpqueue.Queue(path) as queue:
        queue.put(bytes(8 * MIB))
    share(btrfs, "snapshot")
    fill(btrfs)
    free(btrfs, 4 * MIB)
    (found,) = (each for each in doctor.examine(str(path)) if "snapshot" in each.text)
    assert (found.level, found.topic) == ("warning", "disk")


@pytest.mark.parametrize("call", ["reserve", "ack", "nack", "put"])
def test_a_snapshot_of_an_open_queue_loses_no_items(btrfs: Path, call: str) -> None:
    path = btrfs / "volume/spool"
    script = """
q = mpqueue.Queue(args[0])
c = q.consumer()
item = c.reserve(0)
send("open")
receive()
calls = {
    b"reserve": lambda: c.reserve(0),
    b"ack": lambda: item.ack(durable=True),
    b"nack": lambda: item.nack(delay=0),
    b"put": lambda: q.put(b"refused"),
}
try:
    calls[args[1]]()
except OSError as error:
    send(error.errno, error.strerror)
os._exit(0)
"""
    with rig.Child(script, path, call) as child:
        assert child.receive() == "open"
        share(btrfs, "snapshot")
        fill(btrfs)
        child.send()
        assert re.match(rf"{errno.ENOSPC} .*snapshot or a reflink copy", child.receive())
        child.expect_exit()
    assert "shared with a snapshot" in blocked(path)
    free(btrfs, 16 * MIB)
    assert rig.drain(path) == BODIES
