"""Refuse to enter a `with item:` block whose work would be committed only after the ack.

Python leaves nested blocks from the inside out. In `with db, item:`, the item is therefore acked
before the transaction commits, and a crash or a failed commit would lose the work.

An enclosing `with` statement in the same function commits too late in two cases:

- It begins a transaction with a call such as `atomic()`. Nothing inside it can commit earlier.
- It enters a database connection or a file that is open for writing, and contains nothing but the
  item's block. If it contains more, such as a loop, it may only be keeping the resource open.

A block is accepted if it commits the transaction, flushes the file or acks the item by itself.
"""

from __future__ import annotations

import ast
import dis
import inspect
import io
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from types import CodeType, FrameType

from mpqueue._checks import source
from mpqueue._checks.code_cache import code_cache
from mpqueue.exceptions import UnsettledItem

# Django, peewee, SQLAlchemy, psycopg, asyncpg and LMDB begin a transaction with these calls.
_TRANSACTIONS = {"atomic", "begin", "transaction"}
# These calls return an item, a batch, or the context manager of `otel.Traced` that acks an item.
_ITEM_CALLS = {"reserve", "reserve_buffer", "reserve_array", "process"}
# These calls can complete a write to a file or a connection, but not an enclosing transaction.
_FINISHERS = {"flush", "close", "once", "once_many", *_TRANSACTIONS}
_FUNCTIONS = ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef


@dataclass(frozen=True)
class _Nesting:
    """A context manager that may be an item, inside one that may commit the item's work."""

    outer: ast.withitem
    inner: ast.expr
    last_line: int  # The last line of the inner block.


def refuse_late_commit(frame: FrameType) -> None:
    """Raise UnsettledItem if `frame` is entering an item inside the block that commits its work."""
    if not (candidates := nested_blocks(frame.f_code)):
        return
    for nesting in candidates.get(frame.f_lineno, ()):
        if _is_item(frame, nesting.inner) and _commits(frame, nesting.outer):
            outer = ast.unparse(nesting.outer.context_expr)
            raise UnsettledItem(
                f"the item's `with` block at {frame.f_code.co_filename}:{frame.f_lineno} is inside "
                f"`with {outer}:`, so it would ack the item before its work is committed or "
                f"flushed. Nothing was acked. Enter the item first, as in `with item, {outer}:`, "
                "or call ack() after the outer block has ended"
            )
    # Looking up the names is slow, so accept this block from now on without checking it. The blocks
    # around it have already been entered, so they need no check either.
    for line, nestings in candidates.copy().items():
        if line <= frame.f_lineno <= nestings[0].last_line:
            candidates.pop(line, None)


@code_cache
def nested_blocks(code: CodeType) -> dict[int, list[_Nesting]]:
    """Find the `with` statements that may enter an item inside a block that commits later.

    The keys are line numbers. The result is empty if the source code is unavailable.
    """
    found: dict[int, list[_Nesting]] = {}
    # Parsing is slow, so first check that the code enters at least two context managers.
    if code.co_code[::2].count(dis.opmap["WITH_EXCEPT_START"]) > 1:
        lines = {line for _, _, line in code.co_lines()}
        with suppress(*source.UNREADABLE):
            for statement, nesting in _nestings(source.parse(code), [], []):
                # Which of these two lines enters the block depends on the version of Python.
                for line in {statement.lineno, nesting.inner.lineno} & lines:
                    found.setdefault(line or 0, []).append(nesting)
    return found


def _nestings(
    node: ast.AST, transactions: list[ast.withitem], adjacent: list[ast.withitem]
) -> Iterator[tuple[ast.With, _Nesting]]:
    """Yield `(statement, nesting)` for each `_Nesting` in `node`.

    `statement` is the `with` statement that enters `nesting.inner`. The other two arguments list
    context managers that enclose `node`. Those in `transactions` begin a transaction. Those in
    `adjacent` do not, and their blocks contain nothing but `node`.
    """
    if isinstance(node, _FUNCTIONS):
        transactions = []
    if not isinstance(node, ast.With | ast.AsyncWith):
        for child in ast.iter_child_nodes(node):
            yield from _nestings(child, transactions, [])
        return
    for entry in node.items:
        inner = entry.context_expr
        may_be_item = isinstance(inner, ast.Name | ast.Attribute) or _calls(inner, _ITEM_CALLS)
        if may_be_item and isinstance(node, ast.With) and not _contains(node, {"ack", "commit"}):
            outers = transactions + ([] if _contains(node, _FINISHERS) else adjacent)
            yield from ((node, _Nesting(outer, inner, node.end_lineno or 0)) for outer in outers)
        if _calls(inner, _TRANSACTIONS):
            transactions = [*transactions, entry]
        elif not _calls(inner, {"closing"}):  # contextlib.closing() never commits.
            adjacent = [*adjacent, entry]
    for child in node.body:
        yield from _nestings(child, transactions, adjacent if len(node.body) == 1 else [])


def _calls(node: ast.AST, names: set[str]) -> bool:
    return isinstance(node, ast.Call) and source.called_name(node) in names


def _contains(block: ast.With, names: set[str]) -> bool:
    """Return whether the block has a call, or a keyword such as `flush=`, with one of the names."""
    return any(
        _calls(node, names) or (isinstance(node, ast.keyword) and node.arg in names)
        for node in ast.walk(block)
    )


def _has(value: object, *methods: str) -> bool:
    return all(inspect.getattr_static(value, name, None) for name in methods)


def _is_item(frame: FrameType, node: ast.expr) -> bool:
    return isinstance(node, ast.Call) or _has(source.look_up(frame, ast.unparse(node)), "nack")


def _commits(frame: FrameType, entry: ast.withitem) -> bool:
    """Return whether leaving the context manager commits a transaction or flushes a file."""
    if _calls(entry.context_expr, _TRANSACTIONS):
        return True
    value = source.look_up(frame, ast.unparse(entry.optional_vars or entry.context_expr))
    if type(value) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
        return any(letter in getattr(value, "mode", "") for letter in "wax+")
    return _has(value, "cursor", "commit", "rollback")  # These identify a DB-API connection.
