"""Refuse an inbox transaction whose whole effect a PostgreSQL crash would erase.

A crash empties unlogged tables but preserves the inbox table and the acks. An unlogged table that
is written together with a logged one is assumed to hold scratch data. Temporary tables are ignored.

The transaction's locks show which tables it has written, even through views, triggers or functions.
Reading pg_locks briefly blocks other sessions, so it is read only if the session's statistics show
an insert or update in an unlogged table. The statistics can include earlier transactions, so they
are read before and after the block.
"""

from __future__ import annotations

import math

from mpqueue._sinks.sql.database import Database, WeakDurability, text
from mpqueue._util.deadlines import monotonic

_REFRESH_S = 1.0  # Listing the unlogged tables scans pg_class, so the list is cached this long.
_UNLOGGED = "SELECT oid FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r'"
_CAN_READ_LOCKS = (
    "SELECT 1 WHERE has_table_privilege('pg_locks', 'SELECT') "
    "AND has_function_privilege('pg_lock_status()', 'EXECUTE')"
)
_ROW_COUNT = (
    "SELECT sum(pg_stat_get_xact_tuples_inserted(id) + pg_stat_get_xact_tuples_updated(id)) "
    "FROM unnest(?::oid[]) AS id HAVING current_setting('track_counts')::bool"
)
# A partitioned table stores no rows, so it is left out if one of its partitions was written.
_WRITTEN = (
    "WITH locked AS (SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() "
    "AND mode IN ('RowExclusiveLock', 'AccessExclusiveLock')) "
    "SELECT oid::regclass::text, relpersistence = 'u' FROM pg_class "
    "WHERE oid = ANY (ARRAY(TABLE locked)) AND relkind IN ('r', 'p', 'f', 'm') "
    "AND relpersistence != 't' AND (relkind != 'p' OR oid NOT IN "
    "(SELECT inhparent FROM pg_inherits WHERE inhrelid = ANY (ARRAY(TABLE locked)))) "
    "AND (coalesce(pg_partition_root(oid), oid) IN (to_regclass(?), to_regclass(?))) IS NOT TRUE"
)


class UnloggedTables:
    """Checks the transactions of one inbox. Writes to the inbox's own tables do not count."""

    def __init__(self, database: Database, inbox_table: str, counter_table: str) -> None:
        self._database = database
        self._own = inbox_table, counter_table
        self._oids: list[int] = []
        self._listed_at = -math.inf
        self._before: list[tuple[object, ...]] = []  # This is empty if statistics are disabled.

    def begin(self) -> None:
        """Read the statistics in the open transaction, before the application writes anything."""
        read = self._database.read
        if monotonic() - self._listed_at >= _REFRESH_S:
            self._oids, self._listed_at = [oid for (oid,) in read(_UNLOGGED)], monotonic()
        if self._oids:
            self._before = read(_ROW_COUNT, [self._oids])

    def _names_if_all_unlogged(self) -> str:
        written = self._database.read(_WRITTEN, self._own)
        if not all(unlogged for _, unlogged in written):
            return ""
        return ", ".join(sorted(text(name) for name, _ in written))

    def check(self) -> None:
        """Raise WeakDurability if the open transaction may have written only unlogged tables."""
        if not self._oids:
            return
        if self._before and self._before == self._database.read(_ROW_COUNT, [self._oids]):
            return
        if not self._database.read(_CAN_READ_LOCKS):
            raise WeakDurability(
                "the transaction was rolled back because it may have written only UNLOGGED tables, "
                "which a crash would empty, and this user cannot read pg_locks to check; grant "
                "SELECT on pg_locks and EXECUTE on pg_lock_status(), or pass allow_weak=True to "
                "accept the risk"
            )
        if not self._names_if_all_unlogged():
            return
        # Run the deferred triggers now, because one of them may write a logged table.
        self._database.run("SET CONSTRAINTS ALL IMMEDIATE")
        if names := self._names_if_all_unlogged():
            raise WeakDurability(
                f"the transaction was rolled back because it wrote only UNLOGGED tables ({names}), "
                "which a crash would empty; run ALTER TABLE ... SET LOGGED, use a TEMPORARY table "
                "for scratch data, or pass allow_weak=True to accept the risk"
            )
