"""Find the files and database connections that the code between get() and task_done() works with.

This is the counterpart of `block_resources`. The *work* of a function is each loop that calls
task_done() or, if there is no such loop, the whole function.
"""

import ast
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from types import CodeType, FrameType
from typing import NamedTuple

from mpqueue._checks import buffered_output, compressed_output, late_commit, resources, source
from mpqueue._checks.code_cache import code_cache
from mpqueue._checks.lazy_imports import PendingImport

# The state that begin_work() saves for finish_work(), separately for each thread or task:
# - The id() of the frame that last called get().
# - The function from late_commit.commit_check() that checks the frame's connections.
# - Whether no other thread or task was running at the get(). If so, the check includes connections
#   that threads or tasks could share. finish_work() then skips the check if another thread or task
#   is running by that time, because the uncommitted writes could be theirs.
_commit_check: ContextVar[tuple[int, Callable[[], None] | None, bool]] = ContextVar(
    "mpqueue_commit_check", default=(0, None, False)
)


class _Names(NamedTuple):
    """The dotted names of the files and connections that a caller of task_done() may use.

    The lists are cached. A name is removed from its list once it is seen to refer to something
    other than the file or connection that the list is for.
    """

    outputs: list[str]  # The names that the function writes to, as in `log.write()`.
    # The names in the `with` statements around task_done() that may refer to databases.
    entered: list[str]
    connections: list[str]  # The names on which the function executes SQL.
    # The names in the `with` statements around task_done() that may refer to files. They are
    # flushed even if no write to them was found in the source code.
    entered_files: list[str]
    archives: list[str]  # The names that may refer to compressed files that the work writes to.
    sessions: list[str]  # The names of the SQLAlchemy sessions whose methods the work calls.
    imports: list[PendingImport]  # The lazy imports that may hide more files and connections.


def begin_work(frame: FrameType) -> None:
    """Prepare the check for uncommitted writes that finish_work() runs at task_done().

    `frame` is the function that is calling get().
    """
    names = _names_of(frame)
    # A failed attempt may have completed an import.
    if is_outdated := any(map(PendingImport.is_complete, names.imports)):
        names = _cached_names(frame.f_code)[0] = _find_names(frame)
    if not (names.entered or names.connections or names.imports):
        return
    values = {name: source.look_up(frame, name) for name in names.entered + names.connections}
    names.entered[:] = [x for x in names.entered if late_commit.is_database(values.get(x))]
    names.connections[:] = [
        x for x in names.connections if late_commit.may_be_connection(values.get(x))
    ]
    databases = [values[name] for name in names.entered]
    databases += [late_commit.connection_of(values[name]) for name in names.connections]
    if is_outdated:
        late_commit.count_all_changes(databases)
    find_at_end = partial(late_commit.connections_in_caller, frame.f_code, names.connections)
    check = late_commit.commit_check(late_commit.unshared(databases), find_at_end=find_at_end)
    _commit_check.set((id(frame), check, late_commit.is_sequential()))


def finish_work(frame: FrameType, is_last_item: bool) -> bool:
    """Flush the outputs of a function that calls task_done(), and check its transactions.

    `is_last_item` is true if no other item is unfinished. Transactions are checked only in that
    case, because uncommitted writes could otherwise belong to one of the other items.

    Return False if the function's later task_done() calls need no flush or check.

    Raises:
        OSError: A flush failed.
        UnsettledItem: A connection has uncommitted writes, or a compressed file is still open.
    """
    names = _names_of(frame)
    if any(map(PendingImport.is_complete, names.imports)):
        # Update `connections` in place too, because the check from begin_work() uses that list.
        # Add the names in `entered`, because that check omits those that were not imported yet.
        found = _find_names(frame)
        names.connections[:] = found.connections + found.entered
        names = _cached_names(frame.f_code)[0] = found._replace(connections=names.connections)
    if outputs := names.outputs:
        outputs[:] = [each for each in outputs if buffered_output.may_be_file(frame, each)]
        buffered_output.flush(frame, outputs)
    if files := names.entered_files:
        files[:] = [each for each in files if buffered_output.is_file(source.look_up(frame, each))]
        buffered_output.flush(frame, files)
    if names.archives:
        _check_archives(frame, names.archives, is_last_item)
    if names.sessions and is_last_item:
        late_commit.refuse_unflushed([source.look_up(frame, name) for name in names.sessions])
    if names.entered or names.connections:
        owner, check, was_sequential = _commit_check.get()
        # If get() was called in another frame, such as that of a comprehension, begin_work()
        # prepared no check for this frame. Stop checking this function's transactions.
        if owner != id(frame):
            names.entered.clear()
            names.connections.clear()
        elif check and is_last_item and (not was_sequential or late_commit.is_sequential()):
            check()
    return any(names)


