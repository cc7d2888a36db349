"""The PostgreSQL sink, for libpq URLs such as `postgresql://USER@HOST/DATABASE`.

If the URL lists several hosts, the sink uses the first one that accepts writes. That may be a
former primary, so `last_offset()` checks that no other listed server of the cluster accepts writes.

The table `mpq_message` holds the records of all queues, and `mpq_source` holds each queue's offset.
Both are updated in one transaction. Readers can delete records without affecting the offset.

The offset is updated only if it has the expected value. If an abandoned connection commits late,
the next write fails and the forwarder reads the offset again.

Unless --allow-weak is passed, every write checks that no trigger or table setting can lose rows
(`postgres.requirements`).

Creating mpq_message resets every offset in the same transaction, because the offsets describe the
rows of a table that was dropped.

A row can be missing because a reader deleted it or because the database lost it. The sink assumes
that a reader deleted it only if the table is stored in the same files as at the last check. The
receipt identifies the table and those files. The files change if the table is truncated, if a
partition is replaced, or if the table is made unlogged, which lets a crash empty it.

If the files have changed, the operator must decide whether to resend, because no sample of rows can
prove that the table is complete. No decision is needed if the table itself is the same and readers
had already deleted all of the queue's rows. See `postgres.receipt` and `postgres.partitions`.

OIDs repeat across clusters and databases. The table's identity is therefore a hash of its OID, the
database's OID, the cluster's system identifier and the transaction that created the table. The
transaction ID distinguishes clusters that were cloned from one image. A standby has the same values
as its primary.

After the operator has passed --acked for a changed table, a failover or restore can bring back a
copy of the database from before that decision, which lacks the resent rows. To detect such a copy,
the sink stores a new random value in an extra row of mpq_source at each decision, and includes the
value in the table's identity. An older copy lacks the value, so the operator is asked again. For a
resend, the transaction that stores the value also rewinds the queue's offset.

Both tables are keyed by UUID. The first `--name` under which a queue sends records uses the queue's
own UUID. Each later name uses a UUID that is derived from the queue's UUID and that name.
"""

import json
import re
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from itertools import takewhile
from typing import Any

import psycopg
from psycopg import errors, sql

from mpqueue._model.forwarding.ledger import Position, offset_of
from mpqueue._model.forwarding.messages import Doubt
from mpqueue._model.offset import Offset
from mpqueue._sinks.sql.database import WeakDurability
from mpqueue._sinks.sql.database import text as as_text
from mpqueue._sinks.sql.postgres import Postgres
from mpqueue.forward.postgres import last_write, readback, requirements, rewind, row_security, rows
from mpqueue.forward.postgres.connection_errors import is_permanent, one_line, to_sink_error
from mpqueue.forward.postgres.copy import COLUMNS, Copy
from mpqueue.forward.postgres.corruption import CORRUPT, is_corruption, read_newest_row
from mpqueue.forward.postgres.hosts import (
    Hosts,
    Server,
    await_standbys,
    find_rollback_risk,
    identify,
    read_timeline,
)
from mpqueue.forward.postgres.partitions import check_hash_partitions, find_incomplete, has_dropped
from mpqueue.forward.postgres.prepared import Statements
from mpqueue.forward.postgres.receipt import (
    ROWS_LIMIT,
    Receipt,
    after_write,
    describe_storage,
    has_new_partition,
    is_former_primary,
    renew,
)
from mpqueue.forward.postgres.url import parse
from mpqueue.forward.record import Record, Source, batches, total_size
from mpqueue.forward.sink import (
    IN_DOUBT,
    BaseSink,
    RecordRefused,
    SinkOptions,
    SinkRefused,
    SinkUnavailable,
    WriteConflict,
)
from mpqueue.forward.url import concealing, is_ambiguous
from mpqueue.forward.watchdog import Watchdog

CHANNEL = "mpqueue"
"""The NOTIFY channel. The payload is the queue's name."""

