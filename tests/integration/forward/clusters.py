"""Replicated Redis, PostgreSQL and NATS deployments on loopback, whose leader a test can kill.

Every deployment requires a password and flushes each write. The exception is nats-server before
2.10, which has no such setting. Failure detection is fast, so a busy machine can cause additional
failovers. All waits therefore poll for a state instead of expecting a sequence of events.
"""

import contextlib
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from typing import Any

from brokers import Broker, Nats, Postgres, Redis, Stored, spawn_server

PASSWORD = "pass-secret"
SENTINEL_PASSWORD = "sentinel-secret"


def poll(function: Callable[[], Any], *transient: type[Exception]) -> Any:
    """Call a function until it returns a true value, ignoring the given exceptions."""
    while True:
        with contextlib.suppress(*transient):
            if result := function():
                return result
        time.sleep(0.05)


class Cluster:
    """Base class for a deployment."""

    kind = ""
    """The kind of broker, as a key of `brokers.BROKERS`."""
    url = ""
    flags: tuple[str, ...] = ()
    """The options without which `mpqueue forward` refuses this deployment."""
    synchronous = False
    """Whether a confirmed write always survives a failover."""

    def __init__(self) -> None:
        self.nodes: list[Any] = []
        self._cleanup = contextlib.ExitStack()
        try:
            self._start()
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Kill all servers and remove their files."""
        self._cleanup.close()

    def serves(self, uuid: str) -> bool:
        """Return whether `leader()` stores the queue with this UUID and the name "spool"."""
        return True

    def leader(self) -> Any:
        """Wait until all nodes are healthy, and return the one that accepts writes."""
        raise NotImplementedError

    def fail_over(self, leader: Any) -> None:
        """Wait until another node has replaced the killed leader."""
        raise NotImplementedError

    def rejoin(self, node: Any) -> None:
        """Restart a killed node as a follower."""
        node.start()

    def lagging(self, leader: Any) -> contextlib.AbstractContextManager[None]:
        """Stall replication from the leader, which the caller must kill inside the block."""
        raise NotImplementedError

    def tolerate_slow_nodes(self) -> None:
        """Prevent failovers that are caused by load."""

    def stored(self, uuid: str) -> list[Stored]:
        """Return the queue's records on the current leader."""
        return self.leader().stored(uuid)  # type: ignore[no-any-return]

    def _start(self) -> None:
        raise NotImplementedError

    def _port(self) -> int:
        """Reserve a port, so that no other process gets it while its server is down."""
        holder = self._cleanup.enter_context(socket.socket())
        holder.bind(("127.0.0.1", 0))
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        return holder.getsockname()[1]  # type: ignore[no-any-return]

    def _own(self, node: Broker) -> Any:
        self._cleanup.callback(node.stop)
        return node


def hosts(nodes: list[Any]) -> str:
    """Return the nodes' addresses as the host list of a URL."""
    return ",".join(f"127.0.0.1:{node.port}" for node in nodes)


class RedisNode(Redis):
    """A Redis server or sentinel on a TCP port. It rewrites its configuration file."""

    def __init__(self, port: int, settings: str, sentinel: bool = False) -> None:
        self.port, self._sentinel = port, sentinel
        self._password = SENTINEL_PASSWORD if sentinel else PASSWORD
        self._settings = f"bind 127.0.0.1; port {port}; requirepass {self._password}; {settings}"
        if not sentinel:
            self._settings += f"; masterauth {PASSWORD}; appendonly yes; appendfsync always"
            self._settings += "; save ''; repl-diskless-sync-delay 0; repl-ping-replica-period 1"
        super().__init__()

    def start(self) -> None:
        path = self.directory / "settings"
        if not path.exists():
            path.write_text(f"dir {self.directory}; {self._settings}\n".replace("; ", "\n"))
        self.url = f"redis://:{self._password}@127.0.0.1:{self.port}"
        mode = ["--sentinel"] if self._sentinel else []
        self.process = spawn_server(["redis-server", path, *mode], self.log)
        self._wait_until_ready()

    def client(self) -> Any:
        import redis

        no_retry = redis.retry.Retry(redis.backoff.NoBackoff(), 0)
        return redis.Redis(
            "127.0.0.1", self.port, password=self._password, retry=no_retry, protocol=2
        )

    def run(self, *words: object) -> Any:
        """Run a command on a new connection."""
        with self.client() as client:
            return client.execute_command(*words)


