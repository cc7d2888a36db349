"""A running consumer stops if an older copy of the queue undoes its acks."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path

import pytest

import mpqueue


def overwrite(source: str, target: str) -> None:
    """Copy a file in place. Truncating it first could cause a different error."""
    with open(target, "r+b") as file:
        file.write(Path(source).read_bytes())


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
    consumer.checkpoint()  # A background write of the cursor must not race with the copy.
    shutil.copytree(tmp_path / "copy", spool, copy_function=overwrite, dirs_exist_ok=True)
    accepted = [b"old"]
    # The put is refused if the consumer's background thread has already noticed the copy.
    with suppress(mpqueue.InternalError), mpqueue.Queue(spool) as producer:
        producer.put(b"new")
        accepted.append(b"new")
    if acks_afterward:
        old.ack()
    with pytest.raises(mpqueue.MpqueueError, match="overwritten"):
        consumer.reserve(timeout=3)
    with suppress(mpqueue.MpqueueError):
        q.close()
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == accepted
