"""`mpqueue relay` moves outbox rows to a queue and exits with the documented codes."""

import signal
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import forked
import mpqueue
from conftest import OpenQueue
from databases import Backend
from mpqueue.outbox import Outbox, Relay

CLI = [sys.executable, "-P", "-m", "mpqueue", "relay"]


@pytest.fixture
def q(open_queue: OpenQueue) -> mpqueue.Queue:
    """Return a queue whose puts do not wait for a flush."""
    return open_queue(durability="none")


def _relay(*arguments: object) -> tuple[int, str, str]:
    done = forked.run([*CLI, *map(str, arguments)], capture_output=True, text=True)
    return done.returncode, done.stdout, done.stderr


def _fill(backend: Backend, count: int) -> None:
    writer = backend.connect()
    box = Outbox(writer)
    for number in range(count):
        box.add(b"%d" % number)
    writer.commit()


def test_until_empty_relays_all_rows_and_exits(backend: Backend, q: mpqueue.Queue) -> None:
    _fill(backend, 3)
    place = f"--{backend.kind}", backend.place
    assert _relay(q.path, *place, "--until-empty", "--batch", 2) == (
        0,
        "",
        "mpqueue: 3 relayed, 0 skipped, 0 refused\n",
    )
    with q.consumer() as c:
        assert [item.body for item in c.drain(ack="on_read")] == [b"0", b"1", b"2"]


def test_relay_warns_if_it_creates_its_table(backend: Backend, q: mpqueue.Queue) -> None:
    _fill(backend, 1)
    _, _, stderr = _relay(
        q.path, f"--{backend.kind}", backend.place, "--until-empty", "--table", "misspelled"
    )
    assert "outbox misspelled: the table does not exist" in stderr


def test_relay_runs_until_it_receives_a_signal(sqlite: Backend, q: mpqueue.Queue) -> None:
    arguments = [*CLI, q.path, "--sqlite", sqlite.place, "--interval", "1ms"]
    with subprocess.Popen(arguments, stderr=subprocess.PIPE, text=True) as process:
        with q.consumer() as c:
            for count in (1, 2):
                _fill(sqlite, count)
                for _ in range(count):
                    assert c.take(60) is not None
        process.send_signal(signal.SIGTERM)
        _, stderr = process.communicate()
        assert process.returncode == 143
        assert stderr == "mpqueue: 3 relayed, 0 skipped, 0 refused\n"


def test_a_signal_just_after_a_put_does_not_cause_a_duplicate(
    sqlite: Backend, q: mpqueue.Queue
) -> None:
    def claim(*arguments: Any, original: Any = q._claim) -> Any:
        result = original(*arguments)
        signal.raise_signal(signal.SIGINT)
        return result

    _fill(sqlite, 2)
    with Relay(sqlite.connect(), q) as relay:
        interrupting = mock.patch.object(type(q), "_claim", staticmethod(claim))
        with interrupting, pytest.raises(KeyboardInterrupt):
            relay.step()
        assert (relay.relayed, len(q)) == (1, 1)
        relay.step()
        assert (relay.relayed, len(q)) == (2, 2)


@pytest.mark.extended
def test_exit_codes(sqlite: Backend, q: mpqueue.Queue, tmp_path: Path) -> None:
    until = "--sqlite", sqlite.place, "--until-empty"
    code, _, stderr = _relay(q.path, "--sqlite", tmp_path / "absent")
    assert (code, "there is no such file" in stderr) == (2, True)
    code, _, stderr = _relay(q.path, *until, "--table", "a b")
    assert (code, "invalid table name" in stderr) == (2, True)
    assert _relay(q.path)[0] == 2
    assert _relay(tmp_path / "nowhere", *until)[0] == 7
    with Relay(sqlite.connect(), q):
        code, _, stderr = _relay(q.path, *until)
        assert (code, "another relay" in stderr) == (4, True)
    _fill(sqlite, 1)
    q.seal()
    assert _relay(q.path, *until)[0] == 3
    garbage = tmp_path / "rubbish"
    garbage.write_bytes(b"no database, " * 100)
    code, _, stderr = _relay(q.path, "--sqlite", garbage)
    assert (code, "not a database" in stderr, "Traceback" in stderr) == (74, True, False)


@pytest.mark.extended
def test_unreachable_server_is_reported_without_a_traceback(
    postgres: Backend, q: mpqueue.Queue, tmp_path: Path
) -> None:
    code, _, stderr = _relay(q.path, "--postgres", f"host={tmp_path}")
    assert (code, "PostgreSQL: " in stderr, "Traceback" in stderr) == (74, True, False)


def test_a_refused_row_is_a_failure(sqlite: Backend, open_queue: OpenQueue) -> None:
    _fill(sqlite, 11)
    code, _, text = _relay(open_queue(max_item=1).path, "--sqlite", sqlite.place, "--until-empty")
    assert code == 9
    assert "10 relayed, 0 skipped, 1 refused" in text


@pytest.mark.extended
def test_a_row_that_the_codec_cannot_decode_stays_in_the_table(
    backend: Backend, open_queue: OpenQueue
) -> None:
    q, writer = open_queue(codec="json"), backend.connect()
    box = Outbox(writer)
    box.add(b"not JSON")
    box.add(b"[1]")
    writer.commit()
    code, _, text = _relay(q.path, f"--{backend.kind}", backend.place, "--until-empty")
    assert (code, "1 relayed, 0 skipped, 1 refused" in text) == (9, True)
    ((reason,),) = writer.execute("SELECT refused FROM mpqueue_outbox").fetchall()
    assert "not valid for the queue's codec 'json'" in reason
    with q.consumer() as c:
        assert [item.value for item in c.drain(ack="on_read")] == [[1]]
