"""Kill a transactional worker at every step, and check that each effect is applied exactly once.

Usage: python kills.py SCENARIO DIRECTORY DATABASE [every]

SCENARIO is inbox, outbox or pipeline. DATABASE is a SQLite path or a PostgreSQL connection string.

For K = 1, 2, ..., a forked worker is killed at its K-th call, and a second worker finishes the job.
The loop ends when a worker survives. By default, the kill points precede the calls that access a
file or the database. With `every`, they precede and follow all calls from the watched modules.

The script prints the number of kills and the states they left behind as JSON.
"""

import collections
import json
import os
import signal
import sqlite3
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

import mpqueue
from mpqueue import inbox, outbox, pipeline
from mpqueue._sinks.sql import database, postgres, sqlite

inbox._PRUNE_EVERY = 1
_MODULES = database, postgres, sqlite, inbox, outbox, pipeline
WATCHED = {module.__file__ for module in _MODULES} | {__file__}
IO_CALLS = {
    *("execute", "executemany", "commit"),
    *("put", "_claim", "flush", "_flush_puts", "ack", "checkpoint"),
}
EVERY = sys.argv[4:] == ["every"]
ITEMS = 2


def die_at(number: int) -> None:
    """Make this process kill itself at kill point `number`, counting from now."""
    seen = 0

    def count(frame: FrameType, event: str, callee: Any) -> None:
        nonlocal seen
        native = event.startswith("c_")
        caller, name = (frame, callee.__name__) if native else (frame.f_back, frame.f_code.co_name)
        if caller is None or caller.f_code.co_filename not in WATCHED:
            return
        if EVERY or (event in ("call", "c_call") and name in IO_CALLS):
            seen += 1
            if seen == number:
                os.kill(os.getpid(), signal.SIGKILL)

    sys.setprofile(count)


def in_child(work: Callable[[], None], number: int = 0) -> bool:
    """Run `work` in a child that dies at kill point `number`. Return whether it survived."""
    pid = os.fork()
    if pid == 0:
        if number:
            die_at(number)
        work()
        sys.setprofile(None)
        os._exit(0)
    status = os.waitpid(pid, 0)[1]
    assert status in (0, signal.SIGKILL), f"call {number}: the child ended with {status}"
    return status == 0


class Rig:
    """Two queues and a database with the tables `effects` and `orders`."""

    def __init__(self, directory: str, database: str) -> None:
        self.directory = directory
        self.database = database
        self.a = mpqueue.Queue(f"{directory}/a", segment_size=1 << 20, durability="none")
        self.b = mpqueue.Queue(f"{directory}/b", segment_size=1 << 20, durability="none")
        self.connection = self.connect()
        for table in ("effects", "orders"):
            self.connection.execute(f"CREATE TABLE {table} (n BIGINT)")
        self.connection.commit()

    def connect(self) -> Any:
        """Open a database connection in the driver's default transaction mode."""
        if "=" in self.database:
            import psycopg

            return psycopg.connect(self.database)
        connection = sqlite3.connect(self.database, timeout=60)
        connection.execute("PRAGMA journal_mode=WAL").fetchall()
        return connection

    def numbers(self, table: str) -> list[int]:
        """Return the committed values of column `n` in `table`, sorted."""
        if "=" in self.database:
            rows = self.connection.execute(f"SELECT n FROM {table}").fetchall()
            self.connection.rollback()
        else:  # A SQLite connection must not be used across a fork.
            connection = self.connect()
            rows = connection.execute(f"SELECT n FROM {table}").fetchall()
            connection.close()
        return sorted(row[0] for row in rows)

    def consume(self, name: str) -> None:
        """Consume a queue through an inbox, inserting each item into `effects`."""
        connection = self.connect()
        queue = mpqueue.Queue(f"{self.directory}/{name}")
        with queue.consumer(wait=60) as consumer, inbox.Inbox(connection, consumer) as box:
            for item in consumer.drain():
                with box.once(item) as fresh:
                    if fresh:
                        connection.execute(f"INSERT INTO effects VALUES ({int(item.body)})")
        connection.close()

    def forward(self) -> None:
        """Forward all items from the first queue to the second."""
        first = mpqueue.Queue(f"{self.directory}/a")
        second = mpqueue.Queue(f"{self.directory}/b")
        with first.consumer(wait=60) as consumer:
            for item in consumer.drain():
                pipeline.forward(item, second, item.body)

    def order(self, numbers: list[int]) -> None:
        """Commit an order and an outbox row for each number, then roll back one more row."""
        connection = self.connect()
        box = outbox.Outbox(connection)
        for number in numbers:
            connection.execute(f"INSERT INTO orders VALUES ({number})")
            box.add(b"%d" % number)
        connection.commit()
        box.add(b"-1")
        connection.rollback()
        connection.close()

    def relay(self) -> None:
        """Relay all outbox rows to the first queue."""
        connection = self.connect()
        queue = mpqueue.Queue(f"{self.directory}/a")
        with outbox.Relay(connection, queue, wait=60) as relay:
            relay.run(until_empty=True)
        connection.close()


def inbox_run(rig: Rig, number: int, numbers: list[int]) -> tuple[bool, str]:
    """Kill the consumer, then recover. Return whether it survived and the state it left."""
    rig.a.put_many([b"%d" % n for n in numbers])
    survived = in_child(lambda: rig.consume("a"), number)
    state = f"{sum(n in numbers for n in rig.numbers('effects'))} done, {len(rig.a)} queued"
    in_child(lambda: rig.consume("a"))
    return survived, state


def outbox_run(rig: Rig, number: int, numbers: list[int]) -> tuple[bool, str]:
    """Like `inbox_run`, but kill the process that writes and relays the outbox."""

    def work() -> None:
        rig.order(numbers)
        rig.relay()

    survived = in_child(work, number)
    left = len(rig.numbers("(SELECT id AS n FROM mpqueue_outbox) AS rows"))
    state = f"{left} to relay, {len(rig.a)} queued"
    in_child(rig.relay)
    in_child(lambda: rig.consume("a"))
    return survived, state


def pipeline_run(rig: Rig, number: int, numbers: list[int]) -> tuple[bool, str]:
    """Like `inbox_run`, but kill the process that forwards between the two queues."""
    rig.a.put_many([b"%d" % n for n in numbers])
    survived = in_child(rig.forward, number)
    state = f"{len(rig.a)} in the first, {len(rig.b)} in the second"
    in_child(rig.forward)
    in_child(lambda: rig.consume("b"))
    return survived, state


def main() -> None:
    """Run the scenario once for each kill point."""
    scenario, directory, database = sys.argv[1:4]
    run = {"inbox": inbox_run, "outbox": outbox_run, "pipeline": pipeline_run}[scenario]
    rig = Rig(directory, database)
    in_child(lambda: rig.order([]))  # Create the outbox table.
    wanted: list[int] = []
    states: collections.Counter[str] = collections.Counter()
    number = 0
    while True:
        number += 1
        numbers = [number * ITEMS + n for n in range(ITEMS)]
        survived, state = run(rig, number, numbers)
        states[state] += 1
        wanted += numbers
        if scenario == "outbox":  # Only committed orders may have an effect.
            wanted = rig.numbers("orders")
        effects = rig.numbers("effects")
        assert effects == wanted, f"{scenario}, call {number}: {state}, then {effects[-9:]}"
        assert len(rig.a) == len(rig.b) == 0
        if survived:
            break
    print(json.dumps({"deaths": number - 1, "states": states}))
    for queue in (rig.a, rig.b):
        queue.close()
        mpqueue.destroy(queue.path)


if __name__ == "__main__":
    main()
