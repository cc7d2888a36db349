"""The rotating file sink writes each entry exactly once and in order, despite crashes.

A writer appends and acks entries as `mpqueue logd` does. A simulated disk crashes it at every step
in turn, and again at a random step of the next run. The tests then check the contents of the files.
Failure messages include the seed.
"""

import gzip
import lzma
import os
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest

from disk import Disk, SimulatedCrash
from mpqueue._sinks.files import checkpoint, rotating_file
from mpqueue._sinks.files.audited_file import AuditedFile
from mpqueue._sinks.files.checkpoint import SLOT
from mpqueue._sinks.files.line_audit import Audit
from mpqueue._sinks.files.rotating_file import RotatingFile
from mpqueue._sinks.files.text_log import Matcher, TextLog
from mpqueue._util import descriptors

PROOF = os.environ.get("MPQ_PROOF") == "1"
SEEDS = 6 if PROOF else 1
pytestmark = pytest.mark.timeout(900 if PROOF else 120)
ITEMS = 14
MAX_BYTES = 40


def _entry(number: int) -> bytes:
    """Return the bytes of an entry. Some entries have two lines, and one exceeds MAX_BYTES."""
    if number == 9:
        return b"%03d %s\n" % (number, b"x" * MAX_BYTES)
    return b"%03d a\n" % number + (b"%03d b\n" % number if number % 4 == 0 else b"")


def _position(number: int) -> tuple[int, int]:
    """Return (epoch, seq). At entry 6, the epoch changes and the sequence numbers restart lower."""
    return (7, 100 + number) if number < 6 else (9, number)


class Source:
    """A fake queue that redelivers its items in order until they are acked."""

    def __init__(self) -> None:
        self.acked: list[int] = []

    def ready(self) -> list[int]:
        return [number for number in range(ITEMS) if number not in self.acked]


def _write(disk: Disk, source: Source, rng: random.Random, **options: object) -> None:
    """Run the writer until it has acked every entry or crashes."""
    with RotatingFile(disk.directory / "out", "queue", **options) as file:
        ready = source.ready()
        while ready:
            batch, ready = ready[: (size := rng.randint(1, 4))], ready[size:]
            file.write(
                (_position(number), _entry(number))
                for number in batch
                if _position(number) > (file.position or (0, 0))
            )
            disk.step("ack", lambda _, acks: source.acked.extend(acks), (0, bytes(batch)))


def _files(disk: Disk) -> list[bytes]:
    """Return the contents of the rotated files, oldest first, and then of the current file."""
    numbers = sorted(
        int(name.rpartition(".")[2])
        for name in os.listdir(disk.directory)
        if name.rpartition(".")[2].isdigit()
    )
    names = [f"out.{number}" for number in reversed(numbers)] + ["out"]
    return [(disk.directory / name).read_bytes() for name in names]


def _crash_at_every_step(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    crash: Callable[[Disk, Source, random.Random], None],
    check: Callable[[Disk, str], None],
    **options: object,
) -> int:
    """Crash the first run at each step in turn, and return the total number of crashes.

    Each time, a second run crashes at a random step, a third completes, and `check` is called.
    """
    deaths = 0
    for seed in range(SEEDS):
        for mode in ("before", "half", "after"):
            at = 0
            while True:
                at += 1
                rng = random.Random(f"{seed} {mode} {at}")
                place = tmp_path / f"{seed}-{mode}-{at}"
                place.mkdir()
                disk, source = Disk(place), Source()
                for module in rotating_file, checkpoint, descriptors:
                    monkeypatch.setattr(module, "os", disk)
                died = 0
                for step in (at, rng.randint(1, 30)):
                    disk.arm(step, mode)
                    try:
                        _write(disk, source, rng, **options)
                    except SimulatedCrash:
                        died += 1
                        crash(disk, source, rng)
                disk.arm(0, mode)
                _write(disk, source, rng, **options)
                check(disk, f"seed {seed}, {mode} step {at}")
                deaths += died
                if died == 0 or at >= 400:
                    break
    print(f"marked: seeds 0..{SEEDS - 1}, {deaths} deaths, 0 violations")
    return deaths


