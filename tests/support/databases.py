"""Fixtures that provide a SQLite database and a private PostgreSQL server.

The server uses a temporary directory and by default listens only on a Unix socket. PostgreSQL
refuses to run as root, so tests run by root start it as an unprivileged user.
"""

import atexit
import functools
import importlib.util
import itertools
import os
import pwd
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

_SCHEMAS = itertools.count(1)


def binaries() -> Path | None:
    """Find the directory of initdb and postgres, which is not on PATH in Debian."""
    found = shutil.which("initdb")
    places = [Path(found).resolve().parent] if found else []
    places += sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    return next((place for place in places if (place / "postgres").exists()), None)


def absent(reason: str) -> None:
    """Skip the test because a dependency is missing, or fail if the environment requires it."""
    for name, value in (("MPQ_REQUIRE_RIG", "1"), ("MPQ_PROOF", "1"), ("CI", "true")):
        if os.environ.get(name) == value:
            pytest.fail(f"{name}={value}, but {reason}")
    pytest.skip(reason)


def require_sqlite(*version: int) -> None:
    """Skip a test whose own SQL needs a newer SQLite than the one that Python uses."""
    if sqlite3.sqlite_version_info < version:
        absent(f"SQLite {sqlite3.sqlite_version} is older than {'.'.join(map(str, version))}")


def _user() -> dict[str, Any]:
    """Return the `subprocess` options that select the user who runs PostgreSQL."""
    if os.geteuid() != 0:
        return {}
    names = {entry.pw_name for entry in pwd.getpwall()}
    entry = pwd.getpwnam("postgres" if "postgres" in names else "nobody")
    return {"user": entry.pw_uid, "group": entry.pw_gid, "extra_groups": []}


def _make_directory() -> Path:
    # Use /tmp because socket paths are limited to 107 bytes and another user needs access.
    directory = Path(tempfile.mkdtemp(prefix="mpq-pg-", dir="/tmp"))
    if user := _user():
        os.chown(directory, user["user"], user["group"])
    return directory


def _run(*command: str | Path) -> None:
    done = subprocess.run(command, cwd="/", capture_output=True, text=True, **_user())
    assert done.returncode == 0, done.stdout + done.stderr


@functools.cache
def _template(bin_dir: Path, wal_segment_mb: int) -> Path:
    """Return a data directory for new servers to copy, which is much faster than initdb."""
    directory, owner = _make_directory(), os.getpid()

    @atexit.register
    def remove() -> None:
        if os.getpid() == owner:
            shutil.rmtree(directory)

    words = ["-A", "trust", "--auth-host", "scram-sha-256", "-U", "tester", "--no-sync"]
    words += ["--no-locale", "-E", "UTF8", "--wal-segsize", str(wal_segment_mb)]
    _run(bin_dir / "initdb", "-D", directory, *words)
    return directory


class Server:
    """A PostgreSQL server. Call kill() and then start() to simulate a crash and recovery."""

    wal_segment_mb = 1  # Small segments make a server start faster.

    def __init__(self, bin_dir: Path, port: int = 0, primary: Server | None = None) -> None:
        """Start a server. It also listens on `port` and is a standby of `primary`, if given."""
        self._bin_dir = bin_dir
        self._port = port
        self._directory = _make_directory()
        self.data = self._directory / "data"
        if primary is None:
            _run("cp", "-r", _template(bin_dir, self.wal_segment_mb), self.data)
            # Give the copy its own system identifier, which is the first field of pg_control.
            # pg_resetwal then corrects the file's checksum and writes a matching log.
            with (self.data / "global/pg_control").open("r+b") as control:
                control.write(time.time_ns().to_bytes(8, sys.byteorder))
            _run(bin_dir / "pg_resetwal", "--force", self.data)
        else:
            words = ["-d", primary.conninfo, "-RN", "-c", "fast"]
            _run(bin_dir / "pg_basebackup", "-D", self.data, *words)
        self._log = (self._directory / "log").open("wb")
        self.conninfo = f"host={self._directory} user=tester dbname=postgres"
        if port:
            self.conninfo += f" port={port}"
        self.start()

    def start(self) -> None:
        """Start the server and wait until it accepts connections."""
        settings = {
            "listen_addresses": "",
            "unix_socket_directories": str(self._directory),
            "shared_buffers": "16MB",
            "max_connections": "20",
        }
        if self._port:
            settings.update(
                listen_addresses="127.0.0.1", port=str(self._port), wal_keep_size="64MB"
            )
        # Stop the server automatically if the test process is killed.
        setpriv = shutil.which("setpriv")
        launcher = [setpriv, "--pdeathsig", "QUIT"] if setpriv else []
        self._process = subprocess.Popen(
            [*launcher, self._bin_dir / "postgres", "-D", self.data]
            + [word for name, value in settings.items() for word in ("-c", f"{name}={value}")],
            cwd=self._directory,
            stdout=self._log,
            stderr=self._log,
            **_user(),
        )
        self._wait_until_ready()

    def _wait_until_ready(self) -> None:
        import psycopg

        while True:
            assert self._process.poll() is None, (self._directory / "log").read_text()
            try:
                psycopg.connect(self.conninfo).close()
                return
            except psycopg.OperationalError:
                time.sleep(0.02)

    def kill(self) -> None:
        """Stop the server immediately, without a final checkpoint."""
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait()

    def processes(self) -> list[int]:
        """Return the pids of the server and its children."""
        pid = self._process.pid
        return [pid, *map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]

    def stop(self) -> None:
        """Kill the server and remove its files."""
        self.kill()
        self._log.close()
        shutil.rmtree(self._directory)


