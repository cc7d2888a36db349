"""The file sink detects removed lines, and does not mistake a rotation for a loss."""

import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest

from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once
from mpqueue._sinks.files.line_audit import Audit
from mpqueue.cli import main
from mpqueue.forward import Forwarder, open_sink
from mpqueue.forward.file import LinesFile
from mpqueue.forward.sink import SinkOptions
from test_final_checks import after_the_first_batch

pytestmark = pytest.mark.extended

__all__ = ["forward_once"]  # fixtures


@pytest.mark.each_value
@pytest.mark.parametrize("running", [False, True])
@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("sed -i '1d;4d' F", 7),
        ("sed -i '4d;$d' F", 7),
        ("sed -i 4d F; rm F.mark", 7),
        ("sed -i 1d F; mv F F.1", 7),
        ("echo other >t; mv t F", 7),
        ("dd if=/dev/zero of=F bs=200 seek=2 count=1 conv=notrunc; touch -d tomorrow F", 7),
        ("gzip F", 0),
        ("gzip F; truncate -s 40 F.gz", 7),
        ("cp F F.1; sed -i 1,4d F", 0),
        ("head -3 F >F.1; tail -1 F >t; cat t >F", 0),  # copytruncate during a batch.
    ],
)
def test_lines_without_a_copy_require_a_choice(
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    command: str,
    code: int,
    running: bool,
) -> None:
    def edit(command: str = command) -> None:
        subprocess.run(["sh", "-ec", command], cwd=tmp_path, check=True)

    q, url = open_queue(), f"file:{tmp_path}/F"
    q.put_many([b"early"] * 9)
    q.put_many([b"delayed"] * 9, delay=3600)
    q.put(b"last")
    if running:
        with after_the_first_batch(edit):
            forward_once(url, "--retry-timeout=60s", code=code)
    else:
        forward_once(url)
        edit()
    assert "rename the file" not in forward_once(url, code=code)
    forward_once(url, code=code)
    forward_once(url, "--acked=skip")
    q.put_many([b"removed", b"kept"])
    forward_once(url)
    edit("cp F t; mv t F")  # The choice still covers the old gap, but not a new one.
    forward_once(url)
    edit("sed -i /removed/d F")
    forward_once(url, code=7)


