"""Write the output of successful jobs to the pipe on stdout, one job at a time, without blocking.

A job is acked when the last byte of its output has left the pipe. `mpqueue put` and `import`
identify themselves and their input format before they read (see `pipe_format`), and remove an item
from the pipe only after they have stored it. For these readers, the relay makes sure that each
job's output ends with a complete item, for example by adding a newline.

At first the kind of reader is unknown, so only the first job's output is written. A reader that
reads this output without having identified itself is an "ordinary" program, meaning any program
other than `put` and `import`.

`put` and `import` tell the relay when they find invalid input, but not which job wrote it. Every
job with output in the pipe then fails. When one of those jobs is retried, its output is sent alone,
so that a second rejection identifies the job. If the reader exits without reporting invalid input,
no job fails.

A socket is treated like a pipe whose reader is an ordinary program.
"""

import errno
import math
import os
import select
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from mpqueue._core import retries
from mpqueue._core.consumer import Item
from mpqueue._core.queue import Queue
from mpqueue._pool.capture import JobOutput
from mpqueue._pool.deliveries import Items
from mpqueue._pool.monitor import OutputRelay
from mpqueue._util import readiness
from mpqueue.cli.support import pipe_format, pipe_sharing, stdout_pipe
from mpqueue.cli.support.exit_codes import UsageError
from mpqueue.cli.support.watchdog import watchdog

# After a signal, the relay stops waiting for a reader that makes no progress for this long.
STOP_TIMEOUT_S = 5.0
_REPORT_AFTER_S = 10.0
# The polling interval while a job's output waits until earlier output has been read.
_TURN_POLL_S = 0.001
_PENDING_BYTES = 1 << 20
_PENDING_OUTPUTS = 1000
_SOCKET_OUTPUTS = 32
# The bytes to allow for an item's frame header, due time, padding and `put --header` values.
_FRAME_OVERHEAD = 1024
_ORDINARY = "ordinary"