class Backend:
    """A test database with an initially empty table `effects (n)`."""

    def __init__(self, kind: str, place: str) -> None:
        self.kind = kind
        self.place = place
        self._open: list[Any] = []
        self.admin = self.connect()
        self.admin.execute("CREATE TABLE effects (n BIGINT)")
        self.admin.commit()

    def connect(self, **options: Any) -> Any:
        """Open a connection that is closed when the test ends."""
        if self.kind == "sqlite":
            connection: Any = sqlite3.connect(self.place, timeout=30, **options)
            connection.execute("PRAGMA journal_mode=WAL").fetchall()
            if options.get("autocommit") is False:
                connection.commit()
        else:
            import psycopg

            connection = psycopg.connect(self.place, **options)
        self._open.append(connection)
        return connection

    def effects(self) -> list[int]:
        """Return the sorted values in the `effects` table."""
        rows = self.admin.execute("SELECT n FROM effects ORDER BY n").fetchall()
        self.admin.rollback()
        return [row[0] for row in rows]

    def count(self, table: str) -> int:
        """Return the number of rows in a table."""
        number = self.admin.execute(f"SELECT count(*) FROM {table}").fetchone()[0]
        self.admin.rollback()
        return int(number)

    def close(self) -> None:
        """Close all connections."""
        for connection in self._open:
            connection.close()


@pytest.fixture(scope="session")
def server() -> Iterator[Server]:
    """Yield a running PostgreSQL server, or skip the test if PostgreSQL is not installed."""
    if importlib.util.find_spec("psycopg") is None:
        absent("psycopg is not installed: pip install 'mpqueue[postgres]'")
    bin_dir = binaries()
    if bin_dir is None:
        absent("PostgreSQL is not installed: apt-get install postgresql")
    assert bin_dir is not None
    running = Server(bin_dir)
    yield running
    running.stop()


@pytest.fixture
def sqlite(tmp_path: Path) -> Iterator[Backend]:
    """Yield a backend that uses a new SQLite database."""
    backend = Backend("sqlite", str(tmp_path / "database"))
    yield backend
    backend.close()


@pytest.fixture
def postgres(server: Server) -> Iterator[Backend]:
    """Yield a backend that uses a new PostgreSQL schema."""
    import psycopg

    number = next(_SCHEMAS)
    schema = f"test_{number}"
    with psycopg.connect(server.conninfo) as connection:
        # A relay refuses to create its table while the previous test's schema still has one.
        connection.execute(f"DROP SCHEMA IF EXISTS test_{number - 1} CASCADE".encode())
        connection.execute(f"CREATE SCHEMA {schema}".encode())
    backend = Backend("postgres", f"{server.conninfo} options='-c search_path={schema}'")
    yield backend
    backend.close()


@pytest.fixture(params=["sqlite", "postgres"])
def backend(request: pytest.FixtureRequest) -> Backend:
    """Run the test once with SQLite and once with PostgreSQL."""
    found: Backend = request.getfixturevalue(request.param)
    return found
