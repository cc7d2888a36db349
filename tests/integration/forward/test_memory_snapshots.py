"""A virtual machine that is reverted with its memory gives old offsets to new items."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from brokers import Broker
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, broker, forward_once
from mpqueue.forward import Forwarder, Record, SinkUnavailable, open_sink

pytestmark = pytest.mark.exhaustive

__all__ = ["broker", "forward_once"]  # fixtures


@pytest.mark.parametrize("reverted", [False, True])
def test_a_failed_write_is_confirmed_only_by_its_own_items(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce, reverted: bool
) -> None:
    def fail(batch: Sequence[Record]) -> int:
        stored = list(batch[:2])
        if reverted:  # The machine sent these items between the snapshot and the revert.
            stored = [r._replace(body=b"old", enqueued_at=r.enqueued_at - 0.1) for r in stored]
        assert write(stored) == 2
        raise SinkUnavailable("the connection was reset")

    (q := open_queue()).put(b"1")
    forward_once(broker.url, "--create")
    q.put_many([b"2", b"3", b"4"])
    sink: Any = open_sink(broker.url)
    write, sink.write = sink.write, fail
    with pytest.raises(SinkUnavailable, match="reset"):
        Forwarder(q, sink, retry_timeout=0).run(once=True)
    if reverted:
        for _ in range(2):
            assert "but this queue never sent that item" in forward_once(broker.url, code=7)
        assert len(q) == 3
        assert "3 sent" in forward_once(broker.url, "--name=new", "--acked=skip")
    else:
        assert "1 sent, 2 skipped" in forward_once(broker.url)
        assert bodies(broker, q) == [b"1", b"2", b"3", b"4"]
