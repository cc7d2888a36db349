"""An answer to one question never dismisses another loss, and the operator can always continue.

This model extends `test_names_model` with streams that lose their first record, and with false
alarms. The operator passes --acked skip for every switch, and otherwise only if the error is about
a stream that is intact or was deleted on purpose.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from random import Random
from typing import Any

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from instruments import size
from mpqueue.forward import SinkRefused, Source
from test_forward_model import Broker, simulation
from test_names_model import NamesWorld
from test_storage_model import ANY_OPTIONS, GONE, RETAIN


class Streams(Broker):
    """A sink whose receipt counts the events that may have damaged a stream."""

    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self.alarms: dict[tuple[int, str], int] = {}

    def open(self, source: Source) -> None:
        super().open(source)
        self.source, self.receipt = source, source.receipt

    def last_offset(self) -> tuple[int, int] | None:
        alarms = self.alarms.get((self.server, self.source.name), 0)
        receipt = hash((self.server, *self.source.name.encode(), alarms)) % (1 << 60)
        if self.stream and alarms and self.receipt not in (0, receipt):
            if (choice := self.source.acked()) is None:
                raise SinkRefused(f"the stream {self.source.name} may have a gap")
            if choice == "resend":
                self.stream.clear()
        self.receipt = receipt
        return super().last_offset()


class ChoicesWorld(NamesWorld):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.broker = Streams(self)
        self.resent = 0

    def stream(self, name: str) -> list[Any]:
        return self.broker.streams.get((self.broker.server, self.queue.uuid, name), [])

    def alarm(self, name: str) -> None:
        key = self.broker.server, name
        self.broker.alarms[key] = self.broker.alarms.get(key, 0) + 1

    def damage(self, name: str) -> None:
        self.alarm(name)
        if stream := self.stream(name):
            stream[0] = stream[0]._replace(body=GONE)

    def retire(self, name: str) -> None:
        """Delete the intact stream of a former name on purpose."""
        if name != self.name and self.is_intact(name):
            self.consumed.update(each.body for each in self.stream(name))
            self.stream(name).clear()

    def is_intact(self, name: str) -> bool:
        return all(each.body != GONE for each in self.stream(name))

    def respell(self) -> None:
        self.broker.name += "x"

    def notice(self) -> None:
        with suppress(SinkRefused):
            self.forwarder().check()

    def use(self, name: str, acked: str | None = None) -> None:
        """Answer each error truthfully until a run succeeds, and then send two more items."""
        self.name = name
        for _ in range(10):
            try:
                (forwarder := self.forwarder(acked=acked)).run(once=True)
                break
            except SinkRefused as error:
                self.questions += 1
                self.rewrite()
                gap = re.search(r"the stream (\w) may", text := str(error))
                harmless = self.is_intact(gap[1]) if gap else "previous sink" not in text
                acked = "skip" if harmless and "applies only to" not in text else "resend"
        else:
            pytest.fail("no choice lets the forwarder continue")
        self.lost += forwarder.lost
        self.resent += forwarder.resent
        assert len(self.lacking() - self.consumed) <= self.lost, "a loss was not counted"
        self.put(["now"] * 2, 0)
        self.forwarder().run(once=True)

    def leave(self) -> None:
        """Switch to an empty server, which may lack only the items that the first one has."""
        self.skipped[1] = set(self.accepted) - self.lacking()
        self.broker.server, self.broker.name = 1, "second"

    def lose_ledger(self) -> None:
        self.state_file.unlink()


def play(events: list[tuple[Any, ...]], options: dict[str, Any] = RETAIN) -> Any:
    with simulation(options, ChoicesWorld) as world:
        for name, *arguments in [("use", "a"), *events]:
            getattr(world, name)(*arguments)
    return world


def random_events(random: Random) -> Iterator[tuple[Any, ...]]:
    pick, current = random.choice, "a"
    for _ in range(random.randint(2, 5)):
        for _ in range(random.randint(0, 3)):
            yield pick(["alarm", "damage", "retire"]), pick("abc")
        if random.random() < 0.3:
            yield ("notice",)
        if random.random() < 0.3:
            yield ("reboot",)
        if moved := random.random() < 0.2:
            yield ("respell",)
        previous, current = current, pick("abc")
        yield "use", current, pick(["skip", None]) if moved or current != previous else None


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
@settings(max_examples=size(20, full=200), phases=[Phase.generate])
@given(st.randoms(use_true_random=True).map(random_events).map(list), ANY_OPTIONS)
def test_no_sequence_of_truthful_answers_hides_a_loss(
    events: list[tuple[Any, ...]], options: dict[str, Any]
) -> None:
    play(events, options)


A, B = (("use", name, "skip") for name in "ab")
DAMAGE, NOTICE = ("damage", "a"), ("notice",)
LOSSES = {
    "new name": [DAMAGE, B],
    "new name after an error": [DAMAGE, NOTICE, B],
    "earlier name": [B, DAMAGE, A],
    "new address": [DAMAGE, ("respell",), A],
    "new address and name": [DAMAGE, ("respell",), B],
    "new server": [DAMAGE, NOTICE, ("leave",), A],
    "retired name": [B, ("retire", "a"), ("damage", "b"), B],
    "false alarm": [B, ("alarm", "a"), ("damage", "b"), ("use", "b")],
    "loss after the question": [B, ("alarm", "b"), NOTICE, DAMAGE, B],
    "lost ledger": [DAMAGE, NOTICE, ("lose_ledger",), A],
}


@pytest.mark.extended
@pytest.mark.parametrize("case", LOSSES)
def test_skip_does_not_answer_a_second_question(case: str) -> None:
    world = play(LOSSES[case])
    assert world.lost or world.resent


@pytest.mark.parametrize("first", ["alarm", "retire"])
def test_two_harmless_problems_can_be_skipped_after_both_were_reported(first: str) -> None:
    world = play([B, (first, "a"), ("alarm", "b"), ("use", "b")])
    assert (world.questions, world.lost, world.resent) == (2, 0, 0)


def test_a_false_alarm_can_be_dismissed_before_a_change_of_name() -> None:
    with simulation({}, ChoicesWorld) as world:
        world.use("a")
        world.alarm("a")
        world.name = "b"
        for _ in range(2):
            with pytest.raises(SinkRefused, match=r"applies only to a run with --name a\."):
                world.forwarder(acked="skip").run(once=True)
        for name in "ab":
            world.use(name, "skip")
        assert (world.questions, world.lost, world.resent) == (0, 0, 0)
