"""Refuse to ack an item whose output is in a compressed file or an archive that is still open.

Such a file is incomplete until it is closed, so a crash would lose the output of acked items. A
file is checked if an enclosing `with` statement opened it, or if the work writes to it. It is not
checked if the work flushes it, because a reader can then recover the output.
"""

import io
import os
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from types import FrameType
from typing import Any

from mpqueue._checks import source
from mpqueue._util import compressed, linux
from mpqueue._util.loaded import loaded
from mpqueue.exceptions import UnsettledItem


def unflushed(frame: FrameType, names: Iterable[str], flushed: Iterable[str]) -> list[str]:
    """Return those of `names` that refer to compressed files or archives in `frame`.

    A file is omitted if one of the names in `flushed` refers to it, or to a text wrapper of it.
    """

    def files(names: Iterable[str]) -> dict[str, int]:
        values = {name: source.look_up(frame, name) for name in names if name}
        return {name: id(_binary_of(x)) for name, x in values.items() if _is_compressed(x)}

    exempt = files(flushed).values()
    return [name for name, file in files(names).items() if file not in exempt]


def is_checkable(value: object) -> bool:
    """Return whether `value` writes to a compressed file or archive that was opened by its path."""
    with suppress(OSError, ValueError):  # The file was closed or detached.
        if _is_compressed(value) and compressed.was_opened_by_path(file := _binary_of(value)):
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
    """Raise UnsettledItem for task_done() if any of `values` is an open file with output."""
    remedy = (
        "Close the file before calling task_done(). To write many items to one file, call "
        "task_done() for each of them after closing it. If an incomplete file is acceptable, call "
        "its flush() method before each task_done()"
    )
    for value in filter(is_checkable, values):
        _refuse_writes(value, 0, "the caller of task_done()", remedy)


def _refuse_writes(value: Any, before: float | None, writer: str, remedy: str) -> None:
    after = _position(value)
    descriptor = compressed.descriptor_of(file := _binary_of(value))
    if after != before and after is not None and descriptor is not None:
        raise UnsettledItem(
            f"{writer} wrote to the {compressed.format_of(type(file))} file "
            f"{linux.descriptor_path(descriptor)!r}, which is incomplete until it is closed, so an "
            f"ack could lose the output. Nothing was acked. {remedy}"
        )


def _is_compressed(value: object) -> bool:
    """Return whether `value` is a compressed file or an archive, whether it is open or closed."""
    with suppress(ValueError):  # The file was detached.
        return bool(compressed.format_of(type(_binary_of(value))))
    return False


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
