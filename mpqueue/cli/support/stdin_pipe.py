"""Read stdin without removing data from a pipe or a socket before it has been stored.

In `mpqueue get A | mpqueue put B`, `get` acks an item once its last byte has left the pipe. `put`
therefore only copies the bytes at first, and removes them from the pipe after it has stored the
item. If `put` refuses the item or is killed, the item stays in queue A.
"""

import contextlib
import os
import select
import stat
from collections.abc import Callable, Iterator
from typing import Any

import mpqueue
from mpqueue._util import linux, progress, readiness
from mpqueue._util.plural import count
from mpqueue.cli.support import pipe_format, pipe_sharing, socket_pipeline
from mpqueue.cli.support.exit_codes import Terminated, UsageError
from mpqueue.cli.support.output import attribute_errors_to, report

CHUNK = 1 << 20
_RECHECK_S = 0.1  # Some kernels do not wake the reader after a write to a nonempty pipe.
_SHARED = (
    "another process is reading from the same stdin, so items may have been split or put twice; "
    "give each process its own pipe"
)
_UNTERMINATED = (
    "the last item lacks its separator, so it may be truncated. It was not put, because its "
    "deduplication key would make a later run skip the complete item. End it with a separator, and "
    "put the same input again"
)


def is_stream(descriptor: int) -> bool:
    """Return whether the descriptor is a pipe or a socket."""
    mode = os.fstat(descriptor).st_mode
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def flush_before_ack(descriptor: int | None, queue: mpqueue.Queue[Any]) -> None:
    """Flush `queue` if the next read from `descriptor` may make its writer ack items.

    In `get A | put B`, the next read makes `get` ack in A the items that were just put into B.
    Unless B is flushed first, a power cut could remove those items from both queues.

    The writer of a Unix socket can tell when its data has been read, so it is assumed to ack. The
    writer of a network socket cannot, so a flush would not protect its items.
    """
    if descriptor is None:
        return
    mode = os.fstat(descriptor).st_mode
    if stat.S_ISSOCK(mode):
        import socket

        with socket.socket(fileno=os.dup(descriptor)) as connection:
            acks = connection.family == socket.AF_UNIX
    else:
        acks = stat.S_ISFIFO(mode) and pipe_format.may_ack_on_read(descriptor)
    if acks and queue.options.durability not in ("sync", "group"):
        queue.flush()


def codec_options(descriptor: int) -> dict[str, str]:
    """Wait for input on a pipe of u32 frames, and return the writer's codec as a queue option.

    The result is `{"codec": name}`, or `{}` if the writer has not named a codec (see `pipe_format`)
    or the descriptor is not a pipe. Raise UsageError if the descriptor is a socket to which another
    mpqueue command writes.
    """
    if not is_stream(descriptor):
        return {}
    pipe_format.announce_reader(descriptor, "u32")
    readiness.readable(descriptor)
    socket_pipeline.refuse_writer(descriptor)  # Do not create a queue with the wrong codec.
    return {"codec": name} if (name := pipe_format.announced_codec(descriptor)) else {}


