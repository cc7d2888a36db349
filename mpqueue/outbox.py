"""Put items into a queue if and only if a database transaction commits.

The transaction, or a trigger that it fires, writes each item as a row of an outbox table. A relay
puts the committed rows into the queue and then deletes them.

A row is *refused* if the queue can never accept it, for example because it is too large. The relay
stores the reason in the row's `refused` column and skips the row from then on.
"""

# I1  The relay reads only committed rows, so a rollback produces no items.
# I2  A row is deleted only after its item is durable. The relay keeps no offset, so it cannot skip
#     a row with a lower id that commits late.
# I3  Each row has a random key, which becomes the `once-id` header. An inbox uses it to drop the
#     duplicates caused by a relay crash between the put and the delete.
# I4  Rows are put in id order. This is commit order, except among concurrent PostgreSQL
#     transactions.

import json
import math
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Self

from mpqueue import _native
from mpqueue._checks import uncommitted
from mpqueue._core.queue import Queue, require_queue
from mpqueue._core.stall import Stall
from mpqueue._model import extension, once
from mpqueue._sinks.sql import adapters, sqlite_early_triggers, sqlite_triggers
from mpqueue._sinks.sql import database as _database
from mpqueue._sinks.sql.database import (
    Connection,
    OutboxConnection,
    TransactionError,
    WeakDurability,
)
from mpqueue._sinks.sql.outbox_checks import (
    HIDDEN,
    INCOMPLETE,
    refuse_second_table,
    require_safe_writes,
    warn_if_missing,
)
from mpqueue._sinks.sql.outbox_table import create_table
from mpqueue._sinks.sql.postgres_triggers import ADD_CHANGE, BODY, FORMAT_CHANGE
from mpqueue._util import log, state_file
from mpqueue._util.deadlines import monotonic
from mpqueue._util.durations import polling_interval
from mpqueue._util.plural import count
from mpqueue._util.signals import call_uninterrupted
from mpqueue.codecs import registry
from mpqueue.codecs.encrypted import is_encrypted
from mpqueue.codecs.plain import check_json_keys
from mpqueue.exceptions import Full, LockTimeout, MpqueueError, TooLarge

__all__ = ["Outbox", "Relay", "TransactionError", "WeakDurability"]

_TABLE = "mpqueue_outbox"
_KEY_LENGTH_MAX = 36  # The length of a row's `key`, which is a UUID in PostgreSQL.
_PUT_TIMEOUT_S = 1.0
_LOCK_POLL_S = 0.05
_LOCK_WAIT_S, _LOCK_WAIT_MAX_S = 1.0, 30.0
_LOCKED_TIMEOUT_S = 300.0
# The relay cannot delete rows that other transactions have locked, so it enlarges its batch to
# reach the rows after them. This limits the enlargement, because each step rereads the locked rows.
_LOCKED_ROWS_MAX = 10_000
# The relay keeps a file that lists the rows that it has put but not yet deleted. It reserves
# _STATE_ROW_BYTES of disk space for each row of a batch, and at most _STATE_BYTES_MAX in total.
_STATE_ROW_BYTES, _STATE_BYTES_MAX = 64, 4 << 20
_IS_OUTBOX = "cannot watch {}, which is the outbox or shares its rows; name a table of your own"
_WATCH_CHECK_S = 10.0
# How many seconds a relay tolerates a watched table whose triggers are missing before it fails.
# This gives a migration that recreates the table time to call Outbox.watch() again.
_MIGRATION_S = 60.0


