"""Find the database connections and files that a `with item:` block works with.

The names come from the source code: from the `with` statements around and inside the block, and
from the calls that execute SQL or write, which `resources` finds. Before the item is acked,
`late_commit` checks the connections and `buffered_output` flushes the files.
"""

import ast
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import pairwise, takewhile
from types import CodeType, FrameType

from mpqueue._checks import (
    buffered_output,
    compressed_output,
    late_commit,
    private_connections,
    resources,
    source,
    uncommitted,
)
from mpqueue._checks.call_stack import frame_of, is_application
from mpqueue._checks.code_cache import code_cache

# A call such as `consumer.reserve()`, `traced.process(item)` or `inbox.once(item)` in a `with`
# statement enters an item. It is recognized if the method's name starts with one of these prefixes.
_ITEM_METHODS = "reserve", "process", "once"


@dataclass
class _Block:
    """A `with` statement that may enter an item, and the dotted names in and around it.

    The names, such as "self.db", are looked up later to find files and database connections.
    """

    # The dotted names in the context managers of the enclosing `with` statements in the same
    # function.
    outer: list[str]
    own: list[str]  # The dotted names in this statement's context managers, in order.
    inner: list[str]  # The names in `own`, plus those in the nested `with` statements.
    node: ast.With
    function: ast.AST  # The function or module that contains `node`.
    # The names in `outer` that are bound with `as`, such as `db` in `with connect() as db:`.
    opened: frozenset[str]
    # watch_resources() fills in the remaining fields when the statement first runs.
    used: resources.Resources | None = None
    files: set[str] | None = None  # The names that may refer to buffered files.
    archives: list[str] = field(default_factory=list)  # The names of compressed files to check.
    sessions: list[str] = field(default_factory=list)  # The names of SQLAlchemy sessions to check.
    has_databases: bool = True
    private: set[str] | None = None  # The names that may refer to private connections.
    # The names that may refer to a connection when the block ends. A name that has no value yet is
    # included, because the block may open a connection and assign it to that name.
    connections: list[str] = field(default_factory=list)

    def unexamined(self) -> _Block:
        """Return a copy without the results of watch_resources()."""
        return _Block(self.outer, self.own, self.inner, self.node, self.function, self.opened)

    @cached_property
    def may_ack(self) -> bool:
        """Whether the block contains an explicit ack."""
        return any(getattr(node, "attr", "") in ("ack", "ack_many") for node in ast.walk(self.node))

    @cached_property
    def variables(self) -> set[str]:
        """The variables that the block refers to."""
        return {node.id for node in ast.walk(self.node) if isinstance(node, ast.Name)}

    @cached_property
    def bound(self) -> frozenset[str]:
        """The names that this statement and the enclosing ones bind with `as`."""
        return self.opened.union(source.dotted_name(x.optional_vars) for x in self.node.items)

    @cached_property
    def calls_flush(self) -> bool:
        """Whether the block flushes any file itself."""
        return compressed_output.calls_flush(self.node)


def watch_resources(frame: FrameType) -> None:
    """Arrange to flush a block's files and check its transactions before its item is acked.

    `frame` is the frame that is entering the `with item:` block.
    """
    if not (blocks := nested_blocks(frame.f_code)):
        return
    if (block := blocks.get(line := frame.f_lineno)) is None:
        return
    if block.used and block.used.is_outdated():  # A failed attempt may have completed an import.
        blocks[line] = block = block.unexamined()
        late_commit.count_all_changes(_possible_databases(frame, block))
    values = _possible_databases(frame, block) if block.has_databases or block.connections else []
    # A calling function may have begun a Django transaction, which the block's names do not show.
    enclosing = late_commit.open_in_django() if block.has_databases else []
    # Compute `has_databases` before the connections that other threads or tasks may be using are
    # removed from `values`. The result is cached for later runs of this block, and by then those
    # threads or tasks may have ended.
    has_databases = any(map(late_commit.is_database, values + enclosing))
    if (files := block.files) is None:
        block.has_databases, block.connections = has_databases, _possible_connections(frame, block)
        block.archives, block.sessions = _archives(frame, block), _sessions(frame, block)
        files = block.files = _possible_files(frame, block)
    if has_databases and not late_commit.is_sequential():
        enclosing += _entered_before_item(frame, block) + _private_among(values, frame, block)
        values = late_commit.unshared(values)
    check = None
    if has_databases or block.connections:
        find_at_end = _finder(frame, block.connections)
        check = late_commit.commit_check(
            values, may_ack=block.may_ack, find_at_end=find_at_end, always=enclosing
        )
    actions = [check] if check else []
    if block.sessions:
        sessions = [source.look_up(frame, name) for name in block.sessions]
        actions.append(partial(late_commit.refuse_unflushed, sessions))
    if files:
        actions.insert(0, partial(buffered_output.flush_in_caller, frame.f_code, files))
    for name in block.archives:
        file = source.look_up(frame, name)
        # Another thread or task could write to the file, unless the block itself refers to it.
        is_own = name in block.variables and name in block.bound and not block.calls_flush
        if (is_own or late_commit.is_sequential()) and compressed_output.is_checkable(file):
            actions.append(compressed_output.write_check(file))
    if _used_by(frame, block).imports:
        actions.append(partial(_check_imported, frame.f_code, blocks, line, block))
    if actions:
        uncommitted.before_ack(frame, actions)
    if actions or block.has_databases or block.archives:
        return
    # This block uses no file or database. Looking up names is slow, so remove the block from the
    # cache of blocks to check. Two other kinds of `with` statements need no check either, and are
    # removed too. One encloses this block or is nested in it, and writes to or executes SQL on only
    # the names that this block does (`covered`). The other has only context managers that are known
    # not to be items.
    used, last_line = _used_by(frame, block), block.node.end_lineno or line
    for first_line, each in blocks.copy().items():
        overlaps = first_line <= last_line and line <= (each.node.end_lineno or first_line)
        covered = overlaps and used.includes(each.used or _search(frame, each))
        unknown = any(source.look_up(frame, name) is None for name in each.own)
        may_enter_item = unknown or any(_is_item(frame, name) for name in each.own)
        if covered or not may_enter_item:
            blocks.pop(first_line, None)


