"""Local Redis, PostgreSQL and NATS servers that the forwarding tests can kill and restart.

Each server has its own directory and exits with the test process. Stored records are read with the
broker's client library, independently of the sink under test.
"""

import asyncio
import contextlib
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID, uuid5

import databases
from mpqueue._native import pidfd_open  # Some builds of Python lack os.pidfd_open().


class Stored(NamedTuple):
    """A record read back from a broker."""

    offset: tuple[int, int]
    body: bytes
    headers: dict[str, str]


def spawn_server(arguments: list[object], log: Path, **options: Any) -> subprocess.Popen[bytes]:
    """Start a server. If setpriv is available, the server is killed when this process dies."""
    setpriv = shutil.which("setpriv")
    before = [setpriv, "--pdeathsig", "KILL"] if setpriv else []
    with log.open("ab") as out:
        return subprocess.Popen(
            [*before, *map(str, arguments)],
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            **options,
        )


class Broker:
    """Base class for a broker server that is controlled by a test."""

    kind = ""
    url = ""
    """The URL to pass to the forwarder."""
    extra: tuple[str, ...] = ("--create",)
    """Additional command-line arguments for the first run of the forwarder."""
    commit_markers: tuple[bytes, ...] = ()
    """Bytes that identify the request that commits a batch, if it is separate from the data."""
    too_large = 0
    """A body size, in bytes, that the broker always rejects."""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="mpq-broker-", dir="/tmp"))
        self.log = self.directory / "log"
        self.process: subprocess.Popen[bytes]
        try:
            self.start()
        except BaseException:  # A server left running would fail an unrelated test.
            if hasattr(self, "process"):
                self.kill()
            shutil.rmtree(self.directory)
            raise

    def start(self) -> None:
        """Start the server with its existing data and wait until it is ready."""
        raise NotImplementedError

    def kill(self) -> None:
        """Send SIGKILL and wait for the server to exit."""
        self.process.kill()
        self.process.wait()

    def pause(self) -> None:
        """Send SIGSTOP, so that connections stay open but receive no responses."""
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume a paused server."""
        self.process.send_signal(signal.SIGCONT)

    def stop(self) -> None:
        """Kill the server and remove its files."""
        self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)

    def upstream(self) -> Callable[[], socket.socket]:
        """Return a function that opens a socket to the server, for use with Proxy."""
        raise NotImplementedError

    def proxy_url(self, port: int) -> str:
        """Return the URL that reaches the server through a proxy on `port`."""
        raise NotImplementedError

    def stored(self, uuid: str) -> list[Stored]:
        """Return the records forwarded from the queue `uuid`, in the broker's order."""
        raise NotImplementedError

    def snapshot(self) -> None:
        """Save a copy of the server's data."""
        raise NotImplementedError

    def roll_back(self) -> None:
        """Restore the data saved by `snapshot()`."""
        raise NotImplementedError

    def limit_space(self, bytes_more: int) -> None:
        """Limit further storage to about `bytes_more` bytes. Zero removes the limit."""
        raise NotImplementedError

    def is_ready(self) -> bool:
        """Return whether the server responds to requests."""
        raise NotImplementedError

    def _wait_until_ready(self) -> None:
        while not self.is_ready():
            assert self.process.poll() is None, self.log.read_text()
            time.sleep(0.01)