_TABLES = {
    "mpq_source": "queue uuid PRIMARY KEY, name text NOT NULL, host text NOT NULL, "
    "epoch bigint NOT NULL DEFAULT 0, next_seq bigint NOT NULL DEFAULT 0",
    "mpq_message": "queue uuid, epoch bigint, seq bigint, payload bytea NOT NULL, headers json, "
    "enqueued_at timestamptz NOT NULL, PRIMARY KEY (queue, epoch, seq)",
}
# This statement stores a text, such as the list of omitted items, in an extra row of mpq_source.
# The row describes no queue, so its column `host` is free to hold the text.
_SET_EXTRA = (
    "INSERT INTO mpq_source (queue, name, host) VALUES (%s, %s, %s) "
    "ON CONFLICT (queue) DO UPDATE SET host = EXCLUDED.host"
)
_REPAIR = f"{rewind.CLAUSE} {_SET_EXTRA}"
_OMITTED = "(omitted)"
_COPY = f"COPY {COLUMNS} FROM STDIN (FORMAT BINARY); ".encode()
_COPY_SOURCE = b"COPY mpq_source (queue) FROM STDIN (FORMAT BINARY)"
_SOURCE_ACCEPTS_COPY = (
    "SELECT 1 FROM pg_class WHERE oid = 'mpq_source'::regclass AND relkind IN ('r', 'p') "
    "AND NOT row_security_active(oid)"
)
# This SQL condition is always true. As a side effect, it makes the server send warnings to the
# client. A warning is the only sign that a commit did not wait for the synchronous standby.
_SHOW_WARNINGS = "set_config('client_min_messages', 'warning', true) <> ''"
_LOCK = b"LOCK ONLY mpq_message IN ROW EXCLUSIVE MODE; "
# Use READ COMMITTED, so that the checks in this transaction see every change that was committed
# before it took the lock.
_BEFORE_COPY = b"SET TRANSACTION ISOLATION LEVEL READ COMMITTED; " + _LOCK + b"%b; NOTIFY %b, %b; "
_MOVE = (
    f"{last_write.CLAUSE} UPDATE mpq_source SET epoch = %b, next_seq = %b "
    f"WHERE epoch = %b AND next_seq = %b AND queue = %b AND name = %b AND {_SHOW_WARNINGS}"
)
# Terminates the sessions in which this queue has left a transaction open. A recent transaction is
# spared, because it may belong to another client that shares the session through a pooler.
_END_ABANDONED = (
    "SELECT pg_blocking_pids(pid), wait_event = 'SyncRep', pg_terminate_backend(pid) "
    "FROM pg_stat_activity "
    "WHERE application_name = current_setting('application_name') AND application_name LIKE %s "
    "AND usename = session_user AND datname = current_database() "
    "AND xact_start < now() - make_interval(secs => %s)"
)
_CLAIM = (
    "INSERT INTO mpq_source AS old (queue, name, host) VALUES (%s, %s, %s) "
    "ON CONFLICT (queue) DO UPDATE SET name = EXCLUDED.name, host = EXCLUDED.host "
    f"WHERE old.name = EXCLUDED.name OR old.epoch = 0 RETURNING {_SHOW_WARNINGS}"
)
_NO_STANDBY = "no synchronous standby has confirmed the last commit; check pg_stat_replication"
_MOVED = "another session has changed this queue's row in mpq_source, or altered a table"
# This subquery lists the tables that store the rows of mpq_message, and any default partition that
# is itself partitioned. Its result is the `listing` for compare_partitions().
_PARTITIONS = (
    "(SELECT coalesce(string_agg(concat_ws(' ', oid, coalesce(pg_relation_filenode(oid), oid), "
    "coalesce((SELECT min(inhparent) FROM pg_inherits WHERE inhrelid = oid), 0), "
    "to_json(coalesce(pg_get_expr(relpartbound, oid), ''))), chr(10)), '') FROM pg_class "
    "WHERE (relkind <> 'p' OR oid IN (SELECT partdefid FROM pg_partitioned_table)) "
    f"AND oid = ANY ({requirements.TREE}))"
)
# For each nonempty partition in the argument, a list of OIDs, this query returns the SQL condition
# that selects the partition's rows. NULL selects the default partitions and their subpartitions.
_CONSTRAINTS = (
    "SELECT coalesce(pg_get_partition_constraintdef(part), 'true') FROM unnest(coalesce(%s::oid[], "
    "ARRAY(SELECT DISTINCT relid::oid FROM pg_partitioned_table, pg_partition_tree(partdefid) "
    f"WHERE partrelid = ANY ({requirements.TREE})))) AS part WHERE pg_relation_size(part) > 0"
)
# PostgreSQL formats a partition's time bounds according to these settings. Fix them, so that
# unchanged bounds always have the same text. Unlike UTC, GMT needs no tzdata files.
_FIXED_FORMAT = "SET LOCAL TimeZone = 'GMT'; SET LOCAL DateStyle = 'ISO'"
_ALL_FILES = (
    "pg_relation_filenode('mpq_message'), (SELECT string_agg(pg_relation_filenode(relid)::text, "
    "' ' ORDER BY relid) FROM pg_partition_tree('mpq_message'))"
)
_IDENTITY = (
    "concat_ws('/', 'mpq_message'::regclass::oid, "
    "(SELECT oid FROM pg_database WHERE datname = current_database()), "
    # Include the column numbers of headers and payload, which change if a column is recreated. Omit
    # the usual numbers, 5 and 4, so that receipts from earlier versions still match.
    "(SELECT nullif(array_agg(attnum ORDER BY attname), '{5,4}') FROM pg_attribute "
    "WHERE attrelid = 'mpq_message'::regclass AND attname IN ('headers', 'payload')), "
    # Include the ID of the transaction that created the table. Read it from the pg_depend row of
    # the table's row type, which no later transaction changes.
    "(SELECT min(xmin::text) FROM pg_depend WHERE refclassid = 'pg_class'::regclass "
    "AND refobjid = 'mpq_message'::regclass AND classid = 'pg_type'::regclass AND deptype = 'i'))"
)
# This SQL expression identifies mpq_message, its files and the running server. Every write checks
# that this value is unchanged since the last check. Otherwise, the sink would keep writing to a
# truncated table, and the new rows could hide the loss. The server's start time is included because
# a connection pooler can switch servers between transactions.
_LOCATION = (
    "concat_ws(' ', 'mpq_message'::text::regclass::oid, %s, "
    "extract(epoch FROM pg_postmaster_start_time()))"
)
_PLAIN_FILE = "pg_relation_filenode('mpq_message')"  # Identifies an unpartitioned table's file.
_MOVE_ANY = f"{_MOVE} AND {_LOCATION % _ALL_FILES} = %b".encode()
_MOVE_PLAIN = f"{_MOVE} AND {_LOCATION % _PLAIN_FILE} = %b AND ".encode() + requirements.PLAIN

