"""Handlers for the worker pool tests. Each item is a JSON list: [directory, name, action, ...]."""

import atexit
import functools
import json
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import mpqueue
from mpqueue._core import stdlib_compat

initialized: list[str] = []


def handle(value: list[Any]) -> None:
    """Record the run, and then perform the item's action."""
    directory, name, action, *arguments = value
    job = mpqueue.current_job()
    run = {"name": name, "pid": os.getpid(), "initialized": initialized, **vars(job)}
    with Path(directory, "runs").open("a") as file:
        file.write(json.dumps(run) + "\n")
    ACTIONS[action](directory, name, *arguments)


def block(directory: str, name: str, subprocess_too: bool = False) -> None:
    """Connect to the test, and wait until it closes the connection."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(f"\0{directory}")
        if subprocess_too:
            subprocess.Popen(["sleep", "600"], stdin=connection.fileno(), process_group=0)
        connection.sendall(f"{name}\n".encode())
        connection.recv(1)


def block_and_run(directory: str, name: str, command: str) -> None:
    block(directory, name)
    try:
        subprocess.run(command, shell=True, check=True)
    except subprocess.CalledProcessError as error:
        if error.returncode > 0:
            raise RuntimeError("the conversion failed") from error
        raise


def run_while_blocked(directory: str, name: str, ended: bool) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        if ended:
            process.communicate()
        block(directory, name)


def raise_invalid_status(*_: object) -> None:
    raise subprocess.CalledProcessError(b"convert", 1)  # The arguments are swapped.


def put_follow_up(directory: str, name: str, how: str = "sync") -> None:
    import asyncio
    from concurrent.futures import ThreadPoolExecutor

    from mpqueue._util import log
    from mpqueue.aio import AsyncQueue

    stdlib_compat.STALL_WARN_SECONDS = 0
    with mpqueue.Queue(Path(directory, "spool")) as queue, ThreadPoolExecutor(1) as threads:
        value = [directory, f"1{name}", "ok"]
        if how == "sync":
            queue.put(value)
            return
        # Make space when the warning is logged.
        stdlib_compat.PUT_WARN_SECONDS = 0
        log.warn = lambda *_: queue.set_options(capacity=9)  # type: ignore[assignment]
        if how == "thread":
            threads.submit(queue.put, value).result()
        else:
            asyncio.run(AsyncQueue(queue).put(value))


def fail(directory: str, name: str) -> None:
    raise ValueError(f"bad {name}")


def retry_once(directory: str, name: str) -> None:
    marker = Path(directory, f"retried-{name}")
    if not marker.exists():
        marker.touch()
        raise mpqueue.Retry(delay=0.01)


def reject(directory: str, name: str) -> None:
    raise mpqueue.Reject("not wanted")


def die_and_leave_a_child(directory: str, name: str) -> None:
    if os.fork() == 0:
        signal.pause()
    os._exit(3)


def use_a_pool(directory: str, name: str) -> None:
    with multiprocessing.get_context("fork").Pool(1) as pool:
        assert pool.apply(abs, (-1,)) == 1


def read_the_terminal(directory: str, name: str) -> None:
    subprocess.run(["cat"], check=True)
    assert subprocess.run(["cat", "/dev/tty"], check=False).returncode == 1


def break_the_worker(directory: str, name: str) -> None:
    threading.Thread(target=threading.Event().wait).start()
    socket.socket.sendall = None  # type: ignore[assignment,method-assign]
    raise ValueError("cannot be reported")


def in_group(*actions: Any) -> Any:
    def run(directory: str, name: str) -> None:
        errors = []
        for action in actions:
            try:
                action(directory, name)
            except Exception as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("tasks", errors)

    return run


ACTIONS: dict[str, Any] = {
    "retry in group": in_group(in_group(retry_once)),
    "reject in group": in_group(reject, reject),
    "mixed group": in_group(reject, fail),
    "put": put_follow_up,
    "ok": lambda *_: None,
    "block": block,
    "block and run": block_and_run,
    "run while blocked": run_while_blocked,
    "invalid status": raise_invalid_status,
    "fail": fail,
    "retry": retry_once,
    "reject": reject,
    "segfault": lambda *_: signal.raise_signal(signal.SIGSEGV),
    "kill": lambda *_: signal.raise_signal(signal.SIGKILL),
    "_exit": lambda *_: os._exit(0),
    "exit": lambda *_: sys.exit(0),
    "orphan": die_and_leave_a_child,
    "break": break_the_worker,
    "kill supervisor": lambda *_: os.kill(os.getppid(), signal.SIGKILL),
    "read": read_the_terminal,
    "thread": lambda *_: threading.Thread(target=threading.Event().wait).start(),
    "pool": use_a_pool,
    "print": lambda *_: print("output"),
}


async def handle_async(value: list[Any]) -> None:
    import asyncio  # Most workers do not need this slow import.

    await asyncio.sleep(0)
    assert initialized == [str(id(asyncio.get_running_loop()))]
    handle(value)


results: list[Any] = []


def open_results(path: str) -> None:
    results.append(open(path, "a"))
    atexit.register(results[0].write, "atexit\n")


def write_result(value: list[Any]) -> None:
    results[0].write(f"{value[1]}\n")


async def omit_await(value: list[Any]) -> Any:
    return handle_async(value)


async def initialize_async() -> None:
    import asyncio

    initialized.append(str(id(asyncio.get_running_loop())))


def initialize(word: str = "default") -> None:
    initialized.append(word)


def broken_initializer() -> None:
    raise RuntimeError("no database")


def crashing_initializer() -> None:
    os._exit(7)


def killed_once_initializer(marker: Path) -> None:
    if not marker.exists():
        marker.touch()
        signal.raise_signal(signal.SIGKILL)


def generator(value: object) -> Any:
    yield value


def only_starts_a_thread(value: list[Any]) -> None:
    threading.Thread(target=handle, args=[value]).start()


class Uploader:
    instance: Uploader

    def __init__(self) -> None:
        self.executor = ThreadPoolExecutor()

    def handle(self, value: list[Any]) -> None:
        """Discard the future."""
        self.executor.submit(handle, value)


Uploader.instance = Uploader()


def two_arguments(first: object, second: object) -> None:
    pass


def insert_row(path: bytes) -> None:
    """Commit a row through a connection that stays open between jobs."""
    _connect(path).execute("INSERT INTO jobs VALUES (1)")


@functools.cache
def _connect(path: bytes) -> Any:
    import sqlite3

    return sqlite3.connect(path, isolation_level=None)
