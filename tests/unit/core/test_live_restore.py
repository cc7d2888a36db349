"""A running consumer stops if an older copy of the queue undoes its progress."""

import shutil
from contextlib import suppress
from pathlib import Path

import pytest

import mpqueue


def overwrite(source: str, target: str) -> None:
    """Copy a file in place. Truncating it first could cause a different error."""
    with open(target, "r+b") as file:
        file.write(Path(source).read_bytes())


@pytest.mark.parametrize("progress", ["take", "reserve", "reserve_many", "peek_many"])
@pytest.mark.parametrize("next_call", ["reserve", "ack", "nack"])
def test_a_consumer_notices_that_its_progress_was_undone(
    spool: Path, tmp_path: Path, progress: str, next_call: str
) -> None:
    q = mpqueue.Queue(spool)
    consumer = q.consumer()
    q.put(b"old")
    old = consumer.reserve()
    consumer.checkpoint()
    shutil.copytree(spool, tmp_path / "copy")
    q.put(b"overwritten")
    _in_flight = getattr(consumer, progress)(*([2] if progress.endswith("many") else []))
    consumer.checkpoint()  # A background write of the cursor must not race with the copy.
    shutil.copytree(tmp_path / "copy", spool, copy_function=overwrite, dirs_exist_ok=True)
    accepted = [b"old"]
    # The put is refused if the consumer's background thread has already noticed the copy.
    with suppress(mpqueue.InternalError), mpqueue.Queue(spool) as producer:
        producer.put(b"new")
        accepted.append(b"new")
    calls = {"reserve": lambda: consumer.reserve(timeout=0), "ack": old.ack, "nack": old.nack}
    with pytest.raises(mpqueue.MpqueueError, match="overwritten"):
        calls[next_call]()
    with suppress(mpqueue.MpqueueError):
        q.close()
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == accepted


def test_a_restarted_consumer_notices_an_older_copy(spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        shutil.copytree(spool, tmp_path / "copy")
        q.put(b"acked")
        consumer.take()
    q = mpqueue.Queue(spool)
    consumer = q.consumer()
    overwrite(str(tmp_path / "copy/control"), str(spool / "control"))
    with pytest.raises(mpqueue.MpqueueError, match="overwritten"):
        consumer.reserve(timeout=0)
    with suppress(mpqueue.MpqueueError):
        q.close()
