"""Compare `mpqueue.forward` with direct use of each broker's client library.

Both send the same 256-byte items in batches of 512 and wait for each confirmation. Both also make
resending idempotent, with message ids in Redis and NATS and with a sink offset in the PostgreSQL
transaction. The client reads its items from memory, whereas the forwarder reserves them from a
queue, checks the sink offset and acks. The test suite's helpers start the servers locally, first
alone and then replicated. Neither time includes creating the tables or the stream, or the wait of
about two seconds before a queue first uses a replicated NATS stream. The forwarder's time includes
connecting. So does that of the PostgreSQL client, for which connecting is expensive.

Every PostgreSQL run starts with empty tables, after a checkpoint, and with the standby up to date,
so that no run pays for the previous one. These runs last three times as long as the others, because
the time of an fsync varies widely, and connecting to two hosts takes up to 0.1 seconds.

The benchmark takes about four minutes on an idle machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import shutil
import sys
import time
import uuid
from collections.abc import Callable, Generator, Iterator, Sequence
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
            # A NATS cluster before 2.15 is refused by default.
            weak = self.name.endswith("nats-cluster") and load("clusters").nats_version() < (2, 15)
            sink = forward.open_sink(self._url, create=True, allow_weak=weak)
            forwarder = forward.Forwarder(queue, sink, batch=BATCH)
            forwarder.check()  # Creates the tables, or waits for the replicas of a stream.
            os.sync()  # Otherwise the prefilled queue would be written to disk during the run.
            yield
            forwarder.run(once=True)
            yield
            assert forwarder.sent == count


def _reset_postgres(servers: Sequence[Any]) -> None:
    """Drop the tables and finish all background work. The first server is the primary."""
    connect = load("psycopg").connect
    with connect(servers[0].conninfo, autocommit=True) as primary:
        primary.execute("DROP TABLE IF EXISTS mpq_message, mpq_source, direct, direct_offset")
        primary.execute("CHECKPOINT")
        (end,) = primary.execute("SELECT pg_current_wal_flush_lsn()").fetchone()
    for server in servers[1:]:
        with connect(server.conninfo, autocommit=True) as standby:
            while standby.execute("SELECT 1 WHERE pg_last_wal_replay_lsn() < %s", [end]).rowcount:
                time.sleep(0.01)
            standby.execute("CHECKPOINT")


class _ForwardToPostgres(_Forward):
    def __init__(self, kind: str, url: str, servers: Sequence[Any]) -> None:
        super().__init__(kind, url)
        self._servers = servers

    def prepare(self, directory: Path) -> None:
        _reset_postgres(self._servers)


class _Redis(systems.System):
    name = "redis-py, pipeline of XADD"
    package = "redis"

    def __init__(self, connect: Callable[[], Any]) -> None:
        self._connect = connect

    def cycle(self, count: int) -> Iterator[None]:
        batches = _bodies(count)
        with self._connect() as client:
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

    def __init__(self, url: str, servers: Sequence[Any]) -> None:
        self._url, self._servers = url, servers

    def prepare(self, directory: Path) -> None:
        _reset_postgres(self._servers)

    def cycle(self, count: int) -> Iterator[None]:
        batches = _bodies(count)
        with load("psycopg").connect(self._url) as connection:
            connection.execute(
                "CREATE TABLE direct (queue uuid, epoch bigint, seq bigint, payload bytea, "
                "headers json, enqueued_at timestamptz, PRIMARY KEY (queue, epoch, seq))"
            )
            connection.execute("CREATE TABLE direct_offset (seq bigint)")
            connection.execute("INSERT INTO direct_offset VALUES (0)")
        os.sync()
        yield
        with load("psycopg").connect(self._url) as connection:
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

    def __init__(self, urls: list[str]) -> None:
        self._urls = urls

    def cycle(self, count: int) -> Iterator[None]:
        batches = _bodies(count)
        with asyncio.Runner() as runner:
            client = runner.run(load("nats").connect(self._urls))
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


Contenders = tuple[str, _Forward, systems.System]


@contextlib.contextmanager
def _running(server: Any) -> Iterator[Any]:
    try:
        yield server
    finally:
        server.stop()


def _redis_servers() -> Iterator[Contenders]:
    if shutil.which("redis-server") is None:
        return
    clusters = load("clusters")
    with _running(load("brokers").Redis()) as server:
        yield "redis", _Forward("redis", server.url), _Redis(server.client)
    for kind in ("redis-sentinel", "redis-cluster"):
        with _running(clusters.CLUSTERS[kind]()) as cluster:
            cluster.leader()
            cluster.tolerate_slow_nodes()
            yield kind, _Forward(kind, cluster.url), _Redis(cluster.client)


def _postgres_servers() -> Iterator[Contenders]:
    databases = load("databases")
    if databases.binaries() is None:
        return
    # Use PostgreSQL's default. The small segments of the tests force a checkpoint in most runs.
    databases.Server.wal_segment_mb = 16
    with _running(databases.Server(databases.binaries())) as server:
        url = f"postgresql:///postgres?host={server.data.parent}&user=tester"
        yield "postgres", _ForwardToPostgres("postgres", url, [server]), _Postgres(url, [server])
    with _running(load("clusters").PostgresPair()) as pair:
        kind, url = "postgres-standby", f"{pair.url}?target_session_attrs=read-write"
        servers = [node.server for node in reversed(pair.nodes)]
        yield kind, _ForwardToPostgres(kind, url, servers), _Postgres(url, servers)


def _nats_servers() -> Iterator[Contenders]:
    if shutil.which("nats-server") is None:
        return
    config: dict[str, Any] = {"name": "mpq", "subjects": ["mpq.>"]}
    with _running(load("brokers").Nats()) as server:
        server.call(lambda stream: stream.add_stream(**config))
        yield "nats", _Forward("nats", server.url), _Nats([server.url])
    with _running(load("clusters").NatsCluster()) as cluster:
        config["allow_atomic"] = load("clusters").nats_version() >= (2, 15) or None
        cluster.ask(cluster.nodes[0], lambda stream: stream.add_stream(**config, num_replicas=3))
        leader = cluster.leader()  # A random server would add a hop to only some of the runs.
        url = leader.url.replace("//", f"//{leader.credentials}@")
        yield "nats-cluster", _Forward("nats-cluster", url), _Nats([url])


def _servers() -> Generator[Contenders, None, None]:
    """Run each installed deployment in turn, and yield its name, forwarder and direct client."""
    yield from _redis_servers()
    yield from _postgres_servers()
    yield from _nats_servers()


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Measure each broker."""
    sys.path += [str(TESTS / "support"), str(TESTS / "integration/forward")]
    reports = []
    with contextlib.closing(_servers()) as servers:
        for kind, forwarder, peer in servers:
            contenders = harness.available(forwarder, peer)
            seconds = options.seconds * (3 if isinstance(peer, _Postgres) else 1)
            scaled = dataclasses.replace(options, seconds=seconds)
            # The forwarder's time to connect would make its own calibration choose short runs.
            rows = harness.interleave(contenders, scaled, producers=0, consumers=0, reference=peer)
            report = harness.Report(f"{kind}: batches of {BATCH}, 256 bytes per item", rows)
            ours = contenders[0].name
            report.ratio(f"forward/{kind}", f"forward / {peer.name}", ours, peer.name)
            reports.append(report)
    return reports


if __name__ == "__main__":
    harness.publishing_main("forwarding", __doc__, measure, rounds=5, seconds=1.0)
