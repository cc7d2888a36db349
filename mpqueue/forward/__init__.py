"""Forwarding: the items of a queue into an engine that other machines reach, each once, in order.

>>> from mpqueue.forward import Forwarder, open_sink  # doctest: +SKIP
>>> with mpqueue.Queue("spool", raw=True) as queue:  # doctest: +SKIP
...     Forwarder(queue, open_sink("redis://broker/0")).run()

Reading order: `record` is what travels, `sink` what an engine has to offer, `forwarder` the loop,
`feed` where its batches come from, `reconcile` what it does on every connect, `mpqueue._core.forward_state`
what it remembers. One file for each engine follows.
"""

from __future__ import annotations

from mpqueue._sinks.offsets import Mark
from mpqueue.forward.forwarder import Forwarder
from mpqueue.forward.record import Record, Source
from mpqueue.forward.sink import (
    RecordRefused,
    Sink,
    SinkError,
    SinkLost,
    SinkRefused,
    SinkUnavailable,
    open_sink,
)

__all__ = [
    "Forwarder",
    "Mark",
    "Record",
    "RecordRefused",
    "Sink",
    "SinkError",
    "SinkLost",
    "SinkRefused",
    "SinkUnavailable",
    "Source",
    "open_sink",
]
