"""Manage the connection to NATS servers, and detect their restarts."""

import asyncio
import contextlib
import json
import math
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any
from urllib.parse import unquote, urlsplit

from nats import errors
from nats.aio.client import Client as BaseClient

from mpqueue._util import linux
from mpqueue.forward.listed import combine
from mpqueue.forward.nats.errors import FORBIDDEN, NO_GREETING, sink_error
from mpqueue.forward.redaction import Redactor, hosts_with_tokens
from mpqueue.forward.sink import SinkError, SinkRefused, SinkUnavailable
from mpqueue.forward.url import redacted, servers
from mpqueue.forward.watchdog import discard_on_close

_PING = "$SYS.REQ.ACCOUNT.PING.STATZ"  # Any account may ask any server for its id this way.
_PING_INTERVAL_S = 1.0
_CONTACT_NS = 10**9  # A healthy replica answers the leader's heartbeat at this interval.
_LATE_REPLY_S = 0.25
_CANCEL_S = 0.05
_LARGE_RESPONSE = 1 << 14
# How often to try to open a second connection to the same server. A load balancer can choose
# another server for each attempt.
_SECONDARY_ATTEMPTS = 16


class Client(BaseClient):
    """A client that also knows the payload limit of its account or user.

    The server sends that limit in an INFO message after the login, but the base class ignores it.
    """

    _announced_limit = 0
    _secondary: Client | None = None
    attempted: Any = None  # The server of the latest connection attempt.
    # Whether to read stored messages through a second connection, which can be dropped to avoid
    # receiving a large body. See `nats.reads`.
    skips_bodies = False

    @property
    def publish_limit(self) -> int:
        """The size of the largest message that this connection can publish, in bytes."""
        limit = self._announced_limit
        return limit if 0 < limit < self.max_payload else self.max_payload

    @property
    def was_cut_off(self) -> bool:
        """Whether the connection was closed in the middle of a response."""
        return self.is_closed and bool(self._ps.buf)

    async def for_reading(self) -> Client:
        """Return the connection through which to read stored messages.

        That is normally this connection. If `skips_bodies` is set, it is a second connection to the
        same server, provided that one can be opened. See `nats.reads`.
        """
        if self.skips_bodies and (not self._secondary or self._secondary.is_closed):
            self.skips_bodies = await self._open_secondary()
        return self._secondary if self.skips_bodies and self._secondary else self

    async def _open_secondary(self) -> bool:
        """Open a secondary connection to this connection's server, and return True on success.

        A connection to any other server is discarded, because it could have different messages.
        """

        async def ignore(error: Exception) -> None:
            pass

        if (url := self.connected_url) is None:
            raise errors.ConnectionClosedError
        # Pass the login separately, because `url` lacks it if the client learned this server's
        # address from the cluster.
        server: Any = self._current_server
        user, password = server.url_credentials or (None, None)
        login = {"token": user} if password is None else {"user": user, "password": password}
        login["name"] = self.options["name"]
        if self._tls_required:  # One tls:// URL makes the client use TLS for every listed server.
            url = url._replace(scheme="tls")
        timeout_s = self.options["connect_timeout"]
        with contextlib.suppress(SinkError, errors.Error, OSError):
            for _ in range(_SECONDARY_ATTEMPTS):
                self._secondary = other = Client()
                await connect(other, [url.geturl()], timeout_s, ignore, logged_in=False, **login)
                if other._server_info["server_id"] == self._server_info["server_id"]:
                    return True
                await other.drop(timeout_s)
        return False

    async def drop(self, timeout_s: float) -> None:
        """Close this connection and its secondary one without waiting for the server."""
        _abort(self)
        if self.is_connecting:  # During a TLS handshake, close() would wait until the timeout.
            return
        with contextlib.suppress(errors.Error, OSError):
            await asyncio.wait_for(self.close(), timeout_s)
        if self._secondary:
            await self._secondary.drop(timeout_s)

    def explain(self, error: SinkError) -> SinkError:
        """Add a remedy to an error if the server has disconnected during a large response."""
        if self.is_closed and len(self._ps.buf) > _LARGE_RESPONSE:
            error.args = (
                f"{error} while a large message was being read back; if this recurs, allow the "
                "user a second connection or increase write_deadline on the server",
            )
        return error

    def _setup_server_pool(self, connect_url: list[str]) -> None:
        super()._setup_server_pool(connect_url)
        for server in self._server_pool:  # The base class does not percent-decode a login.
            if (user := server.uri.username) is not None:
                password = server.uri.password
                server.url_credentials = unquote(user), password and unquote(password)

    async def _connect_to_server(self, s: Any) -> None:
        self.attempted = s
        await super()._connect_to_server(s)

    async def _process_connect_init(self) -> None:
        await super()._process_connect_init()
        # The base class does not raise if the server closes the connection during the login.
        if not self.is_connected:
            if self._reading_task:
                self._reading_task.cancel()  # The task would try to reconnect in the background.
            raise ConnectionError("the connection was closed during the login")

    def _connect_command(self) -> bytes:
        # The base class calls this method right after the TLS handshake, but does not tell
        # asyncio's stream protocol that the connection now uses TLS. Set the protocol's `_over_ssl`
        # flag here, or asyncio would log a warning at every disconnect.
        transport: Any = self._transport
        with contextlib.suppress(AttributeError):
            transport._io_writer._protocol._over_ssl = self._transport_encrypted
        return super()._connect_command()

    def _process_info(self, info: dict[str, Any], initial_connection: bool = False) -> Any:
        self._announced_limit = info.get("max_payload", self._announced_limit)
        return super()._process_info(info, initial_connection)

    async def _process_op_err(self, e: Exception) -> None:
        # The base class tries to flush unsent messages to the broken socket, and fails. Suppress
        # that error, because this method runs in a background task and asyncio would log a
        # traceback. The sink reports the disconnect itself.
        with contextlib.suppress(OSError):
            await super()._process_op_err(e)


