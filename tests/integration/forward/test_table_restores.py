"""After a PostgreSQL table is restored, a loss count is either exact or reported as unknown."""

import subprocess
from typing import Any

import pytest

import databases
import mpqueue
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once
from mpqueue._model.forwarding.ledger import offset_of
from mpqueue.cli import main
from test_refusals import postgres
from test_table_refusals import Schema, schema

pytestmark = pytest.mark.extended

__all__ = ["forward_once", "postgres", "schema"]  # fixtures


@pytest.fixture
def small_segments(open_queue: OpenQueue) -> mpqueue.Queue:
    return open_queue(segment_size=1 << 18)


@pytest.fixture
def restored(small_segments: mpqueue.Queue, schema: Schema, forward_once: ForwardOnce) -> Schema:
    """Forward 100 items, of which the queue keeps about half. Then dump and restore the tables."""
    (q, url, _), tools = schema, databases.binaries()
    q.put_many([b"x" * 20_000] * 99, atomic=False)
    q.put(b"x" * 20_000, headers={"a": "b"})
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
    monkeypatch.setattr("mpqueue.forward.postgres.readback._PAGE_BYTES", 1 if options else 1 << 20)
    client.execute("DELETE FROM mpq_message WHERE seq = 100")
    assert ", 0 lost" in forward_once(url, "--acked=resend", *options)
    assert client.execute("SELECT count(*) FROM mpq_message").fetchone() == (100,)
    assert "0 resent, 0 lost" in forward_once(url)
    client.execute("TRUNCATE mpq_message")  # The ledger must still list the restored rows.
    forward_once(url, "--acked=resend", code=5)


def test_a_reset_of_the_offset_alone_gives_only_an_upper_bound_on_the_loss(
    small_segments: mpqueue.Queue, schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    q.put_many([b"x" * 20_000] * 100, atomic=False)
    forward_once(url)
    client.execute("DELETE FROM mpq_source")
    assert "at most" in forward_once(url, code=5)
    assert client.execute("SELECT count(*) FROM mpq_message").fetchone() == (100,)


@pytest.mark.parametrize(
    ("change", "verified"),
    [
        ("DELETE FROM mpq_message WHERE seq = 1", 0),
        ("DELETE FROM mpq_message WHERE seq = 61", 60),
        ('ALTER TABLE mpq_message DROP headers, ADD headers json DEFAULT \'{"a":"b"}\'', 0),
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
    assert "could not be written again (the exact number is unknown)" in text


@pytest.mark.parametrize(
    "change",
    [
        "TRUNCATE mpq_message",
        "DELETE FROM mpq_message WHERE seq <> {}; "
        "ALTER TABLE mpq_message DROP payload, ADD payload bytea",
    ],
)
def test_rows_that_are_lost_after_they_were_read_back_are_counted(
    restored: Schema, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    from mpqueue.forward.postgres.sink import PostgresTables

    def read_and_change(*arguments: Any) -> int:
        if verified := original(*arguments):
            client.execute(change.format(offset_of(verified)[1]))
        return verified

    (_, url, client), original = restored, PostgresTables._limit_resend
    monkeypatch.setattr(PostgresTables, "_limit_resend", read_and_change)
    forward_once(url, "--acked=resend", "--retry-timeout=1m", code=5)


def test_rows_are_not_trusted_if_none_can_be_compared(
    restored: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = restored
    q.put_many([b"x" * 20_000] * 100, atomic=False)  # The queue reuses its oldest segments.
    forward_once(url, "--acked=skip")
    client.execute("DELETE FROM mpq_message WHERE seq > 5")
    client.execute("ALTER TABLE mpq_message ALTER payload TYPE bytea USING ''")
    text = forward_once(url, "--acked=resend", code=5)
    assert f"at most {200 - int(text.split(' resent,')[0].split()[-1])} lost" in text


def test_one_resend_is_enough_after_a_change_of_name(
    restored: Schema, forward_once: ForwardOnce
) -> None:
    _, url, client = restored
    forward_once(url, "--acked=skip")
    forward_once(url, "--name=b", "--acked=skip")
    client.execute("VACUUM FULL mpq_message")
    forward_once(url, "--acked=resend")
    forward_once(url)
    client.execute("TRUNCATE mpq_message")
    forward_once(url, "--acked=resend", code=5)


@pytest.mark.parametrize(
    "change",
    [
        "payload = ''",
        "payload = '' WHERE seq < 90",
        "payload = '' WHERE seq IN (1, 100)",
        "headers = NULL",
    ],
)
def test_rows_are_not_trusted_if_a_value_has_changed(
    restored: Schema, forward_once: ForwardOnce, change: str
) -> None:
    _, url, client = restored
    client.execute(f"UPDATE mpq_message SET {change}")
    assert "move that queue's rows out" in forward_once(url, "--acked=resend", code=7)
    client.execute("DELETE FROM mpq_message")
    forward_once(url, "--acked=resend", code=5)


def test_a_resend_does_not_duplicate_rows_in_a_table_without_a_key(
    restored: Schema, forward_once: ForwardOnce
) -> None:
    _, url, client = restored
    client.execute("ALTER TABLE mpq_message DROP CONSTRAINT mpq_message_pkey")  # pg_restore -t
    client.execute("DELETE FROM mpq_message WHERE seq = 99")
    forward_once(url, "--acked=resend", "--batch=1")
    rows = client.execute("SELECT seq FROM mpq_message ORDER BY seq")
    assert [seq for (seq,) in rows] == list(range(1, 101))


def test_check_reports_the_rows_that_a_data_only_restore_removed_as_unknown(
    schema: Schema, forward_once: ForwardOnce, capfd: pytest.CaptureFixture[str]
) -> None:
    def is_unknown() -> bool:
        q.put_many([b"x"] * 5)
        forward_once(url)
        assert main(["forward", q.path, url, "--check"]) == 0
        return "unknown: whether readers processed" in capfd.readouterr().err

    q, url, client = schema
    assert not is_unknown()
    client.execute("CREATE TABLE dump AS TABLE mpq_message")
    assert not is_unknown()
    client.execute("DELETE FROM mpq_message; INSERT INTO mpq_message TABLE dump")
    assert is_unknown()


def test_duplicate_rows_do_not_hide_missing_rows_from_check(
    schema: Schema, forward_once: ForwardOnce, capfd: pytest.CaptureFixture[str]
) -> None:
    q, url, client = schema
    q.put_many([b"x"] * 4)
    forward_once(url)
    client.execute("ALTER TABLE mpq_message DROP CONSTRAINT mpq_message_pkey")
    client.execute("DELETE FROM mpq_message WHERE seq > 2")
    client.execute("INSERT INTO mpq_message TABLE mpq_message")
    assert main(["forward", q.path, url, "--check"]) == 0
    assert "unknown: whether readers processed" in capfd.readouterr().err
