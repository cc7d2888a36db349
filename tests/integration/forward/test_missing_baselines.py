"""A sink detects a loss even if the forwarder has no confirmation or receipt for the lost items."""

import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once
from mpqueue.forward import Forwarder, history, open_sink
from mpqueue.forward.reconcile import Reconciler
from test_nats_removals import create_stream, nats, server

__all__ = ["forward_once", "nats", "server"]  # fixtures

ITEMS = [b"%d" % number for number in range(10)]


def send_without_confirming(q: Any, url: str) -> None:
    q.put_many(ITEMS)
    stop = mock.patch.object(Reconciler, "confirm", side_effect=KeyboardInterrupt)
    with stop, pytest.raises(KeyboardInterrupt):
        Forwarder(q, open_sink(url)).run(once=True)
    assert len(q) == len(ITEMS)


def read(nats: Nats, number: int, **config: Any) -> list[bytes]:
    """Create a durable consumer if there is none, ack `number` messages and return their bodies."""
    found = []

    async def run(js: Any) -> None:
        await js.add_consumer("mpq", durable_name="reader", ack_policy="explicit", **config)
        reader = await js.pull_subscribe_bind("reader", "mpq")
        for _ in range(number):
            (message,) = await reader.fetch(timeout=60)
            await message.ack_sync(60)
            found.append(message.data)

    nats.call(run)
    return found


@pytest.mark.exhaustive
@pytest.mark.parametrize("retention", ["limits", "workqueue"])
@pytest.mark.parametrize("history", ["first batch", "late consumer", "drained"])
@pytest.mark.parametrize("consumed", [0, 8])
def test_purged_messages_of_an_unconfirmed_batch_are_resent_only_if_unread(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    retention: str,
    history: str,
    consumed: int,
) -> None:
    q = open_queue()
    create_stream(nats, retention=retention, subjects=[f"mpq.spool.{q.uuid}"])
    if history != "late consumer":
        read(nats, 0)
    if history == "drained":
        q.put(b"earlier")
        forward_once(nats.url)
        read(nats, 1)
        nats.call(lambda js: js.purge_stream("mpq"))
        forward_once(nats.url)
    send_without_confirming(q, nats.url)
    read(nats, consumed)
    nats.call(lambda js: js.purge_stream("mpq", seq=9 + (history == "drained")))
    for _ in range(2):
        forward_once(nats.url, "--strict")
        stored = nats.call(lambda js: js.stream_info("mpq")).state.messages
        assert (len(q), stored) == (0, len(ITEMS) - consumed)
    assert sorted(read(nats, stored)) == ITEMS[consumed:]


