"""The `exec:COMMAND` sink, which pipes each batch to a shell command as JSON lines.

The command's exit status determines the outcome. The shell runs with errexit and pipefail, so a
sequence, loop or pipeline fails if any of its commands fails.

- 0 confirms the batch. If the command has left part of its input unread, forwarding stops instead.
- 65 or 100 rejects a record permanently. The batch is halved until that record is isolated.
- 126 or 127 means that the command cannot be run, and forwarding stops.
- Any other status, a signal or a timeout causes a retry after a delay.
- If the exit status is unavailable, for example because SIGCHLD is ignored, forwarding stops. A
  retry would probably fail in the same way.

An interrupted command cannot report its progress, so forwarding resumes from the offset stored in
the queue. A batch may therefore be repeated. A repeated record has the same `id` as before.

Resending acked records does not change the offset that is stored in the queue. The sink therefore
saves the progress of a resend in `Command.receipt`, so that an interrupted resend can continue.
"""

import functools
import os
import re
import select
import shutil
import signal
import subprocess
import time
from collections.abc import Sequence
from io import FileIO

from mpqueue import _native
from mpqueue._model.forwarding.ledger import offset_of, position_of
from mpqueue._model.offset import Offset
from mpqueue._util import child_status, linux
from mpqueue._util.process_reaper import ProcessReaper
from mpqueue.forward.jsonl import line
from mpqueue.forward.record import Record, Source
from mpqueue.forward.shell import checks, syntax
from mpqueue.forward.sink import BaseSink, RecordRefused, SinkOptions, SinkRefused, SinkUnavailable

_PERMANENT_FAILURES = (os.EX_DATAERR, 100)
_SIGNALS = {each.value: each.name for each in signal.Signals}
_CANNOT_RUN = (126, 127)
_EXIT_CHECK_MS = 10
# Unless a retry timeout is set, `Forwarder.run(once=True)` gives up if the command has run this
# many times and has never confirmed or rejected a record. The number is high enough for the
# forwarder to try smaller batches and longer timeouts first.
_FIRST_RUNS = 10
# The shell receives the command in this environment variable, because the command may contain
# secrets. Other users can read a process's command line, but not its environment.
_VARIABLE = b"_MPQUEUE_COMMAND"
_SCRIPT = (
    # If a signal kills a command and the shell has no trap for that signal, Bash prints the
    # command's text, which may contain secrets. The script therefore traps every signal, and then
    # uses `trap -` to exempt those for which Bash prints no text. A subshell inherits only empty
    # traps, so SIGKILL gets an empty one. The other signals cannot have an empty trap, because the
    # command would then ignore them.
    b'[ -z "$BASH_VERSION" ] || { trap "exit 1" {1..64}; trap "" KILL; '
    b"trap - INT PIPE CHLD CONT TSTP TTIN TTOU URG WINCH; shopt -s inherit_errexit 2>/dev/null; }; "
    b'set -e; eval "unset %b; $%b"' % (_VARIABLE, _VARIABLE)
)
_ERREXIT_HINT = (
    " (the shell starts with 'set -e'; if an optional step failed, put it in braces with "
    "'|| true', as in 'SEND && { STEP || true; }')"
)
_PIPE = re.compile(r"(?<![|>])\|(?!\|)")
# Matches a quoted word that contains an option or a URL, such as 'curl -u name:password'.
_QUOTED_WITH_ARGUMENTS = re.compile(r"""(['"])([\w./+-]+ (?:(?!\1).)*?(?:(?<= )-|://).*?)\1""")
# Older versions of dash lack pipefail, so Bash is the fallback. Its options make it skip startup
# files and make `echo` interpret backslashes, as dash does.
_PIPEFAIL_SHELLS = (
    ("/bin/sh", "-o", "pipefail"),
    ("/bin/bash", "--norc", "-p", "-O", "xpg_echo", "-o", "pipefail"),
)


