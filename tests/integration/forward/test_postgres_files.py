"""Forward to a PostgreSQL server whose files are corrupt or missing."""

import os
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from brokers import Postgres
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once
from test_refusals import postgres

pytestmark = pytest.mark.extended

__all__ = ["forward_once", "postgres"]  # fixtures

TOAST = "(SELECT reltoastrelid FROM pg_class WHERE relname = 'mpq_message')"
HIDE_TIME_ZONES = """
#include <dirent.h>
#include <fcntl.h>
#include <string.h>
DIR *opendir(const char *path) {
    int hidden = strstr(path, "/zoneinfo") || strstr(path, "/timezone");
    int fd = open(hidden ? "" : path, O_DIRECTORY | O_CLOEXEC);
    return fd < 0 ? NULL : fdopendir(fd);
}
"""


def execute(postgres: Postgres, *statements: str) -> None:
    with postgres.client() as client:
        for statement in statements:
            client.execute(statement)


def shut_down(postgres: Postgres) -> None:
    """Stop the server cleanly, because recovery after a crash is slow."""
    postgres.server._process.send_signal(signal.SIGINT)
    postgres.server._process.wait()


def corrupt(postgres: Postgres, relation: str, change: Callable[[Path], object]) -> None:
    with postgres.client() as client:
        (file,) = client.execute(f"SELECT pg_relation_filepath({relation})").fetchone()
    shut_down(postgres)
    change(postgres.server.data / file)
    postgres.start()


@pytest.mark.parametrize(
    ("relation", "change", "size"),
    [
        pytest.param("'mpq_message_pkey'", lambda file: os.truncate(file, 0), 1, id="connect"),
        pytest.param(TOAST, lambda file: os.truncate(file, 8192), 20_000, id="check"),
        pytest.param(TOAST, os.unlink, 1, id="write"),
    ],
)
def test_corruption_is_refused_at_every_stage(
    postgres: Postgres,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    relation: str,
    change: Callable[[Path], object],
    size: int,
) -> None:
    q, items = open_queue(), [os.urandom(size), b"small", os.urandom(20_000)]
    execute(postgres, "TRUNCATE mpq_message")
    q.put_many(items[:2])
    forward_once(postgres.url, "--create")
    corrupt(postgres, relation, change)
    q.put(items[2])
    assert "the database is corrupt" in forward_once(postgres.url, code=7)
    execute(postgres, "TRUNCATE mpq_message")
    forward_once(postgres.url, "--acked=resend")
    assert bodies(postgres, q) == items


def test_a_resend_does_not_trust_a_row_with_an_unreadable_payload(
    postgres: Postgres, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue(segment_size=1 << 18)
    execute(postgres, "TRUNCATE mpq_message")
    q.put_many([os.urandom(20_000), *[bytes(20_000)] * 98, os.urandom(20_000)], atomic=False)
    forward_once(postgres.url, "--create")
    execute(postgres, "VACUUM FULL mpq_message")
    corrupt(postgres, TOAST, lambda file: file.write_bytes(bytes(8192) + file.read_bytes()[8192:]))
    assert "the database is corrupt" in forward_once(postgres.url, "--acked=resend", code=7)
    execute(postgres, "REINDEX TABLE mpq_message", "DELETE FROM mpq_message WHERE seq = 1")
    forward_once(postgres.url, "--acked=resend", code=5)


def test_the_server_needs_no_time_zone_files(
    postgres: Postgres, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    import psycopg

    library = postgres.server.data.with_name("hide.so")
    command = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", str(library)]
    subprocess.run(command, input=HIDE_TIME_ZONES, text=True, check=True, umask=0o022)
    shut_down(postgres)
    (postgres.server.data / "postgresql.conf").write_text("")  # initdb has chosen a time zone.
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(library))
        postgres.start()
    with pytest.raises(psycopg.errors.InvalidParameterValue):
        execute(postgres, "SET TimeZone = 'UTC'")
    open_queue().put(b"item")
    assert "1 sent" in forward_once(postgres.url, "--create")