def chunks(
    descriptor: int, form: str, incomplete: Callable[[], int] = lambda: 0, keyed: bool = False
) -> Iterator[bytes]:
    """Yield the input, which the caller reads as the format `form`, as it arrives.

    A chunk is removed from a pipe or a socket only when the next one is requested, so the caller
    must store every item that ends in the chunk before then. `incomplete` returns the number of
    bytes that the caller has received after the end of its last item. These bytes stay in the pipe
    unless the pipe is full. If this process is killed, the next reader thus starts at a whole item.

    `keyed` says that the items have deduplication keys. A last item that may be truncated is then
    refused, because its key would make a later run skip the complete item.

    Raises:
        UsageError: Another process has read a chunk in the meantime, or `mpqueue get` writes a
            different format to the pipe, or the output of `get`, `exec` or `work` is truncated, or
            another mpqueue command writes to the socket, or a keyed item may be truncated.
    """
    ending, has_ending = pipe_format.ENDINGS.get(form), False
    with attribute_errors_to("stdin"), contextlib.ExitStack() as stack:
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISFIFO(mode):
            # Announce this process as the pipe's reader before looking for another reader. If two
            # start at the same time, at least one of them then detects the other.
            pipe_format.announce_reader(descriptor, form)
            if pipe_format.reader_format(descriptor):
                raise UsageError(
                    "another `mpqueue put` or `import` is reading from the same pipe, so nothing "
                    "was read; stop that process, or give each process its own pipe"
                )
            stream: _Pipe | _Socket = _Pipe(descriptor, stack)
        elif stat.S_ISSOCK(mode):
            stream = _Socket(descriptor, stack)
        else:
            while chunk := _read(descriptor):
                has_ending = has_ending or bool(ending and ending in chunk)
                yield chunk
                if stat.S_ISREG(mode) and (size := os.fstat(descriptor).st_size):
                    progress.report("Reading input", os.lseek(descriptor, 0, os.SEEK_CUR), size)
            if keyed and has_ending and incomplete():
                raise UsageError(_UNTERMINATED)
            return

        def remove(data: bytes, left: int = 0) -> None:
            if stat.S_ISFIFO(mode):
                pipe_format.announce_incomplete(descriptor, left if incomplete() else None)
            # Check that the stream still starts with `data`. If another process has read from it in
            # the meantime, take() would discard later input, which was never stored.
            if data and (stream.peek(len(data)) != data or stream.take(len(data)) != data):
                raise UsageError(_SHARED)

        jobs = pipe_format.carries_jobs(descriptor)
        kept = b""  # The bytes that were yielded and are still in the pipe.
        from_get = False
        capacity = 0  # The size of the pipe when the current item began.
        while True:
            try:
                if not kept or (data := stream.peek_beyond(len(kept))) is None:
                    remove(kept)
                    kept = b""
                    data = stream.peek(CHUNK)
            except KeyboardInterrupt, Terminated:
                if (lost := incomplete() - len(kept)) > 0:
                    report(
                        f"discarded the first {count(lost, 'byte')} of an incomplete item; skip "
                        "the rest of that item before reading from the same input again"
                    )
                raise
            if not data.startswith(kept):
                raise UsageError(_SHARED)
            if len(data) == len(kept):
                break
            if stat.S_ISFIFO(mode) and not incomplete():
                capacity = linux.pipe_size(descriptor)
            jobs = jobs or pipe_format.carries_jobs(descriptor)
            # Record whether `get` wrote the current item. Another program may write to the same
            # pipe after `get` exits.
            from_get = (from_get and incomplete() > 0) or pipe_format.carries_items(descriptor)
            socket_pipeline.refuse_writer(descriptor)
            pipe_format.check(descriptor, form)
            has_ending = has_ending or bool(ending and ending in data)
            yield data[len(kept) :]
            # Leave an incomplete item in a pipe, but remove everything from a socket. On a
            # message-based socket, reading part of a message would discard the rest of it.
            end = max(0, len(data) - incomplete()) if stat.S_ISFIFO(mode) else len(data)
            # Avoid a deadlock in a pipeline such as `peek --key-file ... | put --null`. `peek`
            # prints lines, which look like one incomplete item to this process. Such an item
            # normally stays in the pipe until the writer exits, but a command that prints decrypted
            # items exits only when the pipe is empty. Therefore remove everything.
            if ending != b"\n" and pipe_format.carries_decrypted_listing(descriptor):
                end = len(data)
            remove(data[:end], len(data) - end)
            kept = data[end:]
        truncated = jobs or from_get or pipe_sharing.ends_inside_item(descriptor)
        if ending and 0 < incomplete() == capacity and not truncated:
            # A writer blocks when the pipe is full. An unterminated item that exactly fills the
            # pipe therefore suggests that its writer was killed while it was blocked.
            remove(kept)
            raise UsageError(
                f"the last item has no separator and exactly fills the pipe ({capacity:,} bytes), "
                "so its writer was probably killed; the item was not put. Run the pipeline again. "
                "If the item is complete, end it with a separator or put it with --file"
            )
        if ending and incomplete() and not truncated:
            # Input such as `printf hello` has no separator at all, and needs no warning. Warn if
            # earlier items had a separator, or if the item's length is a multiple of PIPE_BUF,
            # which is typical of a writer that was killed in the middle of a long item.
            if has_ending or incomplete() % select.PIPE_BUF == 0:
                if keyed:
                    remove(kept)
                    raise UsageError(_UNTERMINATED)
                report(
                    "warning: the last item lacks its separator, so it may be truncated; "
                    "check that the command that wrote it succeeded"
                )
            # Supply the missing separator, so that the caller stores the last item before it is
            # removed from the pipe.
            yield ending
        remove(kept)
        if ending and incomplete():
            raise UsageError(
                "the input ends inside an item, because `mpqueue get`, `exec` or `work` stopped "
                "while writing it; the incomplete item was not put. Run the pipeline again"
            )


