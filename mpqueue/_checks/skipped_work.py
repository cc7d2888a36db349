"""Detect a task_done() call for a value that its function has skipped in order to stop.

    job = q.get()
    try:
        if stopping:
            break
        handle(job)
    finally:
        q.task_done()

This is the counterpart of `early_exit`, but it does not refuse the code in advance, because the
code is correct for `queue.Queue`. The compiler emits a separate copy of a `finally` clause for each
`break`, `continue` and `return`, so the bytecode offset of the call shows which branch has run.

A sentinel needs no processing, so it never counts as skipped.
"""

import ast
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from types import CodeType, FrameType
from typing import NamedTuple

from mpqueue._checks import source
from mpqueue._checks.background_work import flattened
from mpqueue._checks.code_cache import code_cache
from mpqueue._checks.control_flow import ControlFlow
from mpqueue._checks.early_exit import is_running_test, is_shutdown_test, only_logs
from mpqueue._checks.task_resources import task_queues
from mpqueue.exceptions import UnsettledItem

_EXITS = ast.Break, ast.Continue, ast.Return
_WARNINGS = "warning", "error"  # A branch that skips a value may log it at these levels too.


class _Get(NamedTuple):
    """A get() call whose result is assigned to variables."""

    node: ast.stmt | ast.expr
    variables: list[str]
    path: list[ast.stmt]  # The statements that follow, in the order in which they run.
    in_loop: bool


class Skip(NamedTuple):
    """A branch that ends the work on a value before the value has been used."""

    variables: list[str]  # The variables that hold the result of get(), or its parts.
    sentinel_tests: list[ast.expr]  # The function's tests of them, such as `job == STOP`.
    last: ast.stmt  # The `break`, `continue` or `return` statement.


def skipped_value(frame: FrameType, is_unfinished: Callable[[object], bool]) -> object:
    """Return the value that `frame` has skipped before its task_done() call, or None.

    `is_unfinished` tells whether a value belongs to an unfinished item of the queue. The result is
    `...` if the frame has only parts of the value, as after `name, size = q.get()`.

    Raises:
        UnsettledItem: The loop would go on to skip every other item too.
    """
    if (skip := skips(frame.f_code).get(frame.f_lasti)) is None:
        return None
    values = [source.look_up(frame, name) for name in skip.variables]
    is_empty = all(each is None or (type(each) in (str, bytes) and not each) for each in values)
    if is_empty or any(_is_true(each, frame) for each in skip.sentinel_tests):
        return None
    # Keeping every skipped item in flight could fill the queue and stall join(), so raise instead.
    if isinstance(skip.last, ast.Continue):
        raise UnsettledItem(
            f"the `continue` at {frame.f_code.co_filename}:{skip.last.lineno} skips items during a "
            "shutdown, so task_done() would ack them although they were not processed. Nothing "
            "was acked. Leave the loop with `break`, and do not wait for the remaining items with "
            "join(). To discard them, call purge() once the consumer is closed"
        )
    return values[0] if len(values) == 1 and is_unfinished(values[0]) else ...


def _is_true(test: ast.expr, frame: FrameType) -> bool:
    """Evaluate one of the function's own tests, which it may have skipped. It contains no call."""
    with suppress(Exception):
        code = compile(ast.Expression(test), frame.f_code.co_filename, "eval")
        return bool(eval(code, frame.f_globals, dict(frame.f_locals)))
    return False


@code_cache
def skips(code: CodeType) -> dict[int, Skip]:
    """Map each bytecode offset that runs only after a skip to that skip.

    The result is empty unless the function calls task_done() on one queue and has source code.
    """
    found: dict[int, Skip] = {}
    if "task_done" in code.co_names:
        with suppress(*source.UNREADABLE):
            for get in _gets_in(source.definition(code)):
                # A nested function could use a cell variable without naming it here.
                if not set(get.variables) & set(code.co_cellvars):
                    for skip, test, work in _skips_after(get):
                        offsets = _offsets_after(ControlFlow(code), get.node, test, work)
                        found |= dict.fromkeys(offsets, skip)
    return found


def _gets_in(tree: ast.AST) -> Iterator[_Get]:
    """Yield each get() call whose block or loop calls task_done() on that queue and no other."""
    for parent in ast.walk(tree):
        if not isinstance(body := getattr(parent, "body", None), list):
            continue
        path, in_loop = list(_unnested(body)), isinstance(parent, ast.While | ast.For)
        # A loop's task_done() call can also follow the loop.
        if len(queues := task_queues(parent) or task_queues(tree)) != 1:
            continue
        match parent:
            case ast.For(target, ast.Call(ast.Name("iter")) as call) if _gets_from(call, queues):
                yield _Get(call, _variables(target), path, in_loop)
            case ast.While(test):
                for node in ast.walk(test):
                    if isinstance(node, ast.NamedExpr) and _gets_from(node.value, queues):
                        yield _Get(test, [node.target.id], path, in_loop)
        for index, statement in enumerate(path):
            match statement:
                case ast.Assign([target], value) | ast.AnnAssign(target, _, ast.expr() as value):
                    if _gets_from(value, queues):
                        yield _Get(statement, _variables(target), path[index + 1 :], in_loop)


