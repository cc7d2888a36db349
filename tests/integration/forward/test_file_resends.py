"""A resend to a file counts only the items that neither the queue nor the files have."""

import subprocess
import traceback
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once
from mpqueue._sinks.files.audited_file import AuditedFile
from mpqueue.forward import Forwarder, open_sink

__all__ = ["forward_once"]  # a fixture

ITEMS = 200
BODY = b"x" * 20_000  # The items fill several segments, and the queue frees some of them.


def freed(q: mpqueue.Queue) -> list[int]:
    """Return the sequence numbers of the items that the queue can no longer resend."""
    with mpqueue.inspect(q.path) as view:
        return sorted({*range(1, ITEMS)} - {each.seq for each in view.items(unacked_only=False)})


@pytest.fixture
def shell(tmp_path: Path) -> Callable[[str], object]:
    (tmp_path / "o").mkdir()
    return lambda command: subprocess.run(["sh", "-ec", command], cwd=tmp_path, check=True)


@pytest.mark.extended
@pytest.mark.parametrize(("code", "lost"), [(0, "0"), (5, "at most 1")])
def test_intact_lines_are_not_counted_and_stay_checked(
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    shell: Callable[[str], object],
    tmp_path: Path,
    code: int,
    lost: str,
) -> None:
    q, url = open_queue(segment_size=None), f"file:{tmp_path}/o/F"
    for _ in range(ITEMS):
        q.put(BODY * 5)
    forward_once(url)
    early, late = freed(q)[:2]
    assert early == 1
    shell(f"sed -i {late if code else ITEMS - 1}d o/F")
    forward_once(url, code=7)
    assert f" {lost} lost" in forward_once(url, "--acked", "resend", code=code)
    assert " 0 resent, 0 lost" in forward_once(url)
    shell(f"sed {early}d o/F >edited; cat edited >o/F")  # A new inode would cause a full check.
    assert f"1 item with sequence numbers from {early} to {early}" in forward_once(url, code=7)


@pytest.mark.extended
def test_rotated_files_that_survive_a_restore_are_not_counted(
    open_queue: OpenQueue, forward_once: ForwardOnce, shell: Callable[[str], object], tmp_path: Path
) -> None:
    q, url = open_queue(), f"file:{tmp_path}/o/F?max_bytes=400000"
    q.put(b"first")
    forward_once(url)
    shell("cp -a o backup")
    q.put_many([BODY] * ITEMS, atomic=False)
    forward_once(url)
    shell("cp -a backup/. o")
    assert freed(q) and " 0 lost" in forward_once(url, "--strict")


@pytest.mark.extended
@pytest.mark.parametrize("ahead", [0, 5], ids=["this batch", "a later batch"])
def test_a_line_that_is_removed_during_the_resend_is_reported(
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    shell: Callable[[str], object],
    tmp_path: Path,
    ahead: int,
) -> None:
    def remove_and_skip(file: AuditedFile, positions: list[tuple[int, int]]) -> None:
        patch.stop()
        shell(f"sed {positions[-1][1] + ahead}d o/F >edited; cat edited >o/F")
        file.skip(positions)

    url, patch = f"file:{tmp_path}/o/F", mock.patch.object(AuditedFile, "skip", remove_and_skip)
    open_queue().put_many([BODY] * ITEMS, atomic=False)
    forward_once(url)
    shell(f"sed -i {ITEMS - 1}d o/F")
    patch.start()
    assert " 1 lost" in forward_once(url, "--acked", "resend", "--batch", 10, code=5)


@pytest.mark.extended
def test_a_rotated_file_does_not_hide_a_gap_after_a_resend(
    open_queue: OpenQueue, forward_once: ForwardOnce, shell: Callable[[str], object], tmp_path: Path
) -> None:
    q, url = open_queue(), f"file:{tmp_path}/o/F"
    q.put_many([BODY] * (ITEMS - 3), atomic=False)
    forward_once(url)
    shell("mv o/F o/F.1")
    q.put_many([BODY] * 3)
    forward_once(url)
    shell("sed -i 2d o/F")
    forward_once(url, "--acked", "resend")
    q.put_many([b"new"] * 5)
    forward_once(url)
    shell("{ head -n -3 o/F; tail -n 2 o/F; } >edited; cat edited >o/F")
    assert f"from {ITEMS + 3} to {ITEMS + 3}" in forward_once(url, code=7)


@pytest.mark.extended
def test_a_resend_that_ends_in_rotated_files_is_not_repeated(
    open_queue: OpenQueue, forward_once: ForwardOnce, shell: Callable[[str], object], tmp_path: Path
) -> None:
    q, url = open_queue(), f"file:{tmp_path}/o/F"
    q.put(b"first")
    forward_once(url)
    shell("cp -a o backup")
    q.put_many([b"later"] * 3)
    forward_once(url)
    q.put_many([BODY] * ITEMS, atomic=False)
    q.purge()  # The queue no longer stores any of the items that it has sent.
    forward_once(url)
    shell("cp o/F o/F.1; cp -a backup/. o")
    assert freed(q)[:4] == [1, 2, 3, 4]
    forward_once(url)
    shell("rm o/F.1")
    assert " 0 lost" in forward_once(url)


@pytest.mark.extended
def test_strict_predicts_the_outcome_of_a_resend(
    open_queue: OpenQueue, forward_once: ForwardOnce, shell: Callable[[str], object], tmp_path: Path
) -> None:
    q, url = open_queue(), f"file:{tmp_path}/o/F"
    q.put_many([BODY] * ITEMS, atomic=False)
    forward_once(url)
    stored = ITEMS - len(freed(q))
    shell(f"sed -i {freed(q)[1]}d o/F")
    message = forward_once(url, "--acked", "resend", "--strict", code=5)
    assert "at most 1 item was lost" in message and f"the other {stored} of" in message
    message = forward_once(url, "--acked", "resend", code=5)
    assert f" {stored} resent, at most 1 lost" in message


@pytest.mark.extended
@pytest.mark.parametrize("compress", ["true", "gzip -1 o/F.1"])
def test_a_long_search_sends_heartbeats(
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    shell: Callable[[str], object],
    tmp_path: Path,
    compress: str,
) -> None:
    def stop_during_search() -> None:
        if any(frame.name == "absent" for frame in traceback.extract_stack()):
            raise RuntimeError("heartbeat")

    q, url = open_queue(), f"file:{tmp_path}/o/F"
    q.put(b"first")
    forward_once(url)
    shell(f"cp -a o/F.mark mark; mv mark o/F.mark; mv o/F o/F.1; {compress}")
    often = mock.patch("mpqueue._sinks.files.line_files._HEARTBEAT_BYTES", 1)
    with often, pytest.raises(RuntimeError, match="heartbeat"):
        Forwarder(q, open_sink(url)).run(once=True, heartbeat=stop_during_search)


@pytest.mark.extended
def test_an_older_file_with_a_gap_is_not_trusted_as_a_copy(
    open_queue: OpenQueue, forward_once: ForwardOnce, shell: Callable[[str], object], tmp_path: Path
) -> None:
    url = f"file:{tmp_path}/o/F"
    open_queue().put_many([b"x"] * 9)
    forward_once(url)
    shell("sed -i '3d;6,$d' o/F; mv o/F o/F.1")
    forward_once(url, "--acked", "resend")
    shell("touch -d yesterday o/F.1; : >o/F")
    forward_once(url, code=7)
    assert " 9 resent, 0 lost" in forward_once(url, "--acked", "resend")