def _kill(disk: Disk, source: Source, rng: random.Random) -> None:
    """Do nothing, because killing a process loses no written data."""


def _check_exactly_once(disk: Disk, what: str) -> None:
    expected = b"".join(map(_entry, range(ITEMS)))
    files = _files(disk)
    assert b"".join(files) == expected, f"{what}: {files}"
    for content in files:
        assert len(content) <= MAX_BYTES or content == _entry(9), f"{what}: {files}"


@pytest.mark.parametrize("synced", [False, True])
@pytest.mark.exhaustive
def test_each_entry_is_written_once_after_any_kill(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, synced: bool
) -> None:
    deaths = _crash_at_every_step(
        tmp_path, monkeypatch, _kill, _check_exactly_once, synced=synced, max_bytes=MAX_BYTES
    )
    assert deaths > 100 * SEEDS


@pytest.mark.exhaustive
def test_each_entry_is_written_once_after_any_power_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    boots = iter(range(1_000_000))
    boot = next(boots)
    monkeypatch.setattr(rotating_file, "boot_id", lambda: f"boot {boot}")

    def cut(disk: Disk, source: Source, rng: random.Random) -> None:
        nonlocal boot
        boot = next(boots)
        disk.cut_power(rng)
        del source.acked[rng.randint(0, len(source.acked)) :]  # Recent acks can be lost too.

    deaths = _crash_at_every_step(
        tmp_path, monkeypatch, cut, _check_exactly_once, synced=True, max_bytes=MAX_BYTES
    )
    assert deaths > 100 * SEEDS


@pytest.mark.exhaustive
def test_kill_during_rotation_keeps_the_configured_backups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backups = 2

    def check(disk: Disk, what: str) -> None:
        files = _files(disk)
        assert len(files) <= backups + 1, f"{what}: {files}"
        kept = b"".join(files)
        expected = b"".join(map(_entry, range(ITEMS)))
        assert expected.endswith(kept), f"{what}: {files}"
        assert kept.startswith(b"00") and len(files) == backups + 1, f"{what}: {files}"

    _crash_at_every_step(
        tmp_path,
        monkeypatch,
        _kill,
        check,
        synced=False,
        max_bytes=MAX_BYTES,
        backups=backups,
    )


# ---- changes made by other programs -------------------------------------------------------------


def _open(path: Path, **options: object) -> RotatingFile:
    return RotatingFile(path, "queue", **{"synced": False, **options})


def test_existing_file_is_appended_to_on_a_new_line(tmp_path: Path) -> None:
    (tmp_path / "out").write_bytes(b"older\nhalf a line")
    with _open(tmp_path / "out") as file:
        file.write([((1, 1), b"new\n")])
    assert (tmp_path / "out").read_bytes() == b"older\nhalf a line\nnew\n"


@pytest.mark.parametrize("alive", [True, False], ids=["while open", "between runs"])
@pytest.mark.parametrize("action", ["moved", "removed", "truncated", "replaced"])
def test_writing_continues_after_external_rotation(
    tmp_path: Path, action: str, alive: bool
) -> None:
    path = tmp_path / "out"
    file = _open(path)
    file.write([((1, 1), b"first line\n")])
    if not alive:
        file.close()
    if action == "moved":
        path.rename(tmp_path / "elsewhere")
    elif action == "removed":
        path.unlink()
    elif action == "truncated":
        path.write_bytes(b"")
    else:
        (tmp_path / "other").write_bytes(b"foreign and longer than before\n")
        (tmp_path / "other").rename(path)
    if not alive:
        file = _open(path)
    assert file.position == (1, 1)
    file.write([((1, 2), b"second\n")])
    file.close()
    foreign = b"foreign and longer than before\n" if action == "replaced" else b""
    assert path.read_bytes() == foreign + b"second\n"
    with _open(path) as again:
        assert again.position == (1, 2)
    assert path.read_bytes() == foreign + b"second\n"


def test_file_with_a_reused_inode_is_not_truncated(tmp_path: Path) -> None:
    """A filesystem can give a new file the inode number of one that was just removed."""
    path = tmp_path / "out"
    with _open(path) as file:
        file.write([((1, 1), b"first line\n")])
    with path.open("r+b") as same:  # Replace the contents but keep the inode.
        same.write(b"something else, and longer than the checkpoint records\n")
    messages: list[str] = []
    _open(path, on_warning=messages.append).close()
    assert path.read_bytes().endswith(b"checkpoint records\n")
    assert len(messages) == 1 and "changed" in messages[0]


