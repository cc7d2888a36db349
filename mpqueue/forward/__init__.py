"""Forward the items of a queue to a broker, database, file or command, in order.

The destination is called a sink. It stores the offset (epoch and sequence number) of its last
record, so forwarding resumes after a crash without gaps or duplicates. A command cannot store an
offset and may receive a batch twice.

>>> from mpqueue.forward import Forwarder, open_sink  # doctest: +SKIP
>>> with mpqueue.Queue("spool", raw=True) as queue:  # doctest: +SKIP
...     Forwarder(queue, open_sink("redis://broker/0")).run()
"""

from mpqueue._model.offset import Offset
from mpqueue.forward.forwarder import Forwarder
from mpqueue.forward.record import Record, Source
from mpqueue.forward.sink import (
    RecordRefused,
    Sink,
    SinkChanged,
    SinkError,
    SinkLost,
    SinkRefused,
    SinkUnavailable,
    open_sink,
)

__all__ = [
    "Forwarder",
    "Offset",
    "Record",
    "RecordRefused",
    "Sink",
    "SinkChanged",
    "SinkError",
    "SinkLost",
    "SinkRefused",
    "SinkUnavailable",
    "Source",
    "open_sink",
]
