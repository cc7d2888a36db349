"""Forwarding 256-byte items: `mpqueue.forward` against each engine's own client, by hand.

Both send batches of 512 and wait for the engine's confirmation of one before the next, and both do
what makes a repetition harmless: ids in Redis and NATS, a mark in the transaction of PostgreSQL.
The client has its items in memory; the forwarder reserves them from a queue, compares marks and
acks. The servers are those of tests/forward, on this machine.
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
    """The forwarder, from a queue that is full to one that is empty."""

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
    """Begins each run without its tables, as the client does: a large index takes rows slower."""

    def prepare(self, directory: Path) -> None:
        with load("psycopg").connect(self._url) as connection:
            connection.execute("DROP TABLE IF EXISTS mpq_message, mpq_source")


class _Redis(systems.System):
    name = "redis-py, pipeline of XADD"
    package = "redis"

    def __init__(self, engine: Any) -> None:
        self._engine = engine

    def cycle(self, count: int) -> Iterator[None]:
        batches = _bodies(count)
        with self._engine.client() as client:
            client.delete("by-hand")
            yield
            number = 0
            for batch in batches:
                pipeline = client.pipeline()
                for body in batch:
                    number += 1
                    pipeline.xadd("by-hand", {"d": body}, id=f"1-{number}")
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
            connection.execute("DROP TABLE IF EXISTS by_hand")
            connection.execute(
                "CREATE TABLE by_hand (queue uuid, epoch bigint, seq bigint, payload bytea, "
                "headers json, enqueued_at timestamptz, PRIMARY KEY (queue, epoch, seq))"
            )
            connection.execute("DROP TABLE IF EXISTS by_hand_mark")
            connection.execute("CREATE TABLE by_hand_mark (seq bigint)")
            connection.execute("INSERT INTO by_hand_mark VALUES (0)")
            connection.commit()
            yield
            number, queue, now = 0, uuid.uuid4(), datetime.now(UTC)
            for batch in batches:
                with connection.cursor().copy("COPY by_hand FROM STDIN (FORMAT BINARY)") as copy:
                    copy.set_types(["uuid", "int8", "int8", "bytea", "json", "timestamptz"])
                    for body in batch:
                        number += 1
                        copy.write_row((queue, 1, number, body, None, now))
                connection.execute("UPDATE by_hand_mark SET seq = %s", [number])
                connection.execute("NOTIFY by_hand")
                connection.commit()
            yield


class _Nats(systems.System):
    name = "nats-py, publish_async"
    package = "nats"

    def __init__(self, engine: Any) -> None:
        self._engine = engine

    def cycle(self, count: int) -> Iterator[None]:
        batches = _bodies(count)
        with asyncio.Runner() as runner:
            client = runner.run(load("nats").connect(self._engine.url))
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
                acks.append(await stream.publish_async("mpq.by.hand", body, headers=headers))
            await asyncio.gather(*acks)


def _servers(running: contextlib.ExitStack) -> Iterator[tuple[str, _Forward, systems.System]]:
    """Engine, forwarder and peer, for each server that is installed."""
    engines, databases = load("engines"), load("databases")
    if shutil.which("redis-server") is not None:
        redis = engines.Redis()
        running.callback(redis.stop)
        yield "redis", _Forward("redis", redis.url), _Redis(redis)
    if databases.binaries() is not None:
        postgres = databases.Server(databases.binaries())
        running.callback(postgres.stop)
        url = f"postgresql:///postgres?host={postgres.data.parent}&user=tester"
        yield "postgres", _ForwardToPostgres("postgres", url), _Postgres(postgres)
    if shutil.which("nats-server") is not None:
        nats = engines.Nats()
        running.callback(nats.stop)
        nats.ask(lambda stream: stream.add_stream(name="mpq", subjects=["mpq.>"]))
        yield "nats", _Forward("nats", nats.url), _Nats(nats)


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Each engine in turn; runs are long, as connecting and comparing marks counts too."""
    options = replace(options, seconds=4 * options.seconds)
    sys.path += [str(TESTS), str(TESTS / "forward")]
    reports = []
    with contextlib.ExitStack() as running:
        for kind, forwarder, peer in _servers(running):
            contenders = harness.available(forwarder, peer)
            report = harness.Report(
                f"{kind}: batches of {BATCH}, 256 bytes an item",
                harness.interleave(contenders, options, producers=0, consumers=0),
            )
            ours = contenders[0].name
            report.ratio(f"forward/{kind}", f"forward / {peer.name}", ours, peer.name)
            reports.append(report)
    return reports


if __name__ == "__main__":
    harness.main(__doc__, measure)
