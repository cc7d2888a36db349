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

# The search reads source files while an item is in flight, so its size is limited.
_FUNCTIONS_MAX = 64
_DECORATORS_MAX = 8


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

    def translate(self, names: Iterable[str]) -> Iterator[str]:
        for name in names:
            first, dot, rest = name.partition(".")
            if not self.function or name == buffered_output.STDOUT:
                yield name
            elif argument := dict(self.arguments).get(first):
                yield argument + dot + rest
            elif first not in self.local_names:
                yield f"{self.function}.<{first}>{dot}{rest}"

    def name_of(self, node: ast.AST) -> str:
        """Return the translated name of an expression, or "" if it is not a dotted name."""
        is_dotted = isinstance(node, ast.Name | ast.Attribute)
        return next(self.translate([ast.unparse(node)]), "") if is_dotted else ""


def used_by(nodes: Iterable[ast.AST], look_up: LookUp, module: object) -> Resources:
    """Return the resources of `nodes` and of the application's functions that they call.

    `look_up` returns the current value of a dotted name in `nodes`, and `module` is the name of
    their module. A call is followed only if the called name already refers to a function.
    """
    found, seen = Resources(set(), set()), set[object]()
    pending = deque(map(_Scope, nodes))
    while pending:
        scope = pending.popleft()
        found.outputs.update(scope.translate(buffered_output.outputs_in(scope.node)))
        found.connections.update(scope.translate(late_commit.connections_in(scope.node)))
        for call in buffered_output.calls_in(scope.node):
            name, bound = _unwrap(scope.name_of(call.func), look_up)
            function = look_up(name) if name else None
            if type(function) is not FunctionType or not _is_helper(function, module):
                continue
            arguments = _arguments(function, bound, call, scope)
            if (function, arguments) in seen or len(seen) >= _FUNCTIONS_MAX:
                continue
            seen.add((function, arguments))
            code = function.__code__
            with suppress(*source.UNREADABLE):
                if not isinstance(node := source.definition(code), ast.Module):
                    local_names = frozenset(code.co_varnames + code.co_cellvars)
                    pending.append(_Scope(node, name, local_names, arguments))
    return found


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
    if not is_application_module(module):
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
