"""Refuse a `with item:` block that can end before its item is processed.

    for item in consumer:
        with item:
            if stopping:
                break
            handle(item.value)

`break` and `return` end a block normally, so this loop would ack an item that it never processed.

`continue`, and `return` in a function that handles one item, usually skip the item on purpose. They
count as early exits only if a shutdown flag controls them.
"""

import ast
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from types import CodeType, FrameType

from mpqueue._checks import source
from mpqueue._checks.code_cache import code_cache
from mpqueue.exceptions import UnsettledItem

type _Loop = ast.For | ast.AsyncFor | ast.While
_LOOPS = ast.For, ast.AsyncFor, ast.While
_NEUTRAL = ast.withitem, ast.Compare, ast.UnaryOp, ast.If, ast.While
_SCOPES = ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Lambda
# The calls that report progress, and the calls that may compute their arguments.
_LOGGERS, _DESCRIBERS = {"print", "debug", "info"}, {"len", "repr", "str", "type"}
_LEAVES_LOOP = (
    "can leave its loop at line {} before it has used its item, which would ack that item. Nothing "
    "was acked. Test the condition after the block"
)
_SKIPS_AT_SHUTDOWN = (
    "skips its item at line {} during a shutdown, which would ack that item without processing it. "
    "Nothing was acked. Test the condition before or after the block"
)
_OR_RELEASE = ", or call item.release() when you skip the item"
# An attribute of another object, such as `account.stopped`, may describe the data instead.
_SHUTDOWN_TEST = re.compile(
    r"""
      (self\.|(\w+\.)+(?=\w+\.is_set))? _? (is_|should_)?
      (stop|stopping|stopped|exit|exiting|shutdown|shutting_down) (_event|_flag|_requested)?
      (\.is_set)? (\(\))?
    | not\ (self\.)? _? (is_|keep_)? running (\.is_set\(\))?
    """,
    re.IGNORECASE | re.VERBOSE,
)
_ONLY_RETURNS = (
    "only returns its item, which would be acked before the caller has processed it. Nothing was "
    "acked. Return the item without a `with` block, and enter it in the caller. To ack an item "
    "before it is processed, use consumer.take()"
)


def refuse_early_exit(frame: FrameType) -> None:
    """Raise UnsettledItem if `frame` is entering a block that can end before its work is done."""
    if problem := early_exits(frame.f_code).get(frame.f_lineno):
        place = f"{frame.f_code.co_filename}:{frame.f_lineno}"
        raise UnsettledItem(f"the `with` block at {place} {problem}")


@code_cache
def early_exits(code: CodeType) -> dict[int, str]:
    """Map each line of a `with` statement that has an early exit to a description of that exit.

    The result is empty if the source code is unavailable.
    """
    found: dict[int, str] = {}
    if source.count_managers(code):
        with suppress(*source.UNREADABLE):
            for block, loop in _blocks_in(tree := source.definition(code), None):
                if problem := _problem(block, loop, tree):
                    entries = (entry.context_expr.lineno for entry in block.items)
                    found |= dict.fromkeys((block.lineno, *entries), problem)
    return found


def _problem(block: ast.With, loop: _Loop | None, tree: ast.AST) -> str:
    """Describe an early exit from `block`, or return "". `tree` is its function or module."""
    # An inbox's block can skip a duplicate, but cannot release its item.
    is_inbox = any(map(_is_once, block.items))
    remedy, duplicates = "" if is_inbox else _OR_RELEASE, _duplicate_branches(block)
    exits = [each for each in _exits(block) if each not in duplicates]
    if loop and (line := _first_before_use(exits, block, loop, tree)):
        return _LEAVES_LOOP.format(line) + remedy
    skips = list(_shutdown_skips(block))
    match block.body:
        case [ast.If(test, _, [])] if is_running_test(test):  # The missing `else` is the exit.
            skips.append(ast.copy_location(ast.Pass(), test))
    if line := _first_before_use(skips, block, loop or tree, tree, at_shutdown=True):
        return _SKIPS_AT_SHUTDOWN.format(line) + remedy
    return _ONLY_RETURNS if _only_returns(block) else ""


