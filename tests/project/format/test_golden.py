"""Detect accidental changes to the on-disk format by reading the golden images.

The tests unpack each image, inspect it with mpqueue.reader and drain it with the C core. The core
treats an unpacked image as a restored backup.
"""

import base64
import fcntl
import json
import os
import struct
import tarfile
import time
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue import codecs
from mpqueue._core.salvage import intact_meta_slots, pack_meta_slot
from mpqueue._model import layout
from mpqueue.reader import inspect, verify

FOLDER = Path(__file__).resolve().parent
CASES = sorted(str(path.relative_to(FOLDER))[:-5] for path in FOLDER.glob("v*/*.json"))


@pytest.fixture
def unpacked(case: str, tmp_path: Path) -> tuple[Path, dict[str, Any]]:
    path = tmp_path / "queue"
    path.mkdir(mode=0o700)
    with tarfile.open(FOLDER / f"{case}.tar.xz") as tar:
        for member in tar.getmembers():
            source = tar.extractfile(member)
            assert source is not None
            target = path / member.name
            target.parent.mkdir(exist_ok=True)
            target.write_bytes(source.read())
            target.chmod(0o600)
    expected = json.loads((FOLDER / f"{case}.json").read_text())
    if case in ("v1/plain", "v1/corrupt", "v1/dead_letters"):
        # These descriptions include first attempts, which only the live control file recorded.
        for item in expected["items"]:
            item["attempts"] *= item["attempts"] > 1
    return path, expected


def described(seq: int, body: bytes, headers: dict[str, str]) -> tuple[Any, ...]:
    return seq, len(body), base64.b64encode(body[:40]).decode(), headers


def wanted(expected: dict[str, Any]) -> list[tuple[Any, ...]]:
    return [
        (item["seq"], item["length"], item["body_start"], item["headers"])
        for item in expected["items"]
    ]


def contents(path: Path) -> dict[str, bytes]:
    return {str(file): file.read_bytes() for file in sorted(path.rglob("*")) if file.is_file()}


@pytest.mark.parametrize("case", CASES)
def test_the_reader_finds_what_was_stored(unpacked: tuple[Path, dict[str, Any]], case: str) -> None:
    path, expected = unpacked
    before = contents(path)
    with inspect(path) as view:
        records = list(view.items())
        assert not view.trusted, "an unpacked copy has another inode"
        # In version 1, the size of the window was the option ack_window.
        assert view.meta.window_items == expected.get("window_items", expected.get("ack_window"))
        assert view.meta.sealed == expected["sealed"]
    assert [described(r.seq, r.body, r.headers) for r in records] == wanted(expected)
    assert [record.id for record in records] == [item["id"] for item in expected["items"]]
    assert [record.attempts for record in records] == [i["attempts"] for i in expected["items"]]
    assert [r.due_at for r in records] == [
        i.get("due_at", r.due_at) for i, r in zip(expected["items"], records, strict=True)
    ]
    report = verify(path)
    assert report.counts.ready == len(records)
    assert report.counts.corrupt == expected["corrupt"]
    assert report.corrupt == bool(expected["corrupt"])
    assert contents(path) == before


@pytest.mark.parametrize("case", CASES)
def test_the_core_drains_what_the_reader_found(
    unpacked: tuple[Path, dict[str, Any]], case: str
) -> None:
    path, expected = unpacked
    losses: list[mpqueue.Corrupt] = []
    found, names = [], []
    due = [item for item in expected["items"] if (item.get("due_at") or 0) < time.time()]
    delayed = len(expected["items"]) - len(due)
    if case in ("v2/plain", "v2/corrupt"):  # Item 4 has failed twice, so its retry goes last.
        due.sort(key=lambda item: item["seq"] == 4)
    with (
        mpqueue.Queue(path, create=False, raw=True) as queue,
        queue.consumer(on_loss=losses.append) as consumer,
    ):
        try:
            while (item := consumer.reserve(0)) is not None:
                found.append(described(item.seq, bytes(item.body), item.headers))
                names.append((item.id, item.attempts - 1))
                item.ack()
        except mpqueue.Sealed:
            assert expected["sealed"]
        stats = queue.stats()
    assert found == wanted({"items": due})
    assert names == [(item["id"], item["attempts"]) for item in due]
    assert stats.depth == stats.delayed_items == delayed
    assert sum(loss.lost_items for loss in losses) == expected["corrupt"]
    report = verify(path)
    assert not report.corrupt
    assert report.counts.depth == delayed


@pytest.mark.parametrize("case", ["v1/encrypted", "v2/encrypted"])
def test_encrypted_image_is_readable_with_its_keys(
    unpacked: tuple[Path, dict[str, Any]], case: str
) -> None:
    pytest.importorskip("cryptography")
    path, _ = unpacked
    keys = {1: bytes(range(32)), 2: bytes(range(32, 64))}
    before = contents(path)
    with pytest.raises(mpqueue.KeyMismatch, match="does not match the queue's key 2"):
        mpqueue.Queue(path, codec=codecs.Aes("json", keys={2: bytes(32)}))
    assert contents(path) == before
    with (
        mpqueue.Queue(path, codec=codecs.Aes("json", keys=keys, current=2)) as queue,
        queue.consumer() as consumer,
    ):
        assert [item.value for item in consumer.drain(ack="on_read")] == [{"key": 1}, {"key": 2}]


def state(path: Path) -> tuple[Any, ...]:
    """Return everything that an upgrade must preserve."""
    with inspect(path) as view:
        counters = {name: view.counters[name] for name in layout.TOTALS_FIELDS}
        return list(view.items()), verify(path).counts, counters, view.options, view.meta.sealed


