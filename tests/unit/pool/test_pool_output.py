"""The output of an acked job does not stay in the buffers of a worker."""

import asyncio
import atexit
import bz2
import contextlib
import gzip
import io
import logging
import lzma
import multiprocessing
import os
import resource
import shelve
import signal
import sqlite3
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
import warnings
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from instruments import exhaustive

pytestmark = pytest.mark.extended

SCRIPT = """
import atexit, gzip, os, sys, tempfile, zipfile, mpqueue
early = open("early", "a")

class Archive:
    def __init__(self):
        self.file = zipfile.ZipFile("archive", "a")

    def __del__(self):
        self.file.writestr("last", "")

def connect():
    global out, packed, scratch, archive
    archive = Archive()
    out, packed = open("out", "a"), gzip.open("packed", "wt")
    scratch = tempfile.TemporaryDirectory(prefix="scratch", dir=".")
    atexit.register(print, "worker exit")
    atexit.register(packed.write, "last")

def handle(value):
    global late
    if value == "crash":
        os._exit(1)
    late = open("late", "a")
    for file in (early, out, late, sys.stdout):
        file.write(value)

if __name__ == "__main__":
    atexit.register(print, "supervisor exit")
    kept = tempfile.TemporaryDirectory(dir=".")
    print("header", file=early)
    if sys.argv[1] != "fork":
        early.flush()
    with mpqueue.Queue("spool", codec="json", durability="none", max_attempts=1) as q:
        q.put_many(sys.argv[2:])
        summary = mpqueue.WorkerPool(
            q, handle, processes=1, initializer=connect, start_method=sys.argv[1]
        ).run(until_empty=True)
    crashes = sys.argv.count("crash")
    assert (summary.done, summary.dead_lettered) == (2 - crashes, crashes), summary
    assert summary.unclean_exits == crashes, summary
    mpqueue.destroy("spool")
    assert os.path.isdir(kept.name)
"""


def run(directory: Path, *arguments: str) -> str:
    (directory / "app.py").write_text(SCRIPT)
    command = [sys.executable, "-E", "app.py", *arguments]  # -E ignores PYTHONUNBUFFERED.
    return subprocess.check_output(command, cwd=directory, text=True)


@pytest.mark.parametrize("method", ["fork", "forkserver", *exhaustive("spawn")])
def test_a_worker_exits_like_a_normal_program(tmp_path: Path, method: str) -> None:
    assert run(tmp_path, method, "a", "b") == "abworker exit\nsupervisor exit\n"
    found = [(tmp_path / name).read_text() for name in ("early", "out", "late")]
    assert found == ["header\nab", "ab", "ab"]
    assert gzip.decompress((tmp_path / "packed").read_bytes()) == b"last"
    assert not list(tmp_path.glob("scratch*"))
    with zipfile.ZipFile(tmp_path / "archive") as archive:
        assert archive.namelist() == ["last"]


def test_a_crash_does_not_discard_the_output_of_earlier_jobs(tmp_path: Path) -> None:
    assert run(tmp_path, "fork", "a", "crash").startswith("a")
    assert [(tmp_path / name).read_text() for name in ("early", "out")] == ["header\na", "a"]
    assert (tmp_path / "late").read_text() == "a"


kept: list[Any] = []


class Batcher:
    def __del__(self) -> None:
        kept[1].write(b"rows")


def work(q: mpqueue.Queue, handler: Any, jobs: int = 1, **options: Any) -> mpqueue.Summary:
    q.put_many([b"%d" % number for number in range(jobs)])
    options = {"processes": 1, "start_method": "fork", "max_attempts": 1, **options}
    return mpqueue.WorkerPool(q, handler, **options).run(until_empty=True)


@pytest.mark.parametrize("max_tasks", [None, 1])
def test_exit_functions_and_subprocesses_get_the_grace_period(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_tasks: int | None
) -> None:
    def handle(value: bytes) -> None:
        command = "sort | (sleep 0.1; cat >> out)"
        kept.append(subprocess.Popen(command, shell=True, stdin=subprocess.PIPE, cwd=tmp_path))
        atexit.register(kept[-1].stdin.write, value)
        atexit.register(time.sleep, 0.02)

    monkeypatch.setattr("mpqueue._pool.scheduler.QUIT_SECONDS", 0)
    assert work(open_queue(), handle, 2, max_tasks_per_worker=max_tasks).exit_code == 0
    assert sorted((tmp_path / "out").read_text().split()) == ["0", "1"]


