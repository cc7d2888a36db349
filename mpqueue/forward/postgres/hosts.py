"""Check the replication of a PostgreSQL cluster, and detect that it has two primaries.

A former primary that was not stopped, or that has restarted, accepts writes that are discarded when
it rejoins. The sink cannot simply choose the most recently promoted server, because a standby can
be promoted by mistake. The sink therefore waits until only one server accepts writes.

The sink also waits while a server in the URL belongs to another cluster. For example, a reinstalled
host has its own cluster until it is made a standby.
"""

import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing, suppress
from itertools import pairwise
from typing import Any, NamedTuple

import psycopg
from psycopg import waiting
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from mpqueue._util.plural import count
from mpqueue.forward.background import Peers
from mpqueue.forward.listed import Reporter
from mpqueue.forward.postgres.connection_errors import combine_hosts, host_error, is_read_only
from mpqueue.forward.sink import ASYNC_FAILOVER, REPLICA_SETTINGS, SinkChanged, SinkUnavailable
from mpqueue.forward.watchdog import Watchdog

# Logging in takes longer than writing a batch, so the checks for a second primary reuse their
# session to each standby. A session is replaced after this many seconds, because the standby's host
# name may by then refer to another server.
_KEEP_SESSION_S = 4.0
# The processes that serve replication clients other than standbys: logical subscribers, base
# backups, and archivers such as pg_receivewal, which store the write-ahead log but never replay it.
_OTHER_CLIENTS = (
    "(SELECT pid FROM pg_stat_replication LEFT JOIN pg_replication_slots ON active_pid = pid WHERE "
    "slot_type = 'logical' OR state = 'backup' OR (write_lsn IS NOT NULL AND replay_lsn IS NULL))"
)
_STANDBYS = f"pg_stat_replication WHERE pid NOT IN {_OTHER_CLIENTS}"
_STANDBY_SLOTS = (
    "pg_replication_slots WHERE slot_type = 'physical' "
    f"AND coalesce(active_pid, 0) NOT IN {_OTHER_CLIENTS}"
)


class Server(NamedTuple):
    """A running server. `cluster` and `started` identify it, whichever address leads to it."""

    address: str
    cluster: str  # The cluster's system identifier, or "" if this user cannot read it.
    started: object
    hostaddr: str  # Distinguishes servers that the URL lists under one name and port.
    read_only: bool = False


def find_rollback_risk(session: Any, expects_standby: bool) -> str:
    """Return a phrase that says how the server could lose its newest commits, such as a failover.

    Return "" if replication is synchronous. Also return "" if the server has no standby and
    `expects_standby` is false.
    """
    try:
        found = session.execute(
            "SELECT 1 WHERE (current_setting('synchronous_standby_names') = '' "
            "OR current_setting('synchronous_commit') IN ('local', 'off')) "
            f"AND (EXISTS (SELECT FROM {_STANDBYS} UNION ALL SELECT FROM {_STANDBY_SLOTS}) OR %s)",
            [expects_standby],
        )
    except psycopg.ProgrammingError, psycopg.NotSupportedError:
        return "a failover, because the replication status cannot be read"
    return ASYNC_FAILOVER if found.rowcount else ""


def await_standbys(session: Any, seconds: float, listed: int) -> str:
    """Wait for the standbys to catch up. Return "", or the reason why one may be behind.

    The reason completes the sentence "the newest items may not survive a failover, because ...".
    `listed` is the number of hosts in the URL other than the primary.
    """
    deadline = time.monotonic() + seconds
    (target,) = session.execute("SELECT pg_current_wal_flush_lsn() - '0/0'").fetchone()
    while True:
        connected, visible, current = session.execute(
            "SELECT count(*), count(state), count(*) FILTER (WHERE flush_lsn - '0/0' >= %s) "
            f"FROM {_STANDBYS}",
            [target],
        ).fetchone()
        if not connected:
            return "no standby is connected"
        if not visible:
            return "this user needs the role pg_monitor to check the standbys"
        if current == connected < listed:
            return f"the URL lists {listed} standbys, but the primary replicates to {connected}"
        if current == connected:
            unused = f"SELECT FROM {_STANDBY_SLOTS} AND NOT active AND restart_lsn IS NOT NULL"
            if slots := session.execute(unused).rowcount:
                return f"no standby is connected to {count(slots, 'replication slot')}"
            return ""
        if time.monotonic() >= deadline:
            return f"{count(connected - current, 'standby')} did not confirm them"
        time.sleep(0.002)


def read_timeline(session: Any) -> int:
    """Return the server's timeline, which every promotion increases, or 0 if it is unknown."""
    unavailable = psycopg.errors.ObjectNotInPrerequisiteState
    with suppress(psycopg.ProgrammingError, psycopg.NotSupportedError, unavailable):
        (name,) = session.execute("SELECT pg_walfile_name(pg_current_wal_lsn())").fetchone()
        return int(name[:8], 16)
    return 0


