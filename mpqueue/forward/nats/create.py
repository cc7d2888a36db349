"""Create the NATS stream for `forward --create`."""

from __future__ import annotations

from typing import Any

from nats.js import api
from nats.js import errors as js_errors

from mpqueue.forward.nats.retention import BATCH_OWNER
from mpqueue.forward.sink import SinkUnavailable

STREAM = "mpq"
"""The name of the stream that --create sets up. All queues share it."""

_TOO_FEW_SERVERS = (10005, 10023)
_NOT_CLUSTERED = 10074
_NAME_IN_USE = 10058


async def create_stream(js: Any, replicas: int, version: tuple[int, ...], subject: str) -> str:
    """Create the shared stream and return its name. Only `subject` may receive atomic batches."""
    config = api.StreamConfig(
        name=STREAM, subjects=["mpq.>"], discard=api.DiscardPolicy.NEW, num_replicas=replicas
    )
    if version >= (2, 12):  # An older server may reject these settings.
        config.allow_atomic, config.metadata = True, {BATCH_OWNER: subject}
    try:
        await js.add_stream(config)
    except js_errors.APIError as error:
        if replicas > 1 and error.err_code in _TOO_FEW_SERVERS:
            raise SinkUnavailable(
                f"cannot create the stream {STREAM} with 3 replicas ({error.description}); "
                "start three servers with JetStream, or create the stream yourself"
            ) from error
        name_in_use = error.err_code == _NAME_IN_USE
        if name_in_use and (await js.stream_info(STREAM)).config.subjects == config.subjects:
            return STREAM  # Another queue has just created the stream, with other metadata.
        if error.err_code != _NOT_CLUSTERED:
            raise
        # The server is not in a cluster after all. A single leaf node also reports a cluster name.
        await create_stream(js, 1, version, subject)
    return STREAM
