"""After a gap in a NATS subject, the forwarder's counts agree with the contents of the stream."""

import itertools
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

import mpqueue
from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server
from mpqueue.forward import Forwarder, open_sink
from mpqueue.forward.reconcile import Reconciler
from test_nats_batches import NO_RETRY, q, restart_and_remove
from test_nats_removals import clustered, create_stream, nats, restart_without
from test_nats_resends import forward_and_restart, kind

pytestmark = pytest.mark.exhaustive

__all__ = ["clustered", "forward_once", "kind", "nats", "q"]  # fixtures


@pytest.fixture(scope="module")
def server() -> Iterator[Nats]:
    yield from run_server("nats")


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
    nats: Nats, small: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    restart_and_remove(nats, [*GAP, 700, TOTAL - 1])
    text = forward_once(nats.url, "--acked=resend", *NO_RETRY, code=5)
    assert "0 skipped, 1 resent, at most 61 lost" in text
    assert missing(nats, small) == {*GAP, 700}
    small.put(b"new")
    assert "1 sent, 0 skipped, 0 resent, 0 lost" in forward_once(nats.url, *NO_RETRY)


@ONE_SERVER
def test_items_that_were_found_after_a_gap_are_counted_if_they_are_lost_later(
    nats: Nats, small: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    for gone in GAP, [500, 501], [350]:
        restart_and_remove(nats, gone)
        forward_once(nats.url, code=7)
        assert f"at most {len(gone)} lost" in forward_once(nats.url, "--acked=resend", code=5)
    assert len(missing(nats, small)) == 63


@ONE_SERVER
def test_a_rollback_that_reopens_a_gap_counts_only_the_items_that_the_stream_lacks(
    nats: Nats, small: mpqueue.Queue, forward_once: ForwardOnce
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
    nats: Nats, small: mpqueue.Queue, forward_once: ForwardOnce, newest: list[int]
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
    nats: Nats, small: mpqueue.Queue, forward_once: ForwardOnce, writes: int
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
    nats: Nats, small: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    restart_and_remove(nats, [*GAP, TOTAL - 1])
    text = forward_once(nats.url, "--acked=resend", "--strict", code=5)
    assert "at most 60 items were lost" in text
    assert "the other 1 of the 61 missing items" in text
    assert "at most 60 lost" in forward_once(nats.url, "--acked=resend", code=5)


def test_a_purge_during_a_resend_does_not_publish_placeholders(
    nats: Nats, small: mpqueue.Queue, forward_once: ForwardOnce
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
