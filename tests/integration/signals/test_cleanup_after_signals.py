"""A signal must not skip the code that releases a lock, ends a transaction or restores items.

In Python 3.14, a conditional jump to the start of a loop is missing from the exception
table. If a signal handler raises at that jump, the function's `with`, `except` and `finally` blocks
do not run. See https://github.com/python/cpython/issues/130279.

Such a jump comes from `while condition:`, from an `if` at the end of a loop, from the `if` of a
comprehension, and from any() or all() with a generator expression. To fix a failure of this test,
rewrite the loop or move it to a function of its own.
"""

import dis
import inspect
from collections.abc import Iterator
from pathlib import Path
from types import CodeType

import pytest

import mpqueue

# The stores are not listed, because they postpone signal handlers.
FUNCTIONS = [
    "_core.batch:Batch._commit",
    "_core.kept_items:KeptItems.retry_dead_letters",
    "_core.task_items:TaskItems.only",
    "_core.tasks:Tasks._pause_to_balance",
    "_pool.scheduler:Scheduler.close",
    "_pool.supervisor:Supervisor.run",
    "_util.sqlite_locks:retry",
    "cli.commands.import_:run",
    "cli.commands.put:run",
    "cli.monitor.terminal:show",
    "forward.exec:Command._execute",
    "forward.forwarder:Forwarder._connect",
    "forward.postgres.hosts:Hosts.connect",
    "inbox:Inbox._transaction",
    "inbox:Inbox.once_many",
    "logging.output:Output._fail",
    "logging.wrappers:_adopt",
    "outbox:Relay._update_table",
]


def definitions(code: CodeType) -> Iterator[CodeType]:
    """Yield the functions and classes that `code` defines, including the generic ones."""
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from definitions(each) if each.co_name.startswith("<generic") else [each]


def code_of(name: str) -> CodeType:
    """Compile a function without importing its module, which may need an optional package."""
    module, function = name.split(":")
    path = Path(mpqueue.__file__).parent / f"{module.replace('.', '/')}.py"
    code = compile(path.read_text(), path, "exec")
    for part in function.split("."):
        # Take the last definition, because overloads precede the implementation.
        *_, code = (each for each in definitions(code) if each.co_name == part)
    return code


@pytest.mark.parametrize("name", FUNCTIONS)
def test_no_loop_escapes_its_exception_handler(name: str) -> None:
    bytecode = dis.Bytecode(code_of(name))

    def handlers(offset: int) -> int:
        for entry in bytecode.exception_entries:
            if entry.start <= offset < entry.end:
                return 1 + handlers(entry.target)
        return 0

    # A generator and a comprehension each have one handler of their own, which is harmless to skip.
    # A `with` or `try` statement has at least two.
    own = 1 + bool(bytecode.codeobj.co_flags & inspect.CO_GENERATOR)
    lines = [
        each.positions.lineno
        for each in bytecode
        if each.opname == "JUMP_BACKWARD"
        and handlers(each.offset) == 0
        and handlers(each.argval) > own
    ]
    assert not lines
