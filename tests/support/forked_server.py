"""The server of forked.py. Its arguments are a socket descriptor and the modules to import."""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import socket
import sys
from types import CodeType

import mpqueue

_MAX_REQUEST = 1 << 18


def serve() -> CodeType:
    """Fork for each request. Only the new processes return, each with the code that it must run."""
    client = socket.socket(fileno=int(sys.argv[1]))
    _preload(sys.argv[2:])
    gc.freeze()  # Otherwise garbage collection in a child triggers copy-on-write of every page.
    while True:
        request, streams, _, _ = socket.recv_fds(client, _MAX_REQUEST, 3)
        if not request:
            os._exit(0)
        pid = _fork_orphan(json.loads(request)["new_session"])
        for number, stream in enumerate(streams):
            if pid == 0:
                os.dup2(stream, number)
            os.close(stream)
        if pid == 0:
            client.close()
            return _prepare(**json.loads(request))
        client.send(b"%d" % pid)


def _preload(names: list[str]) -> None:
    assert mpqueue.Queue
    for name in names:
        with contextlib.suppress(ImportError):
            importlib.import_module(name)
    if "mpqueue.cli" in names:
        sys.modules["mpqueue.cli"].build_parser()  # This imports every subcommand.


def _fork_orphan(new_session: bool) -> int:
    """Like os.fork(), but both processes return only after the client has adopted the child."""
    reading, writing = os.pipe()
    if middle := os.fork():
        os.close(writing)
        os.waitpid(middle, 0)
        pid = int(os.read(reading, 16))
        os.close(reading)
        return pid
    middle = os.getpid()
    if os.fork():
        os._exit(0)
    if new_session:
        os.setsid()
    while os.getppid() == middle:
        os.sched_yield()
    os.write(writing, b"%d" % os.getpid())
    os.close(reading)
    os.close(writing)
    return 0


def _prepare(
    program: list[str], cwd: str, env: dict[str, str], umask: int, new_session: bool
) -> CodeType:
    os.chdir(cwd)
    os.umask(umask)
    os.environ.clear()
    os.environ.update(env)
    first = 0 if sys.flags.safe_path else 1
    sys.path[first:first] = filter(None, env.get("PYTHONPATH", "").split(os.pathsep))
    sys.path_importer_cache.pop(cwd, None)
    if "tempfile" in sys.modules:
        sys.modules["tempfile"].tempdir = None  # TMPDIR may have changed.
    option, source, *arguments = program
    sys.argv[:] = [option, *arguments]
    if option == "-m":
        sys.path[:first] = [cwd][:first]
        source = f"__import__('runpy')._run_module_as_main({source!r})"
    return compile(source, "<string>", "exec", dont_inherit=True)
