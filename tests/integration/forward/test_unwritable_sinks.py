"""`forward --check` does not report OK for a sink that may reject every item."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from brokers import Nats
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once
from mpqueue.cli import main
from test_nats_removals import nats, server
from test_refusals import Schema, postgres, schema

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once", "nats", "postgres", "schema", "server"]  # fixtures


@pytest.mark.parametrize(
    "change",
    [
        "RENAME TO old; CREATE TABLE mpq_message (LIKE old) PARTITION BY RANGE (enqueued_at)",
        "ADD tenant text, ALTER tenant SET DEFAULT current_setting('app.tenant')",
        "ADD n information_schema.cardinal_number",
        "ADD CHECK (seq < 0)",
        "ALTER headers SET NOT NULL",
        "ADD UNIQUE (queue)",
    ],
)
def test_a_table_that_can_reject_rows_is_unknown(
    schema: Schema, capfd: pytest.CaptureFixture[str], change: str
) -> None:
    q, url, client = schema
    client.execute(f"ALTER TABLE mpq_message {change}")
    assert main(["forward", q.path, url, "--check"]) == 0
    assert "unknown: whether mpq_message accepts new rows" in capfd.readouterr().err


@pytest.mark.parametrize(
    "privilege", ["USAGE ON mpq_message_n_seq", "UPDATE (next_seq) ON mpq_source"]
)
def test_a_missing_privilege_fails_the_check(
    schema: Schema, forward_once: ForwardOnce, privilege: str
) -> None:
    q, url, client = schema
    user = f"of_{q.uuid}"
    client.execute(
        f"ALTER TABLE mpq_message ADD n bigserial; CREATE USER {user}; "
        f"GRANT USAGE ON SCHEMA {user} TO {user}; GRANT USAGE ON mpq_message_n_seq TO {user}; "
        f"GRANT SELECT, INSERT ON mpq_message, mpq_source TO {user}; "
        f"GRANT UPDATE (name, host, epoch, next_seq) ON mpq_source TO {user}"
    )
    url = url.replace("user=tester", f"user={user}")
    q.put(b"1")
    forward_once(url)
    assert main(["forward", q.path, url, "--check"]) == 0
    client.execute(f"REVOKE {privilege} FROM {user}")
    assert main(["forward", q.path, url, "--check"]) == 7


def test_a_full_stream_is_reported(
    nats: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, capfd: pytest.CaptureFixture[str]
) -> None:
    nats.call(lambda js: js.add_stream(name="mpq", subjects=["mpq.>"], max_msgs=2, discard="new"))
    q = open_queue()
    for full in False, True:
        q.put(b"1")
        forward_once(nats.url)
        assert main(["forward", q.path, nats.url, "--check"]) == 0
        assert ("it is full (max_msgs=2)" in capfd.readouterr().err) == full


def test_a_full_file_system_is_reported(
    open_queue: OpenQueue, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    q = open_queue()
    with mock.patch("os.statvfs", return_value=mock.Mock(f_blocks=1, f_bavail=0, f_frsize=4096)):
        assert main(["forward", q.path, f"file:{tmp_path}/out", "--check"]) == 0
    assert "the file system is full" in capfd.readouterr().err
