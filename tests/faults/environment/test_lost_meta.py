"""Repair restores a lost `meta` file, and with it every item in the segments."""

from collections.abc import Callable
from pathlib import Path

import pytest

import mpqueue
from forked_cli import run_cli
from mpqueue._model.layout import SEGMENT_FIRST
from mpqueue.codecs import Aes
from mpqueue.reader import verify


def _keep_only_segments(meta: Path) -> None:
    for name in ("meta", "control", "cursor"):
        meta.with_name(name).unlink()


ACCIDENTS: dict[str, Callable[[Path], object]] = {
    "deleted": Path.unlink,
    "truncated": lambda meta: meta.write_bytes(b""),
    "overwritten": lambda meta: meta.write_bytes(b"a log line\n" * 1000),
    "only segments left": _keep_only_segments,
}


@pytest.mark.parametrize("accident", ACCIDENTS)
def test_repair_restores_items_ids_and_options(spool: Path, accident: str) -> None:
    with mpqueue.Queue(spool, codec="json", key_window=64) as queue:
        seqs = [queue.put({"n": n}, key=str(n)) for n in range(10)]
        options = queue.options
    with mpqueue.inspect(spool) as view:
        ids = [record.id for record in view.items()]
    ACCIDENTS[accident](spool / "meta")
    with pytest.raises(mpqueue.MpqueueError, match="mpqueue repair"):
        mpqueue.Queue(spool)

    report = mpqueue.repair(spool)

    assert (report.items, report.lost_items, report.losses_unknown) == (10, 0, False)
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        assert queue.options == options
        assert queue.put({"n": 3}, key="3") == seqs[3]
        items = consumer.reserve_many(100, timeout=0)
        assert [item.value for item in items] == [{"n": n} for n in range(10)]
        assert [item.id for item in items] == ids
        assert queue.put({}) > seqs[-1]


@pytest.mark.parametrize("accident", ["deleted", "overwritten"])
@pytest.mark.parametrize("subcommand", ["doctor", "verify"])
def test_checks_report_corruption_and_recommend_repair(
    spool: Path, accident: str, subcommand: str
) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"item")
    ACCIDENTS[accident](spool / "meta")
    done = run_cli(subcommand, spool)
    assert (done.returncode, b"run `mpqueue repair`" in done.stderr) == (5, True)


def test_repair_keeps_acks_and_dead_letters(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        queue.put_many([b"done", b"failed", b"waiting"])
        consumer.reserve().ack()
        consumer.reserve().dead_letter("invalid")
    (spool / "meta").unlink()
    (spool / "dead" / "meta").unlink()
    mpqueue.repair(spool)
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        items = consumer.reserve_many(9, timeout=0)
        assert [item.body for item in items] == [b"waiting"]
        assert [letter.body for letter in queue.dead] == [b"failed"]


def test_meta_is_not_restored_while_in_use_or_in_a_dry_run(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"item")
        (spool / "meta").unlink()
        with pytest.raises(mpqueue.QueueInUse):
            mpqueue.repair(spool)
    with pytest.raises(mpqueue.FormatError, match="dry run"):
        mpqueue.repair(spool, dry_run=True)
    assert not (spool / "meta").exists()
    assert mpqueue.repair(spool).items == 1


def test_dead_letters_without_meta_are_not_silently_absent(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        queue.put(b"failed")
        consumer.reserve().dead_letter("invalid")
    (spool / "dead" / "meta").unlink()
    with mpqueue.Queue(spool) as queue:
        backup = spool.with_name("backup")
        for read in (len, list, lambda _: mpqueue.backup(spool, backup)):
            with pytest.raises(mpqueue.MpqueueError, match="mpqueue repair"):
                read(queue.dead)
    assert [finding.file for finding in verify(spool).findings] == ["dead/meta"]


@pytest.mark.parametrize("filled", [0, 40_000], ids=["one segment", "next segment prepared"])
def test_repair_does_not_undo_a_key_rotation(spool: Path, filled: int) -> None:
    pytest.importorskip("cryptography")
    old, new = {1: b"1" * 32}, {2: b"2" * 32}
    with mpqueue.Queue(spool, codec=Aes(keys=old), key_window=8, segment_size=1 << 16) as queue:
        first = queue.put(bytes(filled), key="first")
        queue.consumer().take()
        queue.seal()  # The rotation copies the seal too, but repair must not bring it back.
    with mpqueue.Queue(spool, codec=Aes(keys=old | new, current=2)) as queue:
        queue.unseal()
        queue.put(b"second")
    (spool / "meta").unlink()
    mpqueue.repair(spool)
    with mpqueue.Queue(spool, codec=Aes(keys=new)) as queue, queue.consumer() as consumer:
        assert queue.put(b"duplicate", key="first") == first
        assert (consumer.take().value, queue.stats().sealed) == (b"second", False)


def test_repair_names_a_remedy_if_no_segment_can_restore_meta(spool: Path) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"failing")
    mpqueue.Queue(spool / "dead").close()
    (spool / "dead" / "meta").unlink()
    with pytest.raises(mpqueue.NotAQueue, match=r"dead: .* move the directory away"):
        mpqueue.repair(spool)
    (spool / "dead").rename(spool.with_name("moved"))
    assert mpqueue.repair(spool).items == 1
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        consumer.reserve().dead_letter()
        assert len(queue.dead) == 1


def test_opening_a_queue_completes_an_interrupted_key_rotation(spool: Path) -> None:
    old, new = {1: b"1" * 32}, {2: b"2" * 32}
    with mpqueue.Queue(spool, codec=Aes(keys=old)) as queue:
        queue.put(b"first")
        queue.consumer().take()
    (segment,) = spool.glob("segment-*")
    with segment.open("r+b") as file:
        headers = file.read(SEGMENT_FIRST)
        mpqueue.Queue(spool, codec=Aes(keys=old | new, current=2)).close()
        file.seek(0)
        file.write(headers)  # The rotation was killed after it had written only `meta`.
    with mpqueue.Queue(spool, codec=Aes(keys=new)) as queue:
        queue.put(b"second")
    (spool / "meta").unlink()
    mpqueue.repair(spool)
    with mpqueue.Queue(spool, codec=Aes(keys=new)) as queue, queue.consumer() as consumer:
        assert consumer.take().value == b"second"


@pytest.mark.extended
@pytest.mark.parametrize("deleted", ["meta control cursor", "control cursor", "control", "cursor"])
def test_repair_says_if_it_cannot_count_the_lost_items(spool: Path, deleted: str) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 16) as queue:
        for _ in range(8):
            queue.put(bytes(11_000))
    for name in *deleted.split(), "segment-000000000001":
        (spool / name).unlink()
    done = run_cli("repair", spool)
    assert (done.returncode, b"no items were lost" in done.stdout) == (5, False)
    assert (b"cannot determine" in done.stderr) == ("control cursor" in deleted)
    assert not mpqueue.repair(spool).losses_unknown
