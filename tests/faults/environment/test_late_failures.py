"""A step that fails after an operation has taken effect must not lose or multiply items."""

import contextlib
import errno
import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from conftest import RunPython
from mpqueue.outbox import Outbox, Relay
from rig import create_queue, drain

pytestmark = pytest.mark.extended

PRELUDE = """
import contextlib, errno, os, resource, sqlite3, sys
import mpqueue
from mpqueue import cli, outbox, pipeline

path = sys.argv[1]

def fail(*args):
    raise OSError(errno.EIO, os.strerror(errno.EIO))

def fail_writes():
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))
"""

COUNTED_GET = """
import threading
reading, writing = os.pipe()
os.dup2(writing, 1)

def read():
    while os.read(reading, 100):
        pass

threading.Thread(target=read, daemon=True).start()
assert cli.main(["get", path, "-n", "2", *sys.argv[2:]]) == 0
"""


def test_get_succeeds_if_an_ack_takes_effect_and_fails(spool: Path, run_python: RunPython) -> None:
    with mpqueue.Queue(spool, durability="sync") as q:
        q.put_many([b"a", b"b", b"c"])
    run_python(PRELUDE + "fail_writes()" + COUNTED_GET, spool)
    assert drain(spool) == [b"b", b"c"]


def test_get_succeeds_if_a_later_item_cannot_be_dead_lettered(
    spool: Path, run_python: RunPython
) -> None:
    key = os.urandom(32)
    (keys := spool.with_name("keys")).write_text(f"1 {key.hex()}\n")
    keys.chmod(0o600)
    with mpqueue.Queue(spool, codec=mpqueue.codecs.Aes(key_file=keys)) as q:
        q.put(b"a")
    with mpqueue.Queue(spool, raw=True) as q:
        q.put(b"")
        options = "--undecodable", "dead", "--key-file", keys
        run_python(PRELUDE + "fail_writes()" + COUNTED_GET, spool, *options)
        assert len(q) == 1


def test_a_signal_stops_get_even_if_closing_the_queue_fails(
    spool: Path, run_python: RunPython
) -> None:
    create_queue(spool, [b"a", b"b"])
    script = """
import signal
from mpqueue._util import progress

# get reports its progress after it has acked an item.
progress.report = lambda *args: signal.raise_signal(signal.SIGTERM)
mpqueue.Queue.__exit__ = fail
assert cli.main(["get", path]) != 0
"""
    run_python(PRELUDE + script, spool)
    assert drain(spool) == [b"b"]


def test_get_removes_output_that_it_could_not_sync(spool: Path, run_python: RunPython) -> None:
    create_queue(spool, [b"a"])
    (out := spool.with_name("out")).write_bytes(b"earlier\n")
    script = """
os.dup2(os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND), 1)
os.fsync = fail
assert cli.main(["get", path]) == 74
"""
    run_python(PRELUDE + script, spool, out)
    assert (out.read_bytes(), drain(spool)) == (b"earlier\n", [b"a"])


def test_forward_names_the_state_file_that_it_cannot_sync(
    spool: Path, run_python: RunPython
) -> None:
    create_queue(spool, [b"a"])
    script = """
import io
os.fdatasync = fail
with contextlib.redirect_stderr(io.StringIO()) as errors:
    assert cli.main(["forward", path, "exec:cat", "--once"]) == 74
assert f"{path}/forward" in errors.getvalue(), errors.getvalue()
"""
    run_python(PRELUDE + script, spool)


def test_a_pipeline_works_while_the_destination_cannot_save_acks(
    spool: Path, run_python: RunPython
) -> None:
    create_queue(source := spool.with_name("source"), [b"a"])
    script = """
target = mpqueue.Queue(path, durability="interval")
target.put(b"done")
first, second = mpqueue.Queue(sys.argv[2]).consumer(), target.consumer()
item = first.reserve()
fail_writes()
second.reserve().ack()
pipeline.forward(item, target, item.body)
os._exit(0 if target.stats().unsynced_items == 0 else 1)
"""
    run_python(PRELUDE + script, spool, source)
    assert (drain(source), drain(spool)) == ([], [b"a"])


@pytest.fixture
def database(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    """Provide a database whose outbox has one row."""
    with contextlib.closing(sqlite3.connect(tmp_path / "db")) as connection:
        connection.execute("PRAGMA journal_mode=WAL")
        Outbox(connection).add(b"a")
        connection.commit()
        yield connection


def fail_to_relay(database: sqlite3.Connection, q: mpqueue.Queue[Any]) -> None:
    for _ in range(3):
        with Relay(database, q) as relay, pytest.raises(OSError, match="No space"):
            relay.step()


def no_space(*args: object) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def test_a_relay_needs_disk_space_only_before_its_first_put(
    spool: Path, database: sqlite3.Connection
) -> None:
    with mpqueue.Queue(spool) as q:
        with mock.patch("os.posix_fallocate", no_space):
            fail_to_relay(database, q)
        assert len(q) == 0
        with Relay(database, q) as relay:
            assert relay.step() == 1
        Outbox(database).add(b"b")
        database.commit()
        with mock.patch("os.posix_fallocate", no_space), Relay(database, q) as relay:
            assert relay.step() == 1


def test_a_relay_repeats_nothing_while_its_flushes_fail(
    spool: Path, database: sqlite3.Connection
) -> None:
    with mpqueue.Queue(spool) as q:
        with mock.patch.object(mpqueue.Queue, "_flush_puts", no_space):
            fail_to_relay(database, q)
        with Relay(database, q) as relay:
            assert relay.step() == 1
    assert drain(spool) == [b"a"]
