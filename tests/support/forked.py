"""Start Python processes by forking a server that has already imported mpqueue.

Starting an interpreter and importing the package takes longer than most test scripts run. `Popen`
and `run` replace those of `subprocess`. The process is a real child of the caller, and it ends with
a normal interpreter shutdown. A command that a fork cannot imitate is started in the usual way.

Tests of startup or of import order must use `subprocess`.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import functools
import json
import os
import re
import signal
import socket
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

_SERVER = Path(__file__).with_name("forked_server.py")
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


class Popen(subprocess.Popen):
    """A `subprocess.Popen` that forks if possible. The server also imports `preload`."""

    def __init__(self, args: Any, *, preload: tuple[str, ...] = (), **options: Any) -> None:
        words = list(map(os.fsdecode, args))
        env = dict(os.environ if options.get("env") is None else options["env"])
        start = 1
        while words[start:] and words[start] in ("-B", "-P", "-W", "error"):
            start += 1
        program = words[start:]
        self._request = None
        if words[0] == sys.executable and _can_fork(program, env, options):
            if program[:2] == ["-m", "mpqueue"]:
                preload += ("mpqueue.cli",)
            elif program[0] == "-c" and "asyncio" in program[1]:
                preload += ("asyncio",)
            startup = tuple(sorted(pair for pair in env.items() if _READ_AT_STARTUP.match(pair[0])))
            self._server = _server(os.getpid(), tuple(words[1:start]), startup, preload)
            self._request = {
                "program": program,
                "cwd": os.path.abspath(os.fsdecode(options.get("cwd") or ".")),
                "env": {name: os.fsdecode(value) for name, value in env.items()},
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
            socket.send_fds(self._server, [json.dumps(self._request).encode()], streams)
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


def reset_signals() -> None:
    """Restore the signals that are ignored under nohup or in a shell's background job."""
    for number in (signal.SIGHUP, signal.SIGINT):
        signal.signal(number, signal.SIG_DFL)


def _can_fork(program: list[str], env: dict[str, str], options: dict[str, Any]) -> bool:
    return (
        program[0] in ("-c", "-m")
        and not (program[0] == "-c" and _DEPENDS_ON_IMPORT_ORDER.search(program[1]))
        and options.keys() <= {*_STREAMS, *_OPTIONS}
        and options.get("preexec_fn") in (None, reset_signals)
        and all(_is_pipe_or_unused(options.get(name)) for name in _STREAMS)
        and env.get("LD_PRELOAD") == os.environ.get("LD_PRELOAD")
    )


def _is_pipe_or_unused(stream: Any) -> bool:
    if stream in (None, subprocess.PIPE, subprocess.STDOUT, subprocess.DEVNULL):
        return True
    return stat.S_ISFIFO(os.fstat(stream if isinstance(stream, int) else stream.fileno()).st_mode)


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
            # Python remembers whether its standard streams are seekable, so start with pipes.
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
