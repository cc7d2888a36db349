"""Detect that the database of an inbox has lost committed transactions.

Each transaction advances a *commit counter*, which is a row of the *counter table*. After the
commit, the counter is copied to a file in the queue directory. If a row is later found to be older
than its copy, the database has lost commits.

The forwarder detects such losses by comparing a sink with its list of sent items. That method
requires items to be stored in order, whereas an inbox commits them in any order.

The counters are not kept in the inbox table, because the application may have given that table
partitions, policies or privileges that work only for the rows of processed items.

I1  A copy is written only after its commit. A crash or a restore of the queue can make the copy
    older or invalid, but never newer. A row that is older than its copy therefore proves a loss.
I2  A row that is older than its copy is never advanced, so later commits cannot hide the loss.
I3  Concurrent transactions use different counters. A shared row would make them wait for each
    other, or fail under PostgreSQL's stricter isolation levels.
I4  The file of copies is named after the `Database.address()` at which the table was first used,
    and the rows store that name. If the database has moved, the file is found through the rows. If
    the rows are lost, it is found through the address. A missing table counts as an empty one.
I5  A row's primary key includes the counter's time, so it changes with each commit. While a
    snapshot is open, as during pg_dump, PostgreSQL visits every row version that has had the
    requested key. A constant key would make each transaction slower than the previous one.
I6  If an inbox cannot create or fully use the counter table, it stops using both the rows and the
    copies. Its commits then cannot make other inboxes report a false loss or miss a real one. An
    inbox also advances no counter while it cannot read the file of copies.
I7  A backup of the queue includes the copies. The restored queue checks the counters that it has
    inherited, but advances only its own, because the original queue may still be in use.
I8  A counter whose copy is missing or from an earlier epoch continues in a new row, called a
    *branch*. The old row is kept unchanged, and each copy is compared with the row of its own
    branch. For example, suppose that a backup of the queue has a copy with time 10, and then both
    the queue and the database are rolled back to time 5. If the queue advanced the old row past 10,
    a queue restored from that backup could no longer detect that the database lost commits.
I9  The operator accepts a loss by deleting the file of copies. The next check recreates the copies
    from the rows, so any loss after that check is detected again.
"""

import contextlib
import itertools
import math
import os
import sqlite3
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from mpqueue._core.queue import Queue
from mpqueue._native import xxh64
from mpqueue._sinks.sql.database import (
    Database,
    DatabaseRolledBack,
    TransactionError,
    driver_error,
    is_locked,
    text,
)
from mpqueue._util import descriptors, linux, log, sector_record
from mpqueue._util.plural import count
from mpqueue._util.queue_files import open_file, read_file
from mpqueue.exceptions import Closed, MpqueueError
from mpqueue.reader.files import read_meta

# The counter table's name is the inbox table's name, which has at most 31 characters, followed by
# this suffix. It therefore fits PostgreSQL's limit of 63 characters.
_SUFFIX = "_commit_counters"
_PRIVILEGES = ("SELECT", "INSERT", "UPDATE", "DELETE")

# Maps the ID of each counter in use to an object that identifies the transaction using it (I3). The
# dict covers only this process, which is enough because a queue has only one consumer.
_owners: dict[str, object] = {}
# The IDs of the counters whose latest value could not be copied to the file in the queue directory.
# A counter without an up-to-date copy normally continues in a new table row (I8). These counters
# keep their row, because every transaction would otherwise add a row for as long as the file is
# unwritable.
_uncopied: set[str] = set()
# The (database address, table name) of each unusable counter table for which a warning was logged.
_reported: set[tuple[str, str]] = set()


class _Unusable(Exception):
    """The database user does not have full access to the counter table."""


class _OutOfDate(Exception):
    """A counter's row is missing or does not have the expected value."""