def parse_url(url: str) -> tuple[str, str, list[str]]:
    """Return the sink's name for messages, its address, and the URL of each server."""
    # Accept a comma-separated list of complete URLs, as other NATS tools do.
    urls = re.split(r",\s*(?=(?:nats|tls)://)", url)
    listed = [parts for each in urls for parts in servers(each)]
    address = ",".join(map(redacted, urls))
    if not all(parts.hostname for parts in listed):
        raise ValueError("the URL has no host; use nats://HOST")
    if any(parts.path.strip("/") for parts in listed):
        raise ValueError("a NATS URL cannot have a path; remove the text after the hosts")
    if any(parts.query for parts in listed):
        raise ValueError(
            "a NATS URL cannot have options; remove the text from ? onward, and use tls://HOST for "
            "TLS and TOKEN@HOST for a token"
        )
    with_ports = [
        parts._replace(netloc=parts.netloc if parts.port else f"{parts.netloc}:4222").geturl()
        for parts in listed
    ]
    return Redactor(hosts_with_tokens(url)).redact(address), address, with_ports


def address_of(url: str) -> str:
    """Return the host and port in the URL of one server."""
    return urlsplit(url).netloc.rpartition("@")[2]


async def connect(
    client: Any,
    urls: list[str],
    timeout_s: float,
    on_error: Callable[[Exception], Awaitable[None]],
    logged_in: bool = False,
    **options: Any,
) -> dict[str, SinkError]:
    """Log in to the first server that accepts the login, among `urls` and those they advertise.

    Return a map from the address of each server that failed before that login to its error.

    `on_error` receives the errors that occur after the login. `logged_in` is true if the sink has
    connected before. It determines whether a rejected login is retried (see `listed.combine()`).
    """
    failures: dict[str, SinkError] = {}
    known: set[str] = set()
    attempts = 0

    async def note_error(error: Exception) -> None:
        nonlocal attempts
        if not client.options["allow_reconnect"]:
            await on_error(error)
            return
        _abort(client)
        attempts += 1
        server, silent = client.attempted, isinstance(error, TimeoutError)
        failure = SinkUnavailable(NO_GREETING) if silent else sink_error(error)
        if isinstance(failure, SinkRefused):
            failures[address_of(server.uri.geturl())] = failure
        elif not server.discovered:  # An advertised address may never be reachable from here.
            failures.setdefault(address_of(server.uri.geturl()), failure)
        # The client discards a server after two failures, but adds it again whenever another server
        # advertises it. The client would therefore never give up on a cluster that rejects the
        # login, so stop it after two attempts per known server.
        known.update(url.netloc for url in client.servers)
        if attempts >= 2 * len(known):
            raise errors.NoServersError

    try:
        await client.connect(
            urls,
            dont_randomize=True,
            max_reconnect_attempts=1,
            reconnect_time_wait=0,
            connect_timeout=timeout_s,
            error_cb=note_error,
            **options,
        )
    except errors.NoServersError:
        raise combine(failures, "no NATS server can be reached", logged_in) from None
    # allow_reconnect was set only so that the client would try every server. Turn it off now,
    # because a client that reconnects would continue a batch after losing some of its messages.
    client.options["allow_reconnect"] = False
    return failures


