"""Compare `mpqueue.forward` with direct use of each broker's client library.

Both send the same 256-byte items in batches of 512 and wait for each confirmation. Both also make
resending idempotent, with message ids in Redis and NATS and with a sink offset in the PostgreSQL
transaction. The client reads its items from memory, whereas the forwarder reserves them from a
queue with default options, checks the sink offset and acks. The test suite's helpers start the
servers locally, first alone and then replicated. Neither time includes creating the tables or the
stream, or the wait of about two seconds before a queue first uses a replicated NATS stream. The
forwarder's time includes connecting. So does that of the PostgreSQL client, for which connecting is
expensive.

The speed of a disk or a virtual CPU can change from one second to the next. Within a round, the
forwarder and the client therefore take turns of a few batches, and each is timed only during its
own turns. The forwarder schedules its checks by the clock, so it makes about twice as many per item
as it would if it ran alone.

Every PostgreSQL round starts with empty tables, after a checkpoint, and with the standby up to
date, so that no round pays for the previous one.

The benchmark takes about four minutes on an idle machine.
"""

import asyncio
import contextlib
import os
import shutil
import sys
import tempfile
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
TURN = 4  # The number of batches in a turn.

Batches = Sequence[list[bytes]]


class _Client(systems.System):
    """A broker's own client library."""

    def send(self, batches: Batches) -> Generator[None]:
        """Yield once after the setup, which is not timed, and then after each confirmed batch."""
        raise NotImplementedError


class _Redis(_Client):
    name = "redis-py, pipeline of XADD"
    package = "redis"

    def __init__(self, connect: Callable[[], Any]) -> None:
        self._connect = connect

    def send(self, batches: Batches) -> Generator[None]:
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


class _Postgres(_Client):
    name = "psycopg, COPY"
    package = "psycopg"

    def __init__(self, url: str, servers: Sequence[Any]) -> None:
        """The first of `servers` is the primary."""
        self._url, self._servers = url, servers

    def _reset(self) -> None:
        """Drop the forwarder's tables, recreate the client's, and finish all background work."""
        connect = load("psycopg").connect
        with connect(self._servers[0].conninfo, autocommit=True) as primary:
            primary.execute("DROP TABLE IF EXISTS mpq_message, mpq_source, direct, direct_offset")
            primary.execute(
                "CREATE TABLE direct (queue uuid, epoch bigint, seq bigint, payload bytea, "
                "headers json, enqueued_at timestamptz, PRIMARY KEY (queue, epoch, seq))"
            )
            primary.execute("CREATE TABLE direct_offset (seq bigint)")
            primary.execute("INSERT INTO direct_offset VALUES (0)")
            primary.execute("CHECKPOINT")
            (end,) = primary.execute("SELECT pg_current_wal_flush_lsn()").fetchone()
        behind = "SELECT 1 WHERE pg_last_wal_replay_lsn() < %s"
        for server in self._servers[1:]:
            with connect(server.conninfo, autocommit=True) as standby:
                while standby.execute(behind, [end]).rowcount:
                    time.sleep(0.01)
                standby.execute("CHECKPOINT")

    def send(self, batches: Batches) -> Generator[None]:
        self._reset()
        yield
        with load("psycopg").connect(self._url) as connection:
            number, queue, now = 0, uuid.uuid4(), datetime.now(UTC)
            for batch in batches:
                with connection.cursor().copy("COPY direct FROM STDIN (FORMAT BINARY)") as copy:
                    copy.set_types(["uuid", "int8", "int8", "bytea", "json", "timestamptz"])
                    for body in batch:
                        number += 1
                        copy.write_row((queue, 1, number, body, None, now))
                # One request ends this transaction and begins the next, which saves round trips.
                move = f"UPDATE direct_offset SET seq = {number}"
                connection.execute(f"{move}; NOTIFY direct; COMMIT AND CHAIN")
                yield


class _Nats(_Client):
    name = "nats-py, publish_async"
    package = "nats"

    def __init__(self, urls: list[str]) -> None:
        self._urls = urls

    def send(self, batches: Batches) -> Generator[None]:
        with asyncio.Runner() as runner:
            client = runner.run(load("nats").connect(self._urls))
            stream, run = client.jetstream(), uuid.uuid4().hex
            try:
                yield
                for number, batch in enumerate(batches):
                    work = self._publish(stream, batch, f"{run}:{number}")
                    runner.get_loop().run_until_complete(work)
                    yield
            finally:
                runner.run(client.close())

    async def _publish(self, stream: Any, batch: list[bytes], batch_id: str) -> None:
        acks = []
        for number, body in enumerate(batch):
            headers = {"Nats-Msg-Id": f"{batch_id}:{number}"}
            acks.append(await stream.publish_async("mpq.direct", body, headers=headers))
        await asyncio.gather(*acks)


Deployment = tuple[str, str, _Client]  # A name, the forwarder's URL and the client.


@contextlib.contextmanager
def _running(server: Any) -> Iterator[Any]:
    try:
        yield server
    finally:
        server.stop()


def _redis_servers() -> Iterator[Deployment]:
    if shutil.which("redis-server") is None:
        return
    clusters = load("clusters")
    with _running(load("brokers").Redis()) as server:
        yield "redis", server.url, _Redis(server.client)
    for kind in ("redis-sentinel", "redis-cluster"):
        with _running(clusters.CLUSTERS[kind]()) as cluster:
            cluster.leader()
            cluster.tolerate_slow_nodes()
            yield kind, cluster.url, _Redis(cluster.client)