def test_first_lines_that_arrive_during_copytruncate_are_resent(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    (tmp_path / "F.1").touch()
    open_queue().put(b"1")
    forward_once(f"file:{tmp_path}/F")
    (tmp_path / "F").write_bytes(b"")
    assert "1 resent, 0 lost" in forward_once(f"file:{tmp_path}/F")


def test_an_unchanged_file_is_not_scanned(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q, url = open_queue(), f"file:{tmp_path}/F"
    q.put(b"1")
    forward_once(url)
    q.put_many([b"2", b"3"])
    with mock.patch.object(Audit, "_scan", side_effect=AssertionError):
        forward_once(url, "--batch=1")


def test_rotated_names_increase_even_if_the_clock_does_not(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q, url, names = open_queue(), f"file:{tmp_path}/F?max_bytes=1", []
    q.put_many([b"1", b"2", b"3"])
    for now in (10**18, 0):
        with mock.patch("time.time_ns", return_value=now):
            forward_once(url, "--acked=resend")
        for path in sorted(tmp_path.glob("F.[0-9]*")):
            names.append(path.name)
            path.unlink()
        (tmp_path / "F").write_bytes(b"")
    assert len(names) == 4
    assert names == sorted(set(names))
    forward_once(f"{url}&backups=1", "--acked=resend", "--allow-weak")
    (kept,) = tmp_path.glob("F.[0-9]*")
    assert '"body": "2"' in kept.read_text()


@pytest.mark.parametrize("copied", [0, 1])
@pytest.mark.parametrize("command", ["forward", "logd"])
def test_a_file_is_not_rotated_during_copytruncate(
    open_queue: OpenQueue, tmp_path: Path, command: str, copied: int
) -> None:
    q, out = open_queue(), tmp_path / "F"
    items = [b"%d" % number * 1000 for number in range(6)]
    options = [f"file:{out}?max_bytes=3900", "--once"]
    if command == "logd":
        options = [f"--file={out}", "--raw", "--max-bytes=3900", "--until-empty"]

    def write(bodies: list[bytes]) -> None:
        q.put_many(bodies)
        assert main([command, str(q.path), *options]) == 0

    write(items[:copied])
    with out.open("ab") as held:
        shutil.copy(out, tmp_path / "F.1")
        write(items[copied:])
        held.truncate(0)
    os.utime(tmp_path / "F.1", (0, 0))  # An old copy does not postpone the rotation.
    write([])
    files = [path.read_bytes() for path in tmp_path.glob("F*")]
    assert [b"".join(files).count(item) for item in items] == [1] * 6
    assert out.stat().st_size <= 3900


@pytest.mark.parametrize("name", ["F", "%FF"])
def test_the_path_is_exact_and_survives_a_change_of_directory(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    (q := open_queue()).put(b"1")
    (tmp_path / "other").mkdir()
    monkeypatch.chdir(tmp_path)
    forwarder = Forwarder(q, LinesFile(f"file:{name}", SinkOptions()))
    if name == "F":
        monkeypatch.chdir("other")
    forwarder.run(once=True)
    assert (tmp_path / name.replace("%FF", os.fsdecode(b"\xff"))).stat().st_size


def test_copytruncate_into_another_directory_is_reported(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    url = f"file:{tmp_path}/F?max_bytes=3900"
    open_queue().put_many([b"x" * 1000] * 6)
    with (tmp_path / "F").open("ab") as held:
        forward_once(url)
        held.truncate(0)
    forward_once(url, code=7)
    assert "6 resent, 0 lost" in forward_once(url, "--acked=resend")


def test_check_leaves_the_warning_about_a_missing_file_to_the_next_run(
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
) -> None:
    q, url = open_queue(), f"file:{tmp_path}/F"
    q.put(b"1")
    forward_once(url)
    (tmp_path / "F").unlink()
    for _ in range(2):
        assert main(["forward", str(q.path), url, "--check"]) == 0
        text = capfd.readouterr().err
        assert "connected; last item sent" in text
        assert "unknown: whether the previous file" in text
    assert "a rotation is assumed" in forward_once(url)
    assert main(["forward", str(q.path), url, "--check"]) == 0
    assert "OK" in capfd.readouterr().err


@pytest.mark.parametrize("terminate", [False, True])
def test_a_rename_just_before_the_forwarder_stops_is_remembered(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, terminate: bool
) -> None:
    def consume() -> None:
        (tmp_path / "F").rename(tmp_path / "taken").unlink()

    q, url = open_queue(), f"file:{tmp_path}/F"
    q.put(b"1")
    with after_the_first_batch(consume, terminate=terminate):
        text = forward_once(url, "--strict", code=143 if terminate else 0)
    assert "--acked" not in text + forward_once(url, "--strict")


def test_a_file_that_is_renamed_and_later_restored_with_a_gap_is_refused(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    file, moved = tmp_path / "F", tmp_path / "moved"
    open_queue().put_many([b"1", b"2", b"3"])
    with after_the_first_batch(lambda: file.rename(moved), terminate=False):
        forward_once(f"file:{file}")
    file.write_bytes(b"".join(moved.read_bytes().splitlines(keepends=True)[::2]))
    assert "--acked" in forward_once(f"file:{file}", code=7)


@pytest.mark.parametrize(("kept", "code"), [((0, 2), 7), ((1, 2), 7), ((0, 1, 2), 0)])
def test_lines_that_are_copied_back_after_a_rotation_are_checked(
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    kept: tuple[int, ...],
    code: int,
) -> None:
    file = tmp_path / "F"
    open_queue().put_many([b"1", b"2", b"3"])
    forward_once(f"file:{file}")
    lines = file.rename(tmp_path / "moved").read_bytes().splitlines(keepends=True)
    forward_once(f"file:{file}")  # This creates an empty file, whose inode the next line keeps.
    file.write_bytes(b"".join(lines[index] for index in kept))
    forward_once(f"file:{file}", code=code)


@pytest.mark.parametrize("restart", [False, True])
def test_copytruncate_loses_nothing_without_the_retain_option(
    open_queue: OpenQueue, tmp_path: Path, restart: bool
) -> None:
    """The lines that the truncation erases span several segments, which are all acked."""

    def rotate() -> None:
        if forwarder.sent == 1 and not (tmp_path / "F.1").exists():
            shutil.copy(out, tmp_path / "F.1")
            q.put_many([b"x" * 12_000] * 500, atomic=False)
        elif forwarder.sent == 501 and not forwarder.resent and out.stat().st_size:
            q.checkpoint()
            os.truncate(out, 0)
            if restart:
                raise KeyboardInterrupt

    q, out = open_queue(), tmp_path / "F"
    q.put(b"first")
    forwarder = Forwarder(q, open_sink(f"file:{out}"))
    forwarder._reported_after = (KeyboardInterrupt,)
    with suppress(KeyboardInterrupt):
        forwarder.run(once=True, heartbeat=rotate)
    q.close()
    forwarder = Forwarder(open_queue(), open_sink(f"file:{out}"))
    forwarder.run(once=True)
    assert (forwarder.lost, len(out.read_bytes().splitlines())) == (0, 500)
    assert not Path(q.path, "segment-000000000001").exists()  # The forwarder freed it on exit.


@pytest.mark.each_value
@pytest.mark.parametrize("copy", ["F.1.old", "F20260101", "F2026-01-01.bak"])
def test_a_copy_with_another_logrotate_name_is_recognized(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, copy: str
) -> None:
    open_queue().put(b"1")
    forward_once(f"file:{tmp_path}/F")
    shutil.copy(tmp_path / "F", tmp_path / copy)
    os.truncate(tmp_path / "F", 0)
    assert "0 resent, 0 lost" in forward_once(f"file:{tmp_path}/F")
