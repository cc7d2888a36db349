"""Find the files and database connections that the code between get() and task_done() works with.

This is the counterpart of `block_resources`. The *work* of a function is each loop that calls
task_done() or, if there is no such loop, the whole function.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from types import CodeType, FrameType
from typing import NamedTuple

from mpqueue._checks import buffered_output, late_commit, source
from mpqueue._checks.code_cache import code_cache

# The id() of the frame that last called get() in this thread or task, and the check for it.
_commit_check: ContextVar[tuple[int, Callable[[], None] | None]] = ContextVar(
    "mpqueue_commit_check", default=(0, None)
)


class _Names(NamedTuple):
    """The dotted names of a function's resources. Names that refer to other objects are removed."""

    outputs: list[str]  # The names that the work writes to.
    entered: list[str]  # The names in the `with` statements that contain a task_done() call.
    connections: list[str]  # The names on which the work executes SQL.


def begin_work(frame: FrameType) -> None:
    """Record the state of the database connections of a function that calls get()."""
    names = _names_in(frame.f_code)
    if not (names.entered or names.connections):
        return
    for group in names.entered, names.connections:
        group[:] = [x for x in group if late_commit.may_be_database(source.look_up(frame, x))]
    values = [source.look_up(frame, name) for name in names.entered]
    # A connection that the function has not entered could have another thread's transaction.
    if late_commit.is_sequential():
        values += [late_commit.connection_of(source.look_up(frame, x)) for x in names.connections]
    _commit_check.set((id(frame), late_commit.commit_check(values)))


def finish_work(frame: FrameType, is_only_item: bool) -> bool:
    """Flush the outputs of a function that calls task_done(), and check its transactions.

    Transactions are checked only if `is_only_item`, because the uncommitted writes could otherwise
    belong to another item. Return False if the function's later calls need no flush or check.

    Raises:
        OSError: A flush failed.
        UnsettledItem: A connection has uncommitted writes.
    """
    names = _names_in(frame.f_code)
    if outputs := names.outputs:
        outputs[:] = [each for each in outputs if buffered_output.may_be_file(frame, each)]
        buffered_output.flush(frame, outputs)
    if names.entered or names.connections:
        owner, check = _commit_check.get()
        if check and is_only_item and owner == id(frame):
            check()
    return any(names)


@code_cache
def _names_in(code: CodeType) -> _Names:
    # Parsing is slow, so first check that the code could have a resource.
    uses = buffered_output.WRITERS | late_commit.EXECUTE_METHODS
    if "task_done" in code.co_names and (source.count_managers(code) or uses & {*code.co_names}):
        with suppress(*source.UNREADABLE):
            function = source.definition(code)
            work = [loop for loop in _loops_in(function) if _calls_task_done(loop)] or [function]
            outputs = set().union(*map(buffered_output.outputs_in, work))
            if "get" not in code.co_names and "get_nowait" not in code.co_names:
                return _Names(sorted(outputs), [], [])
            connections = set().union(*map(late_commit.connections_in, work))
            return _Names(sorted(outputs), sorted(_entered_in(function)), sorted(connections))
    return _Names([], [], [])


def _loops_in(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the outermost loops in `node`, except one that does nothing but call task_done()."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.For | ast.AsyncFor | ast.While):
            yield from _loops_in(child)
        elif len(child.body) > 1 or not isinstance(child.body[0], ast.Expr):
            yield child


def _entered_in(function: ast.AST) -> set[str]:
    blocks = (x for x in ast.walk(function) if isinstance(x, ast.With) and _calls_task_done(x))
    entries = (entry for block in blocks for entry in block.items)
    return {name for entry in entries for name in late_commit.names_in(entry)}


def _calls_task_done(node: ast.AST) -> bool:
    return any(getattr(each, "attr", "") == "task_done" for each in ast.walk(node))
