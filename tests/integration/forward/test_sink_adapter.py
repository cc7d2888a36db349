"""The forwarder uses only the documented attributes of a third-party sink."""

from typing import Any

from conftest import OpenQueue
from mpqueue.forward import open_sink
from mpqueue.forward.sink import adapt
from test_forwarder import MemorySink, run


def test_private_attributes_of_a_third_party_sink_are_ignored(open_queue: OpenQueue) -> None:
    class Private(MemorySink):
        _notes = _load_omissions = _await_replicas = object()

    q, sink = open_queue(), Private()
    before = set(vars(sink))
    q.put(b"item")
    assert run(q, sink).sent == 1
    assert set(vars(sink)) == before


def test_a_proxy_keeps_the_loss_checks_of_a_built_in_sink() -> None:
    class Proxy:
        def __getattr__(self, name: str) -> Any:
            return getattr(sink, name)

    sink = open_sink("file:/unused")
    assert adapt(Proxy())._shared_with_backups
