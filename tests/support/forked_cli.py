"""Run the CLI in processes that are forked from a server.

Starting an interpreter takes far longer than most subcommands do, so the server imports the CLI
once and forks for each run. A run uses the same entry point as `python -m mpqueue`, and its
standard streams are pipes. Tests of startup, shutdown and signals must start a real interpreter.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import importlib
import json
import os
import runpy
import socket
import subprocess
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

from mpqueue.cli import build_parser

_MAX_REQUEST = 1 << 18
_LOADED_ON_DEMAND = ("mpqueue._core.queue", "mpqueue._core.admin", "hashlib", "tempfile", "psycopg")


def run_cli(
    *args: object,
    stdin: bytes = b"",
    cwd: object = None,
    env: Mapping[str, str] | None = None,
    text: bool = False,
) -> subprocess.CompletedProcess:
    """Run `mpqueue ARGS` and capture its output, like `subprocess.run`.

    `env` is added to this process's environment, from which MPQUEUE_* variables are removed.
    """
    words = list(map(str, args))
    inherited = {k: v for k, v in os.environ.items() if not k.startswith("MPQUEUE_")}
    request = json.dumps([words, str(cwd or os.getcwd()), {**inherited, **(env or {})}])
    (in_r, in_w), (out_r, out_w), (err_r, err_w) = os.pipe(), os.pipe(), os.pipe()
    server = _server()
    socket.send_fds(server, [request.encode()], [in_r, out_w, err_w])
    for descriptor in (in_r, out_w, err_w):
        os.close(descriptor)
    with ThreadPoolExecutor() as pool:
        pool.submit(_write, in_w, stdin)
        output = list(pool.map(_read, (out_r, err_r)))
    out, err = (data.decode() if text else data for data in output)
    return subprocess.CompletedProcess(words, int(server.recv(16)), out, err)


def _write(descriptor: int, data: bytes) -> None:
    with contextlib.suppress(BrokenPipeError), open(descriptor, "wb") as pipe:
        pipe.write(data)


def _read(descriptor: int) -> bytes:
    with open(descriptor, "rb") as pipe:
        return pipe.read()


@functools.cache
def _server() -> socket.socket:
    """Start the server and return a connection to it. The server exits with this process."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-P", __file__, str(theirs.fileno())],
            pass_fds=[theirs.fileno()],
            # Python remembers whether its standard streams are seekable, so start with pipes.
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    @atexit.register
    def stop() -> None:
        ours.close()
        process.kill()
        process.communicate()

    return ours


def _run_in_child(args: list[str], cwd: str, env: dict[str, str]) -> None:
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    sys.argv[1:] = args
    try:
        runpy.run_module("mpqueue", run_name="__main__", alter_sys=True)
    except SystemExit as end:
        atexit._run_exitfuncs()
        sys.stdout.flush()
        os._exit(end.code)  # Interpreter shutdown would take longer than the run itself.


def _serve(client: socket.socket) -> None:
    build_parser()
    for name in _LOADED_ON_DEMAND:
        with contextlib.suppress(ImportError):
            importlib.import_module(name)
    gc.freeze()  # Otherwise garbage collection in a child triggers copy-on-write of every page.
    while True:
        request, streams, _, _ = socket.recv_fds(client, _MAX_REQUEST, 3)
        if not request:
            return
        child = os.fork()
        for number, stream in enumerate(streams):
            if child == 0:
                os.dup2(stream, number)
            os.close(stream)
        if child == 0:
            client.close()
            _run_in_child(*json.loads(request))
            return
        client.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
