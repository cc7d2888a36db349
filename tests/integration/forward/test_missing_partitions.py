"""A missing PostgreSQL partition blocks the queue only if it also affects current items."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from typing import Any
from unittest import mock

import pytest

from forward_rig import ForwardOnce, forward_once
from test_refusals import Schema, postgres, schema
from test_tables import partition

pytestmark = pytest.mark.extended

__all__ = ["forward_once", "postgres", "schema"]  # fixtures

CREATE = "CREATE TABLE {} PARTITION OF mpq_message FOR VALUES FROM ({}) TO ({});"


def payloads(client: Any) -> list[bytes]:
    return [row[0] for row in client.execute("SELECT payload FROM mpq_message ORDER BY seq")]


def test_an_old_item_without_a_partition_does_not_block_current_items(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    q.put(b"old")
    start = f"to_timestamp({time.time()})"
    partition(client, "enqueued_at", CREATE.format("present", start, "MAXVALUE"))
    q.put(b"new")
    text = forward_once(url, "--retry-timeout=1ms", code=9)
    assert "seq 1, enqueued_at 2" in text and "1 dead letter" in text
    assert (payloads(client), len(q)) == ([b"new"], 0)


@pytest.mark.parametrize("created", [False, True], ids=["missing", "created during the write"])
def test_current_items_without_a_partition_stay_queued(
    schema: Schema, forward_once: ForwardOnce, created: bool
) -> None:
    from mpqueue.forward.postgres.sink import PostgresTables

    def conceal(*_: object) -> None:
        if created and not client.execute("SELECT to_regclass('present')").fetchone()[0]:
            client.execute(CREATE.format("present", "'2000-01-01'", "MAXVALUE"))

    q, url, client = schema
    partition(client, "enqueued_at", CREATE.format("past", "MINVALUE", "'2000-01-01'"))
    year = datetime.now(UTC).year
    q.put(b"new")
    with mock.patch.object(PostgresTables, "_conceal", conceal):
        text = forward_once(url, "--retry-timeout=0s", code=74)
    assert f"enqueued_at {year}-" in text and len(q) == 1
