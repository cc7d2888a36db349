"""Read the application's source code and variables, without running any of its code."""

import ast
import dis
import functools
import gc
import inspect
import linecache
import re
import sys
from _thread import _local
from collections.abc import Iterable
from contextlib import suppress
from itertools import pairwise, takewhile
from tokenize import TokenError
from types import CodeType, FrameType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any

from mpqueue._checks.lazy_imports import PendingImport, variable
from mpqueue._util import log

# The exceptions that can occur while the application's source code is read and analyzed. Callers
# catch them and skip their check, because these errors must not make an item fail. For example, the
# file may have changed since its import. Some versions of ast.parse() raise SystemError if two
# threads call it at once, and ast.walk() raises ImportError in a finalizer at exit.
UNREADABLE = SyntaxError, ValueError, RecursionError, SystemError, ImportError
_VARIABLE_LOADS = frozenset({"LOAD_FAST", "LOAD_FAST_BORROW", "LOAD_GLOBAL", "LOAD_NAME"})

# Special parts of a dotted name, as in "get_db.<=>". follow() does not treat them as attributes.
CACHED = "<=>"  # The cached result of a `functools.cache` function that has no parameters.
# An instance that a call of the class will create. follow() uses the class in its place, which is
# enough to find the instance's methods.
NEW = "<+>"
_LOCAL_INIT = inspect.getattr_static(_local, "__init__")


def definition(code: CodeType) -> ast.AST:
    """Return the syntax tree of the `def` statement from which `code` was compiled.

    For other code, such as a lambda or a script's top level, return the tree of the whole module.
    This function can raise the exceptions in UNREADABLE.
    """
    path = code.co_filename
    for _ in range(2):
        lines = linecache.getlines(path) or _interactive_lines(code) or _lines_from_loader(code)
        with suppress(SyntaxError, TokenError):
            if lines and (node := _parse(lines, code)) and _matches(node, code):
                return _mangle(node, code)
        linecache.checkcache(path)  # The cached lines may predate a reload of the module.
    if lines and path.endswith(".py"):
        log.warn_rarely(
            "%s has changed since it was imported, so mpqueue cannot check whether its work is "
            "finished before each ack; restart this process",
            path,
        )
    raise ValueError(f"the source code of {code.co_qualname} is unavailable")


def _mangle(tree: ast.AST, code: CodeType) -> ast.AST:
    """Rename private attributes as the compiler does: in the class Log, `__x` becomes `_Log__x`."""
    # In a qualified name, each function but the last is followed by "<locals>".
    pairs = pairwise(code.co_qualname.split("."))
    classes = [name for name, following in pairs if "<locals>" not in (name, following)]
    if classes and (prefix := classes[-1].lstrip("_")):
        for node in ast.walk(tree):
            if isinstance(node, ast.Attribute) and re.fullmatch("__.*(?<!__)", node.attr):
                node.attr = f"_{prefix}{node.attr}"
    return tree


def is_function(code: CodeType) -> bool:
    """Return whether `code` was compiled from a `def` statement."""
    return bool(code.co_flags & inspect.CO_OPTIMIZED) and code.co_name.isidentifier()


def _parse(lines: list[str], code: CodeType) -> ast.AST | None:
    """Parse the definition of `code`. Return None if a function is not at its expected line."""
    if not is_function(code):
        return ast.parse("".join(lines))
    # Parse only the function, because a large file takes a tenth of a second or more. Put blank
    # lines before the function to keep its line numbers. If it is indented, as a method is, also
    # put `if 1:` before it to make the indentation valid.
    skipped = code.co_firstlineno - 1
    text = "".join(inspect.getblock(lines[skipped:]))
    header = "if 1:" if text.startswith((" ", "\t")) else ""
    nodes = ast.walk(ast.parse(header + "\n" * skipped + text))
    return next((x for x in nodes if isinstance(x, ast.FunctionDef | ast.AsyncFunctionDef)), None)


def _interactive_lines(code: CodeType) -> list[str]:
    """Return the source lines of code from `python -c` or the interactive prompt."""
    # Python keeps these lines for tracebacks, but has no public accessor for them.
    accessor = getattr(linecache, "_getlines_from_code", None)
    return accessor(code) if accessor else []


def _lines_from_loader(code: CodeType) -> list[str]:
    """Return the source lines of a module that is not a plain file, such as one in a zipapp."""
    for each in list(sys.modules.values()):
        if type(each) is ModuleType and vars(each).get("__file__") == code.co_filename:
            return linecache.getlines(code.co_filename, vars(each))
    return []


def _matches(tree: ast.AST, code: CodeType) -> bool:
    """Return whether `code` appears to have been compiled from the source code in `tree`.

    The test is that `tree` has a node at each line and column where `code` reads a variable.
    Compiling `tree` and comparing the bytecode would be too strict, because import hooks such as
    pytest's rewrite the code. Such hooks keep the positions of the original nodes.
    """
    names = "lineno", "end_lineno", "col_offset", "end_col_offset"
    spans = {tuple(getattr(node, name, None) for name in names) for node in ast.walk(tree)}
    loads = (
        each.positions for each in dis.get_instructions(code) if each.opname in _VARIABLE_LOADS
    )
    return all(each in spans for each in loads if each and each.col_offset != each.end_col_offset)


