"""Check that the servers in a URL belong to one NATS deployment.

Unrelated clusters can have the same name, and a cluster has no other identifier. The check
therefore also logs in to each server, and compares the streams that store the queue's subject.
"""

import asyncio
import contextlib
import json
import math
import random
import time
from collections.abc import Awaitable, Callable
from itertools import compress
from typing import Any
from urllib.parse import urlsplit

from nats import errors
from nats.js import api
from nats.js import errors as js_errors

from mpqueue.forward.listed import Reporter
from mpqueue.forward.nats.errors import NO_GREETING, check_leader, sink_error
from mpqueue.forward.nats.servers import Client, address_of, connect
from mpqueue.forward.sink import SinkError, SinkRefused, SinkUnavailable

# A server that takes longer than this to answer counts as slow. A new connection does not wait for
# a slow server unless no other one answers.
_PROMPT_S = 1.0
_RETRY_S = 2.0  # The interval between attempts to compare a server that has not answered.

_OnError = Callable[[Exception], Awaitable[None]]


class Topology:
    """Checks that all servers in the sink's URL belong to the connected server's cluster.

    The comparison with a server that is down is retried later.
    """

    def __init__(
        self, urls: list[str], timeout_s: float, name: str, warn: Callable[[str], object]
    ) -> None:
        self._urls, self._timeout_s = urls, timeout_s
        self._reporter = Reporter(",".join(urls), name, warn)
        self._logged_in = False
        # For each URL whose latest comparison with the connected server failed, the error.
        self._failures: dict[str, SinkError] = {}
        self._related: set[str] = set()  # The ids of the servers known to be in one deployment.
        self._slow: set[str] = set()
        self._probes: dict[str, asyncio.Task[None]] = {}
        # For each URL that has not yet been compared with the connected server, the `monotonic()`
        # time of the next attempt.
        self._due: dict[str, float] = {}
        # The URLs whose comparison the next call of `check()` waits for.
        self._awaited: set[str] = set()
        self._conflict = ""

    async def connect(self, client: Any, subject: str, on_error: _OnError, **options: Any) -> None:
        """Log in to one listed server, and check that the other responsive ones share its cluster.

        The servers that answer promptly are tried first, because an attempt to connect to an
        unreachable server takes the whole timeout.
        """
        self._client, self._subject, self._probes, self._conflict = client, subject, {}, ""
        self._failures = {}
        urls, live = random.sample(self._urls, len(self._urls)), set[str]()
        if len(urls) > 1:
            prompt = [url for url in urls if url not in self._slow]
            live = await self._responsive(prompt) or await self._responsive(list(self._slow))
        urls.sort(key=lambda url: url not in live)
        began = time.monotonic()
        options["name"] = subject
        await connect(client, urls, self._timeout_s, on_error, self._logged_in, **options)
        self._logged_in = True
        # Set how long `check()` waits for the comparisons with the other servers. Wait longer on a
        # slow link, because a comparison takes several times as long as a login.
        self._wait_s = max(_PROMPT_S, min(8 * (time.monotonic() - began), self._timeout_s))
        if (connected := client.connected_url) is None:
            raise errors.ConnectionClosedError
        self._own, self._place = dict(client._server_info), address_of(connected.geturl())
        if self._own["server_id"] not in self._related:
            self._related = {self._own["server_id"]}
        self._due = {url: 0.0 for url in urls if len(urls) > 1 and address_of(url) != self._place}
        self._failures = {url: each for url, each in self._failures.items() if url in self._due}
        self._awaited, self._slow = live, self._slow & self._due.keys()
        await self.check()

    async def check(self) -> None:
        """Raise SinkRefused if a listed server has turned out to belong to another deployment."""
        for url, due in self._due.items():
            if due <= time.monotonic():
                self._due[url] = math.inf
                self._probes[url] = asyncio.create_task(self._probe(url))
        awaited, self._awaited = self._awaited & self._due.keys(), set()
        if awaited:
            await asyncio.wait([self._probes[url] for url in awaited], timeout=self._wait_s)
        if self._conflict:
            # The conflict can be false: two URLs may lead to one server that has just restarted
            # with a new id. The restart would have broken this connection, so test the connection
            # first. If flush() raises, the forwarder retries.
            await self._client.flush(self._timeout_s)
            raise SinkRefused(
                f"the servers in the URL are not in one cluster ({self._conflict}), so the items "
                "could be split between them; list only one server, or the servers of one cluster"
            )

    def report(self) -> tuple[str, ...]:
        """Return a phrase for `forward --check` about each server not known to be in the cluster.

        Also warn if one of those servers rejects the login.
        """
        describe, failures = self._reporter.describe, self._failures
        return tuple(
            describe("belongs to the same cluster", address_of(url), failures.get(url))
            for url in self._urls
            if url in self._due or url in failures
        )

    async def _responsive(self, urls: list[str]) -> set[str]:
        """Return those of `urls` whose servers send their INFO message within _PROMPT_S."""

        async def greets(url: str) -> bool:
            began = time.monotonic()
            try:
                await _greeting(url, _PROMPT_S)
            except SinkUnavailable as error:
                if time.monotonic() - began >= _PROMPT_S / 2:
                    self._slow.add(url)
                else:
                    self._failures[url] = error
                return False
            return True

        return set(compress(urls, await asyncio.gather(*map(greets, urls))))

    async def _probe(self, url: str) -> None:
        began = time.monotonic()
        timer = asyncio.get_running_loop().call_later(_PROMPT_S, self._slow.add, url)
        try:
            await self._compare(url)
            self._failures.pop(url, None)
        except (SinkError, errors.Error, OSError) as error:
            self._failures[url] = error if isinstance(error, SinkError) else sink_error(error)
        finally:
            timer.cancel()
        if url not in self._due or time.monotonic() - began < _PROMPT_S:
            self._slow.discard(url)
        if url in self._due:
            self._due[url] = 0.0 if url in self._awaited else time.monotonic() + _RETRY_S

    async def _compare(self, url: str) -> None:
        """Check that the server at `url` has the same cluster and stream as the connected server.

        Record a mismatch in `_conflict`. Remove `url` from `_due` unless the check must be redone.
        Raise an error if the server is unreachable or rejects the login.
        """
        info = await _greeting(url, self._timeout_s)
        refusal: SinkError | None = None
        key = "cluster" if self._own.get("cluster") else "server_id"
        if info.get(key) != self._own[key]:
            self._conflict = (
                f"{self._place} is {_role(self._own)}, and {address_of(url)} is {_role(info)}"
            )
        elif info["server_id"] not in self._related:
            # One tls:// URL makes the client use TLS for every listed server.
            secure = "tls:" + url.partition(":")[2] if self._client._tls_required else url
            before, other = await self._stream_on(self._client), Client()
            try:
                # If this server rejects the login, the client may log in to another server of the
                # cluster instead. The rejection is then in `failures`.
                failures = await connect(other, [secure], self._timeout_s, _ignore)
                if isinstance(failure := failures.get(address_of(url)), SinkRefused):
                    refusal = failure
                found = await self._stream_on(other)
            except SinkRefused:  # The server rejects the login, so it cannot receive any items.
                del self._due[url]
                raise
            finally:
                await other.drop(self._timeout_s)
            if found == before is None:
                self._awaited.add(url)  # Compare again after the sink has created the stream.
                return
            if found == before:
                if not refusal:  # After a rejected login, the next connection must try it again.
                    self._related.add(info["server_id"])
            elif before == await self._stream_on(self._client):
                self._conflict = (
                    f"{self._place} and {address_of(url)} are in different clusters named "
                    f"{info[key]}, which do not share a stream for the subject {self._subject}"
                )
            else:  # The stream was created or replaced during the comparison.
                self._awaited.add(url)
                return
        del self._due[url]
        if refusal:
            raise refusal

    async def _stream_on(self, client: Any) -> object:
        """Return a value that identifies the subject's stream, or None if there is no stream."""
        js = client.jetstream(timeout=self._timeout_s)
        try:
            name = await js.find_stream_name_by_subject(self._subject)
        except js_errors.NotFoundError:
            return None
        subject = f"{api.DEFAULT_PREFIX}.STREAM.INFO.{name}"
        check_leader(response := await js._api_request(subject, timeout=self._timeout_s))
        # Include the Raft group, because a stream that was restored from another cluster's snapshot
        # can have the same name and creation time as the original.
        return name, response["created"], (response.get("cluster") or {}).get("raft_group")


async def _greeting(url: str, timeout_s: float) -> Any:
    """Return the server's INFO message. Raise SinkUnavailable if it does not arrive in time."""
    parts = urlsplit(url)
    try:
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(parts.hostname, parts.port)
            with contextlib.closing(writer):
                # The server sends its INFO line in plaintext, before it requires a login.
                line = await reader.readline()
        if line.startswith(b"INFO {") and (info := json.loads(line[5:])):
            return info
    except TimeoutError:
        raise SinkUnavailable(NO_GREETING) from None
    except OSError as error:
        raise sink_error(error) from None
    except ValueError:
        pass
    raise SinkUnavailable("the server sent no NATS greeting; check the URL's port")


async def _ignore(error: Exception) -> None:
    pass


def _role(info: Any) -> str:
    return f"in the cluster {info['cluster']}" if info.get("cluster") else "a standalone server"
