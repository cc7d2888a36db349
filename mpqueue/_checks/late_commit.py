"""Refuse to ack an item whose work is in a database transaction that commits later.

Python leaves nested blocks from the inside out. In `with db, item:`, the item is therefore acked
before the transaction commits, and a crash or a failed commit would lose the work. The same happens
in `with item, db.transaction():` if a transaction is already open, because psycopg then creates
only a savepoint.

When a `with item:` block starts, this module finds the database connections that the `with`
statements around and inside it refer to. The ack is refused if one of them has uncommitted writes
when the block ends. SQLite and PostgreSQL are supported, directly or through SQLAlchemy or Django.
"""

from __future__ import annotations

import ast
import dis
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from itertools import takewhile
from types import CodeType, FrameType
from typing import Any, NamedTuple

from mpqueue._checks import source, uncommitted
from mpqueue._checks.call_stack import running_loop
from mpqueue._checks.code_cache import code_cache

_IN_TRANSACTION = 2  # This is PQTRANS_INTRANS in libpq.
_ITEM_METHODS = "reserve", "process"  # These are prefixes. See `Consumer` and `otel.Traced`.
# A transaction ID alone does not prove a write. Row locks, sequences and temporary tables also need
# one, and so does a write that was rolled back to a savepoint.
_WRITTEN_TABLES = """
    SELECT FROM pg_locks JOIN pg_class ON pg_class.oid = relation
    WHERE txid_current_if_assigned() IS NOT NULL AND pid = pg_backend_pid()
    AND mode = 'RowExclusiveLock' AND relkind = 'r' AND relpersistence <> 't'
"""
_SQLITE = ("sqlite3.Connection",)
_POSTGRES = "psycopg.Connection", "psycopg2.extensions.connection"
_ENGINE_CONNECTION = ("sqlalchemy.engine.Connection",)
_SESSION = ("sqlalchemy.orm.Session",)
_DATABASES = _SQLITE + _POSTGRES + _ENGINE_CONNECTION + _SESSION


class _Block(NamedTuple):
    """A `with` statement, and the dotted names in the context managers that are related to it."""

    outer: list[str]  # The names in the enclosing statements of the same function.
    own: list[str]  # The names in the statement itself, in order.
    inner: list[str]  # The names in the statement and in those that it contains.
    last_line: int


def watch_transactions(frame: FrameType) -> None:
    """Make the ack of the item that `frame` is entering depend on the related transactions."""
    if not (blocks := nested_blocks(frame.f_code)):
        return
    if (block := blocks.get(line := frame.f_lineno)) is None:
        return
    databases = [each for value in _related_values(frame, block) for each in _databases_of(value)]
    if databases:
        changes = list(map(_total_changes, databases))
        uncommitted.record_transaction(lambda: any(map(_has_writes, databases, changes)))
        return
    # Looking up the names is slow, so accept this block from now on without checking it. Do the
    # same for the blocks around and inside it, and for those that cannot be entering an item.
    for first_line, each in blocks.copy().items():
        overlaps = first_line <= block.last_line and line <= each.last_line
        unknown = any(source.look_up(frame, name) is None for name in each.own)
        if overlaps or not (unknown or any(_is_item(frame, name) for name in each.own)):
            blocks.pop(first_line, None)


def _related_values(frame: FrameType, block: _Block) -> list[object]:
    """Return the values of the block's names that could have a transaction with the item's work.

    A connection that is entered after the item is normally released before the ack, and another
    thread or task could then begin a transaction of its own. Such connections are included only if
    the program runs no concurrent code.
    """
    if threading.active_count() == 1 and not running_loop() and "gevent" not in sys.modules:
        own = block.inner
    else:
        own = list(takewhile(lambda name: not _is_item(frame, name), block.own))
    return [source.look_up(frame, name) for name in dict.fromkeys(block.outer + own)]


def _is_item(frame: FrameType, name: str) -> bool:
    """Return whether the name refers to an item, or to a method whose call enters one."""
    method = name.rpartition(".")[2].startswith(_ITEM_METHODS)
    return method or hasattr(type(source.look_up(frame, name)), "nack")


@code_cache
def nested_blocks(code: CodeType) -> dict[int, _Block]:
    """Find the `with` statements of `code` that may enter an item.

    The keys are line numbers. The result is empty if the source code is unavailable.
    """
    # Parsing is slow, so first check that the code enters at least two context managers.
    if code.co_code[::2].count(dis.opmap["WITH_EXCEPT_START"]) > 1:
        lines = {line for _, _, line in code.co_lines()}
        with suppress(*source.UNREADABLE):
            found = _blocks_in(source.parse(code), [])
            return {line: block for line, block in found if line in lines}
    return {}