def count_managers(code: CodeType) -> int:
    """Return an upper bound on the number of context managers that `code` enters."""
    return code.co_code[::2].count(dis.opmap["WITH_EXCEPT_START"])


def dotted_name(node: ast.AST | None) -> str:
    """Return the text of an expression such as `self.log`, or "" if it is not a dotted name."""
    if isinstance(node, ast.Attribute):
        return (owner := dotted_name(node.value)) and f"{owner}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


def called_name(call: ast.Call) -> str:
    """Return the last part of the called function's name, such as "submit" for `pool.submit()`."""
    return getattr(call.func, "attr", "") or getattr(call.func, "id", "")


def receivers_in(node: ast.AST) -> set[str]:
    """Return the dotted names whose methods `node` calls, such as "self.db" for `self.db.add()`."""
    methods = (each.func for each in ast.walk(node) if isinstance(each, ast.Call))
    return {dotted_name(each.value) for each in methods if isinstance(each, ast.Attribute)} - {""}


def look_up(frame: FrameType, name: str) -> object:
    """Return the value of a variable or dotted name in `frame`, or None if it has none.

    The result is a `PendingImport` if the value depends on a lazy import that has not run.
    """
    first, *attributes = name.split(".")
    if first.startswith("@"):
        return follow(module(first), attributes)
    variables = frame.f_locals  # At the top level of a module, these are the global variables.
    is_local = variables is not frame.f_globals and first in variables
    return follow(variables[first] if is_local else variable(frame.f_globals, first), attributes)


def is_cache(value: object) -> bool:
    """Return whether `value` is a function with `functools.cache` or `functools.lru_cache`."""
    return type(value) is functools._lru_cache_wrapper


def _cached_result(function: Any) -> object:
    """Return the result in the cache of a function without parameters, or None if there is none.

    The cache has no public accessor. The garbage collector lists the wrapper's type, then a key, a
    result and a type for each entry of a bounded cache, then the cache's dict, and then the wrapped
    function. See lru_cache_tp_traverse() in CPython's _functoolsmodule.c.
    """
    wrapped = vars(function).get("__wrapped__")
    parts = list(takewhile(lambda each: each is not wrapped, gc.get_referents(function)))
    return parts[2] if parts[2:-1] else parts[-1].get(())


def module_name(function: FunctionType) -> str:
    """Return a name for the module of `function`, such as "@app/jobs", or "" if it is not imported.

    `look_up()` accepts the result as the first part of a dotted name.
    """
    name = "@" + str(function.__globals__.get("__name__")).replace(".", "/")
    return name if getattr(module(name), "__dict__", None) is function.__globals__ else ""


def module(name: str) -> object:
    """Return the imported module for a name such as "@app/jobs" from module_name(), or None."""
    return sys.modules.get(name[1:].replace("/", ".")) if name.startswith("@") else None


def follow(value: object, attributes: Iterable[str]) -> object:
    """Return the value at the end of a chain of attributes, or None if one is missing.

    An attribute in angle brackets has a special meaning:

    - "<log>" is a global or nonlocal variable of a function.
    - "<1>" is the class at that index in an object's method resolution order.
    - "<=>" (CACHED) is the cached result of a function, and "<+>" (NEW) leaves a class as it is.
    """
    for attribute in attributes:
        if type(value) is not PendingImport:
            value = _attribute_of(value, attribute)
    return value


def _attribute_of(owner: object, attribute: str) -> object:
    if attribute == NEW:
        return owner
    if attribute == CACHED:
        return _cached_result(owner) if is_cache(owner) else None
    if attribute.startswith("<") and attribute[1].isdigit():
        return next(iter(type(owner).__mro__[int(attribute[1:-1]) :]), None)
    if attribute.startswith("<"):
        return _variable_of(owner, attribute[1:-1]) if type(owner) is FunctionType else None
    if issubclass(type(owner), ModuleType):
        # Bypass a subclass's __getattribute__(), which may load the module.
        value = variable(object.__getattribute__(owner, "__dict__"), attribute)
        if value is not None:
            return value
    value = inspect.getattr_static(owner, attribute, None)
    if issubclass(type(owner), _local):
        value = _thread_variables(owner).get(attribute, value)
    if type(value) is MemberDescriptorType:  # Reading a slot runs no Python code.
        try:
            return value.__get__(owner)
        except AttributeError, TypeError:  # The slot is empty, or `owner` is a class.
            return None
    return value


def _thread_variables(local: Any) -> dict[str, object]:
    """Return the attributes that a `threading.local` has in the current thread."""
    # Skip a subclass of `threading.local` that defines __init__(). The first access in a thread
    # would run that method, and this module must not run the application's code.
    if inspect.getattr_static(type(local), "__init__") is not _LOCAL_INIT:
        return {}
    variables: dict[str, object] = _local.__getattribute__(local, "__dict__")
    return variables


def _variable_of(function: FunctionType, name: str) -> object:
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    with suppress(ValueError):  # The nonlocal variable has no value.
        return cells[name].cell_contents if name in cells else variable(function.__globals__, name)
    return None
