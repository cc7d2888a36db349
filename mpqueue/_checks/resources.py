"""Find the files and connections that a piece of code uses, directly or in the functions it calls.

Moving code into a helper function must not change which files are flushed and which transactions
are checked before an ack. This module therefore follows calls, and translates each name that a
helper uses into a dotted name that its caller can look up:

- A parameter becomes the caller's argument. If `save(self.log)` calls `file.write()`, the output is
  "self.log".
- A global or nonlocal variable is reached through the function. If `handle()` calls `log.write()`,
  the output is "handle.<log>". See `source.follow()`.
- A local variable becomes the expressions that are assigned to it. After `out = self.log`, a call
  of `out.write()` has the output "self.log".
- A call of a helper, or a property, becomes the expressions that it returns. This is how the
  connection in `get_db().execute(sql)` is found.
- A call of a cached function without parameters becomes a name such as "get_db.<=>", which refers
  to the result in the cache.
- A call of a class becomes a name such as "Job.<+>". It is used to find the methods of an object
  that does not exist yet.

The search cannot find an object that is referenced only by a helper's local variable, because the
caller has no name for it. It also cannot find an element of a container, because the key is
unknown. Examining every element would be unsafe: it could flush a file or check a connection that
belongs to other work.
"""

import ast
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache, partial
from inspect import CO_VARARGS, CO_VARKEYWORDS, getattr_static
from itertools import takewhile
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import NamedTuple, TypeGuard

from mpqueue._checks import buffered_output, late_commit, source
from mpqueue._checks.call_stack import is_application_module
from mpqueue._checks.lazy_imports import PendingImport

LookUp = Callable[[str], object]

# used_by() reads source files while an item is in flight, so it examines only this many functions.
_FUNCTIONS_MAX = 128
# used_by() examines a function once for each different set of arguments. It does so at most
# _REPEATS_MAX times for one function, and stops repeating functions after _CALLS_MAX examinations
# in total.
_REPEATS_MAX, _CALLS_MAX = 64, 512
_NAMES_MAX = 16  # The most dotted names that _Search.names_of() returns for one expression.
_DECORATORS_MAX = 8
_IO_ERRORS = frozenset({"OSError", "IOError", "ConnectionError", "BrokenPipeError"})
_ALL_ERRORS = frozenset({"Exception", "BaseException"})


class Resources(NamedTuple):
    """The dotted names that may refer to the files and database connections that some code uses."""

    outputs: set[str]  # The dotted names that the code writes to, as in `self.log.write()`.
    connections: set[str]  # The dotted names on which the code executes SQL.
    # The lazy imports that the search could not follow. It must be repeated when one has completed.
    imports: set[PendingImport]

    def includes(self, other: Resources) -> bool:
        """Return whether this object contains every output, connection and import of `other`."""
        has_names = other.outputs <= self.outputs and other.connections <= self.connections
        return has_names and other.imports <= self.imports

    def is_outdated(self) -> bool:
        """Return whether a lazy import has completed since the search, so it must be repeated."""
        return any(map(PendingImport.is_complete, self.imports))


class _Scope(NamedTuple):
    """A piece of code to search: either the code passed to used_by() or a function that it calls.

    The code passed to used_by() is the "outermost caller". The fields translate a called function's
    variables into dotted names that the outermost caller can look up.
    """

    node: ast.AST
    function: str = ""  # The dotted name of the function, or "" for the outermost caller.
    local_names: frozenset[str] = frozenset()
    # Pairs of a parameter and a dotted name of the value that is passed for it.
    arguments: tuple[tuple[str, str], ...] = ()
    is_optional: bool = False  # Whether a caller catches and ignores the I/O errors of this code.


