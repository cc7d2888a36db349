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

from mpqueue.forward.sink import SinkChanged
from mpqueue.forward.watchdog import Watchdog


class Server(NamedTuple):
    """The identity of a running server, which does not depend on the address that leads to it."""

    address: str
    cluster: str  # The system identifier, or "" if this user cannot read it.
    started: object


def identify(session: Any) -> Server:
    """Return the identity of the server to which a session is connected."""
    cluster = ""
    with suppress(psycopg.ProgrammingError, psycopg.NotSupportedError):
        query = "SELECT system_identifier FROM pg_control_system()"
        cluster = str(session.execute(query).fetchone()[0])
    started = session.execute("SELECT extract(epoch FROM pg_postmaster_start_time())").fetchone()
    return Server(f"{session.info.host}:{session.info.port}", cluster, started)


def check_only_primary(url: str, own: Server, timeout_s: float) -> None:
    """Raise SinkChanged if the URL lists another server of the same cluster that accepts writes."""
    given = conninfo_to_dict(url)
    lists = {key: str(given[key]).split(",") for key in given.keys() & {"host", "hostaddr", "port"}}
    listed = max(map(len, lists.values()), default=0)
    patience = max(2, math.ceil(timeout_s / 5))  # An unreachable host delays every check.
    for number in range(listed if listed > 1 else 0):
        host: Any = {key: values[number % len(values)] for key, values in lists.items()}
        if f"{host.get('host')}:{host.get('port') or 5432}" == own.address:
            continue
        host.update(target_session_attrs="read-write", connect_timeout=patience)
        with (
            suppress(psycopg.Error),  # The server is a standby or cannot be reached.
            closing(psycopg.connect(url, autocommit=True, **host)) as session,
            closing(Watchdog(session.fileno(), patience)) as watchdog,
            watchdog.limit(),
        ):
            other = identify(session)
            if other.cluster == own.cluster and other.started != own.started:
                raise SinkChanged(
                    f"both {own.address} and {other.address} accept writes, so one of them may "
                    "discard its rows; stop the former primary, or remove it from the URL"
                )
