"""A filesystem rollback without a reboot loses nothing silently, even without a repair."""

import shutil
from pathlib import Path
from unittest.mock import patch

import pytest

import mpqueue
from conftest import roll_back
from mpqueue.cli import main


@pytest.mark.each_value
@pytest.mark.parametrize("newer", [None, "control", "cursor"])
@pytest.mark.parametrize("acked", [False, True])
@pytest.mark.parametrize("reboot", [False, True])
def test_items_are_delivered_or_reported(
    spool: Path, newer: str | None, acked: bool, reboot: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`newer` names a file that the snapshot captured later than the segments."""
    snapshot = spool.with_name("snapshot")
    with mpqueue.Queue(spool, segment_size=65536) as q:
        q.put(b"old")
        q.checkpoint()
    shutil.copytree(spool, snapshot)
    with mpqueue.Queue(spool) as q, q.consumer() as consumer:
        q.put(b"rolled back")
        if acked:
            consumer.ack_many(consumer.reserve_many(2))
    if newer:
        shutil.copy(spool / newer, snapshot)
    roll_back(snapshot, spool)
    with mpqueue.Queue(spool) as q:
        q.put(b"new")
        q.seal()
    if reboot:
        monkeypatch.setenv("MPQ_BOOT_ID", "after a reboot")
    with mpqueue.Queue(spool) as q, q.consumer(on_loss=lambda *_: None) as consumer:
        delivered = [item.body for item in consumer.follow(ack="on_read")]
        assert delivered == [b"old", b"new"] or (acked and delivered == [b"new"])
        if newer == "control" and not acked:
            assert q.stats().lost_items >= 1


@pytest.mark.parametrize("key", [None, "order"])
def test_import_does_not_mistake_a_reused_id_for_a_duplicate(
    spool: Path, key: str | None, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    snapshot, target, file = (spool.with_name(name) for name in ("snapshot", "target", "export"))
    with mpqueue.Queue(spool, segment_size=65536, key_window=8) as q:
        q.put(b"in the snapshot")
    shutil.copytree(spool, snapshot)
    for body in (b"before the rollback", b"after the rollback"):
        with mpqueue.Queue(spool) as q:
            q.put(body, key=key)
        assert main(["export", str(spool)]) == 0
        file.write_bytes(capfdbinary.readouterr().out)
        with mpqueue.Queue(target, key_window=8):
            for _ in range(2):
                with file.open() as stdin, patch("sys.stdin", stdin):
                    assert main(["import", str(target)]) == 0
        roll_back(snapshot, spool)
    with mpqueue.Queue(target) as q:
        assert len(q) == 3
