"""Error messages state the specific cause of a failure.

The tests trigger the same exception type in different ways and check its text.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue import stores
from mpqueue.reader import verify


def test_stale_nack_reports_whether_the_item_was_acked_or_returned(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put_many([b"1", b"2", b"3"])
    with q.consumer() as c:
        one, two, three = c.reserve_many(3)
        two.ack()
        with pytest.raises(mpqueue.StaleItem, match="2 was already acked, so it cannot be nacked"):
            two.nack()
        c.ack_many([one])
        with pytest.raises(mpqueue.StaleItem, match="item 1 was already acked"):
            c.nack(one)
        c.nack(three)
        with pytest.raises(mpqueue.StaleItem, match="was nacked, released or dead-lettered"):
            c.nack(three)
        assert c.take(0).body == b"3"
    assert len(q) == 0


@pytest.mark.parametrize(
    ("name", "why"),
    [("nothing", "no such directory"), ("empty", "no file `meta`"), ("file", "not a directory")],
)
def test_not_a_queue_message_is_the_same_for_every_entry_point(
    tmp_path: Path, name: str, why: str
) -> None:
    path = tmp_path / name
    (tmp_path / "empty").mkdir()
    (tmp_path / "file").touch()
    calls: tuple[Callable[[], object], ...] = (
        lambda: mpqueue.Queue(path, create=False),
        lambda: mpqueue.repair(path),
        lambda: mpqueue.destroy(path),
        lambda: mpqueue.inspect(path),
        lambda: verify(path),
    )
    messages = set()
    for call in calls:
        with pytest.raises(mpqueue.NotAQueue, match=why) as refused:
            call()
        messages.add(str(refused.value))
    assert len(messages) == 1, messages
    assert "check the path" in messages.pop()


def test_missing_parent_directory_is_reported(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match="its parent does not exist"):
        mpqueue.Queue(tmp_path / "a" / "b")


def test_codec_mismatch_names_the_default_codec_bytes(open_queue: OpenQueue) -> None:
    q = open_queue()
    with pytest.raises(mpqueue.OptionsMismatch, match="has codec = bytes, not json;"):
        mpqueue.Queue(q.path, codec="json")
    q.close()
    mpqueue.destroy(q.path)
    other = open_queue(codec="json")
    with pytest.raises(mpqueue.OptionsMismatch, match="has codec = json, not bytes;"):
        mpqueue.Queue(other.path, codec="bytes")


@pytest.mark.parametrize("keyed", [False, True])
def test_partial_put_reports_the_number_of_accepted_items(
    open_queue: OpenQueue, keyed: bool
) -> None:
    q = open_queue(capacity=6000, key_window=10_000, durability="none")
    keys = [b"%d" % number for number in range(9000)] if keyed else None
    with pytest.raises(mpqueue.Full, match="\n6000 of 9000 items were already put") as full:
        q.put_many([b"x"] * 9000, atomic=False, block=False, keys=keys)
    assert full.value.accepted == len(q) == 6000


def test_on_loss_cannot_be_a_coroutine_function(open_queue: OpenQueue) -> None:
    async def report(loss: mpqueue.Corrupt) -> None:
        pass

    q = open_queue()
    with pytest.raises(TypeError, match="on_loss cannot be an async"):
        q.consumer(on_loss=report)
    with q.consumer() as consumer, pytest.raises(TypeError, match="on_loss cannot be an async"):
        consumer.on_loss = report


@pytest.mark.parametrize("store", [False, True])
@pytest.mark.parametrize("lease", [None, 3600])
@pytest.mark.parametrize("first", ["ack", "nack"])
def test_settling_twice_does_not_blame_a_lease(
    spool: Path, store: bool, lease: int | None, first: str
) -> None:
    if store:
        q = stores.StoreQueue(stores.SqliteStore(spool), lease_timeout=lease)
    else:
        q = mpqueue.Queue(spool, lease_timeout=lease)
    with q, q.consumer() as c:
        q.put(b"x")
        item = c.reserve()
        getattr(item, first)()
        with pytest.raises(mpqueue.StaleItem, match=f" {first}ed") as stale:
            item.nack()
        assert "lease_timeout" not in str(stale.value)