def before_commit(frame: FrameType, exempt: Container[int]) -> Callable[[], None]:
    """Return a function to call before the commit of the inbox block that `frame` is entering.

    An inbox block is a statement such as `with inbox.once(item):`. The returned function flushes
    the block's files, and raises OSError if a flush fails. It raises UnsettledItem if the block has
    left uncommitted writes on a connection that the inbox does not commit.

    `exempt` has the id() of each connection that an inbox commits.
    """
    blocks = _blocks_of(frame.f_code) if is_application(frame) else {}
    if (block := blocks.get(frame.f_lineno)) is None:
        return lambda: None
    values = late_commit.unshared(_possible_databases(frame, block))
    find_at_end = _finder(frame, _possible_connections(frame, block))
    enclosing = late_commit.open_in_django() + _entered_before_item(frame, block)
    check = late_commit.commit_check(values, exempt, find_at_end=find_at_end, always=enclosing)
    files = _possible_files(frame, block) if block.files is None else block.files
    block.files = files

    line = frame.f_lineno

    def finish() -> None:
        buffered_output.flush(frame, files)
        if check:
            check()
        _check_imported(frame.f_code, blocks, line, block, exempt)

    return finish


def _check_imported(
    code: CodeType, blocks: dict[int, _Block], line: int, block: _Block, exempt: Container[int] = ()
) -> None:
    """Flush and check the resources that `block` has reached through newly completed imports.

    This function runs at the end of the block. It also replaces `blocks[line]`, so that the later
    runs of the block know these resources from the start.
    """
    if block.used and block.used.is_outdated() and (frame := frame_of(code)):
        blocks[line] = block = block.unexamined()
        buffered_output.flush(frame, _possible_files(frame, block))
        find_at_end = _finder(frame, _possible_connections(frame, block))
        if check := late_commit.commit_check((), exempt, find_at_end=find_at_end):
            check()


def _possible_connections(frame: FrameType, block: _Block) -> list[str]:
    names = _used_by(frame, block).connections
    return [name for name in names if late_commit.may_be_connection(source.look_up(frame, name))]


def _finder(frame: FrameType, names: list[str]) -> Callable[[], list[object]] | None:
    """Return a function that looks up the connections called `names` when the block ends.

    Return None if `names` is empty.
    """
    return partial(late_commit.connections_in_caller, frame.f_code, names) if names else None


def _used_by(frame: FrameType, block: _Block) -> resources.Resources:
    """Return the names of the files and connections that `block` uses. The result is cached."""
    if block.used is None:
        found = _search(frame, block)
        # Keep the result of another thread, which may have derived the other fields from it.
        block.used = block.used or found
    return block.used


def _search(frame: FrameType, block: _Block) -> resources.Resources:
    look_up = partial(source.look_up, frame)
    return resources.used_by([block.node], look_up, frame.f_globals.get("__name__"))


def _possible_files(frame: FrameType, block: _Block) -> set[str]:
    """Return the block's names that may refer to a buffered file when the block ends."""
    written = {
        name for name in _used_by(frame, block).outputs if buffered_output.may_be_file(frame, name)
    }
    # Also include the files in the `with` statements, as in `with open(path, "a") as log, item:`.
    # The block may write to them in a way that the search of the source code does not find.
    entered = block.outer + block.own
    return written | {x for x in entered if buffered_output.is_file(source.look_up(frame, x))}


def _archives(frame: FrameType, block: _Block) -> list[str]:
    """Return the names of the open compressed files that `block` may write to."""
    if block.may_ack:
        return []
    names = block.bound | _used_by(frame, block).outputs | source.receivers_in(block.node)
    return [x for x in names if x and compressed_output.is_checkable(source.look_up(frame, x))]


def _sessions(frame: FrameType, block: _Block) -> list[str]:
    """Return the names of the SQLAlchemy sessions whose methods `block` calls."""
    names = source.receivers_in(block.node)
    return [name for name in names if late_commit.is_session(source.look_up(frame, name))]


