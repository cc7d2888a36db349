"""The Redis sink reports trimmed entries only if no consumer group has acked them.

The oracle follows the commands that were issued, using a set of entries for each group. It shares
no code with the sink, and does not use XINFO.
"""

from collections.abc import Iterator
from contextlib import closing
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from brokers import hides_skips
from forward_rig import run_server
from instruments import size
from mpqueue._model.forwarding.ledger import Kind
from mpqueue.forward import open_sink
from mpqueue.forward.record import Source
from mpqueue.forward.sink import SinkRefused
from test_redis_baselines import ledger_of, promote

KEY = "mpq:q:uuid"


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    for running in run_server("redis"):
        with mock.patch.multiple("mpqueue.forward.redis.sink", _ACK_WAIT_S=0, _PENDING_MAX=2):
            yield running


def entry_id(seq: int) -> str:
    return f"0-{seq + 1}" if seq else "0"


def up_to(seq: int) -> set[int]:
    return set(range(1, seq + 1))


@dataclass
class Reader:
    position: int
    has_read: bool = False
    pending: set[int] = field(default_factory=set)
    excluded: set[int] = field(default_factory=set)  # A check saw the group start after these.


class Deployment:
    """A real stream of ten entries, and the oracle for it."""

    def __init__(self, server: Any, client: Any) -> None:
        self.server, self.client = server, client
        self.last = self.trimmed = self.checked = self.receipt = 0
        self.notes = ""
        self.groups: dict[str, Reader] = {}
        self.positions: dict[str, int] = {}  # The positions at the last check.
        self.acked: set[int] = set()
        self.acks: dict[str, set[int]] = {}  # The acks of each group that are not withdrawn.
        self.observed: set[int] = set()  # The entries that were acked before the last check.
        self.uncertain: set[int] = set()  # Some group may have acked these.
        self.overtaken = False
        client.delete(KEY)
        self.check()
        self.put(10)
        self.snapshot()

    def put(self, number: int) -> None:
        for _ in range(number):
            self.last += 1
            self.client.xadd(KEY, {"d": "x"}, entry_id(self.last))
            self.client.xadd(f"mpq-omitted:{{{KEY}}}:last", {"id": entry_id(self.last)}, maxlen=1)

    def create(self, name: str, seq: int) -> None:
        self.destroy(name)
        self.groups[name] = Reader(seq := min(seq, self.last))
        self.client.xgroup_create(KEY, name, entry_id(seq))
        if seq < self.positions.get(name, 0):
            self.check()  # Rewinding leaves no trace after the group has caught up.

    def destroy(self, name: str) -> None:
        if group := self.groups.get(name):
            moved = group.has_read and group.position != self.positions.get(name)
            if moved or self.acked != self.observed:
                self.check()  # Destroying a group erases the evidence of its latest acks.
            self.uncertain |= up_to(group.position) - group.excluded
            self.client.xgroup_destroy(KEY, name)
            del self.groups[name]

    def read(self, name: str, number: int) -> None:
        if group := self.groups.get(name):
            group.has_read = True
            self.overtaken |= max(group.position, self.checked) < self.trimmed
            for _, entries in self.client.xreadgroup(name, "reader", {KEY: ">"}, number or None):
                seqs = [int(each.split(b"-")[1]) - 1 for each, _ in entries]
                group.pending.update(seqs)
                group.position = seqs[-1]

    def ack(self, name: str, after: int) -> None:
        if group := self.groups.get(name):
            for seq in group.pending - up_to(after):
                self.client.xack(KEY, name, entry_id(seq))
                group.pending.remove(seq)
                self.acked.add(seq)
                self.acks.setdefault(name, set()).add(seq)
                self.observed.discard(seq)

    def process(self, name: str, number: int) -> None:
        if group := self.groups.get(name):
            before = group.position
            self.read(name, number)
            self.ack(name, before)

    def trim(self, number: int) -> None:
        if self.overtaken:
            self.check()  # A second trim hides which entries a group has skipped.
        self.trimmed = min(self.trimmed + number, self.last)
        self.client.xtrim(KEY, self.last - self.trimmed, approximate=False)

    def restart(self) -> None:
        self.client.shutdown()
        self.server.process.wait()
        self.server.start()

    def setid(self, name: str, distance: int) -> None:
        """Rewind a group. The checks record its position before and after the move."""
        if group := self.groups.get(name):
            self.check()
            group.position = max(0, group.position - distance)
            group.excluded &= up_to(group.position)
            self.client.xgroup_setid(KEY, name, entry_id(group.position))
            self.check()

    def snapshot(self) -> None:
        self.check()
        self.saved = self.client.dump(KEY), self.last, self.trimmed, deepcopy(self.groups)

    def rollback(self) -> None:
        """Fail over to a replica that has the last snapshot."""
        self.check()
        dump, self.last, self.trimmed, self.groups = deepcopy(self.saved)
        self.client.restore(KEY, 0, dump, replace=True)
        promote(self.client)
        self.acked &= up_to(self.last)
        self.acks = {name: acks & self.acked for name, acks in self.acks.items()}
        for name, group in self.groups.items():
            if group.has_read:  # A group that reappears or moves forward seems to have read.
                group.excluded &= up_to(self.positions.get(name, 0))
        self.check()

    def run_sink(self, choice: str | None) -> str:
        source = Source("uuid", "q", "host", None, receipt=self.receipt, notes=self.notes)
        sink: Any = open_sink(self.server.url)
        with closing(sink):
            sent = ledger_of(self.last, Kind.SENT)
            sink.open(source._replace(sent=sent, acked=lambda *_: choice))
            try:
                sink.last_offset()
            except SinkRefused as error:
                return str(error)
        self.receipt, self.notes = sink.receipt, sink._notes
        self.unknown = any("removed entries" in each for each in sink.unverified)
        return ""

    def check(self) -> int:
        """Compare the sink with the oracle, accept any loss, and return the reported number."""
        positions = {name: group.position for name, group in self.groups.items()}
        if self.positions.keys() - positions.keys():
            self.uncertain |= up_to(max(positions.values(), default=0))
        for name in self.acks.keys() - {"former", *positions}:
            self.acks.setdefault("former", set()).update(self.acks.pop(name))
        for name, group in self.groups.items():  # An entry that is pending again needs a new ack.
            self.acks[name] = self.acks.get(name, set()) - group.pending
        self.acked = set[int]().union(*self.acks.values())
        removed = up_to(self.trimmed) - up_to(self.checked)
        awaited, possible = set[int](), self.uncertain | self.acked
        for group in self.groups.values():
            if not group.has_read:
                group.excluded = up_to(group.position)
            awaited |= (removed - up_to(group.position)) | (removed & group.pending)
            possible |= up_to(group.position) - group.pending - group.excluded
        alarm = self.run_sink(None)
        reported = int(alarm.split()[2]) if alarm else 0
        assert reported <= len(removed - self.acked), "The sink reported acked entries."
        assert alarm or awaited <= possible, "The sink overlooked a proven loss."
        self.uncertain, self.observed = possible, set(self.acked)
        assert not (alarm and self.run_sink("skip"))
        self.positions, self.checked, self.overtaken = positions, self.trimmed, False
        return reported

    def run(self, script: str) -> int:
        for command, *words in map(str.split, script.split(",")):
            getattr(self, command)(*(int(word) if word.isdigit() else word for word in words))
        return self.check()


