"""An Alembic plugin that keeps mpqueue's tables out of generated migrations.

`alembic revision --autogenerate` drops every table that has no model. Dropping an outbox would lose
its pending items, and dropping an inbox's table would let duplicates through. Alembic 1.18 and
later load this module through the entry point in pyproject.toml. mpqueue itself never imports it.
"""

import logging
from collections.abc import Iterator
from types import ModuleType
from typing import Any

# Tables are recognized by their columns, because the application can choose their names.
_OUTBOX = {"id", "key", "body", "headers", "refused"}
_COLUMNS = (
    _OUTBOX,
    {"queue", "id", "seq", "marked_at", "settled_below"},  # An inbox.
    {"queue", "id", "items", "advanced_at_us"},  # The commit counters of an inbox.
    {"queue", "name", "host", "epoch", "next_seq"},  # The forwarder's mpq_source.
    {"queue", "epoch", "seq", "payload", "enqueued_at"},  # mpq_message or one of its partitions.
)
_STORE_DEFINITION = "CREATE TABLE pairs (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID"
# On SQLite, Outbox.watch() creates helper tables that are named OUTBOX_TABLE_SUFFIX.
_HELPER_SUFFIXES = "_mirror", "_candidate", "_rowids"

_log = logging.getLogger("alembic.mpqueue")  # Alembic's default configuration shows this logger.


class _Plugin(ModuleType):
    """The target of the entry point.

    Alembic expects a module, but its earlier releases iterate over the target by mistake. This
    object supports both, because a failure here would make `import alembic` fail.
    """

    def __iter__(self) -> Iterator[ModuleType]:
        yield self

    def setup(self, plugin: Any) -> None:
        """Register the comparator. Alembic calls this method when it is imported."""
        from alembic.util import DispatchPriority

        last = DispatchPriority.LAST
        plugin.add_autogenerate_comparator(_keep_tables, "autogenerate", priority=last)


PLUGIN = _Plugin(__name__)


def _is_store_file(context: Any, schema: str | None) -> bool:
    """Return whether the database's table "pairs" was created by a `SqliteStore`."""
    if context.dialect.name != "sqlite":
        return False
    name = context.dialect.identifier_preparer.quote_identifier(schema or "main")
    query = f"SELECT sql FROM {name}.sqlite_master WHERE name = 'pairs'"
    return bool(context.connection.exec_driver_sql(query).scalar() == _STORE_DEFINITION)


def _keep_tables(context: object, upgrade: Any) -> None:
    """Remove the operations that drop mpqueue's tables and their indexes from `upgrade`."""
    from alembic.operations.ops import DropTableOp, ModifyTableOps

    dropped = {
        (each.schema, each.table_name): {column.name for column in each.to_table().columns}
        for each in upgrade.ops
        if isinstance(each, DropTableOp)
    }
    outboxes = tuple(f"{name}_" for (_, name), columns in dropped.items() if columns >= _OUTBOX)
    kept = set()
    for (schema, name), columns in dropped.items():
        is_helper = name.startswith(outboxes) and name.endswith(_HELPER_SUFFIXES)
        is_store = name == "pairs" and _is_store_file(context, schema)
        if is_helper or is_store or any(columns >= each for each in _COLUMNS):
            _log.info("Keeping table %r, because it belongs to mpqueue", name)
            kept.add((schema, name))
    upgrade.ops[:] = [
        each
        for each in upgrade.ops
        if not isinstance(each, DropTableOp | ModifyTableOps)
        or (each.schema, each.table_name) not in kept
    ]
