"""The definition of the outbox table."""

from mpqueue._sinks.sql.database import Database, TransactionError
from mpqueue._sinks.sql.outbox_checks import require_supported_server

_COLUMNS = {
    "sqlite": "id INTEGER PRIMARY KEY AUTOINCREMENT, "
    "key TEXT NOT NULL DEFAULT (lower(hex(randomblob(16)))), body BLOB NOT NULL",
    "postgres": "id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY, "
    "key TEXT NOT NULL DEFAULT gen_random_uuid()::text, body BYTEA NOT NULL",
}


def create_table(database: Database, table: str) -> str:
    """Create the outbox table unless it exists, and return its quoted, qualified name."""
    require_supported_server(database)
    name, columns = database.table(table), _COLUMNS[database.kind]
    statements = [
        f"CREATE TABLE IF NOT EXISTS {name} ({columns}, headers TEXT, refused TEXT)",
        # A row that the relay cannot put into the queue stays in the table, with `refused` set.
        # This partial index keeps each poll of the relay from reading all of those rows.
        f"{database.index(table, 'id')} WHERE refused IS NULL",
    ]
    try:
        return database.create(table, *statements)
    except TransactionError as error:
        raise TransactionError(
            f"the outbox table {table} does not exist, and cannot be created in an open "
            "transaction; first call Outbox() outside of any transaction, as in a deployment step"
        ) from error
