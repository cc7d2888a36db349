"""A filesystem that fails and is mounted again is recovered as after a reboot."""

import os
import subprocess
from pathlib import Path

import pytest

import mpqueue
from mpqueue import _native
from mpqueue._model import layout
from mpqueue._util import descriptors
from mpqueue.reader import inspect
from rig import (
    Child,
    cut_power,
    need_root,
    need_tool,
    run,
    separate_shm_prefix,
    skip_unsupported,
    small_ext4,
    unmount,
)

pytestmark = pytest.mark.extended


def mount_id(path: Path) -> int:
    with descriptors.directory(path) as directory:
        return _native.mount_id(directory)


@pytest.mark.each_value
@pytest.mark.parametrize("kind", ["ext4", "btrfs"])
def test_only_a_new_mount_changes_the_mount_id(tmp_path: Path, kind: str) -> None:
    need_root()
    (disk := tmp_path / "disk").mkdir()
    ids = []
    for name in "first", "second":
        with open(image := tmp_path / name, "wb") as file:
            file.truncate(128 << 20)
        subprocess.run([need_tool(f"mkfs.{kind}"), "-q", image], check=True, capture_output=True)
        if subprocess.run([need_tool("mount"), "-o", "loop", image, disk], check=False).returncode:
            skip_unsupported(f"cannot mount {kind}")
        try:
            ids.append(mount_id(disk))
            script = "from mpqueue import _native; send(_native.mount_id(os.open(args[0], 0)))"
            assert run(script, disk, prefix=(need_tool("unshare"), "-m")) == [str(ids[-1])]
        finally:
            unmount(disk)
    assert len({0, *ids}) == 3


def without_sys() -> tuple[str, ...]:
    return separate_shm_prefix("mount -t tmpfs t /sys/fs")


def test_a_queue_stays_readable_while_a_process_without_sys_uses_it(tmp_path: Path) -> None:
    with small_ext4(tmp_path, 32 << 20) as disk:
        mpqueue.Queue(path := disk / "q").close()
        with open(path / "control", "r+b") as control:  # Pretend that the disk was mounted again.
            os.pwrite(control.fileno(), b"earlier!", layout.CONTROL.offset("mount_id"))
        script = "q = mpqueue.Queue(args[0]); send('open'); receive()"
        with Child(script, path, prefix=without_sys()) as child:
            assert child.receive() == "open"
            with inspect(path) as view:
                assert view.trusted
            child.kill()


@pytest.mark.each_value
@pytest.mark.parametrize("created_without_sys", [False, True])
def test_acked_items_are_not_reported_as_lost(tmp_path: Path, created_without_sys: bool) -> None:
    with small_ext4(tmp_path, 32 << 20) as disk:
        script = "mpqueue.Queue(args[0], segment_size=1 << 16).close()"
        run(script, path := disk / "q", prefix=without_sys() if created_without_sys else ())
        with mpqueue.Queue(path) as q:
            q.put_many([bytes(1000)] * 1000, atomic=False)
        with descriptors.closing(os.open(path / "control", os.O_RDONLY)) as control:
            os.fsync(control)  # The kernel writes the file back before the acks, but not after.
        with mpqueue.Queue(path) as q, q.consumer() as consumer:
            consumer.ack_many([consumer.reserve() for _ in range(600)])
        cut_power(disk)
        with inspect(path) as view:
            assert (view.trusted, view.counts().depth) == (False, 400)
        with mpqueue.Queue(path) as q, q.consumer() as consumer:
            assert all(consumer.take(0) for _ in range(400))
            assert (len(q), q.stats().lost_items) == (0, 0)