def _gets_from(value: ast.expr, queues: set[str]) -> bool:
    """Return whether `value` is `q.get()`, or a call such as `await to_thread(q.get)`."""
    call = value.value if isinstance(value, ast.Await) else value
    methods = [call.func, *call.args[:1]] if isinstance(call, ast.Call) else []
    names = {f"{queue}.{name}" for queue in queues for name in ("get", "get_nowait")}
    return any(ast.unparse(each) in names for each in methods)


def _variables(target: ast.expr) -> list[str]:
    parts = getattr(target, "elts", [target])
    return [each.id for each in parts] if all(isinstance(x, ast.Name) for x in parts) else []


def _unnested(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements of `body`, including those in `try` statements and in `with lock:`."""
    for statement in flattened(body):
        match statement:
            case ast.With([ast.withitem(ast.Name() | ast.Attribute(), None)], inner):
                yield from _unnested(inner)
            case _:
                yield statement


def _skips_after(get: _Get) -> Iterator[tuple[Skip, ast.expr, list[ast.stmt]]]:
    """Yield each skip after `get`, with its condition and the statements that it bypasses."""
    names = set(get.variables)
    branches = (each for each in get.path if isinstance(each, ast.If) and _exits(each))
    tests = {part: each for each in branches for part in _parts(each.test)}
    compared = [each for each in tests if _is_sentinel_test(each, names)]
    # A value such as b"reload" needs processing if the loop does some work for it and continues.
    sentinels = [each for each in compared if not _works_and_continues(tests[each].body)]

    def uses(nodes: Iterable[ast.AST]) -> bool:
        return any(_uses(each, names, compared) for each in nodes)

    for index, statement in enumerate(get.path):
        if isinstance(statement, ast.If) and _exits(statement) and not uses([statement.test]):
            test, branch, rest = statement.test, statement.body, statement.orelse
            is_shutdown = is_shutdown_test(test)
            if not isinstance(branch[-1], _EXITS):
                branch, rest, is_shutdown = rest, branch, is_running_test(test)
            # Logging may be the whole work, so only a shutdown flag makes a logged value skipped.
            was_logged = any(_mentions(x, names) for x in get.path[:index] if only_logs(x))
            leaves_loop = get.in_loop and not isinstance(branch[-1], ast.Continue)
            is_sentinel_test = all(each in compared for each in _parts(test))
            is_stop = is_shutdown or (leaves_loop and not (is_sentinel_test or was_logged))
            work = [*rest, *get.path[index + 1 :]]
            if (
                is_stop
                and not uses(x for x in branch if not only_logs(x, _WARNINGS))
                and uses(work)
            ):
                # End at the first use, because later statements include task_done() itself.
                end = next(at for at, each in enumerate(work) if uses([each]))
                yield Skip(get.variables, sentinels, branch[-1]), test, work[: end + 1]
        if uses([statement]):
            return


def _exits(statement: ast.If) -> bool:
    """Return whether a branch of `statement` ends with `break`, `continue` or `return`."""
    return any(isinstance(last, _EXITS) for last in statement.body[-1:] + statement.orelse[-1:])


def _works_and_continues(branch: list[ast.stmt]) -> bool:
    """Return whether `branch` ends with `continue`, and does more than log or call task_done()."""
    *others, last = branch
    return isinstance(last, ast.Continue) and not all(
        only_logs(each, _WARNINGS) or _is_task_done(getattr(each, "value", each)) for each in others
    )


def _is_task_done(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and source.called_name(node) == "task_done"


def _parts(test: ast.expr) -> list[ast.expr]:
    return test.values if isinstance(test, ast.BoolOp) else [test]


def _is_sentinel_test(test: ast.expr, names: set[str]) -> bool:
    """Return whether `test` is a test such as `job == STOP` or `not job` of one of `names`."""
    match test:
        case ast.Compare(ast.Name(name), [ast.Is() | ast.Eq()], [other]):
            effects = ast.Call, ast.Await, ast.NamedExpr, ast.Yield
            return name in names and not any(isinstance(x, effects) for x in ast.walk(other))
        case ast.UnaryOp(ast.Not(), ast.Name(name)):
            return name in names
    return False


def _uses(node: ast.AST, names: set[str], neutral: Iterable[ast.AST]) -> bool:
    """Return whether `node` uses one of `names`, outside logging, task_done() and `neutral`."""
    if _is_task_done(node) or only_logs(node) or node in neutral:
        return False
    is_name = isinstance(node, ast.Name) and node.id in names
    return is_name or any(_uses(each, names, neutral) for each in ast.iter_child_nodes(node))


def _mentions(node: ast.AST, names: set[str]) -> bool:
    return any(isinstance(each, ast.Name) and each.id in names for each in ast.walk(node))


def _offsets_after(
    flow: ControlFlow, get: ast.stmt | ast.expr, test: ast.expr, work: list[ast.stmt]
) -> set[int]:
    """Return the offsets that can be reached from `get` only through `test`, and without `work`."""
    gets, tests, works = flow.within([get]), flow.within([test]), flow.within(work)
    other = flow.reachable(works, gets, raising=True) | flow.reachable(gets, tests, raising=True)
    only = flow.reachable(tests, gets | works) - other - works if works else ()
    # A frame's offset can point into the middle of an instruction.
    return {at for each in only for at in range(each, flow.instructions[each].end_offset, 2)}
