"""Forwarding survives the failover of a replicated broker.

Two queues are forwarded under load while the leader is killed repeatedly. Before every third kill,
replication is stalled, so that an asynchronous broker loses thousands of confirmed items. One queue
retains its acked items and must deliver each item once. The other must count its losses exactly.
MPQ_FAILOVER_KILLS sets the number of kills for each topology.
"""

import contextlib
import itertools
import os
import random
import re
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
from brokers import Nats, spawn_server
from clusters import CLUSTERS, Cluster, nats_version, poll
from conftest import OpenQueue
from databases import absent
from forward_rig import Forward, ForwardOnce, bodies, forward, forward_once, run_server

__all__ = ["forward", "forward_once"]  # fixtures

KILLS = int(os.environ.get("MPQ_FAILOVER_KILLS", 3))
LAG = 2000  # These items fill more segments than a queue keeps without `retain`.

# The usual backoff would double the time that each election takes.
SHORT_BACKOFF = """
import functools, sys
from mpqueue.cli import main
from mpqueue.forward import forwarder

forwarder.Backoff = functools.partial(forwarder.Backoff, max_s=0.5)
sys.exit(main(sys.argv[1:]))
"""


def require_recent_nats() -> None:
    if shutil.which("nats-server") and nats_version() < (2, 15):
        absent("nats-server is older than 2.15: run .ci/fetch-nats DIR and add DIR to PATH")


@pytest.fixture(params=sorted(CLUSTERS))
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    topology = CLUSTERS[request.param]
    if topology.kind == "nats":
        # The forwarder refuses older clusters, because a killed replica can lose messages.
        require_recent_nats()
    yield from run_server(topology.kind, topology)


class Pipeline:
    """A queue, its forwarder, and a producer that keeps the queue full while `load` is set."""

    def __init__(self, q: mpqueue.Queue, cluster: Cluster, forward: Forward) -> None:
        self.q = q
        self.accepted: list[bytes] = []
        self.load = threading.Event()
        self.log = ""
        self.codes: list[int] = []
        arguments = ["--create", "--name", "spool", "--timeout", "2s", "--retry-timeout", "10m"]
        self._start = lambda: forward(cluster.url, *arguments, path=q.path, script=SHORT_BACKOFF)
        self._producer = threading.Thread(target=self._produce, daemon=True)
        self._producer.start()
        self.start_forwarder()

    def start_forwarder(self) -> None:
        self._reader = threading.Thread(target=self._read, args=[self._start()], daemon=True)
        self._reader.start()

    def has_acked(self, total: int) -> bool:
        """Return whether the forwarder has acked `total` items. Fail if it has exited instead."""
        done = self.q.stats().items_acked >= total
        assert done or self._reader.is_alive(), self.log
        return done

    def await_acks(self, total: int) -> None:
        """Wait until the forwarder has acked `total` items."""
        while not self.has_acked(total):
            time.sleep(0.005)

    def seal(self) -> None:
        """Stop the producer. The forwarder exits when the queue is empty."""
        self.q.seal()
        self.load.set()
        self._producer.join()

    def await_exit(self) -> None:
        self._reader.join()

    def total(self, label: str) -> int:
        """Return the sum of a number in the summaries that the forwarder has printed."""
        summaries = "".join(re.findall(r"\d+ sent, .*", self.log))
        return sum(map(int, re.findall(rf"(\d+) {label}", summaries)))

    def _produce(self) -> None:
        while self.load.wait():
            batch = [b"%-400d" % (len(self.accepted) + number) for number in range(20)]
            try:
                self.q.put_many(batch)
            except mpqueue.Sealed:
                return
            self.accepted += batch

    def _read(self, process: subprocess.Popen[str]) -> None:
        for line in process.stderr:
            print(f"{time.strftime('%X')} {Path(self.q.path).name}: {line}", end="")
            self.log += line
        self.codes.append(process.wait())


def queues(cluster: Cluster, directory: Path, **options: object) -> Iterator[mpqueue.Queue]:
    """Create queues until one has the leader that the test kills."""
    directory.mkdir()
    for number in itertools.count():
        path = directory / f"{directory.name}-{number}"
        with mpqueue.Queue(path, capacity=600, segment_size=1 << 17, **options) as q:
            if cluster.serves(q.uuid):
                yield q
                return


@pytest.fixture
def retaining(cluster: Cluster, tmp_path: Path) -> Iterator[mpqueue.Queue]:
    yield from queues(cluster, tmp_path / "retaining", retain=3600)


@pytest.fixture
def plain(cluster: Cluster, tmp_path: Path) -> Iterator[mpqueue.Queue]:
    yield from queues(cluster, tmp_path / "plain")


def run_load(pipelines: list[Pipeline], items: int) -> None:
    """Start the producers, and return when each forwarder has acked `items` new items."""
    totals = [len(each.accepted) + items for each in pipelines]
    for each in pipelines:
        each.load.set()
    goals = list(zip(pipelines, totals, strict=True))
    while not all(each.has_acked(total) for each, total in goals):
        # Pause a producer that is far ahead. While one forwarder checks a restarted NATS server,
        # the other would fill the stream, and each check would take longer than the previous one.
        for each, total in goals:
            if len(each.accepted) > total + LAG:
                each.load.clear()
        time.sleep(0.005)
    for each in pipelines:
        each.load.set()