class _Counter(NamedTuple):
    items: int = 0
    # The time at which the counter's last transaction started, as Unix time in microseconds. It
    # increases with each transaction, even if the clock is set back. A row and its copy are
    # compared by this time, because two databases that have diverged can reach the same value of
    # `items` through different commits.
    time: int = 0
    # A counter can have several rows in the counter table (I8). This random suffix tells those rows
    # apart. It follows the counter ID in the `id` column.
    branch: str = ""
    epoch: int = 0  # The queue's epoch at the commit, or 0 if the value was read from a row.

    def advanced(self, items: int) -> _Counter:
        now = max(self.time + 1, time.time_ns() // 1000)
        return _Counter(self.items + items, now, self.branch, self.epoch) if items else self


# The rows of the counter table, by counter ID and then by `_Counter.branch`. The rows of each
# counter are ordered by time.
_Rows = dict[str, dict[str, _Counter]]


def _newest(rows: _Rows, counter_id: str, before: float = math.inf) -> _Counter:
    candidates = reversed(rows.get(counter_id, {}).values())
    return next((row for row in candidates if row.time < before), _Counter())


def counter_table(inbox_table: str) -> str:
    """Return the SQL name of the counter table that belongs to an inbox table.

    The suffix goes inside the quotes if the inbox table's name is quoted.
    """
    return f'{inbox_table[:-1]}{_SUFFIX}"' if inbox_table.endswith('"') else inbox_table + _SUFFIX


def counter_table_definition(inbox_table: str) -> str:
    """Return the statement that creates the counter table for an inbox table."""
    return (
        f"CREATE TABLE IF NOT EXISTS {counter_table(inbox_table)} (queue TEXT NOT NULL, "
        "id TEXT NOT NULL, items BIGINT NOT NULL, advanced_at_us BIGINT NOT NULL, "
        "PRIMARY KEY (queue, id, advanced_at_us))"
    )


def _is_refusal(error: BaseException) -> bool:
    """Return whether an error means that the counter table is missing or may not be used."""
    error = driver_error(error)
    return (
        isinstance(error, _Unusable)
        or getattr(error, "sqlite_errorcode", 0) in (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_AUTH)
        # Class 42 is an access rule violation, and class P0 is an error that a trigger raised.
        or str(getattr(error, "sqlstate", "")).startswith(("42", "P0"))
    )


class CommitCounters:
    """The commit counters of one queue for one inbox table."""

    def __init__(self, database: Database, inbox_table: str, queue: Queue[Any]) -> None:
        self._database, self._queue = database, queue
        self._inbox_table, self._table = inbox_table, counter_table(inbox_table)
        # The queue's UUID identifies its rows in the counter table, and the file to which they are
        # copied. A queue that was restored from a backup has a new UUID, so it also checks the
        # counters of its previous UUIDs (I7).
        self._key = queue.uuid
        self._keys, self._epoch = [self._key], -1
        # Ignore errors in reading the queue's epoch and previous UUIDs. The queue itself reports
        # them.
        with contextlib.suppress(MpqueueError, OSError):
            self._epoch = queue._counter_stats().epoch
            self._keys += [uuid for uuid, _ in read_meta(self._directory)[0].previous_uuids]
        self._insert = (
            f"INSERT INTO {self._table} (queue, id, items, advanced_at_us) VALUES (?, ?, ?, ?)"
        )
        self._enabled = True
        self._names = [name for key in self._keys for name in self._find_names(key)]

    @property
    def _directory(self) -> Path:
        """The current path of the queue directory, which can be renamed while it is open."""
        with contextlib.suppress(Closed, OSError):
            path = os.readlink(linux.descriptor_link(fd := self._queue._directory_fd()))
            # The path can name another directory if the queue is in another mount namespace, so
            # check that it is the same one.
            if os.path.samestat(os.stat(path), os.fstat(fd)):
                return Path(path)
        return Path(self._queue.path)

    def _find_names(self, key: str) -> list[str]:
        """Return the names of the files with copies of the counters for the queue UUID `key`.

        If the table has no rows for `key`, return one name that is derived from the database's
        address.
        """
        with self._disabling_if_refused():
            # Each counter's ID starts with the name of the file to which the counter is copied. The
            # existing rows therefore lead to the files even if the database's address has changed
            # (I4). There is normally one file. There are several if inboxes that used different
            # addresses for the database started before it had any rows.
            if names := {counter_id.partition("/")[0] for counter_id in self._read_rows(key)}:
                return sorted(names)
        address = os.fsencode(f"{key} {self._database.address()} {self._inbox_table}")
        return [f"inbox-{xxh64(address):016x}"]

    def check(self) -> None:
        """Raise DatabaseRolledBack if a counter row is older than its copy in the queue directory.

        Confirming a loss requires a new transaction. If the connection cannot begin one now, this
        method returns without raising. A later call can still detect the loss, because a row that
        is older than its copy is never advanced (I2).
        """
        # Read the counters' copies in the queue directory before reading the table's rows. In the
        # opposite order, another thread could commit in between, and the row that was read would
        # appear to be older than its copy.
        copies, _ = self._read_copies()
        if (rows := self._usable_rows()) is None:
            return
        if not self._find_loss(copies, rows):
            for counter_id in rows.keys() - copies.keys():
                self._replace_missing_copy(counter_id, _newest(rows, counter_id))
            return
        # This may be a false alarm, because the connection may have read the rows from an old
        # snapshot. Check again in a new transaction. The DELETE removes no row, but makes this a
        # write transaction, which sees the latest commits.
        try:
            with contextlib.suppress(TransactionError), self._database.transaction():
                self._database.run(f"DELETE FROM {self._inbox_table} WHERE 0 = 1")
                rows = self._usable_rows()
                if rows is not None and (error := self._find_loss(copies, rows)):
                    raise error
        except Exception as failure:
            if self._database.kind != "sqlite" or not is_locked(failure):
                raise

    @contextlib.contextmanager
    def transaction(self, items: int, before_commit: Callable[[], None]) -> Iterator[None]:
        """Run the block in `Database.transaction()`, which also advances a commit counter.

        `items` is the amount to add to the counter, and must be positive.
        """
        if self._enabled:
            entered = False
            try:
                with self._counted_transaction(items, before_commit):
                    entered = True
                    yield
                return
            except Exception as error:
                if entered or not _is_refusal(error):
                    raise
                # A database restore may have removed the counter table. If so, report the lost
                # commits instead of disabling the counters.
                self.check()
                self._disable(error)
        with self._database.transaction(before_commit, keep_isolation=True):
            yield

    @contextlib.contextmanager
    def _counted_transaction(self, items: int, before_commit: Callable[[], None]) -> Iterator[None]:
        owner = object()
        for number in itertools.count():
            counter_id = f"{self._names[0]}/{number}"
            if _owners.setdefault(counter_id, owner) is owner:
                break
        try:
            copies, unreadable = self._read_copies()
            # If the file in the queue directory with the counters' copies is unreadable, commit
            # without advancing a counter. The counter's row may have been rolled back, and
            # advancing it past its copy would hide that loss (I6).
            if self._names[0] in unreadable:
                with self._database.transaction(before_commit, keep_isolation=True):
                    yield
                return
            if (last := copies.get(counter_id)) is None:
                self._database.require_idle()
                self._create_table()
                last = _newest(self._read_rows(), counter_id)
            while True:
                with (
                    contextlib.suppress(_OutOfDate),
                    self._database.transaction(before_commit, keep_isolation=True),
                ):
                    if last.time and (last.epoch == self._epoch or counter_id in _uncopied):
                        counter = self._advance(counter_id, last, items)
                    else:
                        counter = self._begin_branch(counter_id, last, items, copies)
                    yield
                    break
                last = self._reread(counter_id, last, copies)
            self._write_copy(counter_id, counter)
        finally:
            del _owners[counter_id]

    def _replace_missing_copy(self, counter_id: str, row: _Counter) -> None:
        """Save a counter's row to the file in the queue directory, if the file has no copy of it.

        The operator accepts a loss by deleting that file, and the new copy lets later losses be
        detected (I9). Do nothing if a transaction is using the counter.
        """
        name, owner = counter_id.partition("/")[0], object()
        if name in self._names and _owners.setdefault(counter_id, owner) is owner:
            try:
                # Read the file again, because another thread may have committed and written a copy
                # since the caller read it.
                copies, unreadable = self._read_copies()
                if counter_id not in copies and name not in unreadable:
                    self._write_copy(counter_id, row)
            finally:
                del _owners[counter_id]
            self.sync(name)

    def _write_copy(self, counter_id: str, counter: _Counter) -> None:
        name, _, number = counter_id.partition("/")
        directory = self._directory
        path, meta = str(directory / name), str(directory / "meta")
        _uncopied.add(counter_id)
        with (
            self._tolerating_errors(name),
            contextlib.closing(descriptors.open_like(path, meta)) as file,
        ):
            sector = sector_record.pack(counter._asdict())
            os.pwrite(file.fileno(), sector, int(number) * sector_record.SIZE)
            _uncopied.discard(counter_id)

    def sync(self, name: str = "") -> None:
        """Sync the file `name`, which holds copies of the counters, and the queue directory.

        The default is the file that this inbox's transactions update.
        """
        name = name or self._names[0]
        with self._tolerating_errors(name):
            with descriptors.closing(open_file(self._directory / name)) as file:
                os.fdatasync(file)
            with descriptors.directory(self._directory) as directory:
                os.fsync(directory)

    def _create_table(self) -> None:
        """Create the counter table if it does not exist.

        The constructor cannot do this, because the application may have a transaction open then.
        """
        if not self._table_exists():
            with self._database.transaction():
                # Take a lock, because concurrent CREATE ... IF NOT EXISTS statements can fail.
                if self._database.kind == "postgres":
                    sql = "SELECT pg_advisory_xact_lock(hashtext(?))"
                    self._database.run(sql, [f"mpqueue {self._table}"])
                self._database.run(counter_table_definition(self._inbox_table))

    def _table_exists(self) -> bool:
        """Return whether the counter table exists. Raise _Unusable if access to it is limited.

        This method queries the system catalog. A failed query of the table itself could abort the
        application's transaction, and a successful one would not reveal that row-level security
        hides rows.
        """
        if self._database.kind == "sqlite":
            sql = "SELECT 1 FROM main.sqlite_master WHERE name = ? COLLATE NOCASE"
            return bool(self._database.read(sql, [self._table.split('"')[1]]))
        granted = " AND ".join(f"has_table_privilege(t, '{name}')" for name in _PRIVILEGES)
        sql = (
            f"SELECT {granted}, row_security_active(t) FROM to_regclass(?) AS t WHERE t IS NOT NULL"
        )
        for permitted, filtered in (found := self._database.read(sql, [self._table])):
            if filtered:
                raise _Unusable("row-level security applies to the database user")
            if not permitted:
                raise _Unusable("the database user lacks a privilege")
        return bool(found)

    @contextlib.contextmanager
    def _disabling_if_refused(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if not _is_refusal(error):
                raise
            self._disable(error)

    def _disable(self, reason: Exception) -> None:
        """Stop using the counters, so that rollbacks of the database are no longer detected (I6).

        Log a warning that gives `reason`. A process may create many inboxes, so the warning is
        logged only once for each counter table.
        """
        self._enabled = False
        if (key := (self._database.address(), self._table)) not in _reported:
            _reported.add(key)
            log.warn(
                "the inbox cannot create or use the table %s (%s), so it will not detect a "
                "rollback of the database. To enable detection, run `%s`, grant the consumer %s on "
                "that table without row-level security, and restart the consumer",
                self._table,
                str(reason).partition("\n")[0],
                counter_table_definition(self._inbox_table),
                ", ".join(_PRIVILEGES),
            )

    def _usable_rows(self) -> _Rows | None:
        if self._enabled:
            with self._disabling_if_refused():
                return self._read_rows()
        return None

    def _begin_branch(
        self, counter_id: str, last: _Counter, items: int, copies: dict[str, _Counter]
    ) -> _Counter:
        """Add `items` to the counter value `last`, insert the result as a new row, and return it.

        The counter's old row is left unchanged, because a backup of the queue may hold a newer copy
        of that row, which would reveal lost commits (I8). Raise _OutOfDate if the counter has a
        value in `copies` and the old row differs from `last`.
        """
        if counter_id in copies:
            self._advance(counter_id, last, 0)
        new = last.advanced(items)._replace(branch=f"@{os.urandom(8).hex()}", epoch=self._epoch)
        self._database.run(self._insert, [self._key, counter_id + new.branch, new.items, new.time])
        return new

    def _advance(self, counter_id: str, last: _Counter, items: int) -> _Counter:
        """Add `items` to a counter's row, and return the new value.

        Raise _OutOfDate if the row does not have the value `last`. The caller must then roll back.
        """
        counter = last.advanced(items)
        if not self._replace([self._key, counter_id + last.branch], last, counter):
            raise _OutOfDate
        return counter

    def _reread(self, counter_id: str, last: _Counter, copies: dict[str, _Counter]) -> _Counter:
        """Return the actual value of a counter whose row does not have the value `last`.

        Raise DatabaseRolledBack if any row is older than its value in `copies`. The rows are read
        in a separate transaction, because reading them in the application's transaction would make
        serializable transactions conflict.
        """
        with self._database.transaction():
            rows = self._read_rows()
        if error := self._find_loss(copies, rows):
            raise error
        # No commit was lost, so `last` was merely out of date. That happens if a process crashes
        # after a commit but before it copies the counter to the queue directory (I1). Continue from
        # the row's value.
        row = rows.get(counter_id, {}).get(last.branch, _Counter())
        if row.time == last.time:
            raise _Unusable("the database ignored an update, probably because of a trigger")
        return row._replace(epoch=last.epoch)

    def _replace(self, key: list[str], old: _Counter, new: _Counter) -> bool:
        """Change a counter from `old` to `new`. Return False if its value is not `old`.

        `key` has the row's `queue` and `id` values. In PostgreSQL, a call that returns False
        inserts a placeholder row with 0 items, so the caller must roll back.
        """
        values, change = [new.items, new.time], "SET items = ?, advanced_at_us = ?"
        if self._database.kind == "sqlite":
            sql = f"UPDATE {self._table} {change} WHERE queue = ? AND id = ? AND advanced_at_us = ?"
            return self._database.run(sql, [*values, *key, old.time]) == 1
        # Update the row with an upsert, because a SELECT or a plain UPDATE would make serializable
        # transactions conflict. If no row has the old value, the upsert inserts a placeholder with
        # 0 items.
        sql = f"{self._insert} ON CONFLICT (queue, id, advanced_at_us) DO UPDATE {change}"
        [(items,)] = self._database.read(f"{sql} RETURNING items", [*key, 0, old.time, *values])
        return bool(items)

    def _read_rows(self, key: str = "") -> _Rows:
        """Read the queue's rows from the counter table, keeping the newest row for each `id` value.

        Rows with 0 items are ignored, because they are temporary placeholders from `_replace()`.
        `key` restricts the result to one of the queue's current and previous UUIDs.
        """
        if not self._table_exists():
            return {}
        keys = [key] if key else self._keys
        rows = self._database.read(
            f"SELECT id, items, advanced_at_us FROM {self._table} "
            f"WHERE queue IN ({', '.join('?' * len(keys))}) AND items > 0 ORDER BY advanced_at_us",
            keys,
        )
        found: _Rows = {}
        for row_id, items, advanced_at in rows:
            counter_id = text(row_id).partition("@")[0]
            branch = text(row_id).removeprefix(counter_id)
            found.setdefault(counter_id, {})[branch] = _Counter(items, advanced_at, branch)
        return found

    def _read_copies(self) -> tuple[dict[str, _Counter], set[str]]:
        """Read the counter values that were copied to files in the queue directory.

        Return the values by counter ID, and the names of the files that could not be read.
        """
        copies, size = {}, sector_record.SIZE
        unreadable = set(self._names)
        for name in self._names:
            with self._tolerating_errors(name):
                try:
                    data = read_file(self._directory / name)
                except FileNotFoundError:
                    data = b""
                unreadable.discard(name)
                for start in range(0, len(data), size):
                    if counter := sector_record.unpack(data[start : start + size], _Counter):
                        copies[f"{name}/{start // size}"] = counter
        return copies, unreadable

    @contextlib.contextmanager
    def _tolerating_errors(self, name: str) -> Iterator[None]:
        """Suppress an OSError in the block, and log it unless it is FileNotFoundError.

        The block reads or writes the counters' copies in the queue directory. A failure there must
        not stop the consumer, which has to be able to drain the queue even on a full disk.
        """
        try:
            yield
        except FileNotFoundError:
            pass
        except OSError as error:
            log.warn_rarely(
                "%s: the inbox cannot use this file (%s), so it may not detect a rollback of the "
                "database; check the free space and the permissions of the queue directory",
                str(self._directory / name),
                error.strerror,
            )

    def _find_loss(self, copies: dict[str, _Counter], rows: _Rows) -> DatabaseRolledBack | None:
        lost = [
            (copy, _newest(rows, counter_id, before=copy.time))
            for counter_id, copy in copies.items()
            if rows.get(counter_id, {}).get(copy.branch, _Counter()).time < copy.time
        ]
        if not lost:
            return None
        items = sum(max(1, copy.items - row.items) for copy, row in lost)
        start, end = min(row.time for _, row in lost), max(copy.time for copy, _ in lost)
        period = f"between {_format(start)} and" if start else "up to"
        names = sorted({counter_id.partition("/")[0] for counter_id in copies})
        files = " and ".join(str(self._directory / name) for name in names)
        return DatabaseRolledBack(
            f"the database of the inbox table {self._inbox_table} was rolled back or replaced: it "
            f"lacks the commits of at least {count(items, 'item')} processed {period} "
            f"{_format(end)}, and acked items are not redelivered. Connect to a database that has "
            f"these commits. Alternatively, accept the loss by deleting {files}, and then put the "
            "lost items again"
        )


def _format(microseconds: int) -> str:
    return datetime.fromtimestamp(microseconds / 1e6, UTC).isoformat(timespec="milliseconds")