class Outbox:
    """Write items to an outbox table as part of the connection's current transaction.

    Args:
        connection: A sqlite3 or synchronous psycopg 3 connection that is not in a transaction.
            With Django, pass `django.db.connection` or an element of `django.db.connections`.
            With SQLAlchemy, pass a synchronous `Session`, `scoped_session` or `Connection`.
        table: The outbox table, which is created if necessary.
        allow_weak: Accept database settings under which a power cut can undo a commit whose
            items have already been relayed.

    Raises:
        WeakDurability: The database's commits are not durable.
        TransactionError: The table must be created, but a transaction is open.
        TypeError: The connection type is not supported.
        ValueError: The table name is invalid, the PostgreSQL version is older than 14, or the
            SQLAlchemy session can use several databases.

    Example:
        >>> outbox = Outbox(connection)  # doctest: +SKIP
        >>> with connection:  # doctest: +SKIP
        ...     connection.execute("UPDATE ...")
        ...     outbox.add(b"order 17 shipped")
    """

    def __init__(
        self, connection: OutboxConnection, *, table: str = _TABLE, allow_weak: bool = False
    ) -> None:
        self._database = adapters.wrap_for_outbox(connection)
        self._name = table
        self._database.table(table)
        _database.require_durable(self._database, allow_weak)
        self._allow_weak = allow_weak
        self._table = create_table(self._database, table)

    def durability(self) -> dict[str, str]:
        """Return the database settings that determine whether a commit survives a power cut."""
        return self._database.settings()[0]

    def add(self, body: bytes, headers: Mapping[str, str] | None = None) -> None:
        """Add an item to the current transaction. It becomes durable when the transaction commits.

        If you call this method while processing an item, commit before that item is acked.
        Otherwise, `with item:` and `task_done()` raise `UnsettledItem`.

        Like any INSERT, this method changes the result of `last_insert_rowid()` or `lastval()`.

        Args:
            body: The bytes to store in the queue. No codec is applied.
            headers: The item's headers.

        Raises:
            TransactionError: The connection is in autocommit mode and no transaction is open.
            TypeError: A header value is not a string.
            ValueError: The headers are too large, or two names collide, as 1 and "1" do.
            WeakDurability: The database's settings are no longer durable, or the transaction writes
                an attached SQLite database that cannot be committed atomically. No row was added.
        """
        self._database.require_transaction()
        if not self._allow_weak:  # Check again, since the database's settings can change.
            _database.require_durable(self._database, allow_weak=False)
            self._database.require_atomic()
        text = json.dumps(extension.header_dict(headers)) if headers else None
        if text:
            check_json_keys(text.encode())
            # Check the size of the headers now, so that the relay does not refuse the row later.
            # Include the `once-id` and `once-check` headers, which the relay will add.
            extension.pack_headers(once.with_id("0" * _KEY_LENGTH_MAX, b"", json.loads(text)))
        self._database.run(
            f"INSERT INTO {self._table} (body, headers) VALUES (?, ?)",
            [_native.body_of(body), text],
        )
        is_uncommitted = self._database.track_insert(self._table)
        uncommitted.record_row(id(self._database.connection), is_uncommitted)

    def watch(self, table: str) -> None:
        """Install triggers that add an item whenever any program changes a row of a table.

        The body is a JSON object with the fields `op` ("insert", "update" or "delete"), `table` and
        `row`. `row` is the new row, or the old row for a delete. An update also has `old`, the
        previous row. In SQLite, blobs are hexadecimal. In PostgreSQL, TRUNCATE adds one item whose
        `op` is "truncate" and whose `row` is null. Partitions and inheritance children are watched
        too, and their changes name the partition or the child. PostgreSQL's virtual generated
        columns are omitted.

        Call this method again after changing the schema. Until you do, the effects are as follows:

        - After ALTER TABLE or CREATE UNIQUE INDEX in SQLite, writes to the table fail.
        - After the table is recreated or gets a PostgreSQL inheritance child, the relay fails.
          This method then logs a warning. For a SQLite table whose primary key is unchanged, it
          also adds an item for each row that was inserted, deleted or updated in the meantime.
        - After a partition is added, the relay logs a warning.

        In SQLite, this method stores a copy of the table, from which the triggers learn which rows
        REPLACE has deleted. If a write changes a row and then causes a second change to that row,
        both can appear as one item. That happens if the second change is made by a foreign key
        action, a TEMP trigger or a trigger that was created after this call.

        Args:
            table: The table to watch. Its name can have up to 63 letters, digits and underscores.

        Raises:
            TransactionError: The connection is in a transaction.
            ValueError: The name is invalid, or the SQLite table is missing or cannot be watched.
                Also raised if SQLite is older than 3.26, or if a trigger could hide a change with
                FAIL or RAISE(IGNORE).
        """
        watched = self._database.table(table, max_length=63)  # PostgreSQL truncates longer names.
        with self._database.transaction():
            recreated = self._without_triggers()
            statements = self._triggers(table, watched)
            is_sqlite = self._database.kind == "sqlite"
            missed = []
            if is_sqlite and table.lower() in map(str.lower, recreated):
                missed = sqlite_triggers.missed_changes(self._database, self._name, table)
            recovered = sum(map(self._database.run, missed))
            for statement in statements:
                self._database.run(statement)
            recreated -= self._without_triggers()
        for name in sorted(recreated):
            log.warn(
                "outbox %s: the table %s lacked the outbox's triggers, probably since a migration, "
                "so changes may have been missed. %s",
                self._table,
                name,
                f"Recovered {count(recovered, 'change')} without checking new or renamed columns"
                if missed
                else "Check whether any program wrote to the table",
            )

    def _without_triggers(self) -> set[str]:
        """Return the names of the watched tables that have none of the triggers of watch()."""
        outbox = self._name if self._database.kind == "sqlite" else self._table
        rows = self._database.read(INCOMPLETE[self._database.kind], [outbox])
        return {_database.text(name) for name, lacks_all in rows if lacks_all}

    def _triggers(self, table: str, watched: str) -> list[str]:
        if self._database.kind == "postgres":
            return self._postgres_triggers(watched, f"{self._name}_{table}".replace(".", "_"))
        if table.lower() == self._name.lower():  # SQLite ignores the case of names.
            raise ValueError(_IS_OUTBOX.format(table))
        statements = sqlite_triggers.statements(self._database, self._name, table)
        sqlite_early_triggers.require_none(self._database, self._name, table)
        return statements

    def _postgres_triggers(self, watched: str, prefix: str) -> list[str]:
        query = (
            "SELECT relnamespace::regnamespace::text, relname, relowner::regrole::text, "
            "current_setting('is_superuser') FROM pg_class WHERE oid = to_regclass(?)"
        )
        found = self._database.read(query, [self._table])[0]
        schema, name, owner, superuser = map(_database.text, found)
        # Qualify the names with the schema, so that the triggers do not depend on the search_path
        # of the session that fires them.
        outbox, function, add, scratch = (
            f'{schema}."{name}{suffix}"' for suffix in ("", "_watch", "_watch_add", "_lastval")
        )
        # The watched tables are listed in the SQL comment of the trigger function. Take a lock, so
        # that concurrent calls do not overwrite each other's additions to that list.
        self._database.run("SELECT pg_advisory_xact_lock(hashtext(?))", ["mpqueue " + function])
        tree = (
            "WITH RECURSIVE tree (relid, root) AS (SELECT ?::text::regclass::oid, true UNION "
            "SELECT inhrelid, false FROM pg_inherits JOIN tree ON inhparent = relid) "
        )
        # A trigger on the outbox, or on a parent or partition of it, would fire itself forever.
        query = f"{tree} SELECT 1 FROM tree WHERE relid = ?::text::regclass"
        if any(self._database.read(query, pair) for pair in ([watched, outbox], [outbox, watched])):
            raise ValueError(_IS_OUTBOX.format(watched))
        # Remove the triggers of earlier watch() calls, even if the table had a different name then.
        query = (
            f"{tree} SELECT format('DROP TRIGGER %I ON %s', tgname, tgrelid::regclass) FROM "
            "pg_trigger JOIN tree ON relid = tgrelid "
            "WHERE tgfoid IN (to_regproc(?), to_regproc(?)) AND tgparentid = 0"
        )
        drops = self._database.read(query, [watched, function, add])
        statements = [
            *(_database.text(row[0]) for row in drops),
            f"CREATE SEQUENCE IF NOT EXISTS {scratch} MINVALUE {-(2**63)} CYCLE",
            f"GRANT SELECT ON {scratch} TO PUBLIC",  # lastval() requires this privilege.
            f"CREATE OR REPLACE FUNCTION {function}"
            + FORMAT_CHANGE.format(body=BODY, outbox=outbox),
            f"CREATE OR REPLACE FUNCTION {add}"
            + ADD_CHANGE.format(body=BODY, outbox=outbox, scratch=scratch.replace("'", "''")),
            f"REVOKE ALL ON FUNCTION {add}() FROM PUBLIC",
        ]
        # The function `add` inserts into the outbox table with its owner's privileges, so any
        # trigger on that table runs with them too. If a superuser owned the function, the table's
        # owner could add a trigger that runs as a superuser. Give the function to the table's
        # owner.
        if superuser == "on":
            statements.append(f"ALTER FUNCTION {add}() OWNER TO {owner}")
            statements.append(f"ALTER SEQUENCE {scratch} OWNER TO {owner}")
        # Record the watched table's name in the SQL comment of the trigger function, which any role
        # can read. If the table is dropped and recreated, the relay can then notice that its
        # triggers are missing.
        query = (
            "SELECT quote_literal(string_agg(name, chr(10) ORDER BY name)) FROM (SELECT "
            "unnest(string_to_array(obj_description(to_regproc(?), 'pg_proc'), chr(10))) UNION "
            "SELECT format('%s.%I', relnamespace::regnamespace, relname) FROM pg_class "
            "WHERE oid = to_regclass(?)) AS watched (name)"
        )
        names = _database.text(self._database.read(query, [function, watched])[0][0])
        statements.append(f"COMMENT ON FUNCTION {function}() IS {names}")
        # Partitions inherit row triggers but not TRUNCATE triggers. Other children inherit neither.
        query = (
            f"{tree} SELECT relid::regclass::text, root OR NOT relispartition, relkind != 'f' "
            "FROM tree JOIN pg_class ON oid = relid WHERE root OR relpersistence != 't'"
        )
        for member, rows, truncation in self._database.read(query, [watched]):
            target = _database.text(member)
            # Triggers fire in name order, and "!" and "$" sort before letters, digits and "_". A
            # change is thus recorded before an application's trigger can change the row again.
            for suffix, call in ("", f"{function}(paired)"), ("$", f"{add}()"):
                if rows:
                    statements.append(
                        f'CREATE TRIGGER "!{prefix[:61]}{suffix}" AFTER INSERT OR UPDATE OR DELETE '
                        f"ON {target} FOR EACH ROW EXECUTE FUNCTION {call}"
                    )
                if truncation:
                    statements.append(
                        f'CREATE TRIGGER "!truncate_{prefix[:52]}{suffix}" AFTER TRUNCATE '
                        f"ON {target} EXECUTE FUNCTION {call}"
                    )
        return statements


