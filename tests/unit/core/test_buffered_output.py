"""The output of an item has left the process's buffers by the time the item is acked."""

import ast
import contextlib
import errno
import fcntl
import os
import resource
import runpy
import subprocess
import sys
import tempfile
import textwrap
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from mpqueue import pipeline
from mpqueue._checks import resources
from mpqueue._util.readiness import readable, writable
from mpqueue.stores import MemoryStore, StoreQueue

PROGRAM = """
import codecs, contextlib, csv, functools, json, sys, threading, types

def save(file):
    file.write("1")

def report(depth=2):
    report(depth - 1) if depth else print(1)

@functools.lru_cache(maxsize=0)
def log():
    save(file=LOG)

class Writer:
    __slots__ = ("file",)
    def __init__(self, file): self.file = file
    def __call__(self): self.add()
    def add(self): self.put(self.file)
    @staticmethod
    def put(file): save(file)
    @classmethod
    def put_in(cls, file): cls.put(file)
    def execute(self): self.add()
    def alias(self): first = self.file; second = first; second.write("1")
    def either(self, file): file = file or get_log(); file.write("1")
    @property
    def current(self): return self.file

class Mixin:
    def add(self): super().add()

class Child(Mixin, Writer):
    def add(self): super().add()
    def private(self): self.__add()
    def __add(self): self.file.write("1")

def choose(wanted): file = LOG if wanted else None; file.write("1")

def level1(): level2()
def level2(): level3()
def level3(): level4()
def level4(): level5()
def level5(): level6()
def level6(): report()
def get_log(): return LOG
def last(node): return hasattr(node, "left") and (last(node.left) or last(node.right)).write("")
def advance(step): step = step.execute()
def visit(node):
    if not hasattr(node, "left"): return
    left = node.left; right = node.right; visit(left); visit(right)

LOCAL, LAZY = threading.local(), None
def per_thread():
    file = getattr(LOCAL, "file", None)
    if file is None: file = LOCAL.file = hide(LOG)
    return file
@functools.cache
def cached(): return hide(LOG)
@functools.lru_cache(maxsize=1)
def bounded(): return hide(LOG)
def lazy():
    global LAZY
    if LAZY is None: LAZY = Writer(hide(LOG))
    return LAZY
class Job:
    log = None
    def shared(self):
        Job.log = hide(LOG)
        self.log.write("1")
    def run(self): print(1)
    def send(self, file): file.write("1")
    def lazily(self):
        if not hasattr(self, "writer"): self.writer = Writer(hide(LOG))
        self.writer.add()
hide = lambda value: value

def main(q, out, temporary, path, check):
    global LOG
    LOG, writer, child = out, Writer(out), Child(out)
    method, prepared, hidden = writer.add, functools.partial(report, depth=0), [lambda f: save(f)]
    def closure(): out.write("1")
    def by_default(value, file=LOG): file.write("1")
    self = types.SimpleNamespace(out=out, callback=save)
    rows, records, late = csv.writer(out), csv.DictWriter(out, ["n"]), None
    runner, temporary_rows = Job(), csv.writer(temporary)
    encoded = codecs.StreamReaderWriter(out.buffer, codecs.StreamReader, codecs.getwriter("utf-8"))
{}
"""
WRITES = [
    "out.write('1')",
    "self.out.writelines(['1'])",
    "out.buffer.write(b'1')",
    "json.dump(1, out)",
    "print(1, file=out)",
    "print(1)",
    "print(1, flush=False)",
    "print(1, file=out, flush=late)",
    "sys.stdout.write('1')",
    "json.dump(1, fp=out)",
    "csv.writer(out).writerow([1])",
    "rows.writerow([1])",
    "records.writerow({'n': 1})",
    "late = late or out; late.write('1')",
    "temporary.write('1')",
    "temporary_rows.writerow([1])",
    "encoded.write('1')",
    # The remaining statements write in other functions.
    "per_thread().write('1')",
    "cached().write('1')",
    "bounded().write('1')",
    "lazy().add()",
    "Job().run()",
    "Job().shared()",
    "Job().send(out)",
    "job = Writer(hide(out)); job.add()",
    "runner.lazily()",
    "save(out)",
    "self.callback(self.out)",
    "report()",
    "log()",
    "writer()",
    "writer.put_in(out)",
    "Writer.add(writer)",
    "method()",
    "prepared()",
    "closure()",
    "writer.alias()",
    "writer.current.write('1')",
    "get_log().write('1')",
    "save(get_log())",
    "writer.either(None)",
    "last(writer); save(out)",
    "child.add()",
    "child.private()",
    "choose(True)",
    "by_default(1)",
    "advance(writer)",
    "visit(writer); level1()",
]
INBOX = (
    "import sqlite3, mpqueue.inbox\n"
    "db = sqlite3.connect(path.with_suffix('.db')); db.execute('PRAGMA journal_mode=WAL')\n"
    "with contextlib.closing(db), q.consumer() as c, mpqueue.inbox.Inbox(db, c) as inbox:\n"
)
LOOPS = [
    "with q.consumer() as c:\n for item in c.drain():\n  with item: {}\n  check()",
    "with q.consumer() as c:\n for n in range(3):\n  with c.reserve(): {}\n  check()",
    "for n in range(3):\n q.get(); {}; q.task_done(); check()",
    "def work():\n nonlocal late\n q.get(); {}; q.task_done()\nfor n in range(3): work(); check()",
    "for n in range(3):\n batch = [q.get()]\n for v in batch: {}\n for v in batch: q.task_done()"
    "\n check()",
]
OTHERS = [
    "with open(path, 'w') as f:\n for n in range(3):\n  q.get(); hidden[0](f); q.task_done()\n"
    "  check()",
    INBOX + " for item in c.drain():\n  with inbox.once(item) as new: out.write('1')\n  check()",
    INBOX + " with open(path, 'w') as f:\n  for item in c.drain():\n"
    "   with inbox.once_many([item]) as new: len(new); hidden[0](f)\n   check()",
    "with open(path, 'w') as f, q.consumer() as c:\n for item in c.drain():\n  with item:"
    " hidden[0](f)\n  check()",
    # The outer block has no output, which must not hide the file of the inbox's block.
    INBOX + " for item in c.drain():\n  with item:\n   with open(path, 'a') as f:\n"
    "    with inbox.once(item) as new: hidden[0](f)\n    check()",
    # The inner block has no output, which must not hide the output of the outer block.
    "q.put_many([b''] * 3)\nwith q.consumer() as c:\n for n in range(3):\n"
    "  a, b = c.reserve_many(2)\n  with a:\n   with b: pass\n   out.write('1')\n  check()",
]


