"""The `Database` adapter for a connection that Django manages.

Django has one driver connection per thread, and replaces it without notice, for example when it
takes another one from its pool. An inbox or outbox that kept using the first connection would
commit its rows separately from the ORM's changes. This adapter therefore looks up Django's current
connection for every call, and leaves the application's transactions to `atomic()`.
"""

import contextlib
import inspect
import threading
from collections.abc import Callable, Iterator
from typing import Any

from mpqueue._sinks.sql.database import (
    SAVEPOINT,
    Database,
    TransactionError,
    explaining_role_change,
)
from mpqueue._util.loaded import loaded


def alias_of(connection: object) -> str | None:
    """Return the name under which `DATABASES` lists a connection, or None if it is not Django's.

    `connection` may be Django's own object or the driver connection that the object is using.
    """
    handler = loaded("django.db.connections")
    if handler is None or not loaded("django.conf.settings").configured:
        return None
    if connection is loaded("django.db.connection"):
        return "default"
    for wrapper in handler.all(initialized_only=True):
        if connection is wrapper or (connection is wrapper.connection is not None):
            return str(wrapper.alias)
    return None


class DjangoConnection:
    """Passes each call to the adapter of the calling thread's current driver connection.

    The driver's exceptions are converted to Django's, such as `django.db.OperationalError`.

    Args:
        alias: The database's key in Django's `DATABASES` setting.
        adapt: Returns the adapter for a driver connection.
    """

    def __init__(self, alias: str, adapt: Callable[[Any], Database]) -> None:
        self._alias = alias
        self._adapt = adapt
        self._cache = threading.local()

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._current(), name)
        return self._wrapper.wrap_database_errors(value) if inspect.ismethod(value) else value

    @property
    def _wrapper(self) -> Any:
        return loaded("django.db.connections")[self._alias]

    @property
    def is_for_tests(self) -> bool:
        """Implement `Database.is_for_tests`, by recognizing the name that Django's runner uses."""
        return str(self._wrapper.settings_dict["NAME"]).startswith("file:memorydb_")

    def _current(self) -> Database:
        wrapper = self._wrapper
        wrapper.ensure_connection()
        database: Database | None = getattr(self._cache, "database", None)
        if database is None or database.connection is not wrapper.connection:
            database = self._cache.database = self._adapt(wrapper.connection)
        return database

    def require_idle(self) -> None:
        """Implement `Database.require_idle`."""
        # On PostgreSQL, the driver is still idle in an atomic block that has executed no statement.
        if self._wrapper.in_atomic_block:
            raise TransactionError(
                f"the database {self._alias!r} is already in an atomic() block; make this call "
                "outside of that block. In a migration, set atomic = False. In a test, use "
                "TransactionTestCase"
            )
        with self._wrapper.wrap_database_errors:
            self._current().require_idle()

    @contextlib.contextmanager
    def transaction(
        self, before_commit: Callable[[], None] = lambda: None, *, keep_isolation: bool = False
    ) -> Iterator[None]:
        """Implement `Database.transaction`."""
        self.require_idle()
        database = self._current()
        if not keep_isolation:  # The ORM takes no part in this transaction.
            with self._wrapper.wrap_database_errors, database.transaction(before_commit):
                yield
            return
        with self._atomic():
            self.run(f"SAVEPOINT {SAVEPOINT}")
            if database.kind == "sqlite":
                self.lock_for_writing()
            yield
            if self._wrapper.needs_rollback:  # atomic() would roll back without raising.
                raise TransactionError(
                    "Django rolled back the transaction, because the block caught a database "
                    "error, called set_rollback() or closed the connection; to recover from an "
                    "error, put the failing statement in its own atomic() block"
                )
            self.end_savepoint(f"RELEASE SAVEPOINT {SAVEPOINT}")
            with explaining_role_change():
                before_commit()
            self.require_transaction()  # This detects a replaced SQLite file.

    @contextlib.contextmanager
    def _atomic(self) -> Iterator[None]:
        """Like Django's atomic(), but also commit if autocommit is off."""
        from django.db import transaction

        wrapper = self._wrapper
        if wrapper.get_autocommit():
            with transaction.atomic(self._alias):
                yield
            return
        try:
            with transaction.atomic(self._alias):  # This creates only a savepoint.
                yield
            wrapper.commit()
        except BaseException:
            if not wrapper.closed_in_transaction:
                wrapper.rollback()
            raise
