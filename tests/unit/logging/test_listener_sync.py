"""The listener acks a record only after the handler's file is on disk."""

import errno
import fcntl
import gzip
import io
import logging
import os
import subprocess
import sys
import threading
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from logging.handlers import BufferingHandler, MemoryHandler, RotatingFileHandler
from pathlib import Path
from typing import NoReturn

import pytest
from rich.console import Console
from rich.logging import RichHandler

import mpqueue
from conftest import OpenQueue, RunPython
from mpqueue._util import descriptors, linux
from mpqueue.logging import QueueHandler, QueueListener, listener


def _log(q: mpqueue.Queue, records: int) -> None:
    for number in range(records):
        QueueHandler(q).handle(logging.makeLogRecord({"msg": str(number), "levelno": 20}))


def _record_syncs(q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch, logs: Path) -> set[int]:
    """Return a set that receives each of 9 records if it is synced in `logs` before its ack."""

    def sync(fd: int) -> None:
        if (path := Path(os.readlink(f"/proc/self/fd/{fd}"))).parent == logs and path.exists():
            lines = (gzip.decompress if path.suffix == ".gz" else bytes)(path.read_bytes()).split()
            synced.update(int(line) for line in lines if int(line) >= 9 - len(q))

    synced = set[int]()
    logs.mkdir()
    _log(q, 9)
    monkeypatch.setattr(os, "fdatasync", sync)
    monkeypatch.setattr(os, "fsync", sync)
    return synced


def _fail_syncs(monkeypatch: pytest.MonkeyPatch, log: Path, times: int) -> None:
    """Make the first syncs of `log` fail and discard its contents."""

    def sync(fd: int) -> None:
        if log.exists() and os.path.samestat(os.fstat(fd), log.stat()) and next(failures, False):
            os.ftruncate(fd, 0)
            raise OSError(errno.EIO, "failed")

    failures = iter([True] * times)
    monkeypatch.setattr(listener, "PAUSE_MAX_S", 0.0)
    monkeypatch.setattr(os, "fdatasync", sync)


def _compress(source: str, dest: str) -> None:
    Path(dest).write_bytes(gzip.compress(Path(source).read_bytes()))
    os.remove(source)


@pytest.mark.each_value
@pytest.mark.parametrize("kind", ["plain", "buffered", "compressed"])
@pytest.mark.parametrize("durability", ["group", "interval", "none"])
def test_rotated_files_are_synced_before_the_acks(
    open_queue: OpenQueue,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    durability: str,
    kind: str,
) -> None:
    q = open_queue(durability=durability)
    synced = _record_syncs(q, monkeypatch, tmp_path / "logs")
    file = RotatingFileHandler(tmp_path / "logs/log", maxBytes=7, backupCount=9)
    if kind == "compressed":
        file.rotator, file.namer = _compress, "{}.gz".format
    handler = MemoryHandler(4, target=file) if kind == "buffered" else file
    with closing(file), QueueListener(q, handler):
        pass
    assert (len(q), synced) == (0, set() if durability == "none" else set(range(9)))


