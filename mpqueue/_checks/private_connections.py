"""Find the SQLite connections that a function opens and gives to no other thread or task.

The uncommitted writes of such a *private* connection can only be those of the function itself.
"""

import ast
from collections.abc import Iterator
from types import CodeType

from mpqueue._checks import source

# The application's own functions may return one connection to several callers. PostgreSQL is
# omitted because its check is a blocking query, which would hold up the other tasks of a loop.
_OPENERS = "sqlite3.connect", "aiosqlite.connect"


def names_in(code: CodeType, function: ast.AST, block: ast.With) -> set[str]:
    """Return the local variables of a function that may refer to private connections.

    A variable qualifies if every assignment to it opens a connection, and every other use calls a
    method, sets an attribute, enters it, or passes it to a coroutine that the block awaits.

    Args:
        code: The function's code.
        function: The function's syntax tree.
        block: The `with item:` statement.
    """
    opened = [each for each in _opened_in(function) if isinstance(each, ast.Name)]
    harmless = {*opened, *_used_in_place(function), *_used_by_work(block)}
    exposed = {x.id for x in ast.walk(function) if isinstance(x, ast.Name) and x not in harmless}
    parameters = {each.arg for each in ast.walk(function) if isinstance(each, ast.arg)}
    local = set(code.co_varnames).difference(code.co_cellvars, parameters)
    return {each.id for each in opened} & local - exposed


def _opened_in(function: ast.AST) -> Iterator[ast.AST | None]:
    """Yield the targets of `db = connect()` and `with connect() as db:`."""
    for node in ast.walk(function):
        if isinstance(node, ast.withitem) and _opens(node.context_expr):
            yield node.optional_vars
        elif isinstance(node, ast.AnnAssign) and _opens(node.value):
            yield node.target
        elif isinstance(node, ast.Assign) and _opens(node.value) and len(node.targets) == 1:
            yield node.targets[0]


def _opens(node: ast.AST | None) -> bool:
    call = node.value if isinstance(node, ast.Await) else node
    return isinstance(call, ast.Call) and source.dotted_name(call.func) in _OPENERS


def _used_in_place(function: ast.AST) -> Iterator[ast.AST]:
    """Yield `db` for each `db.method()` statement, `db.option = x`, `with db:` and `with db.f():`.

    Other uses could give away a cursor or a bound method, which works like the connection itself.
    """
    for node in ast.walk(function):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node.value
        elif isinstance(node, ast.Expr):
            yield from _receiver(node.value)
        elif isinstance(node, ast.withitem):
            yield from _receiver(node.context_expr)
            if node.optional_vars is None:
                yield node.context_expr


def _used_by_work(block: ast.With) -> Iterator[ast.AST]:
    """Yield `db` for each `db.method()` and each `await save(db)`."""
    for node in ast.walk(block):
        yield from _receiver(node)
        if isinstance(node, ast.Await) and isinstance(node.value, ast.Call):
            yield from node.value.args
            yield from (keyword.value for keyword in node.value.keywords)


def _receiver(node: ast.AST) -> list[ast.AST]:
    """Return `[db]` if `node` is `db.method()` or `await db.method()`, or else an empty list."""
    call = node.value if isinstance(node, ast.Await) else node
    method = call.func if isinstance(call, ast.Call) else None
    return [method.value] if isinstance(method, ast.Attribute) else []
