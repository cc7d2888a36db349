"""No sequence of names and brokers hides the loss of a single stream, such as a failed shard's."""

from collections.abc import Iterator
from random import Random
from typing import Any

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from instruments import size
from mpqueue._core.forward_state import StateFile
from mpqueue.forward import Forwarder, SinkRefused
from test_forward_model import Broker, simulation
from test_storage_model import ANY_OPTIONS, RETAIN, StorageWorld


class NamesWorld(StorageWorld):
    """A broker without receipts, in which each stream can be lost independently."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.broker = Broker(self)
        self.addresses = ["first", "second"]
        self.skipped: list[set[bytes]] = [set(), set()]  # What each server is allowed to lack.
        self.reported: set[bytes] = set()  # What the server lacked after the previous visit.

    def lacking(self) -> set[bytes]:
        server, streams = self.broker.server, self.broker.streams
        stored = {each.body for key in streams if key[0] == server for each in streams[key]}
        return set(self.accepted) - stored - self.skipped[server]

    def forwarder(self, **options: Any) -> Forwarder:
        options.update(name=self.name, trust_backup=True, on_warning=len)
        return Forwarder(self.queue, self.broker, **options)

    def visit(self, server: int, name: str, answer: str = "skip", items: int = 2) -> None:
        moved = self.broker.name != self.addresses[server]
        self.broker.server, self.broker.name, self.name = server, self.addresses[server], name
        try:
            (forwarder := self.forwarder()).run(once=True)
        except SinkRefused as error:
            self.questions += 1
            if "no record of sending" in str(error) and self.lost:
                answer = "skip"  # The sink ends with an item that was counted as lost.
            elif answer == "skip" and (moved or "are gone" in str(error)):
                self.skipped[server] |= set(self.accepted) if moved else self.broker.removed
            (forwarder := self.forwarder(acked=answer)).run(once=True)
        self.lost += forwarder.lost
        # An earlier upper bound does not cover the items that the server still had at that time.
        if not any(key[0] for key in self.broker.streams):  # Only one server was used.
            assert len(self.lacking() - self.reported) <= forwarder.lost, "a loss was not reported"
        self.reported = self.lacking()
        self.put(["now"] * items, 0)
        self.forwarder().run(once=True)
        assert len(self.lacking()) <= self.lost, "a loss was not counted"

    def lose(self, name: str) -> None:
        stream = self.broker.streams.pop((self.broker.server, self.queue.uuid, name), [])
        self.broker.removed.update(each.body for each in stream)

    def move(self, server: int) -> None:
        self.addresses[server] += "x"

    def rewrite(self) -> None:
        file = StateFile(self.queue)
        file._rewrite()
        file.close()

    def verify(self) -> None:
        """Lose each stream in turn. If that loses an item, a check must report it."""
        streams = self.broker.streams
        for key in list(streams):
            stream = streams.pop(key)
            if len(self.lacking()) > self.lost:
                try:
                    (forwarder := self.forwarder()).check()
                    assert forwarder.missing, f"the loss of {key} was not detected"
                except SinkRefused:
                    pass
            streams[key] = stream


def play(events: list[tuple[Any, ...]], options: dict[str, Any] = RETAIN) -> Any:
    with simulation(options, NamesWorld) as world:
        for name, *arguments in [("visit", 0, "a", "resend"), *events]:
            getattr(world, name)(*arguments)
        world.verify()
    return world


def random_events(random: Random) -> Iterator[tuple[Any, ...]]:
    pick = random.choice
    servers, names = pick([[0], [0, 0, 1]]), pick(["ab", "abc"])
    for _ in range(random.randint(3, 8)):
        if random.random() < 0.3:
            yield pick([("lose", pick(names))] * 3 + [("move", pick(servers)), ("use_backup",)])
        if random.random() < 0.3:
            yield ("reboot",)  # Without `retain`, recovery deletes the acked items.
        yield "visit", pick(servers), pick(names), pick(["skip", "skip", "resend"]), pick([0, 2, 2])


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
@settings(max_examples=size(15, full=500), phases=[Phase.generate])
@given(st.randoms(use_true_random=True).map(random_events).map(list), ANY_OPTIONS)
def test_the_loss_of_any_stream_is_detected(
    events: list[tuple[Any, ...]], options: dict[str, Any]
) -> None:
    play(events, options)


A, B, C = (("visit", 0, name) for name in "abc")
CASES = {  # The events, and how often they require --acked.
    "delete a name that was resent": ([(*B, "resend"), ("lose", "a"), B], 1),
    "return": ([B, A, ("rewrite",), B], 1),
    "repair": ([B, ("lose", "a"), (*A, "resend"), B], 2),
    "detour": ([B, ("visit", 1, "b"), B], 2),
    "detour and new address": ([B, ("visit", 1, "b", "resend"), ("move", 0), B], 2),
    "restore and detour": ([("use_backup",), A, ("visit", 1, "a", "resend"), A], 1),
    "return to a lost name": ([(*B, "skip", 0), ("lose", "a"), A], 2),
    "reused name": ([B, ("lose", "a"), (*C, "resend"), A, B], 3),
    "abandon a later name": ([B, C, ("lose", "b"), C], 3),
    "abandon and return": ([B, ("lose", "a"), B, C, B], 3),
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.extended
def test_earlier_streams_are_checked_until_they_are_abandoned(case: str) -> None:
    events, questions = CASES[case]
    world = play(events)
    assert (world.lost, world.questions) == (0, questions)


@pytest.mark.parametrize("later", ["a", "b"])
def test_items_that_were_counted_as_lost_are_reported_again_when_they_are_lost(later: str) -> None:
    with simulation({}, NamesWorld) as world:
        world.visit(0, "a", items=5)
        world.reboot()
        world.visit(0, "b", "resend", items=0)
        world.rewrite()
        world.visit(0, "b", items=0)
        assert (world.lost, world.lacking()) == (5, set())
        del world.broker.streams[0, world.queue.uuid, "a"][2:]
        (forwarder := world.forwarder()).check()
        assert forwarder.missing == 3
        for _ in range(2):
            world.visit(0, later, items=0)
            assert world.lost == 5 + 3


@pytest.mark.extended
@pytest.mark.parametrize("case", ["older name", "same name", "no journal", "torn journal"])
def test_an_outdated_state_file_does_not_drop_a_former_name(case: str) -> None:
    with simulation({}, NamesWorld) as world:
        world.visit(0, "b" if case == "same name" else "a", items=0)
        data = world.state_file.read_bytes()
        world.visit(0, "a")
        world.visit(0, "b")
        if "journal" in case:
            data = world.state_file.read_bytes()[: 512 if case == "no journal" else -1]
        world.state_file.write_bytes(data)
        world.verify()
        if case != "torn journal":  # The intact part of that journal has the former name.
            for _ in range(2):
                with pytest.raises(SinkRefused, match=r"former name.*--acked"):
                    world.forwarder().run(once=True)
                world.rewrite()
            world.forwarder(acked="skip").run(once=True)
        world.forwarder().run(once=True)
