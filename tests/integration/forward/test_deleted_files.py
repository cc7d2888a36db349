"""The deletion of an open output file must never be mistaken for a rotation."""

import errno
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest

import mpqueue
from forward_rig import forward_once
from mpqueue._sinks.files.checkpoint import CheckpointFile
from mpqueue._util.descriptors import Descriptor
from mpqueue.forward import Forwarder
from mpqueue.forward.file import LinesFile
from mpqueue.forward.history import missing_records
from mpqueue.forward.log_file import LogFile
from mpqueue.forward.log_writer import LogWriter
from test_file_restores import Output, out

pytestmark = pytest.mark.extended

__all__ = ["forward_once", "out"]  # fixtures

# If an open file is deleted, an NFS client renames it instead, and deletes it when it is closed.
NFS_NAME = "o/.nfs00000000004a1b2c00000001"


def full_disk() -> Any:
    """A full copy-on-write filesystem refuses even to overwrite the checkpoint."""
    error = OSError(errno.ENOSPC, "No space left on device")
    return mock.patch.object(CheckpointFile, "write", side_effect=error)


def before(owner: type, name: str, action: Callable[[], object]) -> Any:
    """Return a patch that runs `action` before the first call of a method."""

    def call(*arguments: Any) -> Any:
        while actions:
            actions.pop()()
        return method(*arguments)

    method, actions = getattr(owner, name), [action]
    return mock.patch.object(owner, name, call)


def retain(out: Output) -> None:
    mpqueue.Queue(out.spool, retain=600).close()


@pytest.mark.parametrize("rotated", [False, True])
@pytest.mark.parametrize("retained", [False, True])
@pytest.mark.parametrize("end", ["timeout", "kill"])
def test_a_deletion_is_not_forgotten_if_the_disk_stays_full(
    out: Output, end: str, retained: bool, rotated: bool
) -> None:
    def pause(_: object, error: Exception, interval: float) -> None:
        if not actions:
            raise error
        out.shell(actions.pop())

    if retained:
        retain(out)
    if rotated:
        out.send("r")
        out.shell("mv o/F o/F.1")
    out.send("01")
    actions = ["rm o/F"]
    close = LinesFile.close if end == "timeout" else lambda sink: sink._deletion.release()
    ending = mock.patch.object(LinesFile, "close", close)
    with full_disk(), ending, mock.patch.object(Forwarder, "_pause", pause):
        out.send("2", code=74)
    stored = missing_records if retained else lambda *_: iter(())
    with mock.patch("mpqueue.forward.history.missing_records", stored):
        text = out.send(code=0 if retained else 5)
    assert ("2 resent, 0 lost" if retained else "0 resent, 2 lost") in text
    assert out.bodies() - {"r"} == set("012" if retained else "2")


def test_logd_does_not_forget_a_deletion_if_the_disk_stays_full(out: Output) -> None:
    def delete(*_: object) -> None:
        out.shell("rm o/F")
        full.start()

    retain(out)
    full = full_disk()
    with before(LogWriter, "_report_replication_lag", delete):
        out.log("01")
    full.stop()
    out.log("2")
    assert (out.root / "o/F").read_text().split() == list("012")


def test_a_waiting_logd_cannot_take_over_before_a_deletion_is_recorded(out: Output) -> None:
    def close(file: Descriptor) -> None:
        real_close(file)
        if file is locks[0]:
            locks[0] = None
            out.log("2")

    def release(log: LogFile) -> None:
        if log._file and not locks:
            locks.append(log._file._checkpoints.file)
            out.shell("rm o/F")
            with mock.patch.object(Descriptor, "close", close):
                real_release(log)
        real_release(log)

    retain(out)
    locks, real_close, real_release = list[Any](), Descriptor.close, LogFile.release
    with mock.patch.object(LogFile, "release", release):
        out.log("01")
    assert (out.root / "o/F").read_text().split() == list("012")


