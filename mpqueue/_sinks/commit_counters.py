"""Detect that the database of an inbox has lost committed transactions.

Each transaction advances a *commit counter*, which is a row of the inbox table. After the commit,
the counter is copied to a file in the queue directory. The forwarder's ledger does not apply here,
because it requires a sink that stores items in order, whereas an inbox commits them in any order.

I1  A copy is written only after its commit. A crash or a restore of the queue can make the copy
    older or invalid, but never newer. A row that is older than its copy therefore proves a loss.
I2  A row that is older than its copy is never advanced, so later commits cannot hide the loss.
I3  Concurrent transactions use different counters. A shared row would make them wait for each
    other, or fail under PostgreSQL's stricter isolation levels.
I4  The file is named after the address at which the table was first used, and the rows store that
    name. The file is therefore found if the database has moved, or if it has lost all of the rows.
I5  A row's ID is the counter's ID followed by its time, so it changes with each commit. While a
    snapshot is open, as during pg_dump, PostgreSQL visits every row version that has had the
    requested key. A constant key would make each transaction slower than the previous one.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import sqlite3
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from mpqueue._core.queue import Queue
from mpqueue._native import xxh64
from mpqueue._sinks.database import Database, DatabaseRolledBack, TransactionError, is_locked, text
from mpqueue._util import descriptors, log, sector_record
from mpqueue._util.plural import count
from mpqueue._util.queue_files import open_file, read_file

# The `marked_at` of a counter is in the year 9999, so that deleting old markers does not remove it.
_MARKED_AT = 253_400_000_000

# The owner of each counter that a transaction is using, by counter ID. Other processes need not be
# excluded, because a queue has only one consumer.
_owners: dict[str, object] = {}


class _Counter(NamedTuple):
    items: int = 0
    # The start of the last transaction, in microseconds. It increases even if the clock is set
    # back. Unlike `items`, it also orders the commits of two databases that have diverged.
    time: int = 0

    def advanced(self, items: int) -> _Counter:
        return _Counter(self.items + items, max(self.time + 1, time.time_ns() // 1000))


class CommitCounters:
    """The commit counters of one queue in one inbox table."""

    def __init__(self, database: Database, table: str, queue: Queue[Any]) -> None:
        self._database, self._table, self._directory = database, table, Path(queue.path)
        # A restored backup has a new UUID, so it ignores the files that the original left behind.
        self._key = f"commits/{queue.uuid}"
        self._insert = (
            f"INSERT INTO {table} (queue, id, seq, settled_below, marked_at) "
            f"VALUES (?, ?, ?, ?, {_MARKED_AT})"
        )
        address = os.fsencode(f"{queue.uuid} {database.address()} {table}")
        # There are several names only if the first connections used different addresses.
        names = {counter_id.partition("/")[0] for counter_id in self._read_rows()}
        self._names = sorted(names) or [f"inbox-{xxh64(address):016x}"]

    def check(self) -> None:
        """Raise DatabaseRolledBack if any counter is older than its copy.

        If the connection cannot begin a transaction now, a loss is left for a later call (I2).
        """
        copies = self._read_copies()  # Read them first, because other threads may be committing.
        if self._find_loss(copies, self._read_rows()) is None:
            return
        # The connection may have read an old snapshot. A new transaction that has written cannot.
        try:
            with contextlib.suppress(TransactionError), self._database.transaction():
                self._database.run(f"DELETE FROM {self._table} WHERE 0 = 1")
                if error := self._find_loss(copies, self._read_rows()):
                    raise error
        except sqlite3.OperationalError as failure:
            if not is_locked(failure):
                raise

    @contextlib.contextmanager
    def transaction(self, items: int, before_commit: Callable[[], None]) -> Iterator[None]:
        """Run `Database.transaction()`, and add the number `items` to a counter."""
        owner = object()
        for number in itertools.count():
            counter_id = f"{self._names[0]}/{number}"
            if _owners.setdefault(counter_id, owner) is owner:
                break
        try:
            copies = self._read_copies()
            if (last := copies.get(counter_id)) is None:
                self._database.require_idle()
                last = self._read_rows().get(counter_id, _Counter())
            with self._database.transaction(before_commit):
                counter = self._advance(counter_id, last, items, copies)
                yield
            path, meta = self._directory / self._names[0], self._directory / "meta"
            with (
                self._tolerating_errors(),
                contextlib.closing(descriptors.open_like(str(path), str(meta))) as file,
            ):
                sector = sector_record.pack(counter._asdict())
                os.pwrite(file.fileno(), sector, number * sector_record.SIZE)
        finally:
            del _owners[counter_id]

    def sync(self) -> None:
        """Make the copies durable."""
        with self._tolerating_errors():
            with descriptors.closing(open_file(self._directory / self._names[0])) as file:
                os.fdatasync(file)
            with descriptors.directory(self._directory) as directory:
                os.fsync(directory)

    def _advance(
        self, counter_id: str, last: _Counter, items: int, copies: dict[str, _Counter]
    ) -> _Counter:
        """Advance and return a counter that is probably at `last`, or raise DatabaseRolledBack."""
        if last.time:
            if self._replace(counter_id, last, counter := last.advanced(items)):
                return counter
            if error := self._find_loss(copies, rows := self._read_rows()):
                raise error
            last = rows.get(counter_id, last)  # The copy was out of date (I1).
            sql = f"DELETE FROM {self._table} WHERE queue = ? AND id LIKE ?"
            self._database.run(sql, [self._key, f"{counter_id}/%"])
        counter = last.advanced(items)
        self._database.run(self._insert, [self._key, f"{counter_id}/{counter.time}", *counter])
        return counter

    def _replace(self, counter_id: str, old: _Counter, new: _Counter) -> bool:
        """Change a counter from `old` to `new`. Return False if its value is not `old`."""
        key, values = [self._key, f"{counter_id}/{old.time}"], [f"{counter_id}/{new.time}", *new]
        change = "SET id = ?, seq = ?, settled_below = ?"
        if self._database.kind == "sqlite":
            sql = f"UPDATE {self._table} {change} WHERE queue = ? AND id = ?"
            return self._database.run(sql, values + key) == 1
        # A SELECT or a plain UPDATE would make serializable transactions conflict. If the row is
        # missing, this statement inserts one with the time 0, which the caller removes.
        sql = f"{self._insert} ON CONFLICT (queue, id) DO UPDATE {change} RETURNING settled_below"
        return bool(self._database.read(sql, [*key, *_Counter(), *values])[0][0])

    def _read_rows(self) -> dict[str, _Counter]:
        """Return the newest row of each counter, by counter ID."""
        sql = f"SELECT id, seq, settled_below FROM {self._table} WHERE queue = ?"
        rows = self._database.read(f"{sql} ORDER BY settled_below", [self._key])
        return {text(row[0]).rpartition("/")[0]: _Counter(*row[1:]) for row in rows}

    def _read_copies(self) -> dict[str, _Counter]:
        copies, size = {}, sector_record.SIZE
        for name in self._names:
            with self._tolerating_errors():
                data = read_file(self._directory / name)
                for start in range(0, len(data), size):
                    if counter := sector_record.unpack(data[start : start + size], _Counter):
                        copies[f"{name}/{start // size}"] = counter
        return copies

    @contextlib.contextmanager
    def _tolerating_errors(self) -> Iterator[None]:
        """Only log file errors, because a consumer must be able to drain a queue on a full disk."""
        try:
            yield
        except FileNotFoundError:
            pass
        except OSError as error:
            log.warn_rarely(
                "%s: the inbox cannot use this file (%s), so it may not detect a rollback of the "
                "database; check the free space and the permissions of the queue directory",
                str(self._directory / self._names[0]),
                error.strerror,
            )

    def _find_loss(
        self, copies: dict[str, _Counter], rows: dict[str, _Counter]
    ) -> DatabaseRolledBack | None:
        pairs = [(copy, rows.get(counter_id, _Counter())) for counter_id, copy in copies.items()]
        if not (lost := [(copy, row) for copy, row in pairs if row.time < copy.time]):
            return None
        items = sum(max(1, copy.items - row.items) for copy, row in lost)
        start, end = min(row.time for _, row in lost), max(copy.time for copy, _ in lost)
        period = f"between {_format(start)} and" if start else "up to"
        files = " and ".join(str(self._directory / name) for name in self._names)
        return DatabaseRolledBack(
            f"the database of the inbox table {self._table} was rolled back or replaced: it lacks "
            f"the commits of at least {count(items, 'item')} processed {period} {_format(end)}, "
            "and acked items are not redelivered. Connect to a database that has these commits, or "
            f"accept the loss by deleting {files}, and then put the lost items again"
        )


def _format(microseconds: int) -> str:
    return datetime.fromtimestamp(microseconds / 1e6, UTC).isoformat(timespec="milliseconds")
