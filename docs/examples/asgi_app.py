"""An ASGI application that queues each request body and responds with 200 once it is on disk.

    MPQUEUE_PATH=spool uvicorn --workers 4 asgi_app:app

The event loop serves other requests while a put waits for the disk. Concurrent puts share a flush.
"""

import os
from collections.abc import Awaitable, Callable
from typing import Any

import mpqueue
from mpqueue.aio import AsyncQueue

handle = mpqueue.Queue(os.environ.get("MPQUEUE_PATH", "spool"))  # forked workers may inherit it
queue: AsyncQueue  # created at startup in each worker's event loop

Receive = Callable[[], Awaitable[dict[str, Any]]]
Send = Callable[[dict[str, Any]], Awaitable[None]]


async def app(scope: dict[str, Any], receive: Receive, send: Send) -> None:
    """Queue the request body and respond with its sequence number."""
    if scope["type"] == "lifespan":
        await _lifespan(receive, send)
    elif scope["type"] == "http":
        await _accept(receive, send)


async def _lifespan(receive: Receive, send: Send) -> None:
    global queue
    await receive()
    queue = AsyncQueue(handle)
    await send({"type": "lifespan.startup.complete"})
    await receive()
    await queue.close()
    await send({"type": "lifespan.shutdown.complete"})


async def _accept(receive: Receive, send: Send) -> None:
    body = b""
    more = True
    while more:
        message = await receive()
        if message["type"] == "http.disconnect":
            return  # do not queue an incomplete body
        body += message.get("body", b"")
        more = message.get("more_body", False)
    try:
        seq = await queue.put(body, timeout=0)
    except mpqueue.Full:
        await _respond(send, 503, b"full\n")
    else:
        await _respond(send, 200, b"%d\n" % seq)


async def _respond(send: Send, status: int, body: bytes) -> None:
    headers = [(b"content-type", b"text/plain"), (b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})
