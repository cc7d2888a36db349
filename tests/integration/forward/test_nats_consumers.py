"""The NATS sink uses the counters of consumers to tell lost messages from consumed ones."""

import asyncio
import contextlib
import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from brokers import Nats
from clusters import nats_version
from conftest import OpenQueue
from mpqueue.forward import Forwarder, SinkRefused, SinkUnavailable, open_sink
from mpqueue.forward.nats.errors import check_leader
from test_nats_removals import clustered, create_stream, nats, server

pytestmark = pytest.mark.exhaustive

__all__ = ["clustered", "nats", "server"]  # fixtures


class Stream:
    """A stream with ten forwarded messages and a durable consumer that has acked the first."""

    def __init__(self, nats: Nats, q: Any, retention: str, pattern: str = "") -> None:
        self.nats, self.q, self.subject = nats, q, f"mpq.spool.{q.uuid}"
        self.warnings: list[str] = []
        self.sink = open_sink(nats.url, on_warning=self.warnings.append)
        create_stream(nats, retention=retention, subjects=[pattern or self.subject])
        q.put_many([b"x"] * 10)
        self.check()
        self.read("a")
        self.check()

    def check(self, error: str = "", **options: Any) -> None:
        with pytest.raises(SinkRefused, match=error) if error else contextlib.nullcontext():
            Forwarder(self.q, self.sink, retry_timeout=0, **options).run(once=True)

    def read(self, actions: str) -> None:
        """Fetch one message for each letter, and ack (a), nack (n) or hold (h) it."""

        async def run(js: Any) -> None:
            reader = await js.pull_subscribe(self.subject, "reader")
            for action in actions:
                (message,) = await reader.fetch(timeout=60)
                if action != "h":
                    await js._nc.request(message.reply, b"+ACK" if action == "a" else b"-NAK", 60)

        self.nats.call(run, timeout=60)

    def limit_briefly(self, messages: int) -> None:
        async def run(js: Any) -> None:
            config = (await js.stream_info("mpq")).config
            for limit in messages, -1:
                await js.update_stream(config, max_msgs=limit)

        self.nats.call(run, timeout=60)


@pytest.fixture
def ids(clustered: None) -> Iterator[list[str]]:
    with mock.patch("mpqueue.forward.nats.servers.Servers.ids", [*"abc"]) as running:
        yield running


@pytest.mark.parametrize("retention", ["limits", "workqueue"])
@pytest.mark.parametrize("running", [True, False])
def test_a_temporary_limit_that_discards_undelivered_messages_requires_a_choice(
    nats: Nats, open_queue: OpenQueue, retention: str, running: bool
) -> None:
    stream = Stream(nats, open_queue(), retention)
    stream.limit_briefly(5)
    if running:
        stream.read("a")
    else:
        stream.sink = open_sink(nats.url)
    stream.check("before the stream's consumers received them")
    stream.check(acked="skip")
    stream.read("aa")
    stream.limit_briefly(3)  # This removes only acked messages.
    stream.check()


@pytest.mark.parametrize("keep", [0, 5])
def test_a_failed_listing_only_postpones_the_comparison(
    nats: Nats, open_queue: OpenQueue, keep: int
) -> None:
    stream, warnings = Stream(nats, open_queue(), "limits"), list[str]()
    stream.sink = open_sink(nats.url, on_warning=warnings.append)
    nats.call(lambda js: js.purge_stream("mpq", keep=keep))
    with mock.patch("mpqueue.forward.nats.optional._CONSUMER_WAIT_S", 0):
        stream.check()
    stream.sink = open_sink(nats.url)
    stream.check(f"missed at least {9 - keep}.*reset or is no longer used")
    assert "could not be listed" in warnings[0]
    stream.check(f"missed at least {9 - keep}")
    stream.check(acked="skip")
    stream.check()


def test_a_consumer_that_skips_stored_messages_is_reported(
    nats: Nats, open_queue: OpenQueue
) -> None:
    stream, warnings = Stream(nats, open_queue(), "limits"), list[str]()
    stream.sink = open_sink(nats.url, on_warning=warnings.append)
    with mock.patch("mpqueue.forward.nats.consumers._count_missed", return_value=3):
        stream.check()
    assert "reader has skipped at least 3" in warnings[0]


