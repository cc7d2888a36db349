"""Every accepted item is in the log or is counted as lost.

This model extends `test_forward_model`, and runs the writer of logd on a real file.
"""

import gzip
import os
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

import mpqueue
from instruments import size
from mpqueue._core.forward_state import StateFile
from mpqueue._model.forwarding import forward_file
from mpqueue.forward.log_file import LogFile
from mpqueue.forward.log_writer import LogWriter
from mpqueue.forward.reconcile import Reconciler
from test_forward_model import LABEL, SMALL, Killed, World, event, simulation

pytestmark = pytest.mark.extended


class LogWorld(World):
    """A queue that retains its items and the file to which logd writes them."""

    copied = False
    emptied: frozenset[bytes] = frozenset()  # The records that were in the log when it was emptied.
    erased = 0  # The lines that logd may count as lost: foreign ones, and those erased twice.
    foreign = 0  # The number of lines from other programs.
    noisy = False  # Whether the warnings go to the log, as with `2>>log`.
    suffix = b"\n"  # The format of the lines.

    @property
    def state_file(self) -> Path:
        return self.paths[-1] / forward_file.LOGD_NAME

    @property
    def log(self) -> Path:
        return self.directory / "log"

    def lines(self) -> list[bytes]:
        return [
            line for line in self.log.read_bytes().split() if len(line) == LABEL and line.isalnum()
        ]

    def append(self, lines: int) -> None:
        """Let another program append lines that are as long as the records."""
        with self.log.open("ab") as file:
            for _ in range(lines):
                self.foreign += 1
                file.write(b"-%0*d\n" % (LABEL - 1, self.foreign))

    def warn(self, text: str) -> None:
        if self.noisy:
            self.append(1)

    def write(self, kill_at: int = 0) -> None:
        self.faults, self.steps = {kill_at: "kill"}, 0
        file = LogFile(str(self.log), self.queue.uuid, synced=False, on_warning=self.warn)
        writer = LogWriter(
            self.queue, file, lambda item: item.value + self.suffix, batch=3, on_warning=self.warn
        )
        writer.style = repr(self.suffix)
        try:
            writer.run(once=True)
        except Killed:
            self.state_file.write_bytes(self.at_kill)
        # A copy's ledger cannot identify lost lines if the original wrote to the file last.
        # No ledger can identify a torn line that is lost later.
        assert self.copied or writer.lost <= self.erased or not self.exact
        self.lost += writer.lost

    def shorten(self, size: int, replace: bool) -> None:
        """Truncate the file or replace it with an older copy. Its first line remains."""
        self.write()
        text = self.log.read_bytes()
        self.exact &= size % (LABEL + 1) == 0  # A torn line is later counted as a record.
        if replace:
            self.log.unlink()
        self.log.write_bytes(text[: LABEL + 1 + size])
        self.erased += 0 if self.lines() and not self.consumed else text.count(b"-")

    def rotate(self) -> None:
        self.write()
        self.consumed.update(self.lines())
        self.log.rename(self.directory / "moved")

    def empty(self, with_checkpoint: bool) -> None:
        """Remove all lines without leaving a copy."""
        self.write()
        if not with_checkpoint:
            self.erased += self.log.read_bytes().count(b"-")
            self.erased += len(self.emptied.intersection(self.lines()))
            self.emptied = self.emptied.union(self.lines())
        self.log.write_bytes(b"")
        if with_checkpoint and not self.copied:  # A copy's ledger does not list the earlier lines.
            for path in self.directory.glob("log*"):
                path.unlink()

    def copy_and_truncate(self) -> None:
        """Rotate to a compressed copy that lacks the lines written during the rotation."""
        self.write()
        self.consumed.update(self.lines())
        (self.directory / "log.1.gz").write_bytes(gzip.compress(self.log.read_bytes()))
        self.put(["now"] * 2, 0)
        self.write()
        self.log.write_bytes(b"")

    def use_copy(self, size: int, kill_at: int) -> None:
        """Switch to a copy of the queue after the original has written lines that were lost."""
        self.put(["now"] * 3, 0)
        self.queue.close()
        copy = shutil.copytree(self.paths[-1], self.directory / f"copy{len(self.paths)}")
        self.queue = mpqueue.Queue(self.paths[-1])
        self.write()
        os.truncate(self.log, max(LABEL + 1, self.log.stat().st_size - size))
        self.queue.close()
        self.paths.append(copy)
        self.queue = mpqueue.Queue(copy)
        self.exact, self.copied = False, True
        self.write(kill_at)

    def snapshot(self) -> dict[Path, bytes]:
        """Return the contents of the log's files, and then write four more records."""
        self.write()
        files = {path: path.read_bytes() for path in self.directory.glob("log*")}
        self.put(["now"] * 4, 0)
        self.write()
        return files

    def hide_loss(self, lines: int, compress: bool) -> None:
        """Roll the log back, and let another program append to it."""
        self.log.write_bytes(self.snapshot()[self.log])
        self.append(lines)
        if compress:
            self.consumed.update(self.lines())
            (self.directory / "log.1.gz").write_bytes(gzip.compress(self.log.read_bytes()))
            self.log.unlink()

    def revert_log(self, ledger: str, run_between: bool) -> None:
        """Restore the log with its .mark file, after the ledger was lost or restored."""
        files = self.snapshot()
        if ledger == "deleted":
            self.state_file.unlink()
        elif ledger == "corrupt":
            self.state_file.write_bytes(b"corrupt")
        else:
            self.put(["now"] * 2, 0)
            copy = self.directory / f"backup{len(self.paths)}"
            mpqueue.backup(self.paths[-1], copy)
            self.write()
            self.queue.close()
            self.paths.append(copy)
            self.queue, self.exact = mpqueue.Queue(copy), False
        if run_between:
            self.write()
        for path, data in files.items():
            path.write_bytes(data)

    def write_on_a_full_disk(self) -> None:
        """Write records while the ledger cannot be created."""
        if not self.state_file.exists() or self.state_file.stat().st_size <= 1:
            with mock.patch.multiple(StateFile, _write=lambda *_: False, _rewrite=lambda _: None):
                self.write()

    def wipe_unrecorded(self) -> None:
        """Lose the log and its .mark file after a run that could not create the ledger."""
        self.write()
        self.state_file.unlink()
        self.put(["now"] * 2, 0)
        self.write_on_a_full_disk()
        for path in self.directory.glob("log*"):
            path.unlink()

    def use_rotated(self, reformat: bool, lines: int) -> None:
        """Replace the log with a copy from before a rotation."""
        self.rotate()
        if reformat:
            self.suffix, self.exact = b" " + self.suffix, False
        self.put(["now"] * 2, 0)
        self.write()
        shutil.copy(self.directory / "moved", self.directory / "new").replace(self.log)
        self.append(lines)

    def verify(self) -> None:
        self.write()
        lines = self.lines()
        written = {*lines, *self.consumed}
        assert written <= set(self.accepted)
        assert len(set(self.accepted) - written) <= self.lost
        assert not self.exact or len(lines) == len(set(lines))


