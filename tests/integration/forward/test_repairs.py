"""A resend makes progress, and neither a rollback nor a lost ledger hides a gap in the sink."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server
from mpqueue._util.backoff import Backoff
from mpqueue.codecs import Aes
from mpqueue.forward import Forwarder, SinkLost, SinkUnavailable, open_sink

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once"]  # a fixture

ITEMS = [b"%d" % number for number in range(6)]
LATER = pytest.mark.parametrize("later", [[], [b"later"]], ids=["same offset", "lower offset"])


@pytest.fixture(scope="module")
def postgres() -> Iterator[Any]:
    yield from run_server("postgres")


@pytest.fixture
def nats() -> Iterator[Any]:
    yield from run_server("nats")


@pytest.fixture
def redis() -> Iterator[Any]:
    yield from run_server("redis")


def bodies_in(path: Path) -> list[bytes]:
    return [json.loads(line)["body"].encode() for line in path.read_bytes().splitlines()]


def aes(*ids: int) -> Any:
    pytest.importorskip("cryptography")
    return Aes("bytes", keys={each: bytes(range(each, each + 32)) for each in ids}, current=ids[-1])


@LATER
@pytest.mark.parametrize("kind", ["postgres", "nats"])
def test_only_a_rollback_to_before_a_repair_requires_a_choice(
    request: pytest.FixtureRequest,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    kind: str,
    later: list[bytes],
) -> None:
    broker, q = request.getfixturevalue(kind), open_queue()
    q.put_many(ITEMS)
    forward_once(broker.url, "--create")
    if kind == "nats":
        broker.call(lambda js: js.purge_stream("mpq", keep=3))
        broker.process.terminate()  # A killed server may forget the purge.
        broker.process.wait()
    else:
        with broker.client() as client:
            client.execute("TRUNCATE mpq_message")
    broker.snapshot()
    assert f"{3 if kind == 'nats' else 6} resent" in forward_once(broker.url, "--acked", "resend")
    q.put_many(later)
    forward_once(broker.url)
    broker.roll_back()
    assert "--acked resend" in forward_once(broker.url, code=7)
    forward_once(broker.url, "--acked", "resend")
    broker.snapshot()
    q.put(b"last")
    forward_once(broker.url)
    broker.roll_back()
    assert "1 resent" in forward_once(broker.url)
    assert {each.body for each in broker.stored(q.uuid)} == {*ITEMS, *later, b"last"}


@LATER
def test_a_rollback_to_a_redis_stream_that_was_replaced_requires_a_choice(
    redis: Any, open_queue: OpenQueue, forward_once: ForwardOnce, later: list[bytes]
) -> None:
    q = open_queue()
    q.put_many(ITEMS)
    forward_once(redis.url)
    key = f"mpq:spool:{q.uuid}"
    with redis.client() as client:
        client.xgroup_create(key, "readers", 0)
        client.xtrim(key, 4, approximate=False)
        client.rename(key, "damaged")
        q.put_many(later)
        forward_once(redis.url)
        client.xtrim(key, 1, approximate=False)
        forward_once(redis.url)
        client.rename("damaged", key)
    assert "without being read" in forward_once(redis.url, code=7)


@pytest.mark.parametrize("retain", [0, 3600], ids=["lost", "resent"])
@pytest.mark.parametrize("event", ["restart", "rollback", "restart without new items"])
def test_a_restart_after_a_redis_repair_requires_a_choice_only_if_it_may_have_undone_it(
    redis: Any, open_queue: OpenQueue, forward_once: ForwardOnce, event: str, retain: int
) -> None:
    q = open_queue(segment_size=1 << 16, keep_segments=0, retain=retain)
    for _ in range(12):
        q.put(bytes(20_000))
    forward_once(redis.url)
    q.checkpoint()
    key = f"mpq:spool:{q.uuid}"
    with redis.client() as client:
        client.xgroup_create(key, "readers", 0)
        client.xtrim(key, 2, approximate=False)
        forward_once(redis.url, code=7)
        client.xgroup_destroy(key, "readers")
    redis.snapshot()
    with redis.client() as client:
        client.rename(key, "incomplete")
    forward_once(redis.url, code=0 if retain else 5)
    for item in [] if event == "restart without new items" else ITEMS[:2]:
        q.put(item)
        forward_once(redis.url)
    with redis.client() as client:
        client.xtrim(key, 1, approximate=False)
    if event == "rollback":
        redis.roll_back()
    else:
        redis.process.terminate()
        redis.process.wait()
        redis.start()
    text = forward_once(redis.url, code=0 if event == "restart" else 7)
    assert ("may have restored" in text) == (event != "restart")


@LATER
@pytest.mark.parametrize("edit", ["in place", "replaced", "rotated"])
def test_a_gap_in_a_file_requires_a_choice_whenever_it_appears(
    tmp_path: Path, open_queue: OpenQueue, forward_once: ForwardOnce, later: list[bytes], edit: str
) -> None:
    q, out = open_queue(), tmp_path / "out"
    url = f"file:{out}"
    q.put_many(ITEMS)
    forward_once(url)
    lines = out.read_bytes().splitlines(keepends=True)
    for choice in ("resend", "skip"):
        if edit == "replaced":
            out.unlink()
        out.write_bytes(b"".join(lines[:2] + lines[4:]))
        assert "in its middle" in forward_once(url, code=7)
        if edit == "rotated":
            out.rename(tmp_path / "out.1")
        forward_once(url, code=7)
        forward_once(url, "--acked", choice)
        assert choice == "skip" or bodies_in(out)[-6:] == ITEMS
        q.put_many(later)
        assert "0 resent" in forward_once(url)


@pytest.mark.parametrize(("kept", "code"), [((0, 1, 2), 0), ((0, 2), 7)])
def test_a_reboot_does_not_hide_a_gap_in_an_older_file(
    tmp_path: Path, open_queue: OpenQueue, forward_once: ForwardOnce, kept: Any, code: int
) -> None:
    out = tmp_path / "out"
    for boot in ("first", "second"):
        with mock.patch.dict("os.environ", MPQ_BOOT_ID=boot), open_queue(retain=3600) as q:
            q.put_many(ITEMS)
            forward_once(f"file:{out}")
    lines = out.read_bytes().splitlines(keepends=True)
    out.write_bytes(b"".join(lines[number] for number in kept))
    forward_once(f"file:{out}", code=code)


@pytest.mark.parametrize("strict", [False, True])
def test_a_resend_to_a_command_resumes_and_sends_heartbeats(
    tmp_path: Path, open_queue: OpenQueue, forward_once: ForwardOnce, strict: bool
) -> None:
    q, out, beats = open_queue(), tmp_path / "out", []
    q.put_many(ITEMS)
    forward_once("exec:cat >/dev/null")
    out.touch()
    sink = open_sink(f"exec:cd {tmp_path}; echo >>runs; [ $(wc -l <runs) != 3 ] && cat >>out")
    forwarder = Forwarder(q, sink, batch=2, acked="resend", strict=strict, on_warning=len)
    forwarder.run(once=True, heartbeat=lambda: beats.append(len(bodies_in(out))))
    assert bodies_in(out) == ITEMS
    assert set(beats) >= ({0, 2, 4} if strict else {2, 4})


def test_an_acked_item_with_a_retired_key_is_counted_as_lost(
    redis: Any, open_queue: OpenQueue
) -> None:
    for ids in ([1], [1, 2]):
        with open_queue(codec=aes(*ids)) as q:
            q.put(b"item")
            Forwarder(q, open_sink(redis.url)).run(once=True)
    with redis.client() as client:
        client.flushall()
    q = open_queue(codec=aes(2))
    q.put(b"new")
    with pytest.raises(SinkLost, match="encrypted with key 1"):
        Forwarder(q, open_sink(redis.url), strict=True, on_warning=len).run(once=True)
    forwarder = Forwarder(q, open_sink(redis.url), on_warning=len)
    forwarder.run(once=True)
    assert (forwarder.lost, forwarder.resent, forwarder.sent) == (1, 1, 1)


def test_a_lost_ledger_stops_the_forwarder_once(
    redis: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    for name in ("former", "spool"):
        q.put(b"item")
        forward_once(redis.url, "--name", name, "--acked", "skip")
    with redis.client() as client:
        client.delete(f"mpq:former:{q.uuid}")
    Path(q.path, "forward").unlink()
    for choice in ([], ["--acked", "resend"]):
        assert "former name" in forward_once(redis.url, *choice, code=7)
    assert "2 resent" in forward_once(redis.url, "--acked", "resend", "--name", "new")
    forward_once(redis.url)


def test_a_record_above_the_redis_query_buffer_limit_is_rejected(
    redis: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    with redis.client() as client:
        client.config_set("client-query-buffer-limit", "1mb")
    open_queue().put(bytes(1_500_000))
    text = forward_once(redis.url, "--retry-timeout", "0s", code=9)
    assert "raise client-query-buffer-limit" in text


def test_a_record_that_keeps_failing_is_named(open_queue: OpenQueue) -> None:
    q, sink, warnings = open_queue(), open_sink("exec:cat"), []
    q.put(b"large")
    results = [SinkUnavailable("reset"), SinkUnavailable("reset"), 0]
    with (
        mock.patch.object(sink, "_run", side_effect=results),
        mock.patch.object(Backoff, "next", return_value=0),
    ):
        Forwarder(q, sink, on_warning=warnings.append).run(once=True)
    assert "reset (next to send: item 1, 5 bytes)" in warnings[1]


def test_a_rejection_does_not_show_decrypted_data(postgres: Any, open_queue: OpenQueue) -> None:
    q, warnings = open_queue(codec=aes(1)), []
    Forwarder(q, open_sink(postgres.url, create=True)).run(once=True)
    q.put(b"SECRET")
    with postgres.client() as client:
        client.execute(
            "ALTER TABLE mpq_message ADD CONSTRAINT number "
            "CHECK (encode(payload, 'escape')::int > 0) NOT VALID"
        )
        Forwarder(q, open_sink(postgres.url), on_warning=warnings.append).run(once=True)
        client.execute("ALTER TABLE mpq_message DROP CONSTRAINT number")
    assert "22P02" in warnings[0]
    assert "SECRET" not in str(warnings)
