"""The `retain` option keeps acked items for as long as the forwarder may have to resend them."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue import forward
from mpqueue._core.forward_state import StateFile
from mpqueue.cli import main
from test_forwarder import MemorySink, run


@pytest.mark.parametrize("reboot", [False, True], ids=["reopened", "rebooted"])
def test_retained_items_survive_until_the_next_run(open_queue: OpenQueue, reboot: bool) -> None:
    q, sink = open_queue(segment_size=1 << 16, retain=3600), MemorySink()
    for _ in range(20):
        q.put(bytes(20_000))
    run(q, sink)
    for _ in range(2):
        q.checkpoint()
        q.close()
        if reboot:
            Path(q.path, "control").unlink()
        q = open_queue()
    sink.records.clear()
    assert run(q, sink, strict=True).resent == 20
    assert main(["verify", q.path]) == 0
    q.set_options(retain=0)
    q.checkpoint()
    assert not Path(q.path, "segment-000000000005").exists()  # The first four are kept for reuse.


def _forward_and_let_retention_end(open_queue: OpenQueue) -> tuple[mpqueue.Queue, MemorySink]:
    q, sink = open_queue(segment_size=1 << 16, retain=3600), MemorySink()
    for _ in range(40):
        q.put(bytes(20_000))
    run(q, sink)
    q.set_options(retain=1e-6)
    return q, sink


@pytest.mark.parametrize("event", ["outage", "failed run", "check"])
def test_retained_items_do_not_expire_before_they_are_resent(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    q, sink = _forward_and_let_retention_end(open_queue)
    sink.records.clear()
    failures = [forward.SinkUnavailable("failing over")] * (event != "check")

    def connect(source: forward.Source) -> None:
        if failures:
            q.checkpoint()  # This frees every segment that has expired.
            raise failures.pop()

    monkeypatch.setattr(sink, "open", connect)
    if event == "check":
        forward.Forwarder(q, sink, on_warning=lambda text: None).check()
    elif event == "failed run":
        with pytest.raises(forward.SinkUnavailable):
            run(q, sink)
    assert run(q, sink, strict=True, retry_timeout=60).resent == 40


@pytest.mark.parametrize("then", ["run", "consume"])
def test_retained_items_expire_once_they_are_not_needed(open_queue: OpenQueue, then: str) -> None:
    q, sink = _forward_and_let_retention_end(open_queue)
    forward.Forwarder(q, sink).check()
    assert Path(q.path, "segment-000000000005").exists()
    run(q, sink) if then == "run" else q.checkpoint()
    assert not Path(q.path, "segment-000000000005").exists()


@pytest.mark.parametrize("between", ["nothing", "restart", "compaction", "clock set back"])
def test_resent_items_survive_a_second_rollback(
    open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, between: str
) -> None:
    q, sink = _forward_and_let_retention_end(open_queue)
    # Stop the forwarder's clock, so that no time passes after a resend.
    now = time.time_ns()
    clock = SimpleNamespace(monotonic=lambda: 0.0, time_ns=lambda: now)
    monkeypatch.setattr("mpqueue.forward.forwarder.time", clock)
    for _ in range(2):
        sink.records.clear()
        assert run(q, sink, strict=True).resent == 40
        if between == "compaction":
            with closing(StateFile(q)) as file:
                file._rewrite()
        now -= between == "clock set back"
        if between != "nothing":
            run(q, sink)
    now += 10**9
    run(q, sink)
    assert not Path(q.path, "segment-000000000005").exists()
