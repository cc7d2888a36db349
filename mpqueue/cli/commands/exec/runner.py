"""The supervisor of `mpqueue exec`, which runs one command per item or batch.

Items are reserved only when a command can start, and stay in flight until they are settled after it
exits. If a batch is split, its parts stay in flight while they wait for their turn.

The exit status of a failed batch does not identify the failing item. The runner therefore bisects
the batch, and counts a failure only against an item that fails on its own.
"""

import argparse
import errno
import math
import os
import re
import select
import shutil
import signal
import time
from collections import deque
from collections.abc import Collection, Iterable, Mapping

import mpqueue
from mpqueue._core import retries
from mpqueue._pool.capture import JobOutput
from mpqueue._pool.deliveries import POSTPONE_S, Items, describe
from mpqueue._pool.policy import Policy
from mpqueue._pool.shutdown import Shutdown
from mpqueue._pool.supervisor import PollTarget, Supervisor
from mpqueue._util import blocked_puts
from mpqueue._util.process_reaper import ProcessReaper
from mpqueue.cli.commands.exec.placeholders import expects_argument
from mpqueue.cli.commands.exec.process import Command, base_environment, item_environment
from mpqueue.cli.commands.exec.retry_search import RetrySearch
from mpqueue.cli.commands.exec.stderr_relay import StderrRelay
from mpqueue.cli.formats import framing
from mpqueue.cli.formats.content import format_of
from mpqueue.cli.support import exit_codes, key_file, output, pipe_format, queues
from mpqueue.cli.support.stdout_relay import StdoutRelay
from mpqueue.cli.support.supervision import ServiceMonitor
from mpqueue.codecs.encrypted import without_encryption
from mpqueue.codecs.registry import require_key
from mpqueue.exceptions import CodecError, KeyMismatch

BATCH_MAX = 1000
BATCH_BYTES = 64 << 20
_REPORT_AFTER_S = 5.0

REJECT = (os.EX_DATAERR, 100)
_NOT_STARTED = (errno.ENOENT, errno.EACCES, errno.ENOEXEC, errno.ENOTDIR, errno.EISDIR)
_CANNOT_RUN = (126, 127)  # Shells, env(1) and the dynamic linker use these exit statuses.
_UNREAD = (
    "succeeded without reading its item, which is passed on stdin and not as {} or $1; to pass it "
    """as an argument, use sh -c 'CMD "$(cat)"'"""
)
# Without -S, env(1) takes the whole rest of a "#!" line as the name of the interpreter.
_ENV_LINE = re.compile(rb"#![ \t]*\S*/env[ \t]+(?:-S *([\w/][\w./-]*)\s|([\w/].*?)[ \t]*\n)")
_BINARY_CODEC = re.compile(r"^(msgpack|numpy|unsafe-pickle)\b|\+zstd\b")


class RelayMonitor(ServiceMonitor):
    """Reports through a StderrRelay, which keeps messages in order with the commands' stderr."""

    def __init__(self) -> None:
        super().__init__()
        self.relay = StderrRelay()

    def report(self, text: str, details: str = "") -> None:
        self.relay.report(text)

    def write_stderr(self, data: bytes) -> None:
        self.relay.write(data)


