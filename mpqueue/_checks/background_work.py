"""Refuse to enter a `with item:` block that only starts background work.

The block `with item: executor.submit(handle, item.value)` would ack the whole backlog at once, and
a crash would then lose every job that was waiting in the executor.

A block that does anything else may be correct. It may wait for the result, or save the item and
then start optional work. This module therefore reads the block's source code, and refuses the block
only if every other statement in it is bookkeeping, such as logging.
"""

from __future__ import annotations

import ast
import inspect
import linecache
from types import CodeType, FrameType, FunctionType

from mpqueue._checks.code_cache import code_cache
from mpqueue.exceptions import UnsettledItem

# The names of the functions and classes that start work without waiting for it.
_COROUTINE_STARTERS = {"create_task", "ensure_future", "run_coroutine_threadsafe"}
_STARTERS = _COROUTINE_STARTERS | {
    *("submit", "apply_async", "map_async", "starmap_async", "run_in_executor"),
    *("start_soon", "Thread", "Process", "Popen"),
}
# A starter must be defined in one of these packages. Elsewhere, a method such as Celery's
# apply_async() may store the job durably before it returns.
_PACKAGES = {
    *("concurrent", "multiprocessing", "threading", "subprocess"),
    *("asyncio", "trio", "anyio"),
}
# The names of the calls that neither process an item nor wait for a result.
_BOOKKEEPING = {"debug", "info", "len", "str", "int", "bytes", "loads", "decode"}
# These are bookkeeping only if they apply to the starter's result, as in `tasks.add(task)`.
_TRACKING = {"append", "add", "add_done_callback", "start"}
_MAY_WAIT = (ast.Await, ast.AsyncFor, ast.AsyncWith, ast.With, ast.While, ast.Yield, ast.YieldFrom)


def refuse_background_work(frame: FrameType) -> None:
    """Raise UnsettledItem if `frame` is entering a block that only starts background work."""
    blocks = candidate_blocks(frame.f_code)
    names = blocks.get(frame.f_lineno) if blocks else None
    if names and all(_is_starter(frame, name) for name in names):
        raise UnsettledItem(
            f"the `with` block at {frame.f_code.co_filename}:{frame.f_lineno} calls {names[0]}() "
            "without waiting for the result, so it would ack unfinished work. Nothing was acked. "
            "Wait for the result inside the block, or pass the item itself to the thread or task "
            "and move `with item:` there. To run jobs in several processes, use mpqueue.WorkerPool"
        )


@code_cache
def candidate_blocks(code: CodeType) -> dict[int, list[str]]:
    """Find the `with` blocks that appear to do nothing but start background work.

    Return the names that each block calls, such as "self.pool.submit", keyed by the block's line
    number. The result is empty if the source code is unavailable.
    """
    if _STARTERS.isdisjoint(code.co_names + code.co_varnames + code.co_freevars):
        return {}
    # The file may have changed since its import, and some versions of ast.parse() raise SystemError
    # if two threads call it at once. Neither may fail the item.
    try:
        return _find_blocks(ast.parse("".join(linecache.getlines(code.co_filename))), code)
    except (SyntaxError, ValueError, RecursionError, SystemError):
        return {}


def _find_blocks(tree: ast.Module, code: CodeType) -> dict[int, list[str]]:
    lines = {line for _, _, line in code.co_lines()}
    return {
        line: names
        for node in ast.walk(tree)
        # A second context manager may wait for the work, as in `with item, executor:`.
        if isinstance(node, ast.With) and len(node.items) == 1 and node.lineno in lines
        if (names := _only_starters(node))
        for line in (node.lineno, node.items[0].context_expr.lineno)
    }


def _only_starters(block: ast.With) -> list[str]:
    """Return the starters that `block` calls, or an empty list if it may do other work."""
    nodes = [node for statement in block.body for node in _evaluated(statement)]
    item = ast.unparse(block.items[0].optional_vars or block.items[0].context_expr)
    body = (node for statement in block.body for node in ast.walk(statement))
    if not any(isinstance(node, ast.Name) and node.id == item for node in body):
        return []  # The background work is probably unrelated to the item.
    starters = [node for node in nodes if isinstance(node, ast.Call) and _name(node) in _STARTERS]
    # In `create_task(handle(value))`, the inner call only creates a coroutine.
    coroutines = [arg for c in starters if _name(c) in _COROUTINE_STARTERS for arg in c.args[:1]]
    assignments = [node for node in nodes if isinstance(node, ast.Assign)]
    results = {ast.unparse(node.targets[0]) for node in assignments if node.value in starters}

    def uses_result(parent: ast.AST) -> bool:
        return any(
            node in starters or (isinstance(node, ast.Name) and node.id in results)
            for node in ast.walk(parent)
        )

    def is_bookkeeping(node: ast.AST) -> bool:
        match node:
            case ast.Call(func=ast.Name("print")):
                return not node.keywords  # With `file` or `flush`, printing may be the real work.
            case ast.Call():
                name = _name(node)
                return name in _BOOKKEEPING or (name in _TRACKING and uses_result(node))
            case ast.Assign():  # An assignment such as `shelf[key] = value` can save the item.
                return all(map(_is_variable, node.targets)) or uses_result(node)
            case ast.AugAssign() | ast.AnnAssign():
                return _is_variable(node.target)
            case ast.For():
                return not uses_result(node.iter)
        return not isinstance(node, (ast.Delete, *_MAY_WAIT))

    if all(node in starters or node in coroutines or is_bookkeeping(node) for node in nodes):
        return [ast.unparse(call.func) for call in starters]
    return []


def _evaluated(node: ast.AST) -> list[ast.AST]:
    """Return `node` and its descendants, except for the bodies of lambdas, which run later."""
    children = () if isinstance(node, ast.Lambda) else ast.iter_child_nodes(node)
    return [node, *(each for child in children for each in _evaluated(child))]


def _name(call: ast.Call) -> str:
    return getattr(call.func, "attr", "") or getattr(call.func, "id", "")


def _is_variable(target: ast.expr) -> bool:
    return not any(isinstance(node, ast.Attribute | ast.Subscript) for node in ast.walk(target))


def _is_starter(frame: FrameType, name: str) -> bool:
    """Return whether a dotted name refers to code in _PACKAGES. This runs no application code."""
    first, *attributes = name.split(".")
    value = frame.f_locals.get(first, frame.f_globals.get(first))
    for attribute in attributes:
        value = inspect.getattr_static(value, attribute, None)
    is_code = issubclass(type(value), FunctionType | type)
    return is_code and str(value.__module__).partition(".")[0] in _PACKAGES