class StdoutRelay(OutputRelay):
    """Forwards the output of jobs, and delays their acks until it has been delivered."""

    captures = True

    def __init__(self, reader: stdout_pipe.Reader, report: Callable[[str], None]) -> None:
        self._reader = reader
        self._report = report
        self._lock = pipe_sharing.WriteLock(reader.descriptor, report)
        # The input format that `put` or `import` has announced, or _ORDINARY if the reader is
        # another program, or None if the kind of reader is still unknown.
        self._form: str | None = None
        # The outputs that remain to be written, each with the items to ack afterward. If submit()
        # receives several outputs, it attaches all of their items to the last one.
        self._pending: deque[tuple[JobOutput, Items]] = deque()
        self._pending_bytes = 0
        self._offset = 0  # The number of bytes of the first pending output that were written.
        self._written = 0
        self._acked = 0  # The total size of the outputs whose items take() has returned for acking.
        # Each entry is (n, items). The items are acked once the reader has read n bytes in total.
        self._sent: deque[tuple[int, Items]] = deque()
        self._blocked = False
        # How many more items and bytes fit in the jobs' queue, as estimated by
        # _must_wait_for_acks().
        self._room: tuple[float, float] = (0, 0)
        self._announced: list[int] = []  # The sequence numbers last passed to announce_job().
        # How many bytes the reader had read when it last reported invalid input.
        self._rejected_at: int | None = None
        self._error: Exception | None = None
        self._report_at = self._stop_by = math.inf
        self.announce(pipe_format.JOBS)

    def announce(self, form: str) -> None:
        """Tell the reader the format of the output."""
        pipe_format.announce(self._reader.descriptor, form)
        self._separator = {pipe_format.BINARY: None, "job null": b"\0"}.get(form, b"\n")

    @property
    def pending(self) -> bool:
        return bool(self._pending or self._sent)

    @property
    def full(self) -> bool:
        return self._pending_bytes > _PENDING_BYTES or len(self._pending) > _PENDING_OUTPUTS

    def poll_targets(self) -> Iterator[tuple[int, int, Callable[[], object]]]:
        if self._blocked:
            yield self._reader.descriptor, select.POLLOUT, self._pump

    def separates_jobs(self) -> bool:
        # If the reader puts the output back into the jobs' queue, _announce_job() and
        # _must_wait_for_acks() need each job's output separately. Assume that it does until some
        # output has been read, because the reader may not have announced its destination yet.
        return not self._acked or pipe_format.leads_to(self._reader.descriptor, self.queue.uuid)

    def submit(self, items: Items, outputs: Sequence[JobOutput]) -> None:
        for output in outputs:
            self._pending.append((output, items if output is outputs[-1] else ()))
            self._pending_bytes += output.size
        self._pump()

    def take(self, signaled: bool) -> Items:
        # Check first whether the reader has exited. If it has, the steps below are then sure to see
        # everything that it read.
        gone = stdout_pipe.reader_gone()
        self._pump()
        if pipe_format.receive_rejection(self._reader.descriptor):
            self._rejected_at = self._delivered()
        delivered = self._delivered()
        items: list[Item[Any]] = []
        # Ack nothing after the watchdog has replaced a stalled stdout. The replacement is an empty
        # pipe, so all output would wrongly appear to have been read.
        while self._sent and self._sent[0][0] <= delivered and not watchdog.stdout_stalled:
            self._acked, finished = self._sent.popleft()
            items += finished
            self._stop_by = math.inf
        if items and self._announced:
            self._announce_seqs([])
        if items or not self.pending:
            return items
        now = time.monotonic()
        if signaled:
            self._stop_by = min(self._stop_by, now + STOP_TIMEOUT_S)
        if gone or now >= self._stop_by:
            self._fail(BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE), "stdout"))
        if self._error is not None and (gone or not self._sent or now >= self._stop_by):
            raise self._error
        if self._form is None and now >= self._report_at:
            self._report_at = math.inf
            self._report(
                "waiting for stdout to be read, because an item is acked only after its output is "
                "read"
            )
        return ()

    def announce_stall(self, uuid: str, progress: int) -> None:
        pipe_format.announce_stall(self._reader.descriptor, uuid, progress)

    def suspects(self) -> Items:
        if self._rejected_at != self._delivered():
            return ()
        written = [item for _, items in self._sent for item in items]
        if self._offset or (self._sent and not written):
            written += next((items for _, items in self._pending if items), ())
        return written

    def abandon(self) -> Items:
        awaiting = [item for _, items in (*self._sent, *self._pending) for item in items]
        self._sent.clear()
        self._pending.clear()
        self._pending_bytes, self._blocked = 0, False
        return awaiting

    def _must_wait_for_acks(self, output: JobOutput) -> bool:
        """Return whether earlier jobs must be acked before `output` is written.

        `put` removes data from the pipe only after it has stored all the items that it has seen
        there, and the jobs are acked only after that. In `exec A | put A`, acks therefore cannot
        free space for those items. The pipe may hold the output of several jobs only if all of it
        fits in the free space of A.
        """
        if not pipe_format.leads_to(self._reader.descriptor, self.queue.uuid):
            return False
        if is_first := not any(earlier for _, earlier in self._sent):
            self._room = _free_space(self.queue)
        if self._room == (math.inf, math.inf):
            return False
        # Estimate an upper bound for the space that the output needs. An item can store its text
        # twice, as its body and as its deduplication key.
        ending, items = pipe_format.ENDINGS.get(self._form or ""), output.size
        if ending and output.size <= _PENDING_BYTES:
            items = output.read(0, output.size).count(ending) + 1
        room = self._room[0] - items, self._room[1] - 2 * output.size - items * _FRAME_OVERHEAD
        if min(room) < 0 and not is_first:
            self.poll_s = _TURN_POLL_S
            return True
        self._room = room
        return False

    def _announce_job(self) -> bool:
        """Tell the reader which job's output comes next; see `pipe_format.announce_job`.

        Only items with a deduplication key are announced, and only if the pipe holds no output of
        an earlier job. Return False if the output must not be written yet, because the reader wants
        one job at a time and has not finished reading the previous one.
        """
        descriptor, uuid = self._reader.descriptor, self.queue.uuid
        items = next((items for _, items in self._pending if items), ())
        keyed = [item for item in items if item.key is not None]
        if not (keyed or self._announced):
            return True
        if any(earlier for _, earlier in self._sent):
            if pipe_format.wants_single_jobs(descriptor, uuid):
                self.poll_s = _TURN_POLL_S
                return False
            keyed = []
        self._announce_seqs([n for x in keyed for n in retries.key_seqs(uuid, x.id, x.seq)])
        return True

    def _announce_seqs(self, seqs: list[int]) -> None:
        if seqs != self._announced:
            pipe_format.announce_job(self._reader.descriptor, self.queue.uuid, seqs)
            self._announced = seqs

    def _delivered(self) -> int:
        return self._written - self._reader.unread()

    def _fail(self, error: Exception) -> None:
        # Once `_error` is set, nothing more is written. The last job's output may be incomplete,
        # and the reader would take the next job's output as its continuation.
        self._error = self._error or error

    def _pump(self) -> None:
        """Write as much as the pipe accepts."""
        self._blocked, self.poll_s = False, OutputRelay.poll_s
        try:
            while self._pending and self._error is None and self._send(self._pending[0][0]):
                self._lock.release()
                output, items = self._pending.popleft()
                self._pending_bytes -= output.size
                self._offset = 0
                self._sent.append((self._written, items))
        except BlockingIOError:  # Another process has filled a non-blocking pipe.
            self._blocked = True
        except (OSError, UsageError) as error:
            self._fail(error)

    def _send(self, output: JobOutput) -> bool:
        """Continue to write `output`, and return whether that is complete."""
        if self._form is None:
            self._identify(output)
        if not self._reader.is_pipe and len(self._sent) >= _SOCKET_OUTPUTS:
            # A socket reveals only whether all of its data has been read, so items are acked only
            # when it is empty. Stop writing while _SOCKET_OUTPUTS outputs are unacked, so that few
            # jobs must run again if the reader exits.
            self.poll_s = _TURN_POLL_S
            return False
        if self._sent and self._form != _ORDINARY:
            neighbors = (*self._sent[-1][1], *self._pending[0][1])
            # Two kinds of output must be alone in the pipe:
            # - A retried job's output. If the reader then reports invalid input, this job wrote it.
            # - The first job's output. If `put` reads several outputs at once, it removes them from
            #   the pipe only if they all fit in its queue. With a small queue, no job might ever be
            #   acked.
            if not self._delivered() or any(item.attempts > 1 for item in neighbors):
                return False
        if not self._offset and (self._must_wait_for_acks(output) or not self._announce_job()):
            return False
        if self._form in ("u32", "full") and self._offset in (0, self._written):
            _check_frames(output)
        ending = pipe_format.ENDINGS.get(self._form or "")
        separator = self._separator if self._form in (None, _ORDINARY) else ending
        while self._offset < output.size:
            data = output.read(self._offset, select.PIPE_BUF)
            if separator and self._offset + len(data) < output.size:
                # End each write at a separator if possible. Programs other than mpqueue ignore the
                # pipe's write lock, so their output could otherwise land in the middle of a line.
                data = data[: data.rfind(separator) + 1] or data
            if not (written := self._write(data, separator)):
                return False
            self._offset += written
        if self._form is None:
            return False
        if ending is None or output.read(output.size - 1, 1) == ending:
            return True
        return self._write(ending, ending) > 0

    def _identify(self, first: JobOutput) -> None:
        if not self._written:
            self._reader.make_room(first.size)
            self._report_at = time.monotonic() + _REPORT_AFTER_S
        # The order of these two checks matters. `put` and `import` announce their format before
        # they read. So if data has been read, and afterward no format is announced and the reader
        # is still alive, the reader is an ordinary program.
        has_read = self._reader.unread() < self._written
        self._form = pipe_format.reader_format(self._reader.descriptor)
        if self._form is not None or not has_read:
            return
        # If the reader has exited, as `head` does, any announcement has disappeared with it, so the
        # reader may have been `put`. It is usually still safe to treat it as an ordinary program
        # and ack the jobs whose output it read. The exception is output that may have filled the
        # pipe. `put` removes an incomplete item from a full pipe before storing it, so that output
        # may have been read but never stored.
        if not (stdout_pipe.reader_gone() and self._reader.may_fill(self._written)):
            self._form = _ORDINARY

    def _write(self, data: bytes, separator: bytes | None) -> int:
        """Write `data` without blocking, and return the number of bytes written.

        Return 0 if stdout is full or its write lock is not available. Only a socket can accept part
        of `data`. Unless `data` ends with `separator`, record that the pipe ends inside an item.
        """
        own = self._written - self._acked
        if not (self._writable() and self._lock.acquire(separator, wait=False, own=own)):
            return 0
        if not self._writable():  # The previous holder of the lock may have filled the pipe.
            return 0
        if incomplete := data[-1:] != separator:
            self._lock.set_incomplete(True)
        written = os.write(self._reader.descriptor, data)
        self._written += written
        self._lock.set_incomplete(incomplete)
        self._stop_by = math.inf
        return written

    def _writable(self) -> bool:
        # A writable pipe accepts PIPE_BUF bytes without blocking.
        self._blocked = not readiness.writable(self._reader.descriptor, timeout=0)
        return not self._blocked


def _free_space(queue: Queue[Any]) -> tuple[float, float]:
    """Return how many more items and bytes the options `capacity` and `max_bytes` allow."""
    options, stats = queue.options, queue._counter_stats()
    return (
        (options.capacity or math.inf) - stats.depth,
        (options.max_bytes or math.inf) - stats.backlog_bytes,
    )


def _check_frames(output: JobOutput) -> None:
    offset = 0
    while offset < output.size:
        offset += 4 + int.from_bytes(output.read(offset, 4), "little")
    if offset != output.size:
        raise UsageError(
            f"the output of a job ({output.size} bytes) ends inside a frame, but the reader of "
            "stdout expects frames; write complete frames, or change the reader's format. The "
            "items stay in the queue"
        )
