"""Forwarding makes progress if a batch or a single item cannot be sent within the timeout."""

import random
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from brokers import Broker, Proxy
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, broker, forward_once
from mpqueue.forward import Forwarder, Record, SinkUnavailable, pacer
from test_forwarder import MemorySink, no_backoff, run

__all__ = ["broker", "forward_once", "no_backoff"]  # fixtures

pytestmark = [pytest.mark.exhaustive, pytest.mark.usefixtures("no_backoff")]


class SlowSink(MemorySink):
    """A sink behind a slow link, with a simulated clock."""

    write_timeout = 10.0
    proxy_timeout = 1e9
    bytes_per_s = 10_000.0
    now = allowed = 0.0
    timeouts = writes = 0

    def write(self, batch: Sequence[Record]) -> int:
        needed = sum(len(record.body) for record in batch) / self.bytes_per_s
        allowed = self.allowed = min(self.write_timeout, self.proxy_timeout)
        self.now += min(needed, allowed + 0.01)
        if needed > allowed:
            self.timeouts += 1
            if self.timeouts == 10:
                raise RuntimeError("no progress")
            raise SinkUnavailable("timed out")
        self.writes += 1
        return super().write(batch)


@pytest.fixture
def sink(monkeypatch: pytest.MonkeyPatch) -> SlowSink:
    slow = SlowSink()
    monkeypatch.setattr(pacer, "monotonic", lambda: slow.now)
    return slow


@pytest.mark.parametrize("sizes", [[700] * 600, [1, 200_000, 1, 200_000]], ids=["many", "large"])
def test_items_are_sent_and_resent(open_queue: OpenQueue, sink: SlowSink, sizes: list[int]) -> None:
    q, values = open_queue(), [b"%*d" % (size, n) for n, size in enumerate([*sizes, 1])]
    q.put_many(values)
    assert run(q, sink).sent == len(values)
    sink.records, sink.timeouts = [], 0
    assert run(q, sink).resent == len(values)
    assert sink.bodies() == values
    assert sink.write_timeout == sink.allowed == 10


def test_writes_adapt_to_the_timeout_of_a_proxy_and_regrow(
    open_queue: OpenQueue, sink: SlowSink
) -> None:
    q, beats = open_queue(), set()
    forwarder = Forwarder(q, sink, on_warning=lambda text: None)
    sink.proxy_timeout = 3
    for sink.bytes_per_s in (1e4, 1e9, 1e9, 1e9, 1e9):
        sink.writes = 0
        q.put_many([bytes(900)] * 512)
        forwarder.run(once=True, heartbeat=lambda: beats.add(sink.writes))
        assert beats >= set(range(sink.writes))
    # Three timeouts find a size that works, and two more result from doubling it.
    assert (sink.timeouts, sink.writes) == (5, 1)


def test_timeout_is_not_extended_for_a_small_item(open_queue: OpenQueue, sink: SlowSink) -> None:
    q, sink.bytes_per_s = open_queue(), 1e-9
    q.put(b"x")
    with pytest.raises(RuntimeError, match="no progress"):
        run(q, sink)
    assert sink.write_timeout == sink.allowed == 10


class SlowSocket(socket.socket):
    """A socket that transfers 1 MB per second in each direction."""

    def sendall(self, data: Any, flags: int = 0) -> None:
        time.sleep(len(data) / 1e6)
        super().sendall(data, flags)

    def recv(self, size: int, flags: int = 0) -> bytes:
        data = super().recv(size, flags)
        time.sleep(len(data) / 1e6)
        return data


def test_large_item_reaches_a_broker(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q, values = open_queue(), [b"first", bytes(500_000), b"last"]
    q.put_many(values)
    with closing(Proxy(lambda: SlowSocket(fileno=broker.upstream()().detach()))) as proxy:
        url = broker.proxy_url(proxy.port)
        text = forward_once(url, "--create", "--timeout=250ms", "--retry-timeout=60s")
    assert "did not respond within --timeout; if the link or the sink is slow, increase" in text
    assert "check the server's log and free disk space" in text
    assert "terminated abnormally" not in text
    assert bodies(broker, q) == values


def test_large_item_reaches_a_slow_command(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    open_queue().put(b"x" * 100_000)
    url = f"exec:sleep 0.1; cat >{tmp_path}/out"
    assert "1 sent" in forward_once(url, "--timeout=50ms", "--retry-timeout=60s")


@pytest.mark.parametrize("failures", range(1, 7))
@pytest.mark.parametrize("failure_s", [0, 1.5, 2, 3, 10])
def test_full_batches_resume_after_an_outage_of_a_slow_sink(
    open_queue: OpenQueue, sink: SlowSink, failures: int, failure_s: float
) -> None:
    def write(batch: Sequence[Record]) -> int:
        sink.now += failure_s if sink.errors else 2  # The duration does not depend on the size.
        sizes.append(len(batch))
        return MemorySink.write(sink, batch)

    q, sizes = open_queue(), []
    q.put_many([b"x"] * 2048)
    sink.write, sink.errors = write, [SinkUnavailable("down") for _ in range(failures)]
    run(q, sink)
    assert 512 in sizes[failures : failures + 11]  # Doubling from 1 to 512 takes ten writes.


def forward_batches(q: Any, sink: SlowSink, fails: Callable[[list[int]], bool]) -> list[int]:
    """Forward 100 full batches, and return the number of items in each write.

    `fails` receives the sizes so far, and returns whether the last of those writes fails.
    """

    def write(batch: Sequence[Record]) -> int:
        sizes.append(len(batch))
        if fails(sizes):
            raise SinkUnavailable("rejected")
        return MemorySink.write(sink, batch)

    sizes: list[int] = []
    for _ in range(100):
        q.put_many([b"x"] * 512)
    sink.write = write
    assert run(q, sink).sent == 100 * 512
    return sizes


@pytest.mark.parametrize("limit", [20, 100, 128, 300, 511])
def test_a_size_limit_causes_few_failures(
    open_queue: OpenQueue, sink: SlowSink, limit: int
) -> None:
    later = forward_batches(open_queue(), sink, lambda sizes: sizes[-1] > limit)[50:]
    # Each try of a larger size fails twice, because a single quick failure is simply retried.
    assert sum(size > limit for size in later) <= 2 * (len(later) // 64 + 1)
    assert max(size for size in later if size <= limit) > limit / 2


@pytest.mark.parametrize("kind", ["rate limit", "strict rate limit", "random"])
def test_failures_that_do_not_depend_on_the_size_leave_batches_large(
    open_queue: OpenQueue, sink: SlowSink, seed: int, kind: str
) -> None:
    rng = random.Random(seed)

    def fails(sizes: list[int]) -> bool:
        if kind == "random":
            return rng.random() < 0.25
        return (len(sizes) - 1) % 6 >= (1 if kind == "strict rate limit" else 3)

    sizes = forward_batches(open_queue(), sink, fails)
    assert sizes.count(512) > 0.8 * len(sizes)


def test_writes_shrink_if_a_size_limit_is_introduced(open_queue: OpenQueue, sink: SlowSink) -> None:
    sizes = forward_batches(open_queue(), sink, lambda sizes: len(sizes) > 3 and sizes[-1] > 100)
    later = sizes[50:]
    assert sum(size > 100 for size in later) <= 2 * (len(later) // 64 + 1)