class _RedisDeployment(Cluster):
    kind = "redis"

    def leader(self) -> Any:
        return self._poll(self._healthy_primary)

    def fail_over(self, leader: Any) -> None:
        others = [node for node in self.nodes if node is not leader]
        self._poll(lambda: self._primary(others) not in (leader, None))

    @contextlib.contextmanager
    def lagging(self, leader: Any) -> Iterator[None]:
        replicas = [
            node for node in self.nodes if node.run("INFO").get("master_port") == leader.port
        ]
        for node in replicas:
            node.pause()
        leader.run("CLIENT KILL TYPE replica")  # The socket buffers would hold the writes.
        yield
        for node in replicas:
            node.resume()

    def _primary(self, live: list[Any]) -> Any:
        """Return the primary if all live servers agree on it, and otherwise None."""
        raise NotImplementedError

    def _healthy_primary(self) -> Any:
        raise NotImplementedError

    def _agreed(self, ports: set[int]) -> Any:
        return next((node for node in self.nodes if {node.port} == ports), None)

    def _poll(self, function: Callable[[], Any]) -> Any:
        import redis

        return poll(function, redis.RedisError)


class RedisSentinel(_RedisDeployment):
    """A primary, two replicas and three sentinels."""

    def _start(self) -> None:
        first = self._port()
        self.nodes.append(self._own(RedisNode(first, "")))
        for _ in range(2):
            self.nodes.append(self._own(RedisNode(self._port(), f"replicaof 127.0.0.1 {first}")))
        # A sentinel looks for replicas when it starts, and after that only every ten seconds.
        self._poll(lambda: self.nodes[0].run("INFO")["connected_slaves"] == 2)
        settings = (
            f"sentinel monitor main 127.0.0.1 {first} 2; sentinel auth-pass main {PASSWORD}; "
            "sentinel down-after-milliseconds main 700; sentinel failover-timeout main 2000; "
            "sentinel parallel-syncs main 2"
        )
        self.sentinels = [self._own(RedisNode(self._port(), settings, True)) for _ in range(3)]
        for sentinel in self.sentinels:
            sentinel.run("SENTINEL DEBUG publish-period 200 info-period 500 tilt-period 1000")
        self.url = (
            f"redis+sentinel://:{PASSWORD}@{hosts(self.sentinels)}/main"
            f"?sentinel_password={SENTINEL_PASSWORD}"
        )

    def client(self) -> Any:
        """Return the client library's own failover client."""
        import redis

        addresses = [("127.0.0.1", sentinel.port) for sentinel in self.sentinels]
        group = redis.Sentinel(addresses, sentinel_kwargs={"password": SENTINEL_PASSWORD})
        return group.master_for("main", password=PASSWORD)

    def tolerate_slow_nodes(self) -> None:
        for sentinel in self.sentinels:
            sentinel.run("SENTINEL", "SET", "main", "down-after-milliseconds", 60_000)

    def _views(self) -> list[dict[str, Any]]:
        views = []
        for sentinel in self.sentinels:
            with sentinel.client() as client:
                views.append(client.sentinel_masters()["main"])
        return views

    def _primary(self, live: list[Any]) -> Any:
        return self._agreed({view["port"] for view in self._views()})

    def _healthy_primary(self) -> Any:
        primary = self._primary(self.nodes)
        ready = all(
            (view["num-other-sentinels"], view["num-slaves"]) == (2, 2) and not view["is_sdown"]
            for view in self._views()
        )
        links = [node.run("INFO") for node in self.nodes if node is not primary]
        ready = ready and all(
            primary
            and (link.get("master_port"), link.get("master_link_status")) == (primary.port, "up")
            for link in links
        )
        return ready and primary


