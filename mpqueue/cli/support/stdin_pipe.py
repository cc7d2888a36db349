"""Read stdin without removing data from a pipe or a socket before it has been stored.

In `mpqueue get A | mpqueue put B`, `get` acks an item once its last byte has left the pipe. `put`
therefore only copies the bytes at first, and removes them from the pipe after it has stored the
item. If `put` refuses the item or is killed, the item stays in queue A.
"""

from __future__ import annotations

import contextlib
import os
import select
import stat
from collections.abc import Callable, Iterator

from mpqueue._util import linux, progress
from mpqueue.cli.support import pipe_format
from mpqueue.cli.support.exit_codes import UsageError
from mpqueue.cli.support.output import attribute_errors_to

CHUNK = 1 << 20


def is_stream(descriptor: int) -> bool:
    """Return whether the descriptor is a pipe or a socket."""
    mode = os.fstat(descriptor).st_mode
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def codec_options(descriptor: int) -> dict[str, str]:
    """Wait for input on a pipe of u32 frames, and return the writer's codec as a queue option.

    The result is `{"codec": name}`, or `{}` if the writer has not named a codec (see `pipe_format`)
    or the descriptor is not a pipe.
    """
    if not stat.S_ISFIFO(os.fstat(descriptor).st_mode):
        return {}
    pipe_format.announce_reader(descriptor, "u32")
    select.select([descriptor], [], [])
    return {"codec": name} if (name := pipe_format.announced_codec(descriptor)) else {}


def chunks(descriptor: int, form: str) -> Iterator[bytes]:
    """Yield the input, which the caller reads as the format `form`, as it arrives.

    A chunk is removed from a pipe or a socket only when the next one is requested, so the caller
    must store every item that ends in the chunk before then.

    Raises:
        UsageError: Another process has read a chunk in the meantime, or `mpqueue get` writes a
            different format to the pipe, or the output of `exec` or `work` is truncated.
    """
    with attribute_errors_to("stdin"), contextlib.ExitStack() as stack:
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISFIFO(mode):
            pipe_format.announce_reader(descriptor, form)
            peek = _pipe_peeker(descriptor, stack)
        elif stat.S_ISSOCK(mode):
            peek = _socket_peeker(descriptor, stack)
        else:
            while chunk := os.read(descriptor, CHUNK):
                yield chunk
                if stat.S_ISREG(mode) and (size := os.fstat(descriptor).st_size):
                    progress.report("Reading input", os.lseek(descriptor, 0, os.SEEK_CUR), size)
            return
        jobs, partial = pipe_format.carries_jobs(descriptor), False
        while chunk := peek(CHUNK):
            jobs = jobs or pipe_format.carries_jobs(descriptor)
            pipe_format.check(descriptor, form)
            yield chunk
            partial = not chunk.endswith(pipe_format.ENDINGS.get(form, b""))
            # Check that the pipe still starts with the chunk. Otherwise this would discard input
            # that was never stored.
            if peek(len(chunk)) != chunk or os.read(descriptor, len(chunk)) != chunk:
                raise UsageError(
                    "another process is reading from the same stdin, so items may have been split "
                    "or put twice; give each process its own pipe"
                )
        if jobs and partial:
            raise UsageError(
                "the input ends inside an item, because `mpqueue exec` or `mpqueue work` stopped "
                "while writing it; the incomplete item was not put. Run the pipeline again"
            )


def _socket_peeker(descriptor: int, stack: contextlib.ExitStack) -> Callable[[int], bytes]:
    import socket

    connection = stack.enter_context(socket.socket(fileno=os.dup(descriptor)))
    return lambda size: connection.recv(size, socket.MSG_PEEK)


def _pipe_peeker(descriptor: int, stack: contextlib.ExitStack) -> Callable[[int], bytes]:
    """Return a function that copies data out of a pipe with tee(2), which does not consume it."""
    reading, writing = os.pipe()
    stack.callback(os.close, reading)
    stack.callback(os.close, writing)
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)

    def peek(size: int) -> bytes:
        while True:
            try:
                return os.read(reading, linux.tee(descriptor, writing, size))
            except (BlockingIOError, InterruptedError):
                poll.poll()

    return peek