class Command(BaseSink):
    """A `Sink` that runs a command for each batch."""

    unverified = ("whether the command works and stores its input, because it was not run",)
    _can_fail_back = False

    def __init__(self, url: str, options: SinkOptions) -> None:
        self._command = url.partition(":")[2]
        if not self._command.strip():
            raise ValueError("the exec: URL has no command; use exec:COMMAND ARG ...")
        # Show only a plain program name, because the rest of the command may contain secrets.
        program = self._command.split()[0]
        self.name = "exec " + (program if re.fullmatch(r"[\w./+-]+", program) else "sh")
        self.address: str = url
        self.write_timeout = options.timeout_s
        self._queue = self._decrypted_from = ""
        self._confirmed: Offset | None = None
        self._reaper: ProcessReaper | None = None
        # The session IDs (see setsid) of killed commands, whose zombies may still need reaping.
        self._killed: set[int] = set()
        self._identity = self._runs = 0
        self._has_worked = False

    @functools.cached_property
    def _shell(self) -> tuple[str, ...]:
        """The command line of a shell that reports a failure in any part of a pipeline."""
        redirects = "&>" in self._command
        if not (redirects or _PIPE.search(self._command)):
            return ("/bin/sh",)
        # In dash, `A &>FILE` runs A in the background and always succeeds.
        script = "false &>/dev/null || echo supported" if redirects else "echo supported"
        for shell in _PIPEFAIL_SHELLS:
            probe = [*shell, "-c", script]
            if os.path.exists(shell[0]) and subprocess.run(probe, capture_output=True).stdout:
                return shell
        raise SinkRefused(
            "the command contains '|' or '&>', and /bin/sh would ignore a failure of the program "
            "before that operator; install Bash, or run a script that checks the status of each "
            "command"
        )

    @property
    def _never_works(self) -> bool:
        return self._runs >= _FIRST_RUNS and not self._has_worked

    @property
    def receipt(self) -> int:
        """An integer that lets an interrupted resend continue where it stopped.

        The high bits are a hash of the command and the queue's UUID and name. The low 128 bits are
        the epoch and sequence number of the last item that the command accepted.
        """
        return self._identity << 128 | position_of(self._confirmed)

    def open(self, source: Source) -> None:
        """Implement `Sink.open`."""
        if not self._runs and self._has_syntax_error():
            raise SinkRefused("the command has a shell syntax error; check its quoting")
        _refuse_misuse(self._command)
        self._queue = source.uuid
        self._identity = _native.xxh64(os.fsencode(source.uuid + source.name + self.address))
        self._confirmed = source.confirmed
        if source.receipt < 0:
            identity, written = divmod(~source.receipt, 1 << 128)
            written = min(written, position_of(source.confirmed))
            self._confirmed = offset_of(written) if written and identity == self._identity else None
        self._decrypted_from = source.decrypted_from

    def last_offset(self) -> Offset | None:
        """Implement `Sink.last_offset`."""
        return self._confirmed

    def _load_omissions(self) -> str:
        """Return "" (an empty list), because this sink does not need to store omissions.

        Omissions are items that were never sent although later items were, such as dead letters.
        If the queue is rolled back to a snapshot, it can forget which items were omitted. Other
        sinks keep their newer offset, so without the list, the forwarder would assume that they
        have those items. This sink's offset is stored in the queue and is rolled back with it, so
        the forwarder cannot make that mistake.
        """
        return ""

    def write(self, batch: Sequence[Record]) -> int:
        """Implement `Sink.write`."""
        while True:
            code = self._run(
                b"".join(line(self._queue, each, self._decrypted_from) for each in batch)
            )
            self._has_worked |= code in (0, *_PERMANENT_FAILURES)
            if code == 0:
                self._confirmed = batch[-1].offset
                return len(batch)
            if code in _CANNOT_RUN:
                raise SinkRefused(f"the command cannot be run (exit status {code}); check its path")
            if code not in _PERMANENT_FAILURES:
                part = " or a part of its pipeline" if "pipefail" in self._shell else ""
                hint = _ERREXIT_HINT if _has_sequence(self._command) else ""
                raise SinkUnavailable(f"the command{part} ended with {_describe(code)}{hint}")
            if len(batch) == 1:
                raise RecordRefused(f"exit status {code}")
            batch = batch[: len(batch) // 2]

    def close(self) -> None:
        """Implement `Sink.close`."""
        reaper, self._reaper = self._reaper, None
        if reaper is not None:
            reaper.close()

    def _has_syntax_error(self) -> bool:
        script = os.fsencode(self._command)
        parsed = subprocess.run(
            [*self._shell, "-n"], input=script, capture_output=True, check=False
        )
        return parsed.returncode > 0

    def _run(self, data: bytes) -> int:
        """Run the command with `data` as its input, and return its exit status."""
        self._runs += 1
        self._killed = linux.reap_orphans(self._killed)
        self._reaper = self._reaper or ProcessReaper()
        # Keep the pipe's read end open in this process, to measure how much input the command
        # leaves unread. Relying on EPIPE would not work, because writing a batch that fits in the
        # pipe's buffer succeeds even if the command reads nothing.
        read_fd, write_fd = os.pipe()
        with FileIO(read_fd) as source, FileIO(write_fd, "w") as pipe:
            code, unwritten = self._execute(self._reaper, source, pipe, data)
            os.set_blocking(read_fd, False)
            if code == 0 and self._reaper.was_terminated():
                # The reaper (the helper process that kills orphaned commands) has received SIGTERM,
                # so the command may have received it too and exited with its work unfinished. Close
                # the reaper, so that the retry starts a new one. The signal stays pending in the
                # old reaper, and would make every later run appear to be interrupted.
                self.close()
                raise SinkUnavailable("SIGTERM may have interrupted the command")
            if code == 0 and (unread := unwritten + len(source.read() or b"")):
                raise SinkRefused(
                    f"the command exited with status 0 but left {unread} of {len(data)} bytes "
                    "unread, so the batch stays queued; make the command read all of its input"
                )
        return code

    def _execute(
        self, reaper: ProcessReaper, source: FileIO, pipe: FileIO, data: bytes
    ) -> tuple[int, int]:
        """Return the command's exit status and the number of bytes not written to its input."""
        deadline = time.monotonic() + self.write_timeout
        process = subprocess.Popen(
            [*self._shell, "-c", _SCRIPT],
            stdin=source,
            env={
                **os.environb,
                # If the records were decrypted, this variable makes any `mpqueue put` or
                # `mpqueue import` in the command require an encryption key.
                **({b"MPQUEUE_DECRYPTED": b"1"} if self._decrypted_from else {}),
                **reaper.environment(),
                _VARIABLE: os.fsencode(self._command),
            },
            start_new_session=True,
            # If this process dies, a pipe to the reaper process closes. The reaper then kills the
            # command, which it finds by an ID in the command's environment. The child has that
            # environment only after exec(), so an earlier search would miss it. With
            # close_fds=False, the child holds the pipe open until exec(), which prevents that.
            close_fds=False,
        )
        try:
            reaper.register(process.pid)
            unwritten = _feed(process, pipe, memoryview(data), deadline)
        except ChildProcessError:
            raise SinkRefused(
                f"the command's exit status is unknown because {child_status.UNKNOWN}, so the "
                "batch stays queued; restore the default handling of SIGCHLD, or run mpqueue "
                "forward as a separate process"
            ) from None
        finally:
            # Kill any background processes of a failed command. The shell exits at the first
            # failure (errexit), so the command had no chance to stop them itself.
            if process.poll() != 0:
                linux.signal_session(process.pid, signal.SIGKILL)
                self._killed.add(process.pid)
                process.wait()
            reaper.unregister(process.pid)
        return process.returncode, unwritten


def _feed(process: subprocess.Popen[bytes], pipe: FileIO, rest: memoryview, deadline: float) -> int:
    """Write `rest` to the command and wait for it to exit. Return the number of unwritten bytes."""
    os.set_blocking(pipe.fileno(), False)
    writable = select.poll()
    writable.register(pipe, select.POLLOUT)
    pause_ms, reniced = 0.5, False
    while child_status.poll(process) is None:
        reniced = reniced or linux.pass_on_niceness(process.pid)
        if time.monotonic() >= deadline:
            raise SinkUnavailable("the command took longer than --timeout")
        if not rest:
            pipe.close()
            time.sleep(pause_ms / 1000)
            pause_ms = min(2 * pause_ms, _EXIT_CHECK_MS)
        elif writable.poll(_EXIT_CHECK_MS):
            rest = rest[pipe.write(rest) or 0 :]
    pipe.close()
    return len(rest)


def _has_sequence(command: str) -> bool:
    return any(each.kind == ";" and len(each.parts) > 1 for each in syntax.parse(command).walk())


def _refuse_misuse(command: str) -> None:
    """Raise SinkRefused if the shell would report a failure as a success, or print a secret."""
    if re.match(r"""[\s'"]*[\w+]+://""", command):
        raise SinkRefused("the command is a URL; pass the URL to a program such as curl")
    quoted = re.fullmatch(r"""(['"])((?:(?!\1)[^$`\\])*)\1""", command.strip())
    if quoted and " " in quoted[2] and not shutil.which(quoted[2]):
        raise SinkRefused(
            "the whole command is quoted, and no program has that name; remove the quotes"
        )
    # Refuse a program that is quoted together with its arguments, as in 'curl -u a:b'. The shell
    # would fail to find that "program", and print its whole name, including any secret.
    for node in syntax.parse(command).walk():
        found = _QUOTED_WITH_ARGUMENTS.match(node.source.lstrip()) if not node.kind else None
        if found and not shutil.which(found[2]):
            raise SinkRefused("a program is quoted together with its arguments; remove the quotes")
    if problem := checks.find_problem(command):
        raise SinkRefused(problem)


def _describe(code: int) -> str:
    """Describe a nonzero return code. A shell reports the signal N as the status 128 + N."""
    if code < 0:
        return _SIGNALS.get(-code, f"signal {-code}")
    name = _SIGNALS.get(code - 128)
    if name == "SIGPIPE":
        name += "; replace any command that stops reading early, such as head or grep -q"
    return f"exit status {code} ({name})" if name else f"exit status {code}"


make = Command