LOG_EVENT = st.one_of(
    event("write", st.integers(1, 6)),
    event("shorten", st.sampled_from([0, 4, 9, 27]), st.booleans()),
    event("use_copy", st.sampled_from([13, 27, 90]), st.integers(0, 3)),
    event("rotate"),
    event("empty", st.booleans()),
    event("copy_and_truncate"),
    event("reboot"),
    event("append", st.integers(1, 3)),
    event("hide_loss", st.sampled_from([0, 1, 4, 9]), st.booleans()),
    event("revert_log", st.sampled_from(["deleted", "corrupt", "backup"]), st.booleans()),
    event("wipe_unrecorded"),
    event("use_rotated", st.booleans(), st.integers(0, 2)),
)


def _play(events: list[tuple[Any, ...]], noisy: bool) -> int:
    """Apply the events, check the invariant and return the number of records counted as lost."""
    with simulation({**SMALL, "retain": 3600}, LogWorld) as world:
        world.noisy = noisy
        for name, *arguments in events:
            world.put(["now"] * 4, 0)
            getattr(world, name)(*arguments)
        world.verify()
        return world.lost


@settings(max_examples=size(20, full=300), phases=[Phase.explicit, Phase.generate])
@given(st.lists(LOG_EVENT, min_size=2, max_size=4), st.booleans())
@example([("use_copy", 27, 2)], False)
@example([("reboot",), ("revert_log", "corrupt", False), ("shorten", 27, True)], False)
@example([("empty", False), ("empty", False)], False)
@example([("empty", True), ("write", 1), ("write", 1)], True)
@example([("copy_and_truncate",)], False)
@example([("rotate",), ("hide_loss", 9, False), ("shorten", 0, False)], False)
@example([("use_rotated", True, 0), ("empty", False), ("shorten", 0, True)], False)
@example([("shorten", 9, True), ("use_copy", 90, 0)], False)
def test_logd_writes_every_item(events: list[tuple[Any, ...]], noisy: bool) -> None:
    _play(events, noisy)


