"""Kill the subprocesses of a consumer that has died.

The next consumer receives the dead one's items, so the old subprocesses must stop working on them.

The reaper is a helper process that reads from a pipe whose write end only the consumer holds. An
unexpected end of file means that the consumer has died.

Each worker or command leads its own session, and the reaper kills the whole session. Killing only
the process group would miss programs such as timeout(1), which start a group of their own.
"""

import contextlib
import os
import secrets
import signal
import subprocess
import sys
import weakref

from mpqueue._util import linux

RUN_ID_VARIABLE = b"MPQUEUE_EXEC"
_COMMAND_ID_VARIABLE = b"_MPQUEUE_COMMAND_ID"

# The reaper's program. Each input line has the ID of a session and the start time of its leader. A
# positive ID registers the session, and a negated ID unregisters it. The ID 0 makes the reaper exit
# without killing anything.
#
# The consumer can die after starting a command but before registering it. To find that command, the
# reaper also searches for a session leader that has the next command ID in its environment. It
# repeats the search after 0.1 seconds, because the environment of a process that is still in exec
# is not visible yet.
_SCRIPT = """
import _signal as signal, sys
# Block the signals instead of ignoring them, so that a SIGTERM stays pending for was_terminated().
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
sessions, registered = {}, 0
for line in sys.stdin.buffer:
    session, start_time = map(int, line.split())
    if session > 0:
        sessions[session] = start_time
        registered += 1
    elif session < 0:
        sessions.pop(-session, None)
    else:
        sys.exit()

import os, time
# Importing `linux` is slow, so first kill the leaders' own process groups. Skip a leader that has a
# start time, because `linux` is needed to check that its PID has not been reused.
for session, start_time in sessions.items():
    try:
        if not start_time:
            os.killpg(session, signal.SIGKILL)
    except OSError:
        pass
sys.path.append(sys.argv[2])
import linux

def kill(sessions):
    for session in sessions:
        linux.signal_session(session, signal.SIGKILL)

kill(each for each in sessions if not linux.pid_was_reused(each, sessions[each]))
for pause in (0, 0.1):
    time.sleep(pause)
    kill(linux.session_leaders_with(f"{sys.argv[1]}{registered}".encode()))
"""


class ProcessReaper:
    """Controls a helper process that kills the registered sessions if this process dies."""

    def __init__(self) -> None:
        """Start the reaper in its own session, so that signals to this process group miss it."""
        if getattr(sys, "frozen", False):  # sys.executable would start the application again.
            raise RuntimeError(
                f"cannot supervise a command, because {sys.executable} is a frozen program and not "
                "a Python interpreter; use another sink, or run mpqueue with Python"
            )
        self._run_id = secrets.token_hex(16).encode()
        self._registered = 0
        variable = _COMMAND_ID_VARIABLE + b"=" + self._run_id
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", "-B", "-c", _SCRIPT, variable, os.path.dirname(__file__)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            cwd="/",
            start_new_session=True,
        )
        assert self._process.stdin is not None
        self._pipe = self._process.stdin
        _reapers.add(self)

    def environment(self) -> dict[bytes, bytes]:
        """Return the environment variables by which the reaper can find the next command.

        One of them holds a command ID. The reaper searches for that ID if the consumer dies before
        it has registered the command. Each command has its own ID, so that the search does not find
        daemons that earlier commands started.
        """
        command_id = b"%b%d" % (self._run_id, self._registered)
        return {RUN_ID_VARIABLE: self._run_id, _COMMAND_ID_VARIABLE: command_id}

    def __enter__(self) -> ProcessReaper:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop the reaper without killing any subprocess."""
        self._send(0)
        self._pipe.close()
        self._process.wait()

    def was_terminated(self) -> bool:
        """Return whether the reaper has been sent SIGTERM.

        The reaper blocks that signal once it has started, so the signal normally stays pending.

        By default, systemd stops a service by sending SIGTERM to all of its processes. A command
        can catch that signal and exit with status 0 although its work is unfinished. If the reaper
        has received SIGTERM, the command has probably received it too, so the caller must not trust
        that status.
        """
        killed = self._process.poll() == -signal.SIGTERM
        return killed or linux.is_pending(self._process.pid, signal.SIGTERM)

    def register(self, session: int, start_time: int = 0) -> None:
        """Tell the reaper to kill the processes in `session` when this process dies.

        Pass the leader's `start_time` if its PID can be reused while the session is registered,
        for example because a fork server reaps the leader.
        """
        self._registered += 1
        self._send(session, start_time)

    def unregister(self, session: int) -> None:
        """Undo `register`."""
        self._send(-session)

    def _send(self, number: int, start_time: int = 0) -> None:
        if not self._pipe.closed:
            with contextlib.suppress(BrokenPipeError):  # Carry on without a reaper if it has died.
                self._pipe.write(b"%d %d\n" % (number, start_time))


_reapers: weakref.WeakSet[ProcessReaper] = weakref.WeakSet()


def _close_pipes() -> None:
    """Close a forked child's copies of the pipes to the reapers.

    A reaper detects the consumer's death by an end of file, which an open copy would prevent.
    """
    for reaper in _reapers:
        reaper._pipe.close()


os.register_at_fork(after_in_child=_close_pipes)