COMMANDS = [
    *["create {0} {1}", "process {0} {1}", "check"] * 3,
    *["read {0} {1}", "ack {0} {1}", "trim {2}", "put {2}"] * 2,
    *["destroy {0}", "restart", "snapshot"],
    *["setid {0} {2}", "rollback"] * 2,
]
STEPS = st.builds(
    str.format, *map(st.sampled_from, (COMMANDS, "ABC", range(16))), st.integers(1, 5)
)


@pytest.mark.exhaustive
@settings(max_examples=size(15, full=200))
@given(steps=st.lists(STEPS, min_size=12, max_size=30))
def test_reports_agree_with_the_oracle(server: Any, steps: list[str]) -> None:
    with server.client() as client:
        deployment = Deployment(server, client)
        deployment.run(",".join(["create A 0", *steps]))
        while deployment.trimmed < deployment.last:
            deployment.run("trim 4")


LATE = "create B 10, create C 10, check, put 10, process B 10, process C 10"
TAIL = "create B 10, check, put 5, process B 3, snapshot"
CASES = {
    "pending again, but acked by a former group": (
        "create B 0, process B 2, destroy B, setid A 2, read A 2, check, trim 2",
        0,
    ),
    "acked again": ("setid A 2, read A 2, check, ack A 0, trim 2", 0),
    "late group, stream rolled back": (f"{TAIL}, put 1, rollback, trim 10", 8),
    "late group rolled back": (f"{TAIL}, process B 1, rollback, trim 10", 8),
    "late group moved back": (f"{TAIL}, setid B 1, trim 10", 8),
    "late group moved before its start": (f"{TAIL}, setid B 5, trim 7", 5),
    "pending before a rollback": ("snapshot, read A 5, rollback, trim 7", 5),
    "acked before a rollback": ("snapshot, read A 5, ack A 4, put 1, rollback, trim 7", 2),
    "acked after a move": ("read A 5, setid A 5, ack A 0, trim 7", 0),
    "trim rolled back": ("snapshot, process A 5, trim 7, rollback, trim 7", 0),
    "creation rolled back": (f"{TAIL}, create C 0, put 1, rollback, trim 10", 8),
    "several pages": ("process A 3, create B 0, read B 10, trim 10", 5),
    "old removal": ("trim 2, create A 0, snapshot, put 1, rollback", 0),
    "accepted loss": ("trim 5, snapshot, put 1, rollback", 0),
    "two late groups": (f"{LATE}, trim 19", 8),
    "pending": (f"read A 3, process A 5, {LATE}, process A 10, trim 19", 3),
    "recreated": ("create B 0, check, create B 10, check, put 1, process B 1, trim 9", 7),
    "skipped by both": ("create B 0, process B 3, trim 6, process A 1, process B 1", 3),
    "handover": ("create B 2, process B 4, check, process B 4, check, trim 9", 0),
    "restart": ("create B 0, process B 10, restart, check, check, trim 9", 0),
    "destroyed": ("create B 0, process B 10, destroy B, check, trim 9", 0),
    "different pending entries": ("read A 8, create B 0, read B 10, ack B 2, trim 9", 0),
    "replayed": ("create B 10, check, create B 0, process B 10, trim 9", 0),
}


