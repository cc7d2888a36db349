"""The NATS sink distinguishes data loss from messages removed by consumers or stream limits.

The tests share one server. Each creates a stream and consumes, trims, rolls back or recreates it.
"""

import math
import os
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from brokers import Nats, Proxy
from conftest import OpenQueue, roll_back
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from mpqueue._core.forward_state import StateFile
from mpqueue.cli import main
from mpqueue.forward import Forwarder, SinkError, SinkUnavailable, Source, open_sink
from mpqueue.forward.reconcile import Reconciler

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once"]  # a fixture


@pytest.fixture(scope="module")
def server() -> Iterator[Nats]:
    yield from run_server("nats")


@pytest.fixture
def nats(server: Nats, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nats]:
    # The sink would skip its comparison of the consumers if a busy server responded late.
    monkeypatch.setattr("mpqueue.forward.nats.optional._CONSUMER_WAIT_S", 60)
    yield server
    server.call(lambda js: js.delete_stream("mpq"))


def create_stream(nats: Nats, others: int = 0, **config: Any) -> None:
    """Create the stream and publish `others` messages on an unrelated subject."""
    config.setdefault("subjects", ["mpq.>"])
    nats.call(lambda js: js.add_stream(name="mpq", **config))
    for _ in range(others):
        nats.call(lambda js: js.publish("mpq.other", b""))


@pytest.mark.parametrize("others", [0, 1], ids=["own", "of another queue"])
def test_messages_acked_out_of_order_are_not_counted_as_lost(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, others: int
) -> None:
    async def work(js: Any) -> None:
        reader = await js.pull_subscribe("mpq.>", "reader")
        for number in range(3 + others):
            (message,) = await reader.fetch(1, 60)
            if number:
                await message.ack_sync()
        while (await js.stream_info("mpq")).state.messages > 1:
            pass

    create_stream(nats, others, retention="workqueue")
    q = open_queue()
    q.put_many([b"1", b"2", b"3"])
    forward_once(nats.url, "--allow-weak")
    nats.call(work)
    q.put(b"4")
    assert "1 sent, 0 skipped, 0 resent, 0 lost" in forward_once(nats.url, "--allow-weak")


@pytest.mark.parametrize("others", [0, 3], ids=["quiet", "written by others since"])
def test_rollback_of_a_trimmed_stream_causes_a_resend(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, others: int
) -> None:
    create_stream(nats, 2)
    nats.call(lambda js: js.purge_stream("mpq", keep=1))
    nats.snapshot()
    q = open_queue()
    q.put_many([b"1", b"2"])
    forward_once(nats.url)
    nats.roll_back()
    create_stream(nats, others)
    assert "2 resent" in forward_once(nats.url)
    assert bodies(nats, q) == [b"1", b"2"]


@pytest.mark.parametrize(("choice", "resent"), [("resend", 2), ("skip", 0)])
def test_rollback_of_a_stream_that_others_refilled_and_purged_requires_a_choice(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, choice: str, resent: int
) -> None:
    create_stream(nats)
    nats.snapshot()
    open_queue().put_many([b"1", b"2"])
    forward_once(nats.url)
    nats.roll_back()
    create_stream(nats, 3)
    nats.call(lambda js: js.purge_stream("mpq"))
    assert "--acked resend" in forward_once(nats.url, code=7)
    assert f"{resent} resent, 0 lost" in forward_once(nats.url, "--acked", choice)
    assert "0 resent, 0 lost" in forward_once(nats.url)