def _blocks_in(node: ast.AST, loop: _Loop | None) -> Iterator[tuple[ast.With, _Loop | None]]:
    """Yield each `with` statement in `node`, and the innermost loop around it."""
    if isinstance(node, ast.With):
        yield node, loop
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, (ast.expr, *_SCOPES)):
            is_body = isinstance(node, _LOOPS) and child in node.body
            yield from _blocks_in(child, node if is_body else loop)  # type: ignore[arg-type]


def _only_returns(block: ast.With) -> bool:
    """Return whether `block` is `with consumer.reserve() as item: return item.value` or similar."""
    match block:
        case ast.With(
            [ast.withitem(ast.Call() as call, ast.Name(item))], [ast.Return(ast.expr() as result)]
        ):
            is_copy = source.dotted_name(result) == item or _is_content(result, {item})
            return is_copy and source.called_name(call) == "reserve"
    return False


def _first_before_use(
    exits: list[ast.stmt],
    block: ast.With,
    scope: ast.AST,
    tree: ast.AST,
    *,
    at_shutdown: bool = False,
) -> int:
    """Return the line of the first of `exits` if it precedes the block's use of its item, or 0.

    `scope` is the loop or function that receives the item. `tree` is the enclosing function or
    module. `at_shutdown` is true if a shutdown flag controls the exits. Logging the item or testing
    for a sentinel, as in `item.value is None`, then does not count as a use.
    """
    if not exits:
        return 0
    first = min(exits, key=_start)
    end = first.end_lineno or 0, first.end_col_offset or 0
    names = _item_names(block, scope)
    closures = [x for x in ast.walk(tree) if isinstance(x, _SCOPES) and x is not tree]
    copies = _copies(block, names, tree, closures)
    variables = {name for each in copies for name in _assigned_by(each)}
    if any((names | variables) & _free_names(each) for each in closures):
        return 0
    neutral = [*copies, *filter(_wrapped_item, block.items)]
    copied = {node for each in neutral for node in ast.walk(each)}

    def uses_in(node: ast.AST) -> Iterator[tuple[ast.Name, bool]]:
        yield from (use for use in _uses(node, names) if use[0] not in copied)
        yield from ((name, True) for name in _reads(node) if name.id in variables)

    # A later statement in a `finally` clause or an inner loop can run before the block ends.
    for node in ast.walk(block):
        parts = [node] if isinstance(node, _LOOPS) else getattr(node, "finalbody", [])
        if first in ast.walk(node) and any(use for x in parts for use in uses_in(x)):
            return 0
    # If the exit is in an `else` clause, the body of its `if` statement has not run.
    branches = (x for x in ast.walk(block) if isinstance(x, ast.If) and first in x.orelse)
    skipped = {node for branch in branches for each in branch.body for node in ast.walk(each)}
    uses = list(uses_in(scope))
    earlier = {name for name, _ in uses if _start(name) < end and name not in skipped}
    logged = {node for each in ast.walk(scope) if only_logs(each) for node in ast.walk(each)}
    tested = {node for each in _sentinel_tests(scope) for node in ast.walk(each)}
    if earlier - (logged | tested if at_shutdown else set()):
        return 0
    # If the item was logged before the exit, logging it again is not work that the exit skips.
    inside = set(ast.walk(block)) - earlier - (logged if earlier & logged else set())
    return first.lineno if any(name in inside and is_work for name, is_work in uses) else 0


def only_logs(node: ast.AST, other_methods: Iterable[str] = ()) -> bool:
    """Return whether `node` is a statement that only prints or logs values."""
    methods = {*_LOGGERS, *other_methods}
    match node:
        case ast.Expr(ast.Call() as call) if source.called_name(call) in methods:
            writes_file = any(each.arg == "file" for each in call.keywords)
            inner = (x for each in (*call.args, *call.keywords) for x in ast.walk(each))
            calls = {source.called_name(each) for each in inner if isinstance(each, ast.Call)}
            return not writes_file and calls <= _DESCRIBERS
    return False


