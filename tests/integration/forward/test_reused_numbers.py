"""A rollback of the queue's disk can reuse sequence numbers, which must not hide a loss."""

import shutil
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import pytest

import mpqueue
from brokers import Broker, Redis
from conftest import roll_back
from forward_rig import ForwardOnce, broker, forward_once, run_server
from mpqueue._model.forwarding.ledger import Ledger, Span, count_possible, position_of
from mpqueue.cli import main
from mpqueue.forward import Forwarder, Record, SinkUnavailable, Source

pytestmark = pytest.mark.extended

__all__ = ["broker", "forward_once"]  # fixtures

REUSED = "lower sequence numbers"


class Machine:
    """The queue's machine, which has a disk snapshot."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._path, self._snapshot = path, path.with_name("snapshot")
        self._monkeypatch, self._boots, self._epoch = monkeypatch, 0, 0

    def put(self, body: bytes, count: int = 3) -> None:
        with mpqueue.Queue(self._path) as queue:
            queue.put_many([body] * count)
            self._epoch = queue.stats().epoch

    def forward(self, sink: Streams, **options: str) -> int:
        """Forward the queued items, and return the number of items that were counted as lost."""
        with mpqueue.Queue(self._path) as queue:
            (forwarder := Forwarder(queue, sink, **options)).run(once=True)
        return forwarder.lost

    def take_snapshot(self) -> None:
        shutil.copytree(self._path, self._snapshot)

    def reboot(self) -> None:
        self._boots += 1
        self._monkeypatch.setenv("MPQ_BOOT_ID", f"boot {self._boots}")

    def roll_back(self) -> None:
        while True:  # A new epoch is partly random, and a sink with a higher one is always refused.
            shutil.rmtree(self._path)
            roll_back(self._snapshot, self._path)
            self.reboot()
            with mpqueue.Queue(self._path) as queue:
                if queue.stats().epoch > self._epoch:
                    return


class Streams:
    """A sink that stores the offsets of the records, in one list per name."""

    name = "streams"

    def __init__(self) -> None:
        self.streams: dict[str, list[tuple[int, int]]] = {}

    def open(self, source: Source) -> None:
        self._stream = self.streams.setdefault(source.name, [])

    def close(self) -> None:
        pass

    def last_offset(self) -> tuple[int, int] | None:
        return max(self._stream, default=None)

    def write(self, batch: Sequence[Record]) -> int:
        self._stream.extend(record.offset for record in batch)
        return len(batch)


@pytest.fixture
def machine(spool: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    return Machine(spool, monkeypatch)


@pytest.fixture
def redis() -> Iterator[Redis]:
    yield from run_server("redis")


def reuse_numbers(machine: Machine, forward_once: ForwardOnce, url: str) -> None:
    """Send items from a later epoch, and then return to a state from before that epoch."""
    machine.put(b"first")
    forward_once(url, "--create")
    machine.take_snapshot()
    machine.reboot()
    machine.put(b"forgotten")
    forward_once(url)
    machine.roll_back()
    machine.put(b"new")


def test_a_broker_is_refused_until_the_name_changes(
    broker: Broker, machine: Machine, spool: Path, forward_once: ForwardOnce
) -> None:
    reuse_numbers(machine, forward_once, broker.url)
    for options in [], ["--acked=skip"], ["--acked=resend"]:
        assert REUSED in forward_once(broker.url, *options, code=7)
    assert "3 sent" in forward_once(broker.url, "--name=second", "--acked=skip")
    machine.put(b"later", 2)
    assert "2 sent" in forward_once(broker.url)
    with mpqueue.Queue(spool) as queue:
        assert not len(queue)


def test_a_trim_is_reported_under_the_new_name(
    redis: Redis, machine: Machine, forward_once: ForwardOnce
) -> None:
    reuse_numbers(machine, forward_once, redis.url)
    forward_once(redis.url, "--name=second", "--acked=skip")
    with redis.client() as client:
        (key,) = client.keys("mpq:second:*")
        client.xgroup_create(key, "readers", 0)
        client.xtrim(key, maxlen=0, approximate=False)
    assert "at least 3 items were removed" in forward_once(redis.url, code=7)


def test_a_file_is_refused_and_another_one_is_accepted(
    machine: Machine, tmp_path: Path, forward_once: ForwardOnce
) -> None:
    reuse_numbers(machine, forward_once, url := f"file:{tmp_path}/old")
    assert REUSED in forward_once(url, "--acked=skip", code=7)
    assert "3 sent" in forward_once(f"file:{tmp_path}/new", "--acked=skip")
    # The ledger still reveals the reuse after the queue's numbers have passed those in the file.
    machine.reboot()
    assert REUSED in forward_once(url, "--acked=skip", code=7)


def test_numbers_keep_ascending_if_a_second_reboot_follows_the_rollback(
    machine: Machine,
) -> None:
    forward = partial(machine.forward, sink := Streams())
    machine.put(b"first")
    forward()
    machine.take_snapshot()
    machine.reboot()
    machine.put(b"forgotten")
    forward()
    machine.roll_back()
    machine.put(b"new")
    machine.reboot()
    forward(acked="skip")
    numbers = [seq for _, seq in sink.streams["spool"]]
    assert (numbers, len(numbers)) == (sorted(set(numbers)), 9)


def test_logd_continues_in_order(machine: Machine, spool: Path, tmp_path: Path) -> None:
    def write(body: bytes) -> None:
        for number in range(3):
            machine.put(b"%b %d" % (body, number), 1)
        assert main(["logd", str(spool), "--file", str(log), "--until-empty"]) == 0

    log = tmp_path / "log"
    write(b"first")
    machine.take_snapshot()
    machine.reboot()
    write(b"forgotten")
    machine.roll_back()
    write(b"new")
    expected = [f"{body} {n}" for body in ("first", "forgotten", "new") for n in range(3)]
    assert [" ".join(line.split()[-2:]) for line in log.read_text().splitlines()] == expected


def test_the_records_of_a_former_name_do_not_hide_those_with_the_same_numbers() -> None:
    ledger, end = Ledger(), position_of((1, 30))
    ledger.spans = [Span(position_of((1, n)), position_of((1, n)), 1) for n in (10, 20, 30)]
    ledger.spans.append(Span(position_of((2, 1)), position_of((2, 5)), 5))
    assert count_possible(ledger.between_seqs(end, position_of((3, 0)), 1, 4)) == 3


@pytest.mark.parametrize(("kept", "problem"), [(80, "no record of sending"), (50, "at least")])
def test_a_readers_backlog_is_not_mistaken_for_a_trim(
    redis: Redis, machine: Machine, forward_once: ForwardOnce, kept: int, problem: str
) -> None:
    def read(count: int) -> None:
        ((_, entries),) = client.xreadgroup("readers", "one", {key: ">"}, count=count)
        client.xack(key, "readers", *(entry_id for entry_id, _ in entries))
        client.xtrim(key, minid=entries[-1][0], approximate=False)

    machine.put(b"first", 10)
    forward_once(redis.url)
    with redis.client() as client:
        (key,) = client.keys("mpq:*")
        client.xgroup_create(key, "readers", 0)
        read(10)
        forward_once(redis.url)
        machine.take_snapshot()
        machine.put(b"forgotten", 100)
        forward_once(redis.url)
        read(20)
        client.xtrim(key, maxlen=kept, approximate=False)
    machine.roll_back()
    assert problem in forward_once(redis.url, code=7)
    if kept == 80:
        assert " 0 lost" in forward_once(redis.url, "--acked=skip")
        forward_once(redis.url)


def test_a_trim_of_forgotten_items_is_reported(
    redis: Redis, machine: Machine, forward_once: ForwardOnce
) -> None:
    machine.put(b"first")
    forward_once(redis.url)
    with redis.client() as client:
        (key,) = client.keys("mpq:*")
        client.xgroup_create(key, "readers", 0)
        ((_, entries),) = client.xreadgroup("readers", "one", {key: ">"})
        client.xack(key, "readers", *(entry_id for entry_id, _ in entries))
        forward_once(redis.url)
        client.xtrim(key, maxlen=0, approximate=False)
        forward_once(redis.url)
        machine.take_snapshot()
        machine.put(b"forgotten", 10)
        forward_once(redis.url)
        machine.roll_back()
        machine.put(b"new")
        forward_once(redis.url, "--acked=skip")
        client.xtrim(key, maxlen=5, approximate=False)
    assert "at least 8 items were removed" in forward_once(redis.url, code=7)


@pytest.mark.parametrize("remedy", ["skip", "rename and skip", "rename and resend"])
def test_a_sink_that_loses_the_forgotten_items_is_reported(machine: Machine, remedy: str) -> None:
    forward = partial(machine.forward, sink := Streams())
    machine.put(b"first")
    forward(name="first")
    machine.take_snapshot()
    if rename := {"name": "second"} if "rename" in remedy else {}:
        machine.reboot()
    machine.put(b"forgotten", 10)
    forward()
    machine.roll_back()
    machine.put(b"new")
    forward(acked=remedy.split()[-1], **rename)
    assert forward() == 0
    del sink.streams["first"][3:]
    assert forward() >= 10


def test_the_former_stream_can_be_drained_and_deleted(
    redis: Redis, machine: Machine, forward_once: ForwardOnce
) -> None:
    reuse_numbers(machine, forward_once, redis.url)
    forward_once(redis.url, "--name=second", "--acked=skip")
    with redis.client() as client:
        (key,) = client.keys("mpq:spool:*")
        client.xgroup_create(key, "readers", 0)
        while found := client.xreadgroup("readers", "one", {key: ">"}, count=1):
            client.xack(key, "readers", entry_id := found[0][1][0][0])
            client.xtrim(key, minid=entry_id, approximate=False)
            forward_once(redis.url)
        client.delete(key)
    assert "on purpose" in forward_once(redis.url, code=7)
    assert " 0 lost" in forward_once(redis.url, "--acked=skip")
    forward_once(redis.url)


@pytest.mark.parametrize("event", ["nothing sent", "new address", "lower epoch", "lost connection"])
def test_the_forgotten_items_are_watched_after_any_change_of_name(
    machine: Machine, event: str
) -> None:
    def fail_once(source: Source) -> None:
        if source.name == "first":
            del sink.open
            raise SinkUnavailable("the connection was lost")
        Streams.open(sink, source)

    forward = partial(machine.forward, sink := Streams())
    machine.put(b"first", 0 if event == "nothing sent" else 3)
    forward(name="first")
    kept = len(sink.streams["first"])
    machine.take_snapshot()
    machine.reboot()
    sink.name = "moved" if event == "new address" else sink.name
    machine.put(b"forgotten", 10)
    forward()
    machine.roll_back()
    machine.put(b"new")
    if event == "lower epoch":  # The machine booted with a clock that was behind.
        sink.streams["first"][kept:] = [(e + 10**12, n) for e, n in sink.streams["first"][kept:]]
    if event == "lost connection":
        vars(sink)["open"] = fail_once
        with pytest.raises(SinkUnavailable):
            forward(name="second", acked="skip")
    assert forward(name="second", acked="skip") == forward() == 0
    del sink.streams["first"][kept:]
    assert forward() >= 10
