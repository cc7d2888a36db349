"""No item is lost silently if the broker returns to any state that one of its servers ever had.

After a failover, two servers have different histories. Either one can become the leader again, and
it may have stored a batch that it never confirmed. The forwarder sees only the leader's offset.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import mpqueue
from instruments import size
from mpqueue import reader
from mpqueue._core.forward_state import StateFile
from mpqueue.forward import (
    Forwarder,
    Record,
    RecordRefused,
    SinkChanged,
    SinkRefused,
    SinkUnavailable,
)
from mpqueue.forward.sink import WriteConflict
from test_forward_model import LABEL, SMALL, Broker, Killed, World, event, simulation


class Cluster(Broker):
    """A broker that remembers every state of its stream."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.histories: list[list[Record]] = [[]]
        self.rejects = b""  # The kind of item that the current leader rejects.
        self.failure: type[BaseException] | None = None  # Is raised after a commit.
        self.healthy_until = 0  # The length of `histories` up to which commits are confirmed.

    def write(self, batch: Sequence[Record]) -> int:
        if not (good := list(itertools.takewhile(lambda x: x.body[:3] != self.rejects, batch))):
            raise RecordRefused("rejected")
        accepted = super().write(good)
        self.histories.append(self.stream.copy())
        if self.failure and len(self.histories) > self.healthy_until:
            raise self.failure("the leader has crashed")
        return accepted


