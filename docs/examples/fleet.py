"""Show that two hosts forwarding to Redis lose no orders in a crash or a network outage.

    pip install 'mpqueue[redis]' gunicorn     # and redis-server, from your distribution
    python docs/examples/fleet.py

Each simulated host has a queue, a Gunicorn server (wsgi_app.py) and a forwarder. Everything runs on
this machine in a temporary directory. With --network, which requires root, each host also gets its
own network namespace.
"""

import contextlib
import http.client
import itertools
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

import redis

import mpqueue

EXAMPLES = Path(__file__).resolve().parent
GROUP = "workers"
STALL_TIMEOUT_S = 40  # longer than the forwarder's maximum backoff


def start(*args: object, **environment: str) -> subprocess.Popen[bytes]:
    """Start a program in its own process group."""
    return subprocess.Popen(
        [str(arg) for arg in args],
        cwd=EXAMPLES,
        env={**os.environ, **environment},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        process_group=0,
    )


def kill(process: subprocess.Popen[bytes]) -> None:
    """Kill the whole process group to simulate a crash."""
    os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def wait_until(condition: Callable[[], bool]) -> None:
    """Wait until the condition is true."""
    while not condition():
        time.sleep(0.01)


class SocketLink:
    """A host's connection to the broker through a removable symlink to its Unix socket."""

    command_prefix: tuple[str, ...] = ()

    def __init__(self, broker: Path, host: str) -> None:
        self._broker = broker
        self._name = broker.parent / f"broker-of-{host}"
        self._client = f"orders-{host}"
        self.url = f"redis+unix://{self._name}"

    def connect(self) -> None:
        """Make the broker reachable."""
        self._name.symlink_to(self._broker)

    def cut(self) -> None:
        """Make the broker unreachable and close the host's connections."""
        self._name.unlink()
        with redis.Redis(unix_socket_path=str(self._broker)) as client:
            for each in client.client_list():
                if each["name"].endswith(self._client):
                    client.client_kill_filter(_id=each["id"])


class NetworkLink:
    """A host's connection to the broker through a virtual Ethernet link."""

    def __init__(self, number: int) -> None:
        self._link = f"fleet{os.getpid()}-{number}"
        self.address = f"198.18.{number}.1"
        self.url = f"redis://{self.address}"
        self.command_prefix = ("ip", "netns", "exec", self._link)
        self._ip("netns", "add", self._link)
        self._ip("link", "add", self._link, "type", "veth", "peer", "eth0", "netns", self._link)
        self._ip("address", "add", f"{self.address}/24", "dev", self._link)
        self._ip("-n", self._link, "address", "add", f"198.18.{number}.2/24", "dev", "eth0")
        self._ip("-n", self._link, "link", "set", "eth0", "up")

    def connect(self) -> None:
        """Bring the link up."""
        self._ip("link", "set", self._link, "up")

    def cut(self) -> None:
        """Take the link down, so that packets are silently dropped."""
        self._ip("link", "set", self._link, "down")

    def remove(self) -> None:
        """Delete the network namespace and its link."""
        self._ip("netns", "delete", self._link)

    def _ip(self, *args: str) -> None:
        subprocess.run(["ip", *args], check=True)


class Host:
    """A machine with a web service and a queue of its own."""

    def __init__(self, name: str, directory: Path, link: SocketLink | NetworkLink) -> None:
        self.name = name
        self.directory = directory / name
        self.directory.mkdir()
        self.queue = self.directory / f"orders-{name}"
        self.link = link
        self.accepted: list[str] = []
        self.paused = False
        self.link.connect()
        self.boot()
        threading.Thread(target=self._client, daemon=True).start()

    def boot(self) -> None:
        """Start the web server and the forwarder."""
        python = (*self.link.command_prefix, sys.executable, "-P", "-m")
        self._running = [
            start(
                *(*python, "gunicorn", "--workers", 2),
                *("--bind", f"unix:{self.directory}/http", "wsgi_app:app"),
                MPQUEUE_PATH=str(self.queue),
            )
        ]
        wait_until((self.queue / "meta").exists)
        timeouts = ("--retry-timeout", "1h", "--timeout", "2s")
        self._running.append(
            start(*python, "mpqueue", "forward", self.queue, self.link.url, *timeouts)
        )

    def crash(self) -> None:
        """Kill all of the host's processes."""
        for process in self._running:
            kill(process)

    def remove(self) -> None:
        """Kill the host's processes, and delete its queue and the queue's semaphore."""
        self.crash()
        while True:
            try:
                mpqueue.destroy(self.queue)
                return
            except mpqueue.QueueInUse:  # A killed worker has not exited yet.
                time.sleep(0.01)

    def _client(self) -> None:
        """Send orders continuously and record the accepted ones."""
        for number in itertools.count():
            order = f"{self.name}{number}"
            try:
                with socket.socket(socket.AF_UNIX) as sock:
                    sock.connect(f"{self.directory}/http")
                    connection = http.client.HTTPConnection("host")
                    connection.sock = sock
                    connection.request("POST", "/", order)
                    if connection.getresponse().status == 200:
                        self.accepted.append(order)
            except OSError, http.client.HTTPException:
                time.sleep(0.01)  # without a response, the order may or may not be queued
            while self.paused:
                time.sleep(0.01)


