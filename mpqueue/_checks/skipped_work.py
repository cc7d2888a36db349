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
from mpqueue._checks.early_exit import is_shutdown_test, only_logs
from mpqueue.exceptions import UnsettledItem


class Skip(NamedTuple):
    """A branch that ends the work on a value before the value has been used."""

    variable: str  # The variable that holds the result of get().
    last: ast.stmt  # The `break`, `continue` or `return` statement.


def skipped_value(frame: FrameType, is_unfinished: Callable[[object], bool]) -> object:
    """Return the value that `frame` has skipped before its task_done() call, or None.

    `is_unfinished` tells whether a value belongs to an unfinished item of the queue. The value None
    is a sentinel and needs no processing, so it never counts as skipped.

    Raises:
        UnsettledItem: The loop would go on to skip every other item too.
    """
    if (skip := skips(frame.f_code).get(frame.f_lasti)) is None:
        return None
    if (value := source.look_up(frame, skip.variable)) is None or not is_unfinished(value):
        return None
    # Keeping every skipped item in flight could fill the queue and stall join(), so raise instead.
    if isinstance(skip.last, ast.Continue):
        raise UnsettledItem(
            f"the `continue` at {frame.f_code.co_filename}:{skip.last.lineno} skips items during a "
            "shutdown, so task_done() would ack them although they were not processed. Nothing "
            "was acked. Leave the loop with `break`, and do not wait for the remaining items with "
            "join(). To discard them, call purge() once the consumer is closed"
        )
    return value


@code_cache
def skips(code: CodeType) -> dict[int, Skip]:
    """Map each bytecode offset that runs only after a skip to that skip.

    The result is empty if the function does not call task_done(), or has no source code.
    """
    found: dict[int, Skip] = {}
    if "task_done" in code.co_names:
        with suppress(*source.UNREADABLE):
            for skip, get, test, work in _find(source.definition(code), code):
                found |= dict.fromkeys(_offsets_after(ControlFlow(code), get, test, work), skip)
    return found


def _find(
    tree: ast.AST, code: CodeType
) -> Iterator[tuple[Skip, ast.stmt, ast.expr, list[ast.stmt]]]:
    """Yield each skip, with its get() statement, its condition and the statements it bypasses."""
    for parent in ast.walk(tree):
        body = getattr(parent, "body", None)
        path = list(flattened(body)) if isinstance(body, list) else []
        for start, get in enumerate(path):
            match get:
                case ast.Assign([ast.Name(name)], ast.Call(ast.Attribute(_, "get" | "get_nowait"))):
                    # A nested function could use a cell variable without naming it here.
                    if name not in code.co_cellvars:
                        in_loop = isinstance(parent, ast.While | ast.For)
                        for skip, test, work in _skips_in(path[start + 1 :], name, in_loop):
                            yield skip, get, test, work


def _skips_in(
    path: list[ast.stmt], name: str, in_loop: bool
) -> Iterator[tuple[Skip, ast.expr, list[ast.stmt]]]:
    for index, statement in enumerate(path):
        match statement:
            case ast.If(test, [*_, ast.Break() | ast.Return() | ast.Continue() as last] as body):
                if _uses([test], name):
                    return
                leaves_loop = in_loop and not isinstance(last, ast.Continue)
                work = [*statement.orelse, *path[index + 1 :]]
                is_stop = is_shutdown_test(test) or (leaves_loop and not _is_none_test(test))
                if is_stop and not _uses(body, name) and _uses(work, name):
                    # End at the first use, because later statements include task_done() itself.
                    end = next(at for at, each in enumerate(work) if _uses([each], name))
                    yield Skip(name, last), test, work[: end + 1]
        if _uses([statement], name):
            return


def _uses(nodes: Iterable[ast.AST], name: str) -> bool:
    """Return whether `nodes` use a variable, except for logging, `is None` and task_done()."""
    for node in nodes:
        if isinstance(node, ast.Name) and node.id == name:
            return True
        is_done = isinstance(node, ast.Call) and source.called_name(node) == "task_done"
        is_neutral = is_done or only_logs(node) or _is_none_test(node)
        if not is_neutral and _uses(ast.iter_child_nodes(node), name):
            return True
    return False


def _is_none_test(node: ast.AST) -> bool:
    match node:
        case ast.Compare(ast.Name(), [ast.Is()], [ast.Constant(None)]):
            return True
    return False


def _offsets_after(
    flow: ControlFlow, get: ast.stmt, test: ast.expr, work: list[ast.stmt]
) -> set[int]:
    """Return the offsets that can be reached from `get` only through `test`, and without `work`."""
    gets, tests, works = flow.within([get]), flow.within([test]), flow.within(work)
    other = flow.reachable(works, gets, raising=True) | flow.reachable(gets, tests, raising=True)
    only = flow.reachable(tests, gets | works) - other - works if works else ()
    # A frame's offset can point into the middle of an instruction.
    return {at for each in only for at in range(each, flow.instructions[each].end_offset, 2)}
