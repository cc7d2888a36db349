"""An outbox row is part of the transaction of a SQLAlchemy session or connection."""

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from databases import Backend
from mpqueue.outbox import Outbox, TransactionError


@pytest.fixture
def engine(backend: Backend) -> Iterator[Any]:
    import sqlalchemy as sa  # The import is too slow for the collection of tests.

    url = "sqlite://" if backend.kind == "sqlite" else "postgresql+psycopg://"
    # Without a pool, each transaction of a session uses a new driver connection.
    yield (result := sa.create_engine(url, creator=backend.connect, poolclass=sa.NullPool))
    result.dispose()


@pytest.mark.parametrize("kind", ["connection", "session", "scoped session"])
def test_commit_and_rollback_apply_to_the_row(backend: Backend, engine: Any, kind: str) -> None:
    from sqlalchemy import orm

    sessions = orm.sessionmaker(engine)
    make = {
        "connection": engine.connect,
        "session": sessions,
        "scoped session": lambda: orm.scoped_session(sessions),
    }
    with contextlib.closing(make[kind]()) as source:
        outbox = Outbox(source)
        assert outbox.durability()
        outbox.watch("effects")
        with source.begin():
            outbox.add(b"committed by the block")
        outbox.add(b"rolled back")
        source.rollback()
        outbox.add(b"committed")
        Outbox(source).add(b"also committed")
        assert backend.count("mpqueue_outbox") == 1
        source.commit()
    assert backend.count("mpqueue_outbox") == 3


def test_autocommit_is_refused(backend: Backend, engine: Any) -> None:
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        outbox = Outbox(connection)
        with pytest.raises(TransactionError):
            outbox.add(b"not atomic")
    assert backend.count("mpqueue_outbox") == 0


@pytest.mark.parametrize("mode", ["conditional_savepoint", "control_fully"])
def test_a_session_can_join_the_transaction_of_a_connection(
    backend: Backend, engine: Any, mode: str
) -> None:
    from sqlalchemy import orm

    with engine.connect() as connection:
        Outbox(connection)
        connection.exec_driver_sql("INSERT INTO effects VALUES (1)")
        with orm.Session(connection, join_transaction_mode=mode) as session:
            Outbox(session).add(b"item")
            session.commit()
        connection.commit()
    assert (backend.effects(), backend.count("mpqueue_outbox")) == ([1], 1)


def test_a_session_with_several_databases_is_refused(engine: Any) -> None:
    import sqlalchemy as sa
    from sqlalchemy import orm

    table = sa.Table("effects", sa.MetaData())
    with orm.Session(engine, binds={table: sa.create_engine("sqlite://")}) as session:
        with pytest.raises(ValueError, match="several databases"):
            Outbox(session)
        Outbox(session.connection())


def test_an_uncommitted_row_prevents_the_ack(open_queue: OpenQueue, engine: Any) -> None:
    queue = open_queue()
    queue.put_many([b"first", b"second"])
    # The general check for uncommitted writes would find a connection in a `with` statement.
    with contextlib.ExitStack() as stack, queue.consumer() as consumer:
        outbox = Outbox(connection := stack.enter_context(engine.connect()))
        with consumer.reserve():
            outbox.add(b"committed")
            connection.commit()
        with pytest.raises(mpqueue.UnsettledItem, match=r"Outbox\.add"), consumer.reserve():
            outbox.add(b"uncommitted")
    assert len(queue) == 1
