"""The PostgreSQL sink commits a batch only after the ledger lists it."""

import errno
from typing import Any

import pytest

from brokers import Postgres
from conftest import OpenQueue
from mpqueue.forward import Forwarder, open_sink
from mpqueue.forward.reconcile import Reconciler
from test_refusals import postgres

pytestmark = pytest.mark.extended

__all__ = ["postgres"]  # fixtures


def test_a_batch_that_cannot_be_recorded_is_not_stored(
    postgres: Postgres, open_queue: OpenQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    def offer_once(reconciler: Reconciler, records: Any) -> None:
        if reconciler.ledger.spans:
            raise OSError(errno.EIO, "the state file cannot be written")
        offer(reconciler, records)

    q, offer = open_queue(), Reconciler.offer
    q.put_many([b"a", b"b", b"c", b"d"])
    monkeypatch.setattr(Reconciler, "offer", offer_once)
    with pytest.raises(OSError, match="state file"):
        Forwarder(q, open_sink(postgres.url, create=True), batch=2).run(once=True)
    with postgres.client() as client:
        assert client.execute("SELECT count(*) FROM mpq_message").fetchone() == (2,)
    assert len(q) == 2
