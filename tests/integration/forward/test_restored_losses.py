"""A restored queue counts the items that were sent after its backup if the sink has lost them.

In each test, the loss happens before the restored queue's first run.
"""

import os
import re
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from brokers import Nats, Redis
from conftest import OpenQueue
from forward_rig import ForwardOnce, broker, forward_once, run_server
from mpqueue.cli import main
from test_nats_removals import create_stream, nats, server
from test_refusals import postgres
from test_table_refusals import Schema, schema

__all__ = ["broker", "forward_once", "nats", "postgres", "schema", "server"]  # fixtures

pytestmark = pytest.mark.extended
LATER = 5  # The number of items that are put after the backup.


def back_up_and_continue(q: mpqueue.Queue, forward_once: ForwardOnce, url: str, copy: Path) -> None:
    mpqueue.backup(q.path, copy)
    q.put_many([b"after"] * LATER)
    forward_once(url)


def lost_in(output: str) -> int:
    return int(re.findall(r"(\d+) lost by the sink", output)[-1])


@pytest.mark.parametrize("keep", [0, 1])
@pytest.mark.parametrize("choice", ["resend", "skip"])
def test_a_purge_of_unread_messages(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    keep: int,
    choice: str,
) -> None:
    q, copy = open_queue(retain=600), tmp_path / "copy"
    forward_once(nats.url, "--create")
    nats.call(lambda js: js.add_consumer("mpq", durable_name="reader"))
    q.put(b"before")
    forward_once(nats.url)
    back_up_and_continue(q, forward_once, nats.url, copy)
    nats.call(lambda js: js.purge_stream("mpq", keep=keep))
    forward_once(nats.url, "--trust-backup", path=copy, code=7)
    arguments = nats.url, "--trust-backup", f"--acked={choice}"
    if choice == "resend":
        assert lost_in(forward_once(*arguments, path=copy, code=5)) in (LATER, LATER + 1)
    else:
        assert lost_in(forward_once(*arguments, path=copy)) == 0
    assert lost_in(forward_once(nats.url, path=copy)) == 0


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize("keep", [0, 1])
def test_a_trimmed_stream_that_is_then_renamed(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, keep: int
) -> None:
    q, copy = open_queue(retain=600), tmp_path / "copy"
    q.put(b"before")
    forward_once(broker.url)
    with broker.client() as client:
        key = f"mpq:spool:{q.uuid}"
        client.xgroup_create(key, "readers", "0")
        forward_once(broker.url)
        back_up_and_continue(q, forward_once, broker.url, copy)
        client.xtrim(key, maxlen=keep, approximate=False)
        assert "RENAMENX" in forward_once(broker.url, "--trust-backup", path=copy, code=7)
        client.renamenx(key, f"saved:{q.uuid}")
    output = forward_once(broker.url, "--trust-backup", path=copy, code=5)
    assert lost_in(output) in (LATER, LATER + 1)
    assert lost_in(forward_once(broker.url, path=copy)) == 0


@pytest.mark.parametrize("truncated", [False, True])
def test_a_truncated_table_and_a_new_name(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path, truncated: bool
) -> None:
    (q, url, client), copy = schema, tmp_path / "copy"
    q.put(b"before")
    forward_once(url)
    back_up_and_continue(q, forward_once, url, copy)
    if truncated:
        client.execute("TRUNCATE mpq_message")
    # The backup omits the first item, so it cannot be resent under the new name.
    output = forward_once(url, "--name=new", "--acked=resend", path=copy, code=5)
    assert lost_in(output) == 1 + LATER * truncated
    assert lost_in(forward_once(url, path=copy)) == 0


@pytest.mark.parametrize("retention", ["limits", "workqueue"])
def test_messages_that_are_read_after_a_refused_run_are_not_lost(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, retention: str
) -> None:
    async def read_all(js: Any) -> None:
        subscription = await js.pull_subscribe_bind("reader", "mpq")
        for _ in range(1 + LATER):
            await (await subscription.fetch(1))[0].ack_sync()
        await js.purge_stream("mpq")

    q, copy = open_queue(), tmp_path / "copy"
    create_stream(nats, retention=retention, subjects=[f"mpq.spool.{q.uuid}"])
    nats.call(lambda js: js.add_consumer("mpq", durable_name="reader"))
    q.put(b"before")
    forward_once(nats.url)
    back_up_and_continue(q, forward_once, nats.url, copy)
    with mpqueue.Queue(copy) as restored:
        subjects = [f"mpq.spool.{restored.uuid}"]
    nats.call(lambda js: js.add_stream(name="restored", subjects=subjects))
    try:
        assert "--trust-backup" in forward_once(nats.url, path=copy, code=7)
        nats.call(read_all)
        assert lost_in(forward_once(nats.url, "--trust-backup", path=copy)) == 0
        assert lost_in(forward_once(nats.url, path=copy)) == 0
    finally:
        nats.call(lambda js: js.delete_stream("restored"))


