"""Start, kill and reap the processes of a storm.

Each child is forked from the controller, which has no queue open, and gets its own process group.
The controller is a subreaper, so it can also wait for orphaned grandchildren.
"""

import contextlib
import ctypes
import errno
import os
import re
import signal
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

_PR_SET_CHILD_SUBREAPER = 36
# The storm causes these conditions on purpose. The oracle checks that they lose no accepted item.
_EXPECTED_WARNINGS = re.compile(
    r"^.*: (cannot write to the dead-letter queue |recovered after a crash: "
    r"|item \d+ reached max_attempts while other items were in flight).*\n?",
    re.MULTILINE,
)
_PUT_COUNT = re.compile(r"mpqueue: \d+ items? (?:was|were) put before stopping\n?")


@dataclass
class Child:
    """A child process of the stress test."""

    pid: int
    kind: str
    name: str
    stderr: Path
    killed: bool = False


class Children:
    """Tracks the running children and collects the errors of those that have exited."""

    def __init__(self, directory: Path, *, full_disk: bool = False) -> None:
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        self._full_disk = full_disk
        self._directory = directory
        self.running: dict[int, Child] = {}
        self.errors: list[str] = []
        self.kills: dict[str, int] = {}

    def start(self, kind: str, name: str, body: Callable[[], object]) -> Child:
        """Fork a child that runs `body`. Unexpected output on its stderr counts as an error."""
        stderr = self._directory / f"{name}.err"
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        pid = os.fork()
        if pid == 0:
            status = 0
            try:
                signal.signal(signal.SIGINT, signal.SIG_IGN)  # until `body` installs a handler
                signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
                os.setpgid(0, 0)
                os.dup2(os.open(stderr, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), 2)
                body()
            except BaseException:
                os.write(2, traceback.format_exc().encode())
                status = 1
            os._exit(status)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
        child = self.running[pid] = Child(pid, kind, name, stderr)
        return child

    def of(self, *kinds: str) -> list[Child]:
        """Return the running children of the given kinds."""
        return [child for child in self.running.values() if child.kind in kinds]

    def kill(self, child: Child) -> None:
        """Send SIGKILL to a child, but not to the processes that it forked."""
        if child.killed:
            return
        child.killed = True
        os.kill(child.pid, signal.SIGKILL)
        self.kills[child.kind] = self.kills.get(child.kind, 0) + 1

    def kill_all(self) -> None:
        """Kill all children and orphans, and wait for them to exit."""
        for child in list(self.running.values()):
            self.kill(child)
            self._signal_group(child.pid)
        for pid in self._orphans():
            os.kill(pid, signal.SIGKILL)
        while self._reap_one(os.WEXITED):
            pass

    @staticmethod
    def _signal_group(pid: int) -> None:
        with contextlib.suppress(ProcessLookupError):  # The group may not exist yet.
            os.killpg(pid, signal.SIGKILL)

    def _orphans(self) -> list[int]:
        text = Path(f"/proc/self/task/{os.getpid()}/children").read_text()
        return [int(pid) for pid in text.split() if int(pid) not in self.running]

    def reap(self) -> None:
        """Reap the children that have exited, without blocking."""
        while self._reap_one(os.WEXITED | os.WNOHANG):
            pass

    def _reap_one(self, how: int) -> bool:
        try:
            dead = os.waitid(os.P_ALL, 0, how)
        except ChildProcessError:
            return False
        if dead is None:
            return False
        by_signal = dead.si_code != os.CLD_EXITED
        # SIGTERM can arrive before the child has installed its handler.
        terminated = by_signal and dead.si_status == signal.SIGTERM
        child = self.running.pop(dead.si_pid, None)
        if child is None:
            # If `timeout` is killed, its `mpqueue put` keeps running and can find the disk full.
            outputs = self._directory.glob("cli-*.err")
            disk_was_full = dead.si_status == os.EX_IOERR and any(map(self._hit_full_disk, outputs))
            if not by_signal and dead.si_status and not disk_was_full:
                self.errors.append(f"an orphan exited with status {dead.si_status}")
            return True
        if child.kind == "cli" and self._hit_full_disk(child.stderr):
            return True
        if child.kind == "cli" and dead.si_status in (0, 128 + signal.SIGKILL, signal.SIGKILL):
            if dead.si_status and not child.killed:  # It was killed by `timeout -s KILL`.
                self.kills["cli"] = self.kills.get("cli", 0) + 1
        elif not child.killed and dead.si_status and not terminated:
            self.errors.append(f"{child.name} exited with status {dead.si_status}")
        output = child.stderr.read_text() if child.stderr.exists() else ""
        # `put` prints its count before its error, so a kill between them hides the full disk.
        if child.kind == "cli" and self._full_disk and dead.si_status % 128 == signal.SIGKILL:
            output = _PUT_COUNT.sub("", output)
        if unexpected := _EXPECTED_WARNINGS.sub("", output):
            self.errors.append(f"{child.name} stderr: {unexpected[-2000:]}")
        return True

    def _hit_full_disk(self, stderr: Path) -> bool:
        message = stderr.read_text() if stderr.exists() else ""
        return self._full_disk and os.strerror(errno.ENOSPC) in message

    def wait_for(self, kinds: tuple[str, ...], seconds: float) -> bool:
        """Wait for all children of the given kinds to exit. Return False on timeout."""
        deadline = time.monotonic() + seconds
        while self.of(*kinds):
            self.reap()
            if time.monotonic() > deadline:
                return False
            time.sleep(0.005)
        return True

    def describe(self) -> str:
        """Describe where each child is blocked in the kernel, to help diagnose a hang."""
        lines = []
        for child in self.running.values():
            lines.append(f"{child.name} pid {child.pid}")
            for fact in ("wchan", "syscall"):
                try:
                    lines.append(f"  {fact}: {Path(f'/proc/{child.pid}/{fact}').read_text()}")
                except OSError as error:
                    lines.append(f"  {fact}: {error}")
        return "\n".join(lines)
