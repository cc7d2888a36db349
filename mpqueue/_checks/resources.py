"""Find the files and connections that a piece of code uses, directly or in the functions it calls.

Moving code into a helper function must not change which files are flushed and which transactions
are checked before an ack. This module therefore follows calls, and translates each name that a
helper uses into a dotted name that its caller can look up:

- A parameter becomes the caller's argument. If `save(self.log)` calls `file.write()`, the output is
  "self.log".
- A global or nonlocal variable is reached through the function. If `handle()` calls `log.write()`,
  the output is "handle.<log>". See `source.follow()`.
- A local variable has no value outside the helper, so it is ignored.
"""

from __future__ import annotations

import ast
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import NamedTuple

from mpqueue._checks import buffered_output, late_commit, source
from mpqueue._checks.call_stack import is_application_module

LookUp = Callable[[str], object]

# used_by() reads source files while an item is in flight, so it follows only this many calls.
_CALLS_MAX = 64
_DECORATORS_MAX = 8
_IO_ERRORS = frozenset({"OSError", "IOError", "ConnectionError", "BrokenPipeError"})
_ALL_ERRORS = frozenset({"Exception", "BaseException"})


class Resources(NamedTuple):
    """The dotted names that may refer to the files and connections of some code."""

    outputs: set[str]  # The names that the code writes to.
    connections: set[str]  # The names on which the code executes SQL.


class _Scope(NamedTuple):
    """A piece of code, and the translation of its names into those of the outermost caller."""

    node: ast.AST
    function: str = ""  # The name of the function, or "" for the outermost caller.
    local_names: frozenset[str] = frozenset()
    arguments: tuple[tuple[str, str], ...] = ()  # Pairs of a parameter and its argument's name.
    is_optional: bool = False  # Whether a caller ignores the I/O errors of this code.

    def translate(self, name: str) -> str:
        """Return the outermost caller's name for `name`, or "" if there is none."""
        first, dot, rest = name.partition(".")
        if not self.function or name in ("", buffered_output.STDOUT):
            return name
        if argument := dict(self.arguments).get(first):
            return argument + dot + rest
        return "" if first in self.local_names else f"{self.function}.<{first}>{dot}{rest}"

    def name_of(self, node: ast.AST) -> str:
        """Return the translated name of an expression, or "" if it has none."""
        return self.translate(source.dotted_name(node))


def used_by(nodes: Iterable[ast.AST], look_up: LookUp, module: object) -> Resources:
    """Return the resources of `nodes` and of the application's functions that they call.

    `look_up` returns the current value of a dotted name in `nodes`, and `module` is the name of
    their module. A call is followed only if the called name already refers to a function.
    """
    found, seen = Resources(set(), set()), set[object]()
    pending = deque(map(_Scope, nodes))
    while pending:
        scope = pending.popleft()
        names = map(scope.translate, late_commit.connections_in(scope.node))
        found.connections.update(filter(None, names))
        for call, is_optional in _calls_in(scope):
            if output := scope.translate(buffered_output.output_of(call)):
                found.outputs.add(output + buffered_output.OPTIONAL if is_optional else output)
            # Some versions of Python cannot inspect an object whose class is unhashable.
            with suppress(*source.UNREADABLE, TypeError):
                name, bound = _unwrap(scope.name_of(call.func), look_up)
                function = look_up(name) if name else None
                if type(function) is not FunctionType or not _is_helper(function, module):
                    continue
                code, arguments = function.__code__, _arguments(function, bound, call, scope)
                if (key := (function, arguments, is_optional)) in seen or len(seen) >= _CALLS_MAX:
                    continue
                seen.add(key)
                node, variables = source.definition(code), code.co_varnames + code.co_cellvars
                pending.append(_Scope(node, name, frozenset(variables), arguments, is_optional))
    return found


