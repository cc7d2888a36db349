"""Write the output of successful jobs to the regular file on stdout.

Jobs do not write to the file directly, for two reasons. Parallel jobs could overwrite each other's
output, because copy_file_range(2), which `cat` uses, does not update the shared offset atomically.
A job that opened /dev/stdout would also truncate the file.
"""

import errno
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from mpqueue._core.consumer import Item
from mpqueue._pool.capture import JobOutput
from mpqueue._pool.deliveries import Items
from mpqueue._pool.monitor import OutputRelay
from mpqueue._util import linux
from mpqueue.cli.support.output import append_to_stdout, sync_stdout_name, would_extend_partial_item

_CHUNK = 1 << 20
# If the file does not end with a newline, a write may have been interrupted, so the next run starts
# a new line. However, a job's complete output can also lack the final newline. After such output,
# this extended attribute records the file's size and modification time. If they still match, the
# next run knows that nothing is missing.
_OUTPUT_END = "user.mpqueue.output_end"

# This program copies stdin to stdout. It forks, so that the supervisor need not reap it later.
_COPY = """
import contextlib, os, select
if not os.fork():
    os.set_blocking(0, True)
    while data := os.read(0, 1 << 16):
        while data:
            select.select([], [1], [])
            with contextlib.suppress(BlockingIOError):
                data = data[os.write(1, data) :]
"""


class FileRelay(OutputRelay):
    """Writes the output of each job completely or not at all, before its item is acked."""

    captures = True

    def __init__(self, descriptor: int, report: Callable[[str], None]) -> None:
        self._descriptor = descriptor
        self._report = report
        self._written: list[Item[Any]] = []
        self._unwritten: list[Items] = []
        self._dirty = False
        self._write_error: OSError | None = None
        # Whether to look for an incomplete line at the end of the file. Do not look if stderr goes
        # to the same file, because the line may be just a progress message.
        self._check_end = not os.path.sameopenfile(descriptor, 2)
        # Remember a failed sync and keep reporting it. Linux reports a write error only once, so a
        # later sync could succeed although data was lost.
        self._sync_error: OSError | None = None

    @property
    def pending(self) -> bool:
        return bool(self._written or self._unwritten)

    def submit(self, items: Items, outputs: Sequence[JobOutput]) -> None:
        if not outputs:
            return
        if self._write_error is None:
            try:
                if self._check_end:
                    self._check_end = False
                    self._end_partial_line(outputs[0])
                append_to_stdout(_chunks(outputs))
                if not _ends_with_newline(outputs[-1]):
                    linux.try_set_attribute(
                        self._descriptor, _OUTPUT_END, _version(self._descriptor)
                    )
            except OSError as error:
                self._write_error = error
            else:
                self._written += items
                self._dirty = True
                return
        self._unwritten.append(items)

    def _end_partial_line(self, output: JobOutput) -> None:
        """Start a new line if `output` consists of lines and the file's last line is incomplete.

        The file's format is unknown until a job has produced output. Refusing the file at that
        point would repeat the job in every later run. A binary file can end with any byte.
        """
        binary = re.search(rb"[\x00-\x08\xf8-\xff]", output.read(0, _CHUNK))
        if (
            not binary
            and _ends_with_newline(output)
            and would_extend_partial_item("lines")
            and linux.attribute(self._descriptor, _OUTPUT_END) != _version(self._descriptor)
        ):
            size = os.fstat(self._descriptor).st_size
            append_to_stdout([b"\n"])
            self._report(
                "warning: the file on stdout ended with an incomplete line, so a newline was added "
                f"after byte {size}. If an earlier run was killed, remove that line; its item "
                "stayed queued"
            )

    def take(self, signaled: bool) -> Items:
        items, self._written = self._written, []
        if not items and self._write_error is not None:
            raise self._write_error
        return items

    def sync(self) -> None:
        if self._dirty:
            self._dirty = False
            try:
                os.fsync(self._descriptor)
                sync_stdout_name()
            except OSError as error:
                if error.errno != errno.EINVAL:  # EINVAL means that the file cannot be synced.
                    self._sync_error = OSError(error.errno, error.strerror, "stdout")
        if self._sync_error is not None:
            raise self._sync_error

    def abandon(self) -> Items:
        awaiting = [item for items in (self._written, *self._unwritten) for item in items]
        self._written, self._unwritten = [], []
        return awaiting

    def adopt(self, pipe: int) -> None:
        copy_in_background(pipe, self._descriptor, self._report)


def copy_in_background(pipe: int, descriptor: int, report: Callable[[str], None]) -> None:
    """Start a process that copies the data from `pipe` to `descriptor` until the pipe is closed.

    A separate process is needed because the pipe's writer can outlive mpqueue. A failure to start
    that process is passed to `report` as a message.
    """
    try:
        subprocess.run(
            [sys.executable, "-I", "-S", "-c", _COPY],
            stdin=pipe,
            stdout=descriptor,
            stderr=subprocess.DEVNULL,
            cwd="/",
            start_new_session=True,
            check=True,
        )
    except (OSError, subprocess.CalledProcessError) as error:
        cause = error.strerror if isinstance(error, OSError) else "the copying process failed"
        report(f"cannot copy the output of a job's background process: {cause}")


def _ends_with_newline(output: JobOutput) -> bool:
    return output.read(output.size - 1, 1) == b"\n"


def _version(descriptor: int) -> bytes:
    status = os.fstat(descriptor)
    return b"%d %d" % (status.st_size, status.st_mtime_ns)


def _chunks(outputs: Sequence[JobOutput]) -> Iterator[bytes]:
    """Combine outputs into large writes. Only an output that exceeds _CHUNK is split."""
    chunk = bytearray()
    for output in outputs:
        for offset in range(0, output.size, _CHUNK):
            chunk += output.read(offset, _CHUNK)
            if len(chunk) >= _CHUNK:
                yield bytes(chunk)
                chunk.clear()
    yield bytes(chunk)
