"""Refuse to enter a `with item:` block that only starts background work.

The block `with item: executor.submit(handle, item.value)` would ack the whole backlog at once, and
a crash would then lose every job that was waiting in the executor.

A block that does anything else may be correct. It may wait for the result, or save the item and
then start optional work. This module therefore reads the block's source code, and refuses the block
only if every other statement in it is bookkeeping, such as logging. The same rule applies to the
statements between get() and task_done(), and to the handler of a worker pool.
"""

import ast
import dis
import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from math import inf
from types import CodeType, FrameType, FunctionType, MethodType

from mpqueue._checks import lazy_imports, source
from mpqueue._checks.code_cache import code_cache
from mpqueue._checks.source import called_name
from mpqueue._util.loaded import loaded_classes
from mpqueue.exceptions import UnsettledItem

# A "starter" is a function or class that starts work without waiting for it. These are their names.
_COROUTINE_STARTERS = {"create_task", "ensure_future", "run_coroutine_threadsafe", "gather"}
_STARTERS = _COROUTINE_STARTERS | {
    *("submit", "apply_async", "map_async", "starmap_async", "run_in_executor"),
    *("start_soon", "Thread", "Timer", "Process", "call_in_thread", "spawn", "spawn_later"),
    *("deferToThread", "deferToThreadPool", "callInThread", "spawn_callback", "add_callback"),
}
# These methods count as starting background work if the call is the block's last statement and its
# result is discarded. map() counts only for a `concurrent.futures` executor, because Pool.map()
# waits for the work.
_MAPS = {"map", "imap", "imap_unordered"}
# A function that is named in _STARTERS or _MAPS counts as starting background work only if one of
# these packages defines it, or if it is a method of an event loop. A method from another package,
# such as Celery's apply_async(), may store the job durably before it returns.
_PACKAGES = {
    *("concurrent", "multiprocessing", "threading"),
    *("asyncio", "trio", "anyio", "twisted", "tornado", "distributed", "gevent"),
}
# The calls that return the current event loop. A method in _STARTERS that is called on such a loop,
# as in `get_running_loop().create_task()`, need not be defined in _PACKAGES, because another
# package such as uvloop may implement the loop.
_LOOP_GETTERS = "get_running_loop()", "get_event_loop()", "IOLoop.current()"
# The names of "bookkeeping" calls, which neither process an item nor wait for a result. A block
# with only these calls and background work is refused.
_BOOKKEEPING = {
    *("debug", "info", "warning", "error", "format"),
    *("len", "str", "int", "bytes", "loads", "decode", "Path", "partial"),
    *("monotonic", "perf_counter"),
}
# These calls count as bookkeeping too, but only if they use the task, future or thread that runs
# the background work, as in `tasks.add(task)`.
_TRACKING = {
    *("append", "add", "add_done_callback", "start"),
    *("addCallback", "addCallbacks", "addErrback", "addBoth"),
}
_LAZY = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_MAY_WAIT = (ast.Await, ast.AsyncFor, ast.AsyncWith, ast.With, ast.While, ast.Yield, ast.YieldFrom)


def refuse_background_work(frame: FrameType) -> None:
    """Raise UnsettledItem if `frame` is entering a block that only starts background work."""
    blocks = candidate_blocks(frame.f_code)
    if starter := _starter_at(frame, blocks):
        raise UnsettledItem(
            f"the `with` block at {frame.f_code.co_filename}:{frame.f_lineno} calls {starter}() "
            "without waiting for the result, so it would ack unfinished work. Nothing was acked. "
            "Wait for the result inside the block, or pass the item itself to the thread or task "
            "and move `with item:` there. To run jobs in several processes, use mpqueue.WorkerPool"
        )


