"""The connection between the supervisor and one worker process.

The supervisor stores a batch of jobs in a shared in-memory file. It then sends one-byte "permits"
over a socket: one JOB for each job, followed by END. The worker reads one permit before each job.
The supervisor also holds the worker's end of the socket, so it can take unread permits back. The
kernel gives each permit to only one reader, which has two consequences:

- The supervisor can recall the jobs that have not started, without the help of a busy worker.
- After a crash, the unread permits show exactly which job was running.

The worker does not report successful jobs. It reports each unsuccessful job before it reads the
next permit, and it replies to END. A job has therefore succeeded if the worker has read a later
permit without reporting that job. GNU make's jobserver shares job slots in a similar way.

A separate pipe, the lifeline, kills the worker when the supervisor dies.
"""

import _socket
import contextlib
import fcntl
import io
import json
import os
import pickle
import signal
import socket
import sys
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from multiprocessing import reduction
from multiprocessing.connection import Connection, Pipe
from typing import Any, Literal, NamedTuple

from mpqueue._pool.job import JobTuple
from mpqueue._util import linux, readiness

JOB, END, QUIT = b"j", b"e", b"q"
BATCH_MAX = 256

# To detect that the application has closed one of the worker's descriptors, the worker tags each
# descriptor and checks the tag later. The tag is this signal number, set with F_SETSIG. No signal
# is sent, because O_ASYNC is off. Reading the tag is several times cheaper than fstat().
_TAG = signal.SIGWINCH
_CLOSED = (
    b"mpqueue: the application closed descriptor %d, which the worker needs; do not close "
    b"inherited descriptors in a handler or an initializer\n"
)

Kind = Literal[
    "ready",
    "start_failed",
    "finished",
    "failed",
    "still_running",  # The job failed by leaving an asyncio task or an executor call running.
    "skipped",  # The job did not run, because an earlier job in this worker failed.
    "signaled",  # The job returned, but a termination signal may have stopped its subprocess.
    "retry",
    "needs_restart",  # The job needs newer code than the pool has loaded.
    "rejected",
    "undecodable",
    "missing_key",
    "broken_connection",  # The job needs a new worker, because a connection or executor is broken.
    "unwritable",  # The pool must stop, because a file that later jobs also use cannot be written.
    # A put that the job has made is waiting for space in the queue. In this report, `position` is
    # not a position in the batch, but a counter that increases whenever an item enters or leaves
    # the queue.
    "blocked",
    "at_risk",  # `cause` describes output that a crash of the worker would lose, or is "".
    "truncated",  # The worker has opened the file `cause` with mode "w", and keeps it open.
    "extended",  # A job has written to such a file.
    "exiting",  # The worker has finished its cleanup. `cause` lists any failures.
]


class Report(NamedTuple):
    """A message from a worker to the supervisor. `kind` determines which other fields are set."""

    kind: Kind
    position: int = 0  # The position of the job in its batch.
    # A one-line description of the failure, unless the comments in `Kind` say otherwise.
    cause: str = ""
    reason: str = ""  # The text to store with a dead letter.
    details: str = ""  # The traceback. A very long one is truncated.
    delay: float | None = None
    errno: int | None = None
    returncode: int = 0  # The exit status of the subprocess that made the job fail, if any.
    left_writes: bool = False  # Whether the job left a write transaction open in its worker.


def _exit_if_closed(descriptor: int) -> None:
    """Exit if the application has closed `descriptor`, even if another file now has its number."""
    try:
        if linux.io_signal(descriptor) == _TAG:
            return
    except OSError:
        pass
    try:
        os.write(2, _CLOSED % descriptor)
    finally:
        os._exit(1)


def _reopen_stdout() -> None:
    """Reinitialize Python's stdout after descriptor 1 has changed from a file to a pipe.

    `sys.__stdout__` would otherwise still consider itself seekable. The object is modified in
    place, because a logging handler may already refer to it.
    """
    text = sys.__stdout__
    with contextlib.suppress(ValueError):  # stdout may be closed or detached.
        if text is not None and text.seekable():
            text.flush()
            raw = io.FileIO(1, "w", closefd=False)
            raw.name = text.name
            binary = raw if isinstance(text.buffer, io.FileIO) else io.BufferedWriter(raw)
            io.TextIOWrapper.__init__(
                text, binary, text.encoding, text.errors, "\n", write_through=text.write_through
            )


def _store(file: Connection, value: object) -> None:
    """Replace the contents of the in-memory file `file` with a pickle of `value`."""
    with open(file.fileno(), "wb", closefd=False) as stream:
        stream.seek(0)
        reduction.dump(value, stream, pickle.HIGHEST_PROTOCOL)
        stream.truncate()


