"""The optional checks of the NATS sink, which the NATS user may lack permission to run."""

import asyncio
import contextlib
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from nats.js.errors import APIError, NotFoundError, ServiceUnavailableError

from mpqueue.forward.nats import marker
from mpqueue.forward.nats.errors import FORBIDDEN
from mpqueue.forward.sink import SinkRefused, SinkUnavailable

_ACCOUNT, _CONSUMERS, _CREATE = "$JS.API.INFO", "CONSUMER.LIST", "CONSUMER.DURABLE.CREATE"
# How long a routine check waits for the list of NATS consumers. If a consumer is offline, the
# server takes longer than this to send the list.
_CONSUMER_WAIT_S = 2.0
_REWINDS_CONSUMERS = 2, 15


class OptionalChecks:
    """The requests on one connection that the NATS user may lack permission to make.

    They list the consumers, create the restore marker and read the account's storage limit.
    `request` is a function that sends a JetStream API request about the stream.
    """

    def __init__(self, request: Callable[..., Awaitable[Any]]) -> None:
        self._request = request
        self._denials: dict[str, asyncio.Event] = defaultdict(asyncio.Event)
        self._unlimited = False

    def note_denial(self, error: Exception) -> bool:
        """Return whether `error` denies permission for an optional request.

        If it does, `_unless_denied()` stops waiting for the response to that request.
        """
        text = str(error).lower()
        for name, denial in self._denials.items():
            if FORBIDDEN in text and name.lower() in text:
                denial.set()
                return True
        return False

    async def check_consumers(
        self, version: tuple[int, ...], *, clustered: bool, allow_weak: bool
    ) -> tuple[str, ...]:
        """Raise SinkRefused if a NATS consumer is beyond the stream's end, as after a rollback.

        Such a consumer would skip new messages. Unless `allow_weak` is true, also raise SinkRefused
        if the consumers cannot be listed. Return a phrase for `forward --check` if an offline
        consumer has prevented the check, or else ().

        The stream's last sequence number is read after the consumers' positions. Messages that
        arrive in between therefore cannot make a consumer seem to be beyond the end. In a cluster,
        however, a new or deposed leader can report an outdated number. There, a consumer beyond the
        end causes SinkUnavailable instead, so that the check is repeated.
        """
        # An offline consumer delays the list of consumers, but should not stop forwarding to a
        # working cluster. Therefore skip the check if the list does not arrive promptly. Do so only
        # with NATS 2.15 or later, which after a crash moves back any consumer that is beyond the
        # stream's end.
        wait = _CONSUMER_WAIT_S if clustered and version >= _REWINDS_CONSUMERS else None
        try:
            found = await asyncio.wait_for(self._unless_denied(_CONSUMERS, self._list_all), wait)
        except TimeoutError:
            if wait:
                return ("whether a consumer would skip new messages, because one is offline",)
            raise
        if not (found or allow_weak):
            raise SinkRefused(
                "cannot check whether a consumer would skip new messages after a power cut; "
                f"permit the user to publish to $JS.API.{_CONSUMERS}.*, or pass --allow-weak"
            )
        end = (await self._request("STREAM.INFO"))["state"]["last_seq"]
        for each in found.get("consumers") or ():
            # A consumer without deliveries may be beyond the end on purpose (`opt_start_seq`).
            waits = not each["delivered"]["consumer_seq"] and each["config"].get("opt_start_seq")
            if each["delivered"]["stream_seq"] > end and not waits:
                raise (SinkUnavailable if clustered else SinkRefused)(
                    f"the stream ends at message {end}, but its consumer {each['name']} is at "
                    f"message {each['delivered']['stream_seq']}, so it would skip new messages; "
                    f"{'if this error persists, ' if clustered else ''}delete that consumer and "
                    "create it again"
                )
        return ()

    async def list_consumers(self, required: bool) -> Any:
        """Return the descriptions of all consumers, or () if the user may not list them.

        If a consumer does not respond promptly and `required` is false, return None.
        """
        if not required:
            with contextlib.suppress(TimeoutError, SinkUnavailable, APIError):
                return await asyncio.wait_for(self.list_consumers(True), _CONSUMER_WAIT_S)
            return None
        found = await self._unless_denied(_CONSUMERS, self._list_all)
        if found.get("missing"):
            raise SinkUnavailable(
                f"the NATS consumer {found['missing'][0]} does not respond, so it is not known "
                "whether removed messages were processed; start its server or delete the consumer"
            )
        return found.get("consumers") or ()

    async def ensure_marker(self, settings: Any, version: tuple[int, ...], allow_weak: bool) -> str:
        """Create the restore marker unless it exists, and return its creation time.

        If the marker cannot be created, raise SinkRefused, or return "" if `allow_weak` is true.
        """
        stream, config = settings["name"], marker.config_for(settings, version)
        cause = f"the user has no permission to publish to $JS.API.{_CREATE}.{stream}.{marker.NAME}"
        listed = (await self._unless_denied(_CONSUMERS, self._list_all)).get("consumers") or ()
        found = next((each for each in listed if each["name"] == marker.NAME), None)
        create = partial(self._request, _CREATE, consumer=marker.NAME, stream_name=stream)
        try:
            if (settings.get("consumer_limits") or {}).get("inactive_threshold"):
                # A new marker would expire, and each expiry would be mistaken for a restore.
                cause = "the stream's consumer_limits has an inactive_threshold"
            elif settings["max_consumers"] == 1:
                cause = "max_consumers is 1, so no reader could have a consumer"
            elif not found:  # The request is idempotent, so several forwarders can send it at once.
                found = await self._unless_denied(_CREATE, partial(create, config=config))
        except NotFoundError, ServiceUnavailableError:
            raise
        except APIError as error:
            cause = str(error.description)
        if found and found["config"].get("mem_storage"):
            return str(found["created"])
        if allow_weak:
            return ""
        if found:
            problem = "is stored on disk instead of in memory; delete that consumer"
        else:
            problem = f"cannot be created ({cause}); allow its creation"
        raise SinkRefused(
            f"a restore of the stream {stream} could go unnoticed, because the NATS consumer "
            f"{marker.NAME} {problem}, use a stream with only the queue's subject, or pass "
            "--allow-weak"
        )

    async def free_bytes(self, js: Any, replicas: int) -> float:
        """Return how many more bytes of messages the account can store, or infinity."""
        if self._unlimited:
            return math.inf
        found = await self._account(js)
        found = found.get("tiers", {}).get(f"R{replicas}", found)
        limit = found.get("limits", {}).get("max_storage", -1)
        self._unlimited = limit <= 0
        return math.inf if self._unlimited else (limit - found["storage"]) / replicas

    async def _account(self, js: Any) -> Any:
        return await self._unless_denied(
            _ACCOUNT, lambda: js._api_request(_ACCOUNT, timeout=js._timeout)
        )

    async def _list_all(self) -> Any:
        """List the consumers. The server describes at most 256 in each response."""
        found = await self._request(_CONSUMERS)
        for offset in range(found["limit"], found["total"], found["limit"] or 1):
            page = await self._request(_CONSUMERS, offset=offset)
            for key in "consumers", "missing":
                found[key] = (found.get(key) or []) + (page.get(key) or [])
        return found

    async def _unless_denied(self, name: str, send: Callable[[], Awaitable[Any]]) -> Any:
        """Return the result of `send()`, or {} if the user may not make the request `name`.

        The server does not answer a forbidden request, but sends a separate permission error.
        `note_denial()` receives that error and ends the wait.
        """
        if self._denials[name].is_set():
            return {}
        response = asyncio.ensure_future(send())
        denial = asyncio.ensure_future(self._denials[name].wait())
        try:
            await asyncio.wait([response, denial], return_when=asyncio.FIRST_COMPLETED)
            return response.result() if response.done() else {}
        finally:
            response.cancel()
            denial.cancel()