def _postgres_servers() -> Iterator[Deployment]:
    databases = load("databases")
    if databases.binaries() is None:
        return
    # Use PostgreSQL's default. The small segments of the tests force a checkpoint in most runs.
    databases.Server.wal_segment_mb = 16
    with _running(databases.Server(databases.binaries())) as server:
        url = f"postgresql:///postgres?host={server.data.parent}&user=tester"
        yield "postgres", url, _Postgres(url, [server])
    with _running(load("clusters").PostgresPair()) as pair:
        kind, url = "postgres-standby", f"{pair.url}?target_session_attrs=read-write"
        servers = [node.server for node in reversed(pair.nodes)]
        yield kind, url, _Postgres(url, servers)


def _nats_servers() -> Iterator[Deployment]:
    if shutil.which("nats-server") is None:
        return
    config: dict[str, Any] = {"name": "mpq", "subjects": ["mpq.>"]}
    config["allow_batched"] = load("clusters").nats_version() >= (2, 15) or None
    with _running(load("brokers").Nats()) as server:
        server.call(lambda stream: stream.add_stream(**config))
        yield "nats", server.url, _Nats([server.url])
    with _running(load("clusters").NatsCluster()) as cluster:
        config["num_replicas"] = 3
        cluster.ask(cluster.nodes[0], lambda stream: stream.add_stream(**config))
        leader = cluster.leader()  # A random server would add a hop to only some of the runs.
        url = leader.url.replace("//", f"//{leader.credentials}@")
        yield "nats-cluster", url, _Nats([url])


def _servers() -> Generator[Deployment]:
    """Run each installed deployment in turn."""
    yield from _redis_servers()
    yield from _postgres_servers()
    yield from _nats_servers()


def _take_turns(forwarder: Any, client: Iterator[None]) -> tuple[float, float]:
    """Drain the forwarder's queue while the client keeps up. Return the seconds that each took."""
    client_s, client_batches = 0.0, 0

    def catch_up(turn: int = TURN) -> None:
        nonlocal client_s, client_batches
        if (behind := forwarder.sent // BATCH - client_batches) >= turn:
            started = time.monotonic()
            for _ in range(behind):
                next(client)
            client_s += time.monotonic() - started
            client_batches += behind

    started = time.monotonic()
    # The forwarder calls `heartbeat` between batches, when it has no request in progress.
    forwarder.run(once=True, heartbeat=catch_up)
    catch_up(turn=1)
    return time.monotonic() - started - client_s, client_s


def _round(deployment: Deployment, batch_count: int, scratch: Path) -> tuple[float, float]:
    """Return the rates of the forwarder and of the client, in items per second."""
    (kind, url, client), count = deployment, batch_count * BATCH
    bodies = [b"%06d" % (number % 10**6) + BODY for number in range(count)]
    batches = [bodies[at : at + BATCH] for at in range(0, count, BATCH)]
    forward = load("mpqueue.forward")
    with (
        tempfile.TemporaryDirectory(dir=scratch) as directory,
        load("mpqueue").Queue(Path(directory, "queue")) as queue,
        contextlib.closing(client.send(batches)) as sending,
    ):
        next(sending)
        for batch in batches:
            queue.put_many(batch)
        # A NATS cluster before 2.15 is refused by default.
        weak = kind == "nats-cluster" and load("clusters").nats_version() < (2, 15)
        sink = forward.open_sink(url, create=True, allow_weak=weak)
        forwarder = forward.Forwarder(queue, sink, batch=BATCH)
        forwarder.check()  # Creates the tables, or waits for the replicas of a stream.
        os.sync()  # Otherwise the prefilled queue would be written to disk during the round.
        forwarder_s, client_s = _take_turns(forwarder, sending)
        assert forwarder.sent == count
    return count / forwarder_s, count / client_s


def _compare(deployment: Deployment, options: harness.Options) -> harness.Report:
    """Measure one deployment, in rounds in which the slower side sends for `options.seconds`."""
    kind, _, client = deployment
    batch_count = 8 * TURN
    # Calibrate twice. The first round is so short that connecting can take most of its time.
    for _ in range(2):
        slower_rate = min(_round(deployment, batch_count, options.directory))
        batch_count = max(TURN, round(slower_rate * options.seconds / BATCH))
    rounds = [_round(deployment, batch_count, options.directory) for _ in range(options.rounds)]
    ours = harness.Row(f"mpqueue forward, {kind}", [rate for rate, _ in rounds])
    theirs = harness.Row(client.name, [rate for _, rate in rounds])
    report = harness.Report(f"{kind}: batches of {BATCH}, 256 bytes per item", [ours, theirs])
    report.ratio(f"forward/{kind}", f"forward / {client.name}", ours.name, theirs.name)
    return report


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Measure each broker."""
    sys.path += [str(TESTS / "support"), str(TESTS / "integration/forward")]
    with contextlib.closing(_servers()) as servers:
        return [_compare(each, options) for each in servers if harness.available(each[2])]


if __name__ == "__main__":
    harness.publishing_main("forwarding", __doc__, measure, rounds=5, seconds=2.0)