def run(q: Any, code: str, directory: Path, path: Path) -> list[int]:
    """Run `code`, and return the number of records that `path` has at each call of check()."""
    script, counts = directory / f"program{len(list(directory.iterdir()))}.py", []
    script.write_text(PROGRAM.format(textwrap.indent(code, "    ")))
    q.put_many([b"job"] * 3)
    with path.open("w") as out, contextlib.redirect_stdout(out):
        main = runpy.run_path(str(script))["main"]
        with contextlib.closing(tempfile._TemporaryFileWrapper(out, path, False)) as temporary:
            main(q, out, temporary, path, lambda: counts.append(path.read_text().count("1")))
    return counts


@pytest.mark.parametrize("loop", LOOPS)
def test_output_is_flushed_before_each_ack(tmp_path: Path, loop: str) -> None:
    with mpqueue.Queue(tmp_path / "q") as q:
        for write in WRITES:
            assert run(q, loop.format(write), tmp_path, tmp_path / "out") == [1, 2, 3], write


@pytest.mark.parametrize("code", OTHERS)
def test_enclosing_statements_are_taken_into_account(tmp_path: Path, code: str) -> None:
    with mpqueue.Queue(tmp_path / "q") as q:
        assert run(q, code, tmp_path, tmp_path / "out") == [1, 2, 3]