def identify(session: Any) -> Server:
    """Return the identity of the server to which a session is connected."""
    query = "SELECT extract(epoch FROM pg_postmaster_start_time()), "
    try:
        found = session.execute(query + "system_identifier FROM pg_control_system()")
    except psycopg.ProgrammingError, psycopg.NotSupportedError:
        found = session.execute(query + "NULL")
    started, cluster = found.fetchone()
    info = session.info
    return Server(f"{info.host}:{info.port}", str(cluster or ""), started, info.hostaddr)


class _Session(psycopg.Connection[Any]):
    """A connection that closes at once if a signal interrupts a request.

    The base class would cancel the request and wait for a server that may be unreachable.
    """

    requested_at = 0.0  # The monotonic time at which the latest request began.
    _interruption: BaseException | None = None

    def wait(self, gen: Any, interval: Any = 0.1, *args: Any, **options: Any) -> Any:
        if self._interruption and self._interruption is sys.exception():
            # psycopg is cleaning up after the interruption. Raise the same exception again, because
            # a request on the closed connection would fail and hide the interruption.
            raise self._interruption
        self.requested_at = time.monotonic()
        try:
            return waiting.wait(gen, self.pgconn.socket, interval, *args, **options)
        except BaseException as error:
            if not isinstance(error, Exception):
                self._interruption = error
                self.close()
            raise


def connect(url: str, timeout_s: float, **settings: Any) -> Any:
    """Open a session in which psycopg prepares no statements, because a pooler could lose them."""
    timeout = math.ceil(timeout_s)
    return _Session.connect(
        url, autocommit=True, prepare_threshold=None, connect_timeout=timeout, **settings
    )


def _effective_options(url: str) -> dict[str, str]:
    """Return the URL's options, with the defaults from the service file and the environment."""
    # libpq applies the defaults only when it starts to connect. The invalid sslmode makes the
    # attempt fail after that step, before any server is contacted.
    trial = psycopg.pq.PGconn.connect_start(make_conninfo(url, sslmode="invalid").encode())
    try:
        return {each.keyword.decode(): os.fsdecode(each.val) for each in trial.info if each.val}
    finally:
        trial.finish()


def _address(host: dict[str, str]) -> str:
    return f"{host.get('host') or host.get('hostaddr')}:{host.get('port') or 5432}"


def _label(host: dict[str, str]) -> str:
    """Return a host's address for messages. Hosts with one name can differ in `hostaddr`."""
    has_both = host.get("host") and host.get("hostaddr")
    return f"{_address(host)} at {host['hostaddr']}" if has_both else _address(host)


def _check_one_cluster(servers: Iterable[Server]) -> None:
    for one, other in pairwise(servers):
        if one.cluster != other.cluster:
            raise SinkUnavailable(
                f"{one.address} and {other.address} belong to different PostgreSQL clusters (their "
                f"system identifiers are {one.cluster or 'unreadable'} and "
                f"{other.cluster or 'unreadable'}), so the items could be split between them; stop "
                "the unrelated server, make it a standby, or remove it from the URL"
            )