@pytest.mark.parametrize("noisy", [False, True])
@pytest.mark.parametrize(
    "loss",
    [
        ("revert_log", "backup", True),
        ("revert_log", "deleted", False),
        ("revert_log", "corrupt", True),
        ("wipe_unrecorded",),
        ("hide_loss", 1, False),
        ("hide_loss", 4, False),
        ("hide_loss", 9, True),
        ("use_rotated", True, 0),
        ("use_rotated", False, 1),
    ],
    ids=str,
)
def test_logd_rewrites_a_loss_that_another_event_hides(loss: tuple[Any, ...], noisy: bool) -> None:
    assert _play([loss], noisy) == 0


def test_logd_on_a_full_disk_ignores_the_items_of_an_earlier_consumer() -> None:
    with simulation({}, LogWorld) as world:
        world.put(["now"] * 2, 0)
        world.consume(["ack"] * 2)
        for items in (0, 0, 2, 2):
            world.put(["now"] * items, 0)
            world.write_on_a_full_disk()
        world.verify()
        assert world.lines() == world.accepted[2:]


def test_a_warning_in_the_log_does_not_make_copytruncate_repeat_records() -> None:
    def warn(text: str) -> None:
        with world.log.open("a") as file:
            print(text.replace(" ", "_"), file=file)

    with simulation({}, LogWorld) as world, mock.patch.object(world, "warn", warn):
        for _ in range(2):
            world.put(["now"] * 4, 0)
            world.copy_and_truncate()
        world.verify()
        assert world.lines() == world.accepted[-2:]


def test_a_loss_that_the_check_at_shutdown_finds_is_counted() -> None:
    def empty_and_check(reconciler: Reconciler, renew: bool) -> Any:
        world.log.write_bytes(b"")
        return check(reconciler, renew=renew)

    check = Reconciler.check
    with simulation({}, LogWorld) as world:
        world.put(["now"] * 3, 0)
        world.empty(with_checkpoint=False)
        world.write()
        file = LogFile(str(world.log), world.queue.uuid, synced=False, on_warning=len)
        writer = LogWriter(world.queue, file, lambda item: item.value + b"\n", on_warning=len)
        writer._reported_after = (KeyboardInterrupt,)  # The command does so for SIGTERM.
        writer.style = repr(world.suffix)
        with (
            mock.patch.object(writer, "_pump", side_effect=KeyboardInterrupt),
            mock.patch.object(Reconciler, "check", empty_and_check),
            pytest.raises(KeyboardInterrupt),
        ):
            writer.run()
        assert (writer.lost, writer.missing) == (3, 0)
