"""The forwarder notices the losses that a stream's settings or a restored partition can cause."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server
from mpqueue.forward import Forwarder, SinkRefused, open_sink

__all__ = ["forward_once"]  # a fixture


@pytest.fixture(scope="module")
def server() -> Iterator[Nats]:
    yield from run_server("nats")


@pytest.fixture
def nats(server: Nats) -> Iterator[Nats]:
    yield server
    server.call(lambda js: js.delete_stream("mpq"))


@pytest.mark.parametrize(
    ("limit", "version", "code"),
    [("max_bytes", "2.10.4", 7), ("max_bytes", "2.10.5", 0), ("max_msgs", "2.9.0", 0)],
)
def test_max_bytes_is_refused_if_the_server_evicts_despite_discard_new(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    limit: str,
    version: str,
    code: int,
) -> None:
    from mpqueue.forward.nats import NatsSubject

    async def check_settings(sink: Any) -> None:
        sink._client._server_info["version"] = version
        await original(sink)

    original, config = NatsSubject._check_settings, {"discard": "new", limit: 10_000}
    nats.call(lambda js: js.add_stream(name="mpq", subjects=["mpq.>"], **config))
    open_queue().put(b"1")
    with mock.patch.object(NatsSubject, "_check_settings", check_settings):
        text = forward_once(nats.url, code=code)
    assert ("max_msgs and discard=new" if code else "1 sent") in text


@pytest.mark.parametrize(("fault", "code"), [("temporary consumer", 74), ("shared", 7)])
def test_messages_that_disappear_while_a_stream_is_refused_require_a_choice(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, fault: str, code: int
) -> None:
    async def configure(js: Any, fault: str = "") -> None:
        subjects = own + ["other"] * (fault == "shared")
        await js.update_stream(name="mpq", subjects=subjects, retention="interest")
        threshold = 3600 if fault == "temporary consumer" else None
        await js.add_consumer("mpq", durable_name="reader", inactive_threshold=threshold)

    q = open_queue()
    own = [f"mpq.spool.{q.uuid}"]
    nats.call(lambda js: js.add_stream(name="mpq", subjects=own, retention="interest"))
    nats.call(configure)
    q.put(b"1")
    forward_once(nats.url)
    nats.call(lambda js: configure(js, fault))
    forward_once(nats.url, code=code)
    nats.call(lambda js: js.purge_stream("mpq"))
    nats.call(configure)
    assert "--acked resend" in forward_once(nats.url, code=7)
    assert "1 resent, 0 lost" in forward_once(nats.url, "--acked", "resend")


@pytest.fixture(scope="module")
def postgres() -> Iterator[Any]:
    yield from run_server("postgres")


@pytest.mark.parametrize(
    ("steps", "refused", "connected"),
    [
        (["+c", "-a", "-c +d"], False, True),
        (["-b +b"], True, False),
        pytest.param(["-a", "+a"], True, True, marks=pytest.mark.exhaustive),
        pytest.param(["+c", "-c +c"], True, True, marks=pytest.mark.exhaustive),
        pytest.param(["-a -b +b"], True, False, marks=pytest.mark.exhaustive),
    ],
    ids=["rotated", "restored", "restored in two steps", "added and restored", "two dropped"],
)
def test_a_restored_partition_requires_a_choice_but_a_rotation_does_not(
    postgres: Any,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    steps: list[str],
    refused: bool,
    connected: bool,
) -> None:
    def alter(step: str) -> None:
        for sign, name in step.split():
            bounds = f"FOR VALUES IN ('{name * 32}')"
            create = f"CREATE TABLE {name} PARTITION OF mpq_message {bounds}"
            client.execute(create if sign == "+" else f"DROP TABLE {name}")

    def between() -> None:
        if pending and not len(q):
            alter(pending.pop(0))
            q.put(b"next")

    def run() -> None:
        while pending or len(q):
            between()
            forwarder = Forwarder(q, open_sink(postgres.url), on_warning=lambda text: None)
            forwarder.run(once=True, heartbeat=between if connected else lambda: None)

    q, pending = open_queue(), list(steps)
    with postgres.client() as client, mock.patch("mpqueue.forward.forwarder.time.sleep"):
        client.execute(
            "DROP TABLE IF EXISTS mpq_message; CREATE TABLE mpq_message (queue uuid, epoch bigint, "
            "seq bigint, payload bytea, headers json, enqueued_at timestamptz) "
            "PARTITION BY LIST (queue); CREATE TABLE rest PARTITION OF mpq_message DEFAULT"
        )
        alter("+a +b")
        q.put(b"first")
        forward_once(postgres.url, "--create")
        if refused:
            with pytest.raises(SinkRefused, match="may have been replaced"):
                run()
            forward_once(postgres.url, "--acked", "skip")
        else:
            run()
    assert "0 sent, 0 skipped, 0 resent, 0 lost" in forward_once(postgres.url)
