"""An outdated receipt or list of omitted items must not hide a loss."""

import json
import os
import shutil
from pathlib import Path
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, snapshot_before_an_ack
from mpqueue._sinks.files.checkpoint import SLOT
from mpqueue.cli import main
from mpqueue.forward import Forwarder, open_sink
from test_final_checks import after_the_first_batch
from test_refusals import postgres
from test_table_refusals import Schema, schema

pytestmark = pytest.mark.extended

__all__ = ["forward_once", "postgres", "schema"]  # fixtures

SECOND_PARTITION = "CREATE TABLE p2 PARTITION OF mpq_message FOR VALUES FROM (3) TO (MAXVALUE)"


@pytest.fixture
def partitioned(schema: Schema) -> Schema:
    """Replace mpq_message with a table whose only partition accepts items 1 and 2."""
    schema[2].execute(
        "ALTER TABLE mpq_message RENAME TO plain; "
        "CREATE TABLE mpq_message (extra int, LIKE plain INCLUDING ALL) PARTITION BY RANGE (seq); "
        "CREATE TABLE p1 PARTITION OF mpq_message FOR VALUES FROM (0) TO (3)"
    )
    return schema


def test_a_remembered_receipt_does_not_cover_items_sent_through_another_address(
    partitioned: Schema, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q, url, client = partitioned
    q.put_many([b"1", b"2"])
    forward_once(url)
    forward_once(alias := f"{url}%20-cwork_mem%3D4MB")
    client.execute(SECOND_PARTITION)
    q.put(b"3")
    forward_once(alias)
    forward_once(f"file:{tmp_path}/out", "--acked=skip")
    client.execute("TRUNCATE p2")
    assert "truncated" in forward_once(url, code=7)


@pytest.mark.parametrize("truncated", [False, True])
def test_a_rollback_does_not_hide_the_truncation_of_a_newer_partition(
    partitioned: Schema, forward_once: ForwardOnce, tmp_path: Path, truncated: bool
) -> None:
    q, url, client = partitioned
    q.put_many([b"1", b"2", b"3", b"4"])
    assert "create a partition for that row" in forward_once(url, "--retry-timeout=1ms", code=74)
    snapshot = shutil.copytree(q.path, tmp_path / "snapshot")
    client.execute(SECOND_PARTITION)
    forward_once(url)
    client.execute("DELETE FROM p1")  # A reader has processed the confirmed items.
    if truncated:
        client.execute("TRUNCATE p2")
    forward_once(url, path=snapshot)
    mpqueue.destroy(snapshot)
    assert client.execute("SELECT payload FROM mpq_message").fetchall() == [(b"3",), (b"4",)]


def test_a_rollback_sends_the_items_that_a_new_destination_has_skipped(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q, old, new = open_queue(), f"file:{tmp_path}/old", tmp_path / "new"
    q.put_many([b"1", b"2", b"3", b"4"])
    with snapshot_before_an_ack(q) as snapshot:
        Forwarder(q, open_sink(old), batch=1).run(once=True)
    with q.consumer() as consumer:
        consumer.ack_many(consumer.reserve_many(2))  # No sink receives item 2.
    stop = mock.patch.object(mpqueue.Consumer, "ack_many", side_effect=KeyboardInterrupt)
    with stop, pytest.raises(KeyboardInterrupt):
        Forwarder(q, open_sink(old), batch=1).run(once=True)
    with q.consumer() as consumer:
        consumer.reserve().ack()
    assert "1 sent" in forward_once(f"file:{new}", "--acked=skip")
    forward_once(f"file:{new}", path=snapshot, code=7)
    assert " 0 lost" in forward_once(f"file:{new}", "--acked=skip", path=snapshot)
    mpqueue.destroy(snapshot)
    assert sorted(json.loads(line)["body"] for line in new.read_text().splitlines()) == list("1234")


@pytest.mark.parametrize("killed", [False, True])
def test_a_new_mark_file_does_not_hide_the_items_that_a_log_lacks(
    open_queue: OpenQueue, tmp_path: Path, killed: bool
) -> None:
    def logd(path: object) -> None:
        assert main(["logd", str(path), "--file", str(log), "--raw", "--until-empty"]) == 0

    q, log, snapshot = open_queue(), tmp_path / "log", tmp_path / "snapshot"
    values = [b"%d" % number for number in range(5000)]
    q.put_many(values, atomic=False)
    with after_the_first_batch(lambda: shutil.copytree(q.path, snapshot), terminate=True):
        main(["logd", str(q.path), "--file", str(log), "--raw"])
    with q.consumer() as consumer:
        consumer.reserve().ack()
    logd(q.path)
    assert len(log.read_bytes().split()) == len(values) - 1
    log.with_name("log.mark").unlink()
    logd(q.path)
    if killed:  # Only the checkpoints were written before the kill.
        os.truncate(f"{log}.mark", 2 * SLOT)
    logd(snapshot)
    mpqueue.destroy(snapshot)
    assert set(log.read_bytes().split()) == set(values)


def test_a_possible_loss_in_a_former_database_does_not_block_the_current_one(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, former, client = schema
    q.set_options(retain=3600)
    q.put(b"1")
    forward_once(former)
    client.execute(f"CREATE SCHEMA of_{q.uuid}_new")
    forward_once(current := f"{former}_new", "--create", "--acked=resend")
    client.execute("ALTER TABLE mpq_message RENAME TO saved")
    client.execute("CREATE TABLE mpq_message (LIKE saved INCLUDING ALL)")
    forward_once(former, code=7)
    forward_once(current)
    client.execute("DROP TABLE mpq_message; ALTER TABLE saved RENAME TO mpq_message")
    forward_once(former, code=7)  # The doubt outlasts its cause.
