"""An inbox does not silently skip an item that is meant to run again."""

from pathlib import Path

import pytest

from conftest import OpenQueue
from databases import Backend
from mpqueue import Queue, pipeline
from mpqueue.inbox import Inbox


@pytest.mark.parametrize(
    ("is_applied", "method", "warnings"),
    [(True, "requeue", 1), (False, "requeue", 0), (True, "nack", 0)],
)
def test_only_a_skipped_requeued_item_causes_a_warning(
    sqlite: Backend,
    open_queue: OpenQueue,
    caplog: pytest.LogCaptureFixture,
    is_applied: bool,
    method: str,
    warnings: int,
) -> None:
    (q := open_queue()).put(b"read the sensor")
    with q.consumer() as consumer, Inbox(sqlite.connect(), consumer) as inbox:
        with consumer.reserve() as item:
            if is_applied:
                with inbox.once(item) as fresh:
                    assert fresh
            getattr(consumer, method)(item)
        with inbox.once(consumer.reserve()) as fresh:
            assert fresh != is_applied
    assert sum("put a new item" in each for each in caplog.messages) == warnings


def test_a_copy_into_the_same_queue_is_also_refused_after_the_block(
    sqlite: Backend, open_queue: OpenQueue, tmp_path: Path
) -> None:
    q = open_queue()
    with Queue(tmp_path / "other") as other, other.consumer() as upstream:
        other.put(b"poll")
        pipeline.forward(upstream.reserve(), q, b"poll")
        with q.consumer() as consumer, Inbox(sqlite.connect(), consumer) as inbox:
            with inbox.once(item := consumer.reserve()) as fresh:
                assert fresh
            with pytest.raises(ValueError, match="would discard the copy"):
                q.put(item.body, headers=item.headers)
            other.put(item.body, headers=item.headers)
            q.put(b"another job", headers=item.headers)
        assert (len(q), len(other)) == (1, 1)