def test_unsynced_file_is_not_truncated_after_a_power_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Lines after the saved offset may have durable acks, so they might not be redelivered."""
    path = tmp_path / "out"
    with _open(path) as file:
        file.write([((1, 1), b"first\n")])
    with path.open("ab") as more:
        more.write(b"second\nthi")
    monkeypatch.setattr(rotating_file, "boot_id", lambda: "another")
    messages: list[str] = []
    _open(path, on_warning=messages.append).close()
    assert path.read_bytes() == b"first\nsecond\nthi\n"
    assert len(messages) == 1


@pytest.mark.parametrize("torn", [None, 0, 1])
def test_offset_from_a_synced_run_does_not_truncate_a_later_unsynced_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, torn: int | None
) -> None:
    """The unsynced run's lines and acks may be durable even if its offsets are lost or torn."""
    disk = Disk(tmp_path)
    for module in rotating_file, checkpoint, descriptors:
        monkeypatch.setattr(module, "os", disk)
    path = disk.directory / "out"
    with _open(path, synced=True) as file:
        file.write([((1, 1), b"first\n")])
    with _open(path) as file:
        file.write([((1, 2), b"second\n")])
    companion = disk.directory / "out.mark"
    left = bytearray(disk.flushed(companion))
    if torn is not None:
        left[torn * SLOT + 20] ^= 1
    companion.write_bytes(left)
    monkeypatch.setattr(rotating_file, "boot_id", lambda: "another")
    _open(path, synced=True).close()
    assert path.read_bytes() == b"first\nsecond\n"


def _kill_during_second_entry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int, *, synced: bool
) -> Disk:
    disk = Disk(tmp_path)
    for module in rotating_file, checkpoint, descriptors:
        monkeypatch.setattr(module, "os", disk)
    with _open(disk.directory / "out", synced=synced) as file:
        file.write([((1, 1), b"first\n")])
        disk.arm(step, "before")
        with pytest.raises(SimulatedCrash):
            file.write([((1, 2), b"second\n")])
    return disk


def test_a_restart_does_not_overwrite_the_only_durable_slot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = _kill_during_second_entry(tmp_path, monkeypatch, 5, synced=True)
    mark = disk.directory / "out.mark"
    assert mark.read_bytes() != disk.flushed(mark)

    def pwrite(fd: int, data: bytes, offset: int) -> int:
        other = slice(SLOT - offset, 2 * SLOT - offset)
        assert mark.read_bytes()[other] == disk.flushed(mark)[other]
        return os.pwrite(fd, data, offset)

    monkeypatch.setattr(disk, "pwrite", pwrite)
    _open(disk.directory / "out", synced=True).close()


def test_resuming_the_batch_of_an_unsynced_run_makes_the_file_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = _kill_during_second_entry(tmp_path, monkeypatch, 3, synced=False)
    with _open(disk.directory / "out", synced=True) as file:
        assert file.position == (1, 1)  # The caller acks this entry without writing it again.
    disk.cut_power(mock.Mock(random=lambda: 0))  # Lose every change that was not flushed.
    assert (disk.directory / "out").read_bytes().startswith(b"first\n")


@pytest.mark.parametrize("max_bytes", [None, 8])
def test_an_unsynced_run_flushes_each_rotated_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_bytes: int | None
) -> None:
    disk = Disk(tmp_path)
    for module in rotating_file, checkpoint, descriptors:
        monkeypatch.setattr(module, "os", disk)
    with _open(out := disk.directory / "out", max_bytes=max_bytes) as file:
        file.write([((1, 1), b"first\n")])
        if max_bytes is None:  # Another program rotates the file.
            disk.replace(out, f"{out}.1")
        file.write([((1, 2), b"second\n")])
    disk.cut_power(mock.Mock(random=lambda: 0))  # Lose every change that was not flushed.
    assert Path(f"{out}.1").read_bytes() == b"first\n"


