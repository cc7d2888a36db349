"""Rolling the queue's disk back does not hide a later loss or dead letter.

This model extends `test_forward_model` with disk snapshots and a broker that stores omissions.
"""

import itertools
import shutil
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

from forward_rig import snapshot_before_an_ack
from instruments import size
from mpqueue import Consumer, Full
from mpqueue._model.forwarding.omissions import MAX_OMISSIONS
from mpqueue.forward import Forwarder, Record, SinkLost, SinkRefused
from mpqueue.forward.sink import BaseSink
from test_forward_model import (
    BATCHES,
    OPTIONS,
    PUT,
    RECORDS,
    ROUND,
    SMALL,
    Broker,
    World,
    event,
    simulation,
)
from test_logd_model import LogWorld


class RecordingBroker(Broker, BaseSink):
    """A broker whose omissions are rolled back together with its records."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.texts: dict[int, list[tuple[int, str]]] = {}

    @property
    def history(self) -> list[tuple[int, str]]:
        """Each text that was saved for the current stream, with the stream's length at the time."""
        return self.texts.setdefault(id(self.stream), [])

    def _load_omissions(self) -> str:
        return self.history[-1][1] if self.history else ""

    def _save_omissions(self, text: str) -> None:
        self.history.append((len(self.stream), text))
        self.world.step(may_fail=True)

    def roll_back(self, records: int) -> None:
        super().roll_back(records)
        self.history[:] = [each for each in self.history if each[0] <= len(self.stream)]

    def replicate(self) -> Callable[[], None]:
        def promote() -> None:
            promote_records()
            history[:] = replica

        promote_records, history, replica = super().replicate(), self.history, self.history.copy()
        return promote


class SnapshotWorld(World):
    def __init__(self, directory: Path, options: dict[str, Any]) -> None:
        super().__init__(directory, options)
        self.broker = RecordingBroker(self)

    def remove(self, how: str, items: int) -> None:
        """Make up to `items` items leave their positions without being sent. See `REMOVALS`."""
        if how == "purge":
            self.queue.purge()
        elif how == "purge during a run":

            def discard_once(consumer: Consumer[Any], *arguments: Any, **options: Any) -> Any:
                if limits:  # A purge discards the items in steps, and a batch can follow each.
                    consumer._discard_until(self.queue.stats().floor + limits.pop())
                return reserve(consumer, *arguments, **options)

            reserve, limits = Consumer.reserve_many, [items]
            with mock.patch.object(Consumer, "reserve_many", discard_once):
                self.settle()
        elif how in ("ack", "dead", "redrive"):
            self.consume(["ack" if how == "ack" else "dead"] * items)
            if how == "redrive":
                self.redrive()
        else:
            with self.queue.consumer() as consumer:
                reserved = consumer.reserve_many(2 * items + 1, timeout=0)
                with suppress(Full):
                    for item in reserved[1::2]:
                        consumer.requeue(item) if how == "requeue" else item.ack()
                for item in reserved:
                    if not item.settled:
                        item._unreserve()

    def revert_disk(
        self, step: int, batch: int, removed: int, records: int, how: str = "dead"
    ) -> None:
        """Take a snapshot during or after a run, lose or remove items, and return to it."""
        self.forward({step: "kill"}, batch)
        self.queue.checkpoint()
        copy = shutil.copytree(self.paths[-1], self.directory / f"snapshot{len(self.paths)}")
        before = self.lost, self.exactly_lost, self.consumed.copy()
        self.remove(how, removed)
        self.settle()
        self.roll_back(records)
        self.forward({}, batch)
        # The snapshot must account for the later losses and removals.
        self.lost, self.exactly_lost, self.consumed = before
        self.paths.append(copy)
        self.synced, self.exact = self.state_file.read_bytes(), False
        self.reboot()

    def verify_after_rollback(self) -> None:
        try:
            self.settle()
        except SinkRefused as error:  # The sink is ahead of the snapshot.
            if "another --name" not in str(error):
                raise
            self.name, self.answer = "restarted", "resend"
            self.used.add((self.broker.server, self.name))
        self.verify()

    def stored(self) -> list[bytes]:
        return [record.body for record in self.broker.stream]