class Hosts:
    """The servers that the URL lists, or that libpq's environment or service file supplies.

    If there are several, this class finds the primary and checks that it is the only one.
    """

    def __init__(
        self, url: str, timeout_s: float, name: str = "", warn: Callable[[str], object] = str
    ) -> None:
        self._url, self._timeout_s = url, timeout_s
        self._reporter = Reporter(url, name, warn)
        # The values of `options` may be secret, so they are removed from error messages.
        self._hidden = str(conninfo_to_dict(url).get("options", ""))
        given = _effective_options(url)
        keys = given.keys() & {"host", "hostaddr", "port"}
        lists = {key: str(given[key]).split(",") for key in keys}
        listed = max(map(len, lists.values()), default=0)
        valid = listed > 1 and len(lists.get("port", [""])) in (1, listed)
        valid &= all(len(lists[key]) == listed for key in keys - {"port"})
        self._hosts = [
            {key: values[number % len(values)] for key, values in lists.items()}
            # If the lists of hosts and ports differ in length, libpq reports the error later.
            for number in range(listed if valid else 0)
        ]
        self.standbys = listed - 1 if valid else 0
        self._peers = Peers(self._probe, timeout_s)
        # Maps an index in `_hosts` to an open session to that host, and the monotonic time until
        # which the session may be reused.
        self._kept: dict[int, tuple[Any, float]] = {}
        self._closed = self._connecting = self._logged_in = False
        self._application: str | None = None
        # Probes run in other threads, and one that has timed out can still finish at any time.
        self._lock = threading.Lock()
        self.unverified: list[str] = []  # Describes what the last check did not verify.

    def connect(self, application: str, wanted: str) -> Any:
        """Return a new session to the first server that accepts writes. The caller must close it.

        The servers are probed concurrently, so that a dead host is not tried before the primary.
        If no probe finds a primary, each host is tried with `wanted` as target_session_attrs.
        """
        self._application, self._closed, self._connecting = application, False, True
        found = self._peers.ask(range(len(self._hosts)))
        reached = {number: each for number, each in found.items() if isinstance(each, Server)}
        with self._lock:
            self._connecting = False
            _check_one_cluster(reached.values())
            writable = (number for number, server in reached.items() if not server.read_only)
            if (first := next((each for each in writable if each in self._kept), None)) is not None:
                self._logged_in = True
                return self._kept.pop(first)[0]
        settings = {"application_name": application, "target_session_attrs": wanted}
        if not self._hosts:
            return self._connect_single(settings)
        # Try each host separately. psycopg could try them all, but it would merge their errors into
        # one message.
        failures: dict[str, Exception] = {}
        for host in self._hosts:
            try:
                session = connect(self._url, self._timeout_s, **host, **settings)
            except psycopg.OperationalError as error:
                failures[_label(host)] = error
            else:
                self._logged_in = True
                return session
        raise combine_hosts(failures, self._hidden, self._logged_in)

    def _connect_single(self, settings: dict[str, str]) -> Any:
        """Return a session to the URL's only host, provided that it accepts writes."""
        try:
            return connect(self._url, self._timeout_s, **settings)
        except psycopg.OperationalError as error:
            if not is_read_only(str(error)):
                raise
            # libpq trusts the status that is reported at login. PgBouncer caches that status, and
            # keeps reporting a standby after its promotion, so ask the server itself.
            settings = settings | {"target_session_attrs": "any"}
            with suppress(psycopg.Error), ExitStack() as cleanup:
                session = connect(self._url, self._timeout_s, **settings)
                cleanup.callback(session.close)
                watchdog = Watchdog(session.fileno(), self._timeout_s)
                with closing(watchdog), watchdog.limit():
                    query = "SELECT WHERE NOT current_setting('transaction_read_only')::bool"
                    if session.execute(query).rowcount:
                        cleanup.pop_all()
                        return session
            raise

    def check_only_primary(self, own: Server) -> None:
        """Raise if another listed server accepts writes or belongs to another cluster."""
        others = [
            number
            for number, host in enumerate(self._hosts)
            if _address(host) != own.address or host.get("hostaddr", "") not in ("", own.hostaddr)
        ]
        found = self._peers.ask(others)
        _check_one_cluster([own, *(each for each in found.values() if isinstance(each, Server))])
        has_standby = any(isinstance(each, Server) and each.read_only for each in found.values())
        self.unverified = [REPLICA_SETTINGS] if has_standby else []
        for number in others:
            if not isinstance(other := found.get(number), Server):
                address, error = _label(self._hosts[number]), None
                if other is not None:
                    error = host_error(other, self._hidden)
                phrase = self._reporter.describe("also accepts writes", address, error)
                self.unverified.append(phrase)
            elif not other.read_only and other.started != own.started:
                raise SinkChanged(
                    f"both {own.address} and {other.address} accept writes, so rows may be written "
                    "to the former primary and lost. Find out which of the two is the former "
                    "primary, and stop it or remove it from the URL"
                )

    def close(self) -> None:
        """Close the sessions that are kept for the next check."""
        with self._lock:
            kept, self._kept, self._closed = self._kept, {}, True
        for session, _ in kept.values():
            session.close()

    def _probe(self, number: int) -> Server:
        """Return the identity of the server `_hosts[number]`, and whether it is read-only."""
        with self._lock:
            session, expires = self._kept.pop(number, (None, 0.0))
        if session is not None:
            if time.monotonic() < expires:
                # If the kept session is dead, as after a restart, open a new one below.
                with suppress(psycopg.Error):
                    return self._examine(number, session, expires)
            session.close()
        session = connect(
            self._url,
            self._timeout_s,
            **self._hosts[number],
            application_name=self._application,
            target_session_attrs="any",
        )
        return self._examine(number, session, time.monotonic() + _KEEP_SESSION_S)

    def _examine(self, number: int, session: Any, expires: float) -> Server:
        """Identify the server `_hosts[number]` through `session`, and then keep or close `session`.

        A session to a standby is kept for later probes. A session to a writable server is kept only
        while `connect()` is probing, so that `connect()` can return it. Probes reuse a kept session
        until the monotonic time `expires`.
        """
        with ExitStack() as cleanup:
            cleanup.callback(session.close)
            with closing(Watchdog(session.fileno(), self._timeout_s)) as watchdog, watchdog.limit():
                read_only, standby = session.execute(
                    "SELECT current_setting('transaction_read_only')::bool, pg_is_in_recovery()"
                ).fetchone()
                server = identify(session)._replace(read_only=read_only)
            with self._lock:
                reusable = standby if read_only else self._connecting
                if reusable and not self._closed and number not in self._kept:
                    self._kept[number] = session, expires
                    cleanup.pop_all()
        return server