class _Search:
    """Follows calls, and translates expressions into dotted names that can be looked up later.

    See `used_by()` for the arguments.
    """

    def __init__(self, look_up: LookUp, module: object) -> None:
        self._look_up, self._module = cache(look_up), module
        self._follows_new_objects = self.has_seen_class = False
        self._definition, self._assignments = cache(source.definition), cache(_assignments)
        self._variables: dict[tuple[_Scope, str], list[str]] = {}
        self._globals: dict[tuple[str, int, str], str] = {}
        self._returned: dict[_Scope, list[str]] = {}
        # The functions whose return values _results() is translating. This stops recursion.
        self._active: set[ast.AST] = set()

    def follow_new_objects(self) -> None:
        """Clear the cached translations, and from now on translate `Job()` into "Job.<+>" too."""
        self._follows_new_objects = True
        self._variables.clear()
        self._returned.clear()

    def names_of(self, node: ast.AST | None, scope: _Scope) -> list[str]:
        """Return the dotted names by which the code passed to used_by() can reach `node`'s value.

        `node` is an expression in `scope`. It can have several names, as `a or b` does.
        """
        with suppress(*source.UNREADABLE, TypeError):
            return list(dict.fromkeys(self._translate(node, scope)))[:_NAMES_MAX]
        return []

    def _translate(self, node: ast.AST | None, scope: _Scope) -> Iterator[str]:
        match node:
            case ast.Name((buffered_output.STDOUT | buffered_output.FLUSHED_STDOUT) as name):
                yield name
            case ast.Name(name):
                if name not in scope.local_names:
                    yield self._nonlocal(name, scope.function) if scope.function else name
                yield from self._aliases(name, scope)
            case ast.Attribute(value, attribute):
                for owner in self.names_of(value, scope):
                    if type(self._look_up(name := f"{owner}.{attribute}")) is property:
                        yield from self._results(self._enter(f"{name}.fget", [[owner]], {}))
                    else:
                        yield name
                if name := source.dotted_name(node):
                    yield from self._aliases(name, scope)
            case ast.Call(ast.Name("getattr"), [owner, ast.Constant(str(name)), *_]):
                if name.isidentifier():
                    yield from self.names_of(ast.Attribute(owner, name), scope)
            case ast.Call():
                called = self.names_of(node.func, scope)
                yield from self._results(self.callees(node, called, scope))
                yield from filter(None, map(self._stored_result, called))
            case ast.IfExp(_, first, second):
                yield from self.names_of(first, scope) + self.names_of(second, scope)
            case ast.BoolOp(_, values):
                yield from (name for value in values for name in self.names_of(value, scope))

    def _stored_result(self, name: str) -> str:
        """Return a name for the result of calling `name`, such as "Job.<+>" or "get_db.<=>".

        Return "" unless `name` refers to a class or to a cached function without parameters. A
        class also gives "" until follow_new_objects() has been called.
        """
        called = self._look_up(name)
        if issubclass(type(called), type):
            self.has_seen_class = True
            return f"{name}.{source.NEW}" if self._follows_new_objects else ""
        if source.is_cache(called):
            function = self._look_up(f"{name}.__wrapped__")
            if type(function) is FunctionType and not _has_parameters(function.__code__):
                return f"{name}.{source.CACHED}"
        return ""

    def _aliases(self, variable: str, scope: _Scope) -> list[str]:
        """Return the dotted names of the values passed or assigned to `variable` in `scope`."""
        if (scope, variable) not in self._variables:
            names = [name for parameter, name in scope.arguments if parameter == variable]
            # Save the list before it is complete, so that an assignment such as `node = node.next`
            # does not cause endless recursion.
            self._variables[scope, variable] = names
            for value in self._assignments(scope.node).get(variable, ()):
                names += self.names_of(value, scope)
        return self._variables[scope, variable]

    def _nonlocal(self, variable: str, function: str) -> str:
        """Return a name for a global or nonlocal variable of the function named `function`.

        The name normally goes through the function, as in "handle.<log>". However, every name is
        looked up before each ack, which would be slow if many helpers each had their own name for
        one global variable. All helpers but the first therefore share a name that goes through the
        module, as in "@app/jobs.log".

        The first helper keeps the name that goes through the function. That name still finds the
        right variable if the application later replaces `handle` with a function from another
        module.
        """
        name, value = f"{function}.<{variable}>", self._look_up(function)
        if type(value) is not FunctionType or variable in value.__code__.co_freevars:
            return name
        key = function.partition(".")[0], id(value.__globals__), variable
        module = source.module_name(value)
        is_first = self._globals.setdefault(key, name) == name
        return name if is_first or not module else f"{module}.{variable}"

    def _results(self, functions: Iterable[_Scope]) -> Iterator[str]:
        """Yield the dotted names of the values that `functions` may return."""
        for function in functions:
            is_new = function not in self._returned and function.node not in self._active
            if is_new and len(self._returned) < _CALLS_MAX:
                self._active.add(function.node)
                returns = (x for x in ast.walk(function.node) if isinstance(x, ast.Return))
                names = [name for each in returns for name in self.names_of(each.value, function)]
                self._returned[function] = names
                self._active.remove(function.node)
            yield from self._returned.get(function, ())

    def callees(self, call: ast.Call, called: list[str], caller: _Scope) -> Iterator[_Scope]:
        """Yield a scope for each of the application's functions that `call` may run.

        `called` has the dotted names of the expression `call.func`.
        """
        targets = self._targets(call.func, called, caller)
        helpers = [x for x in targets if x[0] and _is_helper(self._look_up(x[0]), self._module)]
        if not helpers:
            return
        # Translate the arguments once for all of `helpers`. Nested calls would otherwise take
        # exponential time.
        known = takewhile(lambda each: not isinstance(each, ast.Starred), call.args)
        passed = [self.names_of(x, caller) for x in known]
        named = {x.arg: self.names_of(x.value, caller) for x in call.keywords if x.arg}
        for name, bound in helpers:
            yield from self._enter(name, [bound, *passed] if bound else passed, named)

    def _targets(
        self, called: ast.AST, names: list[str], caller: _Scope
    ) -> Iterator[tuple[str, list[str]]]:
        """Yield the name of each function that `called` may refer to, and its names for `self`."""
        match called:
            case ast.Attribute(ast.Call(ast.Name("super")), method):
                (own_class,) = self.names_of(ast.Name("__class__"), caller)
                for instance in self.names_of(ast.Name("self"), caller):
                    if index := _definer(self._look_up(instance), self._look_up(own_class), method):
                        name, _ = _unwrap(f"{instance}.<{index}>.{method}", self._look_up)
                        yield name, [instance]
            case _:
                for each in names:
                    name, bound = _unwrap(each, self._look_up)
                    if bound and bound[0].endswith(source.NEW):
                        # The object does not exist yet, and "Job.<+>" refers only to its class.
                        # Bind `self` to all the names of the object, such as the variable in `job =
                        # Job()`, because one of them may refer to the instance by the time of the
                        # ack.
                        suffix = each.removeprefix(bound[0])
                        bound = [x.removesuffix(suffix) for x in names if x.endswith(suffix)]
                    yield name, bound

    def _enter(
        self, name: str, passed: list[list[str]], named: dict[str, list[str]]
    ) -> Iterator[_Scope]:
        """Yield a scope for the function `name` if it belongs to the application.

        `passed` has the dotted names of each positional argument, and `named` has those of each
        keyword argument.
        """
        if _is_helper(function := self._look_up(name), self._module):
            code = function.__code__
            values = dict(zip(code.co_varnames[: code.co_argcount], passed, strict=False)) | named
            parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
            pairs = tuple((each, value) for each in parameters for value in values.get(each, ()))
            variables = frozenset(code.co_varnames + code.co_cellvars)
            yield _Scope(self._definition(code), name, variables, pairs)