@pytest.mark.parametrize("kind", ["queue", "store"])
def test_an_item_is_returned_if_its_output_cannot_be_written(tmp_path: Path, kind: str) -> None:
    q: Any = mpqueue.Queue(tmp_path / "q") if kind == "queue" else StoreQueue(MemoryStore())
    q.put(b"job")
    errors = []
    with contextlib.closing(q), q.consumer() as consumer:
        with contextlib.suppress(OSError), Path("/dev/full").open("wb") as out:
            try:
                with consumer.reserve():
                    out.write(b"1")
            except OSError as error:
                errors.append(error.errno)
        assert errors == [errno.ENOSPC]
        with consumer.reserve(timeout=60) as item:
            assert item.attempts == 2


@pytest.fixture(params=[3, 1024])
def pipe(request: pytest.FixtureRequest) -> Iterator[tuple[int, int]]:
    """Provide a non-blocking pipe. The test must close the write end, whose number can be high."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    reading, writing = os.pipe2(os.O_NONBLOCK)
    yield reading, fcntl.fcntl(writing, fcntl.F_DUPFD_CLOEXEC, min(request.param, limits[1] - 1))
    os.close(reading)
    os.close(writing)
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_a_full_nonblocking_pipe_does_not_fail_the_item(
    tmp_path: Path, pipe: tuple[int, int]
) -> None:
    def read_and_wait(file: Any) -> None:
        os.read(reading, 1 << 20)
        writable(file)

    reading, writing = pipe
    with mpqueue.Queue(tmp_path / "q") as q, q.consumer() as consumer, open(writing, "wb") as out:
        q.put(b"job")
        os.write(writing, bytes(1 << 20))
        with mock.patch("mpqueue._util.readiness.writable", read_and_wait), consumer.reserve():
            out.write(b"1")
        assert (len(q), os.read(reading, 9)) == (0, b"1")


def test_an_unused_file_in_a_container_is_not_flushed(tmp_path: Path) -> None:
    """After a fork, its buffer could hold data that the parent will write too."""
    with mpqueue.Queue(tmp_path / "q") as q, q.consumer() as consumer:
        q.put(b"job")
        with (tmp_path / "used").open("wb") as used, (tmp_path / "other").open("wb") as other:
            other.write(b"unrelated")
            _write_to_first(consumer, [used, other])
            assert (tmp_path / "other").read_bytes() == b""


def _write_to_first(consumer: mpqueue.Consumer[Any], outputs: list[Any]) -> None:
    with consumer.reserve():
        outputs[0].write(b"1")


def test_the_search_does_not_initialize_a_thread_local(tmp_path: Path) -> None:
    class State(threading.local):
        def __init__(self) -> None:
            threads.append(threading.current_thread())

    def work() -> None:
        with consumer.reserve() as item:
            if not item.body:
                state.file.write("1")

    threads: list[threading.Thread] = []
    state = State()
    with mpqueue.Queue(tmp_path / "q") as q, q.consumer() as consumer:
        q.put(b"job")
        (thread := threading.Thread(target=work)).start()
        thread.join()
        assert (len(q), threads) == (0, [threading.current_thread()])


def test_waiting_for_a_pipe_works_without_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("select.poll")  # eventlet's monkey patching does this.
    reading, writing = os.pipe()
    with open(reading, "rb") as source, open(writing, "wb", buffering=0) as sink:
        assert (writable(sink), readable(source, timeout=0)) == (True, [])
        sink.write(b"1")
        assert readable(source) == [reading]


def test_optional_output_does_not_fail_the_item(tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "q") as q, q.consumer() as consumer:
        q.put(b"job")
        out, caught = Path("/dev/full").open("wb"), []
        with consumer.reserve():
            try:
                out.write(b"1")
            except OSError as error:
                caught.append(error)
            with contextlib.suppress(OSError):
                out.write(b"2")
        assert len(q) == 0
    with contextlib.suppress(OSError):
        out.close()


def test_an_inner_block_that_keeps_failing_does_not_hide_the_outer_blocks_output(
    tmp_path: Path,
) -> None:
    def fail(item: Any, log: Any) -> None:
        with item:
            log.write("failed")
            raise ValueError("the job failed")

    path, errors = tmp_path / "out", []
    with mpqueue.Queue(tmp_path / "q") as q, q.consumer() as consumer:
        q.put_many([b"job"] * 20)
        outer, *inner = consumer.reserve_many(20)
        out, log = path.open("w"), (tmp_path / "log").open("w")
        with outer:
            out.write("1")
            for item in inner:
                try:
                    fail(item, log)
                except ValueError as error:
                    errors.append(error)
        assert (len(errors), path.read_text()) == (19, "1")
        out.close()
        log.close()


def test_the_search_for_files_does_not_change_the_result_of_locals(tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "q") as q, q.consumer() as consumer:
        q.put(b"job")
        variables = locals()
        with consumer.reserve():
            assert variables["q"] is q


@pytest.mark.parametrize("caught", ["OSError", "Exception"])
def test_a_helper_may_ignore_the_errors_of_its_output(tmp_path: Path, caught: str) -> None:
    code = f"""