def _abort(client: Any) -> None:
    """Drop the connection, because closing it normally would wait for a stalled server."""
    with contextlib.suppress(AttributeError):  # The client has no connection.
        transport = client._transport._io_writer.transport
        sock = transport.get_extra_info("socket")
        with contextlib.suppress(OSError, ValueError):  # The socket is already closed.
            discard_on_close(sock, enable=linux.unacknowledged_bytes(sock.fileno()) > 0)
        transport.abort()


async def disconnect(client: Any, timeout_s: float) -> None:
    """Close the client, if there is one, and cancel all other tasks of the event loop."""
    if client is not None:
        await client.drop(timeout_s)
    # The client can ignore a cancellation and start another connection attempt, so keep canceling
    # until no task is left.
    while others := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in others:
            task.cancel()
        await asyncio.wait([asyncio.gather(*others, return_exceptions=True)], timeout=_CANCEL_S)
        _abort(client)


def leader_of(stream_info: Any) -> str:
    """Return the name of the stream's leader and the time of its election."""
    cluster = stream_info.get("cluster") or {}
    return f"{cluster.get('leader')} {cluster.get('leader_since')}"


class Servers:
    """Tracks the ids and versions of the servers that store a stream, during one connection.

    A server gets a new id whenever it starts, so a changed id reveals a restart.
    """

    def __init__(self, client: Any, timeout_s: float) -> None:
        self._client = client
        self._timeout_s = timeout_s
        self._reply_timeout_s = timeout_s / 2
        # The names of the stream's replicas. A single server has none.
        self._names: set[str] = set()
        self._leader = ""
        self._replies: dict[str, tuple[str, str]] = {}  # The id and version for each server name.
        # For each replica that is out of contact with the leader, how far it lags behind.
        self._stalled: dict[str, int] = {}
        self._changed = asyncio.Event()
        self._inbox = ""
        self._asked_at = -math.inf
        self._denied = False
        self.group = ""  # The name of the stream's Raft group, if the server reports one.
        self.marker = ""  # The creation time of the restore marker. See `nats.marker`.

    @property
    def ids(self) -> list[str]:
        """The ids of the replicas that have answered, or the id of a single server.

        The leader comes first. A replica that is out of contact with the leader is omitted, because
        it may lack confirmed messages. If that would leave less than a majority, the omitted
        replicas with the least lag are included to make up the difference.
        """
        if not self._names:
            return [self._client._server_info["server_id"] + self.marker]
        names = sorted(
            self._names & self._replies.keys(),
            key=lambda n: (n != self._leader, self._stalled.get(n, -1), n),
        )
        kept = max(len(self._names) // 2 + 1, sum(name not in self._stalled for name in names))
        return [self._replies[name][0] for name in names[:kept]]

    @property
    def version(self) -> tuple[int, ...]:
        """The lowest version among the replicas and the connected server."""
        texts = [self._replies[name][1] for name in self._names & self._replies.keys()]
        texts.append(self._client._server_info["version"])
        return min(tuple(map(int, re.findall(r"\d+", text)[:3])) for text in texts)

    def track_restarts(self, before: Mapping[str, Any], seq: int) -> tuple[list[int], Any]:
        """Detect restarted replicas, and return where to check the leader for lost messages.

        A replica can lose the messages that it stored just before it went down. For each restart,
        this method therefore saves the sequence number that the stream had reached when the replica
        went down. Messages can be read only from the leader, so the numbers for a replica are kept
        until it becomes the leader.

        `seq` is the stream sequence number of the last confirmed message. Return the numbers that
        were saved for the current leader, and the value to pass as `before` in the next call. That
        value maps each replica's name to its server id, the number at which it went down (0 while
        it is up), and the numbers saved for its restarts.
        """
        due, after = [], {}
        for name in sorted(self._names):
            known, down_at, restarts = before.get(name, ("", 0, []))
            current = self._replies.get(name, (known,))[0]
            if known not in ("", current):
                restarts = sorted({*restarts, down_at or seq})
            if name == self._leader:
                due, restarts = restarts, []
            after[name] = current, 0 if current in self.ids else down_at or seq, restarts
        return due, after

    def has_too_few_survivors(self, before: Mapping[str, Any]) -> bool:
        """Return whether a stream has five replicas, of which three or more may have restarted.

        Three replicas can confirm a message that the other two never received. A receipt has room
        for only three server ids, so the current ids are compared with those in `before`, which
        `track_restarts()` returned at the last check.
        """
        survivors = {known for known, down_at, _ in before.values() if not down_at} & {*self.ids}
        return min(len(before), len(self._names)) >= 5 and len(survivors) < 3

    @property
    def leader(self) -> str:
        """The name of the stream's leader, or "" for a single server."""
        return self._leader

    @property
    def leader_id(self) -> str | None:
        """The id of the server that answers reads, or None if it has not reported its id."""
        return self.ids[0] if not self._names or self._leader in self._replies else None

    def is_remote(self, cluster: Any) -> bool:
        """Return whether the stream is in a cluster, or on a server other than the connected one.

        `cluster` is the cluster field of the stream's description. That field can be present even
        without a cluster. A single server reports itself as the leader, and a leaf node also uses
        its own name as the cluster name. The result is therefore False if the field is absent or
        names only the connected server.
        """
        own = self._client._server_info.get("server_name")
        return bool(cluster and {cluster.name, cluster.leader} - {None, "", own})

    async def refresh(self, cluster: Any) -> None:
        """Ask the stream's replicas for their server ids.

        `cluster` is the cluster field of the stream's description. If it is None, do nothing.

        If there are new replicas, as in the first call, wait for a majority to answer, and then
        briefly for the others. The ids of those others are needed after a failover. The former
        leader may then be down, and the sink can rule out a loss only if two other replicas still
        have their saved ids.

        If there are no new replicas, repeat the request at most once a second, without waiting.
        This keeps the ids current while the replicas are restarted one by one.
        """
        if cluster is None:
            return
        self._leader, replicas = cluster.leader, cluster.replicas or ()
        self.group = cluster.raft_group or ""
        before, self._names = self._names, {cluster.leader, *(each.name for each in replicas)}
        self._stalled = {
            each.name: each.lag or 0
            for each in replicas
            if not (each.current or 0 < (each.active or 0) < _CONTACT_NS)
        }
        added = self._names - before
        if self._denied or (not added and time.monotonic() - self._asked_at < _PING_INTERVAL_S):
            return
        self._asked_at = time.monotonic()
        if not self._inbox:
            self._inbox = self._client.new_inbox()
            await self._client.subscribe(self._inbox, cb=self._note_reply)
        # Ask each replica separately, instead of broadcasting one request. A server that has a
        # system account and has reloaded its configuration forwards only the first reply to a
        # request.
        for name in sorted(self._names):
            body = json.dumps({"server_name": name, "exact_match": True, "include_unused": True})
            await self._client.publish(_PING, body.encode(), reply=self._inbox)
        if added:
            await self._await_replies(len(self._names) // 2 + 1)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.await_all(), _LATE_REPLY_S)

    async def await_all(self) -> None:
        """Wait up to half the timeout until every replica has reported its server id."""
        await self._await_replies(len(self._names))

    def check_answered(self) -> None:
        """Raise unless the leader and a majority of the replicas have reported their ids."""
        if self._names and self._leader not in self._replies:
            raise (SinkRefused if self._denied else SinkUnavailable)(
                "the stream's leader did not report its server id, so a restart of the cluster "
                f"would go unnoticed; permit the user to publish to {_PING}, or pass --allow-weak"
            )
        # Require answers from a majority. A replica without a known id counts as restarted, so slow
        # answers would otherwise make the sink suspect a loss.
        silent = self._names - self._replies.keys()
        if silent and 2 * len(silent) >= len(self._names):
            raise SinkUnavailable(
                f"the replica {min(silent)} did not report its id; check that a majority of the "
                "stream's replicas are running and can reach each other"
            )

    def note_denial(self, error: Exception) -> bool:
        """Return whether `error` says that the user may not ask for server ids.

        If so, this object stops asking for them.
        """
        text = str(error).lower()
        denied = FORBIDDEN in text and _PING.lower() in text
        self._denied |= denied
        self._changed.set()
        return denied

    async def _await_replies(self, wanted: int) -> None:
        """Wait up to half the timeout until `wanted` replicas, including the leader, send ids."""

        async def wait() -> None:
            while self._names and not self._denied:
                answered = self._names & self._replies.keys()
                if len(answered) >= wanted and self._leader in answered:
                    return
                self._changed.clear()
                await self._changed.wait()

        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(wait(), self._reply_timeout_s)

    async def _note_reply(self, message: Any) -> None:
        if message.data:
            server = json.loads(message.data)["server"]
            self._replies[server["name"]] = server["id"], server["ver"]
        else:  # No server listens for the request.
            self._denied = True
        self._changed.set()