@pytest.mark.parametrize(("script", "lost"), CASES.values(), ids=list(CASES))
@pytest.mark.extended
def test_groups_are_credited_with_their_own_ranges(server: Any, script: str, lost: int) -> None:
    with server.client() as client:
        if hides_skips(client) and script == CASES["skipped by both"][0]:
            pytest.skip("this version of Redis counts skipped entries as read")
        assert Deployment(server, client).run(f"create A 0, process A 2, check, {script}") == lost


@pytest.mark.extended
def test_a_handover_between_two_checks_is_not_a_loss(server: Any) -> None:
    with server.client() as client:
        deployment = Deployment(server, client)
        deployment.run("create idle 0, create A 0, process A 2")
        deployment.process("A", 4)
        deployment.create("B", 6)
        client.xgroup_destroy(KEY, "A")
        deployment.trim(6)
        assert not deployment.run_sink(None)
        deployment.trim(2)
        assert "at least 2 items" in deployment.run_sink(None)


@pytest.mark.parametrize("position", ["0", "$"])
def test_moving_a_group_does_not_hide_its_pending_entries(server: Any, position: str) -> None:
    with server.client() as client:
        deployment = Deployment(server, client)
        deployment.run("create A 0, process A 2, read A 3")
        client.xgroup_setid(KEY, "A", position)
        deployment.trim(5)
        assert "at least 3 items" in deployment.run_sink(None)