def _read(descriptor: int) -> bytes:
    while True:
        try:
            return os.read(descriptor, CHUNK)
        except BlockingIOError:
            readiness.readable(descriptor)


class _Socket:
    """Copies data out of a socket without consuming it."""

    def __init__(self, descriptor: int, stack: contextlib.ExitStack) -> None:
        import socket

        self._connection = stack.enter_context(socket.socket(fileno=os.dup(descriptor)))
        self._flags = socket.MSG_PEEK
        self._closed = select.poll()
        self._closed.register(descriptor, linux.POLL_PEER_CLOSED)
        self._has_messages = self._connection.type != socket.SOCK_STREAM

    def peek(self, size: int) -> bytes:
        while True:
            try:
                # recv() returns no data both for an empty message and at the end of the input.
                if (data := self._connection.recv(size, self._flags)) or self._ended():
                    return data
                self.take(1)
            except BlockingIOError:
                readiness.readable(self._connection)

    def _ended(self) -> bool:
        if not self._has_messages:
            return True
        return bool(self._closed.poll(0)) and not linux.unread_bytes(self._connection.fileno())

    def take(self, size: int) -> bytes:
        return self._connection.recv(size)

    def peek_beyond(self, size: int) -> bytes | None:
        """Return None, which makes `chunks` consume the peeked bytes before it waits for more.

        Waiting first could deadlock. The sender may be blocked by a full buffer, and a socket does
        not reveal whether its buffer is full.
        """
        return None


class _Pipe:
    """Copies data out of a pipe with tee(2), which does not consume it."""

    def __init__(self, descriptor: int, stack: contextlib.ExitStack) -> None:
        self._descriptor = descriptor
        self._reading, self._writing = os.pipe()
        stack.callback(os.close, self._reading)
        stack.callback(os.close, self._writing)
        self._readable, self._writable = select.poll(), select.poll()
        self._readable.register(descriptor, select.POLLIN)
        self._writable.register(self._writing, select.POLLOUT)
        self._writes = stack.enter_context(linux.watch_writes(descriptor))

    def peek(self, size: int) -> bytes:
        return self._read_copy(self._copy(size))

    def take(self, size: int) -> bytes:
        # In a pipe in packet mode (O_DIRECT), read(2) discards the rest of a packet that it reads
        # in part. splice(2) leaves the rest in the pipe.
        return self._read_copy(linux.move_bytes(self._descriptor, self._writing, size))

    def _read_copy(self, size: int) -> bytes:
        parts = []
        while size:  # In packet mode, each read returns only one packet.
            parts.append(os.read(self._reading, size))
            size -= len(parts[-1])
        return b"".join(parts)

    def _copy(self, size: int) -> int:
        while True:
            try:
                return linux.tee(self._descriptor, self._writing, size)
            except BlockingIOError, InterruptedError:
                self._readable.poll()

    def peek_beyond(self, size: int) -> bytes | None:
        """Wait until the pipe's contents change, and return a copy of all of them.

        `size` is the number of bytes that the caller has already peeked at. The wait also ends if
        the last writer closes the pipe.

        A full pipe is enlarged to CHUNK bytes, so that more data can arrive. Return None if no more
        can arrive or `size` has reached CHUNK. The caller must then consume the bytes it has seen.
        """
        with contextlib.suppress(OSError):  # The system limits the size of pipes.
            while size < CHUNK:
                ended = any(events & select.POLLHUP for _, events in self._readable.poll(0))
                # Find out whether the input pipe is full by copying it to a pipe of the same
                # capacity and testing whether that one is writable. Counting bytes would not work,
                # because a pipe is full when all of its buffers are in use, even if they are partly
                # filled. tee(2) preserves those buffers.
                capacity = linux.pipe_size(self._descriptor)
                linux.resize_pipe(self._writing, capacity)
                copied = self._copy(CHUNK)
                full = not self._writable.poll(0)
                data = self._read_copy(copied)
                if copied != size or (ended and not full):
                    return data
                if not full:
                    self._writes.poll(_RECHECK_S)
                elif capacity < CHUNK:
                    linux.grow_pipe(self._descriptor, CHUNK)
                else:
                    break
        return None