TWELVE = ("put", ["now"] * 12, 20_000)
REMOVALS = ["ack", "ack out of order", "dead", "redrive", "requeue", "purge", "purge during a run"]
REVERT = event(
    "revert_disk",
    st.integers(0, 12),
    BATCHES,
    st.integers(0, 3),
    st.just(0) | RECORDS,
    st.sampled_from(REMOVALS),
)


@pytest.mark.extended
@pytest.mark.parametrize(
    "examples",
    [3, pytest.param(size(20, full=100), marks=[pytest.mark.exhaustive, pytest.mark.timeout(900)])],
)
def test_every_item_is_accounted_for_after_a_disk_rollback(examples: int) -> None:
    @settings(max_examples=examples, phases=[Phase.explicit, Phase.generate])
    @given(st.sampled_from(OPTIONS), st.lists(ROUND, max_size=2), st.tuples(PUT, REVERT))
    @example(SMALL, [], (TWELVE, ("revert_disk", 12, 3, 0, 11)))
    def check(options: dict[str, Any], rounds: list[Any], last: tuple[Any, ...]) -> None:
        with simulation(options, SnapshotWorld) as world:
            for name, *arguments in filter(None, itertools.chain(*rounds, last)):
                getattr(world, name)(*arguments)
            world.verify_after_rollback()

    check()


@pytest.mark.parametrize(("dead", "records"), [(3, 0), (0, 11)], ids=["dead letters", "loss"])
def test_only_the_omitted_items_are_sent_again(dead: int, records: int) -> None:
    with simulation(SMALL, SnapshotWorld) as world:
        world.put(*TWELVE[1:])
        world.revert_disk(4, 1, dead, records)
        assert world.stored() != world.accepted
        world.verify()
        assert (sorted(world.stored()), world.lost) == (world.accepted, 0)


@pytest.mark.parametrize("how", ["ack", "ack out of order", "purge during a run"])
def test_an_item_that_left_the_queue_after_the_snapshot_is_sent(how: str) -> None:
    with simulation({}, SnapshotWorld) as world:
        world.put(["now"] * 12, 10)
        world.revert_disk(4, 1, 3, 0, how)
        world.verify()
        assert (sorted(world.stored()), world.lost) == (world.accepted, 0)


@pytest.mark.extended
def test_a_kill_after_a_merge_of_the_omissions_causes_no_duplicates() -> None:
    def save_and_stop(text: str) -> None:
        save(text)
        if world.broker.stream:
            raise KeyboardInterrupt

    def write(batch: Sequence[Record]) -> int:
        world.broker.prefetch()
        return Broker.write(world.broker, batch)

    with simulation({}, SnapshotWorld) as world:
        world.put(["now"] * 300, 10)
        world.remove("ack out of order", 150)
        save = world.broker._save_omissions
        stopping = mock.patch.multiple(world.broker, _save_omissions=save_and_stop, write=write)
        with stopping, pytest.raises(KeyboardInterrupt):
            world.forward({}, 100)
        world.settle()
        assert world.stored() == world.accepted[::2]


@pytest.mark.extended
@pytest.mark.parametrize(("dead", "records"), [(3, 0), (0, 11)], ids=["dead letters", "loss"])
def test_a_custom_sink_receives_the_unconfirmed_items_again(dead: int, records: int) -> None:
    with simulation(SMALL, SnapshotWorld) as world:
        world.broker = Broker(world)
        world.put(*TWELVE[1:])
        world.revert_disk(4, 1, dead, records)
        assert world.stored() != world.accepted
        world.verify()
        assert (set(world.stored()), world.lost) == (set(world.accepted), 0)


def test_a_custom_sink_receives_the_confirmed_items_that_it_later_lost() -> None:
    with simulation(SMALL, SnapshotWorld) as world:
        world.broker = Broker(world)
        world.put(*TWELVE[1:])
        world.revert_disk(5, 512, 0, 11)
        assert len(world.stored()) < len(world.queue) == 12
        world.verify()
        assert (set(world.stored()), world.lost) == (set(world.accepted), 0)


