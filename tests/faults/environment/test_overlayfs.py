"""A queue on overlayfs, the root filesystem of most containers, where mappings keep no locks."""

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
import rig
from mpqueue._util import linux

MIB = 1 << 20


@contextlib.contextmanager
def overlay(layers: Path) -> Iterator[Path]:
    for name in "lower", "upper", "work", "merged":
        (layers / name).mkdir()
    options = ",".join(f"{name}dir={layers / name}" for name in ("lower", "upper", "work"))
    rig.mount("overlay", layers / "merged", "overlay", data=options)
    try:
        yield layers / "merged"
    finally:
        rig.unmount(layers / "merged")


@pytest.fixture
def spool(tmp_path: Path) -> Iterator[Path]:
    # The layers are on tmpfs, because `tmp_path` may itself be on overlayfs.
    with rig.tmpfs(tmp_path / "layers", 256 * MIB) as layers, overlay(layers) as merged:
        yield merged / "spool"


@pytest.fixture
def public_spool() -> Iterator[Path]:
    """Like `spool`, but other users can reach the directory."""
    with tempfile.TemporaryDirectory(prefix="mpq-public-") as public:
        os.chmod(public, 0o755)
        with rig.tmpfs(Path(public, "layers"), 256 * MIB) as layers, overlay(layers) as merged:
            yield merged / "spool"


def test_slow_items_do_not_block_puts(spool: Path, caplog: pytest.LogCaptureFixture) -> None:
    with mpqueue.Queue(spool, max_bytes=MIB) as q, q.consumer() as consumer:
        slow = []
        for _ in range(100):
            q.put_many([b"slow", bytes(100_000)], atomic=False, timeout=0)
            slow.append(consumer.reserve())
            consumer.take()
            consumer.checkpoint()
        assert {item.body for item in slow} == {b"slow"}
        consumer.ack_many(slow)
        assert q.stats().weak_liveness
    assert caplog.messages == []


def test_a_view_stays_valid_when_its_segment_is_reused(spool: Path) -> None:
    with mpqueue.Queue(spool, max_bytes=MIB) as q, q.consumer(views=True) as consumer:
        views = []
        for number in range(100):
            q.put(bytes([number]) * 50_000)
            with consumer.reserve() as item:
                views.append(item.body)
            consumer.checkpoint()
        assert q.stats().segments_reused > 0
        assert [set(view) for view in views] == [{number} for number in range(100)]


def test_closed_handles_do_not_fill_the_member_table(spool: Path) -> None:
    with mpqueue.Queue(spool, max_members=8) as q:
        for _ in range(q.options.max_members):
            mpqueue.Queue(spool).close()
        with mpqueue.Queue(spool):
            assert [member.alive for member in q.members()] == [True, True]


def test_competing_consumers_never_overlap(spool: Path) -> None:
    script = """
        with mpqueue.Queue(args[0]) as q:
            receive()
            for _ in range(300):
                try:
                    with q.consumer():
                        os.mkdir(args[0] + b"-taken")
                        os.sched_yield()
                        os.rmdir(args[0] + b"-taken")
                except mpqueue.ConsumerBusy:
                    pass
    """
    mpqueue.Queue(spool).close()
    with (
        rig.Child(script, spool) as a,
        rig.Child(script, spool) as b,
        rig.Child(script, spool) as c,
    ):
        for child in a, b, c:
            child.send()
        for child in a, b, c:
            child.expect_exit()


def test_a_forked_child_does_not_keep_the_consumer_role(spool: Path) -> None:
    script = """
        consumer = mpqueue.Queue(args[0]).consumer()
        if os.fork() == 0:
            send("forked")
        receive()
        os._exit(0)
    """
    with rig.Child(script, spool) as parent:
        assert parent.receive() == "forked"
        parent.kill()
        with mpqueue.Queue(spool) as q, q.consumer():
            assert q.stats().consumer_pid == os.getpid()


def test_meta_is_not_restored_while_the_queue_is_open(spool: Path) -> None:
    with mpqueue.Queue(spool) as q:
        q.put(b"item")
        (spool / "meta").unlink()
        with pytest.raises(mpqueue.QueueInUse):
            mpqueue.repair(spool)
    assert mpqueue.repair(spool).items == 1


def test_a_daemon_keeps_its_handle_and_the_consumer_role(spool: Path) -> None:
    script = """
        with mpqueue.Queue(args[0]) as q, q.consumer() as consumer:
            os.closerange(3, 1000)
            send("closed")
            receive()
            send(consumer.take().body.decode())
    """
    with rig.Child(script, spool) as daemon:
        assert daemon.receive() == "closed"
        with pytest.raises(mpqueue.QueueInUse):
            mpqueue.repair(spool)
        with mpqueue.Queue(spool) as q:
            with pytest.raises(mpqueue.ConsumerBusy):
                q.consumer()
            q.put(b"item")
            daemon.send()
            assert daemon.receive() == "item"
            daemon.expect_exit()
            q.consumer().close()


def test_a_daemon_that_drops_privileges_keeps_the_consumer_role(public_spool: Path) -> None:
    daemon_script = """
        consumer = mpqueue.Queue(args[0]).consumer()
        os.closerange(3, 1000)
        os.setuid(65534)
        send("dropped")
        receive()
    """
    rival_script = """
        import logging  # The new user may be unable to read the standard library.
        os.setuid(65534)
        try:
            mpqueue.Queue(args[0]).consumer().close()
            send("opened")
        except mpqueue.ConsumerBusy:
            send("busy")
    """

    def rival(path: Path) -> object:
        subprocess.run(["chown", "-R", "65534", path], check=True)
        with rig.Child(rival_script, path) as child:
            return child.receive()

    with rig.Child(daemon_script, public_spool) as daemon:
        assert daemon.receive() == "dropped"
        assert rival(public_spool) == "busy"
        assert rival(shutil.copytree(public_spool, public_spool.with_name("copy"))) == "opened"
        daemon.kill()
        assert rival(public_spool) == "opened"


def test_exec_ends_a_membership(spool: Path) -> None:
    script = """
        consumer = mpqueue.Queue(args[0]).consumer()
        os.execv("/bin/sh", ["sh", "-c", "echo replaced; read line"])
    """
    with mpqueue.Queue(spool) as q, rig.Child(script, spool) as child:
        assert child.receive() == "replaced"
        assert [member.pid for member in q.members() if member.alive] == [os.getpid()]
        q.consumer().close()


@pytest.mark.extended
@pytest.mark.skipif(not shutil.which("mkfs.btrfs"), reason="mkfs.btrfs is not installed")
def test_copy_on_write_is_disabled_if_the_overlay_is_on_btrfs(tmp_path: Path) -> None:
    rig.need_root()
    image, layers = tmp_path / "image", tmp_path / "layers"
    with open(image, "wb") as file:
        file.truncate(256 * MIB)
    layers.mkdir()
    subprocess.run(["mkfs.btrfs", "-q", image], check=True, capture_output=True)
    if subprocess.run(["mount", "-o", "loop", image, layers]).returncode != 0:
        pytest.skip("cannot mount btrfs")
    try:
        with overlay(layers) as merged, mpqueue.Queue(merged / "spool", max_bytes=MIB):
            assert linux.has_nocow_flag(layers / "upper" / "spool" / "control")
    finally:
        rig.unmount(layers)
