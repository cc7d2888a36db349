"""Every accepted item is stored by the broker, queued, a dead letter, or counted as lost.

Hypothesis runs the real forwarder on a real queue against an in-memory broker. It combines broker
rollbacks, outages, kills, power cuts, restored backups, option changes, changes of the address or
name, and the loss or rollback of the state file.
"""

import contextlib
import itertools
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import mpqueue
from instruments import exhaustive, size
from mpqueue import reader
from mpqueue._core import forward_state
from mpqueue._core.forward_state import StateFile
from mpqueue._model.forwarding import forward_file
from mpqueue._util.backoff import Backoff
from mpqueue.forward import (
    Forwarder,
    Record,
    RecordRefused,
    SinkChanged,
    SinkLost,
    SinkRefused,
    SinkUnavailable,
    Source,
)
from mpqueue.forward.reconcile import Reconciler

SMALL = {"segment_size": 1 << 16}
RETAINED = [{"retain": 3600}, {**SMALL, "retain": 3600}]
OPTIONS = [SMALL, {}, *RETAINED, {**SMALL, "max_segments": 8, "retain": 3600}]
CHANGES = [{"retain": 0}, {"retain": 3600}, {"keep_segments": 0}, {"max_attempts": 2}]
LABEL = 8  # Each body begins with its kind and a unique number.
DELAYS = {"due": 1e-6, "far": 3600}
BOOTS = itertools.count()
MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # Power cuts are simulated.


class Killed(BaseException):
    """Stops a run. The test then undoes what the forwarder wrote while it was exiting."""


class Broker:
    """A sink that keeps one stream for each source and injects the faults that `World` plans."""

    def __init__(self, world: World) -> None:
        self.name = "first address"
        self.world = world
        self.server = 0
        self.streams: dict[tuple[int, str, str], list[Record]] = {}
        self.stream: list[Record] = []
        self.removed: set[bytes] = set()
        self.returned: set[bytes] = set()  # The lost records that a failover has brought back.
        self.removals = 0
        self.trimmed: set[tuple[int, int]] = set()
        self.limit = 1 << 30

    def open(self, source: Source) -> None:
        self.stream = self.streams.setdefault((self.server, source.uuid, source.name), [])

    def last_offset(self) -> tuple[int, int] | None:
        self.expected = self.end()
        return self.expected

    def end(self) -> tuple[int, int] | None:
        return self.stream[-1].offset if self.stream else None

    def write(self, batch: Sequence[Record]) -> int:
        self.world.step(may_fail=True)
        if self.end() != self.expected:
            raise SinkChanged("the stream has changed")
        good = list(itertools.takewhile(lambda each: each.body[:3] != b"bad", batch[: self.limit]))
        if not good:
            raise RecordRefused("bad")
        offsets = [self.end() or (0, 0), *(each.offset for each in good)]
        assert offsets == sorted(set(offsets))
        self.stream += [each._replace(body=each.body[:LABEL]) for each in good]
        self.expected = self.end()
        self.world.step(may_fail=True)
        return len(good)

    def close(self) -> None:
        pass

    def roll_back(self, records: int) -> None:
        for _ in range(records):
            if self.stream and self.end() not in self.trimmed:
                self.removed.add(self.stream.pop().body)
                self.removals += 1

    def replicate(self) -> Callable[[], None]:
        """Copy the stream to a replica, and return a function that promotes that replica."""

        def promote() -> None:
            current, copied = ({each.body for each in part} for part in (stream, replica))
            self.returned |= copied - current
            self.removed |= current - copied
            self.removals += sum(each not in replica for each in stream)
            stream[:] = replica

        stream, replica = self.stream, self.stream.copy()
        return promote


