"""Opening a queue with options that differ from the stored ones warns or fails.

If the difference is safe, the stored value is used and a warning is issued. Otherwise, opening
raises OptionsMismatch and changes no files, even if the queue needs recovery.
"""

from __future__ import annotations

import logging
import pickle
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

import mpqueue
from mpqueue._model.options import Options
from mpqueue.logging import QueueHandler
from rig import Child, advises, drain, make, untouched

MADE: dict[str, object] = {
    "segment_size": 1 << 16,
    "max_segments": 8,
    "keep_segments": 1,
    "capacity": 100,
    "max_bytes": 1 << 18,
    "max_item": 1 << 12,
    "durability": "group",
    "interval_items": 10,
    "interval": 0.25,
    "ack_window": 128,
    "ack_linger": 0.5,
    "max_members": 16,
    "retain": 0.0,
    "lease_timeout": None,
    "max_attempts": 7,
    "backoff": (1.0, 60.0),
    "backoff_jitter": 0.5,
    "dead_retain": None,
    "key_window": 100,
    "codec": "bytes",
    "mode": 0o600,
}
OTHER: dict[str, object] = {
    "segment_size": 1 << 17,
    "max_segments": 9,
    "keep_segments": 2,
    "capacity": 101,
    "max_bytes": 1 << 19,
    "max_item": 1 << 13,
    "durability": "sync",
    "interval_items": 11,
    "interval": 0.5,
    "ack_window": 192,
    "ack_linger": 0.25,
    "max_members": 17,
    "retain": 1.0,
    "lease_timeout": 1.0,
    "max_attempts": 8,
    "backoff": (1.0,),
    "backoff_jitter": 0.25,
    "dead_retain": 1.0,
    "key_window": 200,
    "codec": "json",
    "mode": 0o660,
}
UNSAFE = ("codec", "durability", "key_window")
SAFE = {**OTHER, "durability": "none", "key_window": 50}
del SAFE["codec"]
each = pytest.mark.parametrize("name", UNSAFE)


@pytest.fixture
def made(tmp_path: Path) -> Path:
    path = tmp_path / "spool"
    make(path, [b"precious"] * 3, **MADE)
    return path


def _refused(path: Path, name: str) -> None:
    with untouched(path), pytest.raises(mpqueue.OptionsMismatch) as refused:
        mpqueue.Queue(path, **{name: OTHER[name]})
    assert isinstance(refused.value, ValueError)
    advises(refused.value, path, name, "leave the option out|has another", "set|another queue")


def test_every_option_is_covered() -> None:
    assert set(MADE) == set(OTHER) == set(Options.__annotations__)


@each
def test_unsafe_mismatch_is_rejected_without_changes(made: Path, name: str) -> None:
    _refused(made, name)
    assert drain(made) == [b"precious"] * 3


@each
def test_unsafe_mismatch_is_rejected_before_recovery(
    made: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MPQ_BOOT_ID", "another-boot")
    _refused(made, name)
    assert drain(made) == [b"precious"] * 3


@each
def test_unsafe_mismatch_is_rejected_while_the_queue_is_in_use(made: Path, name: str) -> None:
    with Child("q = mpqueue.Queue(args[0]); say('open'); listen(); q.put(b'on')", made) as other:
        assert other.hear() == "open"
        _refused(made, name)
        other.tell()
        other.ends()
    assert drain(made) == [b"precious"] * 3 + [b"on"]


def test_matching_options_are_accepted(made: Path) -> None:
    with mpqueue.Queue(made, **MADE) as q:
        assert {name: getattr(q.options, name) for name in MADE} == MADE


def test_options_fixed_at_creation_cannot_be_set(made: Path) -> None:
    with mpqueue.Queue(made) as q:
        for name in ("segment_size", "ack_window", "max_members", "mode"):
            with pytest.raises(ValueError, match=name) as refused:
                q.set_options(**{name: OTHER[name]})
            advises(refused.value, made, "another queue")
        q.set_options(capacity=101)
        with pytest.raises(ValueError, match="max_segments"):
            q.set_options(max_segments=1)
        assert (q.options.capacity, q.options.max_segments) == (101, 8)
    mpqueue.Queue(made, capacity=101).close()


@pytest.mark.parametrize("name", SAFE)
def test_stored_option_wins_with_a_warning(made: Path, name: str) -> None:
    with pytest.warns(RuntimeWarning, match=f"stored {name}=") as caught:
        q = mpqueue.Queue(made, **{**MADE, name: SAFE[name]})
    with q:
        assert getattr(q.options, name) == MADE[name]
    assert [warning.filename for warning in caught] == [__file__]


def test_the_command_in_the_warning_applies_the_options(made: Path) -> None:
    with pytest.warns(RuntimeWarning) as caught:
        mpqueue.Queue(made, **SAFE).close()
    (warning,) = caught
    _, command, fixed = str(warning.message).split("`")
    subprocess.run([sys.executable, "-m", *shlex.split(command)], check=True)
    with mpqueue.Queue(made) as q:
        for name in SAFE:
            assert getattr(q.options, name) == (MADE if name in fixed else SAFE)[name]


def test_the_cli_reports_ignored_options_in_one_line(made: Path) -> None:
    command = [sys.executable, "-m", "mpqueue", "init", str(made), "--capacity", "5"]
    warning, _ = subprocess.run(command, check=True, capture_output=True).stderr.splitlines()
    assert warning.startswith(f"mpqueue: warning: {made}: using the stored capacity=100".encode())


def test_copied_and_reopened_handles_follow_option_changes(made: Path) -> None:
    handler = QueueHandler(made, **MADE)
    handler.queue.set_options(capacity=500, durability="none")
    handler.close()
    handler.handle(logging.makeLogRecord({"msg": "reopens the queue"}))
    with pickle.loads(pickle.dumps(handler.queue)) as copy:
        assert (copy.options.capacity, len(copy)) == (500, 4)
    handler.close()
    mpqueue.destroy(made)
    with pickle.loads(pickle.dumps(copy)) as created:
        assert created.options.capacity == MADE["capacity"]
