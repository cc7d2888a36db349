"""Producers and the consumer stop if an older copy is written over the open queue."""

import shutil
import subprocess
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


@pytest.mark.each_value
@pytest.mark.parametrize("durability", ["group", "sync"])
@pytest.mark.parametrize("recreated", [False, True])
def test_puts_fail_after_a_backup_is_copied_over_the_open_queue(
    spool: Path, tmp_path: Path, durability: str, recreated: bool
) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16, durability=durability) as q:
        q.put(b"saved")
    mpqueue.backup(spool, tmp_path / "backup")
    if recreated:
        mpqueue.destroy(spool)
    with mpqueue.Queue(spool, segment_size=1 << 16, durability=durability) as q:
        q.put_many([bytes(9000)] * 20, atomic=False)
        subprocess.run(["cp", "-a", f"{tmp_path}/backup/.", spool], check=True)
        with pytest.raises(mpqueue.QueueRemoved):
            q.put(b"new")
        with pytest.raises(mpqueue.MpqueueError, match="close the queue in every process"):
            mpqueue.Queue(spool).close()
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        assert [item.body for item in consumer.drain(ack="on_read")] == [b"saved"]


@pytest.mark.parametrize("corrupt_bytes", [4096, 8192])
def test_corruption_of_meta_is_not_mistaken_for_a_restore(spool: Path, corrupt_bytes: int) -> None:
    with mpqueue.Queue(spool) as q:
        q.put(b"1")
        with (spool / "meta").open("r+b") as file:
            file.write(bytes(corrupt_bytes))
        q.put(b"2")
        assert len(q) == 2
