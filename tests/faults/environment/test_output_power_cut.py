"""A program that writes items to a file and then removes them loses none in a power cut.

Only the output's filesystem loses power. That is the worst case, because every ack survives.
"""

import logging
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

import mpqueue
from mpqueue.logging import QueueHandler
from rig import cut_power, small_ext4

pytestmark = pytest.mark.extended

ITEMS = 60
LISTENER = """
import collections, functools, gzip, io, logging.handlers, os, subprocess, sys, time
import mpqueue.logging

def compress(source, dest):
    with open(source, "rb") as plain, gzip.open(dest, "wb", compresslevel=0) as packed:
        packed.write(plain.read())
    os.remove(source)

def stop():  # The power fails before the batch ends.
    os.fsync(os.open("other", os.O_CREAT))
    os._exit(0)

def compress_and_stop(source, dest):
    compress(source, dest)
    stop()

def move_in_child(source, dest):
    subprocess.run(["sh", "-c", 'cp "$0" "$1" && rm "$0"', source, dest], check=True)

class StopsAfterRollover(logging.handlers.RotatingFileHandler):
    def doRollover(self):
        super().doRollover()
        stop()

def rotating(rotator=None, suffix="", kind=logging.handlers.RotatingFileHandler):
    handler = kind("out", maxBytes=200, backupCount=99)
    handler.rotator, handler.namer = rotator, lambda name: name + suffix
    return handler

class Closing(logging.FileHandler):
    def emit(self, record):
        super().emit(record)
        self.close()

class Custom(logging.Handler):
    def __init__(self, write, file=None):
        super().__init__()
        self.write, self.file = write, file
    def emit(self, record):
        self.write(self, record)

def append(handler, record):
    with open("out", "a") as file:
        file.write(record.getMessage())

def per_tenant(handler, record):
    if not handler.file:
        handler.file["tenant"] = open("out", "a")
    print(record.getMessage(), file=handler.file["tenant"], flush=True)
    time.sleep(0.002)  # Spread the records over several batches.

def bundle(handler, record):
    os.mkdir("new")
    with open("new/record", "w") as file:
        file.write(record.getMessage())
    os.rename("new", "out" + record.getMessage())

class Tee(io.TextIOBase):
    def __init__(self, *files):
        self.files = files
    def write(self, text):
        for file in self.files:
            print(text, file=file, flush=True)

def copy(source, dest):
    subprocess.run(["cp", source, dest], check=True)
    os.remove(source)

class Global(logging.Handler):
    def emit(self, record):
        write_line(record.getMessage())

def write_line(text):
    Config.file.write(text)

class Printing(logging.Handler):
    def emit(self, record):
        print(record.getMessage())

def closure(file):
    return Custom(lambda h, r: (file.write(r.getMessage()), file.flush()))

def call(handler, record):
    handler.file(record.getMessage() + os.linesep)

def write_descriptor(handler, record):
    os.write(handler.file, record.getMessage().encode())

@functools.cache
def cached_file():
    return open("out", "a")

def write_to_cached(handler, record):
    print(record.getMessage(), file=cached_file(), flush=True)
    time.sleep(0.002)

def write_to_last(handler, record):
    print(record.getMessage(), file=list(handler.file)[-1], flush=True)

def loguru(path="out", **options):
    from loguru import logger
    logger.remove()
    logger.add(path, format="{message}", **options)
    return Custom(lambda h, r: h.file.info(r.getMessage()), logger)

class Config:
    file = open("out-global", "a")

sys.stdout = open("out-printed", "a")
inner = logging.FileHandler("out")
with mpqueue.logging.QueueListener(sys.argv[1], eval(sys.argv[2])):
    pass
"""
HANDLERS = {
    "rotating": "rotating()",
    "gzip": "rotating(compress, '.packed')",
    "child-rotator": "rotating(copy, '.copy')",
    "closing": "Closing('out')",
    "reopening": "Custom(append)",
    "attribute": "Custom(lambda h, r: h.file.write(r.getMessage().encode()), open('out', 'wb'))",
    "dictionary": "Custom(per_tenant, {})",
    "renamed-directory": "Custom(bundle)",
    "router": "Custom(lambda h, r: inner.emit(r))",
    "tee": "logging.StreamHandler(Tee(inner.stream))",
    "global": "Global()",
    "print": "Printing()",
    "closure": "closure(open('out', 'a'))",
    "bound-method": "Custom(call, open('out', 'a', buffering=1).write)",
    "partial": "Custom(call, functools.partial(print, file=open('out', 'a', buffering=1)))",
    "descriptor": "Custom(write_descriptor, os.open('out', os.O_WRONLY))",
    "cached": "Custom(write_to_cached)",
    "loguru": "loguru()",
    "loguru-rotating": "loguru(rotation='100 B')",
    "loguru-dated": "loguru('{time}/out.log', rotation='100 B')",
    "set": "Custom(write_to_last, {open('out', 'a')})",
    "long-deque": "Custom(write_to_last, collections.deque([None] * 99 + [open('out', 'a')]))",
}


