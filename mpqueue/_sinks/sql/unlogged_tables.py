"""Refuse an inbox transaction whose whole effect a PostgreSQL crash would erase.

A crash empties unlogged tables but preserves the inbox table and the acks, so the lost work would
never be repeated. A transaction that also writes a logged table is accepted, on the assumption that
its unlogged tables hold only scratch data. Temporary tables are ignored.

The transaction's locks show which tables it has written, even through views, triggers or functions.
Reading pg_locks briefly blocks other sessions, so it is read only if the session's statistics show
an insert or update in an unlogged table. The statistics can include earlier transactions, so they
are read before and after the once() block, and compared.

A table can be created or made unlogged at any time, so the unlogged tables are listed again before
each commit. That requires a scan of pg_class. If pg_class is large, pg_locks is cheaper to read, so
only the tables that the transaction has locked are listed.
"""

from mpqueue._sinks.sql.database import Database, WeakDurability, text

# If pg_class has more pages than this (about 1,500 rows), read pg_locks instead of scanning it.
_SCAN_PAGES_MAX = 64
_CAN_READ_LOCKS = (
    "SELECT 1 WHERE has_table_privilege('pg_locks', 'SELECT') "
    "AND has_function_privilege('pg_lock_status()', 'EXECUTE')"
)
_SHOULD_READ_LOCKS = (
    f"{_CAN_READ_LOCKS} AND pg_relation_size('pg_class') / 8192 > {_SCAN_PAGES_MAX}"
)
# The number of rows that this session has written to a table, or NULL if statistics are disabled.
_ROWS = (
    "SELECT oid, CASE WHEN current_setting('track_counts')::bool THEN "
    "pg_stat_get_xact_tuples_inserted(oid) + pg_stat_get_xact_tuples_updated(oid) END"
)
_ROWS_OF_KNOWN = f"{_ROWS} FROM unnest(?::oid[]) AS oid"
_ROWS_OF_ALL = f"{_ROWS} FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r'"
_ROWS_OF_LOCKED = (
    f"{_ROWS_OF_ALL} AND oid = ANY (ARRAY(SELECT relation FROM pg_locks "
    "WHERE pid = pg_backend_pid()))"
)
# This query lists the tables that the transaction has locked for writing, and whether each is
# unlogged. Its two parameters name the inbox's own tables, which are left out. A partitioned table
# stores no rows, so it is also left out if one of its partitions was written.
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
    """Checks that an inbox's transactions do not write only PostgreSQL's unlogged tables.

    Writes to the inbox table and its counter table do not count.
    """

    def __init__(self, database: Database, inbox_table: str, counter_table: str) -> None:
        self._database = database
        self._own = inbox_table, counter_table
        self._large = bool(database.read(_SHOULD_READ_LOCKS))
        self._known = {oid for oid, _ in database.read(_ROWS_OF_ALL)}
        self._before: dict[int, int | None] = {}

    def begin(self) -> None:
        """Record how many rows this session has written to each known unlogged table so far.

        Call this in the open transaction, before the application writes anything.
        """
        self._before = {}
        if self._known:
            self._before = dict(self._database.read(_ROWS_OF_KNOWN, [list(self._known)]))

    def _may_have_written(self) -> bool:
        """Return whether the transaction may have inserted or updated rows of an unlogged table."""
        after = dict(self._database.read(_ROWS_OF_LOCKED if self._large else _ROWS_OF_ALL))
        if not after.keys() <= self._known:
            self._known = {oid for oid, _ in self._database.read(_ROWS_OF_ALL)}
        return any(rows is None or rows != self._before.get(oid, 0) for oid, rows in after.items())

    def _names_if_all_unlogged(self) -> str:
        written = self._database.read(_WRITTEN, self._own)
        if not all(unlogged for _, unlogged in written):
            return ""
        return ", ".join(sorted(text(name) for name, _ in written))

    def check(self) -> None:
        """Raise WeakDurability if the open transaction may have written only unlogged tables."""
        if not self._may_have_written():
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