def test_a_purge_is_noticed_if_the_subject_was_empty_at_the_backup(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    async def read_one(js: Any) -> None:
        subscription = await js.pull_subscribe_bind("reader", "mpq")
        await (await subscription.fetch(1))[0].ack_sync()
        await js.purge_stream("mpq")

    q, copy = open_queue(), tmp_path / "copy"
    create_stream(nats)
    nats.call(lambda js: js.add_consumer("mpq", durable_name="reader"))
    q.put(b"before")
    forward_once(nats.url)
    nats.call(read_one)
    forward_once(nats.url)
    back_up_and_continue(q, forward_once, nats.url, copy)
    nats.call(lambda js: js.purge_stream("mpq"))
    forward_once(nats.url, "--trust-backup", path=copy, code=7)
    output = forward_once(nats.url, "--acked=resend", "--name=new", path=copy, code=5)
    assert lost_in(output) == LATER + 2  # The first item is counted under both names.


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize("first", ["--check", "--name=new", "--once"])
@pytest.mark.parametrize("then", ["loss", "new sink"])
def test_a_run_that_sends_nothing_remembers_the_later_items(
    broker: Redis,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    first: str,
    then: str,
) -> None:
    q, copy = open_queue(), tmp_path / "copy"
    q.put(b"before")
    forward_once(broker.url)
    back_up_and_continue(q, forward_once, broker.url, copy)
    assert main(["forward", str(copy), broker.url, first]) == (0 if first == "--check" else 7)
    if then == "loss":
        with broker.client() as client:
            client.delete(f"mpq:spool:{q.uuid}")
        output = forward_once(broker.url, "--trust-backup", path=copy, code=5)
        assert lost_in(output) == 1 + LATER
    else:
        for other in run_server("redis"):
            assert lost_in(forward_once(other.url, "--acked=skip", path=copy)) == 0


@pytest.mark.parametrize("choice", ["resend", "skip"])
def test_an_output_file_that_is_restored_without_its_checkpoint(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, choice: str
) -> None:
    q, copy, output = open_queue(), tmp_path / "copy", tmp_path / "out"
    q.put(b"before")
    forward_once(url := f"file:{output}")
    old = output.read_bytes()
    back_up_and_continue(q, forward_once, url, copy)
    output.write_bytes(old)
    for _ in range(2):
        assert "after the backup" in forward_once(url, "--trust-backup", path=copy, code=7)
    code = 5 if choice == "resend" else 0
    lost = lost_in(forward_once(url, "--trust-backup", f"--acked={choice}", path=copy, code=code))
    assert lost in ((LATER, LATER + 1) if code else (0,))
    with mpqueue.Queue(copy) as restored:
        restored.put(b"new")
    assert "1 sent, 0 skipped, 0 resent, 0 lost" in forward_once(url, path=copy)


@pytest.mark.parametrize("truncated", [False, True])
def test_a_partition_that_was_created_after_the_backup(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path, truncated: bool
) -> None:
    (q, url, client), copy = schema, tmp_path / "copy"
    client.execute(
        "ALTER TABLE mpq_message RENAME TO plain; "
        "CREATE TABLE mpq_message (LIKE plain INCLUDING ALL) PARTITION BY RANGE (seq); "
        "CREATE TABLE early PARTITION OF mpq_message FOR VALUES FROM (0) TO (2)"
    )
    q.put(b"before")
    forward_once(url)
    mpqueue.backup(q.path, copy)
    client.execute("CREATE TABLE late PARTITION OF mpq_message FOR VALUES FROM (2) TO (MAXVALUE)")
    q.put_many([b"after"] * LATER)
    forward_once(url)
    if truncated:
        client.execute("TRUNCATE late")
    forward_once(url, "--trust-backup", path=copy, code=7 if truncated else 0)
    if truncated:
        assert lost_in(forward_once(url, "--acked=resend", path=copy, code=5)) >= LATER


@pytest.mark.parametrize("choice", ["", "resend", "skip"])
def test_a_backup_from_before_the_first_item(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path, choice: str
) -> None:
    (q, url, client), copy = schema, tmp_path / "copy"
    forward_once(url)
    back_up_and_continue(q, forward_once, url, copy)
    if choice:
        client.execute("TRUNCATE mpq_message")
        forward_once(url, path=copy, code=7)
        code, lost = (5, LATER) if choice == "resend" else (0, 0)
        assert lost_in(forward_once(url, f"--acked={choice}", path=copy, code=code)) == lost
    assert lost_in(forward_once(url, path=copy)) == 0


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize("is_lost_first", [False, True])
def test_a_new_address_after_a_switch_of_brokers(
    broker: Redis,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    is_lost_first: bool,
) -> None:
    q, copy = open_queue(), tmp_path / "copy"
    os.link(broker.directory / "socket", broker.directory / f"socket{q.uuid}")
    alias = broker.url + q.uuid
    q.put(b"before")
    forward_once(f"file:{tmp_path}/out")
    forward_once(broker.url, "--acked=skip")
    back_up_and_continue(q, forward_once, broker.url, copy)
    with mpqueue.Queue(copy) as restored:
        restored.put(b"new")
    for url in [broker.url] if is_lost_first else [broker.url, alias]:
        assert lost_in(forward_once(url, "--trust-backup", path=copy)) == 0
    with broker.client() as client:
        client.delete(f"mpq:spool:{q.uuid}")
    assert lost_in(forward_once(alias, path=copy, code=5)) == LATER


@pytest.mark.parametrize("choice", ["resend", "skip"])
@pytest.mark.parametrize("before", [0, 1])
def test_a_corrupt_stream_that_lacks_its_newest_messages(
    nats: Nats,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    choice: str,
    before: int,
) -> None:
    q, copy = open_queue(), tmp_path / "copy"
    q.put_many([b"before"] * before)
    forward_once(nats.url, "--create")
    mpqueue.backup(q.path, copy)
    q.put_many([bytes(10_000)] * 10)
    forward_once(nats.url)
    nats.process.terminate()  # The server saves its index.
    nats.process.wait()
    (block,) = nats.directory.glob("data/**/msgs/*.blk")
    os.truncate(block, 25_000)  # This keeps two of the later messages.
    nats.start()
    assert "after the backup" in forward_once(nats.url, "--trust-backup", path=copy, code=7)
    code = 5 if choice == "resend" else 0
    output = forward_once(nats.url, "--trust-backup", f"--acked={choice}", path=copy, code=code)
    assert lost_in(output) in ((10, 11, 12) if code else (0,))
    assert lost_in(forward_once(nats.url, path=copy)) == 0