def test_corrupt_offset_slot_falls_back_to_the_other_slot(tmp_path: Path) -> None:
    path = tmp_path / "out"
    with _open(path) as file:
        file.write([((1, 1), b"first\n")])
        turn = file._turn
        file.write([((1, 2), b"second\n")])
    companion = tmp_path / "out.mark"
    newest = bytearray(companion.read_bytes())
    newest[SLOT * ((turn + 1) % 2) + 30] ^= 1
    companion.write_bytes(newest)
    with _open(path) as file:
        assert file.position == (1, 1)
        file.write([((1, 2), b"second\n")])
    assert path.read_bytes() == b"first\nsecond\n"


@pytest.mark.parametrize("written", [b"", b"tw", b"two\n", b"two\nthree\n"])
@pytest.mark.parametrize("failure", [SimulatedCrash, OSError])
def test_foreign_lines_survive_an_interrupted_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: bytes, failure: type[BaseException]
) -> None:
    path = tmp_path / "out"
    batch = [((1, 2), b"two\n"), ((1, 3), b"three\n")]

    def interrupt(data: bytes) -> None:
        with path.open("ab") as other:
            other.write(written + b"foreign\n")
        raise failure

    with _open(path) as file, pytest.raises(failure):
        monkeypatch.setattr(file, "_write_all", interrupt)
        file.write(batch)
    with _open(path) as file:
        file.write(batch)
    rest = b"".join(line for _, line in batch if line not in written)
    assert path.read_bytes() == written + b"foreign\n" + rest


def test_foreign_lines_between_runs_are_not_taken_for_entries(tmp_path: Path) -> None:
    path = tmp_path / "out"
    for seq in (1, 2):
        with _open(path) as file:
            file.write([((1, seq), b"same\n")])
        with path.open("ab") as other:
            other.write(b"same\n")
    assert path.read_bytes() == b"same\n" * 4


def test_offsets_of_another_queue_are_ignored(tmp_path: Path) -> None:
    path = tmp_path / "out"
    with _open(path) as file:
        file.write([((1, 1), b"first\n")])
    messages: list[str] = []
    with RotatingFile(path, "other", synced=False, on_warning=messages.append) as file:
        assert file.position is None
    assert len(messages) == 1 and "another queue" in messages[0]


def test_full_disk_leaves_no_partial_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "out"
    with _open(path) as file:
        file.write([((1, 1), b"first\n")])

        real = os.write

        def full(fd: int, data: bytes) -> int:
            if len(data) <= 6:
                raise OSError(28, "No space left on device")
            return real(fd, data[:3])

        with monkeypatch.context() as patch, pytest.raises(OSError, match="No space"):
            patch.setattr(os, "write", full)
            file.write([((1, 2), b"second line\n")])
        file.write([((1, 2), b"second line\n")])
    assert path.read_bytes() == b"first\nsecond line\n"


@pytest.mark.parametrize("moved", ["never", "while open", "while closed"])
def test_new_files_keep_the_mode_and_owner(tmp_path: Path, moved: str) -> None:
    path = tmp_path / "out"
    path.touch()
    path.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(path, 65534, 65533)
    before = path.stat()
    for number in (1, 3):
        with RotatingFile(path, "queue", synced=False, max_bytes=1) as file:
            if moved == "while open":
                path.rename(tmp_path / f"moved-{number}")
            file.write([((1, number), b"a\n"), ((1, number + 1), b"b\n")])
        if moved == "while closed":
            path.rename(tmp_path / f"moved-{number}")
    found = {(each.st_mode, each.st_uid, each.st_gid) for each in map(os.stat, tmp_path.iterdir())}
    assert found == {(before.st_mode, before.st_uid, before.st_gid)}


