"""The server of forked.py. Its arguments are a socket descriptor and the modules to import."""

import contextlib
import gc
import importlib
import io
import marshal
import os
import socket
import sys
from types import CodeType

import mpqueue

_MAX_REQUEST = 1 << 18
_USED_BY_SUBCOMMANDS = [
    "ctypes",
    "cryptography.hazmat.primitives.ciphers.aead",
    "multiprocessing.popen_spawn_posix",
    "multiprocessing.resource_tracker",
]


def serve() -> CodeType:
    """Fork for each request. Only the new processes return, each with the code that it must run."""
    client = socket.socket(fileno=int(sys.argv[1]))
    _preload(["json", *sys.argv[2:]])
    gc.freeze()  # Otherwise garbage collection in a child triggers copy-on-write of every page.
    while True:
        message, descriptors, _, _ = socket.recv_fds(client, _MAX_REQUEST, 4)
        if not message:
            os._exit(0)
        request = marshal.loads(message)
        streams, status = descriptors[:3], descriptors[3:]  # forked_client.py sends a status pipe.
        pid = _fork_orphan(request.pop("new_session", False))
        for number, stream in enumerate(streams):
            if pid == 0:
                os.dup2(stream, number)
            os.close(stream)
        if pid == 0:
            client.close()
            if status:
                _fork_and_report(*status)
            return _prepare(**request)
        if status:
            os.close(*status)
        else:
            client.send(b"%d" % pid)


def _preload(names: list[str]) -> None:
    assert mpqueue.Queue
    for name in names:
        with contextlib.suppress(ImportError):
            importlib.import_module(name)
    if "mpqueue.cli" in names:
        sys.modules["mpqueue.cli"].build_parser()  # This imports every subcommand.
        _preload(_USED_BY_SUBCOMMANDS)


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


def _fork_and_report(status: int) -> None:
    """Return in a child process. The parent writes the child's exit code to the pipe `status`."""
    if pid := os.fork():
        os.closerange(0, 3)
        os.write(status, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        os._exit(0)
    os.close(status)


def _reopen_streams() -> None:
    """Create the standard streams as Python does, because their state depends on the file type."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        raw = isinstance(old.buffer, io.RawIOBase)
        binary = open(number, old.buffer.mode, 0 if raw else -1, closefd=False)
        (binary if raw else binary.raw).name = old.name
        by_line = not old.write_through and (number == 2 or binary.isatty())
        new = io.TextIOWrapper(binary, old.encoding, old.errors, "\n", by_line, old.write_through)
        new.mode = old.mode
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _prepare(program: list[str], cwd: str, env: dict[bytes, bytes], umask: int) -> CodeType:
    _reopen_streams()
    os.chdir(cwd)
    os.umask(umask)
    os.environ.clear()
    os.environb.update(env)
    first = 0 if sys.flags.safe_path else 1
    sys.path[first:first] = filter(None, os.getenv("PYTHONPATH", "").split(os.pathsep))
    sys.path_importer_cache.pop(cwd, None)
    if "tempfile" in sys.modules:
        sys.modules["tempfile"].tempdir = None  # TMPDIR may have changed.
    if os.path.isabs(script := program[0]):
        sys.argv[:] = program
        sys.path[:first] = [os.path.dirname(script)][:first]
        sys.modules["__main__"].__file__ = script
        with open(script, "rb") as file:
            return compile(file.read(), script, "exec", dont_inherit=True)
    option, source, *arguments = program
    sys.argv[:] = [option, *arguments]
    if option == "-m":
        sys.path[:first] = [cwd][:first]
        source = f"__import__('runpy')._run_module_as_main({source!r})"
    return compile(source, "<string>", "exec", dont_inherit=True)