def used_by(nodes: Iterable[ast.AST], look_up: LookUp, module: object) -> Resources:
    """Return the names of the files and connections that the syntax trees in `nodes` use.

    `look_up` returns the current value of a dotted name in `nodes`, and `module` is the name of
    their module. The search includes the application's functions that `nodes` call, but a call is
    followed only if the called name already refers to a function.
    """
    imports: set[PendingImport] = set()

    def value_of(name: str) -> object:
        if type(value := look_up(name)) is not PendingImport:
            return value
        imports.add(value)
        return None

    scopes, search = list(map(_Scope, nodes)), _Search(value_of, module)
    outputs, connections = _collect(scopes, search, value_of)
    # Follow the methods of objects that the code creates, as in `Job().run()`, only in a second
    # pass. Such methods can be numerous, and could otherwise exhaust the limits _FUNCTIONS_MAX and
    # _CALLS_MAX before the search reaches the functions that the code calls directly.
    if search.has_seen_class:
        search.follow_new_objects()
        second_pass = _collect(scopes, search, value_of)
        for names, more in zip((outputs, connections), second_pass, strict=True):
            names.update(name for name in more if not _needs_instance(name, value_of))
    # Look up every name, so that value_of() records any lazy import. The search itself skips the
    # names that are only arguments, such as `log` in `print(x, file=log)`.
    for name in outputs | connections:
        value_of(name.removesuffix(buffered_output.OPTIONAL))
    return Resources(outputs, connections, imports)


