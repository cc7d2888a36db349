"""The `Database` adapter with which an outbox uses a SQLAlchemy session or connection.

A session can use a different driver connection in each transaction, so this adapter looks up the
current one for every call.

I1  Only `Outbox.add()` begins a transaction of the session or connection, and nothing here ends
    one. `add()` must begin it, because SQLAlchemy otherwise ignores `commit()`.
"""

import contextlib
import inspect
import weakref
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

from mpqueue._sinks.sql.database import Database
from mpqueue._util.loaded import loaded, loaded_classes

_SESSION, _SCOPED_SESSION = "sqlalchemy.orm.Session", "sqlalchemy.orm.scoped_session"
_CONNECTION = "sqlalchemy.engine.Connection"
# The `SqlAlchemyConnection` whose call is running, and the driver's adapter that the call uses.
_active: ContextVar[tuple[object, Database] | None] = ContextVar("mpqueue_sqlalchemy", default=None)


def is_sqlalchemy(value: object) -> bool:
    """Return whether `value` is a synchronous SQLAlchemy session, scoped session or connection."""
    return isinstance(value, loaded_classes(_SESSION, _SCOPED_SESSION, _CONNECTION))


def _is_connection(value: object) -> bool:
    return isinstance(value, loaded_classes(_CONNECTION))


def _require_one_database(session: Any) -> None:
    """Raise ValueError if the session may write to several databases, which commit separately."""
    if (extension := getattr(session, "_db", None)) is not None:  # This is Flask-SQLAlchemy.
        has_several = len(extension.engines) > 1
    else:
        # The attribute is private in SQLAlchemy 2.0.
        binds = getattr(session, "binds", None) or getattr(session, "_Session__binds", None)
        has_several = binds or type(session).get_bind is not loaded(_SESSION).get_bind
    if has_several:
        raise ValueError(
            "the session can use several databases, so an outbox row might not be committed with "
            "your changes; pass the connection of the model's database instead, as in "
            'Outbox(session.connection({"mapper": Order}))'
        )


class SqlAlchemyConnection:
    """Passes each call to the adapter of the driver connection that `source` is using.

    Args:
        source: A value for which `is_sqlalchemy()` is true.
        adapt: Returns the adapter for a driver connection.

    Raises:
        ValueError: `source` is a session that can use several databases.
    """

    def __init__(self, source: Any, adapt: Callable[[Any], Database]) -> None:
        self._source, self._adapt = source, adapt
        if not _is_connection(source):
            _require_one_database(self._owner)

    def __getattr__(self, name: str) -> Any:
        def call(*arguments: Any, **options: Any) -> Any:
            with self._current() as database:
                return getattr(database, name)(*arguments, **options)

        with self._current() as database:
            value = getattr(database, name)
        return call if inspect.ismethod(value) else value

    @property
    def _owner(self) -> Any:
        """The calling thread's session, or the connection."""
        is_scoped = isinstance(self._source, loaded_classes(_SCOPED_SESSION))
        return self._source() if is_scoped else self._source

    @contextlib.contextmanager
    def _current(self) -> Iterator[Database]:
        """Yield the adapter for the current driver connection, without beginning a transaction."""
        if (active := _active.get()) and active[0] is self:
            yield active[1]
            return
        with contextlib.ExitStack() as stack:
            connection = owner = self._owner
            if not _is_connection(owner):
                connection = owner.connection() if owner.in_transaction() else owner.get_bind()
            if not _is_connection(connection):  # The session is idle, so borrow from its engine.
                connection = stack.enter_context(connection.connect())
            # SQLAlchemy keeps `info` for as long as the driver connection is open.
            if (database := connection.info.get(__name__)) is None:
                database = self._adapt(connection.connection.driver_connection)
                connection.info[__name__] = database
            stack.callback(_active.reset, _active.set((self, database)))
            yield database

    def _begin(self) -> Any:
        """Return SQLAlchemy's transaction on the current connection, and begin it if necessary."""
        connection = owner if _is_connection(owner := self._owner) else owner.connection()
        return connection.get_transaction() or connection.begin()

    @contextlib.contextmanager
    def transaction(self, *arguments: Any, **options: Any) -> Iterator[None]:
        """Implement `Database.transaction`."""
        with self._current() as database, database.transaction(*arguments, **options):
            yield

    def require_transaction(self) -> None:
        """Implement `Database.require_transaction`."""
        self._begin()
        with self._current() as database:
            database.require_transaction()

    def track_insert(self, table: str) -> Callable[[], bool]:
        """Implement `Database.track_insert`, without using the driver connection later."""
        reference = weakref.ref(self._begin())
        return lambda: bool((transaction := reference()) and transaction.is_active)
