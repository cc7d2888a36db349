"""Create the NATS stream for `forward --create`, and wait until a new stream is ready."""

import asyncio
import json
from contextlib import suppress
from time import monotonic
from typing import Any

from nats.js import api
from nats.js import errors as js_errors

from mpqueue.forward.nats import fast_batch
from mpqueue.forward.nats.errors import NO_LEADER, NO_STREAM, is_from_leader
from mpqueue.forward.sink import SinkRefused, SinkUnavailable

STREAM = "mpq"
"""The name of the stream that --create sets up. All queues share it."""

_TOO_FEW_SERVERS = (10005, 10023)
_NOT_CLUSTERED = 10074
_NAME_IN_USE = 10058
_POLL_S = 0.2


def describe_missing(subject: str, is_former: bool) -> str:
    """Return the error message for a subject that no stream stores.

    `is_former` is true if the subject belongs to a former name or UUID of the queue.
    """
    remedy = "create a stream for it" if is_former else "pass --create to create one"
    return f"no stream matches the subject {subject}; {remedy}"


async def has_stream(js: Any, subject: str) -> bool:
    """Return whether any stream stores `subject`."""
    try:
        await js.find_stream_name_by_subject(subject)
    except js_errors.NotFoundError:
        return False
    return True


async def create_stream(js: Any, replicas: int, version: tuple[int, ...], subject: str) -> str:
    """Create the stream that all queues share, and return its name.

    Fast batches are enabled if the server's `version` supports them. `subject` is the queue's
    subject, and is used only in error messages.
    """
    config = api.StreamConfig(
        name=STREAM, subjects=["mpq.>"], discard=api.DiscardPolicy.NEW, num_replicas=replicas
    )
    if version >= fast_batch.VERSION:  # An older server may reject this setting.
        config.allow_batched = True
    try:
        await js.add_stream(config)
    except js_errors.APIError as error:
        if replicas > 1 and error.err_code in _TOO_FEW_SERVERS:
            raise SinkUnavailable(
                f"cannot create the stream {STREAM} with 3 replicas ({error.description}); "
                "start three servers with JetStream, or create the stream yourself"
            ) from error
        if error.err_code == _NAME_IN_USE:
            await await_leader(js, STREAM)
            if (await js.stream_info(STREAM)).config.subjects == config.subjects:
                return STREAM  # Another queue has just created the stream, with other settings.
            raise SinkRefused(
                f"cannot create the stream {STREAM}, because it exists with other subjects; "
                f"add the subject {subject} to a stream, or create a stream for it"
            ) from error
        if error.err_code != _NOT_CLUSTERED:
            raise
        # The server is not in a cluster after all. A single leaf node also reports a cluster name.
        await create_stream(js, 1, version, subject)
    return STREAM


async def await_leader(js: Any, stream: str) -> None:
    """Wait until a clustered stream has a leader, and raise if the timeout of `js` passes first.

    While another client creates the stream, the cluster already lists it. A request about the
    stream may nevertheless be dropped, be answered with "not found", or be answered by a replica
    that is not the leader.
    """
    client, deadline, ready = js._nc, monotonic() + js._timeout, asyncio.Event()
    if not client._server_info.get("cluster"):
        return
    failure: Exception = TimeoutError()

    async def note_reply(reply: Any) -> None:
        nonlocal failure
        failure, info = SinkUnavailable(NO_LEADER), json.loads(reply.data or b"{}")
        pending = info.get("error", {}).get("err_code") == NO_STREAM
        # Keep waiting if the stream is not found. Any other error ends the wait, and the caller's
        # next request reports that error.
        if is_from_leader(info) if "config" in info else not pending:
            ready.set()

    # All requests share one subscription, so that a late reply on a slow link also counts.
    replies = await client.subscribe(client.new_inbox(), cb=note_reply)
    while not ready.is_set():
        if monotonic() >= deadline:
            raise failure
        await client.publish(f"{api.DEFAULT_PREFIX}.STREAM.INFO.{stream}", reply=replies.subject)
        with suppress(TimeoutError):
            await asyncio.wait_for(ready.wait(), _POLL_S)
    await replies.unsubscribe()
