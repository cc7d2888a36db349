"""The NATS sink sends only under settings that every replica has received.

A single server imitates a cluster, and the clock advances only when the stream is described.
"""

import re
from functools import partial
from typing import Any
from unittest import mock

import pytest

import mpqueue
from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once
from mpqueue.forward import Forwarder, SinkRefused, SinkUnavailable, open_sink
from mpqueue.forward.reconcile import Reconciler
from test_nats_removals import FIVE, clustered, create_stream, nats, restart_without, server

pytestmark = pytest.mark.exhaustive

__all__ = ["clustered", "forward_once", "nats", "server"]  # fixtures

WAITING = "the replica follower is down or behind"


class Follower:
    """A replica. After it has stopped, it is still reported as current."""

    running = current = True
    now = contact = 0.0
    step_s = period_s = 0.25  # The duration of a request, and the interval between contacts.
    group = "first"
    elected: str | None = None
    created = ""  # If set, the creation time that the stream's leader reports.


@pytest.fixture
def follower(nats: Nats, clustered: None, monkeypatch: pytest.MonkeyPatch) -> Follower:
    from mpqueue.forward.nats.sink import NatsSubject

    async def request(sink: Any, operation: str, **arguments: Any) -> Any:
        response = await original(sink, operation, **arguments)
        if operation == "STREAM.INFO":
            peer.contact = peer.now - peer.now % peer.period_s if peer.running else peer.contact
            peer.now += peer.step_s
            state = {"current": peer.current, "active": int((peer.now - peer.contact) * 1e9)}
            response["cluster"]["replicas"] = [{"name": "follower", **state}]
            response["cluster"]["raft_group"] = peer.group
            response["cluster"]["leader_since"] = peer.elected
            response["created"] = peer.created or response["created"]
            sink._running._replies["follower"] = "id", "2.15.0"
        return response

    original, peer = NatsSubject._request, Follower()
    monkeypatch.setattr(NatsSubject, "_request", request)
    monkeypatch.setattr("mpqueue.forward.nats.rollout._POLL_S", 0)
    for module in ("nats.connection", "nats.rollout"):
        monkeypatch.setattr(f"mpqueue.forward.{module}.monotonic", lambda: peer.now)
    create_stream(nats)
    return peer


@pytest.fixture
def q(open_queue: OpenQueue) -> mpqueue.Queue:
    queue = open_queue()
    queue.put_many(FIVE)
    return queue


@pytest.fixture
def run(nats: Nats, q: mpqueue.Queue, forward_once: ForwardOnce) -> Any:
    return partial(forward_once, nats.url, "--retry-timeout", "0s")


def edit(nats: Nats, **config: Any) -> None:
    """Replace the stream's settings. Omitted ones return to their defaults."""
    nats.call(lambda js: js.update_stream(**{"name": "mpq", "subjects": ["mpq.>"], **config}))


@pytest.mark.parametrize("fault", ["running", "current"])
def test_the_first_item_waits_for_every_replica(follower: Follower, run: Any, fault: str) -> None:
    setattr(follower, fault, False)
    assert WAITING in run(code=74)
    setattr(follower, fault, True)
    assert "5 sent" in run()


def test_a_short_timeout_leaves_time_to_see_a_healthy_replica(follower: Follower, run: Any) -> None:
    follower.step_s, follower.period_s = 0.05, 1.0
    assert "5 sent" in run("--timeout", "2s")


def test_allow_weak_applies_to_one_run(follower: Follower, q: mpqueue.Queue, run: Any) -> None:
    follower.running = False
    assert "5 sent" in run("--allow-weak")
    q.put(b"6")
    assert WAITING in run(code=74)


def test_a_replica_may_fail_after_it_has_the_settings(
    nats: Nats, follower: Follower, q: mpqueue.Queue, run: Any
) -> None:
    run()
    follower.running = False
    restart_without(nats)
    edit(nats, description="irrelevant")
    for _ in range(2):
        q.put(b"6")
        assert "1 sent" in run()


@pytest.mark.parametrize("running", [False, True])
def test_an_intact_leader_does_not_clear_a_refusal(
    nats: Nats, follower: Follower, q: mpqueue.Queue, run: Any, running: bool
) -> None:
    run()
    q.put(b"6")
    edit(nats, max_msgs=100)
    run(code=7)
    edit(nats)
    follower.running = running  # Even a running replica may have been down during the edit.
    for options in [], ["--allow-weak"], ["--acked=resend"], []:
        assert "restart it with an empty disk" in run(*options, code=7)
    follower.running = False
    assert WAITING in run("--acked=skip", code=74)
    follower.running = True
    assert "1 sent" in run()


