"""Refuse to ack an item whose output is in a compressed file or an archive that is still open.

Such a file is incomplete until it is closed, so a crash would lose the output of acked items. A
file is checked if an enclosing `with` statement opened it, or if the work writes to it. The ack is
allowed if a gzip or zstd file has been flushed, because a reader can then recover the output.

Examining a file that another thread is writing could corrupt it. If the program has other threads
or tasks, only the files of enclosing `with` statements are checked, and only if the work does not
call flush(). A correct program that shares such a file must call flush().
"""

import ast
import io
import os
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from mpqueue._util import compressed, linux
from mpqueue._util.loaded import loaded
from mpqueue.exceptions import UnsettledItem


def calls_flush(node: ast.AST) -> bool:
    """Return whether `node` refers to a flush() method or passes a `flush` argument."""
    return any(getattr(x, "attr", getattr(x, "arg", "")) == "flush" for x in ast.walk(node))


def is_checkable(value: object) -> bool:
    """Return whether `value` writes to a compressed file or archive that was opened by its path."""
    with suppress(OSError, ValueError):  # The file was closed or detached.
        file = _binary_of(value)
        if compressed.format_of(type(file)) and compressed.was_opened_by_path(file):
            descriptor = compressed.descriptor_of(file)
            return descriptor is not None and stat.S_ISREG(os.fstat(descriptor).st_mode)
    return False


def write_check(value: Any) -> Callable[[], None]:
    """Return a function that raises UnsettledItem if `value` is still open and was written to."""
    before = _position(value)
    remedy = (
        "Open and close the file inside the block. To write many items to one file, call "
        "ack_many() after closing it. If the output may be lost, call item.ack() at the end of the "
        "block"
    )
    return lambda: _refuse_writes(value, before, "the `with item:` block", remedy)


def refuse_unfinished(values: Iterable[object]) -> None:
    """Raise UnsettledItem for task_done() if one of the checkable `values` has output."""
    remedy = (
        "Close the file before calling task_done(). To write many items to one file, call "
        "task_done() for each of them after closing it"
    )
    for value in values:
        _refuse_writes(value, 0, "the caller of task_done()", remedy)


def _refuse_writes(value: Any, before: float | None, writer: str, remedy: str) -> None:
    file = _binary_of(value)
    # Examine the file first, because _position() flushes a text wrapper and the file below it.
    flushed_at = compressed.flushed_position(file)
    after, descriptor = _position(value), compressed.descriptor_of(file)
    if after != before and after not in (flushed_at, None) and descriptor is not None:
        raise UnsettledItem(
            f"{writer} wrote to the {compressed.format_of(type(file))} file "
            f"{linux.descriptor_path(descriptor)!r}, which is incomplete until it is closed, so an "
            f"ack could lose the output. Nothing was acked. {remedy}"
        )


def _binary_of(file: Any) -> Any:
    if type(file) is loaded("tarfile.TarFile"):  # `buffered_output` flushes an uncompressed one.
        return file.fileobj
    return file.buffer if type(file) is io.TextIOWrapper else file


def _position(file: Any) -> float | None:
    with suppress(ValueError):  # The file was closed.
        if type(file) is io.TextIOWrapper:
            file.flush()  # The position does not include the text that is still buffered.
        return compressed.position(_binary_of(file))
    return None
