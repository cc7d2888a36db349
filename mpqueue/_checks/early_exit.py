"""Refuse a `with item:` block that can end its loop before it has used the item.

    for item in consumer:
        with item:
            if stopping:
                break
            handle(item.value)

`break` and `return` end a block normally, so this loop would ack an item that it never processed.
"""

import ast
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FrameType

from mpqueue._checks import source
from mpqueue._checks.code_cache import code_cache
from mpqueue.exceptions import UnsettledItem

type _Loop = ast.For | ast.AsyncFor | ast.While
_LOOPS = ast.For, ast.AsyncFor, ast.While
_SCOPES = ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Lambda


def refuse_early_exit(frame: FrameType) -> None:
    """Raise UnsettledItem if `frame` is entering a block that can end its loop too early."""
    if line := early_exits(frame.f_code).get(frame.f_lineno):
        raise UnsettledItem(
            f"{frame.f_code.co_filename}:{line} can leave the loop before the `with` block at line "
            f"{frame.f_lineno} has used its item, which would ack that item. Nothing was acked. "
            "Call item.release() before leaving the loop, or test the condition after the block"
        )


@code_cache
def early_exits(code: CodeType) -> dict[int, int]:
    """Map each line of a `with` statement that has an early exit to the line of that exit.

    The result is empty if the source code is unavailable.
    """
    found: dict[int, int] = {}
    if source.count_managers(code):
        with suppress(*source.UNREADABLE):
            for block, loop in _blocks_in(source.definition(code), None):
                if line := _early_exit(block, loop):
                    entries = (entry.context_expr.lineno for entry in block.items)
                    found |= dict.fromkeys((block.lineno, *entries), line)
    return found


def _blocks_in(node: ast.AST, loop: _Loop | None) -> Iterator[tuple[ast.With, _Loop]]:
    """Yield each `with` statement in `node` that is in a loop, and the innermost such loop."""
    if loop and isinstance(node, ast.With):
        yield node, loop
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, (ast.expr, *_SCOPES)):
            is_body = isinstance(node, _LOOPS) and child in node.body
            yield from _blocks_in(child, node if is_body else loop)  # type: ignore[arg-type]


def _early_exit(block: ast.With, loop: _Loop) -> int:
    """Return the line of an exit from `loop` that precedes the block's use of its item, or 0."""
    names = set[str]()
    for entry in block.items:
        if isinstance(entry.context_expr, ast.Name):
            names |= _names(entry.context_expr) | _names(entry.optional_vars)
        elif getattr(getattr(entry.context_expr, "func", None), "attr", "").startswith("reserve"):
            names |= _names(entry.optional_vars)
    if not _may_be_unused(names, block, loop):
        return 0
    line = 0
    for statement in _in_order(block.body, names):
        if names & _names(statement):
            return line
        line = line or next(_exits(statement), 0)
    return 0


def _may_be_unused(names: set[str], block: ast.With, loop: _Loop) -> bool:
    """Return whether `loop` assigns one of `names`, and does not use it before entering `block`."""
    is_assigned = False
    for parent in ast.walk(loop):
        for node in ast.iter_child_nodes(parent):
            if not isinstance(node, ast.Name) or node.id not in names:
                continue
            if isinstance(node.ctx, ast.Store):
                # In `for item, value in pairs:`, the other variable may come from the item.
                is_counted = source.dotted_name(getattr(getattr(loop, "iter", 0), "func", None))
                if isinstance(parent, ast.Tuple) and is_counted != "enumerate":
                    return False
                is_assigned = True
            elif node.lineno < block.lineno and not _is_none_test(parent):
                return False
    return is_assigned


def _is_none_test(parent: ast.AST) -> bool:
    """Return whether a variable directly below `parent` is only tested, as in `item is None`."""
    return isinstance(parent, ast.Compare | ast.UnaryOp | ast.If | ast.While)


def _in_order(body: list[ast.stmt], names: set[str]) -> Iterator[ast.stmt]:
    """Yield the statements of `body`, replacing each `try` statement with its own statements."""
    for statement in body:
        # A `finally` clause that refers to the item can settle it after any exit.
        if isinstance(statement, ast.Try) and not any(
            names & _names(each) for each in statement.finalbody
        ):
            yield from _in_order(statement.body, names)
        yield statement


def _exits(node: ast.AST, in_inner_loop: bool = False) -> Iterator[int]:
    """Yield the line of each statement in `node` that ends the enclosing loop."""
    if isinstance(node, ast.Return) or (isinstance(node, ast.Break) and not in_inner_loop):
        yield node.lineno
    elif not isinstance(node, _SCOPES):
        for child in ast.iter_child_nodes(node):
            yield from _exits(child, in_inner_loop or isinstance(node, _LOOPS))


def _names(node: ast.AST | None) -> set[str]:
    return {each.id for each in ast.walk(node) if isinstance(each, ast.Name)} if node else set()