def test_a_reconnection_does_not_repeat_the_wait(
    nats: Nats, follower: Follower, q: mpqueue.Queue
) -> None:
    follower.running = False
    forwarder = Forwarder(q, open_sink(nats.url))
    forwarder.check()
    before = follower.now
    forwarder.check()
    assert follower.now - before < forwarder._stop_timeout_s  # The clock is simulated.


@pytest.mark.parametrize("change", [{"duplicate_window": 5}, {"subjects": ["mpq.>", "x"]}])
def test_undoing_a_change_does_not_end_the_wait(
    nats: Nats, follower: Follower, q: mpqueue.Queue, run: Any, change: Any
) -> None:
    run()
    q.put(b"6")
    follower.running = False
    edit(nats, **change)
    run(code=74)
    edit(nats)
    assert WAITING in run(code=74)
    follower.running = True
    assert "1 sent" in run()


def test_a_change_between_two_batches_is_saved(
    nats: Nats, follower: Follower, q: mpqueue.Queue, run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def confirm(*arguments: Any, **options: Any) -> Any:
        follower.running = False
        edit(nats, duplicate_window=5)
        return original(*arguments, **options)

    original = Reconciler.confirm
    monkeypatch.setattr(Reconciler, "confirm", confirm)
    with pytest.raises(SinkUnavailable, match=WAITING):
        Forwarder(q, open_sink(nats.url), batch=1, retry_timeout=0).run(once=True)
    edit(nats)
    assert WAITING in run(code=74)
    assert bodies(nats, q) == FIVE[:1]


def test_a_removal_that_no_reader_can_make_requires_a_choice(nats: Nats, run: Any) -> None:
    denied = {"deny_purge": True, "deny_delete": True}
    create_stream(nats, **denied)
    run()
    edit(nats, max_msgs=2, **denied)
    edit(nats, **denied)
    assert "although deny_purge and deny_delete are set" in run(code=7)
    assert "0 lost" in run("--acked", "resend")
    assert "0 resent" in run()
    assert nats.call(lambda js: js.stream_info("mpq")).state.messages == 5


@pytest.mark.parametrize("limit", ["max_bytes", "max_msg_size"])
def test_a_limit_that_no_item_fits_is_refused(
    nats: Nats, q: mpqueue.Queue, run: Any, limit: str
) -> None:
    create_stream(nats, discard="new", **{limit: 500})
    assert f"{limit} is 500" in run("--allow-weak", code=7)
    assert len(q) == 5


@pytest.mark.usefixtures("clustered")
def test_only_the_applicable_remedy_is_shown(nats: Nats, run: Any) -> None:
    create_stream(nats, max_msgs=100)
    assert "; remove the limit or set discard=new while all replicas are running, or pass" in run(
        code=7
    )


def test_running_servers_do_not_rule_out_a_loss_after_scaling_to_one_replica(
    follower: Follower, nats: Nats, q: mpqueue.Queue, run: Any
) -> None:
    run()
    follower.group = "second"
    assert " 0 resent" in run()  # No message is missing.
    nats.call(lambda js: js.purge_stream("mpq", seq=2))
    assert "cannot verify" in run()  # The group has not changed again.
    follower.group = "third"
    nats.call(lambda js: js.purge_stream("mpq"))
    assert "scaled down to one replica" in run(code=7)
    assert "5 resent" in run("--acked=resend")
    run()


@pytest.mark.parametrize(
    "case",
    ["stopped", "running", "leader failed", "no election", "newest kept", "acks seen", "same end"],
)
def test_consumer_counters_do_not_rule_out_a_loss_after_an_election(
    follower: Follower,
    nats: Nats,
    q: mpqueue.Queue,
    run: Any,
    case: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def read(js: Any) -> None:
        reader = await js.pull_subscribe("mpq.>", "reader")
        for _ in range((await js.stream_info("mpq")).state.messages):
            await (await reader.fetch(timeout=60))[0].ack_sync(60)

    follower.elected, sink = "2026-01-01T00:00:00Z", open_sink(nats.url)
    Forwarder(q, sink).run(once=True)
    if case != "same end":
        nats.call(lambda js: js.publish("mpq.other", b""))
    nats.call(read)
    if case == "acks seen":
        run()
    nats.call(lambda js: js.purge_stream("mpq", seq=5 if case == "newest kept" else 6))
    if case != "no election":
        follower.elected = "2026-01-02T00:00:00Z"
    if case == "leader failed":
        monkeypatch.setattr("mpqueue.forward.nats.receipt.Receipt.has_leader", lambda *_: False)
    if case == "stopped":
        assert "may have been restored" in run(code=7)
        assert "5 resent" in run("--acked=resend")
    elif case in ("running", "leader failed"):
        with pytest.raises(SinkRefused, match="may have been restored"):
            Forwarder(q, sink).run(once=True)
        run("--acked=skip")
    assert " 0 resent" in run()


@pytest.mark.extended
@pytest.mark.parametrize("servers", ["abc", "abd"])
def test_the_restart_of_one_server_does_not_hide_a_restore(
    follower: Follower, nats: Nats, q: mpqueue.Queue, monkeypatch: pytest.MonkeyPatch, servers: str
) -> None:
    monkeypatch.setattr("mpqueue.forward.nats.servers.Servers.ids", ids := [*"abc"])
    follower.elected, sink = "2026-01-01T00:00:00Z", open_sink(nats.url)
    Forwarder(q, sink).run(once=True)
    nats.call(lambda js: js.publish("mpq.other", b""))
    nats.call(lambda js: js.purge_stream("mpq"))
    follower.elected, ids[:] = "2026-01-01T00:00:05Z", servers
    with pytest.raises(SinkRefused, match="new leader"):
        Forwarder(q, sink).run(once=True)


@pytest.mark.extended
def test_reused_sequence_numbers_do_not_hide_a_loss_after_an_election(
    follower: Follower, nats: Nats, run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def rebuild(js: Any) -> None:
        await js.delete_stream("mpq")
        await js.add_stream(name="mpq", subjects=["mpq.>"])
        reader = await js.pull_subscribe("mpq.>", "reader")
        for _ in FIVE:
            await js.publish("mpq.other", b"")
            await (await reader.fetch(timeout=60))[0].ack_sync(60)
        await js.purge_stream("mpq")

    # A cluster keeps the stream's creation time when the replicas lose their files.
    monkeypatch.setattr("mpqueue.forward.nats.identity.hash_created", lambda text: 1)
    follower.elected = "2026-01-01T00:00:00Z"
    run()
    nats.call(rebuild)
    follower.elected = "2026-01-02T00:00:00Z"
    assert "may have been restored" in run(code=7)


@pytest.mark.parametrize("prefix", ["S-R3F", "S-R1F"])
def test_a_stream_is_new_only_if_its_creation_time_and_its_group_are(
    nats: Nats, follower: Follower, run: Any, prefix: str
) -> None:
    def count_resent(second: int, group: str) -> int:
        follower.created, follower.group = f"2026-01-01T00:00:0{second}Z", f"{prefix}-{group}"
        text = run()
        nats.call(lambda js: js.purge_stream("mpq"))
        run()
        return int(re.findall(r"(\d+) resent", text)[-1])

    count_resent(1, "a")
    assert count_resent(2, "a") == (5 if prefix == "S-R1F" else 0)  # Another server is elected.
    assert count_resent(2, "b") == 0  # The stream is scaled down and up.
    assert count_resent(3, "c") == 5


@pytest.mark.each_value
@pytest.mark.parametrize("event", ["none", "new-group", "restart"])
def test_an_old_message_time_suggests_a_restore_only_after_an_interruption(
    nats: Nats, follower: Follower, open_queue: OpenQueue, forward_once: ForwardOnce, event: str
) -> None:
    from mpqueue.forward.nats.sink import NatsSubject

    async def request(sink: Any, operation: str, **arguments: Any) -> Any:
        response = await original(sink, operation, **arguments)
        if operation == "STREAM.INFO":  # A replica that has caught up reports such a time.
            response["state"]["last_ts"] = "2020-01-01T00:00:00Z"
        return response

    q, original = open_queue(), NatsSubject._request
    nats.call(lambda js: js.update_stream(name="mpq", subjects=[f"mpq.spool.{q.uuid}"]))
    q.put(b"1")
    forward_once(nats.url)
    nats.call(lambda js: js.purge_stream("mpq"))
    if event == "new-group":
        follower.group = "second"
    elif event == "restart":
        nats.kill()
        nats.start()
    with mock.patch.object(NatsSubject, "_request", request):
        output = forward_once(nats.url, "--allow-weak", code=0 if event == "none" else 7)
    assert ("probably restored" in output) == (event != "none")