class RedisCluster(_RedisDeployment):
    """Three primaries with one replica each. The leader is the owner of the first slots."""

    def __init__(self, failover: bool = True) -> None:
        """Start the cluster. Without `failover`, it has no replicas and tolerates slow nodes."""
        self._size, self._timeout_ms = (6, 1000) if failover else (3, 60_000)
        super().__init__()

    def _start(self) -> None:
        settings = (
            f"cluster-enabled yes; cluster-node-timeout {self._timeout_ms}; "
            "cluster-replica-validity-factor 0; cluster-allow-replica-migration no; cluster-port "
        )
        buses = [self._port() for _ in range(self._size)]
        self.nodes = [self._own(RedisNode(self._port(), f"{settings}{bus}")) for bus in buses]
        for number, node in enumerate(self.nodes[:3]):
            node.run("CLUSTER SET-CONFIG-EPOCH", number + 1)
            node.run("CLUSTER ADDSLOTS", *range(16384 * number // 3, 16384 * (number + 1) // 3))

        def meet() -> bool:
            for number, node in enumerate(self.nodes):
                known = node.run("CLUSTER NODES")
                for other, bus in zip(self.nodes[:number], buses, strict=False):
                    if f"127.0.0.1:{other.port}" not in known:
                        node.run("CLUSTER MEET", "127.0.0.1", other.port, bus)
            return all(
                sum("handshake" not in peer["flags"] for peer in view.values()) == self._size
                for view in (node.run("CLUSTER NODES") for node in self.nodes)
            )

        self._poll(meet)
        for primary, replica in zip(self.nodes[:3], self.nodes[3:], strict=False):
            replica.run("CLUSTER REPLICATE", primary.run("CLUSTER MYID"))
        self.url = f"redis+cluster://:{PASSWORD}@{hosts(self.nodes)}"

    def client(self) -> Any:
        """Return the client library's own cluster client."""
        import redis

        return redis.RedisCluster("127.0.0.1", self.nodes[0].port, password=PASSWORD)

    def tolerate_slow_nodes(self) -> None:
        for node in self.nodes:
            node.run("CONFIG", "SET", "cluster-node-timeout", 60_000)

    def serves(self, uuid: str) -> bool:
        return self.slot(uuid) < 16384 // 3

    def slot(self, uuid: str) -> int:
        """Return the hash slot of the queue's stream."""
        from redis.crc import key_slot

        return key_slot(f"mpq:spool:{uuid}".encode())

    def _primary(self, live: list[Any]) -> Any:
        return self._agreed(
            {
                owner[1]
                for node in live
                for first, _, owner, *_ in node.run("CLUSTER", "SLOTS")
                if first == 0
            }
        )

    def _healthy_primary(self) -> Any:
        for node in self.nodes:
            flags = [peer["flags"] for peer in node.run("CLUSTER NODES").values()]
            if (
                node.run("CLUSTER INFO")["cluster_state"] != "ok"
                or sum("slave" in each for each in flags) != self._size - 3
                or any("fail" in each for each in flags)
                or node.run("INFO").get("master_link_status") == "down"
            ):
                return None
        return self._primary(self.nodes)


def nats_version() -> tuple[int, ...]:
    """Return the major and minor version of the installed nats-server."""
    version = subprocess.check_output(["nats-server", "--version"], text=True)
    return tuple(map(int, version.rpartition("v")[2].split(".")[:2]))


class NatsNode(Nats):
    """A member of a NATS cluster."""

    credentials = f"me:{PASSWORD}"
    login = f"authorization {{user: me, password: '{PASSWORD}'}}"
    """The settings that define the user."""
    options = ""
    """Additional settings for the `cluster` block."""

    def __init__(self, port: int, route: int, routes: list[int]) -> None:
        self.port, self.name = port, f"node-{port}"
        peers = ", ".join(f"nats://127.0.0.1:{each}" for each in routes)
        self.settings = (
            f"server_name: {self.name}\n{self.login}\n"
            f"cluster {{name: main, listen: 127.0.0.1:{route}, routes: [{peers}]{self.options}}}\n"
        )
        if nats_version() >= (2, 10):
            self.settings += "jetstream {sync_interval: always}\n"
        self.url = f"nats://127.0.0.1:{port}"
        super().__init__(port)

    def is_ready(self) -> bool:
        """Return whether the port is open. JetStream is unavailable until a peer has started."""
        with contextlib.suppress(OSError), self.upstream()():
            return True
        return False


class NatsCluster(Cluster):
    """Three servers with JetStream. The forwarder creates the stream."""

    kind = "nats"
    synchronous = True
    size = 3

    def _start(self) -> None:
        self.flags = () if nats_version() >= (2, 15) else ("--allow-weak",)
        routes = [self._port() for _ in range(self.size)]
        self.nodes = [self._own(NatsNode(self._port(), route, routes)) for route in routes]
        self.url = f"nats://me:{PASSWORD}@{hosts(self.nodes)}"

    def ask(self, node: Any, function: Callable[[Any], Any]) -> Any:
        """Repeat a JetStream request until it succeeds, as during an election."""
        import nats

        return poll(lambda: node.call(function, timeout=1), OSError, nats.errors.Error)

    def leader(self) -> Any:
        async def healthy(js: Any) -> Any:
            group = (await js.stream_info("mpq")).cluster
            if sum(bool(replica.current) for replica in group.replicas or ()) == self.size - 1:
                return next((node for node in self.nodes if node.name == group.leader), None)
            return None

        return self.ask(self.nodes[0], healthy)

    def fail_over(self, leader: Any) -> None:
        async def elected(js: Any) -> bool:
            return (await js.stream_info("mpq")).cluster.leader not in (None, "", leader.name)

        self.ask(next(node for node in self.nodes if node is not leader), elected)

    @contextlib.contextmanager
    def lagging(self, leader: Any) -> Iterator[None]:
        follower = next(node for node in self.nodes if node is not leader)
        follower.kill()  # It restarts without the writes that the other two have committed.
        yield
        follower.start()


class PostgresPair(Cluster):
    """A primary and an asynchronous standby."""

    kind = "postgres"

    def _start(self) -> None:
        ports = self._port(), self._port()
        self.nodes = [Postgres(ports[0])]
        self._cleanup.callback(lambda: [node.stop() for node in self.nodes])
        with self.nodes[0].client() as client:
            client.execute(f"ALTER ROLE tester PASSWORD '{PASSWORD}'")
            client.execute("DROP TRIGGER IF EXISTS use_quota ON mpq_message")
            for name in ("template0", "template1"):  # Each new standby would copy their files.
                client.execute(f"ALTER DATABASE {name} IS_TEMPLATE false")
                client.execute(f"DROP DATABASE {name}")
        self.nodes.insert(0, Postgres(ports[1], self.nodes[0]))
        self.url = f"postgresql://tester:{PASSWORD}@{hosts(self.nodes)}/postgres"

    def _value(self, node: Any, query: str) -> Any:
        with node.client() as client:
            return (client.execute(query).fetchone() or [None])[0]

    def _walsender(self, node: Any) -> Any:
        return self._value(node, "SELECT pid FROM pg_stat_replication WHERE state = 'streaming'")

    def leader(self) -> Any:
        return poll(lambda: next(filter(self._walsender, self.nodes), None))

    def fail_over(self, leader: Any) -> None:
        (standby,) = (node for node in self.nodes if node is not leader)
        assert self._value(standby, "SELECT pg_promote(true, 600)")

    def rejoin(self, node: Any) -> None:
        place = self.nodes.index(node)
        self.nodes.pop(place).stop()
        self.nodes.insert(place, Postgres(node.port, self.nodes[0]))

    @contextlib.contextmanager
    def lagging(self, leader: Any) -> Iterator[None]:
        os.kill(self._walsender(leader), signal.SIGSTOP)
        yield


CLUSTERS: dict[str, type[Cluster]] = {
    "nats": NatsCluster,
    "postgres": PostgresPair,
    "redis-cluster": RedisCluster,
    "redis-sentinel": RedisSentinel,
}