def test_a_recreated_consumer_may_skip_acked_messages(nats: Nats, open_queue: OpenQueue) -> None:
    stream = Stream(nats, open_queue(), "workqueue")
    stream.read("haaa")
    nats.call(lambda js: js.delete_consumer("mpq", "reader"))
    for actions in "", "a", "aa":
        stream.read(actions)
        stream.check()


@pytest.mark.parametrize(
    ("checked", "lost", "unchecked"),
    [("nna", 0, "aha"), ("na", 3, "aa"), ("", 0, "nnaa"), ("", 8, "nnaa"), ("hh", 8, "a")],
)
def test_redeliveries_and_unacked_messages_do_not_hide_what_a_new_leader_lacks(
    nats: Nats, open_queue: OpenQueue, ids: list[str], checked: str, lost: int, unchecked: str
) -> None:
    stream = Stream(nats, open_queue(), "workqueue")
    stream.read(checked)
    stream.check()
    if lost:
        nats.call(lambda js: js.delete_msg("mpq", lost))
    stream.read(unchecked)
    ids.reverse()
    stream.check("has a new leader" if lost else "")


def test_a_new_forwarder_compares_with_the_last_check(nats: Nats, open_queue: OpenQueue) -> None:
    stream = Stream(nats, open_queue(), "limits")
    stream.read("nnnnna")
    with mock.patch("mpqueue._core.forward_state._REWRITE_BYTES", -1 << 20):
        stream.check()
    stream.limit_briefly(5)
    stream.read("a")
    stream.sink = open_sink(nats.url)
    stream.check("the consumer reader missed at least 3")


@pytest.mark.parametrize(
    ("limit", "error"),
    [
        ({"max_age": 86400}, "has a new leader"),
        ({"max_msgs": 9}, "new leader"),
        ({"max_msgs": 4}, ""),
        ({"max_bytes": 10**6}, "new leader"),
    ],
)
def test_only_a_limit_that_was_reached_explains_what_a_new_leader_lacks(
    nats: Nats, open_queue: OpenQueue, ids: list[str], limit: Any, error: str
) -> None:
    q, sink = open_queue(), open_sink(nats.url, allow_weak=True)
    create_stream(nats, **limit)
    q.put_many([b"x"] * 5)
    Forwarder(q, sink).run(once=True)
    nats.call(lambda js: js.purge_stream("mpq", seq=3))
    ids.reverse()
    with pytest.raises(SinkRefused, match=error) if error else contextlib.nullcontext():
        Forwarder(q, sink).run(once=True)