def test_entries_beyond_the_observed_pending_ones_are_not_credited(server: Any) -> None:
    with server.client() as client, mock.patch("mpqueue.forward.redis.sink._OBSERVED_MAX", 2):
        assert (
            Deployment(server, client).run("create A 0, snapshot, read A 7, rollback, trim 7") == 7
        )


def test_entries_that_a_group_skips_during_a_check_are_not_credited(server: Any) -> None:
    def overtake(sink: Any, stream: Any) -> Any:
        deployment.trim(6)
        deployment.process("A", 1)
        return client.xinfo_groups(KEY)

    with server.client() as client:
        deployment = Deployment(server, client)
        deployment.run("create A 0, process A 2")
        with mock.patch("mpqueue.forward.redis.sink.RedisStream._groups", overtake):
            assert not deployment.run_sink(None)
        if client.xinfo_groups(KEY)[0]["entries-read"] == 7:
            pytest.skip("this version of Redis counts skipped entries as read")
        assert deployment.check() == 4


@pytest.mark.extended
@pytest.mark.parametrize("steps", ["", "check,", "check, destroy A, create B 0,"])
def test_an_entry_that_is_pending_again_is_not_credited(server: Any, steps: str) -> None:
    with server.client() as client:
        deployment = Deployment(server, client)
        deployment.run("create A 0, read A 5")
        client.xgroup_delconsumer(KEY, "A", "reader")
        assert deployment.run(f"setid A 5, read A 5, {steps} trim 5") == 5


def test_a_deficit_that_has_disappeared_does_not_hide_a_later_skip(server: Any) -> None:
    with server.client() as client:
        if hides_skips(client):
            pytest.skip("this version of Redis counts skipped entries as read")
        deployment = Deployment(server, client)
        deployment.run("create A 0, process A 6")
        client.xgroup_setid(KEY, "A", entry_id(6), entries_read=1)  # A failover lowers the count.
        promote(client)
        assert deployment.run("setid A 6, process A 10, check, put 10, trim 13, process A 7") == 3


@pytest.mark.parametrize("trimmed", [2, 5])
def test_a_possible_skip_across_a_failover_is_unknown(server: Any, trimmed: int) -> None:
    with server.client() as client:
        deployment = Deployment(server, client)
        deployment.run("create A 0, read A 2")
        promote(client)
        assert deployment.run(f"ack A 0, trim {trimmed}, process A 10") == 0
        assert deployment.unknown == (trimmed > 2)


@pytest.mark.parametrize(
    ("versions", "unknown"),
    [
        ({"redis_version": "7.4.0"}, False),
        ({"redis_version": "8.0.0"}, True),
        ({"redis_version": "7.2.4", "valkey_version": "9.1.0"}, True),
    ],
)
def test_a_skip_that_the_server_would_hide_is_unknown(
    server: Any, versions: dict[str, str], unknown: bool
) -> None:
    with server.client() as client:
        info = client.info()
        info.pop("valkey_version", None)
        info.update(versions)
        with mock.patch.object(type(client), "info", return_value=info):
            deployment = Deployment(server, client)
            assert deployment.run("create A 0, process A 2, check, process A 10, trim 5") == 0
        assert deployment.unknown == unknown


@pytest.mark.extended
def test_a_deletion_that_a_group_has_passed_is_unknown(server: Any) -> None:
    with server.client() as client:
        deployment = Deployment(server, client)
        deployment.run("create A 0, process A 2")
        client.xdel(KEY, entry_id(5))
        [(_, entries)] = client.xreadgroup("A", "reader", {KEY: ">"})
        client.xack(KEY, "A", *dict(entries))
        assert (deployment.run_sink(None), deployment.unknown) == ("", True)


@pytest.mark.parametrize("checked", [False, True])
def test_a_restart_that_can_hide_a_skip_causes_a_warning(
    server: Any, caplog: pytest.LogCaptureFixture, checked: bool
) -> None:
    with server.client() as client:
        deployment = Deployment(server, client)
        deployment.run("create A 0, process A 2" + ", process A 5" * checked)
        assert not deployment.run("trim 7, process A 3, restart")
    assert ("cannot verify that the trimmed entries were read" in caplog.text) != checked