def _starter_at(frame: FrameType, candidates: dict[int, list[str]]) -> str | None:
    """Return the name of a call that starts background work in the block at the frame's line.

    `candidates` maps line numbers to the names of calls that look like background work in the
    source code, as in `{12: ["pool.submit"]}`. This function looks up the current line's names in
    `frame` to see what they really refer to.

    If every one of those calls starts background work, return the first name. If any does not,
    return None and remove the block from `candidates`. Also return None if the line has no names.
    """
    if not (names := candidates and candidates.get(frame.f_lineno)):
        return None
    if all(_is_starter(partial(source.look_up, frame), name) for name in names):
        return names[0]
    # At least one of the calls does not start background work, so the block may ack. Looking up the
    # names is slow, so do not check this block again.
    for line in [line for line, each in candidates.copy().items() if each is names]:
        candidates.pop(line, None)
    return None


@code_cache
def candidate_blocks(code: CodeType) -> dict[int, list[str]]:
    """Find the `with` blocks that appear to do nothing but start background work.

    The result maps each block's line number to the names of the calls that start the work, such as
    "self.pool.submit". It is empty if the source code is unavailable.
    """
    if not (_mentions_starter(code) or _returns_in_block(code)):
        return {}
    with suppress(*source.UNREADABLE):
        return _find_blocks(source.definition(code), code)
    return {}


def refuse_early_task_done(frame: FrameType) -> None:
    """Raise UnsettledItem if `frame` calls task_done() after only starting background work."""
    if starter := _starter_at(frame, _candidate_calls(frame.f_code)):
        raise UnsettledItem(
            f"the task_done() call at {frame.f_code.co_filename}:{frame.f_lineno} follows "
            f"{starter}() without waiting for the result, so it would ack unfinished work. "
            "Nothing was acked. Call task_done(value) in the thread or task that does the work"
        )


@code_cache
def _candidate_calls(code: CodeType) -> dict[int, list[str]]:
    """Find the task_done() calls that may be reached after only starting background work.

    The result maps the line number of each task_done() call to a list of the calls that start the
    work, such as ["pool.submit"]. A list is empty if the code after get() may do other work too.
    """
    with suppress(*source.UNREADABLE):
        nodes = (
            ast.walk(source.definition(code))
            if _mentions_starter(code) or code.co_exceptiontable
            else ()
        )
        bodies = (body for node in nodes if isinstance(body := getattr(node, "body", 0), list))
        return dict(each for body in bodies for each in _early_calls(body))
    return {}


def _early_calls(body: list[ast.stmt]) -> Iterator[tuple[int, list[str]]]:
    """Yield `(line, names)` for each task_done() call in `body` that follows a get().

    `names` lists the calls between the two that appear to start background work. It is empty if
    the statements between them may do any other work.

    For `try: return f(...)` with `finally: q.task_done()`, yield `(line, ["f"])` even without a
    get(), because `f` may be a coroutine function.
    """
    path = list(flattened(body))
    for start, first in enumerate(path):
        match first:
            case ast.Assign([value], ast.Call(ast.Attribute(queue, "get" | "get_nowait"))):
                done = f"{ast.unparse(queue)}.task_done"
                calls = f"{done}()", f"{done}({ast.unparse(value)})"
                for end, last in enumerate(path[start:], start):
                    if isinstance(last, ast.Expr) and ast.unparse(last) in calls:
                        block = ast.With([ast.withitem(value)], path[start + 1 : end])
                        yield last.lineno, _only_starters(block)
    for statement in body:
        match statement:
            # A decorator may contain `try: return f(...)` and `finally: q.task_done()`. If `f` is a
            # coroutine function, the call only creates a coroutine, so the work has not begun.
            case ast.Try(
                [ast.Return(ast.Call(function))],
                finalbody=[ast.Expr(ast.Call(ast.Attribute(_, "task_done"))) as last],
            ):
                yield last.lineno, [ast.unparse(function)]


