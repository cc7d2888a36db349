"""Checks and repairs of a sink whose permissions, limits or triggers can reject a write."""

from pathlib import Path
from unittest import mock

import pytest

from brokers import Nats
from clusters import nats_version
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server
from mpqueue.cli import main
from test_nats_removals import nats, server
from test_refusals import postgres
from test_table_refusals import Schema, schema, trigger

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


def test_plpgsql_is_required_only_if_writes_use_it(
    schema: Schema, forward_once: ForwardOnce, capfd: pytest.CaptureFixture[str]
) -> None:
    q, url, client = schema
    user = f"of_{q.uuid}"
    client.execute(
        "ALTER TABLE mpq_message RENAME TO plain; "
        "CREATE TABLE mpq_message (LIKE plain) PARTITION BY RANGE (seq); "
        f"CREATE TABLE part PARTITION OF mpq_message DEFAULT; CREATE USER {user}; "
        f"GRANT USAGE ON SCHEMA {user} TO {user}; "
        f"GRANT ALL ON mpq_source, mpq_message, plain TO {user}"
    )
    url = url.replace("user=tester", f"user={user}")
    check = ["forward", q.path, url, "--check"]
    client.execute("REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC")
    try:
        assert main(check) == 7
        assert "GRANT USAGE ON LANGUAGE plpgsql" in capfd.readouterr().err
        assert main([*check, "--allow-weak"]) == 0
        client.execute(f"GRANT USAGE ON LANGUAGE plpgsql TO {user}")
        assert main(check) == 0
        client.execute(
            f"REVOKE USAGE ON LANGUAGE plpgsql FROM {user}; "
            "DROP TABLE mpq_message; ALTER TABLE plain RENAME TO mpq_message"
        )
        q.put(b"1")
        assert "1 sent" in forward_once(url)
    finally:
        client.execute("GRANT USAGE ON LANGUAGE plpgsql TO PUBLIC")


def test_a_user_who_cannot_lock_the_table_fails_the_check(
    schema: Schema, capfd: pytest.CaptureFixture[str]
) -> None:
    """Privileges on columns are enough to insert rows, but not to lock their table."""
    q, url, client = schema
    user = f"of_{q.uuid}"
    client.execute(
        f"CREATE USER {user}; GRANT USAGE ON SCHEMA {user} TO {user}; "
        f"GRANT ALL ON mpq_source TO {user}; GRANT SELECT, "
        f"INSERT (queue, epoch, seq, payload, headers, enqueued_at) ON mpq_message TO {user}"
    )
    command = ["forward", q.path, url.replace("user=tester", f"user={user}"), "--check"]
    assert main(command) == 7
    assert "permission denied for table mpq_message" in capfd.readouterr().err
    client.execute(f"GRANT INSERT ON mpq_message TO {user}")
    assert main(command) == 0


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


@pytest.mark.parametrize("limit", ["max_bytes", "the account's storage limit"])
def test_a_nats_size_limit_that_may_reject_the_next_item_is_reported(
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    limit: str,
) -> None:
    size = Nats.too_large + 1000
    max_bytes, max_file = (size, -1) if limit == "max_bytes" else (-1, size)
    account = f"jetstream: {{max_file: {max_file}}}, users: [{{user: me, password: x}}]"
    monkeypatch.setattr(Nats, "settings", f"accounts {{main {{{account}}}}}")
    monkeypatch.setattr(Nats, "credentials", "me:x")
    q, config = open_queue(), {"subjects": ["mpq.>"], "discard": "new", "max_bytes": max_bytes}
    for broker in run_server("nats"):
        broker.call(lambda js: js.add_stream(name="mpq", **config))
        arguments = [broker.url.replace("//", "//me:x@")]
        if limit == "max_bytes" and nats_version() < (2, 11):
            arguments.append("--allow-weak")  # The forwarder refuses max_bytes on an old server.
        for full in False, True:
            q.put(bytes(500))
            forward_once(*arguments)
            assert main(["forward", q.path, *arguments, "--check"]) == 0
            assert (f"because {limit} leaves" in capfd.readouterr().err) == full