def _needs_instance(name: str, look_up: LookUp) -> bool:
    """Return whether `name` is an instance attribute that its class lacks, as in "Job.<+>.buffer".

    "Job.<+>" is looked up as the class Job, so such a name never has a value. Looking it up before
    each ack would only waste time.
    """
    kind, is_new, rest = name.removesuffix(buffered_output.OPTIONAL).partition(f".{source.NEW}.")
    if not is_new or rest.startswith("<"):
        return False
    return getattr_static(look_up(kind), rest.partition(".")[0], ...) is ...


def _collect(scopes: list[_Scope], search: _Search, look_up: LookUp) -> tuple[set[str], set[str]]:
    """Return the names of the files and connections that `scopes` and their callees use.

    The calls are followed breadth-first.
    """
    files, connections, pending = set[str](), set[str](), deque(scopes)
    # For each function, the sets of arguments with which it has been examined.
    seen: dict[object, set[object]] = {}
    while pending:
        scope = pending.popleft()
        for node in late_commit.connections_in(scope.node):
            connections.update(search.names_of(node, scope))
        for call, is_optional in _calls_in(scope):
            suffix = buffered_output.OPTIONAL if is_optional else ""
            outputs = search.names_of(buffered_output.output_of(call), scope)
            files.update(output + suffix for output in outputs)
            # Some versions of Python cannot inspect an object whose class is unhashable.
            with suppress(*source.UNREADABLE, TypeError):
                for callee in search.callees(call, search.names_of(call.func, scope), scope):
                    if _add_call(seen, look_up(callee.function), (callee.arguments, is_optional)):
                        pending.append(callee._replace(is_optional=is_optional))
    return files, connections


def _add_call(seen: dict[object, set[object]], function: object, arguments: object) -> bool:
    """Record in `seen` that `function` is called with `arguments`. Return whether that is new.

    Return False, and record nothing, if the call would exceed _FUNCTIONS_MAX, _REPEATS_MAX or
    _CALLS_MAX.
    """
    if (calls := seen.get(function)) is None:
        has_room = len(seen) < _FUNCTIONS_MAX
    else:
        has_room = len(calls) < _REPEATS_MAX and sum(map(len, seen.values())) < _CALLS_MAX
    if is_added := has_room and arguments not in (calls or ()):
        seen.setdefault(function, set()).add(arguments)
    return is_added