def _calls_in(scope: _Scope) -> Iterator[tuple[ast.Call, bool]]:
    """Yield each call in `scope`, and whether the application ignores its I/O errors."""
    # In a helper function, `except Exception` usually surrounds a best-effort write, so it counts
    # as ignoring I/O errors. In the outermost caller, it does not count. There it usually surrounds
    # all of the work, whose output must not be lost.
    errors = _IO_ERRORS | _ALL_ERRORS if scope.function else _IO_ERRORS
    pending = deque([(scope.node, scope.is_optional)])
    while pending:
        node, is_optional = pending.popleft()
        if isinstance(node, ast.Call):
            yield node, is_optional
        guarded = getattr(node, "body", []) if errors & _ignored_by(node) else []
        pending += ((each, is_optional or each in guarded) for each in ast.iter_child_nodes(node))


def _ignored_by(node: ast.AST) -> set[str]:
    """Return the names of the exceptions that a `try` or `with suppress(...)` statement ignores.

    An `except` clause that contains a `raise` statement does not count.
    """
    caught: list[ast.AST] = []
    for handler in node.handlers if isinstance(node, ast.Try) else ():
        if not any(isinstance(each, ast.Raise) for each in ast.walk(handler)):
            caught += ast.walk(handler.type or ast.Name("BaseException"))
    for entry in node.items if isinstance(node, ast.With) else ():
        call = entry.context_expr
        if isinstance(call, ast.Call) and source.called_name(call) == "suppress":
            caught += call.args
    return {each.id for each in caught if isinstance(each, ast.Name)}


def handler_connections(handler: object) -> Callable[[], Iterator[object]] | None:
    """Return a function that looks up the connections on which a pool's handler executes SQL.

    Return None if there are none.
    """

    def look_up(name: str) -> object:
        return source.follow(handler, name.split(".")[1:])

    module = getattr(handler.func if type(handler) is partial else handler, "__module__", None)
    names = used_by([ast.Call(ast.Name("handler"), [], [])], look_up, module).connections
    return (lambda: (late_commit.connection_of(look_up(x)) for x in names)) if names else None


def _unwrap(name: str, look_up: LookUp) -> tuple[str, list[str]]:
    """Return the name of the function that a call of `name` runs, and of its `self` argument.

    The second result is a list, which is empty if the function is not called as a method.
    """
    owner, _, attribute = name.rpartition(".")
    value, bound = look_up(name) if name else None, []
    if value is None or issubclass(type(value), type | ModuleType):
        return "", []
    if owner and type(value) is not staticmethod:
        instance = look_up(owner)
        if type(value) is classmethod or value is source.follow(type(instance), [attribute]):
            bound = [owner]
    for _ in range(_DECORATORS_MAX):
        if type(value) is MethodType:
            name, bound = f"{name}.__func__", [f"{name}.__self__"]
        elif type(value) is partial and not value.args:
            name, bound = f"{name}.func", []
        elif source.follow(value, ["__wrapped__"]) is not None:
            name += ".__wrapped__"
        elif type(source.follow(type(value), ["__call__"])) is FunctionType:
            name, bound = f"{name}.__call__", [name]
        else:
            break
        value = look_up(name)
    return name, bound


def _is_helper(function: FunctionType, caller: object) -> bool:
    """Return whether a function belongs to the application that contains the module `caller`.

    An installed library manages its own files and connections, so its functions do not count.
    """
    module = str(function.__globals__.get("__name__"))
    if not is_application_module(module) or not source.is_function(function.__code__):
        return False
    is_installed = "-packages/" in function.__code__.co_filename
    return not is_installed or module.partition(".")[0] == str(caller).partition(".")[0]


def _arguments(
    function: FunctionType, bound: list[str], call: ast.Call, caller: _Scope
) -> tuple[tuple[str, str], ...]:
    """Pair the parameters of `function` with the names that `call` passes for them."""
    code, passed = function.__code__, bound.copy()
    for argument in call.args:
        if isinstance(argument, ast.Starred):
            break
        passed.append(caller.name_of(argument))
    pairs = dict(zip(code.co_varnames[: code.co_argcount], passed, strict=False))
    named = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    pairs.update((x.arg, caller.name_of(x.value)) for x in call.keywords if x.arg in named)
    return tuple((parameter, name) for parameter, name in pairs.items() if name)