def note(file):
    with contextlib.suppress({caught}): save(file)
full = open("/dev/full", "w")
for n in range(3):
    q.get(); note(full); note(out); q.task_done(); check()
with contextlib.suppress(OSError): full.close()
"""
    with mpqueue.Queue(tmp_path / "q") as q:
        assert (run(q, code, tmp_path, tmp_path / "out"), len(q)) == ([1, 2, 3], 0)


def test_a_helper_that_is_hard_to_inspect_does_not_fail_the_item(tmp_path: Path) -> None:
    code = f"""
odd = type("Unhashable", (type,), {{"__hash__": None}})("Odd", (), {{"execute": print}})()
def work():
    odd.execute(end="")
    out.write("1"{".strip()" * 180})
for n in range(3):
    q.get(); work(); q.task_done(); check()
"""
    with mpqueue.Queue(tmp_path / "q") as q:
        assert run(q, code, tmp_path, tmp_path / "out") == [1, 2, 3]


def test_only_the_functions_that_run_for_an_item_are_parsed(tmp_path: Path) -> None:
    code = "for n in range(3):\n q.get(); report(); q.task_done(); check()"
    with mpqueue.Queue(tmp_path / "q") as q, mock.patch("ast.parse", wraps=ast.parse) as parse:
        assert run(q, code, tmp_path, tmp_path / "out") == [1, 2, 3]
    assert parse.called and not any("class Writer" in call.args[0] for call in parse.mock_calls)


REBOUND = """
import mpqueue, os, sys
out = open(sys.argv[1] + ".out", "w")

def first():
    global first
    first = None
    out.write("1")

def save(): out.write("1")
def handle(): first() if first else save()

with mpqueue.Queue(sys.argv[1]) as q, q.consumer() as consumer:
    q.put_many([b"job"] * 3)
    for item in consumer.drain():
        with item:
            handle()
os._exit(0)
"""


FACTORY = """
import functools
LOG = open(PATH, "w")
@functools.cache
def log(): return globals()["LOG"]
log.__wrapped__.__signature__ = 0  # inspect.signature() fails, as with a forward reference.
class Text:
    def join(self, other): return Text() if other else Bold() if self else Link() if LOG else self
class Bold(Text): pass
class Link(Text): pass
def build(): text = Text().join(0); return {nested}
{classes}
def save(): log().write("1")
def work(item):
    with item: build(); {calls}; save()
