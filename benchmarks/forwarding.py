"""Compare `mpqueue.forward` with direct use of each broker's client library.

Both send 256-byte items in batches of 512 and wait for each batch to be confirmed. Both also make
resending idempotent, with message ids in Redis and NATS and with a sink offset in the PostgreSQL
transaction. The client reads its items from memory, whereas the forwarder reserves them from a
queue, checks the sink offset and acks. The test suite's helpers start the servers locally.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import sys
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import harness
import systems
from systems import load

TESTS = Path(__file__).resolve().parent.parent / "tests"
BATCH = 512
BODY = b"." * 250


def _bodies(count: int) -> list[list[bytes]]:
    items = [b"%06d" % number + BODY for number in range(count)]
    return [items[at : at + BATCH] for at in range(0, count, BATCH)]


class _Forward(systems.System):
    """A forwarder that drains a prefilled queue."""

    def __init__(self, kind: str, url: str) -> None:
        self.name = f"mpqueue forward, {kind}"
        self._url = url

    def cycle(self, count: int) -> Iterator[None]:
        forward = load("mpqueue.forward")
        with load("mpqueue").Queue("queue", durability="none") as queue:
            for batch in _bodies(count):
                queue.put_many(batch)
            sink = forward.open_sink(self._url, create=True)
            forwarder = forward.Forwarder(queue, sink, batch=BATCH)
            yield
            forwarder.run(once=True)
            yield
            assert forwarder.sent == count


class _ForwardToPostgres(_Forward):
    """A forwarder that starts with empty tables, because a large index slows down inserts."""

    def prepare(self, directory: Path) -> None:
        with load("psycopg").connect(self._url) as connection:
            connection.execute("DROP TABLE IF EXISTS mpq_message, mpq_source")


class _Redis(systems.System):
    name = "redis-py, pipeline of XADD"
    package = "redis"

    def __init__(self, broker: Any) -> None:
        self._broker = broker

    def cycle(self, count: int) -> Iterator[None]:
        batches = _bodies(count)
        with self._broker.client() as client:
            client.delete("direct")
            yield
            number = 0
            for batch in batches:
                pipeline = client.pipeline()
                for body in batch:
                    number += 1
                    pipeline.xadd("direct", {"d": body}, id=f"1-{number}")
                pipeline.execute()
            yield


class _Postgres(systems.System):
    name = "psycopg, COPY"
    package = "psycopg"

    def __init__(self, server: Any) -> None:
        self._server = server

    def cycle(self, count: int) -> Iterator[None]:
        batches = _bodies(count)
        with load("psycopg").connect(self._server.conninfo) as connection:
            connection.execute("DROP TABLE IF EXISTS direct")
            connection.execute(
                "CREATE TABLE direct (queue uuid, epoch bigint, seq bigint, payload bytea, "
                "headers json, enqueued_at timestamptz, PRIMARY KEY (queue, epoch, seq))"
            )
            connection.execute("DROP TABLE IF EXISTS direct_offset")
            connection.execute("CREATE TABLE direct_offset (seq bigint)")
            connection.execute("INSERT INTO direct_offset VALUES (0)")
            connection.commit()
            yield
            number, queue, now = 0, uuid.uuid4(), datetime.now(UTC)
            for batch in batches:
                with connection.cursor().copy("COPY direct FROM STDIN (FORMAT BINARY)") as copy:
                    copy.set_types(["uuid", "int8", "int8", "bytea", "json", "timestamptz"])
                    for body in batch:
                        number += 1
                        copy.write_row((queue, 1, number, body, None, now))
                connection.execute("UPDATE direct_offset SET seq = %s", [number])
                connection.execute("NOTIFY direct")
                connection.commit()
            yield


class _Nats(systems.System):
    name = "nats-py, publish_async"
    package = "nats"

    def __init__(self, broker: Any) -> None:
        self._broker = broker

    def cycle(self, count: int) -> Iterator[None]:
        batches = _bodies(count)
        with asyncio.Runner() as runner:
            client = runner.run(load("nats").connect(self._broker.url))
            stream = client.jetstream()
            yield
            runner.run(self._publish(stream, batches))
            yield
            runner.run(client.close())

    async def _publish(self, stream: Any, batches: list[list[bytes]]) -> None:
        run, number = uuid.uuid4().hex, 0
        for batch in batches:
            acks = []
            for body in batch:
                number += 1
                headers = {"Nats-Msg-Id": f"{run}:{number}"}
                acks.append(await stream.publish_async("mpq.direct", body, headers=headers))
            await asyncio.gather(*acks)


def _servers(running: contextlib.ExitStack) -> Iterator[tuple[str, _Forward, systems.System]]:
    """Start each installed broker and yield its name, its forwarder and its direct client."""
    brokers, databases = load("brokers"), load("databases")
    if shutil.which("redis-server") is not None:
        redis = brokers.Redis()
        running.callback(redis.stop)
        yield "redis", _Forward("redis", redis.url), _Redis(redis)
    if databases.binaries() is not None:
        postgres = databases.Server(databases.binaries())
        running.callback(postgres.stop)
        url = f"postgresql:///postgres?host={postgres.data.parent}&user=tester"
        yield "postgres", _ForwardToPostgres("postgres", url), _Postgres(postgres)
    if shutil.which("nats-server") is not None:
        nats = brokers.Nats()
        running.callback(nats.stop)
        nats.call(lambda stream: stream.add_stream(name="mpq", subjects=["mpq.>"]))
        yield "nats", _Forward("nats", nats.url), _Nats(nats)


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Measure each broker, using longer runs to amortize connecting and checking the offset."""
    options = replace(options, seconds=4 * options.seconds)
    sys.path += [str(TESTS / "support"), str(TESTS / "integration/forward")]
    reports = []
    with contextlib.ExitStack() as running:
        for kind, forwarder, peer in _servers(running):
            contenders = harness.available(forwarder, peer)
            report = harness.Report(
                f"{kind}: batches of {BATCH}, 256 bytes per item",
                harness.interleave(contenders, options, producers=0, consumers=0),
            )
            ours = contenders[0].name
            report.ratio(f"forward/{kind}", f"forward / {peer.name}", ours, peer.name)
            reports.append(report)
    return reports


if __name__ == "__main__":
    harness.main(__doc__, measure)
