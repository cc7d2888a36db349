"""A resend to NATS keeps the order and adds no duplicates, whichever ids the server remembers.

The forwarder's counts of resent and lost items agree with the contents of the stream.
"""

import itertools
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from brokers import Nats
from clusters import nats_version
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from mpqueue.forward import Forwarder, open_sink
from mpqueue.forward.reconcile import Reconciler
from test_nats_batches import ITEMS, NO_RETRY, q, restart_and_remove
from test_nats_removals import clustered, create_stream, nats, restart_without

pytestmark = pytest.mark.exhaustive

__all__ = ["clustered", "forward_once", "nats", "q"]  # fixtures


@pytest.fixture(scope="module")
def server() -> Iterator[Nats]:
    yield from run_server("nats")


@pytest.fixture(params=["single server", "fast batches", "one at a time"])
def kind(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param != "single server":
        if nats_version() < (2, 15):
            pytest.skip("NATS before 2.15 has no fast batches")
        request.getfixturevalue("clustered")
        monkeypatch.setattr("mpqueue.forward.nats.fast_batch.VERSION", (2, 15))
    return str(request.param)


def forward_and_restart(nats: Nats, kind: str, forward_once: ForwardOnce) -> None:
    """Forward the items to a new stream, and restart the server, which then reloads their ids."""
    create_stream(nats, **{"allow_batched": True} if kind == "fast batches" else {})
    forward_once(nats.url)
    restart_and_remove(nats, [])
    # NATS 2.9 loads the ids of the stored messages only when a message with an id arrives.
    nats.call(lambda js: js.publish("mpq.other", b"", headers={"Nats-Msg-Id": "other"}))


def remove_and_interrupt_resend(nats: Nats, q: mpqueue.Queue, seqs: Iterable[int]) -> None:
    """Remove messages, and stop the resend before the forwarder records its first write."""
    for seq in seqs:
        nats.call(lambda js, seq=seq: js.delete_msg("mpq", seq))
    stop = mock.patch.object(Reconciler, "confirm", side_effect=KeyboardInterrupt)
    with stop, pytest.raises(KeyboardInterrupt):
        Forwarder(q, open_sink(nats.url), acked="resend").run(once=True)


def test_a_restart_during_a_resend_under_new_ids_causes_no_duplicates(
    kind: str, nats: Nats, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    """After the restart, the server remembers the new ids, but not those of the originals."""
    forward_and_restart(nats, kind, forward_once)
    removed = 2, 5, 9
    remove_and_interrupt_resend(nats, q, removed)
    restart_and_remove(nats, [])
    forward_once(nats.url, *NO_RETRY)
    kept = [body for seq, body in enumerate(ITEMS, 1) if seq not in removed]
    assert [each.body for each in nats.stored(q.uuid)] == kept + [ITEMS[n - 1] for n in removed]


def test_an_interrupted_resend_causes_no_duplicates_after_items_were_removed_twice(
    kind: str, nats: Nats, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    """The second resend uses each item's third id, and the restart erases the first two."""
    forward_and_restart(nats, kind, forward_once)
    removed: Iterable[int] = 2, 5, 9
    for _ in range(2):
        remove_and_interrupt_resend(nats, q, removed)
        removed = range(12, nats.call(lambda js: js.stream_info("mpq")).state.last_seq + 1)
    restart_and_remove(nats, [])
    forward_once(nats.url, "--acked=resend", *NO_RETRY)
    order = [0, 2, 3, 5, 6, 7, 9, 1, 4, 8]
    assert [each.body for each in nats.stored(q.uuid)] == [ITEMS[n] for n in order]


@pytest.mark.parametrize("rollups", [False, True])
def test_any_server_version_keeps_the_order_if_it_remembers_only_some_ids(
    nats: Nats, q: mpqueue.Queue, forward_once: ForwardOnce, rollups: bool
) -> None:
    async def remember_and_purge(js: Any) -> None:
        for message in messages:
            await js.publish("mpq.other", b"", headers=message.headers)
        await js.purge_stream("mpq")

    create_stream(nats, allow_rollup_hdrs=rollups)
    options = ["--allow-weak"] * rollups
    forward_once(nats.url, *options)
    messages = [nats.call(lambda js, seq=seq: js.get_msg("mpq", seq)) for seq in (3, 4)]
    nats.call(lambda js: js.purge_stream("mpq"))
    restart_and_remove(nats, [])  # The server forgets the ids of the purged messages.
    nats.call(remember_and_purge)
    assert "10 resent, 0 lost" in forward_once(nats.url, "--acked=resend", *options, *NO_RETRY)
    assert bodies(nats, q) == ITEMS


def test_no_warning_denies_that_an_interrupted_resend_starts_over(
    nats: Nats, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    def stop() -> None:
        if forwarder.resent:
            raise KeyboardInterrupt

    forward_once(nats.url, "--create")
    nats.call(lambda js: js.delete_stream("mpq"))
    create_stream(nats)
    forwarder = Forwarder(q, open_sink(nats.url), batch=4, on_warning=lambda text: None)
    with pytest.raises(KeyboardInterrupt):
        forwarder.run(once=True, heartbeat=stop)
    nats.call(lambda js: js.purge_stream("mpq"))
    before, _, _ = forward_once(nats.url).partition("sent again")
    assert "a resend may repeat them" in before
    assert "will not be resent" not in before
    assert bodies(nats, q) == ITEMS


def count_messages(nats: Nats) -> int:
    """Return the number of messages that the stream has ever stored."""
    return int(nats.call(lambda js: js.stream_info("mpq")).state.last_seq)


@pytest.mark.usefixtures("q")
def test_only_published_items_count_as_resent(
    kind: str, nats: Nats, forward_once: ForwardOnce
) -> None:
    forward_and_restart(nats, kind, forward_once)
    restart_and_remove(nats, [2, 5, 6])
    before = count_messages(nats)
    text = forward_once(nats.url, "--acked=resend", *NO_RETRY)
    assert count_messages(nats) == before + 3
    assert "0 sent, 0 skipped, 3 resent, 0 lost" in text
    assert "3 items were possibly missing from the sink and sent again" in text


# ---- Items that the queue no longer stores

ONE_SERVER = pytest.mark.parametrize("kind", ["single server"], indirect=True)
TOTAL = 1500
GAP = range(401, 461)  # Each item's number is also its stream sequence number.


@pytest.fixture
def small(kind: str, nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce) -> mpqueue.Queue:
    """Provide a forwarded queue that has deleted the items from about 300 to 1,450."""
    queue = open_queue(segment_size=1 << 16)
    queue.put_many([b"%-400d" % number for number in range(TOTAL)], atomic=False)
    create_stream(nats, **{"allow_batched": True} if kind == "fast batches" else {})
    forward_once(nats.url)
    return queue


def missing(nats: Nats, queue: mpqueue.Queue) -> set[int]:
    """Return the numbers of the items that the stream lacks, and check that none is duplicated."""
    stored = [each.offset[1] for each in nats.stored(queue.uuid)]
    assert len(stored) == len(set(stored))
    return set(range(1, TOTAL + 1)).difference(stored)


def test_only_the_items_that_the_stream_lacks_count_as_lost(
    small: mpqueue.Queue, nats: Nats, forward_once: ForwardOnce
) -> None:
    restart_and_remove(nats, [*GAP, 700, TOTAL - 1])
    text = forward_once(nats.url, "--acked=resend", *NO_RETRY, code=5)
    assert "0 skipped, 1 resent, at most 61 lost" in text
    assert missing(nats, small) == {*GAP, 700}
    small.put(b"new")
    assert "1 sent, 0 skipped, 0 resent, 0 lost" in forward_once(nats.url, *NO_RETRY)


@ONE_SERVER
def test_items_that_were_found_after_a_gap_are_counted_if_they_are_lost_later(
    small: mpqueue.Queue, nats: Nats, forward_once: ForwardOnce
) -> None:
    for gone in GAP, [500, 501], [350]:
        restart_and_remove(nats, gone)
        forward_once(nats.url, code=7)
        assert f"at most {len(gone)} lost" in forward_once(nats.url, "--acked=resend", code=5)
    assert len(missing(nats, small)) == 63


def count_gap_and_fail_over(nats: Nats, forward_once: ForwardOnce, gone: Iterable[int]) -> None:
    """Count GAP as lost, and imitate a failover to a replica that lacks only the items `gone`."""
    nats.snapshot()
    restart_without(nats, *GAP)
    assert "at most 60 lost" in forward_once(nats.url, "--acked=resend", code=5)
    assert "0 resent, 0 lost" in forward_once(nats.url)
    nats.roll_back()
    restart_without(nats, *gone)


@ONE_SERVER
def test_a_gap_is_counted_if_it_follows_counted_items_that_have_returned(
    nats: Nats, small: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    count_gap_and_fail_over(nats, forward_once, [GAP.stop, GAP.stop + 1])
    assert "lacks up to 2 items: 461 to 462" in forward_once(nats.url, code=7)
    assert "at most 2 lost" in forward_once(nats.url, "--acked=resend", code=5)
    assert "0 resent, 0 lost" in forward_once(nats.url)


@pytest.mark.parametrize("first", [1, 801], ids=["at the start", "in the middle"])
@pytest.mark.parametrize("listed", [True, False], ids=["listed", "too many to list"])
@ONE_SERVER
@pytest.mark.usefixtures("clustered")
def test_a_leader_that_lacks_equally_many_but_different_messages_is_noticed(
    nats: Nats,
    small: mpqueue.Queue,
    forward_once: ForwardOnce,
    monkeypatch: pytest.MonkeyPatch,
    first: int,
    listed: bool,
) -> None:
    if not listed:
        monkeypatch.setattr("mpqueue.forward.nats.losses._DELETED_MAX", -1)
    count_gap_and_fail_over(nats, forward_once, range(first, first + len(GAP)))
    assert f"lacks up to 60 items: {first} to {first + 59}" in forward_once(nats.url, code=7)
    with mock.patch("mpqueue.forward.history.missing_records", return_value=()):
        assert "at most 60 lost" in forward_once(nats.url, "--acked=resend", code=5)
    restart_without(nats)
    # Without a list of removed messages, the forwarder cannot tell that the gap is the counted one.
    forward_once(nats.url, code=0 if listed else 7)


@ONE_SERVER
def test_a_rollback_that_reopens_a_gap_counts_only_the_items_that_the_stream_lacks(
    small: mpqueue.Queue, nats: Nats, forward_once: ForwardOnce
) -> None:
    restart_without(nats, 100)  # The queue still has this item, in a segment that awaits reuse.
    nats.snapshot()
    assert "1 resent, 0 lost" in forward_once(nats.url, "--acked=resend")
    small.put_many([bytes(400)] * 500, atomic=False)
    forward_once(nats.url)
    nats.roll_back()
    text = forward_once(nats.url, "--acked=resend", code=5)
    assert f"at most {TOTAL + 500 - len(nats.stored(small.uuid))} lost" in text


@ONE_SERVER
@pytest.mark.parametrize("newest", [[], [TOTAL]], ids=["newest stored", "newest lost"])
def test_the_resend_ends_if_the_queue_can_provide_no_item(
    small: mpqueue.Queue, nats: Nats, forward_once: ForwardOnce, newest: list[int]
) -> None:
    restart_and_remove(nats, [*GAP, *newest])
    with mock.patch("mpqueue.forward.history.missing_records", return_value=()):
        text = forward_once(nats.url, "--acked=resend", *NO_RETRY, code=5)
    assert f"0 resent, at most {60 + len(newest)} lost" in text
    assert "0 resent, 0 lost" in forward_once(nats.url, *NO_RETRY)
    small.put(b"new")
    assert "1 sent, 0 skipped, 0 resent, 0 lost" in forward_once(nats.url, *NO_RETRY)
    assert missing(nats, small) == {*GAP, *newest}


@ONE_SERVER
@pytest.mark.parametrize("writes", [1, 2])
def test_an_interrupted_resend_counts_each_lost_item_once(
    small: mpqueue.Queue, nats: Nats, forward_once: ForwardOnce, writes: int
) -> None:
    def confirm(*arguments: Any, **options: Any) -> None:
        if next(calls) == writes:
            raise KeyboardInterrupt
        original(*arguments, **options)

    calls, original = itertools.count(1), Reconciler.confirm
    restart_and_remove(nats, [*GAP, 1200, TOTAL - 1])
    forwarder = Forwarder(small, open_sink(nats.url), acked="resend", on_warning=len)
    with mock.patch.object(Reconciler, "confirm", confirm), pytest.raises(KeyboardInterrupt):
        forwarder.run(once=True)
    assert "1 resent, at most 61 lost" in forward_once(nats.url, *NO_RETRY, code=5)
    assert missing(nats, small) == {*GAP, 1200}


@ONE_SERVER
def test_strict_stops_only_for_items_that_the_stream_lacks(
    small: mpqueue.Queue, nats: Nats, forward_once: ForwardOnce
) -> None:
    restart_and_remove(nats, [*GAP, TOTAL - 1])
    text = forward_once(nats.url, "--acked=resend", "--strict", code=5)
    assert "at most 60 items were lost" in text
    assert "the other 1 of the 61 missing items" in text
    assert "at most 60 lost" in forward_once(nats.url, "--acked=resend", code=5)


def test_a_purge_during_a_resend_does_not_publish_placeholders(
    small: mpqueue.Queue, nats: Nats, forward_once: ForwardOnce
) -> None:
    def offer(*arguments: Any) -> None:
        nats.call(lambda js: js.purge_stream("mpq", seq=1001))
        original(*arguments)

    original = Reconciler.offer
    restart_and_remove(nats, GAP)
    with mock.patch.object(Reconciler, "offer", offer):
        text = forward_once(nats.url, "--acked=resend", *NO_RETRY, code=5)
    assert "0 resent, at most 60 lost" in text
    assert count_messages(nats) == TOTAL


@ONE_SERVER
def test_a_purge_does_not_end_the_checks_of_older_items_after_the_ledger_was_deleted(
    small: mpqueue.Queue, nats: Nats, forward_once: ForwardOnce
) -> None:
    nats.call(lambda js: js.purge_stream("mpq", seq=11))
    forward_once(nats.url)
    Path(small.path, "forward").unlink()
    forward_once(nats.url, code=7)
    forward_once(nats.url, "--acked=skip")
    small.put(b"new")
    forward_once(nats.url)
    restart_without(nats, *GAP)
    assert "401 to 460" in forward_once(nats.url, code=7)