def flush_outputs(frame: FrameType) -> None:
    """Flush the files that a caller of `pipeline.forward()` writes to. Raise OSError on failure."""
    if not (cached := _cached_outputs(frame.f_code)):
        found: set[str] = set()
        with suppress(*source.UNREADABLE):
            function = source.definition(frame.f_code)
            look_up, module = partial(source.look_up, frame), frame.f_globals.get("__name__")
            found = resources.used_by([function], look_up, module).outputs
        cached.append(sorted(each for each in found if buffered_output.may_be_file(frame, each)))
    buffered_output.flush(frame, cached[0])


@code_cache
def _cached_outputs(code: CodeType) -> list[list[str]]:
    return []


def _check_archives(frame: FrameType, names: list[str], is_last_item: bool) -> None:
    """Check the open compressed files in `names`, and remove the other names from that list."""
    # A function that finishes several items together may already have begun its next file, so stop
    # checking the files of such a function.
    values = {name: source.look_up(frame, name) for name in names if is_last_item}
    names[:] = [name for name, value in values.items() if compressed_output.is_checkable(value)]
    compressed_output.refuse_unfinished(values[name] for name in names)


def _names_of(frame: FrameType) -> _Names:
    if not (cached := _cached_names(frame.f_code)):
        cached.append(_find_names(frame))
    return cached[0]


@code_cache
def _cached_names(code: CodeType) -> list[_Names]:
    return []


def _find_names(frame: FrameType) -> _Names:
    if "task_done" in (code := frame.f_code).co_names:
        with suppress(*source.UNREADABLE):
            function = source.definition(code)
            work = [loop for loop in _loops_in(function) if task_queues(loop)] or [function]
            look_up, module = partial(source.look_up, frame), frame.f_globals.get("__name__")
            outputs, connections, imports = resources.used_by(work, look_up, module)
            entered = sorted(_entered_in(function))
            imports.update(x for x in map(look_up, entered) if type(x) is PendingImport)
            # If the function calls task_done() on several queues, unfinished writes could belong
            # to another queue's item, so check no connections or compressed files.
            if len(task_queues(function)) > 1:
                return _Names(sorted(outputs), [], [], entered, [], [], list(imports))
            receivers = set().union(*map(source.receivers_in, work))
            sessions = [x for x in receivers if late_commit.is_session(look_up(x))]
            archives = outputs.union(entered, receivers)
            if not late_commit.is_sequential():  # See `compressed_output`.
                archives = set() if any(map(compressed_output.calls_flush, work)) else set(entered)
            fields = outputs, entered, connections, entered, archives, sessions
            return _Names._make([*map(sorted, fields), list(imports)])
    return _Names([], [], [], [], [], [], [])


def _loops_in(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the outermost loops in `node`, except those whose body is a single expression.

    This excludes a loop such as `for _ in batch: q.task_done()`, whose work was done before it.
    """
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.For | ast.AsyncFor | ast.While):
            yield from _loops_in(child)
        elif len(child.body) > 1 or not isinstance(child.body[0], ast.Expr):
            yield child


def _entered_in(function: ast.AST) -> set[str]:
    blocks = (x for x in ast.walk(function) if isinstance(x, ast.With) and task_queues(x))
    entries = (entry for block in blocks for entry in block.items)
    names = {name for entry in entries for name in late_commit.names_in(entry)}
    return names.union(late_commit.names_in_decorators(function))


def task_queues(node: ast.AST) -> set[str]:
    """Return the expressions on which `node` calls task_done(), such as "self.queue"."""
    attributes = (each for each in ast.walk(node) if isinstance(each, ast.Attribute))
    return {ast.unparse(each.value) for each in attributes if each.attr == "task_done"}
