"""Opening a queue with options that differ from the stored ones warns or fails.

If the difference is safe, the stored value is used and a warning is issued. Otherwise, opening
raises OptionsMismatch and changes no files, even if the queue needs recovery.
"""

import logging
import pickle
import shlex
import sys
from pathlib import Path

import pytest

import forked
import mpqueue
from mpqueue._model.options import Options
from mpqueue.logging import QueueHandler
from rig import Child, assert_message, assert_unchanged, create_queue, drain

STORED: dict[str, object] = {
    "segment_size": 1 << 16,
    "max_segments": 8,
    "keep_segments": 1,
    "capacity": 100,
    "max_bytes": 1 << 18,
    "max_item": 1 << 12,
    "durability": "group",
    "interval_items": 10,
    "interval": 0.25,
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
    "max_bytes": 5 << 16,
    "max_item": 1 << 13,
    "durability": "sync",
    "interval_items": 11,
    "interval": 0.5,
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
each_unsafe_option = pytest.mark.parametrize("name", UNSAFE)


@pytest.fixture
def queue_path(tmp_path: Path) -> Path:
    path = tmp_path / "spool"
    create_queue(path, [b"precious"] * 3, **STORED)
    return path


def _assert_mismatch(path: Path, name: str) -> None:
    with assert_unchanged(path), pytest.raises(mpqueue.OptionsMismatch) as refused:
        mpqueue.Queue(path, **{name: OTHER[name]})
    assert isinstance(refused.value, ValueError)
    assert_message(
        refused.value, path, name, "leave the option out|has another", "set|another queue"
    )


def test_every_option_is_covered() -> None:
    assert set(STORED) == set(OTHER) == set(Options.__annotations__)


@each_unsafe_option
def test_unsafe_mismatch_is_rejected_without_changes(queue_path: Path, name: str) -> None:
    _assert_mismatch(queue_path, name)
    assert drain(queue_path) == [b"precious"] * 3


@each_unsafe_option
def test_unsafe_mismatch_is_rejected_before_recovery(
    queue_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MPQ_BOOT_ID", "another-boot")
    _assert_mismatch(queue_path, name)
    assert drain(queue_path) == [b"precious"] * 3


@each_unsafe_option
def test_unsafe_mismatch_is_rejected_while_the_queue_is_in_use(queue_path: Path, name: str) -> None:
    with Child(
        "q = mpqueue.Queue(args[0]); send('open'); receive(); q.put(b'on')", queue_path
    ) as other:
        assert other.receive() == "open"
        _assert_mismatch(queue_path, name)
        other.send()
        other.expect_exit()
    assert drain(queue_path) == [b"precious"] * 3 + [b"on"]


def test_matching_options_are_accepted(queue_path: Path) -> None:
    with mpqueue.Queue(queue_path, **STORED) as q:
        assert {name: getattr(q.options, name) for name in STORED} == STORED


def test_options_fixed_at_creation_cannot_be_set(queue_path: Path) -> None:
    with mpqueue.Queue(queue_path) as q:
        for name in ("segment_size", "max_members", "mode"):
            with pytest.raises(ValueError, match=name) as refused:
                q.set_options(**{name: OTHER[name]})
            assert_message(
                refused.value, queue_path, "chmod" if name == "mode" else "another queue"
            )
        q.set_options(capacity=101)
        with pytest.raises(ValueError, match="max_segments"):
            q.set_options(max_segments=1)
        assert (q.options.capacity, q.options.max_segments) == (101, 8)
    mpqueue.Queue(queue_path, capacity=101).close()


@pytest.mark.parametrize("name", SAFE)
def test_stored_option_wins_with_a_warning(queue_path: Path, name: str) -> None:
    with pytest.warns(RuntimeWarning, match=f"stored {name}=") as caught:
        q = mpqueue.Queue(queue_path, **{**STORED, name: SAFE[name]})
    with q:
        assert getattr(q.options, name) == STORED[name]
    assert [warning.filename for warning in caught] == [__file__]


def test_the_command_in_the_warning_applies_the_options(queue_path: Path) -> None:
    with pytest.warns(RuntimeWarning) as caught:
        mpqueue.Queue(queue_path, **SAFE).close()
    (warning,) = caught
    _, command, fixed = str(warning.message).split("`")
    forked.run([sys.executable, "-m", *shlex.split(command)], check=True)
    with mpqueue.Queue(queue_path) as q:
        for name in SAFE:
            assert getattr(q.options, name) == (STORED if name in fixed else SAFE)[name]


def test_the_cli_reports_ignored_options_in_one_line(queue_path: Path) -> None:
    command = [sys.executable, "-m", "mpqueue", "init", str(queue_path), "--capacity", "5"]
    warning, _ = forked.run(command, check=True, capture_output=True).stderr.splitlines()
    assert warning.startswith(
        f"mpqueue: warning: {queue_path}: using the stored capacity=100".encode()
    )


def test_copied_and_reopened_handles_follow_option_changes(queue_path: Path) -> None:
    handler = QueueHandler(queue_path, **STORED)
    handler.queue.set_options(capacity=500, durability="none")
    handler.close()
    handler.handle(logging.makeLogRecord({"msg": "reopens the queue"}))
    with pickle.loads(pickle.dumps(handler.queue)) as copy:
        assert (copy.options.capacity, len(copy)) == (500, 4)
    handler.close()


@pytest.mark.filterwarnings("error")
def test_a_warning_that_is_raised_closes_the_handle(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue:
        with pytest.raises(RuntimeWarning) as raised:  # Its traceback keeps the handle alive.
            mpqueue.Queue(spool, capacity=3)
        assert len(queue.members()) == 1
        raised.match("using the stored")
