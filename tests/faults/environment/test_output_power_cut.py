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

ITEMS = 60
LISTENER = """
import gzip, logging.handlers, os, sys, mpqueue.logging
def compress(source, dest):
    with open(source, "rb") as plain, gzip.open(dest, "wb", compresslevel=0) as packed:
        packed.write(plain.read())
    os.remove(source)
handler = logging.handlers.RotatingFileHandler("out", maxBytes=200, backupCount=99)
handler.rotator = compress if sys.argv[2:] else None
with mpqueue.logging.QueueListener(sys.argv[1], handler):
    pass
"""
COMMANDS = {
    "get": 'mpqueue get "$Q" -n all >out',
    "exec": 'mpqueue exec "$Q" --batch 20 --until-empty -- cat >out',
    "work": 'mpqueue work "$Q" builtins:print -j1 --until-empty >out',
    "logd": 'mpqueue logd "$Q" --file out --max-bytes 1K --until-empty',
    "forward": 'mpqueue forward "$Q" "file:$PWD/out" --once',
    "export": 'mpqueue export "$Q" >out && mpqueue purge "$Q" --yes',
    "peek": 'mpqueue peek "$Q" --jsonl -n 100 >out && mpqueue purge "$Q" --yes',
    "listener": f'python -c {shlex.quote(LISTENER)} "$Q"',
    "listener-gzip": f'python -c {shlex.quote(LISTENER)} "$Q" gzip',
}


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("name", COMMANDS)
def test_removed_items_are_in_the_output(tmp_path: Path, name: str) -> None:
    functions = 'python() { "$PYTHON" -P "$@"; }; mpqueue() { python -m mpqueue "$@"; }; '
    with small_ext4(tmp_path, 16 << 20) as disk, mpqueue.Queue(tmp_path / "q") as q:
        logger = logging.Logger("test")
        logger.addHandler(QueueHandler(q))
        for number in range(ITEMS):
            logger.error("<%d>", number)
        variables = {**os.environ, "PYTHON": sys.executable, "Q": q.path}
        subprocess.run(functions + COMMANDS[name], shell=True, check=True, cwd=disk, env=variables)
        assert len(q) == 0
        cut_power(disk)
        text = b"".join(file.read_bytes() for file in disk.glob("out*"))
    assert set(map(int, re.findall(rb"<(\d+)>", text))) == set(range(ITEMS))
