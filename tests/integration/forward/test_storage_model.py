"""Evidence about one address, name or table never hides a loss in another.

This model extends `test_forward_model` with servers that issue the PostgreSQL sink's receipts.
Their offsets outlive their rows, so only a receipt distinguishes a drained table from a lost one.
"""

from collections.abc import Iterator, Sequence
from copy import deepcopy
from pathlib import Path
from random import Random
from typing import Any
from uuid import uuid4

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import mpqueue
from instruments import size
from mpqueue._model.forwarding.messages import Doubt
from mpqueue.forward import Forwarder, Record, SinkRefused, Source
from mpqueue.forward.postgres.receipt import after_write, renew
from mpqueue.forward.sink import BaseSink
from test_forward_model import Broker, Killed, World, simulation

GONE = b""  # The body of a record whose row was removed.
RETAIN = {"retain": 3600}
ANY_OPTIONS = st.sampled_from([{}, RETAIN])


class Tables(Broker, BaseSink):
    """A sink whose servers each store all of their streams in one table."""

    receipt = 0

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.tables = [b"first", b"second"]
        self.nonces: dict[tuple[int, str, str], bytes] = {}  # Each repair stores a new one.
        self.writes: list[list[tuple[list[Record], int]]] = [[], []]  # Undo logs for rollbacks.

    def open(self, source: Source) -> None:
        super().open(source)
        self.receipt, self.acked = source.receipt, source.acked
        self.in_doubt = source.in_doubt
        self.key = self.server, source.uuid, source.name

    def was_replaced(self) -> bool:
        seq, empty = (self.end() or (0, -1))[1], all(each.body == GONE for each in self.stream)
        identity = self.tables[self.server] + self.nonces.get(self.key, b"")
        self.receipt, replaced = renew(self.receipt, identity, b"", seq, empty)
        return replaced

    def last_offset(self) -> tuple[int, int] | None:
        in_doubt, self.in_doubt = self.in_doubt, False
        if (self.was_replaced() or in_doubt) and self.stream:
            if (choice := self.acked(Doubt.STORAGE)) is None:
                raise SinkRefused("the table was replaced; pass --acked resend")
            if choice == "resend":
                self.stream.clear()
            self.nonces[self.key] = uuid4().bytes
            self.was_replaced()
        return super().last_offset()

    def write(self, batch: Sequence[Record]) -> int:
        self.receipt = after_write(self.receipt)
        self.writes[self.server].append((self.stream, len(self.stream)))
        return super().write(batch)

    def streams_of(self, server: int) -> list[list[Record]]:
        return [stream for key, stream in self.streams.items() if key[0] == server]

    def rows(self, server: int) -> set[bytes]:
        return {each.body for stream in self.streams_of(server) for each in stream}


