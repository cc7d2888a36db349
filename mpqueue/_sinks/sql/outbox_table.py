"""The definition of the outbox table."""

from mpqueue._sinks.sql.database import Database
from mpqueue._sinks.sql.outbox_checks import require_supported_server

_COLUMNS = {
    "sqlite": "id INTEGER PRIMARY KEY AUTOINCREMENT, "
    "key TEXT NOT NULL DEFAULT (lower(hex(randomblob(16)))), body BLOB NOT NULL",
    "postgres": "id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY, "
    "key TEXT NOT NULL DEFAULT gen_random_uuid()::text, body BYTEA NOT NULL",
}
# Any PostgreSQL session can turn synchronous_commit off until just before it commits. A crash could
# then undo the commit after an input was acked or the rows were relayed. This function runs as a
# deferred trigger, and so enables the setting for each commit that adds a row.
_FLUSH_COMMIT = """() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF pg_catalog.current_setting('synchronous_commit') OPERATOR(pg_catalog.=) 'off' THEN
    SET LOCAL synchronous_commit = local;
  END IF;
  RETURN NULL;
END $$"""


def create_table(database: Database, table: str) -> str:
    """Create the outbox table unless it exists, and return its quoted, qualified name."""
    require_supported_server(database)
    name, columns = database.table(table), _COLUMNS[database.kind]
    statements = [
        f"CREATE TABLE IF NOT EXISTS {name} ({columns}, headers TEXT, refused TEXT)",
        # Without this index, each poll of the relay would read every refused row.
        f"{database.index(table, 'id')} WHERE refused IS NULL",
    ]
    if database.kind == "postgres":
        function = database.table(f"{table}_flush", max_length=63)
        statements += [
            f"CREATE OR REPLACE FUNCTION {function}{_FLUSH_COMMIT}",
            f"CREATE CONSTRAINT TRIGGER mpqueue_flush AFTER INSERT ON {name} INITIALLY DEFERRED "
            f"FOR EACH ROW EXECUTE FUNCTION {function}()",
        ]
    return database.create(table, *statements)
