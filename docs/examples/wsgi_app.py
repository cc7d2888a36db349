"""A WSGI application that queues each request body and responds with 200 once it is on disk.

    MPQUEUE_PATH=spool gunicorn --workers 4 wsgi_app:app

The queue is opened at import time. With `preload_app`, the workers inherit the master's handle.
Otherwise each worker opens its own. Neither case needs a server hook.
"""

import os
from collections.abc import Callable, Iterable
from typing import Any

import mpqueue

queue = mpqueue.Queue(os.environ.get("MPQUEUE_PATH", "spool"))


def app(environ: dict[str, Any], start_response: Callable[..., object]) -> Iterable[bytes]:
    """Queue the request body and respond with its sequence number."""
    if not environ.get("CONTENT_LENGTH"):
        return _respond(start_response, "411 Length Required", b"missing Content-Length\n")
    length = int(environ["CONTENT_LENGTH"])
    body = environ["wsgi.input"].read(length)
    if len(body) < length:
        return _respond(start_response, "400 Bad Request", b"incomplete body\n")
    try:
        # Waiting for free space would block the worker, so ask the client to retry instead.
        seq = queue.put_nowait(body)
    except mpqueue.Full:
        return _respond(start_response, "503 Service Unavailable", b"full\n", ("Retry-After", "1"))
    return _respond(start_response, "200 OK", b"%d\n" % seq)


def _respond(
    start_response: Callable[..., object], status: str, body: bytes, *headers: tuple[str, str]
) -> Iterable[bytes]:
    plain = [("Content-Type", "text/plain"), ("Content-Length", str(len(body)))]
    start_response(status, [*plain, *headers])
    return [body]