@pytest.mark.extended
@pytest.mark.parametrize("damage", ["end", "middle", "emptied twice"])
def test_logd_writes_the_queued_items_that_the_log_later_lost(damage: str) -> None:
    with simulation({}, LogWorld) as world:
        world.exact = False
        world.put(["now"] * 5, 0)
        with snapshot_before_an_ack(world.queue) as snapshot:
            world.write()
        assert (len(world.lines()), len(world.queue)) == (3, 5)
        if damage == "end":
            world.consume(["ack"] * 3)
            world.log.write_bytes(world.accepted[0] + b"\n")
        elif damage == "middle":
            world.write()
            world.log.write_bytes(world.log.read_bytes().replace(world.accepted[1] + b"\n", b""))
        else:
            world.empty(with_checkpoint=False)
            world.empty(with_checkpoint=False)
        reclaimed = mock.patch("mpqueue.forward.history.missing_records", return_value=())
        with reclaimed if damage == "end" else nullcontext():
            world.write()
        assert world.lost
        world.paths.append(snapshot)
        world.lost = 0
        world.reboot()
        world.write()
        assert (set(world.lines()), world.lost) == (set(world.accepted), 0)


def test_a_forgotten_loss_of_acked_items_is_reported_once() -> None:
    with simulation(SMALL, SnapshotWorld) as world:
        world.put(*TWELVE[1:])
        world.revert_disk(0, 512, 0, 11)
        strict = Forwarder(world.queue, world.broker, strict=True, on_warning=lambda text: None)
        strict.check()
        assert strict.missing == 12 - len(world.stored()) > 0
        with pytest.raises(SinkLost, match="snapshot"):
            strict.run(once=True)
        for _ in range(2):
            world.verify()
            assert world.lost == 12 - len(world.stored())


@pytest.mark.extended
def test_merged_omissions_lose_nothing() -> None:
    with simulation({}, SnapshotWorld) as world:
        world.put(["now", "bad"] * (MAX_OMISSIONS + 5) + ["now"], 10)
        world.revert_disk(4, 1, 0, 0)
        world.verify()


@pytest.mark.extended
@pytest.mark.parametrize("step", range(10, 19, 2))
@pytest.mark.parametrize("has_progress", [False, True])
def test_a_power_cut_after_a_rejection_causes_no_duplicates(step: int, has_progress: bool) -> None:
    with simulation({}, SnapshotWorld) as world:
        world.put(["now", "bad"] + ["now"] * 5, 10)
        world.queue.checkpoint()
        cursor = world.paths[0] / "cursor"
        before = cursor.read_bytes()
        assert world.forward({step: "kill"}, 1)
        world.queue.close()
        cursor.write_bytes(before)
        world.state_file.write_bytes(world.durable)
        if not has_progress:
            (world.paths[0] / "progress").write_bytes(world.durable[:512])
        world.reboot()
        Forwarder(world.queue, world.broker, on_warning=lambda text: None).run(once=True)
        assert world.stored() == [label for label in world.accepted if label[:3] == b"now"]


def test_delayed_items_cost_no_requests_except_two_after_a_reboot() -> None:
    with simulation({}, SnapshotWorld) as world:
        world.put(["bad", "now"], 10)
        world.settle()
        for requests in 0, 0, 2:
            if requests:
                world.reboot()
            before = len(world.broker.history)
            world.put(["now", "far", "due"] * 3, 10)
            world.forward({}, 1)
            assert len(world.broker.history) - before == requests


@pytest.mark.parametrize("returns", [True, False])
def test_the_count_is_an_upper_bound_if_lost_items_return_during_the_run(returns: bool) -> None:
    with simulation({}, SnapshotWorld) as world:
        world.put(["now"] * 5, 10)
        world.reboot_and("settle")
        complete = world.broker.replicate()
        world.roll_back(6)
        failovers = [complete if returns else world.broker.replicate()]

        def fail_over_again() -> None:
            if failovers and len(world.stored()) == 6:
                failovers.pop()()

        world.put(["now"], 10)
        forwarder = Forwarder(world.queue, world.broker, on_warning=len)
        forwarder.run(once=True, heartbeat=fail_over_again)
        assert not failovers and len(world.stored()) == (9 if returns else 6)
        assert (forwarder.lost, forwarder.lost_is_exact) == (3, not returns)