def _load(file: Connection) -> Any:
    with open(file.fileno(), "rb", closefd=False) as stream:
        stream.seek(0)
        return pickle.load(stream)


@dataclass
class ViaFile:
    """An argument of a new worker that is passed in the shared `file`. It unpickles as `value`.

    `multiprocessing` writes the arguments to a pipe. If they did not fit, the supervisor would
    block until the worker had imported the main module, or forever if the worker died first.
    """

    file: Connection
    value: object

    def __reduce__(self) -> tuple[Any, ...]:
        # Pickle `value` here instead of in advance. It may contain locks or queues of
        # `multiprocessing`, which can be pickled only while a process is being started.
        _store(self.file, self.value)
        return _load, (self.file,)


@dataclass
class WorkerEnd:
    """The worker's side of a channel.

    The `Connection` objects never carry messages. They only wrap descriptors, so that
    `multiprocessing` can pass them to the worker process.
    """

    permits: socket.socket
    batch: Connection
    lifeline: Connection
    # The pipe that carries the worker's stdout to the supervisor, or None if it is not collected.
    stdout: Connection | None = None
    delimiter: bytes = b""  # The random bytes that mark the end of each job's output in that pipe.
    failed: bool = False  # Whether a job of the current batch has failed.
    # Whether the worker must skip all further jobs, because one of its output files cannot be
    # written, or a job has left a database connection unusable or in a write transaction.
    unusable: bool = False

    def redirect_stdout(self) -> None:
        """Send stdout to the supervisor, if it collects the output of jobs."""
        if self.stdout is not None:
            os.dup2(self.stdout.fileno(), 1)
            _reopen_stdout()
            os.set_inheritable(self.stdout.fileno(), False)
            linux.set_io_signal(self.stdout.fileno(), _TAG)

    def end_output(self) -> None:
        """Write the delimiter after a job's output. Call this once, before reporting the job.

        Exit the process if the application has closed the channel's socket or stdout pipe.
        """
        _exit_if_closed(self.permits.fileno())
        if self.stdout is not None:
            _exit_if_closed(descriptor := self.stdout.fileno())
            while True:
                try:
                    os.write(descriptor, self.delimiter)
                    break
                except BlockingIOError:  # The job has made the pipe non-blocking, and filled it.
                    readiness.writable(descriptor)

    def die_with_supervisor(self) -> None:
        """Call setsid(), and have the kernel kill this process group when the supervisor dies.

        The trigger is the closing of the pipe `lifeline`, whose write end only the supervisor has.

        PR_SET_PDEATHSIG, which signals a process when its parent dies, is not suitable. It would
        not kill the subprocesses of a job, and under the forkserver start method the supervisor is
        not the worker's parent.

        Exit at once if the supervisor has already died. Otherwise, also make the socket blocking,
        and keep the programs that jobs run from inheriting the channel's descriptors.
        """
        os.setsid()
        descriptor = self.lifeline.fileno()
        fcntl.fcntl(descriptor, fcntl.F_SETOWN, -os.getpid())
        linux.set_io_signal(descriptor, signal.SIGKILL)
        fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_ASYNC)
        if self.lifeline.poll():  # The supervisor has already died.
            os._exit(1)
        # Make the socket blocking even if the application has set a default socket timeout.
        self.permits.setblocking(True)
        linux.set_io_signal(self.permits.fileno(), _TAG)
        for end in (self.permits, self.batch, self.lifeline):
            os.set_inheritable(end.fileno(), False)

    def jobs(self, idle: Callable[[int], None]) -> Iterator[tuple[int, JobTuple]]:
        """Yield each job with its position in its batch, until the supervisor sends QUIT.

        If the supervisor sent a batch as `ordered` and one of its jobs fails, the later jobs are
        reported as "skipped" instead of being yielded. Each batch ends with a "finished" report.

        To wait for each batch, this method calls `idle(descriptor)`. That function may do other
        work, but must return once the descriptor is readable.
        """
        receive = self.permits.recv
        idle(self.permits.fileno())
        while (permit := receive(1)) in (JOB, END):
            batch, ordered = _load(self.batch)
            position, self.failed = 0, False
            while permit == JOB:
                if self.unusable or (ordered and self.failed):
                    self.end_output()
                    self.send(Report("skipped", position))
                else:
                    yield position, batch[position]
                position += 1
                permit = receive(1)
            del batch
            self.send(Report("finished"))
            idle(self.permits.fileno())

    def is_deadlocked(self, progress: int) -> bool:
        """Return whether a put that is waiting for space must raise Full to end a deadlock.

        Only the supervisor can decide that. This method therefore sends a "blocked" report and
        returns False. If the supervisor answers with `Channel.refuse_put()`, a later call returns
        True, once for each refusal.

        `progress` is a counter that increases whenever an item enters or leaves the queue. A
        refusal is ignored if the counter has changed since the report, because there may be space.
        """
        if os.pread(self.batch.fileno(), 8, 0) == progress.to_bytes(8):
            os.pwrite(self.batch.fileno(), bytes(8), 0)
            return True
        self.send(Report("blocked", progress))
        return False

    def send(self, report: Report) -> None:
        """Send a report to the supervisor, or exit if the application has closed the socket.

        After a "failed" or "still_running" report, jobs() skips the rest of an ordered batch. After
        an "unwritable" or "broken_connection" report, or one with `left_writes`, it skips all
        further jobs.
        """
        _exit_if_closed(self.permits.fileno())
        if report.kind in ("failed", "still_running"):
            self.failed = True
        self.unusable |= report.left_writes or report.kind in ("unwritable", "broken_connection")
        self.permits.sendall(json.dumps(report).encode() + b"\n")


