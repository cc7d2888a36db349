"""Refuse to ack an item whose output is in a compressed file or an archive that is still open.

Such a file is incomplete until it is closed, so a crash would lose the output of acked items. Only
the file of an enclosing `with` statement is checked. The program cannot close that file before the
ack, whereas it may rotate or share a file that it keeps elsewhere.
"""

import io
import os
import stat
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from mpqueue._util import compressed, linux
from mpqueue._util.loaded import loaded
from mpqueue.exceptions import UnsettledItem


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

    def check() -> None:
        after = _position(value)
        descriptor = compressed.descriptor_of(file := _binary_of(value))
        if after != before and after is not None and descriptor is not None:
            raise UnsettledItem(
                f"the `with item:` block wrote to the {compressed.format_of(type(file))} file "
                f"{linux.descriptor_path(descriptor)!r}, which is incomplete until it is closed, "
                "so an ack could lose the output. Nothing was acked. Open and close the file "
                "inside the block. To write many items to one file, call ack_many() after closing "
                "it. If the output may be lost, call item.ack() at the end of the block"
            )

    return check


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