class ClusterWorld(World):
    """Items of the kind "mid" are delayed until the event `wait`."""

    def __init__(self, directory: Path, options: dict[str, Any]) -> None:
        super().__init__(directory, options)
        self.broker: Cluster = Cluster(self)
        self.delayed: set[bytes] = set()
        self.counted: set[bytes] = set()  # The missing items that a reported loss has covered.
        self.refusals = self.unreported = 0
        self.heartbeat = lambda: None
        self.full = ""  # "queue" if moves fail, or "disk" if the ledger cannot grow either.

    def put(self, kinds: list[str], size: int = 10) -> None:
        for kind in kinds:
            self.accepted.append(label := b"%b%05d" % (kind.encode(), len(self.accepted)))
            self.queue.put(label + bytes(size), delay=1e-6 if kind in ("mid", "due") else None)
            if kind == "mid":
                self.delayed.add(label)

    def wait(self) -> None:
        self.delayed.clear()

    def fill(self, what: str) -> None:
        self.full = what

    def promote(self, history: int, rejects: bytes = b"") -> None:
        histories = self.broker.histories
        self.broker.stream[:], self.broker.rejects = histories[history % len(histories)], rejects
        self.retained &= not rejects

    def run(self, failure: str = "", batch: int = 512, after: int = 0) -> None:
        """Run a forwarder. With `failure`, `after` writes succeed, and one more is unconfirmed."""

        def reserve_many(consumer: Any, *arguments: Any, **options: Any) -> list[Any]:
            while items := reserve(consumer, *arguments, **options):
                held.extend(items)
                if ready := [item for item in items if item.body[:LABEL] not in self.delayed]:
                    return ready
            return []

        def write_file(file: StateFile, data: bytes, offset: int) -> bool:
            return not offset and write(file, data, offset)

        reserve, write, held = mpqueue.Consumer.reserve_many, StateFile._write, []
        self.broker.failure = {"": None, "outage": SinkUnavailable}.get(failure, Killed)
        self.broker.healthy_until = len(self.broker.histories) + after
        with contextlib.ExitStack() as stack:
            patch = stack.enter_context
            patch(mock.patch.object(mpqueue.Consumer, "reserve_many", reserve_many))
            patch(mock.patch("mpqueue._sinks.offsets._FULL_RETRY_S", 0.005))
            if self.full:
                patch(mock.patch.object(mpqueue.Consumer, "requeue", side_effect=mpqueue.Full("")))
            if self.full == "disk":
                patch(mock.patch.multiple(StateFile, _write=write_file, _rewrite=lambda file: None))
            if failure == "power cut":
                patch(mock.patch.object(StateFile, "close", close_without_syncing))
            try:
                self.attempt(batch)
            except Killed:
                if failure == "power cut":
                    self.state_file.write_bytes(self.synced)
                    (self.paths[-1] / "progress").write_bytes(self.synced[:512])
                    self.reboot()
            except (SinkUnavailable, mpqueue.Full):
                pass

    def attempt(self, batch: int, acked: Any = None) -> None:
        options = {"batch": batch, "retry_timeout": 0, "acked": acked}
        forwarder = Forwarder(self.queue, self.broker, on_warning=lambda text: None, **options)
        try:
            forwarder.run(once=True, heartbeat=self.heartbeat)
        except SinkRefused as error:
            # The ledger can lack the leader's last item. The forwarder then stops, which is safe.
            if "never sent" not in str(error) and "no record of sending" not in str(error):
                raise
            self.refusals += 1
            if not acked:
                self.attempt(batch, "skip")
            return
        except (Killed, SinkUnavailable, mpqueue.Full):
            # A later run reports this loss, and a failover may have brought the items back by then.
            if forwarder.lost > self.unreported:
                self.counted |= self.missing()
            self.unreported = forwarder.lost
            raise
        missing = self.missing() - self.counted
        assert len(missing) <= forwarder.lost, f"the loss of {missing} was not counted"
        assert not (missing and self.retained), "a retained item was not resent"
        self.counted |= missing
        self.lost, self.unreported = self.lost + forwarder.lost, 0
        assert len(self.missing()) <= self.lost

    def missing(self) -> set[bytes]:
        with reader.inspect(self.paths[-1]) as view:
            others = [*view.items(), *self.queue.dead, *self.broker.stream]
            return set(self.accepted) - self.consumed - {each.body[:LABEL] for each in others}

    def undo_acks(self, *during: tuple[Any, ...]) -> None:
        """Let a power cut undo the acks of some events, including those of another consumer."""
        self.queue.checkpoint()
        path, consumed = self.paths[-1], self.consumed.copy()
        cursor, segments = (path / "cursor").read_bytes(), sorted(path.glob("segment-*"))
        self.play(*during)
        self.queue.close()
        if segments == sorted(path.glob("segment-*")):
            (path / "cursor").write_bytes(cursor)
            self.consumed = consumed
        self.reboot()

    def play(self, *events: tuple[Any, ...] | None) -> None:
        for name, *arguments in filter(None, events):
            getattr(self, name)(*arguments)

    def verify(self) -> None:
        self.play(("wait",), ("fill", ""), ("run",))
        while len(self.queue) and not self.refusals:  # A postponed item is not ready at once.
            self.run()


def close_without_syncing(file: StateFile, reported: bool = False, close: Any = StateFile.close):
    if not reported:
        file._saved = None
    close(file, reported=reported)


FAILURES = ["outage", "kill", "power cut"]
RUN = event(
    "run",
    st.sampled_from(["", "", *FAILURES]),
    st.sampled_from([512, 512, 2]),
    st.sampled_from([0, 0, 1]),
)
ROUND = st.tuples(
    event(
        "put",
        st.lists(st.sampled_from(["now", "now", "mid", "mid", "due", "odd"]), max_size=5),
        st.sampled_from([10, 40_000]),
    ),
    event("fill", st.sampled_from(["queue", "queue", "disk", ""])),
    RUN,
    st.sampled_from([("wait",), ("wait",), ("redrive",), ("reboot",), None]),
    event("promote", st.integers(-4, 2), st.sampled_from([b"", b"", b"odd"])),
    RUN | event("undo_acks", st.sampled_from([("run",), ("consume", ["ack"])]), RUN),
    event("promote", st.integers(-4, 2)),
)