class StorageWorld(World):
    """An operator who skips items only to start a new destination or to dismiss a false alarm."""

    broker: Tables

    def __init__(self, directory: Path, options: dict[str, Any]) -> None:
        super().__init__(directory, options)
        self.broker = Tables(self)
        self.elsewhere: dict[tuple[int, str], set[bytes]] = {}  # What each destination may lack.
        self.questions = 0
        self.moved = False  # Whether the last switch took a restored queue to another server.

    def lacking(self) -> set[bytes]:
        server = self.broker.server
        skipped = self.elsewhere.get((server, self.name), set())
        return set(self.accepted) - self.broker.rows(server) - self.consumed - skipped

    def run(self, answer: str = "resend", kill_at: int = 0) -> None:
        """Forward until a run succeeds, and check that it has reported every loss."""
        self.faults, self.steps, acked = {kill_at: "kill"}, 0, None
        options = {"name": self.name, "batch": 2, "trust_backup": True, "on_warning": len}
        while True:
            forwarder = Forwarder(self.queue, self.broker, acked=acked, **options)
            try:
                forwarder.run(once=True)
                break
            except Killed:
                self.state_file.write_bytes(self.at_kill)
                acked = None
            except SinkRefused as error:
                is_new = "no earlier run had reported it" in str(error)
                assert acked is None or is_new, "a choice did not resolve the refusal"
                self.questions += 1
                acked = "resend" if "applies only to" in str(error) else answer
                if acked == "skip" and "has no items from this queue" in str(error) and self.moved:
                    # The operator starts over, even if the original of this queue used the server.
                    self.elsewhere[self.broker.server, self.name] = set(self.accepted)
        self.lost += forwarder.lost
        assert len(self.lacking()) <= self.lost, "a loss was not counted"

    # ---- Events

    def send(self, kill_at: int = 0) -> None:
        self.put(["now"] * 3, 0)
        self.run(kill_at=kill_at)

    def go(self, server: int, name: str, answer: str, kill_at: int = 0) -> None:
        """Switch to a server and name. The address changes unless only the name does."""
        before, after = (self.broker.server, self.name), (server, name)
        if server != before[0] or before == after:
            self.broker.name += "x"
        self.broker.server, self.name = after
        self.moved = server != before[0] and len(self.paths) > 1
        streams = self.broker.streams.items()
        used = [each for key, stream in streams if key[::2] == after for each in stream]
        if any(each.headers.get("truncated") for each in used):
            answer = "resend"  # Skipping would state that this name has lost no rows.
        if answer == "skip":
            if server == before[0]:
                self.elsewhere.setdefault(after, set()).update(self.elsewhere.get(before, ()))
            elif not used:
                self.elsewhere[after] = set(self.accepted)
        self.run("resend" if self.lacking() else answer, kill_at)

    def drain(self) -> None:
        """Let a reader delete the rows of the current name, which must not need a choice."""
        self.run()
        stream, before = self.broker.stream, (self.questions, self.lost)
        self.consumed.update(each.body for each in stream)
        stream[:] = [each._replace(body=GONE) for each in stream]
        self.run()
        assert (self.questions, self.lost) == before

    def truncate(self, server: int) -> None:
        self.broker.tables[server] += b"x"
        for stream in self.broker.streams_of(server):
            stream[:] = [each._replace(body=GONE, headers={"truncated": "1"}) for each in stream]

    def hide_loss(self) -> None:
        """Truncate the table, let a run stop because of that, and then erase the evidence."""
        self.send()
        tables = self.broker.tables.copy()
        self.truncate(self.broker.server)
        with pytest.raises(SinkRefused):
            Forwarder(self.queue, self.broker, on_warning=len).run(once=True)
        self.broker.tables = tables
        self.run()
        self.truncate(self.broker.server)  # The forwarder has no evidence about other names.

    def rewind(self, server: int, writes: int) -> None:
        """Undo a server's last writes, under whichever names they were made."""
        log = self.broker.writes[server]
        for _ in range(min(writes, len(log))):
            stream, length = log.pop()
            del stream[length:]

    def undo_repair(self, sends: int, kill_at: int = 0) -> None:
        """Damage the table, take a snapshot, repair the table, send more items, and roll back."""
        broker = self.broker
        self.truncate(broker.server)
        for stream in broker.streams.values():  # A mapping proxy cannot be copied.
            stream[:] = [each._replace(headers=dict(each.headers)) for each in stream]
        snapshot = deepcopy((broker.streams, broker.nonces, broker.writes))
        self.run(kill_at=kill_at)
        for _ in range(sends):
            self.send()
        broker.streams, broker.nonces, broker.writes = snapshot

    def use_backup(self) -> None:
        self.paths.append(self.directory / f"backup{len(self.paths)}")
        mpqueue.backup(*self.paths[-2:])
        self.queue.close()
        self.queue = mpqueue.Queue(self.paths[-1])


def play(events: list[tuple[Any, ...]], options: dict[str, Any] = RETAIN) -> Any:
    world: Any
    with simulation(options, StorageWorld) as world:
        for name, *arguments in [SEND, *events]:
            getattr(world, name)(*arguments)
        world.run()
    return world


def random_events(random: Random) -> Iterator[tuple[Any, ...]]:
    """Yield events uniformly. Hypothesis's own lists repeat values, so they rarely switch back."""
    pick, kills = random.choice, [0] * 6 + list(range(1, 7))
    servers = pick([[0], [0, 1], [0, 1]])
    names = ["orders", "new", "newer"][: random.randint(3 - len(servers), 3)]
    for _ in range(random.randint(2, 7)):
        yield "go", pick(servers), pick(names), pick(["skip", "skip", "resend"]), pick(kills)
        for chance, event in [
            (0.6, ("send", pick(kills))),
            (0.3, ("drain",)),
            (0.2, ("reboot",)),
            (0.15, ("hide_loss",)),
            (0.1, ("use_backup",)),
            (0.3, ("truncate", pick(servers))),
            (0.2, ("undo_repair", pick([0, 1]), pick(kills))),
            (0.2, ("rewind", pick(servers), pick([1, 3, 1000]))),
        ]:
            if random.random() < chance:
                yield event


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
@settings(max_examples=size(15, full=150), phases=[Phase.generate])
@given(st.randoms(use_true_random=True).map(random_events).map(list), ANY_OPTIONS)
def test_every_item_is_in_the_current_sink_or_counted(
    events: list[tuple[Any, ...]], options: dict[str, Any]
) -> None:
    play(events, options)


AWAY, RENAME = ("go", 1, "orders", "skip"), ("go", 0, "new", "skip")
BACK, SEND = ("go", 0, "orders", "skip"), ("send",)
CASES = {
    "erased evidence": [("hide_loss",)],
    "switch back": [AWAY, SEND, ("truncate", 0), BACK],
    "rename and roll back": [RENAME, SEND, ("rewind", 0, 1000)],
    "rename and undo a repair": [RENAME, SEND, ("undo_repair", 1)],
    "switch and undo a repair": [AWAY, SEND, ("undo_repair", 0)],
    "rename and truncate": [RENAME, ("truncate", 0)],
}


@pytest.mark.extended
@pytest.mark.parametrize("case", CASES)
def test_a_change_of_destination_does_not_hide_a_loss(case: str) -> None:
    assert play(CASES[case]).lost == 0
