"""A migration that Alembic generates does not drop mpqueue's tables."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata, produce_migrations
from alembic.migration import MigrationContext

from conftest import OpenQueue
from databases import Backend
from mpqueue.forward.postgres.sink import _TABLES
from mpqueue.inbox import Inbox
from mpqueue.outbox import Outbox
from mpqueue.stores import SqliteStore


@pytest.mark.parametrize("outbox", ["mpqueue_outbox", "events"])
def test_autogenerate_drops_only_the_applications_tables(
    backend: Backend, open_queue: OpenQueue, outbox: str
) -> None:
    connection = backend.connect(autocommit=True)
    own = {"effects", "orders", "orders_mirror", "events_archive", "pairs"}
    connection.execute("CREATE TABLE pairs (key TEXT PRIMARY KEY, value TEXT)")
    for table in own - {"effects", "pairs"}:
        connection.execute(f"CREATE TABLE {table} (id TEXT PRIMARY KEY, body TEXT UNIQUE)")
    Outbox(connection, table=outbox).watch("orders")
    with open_queue().consumer() as consumer:
        Inbox(connection, consumer).close()
    if backend.kind == "postgres":
        for table, columns in _TABLES.items():
            connection.execute(f"CREATE TABLE {table} ({columns})")

    url = "sqlite://" if backend.kind == "sqlite" else "postgresql+psycopg://"
    engine = sqlalchemy.create_engine(url, creator=backend.connect)
    with engine.connect() as database:
        changes = compare_metadata(MigrationContext.configure(database), sqlalchemy.MetaData())
    engine.dispose()

    assert {(kind, each.name) for kind, each in changes} == {("remove_table", x) for x in own}


def test_autogenerate_keeps_the_index_on_watched_blobs(tmp_path: Path) -> None:
    engine, metadata = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/db"), sqlalchemy.MetaData()
    sqlalchemy.Table("files", metadata, sqlalchemy.Column("content", sqlalchemy.LargeBinary))
    metadata.create_all(engine)
    with closing(sqlite3.connect(tmp_path / "db")) as connection:
        connection.execute("PRAGMA journal_mode=WAL")
        Outbox(connection).watch("files")
    with engine.connect() as database, pytest.warns(match="expression-based index"):
        migration = produce_migrations(MigrationContext.configure(database), metadata)
    engine.dispose()
    assert migration.upgrade_ops.ops == []


def test_autogenerate_keeps_the_table_of_a_store(tmp_path: Path) -> None:
    SqliteStore(tmp_path / "store").close()
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/store")
    SqliteStore(tmp_path / "other").close()
    with engine.connect() as database:
        database.exec_driver_sql(f"ATTACH '{tmp_path}/other' AS other")
        context = MigrationContext.configure(database, opts={"include_schemas": True})
        assert compare_metadata(context, sqlalchemy.MetaData()) == []
    engine.dispose()
