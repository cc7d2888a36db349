"""The NATS sink keeps items in order when a cluster drops or rejects a part of a batch.

A single server stands in for the cluster. If it is older than NATS 2.15, the tests imitate its
handling of atomic batches.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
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
from test_nats_removals import clustered, create_stream, nats

pytestmark = pytest.mark.exhaustive

__all__ = ["clustered", "forward_once", "nats"]  # fixtures

ITEMS = [b"%d" % number for number in range(10)]
BATCH_MAX = 20
NO_RETRY = "--retry-timeout", "0s"


class SmallBatches(Nats):
    def start(self) -> None:
        if nats_version() >= (2, 15):
            self.settings = f"jetstream {{limits {{batch {{max_msgs: {BATCH_MAX}}}}}}}"
        super().start()


@pytest.fixture(scope="module")
def server() -> Iterator[Nats]:
    yield from run_server("nats", SmallBatches)


class Network:
    """Intercepts the messages that the sink publishes."""

    def __init__(self, publish: Any) -> None:
        self.drop = b""  # The next message with this body finds no leader.
        self.on_commit: Any = None  # A coroutine function that runs before the next commit.
        self.commits: list[int] = []  # The size of each atomic batch.
        self.settings: dict[str, Any] = {}
        self._publish, self._imitate = publish, nats_version() < (2, 15)
        self._staged: dict[str, list[Any]] = {}
        self._ids: set[str] = set()

    async def publish(self, client: Any, subject: str, body: bytes, **options: Any) -> None:
        headers, reply = options.get("headers") or {}, options.get("reply")
        if ".STREAM.CREATE." in subject or ".STREAM.UPDATE." in subject:
            self.settings = json.loads(body)
        if "Nats-Batch-Commit" in headers:
            self.commits.append(int(headers["Nats-Batch-Sequence"]))
            if hook := self.on_commit:
                self.on_commit = None
                await hook(client, subject, body, options)
        if headers and body == self.drop:
            self.drop, response = b"", {"error": {"description": "no leader"}}
        elif self._imitate and "Nats-Batch-Id" in headers:
            response = await self._stage(client, subject, body, headers)
        else:
            self._ids.add(headers.get("Nats-Msg-Id", ""))
            await self._publish(client, subject, body, **options)
            return
        if reply:
            await self._publish(client, reply, json.dumps(response).encode())

    async def _stage(self, client: Any, subject: str, body: bytes, headers: Any) -> Any:
        name, count = headers["Nats-Batch-Id"], int(headers["Nats-Batch-Sequence"])
        staged = self._staged.setdefault(name, [])
        staged.append((body, {k: v for k, v in headers.items() if "Batch" not in k}))
        if "Nats-Batch-Commit" not in headers:
            return None
        size_max = self.settings.get("max_msg_size", -1)
        failures = {
            10174: not self.settings.get("allow_atomic"),
            10199: count > BATCH_MAX,
            10176: count != sum(size_max < 0 or len(b) < size_max for b, _ in staged),
            10201: any(fields["Nats-Msg-Id"] in self._ids for _, fields in staged),
        }
        for code in filter(failures.get, failures):
            return {"error": {"err_code": code}}
        for data, fields in staged:
            ack = await client.jetstream(timeout=60).publish(subject, data, headers=fields)
        return {"seq": ack.seq, "batch": name, "count": count}


@pytest.fixture
def network(nats: Nats, clustered: None, monkeypatch: pytest.MonkeyPatch) -> Network:
    from nats.aio.client import Client

    from mpqueue.forward.nats.sink import NatsSubject

    async def request(sink: Any, operation: str, **arguments: Any) -> Any:
        response = await original(sink, operation, **arguments)
        if operation == "STREAM.INFO":
            for name in "allow_atomic", "metadata":
                response["config"].setdefault(name, network.settings.get(name))
        return response

    original, network = NatsSubject._request, Network(Client.publish)
    monkeypatch.setattr(NatsSubject, "_request", request)
    monkeypatch.setattr(Client, "publish", lambda *args, **kwargs: network.publish(*args, **kwargs))
    monkeypatch.setattr("mpqueue.forward.nats.publisher._ATOMIC_VERSION", (2, 15))
    return network


@pytest.fixture
def q(open_queue: OpenQueue) -> mpqueue.Queue:
    queue = open_queue()
    queue.put_many(ITEMS)
    return queue


@pytest.mark.parametrize("dropped", [0, 4, 8])
def test_a_message_that_an_election_drops_is_not_overtaken(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce, dropped: int
) -> None:
    network.drop = ITEMS[dropped]
    forward_once(nats.url, "--create")
    assert bodies(nats, q) == ITEMS
    assert network.commits[0] == 9
    assert network.commits[1:]


@pytest.mark.parametrize("remedy", ["--allow-batch", "use a consumer or a source"])
def test_items_are_sent_one_at_a_time_if_atomic_batches_cannot_be_used(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce, remedy: str
) -> None:
    from nats.js.api import RePublish

    republishing = {"allow_atomic": True, "republish": RePublish("mpq.>", "copy.>")}
    create_stream(nats, **({} if remedy == "--allow-batch" else republishing))
    network.drop = ITEMS[4]
    text = forward_once(nats.url)
    assert bodies(nats, q) == ITEMS
    assert (text.count(remedy), network.commits) == (1, [])


@pytest.mark.parametrize(("share", "writes"), [(1000, 1), (0, len(ITEMS) - 1)])
def test_single_items_share_the_checks_of_one_write_until_its_time_is_up(
    nats: Nats, network: Network, q: mpqueue.Queue, share: int, writes: int
) -> None:
    create_stream(nats)
    sink = open_sink(nats.url)
    with (
        mock.patch("mpqueue.forward.nats.publisher._SERIAL_SHARE", share),
        mock.patch.object(sink, "write", wraps=sink.write) as write,
    ):
        Forwarder(q, sink).run(once=True)
    assert (bodies(nats, q), write.call_count) == (ITEMS, writes)


def test_only_the_rejected_one_of_several_single_items_is_dead_lettered(
    nats: Nats, network: Network, q: mpqueue.Queue
) -> None:
    create_stream(nats, max_msg_size=1000)
    q.put_many([bytes(2000), b"last"])
    with mock.patch("mpqueue.forward.nats.retention.within_limit", lambda batch, _: batch):
        Forwarder(q, open_sink(nats.url), retry_timeout=0).run(once=True)
    assert bodies(nats, q) == [*ITEMS, b"last"]
    assert [letter.body for letter in q.dead] == [bytes(2000)]


def test_a_late_commit_of_an_abandoned_batch_adds_no_duplicates(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    async def abandon(_: Any, subject: str, body: bytes, options: Any) -> None:
        network.on_commit = lambda client, *_: client.publish(subject, body, **options)
        raise TimeoutError

    network.on_commit = abandon
    forward_once(nats.url, "--create")
    assert (bodies(nats, q), network.on_commit) == (ITEMS, None)


def test_discarded_messages_whose_ids_the_server_remembers_are_resent_in_order(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    async def store_and_purge(client: Any, subject: str, body: bytes, options: Any) -> None:
        await client.request(subject, body, 60, headers=options["headers"])
        await client.jsm(timeout=60).purge_stream("mpq")
        raise TimeoutError

    network.on_commit = store_and_purge
    forward_once(nats.url, "--create")
    assert (bodies(nats, q), network.on_commit) == (ITEMS, None)


@pytest.mark.parametrize("change", [{"allow_atomic": False}, {"max_msg_size": 1000}], ids=str)
def test_a_setting_can_change_during_a_batch(
    nats: Nats, network: Network, q: mpqueue.Queue, change: Any
) -> None:
    async def edit(client: Any, *_: Any) -> None:
        settings = json.dumps(network.settings | change).encode()
        await client.request("$JS.API.STREAM.UPDATE.mpq", settings, 60)

    network.on_commit, large = edit, [bytes(2000)]
    q.put_many([*large, b"last"])
    Forwarder(q, open_sink(nats.url, create=True), retry_timeout=0).run(once=True)
    kept, dead = ([], large) if "max_msg_size" in change else (large, [])
    assert bodies(nats, q) == [*ITEMS, *kept, b"last"]
    assert [letter.body for letter in q.dead] == dead


def test_batches_stay_below_the_limit_of_the_server(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    q.put_many(ITEMS * 7)
    forward_once(nats.url, "--create", "--batch", 40, *NO_RETRY)
    assert bodies(nats, q) == ITEMS * 8
    assert [size for size in network.commits if size > BATCH_MAX] == [39]


def test_only_the_queue_that_created_a_stream_sends_it_atomic_batches(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    """Overlapping batches can make a replica discard confirmed messages."""
    assert "slow" not in forward_once(nats.url, "--create", *NO_RETRY)
    assert network.commits == [9]
    warnings: list[str] = []
    with mpqueue.Queue(tmp_path / "other") as other:
        other.put_many(ITEMS)
        network.drop = ITEMS[4]
        Forwarder(other, open_sink(nats.url, create=True, on_warning=warnings.append)).run(
            once=True
        )
        assert (bodies(nats, other), network.commits) == (ITEMS, [9])
    assert sum(f"that queue has the subject mpq.spool.{q.uuid}" in text for text in warnings) == 1


@pytest.mark.parametrize(
    "stream", ["shared", "shared with a copy", "named in metadata", "separate"]
)
def test_a_shared_stream_receives_atomic_batches_only_if_its_metadata_names_the_queue(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce, stream: str
) -> None:
    subject = f"mpq.spool.{q.uuid}"
    config = {
        "shared": {},
        "named in metadata": {"metadata": {"mpqueue-batches": subject}},
        "separate": {"subjects": [subject]},
        "shared with a copy": {"metadata": {"mpqueue-batches": f"mpq.copy.{q.uuid}"}},
    }[stream]
    create_stream(nats, allow_atomic=True, **config)
    text = forward_once(nats.url, *NO_RETRY)
    assert bodies(nats, q) == ITEMS
    assert network.commits == ([] if "shared" in stream else [9])
    assert (f"--metadata mpqueue-batches={subject}" in text) == ("shared" in stream)


def test_a_queue_uses_the_stream_that_another_queue_has_just_created(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    from nats.js import JetStreamContext, errors

    create_stream(nats, description="differs from the stream that --create requests")
    with mock.patch.object(
        JetStreamContext, "find_stream_name_by_subject", side_effect=errors.NotFoundError
    ):
        forward_once(nats.url, "--create", *NO_RETRY)
    assert bodies(nats, q) == ITEMS


def test_an_ordinary_response_does_not_confirm_a_batch(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    async def ignore_batch(client: Any, subject: str, body: bytes, options: Any) -> None:
        del options["headers"]["Nats-Batch-Id"]

    network.on_commit = ignore_batch
    assert "the whole batch" in forward_once(nats.url, "--create", *NO_RETRY, code=74)
    assert len(q) == len(ITEMS)


def test_a_cluster_without_atomic_batches_receives_each_batch_in_one_write(
    nats: Nats, clustered: None, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    from nats.aio.transport import TcpTransport

    open_queue().put_many([b"(item)"] * 300)
    with mock.patch.object(
        TcpTransport, "writelines", autospec=True, side_effect=TcpTransport.writelines
    ) as write:
        forward_once(nats.url, "--create")
    sizes = [b"".join(call.args[1]).count(b"(item)") for call in write.call_args_list]
    assert list(filter(None, sizes)) == [299, 1]  # The last record is always sent separately.


@pytest.mark.parametrize("change", ["renamed", "restored"])
def test_a_former_name_or_uuid_does_not_become_the_sender_of_batches(
    nats: Nats,
    network: Network,
    q: mpqueue.Queue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    change: str,
) -> None:
    """The forwarder first connects under the former name or UUID, which creates the stream."""
    forward_once(nats.url, "--create")
    path = Path(q.path)
    if change == "renamed":
        forward_once(nats.url, "--name", "new", "--acked", "skip")
    else:
        mpqueue.backup(q.path, path := tmp_path / "copy")
        forward_once(nats.url, "--trust-backup", path=path)
    nats.call(lambda js: js.delete_stream("mpq"))
    network.commits.clear()
    with mpqueue.Queue(path) as current:
        current.put_many([b"new %d" % number for number in range(10)])
    code = 5 if change == "restored" else 0  # A backup omits the acked items.
    assert "slow" not in forward_once(nats.url, "--create", path=path, code=code)
    assert network.commits


def test_a_former_name_causes_no_warning_about_slow_forwarding(
    nats: Nats, network: Network, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    create_stream(nats, allow_atomic=True, metadata={"mpqueue-batches": f"mpq.new.{q.uuid}"})
    assert "slow" in forward_once(nats.url)
    q.put_many(ITEMS)
    assert "slow" not in forward_once(nats.url, "--name", "new", "--acked", "skip")
    assert network.commits == [9]
