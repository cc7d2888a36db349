"""PostgreSQL's row-level security must not hide a loss or a failing write from the forwarder."""

from contextlib import closing
from uuid import UUID

import pytest

from forward_rig import ForwardOnce, forward_once
from mpqueue.cli import main
from mpqueue.forward import Record, SinkRefused, Source
from test_final_checks import after_the_first_batch
from test_missing_partitions import payloads
from test_refusals import postgres
from test_table_refusals import Schema, schema
from test_tables import add, partition

pytestmark = pytest.mark.extended

__all__ = ["forward_once", "postgres", "schema"]  # fixtures

ENABLE = "ALTER TABLE {} ENABLE ROW LEVEL SECURITY;"
DISABLE = "ALTER TABLE {} DISABLE ROW LEVEL SECURITY;"


def as_tenant(schema: Schema) -> str:
    """Return the URL for a new user who has all privileges on the tables but does not own them."""
    q, url, client = schema
    user = f"of_{q.uuid}"
    client.execute(
        f"CREATE USER {user}; GRANT USAGE ON SCHEMA {user} TO {user}; "
        f"GRANT ALL ON mpq_source, mpq_message TO {user}"
    )
    return url.replace("user=tester", f"user={user}")


@pytest.mark.parametrize("options", [(), ("--allow-weak",)])
def test_hidden_rows_do_not_make_the_table_count_as_drained(
    schema: Schema, forward_once: ForwardOnce, options: tuple[str, ...]
) -> None:
    (q, _, client), url = schema, as_tenant(schema)
    q.put(b"1")
    with after_the_first_batch(lambda: client.execute(ENABLE.format("mpq_message"))):
        assert "BYPASSRLS" in forward_once(url, *options, code=7)
    client.execute(f"TRUNCATE mpq_message; {DISABLE.format('mpq_message')}")
    assert "truncated" in forward_once(url, *options, code=7)
    forward_once(url, *options, "--acked=resend")
    assert payloads(client) == [b"1"]


def test_no_query_returns_filtered_rows(schema: Schema) -> None:
    """Row-level security can be enabled between any two queries of a check."""
    from mpqueue.forward.postgres import corruption, readback
    from mpqueue.forward.postgres.sink import PostgresTables
    from mpqueue.forward.sink import SinkOptions

    q, _, client = schema
    partition(client, "seq", "CREATE TABLE other PARTITION OF mpq_message DEFAULT")
    sink, key = PostgresTables(as_tenant(schema), SinkOptions()), UUID(q.uuid)
    with closing(sink):
        sink.open(Source(q.uuid, "spool", "host", None))
        sink.last_offset()
        sink.write([record := Record((1, 1), b"1", {}, 0.0)])
        client.execute(ENABLE.format("mpq_message"))
        for query in (
            lambda: sink._table_was_replaced((1, 1)),
            lambda: sink._count_rows(None, 1),
            lambda: list(sink._read_back((1, 1))),
            lambda: corruption.read_newest_row(sink._session, key),
            lambda: readback.has_rows(sink._session, key, (1, 1), 1),
            lambda: readback.compare(sink._session, key, [record]),
        ):
            with pytest.raises(SinkRefused, match="row-level security"):
                query()


def test_the_policies_of_a_partition_do_not_apply(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, _, client = schema
    partition(client, "seq", add("part", 0, 10) + ENABLE.format("part"))
    q.put(b"1")
    forward_once(url := as_tenant(schema))
    forward_once(url)
    client.execute("TRUNCATE part")
    assert "truncated" in forward_once(url, code=7)


def test_the_trial_of_the_policies_satisfies_a_constraint_on_the_host(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    (q, _, client), url = schema, as_tenant(schema)
    client.execute(
        f"{ENABLE.format('mpq_source')} CREATE POLICY named ON mpq_source USING (host <> '')"
    )
    q.put(b"1")
    forward_once(url)
    assert payloads(client) == [b"1"]


@pytest.mark.parametrize("name", ["(last)", "(omitted)", "(repair)"])
def test_a_policy_must_permit_the_extra_rows_of_the_source_table(
    schema: Schema, forward_once: ForwardOnce, capfd: pytest.CaptureFixture[str], name: str
) -> None:
    (q, _, client), url = schema, as_tenant(schema)
    client.execute(
        f"{ENABLE.format('mpq_source')} CREATE POLICY own ON mpq_source USING (name <> '{name}')"
    )
    q.put(b"1")
    assert main(["forward", q.path, url, "--check"]) == 7
    assert "BYPASSRLS" in capfd.readouterr().err
    assert name in forward_once(url, code=7)
    assert (len(q), len(q.dead)) == (1, 0)
    client.execute("ALTER POLICY own ON mpq_source USING (true)")
    before = set(client.execute("TABLE mpq_source"))
    assert main(["forward", q.path, url, "--check"]) == 0
    assert set(client.execute("TABLE mpq_source")) == before
    forward_once(url)
    assert payloads(client) == [b"1"]


def test_a_hidden_row_of_the_source_table_is_not_taken_to_be_absent(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    (q, _, client), url = schema, as_tenant(schema)
    q.put(b"1")
    forward_once(url)
    client.execute(
        f"{ENABLE.format('mpq_source')} "
        "CREATE POLICY own ON mpq_source USING (name <> '(last)' OR host = '') WITH CHECK (true)"
    )
    assert "BYPASSRLS" in forward_once(url, code=7)