"""


def test_new_objects_do_not_exhaust_the_search(tmp_path: Path) -> None:
    numbers = range(resources._FUNCTIONS_MAX)
    program = FACTORY.format(
        nested="text.join(" * 30 + "0" + ")" * 30,
        classes="\n".join(f"class C{n}:\n def run(self): pass" for n in numbers),
        calls="; ".join(f"C{n}().run()" for n in numbers),
    )
    (tmp_path / "program.py").write_text(program)
    names = runpy.run_path(str(tmp_path / "program.py"), {"PATH": tmp_path / "out"})
    with mpqueue.Queue(tmp_path / "q") as q, q.consumer() as consumer, names["LOG"]:
        q.put(b"job")
        names["work"](consumer.reserve())
        assert (tmp_path / "out").read_text() == "1"


def test_a_file_is_still_flushed_after_one_of_its_writers_is_removed(tmp_path: Path) -> None:
    (script := tmp_path / "program.py").write_text(REBOUND)
    subprocess.run([sys.executable, script, tmp_path / "q"], check=True)
    assert (tmp_path / "q.out").read_text() == "111"


def test_the_file_of_a_data_frame_is_flushed(tmp_path: Path) -> None:
    frame = mock.Mock(to_csv=lambda file: file.write("1"))
    out = open(tmp_path / "out", "w")  # A `with` statement would reveal the file.
    with mpqueue.Queue(tmp_path / "q") as queue, queue.consumer() as consumer:
        queue.put(b"item")
        with consumer.reserve():
            frame.to_csv(out)
    written = (tmp_path / "out").read_text()
    out.close()
    assert written == "1"


@pytest.mark.parametrize(
    "statement",
    ["pprint.pp(1)", "pprint.pprint(1, stream=out)", "shutil.copyfileobj(io.StringIO('1'), out)"],
)
def test_the_output_of_a_library_function_is_flushed(statement: str, tmp_path: Path) -> None:
    (script := tmp_path / "program.py").write_text(
        f"import io, pprint, shutil\ndef work(item, out):\n with item: {statement}"
    )
    with mpqueue.Queue(tmp_path / "q") as q, q.consumer() as c, open(tmp_path / "out", "w") as out:
        q.put(b"item")
        with contextlib.redirect_stdout(out if "out" not in statement else sys.stdout):
            runpy.run_path(str(script))["work"](c.reserve(), out)
        assert (tmp_path / "out").read_text().strip() == "1"


DELETING = """
import contextlib, os, sys, mpqueue
os.dup2(os.open("out", os.O_WRONLY | os.O_CREAT), 1)
report = os.dup(2)
{setup}
with mpqueue.Queue("q") as q:
    q.put_many([b"0", b"1", b"2"])
    with contextlib.suppress(OSError):
        for n in range(3):
            if n == {deleted_at}:
                os.unlink("out")
            {work}
    os.write(report, b"%d" % len(q))
"""
BLOCK = "with q.consumer() as c, c.reserve(): "


@pytest.mark.extended
@pytest.mark.parametrize("option", ["-E", "-u"])
@pytest.mark.parametrize(
    ("setup", "work", "deleted_at", "queued"),
    [
        ("", BLOCK + "print(n, flush=True)", 0, 3),
        ("", "print(q.get()); q.task_done()", 1, 2),
        ("out = open('out', 'a')", BLOCK + "out.write('1')", 1, 2),
        ("out = open('out', 'a+')", BLOCK + "out.write('1')", 1, 0),
        ("out = open('out', 'a')", BLOCK + "n or out.write('1')", 1, 0),
        ("", BLOCK + "f = g = open('x', 'w'); f.write('1'); g.write('1'); os.unlink('x')", 3, 0),
        ("os.dup2(1, 2)", BLOCK + "print(n)", 1, 0),
        ("", BLOCK + "f = open('scratch', 'w'); f.write('1'); os.unlink('scratch')", 3, 0),
    ],
)
def test_output_to_a_deleted_file_is_not_acked(
    tmp_path: Path, option: str, setup: str, work: str, deleted_at: int, queued: int
) -> None:
    program = DELETING.format(setup=setup, work=work, deleted_at=deleted_at)
    (tmp_path / "app.py").write_text(program)
    command = [sys.executable, option, "-Wignore", "app.py"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert result.stderr.splitlines()[-1] == str(queued)


def test_forward_flushes_the_output_of_its_caller(tmp_path: Path) -> None:
    with mpqueue.Queue(tmp_path / "in") as source, mpqueue.Queue(tmp_path / "out") as target:
        source.put_many([b"a", b"b"])
        with source.consumer() as consumer, open(tmp_path / "log", "wb") as log:
            for number, item in enumerate(consumer.drain(), 1):
                log.write(item.body)
                pipeline.forward(item, target, item.body)
                assert (tmp_path / "log").read_bytes() == b"ab"[:number]
