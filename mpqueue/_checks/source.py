"""Read the application's source code and variables, without running any of its code."""

from __future__ import annotations

import ast
import inspect
import linecache
from collections.abc import Iterable
from types import CodeType, FrameType

# The source file may have changed since its import, and some versions of ast.parse() raise
# SystemError if two threads call it at once. Neither problem should cause the item to fail.
UNREADABLE = SyntaxError, ValueError, RecursionError, SystemError


def parse(code: CodeType) -> ast.Module:
    """Parse the file that defines `code`. This can raise the exceptions in UNREADABLE."""
    return ast.parse("".join(linecache.getlines(code.co_filename)))


def definition(code: CodeType) -> ast.AST:
    """Return the function that `code` was compiled from, or else its whole module.

    This can raise the exceptions in UNREADABLE.
    """
    module = parse(code)
    for node in ast.walk(module):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == code.co_name:
            first = (*node.decorator_list, node)[0]
            if first.lineno == code.co_firstlineno:
                return node
    return module


def called_name(call: ast.Call) -> str:
    """Return the last part of the called function's name, such as "submit" for `pool.submit()`."""
    return getattr(call.func, "attr", "") or getattr(call.func, "id", "")


def look_up(frame: FrameType, name: str) -> object:
    """Return the value of a variable or dotted name in `frame`, or None if it has none.

    Before Python 3.13, this function also empties the copy of the variables in `frame.f_locals`.
    """
    first, *attributes = name.split(".")
    variables, code = frame.f_locals, frame.f_code
    value = variables.get(first, frame.f_globals.get(first))
    if (
        type(variables) is dict
        and code.co_flags & inspect.CO_OPTIMIZED
        and {"locals", "vars"}.isdisjoint(code.co_names)
    ):
        # Before Python 3.13, the frame keeps this copy of its variables. Empty the copy, so that it
        # does not keep an object such as a file alive after the application has dropped it.
        for variable in code.co_varnames + code.co_cellvars + code.co_freevars:
            variables.pop(variable, None)
    return follow(value, attributes)


def follow(value: object, attributes: Iterable[str]) -> object:
    """Return the value at the end of a chain of attributes, or None if one is missing."""
    for attribute in attributes:
        value = inspect.getattr_static(value, attribute, None)
    return value
