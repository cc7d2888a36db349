"""Collect the log records of many processes through a queue that survives crashes.

`QueueHandler` puts records into a queue. `QueueListener` passes them to the handlers of one process
and acks each record after it is written. Both subclass their counterparts in `logging.handlers`.
The `mpqueue logd` command is a standalone listener that writes a rotating file.

Records are stored as JSON and are never pickled. See `encode()`.

>>> import logging, mpqueue.logging
>>> handler = mpqueue.logging.QueueHandler("spool", durability="interval")  # doctest: +SKIP
>>> logging.getLogger().addHandler(handler)  # doctest: +SKIP
"""

from mpqueue.logging.handler import QueueHandler
from mpqueue.logging.listener import QueueListener
from mpqueue.logging.record import decode, encode

__all__ = ["QueueHandler", "QueueListener", "decode", "encode"]
