"""A resend to NATS keeps the order and adds no duplicates, whichever ids the server remembers."""

from collections.abc import Iterable, Iterator
from typing import Any
from unittest import mock

import pytest

import mpqueue
from brokers import Nats
from clusters import nats_version
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from mpqueue.forward import Forwarder, open_sink
from mpqueue.forward.reconcile import Reconciler
from test_nats_batches import ITEMS, NO_RETRY, q, restart_and_remove
from test_nats_removals import clustered, create_stream, nats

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