@pytest.mark.exhaustive
@pytest.mark.essential
@pytest.mark.timeout(120 + 60 * KILLS)
def test_items_are_delivered_once_or_counted_as_lost_when_the_leader_is_killed(
    cluster: Cluster, retaining: mpqueue.Queue, plain: mpqueue.Queue, forward: Forward, seed: int
) -> None:
    rng = random.Random(seed)
    safe, lossy = both = [Pipeline(q, cluster, forward) for q in (retaining, plain)]
    try:
        for turn in range(KILLS):
            leader = cluster.leader()
            stalled = turn % 3 == 1
            with cluster.lagging(leader) if stalled else contextlib.nullcontext():
                run_load(both, LAG if stalled else rng.randrange(1, 600))
                time.sleep(rng.random() / 50)  # Vary the timing of the kill.
                leader.kill()
            print(f"{time.strftime('%X')} kill {turn + 1}")
            for each in both:
                each.load.clear()
            cluster.fail_over(leader)
            print(f"{time.strftime('%X')} a new leader has taken over")
            for each in both:
                each.await_acks(len(each.accepted))
            cluster.rejoin(leader)
        run_load(both, 1)
    finally:
        for each in both:
            each.seal()
    for each in both:
        each.await_exit()
    cluster.tolerate_slow_nodes()  # Reading the records back can block a server for seconds.
    cluster.leader()  # A busy machine may have caused one more failover, so forward again.
    for each in both:
        each.start_forwarder()
        each.await_exit()
        assert "secret" not in each.log

    assert bodies(cluster, retaining) == safe.accepted
    assert (safe.codes, safe.total("lost")) == ([0, 0], 0)
    stored = bodies(cluster, plain)
    missing = set(lossy.accepted) - set(stored)
    assert stored == [item for item in lossy.accepted if item not in missing]
    assert lossy.total("lost") == len(missing)
    assert max(lossy.codes) == (5 if missing else 0)
    assert bool(missing) == bool(safe.total("resent")) == (not cluster.synchronous)
    print(
        f"{KILLS} kills; with retain: {len(safe.accepted)} items, {safe.total('resent')} resent; "
        f"without: {len(lossy.accepted)} items, {len(missing)} lost and counted"
    )


class Reloadable(Nats):
    """A server whose configuration file can disable JetStream."""

    def start(self) -> None:
        self._configure(enabled=True)
        arguments = ["-a", "127.0.0.1", "-p", "-1", "--ports_file_dir", self.directory]
        self.process = spawn_server(["nats-server", *arguments, "-c", self._file], self.log)
        self._wait_until_ready()

    def _configure(self, enabled: bool) -> None:
        self._file = self.directory / "settings"
        jetstream = f"{{store_dir: '{self.directory}/data', enabled: {enabled}}}"
        self._file.write_text(f"jetstream {jetstream}")

    def reload(self, enabled: bool) -> None:
        def reloads() -> int:
            return self.log.read_text().count("Reloaded server configuration")

        before = reloads()
        self._configure(enabled)
        self.process.send_signal(signal.SIGHUP)
        poll(lambda: reloads() > before)


@pytest.mark.exhaustive
def test_other_queues_and_a_purge_do_not_hide_a_restore_during_a_nats_reload(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    require_recent_nats()  # NATS 2.9 does not reopen its streams after a reload.
    q = open_queue()
    with contextlib.contextmanager(run_server)("nats", Reloadable) as own:
        q.put(b"1")
        forward_once(own.url, "--create")
        data = own.directory / "data"
        backup = shutil.copytree(data, own.directory / "backup")
        q.put(b"2")
        forward_once(own.url)
        own.reload(enabled=False)
        shutil.rmtree(data)
        backup.rename(data)
        own.reload(enabled=True)
        for _ in range(3):
            own.call(lambda js: js.publish("mpq.other", b""))
        own.call(lambda js: js.purge_stream("mpq"))
        assert "restored" in forward_once(own.url, code=7)
        assert "2 resent, 0 lost" in forward_once(own.url, "--acked=resend")
        own.call(lambda js: js.purge_stream("mpq"))
        assert "0 resent, 0 lost" in forward_once(own.url)


@pytest.mark.exhaustive
def test_the_marker_keeps_no_nats_messages_after_a_change_to_interest_retention(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    require_recent_nats()  # NATS 2.9 cannot change a stream's retention.
    subjects = [f"mpq.spool.{open_queue().uuid}", "other"]
    with contextlib.contextmanager(run_server)("nats") as own:
        own.call(lambda js: js.add_stream(name="mpq", subjects=subjects))
        forward_once(own.url)
        own.call(lambda js: js.update_stream(name="mpq", subjects=subjects, retention="interest"))
        own.call(lambda js: js.publish("other", b""))
        state = own.call(lambda js: js.stream_info("mpq")).state
        assert (state.consumer_count, state.messages) == (1, 0)
