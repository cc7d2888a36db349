"""Start Python processes by forking a server that has already imported mpqueue.

Starting an interpreter and importing the package takes longer than most test scripts run. `Popen`
and `run` replace those of `subprocess`. The process is a real child of the caller, and it ends with
a normal interpreter shutdown. A command that a fork cannot imitate is started in the usual way.

Tests of startup or of import order must use `subprocess`.
"""

import atexit
import contextlib
import ctypes
import functools
import marshal
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

_SERVER = Path(__file__).with_name("forked_server.py")
_CLIENT = Path(__file__).with_name("forked_client.py")
_PR_SET_CHILD_SUBREAPER = 36
_READ_AT_STARTUP = re.compile(r"PYTHON(?!PATH)|LC_|LANG$|TZ$")
_DEPENDS_ON_IMPORT_ORDER = re.compile(
    r"atexit\.register|register_at_fork|sys\.modules|meta_path|sys\.path = |gevent"
)
_STREAMS = ("stdin", "stdout", "stderr")
_OPTIONS = ("cwd", "env", "text", "bufsize", "start_new_session", "preexec_fn")
_BASE_ENV = {name: value for name, value in os.environ.items() if not _READ_AT_STARTUP.match(name)}
_lock = threading.Lock()
_prctl = ctypes.CDLL(None).prctl

MPQUEUE = shlex.join([sys.executable, "-IS", str(_CLIENT)])
"""The mpqueue command for the scripts of `shell`."""


class Popen(subprocess.Popen):
    """A `subprocess.Popen` that forks if possible. The server also imports `preload`."""

    def __init__(self, args: Any, *, preload: tuple[str, ...] = (), **options: Any) -> None:
        words = list(map(os.fsdecode, args))
        env = dict(os.environ if options.get("env") is None else options["env"])
        start = 1
        while words[start:] and words[start] in ("-B", "-P", "-W"):
            start += 2 if words[start] == "-W" else 1
        program = words[start:]
        self._request = None
        if words[0] == sys.executable and _can_fork(program, env, options):
            if program[:2] == ["-m", "mpqueue"]:
                preload += ("mpqueue.cli",)
            elif program[0] == "-c" and "asyncio" in program[1]:
                preload += ("asyncio",)
            self._server = _server(os.getpid(), tuple(words[1:start]), _startup(env), preload)
            self._request = {
                "program": program,
                "cwd": os.path.abspath(os.fsdecode(options.get("cwd") or ".")),
                "env": {os.fsencode(name): os.fsencode(value) for name, value in env.items()},
                "new_session": options.get("start_new_session", False),
                "umask": _umask(),
            }
        super().__init__(args, **options)

    def _execute_child(self, *arguments: Any) -> None:
        if self._request is None:
            return super()._execute_child(*arguments)
        pipes = arguments[10:16]  # the read and write ends for stdin, stdout and stderr
        ends = (pipes[0], pipes[3], pipes[5])
        streams = [number if end == -1 else end for number, end in enumerate(ends)]
        with _lock, _adopting_orphans():
            socket.send_fds(self._server, [marshal.dumps(self._request)], streams)
            self.pid = int(self._server.recv(16))
        self._child_created = True
        return self._close_pipe_fds(*pipes)


def run(
    args: Any,
    *,
    input: Any = None,
    capture_output: bool = False,
    timeout: float | None = None,
    check: bool = False,
    **options: Any,
) -> subprocess.CompletedProcess:
    """Run a command like `subprocess.run`."""
    if input is not None:
        options["stdin"] = subprocess.PIPE
    if capture_output:
        options["stdout"] = options["stderr"] = subprocess.PIPE
    with Popen(args, **options) as process:
        try:
            output = process.communicate(input, timeout)
        except BaseException:
            process.kill()
            raise
    done = subprocess.CompletedProcess(args, process.returncode, *output)
    if check:
        done.check_returncode()
    return done


def shell(script: str, **options: Any) -> subprocess.CompletedProcess:
    """Run a shell script in which the command `MPQUEUE` is forked.

    The forked process is not a child of the shell, so the script cannot send signals to it or set
    its resource limits.
    """
    server = _server(os.getpid(), ("-P",), _startup(os.environ), ("mpqueue.cli",)).fileno()
    env = {**os.environ, "MPQ_FORK_SERVER": str(server)}
    return subprocess.run(script, shell=True, env=env, pass_fds=[server], **options)


def reset_signals() -> None:
    """Restore the signals that are ignored under nohup or in a shell's background job."""
    for number in (signal.SIGHUP, signal.SIGINT):
        signal.signal(number, signal.SIG_DFL)


def _can_fork(program: list[str], env: dict[str, str], options: dict[str, Any]) -> bool:
    if program[0] in ("-c", "-m"):
        source = program[1]
    elif os.path.isabs(program[0]):
        source = Path(program[0]).read_text()
    else:
        return False
    return (
        not _DEPENDS_ON_IMPORT_ORDER.search(source)
        and options.keys() <= {*_STREAMS, *_OPTIONS}
        and options.get("preexec_fn") in (None, reset_signals)
        and env.get("LD_PRELOAD") == os.environ.get("LD_PRELOAD")
    )


def _startup(env: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    return tuple(sorted(pair for pair in env.items() if _READ_AT_STARTUP.match(pair[0])))


def _umask() -> int:
    return int(re.findall(r"Umask:\s+(\d+)", Path("/proc/self/status").read_text())[0], 8)


@contextlib.contextmanager
def _adopting_orphans() -> Iterator[None]:
    """Become the parent of the process that the server forks and then orphans."""
    assert _prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
    try:
        yield
    finally:
        _prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


@functools.cache
def _server(
    owner: int,
    flags: tuple[str, ...],
    startup: tuple[tuple[str, str], ...],
    preload: tuple[str, ...],
) -> socket.socket:
    """Start a server and return a connection to it. The server exits with the process `owner`."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    # The program runs at the top level of an empty __main__ module, as it would without a server.
    main = f"exec(__import__('runpy').run_path({str(_SERVER)!r})['serve']())"
    with theirs:
        process = subprocess.Popen(
            [sys.executable, *flags, "-c", main, str(theirs.fileno()), *preload],
            cwd="/",
            preexec_fn=reset_signals,
            env={**_BASE_ENV, **dict(startup)},
            pass_fds=[theirs.fileno()],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    @atexit.register
    def stop() -> None:
        if os.getpid() == owner:
            ours.close()
            process.kill()
            process.communicate()

    return ours
