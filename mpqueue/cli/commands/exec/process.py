"""Run the user's command on an item or a batch, in its own session."""

import contextlib
import json
import math
import os
import re
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence

import mpqueue
from mpqueue._pool.capture import Capture
from mpqueue._pool.monitor import OutputRelay
from mpqueue._pool.supervisor import Child
from mpqueue._util import blocked_puts, linux
from mpqueue._util.process_reaper import ProcessReaper
from mpqueue.cli.commands.exec.batch_pipe import BatchPipe
from mpqueue.cli.commands.exec.stderr_relay import StderrRelay

PREFIX = b"MPQUEUE_H_"
VARIABLES = (
    "ID",
    "SEQ",
    "ATTEMPT",
    "ENQUEUED_AT",
    "SOURCE",
    "KEY",
    "HEADERS",
    "COUNT",
    "EXEC_ITEMS",
)
_NAMES = frozenset(f"MPQUEUE_{name}".encode() for name in VARIABLES)


def base_environment(path: str) -> dict[bytes, bytes]:
    """Return the environment variables that every command receives.

    They are this process's variables, with MPQUEUE_SOURCE set to the queue's `path`. If this
    process was started by another `mpqueue exec`, the variables that describe the outer process's
    item are left out.
    """
    names = (name for name in os.environb if not name.startswith(PREFIX) and name not in _NAMES)
    return {name: os.environb[name] for name in names} | {b"MPQUEUE_SOURCE": os.fsencode(path)}


def item_environment(item: mpqueue.Item) -> dict[bytes, bytes]:
    """Return the environment variables that describe an item.

    Environment variables cannot contain NUL bytes. A deduplication key that contains NUL is
    omitted, and a header whose value contains NUL appears only in MPQUEUE_HEADERS. If several
    headers map to the same variable name, the first header is used.
    """
    headers = item.headers
    values = {
        "ID": item.id,
        "SEQ": str(item.seq),
        "ATTEMPT": str(item.attempts),
        "ENQUEUED_AT": f"{item.enqueued_at:.6f}",
        "HEADERS": json.dumps(headers, ensure_ascii=False),
    }
    found = {f"MPQUEUE_{name}".encode(): value.encode() for name, value in values.items()}
    key = item.key
    if key is not None and b"\0" not in key:
        found[b"MPQUEUE_KEY"] = key
    for name, value in headers.items():
        if "\0" not in value:
            word = re.sub(r"[^A-Z0-9]", "_", name.upper(), flags=re.ASCII)
            found.setdefault(PREFIX + word.encode(), value.encode())
    return found


class Command(Child):
    """A running command and the items that it is processing."""

    def __init__(
        self,
        argv: list[str],
        reaper: ProcessReaper,
        items: Sequence[mpqueue.Item],
        data: bytes | memoryview | list[bytes | memoryview],
        environ: Mapping[bytes, bytes],
        relay: StderrRelay,
        output: OutputRelay,
        watch_input: bool,
        secret: bool,
    ) -> None:
        """Start the process, or raise OSError.

        `data` is the input for a single item, or a list with the input for each item of a batch. If
        `secret` is true, the command's output is never buffered on disk.

        `watch_input` applies only to a single item, not to a batch. If it is true, `finish` checks
        whether the process read any of its stdin, and sets `ignored_input` if it did not. That
        check keeps an extra file descriptor open.
        """
        self.items = items
        self._reaper = reaper
        self.job_address = environ[blocked_puts.VARIABLE]
        self.put_refused = False
        self.skipped_input = False
        """Whether the command left part of its batch unread. `finish` sets it."""
        self.ignored_batch = False
        """Whether the command read no part of its batch. `finish` sets it."""
        self.ignored_input = False
        """Whether the command is known not to have read its single item. `finish` sets it."""
        self.watches_input = watch_input and bool(data)
        """Whether `finish` checks that the command read its item. False if the input is empty."""
        self._input: int | None = None
        self.exited_at = math.inf
        """The monotonic time at which the command exited. Subprocesses may still use its stdout."""
        self.reported = False
        """Whether the user was told that a subprocess is keeping the command's stdout open."""
        self._batch: BatchPipe | None = None
        self.stdout: Capture | None = None
        self.pipe = relay.open_pipe()
        with contextlib.ExitStack() as opened, contextlib.ExitStack() as on_failure:
            opened.callback(os.close, self.pipe.writing)
            on_failure.callback(relay.close_pipe, self.pipe)
            if output.captures:
                self.stdout = Capture(secret)
                opened.callback(os.close, self.stdout.writing)
                on_failure.callback(self.stdout.close)
            if isinstance(data, list):
                self._batch = BatchPipe(data)
                on_failure.callback(self._batch.close)
                stdin = self._batch.reading
            else:
                # Pass a single item in an in-memory file. A batch needs BatchPipe to check that the
                # command reads every item, but a command does not have to read all of a single
                # item.
                file = opened.enter_context(open(linux.anonymous_file("mpqueue-item"), "wb"))
                file.write(data)
                file.seek(0)
                stdin = file.fileno()
                if self.watches_input:
                    with contextlib.suppress(OSError):
                        os.utime(stdin, (0, time.time()))
                        self._input = os.dup(stdin)
                        on_failure.callback(os.close, self._input)
            self._process = subprocess.Popen(
                argv,
                stdin=stdin,
                stdout=self.stdout.writing if self.stdout else None,
                stderr=self.pipe.writing,
                env={**environ, **reaper.environment()},
                start_new_session=True,
                # The reaper is a helper process that kills leftover commands when this process
                # dies. It waits until every copy of its pipe is closed, and then finds the commands
                # by an ID in their environment. A child has that ID only after exec(). With
                # close_fds=False, the child keeps its copy of the pipe until exec(), so the reaper
                # cannot search too early and miss the child.
                close_fds=False,
            )
            on_failure.pop_all()
        self.pid = self._process.pid
        """The process id, which is also the session id."""
        reaper.register(self.pid)

    def has_exited(self) -> bool:
        """Return whether the process has exited, leaving it unreaped so its pid is not reused.

        If the output is captured and the command succeeded, return False until the command's
        subprocesses have closed stdout too. The output is incomplete until then.
        """
        status = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if status is None:
            return False
        if self.stdout is None:
            return True
        if status.si_status or self.timed_out or self.canceled:
            return True
        self.stdout.read()
        self.exited_at = min(self.exited_at, time.monotonic())
        return self.stdout.closed

    def finish(self) -> int:
        """Reap the process and return its exit status, or the negated number of a fatal signal.

        If the process timed out, was canceled or died from a signal, first kill the other processes
        in its session. Otherwise, leave them running.
        """
        status = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
        if self.timed_out or self.canceled or (status and status.si_code != os.CLD_EXITED):
            self.signal(signal.SIGKILL)
        self.pipe.read()
        if batch := self._batch:
            self._batch, self.skipped_input = None, not batch.close()
            self.ignored_batch = batch.untouched
        if (file := self._input) is not None:
            self._input, self.ignored_input = None, _is_unread(file)
            os.close(file)
        self._reaper.unregister(self.pid)
        return self._process.wait()


def _is_unread(file: int) -> bool:
    """Return whether the file with the descriptor `file` is known not to have been read.

    The file's access time must have been set to 0 beforehand. Checking the offset is not enough,
    because reading through /dev/stdin or mmap(2) changes only the access time.
    """
    if os.lseek(file, 0, os.SEEK_CUR) or os.fstat(file).st_atime:
        return False
    os.pread(file, 1, 0)  # Check that the file system records access times.
    return bool(os.fstat(file).st_atime)
