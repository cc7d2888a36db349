"""Catalog queries that detect whether an outbox or its relay may miss changes or rows."""

from mpqueue._sinks.sql.database import Database, WeakDurability, text
from mpqueue._util import log

# Older PostgreSQL servers do not report the setting that `Postgres.track_insert()` depends on. An
# item could then be acked before its outbox rows are committed.
_POSTGRES_MIN = 14

# These queries find the tables whose changes the outbox should capture, but which lack a trigger.
# The parameter is the name of the outbox table. Each result row has the name of a table and a flag.
# The flag is true if the outbox misses all changes to the table, and false if it misses only
# TRUNCATE.
INCOMPLETE = {
    # Find the watched tables that were dropped and created again. Dropping a table drops its
    # triggers, but leaves the `_mirror` helper table that watch() created for it (`_conflicts` in
    # earlier versions). So look for helper tables that no trigger uses.
    "sqlite": "SELECT watched.name, 1 FROM main.sqlite_master AS watched, main.sqlite_master AS "
    "helper, (SELECT '_mirror' AS suffix UNION SELECT '_conflicts') WHERE watched.type = 'table' "
    "AND helper.name = ? || '_' || watched.name || suffix COLLATE NOCASE AND NOT EXISTS (SELECT 1 "
    "FROM main.sqlite_master WHERE tbl_name = watched.name COLLATE NOCASE AND "
    "instr(sql, helper.name))",
    # Find the tables for which watch() must be called again. There are three cases:
    # - The table has some of the triggers that watch() creates, but not the TRUNCATE trigger (the
    #   flag 32 in tgtype). This case excludes foreign tables, because watch() does not create a
    #   TRUNCATE trigger for them.
    # - The table has none of those triggers, but its parent table has at least one.
    # - The table has none of those triggers, but its name is in the list of watched tables.
    #   watch() stores that list in the SQL comment of the trigger function.
    "postgres": "WITH watch AS (SELECT pg_proc.oid, obj_description(pg_proc.oid, 'pg_proc') AS "
    "names FROM pg_proc JOIN pg_class ON pronamespace = relnamespace AND proname = relname || "
    "'_watch' WHERE pg_class.oid = to_regclass(?)), triggers AS (SELECT tgrelid, "
    "bit_or(tgtype::int) AS bits FROM pg_trigger JOIN watch ON watch.oid = tgfoid GROUP BY tgrelid"
    ") SELECT c.oid::regclass::text, bits IS NULL "
    "FROM watch, pg_class AS c LEFT JOIN triggers ON tgrelid = "
    "c.oid WHERE relkind IN ('r', 'p', 'f') AND relpersistence != 't' AND CASE WHEN bits IS NOT "
    "NULL THEN relkind != 'f' AND bits & 32 = 0 ELSE c.oid IN (SELECT inhrelid FROM pg_inherits "
    "JOIN triggers ON tgrelid = inhparent) OR format('%s.%I', relnamespace::regnamespace, relname) "
    "= ANY (string_to_array(names, chr(10))) END",
}

# This query returns a row if PostgreSQL's row-level security may hide outbox rows from the current
# database user. It returns none if the policies allow reading every row.
HIDDEN = """
    SELECT 1 FROM to_regclass(?) AS outbox WHERE row_security_active(outbox) AND (
        SELECT bool_or(polpermissive AND allows_all) AND bool_and(polpermissive OR allows_all)
        FROM pg_policy, LATERAL (SELECT pg_get_expr(polqual, polrelid) = 'true' AS allows_all) AS p
        WHERE polrelid = outbox AND polcmd IN ('r', '*') AND EXISTS (
            SELECT FROM unnest(polroles) AS role WHERE role = 0 OR pg_has_role(role, 'USAGE')
        )
    ) IS NOT TRUE
"""


def require_supported_server(database: Database) -> None:
    """Raise ValueError if the database is a PostgreSQL server that is too old for an outbox."""
    if database.kind != "postgres":
        return
    [(version,)] = database.read("SELECT current_setting('server_version_num')::int / 10000")
    if version < _POSTGRES_MIN:
        raise ValueError(
            f"cannot use an outbox on PostgreSQL {version}; upgrade the server to version "
            f"{_POSTGRES_MIN} or later"
        )


def require_safe_writes(database: Database) -> None:
    """Raise WeakDurability if a crash during a relay's write could corrupt a SQLite database.

    The relay's commits need not be durable, because a row that reappears only causes a duplicate.
    """
    if database.kind != "sqlite":
        return
    found = database.settings()[0]
    journal, level = found["journal_mode"], found["synchronous"]
    if found["file"] and (level == "off" or journal in ("memory", "off")):
        raise WeakDurability(
            f"the relay's connection has synchronous={level} and journal_mode={journal}, so a "
            "crash could corrupt the database and lose outbox rows; give the relay a connection "
            "with the default settings",
            found,
        )


def refuse_second_table(database: Database, table: str) -> None:
    """Raise ValueError if `table` exists only in PostgreSQL schemas outside the search_path.

    The relay would otherwise create a second outbox table with the same name. A name that includes
    a schema is not checked.
    """
    if database.kind != "postgres" or "." in table:
        return
    query = (
        "SELECT nspname, current_schema() FROM pg_class JOIN pg_namespace ON pg_namespace.oid = "
        "relnamespace WHERE relname = ? AND relkind IN ('r', 'p') AND relpersistence != 't' "
        "AND to_regclass(?) IS NULL ORDER BY nspname"
    )
    if found := database.read(query, [table, database.table(table)]):
        schemas = [text(row[0]) for row in found]
        own = text(found[0][1] or "public")
        raise ValueError(
            f"the outbox table {table} is not on the relay's search_path, but exists in schema "
            f"{', '.join(schemas)}; name the table {schemas[0]}.{table} or add its schema to the "
            f"search_path. To create a separate outbox, name it {own}.{table}"
        )


def warn_if_missing(database: Database, table: str) -> None:
    """Warn if a relay's table does not exist, because its name or database may be wrong."""
    if database.kind == "postgres":
        found = database.read("SELECT 1 WHERE to_regclass(?) IS NOT NULL", [database.table(table)])
    else:
        found = database.read("SELECT 1 FROM pragma_table_info(?, 'main')", [table])
    if not found:
        log.warn(
            "outbox %s: the table does not exist, so the relay is creating it. If the application "
            "has already created its outbox, check the relay's table name and database. If a "
            "migration has dropped the table, any rows that were not yet relayed are lost",
            table,
        )
