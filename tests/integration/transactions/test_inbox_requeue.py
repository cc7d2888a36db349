"""An inbox warns if it skips an item that was requeued after it had been applied."""

import pytest

from conftest import OpenQueue
from databases import Backend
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
