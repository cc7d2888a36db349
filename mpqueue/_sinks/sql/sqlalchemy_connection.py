"""The `Database` adapter with which an outbox uses a SQLAlchemy session or connection.

A session can use a different driver connection in each transaction, so this adapter looks up the
current one for every call. SQLAlchemy also ignores `commit()` unless it has begun a transaction
itself, so the adapter begins one before the outbox adds a row.
"""

from collections.abc import Callable
from typing import Any

from mpqueue._sinks.sql.database import Database
from mpqueue._util.loaded import loaded_classes

_SESSIONS = "sqlalchemy.orm.Session", "sqlalchemy.orm.scoped_session"
_CONNECTION = "sqlalchemy.engine.Connection"


def is_sqlalchemy(value: object) -> bool:
    """Return whether `value` is a synchronous SQLAlchemy session, scoped session or connection."""
    return isinstance(value, loaded_classes(*_SESSIONS, _CONNECTION))


class SqlAlchemyConnection:
    """Passes each call to the adapter of the driver connection that `source` is using.

    Args:
        source: A value for which `is_sqlalchemy()` is true.
        adapt: Returns the adapter for a driver connection.
    """

    def __init__(self, source: Any, adapt: Callable[[Any], Database]) -> None:
        self._source, self._adapt = source, adapt
        self._is_session = not isinstance(source, loaded_classes(_CONNECTION))
        session = source() if callable(source) else source  # A scoped session is callable.
        # Looking up a session's connection begins a transaction, which create() must then end.
        # Otherwise, a later `with session.begin():` would fail.
        self._idle_session = session if self._is_session and not session.in_transaction() else None
        self._cached: Database | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._current(), name)

    def _current(self) -> Database:
        connection = self._source.connection() if self._is_session else self._source
        driver, database = connection.connection.driver_connection, self._cached
        if database is None or database.connection is not driver:
            database = self._cached = self._adapt(driver)
        return database

    def create(self, table: str, *statements: str) -> str:
        """Implement `Database.create`, which is the last step of creating an `Outbox`."""
        try:
            return self._current().create(table, *statements)
        finally:
            session, self._idle_session = self._idle_session, None
            # Unlike rollback(), close() does not affect a transaction that the session has joined.
            if session is not None and (transaction := session.get_transaction()):
                transaction.close()

    def require_transaction(self) -> None:
        """Implement `Database.require_transaction`."""
        if not (self._is_session or self._source.in_transaction()):
            self._source.begin()
        self._current().require_transaction()
