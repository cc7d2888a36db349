"""After a PostgreSQL table is restored, a loss count is either exact or reported as unknown."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

import databases
import mpqueue
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once
from test_refusals import Schema, postgres, schema

pytestmark = pytest.mark.extended

__all__ = ["forward_once", "postgres", "schema"]  # fixtures


@pytest.fixture
def small_segments(open_queue: OpenQueue) -> mpqueue.Queue:
    return open_queue(segment_size=1 << 18)


@pytest.fixture
def restored(small_segments: mpqueue.Queue, schema: Schema, forward_once: ForwardOnce) -> Schema:
    """Forward 100 items, of which the queue keeps about half. Then dump and restore the tables."""
    (q, url, _), tools = schema, databases.binaries()
    q.put_many([b"x" * 20_000] * 100, atomic=False)
    forward_once(url)
    dump = subprocess.check_output([f"{tools}/pg_dump", "-Fc", f"--schema=of_{q.uuid}", url])
    subprocess.run([f"{tools}/pg_restore", "--clean", "-d", url], input=dump, check=True)
    forward_once(url, code=7)
    return schema


@pytest.mark.parametrize("options", [(), ("--strict",)])
def test_restored_rows_are_not_counted_as_lost(
    restored: Schema, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch, options: Any
) -> None:
    _, url, client = restored
    monkeypatch.setattr("mpqueue.forward.postgres.readback._PAGE", 7)
    client.execute("DELETE FROM mpq_message WHERE seq = 100")
    assert ", 0 lost" in forward_once(url, "--acked=resend", *options)
    assert client.execute("SELECT count(*) FROM mpq_message").fetchone() == (100,)
    assert "0 resent, 0 lost" in forward_once(url)
    client.execute("TRUNCATE mpq_message")  # The ledger must still list the restored rows.
    forward_once(url, "--acked=resend", code=5)


@pytest.mark.parametrize(
    ("change", "verified"),
    [
        ("DELETE FROM mpq_message WHERE seq = 1", 0),
        ("DELETE FROM mpq_message WHERE seq = 61", 60),
        ("ALTER TABLE mpq_message DROP headers, ADD headers json", 0),
    ],
)
def test_the_loss_in_an_incomplete_table_is_unknown(
    restored: Schema, forward_once: ForwardOnce, change: str, verified: int
) -> None:
    _, url, client = restored
    client.execute(change)
    text = forward_once(url, "--acked=resend", code=5)
    bound = 100 - verified - int(text.split(" resent,")[0].split()[-1])
    assert f"at most {bound} lost by the sink (the exact number is unknown)" in text
    assert "could not be resent (the exact number is unknown)" in text


def test_rows_that_are_truncated_after_they_were_read_back_are_counted(
    restored: Schema, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch
) -> None:
    from mpqueue.forward.postgres import readback

    def read_and_truncate(*arguments: Any) -> Iterator[Any]:
        if offsets := list(original(*arguments)):
            client.execute("TRUNCATE mpq_message")
        return iter(offsets)

    (_, url, client), original = restored, readback.offsets
    monkeypatch.setattr(readback, "offsets", read_and_truncate)
    forward_once(url, "--acked=resend", "--retry-timeout=1m", code=5)


@pytest.mark.parametrize("rows", ["true", "seq IN (1, 100)"])
def test_rows_are_not_trusted_if_a_payload_has_changed(
    restored: Schema, forward_once: ForwardOnce, rows: str
) -> None:
    _, url, client = restored
    client.execute(f"UPDATE mpq_message SET payload = '' WHERE {rows}")
    assert "move that queue's rows out" in forward_once(url, "--acked=resend", code=7)
    client.execute("DELETE FROM mpq_message")
    forward_once(url, "--acked=resend", code=5)
