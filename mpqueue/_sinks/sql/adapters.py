"""Choose the `Database` adapter for a connection."""

import sqlite3
import sys
from typing import cast

from mpqueue._sinks.sql.database import Connection, Database, OutboxConnection
from mpqueue._sinks.sql.django_connection import DjangoConnection, alias_of
from mpqueue._sinks.sql.postgres import Postgres
from mpqueue._sinks.sql.sqlalchemy_connection import SqlAlchemyConnection, is_sqlalchemy
from mpqueue._sinks.sql.sqlite import Sqlite


def wrap(connection: Connection) -> Database:
    """Return the adapter for a connection. Raise TypeError if its type is not supported."""
    if (alias := alias_of(connection)) is None:
        return wrap_driver(connection)
    return cast(Database, DjangoConnection(alias, wrap_driver))


def wrap_for_outbox(connection: OutboxConnection) -> Database:
    """Like `wrap()`, but also accept a SQLAlchemy session or connection."""
    if is_sqlalchemy(connection):
        return cast(Database, SqlAlchemyConnection(connection, wrap_driver))
    return wrap(cast(Connection, connection))


def wrap_driver(connection: Connection) -> Database:
    """Like `wrap()`, but accept only a driver connection, and never switch to another one."""
    if isinstance(connection, sqlite3.Connection):
        return Sqlite(connection)
    psycopg = sys.modules.get("psycopg")
    if psycopg is not None and isinstance(connection, psycopg.Connection):
        return Postgres(connection)
    raise TypeError(
        "connection must be a sqlite3.Connection or a synchronous psycopg.Connection (version 3), "
        f"not {type(connection).__module__}.{type(connection).__qualname__}"
    )
