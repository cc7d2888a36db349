"""Copying an older state over an open queue must not make the consumer skip new items."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path

import pytest

import mpqueue


@pytest.mark.parametrize("acks_afterward", [False, True])
def test_a_consumer_notices_that_its_acks_were_undone(
    spool: Path, tmp_path: Path, acks_afterward: bool
) -> None:
    q = mpqueue.Queue(spool)
    consumer = q.consumer()
    q.put(b"old")
    old = consumer.reserve()
    shutil.copytree(spool, tmp_path / "copy")
    q.put(b"acked")
    consumer.take()
    shutil.copytree(tmp_path / "copy", spool, dirs_exist_ok=True)
    with mpqueue.Queue(spool) as producer:
        producer.put(b"new")
    if acks_afterward:
        old.ack()
    with pytest.raises(mpqueue.MpqueueError, match="overwritten"):
        consumer.reserve(timeout=3)
    with suppress(mpqueue.MpqueueError):
        q.close()
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == [b"old", b"new"]