def versions(path: Path) -> list[int]:
    """Return the format versions of both meta slots and both cursor slots."""
    files = [(path / name).read_bytes() for name in ("meta", "cursor")]
    return [
        struct.unpack_from("<I", data, at + 8)[0] for data in files for at in (0, len(data) // 2)
    ]


def adopt(path: Path) -> None:
    """Make an unpacked image look like the original queue instead of a copy."""
    found = (path / "meta").stat()
    here = {"inode": found.st_ino, "device": found.st_dev}
    slots = [pack_meta_slot({**slot, **here}) for slot in intact_meta_slots(path)]
    (path / "meta").write_bytes(b"".join(slots))


@pytest.mark.parametrize("case", [case for case in CASES if case.startswith("v1/")])
def test_format_1_is_upgraded_once(
    unpacked: tuple[Path, dict[str, Any]], case: str, caplog: pytest.LogCaptureFixture
) -> None:
    path, _ = unpacked
    adopt(path)
    before = state(path)
    recoveries = layout.CURSOR_SLOT.unpack((path / "cursor").read_bytes())["recoveries"]
    segments = {file.name for file in path.glob("segment-*")}
    opens = []
    for _ in range(2):
        with mpqueue.Queue(path, create=False, raw=True) as queue:
            stats = queue.stats()
        opens.append((stats.epoch, stats.recoveries, stats.depth, stats.backlog_bytes))
        assert versions(path) == [2, 2, 2, 2]
        assert state(path) == before
    assert opens == 2 * [(stats.epoch, recoveries, before[1].depth, before[1].backlog_bytes)]
    assert {file.name for file in path.glob("segment-*")} <= segments
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.extended
@pytest.mark.parametrize("written", [1, 2, 3, 4])
@pytest.mark.parametrize("case", ["v1/retried", "v1/rolled"])
def test_an_interrupted_upgrade_is_completed(
    unpacked: tuple[Path, dict[str, Any]], case: str, written: int
) -> None:
    """An upgrade writes two meta slots, the marks, two cursor slots and the control file."""
    path, _ = unpacked
    adopt(path)
    before, old = state(path), contents(path)
    mpqueue.Queue(path).close()
    (path / "control").write_bytes(old[str(path / "control")])
    for name, data in old.items():
        if written <= 2 and Path(name).name.startswith("segment-"):
            Path(name).write_bytes(data)
    for name, slots in (("meta", written), ("cursor", written - 2)):
        new, data = (path / name).read_bytes(), old[str(path / name)]
        split = len(data) // 2 * min(2, max(0, slots))
        (path / name).write_bytes(new[:split] + data[split:])
    assert versions(path) == [2] * written + [1] * (4 - written)
    assert state(path) == before
    mpqueue.Queue(path).close()
    assert versions(path) == [2, 2, 2, 2]
    assert state(path) == before


@pytest.mark.parametrize("case", ["v1/plain"])
def test_format_1_is_not_upgraded_while_it_is_in_use(
    unpacked: tuple[Path, dict[str, Any]], case: str
) -> None:
    path, _ = unpacked
    adopt(path)
    before = contents(path)
    with (path / "meta").open("r+b") as meta:  # Take the file lock of a member.
        lock = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, layout.BYTE_MEMBERS + 7, 1, 0)
        fcntl.fcntl(meta, fcntl.F_OFD_SETLK, lock)
        with pytest.raises(mpqueue.FormatError, match=r"older release.*stop all"):
            mpqueue.Queue(path)
    assert contents(path) == before


@pytest.mark.parametrize("case", ["v1/retried", "v2/held"])
def test_repair_restores_meta_from_a_segment(
    unpacked: tuple[Path, dict[str, Any]], case: str
) -> None:
    path, expected = unpacked
    (path / "meta").unlink()
    repair = mpqueue.repair(path)
    assert (repair.items, repair.lost_items) == (len(expected["items"]), 0)
    assert [record.id for record in state(path)[0]] == [item["id"] for item in expected["items"]]
    assert versions(path) == [2, 2, 2, 2]


def test_golden_images_exist() -> None:
    names = (
        "plain",
        "rolled",
        "gaps",
        "sealed",
        "corrupt",
        "encrypted",
        "keyed",
        "delayed",
        "dead_letters",
        "restored",
        "retried",
    )
    assert {"v2/held", *(f"v{n}/{name}" for n in (1, 2) for name in names)} <= set(CASES)


@pytest.mark.parametrize("case", ["v1/keyed", "v2/keyed"])
def test_deduplication_keys_are_preserved(unpacked: tuple[Path, dict[str, Any]]) -> None:
    path, expected = unpacked
    waiting = {item["seq"] for item in expected["items"]}
    with mpqueue.Queue(path) as queue:
        seqs = {n: queue.put(b"", key=f"key {n}") for n in range(29, 14, -1)}
        assert seqs == {n: n + 1 for n in seqs}
        assert queue.put(b"", key="last") == 31
        assert queue.put(b"", key="key 14") > 31, "the window holds only 16 keys"
        assert len(queue) == len(waiting) + 1
    mpqueue.destroy(path)


@pytest.mark.parametrize("case", ["v1/dead_letters", "v2/dead_letters"])
def test_dead_letters_are_preserved(unpacked: tuple[Path, dict[str, Any]]) -> None:
    path, expected = unpacked
    with mpqueue.Queue(path) as queue:
        (letter,) = queue.dead
        assert (letter.body, letter.reason, letter.attempts) == (b"worse", "attempts", 2)
        assert letter.last_failure == "no luck"
        assert queue.dead.redrive() == 1
        assert len(queue) == len(expected["items"]) + 1
    mpqueue.destroy(path)
