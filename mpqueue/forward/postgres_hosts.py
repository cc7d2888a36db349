"""Detect that two of the PostgreSQL servers in a URL act as the primary of one cluster.

A former primary that was not stopped, or that has restarted, accepts writes that are discarded when
it rejoins. A higher timeline does not show which server will be kept, because a standby can be
promoted by mistake. The sink therefore waits until only one of them accepts writes.
"""

from __future__ import annotations

import math
from contextlib import closing, suppress
from typing import Any, NamedTuple

import psycopg
from psycopg.conninfo import conninfo_to_dict

from mpqueue.forward.background import Peers
from mpqueue.forward.sink import SinkChanged
from mpqueue.forward.watchdog import Watchdog


class Server(NamedTuple):
    """The identity of a running server, which does not depend on the address that leads to it."""

    address: str
    cluster: str  # The system identifier, or "" if this user cannot read it.
    started: object


def find_rollback_risk(session: Any) -> str:
    """Describe the event in which the server can lose its newest commits, or return ""."""
    options = session.pgconn.info
    try:
        found = session.execute(
            "SELECT 1 WHERE (current_setting('synchronous_standby_names') = '' "
            "OR current_setting('synchronous_commit') IN ('local', 'off')) "
            "AND (EXISTS (SELECT FROM pg_stat_replication) "
            "OR EXISTS (SELECT FROM pg_replication_slots) OR %s)",
            [any(each.keyword == b"host" and b"," in (each.val or b"") for each in options)],
        )
    except (psycopg.ProgrammingError, psycopg.NotSupportedError):
        return "a failover, because the replication status cannot be read"
    return "a failover, because replication is asynchronous" if found.rowcount else ""


def identify(session: Any) -> Server:
    """Return the identity of the server to which a session is connected."""
    cluster = ""
    with suppress(psycopg.ProgrammingError, psycopg.NotSupportedError):
        query = "SELECT system_identifier FROM pg_control_system()"
        cluster = str(session.execute(query).fetchone()[0])
    started = session.execute("SELECT extract(epoch FROM pg_postmaster_start_time())").fetchone()
    return Server(f"{session.info.host}:{session.info.port}", cluster, started)


def connect(url: str, timeout_s: float, **settings: Any) -> Any:
    """Open a session. It prepares no statements, because a pooler can share it between clients."""
    timeout = math.ceil(timeout_s)
    return psycopg.connect(
        url, autocommit=True, prepare_threshold=None, connect_timeout=timeout, **settings
    )


def _address(host: dict[str, str]) -> str:
    return f"{host.get('host') or host.get('hostaddr')}:{host.get('port') or 5432}"


class Hosts:
    """The servers that a URL lists. A single server is never probed."""

    def __init__(self, url: str, timeout_s: float) -> None:
        self._url, self._timeout_s = url, timeout_s
        given = conninfo_to_dict(url)
        keys = given.keys() & {"host", "hostaddr", "port"}
        lists = {key: str(given[key]).split(",") for key in keys}
        listed = max(map(len, lists.values()), default=0)
        valid = listed > 1 and len(lists.get("port", [""])) in (1, listed)
        valid &= all(len(lists[key]) == listed for key in keys - {"port"})
        self._hosts = [
            {key: values[number % len(values)] for key, values in lists.items()}
            for number in range(listed if valid else 0)  # The client reports an invalid list.
        ]
        self._peers = Peers(self._probe, timeout_s)
        self.unverified: list[str] = []  # Describes the hosts that the last check did not reach.

    def primary_first(self) -> dict[str, str]:
        """Return connection settings with which a dead host is not tried before the primary."""
        numbers = range(len(self._hosts))
        found = self._peers.ask(numbers)
        order = sorted(numbers, key=lambda number: not isinstance(found.get(number), Server))
        keys = self._hosts[0] if self._hosts else ()
        return {key: ",".join(self._hosts[number][key] for number in order) for key in keys}

    def check_only_primary(self, own: Server) -> None:
        """Raise SinkChanged if another server of the same cluster accepts writes."""
        others = [n for n, host in enumerate(self._hosts) if _address(host) != own.address]
        found = self._peers.ask(others)
        self.unverified = []
        for number in others:
            other = found.get(number)
            if not isinstance(other, Server):
                if "read-only" not in str(other):  # A standby rejects the probe with these words.
                    self.unverified.append(
                        f"whether {_address(self._hosts[number])} also accepts writes, because it "
                        "did not answer"
                    )
                continue
            if other.cluster == own.cluster and other.started != own.started:
                raise SinkChanged(
                    f"both {own.address} and {other.address} accept writes, so one of them may "
                    "discard its rows; stop the former primary, or remove it from the URL"
                )

    def _probe(self, number: int) -> Server:
        settings = {**self._hosts[number], "target_session_attrs": "read-write"}
        with (
            closing(connect(self._url, self._timeout_s, **settings)) as session,
            closing(Watchdog(session.fileno(), self._timeout_s)) as watchdog,
            watchdog.limit(),
        ):
            return identify(session)