class Redis(Broker):
    """redis-server on a unix socket, with an append-only file."""

    kind = "redis"
    too_large = 2 << 20

    def start(self) -> None:
        path = self.directory / "socket"
        self.url = f"redis+unix://{path}"
        settings = "--port 0 --save '' --appendonly yes --proto-max-bulk-len 2mb"
        arguments: list[object] = ["redis-server", "--unixsocket", path, "--dir", self.directory]
        self.process = spawn_server([*arguments, *settings.replace("''", "").split(" ")], self.log)
        self._wait_until_ready()

    def client(self) -> Any:
        import redis

        no_retry = redis.retry.Retry(redis.backoff.NoBackoff(), 0)
        return redis.Redis(
            unix_socket_path=str(self.directory / "socket"), retry=no_retry, protocol=2
        )

    def is_ready(self) -> bool:
        import redis

        with self.client() as client:
            try:
                return bool(client.ping())
            except redis.RedisError:
                return False

    def upstream(self) -> Callable[[], socket.socket]:
        return unix(self.directory / "socket")

    def proxy_url(self, port: int) -> str:
        return f"redis://127.0.0.1:{port}/0"

    def stored(self, uuid: str) -> list[Stored]:
        found = []
        with self.client() as client:
            for key in client.scan_iter(f"mpq:*:{uuid}"):
                for name, fields in client.xrange(key):
                    epoch, _, number = name.decode().partition("-")
                    headers = json.loads(fields.get(b"h", b"{}"))
                    found.append(Stored((int(epoch), int(number) - 1), fields[b"d"], headers))
        return found

    def snapshot(self) -> None:
        shutil.rmtree(self.directory / "kept", ignore_errors=True)
        shutil.copytree(self.directory / "appendonlydir", self.directory / "kept")

    def roll_back(self) -> None:
        self.kill()
        shutil.rmtree(self.directory / "appendonlydir")
        shutil.copytree(self.directory / "kept", self.directory / "appendonlydir")
        self.start()

    def limit_space(self, bytes_more: int) -> None:
        with self.client() as client:
            used = client.info("memory")["used_memory"]
            client.config_set("maxmemory", used + bytes_more if bytes_more else 0)


def hides_skips(client: Any) -> bool:
    """Return whether a Redis or Valkey server counts the entries that a group skips as read."""
    key = "hides-skips"
    for _ in range(4):
        client.xadd(key, {"d": ""})
    client.xgroup_create(key, "group", 0)
    client.xreadgroup("group", "reader", {key: ">"}, count=1)
    client.xtrim(key, 2, approximate=False)
    client.xreadgroup("group", "reader", {key: ">"}, count=1)
    (group,) = client.xinfo_groups(key)
    client.delete(key)
    return bool(group["entries-read"] > 2)


class Postgres(Broker):
    """PostgreSQL on a Unix socket, with a trigger that can simulate a full disk."""

    kind = "postgres"
    commit_markers = (b"c\0\0\0\4",)  # CopyDone
    too_large = 2 << 20

    def __init__(self, port: int = 0, primary: Postgres | None = None) -> None:
        where = databases.binaries()
        assert where is not None
        self.port = port
        self.server = databases.Server(where, port, primary.server if primary else None)
        self.url = f"postgresql:///postgres?host={self.server.data.parent}&user=tester"
        if primary is None:
            with self.client() as client:
                for statement in SQL.split(";;"):
                    client.execute(statement)

    def client(self) -> Any:
        import psycopg

        return psycopg.connect(self.server.conninfo, autocommit=True)

    def start(self) -> None:
        self.server.start()

    def kill(self) -> None:
        first = self.server.processes()[0]
        os.kill(first, signal.SIGSTOP)  # Keep the postmaster from starting or reaping backends.
        os.waitid(os.P_PID, first, os.WSTOPPED)
        pids = self.server.processes()
        pidfds = [pidfd_open(pid) for pid in pids]
        for pid in reversed(pids):
            os.kill(pid, signal.SIGKILL)
        for pidfd in pidfds:  # A new server cannot start until all old processes have exited.
            poll = select.poll()
            poll.register(pidfd)
            poll.poll()
            os.close(pidfd)
        self.server.kill()

    def stop(self) -> None:
        self.server.stop()

    def pause(self) -> None:
        for pid in self.server.processes():
            os.kill(pid, signal.SIGSTOP)

    def resume(self) -> None:
        for pid in self.server.processes():
            os.kill(pid, signal.SIGCONT)

    def upstream(self) -> Callable[[], socket.socket]:
        return unix(self.server.data.parent / ".s.PGSQL.5432")

    def proxy_url(self, port: int) -> str:
        return f"postgresql://tester@127.0.0.1:{port}/postgres?sslmode=disable&gssencmode=disable"

    def stored(self, uuid: str) -> list[Stored]:
        query = (
            "SELECT epoch, seq, payload, headers FROM mpq_message WHERE queue = ANY(%s) ORDER BY n"
        )
        with self.client() as client:
            names = client.execute("SELECT DISTINCT name FROM mpq_source")
            keys = [UUID(uuid), *(uuid5(UUID(uuid), name) for (name,) in names)]
            return [
                Stored((epoch, seq), bytes(payload), headers or {})
                for epoch, seq, payload, headers in client.execute(query, [keys])
            ]

    def snapshot(self) -> None:
        with self.client() as client:
            for table in ("mpq_source", "mpq_message"):
                client.execute(f"CREATE TABLE kept_{table} AS TABLE {table}")

    def roll_back(self) -> None:
        """Replace the table contents without a restart, as restoring a dump would."""
        with self.client() as client, client.transaction():
            for table in ("mpq_source", "mpq_message"):
                client.execute(f"DELETE FROM {table}")
                client.execute(f"INSERT INTO {table} TABLE kept_{table}")
                client.execute(f"DROP TABLE kept_{table}")

    def limit_space(self, bytes_more: int) -> None:
        with self.client() as client:
            client.execute("UPDATE quota SET remaining = %s", [bytes_more or None])