def leave_a_subprocess_and_exit_slowly(_: bytes) -> None:
    kept.append(subprocess.Popen(["sleep", "60"]))
    os._exit = lambda code: time.sleep(60)  # The worker has reported a clean exit by then.


def fail_at_exit() -> None:
    threading.main_thread().join()
    raise KeyError


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("handler", "grace", "message"),
    [
        (lambda _: kept.append(subprocess.Popen(["sleep", "60"])), 0.3, "killed"),
        (leave_a_subprocess_and_exit_slowly, 1, "killed"),
        (lambda _: atexit.register(time.sleep, 60), 0.05, "did not exit in time"),
        (lambda _: atexit.register(int, "x"), None, "raised ValueError"),
        (lambda _: atexit.register(os._exit, 3), None, "exit status 3"),
        (lambda _: kept.append(gzip.open("/dev/full", "wb")), None, "No space"),
        (lambda _: kept.append(Batcher()), None, "finalizer of Batcher raised IndexError"),
        (lambda _: threading.Thread(target=fail_at_exit).start(), None, "thread raised KeyError"),
    ],
)
def test_an_unclean_exit_is_not_a_success(
    open_queue: OpenQueue,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    handler: Any,
    grace: float | None,
    message: str,
) -> None:
    monkeypatch.setattr("mpqueue._pool.scheduler.QUIT_SECONDS", 0)
    summary = work(open_queue(), handler, grace=grace)
    assert (summary.done, summary.unclean_exits, summary.exit_code) == (1, 1, 74)
    assert message in caplog.text


@pytest.mark.parametrize(("number", "grace"), [(signal.SIGKILL, None), (signal.SIGSTOP, 0.5)])
def test_a_worker_that_dies_or_hangs_after_its_last_report_is_unclean(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, number: int, grace: float | None
) -> None:
    """C libraries write their buffered output at this stage of the exit."""

    def handle(_: bytes) -> None:
        os._exit = lambda code: signal.raise_signal(number)

    monkeypatch.setattr("mpqueue._pool.scheduler.QUIT_SECONDS", 0)
    summary = work(open_queue(), handle, grace=grace)
    assert (summary.done, summary.unclean_exits, summary.exit_code) == (1, 1, 74)


@pytest.mark.parametrize("opener", [gzip.open, zipfile.ZipFile])
def test_a_crash_with_an_open_compressed_file_is_reported(
    open_queue: OpenQueue, tmp_path: Path, caplog: pytest.LogCaptureFixture, opener: Any
) -> None:
    def handle(value: bytes) -> None:
        if kept:
            os._exit(1)
        kept.append(opener(tmp_path / "out.gz", "a"))

    assert work(open_queue(), handle, 2).unclean_exits == 1
    assert "out.gz" in caplog.text


def test_a_returned_future_decides_the_outcome(open_queue: OpenQueue) -> None:
    summary = work(open_queue(), lambda job: ThreadPoolExecutor().submit(divmod, 1, int(job)), 2)
    assert (summary.done, summary.dead_lettered) == (1, 1)


@pytest.mark.parametrize("method", ["__call__", "run"])
def test_a_class_is_not_a_handler(open_queue: OpenQueue, method: str) -> None:
    handler = type("Handler", (), {"__init__": lambda self, job: None, method: print})
    with pytest.raises(mpqueue.WorkerStartError, match="use a function"):
        work(open_queue(), handler)


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("mode", ["w", "wb", "w+b"])
def test_a_job_fails_if_a_file_that_it_did_not_close_cannot_be_written(
    open_queue: OpenQueue, tmp_path: Path, mode: str
) -> None:
    path = tmp_path / "out"

    def handle(value: bytes) -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))
        descriptors = os.listdir("/proc/self/fd")
        file = path.open(mode)
        file.seek(0 if value in b"24" else 1 << 20)
        file.write(value if "b" in mode else value.decode())
        if value == b"1":
            raise LookupError  # The file outlives this job, but its error must not affect the next.
        if value == b"3":
            with pytest.raises(OSError, match="too large"):  # The handler deals with the error.
                file.close()
        del file
        assert os.listdir("/proc/self/fd") == descriptors
        assert path.read_bytes() == (value if value in b"24" else b"")

    q = open_queue()
    assert work(q, handle, 5).done == 3
    failures = {letter.body: f"{letter.reason} {letter.last_failure}" for letter in q.dead}
    assert failures.keys() == {b"0", b"1"}
    assert "did not close" in failures[b"0"]