def is_shutdown_test(test: ast.expr) -> bool:
    """Return whether `test` is true during a shutdown, judging by the name of a flag in it."""
    if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.Or):
        return any(map(is_shutdown_test, test.values))
    return bool(_SHUTDOWN_TEST.fullmatch(ast.unparse(test)))


def is_running_test(test: ast.expr) -> bool:
    """Return whether `test` is false during a shutdown, as `not stopping` and `running` are."""
    match test:
        case ast.UnaryOp(ast.Not(), operand):
            return is_shutdown_test(operand)
    return is_shutdown_test(ast.UnaryOp(ast.Not(), test))


def _sentinel_tests(tree: ast.AST) -> Iterator[ast.expr]:
    """Yield each comparison that controls an exit, as in `if item.value is None: break`."""
    for node in ast.walk(tree):
        match node:
            case ast.If(test, [*_, ast.Return() | ast.Continue() | ast.Break()]):
                for part in test.values if isinstance(test, ast.BoolOp) else [test]:
                    match part:
                        case ast.Compare(left, [ast.Is() | ast.Eq()]) if source.dotted_name(left):
                            yield left


def _is_once(entry: ast.withitem) -> bool:
    call = entry.context_expr
    return isinstance(call, ast.Call) and source.called_name(call) == "once"


def _tests_freshness(test: ast.expr, block: ast.With) -> bool:
    """Return whether `test` reads `fresh`, if `block` is `with inbox.once(item) as fresh:`."""
    results = {source.dotted_name(each.optional_vars) for each in filter(_is_once, block.items)}
    return any(name.id in results for name in _reads(test))


def _duplicate_branches(block: ast.With) -> set[ast.AST]:
    """Return the nodes of an inbox's block that may run only for duplicates."""
    found: set[ast.AST] = set()
    for node in ast.walk(block):
        if isinstance(node, ast.If) and _tests_freshness(node.test, block):
            branch = node.orelse if isinstance(node.test, ast.Name) else node.body + node.orelse
            found.update(each for statement in branch for each in ast.walk(statement))
    return found


def _wrapped_item(entry: ast.withitem) -> str:
    """Return the variable that `entry` passes to `Inbox.once()` or `Traced.process()`, or ""."""
    match entry.context_expr:
        case ast.Call(ast.Attribute(_, "once" | "process"), [ast.Name(item)]):
            return item
    return ""


def _copies(
    block: ast.With, names: set[str], tree: ast.AST, closures: Sequence[ast.AST]
) -> list[ast.Assign]:
    """Return the statements that only copy the item's content, such as `job = item.value`.

    Such a statement does no work, so the uses of its variables count instead. A statement is
    omitted if code after the block can read those variables, because that code may do the work.
    It is also omitted if an `except` clause covers it, because an error can reveal a sentinel.
    """
    hidden = {node for each in (block, *closures) for node in ast.walk(each)}
    visible = {name.id for name in _reads(tree) if name not in hidden}
    declarations = (x for x in ast.walk(tree) if isinstance(x, ast.Global | ast.Nonlocal))
    visible.update(name for each in declarations for name in each.names)
    guarded = (x.body for x in ast.walk(block) if isinstance(x, ast.Try) and x.handlers)
    tested = {node for body in guarded for each in body for node in ast.walk(each)}
    return [
        node
        for node in ast.walk(block)
        if isinstance(node, ast.Assign) and node not in tested and _is_content(node.value, names)
        if (assigned := _assigned_by(node)) and not assigned & visible
    ]