def flattened(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements of `body`, including those in `try`, `else` and `finally` clauses."""
    for statement in body:
        match statement:
            # These `except` clauses run only if get() fails, so they cannot process an item.
            case ast.Try([ast.Assign(_, ast.Call(ast.Attribute(_, "get" | "get_nowait"))) as get]):
                yield from flattened([get, *statement.orelse, *statement.finalbody])
            case ast.Try(tried, handlers, orelse, finalbody):
                yield from flattened(tried)
                # Include the `except` clauses, because one of them may process the item.
                yield ast.Try([], handlers, [], [])
                yield from flattened(orelse + finalbody)
            case _:
                yield statement


def refuse_background_handler(handler: Callable[..., object]) -> None:
    """Raise TypeError if a pool's handler only starts background work and returns nothing."""
    function = handler.__func__ if type(handler) is MethodType else handler
    if type(function) is not FunctionType or not _mentions_starter(code := function.__code__):
        return
    variables, parameters = dict(function.__globals__), list(code.co_varnames[: code.co_argcount])
    variables.update(dict.fromkeys(code.co_varnames + code.co_cellvars + code.co_freevars))
    if type(handler) is MethodType and parameters:
        variables[parameters.pop(0)] = handler.__self__

    def look_up(name: str) -> object:
        first, *attributes = name.split(".")
        return source.follow(lazy_imports.variable(variables, first), attributes)

    names = _handler_starters(code, parameters[0]) if parameters else []
    if names and all(_is_starter(look_up, name) for name in names):
        raise TypeError(
            f"it calls {names[0]}() without waiting for the result, so each item would be acked "
            "before its work is done. Do the work in the handler, or wait for the result"
        )


def _handler_starters(code: CodeType, parameter: str) -> list[str]:
    """Return the names of the calls with which a pool's handler starts background work.

    `parameter` is the name of the handler's parameter for the item's value. The result is empty if
    the handler may do other work or return a value, or if its source code is unavailable.
    """
    with suppress(*source.UNREADABLE):
        for node in ast.walk(source.definition(code)):
            if not isinstance(node, ast.FunctionDef) or node.lineno != code.co_firstlineno:
                continue
            # Allow a handler that returns a value. The value may be a future, and the pool waits
            # for a returned future before it acks.
            if not any(isinstance(each, ast.Return) and each.value for each in ast.walk(node)):
                return _only_starters(ast.With([ast.withitem(ast.Name(parameter))], node.body))
    return []


def _mentions_starter(code: CodeType) -> bool:
    names = code.co_names + code.co_varnames + code.co_freevars
    return not (_STARTERS | _MAPS).isdisjoint(names)


def _returns_in_block(code: CodeType) -> bool:
    """Return whether the code may have `return VALUE` inside a `with` block.

    This is a quick test of the bytecode. Such a statement compiles to a call or a variable load
    that is directly followed by a SWAP instruction.
    """
    names = (each.opname for each in dis.get_instructions(code))
    return any(a.startswith(("CALL", "LOAD_FAST")) and b == "SWAP" for a, b in pairwise(names))


def _find_blocks(tree: ast.AST, code: CodeType) -> dict[int, list[str]]:
    lines = {line for _, _, line in code.co_lines() if line}
    return {
        line: names
        for node in ast.walk(tree)
        # Skip `with item, executor:` and the like. The second manager may wait for the work.
        if isinstance(node, ast.With) and len(node.items) == 1
        # Depending on the Python version, the frame that calls __enter__() reports either the line
        # of the `with` keyword or that of the context manager, so record both.
        if (entries := lines & {node.lineno, node.items[0].context_expr.lineno})
        if (names := _only_starters(node))
        for line in entries
    }


def _only_starters(block: ast.With) -> list[str]:
    """Return the names of the calls in `block` that start background work, such as "pool.submit".

    Return an empty list if the block may also process the item itself or wait for the work.
    """
    match block.items[0], block.body:
        # In an inbox's block, `if fresh:` does not make the work optional.
        case (
            ast.withitem(ast.Call(ast.Attribute(_, "once")), ast.Name(fresh)),
            [ast.If(ast.Name(tested), body, [])],
        ) if fresh == tested:
            block = ast.With([ast.withitem(block.items[0].context_expr)], body)
    nodes = [node for statement in block.body for node in _evaluated(statement)]
    starters = [
        node for node in nodes if isinstance(node, ast.Call) and called_name(node) in _STARTERS
    ]
    match block.body[-1:]:
        case [ast.Expr(ast.Call() as call)] if called_name(call) in _MAPS:
            starters.append(call)
        # If `f` is a coroutine function, `return f(...)` also leaves the block before the work is
        # done. The source code does not show what `f` is, so _is_starter() checks that later.
        case [ast.Return(ast.Call() as call)] if not starters:
            starters.append(call)
        case [ast.Return(ast.Name(result))] if not starters:
            for statement in block.body:
                match statement:
                    case ast.Assign([ast.Name(name)], ast.Call() as call) if name == result:
                        starters.append(call)
    # In `create_task(handle(value))`, the inner call only creates a coroutine.
    coroutines = [
        arg
        for call in starters
        if called_name(call) in _COROUTINE_STARTERS
        for arg in (call.args if called_name(call) == "gather" else call.args[:1])
    ]
    item = block.items[0].optional_vars or block.items[0].context_expr
    match block.items[0].context_expr:
        # In `with traced.process(item):` and `with inbox.once(item):`, the item is the argument.
        case ast.Call(ast.Attribute(_, "process" | "once"), [argument]):
            item = argument
    uses_item = _dependency_test([item], nodes)
    uses_result = _dependency_test(starters, nodes)
    # `logged_at` is the line of the first expression statement that uses the item but not the
    # background work, such as a logging call. For some items, logging may be all the processing
    # that is needed. For example, a block may log the item, run `if not urgent: continue`, and then
    # submit an alert. The background work is optional there, so the block is allowed. A `continue`,
    # `break` or `return` that comes before the logging is assumed to skip invalid input, and does
    # not make the background work optional.
    statements = (each for each in block.body if isinstance(each, ast.Expr))
    logged_at = next((x.lineno for x in statements if uses_item(x) and not uses_result(x)), inf)

    def is_bookkeeping(node: ast.AST) -> bool:
        match node:
            case ast.Call(func=ast.Name("print")):
                # A plain print() is assumed to be a log message. If it prints the item and has a
                # keyword argument such as `file`, it may be how the block processes the item.
                return not (node.keywords and uses_item(node))
            case ast.Call(func=ast.Attribute(owner, "get")):
                may_be_result = isinstance(owner, ast.Subscript) or uses_result(owner)
                return uses_item(owner) and not may_be_result
            case ast.Call(func=ast.Attribute(_, "exception")):
                # Logger.exception(message) only logs, whereas Future.exception() waits for the
                # work. Tell them apart by the argument and by the object that is called.
                return bool(node.args) and not uses_result(node.func)
            case ast.Call(func=ast.Attribute(_, "acquire"), args=[]):
                # An acquire() before the work is started only limits the number of pending jobs. An
                # acquire() after that point may be waiting for the work to finish.
                return node.lineno < starters[0].lineno
            case ast.Call() if _gets_loop(node):
                return True
            case ast.Call():
                name = called_name(node)
                return name in _BOOKKEEPING or (name in _TRACKING and uses_result(node))
            case ast.Assign():
                # An assignment such as `shelf[key] = value` may store the item, which counts as
                # processing it.
                return all(map(_is_variable, node.targets)) or uses_result(node)
            case ast.AugAssign() | ast.AnnAssign():
                return _is_variable(node.target) or not uses_item(node)
            case ast.comprehension(ifs=[_, *_]) if logged_at <= node.iter.lineno:
                return False
            # A loop over the item's data, as in `for part in item.value`, neither processes the
            # item nor waits. Any other loop may be waiting for the work to finish.
            case ast.For() | ast.comprehension():
                return uses_item(node.iter) and not uses_result(node.iter)
            case ast.If() | ast.IfExp() | ast.BoolOp() | ast.Match() | ast.ExceptHandler():
                # Background work that is started conditionally, such as an alert, may be optional.
                # A branch that contains such work, or uses its result, therefore makes the block
                # acceptable.
                return not uses_result(node)
            case ast.Continue() | ast.Break() | ast.Return():
                return uses_result(node) or not logged_at < node.lineno < starters[-1].lineno
        return not isinstance(node, (ast.Delete, *_MAY_WAIT))

    others = (node for node in nodes if node not in starters and node not in coroutines)
    if any(map(uses_item, starters)) and all(map(is_bookkeeping, others)):
        return [_dotted_name(call, nodes) for call in starters]
    return []


def _gets_loop(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and ast.unparse(node).endswith(_LOOP_GETTERS)


def _dotted_name(call: ast.Call, nodes: list[ast.AST]) -> str:
    """Return the dotted name of the function that `call` calls, such as "self.pool.submit".

    The name is looked up before the block runs, when the block's own variables are not set yet. If
    the block contains `loop = get_event_loop()`, "loop.f" therefore becomes "get_event_loop().f".
    """
    name = ast.unparse(call.func)
    owner, _, method = name.rpartition(".")
    for node in nodes:
        match node:
            case ast.Assign([ast.Name(variable)], value) if variable == owner and _gets_loop(value):
                return f"{ast.unparse(value)}.{method}"
    return name


def _dependency_test(
    sources: Sequence[ast.expr], nodes: list[ast.AST]
) -> Callable[[ast.AST], bool]:
    """Return a function that tests whether a syntax tree uses one of the expressions in `sources`.

    The dependency can be indirect, through a variable that is assigned in `nodes`.
    """
    known = set(map(ast.unparse, sources))

    def depends(parent: ast.AST) -> bool:
        kinds = ast.Name, ast.Attribute, ast.Call
        return any(isinstance(n, kinds) and ast.unparse(n) in known for n in ast.walk(parent))

    for node in nodes:
        match node:
            case ast.Assign([target], value) | ast.For(target, value) if depends(value):
                known.update(map(ast.unparse, getattr(target, "elts", [target])))
    return depends


def _evaluated(node: ast.AST) -> list[ast.AST]:
    """Return `node` and its descendants, except for the bodies of lambdas, which run later."""
    children = () if isinstance(node, ast.Lambda) else ast.iter_child_nodes(node)
    return [node, *(each for child in children for each in _evaluated(child))]


def _is_variable(target: ast.expr) -> bool:
    return not any(isinstance(node, ast.Attribute | ast.Subscript) for node in ast.walk(target))


def _is_starter(look_up: Callable[[str], object], name: str) -> bool:
    """Return whether a call of the dotted `name` returns before its work is done.

    That is the case for two kinds of names:

    - The last part is in _STARTERS or _MAPS, as in "pool.submit", and the name refers to a method
      of an event loop or to code in _PACKAGES.
    - The last part is in neither set, and the name refers to a coroutine or generator function.

    `look_up` returns the value of a dotted name.
    """
    prefix, _, last = name.rpartition(".")
    if last in _STARTERS and prefix.endswith(_LOOP_GETTERS):
        return True
    # A lazy import can be completed here, because the code does nothing but make this call.
    value = lazy_imports.import_and_look_up(look_up, name)
    owner = prefix and look_up(prefix)
    if last not in _STARTERS | _MAPS:
        return type(value) is FunctionType and bool(value.__code__.co_flags & _LAZY)
    if issubclass(type(owner), loaded_classes("asyncio.AbstractEventLoop")):
        return True
    # Unwrap a function that OpenTelemetry has instrumented with a wrapper from the `wrapt` package.
    # Compare class names, because some tools bundle their own copy of that package.
    while type(value).__name__ in ("FunctionWrapper", "BoundFunctionWrapper"):
        value = getattr(value, "__wrapped__", None)
    is_code = issubclass(type(value), FunctionType | MethodType | type)
    # map() counts only for a `concurrent.futures` executor, because multiprocessing's Pool.map()
    # waits for the results.
    packages = {"concurrent"} if last == "map" else _PACKAGES
    return is_code and str(value.__module__).partition(".")[0] in packages