@pytest.mark.parametrize(
    "examples",
    [
        3,
        pytest.param(size(150, full=600), marks=[pytest.mark.exhaustive, pytest.mark.timeout(900)]),
    ],
)
def test_every_history_accounts_for_every_item(examples: int) -> None:
    @settings(max_examples=examples, phases=[Phase.generate])
    @given(st.sampled_from([{"retain": 3600}, {}, SMALL]), st.lists(ROUND, min_size=1, max_size=3))
    def check(options: dict[str, Any], rounds: list[tuple[Any, ...]]) -> None:
        with simulation(options, ClusterWorld) as world:
            world.play(*itertools.chain(*rounds))
            world.verify()

    check()


@pytest.mark.parametrize(
    ("full", "failure", "later"),
    [("queue", "outage", "now"), ("disk", "kill", "due"), ("queue", "power cut", "due")],
)
def test_an_item_that_an_unconfirmed_batch_passed_over_survives_a_failback(
    full: str, failure: str, later: str
) -> None:
    with simulation({}, ClusterWorld) as world:
        # Put the items during the run. A batch that passes over older items is synced anyway.
        puts = iter([["now", "mid", later]])
        world.heartbeat = lambda: world.put(next(puts, []))
        world.play(("fill", full), ("run", failure, 1, 1))
        assert len(world.broker.stream) == 2
        world.play(("wait",), ("promote", 1), ("run",), ("promote", 2))
        world.verify()
        assert (world.missing(), world.lost, world.refusals) == (set(), 0, 0)


def test_a_dead_letter_that_a_power_cut_has_undone_survives_a_failback() -> None:
    with simulation({}, ClusterWorld) as world:
        world.play(("put", ["now", "odd", "now"]), ("promote", 0, b"odd"))
        world.undo_acks(("run", "kill", 512, 1))
        world.queue.dead.purge()
        world.play(("promote", 1), ("run",), ("promote", 2))
        world.verify()
        assert (world.missing(), world.lost) == (set(), 0)


@pytest.mark.parametrize("full", ["queue", "disk"])
@pytest.mark.parametrize("failure", ["outage", "power cut"])
def test_a_failed_batch_does_not_stall_a_full_queue_of_due_items(full: str, failure: str) -> None:
    with simulation({}, ClusterWorld) as world:
        world.play(("put", ["due"] * 5), ("fill", full), ("run", failure, 2))
        world.play(("promote", 0), ("run",))
        assert [record.body for record in world.broker.stream] == world.accepted


@pytest.mark.parametrize("later", [[], ["now"]], ids=["idle", "later items"])
def test_a_leader_that_ends_at_an_item_that_was_counted_as_lost_is_accepted(
    later: list[str],
) -> None:
    with simulation({}, ClusterWorld) as world:
        world.play(("put", ["now"] * 3), ("run", "", 1), ("reboot",), ("promote", 1))
        world.play(("put", later), ("run",), ("promote", 3))
        world.verify()
        assert (world.missing(), world.lost, world.refusals) == (set(), 2, 0)


def test_a_batch_that_no_server_stored_keeps_its_order() -> None:
    with simulation({}, ClusterWorld) as world:
        world.play(("put", ["now", "mid", "now"]), ("reboot",))
        with mock.patch.object(world.broker, "write", side_effect=WriteConflict("changed")):
            world.run()
        world.run()
        assert [record.body for record in world.broker.stream] == world.accepted[::2]


def test_a_complete_replica_at_a_new_address_clears_a_suspected_loss() -> None:
    with simulation({}, ClusterWorld) as world:
        world.play(("put", ["now"] * 3), ("run",))
        answers = [world.broker.end(), SinkChanged("two primaries"), SinkChanged("two primaries")]
        forwarder = Forwarder(world.queue, world.broker, retry_timeout=0)
        changing = mock.patch.object(world.broker, "last_offset", side_effect=answers)
        with changing as check, pytest.raises(SinkChanged):
            forwarder.run(heartbeat=check)
        assert forwarder.missing == 3
        world.broker.name = "second address"
        world.verify()
        assert (world.lost, len(world.broker.stream)) == (0, 3)