@pytest.mark.exhaustive
def test_purged_messages_of_an_unconfirmed_batch_are_resent_if_there_is_no_consumer(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    create_stream(nats)
    send_without_confirming(q, nats.url)
    nats.call(lambda js: js.purge_stream("mpq", keep=2))
    forward_once(nats.url)
    assert sorted(each.body for each in nats.stored(q.uuid)) == ITEMS


@pytest.mark.extended
@pytest.mark.parametrize("complete", [True, False])
def test_output_files_are_checked_after_a_switch_to_another_sink_and_back(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, complete: bool
) -> None:
    q, path = open_queue(), tmp_path / "out"
    q.put_many(ITEMS)
    forward_once(f"file:{path}")
    forward_once("exec:cat", "--acked=skip")
    Path(shutil.copy(f"{path}.mark", tmp_path / "backup")).replace(f"{path}.mark")
    if not complete:
        path.unlink()
    forward_once(f"file:{path}", code=0 if complete else 7)
    forward_once(f"file:{path}", "--acked=resend")
    assert len(path.read_text().splitlines()) == len(ITEMS)


@pytest.mark.exhaustive
@pytest.mark.parametrize("late", [False, True], ids=["early consumer", "late consumer"])
@pytest.mark.parametrize("last_step", ["write", "ack", "check"])
@pytest.mark.parametrize("consumed", [0, 8])
def test_a_filter_does_not_hide_a_purge_of_the_first_batch(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    late: bool,
    last_step: str,
    consumed: int,
) -> None:
    q, config = open_queue(), {"filter_subject": "mpq.spool.>"}
    create_stream(nats, others=2)
    if not late:
        read(nats, 0, **config)
    q.put_many(ITEMS)
    method = "confirm" if last_step == "write" else "verify"
    stop = mock.patch.object(Reconciler, method, side_effect=KeyboardInterrupt)
    no_busy_check = mock.patch("mpqueue.forward.forwarder._BUSY_CHECK_S", 600)
    with stop, no_busy_check, pytest.raises(KeyboardInterrupt):
        Forwarder(q, open_sink(nats.url)).run(once=True)
    if last_step == "check":
        forward_once(nats.url)
    read(nats, consumed, **config)
    nats.call(lambda js: js.purge_stream("mpq", keep=2))
    if not consumed and last_step != "write":
        assert "missed at least 8" in forward_once(nats.url, code=7)
        forward_once(nats.url, "--acked=resend")
    text = forward_once(nats.url)
    assert consumed or "will not be resent" not in text
    assert sorted(each.body for each in nats.stored(q.uuid)) == ITEMS[consumed:]


@pytest.mark.exhaustive
@pytest.mark.parametrize("pattern", ["mpq.>", "mpq.spool.>"])
@pytest.mark.parametrize("purged", ["mpq.spool.>", "mpq.other"])
def test_a_purge_of_one_subject_is_a_loss_only_for_that_subject(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, pattern: str, purged: str
) -> None:
    q = open_queue()
    create_stream(nats)
    for subject in "mpq.oldest", "mpq.other":
        nats.call(lambda js, subject=subject: js.publish(subject, b""))
    read(nats, 0, filter_subject=pattern)
    q.put_many(ITEMS)
    forward_once(nats.url)
    nats.call(lambda js: js.purge_stream("mpq", subject=purged))
    forward_once(nats.url, code=0 if purged == "mpq.other" else 7)
    forward_once(nats.url, "--acked=resend")
    assert bodies(nats, q) == ITEMS


@pytest.mark.exhaustive
@pytest.mark.parametrize(("kept", "retain"), [(0, 600), (2, 600), (2, 0)])
def test_a_snapshot_of_the_queue_does_not_hide_a_later_loss_of_acked_items(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    kept: int,
    retain: int,
) -> None:
    q, stored = open_queue(retain=retain), history.missing_records
    create_stream(nats)
    q.put_many(ITEMS[:kept])
    forward_once(nats.url)
    nats.snapshot()
    q.put_many(ITEMS[kept:])
    forward_once(nats.url)
    q.checkpoint()
    snapshot = shutil.copytree(q.path, tmp_path / "snapshot")
    nats.roll_back()
    with mock.patch.object(history, "missing_records", lambda *a: list(stored(*a))[-2:]):
        forward_once(nats.url, code=5)
    error = forward_once(nats.url, path=snapshot, code=7)
    assert "Items that readers have not processed may be missing" in error
    forward_once(nats.url, "--acked=resend", path=snapshot, code=0 if retain else 5)
    forward_once(nats.url, path=snapshot)
    assert {each.body for each in nats.stored(q.uuid)} == set(
        ITEMS if retain else ITEMS[:2] + ITEMS[8:]
    )


@pytest.mark.extended
@pytest.mark.parametrize(("acked", "code"), [(1, 7), (len(ITEMS), 0)])
def test_a_purge_of_a_new_stream_is_compared_with_its_first_consumer(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, acked: int, code: int
) -> None:
    open_queue().put_many(ITEMS)
    forward_once(nats.url, "--create")
    read(nats, acked, filter_subject="mpq.spool.>")
    nats.call(lambda js: js.purge_stream("mpq"))
    assert ("missed at least 9" in forward_once(nats.url, code=code)) == bool(code)


@pytest.mark.extended
@pytest.mark.parametrize(
    "config", [{"storage": "memory"}, {"retention": "workqueue"}], ids=["memory", "workqueue"]
)
def test_allow_weak_does_not_hide_a_purge(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, config: Any
) -> None:
    create_stream(nats, **config)
    open_queue().put_many(ITEMS)
    for _ in range(2):
        forward_once(nats.url, "--allow-weak")
        read(nats, 2)
    nats.call(lambda js: js.purge_stream("mpq"))
    assert "missed at least 6" in forward_once(nats.url, "--allow-weak", code=7)
    assert "10 resent" in forward_once(nats.url, "--allow-weak", "--acked=resend")


@pytest.mark.extended
@pytest.mark.parametrize("retention", ["limits", "workqueue"])
def test_an_accepted_limit_may_discard_unread_messages(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, retention: str
) -> None:
    create_stream(nats, retention=retention, max_msgs=3)
    for _ in range(2):
        open_queue().put_many(ITEMS)
        assert "10 sent, 0 skipped, 0 resent, 0 lost" in forward_once(nats.url, "--allow-weak")
        read(nats, 1)


@pytest.mark.exhaustive
def test_allow_weak_ignores_counters_that_a_crash_rolled_back(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    create_stream(nats, retention="workqueue")
    read(nats, 0)
    open_queue().put_many(ITEMS)
    forward_once(nats.url, "--allow-weak")
    read(nats, 10)
    nats.kill()
    for state in nats.directory.glob("data/**/obs/reader/o.dat"):
        state.unlink()  # The server saves a consumer's state some time after it removes a message.
    nats.start()
    open_queue().put_many(ITEMS)
    assert "0 resent, 0 lost" in forward_once(nats.url, "--allow-weak")
    read(nats, 10)
    assert "0 resent, 0 lost" in forward_once(nats.url, "--allow-weak")
