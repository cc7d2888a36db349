"""A scan never treats an item as absent or resolved because its put is still in progress."""

import math
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue
from forked_cli import run_cli
from mpqueue._core.ledger_recovery import reconstruct
from mpqueue._model import layout
from mpqueue._model.forwarding.forward_file import State
from mpqueue._model.forwarding.ledger import Ledger, position_of
from mpqueue.forward import history
from mpqueue.reader import inspect, segment_scan

SetState = Callable[[int], None]


@pytest.fixture
def q(open_queue: OpenQueue) -> mpqueue.Queue:
    return open_queue()


@pytest.fixture(autouse=True)
def set_state(q: mpqueue.Queue) -> Iterator[SetState]:
    """Put three items, and make the first two look like a batch that is still being written."""

    def write(code: int) -> None:
        state = q.members()[0].incarnation << 8 | code
        os.pwrite(file.fileno(), state.to_bytes(8, "little"), layout.SEGMENT_FIRST)

    q.put_many([b"a", b"b"])
    q.put(b"c")
    with Path(q.path, layout.segment_name(1)).open("r+b") as file:
        write(layout.CLAIMED)
        yield write
        write(layout.READY)


def seqs(q: mpqueue.Queue, from_seq: int | None) -> Iterator[int]:
    with inspect(q.path) as view:
        yield from (record.seq for record in view.items(from_seq))


@pytest.mark.parametrize(("outcome", "expected"), [(layout.READY, [1, 2, 3]), (layout.GAP, [3])])
def test_a_scan_waits_for_the_put(
    q: mpqueue.Queue,
    set_state: SetState,
    monkeypatch: pytest.MonkeyPatch,
    outcome: int,
    expected: list[int],
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(segment_scan, "monotonic", lambda: 0.0)
        patch.setattr(time, "sleep", lambda _: set_state(outcome))
        assert list(seqs(q, 0)) == expected


def test_a_stalled_put_is_reported(
    q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(segment_scan, "monotonic", lambda: math.inf)
    with pytest.raises(mpqueue.QueueInUse, match="item 1 cannot be read"):
        next(seqs(q, 0))
    assert (list(seqs(q, 3)), caplog.text) == ([3], "")
    assert list(seqs(q, None)) == [3]
    assert "item 1 cannot be read" in caplog.text


@pytest.mark.extended
def test_peek_does_not_pass_a_stalled_put(q: mpqueue.Queue) -> None:
    result = run_cli("peek", q.path, "--from", 1, text=True)
    assert (result.returncode != 0, result.stdout) == (True, "")
    assert "item 1 cannot be read" in result.stderr


def test_an_internal_scan_does_not_wait(q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(time, "sleep", lambda _: pytest.fail("the scan waited"))
        assert [record.seq for record in q._unresolved()] == [3]


def test_the_forwarder_counts_the_put_as_queued(q: mpqueue.Queue) -> None:
    first = position_of((q.stats().epoch, 1))
    assert (history.oldest_queued(q), history.next_to_send(q, 0)) == (first, first)


def test_a_reconstructed_ledger_does_not_count_the_put_as_confirmed(q: mpqueue.Queue) -> None:
    state = State(q.uuid, offered_epoch=q.stats().epoch, offered_seq=3)
    _, confirmed = reconstruct(q, Ledger(), state)
    assert confirmed == 0