def _check(name: str, seconds: float) -> None:
    if not seconds >= 0:
        raise ValueError(f"{name} must be at least 0 seconds, not {seconds}")


class Relay:
    """Move committed rows from an outbox table into a queue.

    A table has at most one relay at a time. Normally, no database transaction is open during a put.
    Behind a PostgreSQL connection pooler such as PgBouncer, however, each `step()` runs in a
    transaction, which holds the lock that excludes other relays.

    Args:
        connection: A dedicated sqlite3 or synchronous psycopg 3 connection that is not in a
            transaction.
        queue: The destination. If it has a codec, it must be opened with `raw=True`.
        table: The outbox table, which is created with a warning if it does not exist.
        batch: The maximum number of rows to put before deleting them.
        wait: Seconds to wait for another relay of this table to exit.

    Raises:
        BlockingIOError: Another relay is running.
        TypeError: The connection type is not supported, or `queue` is not a `Queue`.
        ValueError: An argument is invalid, the queue is encrypted, or the PostgreSQL version is
            older than 14. Also raised if `table` has no schema and exists only in a PostgreSQL
            schema that is not on the connection's search_path.

    Example:
        >>> with Relay(connection, queue) as relay:  # doctest: +SKIP
        ...     relay.run()
    """

    relayed: int = 0
    """The number of rows that this relay has put into the queue."""
    skipped: int = 0
    """The number of times that a row was not put, because this relay or an earlier one had already
    put it without deleting it."""
    refused: int = 0
    """The number of invalid or oversized rows. They stay in the table, with the reason in its
    `refused` column."""

    def __init__(
        self,
        connection: Connection,
        queue: Queue[Any],
        *,
        table: str = _TABLE,
        batch: int = 100,
        wait: float = 0.0,
    ) -> None:
        require_queue(queue)
        if not batch >= 1:
            raise ValueError(f"batch must be at least 1, not {batch}")
        _check("wait", wait)
        if queue._encode is not None:
            raise ValueError(
                f"{queue.path}: outbox rows are already encoded; use an unencrypted queue, and "
                "open it with raw=True"
            )
        if is_encrypted(queue.options.codec):
            raise ValueError(
                f"{queue.path}: cannot relay plaintext rows into an encrypted queue; use an "
                "unencrypted queue"
            )
        self._database = adapters.wrap_driver(connection)  # The relay's lock belongs to a session.
        self._queue = queue
        self._validate = registry.validator(queue.options.codec)
        self._batch = batch
        self._database.table(table)
        refuse_second_table(self._database, table)
        warn_if_missing(self._database, table)
        self._table = create_table(self._database, table)
        self._name = table if self._database.kind == "sqlite" else self._table
        # The monotonic time at which each watched table was found to lack a trigger of watch().
        self._incomplete: dict[str, float] = {}
        # The monotonic time at which each SQLite table was found to have an application trigger
        # that can hide changes from the outbox.
        self._hidden: dict[str, float] = {}
        self._locked_rows = 0  # The number of rows that the last step found locked.
        # The PostgreSQL transactions that _lock_wait() has seen competing to lock the outbox table.
        self._lockers: set[Any] = set()
        self._next_check = 0.0
        self._warned_full = False
        # The error of the put that timed out in the last step(), if any.
        self._blocked: Full | LockTimeout | None = None
        self._release = self._acquire_lock(table, monotonic() + wait)
        source = ascii((queue.uuid, self._database.address(), self._table)).encode()
        self._put_path = Path(queue.path, f"relay-{_native.xxh64(source):016x}").absolute()
        # The `_identify()` pair of each row that was put but not yet deleted.
        self._put = {(number, digest) for number, digest in state_file.load(self._put_path)}
        self._saved: set[tuple[int, int]] | None = None
        self._epoch = queue._counter_stats().epoch

    def _acquire_lock(self, table: str, deadline: float) -> Callable[[], object]:
        while (release := self._database.try_relay_lock(table)) is None:
            if monotonic() >= deadline:
                raise BlockingIOError(f"another relay of {table} is running; stop it first")
            time.sleep(_LOCK_POLL_S)
        return release

    def step(self, timeout: float = _PUT_TIMEOUT_S) -> int:
        """Put one batch of committed rows, make the items durable, and delete the rows.

        If a put times out, the step ends early without raising Full or LockTimeout. Rows that
        remain after a timeout or an exception are retried by the next call.

        Args:
            timeout: Seconds to wait for free space for each row.

        Returns:
            The number of rows that were deleted or refused. It is 0 if no row was pending or the
            first put timed out. Behind a connection pooler, it is also 0 if another relay of the
            table is in the middle of a step.

        Raises:
            ValueError: `timeout` is negative.
            TransactionError: The connection is in a transaction. Nothing was put.
            WeakDurability: The connection's settings let a crash corrupt the SQLite database.
            MpqueueError: One of the following happened:

                - A put or the flush failed.
                - For 60 seconds, a watched table has lacked the triggers of `Outbox.watch()`, or
                  has had another trigger that can hide its changes.
                - Row-level security or a trigger keeps the relay from reading or deleting rows.
        """
        # Validate the timeout here. If the put rejected it with a ValueError, the relay would blame
        # the row and flag it as refused.
        _check("timeout", timeout)
        # Inside a transaction, the relay could read and put rows that are later rolled back.
        self._database.require_idle()
        if monotonic() >= self._next_check:
            self._require_access()
            self._check_triggers(_MIGRATION_S)
        self._blocked = None
        with self._database.relay_step(self._table) as has_lock:
            return self._relay_batch(timeout) if has_lock else 0

    def _relay_batch(self, timeout: float) -> int:
        rows = self._database.read(
            f"SELECT id, key, body, headers FROM {self._table} WHERE refused IS NULL "
            "ORDER BY id LIMIT ?",
            [limit := self._batch + min(self._locked_rows, _LOCKED_ROWS_MAX)],
        )
        self._warned_full &= bool(rows)  # Warn again if the queue fills after the table was empty.
        if rows:
            require_safe_writes(self._database)
            # The rows may come from a commit that is not durable yet. Sync it first, so that a
            # power cut cannot undo the commit after its rows have been put.
            _database.sync_visible_commits(self._database)
        if rows and self._saved is None:
            # Reserve space for the file that lists the rows already put. On a full disk, the relay
            # may be unable to delete those rows, and without the list each restart would put them
            # again.
            state_file.reserve(self._put_path, min(limit * _STATE_ROW_BYTES, _STATE_BYTES_MAX))
        if self._put and len(rows) < limit:  # Forget the rows that another program has deleted.
            self._put &= {self._identify(*row) for row in rows}
        self._locked_rows = 0
        done: list[tuple[int, int]] = []
        refused: list[tuple[str, int]] = []
        try:
            for number, key, body, headers in rows:
                row = self._identify(number, key, body, headers)
                try:
                    self._put_row(row, _database.text(key), body, headers, timeout)
                except (Full, LockTimeout) as error:
                    self._blocked = error
                    if not self._warned_full:
                        self._warned_full = True
                        log.warn(
                            "outbox %s: rows stay in the table until the queue accepts them: %s",
                            self._table,
                            error,
                        )
                    break
                except (TooLarge, TypeError, ValueError, RecursionError) as error:
                    if isinstance(error, MpqueueError) and not isinstance(error, TooLarge):
                        raise
                    # The database's encoding may be unable to represent the message.
                    reason = f"{type(error).__name__}: {error}".encode("ascii", "backslashreplace")
                    refused.append((reason.decode(), number))
                else:
                    done.append(row)
        except BaseException:
            try:
                self._finish(done, refused)
            except Exception as error:
                # If _finish() failed because the database is locked, raise the exception from the
                # loop above instead. run() retries after a lock error, so it would never report
                # that exception.
                if not _database.is_locked(error):
                    raise
            raise
        return self._finish(done, refused)

    def _require_access(self) -> None:
        """On PostgreSQL, raise if the relay cannot delete rows, or may be unable to see some.

        Rows can be hidden by row-level security.
        """
        if self._database.kind != "postgres":
            return
        # This fails on a standby, and for a role without the DELETE privilege.
        with self._database.transaction():
            self._database.run(f"DELETE FROM {self._table} WHERE false")
        if self._database.read(HIDDEN, [self._table]):
            raise MpqueueError(
                f"outbox {self._table}: row-level security may hide rows from the relay. Give its "
                f"role access to all rows with `CREATE POLICY relay ON {self._table} TO <role> "
                "USING (true)` and exempt it from any restrictive policy, or use BYPASSRLS"
            )

    def _check_triggers(self, grace: float) -> None:
        """Log a warning for each watched table or partition that lacks the triggers of watch().

        Raise MpqueueError if a watched table has had no triggers at all for `grace` seconds. A
        SQLite trigger that can hide changes also causes a warning at first, and then the error.
        """
        now = monotonic()
        self._next_check = now + _WATCH_CHECK_S
        rows = self._database.read(INCOMPLETE[self._database.kind], [self._name])
        found = {_database.text(name): unwatched for name, unwatched in rows}
        for table in sorted(found.keys() - self._incomplete):
            log.warn(
                "outbox %s: some changes to %s are not captured, because the table or partition "
                "was created after watch() was called; call Outbox.watch() again",
                self._table,
                table,
            )
        self._incomplete = {table: self._incomplete.get(table, now) for table in found}
        for table, since in self._incomplete.items():
            if found[table] and now - since >= grace:
                raise MpqueueError(
                    f"outbox {self._table}: the watched table {table} has no triggers, so its "
                    "changes are being lost; call Outbox.watch() for it, and check for changes "
                    "that were made since the table was created"
                )
        if self._database.kind != "sqlite":
            return
        problems = sqlite_early_triggers.problems(self._database, self._name)
        known, self._hidden = self._hidden, {name: self._hidden.get(name, now) for name in problems}
        for table, problem in problems.items():
            message = f"outbox {self._table}: changes to {table} may be lost, because {problem}"
            if now - self._hidden[table] >= grace:
                raise MpqueueError(message)
            if table not in known:
                log.warn("%s", message)

    def _identify(self, number: int, key: Any, body: Any, headers: Any) -> tuple[int, int]:
        """Return the pair (`number`, hash), by which the relay recognizes a row that it has put.

        The arguments are the row's columns, and `number` is its id. The hash covers the other
        columns and the queue's epoch. If the row is updated or the queue is restored, the hash
        therefore changes, and the row is put again.
        """
        content = _native.xxh64(body) if isinstance(body, bytes | memoryview) else body
        return number, _native.xxh64(ascii((self._epoch, key, content, headers)).encode())

    def _put_row(
        self, row: tuple[int, int], key: str, body: Any, headers: Any, timeout: float
    ) -> None:
        if row in self._put:
            self.skipped += 1
            return
        stored = json.loads(headers) if headers else {}
        data = body.encode(errors="surrogateescape") if isinstance(body, str) else body
        try:
            if self._validate is not None:
                self._validate(data)
        except MemoryError:  # Running out of memory does not mean that the row is invalid.
            raise
        except Exception as error:
            codec = self._queue.options.codec
            raise ValueError(
                f"the body is not valid for the queue's codec {codec!r}: {error}"
            ) from None

        def put(timeout: float = 0) -> bool:
            # This put does not wait for the disk, because _finish() flushes the whole batch.
            ticket = self._queue._claim(data, once.with_id(key, data, stored), timeout)[1]
            self.relayed += 1
            self._put.add(row)
            return ticket == 0

        # A signal just after the put would leave the row unrecorded, so it would be put again.
        try:
            must_preallocate = call_uninterrupted(put)
        except Full, LockTimeout:  # A wait must be interruptible.
            must_preallocate = put(timeout)
        if must_preallocate:  # The put needs no flush, but has left the next segment to this call.
            self._queue._await_flush(0)

    def _finish(self, done: list[tuple[int, int]], refused: list[tuple[str, int]]) -> int:
        """Flush the queue, and then call `_update_table()` and return its result.

        Even after an error, save the list of rows that were put but not deleted, so that the next
        relay does not put them again.
        """
        if not (done or refused):
            return 0
        try:
            self._queue._flush_puts()
            return self._update_table(done, refused)
        finally:
            if self._put != self._saved:
                state_file.save(self._put_path, list(self._put))
                self._saved = set(self._put)

    def _update_table(self, done: list[tuple[int, int]], refused: list[tuple[str, int]]) -> int:
        """Delete the rows in `done`, flag those in `refused`, and return how many rows changed.

        `done` has the `_identify()` pair of each row that was put, and `refused` has (reason, id)
        pairs. Rows that another transaction has locked are skipped. If all the rows are locked,
        wait for them instead.
        """
        ids = {row[0] for row in done} | {row[1] for row in refused}
        with self._database.transaction():
            unlocked = self._lock_rows(ids)
            self._locked_rows = len(ids - unlocked)
            changed = unlocked or ids  # Wait for locked rows only if there is no other work.
            done = list(filter(lambda row: row[0] in changed, done))
            refused = list(filter(lambda row: row[1] in changed, refused))
            if numbers := ", ".join(f"{number:d}" for number, _ in done):
                deleted = self._database.run(f"DELETE FROM {self._table} WHERE id IN ({numbers})")
                if deleted > len(done):
                    raise MpqueueError(
                        f"outbox {self._table}: several rows share an id between {done[0][0]} and "
                        f"{done[-1][0]}, so no row was deleted. Give each row its own id, and "
                        "restart the column's sequence above the highest one"
                    )
            sql = f"UPDATE {self._table} SET refused = ? WHERE id = ?"
            self._database.run_many(sql, refused)
            self._require_finished(changed)
        self._locked_rows = len(ids - changed)
        self._put.difference_update(done)
        for reason, number in refused:
            self.refused += 1
            log.warn(
                "outbox %s: the queue permanently rejected row %d: %s. To retry the row, correct "
                "it and set its `refused` column to NULL",
                self._table,
                number,
                reason,
            )
        return len(done) + len(refused)

    def _lock_rows(self, ids: set[int]) -> set[int]:
        """Lock the rows in `ids` that no other transaction has locked, and return their ids.

        On SQLite, or without the UPDATE privilege, lock nothing and return all of `ids`.
        """
        permitted = "SELECT 1 WHERE has_any_column_privilege(?::text, 'UPDATE')"
        if self._database.kind == "sqlite" or not self._database.read(permitted, [self._table]):
            return ids
        query = f"SELECT id FROM {self._table} WHERE id = ANY (?) FOR UPDATE SKIP LOCKED"
        return {number for (number,) in self._database.read(query, [list(ids)])}

    def _require_finished(self, numbers: set[int]) -> None:
        """Raise if a row whose id is in `numbers` was neither deleted nor flagged as refused.

        The relay would otherwise read that row again forever.
        """
        ids = ", ".join(f"{number:d}" for number in numbers)
        query = f"SELECT id FROM {self._table} WHERE refused IS NULL AND id IN ({ids})"
        if left := self._database.read(query):
            raise MpqueueError(
                f"outbox {self._table}: the database did not delete or update row {left[0][0]}, so "
                "the relay stopped instead of repeating it. Change the row-level security policy, "
                "trigger or rule that prevents the change"
            )

    def run(
        self,
        *,
        interval: float = 0.1,
        until_empty: bool = False,
        stop: Callable[[], bool] = lambda: False,
        stall_timeout: float | None = None,
    ) -> None:
        """Call `step()` repeatedly. While the queue is full, rows stay in the table.

        If another transaction locks the database, log a warning and retry. If the lock outlasts
        `stall_timeout`, raise the database's error. If `stall_timeout` is None, the relay waits 300
        seconds for such a lock if `until_empty` is true, and indefinitely otherwise.

        Args:
            interval: Seconds to sleep after a step that made no progress. The minimum is 0.01.
            until_empty: Return when no rows are pending.
            stop: Called after each step. A true result ends the loop.
            stall_timeout: Seconds to wait if the queue is full and the consumer frees no space,
                or `math.inf`. The default is 300 seconds, or 10 if no consumer can free space.

        Raises:
            Full: The queue stayed full for `stall_timeout`. The remaining rows are in the table.
            ValueError: `interval` or `stall_timeout` is negative, or `interval` exceeds 1e9.
            MpqueueError: `step()` failed. If `until_empty` is true, the triggers of the watched
                tables are also checked after the last row, without the 60 seconds of tolerance
                that `step()` allows.
        """
        interval = polling_interval(interval, maximum=1e9)
        _check("stall_timeout", stall_timeout or 0)
        stall = Stall(self._queue, stall_timeout)
        lock_timeout = _LOCKED_TIMEOUT_S if until_empty else math.inf
        lock_timeout = lock_timeout if stall_timeout is None else stall_timeout
        locked_since, warned = None, False
        while True:
            started, relayed = monotonic(), self.relayed
            waited = started - (locked_since or started)
            wait = self._lock_wait(min(waited, lock_timeout - waited))
            try:
                with _database.limiting_lock_waits(self._database, wait):
                    done = self.step()
                    finished, locked_since = until_empty and not done and not self.pending(), None
                    warned = warned and self._locked_rows > 0
                    if finished:
                        self._check_triggers(0)
            except Exception as failure:
                if not _database.is_locked(failure):
                    raise
                if self.relayed > relayed:  # A relay that still puts new rows has not stalled.
                    locked_since = None
                elif monotonic() - (locked_since or started) >= lock_timeout:
                    raise
                elif locked_since is None:
                    locked_since = started
                if locked_since and not warned:
                    warned = True
                    log.warn("outbox %s: waiting for another transaction: %s", self._table, failure)
                done, finished, self._blocked = 0, False, None
            if stop() or finished:
                self._finish_before_stopping()
                return
            if done or (error := self._blocked) is None:
                stall = Stall(self._queue, stall_timeout)
            elif cause := stall.cause():
                left = count(self.pending(), "row", "are")
                text = f"The relay stopped because {cause}; {left} left, so run it again to resume"
                error.args = (*error.args[:-1], f"{error}. {text}")
                raise error
            if not done:
                time.sleep(interval)

    def _lock_wait(self, extension: float) -> float:
        """Return how many seconds the next step may wait for a database lock.

        The wait is normally short, so that run() can notice new rows and call `stop`. However, each
        timeout sends the relay to the back of the line for the lock. If other PostgreSQL
        transactions keep locking the table in turn, the relay might then never get the lock. If
        `pg_locks` shows that pattern, add `extension` seconds, but at most _LOCK_WAIT_MAX_S.
        """
        if extension <= 0 or self._database.kind != "postgres":
            self._lockers.clear()
            return _LOCK_WAIT_S
        query = (
            "SELECT virtualtransaction FROM pg_locks WHERE relation = to_regclass(?) AND mode IN "
            "('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')"
        )
        lockers = set(self._database.read(query, [self._table]))
        self._lockers |= lockers
        take_turns = 1 < len(lockers) < len(self._lockers)
        return _LOCK_WAIT_S + (min(extension, _LOCK_WAIT_MAX_S) if take_turns else 0)

    def _finish_before_stopping(self) -> None:
        """If rows were put but not deleted, run one more step to delete them.

        If the database is locked, give up quickly and leave the rows to the next relay.
        """
        try:
            if self._put:
                with _database.limiting_lock_waits(self._database, _LOCK_POLL_S):
                    self.step(0)
        except Exception as failure:
            if not _database.is_locked(failure):
                raise

    def pending(self) -> int:
        """Return the number of rows waiting to be relayed, excluding refused rows."""
        query = f"SELECT count(*) FROM {self._table} WHERE refused IS NULL"
        return int(self._database.read(query)[0][0])

    def close(self) -> None:
        """Release the relay lock if it is held. The connection and the queue stay open."""
        release, self._release = self._release, lambda: None
        release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
