"""An inbox applies each item once, and reports a database that has lost an acked item's effect.

The model has three properties:

1. Every item is queued, is a dead letter or has its effect in the database. Otherwise, the inbox
   raises DatabaseRolledBack.
2. The inbox raises that error only if the database has lost a commit.
3. An effect is repeated only after a restore of the queue, or if a producer repeats a `once-id`
   after `keep` has passed.
"""

import itertools
import json
import os
import re
import shutil
import sqlite3
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, closing, nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import mpqueue
from conftest import roll_back
from forked_cli import run_cli
from instruments import size
from mpqueue.inbox import DatabaseRolledBack, Inbox


class Crash(Exception):
    pass


class World:
    """A queue, a SQLite database and an inbox. The public methods are the events of a history."""

    def __init__(self, stack: ExitStack) -> None:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mpq-inbox-")))
        self.stack, self.numbers = stack, itertools.count()
        self.paths = (directory / str(number) for number in self.numbers)
        self.skew = 0.0
        clock = mock.Mock(time=lambda: time.time() + self.skew)
        stack.enter_context(mock.patch("mpqueue.inbox.time", clock))
        stack.enter_context(mock.patch.dict(os.environ))
        self.db = stack.enter_context(closing(sqlite3.connect(next(self.paths))))
        self.db.executescript("PRAGMA journal_mode = WAL; CREATE TABLE effects (body)")
        self.accepted: set[bytes] = set()
        self.may_repeat: set[bytes] = set()
        self.named: dict[bytes, float] = {}  # The skew at the first put of each `once-id`.
        self.commits: set[int] = set()  # The commits that the database has.
        self.recorded: set[int] = set()  # The commits that the queue has seen.
        self.dumps: list[tuple[sqlite3.Connection, set[int]]] = []
        self.copies: list[tuple[Path, set[bytes], set[int]]] = []
        self.options: dict[str, float] = {}
        self.reserved: list[Any] = []  # Garbage collection would release an item in flight.
        self.same_epoch = False  # Whether the queue was rolled back without beginning an epoch.
        self.path = next(self.paths)
        mpqueue.Queue(self.path, segment_size=1 << 16).close()  # Small files are fast to copy.
        stack.callback(lambda: mpqueue.destroy(self.path))
        self.session = stack.enter_context(ExitStack())
        self.restart()
        self.back_up_database()

    def put(self, kind: str) -> None:
        body = b"%d" % next(self.numbers)
        if kind == "duplicate" and self.named:
            body, skew = next(reversed(self.named.items()))
            if skew != self.skew:
                self.may_repeat.add(body)
        elif kind == "once-id":
            self.named[body] = self.skew
        headers = {"once-id": body.decode()} if body in self.named else None
        self.q.put(body, headers=headers, delay={"soon": 1e-9, "never": 1e6}.get(kind, 0))
        self.accepted.add(body)

    def process(self, count: int, outcome: str) -> None:
        """Run a block. With a method of `Item` as the outcome, that method replaces the ack."""
        if not (items := self.consumer.reserve_many(count, timeout=0)):
            return
        self.reserved += items
        no_ack = mock.patch.object(Inbox, "_ack")
        with suppress(Crash), nullcontext() if outcome == "ack" else no_ack:
            with self.inbox.once_many(items) as fresh:
                self.db.executemany("INSERT INTO effects VALUES (?)", [[x.body] for x in fresh])
                if outcome == "raise":
                    raise Crash
            self.commits.add(commit := next(self.numbers))
            self.recorded.add(commit)
            if self.same_epoch:  # This commit hides a loss from the newer copies of the queue.
                self.copies = [copy for copy in self.copies if copy[2] <= self.commits]
        if outcome in ("nack", "requeue", "dead_letter"):
            for item in items:
                self.consumer.requeue(item) if outcome == "requeue" else getattr(item, outcome)()

    def redrive(self, interrupted: bool) -> None:
        """Redrive the dead letters. An interruption leaves each of them in both places."""
        if interrupted and (dead := self.path / "dead").exists():
            self.session.close()
            before = shutil.copytree(dead, next(self.paths))
            with mpqueue.Queue(self.path) as q:
                q.dead.redrive()
            mpqueue.destroy(dead)
            before.rename(dead)
            self.restart()
        else:
            with suppress(mpqueue.QueueRemoved):  # The queue was renamed.
                self.q.dead.redrive()

    def prune(self, days_later: int) -> None:
        self.skew += days_later * 86400
        self.inbox.prune()

    def configure(self, options: dict[str, Any], keep: float | None) -> None:
        self.q.set_options(**options)
        self.options = {"keep": keep} if keep else {}
        self._connect()

    def rename(self) -> None:
        self.path = self.path.rename(next(self.paths))

    def restart(self) -> None:
        self.session.close()
        self.q = self.session.enter_context(mpqueue.Queue(self.path))
        self.consumer = self.session.enter_context(self.q.consumer())
        self._connect()

    def reboot(self) -> None:
        os.environ["MPQ_BOOT_ID"] = f"boot {next(self.numbers)}"
        self.same_epoch = False
        self.restart()

    def back_up_database(self) -> None:
        self.db.backup(dump := self.stack.enter_context(closing(sqlite3.connect(":memory:"))))
        self.dumps.append((dump, set(self.commits)))

    def restore_database(self, index: int, running: bool) -> None:
        dump, commits = self.dumps[index % len(self.dumps)]
        dump.backup(self.db)
        self.commits = set(commits)
        if running:
            with suppress(DatabaseRolledBack):  # A later commit must not hide the loss.
                self.put("plain")
                self.process(1, "ack")
        self._connect()

    def back_up_queue(self, snapshot: bool) -> None:
        self.session.close()
        (shutil.copytree if snapshot else mpqueue.backup)(self.path, copy := next(self.paths))
        self.copies.append((copy, set(self.accepted), set(self.recorded)))
        self.restart()

    def restore_queue(self, index: int) -> None:
        if self.copies:
            self.session.close()
            copy, accepted, recorded = self.copies[index % len(self.copies)]
            self.same_epoch = (copy / "control").exists()
            if self.same_epoch:  # The queue cannot detect a rollback to a snapshot.
                shutil.rmtree(self.path / "dead", ignore_errors=True)
                for name in set(os.listdir(self.path)) - set(os.listdir(copy)):
                    os.unlink(self.path / name)
                roll_back(copy, self.path)
            else:
                mpqueue.destroy(self.path)
                shutil.copytree(copy, self.path)
            self.accepted, self.recorded = set(accepted), set(recorded)
            self.may_repeat |= accepted
            self.restart()

    def _connect(self) -> None:
        """Create an inbox. If it reports a loss, accept the loss as the error describes."""
        files = self._files()
        try:
            self.inbox = Inbox(self.db, self.consumer, **self.options)
            if self._files() != files:  # The inbox has replaced a missing copy.
                self.recorded |= self.commits
        except DatabaseRolledBack as error:
            assert self.recorded - self.commits, "the database has lost nothing"
            for name in re.findall(r"/\S+/inbox-\w{16}\b", str(error)):
                os.unlink(name)
            self.accepted -= self._missing()
            self.recorded, self.same_epoch = set(self.commits), False
            self.inbox = Inbox(self.db, self.consumer, **self.options)

    def _files(self) -> set[Path]:
        return set(self.path.glob("inbox-*"))

    def _effects(self) -> Counter[bytes]:
        return Counter(body for (body,) in self.db.execute("SELECT body FROM effects"))

    def _missing(self) -> set[bytes]:
        missing = self.accepted - set(self._effects())
        for path in filter(Path.exists, (self.path, self.path / "dead")):
            with mpqueue.inspect(path) as view:
                missing -= {item.body for item in view.items()}
        return missing

    def verify(self) -> None:
        assert not self._missing()
        assert {body for body, times in self._effects().items() if times > 1} <= self.may_repeat