def _assignments(function: ast.AST) -> dict[str, list[ast.AST | None]]:
    """Return the expressions that a function assigns to each variable, including defaults."""
    found = defaultdict[str, list[ast.AST | None]](list)
    for node in ast.walk(function):
        if isinstance(node, ast.arguments):
            last_first = reversed(node.posonlyargs + node.args), reversed(node.defaults)
            keywords = zip(node.kwonlyargs, node.kw_defaults, strict=True)
            for parameter, default in *zip(*last_first, strict=False), *keywords:
                found[parameter.arg].append(default)
        elif isinstance(node, ast.Assign | ast.AnnAssign | ast.NamedExpr):
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                found[source.dotted_name(target)].append(node.value)
    return found


def _has_parameters(code: CodeType) -> bool:
    # inspect.signature() would evaluate the annotations, which can raise NameError.
    is_variadic = code.co_flags & (CO_VARARGS | CO_VARKEYWORDS)
    return bool(code.co_argcount or code.co_kwonlyargcount or is_variadic)


def _definer(instance: object, after: object, method: str) -> int:
    """Return the MRO index of the class in which `super(after, instance)` finds `method`.

    Return 0 if no class has the method.
    """
    is_past = False
    for index, kind in enumerate(type(instance).__mro__):
        if is_past and method in vars(kind):
            return index
        is_past |= kind is after
    return 0


def _calls_in(scope: _Scope) -> Iterator[tuple[ast.Call, bool]]:
    """Yield each call in `scope`, and whether the application ignores its I/O errors."""
    # In a helper function, `except Exception` usually surrounds a best-effort write, so it counts
    # as ignoring I/O errors. In the code that was passed to used_by(), `except Exception` does not
    # count, because there it usually surrounds all of the work, whose output must not be lost.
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


def handler_connections(
    handler: object, on_import: Callable[[list[object]], None]
) -> Callable[[], Iterator[object]] | None:
    """Return a function that looks up the connections on which a pool's handler executes SQL.

    Return None if the handler cannot have any. If a lazy import later reveals more connections,
    `on_import` is called with them.
    """

    def look_up(name: str) -> object:
        first, *attributes = name.split(".")
        return source.follow(handler if first == "handler" else source.module(first), attributes)

    module = getattr(handler.func if type(handler) is partial else handler, "__module__", None)
    search = partial(used_by, [ast.Call(ast.Name("handler"), [], [])], look_up, module)

    def hidden_names() -> set[str]:
        return {name for name in used.connections if type(look_up(name)) is PendingImport}

    used = search()
    hidden = hidden_names()

    def connections() -> Iterator[object]:
        nonlocal used, hidden
        if used.is_outdated():
            known = used.connections - hidden
            used = search()
            on_import([late_commit.connection_of(look_up(x)) for x in used.connections - known])
            hidden = hidden_names()
        return (late_commit.connection_of(look_up(name)) for name in used.connections)

    return connections if used.connections or used.imports else None


def _unwrap(name: str, look_up: LookUp) -> tuple[str, list[str]]:
    """Return the dotted name of the function that a call of `name` runs, and that of its `self`.

    The name for `self` is returned in a list, which is empty if the function is not called as a
    method.
    """
    owner, _, attribute = name.rpartition(".")
    value, bound = look_up(name) if name else None, []
    if value is None or issubclass(type(value), type | ModuleType):
        return "", []
    if owner and type(value) is not staticmethod:
        kind = look_up(owner) if owner.endswith(source.NEW) else type(look_up(owner))
        if type(value) is classmethod or value is source.follow(kind, [attribute]):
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


def _is_helper(function: object, caller: object) -> TypeGuard[FunctionType]:
    """Return whether a function belongs to the application that contains the module `caller`.

    An installed library manages its own files and connections, so its functions do not count.
    """
    if type(function) is not FunctionType:
        return False
    module = str(function.__globals__.get("__name__"))
    if not is_application_module(module) or not source.is_function(function.__code__):
        return False
    is_installed = "-packages/" in function.__code__.co_filename
    return not is_installed or module.partition(".")[0] == str(caller).partition(".")[0]