@pytest.mark.parametrize("moment", ["write", "last_offset", "close"])
@pytest.mark.parametrize(
    "edit", [": >o/F", "sed 1d o/F >t; cat t >o/F", "sed 2d o/F >t; cat t >o/F"]
)
def test_a_reader_that_deletes_a_file_does_not_hide_its_lost_lines(
    out: Output, edit: str, moment: str
) -> None:
    def take(sink: LinesFile, *arguments: Any) -> Any:
        if sink._file and not done:
            done.append(True)
            out.shell(f"{edit}; mv o/F taken; rm taken")
        return method(sink, *arguments)

    out.send("012")
    done, method = list[bool](), getattr(LinesFile, moment)
    with mock.patch.object(LinesFile, moment, take):
        out.send("3", code=0 if moment == "close" else 7)
    assert "--acked resend" in out.send(code=7)


def test_a_reader_may_shred_a_renamed_file(out: Output) -> None:
    out.send("01")
    with before(LinesFile, "write", lambda: out.shell("mv o/F taken; shred -u taken")):
        assert "1 sent, 0 skipped, 0 resent, 0 lost" in out.send("2")


def test_a_corrupt_copy_is_named_as_the_cause(out: Output) -> None:
    out.send("01")
    out.shell("gzip o/F; truncate -s 40 o/F.gz")
    assert "compressed copy is corrupt" in out.send(code=7)


@pytest.mark.parametrize("moment", ["write", "last_offset", "close"])
def test_a_file_that_is_deleted_on_nfs_counts_as_lost(out: Output, moment: str) -> None:
    out.send("01")
    with before(LinesFile, moment, lambda: out.shell(f"mv o/F {NFS_NAME}")):
        out.send("2", code=0 if moment == "close" else 7)
    out.shell(f"rm {NFS_NAME}")
    assert "deleted without being renamed first" in out.send(code=7)


@pytest.mark.parametrize("moment", ["write", "close"])
def test_a_log_that_is_deleted_on_nfs_is_written_again(out: Output, moment: str) -> None:
    retain(out)
    out.log("01")
    with before(LogFile, moment, lambda: (out.root / "o/F").rename(out.root / NFS_NAME)):
        out.log("2")
    out.shell(f"rm {NFS_NAME}")
    out.log()
    assert (out.root / "o/F").read_text().split() == list("012")


@pytest.mark.parametrize("moment", ["write", "close"])
@pytest.mark.parametrize("how", ["seen", "compressed", "other directory"])
def test_a_file_that_is_rotated_and_then_deleted_on_nfs_is_not_lost(
    out: Output, how: str, moment: str
) -> None:
    def rotate(sink: LinesFile, *arguments: Any) -> Any:
        if sink._file and not done:
            done.append(True)
            if how == "seen":
                out.shell("mv o/F o/taken")
                sink.last_offset()
                out.shell(f"mv o/taken {NFS_NAME}")
            elif how == "compressed":
                out.shell(f"mv o/F o/F.1; gzip -k o/F.1; mv o/F.1 {NFS_NAME}")
            else:
                out.shell(f"mv o/F {NFS_NAME.removeprefix('o/')}")
        return method(sink, *arguments)

    out.send("01")
    done, method = list[bool](), getattr(LinesFile, moment)
    with mock.patch.object(LinesFile, moment, rotate):
        out.send("2")
    out.shell(f"rm -f {NFS_NAME}")
    assert "0 resent, 0 lost" in out.send("3")


@pytest.mark.parametrize("running", [False, True])
def test_an_emptied_file_is_not_forgotten_if_the_disk_stays_full(
    out: Output, running: bool
) -> None:
    def empty() -> None:
        out.shell(": >o/F")
        full.start()

    retain(out)
    out.send("01")
    full = full_disk()
    try:
        with before(LinesFile, "write" if running else "open", empty):
            out.send("2", "--retry-timeout=0s", code=74)
    finally:
        full.stop()
    out.shell("mv o/F taken; rm taken")
    assert "2 resent, 0 lost" in out.send()
    assert out.bodies() == set("012")