def test_a_crash_with_a_compressed_file_from_a_later_job_is_unclean(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    def handle(value: bytes) -> None:
        if value == b"1":
            kept.append(gzip.open(tmp_path / "late.gz", "wt"))
        elif value == b"2":
            os._exit(1)

    assert work(open_queue(), handle, 3).unclean_exits == 1


def test_a_worker_finalizes_only_its_own_objects(open_queue: OpenQueue, tmp_path: Path) -> None:
    class Marker:
        def __del__(self) -> None:
            (tmp_path / "finalized").touch()

    def handle(value: bytes) -> None:
        kept.append(shelve.open(str(tmp_path / "shelf"), writeback=True))
        kept[-1].setdefault("jobs", []).append(value)

    _inherited = Marker()
    assert work(open_queue(), handle).exit_code == 0
    assert not (tmp_path / "finalized").exists()
    with shelve.open(str(tmp_path / "shelf")) as shelf:
        assert shelf["jobs"] == [b"0"]


def test_only_jobs_that_write_to_an_inherited_archive_fail(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    with (
        gzip.open(tmp_path / "log.gz", "at") as log,
        zipfile.ZipFile(tmp_path / "zip", "w") as zipped,
        tarfile.open(tmp_path / "tar", "w:gz") as tar,
        shelve.open(str(tmp_path / "shelf")) as shelf,
    ):
        jobs: list[Any] = [
            lambda: log.write("job"),
            lambda: zipped.writestr("job", ""),
            lambda: tar.addfile(tarfile.TarInfo("job")),
            lambda: shelf.update(job=1),
            log.flush,
        ]
        log.write("supervisor")
        summary = work(q := open_queue(), lambda job: jobs[int(job)](), len(jobs))
    assert (summary.done, summary.dead_lettered, summary.unclean_exits) == (1, 4, 0)
    assert all("initializer" in f"{each.reason} {each.last_failure}" for each in q.dead)
    assert gzip.decompress((tmp_path / "log.gz").read_bytes()) == b"supervisor"


def test_a_job_that_puts_its_own_key_with_a_delay_fails(open_queue: OpenQueue) -> None:
    q = open_queue(key_window=10)
    q.put_many([b"b", b"a"], keys=["b", "a"])
    summary = work(q, lambda _: q.put(b"a", key="a", delay=60), 0)
    assert (summary.done, [letter.body for letter in q.dead]) == (1, [b"a"])


def test_a_finalizer_can_write_to_a_global_file(open_queue: OpenQueue, tmp_path: Path) -> None:
    def handle(value: bytes) -> None:
        kept.extend([Batcher(), gzip.open(tmp_path / "out.gz", "wb")])

    assert work(open_queue(), handle).exit_code == 0
    assert gzip.decompress((tmp_path / "out.gz").read_bytes()) == b"rows"


def test_harmless_finalizers_do_not_make_an_exit_unclean(open_queue: OpenQueue) -> None:
    def handle(value: bytes) -> None:
        def ticks() -> Any:
            running.set()
            yield threading.Event().wait()

        running = threading.Event()
        sys.unraisablehook = lambda _: os._exit(3)
        threading.Thread(target=next, args=[ticks()], daemon=True).start()
        running.wait()
        kept.append(asyncio.run(asyncio.create_subprocess_exec("cat", stdin=subprocess.PIPE)))

    assert work(open_queue(), handle).exit_code == 0


@pytest.mark.parametrize("text", [False, True])
def test_a_job_can_write_to_an_inherited_pipe(open_queue: OpenQueue, text: bool) -> None:
    reading, writing = os.pipe()
    with open(writing, "w" if text else "wb") as pipe:
        pipe.write("header" if text else b"header")
        summary = work(open_queue(), lambda job: pipe.write(job.decode() if text else job), 2)
    with open(reading, "rb") as received:
        assert (summary.exit_code, received.read()) == (0, b"header01")


@pytest.mark.parametrize("in_initializer", [False, True])
def test_a_named_pipe_is_flushed_before_the_ack(
    open_queue: OpenQueue, tmp_path: Path, in_initializer: bool
) -> None:
    os.mkfifo(fifo := tmp_path / "fifo")
    pipes: list[Any] = []

    def connect() -> None:
        pipes.append(fifo.open("w"))

    def handle(job: bytes) -> None:
        if job == b"2":
            os._exit(1)
        if not pipes:
            connect()
        pipes[0].write(job.decode())

    with open(os.open(fifo, os.O_RDONLY | os.O_NONBLOCK), "rb") as received:
        summary = work(open_queue(), handle, 3, initializer=connect if in_initializer else None)
        assert (summary.dead_lettered, received.read()) == (1, b"01")


def test_a_job_cannot_write_to_a_buffer_of_an_inherited_compressor(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    with io.BufferedWriter(gzip.open(tmp_path / "out.gz", "wb")) as out:
        out.write(b"supervisor")
        assert work(open_queue(), lambda job: out.write(job)).dead_lettered == 1
    assert gzip.decompress((tmp_path / "out.gz").read_bytes()) == b"supervisor"


def test_commits_survive_when_the_application_closes_its_own_connection(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    """In a forked worker, SQLite assumes that it holds the locks of the parent's connection.

    Closing the parent's connection then deletes the write-ahead log that the worker still uses.
    """
    path, q = tmp_path / "jobs.db", open_queue()
    own = sqlite3.connect(path)
    own.executescript("PRAGMA journal_mode=WAL; CREATE TABLE jobs (n)")
    pool = mpqueue.WorkerPool(q, "pool_jobs:insert_row", processes=1)
    with ThreadPoolExecutor() as executor:
        finished = executor.submit(pool.run)
        q.put(bytes(path))
        q.join()
        own.close()
        q.put(bytes(path))
        q.seal()
        assert finished.result().done == 2
    with contextlib.closing(sqlite3.connect(path)) as connection:
        assert connection.execute("SELECT count(*) FROM jobs").fetchone() == (2,)


def test_the_command_lets_native_libraries_write_their_buffers(tmp_path: Path) -> None:
    """stdio writes its buffers in exit(), and dbm does so when its object is freed.

    Not every Python has a native dbm module. SQLite deletes its log when its connection is freed.
    """
    (tmp_path / "jobs.py").write_text(
        "import ctypes, sqlite3\n"
        "db = sqlite3.connect('db')\n"
        "db.executescript('PRAGMA journal_mode=WAL; CREATE TABLE jobs (n)')\n"
        "libc = ctypes.CDLL(None)\n"
        "libc.fopen.restype = ctypes.c_void_p\n"
        "file = ctypes.c_void_p(libc.fopen(b'out', b'a'))\n"
        "def handle(value): libc.fputs(value, file)\n"
    )
    with mpqueue.Queue(tmp_path / "spool") as q:
        q.put_many([b"a", b"b"])
    arguments = ["work", "spool", "jobs:handle", "-j", "1", "--until-empty"]
    subprocess.run([sys.executable, "-m", "mpqueue", *arguments], cwd=tmp_path, check=True)
    assert (tmp_path / "out").read_text() == "ab"
    assert not (tmp_path / "db-wal").exists()


def test_the_files_of_a_job_cannot_replace_closed_standard_streams(tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text(
        "import os\n"
        "def handle(value):\n"
        "    assert {os.readlink(f'/proc/self/fd/{n}') for n in (0, 2)} == {os.devnull}\n"
        "    os.write(2, b'warning')\n"
    )
    with mpqueue.Queue(tmp_path / "spool", max_attempts=1) as q:
        q.put(b"job")
    command = '"$0" -m mpqueue work spool jobs:handle -j 1 --until-empty <&- 2>&-'
    subprocess.run(["sh", "-c", command, sys.executable], cwd=tmp_path, check=True)


def test_a_handler_keeps_the_default_start_method_of_multiprocessing(tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text(
        "import multiprocessing\ndef handle(value): print(multiprocessing.get_start_method())\n"
    )
    with mpqueue.Queue(tmp_path / "spool") as q:
        q.put(b"job")
    arguments = ["work", "spool", "jobs:handle", "-j", "1", "--until-empty"]
    command = [sys.executable, "-m", "mpqueue", *arguments]
    printed = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert printed.split() == multiprocessing.get_all_start_methods()[:1]


UNCLOSED: dict[str, Any] = {
    "gzip": lambda path: gzip.open(path, "wb").write(b"data"),
    "gzip text": lambda path: gzip.open(path, "wt").write("data"),
    "gzip buffer": lambda path: io.BufferedWriter(gzip.open(path, "wb")).write(b"data"),
    "zip": lambda path: zipfile.ZipFile(path, "w").namelist(),
    "tar": lambda path: tarfile.open(path, "w").addfile(tarfile.TarInfo("name")),
    "temporary": lambda path: tempfile.NamedTemporaryFile(dir=path.parent, delete=False).write(
        b"x"
    ),
    "returned": lambda path: gzip.open(path, "wb"),
}


@pytest.mark.exhaustive
@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("kind", UNCLOSED)
def test_a_job_fails_if_a_finalizer_cannot_write(
    open_queue: OpenQueue, tmp_path: Path, kind: str
) -> None:
    def handle(value: bytes) -> object:
        full = 20 if kind == "returned" else 0  # The gzip header fits in 20 bytes.
        resource.setrlimit(resource.RLIMIT_FSIZE, (full if value == b"0" else 1 << 20, 1 << 20))
        # The finalizer of this file fails too, but that is harmless.
        os.unlink((scratch := tempfile.NamedTemporaryFile(dir=tmp_path)).name)
        del scratch
        return UNCLOSED[kind](tmp_path / "out")

    q = open_queue()
    assert work(q, handle, 2).done == 1
    assert [letter.body for letter in q.dead] == [b"0"]


FREEZING = """
import gc, gzip, sys, mpqueue
early = open("early", "a")
gc.freeze()

def connect():
    global packed
    packed = gzip.open("packed", "at")
    gc.freeze()

def handle(value):
    (packed if value == b"packed" else early).write("x")

if __name__ == "__main__":
    with mpqueue.Queue("spool") as q:
        q.put_many([b"plain", b"packed"])
        summary = mpqueue.WorkerPool(
            q, handle, processes=1, initializer=connect, start_method=sys.argv[1]
        ).run(until_empty=True)
        assert (summary.done, [letter.body for letter in q.dead]) == (1, [b"packed"])
"""


@pytest.mark.parametrize("method", ["fork", "spawn", *exhaustive("forkserver")])
def test_frozen_files_are_written(tmp_path: Path, method: str) -> None:
    (tmp_path / "app.py").write_text(FREEZING)
    subprocess.run([sys.executable, "app.py", method], cwd=tmp_path, check=True)
    assert (tmp_path / "early").read_text() == "x"
    assert gzip.decompress((tmp_path / "packed").read_bytes()) == b"x"


UNFLUSHABLE: dict[str, Any] = {
    "gzip": (lambda path: gzip.open(path, "ab"), lambda file: file.write(b"x")),
    "gzip text": (lambda path: gzip.open(path, "wt"), lambda file: file.write("x")),
    "bzip2": (lambda path: bz2.open(path, "wt"), lambda file: file.write("x")),
    "xz": (lambda path: lzma.open(path, "wb"), lambda file: file.write(b"x")),
    "zip": (lambda path: zipfile.ZipFile(path, "w"), lambda file: file.writestr("x", "")),
    "tar": (lambda path: tarfile.open(path, "w|gz"), lambda file: file.add(__file__)),
}


@pytest.mark.parametrize("kind", UNFLUSHABLE)
def test_only_a_job_whose_output_cannot_be_flushed_is_rejected(
    open_queue: OpenQueue, tmp_path: Path, kind: str
) -> None:
    (opener, write), path, q = UNFLUSHABLE[kind], str(tmp_path / "out"), open_queue()

    def handle(value: bytes) -> None:
        if value == b"1":
            write(kept[0])

    summary = work(q, handle, 3, initializer=lambda: kept.append(opener(path)), max_attempts=None)
    [letter] = q.dead
    assert (summary.done, letter.body, letter.attempts) == (2, b"1", 1)
    assert "close it" in letter.reason


def test_archives_that_hold_no_output_of_a_job_are_allowed(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    def archive(target: Any) -> zipfile.ZipFile:
        (file := zipfile.ZipFile(target, "w")).writestr("x", "")
        return file

    def handle(value: bytes) -> None:
        kept.extend([archive(io.BytesIO()), archive(tempfile.TemporaryFile())])
        cycle: list[Any] = [archive(tmp_path / "garbage")]
        cycle.append(cycle)

    assert work(open_queue(), handle).done == 1
    assert zipfile.is_zipfile(tmp_path / "garbage")


@pytest.mark.parametrize("thread_ends", [True, False])
def test_a_compressed_file_is_exempt_only_while_its_thread_runs(
    open_queue: OpenQueue, tmp_path: Path, thread_ends: bool
) -> None:
    def handle(value: bytes) -> None:
        if value == b"2":
            kept.append(executor := ThreadPoolExecutor())
            kept.append(executor.submit(gzip.open, tmp_path / "out.gz", "wt").result())
            kept[-1].write("x")
            if thread_ends:
                executor.shutdown()

    assert work(q := open_queue(), handle, 4).done == 4 - thread_ends
    assert [letter.body for letter in q.dead] == [b"2"] * thread_ends


FULL_LOG = """
import logging, resource
resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))

def handle(value):
    logging.warning("finished")
"""


def test_a_full_stderr_does_not_fail_jobs(tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text(FULL_LOG)
    (tmp_path / "stderr").write_bytes(bytes(1 << 20))
    command = [sys.executable, "-E", "-m", "mpqueue", "work", "spool", "jobs:handle", "-j1"]
    with mpqueue.Queue(tmp_path / "spool") as q, (tmp_path / "stderr").open("a") as stderr:
        q.put_many([b"a", b"b"])
        code = subprocess.call([*command, "--until-empty"], cwd=tmp_path, stderr=stderr)
        # The exit status still reports that the log is incomplete.
        assert (code, len(q), len(q.dead), q.stats().items_nacked) == (74, 0, 0, 0)


@pytest.mark.parametrize("kind", ["file", "stdout", "stderr", "unbuffered", "device"])
def test_a_full_log_stops_the_pool_without_using_up_attempts(
    open_queue: OpenQueue, tmp_path: Path, kind: str
) -> None:
    def connect() -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))
        raw = io.FileIO("/dev/full" if kind == "device" else str(tmp_path / "full"), "w")
        raw.seek(1 << 20)
        binary = raw if kind in ("unbuffered", "device") else io.BufferedWriter(raw)
        kept.append(io.TextIOWrapper(binary, line_buffering=kind != "file"))
        if kind == "stderr":
            sys.stderr = sys.__stderr__ = kept[-1]
        elif kind != "file":
            sys.stdout = sys.__stdout__ = kept[-1]

    def handle(value: bytes) -> None:
        (tmp_path / "last").write_bytes(value)
        if value == b"3":
            print("finished", file=kept[-1])

    with pytest.raises(OSError, match=r"(File too large|No space).*/full.*stay queued"):
        work(q := open_queue(), handle, 7, initializer=connect)
    assert (len(q.dead), (tmp_path / "last").read_bytes()) == (0, b"3")
    with q.consumer() as consumer:
        assert [item.attempts for item in consumer.drain(ack="on_read")] == [1] * 4


def test_a_signal_does_not_hide_an_unclean_exit() -> None:
    assert mpqueue.Summary(signal=15, unclean_exits=1).exit_code == 74


@pytest.mark.parametrize("leave", [sys.exit, os._exit])
def test_the_first_exit_with_status_0_states_the_remedy(
    open_queue: OpenQueue, caplog: pytest.LogCaptureFixture, leave: Any
) -> None:
    assert work(open_queue(), lambda _: leave(0), max_attempts=2).done == 0
    assert "return instead of" in next(each for each in caplog.messages if "attempt 1" in each)


def test_a_kept_exception_does_not_make_the_file_of_one_job_stop_the_pool(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    def handle(value: bytes) -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))
        file = (tmp_path / value.decode()).open("wb")
        file.seek((value == b"1") << 20)
        file.write(value)
        try:
            file.flush()
        except OSError as error:
            kept.append(error)  # A future or a buffered log record does this too.
            raise
        file.close()

    work(q := open_queue(), handle, 3)
    assert (len(q), [letter.body for letter in q.dead]) == (0, [b"1"])


@pytest.mark.parametrize("buffering", [-1, 0])
@pytest.mark.parametrize("opened_by", ["initializer", "job", "failing job"])
def test_output_to_a_deleted_file_is_not_acked(
    open_queue: OpenQueue, tmp_path: Path, buffering: int, opened_by: str
) -> None:
    def connect() -> None:
        kept.append(open(tmp_path / "out", "ab", buffering))

    def handle(value: bytes) -> None:
        if not kept or opened_by == "failing job":
            connect()
        if value == b"1":
            (tmp_path / "out").unlink()
        kept[-1].write(value)

    q = open_queue()
    with pytest.raises(OSError, match=r"was deleted.*/out.*closes the file"):
        work(q, handle, 4, initializer=connect if opened_by == "initializer" else None)
    assert (len(q), len(q.dead)) == (3, 0)


@pytest.mark.parametrize("deleted_by", ["initializer", "job"])
def test_output_to_a_deleted_stdout_is_not_acked(
    open_queue: OpenQueue, tmp_path: Path, deleted_by: str
) -> None:
    def redirect() -> None:
        os.dup2(os.open(tmp_path / "out", os.O_WRONLY | os.O_CREAT), 1)
        sys.stdout = open(1, "w", closefd=False)
        if deleted_by == "initializer":
            (tmp_path / "out").unlink()

    def handle(value: bytes) -> None:
        (tmp_path / "out").unlink(missing_ok=True)
        print(value)

    q = open_queue()
    with pytest.raises(OSError, match=r"was deleted.*/out"):
        work(q, handle, 2, initializer=redirect)
    assert (len(q), len(q.dead)) == (2, 0)


def test_a_deleted_scratch_file_in_a_reference_cycle_does_not_fail_the_job(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    def handle(value: bytes) -> None:
        warnings.simplefilter("ignore", ResourceWarning)
        cycle: list[Any] = [(tmp_path / "scratch").open("w")]
        cycle.append(cycle)
        print(value, file=cycle[0], flush=True)
        (tmp_path / "scratch").unlink()

    assert work(open_queue(), handle, 3).done == 3


def test_deleting_a_log_or_a_scratch_file_does_not_stop_the_pool(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    def handle(value: bytes) -> None:
        if not kept:
            kept.append(logging.FileHandler(tmp_path / "log"))
            kept.extend([(tmp_path / "scratch").open("w+b"), (tmp_path / "lock").open("wb")])
            kept[2].write(value)
        for name in ("log", "scratch", "lock"):
            if value == b"1":
                (tmp_path / name).write_text("the output of another worker")
                (tmp_path / name).unlink()
        kept[0].emit(logging.makeLogRecord({}))
        kept[1].write(value)

    assert work(open_queue(), handle, 3).done == 3


@pytest.mark.parametrize("buffering", [0, -1])
@pytest.mark.parametrize("opened_in", [b"0", b"2"])
def test_a_text_wrapper_that_a_job_creates_is_flushed(
    open_queue: OpenQueue, tmp_path: Path, buffering: int, opened_in: bytes
) -> None:
    def handle(value: bytes) -> None:
        if value == opened_in:
            kept.append(open(tmp_path / "out", "ab", buffering))
        if value == b"2":
            kept.append(io.TextIOWrapper(kept[-1]))
            kept[-1].write("text")
        if value == b"3" and (tmp_path / "out").read_text() != "text":
            raise mpqueue.Reject("the previous job was acked before its output was written")

    assert work(open_queue(), handle, 4).done == 4


def test_sigterm_does_not_kill_a_worker_during_interpreter_shutdown(open_queue: OpenQueue) -> None:
    def shut_down(code: int, end: Any = os._exit) -> None:
        if callable(signal.getsignal(signal.SIGTERM)):  # Imitate the exit of a spawned worker.
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTERM)
        end(code)

    assert work(open_queue(), lambda _: setattr(os, "_exit", shut_down)).exit_code == 0
