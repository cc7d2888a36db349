"""A path that does not contain a supported queue is rejected and left unchanged.

The tests compare directory fingerprints and check that the error message suggests a remedy.
"""

import os
import struct
from collections.abc import Callable
from pathlib import Path

import pytest

import mpqueue
from mpqueue._model import layout
from mpqueue._native import xxh64
from rig import assert_message, assert_unchanged, create_queue, drain

META_VERSION = 8  # Byte offset within a meta slot.
META_HASH = layout.PAGE - 8


def _open(path: Path) -> None:
    mpqueue.Queue(path, create=False).close()


def _create(path: Path) -> None:
    mpqueue.Queue(path).close()


def _destroy(path: Path) -> None:
    mpqueue.destroy(path)


def _repair(path: Path) -> None:
    mpqueue.repair(path)


def _inspect(path: Path) -> None:
    mpqueue.inspect(path).close()


ACTIONS = [_open, _create, _destroy, _repair, _inspect]
action_except_repair = pytest.mark.parametrize("action", [_open, _create, _destroy, _inspect])
action = pytest.mark.parametrize("action", ACTIONS, ids=lambda action: action.__name__.strip("_"))
NON_CREATING_ACTIONS = [_open, _destroy, _repair, _inspect]
action_except_create = pytest.mark.parametrize(
    "action", NON_CREATING_ACTIONS, ids=lambda action: action.__name__.strip("_")
)

Action = Callable[[Path], None]


@action_except_create
def test_missing_path_is_not_a_queue_and_stays_missing(tmp_path: Path, action: Action) -> None:
    path = tmp_path / "nowhere"
    with assert_unchanged(tmp_path), pytest.raises(mpqueue.NotAQueue) as refused:
        action(path)
    assert_message(refused.value, path)


def test_missing_parent_raises_file_not_found_error(tmp_path: Path) -> None:
    with assert_unchanged(tmp_path), pytest.raises(FileNotFoundError) as refused:
        _create(tmp_path / "no" / "parent")
    assert not isinstance(refused.value, mpqueue.QueueRemoved)
    assert_message(refused.value, tmp_path / "no" / "parent", "directory")


@action_except_create
def test_empty_directory_is_not_a_queue(tmp_path: Path, action: Action) -> None:
    with assert_unchanged(tmp_path), pytest.raises(mpqueue.NotAQueue) as refused:
        action(tmp_path)
    assert_message(refused.value, tmp_path, "meta")


@action
def test_foreign_files_are_not_a_queue(tmp_path: Path, action: Action) -> None:
    (tmp_path / "report.csv").write_text("1,2\n")
    (tmp_path / "sub").mkdir()
    (tmp_path / "segment-1").write_text("not ours: too few digits")
    with assert_unchanged(tmp_path), pytest.raises(mpqueue.NotAQueue):
        action(tmp_path)


def test_queue_operations_keep_unrelated_files(tmp_path: Path) -> None:
    create_queue(tmp_path, [b"x"] * 3)
    (tmp_path / "report.csv").write_text("1,2\n")
    (tmp_path / "segment-1").write_text("not ours")
    (tmp_path / "data.7").symlink_to("report.csv")
    assert drain(tmp_path) == [b"x"] * 3
    mpqueue.destroy(tmp_path)
    assert sorted(os.listdir(tmp_path)) == ["data.7", "report.csv", "segment-1"]
    assert (tmp_path / "report.csv").read_text() == "1,2\n"


@action
@pytest.mark.parametrize("kind", ["file", "fifo", "device"])
def test_non_directory_is_not_a_queue(tmp_path: Path, action: Action, kind: str) -> None:
    path = tmp_path / "thing"
    if kind == "file":
        path.write_bytes(b"hello")
    elif kind == "fifo":
        os.mkfifo(path)
    else:
        path = Path("/dev/null")
    with assert_unchanged(tmp_path), pytest.raises(mpqueue.NotAQueue) as refused:
        action(path)
    assert_message(refused.value, path, "directory")


@action
@pytest.mark.parametrize(
    "meta", [b"", b"x", bytes(8192), os.urandom(8192), b"\xff" * 100_000], ids=len
)
def test_invalid_meta_file_is_not_a_queue(tmp_path: Path, action: Action, meta: bytes) -> None:
    (tmp_path / "meta").write_bytes(meta)
    (tmp_path / "control").write_bytes(b"keep me")
    with assert_unchanged(tmp_path), pytest.raises(mpqueue.NotAQueue) as refused:
        action(tmp_path)
    assert_message(refused.value, tmp_path, "meta", "choose another|check the path")