def event(name: str, *arguments: list[Any]) -> st.SearchStrategy[tuple[Any, ...]]:
    return st.tuples(st.just(name), *map(st.sampled_from, arguments))


BOTH = [False, True]
OPTIONS = [{}, {"backoff": ()}, {"max_attempts": 1}, {"max_attempts": None}, {"retain": 600}]
EVENTS = st.one_of(
    event("put", ["plain"]),
    event("put", ["once-id", "duplicate", "soon", "never"]),
    event("process", [1, 3], ["ack"]),
    event("process", [1, 3], ["raise", "in flight", "nack", "requeue", "dead_letter"]),
    event("redrive", BOTH),
    event("prune", [0, 1, 8]),
    event("configure", OPTIONS, [None, 3600]),
    st.tuples(st.sampled_from(["rename", "restart", "reboot", "back_up_database"])),
    event("restore_database", [-1, -2, 0], BOTH),
    event("back_up_queue", BOTH),
    event("restore_queue", [-1, -2, 0]),
)
PUT, ACK, LOSE = ("put", "plain"), ("process", 1, "ack"), ("restore_database", 0, False)
DEAD = "process", 1, "dead_letter"
SNAPSHOT, RESTORE = ("back_up_queue", True), ("restore_queue", 0)
BACKUP, JOB = ("back_up_queue", False), (PUT, ACK)
DUMP, REWIND = ("back_up_database",), ("restore_database", 1, False)