def _possible_databases(frame: FrameType, block: _Block) -> list[object]:
    """Return the objects that the block executes SQL on or that its `with` statements name.

    The enclosing and the nested `with` statements count too. Any of these objects could be a
    connection whose transaction contains the work on the item.
    """
    names = _used_by(frame, block).connections
    used = [late_commit.connection_of(source.look_up(frame, name)) for name in names]
    return used + [source.look_up(frame, name) for name in dict.fromkeys(block.outer + block.inner)]


def _entered_before_item(frame: FrameType, block: _Block) -> list[object]:
    """Return the objects that are entered before the item, such as `db` in `with db, item:`.

    The enclosing `with` statements count too. The transactions of these objects contain the work on
    the item, so they are checked for uncommitted writes even if other threads or tasks are running.

    A connection that is bound with `as` in an enclosing statement, as in `with connect() as db:`,
    is treated differently. Such a statement often encloses a whole program whose threads share
    `db`. That connection is returned only if the block executes SQL on it and it was not opened
    with `check_same_thread=False`.

    An asynchronous connection or session is returned only if a statement begins a transaction on
    it, as in `async with db.transaction():` or `async with engine.begin() as db:`.
    """
    own = list(takewhile(lambda name: not _is_item(frame, name), block.own))
    names, values = _used_by(frame, block).connections, []
    used = {id(late_commit.connection_of(source.look_up(frame, name))) for name in names}
    # late_commit.names_in() lists the variable of `engine.begin() as db` just before the method.
    begun = {name for name, after in pairwise(block.outer + own) if after.endswith(".begin")}
    begun &= block.opened
    for name in (entered := dict.fromkeys(block.outer + own)):
        value = source.look_up(frame, name)
        if late_commit.is_async(value):
            if name in begun or entered.keys() & {f"{name}.begin", f"{name}.transaction"}:
                values.append(value)
            continue
        is_opened = name in block.opened and late_commit.connection_of(value) is not None
        if not is_opened or (id(value) in used and not late_commit.is_explicitly_shared(value)):
            values.append(value)
    return values


def _private_among(values: list[object], frame: FrameType, block: _Block) -> list[object]:
    """Return those of `values` that only the running function can use."""
    if block.private is None:
        block.private = private_connections.names_in(frame.f_code, block.function, block.node)
    private = {id(source.look_up(frame, name)) for name in block.private}
    return [value for value in values if id(value) in private]


def _is_item(frame: FrameType, name: str) -> bool:
    """Return whether the name refers to an item, or to a method whose call enters one."""
    method = name.rpartition(".")[2].startswith(_ITEM_METHODS)
    return method or hasattr(type(source.look_up(frame, name)), "nack")


@code_cache
def nested_blocks(code: CodeType) -> dict[int, _Block]:
    """Return the `with` blocks of `code` that may use files or databases, by line number.

    The dictionary is cached. watch_resources() deletes a block from it after finding that the block
    has nothing to flush or check before an ack.
    """
    return _blocks_of(code).copy()


@code_cache
def _blocks_of(code: CodeType) -> dict[int, _Block]:
    """Find the `with` statements of `code` that may enter an item.

    The keys are line numbers. The result is empty if the source code is unavailable.
    """
    if source.count_managers(code):
        lines = {line for _, _, line in code.co_lines()}
        with suppress(*source.UNREADABLE):
            found = _blocks_in(function := source.definition(code), function, [], frozenset())
            return {line: block for line, block in found if line in lines}
    return {}


def _blocks_in(
    node: ast.AST, function: ast.AST, outer: list[str], opened: frozenset[str]
) -> Iterator[tuple[int, _Block]]:
    """Yield `(line, block)` for each `with` statement in `node` that may enter an item.

    `outer` and `opened` describe the `with` statements around `node`, like the fields of `_Block`.
    """
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        outer, opened = late_commit.names_in_decorators(node), frozenset()
    own: list[str] = []
    assigned: set[str] = set()
    if isinstance(node, ast.With | ast.AsyncWith):
        own = [name for entry in node.items for name in late_commit.names_in(entry)]
        assigned = {source.dotted_name(entry.optional_vars) for entry in node.items}
    children = (each for each in ast.iter_child_nodes(node) if not isinstance(each, ast.expr))
    for child in children:
        yield from _blocks_in(child, function, outer + own, opened.difference(own) | assigned)
    if isinstance(node, ast.With) and any(map(_may_be_item, node.items)):
        entries = (each for each in ast.walk(node) if isinstance(each, ast.withitem))
        inner = [name for entry in entries for name in late_commit.names_in(entry)]
        # Depending on the Python version, the frame that calls __enter__() reports either the line
        # of the `with` keyword or that of the context manager, so yield all these lines.
        for line in node.lineno, *(entry.context_expr.lineno for entry in node.items):
            yield line, _Block(outer, own, inner, node, function, opened.difference(own))


def _may_be_item(entry: ast.withitem) -> bool:
    call = entry.context_expr
    return not isinstance(call, ast.Call) or source.called_name(call).startswith(_ITEM_METHODS)