class Runner(Supervisor):
    """Runs commands on items, and settles the items according to the exit status."""

    noun = "command"
    views = True

    def __init__(
        self,
        args: argparse.Namespace,
        queue: mpqueue.Queue,
        monitor: RelayMonitor,
        reaper: ProcessReaper,
        blocked: blocked_puts.Listener,
    ) -> None:
        policy = Policy(
            max_attempts=args.max_attempts,
            backoff=args.backoff,
            timeout=args.timeout,
            kill_after=args.kill_after,
            grace=args.grace,
            wait=args.wait,
            until_empty=args.until_empty,
        )
        super().__init__(queue, policy, monitor, Shutdown(signal.SIGCHLD))
        self._args = args
        self._reaper = reaper
        self._blocked = blocked
        self._relay = monitor.relay
        self._environ = base_environment(queue.path)
        self._locate = framing.locator(queues.meta(queue.path))
        # The format in which commands receive items on stdin. With the format "text", the runner
        # adds a missing final newline to a body that is text, passes a clearly binary body
        # unchanged, and dead-letters any other item. See format_of().
        raw = args.raw or _BINARY_CODEC.search(str(queue.options.codec))
        self._format: str = args.format or ("lines" if args.batch else "raw" if raw else "text")
        self._running: dict[int, Command] = {}
        self._batches: deque[Items] = deque()  # Reserved, but not yet started.
        self._resume_at = math.inf  # No command starts before this time. Infinity means no pause.
        self._search = RetrySearch(args.batch or 1)
        # The command that is running one part of the batch that `_search` is bisecting.
        self._probe: Command | None = None
        # The runner warns if this command succeeds without reading stdin. Only one command is
        # watched, so that the warning is not repeated. It is the first that starts with a nonempty
        # input or, if that one fails, the next such command.
        self._watched: Command | None = None
        # Whether any command has succeeded. Until one has, the command line may be wrong, so the
        # runner checks whether each command reads stdin. Each check uses a file descriptor, so the
        # checks stop after the first success, unless `_expects_argument` is true or `_watched` is
        # still None.
        self._has_succeeded = False
        # Whether the command seems to expect its item as an argument, as `rm -f {}` does. While
        # this flag is true, a command that succeeds without reading stdin stops the runner with a
        # usage error, and its item is not acked. The flag is cleared once a command has read its
        # item and succeeded.
        self._expects_argument = expects_argument(args.command)

    def busy(self) -> Collection[Command]:
        return self._running.values()

    def poll_targets(self) -> Iterable[PollTarget]:
        yield from self._relay.poll_targets()
        if socket := self._blocked.socket:
            yield socket.fileno(), select.POLLIN, lambda: self._blocked.answer(self._refuses_put)
        for command in self._running.values():
            if command.stdout:
                yield from command.stdout.poll_targets()

    def blocked_items(self) -> int:
        waiting = [*self._batches, *self._search.parts, self._search.refused]
        return sum(len(each.items) for each in self.busy()) + sum(map(len, waiting))

    def _refuses_put(self, job_address: bytes, progress: int) -> bool:
        for command in self.busy():
            if command.job_address == job_address:
                command.blocked_at = progress
                if self.must_refuse_put(self._args.jobs):
                    command.put_refused = True
                    return True
        return False

    def next_deadline(self) -> float:
        reports = [each.exited_at for each in self._running.values() if not each.reported]
        report_at = min(reports, default=math.inf) + _REPORT_AFTER_S
        return min(super().next_deadline(), report_at, self._resume_at)

    def release_unstarted(self) -> None:
        self._probe = None
        if remaining := self._search.end():
            self.deliveries.release(remaining)
        while self._batches:
            self.deliveries.release(self._batches.popleft())

    def finish(self) -> None:
        """Print the summary if this process became the consumer, and write out buffered stderr."""
        if self.has_role:
            self._relay.report(str(self.summary))
        # If an immediate shutdown was requested, try one non-blocking write and then give up.
        while self._relay.pending:
            self.sleep(0.0 if self.shutdown.immediate else math.inf)
            if self.shutdown.immediate:
                break

    def close(self) -> None:
        self.cancel()
        for command in self._running.values():
            command.finish()
            if command.stdout:
                command.stdout.close()
            self.deliveries.release(command.items)
        self.release_unstarted()

    # ---- starting commands

    def dispatch(self) -> bool:
        while not self.stopping and len(self._running) < self._args.jobs and not self._relay.full:
            if self.shutdown.requested or self._resume_at < math.inf:
                break
            if self._batches:
                self._start(self._batches.popleft())
            elif self._search.batch and self._probe is None:
                if self._search.parts:
                    self._probe = self._start(self._search.parts.pop())
                elif refused := self._search.end():
                    self.deliveries.postpone(refused, None, f"exit status {os.EX_TEMPFAIL}")
            elif (items := self.deliveries.reserve(self._args.batch or 1, BATCH_BYTES)) is None:
                return True
            else:
                self._group(items)
        return False

    def _group(self, items: Items) -> None:
        """Add reserved items to `_batches`, where they wait for a command, normally as one batch.

        An item on its final retry gets its own batch, so that no other item can make it fail.
        """
        batch = []
        for item in items:
            if 1 < item.attempts == self.deliveries.max_attempts:
                self._batches.append([item])
            else:
                batch.append(item)
        if batch:
            self._batches.append(batch)

    def _start(self, items: Items) -> Command | None:
        try:
            bodies = {item: body for item in items if (body := self._body(item)) is not None}
        except KeyMismatch as error:
            self.deliveries.release([item for item in items if not item.settled])
            self.stop(error)
            return None
        if not bodies:
            return None
        items = list(bodies)
        if self._args.batch is None:
            variables = item_environment(items[0])
        else:
            variables = {b"MPQUEUE_COUNT": b"%d" % len(items)}
        if keyed := [(item.id, item.seq) for item in items if item.key is not None]:
            description = retries.describe_job(self.queue.uuid, keyed)
            variables[retries.JOB_VARIABLE.encode()] = description.encode()
        parts = self._input(bodies)
        environ = {**self._environ, **variables, blocked_puts.VARIABLE: self._blocked.new_address()}
        self.deliveries.begin(items)
        try:
            command = Command(
                self._args.command,
                self._reaper,
                items,
                parts if self._args.batch else parts[0],
                environ,
                self._relay,
                self.output,
                watch_input=not (self._watched and self._has_succeeded) or self._expects_argument,
                secret=self._args.key_file is not None,
            )
        except OSError as error:
            self._could_not_start(items, error)
            return None
        if self.policy.timeout is not None:
            command.deadline = time.monotonic() + self.policy.timeout
        self._running[command.pid] = command
        if command.watches_input:
            self._watched = self._watched or command
        return command

    def _body(self, item: mpqueue.Item) -> bytes | memoryview | None:
        """Return the item's body, or dead-letter the item and return None if it is unusable.

        An item is unusable if it cannot be decrypted, or if the format cannot represent its body.
        Raise KeyMismatch instead if the item needs a newer key that this process does not have.
        """
        try:
            body = item.value
        except CodecError as error:
            require_key(self.queue, item.body)
            self.summary.undecodable += 1
            self._relay.report(str(error))
            self.deliveries.reject(item, "cannot be decoded", None)
            return None
        if self._format == "text" and format_of(body) is None:
            remedy = "use --raw to pass its exact bytes, or --lines to add a newline"
            self.deliveries.reject(item, f"is not text ({remedy})", f"is not text ({remedy})")
            return None
        separator = framing.SEPARATORS.get(self._format)
        if self._args.batch is not None and separator is not None and separator in bytes(body):
            # The body contains the separator, so the command would read it as several items.
            reason = f"contains the batch separator {separator.decode()!r}"
            self.deliveries.reject(item, reason, f"{reason} (use --jsonl or --frame u32)")
            return None
        return body

    def _input(self, bodies: Mapping[mpqueue.Item, bytes | memoryview]) -> list[bytes | memoryview]:
        """Return the bytes that represent each item on stdin."""
        binary = self._format == "text" and "raw" in map(format_of, bodies.values())
        if self._format == "raw" or binary:
            return list(bodies.values())
        if self._format in ("text", "lines"):
            # Add a missing final newline. The shell's `read` fails at a line without one, so a
            # `while read` loop would skip that line.
            return [each if each[-1:] == b"\n" else bytes(each) + b"\n" for each in bodies.values()]
        codec = str(self.queue.options.codec)
        fields = key_file.codec_field(codec)
        if self._args.key_file:
            # The JSON field "codec" makes `mpqueue import` refuse to store the decrypted items in
            # an unencrypted queue. However, `import` assumes that a line with only "codec" comes
            # from `mpqueue export`, which leaves the items in their queue. `exec` removes the
            # items, so also add "body_codec". That field tells `import` that the line may be the
            # only remaining copy of the item.
            fields = {"codec": codec, "body_codec": without_encryption(codec)}
        encode = framing.encoder(self._format, self._locate, **fields)
        return [encode(item, bytes(body)) for item, body in bodies.items()]

    def _could_not_start(self, items: Items, error: OSError) -> None:
        text = f"{self._args.command[0]}: {error.strerror}"
        if error.errno == errno.E2BIG:  # This item's headers do not fit in the environment.
            self._handle_failure(items, f"cannot be started: {error.strerror}", b"")
        elif error.errno in _NOT_STARTED:
            self._refuse_command(items, text)
        else:
            self.deliveries.release(items)
            self.stop(OSError(error.errno, text))

    def _refuse_command(self, items: Items, problem: str) -> None:
        """Release the items and stop with a usage error, because the command is at fault."""
        self.deliveries.release(items)
        kept = f"{describe(items)} {'stays' if len(items) == 1 else 'stay'} in the queue"
        self.stop(exit_codes.UsageError(f"exec: {problem}; {kept}"))

    # ---- settling

    def collect(self) -> None:
        if time.monotonic() >= self._resume_at:
            self._resume_at = math.inf
        for command in [each for each in self._running.values() if each.has_exited()]:
            code = command.finish()
            del self._running[command.pid]
            self.sessions.add(command.pid)
            self._settle(command, code)
            if command is self._probe:
                self._probe = None
        for command in self._running.values():
            if not command.reported and time.monotonic() >= command.exited_at + _REPORT_AFTER_S:
                command.reported = True
                self._relay.report(
                    f"{describe(command.items)}: waiting for a background process of the command "
                    "to close stdout; redirect its output to avoid this wait"
                )

    def _settle(self, command: Command, code: int) -> None:
        items, cause = command.items, self.describe_exit(command, code)
        outputs = command.stdout.finish() if command.stdout else []
        # If the command tried to put into this queue while it was full, the runner may have made
        # that put fail to end a deadlock. Count the job as failed even if its exit status is 0,
        # because a shell script continues by default after `mpqueue put` fails.
        if code == 0 and command.put_refused:
            code, cause = 1, "its put into the full queue was refused"
        # Status 0 does not prove success if SIGTERM may have reached the command. A script with
        # `trap 'cleanup; exit' TERM` exits with status 0 when it is interrupted.
        if code == 0 and self.shutdown.requested and self._reaper.was_terminated():
            command.canceled = True
            self._relay.report(
                f"{describe(items)}: not acked, because SIGTERM may have interrupted the command; "
                "send the signal only to mpqueue, as with KillMode=mixed in a systemd unit"
            )
        refusals = self._search.record(items, succeeded=code == 0)
        unread = command.skipped_input or (command.ignored_input and self._expects_argument)
        if code == 0 and not (command.canceled or command.timed_out or unread):
            self._has_succeeded = True
            if command.watches_input:
                self._expects_argument = False
            if outputs and isinstance(self.output, StdoutRelay):
                self.output.announce(self._output_format(items[0], outputs[0]))
            self.deliveries.ack(items, outputs)
            if command.ignored_input and command is self._watched:
                self._relay.report(f"warning: {self._args.command[0]} {_UNREAD}")
            return
        if command.stdout:
            command.stdout.close()
        if command is self._watched:
            self._watched = None
        self.monitor.show_failed(outputs)
        if command.canceled:
            self.deliveries.release(items)
        elif command.timed_out:
            self._handle_failure(items, cause, command.pipe.tail)
        elif self.shutdown.caused(code):
            self.deliveries.release(items)
        elif code == 0 and command.ignored_input:
            self._refuse_command(
                items,
                f"{self._args.command[0]} {_UNREAD}, or discard it with `cat >/dev/null`",
            )
        elif code == 0:
            self._refuse_command(
                items,
                f"{self._args.command[0]} exited with status 0 without reading its whole batch; "
                "make it read all of stdin, or omit --batch",
            )
        elif code in _CANNOT_RUN and _is_unrunnable(self._args.command[0], command):
            self._refuse_command(
                items,
                f"{self._args.command[0]} cannot run ({cause}); check that its interpreter and "
                "the programs that it calls are installed and executable",
            )
        elif code == os.EX_TEMPFAIL:
            if self._args.batch and self._args.jobs == 1 and self.deliveries.strict_order:
                self._retry_in_order(items, cause)
            elif command is self._probe or self._search.begin(items, refusals + 1):
                self._search.split(items)
            else:
                self.deliveries.postpone(items, None, cause)
        elif code in REJECT and len(items) == 1:
            self.deliveries.reject(items[0], _failure_reason(cause, command.pipe.tail), cause)
        else:
            self._handle_failure(items, cause, command.pipe.tail)

    def _output_format(self, item: mpqueue.Item, result: JobOutput) -> str:
        """Return the format of a job's output, which is normally the format of its input.

        The format is announced to a reader of stdout, such as `mpqueue put`. See `pipe_format`.
        """
        form = self._args.output or self._format
        if form == "text" and format_of(item.value) == "lines":
            return pipe_format.JOBS
        if form in ("raw", "text") and result.size <= select.PIPE_BUF:
            line = result.read(0, result.size).removesuffix(b"\n")
            # If the output is one line of text, such as a checksum, announce it as lines even
            # though the input was binary. `put --lines` then accepts it, and stores it as one item.
            if line and b"\n" not in line:
                form = format_of(line) or form
        return pipe_format.JOB_FORMATS.get(form, pipe_format.BINARY)

    def _handle_failure(self, items: Items, cause: str, tail: bytes) -> None:
        """Handle a failed command: retry or dead-letter a single item, or retry a batch in halves.

        If the runner is stopping, a batch is returned to the queue instead. `tail` is the end of
        the command's stderr.
        """
        if len(items) == 1:
            retried = self.deliveries.has_attempts_left(items[0])
            if retried and self._args.jobs == 1 and self.deliveries.strict_order:
                self.release_unstarted()  # The rest of the batch must not overtake the retry.
            self.deliveries.fail(items[0], cause, _failure_reason(cause, tail))
            return
        self.summary.failed += 1
        self._retry_in_order(items, cause)

    def _retry_in_order(self, items: Items, cause: str) -> None:
        """Run the items again before any others: a batch in halves, or one item after a pause.

        If the runner is stopping, release the items instead.
        """
        if self.stopping:
            self.deliveries.release(items)
        elif middle := len(items) // 2:
            self._relay.report(f"{describe(items)}: {cause}; retrying each half")
            self._batches.extendleft([items[middle:], items[:middle]])
        else:
            self._relay.report(f"{describe(items)}: {cause}; pausing for {POSTPONE_S:g} s")
            self._batches.appendleft(items)
            self._resume_at = time.monotonic() + POSTPONE_S


def _is_unrunnable(program: str, command: Command) -> bool:
    """Return whether a command that exited with status 126 or 127 would do so for every item.

    These statuses mean that a program could not be executed or found. That can be the fault of one
    item, for example if the item contains the name of the program to run. Return True only in these
    cases, in which the item cannot be the cause:

    - The command read no part of its batch.
    - The command did not read its single item, and the item has no headers or deduplication key,
      which the command would have received in its environment.
    - `program` is a script whose `#!/usr/bin/env` line names a missing interpreter.
    """
    if command.ignored_batch:
        return True
    if command.ignored_input and not (command.items[0].headers or command.items[0].key):
        return True
    try:
        with open(shutil.which(program) or program, "rb") as script:
            line = _ENV_LINE.match(script.readline(256))
    except OSError:
        return False
    return line is not None and shutil.which(line[1] or line[2]) is None


def _failure_reason(cause: str, tail: bytes) -> str:
    """Append the end of the command's stderr to a failure reason."""
    text = " ".join(tail.decode("utf-8", "replace").split())
    return f"{cause}: {output.printable(text)}" if text else cause
