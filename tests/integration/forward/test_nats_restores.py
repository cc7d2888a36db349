"""The NATS sink notices a backup that is restored into a running server."""

import asyncio
import json
import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

import mpqueue
from brokers import Nats
from clusters import nats_version
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server, snapshot_before_an_ack
from mpqueue._core.forward_state import StateFile
from mpqueue.cli import main
from mpqueue.forward import Forwarder, SinkRefused, history, open_sink
from mpqueue.forward.nats.consumers import Baseline
from mpqueue.forward.nats.receipt import Receipt
from test_nats_removals import create_stream, nats, server, stored_bodies
from test_retained_items import _fill_disk

__all__ = ["forward_once", "nats", "server"]  # fixtures


def take_snapshot(nats: Nats) -> Callable[[], None]:
    """Take a snapshot of the stream, and return a function that restores it."""

    async def take(js: Any) -> tuple[Any, list[bytes]]:
        subscription, chunks = await js._nc.subscribe("chunks"), []
        found = await js._api_request(
            "$JS.API.STREAM.SNAPSHOT.mpq", b'{"deliver_subject":"chunks"}'
        )
        while (message := await subscription.next_msg(30)).data:
            chunks.append(message.data)
            if message.reply:
                await message.respond(b"")
        return {"config": found["config"], "state": found["state"]}, chunks

    async def restore(js: Any) -> None:
        await js.delete_stream("mpq")
        found = await js._api_request("$JS.API.STREAM.RESTORE.mpq", json.dumps(stream).encode())
        for chunk in (*chunks, b""):
            await js._nc.request(found["deliver_subject"], chunk, 30)

    stream, chunks = nats.call(take)
    return lambda: nats.call(restore)


@pytest.mark.extended
@pytest.mark.parametrize("when", ["between runs", "before a check", "before a batch"])
def test_other_queues_and_a_purge_do_not_hide_a_restore(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, when: str
) -> None:
    def lose_item() -> None:
        if not restores:
            return
        restores.pop()()
        create_stream(nats, 3)
        nats.call(lambda js: js.purge_stream("mpq"))
        if when == "before a batch":
            q.put(b"3")

    q = open_queue()
    create_stream(nats)
    q.put(b"1")
    forward_once(nats.url)
    restores = [take_snapshot(nats)]
    q.put(b"2")
    forwarder = Forwarder(q, open_sink(nats.url, on_warning=print), on_warning=print)
    if when == "between runs":
        forwarder.run(once=True)
        lose_item()
    try:
        forwarder.run(once=True, heartbeat=lambda: lose_item() if forwarder.sent else None)
    except SinkRefused:  # NATS 2.15 reports a new stream, so the items are resent without a choice.
        assert "restored" in forward_once(nats.url, code=7)
        assert "2 resent, 0 lost" in forward_once(nats.url, "--acked=resend")
    else:
        assert (forwarder.resent, forwarder.lost) == (2, 0)
    assert nats.call(lambda js: js.stream_info("mpq")).state.messages >= 2
    assert {b"1", b"2"} <= {each.body for each in nats.stored(q.uuid)}


@pytest.mark.extended
@pytest.mark.parametrize("keep", [0, 1])
def test_a_purge_and_a_rollback_of_the_queue_do_not_hide_a_loss(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, keep: int
) -> None:
    q = open_queue()
    q.put_many([b"1", b"2", b"3", b"4"])
    with snapshot_before_an_ack(q) as snapshot:
        Forwarder(q, open_sink(nats.url, create=True), batch=2).run(once=True)
    with q.consumer() as consumer:
        consumer.ack_many(consumer.reserve_many(2))
    if keep:
        nats.call(lambda js: js.delete_msg("mpq", 2))
        with mock.patch("mpqueue.forward.history.missing_records", return_value=()):
            assert "1 lost" in forward_once(nats.url, code=5)
    nats.call(lambda js: js.purge_stream("mpq", keep=keep))
    forward_once(nats.url, path=snapshot)
    mpqueue.destroy(snapshot)
    assert sorted(bodies(nats, q)) == [b"1", b"2", b"3", b"4"]


