"""Every item of an export in the format "full" is imported intact, or the import fails."""

import os
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
from forked_cli import run_cli
from mpqueue._model import extension, layout
from mpqueue._util.linux import anonymous_file
from mpqueue.cli.formats import export_format, framing
from mpqueue.cli.support.exit_codes import UsageError

BODIES = [b"first", b"second", b"third"]


@pytest.fixture
def data(tmp_path: Path) -> bytes:
    with mpqueue.Queue(tmp_path / "source") as queue:
        for body in BODIES:
            queue.put(body, headers={"to": "mary"})
    return run_cli("export", queue.path, "--frame=full").stdout


def first_frame(data: bytes) -> bytes:
    return data[: 4 + int.from_bytes(data[:4], "little")]


def imported(path: Path, data: bytes) -> tuple[int, list[bytes]]:
    mpqueue.Queue(path).close()
    code = run_cli("import", path, "--frame=full", stdin=data).returncode
    with mpqueue.inspect(path) as view:
        return code, [record.body for record in view.items()]


def test_a_cut_between_items_is_reported(spool: Path, data: bytes) -> None:
    assert imported(spool, first_frame(data)) == (2, BODIES[:1])


def test_an_export_after_a_truncated_one_is_imported(spool: Path, data: bytes) -> None:
    assert imported(spool, first_frame(data) + 2 * data) == (2, BODIES[:1] + 2 * BODIES)


def test_only_the_corrupt_item_is_left_out(spool: Path, data: bytes) -> None:
    assert imported(spool, data.replace(b"second", bytes(6))) == (2, BODIES[::2])


def test_new_empty_and_old_exports_can_be_concatenated(spool: Path, data: bytes) -> None:
    mpqueue.Queue(spool).close()
    empty = run_cli("export", spool, "--frame=full").stdout
    assert run_cli("import", spool, "--frame=u32", stdin=empty).returncode == 2
    assert imported(spool, empty) == (0, [])
    packed = extension.pack({layout.EXT_ORIGIN: b"\1" * 32})
    old = struct.pack("<II", 7 + len(packed), len(packed)) + packed + b"old"
    assert imported(spool, data + empty + old + data + old) == (0, 2 * [*BODIES, b"old"])


def read(data: bytes) -> tuple[list[framing.Entry], bool]:
    """Return the entries in `data`, and whether an error was raised."""
    entries: list[framing.Entry] = []
    with open(anonymous_file("export"), "rb") as file:
        os.pwrite(file.fileno(), data, 0)
        try:
            for batch in export_format.read(file.fileno(), "full", framing.FRAME_MAX):
                entries += batch
        except UsageError:
            return entries, True
    return entries, False


def corruptions(data: bytes) -> Iterator[bytes]:
    for at in range(len(data)):
        yield data[:at]
        for bit in range(8):
            yield data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :]
        for size in 1, 8, 64, len(first_frame(data)), len(data):
            yield data[:at] + data[at + size :]
            yield data[:at] + bytes(len(data[at : at + size])) + data[at + size :]


@pytest.mark.extended
def test_corruption_at_every_offset(data: bytes) -> None:
    expected, _ = read(data)
    assert [entry.body for entry in expected] == BODIES
    for corrupt in corruptions(data):
        entries, failed = read(corrupt)
        assert failed or entries == expected, corrupt
        assert all(entry in expected for entry in entries), corrupt
