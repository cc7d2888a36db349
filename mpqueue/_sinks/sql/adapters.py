"""Choose the `Database` adapter for a connection."""

import sqlite3
import sys

from mpqueue._sinks.sql.database import Connection, Database
from mpqueue._sinks.sql.postgres import Postgres
from mpqueue._sinks.sql.sqlite import Sqlite


def wrap(connection: Connection) -> Database:
    """Return the adapter for a connection. Raise TypeError if its type is not supported."""
    if isinstance(connection, sqlite3.Connection):
        return Sqlite(connection)
    psycopg = sys.modules.get("psycopg")
    if psycopg is not None and isinstance(connection, psycopg.Connection):
        return Postgres(connection)
    raise TypeError(
        "connection must be a sqlite3.Connection or a synchronous psycopg.Connection (version 3), "
        f"not {type(connection).__module__}.{type(connection).__qualname__}"
    )