@pytest.mark.parametrize("alive", [True, False], ids=["while open", "between runs"])
@pytest.mark.parametrize("copytruncate", [True, False])
@pytest.mark.parametrize("kept", [1, 3], ids=["older copy", "complete copy"])
@pytest.mark.parametrize("kind", [AuditedFile, TextLog])
@pytest.mark.parametrize("name", ["out.1", "out-20260101", "out.1.gz", "out-2026-01-01.xz"])
def test_a_rotated_copy_is_recognized_by_its_first_line(
    tmp_path: Path, name: str, kind: type, kept: int, copytruncate: bool, alive: bool
) -> None:
    def open_file() -> RotatingFile:
        if kind is TextLog:
            matcher = Matcher(
                lambda last, delta: (1, last[1] - delta.lines), mock.Mock(), lambda x: x
            )
            return TextLog(path, "queue", matcher, synced=False)
        audit = Audit(str(path), lambda x: (1, int(x)) if x else None, lambda *_: [], 0, lambda: 0)
        return AuditedFile(str(path), "queue", audit, lambda _: pytest.fail("asked"), synced=False)

    path = tmp_path / "out"
    file = open_file()
    file.write(((1, number), b"%d\n" % number) for number in (1, 2, 3))
    compress = {"gz": gzip.compress, "xz": lzma.compress}.get(name[-2:], bytes)
    (tmp_path / name).write_bytes(compress(path.read_bytes()[: 2 * kept]))
    if not copytruncate:
        path.unlink()
    path.write_bytes(b"")
    if not alive:
        file.close()
        file = open_file()
    with file:
        file.refresh()
        assert file.position == (1, kept)


@pytest.mark.parametrize("moment", ["before the write", "before a kill", "during the flush"])
def test_a_batch_is_repeated_only_if_a_rotation_may_have_missed_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    def rotate(argument: object) -> None:
        monkeypatch.undo()
        path.rename(tmp_path / "out.1")
        compressed.extend((tmp_path / "out.1").read_bytes())
        path.touch()
        original(argument)
        if moment == "before a kill":
            raise SimulatedCrash

    path, compressed, batch = tmp_path / "out", bytearray(), [((1, 2), b"2\n")]
    file = _open(path)
    file.write([((1, 1), b"1\n")])
    step = "_flush" if moment == "during the flush" else "_write_all"
    original = getattr(file, step)
    monkeypatch.setattr(file, step, rotate)
    try:
        file.write(batch)
    except SimulatedCrash:
        file.close()
        file = _open(path)
        file.write(batch)
    file.close()
    assert file.position == (1, 2)
    assert compressed + path.read_bytes() == b"1\n2\n"


@pytest.mark.parametrize(("mode", "rotated"), [("rb", b"1\n"), ("ab", b"1\n2\n3\n")])
def test_only_a_writer_postpones_rotation_and_only_for_five_minutes(
    tmp_path: Path, mode: str, rotated: bytes
) -> None:
    (out := tmp_path / "out").touch()
    with out.open(mode):
        for seq, now in enumerate([0, 1000, 1299, 1301], 1):
            clock = mock.patch("time.time_ns", return_value=now * 10**9)
            with clock, RotatingFile(out, "queue", synced=False, max_bytes=2) as file:
                file.write([((1, seq), b"%d\n" % seq)])
    assert max(tmp_path.glob("out.[0-9]")).read_bytes() == rotated
    assert out.read_bytes() == b"4\n"


def test_a_reader_can_take_the_file_just_before_its_rotation(tmp_path: Path) -> None:
    def entries() -> Iterator[tuple[tuple[int, int], bytes]]:
        out.rename(tmp_path / "taken")
        yield (1, 2), b"2\n"

    with RotatingFile(out := tmp_path / "out", "queue", synced=False, max_bytes=2) as file:
        file.write([((1, 1), b"1\n")])
        file.write(entries())
    assert out.read_bytes() == b"2\n"
    assert not (tmp_path / "out.1").exists()


def test_rotation_does_not_hide_a_truncation_during_the_batch(tmp_path: Path) -> None:
    def entries() -> Iterator[tuple[tuple[int, int], bytes]]:
        os.truncate(out, 0)
        yield from [((1, 2), b"2\n"), ((1, 3), b"3\n")]

    out, matcher = tmp_path / "out", Matcher(lambda *_: (0, 0), lambda *_: None, lambda last: last)
    with TextLog(out, "queue", matcher, synced=False, max_bytes=4) as file:
        file.write([((1, 1), b"1\n")])
        with pytest.raises(OSError, match="has rotated or changed the file"):
            file.write(entries())
        assert file.position is None