def test_unseen_removal_from_a_dedicated_stream_at_a_restart_requires_a_choice(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    nats.call(lambda js: js.add_stream(name="mpq", subjects=[f"mpq.spool.{q.uuid}"]))
    q.put(b"1")
    forward_once(nats.url)
    nats.call(lambda js: js.purge_stream("mpq"))  # A crash can also keep only the counter.
    nats.kill()
    nats.start()
    assert "--acked resend" in forward_once(nats.url, code=7)


@pytest.mark.parametrize("seen", ["on connecting", "while idle", "by a backup"])
def test_restart_after_a_purge_that_the_forwarder_saw_is_not_ambiguous(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    seen: str,
) -> None:
    def purge() -> None:
        nats.call(lambda js: js.purge_stream("mpq"))

    q = open_queue()
    q.put(b"1")
    forward_once(nats.url, "--create")
    path = tmp_path / "copy" if seen == "by a backup" else q.path
    if seen == "by a backup":
        mpqueue.backup(q.path, path)
    if seen == "while idle":
        monkeypatch.setattr("mpqueue.forward.forwarder._IDLE_CHECK_S", 0)
        steps = iter([purge, q.seal])
        Forwarder(q, open_sink(nats.url)).run(heartbeat=lambda: next(steps)())
    else:
        purge()
        forward_once(nats.url, *["--trust-backup"] * (seen == "by a backup"), path=path)
    nats.kill()
    nats.start()
    assert "0 resent, 0 lost" in forward_once(nats.url, path=path)


def test_recreating_the_stream_while_connected_causes_a_resend(
    nats: Nats, open_queue: OpenQueue
) -> None:
    def between() -> None:
        if running.sent == 1 and not len(q):
            nats.call(lambda js: js.delete_stream("mpq"))
            create_stream(nats)
            q.put(b"2")

    q = open_queue()
    q.put(b"1")
    running = Forwarder(q, open_sink(nats.url, create=True), on_warning=lambda text: None)
    running.run(once=True, heartbeat=between)
    assert bodies(nats, q) == [b"1", b"2"]


def test_recreated_stream_that_others_refilled_and_drained_causes_a_resend(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    create_stream(nats, retention="workqueue")
    q = open_queue()
    q.put_many([b"1", b"2"])
    forward_once(nats.url, "--allow-weak")
    nats.call(lambda js: js.delete_stream("mpq"))
    create_stream(nats, 3, retention="workqueue")
    nats.call(lambda js: js.purge_stream("mpq"))
    assert "2 resent" in forward_once(nats.url, "--allow-weak")
    assert nats.call(lambda js: js.stream_info("mpq")).state.messages == 2


def test_rollback_of_a_dedicated_work_queue_causes_a_resend(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    create_stream(nats, retention="workqueue", subjects=[f"mpq.spool.{q.uuid}"])
    nats.snapshot()
    q.put_many([b"1", b"2"])
    forward_once(nats.url)
    nats.roll_back()
    assert "2 resent" in forward_once(nats.url)


@pytest.mark.each_value
@pytest.mark.parametrize("at", [b"1", b"5"], ids=["first", "last"])
def test_items_that_a_change_of_settings_discards_during_a_batch_are_sent_again(
    nats: Nats, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, at: bytes
) -> None:
    from nats.aio.client import Client

    async def configure(js: Any, safe: bool) -> None:
        await js.update_stream(name="mpq", subjects=["mpq.>"], max_msgs=-1 if safe else 2)

    async def interfere(client: Any, subject: str, body: bytes, **options: Any) -> None:
        if body == at:
            await configure(client.jetstream(), False)
        await publish(client, subject, body, **options)

    q, publish = open_queue(), Client.publish
    create_stream(nats)
    items = [b"1", b"2", b"3", b"4", b"5"]
    q.put_many(items)
    with monkeypatch.context() as patch, pytest.raises(SinkError, match="max_msgs=2"):
        patch.setattr(Client, "publish", interfere)
        Forwarder(q, open_sink(nats.url), retry_timeout=0).run(once=True)
    nats.call(lambda js: configure(js, True))
    Forwarder(q, open_sink(nats.url, on_warning=lambda text: None), retry_timeout=0).run(once=True)
    # Items that the stream had stored before the change were removed by the operator's action.
    expected = items if at == b"1" else items[-1:]
    assert {record.body for record in nats.stored(q.uuid)} >= set(expected)


def test_a_limit_that_is_set_between_batches_discards_nothing(
    nats: Nats, open_queue: OpenQueue
) -> None:
    def between() -> None:
        if running.sent:
            nats.call(lambda js: js.update_stream(name="mpq", subjects=["mpq.>"], max_msgs=1))

    q = open_queue()
    q.put_many([b"1", b"2"])
    running = Forwarder(q, open_sink(nats.url, create=True), batch=1)
    with pytest.raises(SinkError, match="max_msgs=1"):
        running.run(once=True, heartbeat=between)
    assert (bodies(nats, q), len(q)) == ([b"1"], 1)


@pytest.mark.parametrize("before", [[], [b"0"]], ids=["never forwarded", "forwarded"])
def test_trimming_the_subject_of_the_original_is_not_a_loss_for_its_backup(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    before: list[bytes],
) -> None:
    q = open_queue()
    q.put_many(before)
    forward_once(nats.url, "--create")
    q.put_many([b"1", b"2", b"3"])
    mpqueue.backup(q.path, tmp_path / "copy")
    forward_once(nats.url)
    nats.call(lambda js: js.purge_stream("mpq", keep=1))
    if before:  # The sink would raise its own doubts before this one.
        assert "restored from a backup" in forward_once(nats.url, path=tmp_path / "copy", code=7)
    text = forward_once(nats.url, *["--trust-backup"] * len(before), path=tmp_path / "copy")
    assert "3 sent, 0 skipped, 0 resent, 0 lost" in text
    nats.call(lambda js: js.purge_stream("mpq"))
    assert "0 resent, 0 lost" in forward_once(nats.url, path=tmp_path / "copy")


def test_different_item_with_a_reused_sequence_number_is_not_deduplicated(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, spool: Path, tmp_path: Path
) -> None:
    """No stored message reveals the queue's rollback, but NATS remembers the old message IDs."""
    with open_queue() as q:
        q.put(b"first")
        forward_once(nats.url, "--create")
    shutil.copytree(spool, tmp_path / "copy")
    with open_queue() as q:
        q.put(b"old")
        forward_once(nats.url)
    nats.call(lambda js: js.delete_msg("mpq", 1))
    nats.call(lambda js: js.delete_msg("mpq", 2))
    roll_back(tmp_path / "copy", spool)
    open_queue().put(b"new")
    forward_once(nats.url)
    assert nats.call(lambda js: js.get_msg("mpq", 3)).data == b"new"


def test_interest_stream_is_refused_even_with_a_durable_consumer(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put(b"1")
    create_stream(nats, retention="interest", subjects=[f"mpq.spool.{q.uuid}"])
    nats.call(lambda js: js.add_consumer("mpq", durable_name="reader"))
    assert "retention=interest" in forward_once(nats.url, code=7)
    nats.call(lambda js: js.delete_consumer("mpq", "reader"))
    assert "1 sent" in forward_once(nats.url, "--allow-weak")
    assert "0 resent" in forward_once(nats.url, "--allow-weak")


def test_offset_is_found_without_id_hashes_or_a_saved_receipt(nats: Nats) -> None:
    async def fill(js: Any) -> None:
        for offset, after in (("1:1", "0:0"), ("1:2", "1:1"), ("1:4", "1:3")):
            headers = {"Nats-Msg-Id": f"uuid:{offset}", "Mpq-After": after}
            await js.publish("mpq.name.uuid", b"", headers=headers)

    def last(confirmed: tuple[int, int] | None) -> object:
        sink = open_sink(nats.url)
        sink.open(Source("uuid", "name", "host", confirmed))
        found = sink.last_offset()
        sink.close()
        return found

    create_stream(nats)
    nats.call(fill)
    assert last(None) == last((1, 1)) == last((1, 5)) == (1, 2)
    nats.call(lambda js: js.purge_stream("mpq"))
    assert last((1, 2)) == (1, 2)


def test_disconnect_during_the_check_before_a_batch_raises(
    nats: Nats, open_queue: OpenQueue
) -> None:
    def between() -> None:
        proxy.drop_after = [b"MSG.GET"]

    q, proxy = open_queue(), Proxy(nats.upstream())
    q.put_many([b"1", b"2"])
    sink = open_sink(nats.proxy_url(proxy.port), create=True, timeout=60)
    with pytest.raises(SinkUnavailable, match="was closed"):
        Forwarder(q, sink, batch=1, retry_timeout=0).run(once=True, heartbeat=between)
    proxy.close()


@pytest.mark.parametrize("limit", ["max_msgs", "max_bytes", "max_msgs_per_subject"])
def test_a_stream_that_discards_old_messages_is_refused(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, limit: str
) -> None:
    create_stream(nats, **{limit: 10_000})
    open_queue().put(b"1")
    assert f"{limit}=10000" in forward_once(nats.url, code=7)
    assert "1 sent" in forward_once(nats.url, "--allow-weak")


def restart_without(nats: Nats, *numbers: int) -> None:
    """Restart the server. Deleted messages stand in for those that a power cut has lost."""
    for number in numbers:
        nats.call(partial(lambda js, seq: js.delete_msg("mpq", seq), seq=number))
    nats.process.terminate()
    nats.process.wait()
    nats.start()


FIVE = [b"1", b"2", b"3", b"4", b"5"]


@pytest.mark.parametrize(
    ("retention", "gone"),
    [("limits", [3]), ("limits", [1]), ("limits", [2, 5]), ("workqueue", [4, 5])],
)
def test_messages_that_disappear_at_a_restart_require_a_choice(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, retention: str, gone: list[int]
) -> None:
    q = open_queue()
    create_stream(nats, retention=retention, subjects=[f"mpq.spool.{q.uuid}"])
    q.put_many(FIVE)
    forward_once(nats.url)
    restart_without(nats, *gone)
    assert "--acked resend" in forward_once(nats.url, code=7)
    assert f"{len(gone)} resent, 0 lost" in forward_once(nats.url, "--acked", "resend")
    q.put(b"6")
    assert "1 sent, 0 skipped, 0 resent, 0 lost" in forward_once(nats.url)
    assert stored_bodies(nats) == {*FIVE, b"6"}


@pytest.mark.parametrize("restarts", [1, 2])
def test_a_message_file_that_lost_its_end_is_detected_although_the_next_file_is_intact(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, restarts: int
) -> None:
    items = [b"%d" % number + bytes(900_000) for number in range(11)]
    open_queue(retain=3600).put_many(items, atomic=False)
    forward_once(nats.url, "--create")
    nats.kill()
    first, _ = sorted(nats.directory.glob("data/**/msgs/*.blk"))
    os.truncate(first, first.stat().st_size - 1_000_000)
    nats.start()
    if restarts == 2:
        nats.kill()
        nats.start()
    assert "--acked resend" in forward_once(nats.url, code=7)
    assert " 0 lost" in forward_once(nats.url, "--acked", "resend")
    assert "0 resent, 0 lost" in forward_once(nats.url)
    assert len(stored_bodies(nats)) == len(items)


def stored_bodies(nats: Nats) -> set[bytes]:
    """Read the stream without a consumer, which a work queue would not permit."""

    async def read(js: Any) -> set[bytes]:
        state = (await js.stream_info("mpq")).state
        found, seq = set(), 0
        while seq < state.last_seq:
            message = await js.get_msg("mpq", seq + 1, subject="mpq.>", next=True)
            found.add(message.data)
            seq = message.seq
        return found

    return nats.call(read)  # type: ignore[no-any-return]


@pytest.mark.parametrize("writes", [0, 1])
def test_an_interrupted_resend_is_not_hidden_by_the_messages_after_the_gap(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, writes: int
) -> None:
    def write(batch: Any) -> int:
        if running.resent == writes:
            raise SinkUnavailable("interrupted")
        return original(batch)

    q = open_queue()
    q.put_many(FIVE)
    forward_once(nats.url, "--create")
    restart_without(nats, 2, 3)
    sink = open_sink(nats.url)
    original, sink.write = sink.write, write  # type: ignore[method-assign]
    running = Forwarder(q, sink, batch=1, acked="resend", retry_timeout=0)
    with pytest.raises(SinkUnavailable, match="interrupted"):
        running.run(once=True)
    assert f"{2 - writes} resent, 0 lost" in forward_once(nats.url)
    assert stored_bodies(nats) == set(FIVE)


@pytest.mark.parametrize("removal", ["seen", "skipped", "of another subject"])
def test_a_restart_after_an_explained_removal_needs_no_choice(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, removal: str
) -> None:
    q = open_queue()
    create_stream(nats, 1)
    q.put_many(FIVE)
    forward_once(nats.url)
    if removal == "seen":
        nats.call(lambda js: js.purge_stream("mpq", keep=3))
        nats.call(lambda js: js.delete_msg("mpq", 5))
        forward_once(nats.url)
    restart_without(nats, *{"seen": [], "skipped": [4]}.get(removal, [1]))
    if removal == "skipped":
        forward_once(nats.url, "--acked", "skip")
    assert "0 resent, 0 lost" in forward_once(nats.url)


def test_a_gap_in_an_unconfirmed_batch_is_resent_without_a_choice(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put_many(FIVE)
    with mock.patch.object(Reconciler, "confirm", side_effect=SinkUnavailable("stopped")):
        forward_once(nats.url, "--create", "--retry-timeout", "0s", code=74)
    restart_without(nats, 3)
    assert "1 sent, 4 skipped" in forward_once(nats.url)
    assert stored_bodies(nats) == set(FIVE)


@pytest.mark.parametrize("gone", [1, 3])
def test_a_rollback_that_undoes_a_resend_requires_a_choice(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, gone: int
) -> None:
    open_queue().put_many(FIVE)
    forward_once(nats.url, "--create")
    restart_without(nats, gone)
    nats.snapshot()
    forward_once(nats.url, "--acked", "resend")
    assert "0 resent, 0 lost" in forward_once(nats.url)
    nats.roll_back()
    assert "--acked resend" in forward_once(nats.url, code=7)
    assert " 0 lost" in forward_once(nats.url, "--acked", "resend")
    assert stored_bodies(nats) == set(FIVE)


@pytest.mark.parametrize("drained", [False, True], ids=["first batch", "after draining"])
def test_the_missing_start_of_an_unconfirmed_batch_is_resent(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, drained: bool
) -> None:
    q = open_queue()
    create_stream(nats, retention="workqueue", subjects=[f"mpq.spool.{q.uuid}"])
    if drained:
        q.put(b"0")
        forward_once(nats.url)
        nats.call(lambda js: js.purge_stream("mpq"))
    q.put_many(FIVE)
    with mock.patch.object(Reconciler, "confirm", side_effect=SinkUnavailable("stopped")):
        forward_once(nats.url, "--retry-timeout", "0s", code=74)
    restart_without(nats, 1 + drained)
    assert "1 sent, 4 skipped" in forward_once(nats.url)
    assert stored_bodies(nats) == set(FIVE)


@pytest.fixture
def clustered(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the server describe its streams as replicated, with a leader that never changes."""
    from mpqueue.forward.nats.sink import NatsSubject

    async def request(sink: Any, operation: str, **arguments: Any) -> Any:
        response = await original(sink, operation, **arguments)
        if operation == "STREAM.INFO":
            leader = sink._client._server_info["server_name"]
            response["cluster"] = {"name": "main", "leader": leader}
            response["config"]["num_replicas"] = 3
        return response

    original = NatsSubject._request
    monkeypatch.setattr(NatsSubject, "_request", request)
    monkeypatch.setattr("mpqueue.forward.nats.servers.Servers.version", (2, 15))
    # The installed server may not support fast batches.
    monkeypatch.setattr("mpqueue.forward.nats.fast_batch.VERSION", (math.inf,))


def interleave(nats: Nats, q: mpqueue.Queue, items: int) -> None:
    """Forward items to the odd sequence numbers, and remove the messages between them."""

    async def publish(client: Any, subject: str, *arguments: Any, **options: Any) -> None:
        await original(client, subject, *arguments, **options)
        if subject.startswith("mpq."):
            await original(client, "mpq.other", b"")

    from nats.aio.client import Client

    original = Client.publish
    q.put_many([b"%d" % number for number in range(items)])
    with mock.patch.object(Client, "publish", publish):
        Forwarder(q, open_sink(nats.url, create=True)).run(once=True)
    nats.call(lambda js: js.purge_stream("mpq", subject="mpq.other"))


@pytest.mark.usefixtures("clustered")
def test_an_old_gap_in_a_cluster_is_found_although_the_leader_is_the_same(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    interleave(nats, open_queue(), 70)
    assert "0 resent, 0 lost" in forward_once(nats.url)
    nats.call(lambda js: js.delete_msg("mpq", 3))
    assert "--acked resend" in forward_once(nats.url, code=7)
    assert " 1 resent, 0 lost" in forward_once(nats.url, "--acked", "resend")
    nats.call(lambda js: js.publish("mpq.other", b""))
    nats.call(lambda js: js.purge_stream("mpq", subject="mpq.other"))
    assert "0 resent, 0 lost" in forward_once(nats.url)  # A filled gap is not reported again.


@pytest.mark.usefixtures("clustered")
def test_a_purge_during_the_search_for_gaps_is_not_a_gap(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    from mpqueue.forward.nats.messages import Messages

    async def next_link(messages: Any, seq: int) -> Any:
        found = await original(messages, seq)
        await messages.client.jsm().purge_stream("mpq", seq=7)
        return found

    original = Messages.next_link
    interleave(nats, open_queue(), 5)
    with mock.patch.object(Messages, "next_link", next_link):
        assert "0 resent, 0 lost" in forward_once(nats.url)
    assert nats.call(lambda js: js.stream_info("mpq")).state.messages == 2


@pytest.mark.usefixtures("clustered")
def test_check_states_the_assumption_about_replicas(
    nats: Nats, open_queue: OpenQueue, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main(["forward", str(open_queue().path), nats.url, "--check", "--create"]) == 0
    assert "whether every replica has sync_interval: always" in "".join(capfd.readouterr())


def test_the_oldest_messages_of_a_subject_can_be_lost_from_the_middle_of_a_shared_stream(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    create_stream(nats, 1)
    open_queue().put_many(FIVE)
    forward_once(nats.url)
    restart_without(nats, 2, 3)
    assert "--acked resend" in forward_once(nats.url, code=7)
    assert " 0 lost" in forward_once(nats.url, "--acked", "resend")
    assert stored_bodies(nats) >= set(FIVE)


@pytest.mark.parametrize("case", ["drained", "first batch", "only the queue"])
def test_a_receipt_from_before_a_power_cut_does_not_hide_the_loss_of_a_later_batch(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, spool: Path, case: str
) -> None:
    def sync(file: StateFile) -> None:
        original(file)
        if len(q):
            durable.update({name: (spool / name).read_bytes() for name in ("forward", "progress")})

    def purge() -> None:
        nats.call(lambda js: js.purge_stream("mpq"))

    q, original, durable = open_queue(), StateFile.sync, dict[str, bytes]()
    create_stream(nats)
    if case != "first batch":
        q.put(b"0")
        forward_once(nats.url)
        purge()
    q.put_many(FIVE)
    with (
        mock.patch.object(StateFile, "sync", sync),
        mock.patch("mpqueue._core.forward_state.SYNC_S", math.inf),
    ):
        forward_once(nats.url)
    q.close()
    for name, contents in durable.items():
        (spool / name).write_bytes(contents)
    (spool / "control").unlink()  # The queue recovers as it does after a reboot.
    open_queue()
    if case == "first batch":
        restart_without(nats, 1, 2)
    else:
        purge()
    if case == "drained":
        restart_without(nats)
    if case == "only the queue":
        assert "0 resent, 0 lost" in forward_once(nats.url)
    else:
        assert "--acked resend" in forward_once(nats.url, code=7)


@pytest.mark.parametrize("size", [1 << 18, 16], ids=["headers", "one body"])
def test_corruption_that_the_server_finds_only_on_reading_is_detected(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, size: int
) -> None:
    items = [b"%03d" % number + b"x" * 100_000 for number in range(170)]
    open_queue(retain=3600).put_many(items, atomic=False)
    forward_once(nats.url, "--create")
    nats.process.terminate()  # The server saves its index.
    nats.process.wait()
    with sorted(nats.directory.glob("data/**/msgs/*.blk"))[1].open("r+b") as file:
        file.seek(2 << 20)
        file.write(bytes(size))
    nats.start()
    assert "--acked resend" in forward_once(nats.url, code=7)
    assert " 0 lost" in forward_once(nats.url, "--acked", "resend")
    assert len(stored_bodies(nats)) == len(items)


@pytest.mark.usefixtures("clustered")
@pytest.mark.parametrize(("ids", "code"), [("abC", 0), ("aBC", 7), ("Abc", 7), ("bac", 7)])
@pytest.mark.each_value
def test_a_purge_in_a_cluster_requires_a_choice_unless_the_leader_and_a_replica_are_the_same(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, ids: str, code: int
) -> None:
    """Such a purge cannot be told from a restore after which others refilled the stream."""
    from mpqueue.forward.nats.servers import Servers

    open_queue().put_many(FIVE)
    with mock.patch.object(Servers, "ids", list("abc")):
        forward_once(nats.url, "--create")
    nats.call(lambda js: js.purge_stream("mpq"))
    with mock.patch.object(Servers, "ids", list(ids)):
        text = forward_once(nats.url, code=code)
    assert ("--acked resend" if code else "0 resent, 0 lost") in text


@pytest.mark.usefixtures("clustered")
def test_a_cluster_that_cannot_sync_every_write_is_refused(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put(b"1")
    with mock.patch("mpqueue.forward.nats.servers.Servers.version", (2, 9)):
        assert "upgrade to 2.15" in forward_once(nats.url, "--create", code=7)
        assert "1 sent" in forward_once(nats.url, "--allow-weak")


@pytest.mark.usefixtures("clustered")
def test_a_user_who_cannot_identify_the_replicas_is_refused(
    open_queue: OpenQueue, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch
) -> None:
    user = "user: me, password: x, permissions: {publish: ['mpq.>', '$JS.API.>']}"
    monkeypatch.setattr(Nats, "settings", f"authorization {{users: [{{{user}}}]}}")
    monkeypatch.setattr(Nats, "credentials", "me:x")
    open_queue().put(b"1")
    for server in run_server("nats"):
        url = server.url.replace("//", "//me:x@")
        assert "$SYS.REQ.ACCOUNT.PING.STATZ" in forward_once(url, "--create", code=7)
        assert "1 sent" in forward_once(url, "--allow-weak")


@pytest.mark.each_value
@pytest.mark.parametrize("gone", [[], [1]], ids=["intact", "corrupt"])
@pytest.mark.parametrize("cover", ["other sink", "max_age"])
def test_neither_another_sink_nor_an_accepted_limit_hides_a_loss_at_a_restart(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    cover: str,
    gone: list[int],
) -> None:
    flags = ["--allow-weak"] * (cover == "max_age")
    create_stream(nats, max_age=86400 if flags else 0)
    open_queue().put_many(FIVE)
    forward_once(nats.url, *flags)
    if cover == "other sink":
        forward_once(f"file:{tmp_path}/fallback", "--acked", "skip")
    restart_without(nats, *gone)
    if gone:
        assert "--acked resend" in forward_once(nats.url, *flags, code=7)
        flags.append("--acked=resend")
    assert " 0 lost" in forward_once(nats.url, *flags)
    assert stored_bodies(nats) == set(FIVE)


@pytest.mark.each_value
@pytest.mark.parametrize("mode", ["--once", "--check"])
@pytest.mark.parametrize("limit", [2, 5], ids=["exceeded", "not exceeded"])
def test_messages_that_a_refused_limit_discarded_require_a_choice_after_its_removal(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, limit: int, mode: str
) -> None:
    create_stream(nats)
    q = open_queue()
    q.put_many(FIVE)
    forward_once(nats.url)
    nats.call(lambda js: js.update_stream(name="mpq", subjects=["mpq.>"], max_msgs=limit))
    assert main(["forward", q.path, nats.url, mode]) == 7
    nats.call(lambda js: js.update_stream(name="mpq", subjects=["mpq.>"], max_msgs=-1))
    if limit < len(FIVE):
        assert "had an unsafe setting" in forward_once(nats.url, code=7)
        assert "3 resent, 0 lost" in forward_once(nats.url, "--acked", "resend")
    assert "0 resent, 0 lost" in forward_once(nats.url)
    assert stored_bodies(nats) == set(FIVE)


@pytest.mark.each_value
@pytest.mark.parametrize("purged", [False, True])
def test_a_loss_that_may_include_purged_messages_is_an_upper_bound(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, purged: bool
) -> None:
    q = open_queue()
    q.put(b"1")
    forward_once(nats.url, "--create")
    if purged:
        nats.call(lambda js: js.purge_stream("mpq"))
        forward_once(nats.url)
    nats.snapshot()
    q.put(b"2")
    forward_once(nats.url)
    nats.roll_back()
    with mock.patch("mpqueue.forward.history.missing_records", return_value=iter(())):
        text = forward_once(nats.url, code=5)
    assert ("0 resent, at most 2 lost" if purged else "0 resent, 1 lost") in text
