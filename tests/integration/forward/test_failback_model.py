"""No item is lost silently if the broker returns to any state that one of its servers ever had.

After a failover, two servers have different histories. Either one can become the leader again, and
it may have stored a batch that it never confirmed. The forwarder sees only the leader's offset.
A rollback of the queue's disk can also erase the queue's record of what a server received.
"""

import contextlib
import itertools
import shutil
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
from mpqueue.forward.sink import BaseSink, WriteConflict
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

    safe_refusals: tuple[str, ...] = ("never sent", "no record of sending")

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
            except SinkUnavailable, mpqueue.Full:
                pass

    def attempt(self, batch: int, acked: Any = None) -> None:
        options = {"batch": batch, "retry_timeout": 0, "acked": acked}
        forwarder = Forwarder(self.queue, self.broker, on_warning=lambda text: None, **options)
        try:
            forwarder.run(once=True, heartbeat=self.heartbeat)
        except SinkRefused as error:
            # The ledger can lack the leader's last item. The forwarder then stops, which is safe.
            if not any(text in str(error) for text in self.safe_refusals):
                raise
            self.refusals += 1
            if not acked:
                self.attempt(batch, "skip")
            return
        except Killed, SinkUnavailable, mpqueue.Full:
            # A later run reports this loss, and a failover may have brought the items back by then.
            if forwarder.lost > self.unreported:
                self.counted |= self.missing()
            self.unreported = forwarder.lost
            raise
        missing = self.missing() - self.counted
        assert len(missing) <= forwarder.lost, f"the loss of {missing} was not counted"
        assert not (missing and self.retained), "a retained item was not resent"
        if forwarder.lost > len(missing):  # The count may include a second copy of a stored item.
            stored = {each.body: each.offset for each in self.broker.stream}
            records = itertools.chain(*self.broker.histories)
            copies = {x.body for x in records if x.offset > stored.get(x.body, x.offset)}
            missing.update(sorted(copies - self.counted)[: forwarder.lost - len(missing)])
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