def work(broker: str, name: str) -> None:
    """Consume from Redis, processing and acking each order in one transaction."""
    client = redis.Redis(unix_socket_path=broker)
    while True:
        streams = list(client.scan_iter("mpq:orders-*"))  # one per host
        for stream in streams:
            if not any(group["name"] == GROUP.encode() for group in client.xinfo_groups(stream)):
                with contextlib.suppress(redis.ResponseError):  # the other worker was faster
                    client.xgroup_create(stream, GROUP, id="0")
        found = client.xreadgroup(GROUP, name, dict.fromkeys(streams, ">"), 100) if streams else []
        for stream, entries in found:
            for number, fields in entries:
                with client.pipeline() as transaction:
                    transaction.rpush("done", fields[b"d"])
                    transaction.xack(stream, GROUP, number)
                    transaction.execute()
        if not found:
            time.sleep(0.01)


def wait_for_orders(client: redis.Redis, accepted: set[str]) -> list[str]:
    """Return the processed orders once they include all accepted ones or progress stops."""
    count, since = -1, time.monotonic()
    while True:
        done = client.lrange("done", 0, -1)
        if len(done) != count:
            count, since = len(done), time.monotonic()
        if accepted <= set(done) or time.monotonic() - since > STALL_TIMEOUT_S:
            return done
        time.sleep(0.01)


def main(orders: int, network: bool) -> int:
    """Run the scenario with `orders` orders per host and phase, and return the exit status."""
    with tempfile.TemporaryDirectory(prefix="fleet-") as name, contextlib.ExitStack() as stack:
        directory = Path(name)
        socket_path = directory / "redis"
        settings: list[object] = ["--port", 0]
        links: list[SocketLink | NetworkLink] = [SocketLink(socket_path, host) for host in "ab"]
        if network:
            veths = [NetworkLink(number) for number in range(2)]
            for veth in veths:
                stack.callback(veth.remove)
            settings = ["--protected-mode", "no", "--bind", *(veth.address for veth in veths)]
            links = [*veths]
        settings += ["--unixsocket", socket_path, "--dir", directory, "--appendonly", "yes"]
        broker = start("redis-server", *settings)
        wait_until(lambda: socket_path.exists() or broker.poll() is not None)
        if broker.poll() is not None:
            sys.exit("redis-server did not start; check that this example is not already running")
        workers = [
            start(sys.executable, __file__, "work", socket_path, name) for name in ("one", "two")
        ]
        a, b = hosts = [Host(host, directory, link) for host, link in zip("ab", links, strict=True)]

        def accept(*active: Host) -> None:
            wanted = {host: len(host.accepted) + orders for host in active}
            wait_until(lambda: all(len(host.accepted) >= wanted[host] for host in active))

        accept(a, b)
        print(f"{len(a.accepted) + len(b.accepted)} orders were accepted by two hosts")
        a.crash()
        b.link.cut()
        print("host a was killed, host b has lost its network")
        accept(b)
        print(f"host b kept running: {len(b.accepted)} of its orders were accepted")
        b.link.connect()
        a.boot()
        accept(a, b)
        print("both hosts have recovered")
        for host in hosts:
            host.paused = True
        with redis.Redis(unix_socket_path=str(socket_path), decode_responses=True) as client:
            accepted = {order for host in hosts for order in host.accepted}
            done = wait_for_orders(client, accepted)
        missing, twice = len(accepted - set(done)), len(done) - len(set(done))
        print(f"{len(accepted)} orders were accepted,", end=" ")
        print(f"{missing} are missing, {twice} were done twice")
        for host in hosts:
            host.remove()
        for process in (*workers, broker):
            kill(process)
        return 1 if missing or twice else 0


if __name__ == "__main__":
    if sys.argv[1:2] == ["work"]:
        work(*sys.argv[2:])
    else:
        numbers = [int(arg) for arg in sys.argv[1:] if arg.isdecimal()]
        sys.exit(main(*(numbers or [500]), network="--network" in sys.argv))
