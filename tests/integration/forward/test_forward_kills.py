"""Every accepted item reaches the broker exactly once and in order, despite random kills.

Two producers put items while the test repeatedly kills the broker and the forwarder.
MPQ_FORWARD_KILLS sets the number of broker kills, and the forwarder is killed three times as often.
"""

import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import forked
import mpqueue
from brokers import BROKERS, Broker, Postgres
from conftest import OpenQueue
from forward_rig import bodies, run_server

PRODUCER = """
import sys
import mpqueue

q, name, number = mpqueue.Queue(sys.argv[1]), sys.argv[2], 0
try:
    while True:
        q.put_many([b"%s %d" % (name.encode(), n) for n in range(number, number + 20)])
        number += 20
except mpqueue.Sealed:
    print(number)
"""

# This script forks a forwarder for each input line, so the client library is imported only once.
SUPERVISOR = """
import os, sys
import mpqueue.cli.commands.forward
from mpqueue.forward import open_sink

open_sink(sys.argv[2])
for _ in sys.stdin:
    if (child := os.fork()) == 0:
        os._exit(mpqueue.cli.main(["forward", *sys.argv[1:]]))
    print(child, flush=True)
    print(os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
"""


@pytest.fixture(params=sorted(BROKERS))
def broker(request: pytest.FixtureRequest) -> Iterator[Broker]:
    """Provide a server that no other test uses."""
    yield from run_server(request.param)


def await_progress(q: mpqueue.Queue, items: int, forwarder: int) -> None:
    """Wait until the forwarder has acked `items` more items."""
    wanted = q.stats().items_acked + items
    while q.stats().items_acked < wanted:
        assert os.path.exists(f"/proc/{forwarder}"), "the forwarder exited unexpectedly"
        time.sleep(0.002)


@pytest.mark.exhaustive
def test_random_kills_cause_no_loss_duplication_or_reordering(
    broker: Broker, open_queue: OpenQueue, spool: Path, seed: int
) -> None:
    kills = int(os.environ.get("MPQ_FORWARD_KILLS", 5))
    rng = random.Random(seed)
    q = open_queue(capacity=1000)
    arguments = [*broker.extra, "--batch", "50", "--timeout", "5s", "--retry-timeout", "60s"]
    if isinstance(broker, Postgres):
        # Disabling fsync speeds up restarts. It is safe because only processes are killed.
        with broker.client() as client:
            client.execute("ALTER SYSTEM SET fsync = off")
        arguments.append("--allow-weak")
    producers = [
        forked.Popen(
            [sys.executable, "-P", "-c", PRODUCER, str(spool), name], stdout=subprocess.PIPE
        )
        for name in "ab"
    ]
    command = [sys.executable, "-P", "-c", SUPERVISOR, spool, broker.url, *arguments]
    with forked.Popen(
        command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as supervisor:

        def start() -> int:
            supervisor.stdin.write(b"\n")
            return int(supervisor.stdout.readline())

        try:
            forwarder = start()
            for turn in range(4 * kills):
                await_progress(q, rng.randrange(1, 200), forwarder)
                time.sleep(rng.random() / 100)  # Vary the timing of the kill.
                if turn % 4 == 0:
                    broker.kill()
                    broker.start()
                else:
                    os.kill(forwarder, signal.SIGKILL)
                    assert int(supervisor.stdout.readline()) == -signal.SIGKILL
                    forwarder = start()
        finally:
            q.seal()
        assert int(supervisor.stdout.readline()) == 0  # It exits once the sealed queue is empty.
    accepted = {
        name: int(each.communicate()[0]) for name, each in zip("ab", producers, strict=True)
    }
    assert len(q) == 0
    stored = bodies(broker, q)
    for name, number in accepted.items():
        own = [body for body in stored if body.startswith(name.encode())]
        assert own == [b"%s %d" % (name.encode(), n) for n in range(number)]
    assert len(stored) == sum(accepted.values()) > 0
    print(f"{kills} + {3 * kills} kills, {len(stored)} items, each once and in order")