class Nats(Broker):
    """nats-server with JetStream. It picks a free port and keeps that port across restarts."""

    kind = "nats"
    too_large = 2 << 20

    arguments: tuple[str, ...] = ()
    """Additional command-line arguments for the server."""
    settings = ""
    """Additional lines for the server's configuration file."""
    credentials = ""

    def __init__(self, port: int = -1) -> None:
        self._port = port
        super().__init__()

    def start(self) -> None:
        arguments: list[object] = ["nats-server", "-a", "127.0.0.1", "-p", self._port, "-js"]
        arguments += [
            "-sd",
            self.directory / "data",
            "--ports_file_dir",
            self.directory,
            *self.arguments,
        ]
        settings = self.directory / "settings"
        settings.write_text(f"max_payload: {self.too_large}\n{self.settings}")
        # After the last stream is deleted, the server removes the empty `streams` directory in the
        # background. A stream that is created at that moment fails with error 10049. The
        # placeholder keeps the directory from being empty.
        placeholder = self.directory / "data/jetstream/$G/streams/.placeholder"
        placeholder.unlink(missing_ok=True)  # The server would remove it while it starts.
        self.process = spawn_server([*arguments, "-c", settings], self.log)
        self._wait_until_ready()
        while not placeholder.exists():
            with contextlib.suppress(FileNotFoundError):  # The server also cleans up at startup.
                placeholder.parent.mkdir(parents=True, exist_ok=True)
                placeholder.touch()

    def is_ready(self) -> bool:
        if self._port < 0:
            for path in self.directory.glob("*.ports"):
                with contextlib.suppress(ValueError):
                    (url,) = json.loads(path.read_text())["nats"]
                    self._port, self.url = int(url.rpartition(":")[2]), url
                    break
            else:
                return False
        try:
            # Probe first, because the NATS client pauses for seconds after a refused connection.
            self.upstream()().close()
            return self.call(lambda js: js.account_info(), timeout=5) is not None
        except OSError:
            return False

    def call(self, function: Callable[[Any], Any], timeout: float = 60) -> Any:
        """Call an async function with a JetStream context and return its result.

        Raises OSError if the server or JetStream is unavailable.
        """
        import nats

        async def run() -> Any:
            try:
                url = self.url.replace("//", f"//{self.credentials}@" if self.credentials else "//")
                client = await nats.connect(url, allow_reconnect=False, error_cb=ignore)
            except (nats.errors.Error, OSError) as error:
                raise OSError("cannot connect to the NATS server") from error
            try:
                return await function(client.jetstream(timeout=timeout))
            except (nats.errors.NoRespondersError, nats.js.errors.ServiceUnavailableError) as error:
                raise OSError("JetStream is not ready") from error
            finally:
                await client.close()

        async def ignore(error: Exception) -> None:
            pass

        return asyncio.run(run())

    def upstream(self) -> Callable[[], socket.socket]:
        return lambda: socket.create_connection(("127.0.0.1", self._port))

    def proxy_url(self, port: int) -> str:
        return f"nats://127.0.0.1:{port}"

    def stored(self, uuid: str) -> list[Stored]:
        async def read(js: Any) -> list[Stored]:
            found: list[Stored] = []
            subject = f"mpq.*.{uuid}"
            # The consumer may run on a replica that is still catching up, so ask the leader how
            # many messages to expect.
            info = await js.stream_info(await js.find_stream_name_by_subject(subject), subject)
            expected = sum((info.state.subjects or {}).values())
            subscription = await js.subscribe(subject, ordered_consumer=True)
            left = 1
            while left or len(found) < expected:
                message = await subscription.next_msg(timeout=30)
                epoch, seq = message.headers["Nats-Msg-Id"].split(":")[1:3]
                headers = json.loads(message.headers.get("Mpq-Headers", "{}"))
                found.append(Stored((int(epoch), int(seq)), message.data, headers))
                left = message.metadata.num_pending
            return found

        return self.call(read)  # type: ignore[no-any-return]

    def snapshot(self) -> None:
        self.kill()
        shutil.copytree(self.directory / "data", self.directory / "kept")
        self.start()

    def roll_back(self) -> None:
        self.kill()
        shutil.rmtree(self.directory / "data")
        os.rename(self.directory / "kept", self.directory / "data")
        self.start()

    def limit_space(self, bytes_more: int) -> None:
        async def change(js: Any) -> None:
            found = await js.stream_info("mpq")
            version = js._nc.connected_server_version
            if (version.major, version.minor, version.patch) >= (2, 10, 5):
                found.config.max_bytes = found.state.bytes + bytes_more if bytes_more else -1
            else:  # The forwarder refuses max_bytes. Allow one message for every 256 KiB instead.
                more = bytes_more >> 18
                found.config.max_msgs = found.state.messages + more if more else -1
            await js.update_stream(found.config)

        self.call(change)


