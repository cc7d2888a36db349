"""Wait until a file can be read or written without blocking.

These functions use poll(), because select() rejects a descriptor of 1,024 or higher. A file also
counts as ready if it has an error or its peer has closed it. The next read or write reports that.
"""

import select
from collections.abc import Iterable
from typing import Any

_TIMEOUT_MAX_MS = (1 << 31) - 1


def readable(*files: Any, timeout: float | None = None) -> list[int]:
    """Wait up to `timeout` seconds for input, and return the descriptors that have some."""
    return _wait(files, select.POLLIN, timeout)


def writable(file: Any, timeout: float | None = None) -> bool:
    """Wait up to `timeout` seconds for space in a file or descriptor. Return whether it has any."""
    return bool(_wait([file], select.POLLOUT, timeout))


def _wait(files: Iterable[Any], event: int, timeout: float | None) -> list[int]:
    milliseconds = None if timeout is None else min(max(0, timeout) * 1000, _TIMEOUT_MAX_MS)
    # eventlet removes select.poll(), but its replacement for select() accepts any descriptor.
    if not hasattr(select, "poll"):
        descriptors = [file if isinstance(file, int) else file.fileno() for file in files]
        reads, writes = (descriptors, []) if event == select.POLLIN else ([], descriptors)
        seconds = milliseconds and milliseconds / 1000
        reads, writes, _ = select.select(reads, writes, [], seconds)  # noqa: TID251
        return reads + writes
    poll = select.poll()
    for file in files:
        poll.register(file, event)
    return [descriptor for descriptor, _ in poll.poll(milliseconds)]
