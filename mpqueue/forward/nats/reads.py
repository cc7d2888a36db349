"""Request stored messages from the leader of a NATS stream.

The sink needs only a message's headers, but the server always sends the body too. The server also
disconnects a client that cannot receive a response within its `write_deadline`. After such a
disconnect, the sink reads through a *secondary connection*, which it drops if a body takes too long
to arrive. The subject, sequence number and headers precede the body in a response. The message's
timestamp follows the body, and so is unknown if the connection is dropped.

The sink does not use a NATS consumer with `headers_only` to avoid the bodies. Such a consumer needs
more permissions, conflicts with the readers of a `workqueue` stream, and may read from a replica
other than the leader.
"""

import asyncio
import json
from contextlib import suppress
from typing import Any

from nats import errors
from nats.js import api
from nats.js import errors as js_errors

from mpqueue.forward.nats.timeout import unless_stalled

# If a group of requests is still incomplete after _BODY_WAIT_S, and the response in transit exceeds
# _LARGE_RESPONSE bytes, the sink keeps that response's headers and drops the secondary connection.
_LARGE_RESPONSE, _BODY_WAIT_S = 1 << 16, 1.0


class Requests:
    """Sends groups of requests for messages, one group at a time.

    This class avoids the client's `request()`, which creates a task and a random reply subject for
    each request. That overhead would take most of the time when many messages are read.
    """

    def __init__(self, client: Any, stream: str, timeout_s: float) -> None:
        self.client, self._address = client, f"$JS.API.STREAM.MSG.GET.{stream}"
        self.size = 0  # The total size of the responses to the last group, in bytes.
        self._timeout_s = timeout_s
        self._subscriber: Any = None
        self._inbox = self._prefix = ""
        self._group = self._wanted = 0
        self._replies: dict[int, bytes] = {}
        self._answered = asyncio.Event()

    async def fetch(self, requests: dict[int, bytes]) -> dict[int, Any]:
        """Send the values of `requests`, and return the responses under the same keys.

        Each response is a raw message, or None if no message matches the request. On a slow link,
        the result can omit any key except the first.
        """
        first, client = next(iter(requests)), await self.client.for_reading()
        await unless_stalled(client, self._exchange(client, requests), self._timeout_s)
        if first in self._replies:
            return {key: _parse(data) for key, data in self._replies.items()}
        if len(requests) == 1:
            raise errors.ConnectionClosedError
        # The connection was closed before the first request was answered. The server can respond in
        # any order, so repeat that request alone.
        return await self.fetch({first: requests[first]})

    async def _exchange(self, client: Any, requests: dict[int, bytes]) -> None:
        if client is not self._subscriber:
            self._subscriber, self._inbox = client, client.new_inbox()
            await client.subscribe(f"{self._inbox}.*.*", cb=self._note_reply)
        self._group += 1
        self._prefix = prefix = f"{self._inbox}.{self._group}."
        self._replies, self._wanted, self.size = {}, len(requests), 0
        self._answered.clear()
        for key, body in requests.items():
            await client.publish(self._address, body, reply=f"{prefix}{key}")
        await (self._answered.wait() if client is self.client else self._await_headers(client))

    async def _await_headers(self, client: Any) -> None:
        """Wait for the responses on the secondary connection, except for a large body.

        If a large response is still arriving after _BODY_WAIT_S, keep the part before its body,
        which has the headers, and drop the connection.
        """
        parser = client._ps
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_BODY_WAIT_S):
                    await self._answered.wait()
                    return
            head, in_body, _ = bytes(parser.buf).partition(b',"data":"')
            if in_body and (client.is_closed or parser.needed > _LARGE_RESPONSE):
                self._store(parser.msg_arg["subject"].decode(), head + b"}}", parser.needed)
                await client.drop(self._timeout_s)
            if client.is_closed:
                return

    async def _note_reply(self, reply: Any) -> None:
        self._store(reply.subject, reply.data, len(reply.data))

    def _store(self, subject: str, data: bytes, size: int) -> None:
        if subject.startswith(self._prefix):  # Ignore replies to earlier groups of requests.
            self._replies.setdefault(int(subject.removeprefix(self._prefix)), data)
            self.size += size
            if len(self._replies) == self._wanted:
                self._answered.set()


def _parse(data: bytes) -> Any:
    if not data:  # The status "no responders" has no body.
        raise js_errors.ServiceUnavailableError
    if "error" in (response := json.loads(data.decode())):
        with suppress(js_errors.NotFoundError):
            raise js_errors.APIError.from_error(response["error"])
        return None
    return response["message"]


def parse_info(raw: Any) -> Any:
    """Parse a copy of a stream's description, because the client modifies what it parses."""
    copies = {name: dict(part) for name, part in raw.items() if isinstance(part, dict)}
    return api.StreamInfo.from_response(raw | copies)