def test_the_file_of_a_rich_handler_is_synced(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    q = open_queue()
    synced = _record_syncs(q, monkeypatch, tmp_path / "logs")
    with open(tmp_path / "logs/log", "w") as file:
        plain = dict.fromkeys(["show_time", "show_level", "show_path"], False)
        with QueueListener(q, RichHandler(console=Console(file=file), **plain)):
            pass
    assert (len(q), synced) == (0, set(range(9)))


def test_a_sync_keeps_the_posix_lock_of_the_application(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    _log(q := open_queue(), 3)
    with closing(logging.FileHandler(log := tmp_path / "log")) as handler, open(log) as other:
        print("an earlier line", file=handler.stream, flush=True)
        fcntl.lockf(handler.stream, fcntl.LOCK_EX)
        with QueueListener(q, handler):
            pass
        assert (len(q), linux.is_locked(other.fileno(), 0)) == (0, True)


def test_a_sync_keeps_the_lock_on_a_file_that_a_handler_has_opened(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    class Locking(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            fd = stack.enter_context(descriptors.closing(os.open(path, os.O_WRONLY)))
            fcntl.lockf(fd, fcntl.LOCK_EX)

    _log(q := open_queue(), 1)
    with open(path := tmp_path / "database", "w") as other, ExitStack() as stack:
        with QueueListener(q, Locking()):
            pass
        assert (len(q), linux.is_locked(other.fileno(), 0)) == (0, True)


def test_a_batch_with_many_files_needs_few_descriptors(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count(record: logging.LogRecord) -> bool:
        counts.append(len(linux.open_descriptors()))
        return False

    _log(q := open_queue(), 1)
    counts, last, synced = list[int](), logging.Handler(), set[int]()
    last.addFilter(count)
    monkeypatch.setattr(os, "fdatasync", lambda fd: synced.add(os.fstat(fd).st_ino))
    with ExitStack() as stack:
        paths = [tmp_path / f"tenant{number}" for number in range(100)]
        handlers = [stack.enter_context(closing(logging.FileHandler(each))) for each in paths]
        with QueueListener(q, last, *handlers, last):
            pass
    assert (len(q), counts[-1] - counts[0] <= 32) == (0, True)
    assert synced >= {each.stat().st_ino for each in paths}


def test_only_a_custom_handler_needs_the_audit_hook(run_python: RunPython, tmp_path: Path) -> None:
    script = f"""
import logging.handlers, sys, mpqueue, mpqueue.logging
hooks = []
sys.addaudithook = hooks.append
class Custom(logging.FileHandler): pass
with mpqueue.Queue({str(tmp_path / "q")!r}) as q:
    for kind in logging.handlers.RotatingFileHandler, Custom:
        mpqueue.logging.QueueHandler(q).handle(logging.makeLogRecord({{"levelno": 20}}))
        with mpqueue.logging.QueueListener(q, handler := kind({str(tmp_path / "log")!r})):
            pass
        handler.close()
        assert len(hooks) == (kind is Custom)
vars(mpqueue.logging.output).update(AUDIT_EVENTS=None, listeners=None, threading=None)
hooks[0]("open", ("file", "w", 1))  # The hook must work while the interpreter exits.
"""
    run_python(script)


def test_files_are_synced_while_another_handler_fails(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def emit(record: logging.LogRecord) -> None:
        if len(synced) == 9:
            done.set()
        raise ConnectionRefusedError

    q, done, failing = open_queue(), threading.Event(), logging.Handler()
    synced = _record_syncs(q, monkeypatch, tmp_path / "logs")
    monkeypatch.setattr(failing, "emit", emit)
    with (
        closing(logging.FileHandler(tmp_path / "logs/log")) as file,
        QueueListener(q, file, failing),
    ):
        done.wait()
    assert len(q) == 9


@pytest.mark.parametrize("recovers", [False, True])
def test_records_are_written_again_after_a_failed_sync(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, recovers: bool
) -> None:
    def fail(fd: int) -> None:
        if os.path.samestat(os.fstat(fd), log.stat()):
            os.ftruncate(fd, 0)
            if recovers:
                monkeypatch.setattr(os, "fdatasync", fdatasync)
            raise OSError(errno.EIO, "failed")

    q, log, fdatasync = open_queue(), tmp_path / "log", os.fdatasync
    _log(q, 3)
    monkeypatch.setattr(listener, "PAUSE_MAX_S", 0.0)
    monkeypatch.setattr(os, "fdatasync", fail)
    with closing(logging.FileHandler(log)) as handler, QueueListener(q, handler):
        assert not recovers or q.join(timeout=100)
    assert (len(q), log.read_text().split()) == ((0, ["0", "1", "2"]) if recovers else (3, []))


@pytest.mark.each_value
@pytest.mark.parametrize("route", ["direct", "logger", "buffer"])
def test_a_failed_sync_repeats_nothing_for_a_handler_without_files(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, route: str
) -> None:
    class Buffer(BufferingHandler):
        def flush(self) -> None:
            if text := " ".join(each.getMessage() for each in self.buffer):
                logging.getHandlerByName("file").handle(logging.makeLogRecord({"msg": text}))
            self.buffer.clear()

    q, log, mail = open_queue(), tmp_path / "log", io.StringIO()
    _log(q, 3)
    _fail_syncs(monkeypatch, log, 3)
    with closing(logging.FileHandler(log)) as file:
        file.name, logger = "file", logging.Logger("both")
        logger.handlers = [logging.StreamHandler(mail), Buffer(100) if route == "buffer" else file]
        with QueueListener(q, *([logger] if route == "logger" else logger.handlers)):
            assert q.join(timeout=100)
    assert log.read_text().split() == mail.getvalue().split() == ["0", "1", "2"]


def test_a_listener_that_is_killed_before_its_sync_has_acked_nothing(
    open_queue: OpenQueue, run_python: RunPython, tmp_path: Path
) -> None:
    _log(q := open_queue(), 3)
    run_python(f"""
import logging, os, mpqueue.logging
handler = logging.FileHandler({str(tmp_path / "log")!r})
os.fdatasync = lambda fd: os._exit(0) if fd == handler.stream.fileno() else os.fsync(fd)
with mpqueue.logging.QueueListener({q.path!r}, handler):
    pass
""")
    assert ((tmp_path / "log").read_text()[:2], len(q)) == ("0\n", 3)


def test_a_failed_sync_repeats_the_records_of_a_handler_whose_file_is_unknown(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Bridge(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            print("bridged", file=logging.getHandlerByName("file").stream, flush=True)

    q, log = open_queue(), tmp_path / "log"
    _log(q, 1)
    _fail_syncs(monkeypatch, log, 1)
    with closing(logging.FileHandler(log)) as file:
        file.name = "file"
        with QueueListener(q, file, Bridge()):
            assert q.join(timeout=100)
    assert log.read_text().split() == ["0", "bridged"]


def test_a_failed_sync_of_an_unknown_file_is_repeated_for_its_directory(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Bridge(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            print(record.msg, file=logging.getHandlerByName("file").stream, flush=True)

    q, log = open_queue(), tmp_path / "log"
    _log(q, 1)
    _fail_syncs(monkeypatch, log, 1)
    monkeypatch.setattr(descriptors, "try_sync", (directories := list[str]()).append)
    with closing(logging.FileHandler(log)) as file:
        file.name = "file"
        with QueueListener(q, Bridge()):
            assert q.join(timeout=100)
    assert log.read_text().split() == ["0"]
    assert str(tmp_path) in directories


@pytest.mark.each_value
@pytest.mark.parametrize("durability", ["group", "none"])
def test_buffered_output_survives_a_kill_after_the_acks(
    open_queue: OpenQueue, tmp_path: Path, durability: str
) -> None:
    script = """
import csv, gzip, logging, os, sys, mpqueue.logging
shared = open("shared", "w")
class Buffering(logging.Handler):
    rows, packed = csv.DictWriter(open("rows", "w"), ["msg"]), [gzip.open("packed", "wb")]
    files = {"tenant": open("tenant", "w")}
    def emit(self, record):
        print(record.msg)
        print(record.msg, file=shared)
        print(record.msg, file=self.files["tenant"])
        self.rows.writerow({"msg": record.msg})
        self.packed[0].write(record.msg.encode())
with mpqueue.logging.QueueListener(sys.argv[1], Buffering()):
    pass
os._exit(0)
"""
    _log(q := open_queue(durability=durability), 3)
    command = [sys.executable, "-E", "-c", script, q.path]
    printed = subprocess.check_output(command, cwd=tmp_path, text=True)
    texts = [printed, *((tmp_path / name).read_text() for name in ("shared", "rows", "tenant"))]
    assert (len(q), [each.split() for each in texts]) == (0, [["0", "1", "2"]] * 4)
    assert zlib.decompressobj(31).decompress((tmp_path / "packed").read_bytes()) == b"012"


def test_a_shared_file_is_not_flushed_in_the_middle_of_a_line(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    class Sharing(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            print(record.getMessage(), file=shared, flush=True)
            shared.write("another thread's half line")

    _log(q := open_queue(), 1)
    with open(log := tmp_path / "log", "a") as shared:
        with QueueListener(q, Sharing()):
            pass
        assert (len(q), log.read_text()) == (0, "0\n")


def test_a_fallback_to_stdout_survives_a_kill(
    open_queue: OpenQueue, run_python: RunPython, tmp_path: Path
) -> None:
    _log(q := open_queue(), 3)
    run_python(f"""
import logging, os, sys, mpqueue.logging
sys.stdout = open({str(tmp_path / "out")!r}, "w")
class Sending(logging.Handler):
    def emit(self, record):
        try:
            os.stat("")
        except OSError:
            print(record.msg)
with mpqueue.logging.QueueListener({q.path!r}, Sending()):
    pass
os._exit(0)
""")
    assert (len(q), (tmp_path / "out").read_text().split()) == (0, ["0", "1", "2"])


@pytest.mark.parametrize("name", ["Printing", "Sending"])
def test_records_stay_queued_if_the_handlers_stdout_cannot_be_flushed(
    open_queue: OpenQueue, run_python: RunPython, name: str
) -> None:
    _log(q := open_queue(), 3)
    run_python(f"""
import logging, os, sys, mpqueue.logging
os.dup2(os.open("/dev/full", os.O_WRONLY), 1)
sys.stdout = open(1, "w")
print("the application's output")
class Printing(logging.Handler):
    def emit(self, record):
        print(record.msg)
class Sending(logging.Handler):
    def emit(self, record):
        try:
            record.getMessage()
        except OSError as error:
            print(error)
with mpqueue.logging.QueueListener({q.path!r}, {name}()):
    pass
os._exit(0)
""")
    assert len(q) == (3 if name == "Printing" else 0)


def test_a_file_that_a_handler_closes_during_a_batch_is_synced(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Closing(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            print(record.msg, file=file)
            if record.msg == "8":
                file.close()

    synced = _record_syncs(q := open_queue(), monkeypatch, tmp_path / "logs")
    with open(tmp_path / "logs/log", "w") as file, QueueListener(q, Closing()):
        pass
    assert (len(q), synced) == (0, set(range(9)))


@pytest.mark.parametrize("in_listener", [False, True])
def test_unrelated_files_are_synced_only_if_the_listener_may_have_appended_to_them(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_listener: bool
) -> None:
    def write() -> None:
        for each in files[:4]:
            each.write(b"line")

    def write_for(record: logging.LogRecord) -> bool:
        with ThreadPoolExecutor() as pool:
            write() if in_listener else pool.submit(write)
        return False

    class Sending(logging.Handler):
        pass

    _log(q := open_queue(), 1)
    (other := logging.Handler()).addFilter(write_for)
    monkeypatch.setattr(os, "fdatasync", (synced := list[int]()).append)
    with ExitStack() as stack:
        modes = ["ab", "a+b", "wb", "w+b", *["ab"] * 300]  # This exceeds the first buffer in C.
        files = [stack.enter_context(open(tmp_path / f"{n}", x, 0)) for n, x in enumerate(modes)]
        files[-1].write(b"an earlier line")
        (handler := Sending()).addFilter(logging.Filter("nothing"))
        with QueueListener(q, handler, other):
            pass
        unrelated = [each.fileno() for each in files]
        expected = unrelated[:2] if in_listener or linux.thread_writes() is None else []
        assert (len(q), [each for each in unrelated if each in synced]) == (0, expected)


def test_a_failed_sync_repeats_the_record_of_a_handler_that_was_added_during_the_write(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def add_handler(record: logging.LogRecord) -> bool:
        logger.handlers[1:] = logger.handlers[1:] or [logging.FileHandler(log)]
        return True

    q, log, logger = open_queue(), tmp_path / "log", logging.Logger("late")
    _log(q, 1)
    _fail_syncs(monkeypatch, log, 1)
    logger.handlers, logger.filters = [logging.NullHandler()], [add_handler]
    with QueueListener(q, logger):
        assert q.join(timeout=100)
    logger.handlers[1].close()
    assert log.read_text() == "0\n"


def test_an_object_that_cannot_be_searched_does_not_fail_the_handler(open_queue: OpenQueue) -> None:
    class Lazy(list[str]):
        def __iter__(self) -> NoReturn:
            raise LookupError("there is no request")

    class Naming(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            written.append((record.getMessage(), len(lazy)))

    lazy, written = Lazy(), list[tuple[str, int]]()
    _log(q := open_queue(), 1)
    with QueueListener(q, Naming()):
        pass
    assert (len(q), written) == (0, [("0", 0)])