def _is_content(value: ast.expr, names: set[str]) -> bool:
    """Return whether `value` only reads or decodes the content of an item in `names`."""
    match value:
        case ast.Attribute(ast.Name(name), "value" | "body" | "headers"):
            return name in names
        case ast.Subscript(inner, ast.Constant()) | ast.Call(ast.Attribute(inner, "decode")):
            return _is_content(inner, names)
        case ast.Call(ast.Attribute(ast.Name("json"), "loads"), [inner]):
            return _is_content(inner, names)
    return False


def _assigned_by(statement: ast.Assign) -> set[str]:
    """Return the variables that `statement` assigns, or an empty set if it has another target."""
    targets = [x for each in statement.targets for x in getattr(each, "elts", [each])]
    variables = [each.id for each in targets if isinstance(each, ast.Name)]
    return set(variables) if len(variables) == len(targets) else set()


def _reads(tree: ast.AST) -> Iterator[ast.Name]:
    return (x for x in ast.walk(tree) if isinstance(x, ast.Name) and isinstance(x.ctx, ast.Load))


def _item_names(block: ast.With, scope: ast.AST) -> set[str]:
    """Return the variables that may be the block's item. If `scope` is a loop, it assigns them."""
    entered: list[str] = []
    for entry in block.items:
        called = getattr(getattr(entry.context_expr, "func", None), "attr", "")
        if isinstance(entry.context_expr, ast.Name) or called.startswith("reserve"):
            entered += map(source.dotted_name, (entry.context_expr, entry.optional_vars))
        elif item := _wrapped_item(entry):
            entered.append(item)
    if not isinstance(loop := scope, _LOOPS):
        return set(entered)
    # In `for item, value in pairs:`, the other variable may have been derived from the item.
    is_counted = source.dotted_name(getattr(getattr(loop, "iter", 0), "func", None)) == "enumerate"
    return {
        node.id
        for parent in ast.walk(loop)
        if is_counted or not isinstance(parent, ast.Tuple)
        for node in ast.iter_child_nodes(parent)
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) and node.id in entered
    }


def _uses(tree: ast.AST, names: set[str]) -> Iterator[tuple[ast.Name, bool]]:
    """Yield each use of `names` in `tree`, and whether that use can access the item's content.

    Entering the item, reading its `seq` and a test such as `item is None` are not uses.
    """
    for parent in ast.walk(tree):
        attribute = parent.attr if isinstance(parent, ast.Attribute) else None
        if attribute == "seq" or isinstance(parent, _NEUTRAL):
            continue
        for node in ast.iter_child_nodes(parent):
            if isinstance(node, ast.Name) and node.id in names and isinstance(node.ctx, ast.Load):
                yield node, attribute in (None, "value", "body", "headers")


def _exits(node: ast.AST, in_inner_loop: bool = False) -> Iterator[ast.stmt]:
    """Yield each statement in `node` that ends the enclosing loop."""
    if isinstance(node, ast.Return) or (isinstance(node, ast.Break) and not in_inner_loop):
        yield node
    elif not isinstance(node, _SCOPES):
        for child in ast.iter_child_nodes(node):
            yield from _exits(child, in_inner_loop or isinstance(node, _LOOPS))


def _shutdown_skips(block: ast.With | ast.Try) -> Iterator[ast.stmt]:
    """Yield the last statement of each branch such as `if stopping: return`."""
    for statement in block.body:
        match statement:
            case ast.With() | ast.Try():
                yield from _shutdown_skips(statement)
            case ast.If(test, [*_, ast.Return() | ast.Continue() | ast.Break() as last]):
                if is_shutdown_test(test):
                    yield last


def _free_names(scope: ast.AST) -> set[str]:
    """Return the variables that a function or class reads but does not assign."""
    read, assigned = set[str](), {x.arg for x in ast.walk(scope) if isinstance(x, ast.arg)}
    for node in ast.walk(scope):
        if isinstance(node, ast.Name):
            (read if isinstance(node.ctx, ast.Load) else assigned).add(node.id)
    return read - assigned


def _start(node: ast.stmt | ast.expr) -> tuple[int, int]:
    return node.lineno, node.col_offset
