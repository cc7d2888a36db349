"""The forwarder survives a PostgreSQL failover behind PgBouncer.

PgBouncer can move a client's session to a standby, so the client's login does not prove that its
requests reach a primary.
"""

import shutil
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

import databases
from brokers import Postgres, spawn_server
from clusters import PostgresPair, poll
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from mpqueue.forward import SinkUnavailable, Source, open_sink

psycopg = pytest.importorskip("psycopg")

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once"]  # a fixture


class PooledPair(PostgresPair):
    """A primary and a standby. `url` leads to a PgBouncer in transaction mode."""

    def _start(self) -> None:
        super()._start()
        self.standby, self.primary = self.nodes
        self._directory = self.primary.server.data.parent
        self.url = f"postgresql:///postgres?host={self._directory}&port=1&user=tester"

    def route_to(self, node: Postgres) -> None:
        """Make PgBouncer send all later transactions to `node`. The first call starts PgBouncer."""
        users, settings = self._directory / "users", self._directory / "pgbouncer.ini"
        is_running = settings.exists()
        users.write_text('"tester" ""\n')
        settings.write_text(
            f"[databases]\npostgres = host={node.server.data.parent} port={node.port}\n"
            f"[pgbouncer]\nunix_socket_dir = {self._directory}\nlisten_port = 1\n"
            f"auth_type = trust\nauth_file = {users}\nadmin_users = tester\n"
            "pool_mode = transaction\n"
        )
        if not is_running:
            log = self._directory / "pgbouncer.log"
            process = spawn_server([find_pgbouncer(), settings], log, **databases._user())
            self._cleanup.callback(process.wait)
            self._cleanup.callback(process.kill)
        options: dict[str, Any] = {"dbname": "pgbouncer", "autocommit": True}
        with poll(lambda: psycopg.connect(self.url, **options), psycopg.OperationalError) as admin:
            admin.execute("RELOAD")
            admin.execute("WAIT_CLOSE")

    def await_standby(self) -> None:
        """Wait until the standby has replayed all commits of the primary."""
        lsn = self._value(self.primary, "SELECT pg_current_wal_flush_lsn()")
        with self.standby.client() as client:
            client.execute("SET default_transaction_isolation = 'read committed'")
            query = f"SELECT WHERE pg_last_wal_replay_lsn() >= '{lsn}'"
            poll(lambda: client.execute(query).rowcount)


def find_pgbouncer() -> str | None:
    return shutil.which("pgbouncer") or shutil.which("/usr/sbin/pgbouncer")


@pytest.fixture
def pair() -> Iterator[PooledPair]:
    if not find_pgbouncer():
        databases.absent("PgBouncer is not installed: apt-get install pgbouncer")
    yield from run_server("postgres", PooledPair)


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ("ALTER ROLE tester SET default_transaction_isolation = serializable", "serializable"),
        ("ALTER TABLE mpq_message SET UNLOGGED", "unlogged"),
    ],
    ids=["serializable", "unlogged"],
)
def test_a_feature_that_only_a_standby_lacks_is_a_temporary_error(
    pair: PooledPair, change: str, cause: str
) -> None:
    with pair.primary.client() as client:
        client.execute(change)
    pair.route_to(pair.primary)
    with closing(open_sink(pair.url, create=True, allow_weak=cause == "unlogged")) as sink:
        sink.open(Source("5" * 32, "spool", "host", None))
        sink.last_offset()
        pair.await_standby()
        pair.route_to(pair.standby)
        with pytest.raises(SinkUnavailable, match=cause):
            sink.last_offset()


def test_a_promoted_server_is_used_although_pgbouncer_still_reports_a_standby(
    pair: PooledPair, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put(b"1")
    pair.route_to(pair.standby)
    assert "promote a standby" in forward_once(pair.url, "--create", code=74)
    pair.fail_over(pair.primary)
    forward_once(pair.url, "--create")
    assert bodies(pair.standby, q) == [b"1"]