@pytest.mark.usefixtures("clustered")
def test_a_new_connection_to_the_same_leader_accepts_a_deleted_message(
    nats: Nats, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    from mpqueue.forward.nats.sink import NatsSubject

    async def request(*arguments: Any, **options: Any) -> Any:
        response = await original(*arguments, **options)
        response.get("cluster", {})["leader_since"] = f"{year}-01-01T00:00:00.1Z"
        return response

    original, year = NatsSubject._request, 2020
    monkeypatch.setattr(NatsSubject, "_request", request)
    stream = Stream(nats, open_queue(), "limits")
    stream.read("aa")
    nats.call(lambda js: js.delete_msg("mpq", 2))
    stream.check()
    nats.call(lambda js: js.delete_msg("mpq", 3))
    year += 1
    stream.check("leader may have changed")


@pytest.mark.parametrize(("action", "warnings"), [("a", 0), ("h", 1)])
def test_the_removal_of_unacked_messages_is_reported_once(
    nats: Nats, open_queue: OpenQueue, action: str, warnings: int
) -> None:
    async def await_removal(js: Any) -> None:
        while (await js.consumer_info("mpq", "reader")).num_ack_pending:
            pass

    stream = Stream(nats, open_queue(), "limits")
    for keep in 7, 5:
        stream.read(action * 2)
        stream.check()
        stream.limit_briefly(keep)
        nats.call(await_removal, timeout=60)
        stream.check()
        assert len(stream.warnings) == warnings


def test_a_deletion_inside_a_wildcard_stream_is_reported(nats: Nats, open_queue: OpenQueue) -> None:
    stream = Stream(nats, open_queue(), "limits", "mpq.>")
    nats.call(lambda js: js.delete_msg("mpq", 5))
    stream.check("gap after item 4.*the consumer reader missed at least 1")


def test_redeliveries_that_equal_a_loss_at_an_election_are_reported(
    nats: Nats, open_queue: OpenQueue, ids: list[str]
) -> None:
    stream = Stream(nats, open_queue(), "limits")
    stream.limit_briefly(7)
    stream.read("nnaa")
    ids.reverse()
    stream.check()
    assert "has a new leader" in stream.warnings[0]


@pytest.mark.parametrize(
    "config", [{}, {"deliver_policy": "by_start_sequence", "opt_start_seq": 5}], ids=["all", "late"]
)
def test_an_idle_consumer_beside_a_reader_causes_a_warning_at_an_election(
    nats: Nats, open_queue: OpenQueue, ids: list[str], config: Any
) -> None:
    stream = Stream(nats, open_queue(), "limits")
    nats.call(lambda js: js.add_consumer("mpq", durable_name="idle", **config))
    stream.limit_briefly(9)
    ids.reverse()
    stream.check()
    assert "has a new leader" in stream.warnings[0]


@pytest.mark.parametrize("checked", [True, False])
def test_a_consumer_reset_causes_only_a_warning_unless_it_looks_like_a_loss(
    nats: Nats, open_queue: OpenQueue, checked: bool
) -> None:
    stream = Stream(nats, open_queue(), "limits")
    if nats_version() >= (2, 15):
        nats.call(lambda js: js._api_request("$JS.API.CONSUMER.RESET.mpq.reader"))
    else:  # An older server can only recreate the consumer.
        nats.call(lambda js: js.delete_consumer("mpq", "reader"))
    stream.read("aaa")
    if checked:
        stream.check()
    stream.read("a")
    stream.limit_briefly(6)
    if checked or nats_version() < (2, 15):
        stream.check()
        assert stream.warnings
    else:  # A consumer that had skipped a removed message would have the same counters.
        with pytest.raises(SinkRefused, match="consumer that was reset"):
            stream.check()


def test_raising_a_limit_between_runs_is_not_a_loss(nats: Nats, open_queue: OpenQueue) -> None:
    stream = Stream(nats, open_queue(), "limits")
    config = {"name": "mpq", "subjects": [stream.subject], "discard": "new"}
    nats.call(lambda js: js.update_stream(**config, max_msgs=100))
    stream.check()
    nats.call(lambda js: js.update_stream(**config, max_msgs=200))
    nats.call(lambda js: js.purge_stream("mpq", seq=2))
    stream.sink = open_sink(nats.url)
    stream.check()


@pytest.mark.parametrize("actions", ["aha", "na"])
def test_a_workqueue_warns_once_that_its_removals_cannot_be_verified(
    nats: Nats, open_queue: OpenQueue, actions: str
) -> None:
    async def await_removal(js: Any) -> None:
        while (await js.stream_info("mpq")).state.messages > 9 - actions.count("a"):
            pass

    stream = Stream(nats, open_queue(), "workqueue")
    stream.read(actions)
    nats.call(await_removal, timeout=60)
    stream.check()
    assert sum("cannot verify" in text for text in stream.warnings) == 1


@pytest.mark.parametrize("unrelated", [0, 256])
def test_other_subjects_and_consumers_do_not_hide_a_temporary_limit(
    nats: Nats, open_queue: OpenQueue, unrelated: int
) -> None:
    async def share(js: Any) -> None:
        await js.delete_consumer("mpq", "reader")
        await js.add_consumer("mpq", durable_name="reader", filter_subject="mpq.spool.>")
        for n in range(unrelated):
            await js.add_consumer(
                "mpq", durable_name=f"a{n}", filter_subject="mpq.a", mem_storage=True
            )
        for _ in range(20):
            await js.publish("mpq.other", b"")

    stream = Stream(nats, open_queue(), "limits", "mpq.>")
    nats.call(share, timeout=60)
    stream.check()
    stream.limit_briefly(26)
    stream.check("the consumer reader missed at least 4")


@pytest.mark.usefixtures("clustered")
def test_a_restarted_follower_is_read_back_when_it_becomes_the_leader(
    nats: Nats, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refresh(servers: Any, cluster: Any) -> None:
        servers._names, servers._leader = set("abc"), running[0].lower()
        servers._replies = {each.lower(): (each, "") for each in running}

    running = "abc"  # The leader is first, and a capital letter is a restarted server.
    read = mock.AsyncMock(side_effect=lambda first, last, stop_at, note, recent: note(range(5, 6)))
    monkeypatch.setattr("mpqueue.forward.nats.servers.Servers.refresh", refresh)
    monkeypatch.setattr("mpqueue.forward.nats.messages.Messages.find_unreadable", read)
    stream = Stream(nats, open_queue(), "limits")
    for each in "ab", "abC", "baC":
        running, stream.sink = each, open_sink(nats.url)
        stream.q.put(b"x")
        stream.check()
    running = "Cab"
    stream.check("cannot read some messages")
    # The follower went down after message 10.
    read.assert_called_once_with(1, 10, mock.ANY, mock.ANY, True)
    stream.check("cannot read some messages")
    stream.check(acked="skip")
    stream.check()


def test_a_limit_that_is_raised_for_one_batch_does_not_hide_its_loss(
    nats: Nats, open_queue: OpenQueue
) -> None:
    def edit() -> None:
        nats.call(lambda js: js.update_stream(**config, max_msgs=100 if len(q) else 2))

    q, config = open_queue(), {"name": "mpq", "subjects": ["mpq.>"], "discard": "new"}
    create_stream(nats, discard="new", max_msgs=2)
    q.put_many([b"x"] * 5)
    refusal = pytest.raises(SinkRefused, match="limited to max_msgs=2")
    with refusal if nats_version() < (2, 15) else contextlib.nullcontext():  # 2.15 evicts nothing.
        Forwarder(q, open_sink(nats.url)).run(once=True, heartbeat=edit)


@pytest.mark.parametrize("lost", [0, 4])
@pytest.mark.parametrize("name", ["reader", "second"])
def test_a_new_or_edited_consumer_does_not_hide_a_purge(
    nats: Nats, open_queue: OpenQueue, name: str, lost: int
) -> None:
    async def edit(js: Any) -> None:
        config = (await js.consumer_info("mpq", "reader")).config
        await js.add_consumer("mpq", config, name=name, durable_name=name, filter_subject="mpq.*.*")
        await js.purge_stream("mpq", seq=2 + lost)

    stream = Stream(nats, open_queue(), "limits", "mpq.>")
    nats.call(edit, timeout=60)
    stream.check("the consumer reader missed at least 4" if lost else "")


def test_the_removal_of_another_subject_does_not_hide_an_undelivered_message(
    nats: Nats, open_queue: OpenQueue
) -> None:
    stream = Stream(nats, open_queue(), "limits", "mpq.>")
    for _ in range(2):
        nats.call(lambda js: js.publish("mpq.other", b""))
        stream.q.put(b"x")
        stream.check()
    stream.read("a" * 10)  # The consumer receives message 12, but not message 14.
    stream.check()
    nats.call(lambda js: js.purge_stream("mpq", seq=13))
    nats.call(lambda js: js.delete_msg("mpq", 14))
    stream.check("the consumer reader missed at least 1")
    stream.check(acked="skip")
    stream.check()


@pytest.mark.parametrize("removed", ["own", "other"])
def test_a_routine_purge_does_not_hide_the_removal_of_undelivered_messages(
    nats: Nats, open_queue: OpenQueue, removed: str
) -> None:
    stream = Stream(nats, open_queue(), "limits", "mpq.>")
    for items in 1, 3:  # Messages 11 and 13 have another subject.
        nats.call(lambda js: js.publish("mpq.other", b""))
        stream.q.put_many([b"x"] * items)
        stream.check()
    stream.read("a" * 10)  # The consumer receives the messages up to 12.
    stream.check()
    nats.call(lambda js: js.purge_stream("mpq", seq=12))
    nats.call(lambda js: js.delete_msg("mpq", 14 if removed == "own" else 13))
    if removed == "own":
        stream.check("the consumer reader missed at least 1")
        stream.check(acked="skip")
    stream.check()
    nats.call(lambda js: js.purge_stream("mpq", seq=13))
    stream.check()


@pytest.mark.parametrize(("purged", "deleted"), [(1, 0), (9, 0), (15, 0), (1, 5)])
def test_messages_sent_after_a_backup_do_not_hide_a_removal(
    nats: Nats, open_queue: OpenQueue, tmp_path: Path, purged: int, deleted: int
) -> None:
    stream = Stream(nats, open_queue(), "limits", "mpq.>")
    mpqueue.backup(stream.q.path, tmp_path / "restored")
    stream.q.put_many([b"x"] * 10)
    stream.check()
    nats.call(lambda js: js.purge_stream("mpq", seq=purged + 1))
    if deleted:
        nats.call(lambda js: js.delete_msg("mpq", deleted))
    with mpqueue.Queue(tmp_path / "restored") as stream.q:
        stream.sink = open_sink(nats.url)
        if purged > 1 or deleted:
            stream.check("the consumer reader missed", trust_backup=True)
            stream.check(trust_backup=True, acked="skip")
        stream.check(trust_backup=True)


@pytest.mark.parametrize("purged_first", [True, False])
def test_a_new_consumer_explains_only_the_removals_that_it_can_have_received(
    nats: Nats, open_queue: OpenQueue, purged_first: bool
) -> None:
    async def read_and_purge(js: Any) -> None:
        if purged_first:
            await js.purge_stream("mpq", seq=4)
        reader = await js.pull_subscribe(stream.subject, "second")
        for _ in range(7):
            (message,) = await reader.fetch(timeout=60)
            await message.ack_sync(60)
        await js.purge_stream("mpq", seq=4)

    stream = Stream(nats, open_queue(), "limits")
    nats.call(read_and_purge, timeout=60)
    stream.check("missed at least 2" if purged_first else "")


def test_the_ack_floor_of_a_deleted_consumer_does_not_hide_a_purge(
    nats: Nats, open_queue: OpenQueue
) -> None:
    async def pass_over_the_subject(js: Any) -> None:
        await js.publish("mpq.other", b"")
        other = await js.pull_subscribe("mpq.other", "other")
        await (await other.fetch(timeout=60))[0].ack_sync(60)
        await js.add_consumer("mpq", (await other.consumer_info()).config, filter_subject="mpq.>")

    stream = Stream(nats, open_queue(), "limits", "mpq.>")
    nats.call(pass_over_the_subject)
    stream.check()
    nats.call(lambda js: js.delete_consumer("mpq", "other"))
    stream.check()
    nats.call(lambda js: js.purge_stream("mpq"))
    stream.check("reader missed at least 9")


def test_an_ack_does_not_apply_to_a_message_that_is_resent_after_a_rollback(
    nats: Nats, open_queue: OpenQueue
) -> None:
    stream = Stream(nats, open_queue(), "limits")
    nats.snapshot()
    stream.q.put(b"x")
    stream.check()
    stream.read("a" * 10)
    stream.check()
    nats.roll_back()
    stream.check()
    nats.call(lambda js: js.purge_stream("mpq"))
    stream.check("reader missed")


def test_a_purge_of_unread_messages_during_a_check_requires_a_choice(
    nats: Nats, open_queue: OpenQueue
) -> None:
    stream = Stream(nats, open_queue(), "limits")
    examine = stream.sink._examine_removals

    async def purge_afterward(*args: Any) -> Any:
        baseline = await examine(*args)
        await stream.sink._client.jsm().purge_stream("mpq")
        return baseline

    with mock.patch.object(stream.sink, "_examine_removals", purge_afterward):
        stream.check("the consumer reader missed at least 9")


@pytest.mark.parametrize("request_number", range(8))
def test_a_purge_in_a_shared_stream_is_noticed_at_any_point_of_a_check(
    nats: Nats, open_queue: OpenQueue, request_number: int
) -> None:
    q, sink = open_queue(), open_sink(nats.url)
    create_stream(nats, subjects=["mpq.>"])
    nats.call(lambda js: js.publish("mpq.other", b"older"))
    nats.call(lambda js: js.add_consumer("mpq", durable_name="reader"))
    q.put_many([b"x"] * 10)
    Forwarder(q, sink).run(once=True)
    request, numbers = sink._request, itertools.count()

    async def purge_first(*args: Any, **arguments: Any) -> Any:
        if next(numbers) == request_number:
            await sink._client.jsm().purge_stream("mpq", subject="mpq.spool.*")
        return await request(*args, **arguments)

    sink._request = purge_first
    with pytest.raises(SinkRefused, match="reader missed"):
        for _ in range(4):
            Forwarder(q, sink).run(once=True)


def test_a_drained_subject_stays_drained_if_the_removals_cannot_be_listed(
    nats: Nats, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpqueue.forward.nats.losses._DELETED_MAX", 0)
    q = open_queue()
    create_stream(nats, subjects=["mpq.>"])
    nats.call(lambda js: js.publish("mpq.other", b"older"))
    q.put_many([b"x"] * 10)
    Forwarder(q, open_sink(nats.url)).run(once=True)
    nats.call(lambda js: js.publish("mpq.other", b"newer"))
    nats.call(lambda js: js.purge_stream("mpq", subject="mpq.spool.*"))
    Forwarder(q, open_sink(nats.url, on_warning=lambda text: None)).run(once=True)
    nats.kill()
    nats.start()
    Forwarder(q, open_sink(nats.url)).run(once=True)


def test_a_subject_count_that_reflects_a_later_ack_causes_no_false_alarm(
    nats: Nats, open_queue: OpenQueue
) -> None:
    """The server counts a subject's messages after it has read the rest of the stream's state."""
    stream = Stream(nats, open_queue(), "workqueue")
    stream.read("a")
    request, acked = stream.sink._request, False

    async def ack_meanwhile(operation: str, *args: Any, **arguments: Any) -> Any:
        nonlocal acked
        response = await request(operation, *args, **arguments)
        if "subjects_filter" in arguments and not acked:
            acked = True
            await asyncio.to_thread(stream.read, "a")
            later = await request(operation, **arguments)
            response["state"]["subjects"] = later["state"]["subjects"]
        return response

    stream.sink._request = ack_meanwhile
    stream.check()
    assert acked


@pytest.mark.parametrize("others", [2, 30])
def test_a_widened_filter_does_not_turn_skipped_messages_into_acked_ones(
    nats: Nats, open_queue: OpenQueue, others: int
) -> None:
    q, warnings = open_queue(), list[str]()

    def forward() -> None:
        sink = open_sink(nats.url, on_warning=warnings.append)
        Forwarder(q, sink, retry_timeout=0).run(once=True)

    async def read(js: Any, subject: str, number: int) -> None:
        await js.add_consumer("mpq", durable_name="r", filter_subject=subject)
        for _ in range(number):
            await js.publish("mpq.mail.x", b"other")
        reader = await js.pull_subscribe_bind("r", "mpq")
        while (await js.consumer_info("mpq", "r")).num_pending:
            for message in await reader.fetch(timeout=60):
                await message.ack_sync(60)

    create_stream(nats, retention="limits", subjects=["mpq.>", "other.>"])
    q.put_many([b"x"] * 10)
    forward()
    nats.call(lambda js: read(js, "mpq.mail.>", others), timeout=60)
    forward()
    nats.call(lambda js: read(js, "mpq.>", 1), timeout=60)
    q.put(b"x")
    forward()
    nats.call(lambda js: read(js, "mpq.>", 1), timeout=60)
    forward()
    warnings.clear()
    nats.call(lambda js: js.purge_stream("mpq"))
    # Many deliveries of other subjects hide how many of the queue's messages were skipped.
    with pytest.raises(SinkRefused, match="missed") if others < 10 else contextlib.nullcontext():
        forward()
    assert others < 10 or any("cannot verify" in each for each in warnings)


def test_a_stream_that_is_being_scaled_down_needs_a_leader() -> None:
    info = {"config": {"num_replicas": 1}, "cluster": {"name": "c", "replicas": [{"name": "a"}]}}
    with pytest.raises(SinkUnavailable, match="no leader"):
        check_leader(info)
