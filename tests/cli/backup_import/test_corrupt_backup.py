"""Every item of a backup is delivered or counted as lost, whenever the corruption occurred."""

import os
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

import mpqueue
from forked_cli import run_cli
from mpqueue._model import layout
from mpqueue.reader import verify

BODIES = [b"%05d" % number * 2000 for number in range(11)]


def corrupt(path: Path, index: int, fault: str) -> None:
    with mpqueue.inspect(path) as view:
        record = list(view.items())[index]
    segment = path / layout.segment_name(record.generation)
    if fault == "deleted":
        segment.unlink()
    elif fault in ("emptied", "truncated"):
        os.truncate(segment, 0 if fault == "emptied" else record.offset)
    else:
        rest = segment.stat().st_size - record.offset
        with segment.open("r+b") as file:
            file.seek(record.offset)
            file.write(bytes(rest if fault == "zeroed end" else layout.FRAME_HEADER))


@pytest.mark.parametrize(
    "fault", ["deleted", "emptied", "truncated", "zeroed end", "zeroed header"]
)
@pytest.mark.parametrize("index", [4, -1])
@pytest.mark.parametrize("victim", ["source", "backup"])
def test_the_loss_is_exact(spool: Path, victim: str, index: int, fault: str) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16) as queue, queue.consumer() as consumer:
        for body in b"acked", *BODIES:
            queue.put(body)
        consumer.take()
    if victim == "source":
        corrupt(spool, index, fault)
    mpqueue.backup(spool, copy := spool.with_name("backup"))
    if victim == "backup":
        corrupt(copy, index, fault)

    report = verify(copy)
    delivered = []
    with mpqueue.Queue(copy) as queue, queue.consumer() as consumer:
        while len(queue):
            with suppress(mpqueue.Corrupt):
                delivered.append(consumer.take(timeout=0).body)
        missing = set(BODIES) - set(delivered)
        assert queue.stats().lost_items == report.counts.lost == len(missing) > 0
    assert report.corrupt


def test_verify_reports_an_emptied_dead_letter_directory(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        queue.put(b"item")
        consumer.reserve().dead_letter()
    mpqueue.backup(spool, copy := spool.with_name("backup"))
    for file in (copy / "dead").iterdir():
        file.unlink()
    assert ("warning", "dead") in [finding[:2] for finding in verify(copy).findings]


def test_backup_warns_if_the_dead_letters_are_missing(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        queue.put(b"item")
        assert not run_cli("backup", spool, spool.with_name("first")).stderr
        consumer.reserve().dead_letter()
    shutil.rmtree(spool / "dead")
    done = run_cli("backup", spool, spool.with_name("second"))
    assert (done.returncode, b"backup has no dead letters" in done.stderr) == (0, True)
