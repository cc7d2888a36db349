"""A missing PostgreSQL partition is an outage, so its items stay queued."""

import time
from typing import Any

import pytest

from forward_rig import ForwardOnce, forward_once
from test_refusals import postgres
from test_table_refusals import Schema, schema
from test_tables import partition

pytestmark = pytest.mark.extended

__all__ = ["forward_once", "postgres", "schema"]  # fixtures

CREATE = "CREATE TABLE {} PARTITION OF mpq_message FOR VALUES FROM ({}) TO ({});"


def payloads(client: Any) -> list[bytes]:
    return [row[0] for row in client.execute("SELECT payload FROM mpq_message ORDER BY seq")]


def test_an_old_backlog_waits_for_its_partition(schema: Schema, forward_once: ForwardOnce) -> None:
    q, url, client = schema
    q.put(b"old")
    start = f"to_timestamp({time.time()})"
    partition(client, "enqueued_at", CREATE.format("present", start, "MAXVALUE"))
    q.put(b"new")
    assert "seq 1, enqueued_at 2" in forward_once(url, "--retry-timeout=1ms", code=74)
    assert (len(q), len(q.dead)) == (2, 0)
    client.execute(CREATE.format("past", "MINVALUE", start))
    forward_once(url)
    assert payloads(client) == [b"old", b"new"]


def test_a_default_partition_accepts_an_item_whose_partition_was_dropped(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    q.put_many([b"read", b"late"])
    start = f"to_timestamp({time.time()})"
    ranges = CREATE.format("past", "MINVALUE", start), CREATE.format("present", start, "MAXVALUE")
    partition(client, "enqueued_at", "".join(ranges))
    q.put(b"new")
    forward_once(url)
    client.execute("DROP TABLE past")
    forward_once(url)
    client.execute("DELETE FROM mpq_message; UPDATE mpq_source SET next_seq = 2")
    assert "create a default partition" in forward_once(url, "--retry-timeout=1ms", code=74)
    client.execute("CREATE TABLE other PARTITION OF mpq_message DEFAULT")
    for _ in range(2):
        assert " 0 lost" in forward_once(url)
    assert payloads(client) == [b"late", b"new"]