_Batch = Sequence[Record]
_CHUNK = 256
_AHEAD_MAX = 4 << 20  # Limits the extra memory for encoding a batch in advance, in bytes.
_BODY_MAX = (1 << 30) - (1 << 20)

_NON_ROW_ERRORS = re.compile("0[38ABFLPZ]|2200H|2[4568BD]|3[4BDF]|4[02]|5[3578]|72|F0|HV|XX")
"""SQLSTATEs for server, session, schema and sequence errors. Any other may be caused by a row."""
_RAISED = (
    "a trigger or function raised SQLSTATE %s, which can apply to every row, so the items stay "
    "queued. To have an item dead-lettered instead, make it raise SQLSTATE P0001, the default"
)
_OVERFLOWS = ("22001", "22003", "22008")  # A string, number or time does not fit its type.


class PostgresTables(BaseSink):
    """A `Sink` that copies records into a PostgreSQL table."""

    receipt = 0
    _calls_before_commit = True
    _may_prepare = True  # False once the server has lost a statement that the sink had prepared.

    def __init__(self, url: str, options: SinkOptions) -> None:
        given = parse(url)
        place = [f"{key}={given[key]}" for key in ("host", "port", "dbname") if key in given]
        self.name = "postgresql" if is_ambiguous(url) else " ".join(["postgresql", *place])
        # `address` includes the user and the options, because they can select a different schema.
        # `name` omits them, because it is shown in messages and they can contain secrets.
        keys = ("user", "host", "port", "dbname", "options", "hostaddr", "service")
        self.address = "postgresql " + " ".join(f"{k}={given[k]}" for k in keys if k in given)
        self._server_options = str(given.get("options", ""))
        self._url = url
        # Refuse values such as "any", with which libpq could choose the same read-only standby on
        # every connection.
        self._wanted = given.get("target_session_attrs", "read-write")
        if self._wanted not in ("read-write", "primary"):
            raise ValueError(
                f"target_session_attrs={self._wanted} can select a standby; remove it from the URL"
            )
        self._options = options
        self.write_timeout = options.timeout_s
        self._hosts = Hosts(url, options.timeout_s, self.name, options.on_warning)
        self._session: Any = None
        self._watchdog: Watchdog
        self._queue, self._source_name = uuid.UUID(int=0), ""
        self._warned = self._decrypted = self._in_doubt = False
        self._unverified: list[str] = []
        self._server: Server
        # `_table` holds the latest result of the SQL expression _IDENTITY. The result changes if
        # the table mpq_message, or its headers or payload column, is dropped and recreated.
        self._table = b""
        self._location = b""  # The table's OID and files and the server's start time, as last read.
        self._acked: Callable[..., str | None]
        self._plain = False  # Whether both tables are ordinary, without triggers or partitions.
        self._has_triggers = False
        # Whether some sent rows may be gone from mpq_message. Only `forward --check` sets this.
        self._may_lack_rows = False
        self._offset: Offset = (0, 0)  # The epoch and next sequence number, as in mpq_source.
        self._newest_row: Offset = (0, 0)  # The highest offset in mpq_message at the last check.
        # The JSON object that the forwarder saves for this sink (`Source.notes`). Its key
        # "postgres" has the cluster's system identifier and timeline at the last check.
        self._noted: dict[str, Any] = {}

    @property
    def _notes(self) -> str:
        return json.dumps(self._noted)

    @property
    def unverified(self) -> list[str]:
        """Phrases that say what the last check could not verify, for `forward --check`."""
        found = list(self._unverified)
        if self._has_triggers:
            found.append("whether a trigger changes or deletes earlier rows of mpq_message")
        if has_dropped(Receipt.unpack(self.receipt).partitions):
            found.append("whether the rows of a dropped partition of mpq_message were read")
        if self._may_lack_rows:
            found.append(
                "whether readers processed any rows that are gone from mpq_message, because the "
                "forwarder cannot tell a reader's DELETE from a data-only restore or a mistaken "
                "DELETE"
            )
        return found + self._hosts.unverified

    def open(self, source: Source) -> None:
        """Implement `Sink.open`."""
        self.close()
        # The next batch and its encoded rows, which _send() prepares during the previous commit.
        self._encoded: tuple[Sequence[Record], bytes] = (), b""
        self._source_name, self.receipt, self._acked = source.name, source.receipt, source.acked
        self._decrypted, self._in_doubt = bool(source.decrypted_from), source.in_doubt
        self._has_sent, self._heartbeat = source.confirmed is not None, source.heartbeat
        self._count_sent, self._from_backup = source.count_possible, source.from_backup
        self._noted |= json.loads(source.notes or "{}")
        prefix = f"mpqueue forward {(source.origin_uuid or source.uuid)[-12:]}"
        with concealing(self._url), self._errors(hidden=self._server_options):
            self._session = self._hosts.connect(f"{prefix} {source.name}", self._wanted)
        self._unreplicated = False
        self._session.add_notice_handler(self._note_notice)
        self._watchdog = Watchdog(self._session.fileno(), self._options.timeout_s)
        with self._errors(), self._watchdog.limit():
            self._end_abandoned_sessions(prefix)
            self._quoted = sql.Literal(source.name).as_bytes(self._session)
            self._statements = Statements(self._session, self._may_prepare)
            database = Postgres(self._session)
            if self._options.create:
                requirements.check_schema_usage(self._session)
                for table, columns in _TABLES.items():
                    reset = [rewind.RESET] if table == "mpq_message" else []
                    create = f"CREATE TABLE IF NOT EXISTS {table} ({columns})"
                    # Do not fail here if the table exists and is unlogged. last_offset() refuses
                    # such a table later, unless --allow-weak was passed.
                    with suppress(WeakDurability):
                        database.create(table, *reset, create)
            self._queue = self._claim(source)
            row_security.check_source(self._session, self._queue)
            requirements.check_access(self._session, self._options.allow_weak)
            if self._checking and not self._options.allow_weak:
                check_hash_partitions(self._session)
            self._server, self._unverified = identify(self._session), []
            if self._checking:
                self._unverified += requirements.check_writable(self._session)
            # The primary cannot see a disconnected standby that has no replication slot. Assume
            # that such a standby exists if the URL lists several hosts, or if the previous
            # connection found that a failover could lose commits.
            expects_standby = bool(self._hosts.standbys or self._rollback_risk)
            self._rollback_risk = find_rollback_risk(self._session, expects_standby)
            if not self._server.cluster:
                self._unverified.append(
                    "whether the cluster was replaced, because pg_control_system() is not permitted"
                )
        self._require_replicated()

    def _note_notice(self, notice: errors.Diagnostic) -> None:
        # The watchdog restarts its timeout whenever data arrives. Also limit the total time since
        # the request began, so that a server that keeps sending notices but no result still times
        # out.
        self._watchdog.limit_request(self._session.requested_at)
        # A commit succeeds with only a warning if its wait for a standby is canceled.
        warning = notice.severity_nonlocalized == "WARNING"
        self._unreplicated |= warning and notice.source_function == "SyncRepWaitForLSN"

    def _require_replicated(self) -> None:
        """Raise SinkUnavailable if a commit did not wait for the synchronous standby.

        The forwarder then reconnects, and the commit in `open()` waits for the standby.
        """
        if self._unreplicated:
            raise SinkUnavailable(_NO_STANDBY)

    def _end_abandoned_sessions(self, prefix: str) -> None:
        """Terminate the transactions that earlier connections of this queue have left running.

        The server does not notice a lost client while it waits for a lock or for COPY data. Such a
        session would keep its lock on mpq_source, and each retry would leave another one behind.
        """
        with suppress(errors.ProgrammingError, errors.NotSupportedError):
            values = [f"{prefix}%", self._options.timeout_s / 2]
            for blockers, replicating, _ in self._session.execute(_END_ABANDONED, values):
                if replicating:
                    self._options.on_warning(f"{self.name}: {_NO_STANDBY}")
                if blockers:
                    self._options.on_warning(
                        f"{self.name}: the last request waited for a lock that server process "
                        f"{blockers[0]} holds; look that process up in pg_stat_activity"
                    )

    def _table_was_replaced(self, last: Offset) -> bool:
        """Return whether mpq_message was replaced or truncated, and may have lost unprocessed rows.

        Also update `receipt`, with which the next call compares the table. `last` is the offset of
        the last stored record, which must have been read before this call.

        If the server seems to be a former primary, raise SinkUnavailable unless the operator has
        accepted that server with --acked.
        """
        where = f"{_IDENTITY}, {self._location_query()}, {_PARTITIONS}"
        try:
            *found, oldest = self._fetch_with_repair(
                f"SELECT {where}, "
                "(SELECT seq FROM mpq_message WHERE queue = %s ORDER BY epoch, seq LIMIT 1)",
                [self._queue],
            )
        except errors.InsufficientPrivilege:  # --allow-weak permits a user who cannot read rows.
            *found, oldest = self._fetch_with_repair(f"SELECT {where}, 0")
        # A SQL_ASCII database returns text as bytes.
        repair, self._table, self._location, listing = (
            v if isinstance(v, bytes) else v.encode() for v in found
        )
        identity = self._table + repair + self._server.cluster.encode()
        timeline, empty = read_timeline(self._session), oldest is None
        checks = self._count_rows, partial(find_incomplete, self._session), self._from_backup
        receipt, changed = renew(self.receipt, identity, listing, last[1], empty, timeline, *checks)
        cluster = self._server.cluster
        noted, known = self._noted.get("postgres", ("", 0))
        is_former = is_former_primary(self.receipt, receipt, known if noted == cluster != "" else 0)
        if is_former and not self._acked(Doubt.FORMER_PRIMARY):
            raise SinkUnavailable(
                f"{self._server.address} is on an earlier timeline than the server that was used "
                "last, so it may be a former primary whose rows will be discarded. Start the "
                "promoted server and stop the former primary. To keep using the former primary "
                "instead, pass --acked resend"
            )
        self.receipt, self._noted["postgres"] = receipt, [cluster, min(timeline, 0xFFFF)]
        return changed

    def _rejects_receipt(self, receipt: int) -> bool:
        return Receipt.unpack(receipt).table != Receipt.unpack(self.receipt).table

    def _has_outgrown(self, receipt: int) -> bool:
        return has_new_partition(receipt, self.receipt)

    def _offset_before_rewind(self) -> Offset | None:
        with self._errors(), self._watchdog.limit():
            return rewind.highest_before(self._session, self._queue)

    def _ends_with_other_item(self, expected: Iterator[Record]) -> bool:
        own = next(expected, None)
        with self._errors(), self._watchdog.limit():
            return own is not None and last_write.contradicts(self._session, self._queue, own)

    def _read_back(self, first: Offset) -> Iterator[Offset]:
        with self._errors():
            arguments = self._watchdog, self._heartbeat, (first[0], first[1] - 1)
            # Skip the test of whether the column payload or headers was dropped and added again.
            # That would change the table's identity, which last_offset() has already checked.
            yield from readback.offsets(self._session, self._queue, *arguments, same_columns=True)

    def _count_rows(self, partitions: list[int] | None, until: int) -> int:
        """Count this queue's rows up to the sequence number `until`, stopping at ROWS_LIMIT.

        `partitions` has the OIDs of the partitions to search, or is None for the default ones.

        If the user may not read the rows, return 0 with `allow_weak`, and otherwise ROWS_LIMIT.
        """
        if self._plain or not (found := list(self._session.execute(_CONSTRAINTS, [partitions]))):
            return 0
        # Query the parent table, because the user may lack privileges on the partitions.
        bounds = " OR ".join(as_text(each) for (each,) in found)
        matching = f"mpq_message WHERE queue = '{self._queue}' AND seq <= {until} AND ({bounds})"
        query = f"SELECT count(*) FROM (SELECT FROM {matching} LIMIT {ROWS_LIMIT}) AS found"
        try:
            return int(row_security.select(self._session, query).fetchone()[0])
        except errors.InsufficientPrivilege:
            return 0 if self._options.allow_weak else ROWS_LIMIT

    @property
    def _repair_key(self) -> uuid.UUID:
        # This is the key of the extra mpq_source row that stores a new random value whenever the
        # operator answers a possible loss with --acked. It cannot collide with the key for a
        # --name, because a name has no parentheses.
        return uuid.uuid5(self._queue, "(repair)")

    def _fetch_with_repair(self, query: str, values: Sequence[object] | None = None) -> Any:
        """Run `query`, and return its row with the queue's repair value as an extra first column.

        The repair value is the random text that the sink stores in mpq_source whenever the operator
        answers a possible loss with --acked. It is "" if that has never happened.
        """
        # Read mpq_source before UNFILTERED takes effect. Row-level security is allowed on that
        # table, but would make the read fail after UNFILTERED.
        nonce = f"SELECT concat((SELECT host FROM mpq_source WHERE queue = '{self._repair_key}'))"
        request = f"{nonce}; {row_security.UNFILTERED}; {_FIXED_FORMAT}; {query}"
        cursor = row_security.execute(self._session, request, values)
        repair = cursor.fetchone()
        while cursor.nextset():
            pass
        return repair + cursor.fetchone()

    def _location_query(self) -> str:
        return _LOCATION % (_PLAIN_FILE if self._plain else _ALL_FILES)

    def _must_resend(self, replaced: bool, last: Offset) -> bool:
        self._resend_from, self._doubted = (0, 0), last
        extent = describe_storage(self._table, self._location) if replaced else ""
        if (choice := self._acked(Doubt.STORAGE, extent, self._limit_resend)) is None:
            problem = (
                "mpq_message may have been replaced, truncated or rewritten, as a whole or in some "
                "partitions. As a result, rows that readers have not processed may have been lost. "
                "This error also occurs if another table named mpq_message now comes first in "
                "search_path, or if a hash or default partition was removed. If the column payload "
                "or headers was dropped and added again, first delete the rows whose values in "
                "that column were erased"
            )
            raise SinkRefused(
                f"{problem if replaced else IN_DOUBT}. Pass --acked resend to send the acked "
                "items again. If no row was lost, pass --acked skip instead"
            )._with_offset(last)
        return choice == "resend"

    def _limit_resend(
        self, verify: Callable[[Iterator[Offset]], Position], records: Iterator[Record]
    ) -> Position:
        """Return the position up to which the table's rows are intact and need no resend, or 0.

        `verify` computes that position from the offsets of the rows. `records` has the sent records
        that the queue still stores. The result is 0 if none of those records has a row, or if one
        differs from its row. If the result is not 0, `_resend_from` is set to the offset that
        follows it.
        """
        with self._errors(), suppress(SinkRefused):
            found = readback.offsets(self._session, self._queue, self._watchdog, self._heartbeat)
            if verified := verify(takewhile(self._doubted.__ge__, found)):
                matched = False
                for batch in batches(records, _CHUNK, _AHEAD_MAX):
                    stored = self._stored_offsets(batch)
                    matched |= any(record.offset in stored for record in batch)
                    self._heartbeat()
                if matched:
                    self._resend_from = offset_of(verified + 1)
                    return verified
        return 0

    def _claim(self, source: Source) -> uuid.UUID:
        """Find or create the mpq_source row for this queue and name, and return its key."""
        execute = self._session.execute
        own = uuid.UUID(source.uuid)
        other = uuid.uuid5(own, source.name)
        known = execute("SELECT 1 FROM mpq_source WHERE queue = %s", [other]).rowcount
        for key in (other,) if known else (own, other):
            if execute(_CLAIM, [key, source.name, source.host]).rowcount:
                return key
        raise SinkRefused(
            f"mpq_source has the key {other} under a name other than {source.name}; change --name"
        )

    def last_offset(self) -> Offset | None:
        """Implement `Sink.last_offset`."""
        query = "SELECT epoch, next_seq FROM mpq_source WHERE queue = %s AND name = %s"
        with self._errors(), self._watchdog.limit():
            requirements.check_durability(self._session, self._options.allow_weak)
            requirements.check_tables(self._session, self._options.allow_weak)
        # This server has just answered as a primary, so check that there is no second one.
        self._hosts.check_only_primary(self._server)
        with self._errors(), self._watchdog.limit():
            self._plain = bool(
                self._session.execute(b"SELECT 1 WHERE " + requirements.PLAIN).rowcount
            )
            if not self._plain and not self._options.allow_weak:
                requirements.check_language(self._session)
            self._has_triggers = not self._plain and requirements.check_triggers(
                self._session, self._options.allow_weak
            )
            row = self._session.execute(query, [self._queue, self._source_name]).fetchone()
            epoch, next_seq = row or (0, 0)
            last = epoch, next_seq - 1
            self._newest_row = read_newest_row(self._session, self._queue)
            replaced = self._table_was_replaced(last)
            if self._checking and epoch:
                sent = self._count_sent(0, last[1])
                self._may_lack_rows = not readback.has_rows(self._session, self._queue, last, sent)
        if self._in_doubt or (replaced and (epoch or self._has_sent)):
            # _must_resend() may scan the whole queue, so call it outside the watchdog's time limit.
            if resend := bool(epoch and self._must_resend(replaced, last)):
                epoch, next_seq = self._resend_from
            before, last = (self._table, self._location), (epoch, next_seq - 1)
            with self._errors(), self._watchdog.limit():
                extra = self._repair_key, "(repair)", uuid.uuid4().hex
                self._commit(_REPAIR, [self._queue, resend, epoch, next_seq, *extra])
                # The table's identity in `receipt` includes the random value that was just stored
                # in mpq_source. Call this method again only to update `receipt`.
                self._table_was_replaced(last)
            if resend and epoch and (self._table, self._location) != before:
                raise SinkUnavailable("mpq_message was replaced or rewritten while it was read")
        self._offset, self._in_doubt = (epoch, next_seq), False
        # The offset in mpq_source is too low if mpq_message has later rows of the queue. That
        # happens if mpq_source was reset but mpq_message was not.
        self._offset_is_exact = self._newest_row <= (last if epoch else (0, 0))
        return last if epoch else None

    def write(self, batch: Sequence[Record]) -> int:
        """Implement `Sink.write`."""
        # A batch that _send() encoded in advance is at most _AHEAD_MAX bytes, so skip this check.
        if batch is not self._encoded[0] and total_size(batch) > _BODY_MAX:
            batch = list(takewhile(lambda record: len(record.body) <= _BODY_MAX, batch))
            if not batch:
                raise RecordRefused(f"the body exceeds the PostgreSQL limit of {_BODY_MAX} bytes")
        epoch = batch[0].offset[0]
        if batch[-1].offset[0] != epoch:  # encode() and verification() handle only one epoch.
            batch = [record for record in batch if record.offset[0] == epoch]
        self.receipt = after_write(self.receipt)
        stored: set[Offset] | None = None
        with self._errors():
            # Look for rows that already exist, instead of relying on the primary key to reject
            # duplicates. A table that was restored with `pg_restore -t` has no primary key.
            if batch[0].offset <= self._newest_row:
                stored = self._stored_offsets(batch) or None
            while True:
                try:
                    with self._watchdog.limit(self.write_timeout, total=True):
                        self._copy(batch, stored or set())
                    return len(batch)
                except psycopg.Error as error:
                    self._conceal(error)
                    if not error.sqlstate or _NON_ROW_ERRORS.match(error.sqlstate):
                        if error.diag.source_function == "exec_stmt_raise":
                            error.args = (f"{one_line(error)}; {_RAISED % error.sqlstate}",)
                        raise
                    if isinstance(error, errors.UniqueViolation) and stored is None:
                        stored = self._stored_offsets(batch)
                    elif len(batch) > 1:
                        # Retry with the first half of the batch, to find the rejected row.
                        batch = batch[: len(batch) // 2]
                    elif error.diag.source_function == "ExecFindPartition":
                        # No partition accepts the row. That is the table's fault, not the row's.
                        raise _missing_partition(batch[0], error) from error
                    else:
                        with self._watchdog.limit():
                            # Repeat the write with no rows. If that fails too, the row was not the
                            # cause, and the error propagates.
                            self._copy([], set())
                            requirements.check_tables(self._session, self._options.allow_weak)
                        self._check_overflow(batch[0], error)
                        raise RecordRefused(one_line(error)) from error

    def close(self) -> None:
        """Implement `Sink.close`."""
        self._hosts.close()
        if self._session is not None:
            if hasattr(self, "_watchdog"):  # A signal may have interrupted the first open().
                self._watchdog.close()
            self._session.close()
            self._session = None

    def _await_replicas(self, seconds: float) -> str:
        with self._errors(), self._watchdog.limit(self._options.timeout_s + seconds):
            return await_standbys(self._session, seconds, self._hosts.standbys)

    def _load_omissions(self) -> str:
        query = "SELECT host FROM mpq_source WHERE queue = %s"
        with self._errors(), self._watchdog.limit():
            row = self._session.execute(query, [uuid.uuid5(self._queue, _OMITTED)]).fetchone()
        return as_text(row[0]) if row else ""

    def _save_omissions(self, text: str) -> None:
        with self._errors(), self._watchdog.limit():
            self._commit(_SET_EXTRA, [uuid.uuid5(self._queue, _OMITTED), _OMITTED, text])

    def _commit(self, statement: str, values: Sequence[object]) -> None:
        """Commit a statement in such a way that a delayed request cannot overwrite newer data.

        The request consists of the statement and an empty COPY. The server commits only after it
        has asked for the COPY data and the client has replied. If the network delays the request
        until the client has given up, the statement is therefore never committed. If only the
        client's reply is delayed, the statement already holds its row locks, so a later connection
        waits. A pooler in statement mode would refuse the simpler BEGIN and COMMIT.
        """
        text = psycopg.ClientCursor(self._session).mogrify(statement, values)
        # Prefer mpq_source for the empty COPY, because a trigger on mpq_message may expect rows.
        copy = _COPY_SOURCE if self._session.execute(_SOURCE_ACCEPTS_COPY).rowcount else _COPY
        request = b"%b%b; %b" % (_LOCK, text.encode(), copy)
        Copy(self._session.pgconn, request).run(rows.BEGIN + rows.END)

    def _check_overflow(self, record: Record, error: psycopg.Error) -> None:
        """Raise SinkUnavailable if `error` is an overflow that the table, not `record`, has caused.

        To find out, insert the record without its body and headers, and roll back. If that causes
        the same error, the table is at fault.
        """
        if error.sqlstate not in _OVERFLOWS:
            return
        request = b"SET CONSTRAINTS ALL IMMEDIATE; %bROLLBACK" % _COPY
        row = rows.encode(self._queue, [record._replace(body=b"", headers={})])
        try:
            with self._watchdog.limit():
                Copy(self._session.pgconn, request).run(rows.BEGIN + row + rows.END)
        except psycopg.Error as control:
            self._conceal(control)
            if not control.sqlstate or _NON_ROW_ERRORS.match(control.sqlstate):
                raise
            if control.sqlstate == error.sqlstate:
                raise SinkUnavailable(
                    f"{one_line(error)}. This error occurs even for an empty item, so the column "
                    "that overflows is an extra column of mpq_message or a column that a trigger "
                    "writes; widen that column"
                ) from error

    def _conceal(self, error: psycopg.Error) -> None:
        """If the items were decrypted, replace the text of `error`, which could quote a body."""
        if self._decrypted and error.sqlstate:
            name = error.diag.constraint_name
            error.args = (
                f"{type(error).__name__} (SQLSTATE {error.sqlstate}){f' in {name}' if name else ''}"
                "; the message may quote decrypted data, so see the server's log",
            )

    def _copy(self, batch: Sequence[Record], stored: set[Offset]) -> None:
        """Commit the batch and its offset. The records in `stored` already have a row."""
        new = [record for record in batch if record.offset not in stored] if stored else batch
        offset, verify = self._offset, b""
        if batch:
            last = batch[-1].offset
            offset = last[0], last[1] + 1
            if not self._plain and not self._options.allow_weak:
                verify = requirements.verification(self._queue, batch, stored, self._has_triggers)
        try:
            absent = len(new) - self._send(offset, new, verify, batch)
        except errors.InvalidSqlStatementName as error:
            self._may_prepare = False
            raise SinkUnavailable(
                f"{one_line(error)}, so the forwarder will stop using prepared statements"
            ) from error
        except psycopg.Error as error:
            if error.sqlstate == requirements.TABLE_ALTERED or _MOVED in str(error):
                requirements.check_tables(self._session, self._options.allow_weak)
                raise WriteConflict(_MOVED) from error
            if error.sqlstate in (requirements.ROWS_CHANGED, requirements.ROWS_DISCARDED):
                # These errors normally mean that a trigger interfered. They also occur if a new
                # mpq_message now precedes the old one in search_path, so rule that out first.
                (location,) = self._session.execute(f"SELECT {self._location_query()}").fetchone()
                if as_text(location) != self._location.decode():
                    raise WriteConflict(_MOVED) from error
            if error.sqlstate == requirements.ROWS_CHANGED:
                raise SinkRefused(
                    "a trigger changes the payload, headers or enqueued_at of new rows of "
                    "mpq_message; make it write to another column, or pass --allow-weak"
                ) from None
            if error.sqlstate == requirements.ROWS_DISCARDED:
                raise SinkRefused(
                    "a trigger discards rows of mpq_message; make the trigger RAISE, or pass "
                    "--allow-weak if it stores the rows elsewhere"
                ) from None
            raise
        self._require_replicated()
        self._offset, self._has_sent = offset, True
        if absent and self._options.allow_weak and not self._warned:
            self._warned = True
            self._options.on_warning(
                f"{self.name}: a trigger keeps rows out of mpq_message ({absent} so far), but they "
                "count as sent; make the trigger RAISE unless it stores them elsewhere"
            )

    def _send(self, offset: Offset, batch: _Batch, verify: bytes, whole: _Batch) -> int:
        """In one transaction, store `offset` and copy `batch`. Return the number of new rows.

        The statement `verify` runs last, and rolls everything back if it fails. `batch` has the
        records to copy. `whole` is the full batch, including the records that already have a row.
        """
        template = _MOVE_PLAIN if self._plain else _MOVE_ANY
        numbers = (b"%d" % number for number in (*offset, *self._offset))
        key, name = b"'%b'" % self._queue.hex.encode(), self._quoted
        last, location = last_write.literals(self._queue, whole), b"'%b'" % self._location
        move = self._statements.bind(template, *last, *numbers, key, name, location)
        request = _BEFORE_COPY % (move, CHANNEL.encode(), name) + _COPY + verify
        copy = Copy(self._session.pgconn, request)
        (head, data), self._encoded = self._encoded, ((), b"")
        if head is not batch:
            data = rows.encode(self._queue, head := batch[:_CHUNK])
        if copy.wait_ready() != 1:
            copy.end(_MOVED.encode())
        else:
            begin = rows.BEGIN
            for at in range(len(head), len(batch), _CHUNK):  # Encode while the server is working.
                copy.write(begin, data)
                begin, data = b"", rows.encode(self._queue, batch[at : at + _CHUNK])
            copy.write(begin, data, rows.END)
            self._before_commit()
            copy.end()
            # Encode the next batch during the commit, so that the server need not wait for it.
            if (upcoming := self.prefetch()) and total_size(upcoming) <= _AHEAD_MAX:
                self._encoded = upcoming, rows.encode(self._queue, upcoming)
        return copy.wait_committed()

    def _stored_offsets(self, batch: Sequence[Record]) -> set[Offset]:
        with self._watchdog.limit(self.write_timeout):
            return readback.compare(self._session, self._queue, batch)

    @contextmanager
    def _errors(self, hidden: str = "") -> Iterator[None]:
        """Translate psycopg errors to sink errors, redacting `hidden`, the URL's `options`."""
        try:
            yield
        except errors.UndefinedTable as error:
            if not re.search("mpq_(message|source)", cause := error.diag.message_primary or ""):
                remedy = "create that table, or correct the trigger or function that uses it"
                raise SinkRefused(f"{one_line(error)}; {remedy}") from error
            with suppress(psycopg.Error, SinkUnavailable), self._watchdog.limit():
                requirements.check_schema_usage(self._session)
            refusal = SinkRefused(f"{cause}; pass --create to create the tables")
            raise refusal._with_offset(None) from error
        except (errors.ProgrammingError, errors.IntegrityError) as error:
            raise SinkRefused(one_line(error) + row_security.remedy(error)) from error
        except psycopg.Error as error:
            if is_corruption(error):
                # The call to _acked() makes the forwarder remember that rows may be lost, so that
                # it still requires --acked after the database has been repaired.
                self._acked(Doubt.STORAGE)
                raise SinkRefused(f"{one_line(error)}; {CORRUPT}") from error
            if is_permanent(error):
                raise SinkRefused(one_line(error)) from error
            raise to_sink_error(error, hidden) from error


def _missing_partition(record: Record, error: psycopg.Error) -> SinkUnavailable:
    when = datetime.fromtimestamp(record.enqueued_at, UTC).isoformat(" ")
    return SinkUnavailable(
        f"{one_line(error)} (seq {record.offset[1]}, enqueued_at {when}); create a partition for "
        "that row, or a default partition. If the row's partition was dropped earlier, create a "
        "default partition, because the forwarder would mistake a recreated partition for a restore"
    )


make = PostgresTables