def test_a_full_file_system_is_reported(
    open_queue: OpenQueue, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    q = open_queue()
    with mock.patch("os.statvfs", return_value=mock.Mock(f_blocks=1, f_bavail=0, f_frsize=4096)):
        assert main(["forward", q.path, f"file:{tmp_path}/out", "--check"]) == 0
    assert "the file system is full" in capfd.readouterr().err


@pytest.mark.extended
def test_a_repair_does_not_fire_statement_triggers_without_rows(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    client.execute(
        "CREATE TABLE batches (last bigint NOT NULL); "
        "CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS "
        "'BEGIN INSERT INTO batches SELECT max(seq) FROM added; RETURN NULL; END'; "
        "CREATE TRIGGER audit AFTER INSERT ON mpq_message REFERENCING NEW TABLE AS added "
        "EXECUTE FUNCTION audit()"
    )
    q.put(b"1")
    forward_once(url)
    client.execute("TRUNCATE mpq_message")
    forward_once(url, "--acked", "resend")
    assert client.execute("SELECT payload FROM mpq_message").fetchall() == [(b"1",)]


@pytest.mark.extended
def test_a_repair_works_with_row_level_security_on_the_source_table(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    client.execute(
        f"CREATE ROLE tenant LOGIN; GRANT USAGE ON SCHEMA of_{q.uuid} TO tenant; "
        "GRANT ALL ON mpq_source, mpq_message TO tenant; "
        "ALTER TABLE mpq_source ENABLE ROW LEVEL SECURITY; "
        "CREATE POLICY everything ON mpq_source USING (true)"
    )
    q.put(b"1")
    forward_once(url := url.replace("tester", "tenant"))
    client.execute("TRUNCATE mpq_message")
    forward_once(url, "--acked", "resend")
    assert client.execute("SELECT payload FROM mpq_message").fetchall() == [(b"1",)]


@pytest.mark.parametrize("options", [(), ("--create",)])
def test_a_revoked_schema_is_not_mistaken_for_dropped_tables(
    schema: Schema, forward_once: ForwardOnce, options: tuple[str, ...]
) -> None:
    q, url, client = schema
    user = f"of_{q.uuid}"
    grant = f"GRANT USAGE ON SCHEMA {user} TO {user}"
    client.execute(f"CREATE USER {user}; {grant}; GRANT ALL ON mpq_source, mpq_message TO {user}")
    url = url.replace("user=tester", f"user={user}")
    q.put(b"1")
    forward_once(url)
    client.execute(f"DELETE FROM mpq_message; REVOKE USAGE ON SCHEMA {user} FROM {user}")
    errors = forward_once(url, *options, code=7)
    assert grant in errors
    assert "may lack" not in errors and "may be missing" not in errors
    client.execute(grant)
    assert "0 resent, 0 lost" in forward_once(url)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("condition", "code"),
    [
        ("feature_not_supported", 7),
        ("invalid_authorization_specification", 7),
        ("insufficient_privilege", 7),
        ("disk_full", 74),
    ],
)
def test_a_trigger_that_raises_a_server_error_is_reported_with_a_remedy(
    schema: Schema, forward_once: ForwardOnce, condition: str, code: int
) -> None:
    q, url, client = schema
    client.execute(trigger(f"RAISE {condition}"))
    q.put_many([b"1", b"2", b"3"])
    assert "SQLSTATE P0001" in forward_once(url, "--retry-timeout=1ms", code=code)
    assert (len(q), len(q.dead)) == (3, 0)
    client.execute("DROP FUNCTION no CASCADE; " + trigger("RAISE SQLSTATE 'P0001'"))
    forward_once(url, code=9)
    assert [letter.body for letter in q.dead] == [b"2"]
    assert client.execute("SELECT seq FROM mpq_message ORDER BY 1").fetchall() == [(1,), (3,)]


def test_a_trigger_that_uses_an_unsupported_feature_stops_the_forwarder(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    client.execute(trigger("PERFORM date_trunc('timezone', localtimestamp)"))
    q.put_many([b"1", b"2", b"3"])
    assert "not supported" in forward_once(url, "--retry-timeout=1ms", code=7)
    assert (len(q), len(q.dead)) == (3, 0)
