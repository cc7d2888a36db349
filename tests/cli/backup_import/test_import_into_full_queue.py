"""`import` flushes its items before it waits for space, because the flush wakes the consumer."""

import sys
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from forked_cli import run_cli
from mpqueue.cli import main


@pytest.mark.extended
def test_import_does_not_wait_for_space_while_its_items_are_unflushed(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bodies = [b"%d" % number for number in range(7)]
    with mpqueue.Queue(tmp_path / "source") as source:
        source.put_many(bodies)
    (export := tmp_path / "export").write_bytes(run_cli("export", source.path).stdout)
    claim, received, unflushed = mpqueue.Queue._claim, [], []
    with mpqueue.Queue(spool, capacity=2, key_window=8) as queue, queue.consumer() as consumer:

        def consume_during_wait(self: Any, body: Any, headers: Any, wait: float, *rest: Any) -> Any:
            if wait and len(queue) == 2:
                unflushed.append(queue.stats().unsynced_items)
                queue.flush()
                received.extend(item.body for item in consumer.drain(ack="on_read"))
            return claim(self, body, headers, wait, *rest)

        monkeypatch.setattr(mpqueue.Queue, "_claim", consume_during_wait)
        with export.open() as file:
            monkeypatch.setattr(sys, "stdin", file)
            assert main(["import", str(spool)]) == 0
        received.extend(item.body for item in consumer.drain(ack="on_read"))
    assert (received, unflushed) == (bodies, [0, 0, 0])