class RecordingCluster(Cluster, BaseSink):
    """A cluster in which each state also has a list of omitted items, as in a built-in sink."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.text, self.texts = "", {0: ""}  # The keys are indexes into `histories`.

    def write(self, batch: Sequence[Record]) -> int:
        self.texts[len(self.histories)] = self.text
        return super().write(batch)

    def _load_omissions(self) -> str:
        return self.text

    def _save_omissions(self, text: str) -> None:
        self.text = self.texts[len(self.histories)] = text
        self.histories.append(self.stream.copy())
        self.healthy_until += 1


class RollbackWorld(ClusterWorld):
    """A world in which the queue's disk can return to a snapshot."""

    broker: RecordingCluster
    safe_refusals = ("another --name", "unknown whether they were forwarded")

    def __init__(self, directory: Path, options: dict[str, Any]) -> None:
        super().__init__(directory, options)
        self.broker = RecordingCluster(self)
        self.servers = {"Y": 0}  # The index of each remembered state of the broker.

    def promote(self, history: int, rejects: bytes = b"") -> None:
        super().promote(history, rejects)
        self.broker.text = self.broker.texts[history % len(self.broker.histories)]

    def switch_to(self, server: str, leaving: str, rejects: bytes = b"") -> None:
        self.broker._save_omissions(self.broker.text)
        self.servers[leaving] = len(self.broker.histories) - 1
        self.promote(self.servers.get(server, 0), rejects)

    def erase(self, *during: tuple[Any, ...] | None) -> None:
        """Take a snapshot of the queue, play some events, and return to the snapshot."""
        self.queue.checkpoint()
        copy = shutil.copytree(self.paths[-1], self.directory / f"snapshot{len(self.paths)}")
        before = self.lost, self.unreported, self.counted.copy()
        self.play(*during)
        self.lost, self.unreported, self.counted = before
        self.paths.append(copy)
        self.synced = self.state_file.read_bytes() if self.state_file.exists() else b""
        self.retained = False  # An item cannot be inserted before a server's later items.
        self.reboot()

    def reboot_during_a_batch(self, replica_confirms: bool) -> None:
        """Reboot while only the leader has a batch, use a replica, and return to the leader."""
        self.play(("put", ["now"] * 2), ("switch_to", "Z", "Z"), ("run", "kill"), ("reboot",))
        self.switch_to("Z", "leader")
        with mock.patch.object(self.broker, "write", side_effect=SinkUnavailable("read-only")):
            self.run()
        if replica_confirms:
            self.run()
        self.play(("switch_to", "leader", "Z"), ("run",))

    def attempt(self, batch: int, acked: Any = None) -> None:
        """Count a refusal as a report of the items that are missing at that time."""
        if acked:
            self.lost += len(self.missing() - self.counted)
            self.counted |= self.missing()
        super().attempt(batch, acked)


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
PUT = event(
    "put",
    st.lists(st.sampled_from(["now", "now", "mid", "mid", "due", "odd"]), max_size=5),
    st.sampled_from([10, 40_000]),
)
FILL = event("fill", st.sampled_from(["queue", "queue", "disk", ""]))
ROUND = st.tuples(
    PUT,
    FILL,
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


TO_X, TO_Y = ("switch_to", "X", "Y"), ("switch_to", "Y", "X")
ROLLBACK_ROUND = st.tuples(
    PUT,
    st.just(("put", ["odd", "now"])) | st.just(("put", ["mid", "now"])) | PUT,
    FILL,
    st.none() | RUN,
    event("erase", st.sampled_from([(*TO_X, b"odd"), TO_X]), RUN),
    st.none() | RUN,
    st.sampled_from([("wait",), ("wait",), ("reboot",), None]),
    st.just(TO_Y) | event("promote", st.integers(-4, 2)),
    RUN,
    st.none() | PUT | st.just(("reboot",)),
    st.none() | RUN,
    st.none() | event("reboot_during_a_batch", st.booleans()),
    st.just(TO_X),
    st.none() | RUN,
)


@pytest.mark.parametrize(
    "examples",
    [
        2,
        pytest.param(size(50, full=600), marks=[pytest.mark.exhaustive, pytest.mark.timeout(900)]),
    ],
)
def test_every_history_accounts_for_every_item_after_a_rollback(examples: int) -> None:
    @settings(max_examples=examples, phases=[Phase.generate])
    @given(st.sampled_from([{}, SMALL]), st.lists(ROLLBACK_ROUND, min_size=1, max_size=2))
    def check(options: dict[str, Any], rounds: list[tuple[Any, ...]]) -> None:
        with simulation(options, RollbackWorld) as world:
            world.play(*itertools.chain(*rounds))
            world.verify()

    check()


ROLLBACKS = {  # The events before the snapshot, and between the rollback and the fail-back.
    "dead letter": ([("put", ["odd", "now"])], []),
    "delayed": ([("put", ["mid", "now"]), ("fill", "queue")], [("wait",)]),
    "unconfirmed on Y": ([("put", ["odd", "now"]), ("run", "outage")], []),
    "second reboot": ([("put", ["odd", "now"])], [("run",), ("put", ["mid"]), ("reboot",)]),
    "full disk": ([("put", ["odd", "now"]), ("fill", "disk")], [("run", "kill")]),
}


@pytest.mark.parametrize("case", ROLLBACKS)
def test_a_failback_to_a_history_that_a_rollback_has_erased_is_refused(case: str) -> None:
    before, after = ROLLBACKS[case]
    with simulation({}, RollbackWorld) as world:
        world.play(("put", ["now"]), ("run",), *before, ("erase", (*TO_X, b"odd"), ("run",)))
        world.play(TO_Y, *after, ("run",), TO_X)
        assert (world.missing(), world.refusals) == ({world.accepted[1]}, 0)
        for _ in range(2):
            with pytest.raises(SinkRefused, match="rolled back to a snapshot at that reboot"):
                Forwarder(world.queue, world.broker, on_warning=len).run(once=True)
        world.verify()  # This run passes --acked skip, which is needed only once.
        world.verify()
        assert world.refusals == 1


@pytest.mark.parametrize("case", ["same reboot", "later reboot", "later reboot without skip"])
def test_accepting_an_unmarked_server_does_not_make_another_one_trusted(case: str) -> None:
    with simulation({}, RollbackWorld) as world:
        world.play(("put", ["odd", "now"]), ("run", "kill"), ("switch_to", "Y", "complete"))
        world.play(("erase", (*TO_X, b"odd"), ("run",)), TO_Y, ("run",))
        if case == "same reboot":
            world.play(("switch_to", "complete", "Y"), ("run",))
        else:
            world.reboot_during_a_batch(case == "later reboot")
        assert (world.missing(), world.refusals) == (set(), "without skip" not in case)
        world.play(TO_X)
        with pytest.raises(SinkRefused, match="rolled back to a snapshot at that reboot"):
            Forwarder(world.queue, world.broker).run(once=True)


def test_a_reboot_is_recorded_while_a_sink_without_marks_is_used() -> None:
    with simulation({}, RollbackWorld) as world:
        world.play(("run",), ("put", ["odd", "now"]), ("erase", (*TO_X, b"odd"), ("run",)))
        other = Broker(world)
        other.name, other.server = "another sink", 1
        Forwarder(world.queue, other, acked="skip", on_warning=len).run(once=True)
        with pytest.raises(SinkRefused, match="rolled back to a snapshot at that reboot"):
            Forwarder(world.queue, world.broker).run(once=True)


def test_a_failback_is_refused_if_it_affects_only_a_former_name() -> None:
    with simulation({}, RollbackWorld) as world:
        world.play(("put", ["odd", "now"]), ("erase", (*TO_X, b"odd"), ("run",)), TO_Y, ("run",))
        former, broker = world.broker.stream, world.broker
        Forwarder(world.queue, broker, name="b", acked="skip", on_warning=len).run(once=True)
        broker.stream = former
        world.play(TO_X)
        with pytest.raises(SinkRefused, match="rolled back to a snapshot at that reboot"):
            Forwarder(world.queue, broker).run(once=True)
        Forwarder(world.queue, broker, acked="skip", on_warning=len).run(once=True)
        Forwarder(world.queue, broker).run(once=True)


def test_an_item_that_one_server_has_omitted_is_not_acked_because_another_has_it() -> None:
    with simulation({}, RollbackWorld) as world:
        world.play(("put", ["odd", "now"]), ("run", "outage"), ("erase", (*TO_X, b"odd"), ("run",)))
        world.play(("fill", "queue"), ("run",), TO_Y, ("run",), TO_X)
        world.play(("fill", ""), ("run",))
        assert (world.missing(), world.lost) == (set(), 0)


def test_a_reboot_with_a_backlog_costs_one_request_and_no_duplicates() -> None:
    with simulation({"retain": 3600}, RollbackWorld) as world:
        world.play(("put", ["now"] * 2), ("run",), ("put", ["now"] * 4), ("reboot",))
        world.play(("run", "outage", 1), ("run", "", 1))
        assert len(world.broker.histories) == 1 + 1 + 1 + 4
        for history in range(7):  # Each earlier state can belong to a lagging replica.
            world.play(("promote", history), ("run",))
            assert [record.body for record in world.broker.stream] == world.accepted
        assert (world.lost, world.refusals) == (0, 0)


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


@pytest.mark.parametrize("power_cut", [False, True])
def test_a_later_loss_does_not_hide_one_that_a_rollback_has_erased(power_cut: bool) -> None:
    def lose(item: int, keeping: int) -> None:
        """Roll the stream back, and resend every item except `item`."""
        records = world.broker.stream[keeping:]
        del world.broker.stream[keeping:]
        resendable = [each for each in records if each.body != world.accepted[item]]
        with mock.patch("mpqueue.forward.history.missing_records", return_value=resendable):
            world.run()

    with simulation({}, RollbackWorld) as world:
        world.lose = lose
        # After a power cut, the ledger lists the items only as presumed sent.
        run = ("run", "power cut", 1, 3) if power_cut else ("run",)
        world.play(("put", ["now"] * 4), run, ("run",), ("switch_to", "Y", "Y"))
        world.play(("erase", ("lose", 1, 1)), TO_Y, ("lose", 2, 2), TO_X)
        assert (world.missing(), world.lost) == ({world.accepted[1]}, 1)
        for _ in range(2):
            world.run()
            assert world.lost == 2