def run(history: list[tuple[Any, ...]]) -> None:
    with ExitStack() as stack:
        world = World(stack)
        for name, *arguments in [*history, ["restart"], ["redrive", False], ["process", 99, "ack"]]:
            getattr(world, name)(*arguments)
            world.verify()


@pytest.mark.exhaustive
@settings(max_examples=size(3, full=300), deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(EVENTS, min_size=20, max_size=40))
def test_random_histories(history: list[tuple[Any, ...]]) -> None:
    run(history)


HISTORIES = {
    "renamed while open": [("rename",), PUT, ACK, LOSE],
    "both restored": [PUT, ACK, ("back_up_queue", False), RESTORE, LOSE],
    "second loss": [*JOB, DUMP, *JOB, REWIND, LOSE],
    "second inherited loss": [*JOB, DUMP, *JOB, BACKUP, RESTORE, REWIND, LOSE],
    "commit after an accepted loss": [*JOB, DUMP, *JOB, BACKUP, REWIND, *JOB, RESTORE],
    "commit after both were rolled back": [
        *(*JOB, DUMP, SNAPSHOT, *JOB, BACKUP),
        *(RESTORE, REWIND, ("reboot",), *JOB, ("restore_queue", 1)),
    ],
    "backup from an earlier epoch": [*JOB, BACKUP, *JOB, ("reboot",), *JOB, RESTORE],
    "reused ID": [PUT, ACK, SNAPSHOT, PUT, SNAPSHOT, RESTORE, PUT, ACK, ("restore_queue", 1)],
    "reused ID and clock ahead": [PUT, ACK, SNAPSHOT, ("prune", 1), PUT, ACK, RESTORE, PUT],
    "copy in the queue": [PUT, DEAD, ("redrive", True), ("redrive", False), ACK, ("prune", 0)],
    "copy among the dead letters": [PUT, DEAD, ("redrive", True), ACK, ("prune", 8)],
    "repeated once-id": [("put", "once-id"), ACK, ("prune", 0), ("put", "duplicate")],
}


@pytest.mark.extended
@pytest.mark.parametrize("name", HISTORIES)
def test_known_histories(name: str) -> None:
    run(HISTORIES[name])


@pytest.mark.extended
def test_an_export_with_rounded_times_does_not_repeat_an_effect() -> None:
    with ExitStack() as stack:
        world = World(stack)
        world.put("plain")
        world.process(1, "requeue")
        line = json.loads(run_cli("export", world.path).stdout)
        line["enqueued_at"] -= 0.0009
        run_cli("import", world.path, stdin=json.dumps(line).encode() + b"\n")
        assert len(world.q) == 2
        world.process(2, "ack")
        world.verify()


@pytest.mark.extended
def test_a_rollback_is_detected_from_another_mount_namespace(tmp_path: Path) -> None:
    # The link of a descriptor shows the path in the namespace that contains the directory.
    (link := tmp_path / "link").symlink_to(tmp_path)
    with mock.patch("mpqueue._sinks.sql.commit_counters.linux") as linux:
        linux.descriptor_link.return_value = link
        run([PUT, ACK, LOSE])


@pytest.mark.extended
def test_a_backup_ignores_irregular_inbox_files() -> None:
    with ExitStack() as stack:
        world = World(stack)
        (world.path / f"inbox-{0:016}").symlink_to("meta")
        mpqueue.backup(world.path, copy := next(world.paths))
        assert not list(copy.glob("inbox-*"))