class Channel:
    """The supervisor's side of a channel. No method waits for the worker."""

    def __init__(self) -> None:
        # Use the low-level sockets, because gevent's replacements wait despite MSG_DONTWAIT.
        self._socket, self._permits = _socket.socketpair()
        permits = socket.socket(fileno=os.dup(self._permits.fileno()))
        for end in (self._socket, self._permits):
            # Clear any default socket timeout, because a timeout would make recv() wait despite
            # MSG_DONTWAIT.
            end.setblocking(True)
        lifeline, self._lifeline = Pipe(duplex=False)
        self.worker_end = WorkerEnd(
            permits, Connection(linux.anonymous_file("mpqueue-jobs")), lifeline
        )
        self._received = b""
        _channels.add(self)

    def fileno(self) -> int:
        """Return the descriptor that is readable when the worker has reported."""
        return self._socket.fileno()

    def send(self, batch: list[JobTuple], ordered: bool) -> None:
        """Give an idle worker a batch of at most BATCH_MAX jobs.

        If `ordered` is true and a job fails, the worker skips the rest of the batch.
        """
        _store(self.worker_end.batch, (batch, ordered))
        self._socket.sendall(JOB * len(batch) + END)

    def refuse_put(self, progress: int) -> None:
        """Make the worker's put, which is waiting for space, raise Full.

        `progress` comes from the worker's "blocked" report. It is the value of a counter that
        increases whenever an item enters or leaves the queue. If the counter has changed by the
        time the worker reads the refusal, there may be space, so the worker ignores the refusal.

        The refusal is written into the shared file that holds the batch. Overwriting the batch is
        safe, because the worker has already loaded it.
        """
        os.pwrite(self.worker_end.batch.fileno(), progress.to_bytes(8), 0)

    def recall(self) -> bytes:
        """Take back and return the one-byte permits that the worker has not read from its socket.

        Each JOB permit stands for a job that has not started.
        """
        try:
            return self._permits.recv(BATCH_MAX + 1, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return b""

    def send_permits(self, permits: bytes) -> None:
        """Send the worker one-byte commands: JOB (run a job), END (end the batch) or QUIT."""
        self._socket.sendall(permits)

    def receive(self) -> list[Report]:
        """Return the complete reports that have arrived."""
        with contextlib.suppress(BlockingIOError):
            while chunk := self._socket.recv(1 << 16, socket.MSG_DONTWAIT):
                self._received += chunk
        *lines, self._received = self._received.split(b"\n")
        return [Report(*json.loads(line)) for line in lines]

    def close(self) -> None:
        """Close the channel. If the worker is still running, this kills its process group."""
        _channels.discard(self)
        end = self.worker_end
        for each in (self._socket, self._permits, end.permits):
            each.close()
        for pipe in (end.batch, end.lifeline, self._lifeline):
            pipe.close()


_channels: weakref.WeakSet[Channel] = weakref.WeakSet()


def _close_lifelines() -> None:
    """In a forked child, close the inherited write end of each worker's lifeline pipe.

    The kernel kills a worker when the last write end of its pipe is closed. A copy in the child
    would therefore keep the workers alive after the supervisor has died.
    """
    for channel in _channels:
        channel._lifeline.close()


os.register_at_fork(after_in_child=_close_lifelines)
