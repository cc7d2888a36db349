"""mpqueue never follows a symlink or blocks on a FIFO that replaces one of its files.

The call must fail with a clear error and leave files outside the queue unchanged. All items must
still be present after the original file is restored.
"""

import os
import shutil
from pathlib import Path

import pytest

import mpqueue
from instruments import exhaustive
from rig import assert_message, assert_unchanged, drain, fingerprint

NAMES = ["meta", "control", "cursor", "keys", "segment-000000000001"]
REPLACEMENTS = ["unrelated file", "original file", "dangling link", "a pipe"]


@pytest.fixture
def spool(tmp_path: Path) -> Path:
    path = tmp_path / "spool"
    with mpqueue.Queue(path, segment_size=1 << 16, key_window=10, max_attempts=3) as q:
        for number in range(3):
            q.put(b"%d" % number, key=f"key {number}")
        with q.consumer() as consumer:
            consumer.reserve().ack(durable=True)
    return path


@pytest.fixture
def outside(tmp_path: Path) -> Path:
    path = tmp_path / "outside"
    path.mkdir()
    (path / "precious").write_bytes(b"precious")
    (path / "precious").chmod(0o640)
    for number in range(80):
        (path / f"{number:020}-file").write_bytes(b"precious")
    return path


def _use(path: Path) -> None:
    with (
        mpqueue.Queue(path, create=False) as q,
        q.consumer(on_loss=lambda loss: pytest.fail(str(loss))) as consumer,
    ):
        item = consumer.reserve(timeout=0)
        assert item is not None
        item.nack()
        q.put(b"more", key="more")


@pytest.mark.each_value
@pytest.mark.parametrize("boot", ["this", *exhaustive("another")])
@pytest.mark.parametrize("replacement", REPLACEMENTS)
@pytest.mark.parametrize("name", NAMES)
def test_symlinks_and_fifos_are_rejected(
    spool: Path,
    outside: Path,
    name: str,
    replacement: str,
    boot: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if boot == "another":
        monkeypatch.setenv("MPQ_BOOT_ID", "another-boot")
    kept = outside / "kept"
    (spool / name).rename(kept)
    target = {"original file": kept, "dangling link": outside / "new"}.get(
        replacement, outside / "precious"
    )
    if replacement == "a pipe":
        os.mkfifo(spool / name)
    else:
        (spool / name).symlink_to(target)
    before = fingerprint(outside)
    if (name, boot) == ("keys", "this"):
        _use(spool)  # Without a reboot, the deduplication file is not read.
    else:
        for _ in range(2):
            with pytest.raises(OSError, match="link") as refused:
                _use(spool)
            assert_message(refused.value, spool, "not symbolic links or special files")
    assert fingerprint(outside) == before
    (spool / name).unlink()
    kept.rename(spool / name)
    assert drain(spool)[:2] == [b"1", b"2"]


@pytest.mark.skipif(os.geteuid() != 0, reason="changing file ownership requires root")
def test_root_changes_the_owner_only_of_files_it_created(spool: Path, outside: Path) -> None:
    for entry in (spool, *spool.iterdir()):
        os.chown(entry, 65534, 65534)
    (spool / "cursor").unlink()
    (spool / "cursor").symlink_to(outside / "precious")
    with assert_unchanged(outside), pytest.raises(OSError, match="link"):
        _use(spool)
    assert (outside / "precious").stat().st_uid == 0
    (spool / "cursor").unlink()
    _use(spool)
    assert (spool / "cursor").stat().st_uid == 65534


def test_destroy_keeps_unrelated_files(tmp_path: Path, spool: Path) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        consumer.reserve().dead_letter("out of the way")
    (spool / "corrupt").mkdir()
    ours = "00000000000000000001-segment-000000000001-offset-0000016384"
    for name in (ours, ours.partition("-offset")[0], "notes", f"notes-{ours}"):
        (spool / "corrupt" / name).write_text("precious")
    (spool / "dead" / "notes").write_text("precious")
    (spool / "notes").write_text("precious")
    mpqueue.destroy(spool)
    left = {str(entry.relative_to(spool)) for entry in spool.rglob("*") if entry.is_file()}
    assert left == {"notes", "dead/notes", "corrupt/notes", f"corrupt/notes-{ours}"}


@pytest.mark.parametrize("name", ["corrupt", "dead"])
def test_destroy_does_not_follow_symlinks(
    tmp_path: Path, spool: Path, outside: Path, name: str
) -> None:
    with mpqueue.Queue(outside / "queue") as q:
        q.put(b"precious")
    ours = "00000000000000000001-segment-000000000001-offset-0000016384"
    (outside / ours).write_text("precious")
    target = outside / "queue" if name == "dead" else outside
    (spool / name).symlink_to(target)
    with assert_unchanged(outside):
        mpqueue.destroy(spool)
    assert drain(outside / "queue") == [b"precious"]
    assert os.listdir(spool) == [name]


def test_dead_letter_does_not_follow_symlinks(spool: Path, outside: Path) -> None:
    with mpqueue.Queue(outside / "queue") as q:
        q.put(b"precious")
    (spool / "dead").symlink_to(outside / "queue")
    with mpqueue.Queue(spool) as q, q.consumer() as consumer, assert_unchanged(outside):
        item = consumer.reserve()
        with pytest.raises(mpqueue.NotAQueue, match="links are not followed"):
            item.dead_letter("no place for it")
        item.nack()
    (spool / "dead").unlink()
    assert drain(spool) == [b"1", b"2"]


def test_quarantine_does_not_follow_symlinks(spool: Path, outside: Path) -> None:
    segment = spool / "segment-000000000001"
    data = bytearray(segment.read_bytes())
    at = data.rindex(b"key 2")
    data[at] ^= 1
    segment.write_bytes(data)
    (spool / "corrupt").symlink_to(outside)
    before = fingerprint(outside)
    losses: list[mpqueue.Corrupt] = []
    with mpqueue.Queue(spool) as q:
        with q.consumer(on_loss=losses.append) as consumer:
            assert [item.body for item in consumer.drain(ack="on_read")] == [b"1"]
        assert q.stats().corrupt_saved == 0
    assert len(losses) == 1
    assert fingerprint(outside) == before
    shutil.rmtree(spool)
