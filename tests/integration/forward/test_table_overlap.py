"""PostgreSQL begins a transaction while the forwarder adds the batch to the ledger."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest

from forward_rig import ForwardOnce, forward_once
from mpqueue.forward import SinkRefused
from mpqueue.forward.reconcile import Reconciler
from test_refusals import Schema, postgres, schema

pytestmark = pytest.mark.extended

__all__ = ["forward_once", "postgres", "schema"]  # fixtures


def test_a_begun_transaction_stores_nothing_if_the_ledger_cannot_be_saved(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    def offer(self: Any, records: Any) -> None:
        if self.ledger.sink:
            raise SinkRefused(self._sink._session.info.transaction_status.name)
        original(self, records)

    (q, url, client), original = schema, Reconciler.offer
    q.put_many([b"x"] * 6)
    with mock.patch.object(Reconciler, "offer", offer):
        assert "ACTIVE" in forward_once(url, "--batch=2", code=7)
    assert "4 sent, 0 skipped" in forward_once(url, "--batch=2")
    assert client.execute("TABLE mpq_message").rowcount == 6


@pytest.mark.parametrize("rejected", [2, 3, 4])
def test_a_rejected_row_between_full_batches_needs_no_reconnection(
    schema: Schema, forward_once: ForwardOnce, rejected: int
) -> None:
    q, url, client = schema
    client.execute(f"ALTER TABLE mpq_message ADD CHECK (seq <> {rejected})")
    q.put_many([b"x"] * 8)
    assert "retrying" not in forward_once(url, "--batch=2", code=9)
    assert client.execute("TABLE mpq_message").rowcount == 7