def _blocks_in(node: ast.AST, outer: list[str]) -> Iterator[tuple[int, _Block]]:
    """Yield the blocks in `node` with their lines. `outer` is as in `_Block`."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        outer = []
    own: list[str] = []
    if isinstance(node, ast.With | ast.AsyncWith):
        own = [name for entry in node.items for name in _names_in(entry)]
    children = (each for each in ast.iter_child_nodes(node) if not isinstance(each, ast.expr))
    for child in children:
        yield from _blocks_in(child, outer + own)
    if isinstance(node, ast.With) and any(map(_may_be_item, node.items)):
        entries = (each for each in ast.walk(node) if isinstance(each, ast.withitem))
        inner = [name for entry in entries for name in _names_in(entry)]
        # Which of these lines enters the item depends on the version of Python.
        for line in node.lineno, *(entry.context_expr.lineno for entry in node.items):
            yield line, _Block(outer, own, inner, node.end_lineno or line)


def _may_be_item(entry: ast.withitem) -> bool:
    call = entry.context_expr
    return not isinstance(call, ast.Call) or source.called_name(call).startswith(_ITEM_METHODS)


def _names_in(entry: ast.withitem) -> list[str]:
    """Return the names in a context manager: "t", "db.begin" and "db" for `db.begin() as t`."""
    nodes = [entry.context_expr, entry.optional_vars]
    if isinstance(call := entry.context_expr, ast.Call):
        nodes.append(call.func)
        if source.called_name(call) in ("begin", "transaction"):
            nodes.append(getattr(call.func, "value", None))
    return [ast.unparse(node) for node in nodes if isinstance(node, ast.Name | ast.Attribute)]


def _is_instance(value: object, classes: tuple[str, ...]) -> bool:
    """Like isinstance(), but take the classes by name and import nothing."""
    parts = (name.rpartition(".") for name in classes)
    loaded = tuple(getattr(sys.modules.get(module), name, ()) for module, _, name in parts)
    return issubclass(type(value), loaded)


def _databases_of(value: object) -> list[Any]:
    """Return the connections or sessions whose transactions `value` controls."""
    if value is getattr(sys.modules.get("django.db.transaction"), "atomic", ...):
        wrappers = sys.modules["django.db"].connections.all(initialized_only=True)
        return [each.connection for each in wrappers if each.in_atomic_block]
    return [value] if _is_instance(value, _DATABASES) else []


def _total_changes(database: Any) -> int | None:
    """Return the number of rows that a SQLite connection has changed, or None for anything else."""
    if _is_instance(database, _ENGINE_CONNECTION) and database.in_transaction():
        database = database.connection.dbapi_connection
    if _is_instance(database, _SQLITE):
        with suppress(database.ProgrammingError):  # The connection is closed.
            return int(database.total_changes)
    return None


def _has_writes(database: Any, earlier_changes: int | None) -> bool:
    """Return whether a connection or session has uncommitted writes. Reads need no commit.

    `earlier_changes` is the result of `_total_changes()` when the block began. If the connection
    has failed, its error propagates and prevents the ack.
    """
    if _is_instance(database, _SESSION):
        if database.new or database.deleted or any(map(database.is_modified, database.dirty)):
            return True
        # A session without `bind` can use several databases, and connection() would raise.
        connected = database.bind is not None and database.in_transaction()
        return connected and _has_writes(database.connection(), None)
    if _is_instance(database, _ENGINE_CONNECTION):
        driver = database.in_transaction() and database.connection.dbapi_connection
        return _has_writes(driver, earlier_changes)
    if _is_instance(database, _SQLITE):
        with suppress(database.ProgrammingError):  # The connection is closed.
            if database.in_transaction and database.total_changes != earlier_changes:
                # An in-memory database has no file, and a commit would not make it durable. Use a
                # plain cursor, which ignores the connection's `row_factory`.
                cursor = sys.modules["sqlite3"].Cursor(database)
                return any(row[2] for row in cursor.execute("PRAGMA database_list").fetchall())
    if not _is_instance(database, _POSTGRES) or database.closed:
        return False
    # A query would disturb a pipeline.
    info = database.info
    if info.transaction_status != _IN_TRANSACTION or getattr(info, "pipeline_status", 0):
        return False
    with database.cursor() as cursor:
        # The application may have changed the type of the rows, so count them instead.
        cursor.execute(_WRITTEN_TABLES)
        return bool(cursor.rowcount > 0)