@pytest.mark.extended
def test_an_unfinished_resend_and_a_rollback_of_the_queue_do_not_hide_a_loss(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    def only_item_3(*arguments: Any) -> Any:
        return (each for each in missing_records(*arguments) if each.body == b"3")

    q, missing_records = open_queue(retain=3600), history.missing_records
    q.put(b"1")
    forward_once(nats.url, "--create")
    nats.snapshot()
    q.put_many([b"2", b"3", b"4"])
    forward_once(nats.url)
    snapshot = shutil.copytree(q.path, f"{q.path}-snapshot")
    nats.roll_back()
    with mock.patch.object(history, "missing_records", only_item_3):
        assert "2 lost" in forward_once(nats.url, code=5)
    forward_once(nats.url, path=snapshot)
    mpqueue.destroy(snapshot)
    assert sorted(each.body for each in nats.stored(q.uuid)) == [b"1", b"2", b"3", b"4"]


@pytest.mark.parametrize("retention", ["limits", "workqueue"])
@pytest.mark.parametrize("purged", [0, 1])
@pytest.mark.extended
def test_a_rollback_of_the_queue_does_not_hide_an_old_gap(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, purged: int, retention: str
) -> None:
    def resendable(*arguments: Any) -> Any:
        return (each for each in missing_records(*arguments) if each.body not in b"39")

    q, missing_records = open_queue(retain=3600), history.missing_records
    items = [b"%d" % number for number in range(1, 10)]
    create_stream(nats, retention=retention, subjects=[f"mpq.spool.{q.uuid}"])
    q.put_many(items[:2])
    forward_once(nats.url)
    if purged:
        nats.call(lambda js: js.purge_stream("mpq", seq=2))
        forward_once(nats.url)
    nats.snapshot()
    q.put_many(items[2:])
    forward_once(nats.url)
    snapshot = shutil.copytree(q.path, f"{q.path}-snapshot")
    nats.roll_back()
    with mock.patch.object(history, "missing_records", resendable):
        assert "2 lost" in forward_once(nats.url, code=5)
    with mock.patch("mpqueue.forward.nats.gaps.GAP_SEARCH_LIMIT", 2):
        forward_once(nats.url, path=snapshot)
    mpqueue.destroy(snapshot)
    assert sorted(stored_bodies(nats)) == items[purged:]


def test_a_restore_that_loses_nothing_needs_no_choice(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put(b"1")
    forward_once(nats.url, "--create")
    take_snapshot(nats)()
    assert "0 resent, 0 lost" in forward_once(nats.url)
    assert bodies(nats, q) == [b"1"]


@pytest.mark.extended
@pytest.mark.parametrize("obstacle", ["permission", "limit"])
def test_a_stream_is_refused_if_a_restore_would_go_unnoticed(
    open_queue: OpenQueue, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    rules = "permissions: {publish: {deny: ['$JS.API.CONSUMER.DURABLE.>']}}"
    users = f"{{user: permission, password: x, {rules}}}, {{user: limit, password: x}}"
    monkeypatch.setattr(Nats, "settings", f"authorization {{users: [{users}]}}")
    monkeypatch.setattr(Nats, "credentials", "limit:x")
    open_queue().put(b"1")
    for own in run_server("nats"):
        create_stream(own, max_consumers=2)
        own.call(lambda js: js.add_consumer("mpq", durable_name="reader"))
        own.call(lambda js: js.add_consumer("mpq", durable_name="auditor"))
        url = own.url.replace("//", f"//{obstacle}:x@")
        assert obstacle in forward_once(url, "--timeout=1h", code=7)
        assert "1 sent" in forward_once(url, "--timeout=1h", "--allow-weak")


@pytest.mark.extended
def test_the_marker_leaves_the_only_allowed_consumer_to_a_reader(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put(b"1")
    create_stream(nats, max_consumers=1)
    assert "max_consumers is 1" in forward_once(nats.url, code=7)
    assert "1 sent" in forward_once(nats.url, "--allow-weak")
    nats.call(lambda js: js.add_consumer("mpq", durable_name="reader"))


@pytest.mark.extended
def test_a_stream_is_refused_if_the_marker_would_expire(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    from mpqueue.forward.nats.sink import NatsSubject

    async def request(sink: Any, operation: str, **arguments: Any) -> Any:
        response = await original(sink, operation, **arguments)
        if operation == "STREAM.INFO":  # The installed server may not support this setting.
            response["config"]["consumer_limits"] = {"inactive_threshold": 10**9}
        return response

    original = NatsSubject._request
    open_queue().put(b"1")
    with mock.patch.object(NatsSubject, "_request", request):
        assert "inactive_threshold" in forward_once(nats.url, "--create", code=7)
        assert "1 sent" in forward_once(nats.url, "--allow-weak")


def test_a_check_does_not_use_up_the_warning_about_a_removal(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put(b"1")
    forward_once(nats.url, "--create")
    nats.call(lambda js: js.purge_stream("mpq"))
    assert main(["forward", str(q.path), nats.url, "--check"]) == 0
    assert "cannot verify" in forward_once(nats.url)


@pytest.mark.extended
def test_a_later_message_does_not_shorten_the_search_for_corruption() -> None:
    times = {1: "09:00", 2: "10:00", 4: "10:01", 6: "11:00"}

    async def read(seq: int) -> Any:
        seq = min(each for each in times if each >= seq)
        return {"seq": seq, "time": f"2026-01-01T{times[seq]}:00Z"}

    messages = pytest.importorskip("mpqueue.forward.nats.messages").Messages(None, "", "", "", 1)
    messages._reader = lambda subject: SimpleNamespace(next=read)
    missing: list[range] = []
    asyncio.run(messages.find_unreadable(1, 5, print, missing.append))
    assert missing == [range(3, 4), range(5, 6)]


@pytest.mark.exhaustive
@pytest.mark.parametrize("interrupted", [False, True])
def test_a_republished_message_does_not_hide_a_rollback(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, interrupted: bool
) -> None:
    q = open_queue()
    q.put(b"1")
    forward_once(nats.url, "--create")
    nats.snapshot()
    q.put_many([b"2", b"3", b"4"])
    forward_once(nats.url, "--batch=2")
    copy = nats.call(lambda js: js.get_msg("mpq", 4 if interrupted else 3))
    nats.roll_back()
    if interrupted:
        with mock.patch("mpqueue.forward.nats.sink.NatsSubject.write", side_effect=SinkRefused("")):
            forward_once(nats.url, code=7)
    nats.call(lambda js: js.publish(copy.subject, copy.data, headers=copy.headers))
    forward_once(nats.url)
    assert sorted(each.body for each in nats.stored(q.uuid)) == [b"1", b"2", b"3", b"4"]
    assert "0 resent" in forward_once(nats.url)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("checked", "lost"), [(True, False), (False, False), (True, True)])
def test_a_copy_with_the_original_sequence_number_does_not_hide_a_rollback(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, checked: bool, lost: bool
) -> None:
    def interrupt_when_empty() -> None:
        if not len(q):
            raise KeyboardInterrupt

    q = open_queue()
    q.put_many([b"0", b"1"])
    forward_once(nats.url, "--create")
    nats.call(lambda js: js.purge_stream("mpq", keep=1))
    forward_once(nats.url)
    nats.snapshot()
    q.put_many([b"2", b"3", b"4"])
    if checked:
        forward_once(nats.url)
    else:
        with pytest.raises(KeyboardInterrupt):
            Forwarder(q, open_sink(nats.url)).run(heartbeat=interrupt_when_empty)
    copy = nats.call(lambda js: js.get_msg("mpq", 5))
    nats.roll_back()
    for _ in range(2):
        nats.call(lambda js: js.publish("mpq.other", b""))
    assert nats.call(lambda js: js.publish(copy.subject, copy.data, headers=copy.headers)).seq == 5
    if lost:
        with mock.patch("mpqueue.forward.history.missing_records", return_value=(x for x in ())):
            assert "at most 2 lost" in forward_once(nats.url, code=5)  # The copy is stored.
    else:
        forward_once(nats.url)
        assert sorted(each.body for each in nats.stored(q.uuid)) == [b"1", b"2", b"3", b"4"]
    q.put(b"5")
    forward_once(nats.url)
    nats.kill()
    nats.start()
    assert "0 resent, 0 lost" in forward_once(nats.url)


@pytest.mark.extended
@pytest.mark.parametrize("purged", [False, True])
def test_a_stream_from_a_history_that_a_rollback_has_erased_does_not_hide_a_gap(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, purged: bool
) -> None:
    q = open_queue(retain=3600)
    create_stream(nats, retention="workqueue", subjects=[f"mpq.spool.{q.uuid}"])
    q.put(b"0")
    forward_once(nats.url)
    q.put_many([b"1", b"2", b"3"])
    fail_over, snapshot = take_snapshot(nats), shutil.copytree(q.path, f"{q.path}-snapshot")
    with q.consumer() as consumer:
        consumer.reserve().dead_letter()
    forward_once(nats.url)
    if purged:  # Readers have removed the messages on both sides of the gap.
        nats.call(lambda js: js.purge_stream("mpq", keep=1))
    fail_back = take_snapshot(nats)
    fail_over()
    with mpqueue.Queue(snapshot) as queue:
        queue.put(b"4")
    main(["forward", snapshot, nats.url, "--once", "--acked=resend"])
    assert {b"1", b"2", b"3", b"4"} <= stored_bodies(nats)
    fail_back()
    assert main(["forward", snapshot, nats.url, "--once"]) == 7 or b"1" in stored_bodies(nats)
    mpqueue.destroy(snapshot)


@pytest.mark.extended
@pytest.mark.parametrize("consumed", [False, True])
def test_a_batch_that_arrives_after_a_restore_does_not_hide_it(
    nats: Nats, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch, consumed: bool
) -> None:
    """The stream has only the queue's subject, so it has no restore marker."""
    from mpqueue.forward.nats import fast_batch, identity, sink

    async def restore_and_send(self: Any, batch: Any) -> int:
        if restores:
            await asyncio.to_thread(restores.pop())
        return await send(self, batch)

    async def consume_and_verify(*arguments: Any) -> list[int]:
        await asyncio.to_thread(nats.call, lambda js: js.purge_stream("mpq"))
        return await verify(*arguments)

    # Recent servers give a restored snapshot a new creation time, but not restored files.
    monkeypatch.setattr(identity, "hash_created", lambda text: 1)
    q, items = open_queue(retain=3600), [b"%d" % number for number in range(12)]
    stream = {"name": "mpq", "subjects": [f"mpq.spool.{q.uuid}"], "allow_batched": True}
    nats.call(lambda js: js._api_request("$JS.API.STREAM.CREATE.mpq", json.dumps(stream).encode()))
    forward = ["forward", str(q.path), nats.url, "--once"]
    q.put(items[0])
    assert main(forward) == 0
    restores = [take_snapshot(nats)]
    q.put_many(items[1:3])
    assert main(forward) == 0
    q.put_many(items[3:])
    send, verify = sink.NatsSubject._send, fast_batch.verify
    with monkeypatch.context() as patch:
        patch.setattr(sink.NatsSubject, "_send", restore_and_send)
        if consumed:
            patch.setattr(fast_batch, "verify", consume_and_verify)
        assert (main(forward), len(q)) == (7, 9)
    assert main([*forward, "--acked=resend"]) == 0
    assert set(items[1:]) <= stored_bodies(nats)


@pytest.mark.extended
@pytest.mark.parametrize("is_running", [False, True])
def test_a_newer_backup_of_a_dedicated_stream_does_not_hide_a_loss(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, is_running: bool
) -> None:
    def send_and_back_up(items: int) -> Callable[[], None]:
        q.put_many([b"old"] * items)
        forward_once(nats.url)
        nats.call(lambda js: js.purge_stream("mpq"))
        forward_once(nats.url)
        return take_snapshot(nats)

    def restore_newer() -> None:
        if forwarder.sent and backups:
            backups.pop()()
            q.put(b"last")

    q = open_queue(retain=3600)
    nats.call(lambda js: js.add_stream(name="mpq", subjects=[f"mpq.spool.{q.uuid}"]))
    backups = [send_and_back_up(1), send_and_back_up(9)]
    backups.pop(0)()
    with mock.patch.object(history, "missing_records", return_value=()):  # They have expired.
        forward_once(nats.url, code=5)
    q.put(b"new")
    q.put_many([b"delayed"] * 20, delay=3600)  # Unsent items must not explain the stream's growth.
    forwarder = Forwarder(q, open_sink(nats.url, on_warning=print), on_warning=print)
    with suppress(SinkRefused):
        forwarder.run(once=True, heartbeat=restore_newer if is_running else list)
    if not is_running:  # A detour to another sink must not erase the evidence.
        forward_once(f"file:{q.path}.out", "--acked=skip")
        forward_once(nats.url)
    restore_newer()
    if nats_version() < (2, 15):  # Later versions report a new stream, which needs no decision.
        assert "probably restored" in forward_once(nats.url, code=7)
    forward_once(nats.url, "--acked=resend")
    assert [each.body for each in nats.stored(q.uuid)] == [b"new", b"last"]


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize(
    ("backed_up", "condition"),
    [(2, "same-length"), (9, "longer"), (9, "allow-weak"), (9, "full-disk")],
)
def test_a_newer_backup_is_noticed_although_the_first_restore_was_not(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, backed_up: int, condition: str
) -> None:
    def stop_after_the_write() -> None:
        if forwarder.sent:
            raise KeyboardInterrupt  # No check follows the write.

    q = open_queue(retain=3600)
    subject = f"mpq.spool.{q.uuid}"
    nats.call(lambda js: js.add_stream(name="mpq", subjects=[subject], retention="workqueue"))
    restore_older = take_snapshot(nats)
    for _ in range(backed_up):
        nats.call(lambda js: js.publish(subject, b"old"))
    nats.call(lambda js: js.purge_stream("mpq"))
    restore_newer = take_snapshot(nats)
    restore_older()
    q.put_many([b"1", b"2"])
    forwarder = Forwarder(q, open_sink(nats.url, on_warning=print), on_warning=print)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
        if condition == "full-disk":
            _fill_disk(patch)
        forwarder.run(once=True, heartbeat=stop_after_the_write)
    restore_newer()
    if nats_version() < (2, 15):  # Later versions report a new stream, which needs no decision.
        options = ["--allow-weak"] * (condition == "allow-weak")
        reason = "a full disk" if condition == "full-disk" else "probably restored"
        assert reason in forward_once(nats.url, *options, code=7)
    forward_once(nats.url, "--acked=resend")
    assert stored_bodies(nats) == {b"1", b"2"}


@pytest.mark.extended
def test_a_baseline_from_before_the_message_time_was_saved_still_works(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    nats.call(lambda js: js.add_stream(name="mpq", subjects=[f"mpq.spool.{q.uuid}"]))
    q.put(b"1")
    forward_once(nats.url)
    with closing(StateFile(q)) as file:
        end = Baseline._fields.index("newest_consumer") + 1
        earlier = {subject: [*each[:end], 0] for subject, each in json.loads(file.notes).items()}
        file.annotate(json.dumps(earlier))
        file.save(file.state)
    q.put(b"2")
    assert "1 sent, 0 skipped, 0 resent, 0 lost" in forward_once(nats.url)


@pytest.mark.extended
def test_the_receipt_is_synced_before_its_items_are_acked(
    nats: Nats, open_queue: OpenQueue
) -> None:
    def flush(file: StateFile) -> None:
        real_flush(file)
        synced.append(Receipt.unpack(file.state.receipt).seq)

    def ack_many(consumer: Any, items: Any) -> None:
        assert max(int(each.body) for each in items) <= synced[-1]
        real_ack_many(consumer, items)

    q, synced = open_queue(), [0]
    real_flush, real_ack_many = StateFile._flush, mpqueue.Consumer.ack_many
    q.put_many([b"%d" % number for number in range(1, 41)])
    with (
        mock.patch.object(StateFile, "_flush", flush),
        mock.patch.object(mpqueue.Consumer, "ack_many", ack_many),
    ):
        Forwarder(q, open_sink(nats.url, create=True), batch=2).run(once=True)
    assert len(q) == 0