SQL = """
CREATE TABLE quota (remaining bigint);;
INSERT INTO quota VALUES (NULL);;
CREATE TABLE mpq_message (
    queue uuid, epoch bigint, seq bigint, payload bytea NOT NULL CHECK (length(payload) < 2 << 20),
    headers json, enqueued_at timestamptz NOT NULL, n bigserial, PRIMARY KEY (queue, epoch, seq)
);;
CREATE FUNCTION use_quota() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    UPDATE quota SET remaining = remaining - length(NEW.payload) WHERE remaining IS NOT NULL;
    IF (SELECT remaining < 0 FROM quota) THEN
        RAISE 'could not extend file: No space left on device' USING ERRCODE = 'disk_full';
    END IF;
    RETURN NEW;
END $$;;
CREATE TRIGGER use_quota AFTER INSERT ON mpq_message FOR EACH ROW EXECUTE FUNCTION use_quota()
"""
"""The sink's message table with an extra insertion-order column, and the disk-full trigger."""


def unix(path: Path) -> Callable[[], socket.socket]:
    """Return a function that connects to the Unix socket at `path`."""

    def connect() -> socket.socket:
        found = socket.socket(socket.AF_UNIX)
        found.connect(str(path))
        return found

    return connect


BROKERS: dict[str, tuple[type[Broker], Callable[[], object], str, str]] = {
    "nats": (Nats, partial(shutil.which, "nats-server"), "nats-server", "nats"),
    "postgres": (Postgres, databases.binaries, "postgresql", "psycopg"),
    "redis": (Redis, partial(shutil.which, "redis-server"), "redis-server", "redis"),
}
"""For each broker: its class, a function that locates it, its Debian package and its client."""


class Proxy:
    """A proxy between clients and a broker that can disconnect in place of a chosen response."""

    def __init__(self, connect: Callable[[], socket.socket]) -> None:
        self._connect = connect
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.drop_after: list[bytes] = []
        """Once the client has sent these byte strings in order, the next response is dropped."""
        self.dropped = threading.Event()
        """Set when the proxy has dropped a response."""
        threading.Thread(target=self._serve, daemon=True).start()

    def close(self) -> None:
        """Stop accepting connections."""
        # End the pending accept(), which a signal could otherwise restart on a reused descriptor.
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _serve(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            threading.Thread(target=self._relay, args=(client,), daemon=True).start()

    def _relay(self, client: socket.socket) -> None:
        received, dropping = b"", False
        with client, self._connect() as server, contextlib.suppress(OSError):
            while True:
                for sock in select.select([client, server], [], [])[0]:
                    data = sock.recv(1 << 16)
                    # A response shows that the server has executed the request.
                    if not data or (dropping and sock is server):
                        if dropping:
                            self.dropped.set()
                        return
                    if sock is client and self.drop_after:
                        received += data
                        while self.drop_after and self.drop_after[0] in received:
                            received = received.partition(self.drop_after.pop(0))[2]
                            dropping = not self.drop_after
                    (server if sock is client else client).sendall(data)