def listen(handler: str) -> str:
    return f'python -c {shlex.quote(LISTENER)} "$Q" {shlex.quote(handler)}'


COMMANDS = {
    "get": 'mpqueue get "$Q" -n all >out',
    "exec": 'mpqueue exec "$Q" --batch 20 --until-empty -- cat >out',
    "work": 'mpqueue work "$Q" builtins:print -j1 --until-empty >out',
    "logd": 'mpqueue logd "$Q" --file out --max-bytes 1K --until-empty',
    "forward": 'mpqueue forward "$Q" "file:$PWD/out" --once',
    "export": 'mpqueue export "$Q" >out && mpqueue purge "$Q" --yes',
    "peek": 'mpqueue peek "$Q" --jsonl -n 100 >out && mpqueue purge "$Q" --yes',
    **{f"listener-{name}": listen(handler) for name, handler in HANDLERS.items()},
}


def log(q: mpqueue.Queue, numbers: range) -> None:
    logger = logging.Logger("test")
    logger.addHandler(QueueHandler(q))
    for number in numbers:
        logger.error("<%d>", number)


def run(command: str, q: mpqueue.Queue, disk: Path) -> None:
    functions = 'python() { "$PYTHON" -P "$@"; }; mpqueue() { python -m mpqueue "$@"; }; '
    variables = {**os.environ, "PYTHON": sys.executable, "Q": q.path}
    subprocess.run(functions + command, shell=True, check=True, cwd=disk, env=variables)


def surviving(disk: Path) -> set[int]:
    cut_power(disk)
    text = b"".join(file.read_bytes() for file in disk.rglob("*") if file.is_file())
    return set(map(int, re.findall(rb"<(\d+)>", text)))


@pytest.mark.each_value
@pytest.mark.parametrize("name", COMMANDS)
def test_removed_items_are_in_the_output(tmp_path: Path, name: str) -> None:
    with small_ext4(tmp_path, 16 << 20) as disk, mpqueue.Queue(tmp_path / "q") as q:
        log(q, range(ITEMS))
        run(COMMANDS[name], q, disk)
        assert (len(q), surviving(disk)) == (0, set(range(ITEMS)))


@pytest.mark.each_value
@pytest.mark.parametrize(
    "handler",
    ["rotating(compress_and_stop, '.gz')", "rotating(move_in_child, '.gz', StopsAfterRollover)"],
)
def test_a_rotated_copy_survives_a_cut_before_the_batch_ends(tmp_path: Path, handler: str) -> None:
    with small_ext4(tmp_path, 16 << 20) as disk, mpqueue.Queue(tmp_path / "q") as q:
        for numbers in range(10), range(10, ITEMS):  # Only the second run rotates the file.
            log(q, numbers)
            run(listen(handler), q, disk)
        assert 0 < len(q) <= ITEMS - 10
        assert surviving(disk) >= set(range(ITEMS - len(q)))