@action
def test_meta_that_is_a_directory_is_refused(tmp_path: Path, action: Action) -> None:
    (tmp_path / "meta").mkdir()
    with (
        assert_unchanged(tmp_path),
        pytest.raises((mpqueue.FormatError, mpqueue.NotAQueue, OSError)) as refused,
    ):
        action(tmp_path)
    assert_message(refused.value, tmp_path, "meta")


@action_except_repair
def test_queue_without_a_meta_file_is_rejected_unchanged(tmp_path: Path, action: Action) -> None:
    create_queue(tmp_path, [b"precious"])
    (tmp_path / "meta").unlink()
    with assert_unchanged(tmp_path), pytest.raises(mpqueue.NotAQueue) as refused:
        action(tmp_path)
    assert_message(refused.value, tmp_path, "meta")


def _patch_slots(path: Path, change: Callable[[bytearray], None]) -> None:
    meta = bytearray((path / "meta").read_bytes())
    for at in (0, layout.PAGE):
        slot = bytearray(meta[at : at + layout.PAGE])
        change(slot)
        slot[META_HASH:] = struct.pack("<Q", xxh64(bytes(slot[:META_HASH])))
        meta[at : at + layout.PAGE] = slot
    (path / "meta").write_bytes(meta)


@action
def test_newer_format_version_is_rejected_unchanged(tmp_path: Path, action: Action) -> None:
    create_queue(tmp_path, [b"precious"] * 10)

    def newer(slot: bytearray) -> None:
        assert struct.unpack_from("<I", slot, META_VERSION) == (layout.FORMAT_VERSION,)
        struct.pack_into("<I", slot, META_VERSION, layout.FORMAT_VERSION + 1)

    def older(slot: bytearray) -> None:
        struct.pack_into("<I", slot, META_VERSION, layout.FORMAT_VERSION)

    _patch_slots(tmp_path, newer)
    with assert_unchanged(tmp_path), pytest.raises(mpqueue.FormatError) as refused:
        action(tmp_path)
    assert_message(refused.value, tmp_path, "format 2|version 2", "[Uu]se|newer")
    _patch_slots(tmp_path, older)
    assert drain(tmp_path) == [b"precious"] * 10


@action_except_repair
def test_queue_with_two_corrupt_meta_slots_is_rejected_unchanged(
    tmp_path: Path, action: Action
) -> None:
    create_queue(tmp_path, [b"precious"])
    intact = (tmp_path / "meta").read_bytes()
    corrupt = bytearray(intact)
    for at in (100, layout.PAGE + 100):
        corrupt[at] ^= 1
    (tmp_path / "meta").write_bytes(corrupt)
    with assert_unchanged(tmp_path), pytest.raises(mpqueue.FormatError) as refused:
        action(tmp_path)
    assert_message(refused.value, tmp_path, "corrupt|neither", "backup|export|repair")
    (tmp_path / "meta").write_bytes(intact)
    assert drain(tmp_path) == [b"precious"]


@pytest.mark.parametrize("slot", [0, 1])
def test_one_corrupt_meta_slot_loses_no_items(tmp_path: Path, slot: int) -> None:
    create_queue(tmp_path, [b"precious"])
    with open(tmp_path / "meta", "r+b") as file:
        file.seek(slot * layout.PAGE)
        file.write(bytes(layout.PAGE))
    assert drain(tmp_path) == [b"precious"]


@pytest.mark.parametrize("kind", ["segment", "control", "cursor"])
def test_newer_version_in_one_file_loses_nothing(tmp_path: Path, kind: str) -> None:
    """The meta file defines the version. A different version elsewhere counts as corruption."""
    create_queue(tmp_path, [b"precious"] * 3)
    (path,) = tmp_path.glob("segment-*1" if kind == "segment" else kind)
    data = bytearray(path.read_bytes())
    struct.pack_into("<I", data, 8, 99)
    path.write_bytes(data)
    assert drain(tmp_path) == [b"precious"] * 3


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("segment_size", 4096),
        ("segment_size", (1 << 16) + 1),
        ("segment_size", 1 << 40),
        ("max_segments", 1),
        ("max_segments", 1 << 30),
        ("max_members", 0),
        ("max_members", 1 << 20),
        ("max_item", 1 << 40),
        ("interval", -1.0),
        ("interval", float("nan")),
        ("durability", "perhaps"),
        ("capacity", -1),
        ("capacity", "many"),
    ],
)
def test_invalid_option_creates_no_files(tmp_path: Path, name: str, value: object) -> None:
    path = tmp_path / "spool"
    with assert_unchanged(tmp_path), pytest.raises(ValueError, match=name) as refused:
        mpqueue.Queue(path, **{name: value})
    assert type(refused.value) is ValueError