class World:
    """A queue and a broker, with a record of what must have happened to each item."""

    def __init__(self, directory: Path, options: dict[str, Any]) -> None:
        self.directory = directory
        self.paths = [directory / "spool"]
        self.queue = mpqueue.Queue(self.paths[0], **options)
        self.broker = Broker(self)
        self.accepted: list[bytes] = []
        self.consumed: set[bytes] = set()
        self.postponed: set[bytes] = set()  # Items that were put with a delay keep a retry delay.
        self.name = "orders"
        self.lost = self.exactly_lost = 0
        self.lineage: list[list[Record]] = []  # The streams of the queues that were backed up.
        self.retained = options in RETAINED
        self.exact = True  # False once an event has made duplicates legitimate.
        self.redriven = False
        self.used = {(0, self.name)}
        self.answer: str | None = None  # The operator's choice if the forwarder asks for one.
        self.faults: dict[int, str] = {}
        self.steps = 0
        self.synced = self.at_kill = b""

    @property
    def state_file(self) -> Path:
        return self.paths[-1] / forward_file.NAME

    def step(self, may_fail: bool = False) -> None:
        self.steps += 1
        fault = self.faults.pop(self.steps, None)
        if fault == "kill":
            self.faults.clear()
            self.at_kill, self.durable = self.state_file.read_bytes(), self.synced
            raise Killed
        if fault == "rollback":
            self.broker.roll_back(3)
        if fault == "outage" and may_fail:
            raise SinkUnavailable("outage")

    # ---- Events

    def put(self, kinds: list[str], size: int) -> None:
        for kind in kinds:
            label = b"%b%05d" % (kind.encode(), len(self.accepted))
            with contextlib.suppress(mpqueue.Full):
                self.queue.put(label + bytes(size), delay=DELAYS.get(kind), timeout=0)
                self.accepted.append(label)

    def forward(self, faults: dict[int, str], batch: int = 512, strict: bool = False) -> bool:
        """Run a forwarder, and return whether it was killed."""
        self.faults, self.steps = dict(faults), 0
        warnings: list[str] = []
        options = {"name": self.name, "batch": batch, "strict": strict, "retry_timeout": 60}
        create = partial(Forwarder, self.queue, self.broker, on_warning=warnings.append)
        forwarder = create(**options)
        try:
            try:
                forwarder.run(once=True)
            except SinkRefused as error:
                if "--acked resend" not in str(error):
                    raise
                # Skipping is correct only on the first run, or for a sink that was never used.
                first_run = not self.broker.removed and not any(self.broker.streams.values())
                options["acked"] = self.answer or ("skip" if first_run else "resend")
                if "former name" in str(error):  # Only another name can receive the lost items.
                    self.name, self.exact = f"repair{len(self.used)}", False
                    self.used.add((self.broker.server, self.name))
                    options.update(name=self.name, acked="resend")
                if "--trust-backup" in str(error) and options["acked"] == "skip":
                    options.update(acked=None, trust_backup=True)
                if "no record of sending" in str(error) and (self.lost or not self.exact):
                    state = forward_file.read(self.paths[-1], self.queue._files_uuid)
                    if self.broker.end() < state.offset:  # It was written off or summarized.
                        options["acked"] = "skip"
                forwarder = create(**options)
                forwarder.run(once=True)
        except Killed:
            self.state_file.write_bytes(self.at_kill)
            return True
        except SinkLost:
            assert strict and not (self.retained and self.exact)
        except mpqueue.Full:
            self.exact = False
            return False  # The next run reports any loss.
        except SinkUnavailable:  # A rollback of the final connection's resend is not retried.
            assert "rollback" in faults.values() and forwarder.resent and forwarder.missing
            return False
        assert not self.exact or not any("at most" in text for text in warnings)
        self.lost += forwarder.lost
        self.exactly_lost += forwarder.lost * forwarder.lost_is_exact
        if len(self.used) == 1:
            assert self.exactly_lost <= self.broker.removals, "an upper bound was reported as exact"
        if self.retained:
            assert forwarder.lost <= 2 * len(self.accepted), "unused sequence numbers were counted"
        return False

    def power_cut(self, step: int, batch: int, kept: str, undo_acks: bool, records: int) -> None:
        """Kill a forwarder, and lose unsynced writes on both sides."""
        self.queue.checkpoint()
        path = self.paths[-1]
        cursor, segments = (path / "cursor").read_bytes(), sorted(path.glob("segment-*"))
        if self.forward({step: "kill"}, batch):
            old, new = self.durable, self.at_kill
            mixed = {"none": old, "header": new[:512] + old[512:], "journal": old[:512] + new[512:]}
            self.state_file.write_bytes(mixed[kept])
            if step % 2:  # The copy of the header reaches the disk independently of the file.
                (path / "progress").write_bytes(old[:512])
            self.exact = False
        self.queue.close()
        plain = all(label[:3] == b"now" for label in self.accepted)
        if undo_acks and plain and segments == sorted(path.glob("segment-*")):
            (path / "cursor").write_bytes(cursor)
        self.reboot()
        if records:
            self.broker.roll_back(records)

    def without_space(self, journal: bool, event: tuple[Any, ...]) -> None:
        """Apply an event while moves fail. If `journal` is true, the ledger cannot grow either."""

        def write(file: StateFile, data: bytes, offset: int) -> bool:
            return not (journal and offset) and original(file, data, offset)

        original, self.exact = StateFile._write, False
        with (
            mock.patch.object(mpqueue.Consumer, "requeue", side_effect=mpqueue.Full("full")),
            mock.patch.multiple(StateFile, _write=write, _rewrite=lambda file: None),
            mock.patch("mpqueue._sinks.offsets._FULL_RETRY_S", 0.01),
        ):
            getattr(self, event[0])(*event[1:])

    def reboot(self) -> None:
        self.queue.close()
        os.environ["MPQ_BOOT_ID"] = f"boot {next(BOOTS)}"
        self.queue = mpqueue.Queue(self.paths[-1])

    def roll_back(self, records: int) -> None:
        self.broker.roll_back(records)

    def trim(self) -> None:
        """Let a reader remove the records. The offset stays, and no rollback goes below it."""
        self.broker.trimmed.update(each.offset for each in self.broker.stream)

    def consume(self, outcomes: list[str]) -> None:
        with self.queue.consumer() as consumer:
            items = consumer.reserve_many(len(outcomes), timeout=0) if outcomes else []
            for item, outcome in zip(items, outcomes, strict=False):
                if outcome == "ack":
                    self.consumed.add(item.body[:LABEL])
                    item.ack()
                elif outcome == "retry":
                    item.nack(3600)
                    if item.body.startswith(b"due"):
                        self.postponed.add(item.body[:LABEL])
                else:
                    item.dead_letter()

    def redrive(self) -> None:
        self.redriven = True
        with contextlib.suppress(mpqueue.Full):
            self.queue.dead.redrive(timeout=0)

    def change(self, options: dict[str, Any]) -> None:
        self.retained &= "retain" not in options or bool(options["retain"])
        self.queue.set_options(**options)

    def limit_writes(self, records: int) -> None:
        self.broker.limit = records

    def switch(self, server: int, name: str, answer: str = "skip") -> None:
        """Forward to a new destination, or return to an earlier one."""
        self.settle()
        self.broker.name += "x" * (server != self.broker.server)
        self.broker.server, self.name = server, name
        if (server, name) in self.used:
            self.exact = False  # The sink also receives the items that went elsewhere.
        else:
            self.answer = answer
            self.exact &= answer == "skip"
        self.used.add((server, name))
        self.settle()
        self.answer = None

    def rename(self, answer: str = "skip") -> None:
        self.switch(self.broker.server, self.name + "x", answer)

    def detour(self, rename: bool, items: int, records: int) -> None:
        """Use another server or name for a while, during which the first one loses records."""
        self.settle()
        server, name, stream = self.broker.server, self.name, self.broker.stream
        fresh = len(self.used)
        self.switch(*((server, f"detour{fresh}") if rename else (fresh, name)))
        self.put(["now"] * items, 10)
        self.settle()
        self.broker.stream = stream
        self.broker.roll_back(records)
        self.broker.stream = []
        self.switch(server, name)

    def respell(self, records: int) -> None:
        """Reach the same broker at another address after it has lost records."""
        self.settle()
        self.broker.roll_back(records)
        self.broker.name += "x"
        self.exact &= len(self.used) == 1  # Skipped items may be resent.
        self.settle()

    def lose_state(self, contents: bytes | None, records: int) -> None:
        self.settle()
        self.broker.roll_back(records)
        if contents is None:
            self.state_file.unlink()
        else:
            self.state_file.write_bytes(contents)
        self.exact = False
        self.answer = "resend"
        # A delayed item below the sink offset would make the forwarder refuse the sink.
        try:
            self.settle()
        except SinkRefused:
            self.name += "y"
            self.used.add((self.broker.server, self.name))
            self.settle()
        self.answer = None

    def use_older_state(self, kill_at: int, items: int, records: int) -> None:
        """Replace the state file with a copy that was made during or after an earlier run."""
        self.forward({kill_at: "kill"}, 3)
        older = self.state_file.read_bytes()
        self.put(["now"] * items, 10)
        self.settle()
        self.state_file.write_bytes(older)
        self.broker.roll_back(records)
        self.exact = False
        self.answer = None if older else "resend"
        self.settle()
        self.answer = None

    def fail_over(self) -> None:
        """Reach the broker at a new address."""
        self.settle()
        self.broker.name += "x"
        self.exact &= len(self.used) == 1
        if len(self.broker.stream) > 1:
            self.broker.roll_back(len(self.broker.stream) // 2)
        self.settle()

    def fail_over_twice(self, lag: int, records: int) -> None:
        """Promote a replica, and then another one that has `records` more of the old records."""
        self.settle()
        self.broker.roll_back(lag)
        promote = self.broker.replicate()
        self.broker.roll_back(records)
        self.put(["now"], 10)
        self.settle()
        promote()
        self.settle()

    def restore(self, outcomes: list[str], records: int, meanwhile: int = 0) -> None:
        """Take a backup, let the original continue for a while, and then switch to the backup."""
        self.settle_origin()
        copy = self.directory / f"backup{len(self.paths)}"
        mpqueue.backup(self.paths[-1], copy)
        consumed, lost = set(self.consumed), self.lost
        self.consume(outcomes)
        self.broker.roll_back(meanwhile)
        self.forward({})
        # The restored queue must account for the losses that only the original has reported.
        self.answer = "resend" if self.lost > lost else "skip"
        self.consumed, self.lost = consumed, lost
        self.lineage.append(self.broker.stream)
        self.queue.close()
        self.paths.append(copy)
        self.queue = mpqueue.Queue(copy)
        self.synced = self.state_file.read_bytes()
        self.exact = self.retained = False  # A backup omits the segments of acked items.
        if records:
            self.broker.roll_back(records)
        self.settle()
        self.answer = None

    def rerun_restored(self, restores: int, runs: int, which: int, records: int) -> None:
        """Lose records of earlier queues only after the restored queue has been forwarded.

        The bits of `which` select the streams, beginning with that of the newest queue.
        """
        self.settle()
        for _ in range(restores):
            self.restore([], 0)
            for _ in range(runs):
                self.put(["now"], 10)
                self.settle()
        own = self.broker.stream
        for number, stream in enumerate([own, *reversed(self.lineage)]):
            self.broker.stream = stream
            self.broker.roll_back(records * (which >> number & 1))
        self.broker.stream = own
        self.settle()

    def reboot_and(self, name: str, *arguments: Any) -> None:
        """Apply an event to a queue that has forwarded items of two epochs."""
        self.settle()
        self.reboot()
        self.put(["now"] * 3, 10)
        getattr(self, name)(*arguments)

    def settle_origin(self) -> None:
        state = forward_file.read(self.paths[-1], self.queue._files_uuid)
        if state is not None and state.name != self.name:
            self.settle()

    def settle(self) -> None:
        self.forward({})
        self.queue.checkpoint()

    # ---- The invariant

    def verify(self) -> None:
        self.settle()
        streams = self.broker.streams.values()
        stored = [record.body for stream in streams for record in stream]
        with reader.inspect(self.paths[-1]) as view:
            queued = {found.body[:LABEL] for found in view.items()}
        dead = {letter.body[:LABEL] for letter in self.queue.dead}
        missing = set(self.accepted) - {*stored, *queued, *dead, *self.consumed}
        assert missing <= self.broker.removed, "an item was acked without being sent"
        # A record that has returned stays counted, and must not hide the loss of another one.
        returned = self.broker.returned if self.exact else set()
        assert len(missing | returned) <= self.lost, "a loss was not counted"
        assert not any(label[:3] == b"far" for label in stored)
        if self.retained:
            assert not missing
        if self.exact and not self.redriven:
            assert {label[:3] for label in queued - self.postponed} <= {b"far"}
            gone = self.broker.removed - set(stored) | self.broker.returned
            assert self.lost <= len(gone), "the count is too high"
            assert len(stored) == len(set(stored))
            assert not (self.retained and self.lost)
            for stream in streams:
                ordinary = [record.body for record in stream if record.body[:3] == b"now"]
                assert ordinary == sorted(ordinary)


@contextlib.contextmanager
def simulation(options: dict[str, Any], kind: type[World] = World) -> Iterator[World]:
    save, sync = StateFile.save, StateFile.sync

    def save_and_step(file: StateFile, state: forward_file.State) -> None:
        save(file, state)
        world.step()

    def sync_and_copy(file: StateFile) -> None:
        sync(file)
        world.synced = world.state_file.read_bytes()

    with (
        tempfile.TemporaryDirectory(dir=MEMORY) as directory,
        mock.patch.multiple(StateFile, save=save_and_step, sync=sync_and_copy),
        mock.patch.multiple(forward_state, SYNC_S=3600, _REWRITE_BYTES=2000),
        mock.patch.dict(os.environ),
        mock.patch.object(Backoff, "next", return_value=0),
    ):
        world = kind(Path(directory), options)
        try:
            yield world
        finally:
            world.queue.close()
            for path in world.paths:
                mpqueue.destroy(path)


def event(name: str, *arguments: st.SearchStrategy[Any]) -> st.SearchStrategy[tuple[Any, ...]]:
    return st.tuples(st.just(name), *arguments)


BATCHES = st.sampled_from([512, 1, 3])
RECORDS = st.sampled_from([1, 2, 5, 11, 1000])
OUTCOMES = st.lists(st.sampled_from(["ack", "retry", "dead"]), min_size=1, max_size=3)
FAULTS = st.dictionaries(
    st.integers(1, 20), st.sampled_from(["kill", "outage", "rollback"]), max_size=3
)
PUT = event(
    "put",
    st.lists(st.sampled_from(["now"] * 4 + ["due", "far", "bad"]), min_size=3, max_size=12)
    | st.just(["now"] * 12)
    | st.just((["far"] + ["now"] * 3) * 6),
    st.sampled_from([20_000, 10]),
)
FORWARD = event("forward", FAULTS, BATCHES, st.booleans())
POWER_CUT = event(
    "power_cut",
    st.integers(1, 20),
    BATCHES,
    st.sampled_from(["none", "header", "journal"]),
    st.booleans(),
    st.just(0) | RECORDS,
)
OTHER = st.one_of(
    event("roll_back", RECORDS),
    event("roll_back", st.integers(1, 30)),
    event("reboot"),
    event("trim"),
    event("consume", OUTCOMES),
    event("redrive"),
    event("change", st.sampled_from(CHANGES)),
    event("limit_writes", st.integers(1, 4)),
    event("rename", st.sampled_from(["skip", "resend"])),
    event("fail_over"),
    event("fail_over_twice", st.just(0) | RECORDS, RECORDS),
    event("respell", RECORDS),
    event("detour", st.booleans(), st.integers(0, 3), RECORDS),
    event("lose_state", st.sampled_from([None, b"", b"corrupt"]), st.just(0) | RECORDS),
    event("use_older_state", st.integers(0, 9), st.integers(0, 6), st.just(0) | RECORDS),
    event("rerun_restored", st.integers(1, 2), st.integers(0, 2), st.integers(1, 7), RECORDS),
    event("restore", OUTCOMES, st.just(0) | RECORDS, st.just(0) | RECORDS),
)
ROUND = st.tuples(
    PUT,
    st.none() | OTHER,
    st.one_of(
        FORWARD, FORWARD.map(tuple), POWER_CUT, event("without_space", st.booleans(), POWER_CUT)
    ),
    st.none() | event("roll_back", RECORDS) | OTHER,
)


@pytest.mark.parametrize(
    "examples",
    [3, pytest.param(size(30, full=60), marks=[pytest.mark.exhaustive, pytest.mark.timeout(900)])],
)
def test_every_item_is_accounted_for(examples: int) -> None:
    @settings(max_examples=examples, phases=[Phase.generate])  # Shrinking takes minutes.
    @given(st.sampled_from(OPTIONS), st.lists(ROUND, min_size=1, max_size=5))
    def check(options: dict[str, Any], rounds: list[tuple[Any, ...]]) -> None:
        with simulation(options) as world:
            for name, *arguments in filter(None, itertools.chain(*rounds)):
                getattr(world, name)(*arguments)
            world.verify()

    check()


@pytest.mark.each_value
@pytest.mark.parametrize("options", [{}, {"retain": 3600}], ids=["default", "retain"])
@pytest.mark.parametrize("records", [5, *exhaustive(1000)])
@pytest.mark.parametrize(
    "change",
    [
        ("respell",),
        ("detour", False, 3),
        ("detour", True, 0),
        ("detour", True, 3),
        ("lose_state", None),
        ("use_older_state", 0, 6),
        ("use_older_state", 6, 6),
        ("reboot_and", "lose_state", b"corrupt"),
        ("reboot_and", "rerun_restored", 1, 7, 0b11),
        ("rerun_restored", 2, 1, 0b100),
        ("rerun_restored", 2, 1, 0b011),
    ],
    ids=str,
)
@pytest.mark.extended
def test_a_second_event_does_not_hide_a_loss(
    options: dict[str, Any], records: int, change: tuple[Any, ...]
) -> None:
    with simulation(options) as world:
        world.put(["now"] * 12, 20_000)
        getattr(world, change[0])(*change[1:], records)
        world.verify()


@pytest.mark.parametrize("step", [0, 2], ids=["reported at once", "killed after counting"])
def test_a_loss_with_nothing_to_resend_is_counted_once(step: int) -> None:
    with simulation({}) as world:
        world.put(["now", "due", "bad", "now"], 10)
        world.settle()
        world.reboot()  # Without `retain`, recovery deletes the acked items.
        world.roll_back(1000)
        assert world.forward({step: "kill"}) == bool(step)
        world.verify()
        assert world.lost == 3


@pytest.mark.parametrize("idle", [True, False], ids=["idle", "before the first write"])
def test_a_running_restored_queue_resends_what_the_original_sent(idle: bool) -> None:
    def lose_everything() -> None:
        if not world.broker.removed:
            world.lineage[0].clear()
            world.broker.removed.update(world.accepted)
            world.put([] if idle else ["now"], 10)
        if next(beats) == 2:
            world.queue.seal()

    beats = itertools.count()
    with simulation({"retain": 3600}) as world:
        world.put(["now"] * 5, 10)
        world.settle()
        world.restore([], 0)
        forwarder = Forwarder(world.queue, world.broker, on_warning=lambda text: None)
        with mock.patch("mpqueue.forward.forwarder._IDLE_CHECK_S", 0 if idle else 5):
            forwarder.run(once=not idle, heartbeat=lose_everything)
        assert [record.body for record in world.broker.stream] == world.accepted


@pytest.mark.extended
@pytest.mark.parametrize("backup", [False, True])
def test_an_older_state_file_does_not_hide_a_loss_from_a_backup_or_a_run(backup: bool) -> None:
    with simulation({"retain": 3600}) as world:
        world.put(["now"] * 3, 10)
        world.settle()
        older = world.state_file.read_bytes()
        world.put(["now"] * 3, 10)
        world.settle()
        world.state_file.write_bytes(older)
        world.exact = False
        if backup:
            world.restore([], 2)
        else:
            world.roll_back(2)
        world.verify()


@pytest.mark.parametrize(("records", "receipt"), [(0, 7), (1, ~7)], ids=["same sink", "behind"])
def test_a_new_address_keeps_the_receipt_of_a_stored_record(records: int, receipt: int) -> None:
    with simulation({"retain": 3600}) as world:
        world.broker.receipt = 7  # type: ignore[attr-defined]
        world.put(["now"] * 3, 10)
        world.settle()
        with mock.patch.object(world.broker, "open", wraps=world.broker.open) as opened:
            world.roll_back(records)
            world.broker.name += "x"
            world.settle()
        assert opened.call_args.args[0].receipt == receipt


def test_repeated_failovers_count_each_lost_item_once() -> None:
    with simulation({}) as world:
        world.put(["now"] * 12, 10)
        world.reboot_and("fail_over_twice", 7, 5)
        world.verify()
        assert (world.lost, len(world.broker.returned)) == (9, 5)
        world.roll_back(1000)
        world.verify()
        assert world.lost == world.exactly_lost == 12


def test_a_loss_stays_unreported_if_the_run_fails() -> None:
    def fail() -> None:
        raise SinkRefused("closed")

    with simulation({}) as world:
        world.put(["now"] * 3, 10)
        world.settle()
        world.reboot()
        world.roll_back(1000)
        failing = Forwarder(world.queue, world.broker, on_warning=lambda text: None)
        for _ in range(2):
            with pytest.raises(SinkRefused):
                failing.run(once=True, heartbeat=fail)
            assert failing.lost == 3
        for _ in range(2):
            world.settle()
            assert world.lost == 3


@pytest.mark.extended
@pytest.mark.parametrize("kept", ["none", "header", "journal"])
@pytest.mark.parametrize("records", [0, 1000], ids=["queue only", "queue and broker"])
def test_a_power_cut_that_truncates_the_ledger_loses_nothing(kept: str, records: int) -> None:
    with simulation({"retain": 3600}) as world:
        world.put(["now"] * 12, 10)
        world.power_cut(20, 1, kept, undo_acks=False, records=records)
        world.verify()
        assert ([record.body for record in world.broker.stream], world.lost) == (world.accepted, 0)


@pytest.mark.exhaustive
@pytest.mark.parametrize("journal", [False, True], ids=["full queue", "full disk"])
@pytest.mark.parametrize("kept", ["none", "header"])
@pytest.mark.parametrize("records", [0, 1000])
@pytest.mark.parametrize("cuts", [1, 2])
def test_delayed_items_that_were_sent_in_place_survive_a_power_cut(
    journal: bool, kept: str, records: int, cuts: int
) -> None:
    with simulation({"retain": 3600}) as world:
        world.put(["due"] * 11 + ["far", "now"], 10)
        if cuts == 2:  # The reconstructed ledger has a gap for the delayed items.
            world.without_space(False, ("power_cut", 4, 1, "none", False, 0))
            world.forward({1: "kill"})
        world.without_space(journal, ("power_cut", 20, 1, kept, False, records))
        world.verify()


def test_a_failed_move_is_not_repeated_for_each_item() -> None:
    full = mock.patch.object(mpqueue.Consumer, "requeue", side_effect=mpqueue.Full("full"))
    with simulation({}) as world, full as requeue:
        world.put(["due"] * 20, 10)
        world.verify()
        assert requeue.call_count == 1


def unrecorded_rejections() -> Any:
    """Return a patch that keeps rejections out of the saved ledger, as a full disk can."""
    return mock.patch.object(Reconciler, "withdraw", lambda x, offset: x._file.save(x._file.state))


def test_a_dead_letter_that_is_presumed_sent_is_not_reported_as_an_exact_loss() -> None:
    with simulation({"retain": 3600}) as world:
        world.put(["far", "now", "bad", "now"], 20_000)
        with unrecorded_rejections():
            world.power_cut(10, 1, "header", undo_acks=True, records=0)
        world.verify()


def test_a_kill_during_a_resend_does_not_make_an_upper_bound_exact() -> None:
    with simulation({}) as world:
        world.put(["now", "bad", "now"], 10)
        with unrecorded_rejections():
            world.power_cut(9, 512, "none", undo_acks=False, records=2)
        assert world.forward({4: "kill"})
        world.verify()
        assert world.lost > world.exactly_lost == 0


def test_an_older_state_file_does_not_disown_an_unconfirmed_batch() -> None:
    with simulation({}) as world:
        world.settle()
        older = world.state_file.read_bytes()
        world.put(["now"] * 3, 10)
        with mock.patch.object(Reconciler, "confirm", side_effect=Killed):
            assert world.forward({})
        world.state_file.write_bytes(older)
        world.roll_back(1)
        Forwarder(world.queue, world.broker).run(once=True)
        assert [record.body for record in world.broker.stream] == world.accepted


def test_a_rollback_to_a_delayed_item_that_the_ledger_lost_requires_a_choice() -> None:
    """The queue's files do not show whether this queue or a copy sent the delayed item in place."""
    with simulation({}) as world:
        world.settle()
        world.put(["now", "due", "now"], 10)
        world.without_space(True, ("forward", {4: "kill"}))
        assert (len(world.broker.stream), len(world.queue)) == (3, 3)
        world.settle()
        del world.broker.stream[2:]
        assert world.broker.stream[-1].body.startswith(b"due")
        with pytest.raises(SinkRefused, match="pass --acked skip instead"):
            Forwarder(world.queue, world.broker).run(once=True)
        Forwarder(world.queue, world.broker, acked="skip").run(once=True)
        assert {record.body for record in world.broker.stream} == set(world.accepted)
