"""The forwarder refuses PostgreSQL tables that are incompatible, were replaced, or can lose rows.

Most tests use a dedicated schema of a real server.
"""

import secrets
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from brokers import Postgres, Redis
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once
from mpqueue._sinks.sql.postgres import Postgres as Adapter
from mpqueue.cli import main
from mpqueue.forward import Forwarder, SinkRefused, Source, open_sink
from mpqueue.forward.reconcile import Reconciler
from test_refusals import postgres, redis

__all__ = ["forward_once", "postgres", "redis"]  # fixtures


def trigger(does: str, each: str = "ROW WHEN (NEW.seq = 2)", when: str = "AFTER") -> str:
    return (
        f"CREATE FUNCTION no() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {does}; END $$; "
        f"CREATE TRIGGER no {when} INSERT ON mpq_message FOR EACH {each} EXECUTE FUNCTION no()"
    )


Schema = tuple[mpqueue.Queue, str, Any]


@pytest.fixture
def schema(
    postgres: Postgres, open_queue: OpenQueue, forward_once: ForwardOnce
) -> Iterator[Schema]:
    """Provide a queue, the URL of a dedicated schema, and a client that uses the schema."""
    q = open_queue()
    url = f"{postgres.url}&options=-csearch_path%3Dof_{q.uuid}"
    with postgres.client() as client:
        client.execute(f"CREATE SCHEMA of_{q.uuid}; SET search_path = of_{q.uuid}")
        forward_once(url, "--create")
        yield q, url, client


def test_two_forwarders_can_create_the_postgres_tables_at_once(
    schema: Schema, monkeypatch: pytest.MonkeyPatch
) -> None:
    def begin_together(self: Adapter) -> Any:
        barrier.wait(60)  # Both forwarders have found that the table is missing.
        return transaction(self)

    def connect(name: str) -> None:
        with closing(open_sink(url, create=True, timeout=60)) as sink:
            sink.open(Source(secrets.token_hex(16), name, "host", None))

    _, url, client = schema
    client.execute("DROP TABLE mpq_source")
    barrier, transaction = threading.Barrier(2), Adapter.transaction
    monkeypatch.setattr(Adapter, "transaction", begin_together)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(connect, "ab"))
    assert sorted(client.execute("SELECT name FROM mpq_source")) == [("a",), ("b",)]


@pytest.mark.parametrize(
    "rule",
    [
        "CREATE UNIQUE INDEX ON mpq_message (md5(payload))",
        "ALTER TABLE mpq_message ADD hash text GENERATED ALWAYS AS (md5(payload)) STORED "
        "UNIQUE DEFERRABLE INITIALLY DEFERRED",
        "CREATE INDEX ON mpq_message (payload) WHERE seq = 2",
        trigger("RAISE 'no'"),
        trigger("RAISE 'no' USING ERRCODE = 'U0001'"),
        trigger("ASSERT false"),
    ],
    ids=["index", "deferred", "too large", "trigger", "own code", "assert"],
)
@pytest.mark.extended
def test_row_rejected_by_a_constraint_or_trigger_is_dead_lettered(
    schema: Schema, forward_once: ForwardOnce, rule: str
) -> None:
    q, url, client = schema
    client.execute(rule)
    same = secrets.token_bytes(5000)
    q.put_many([same, same, b"other"])
    forward_once(url, "--retry-timeout", "0s", code=9)
    assert [letter.body for letter in q.dead] == [same]
    client.execute("DELETE FROM mpq_source")  # Force a resend of rows that already exist.
    forward_once(url)
    assert client.execute("SELECT seq FROM mpq_message ORDER BY 1").fetchall() == [(1,), (3,)]


def test_statement_level_failure_does_not_dead_letter_items(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    client.execute(trigger("RAISE 'closed today'", "STATEMENT"))
    q.put(b"1")
    assert "closed today" in forward_once(url, code=7)
    assert len(q) == 1


def test_trigger_that_discards_rows_is_refused(schema: Schema, forward_once: ForwardOnce) -> None:
    q, url, client = schema
    client.execute(trigger("RETURN NULL", when="BEFORE"))
    q.put_many([b"1", b"2", b"3"])
    assert "BEFORE INSERT row trigger" in forward_once(url, code=7)
    assert (len(q), client.execute("SELECT 1 FROM mpq_message").rowcount) == (3, 0)
    assert "keeps rows out of mpq_message (1 so far)" in forward_once(url, "--allow-weak")


def test_recreating_the_message_table_causes_a_resend_for_every_queue(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q, url, client = schema
    q.put(b"1")
    forward_once(url)
    client.execute("DROP TABLE mpq_message")
    mpqueue.Queue(tmp_path / "other").close()
    forward_once(url, "--create", path=tmp_path / "other")
    assert "1 resent" in forward_once(url)
    assert "0 resent" in forward_once(url, "--create")


@pytest.mark.each_value
@pytest.mark.parametrize(("choice", "resent"), [("resend", 2), ("skip", 0)])
@pytest.mark.parametrize("flags", [[], ["--allow-weak"]], ids=["default", "weak"])
@pytest.mark.extended
def test_a_replaced_message_table_requires_a_choice(
    schema: Schema, forward_once: ForwardOnce, flags: list[str], choice: str, resent: int
) -> None:
    q, url, client = schema
    q.put_many([b"1", b"2"])
    forward_once(url)
    client.execute("ALTER TABLE mpq_message RENAME TO old")
    client.execute("CREATE TABLE mpq_message (LIKE old INCLUDING ALL)")
    client.execute("INSERT INTO mpq_message SELECT * FROM old WHERE seq = 1")  # An older dump.
    assert "may have been replaced" in forward_once(url, *flags, code=7)
    assert f"{resent} resent" in forward_once(url, "--acked", choice)
    assert "0 resent" in forward_once(url)


def replace_message_table(client: Any) -> None:
    client.execute("CREATE TABLE new (LIKE mpq_message INCLUDING ALL); DROP TABLE mpq_message")
    client.execute("ALTER TABLE new RENAME TO mpq_message")


@pytest.mark.exhaustive
@pytest.mark.parametrize("event", ["rollback and new address", "unconfirmed batch", "no ledger"])
def test_a_second_event_does_not_hide_a_replaced_message_table(
    schema: Schema, forward_once: ForwardOnce, spool: Path, event: str
) -> None:
    q, url, client = schema
    q.put_many([b"1", b"2"])
    if event == "unconfirmed batch":
        with mock.patch.object(Reconciler, "confirm", side_effect=SinkRefused("stopped")):
            forward_once(url, code=7)
    else:
        forward_once(url)
    if event == "no ledger":
        (spool / "forward").unlink()
    elif event == "rollback and new address":
        client.execute("UPDATE mpq_source SET next_seq = next_seq - 1")
        url += "%20-cwork_mem%3D5MB"
    replace_message_table(client)
    assert "may have been replaced" in forward_once(url, code=7)
    forward_once(url, "--acked", "resend")
    assert client.execute("SELECT count(*) FROM mpq_message").fetchone() == (2,)


def test_deferred_trigger_that_deletes_rows_is_refused(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    rule = trigger("DELETE FROM mpq_message; RETURN NULL", "ROW")
    rule = rule.replace("TRIGGER no", "CONSTRAINT TRIGGER no")
    client.execute(rule.replace("FOR EACH", "INITIALLY DEFERRED FOR EACH"))
    q.put(b"1")
    assert "a trigger discards rows" in forward_once(url, code=7)
    assert len(q) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("change", "why"),
    [
        (trigger("RETURN NULL", when="BEFORE"), "BEFORE INSERT row trigger"),
        ("CREATE TABLE child () INHERITS (mpq_message)", "inheritance children"),
        ("ALTER TABLE mpq_message SET UNLOGGED", "mpq_message is unlogged"),
    ],
    ids=["trigger", "child", "unlogged"],
)
@pytest.mark.parametrize("plain", [True, False], ids=["plain", "with another trigger"])
def test_table_that_is_changed_while_connected_receives_no_batch(
    schema: Schema, change: str, why: str, plain: bool
) -> None:
    def between() -> None:
        if running.sent == 1 and not len(q):
            client.execute(change)
            q.put_many([b"2", b"3"])

    q, url, client = schema
    if not plain:
        client.execute(trigger("RETURN NEW").replace(" no", " harmless"))
    q.put(b"1")
    running = Forwarder(q, open_sink(url))
    with pytest.raises(SinkRefused, match=why):
        running.run(once=True, heartbeat=between)
    assert (len(q), client.execute("SELECT seq FROM mpq_message").fetchall()) == (2, [(1,)])


@pytest.mark.exhaustive
@pytest.mark.parametrize("rows", ["kept", "lost", "consumed"])
def test_rows_that_vanish_from_an_unlogged_table_are_not_assumed_to_be_consumed(
    schema: Schema, forward_once: ForwardOnce, rows: str
) -> None:
    q, url, client = schema
    q.put(b"1")
    forward_once(url)
    client.execute("ALTER TABLE mpq_message SET UNLOGGED")
    forward_once(url, code=7)
    if rows != "kept":
        client.execute("TRUNCATE mpq_message")  # Crash recovery has the same effect.
    client.execute("ALTER TABLE mpq_message SET LOGGED")
    assert "may have been replaced" in forward_once(url, code=7)
    q.put(b"2")
    choice = ["--acked", "resend" if rows == "lost" else "skip"]
    text = forward_once(url, *choice)
    assert f"1 sent, 0 skipped, {int(rows == 'lost')} resent, 0 lost" in text


def test_check_refuses_a_user_who_cannot_copy_or_count_rows(
    schema: Schema, capfd: pytest.CaptureFixture[str]
) -> None:
    def check(change: str, code: int) -> str:
        client.execute(change)
        assert main(["forward", q.path, url.replace("tester", "writer"), "--check"]) == code
        return capfd.readouterr().err

    q, url, client = schema
    client.execute(f"CREATE ROLE writer LOGIN; GRANT USAGE ON SCHEMA of_{q.uuid} TO writer")
    client.execute("GRANT ALL ON mpq_source TO writer")
    assert "GRANT SELECT" in check("GRANT INSERT ON mpq_message TO writer", 7)
    assert ": OK;" in check("GRANT SELECT (queue, epoch, seq) ON mpq_message TO writer", 0)
    assert "row-level security" in check("ALTER TABLE mpq_message ENABLE ROW LEVEL SECURITY", 7)


def test_another_schema_is_a_new_address(schema: Schema, forward_once: ForwardOnce) -> None:
    q, url, client = schema
    q.put(b"1")
    forward_once(url)
    client.execute(f"CREATE SCHEMA of_{q.uuid}2")
    assert "address has changed" in forward_once(f"{url}2", "--create", code=7)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ("ALTER TABLE mpq_message SET UNLOGGED", "mpq_message is unlogged"),
        ("ALTER TABLE mpq_source SET UNLOGGED", "mpq_source is unlogged"),
        ("ALTER TABLE mpq_message DROP headers", 'column "headers"'),
        ("DROP TABLE mpq_message", "--create"),
    ],
)
@pytest.mark.extended
def test_tables_are_checked_on_every_connection(
    schema: Schema, forward_once: ForwardOnce, change: str, why: str
) -> None:
    _, url, client = schema
    client.execute(change)
    assert why in forward_once(url, code=7)
    if "unlogged" in why:
        assert why in forward_once(url, "--create", code=7)
        forward_once(url, "--create", "--allow-weak")


RENAMED = "ALTER TABLE mpq_message RENAME TO part; "


@pytest.mark.each_value
@pytest.mark.parametrize(
    ("change", "why"),
    [
        (RENAMED + "CREATE VIEW mpq_message AS TABLE part", "not an ordinary or partitioned table"),
        ("CREATE TABLE child () INHERITS (mpq_message)", "has inheritance children"),
        ("CREATE RULE no AS ON UPDATE TO mpq_message DO INSTEAD NOTHING", "has a rule"),
        (
            f"{trigger('RETURN NULL', when='BEFORE')}; {RENAMED}"
            "CREATE TABLE mpq_message (LIKE part) PARTITION BY LIST (queue); "
            "ALTER TABLE mpq_message ATTACH PARTITION part DEFAULT",
            "part has a BEFORE INSERT row trigger",
        ),
        (
            f"{RENAMED}CREATE ACCESS METHOD other TYPE TABLE HANDLER heap_tableam_handler; "
            "CREATE TABLE mpq_message (LIKE part) USING other",
            "does not use heap storage",
        ),
    ],
    ids=["view", "child", "rule", "trigger on a partition", "access method"],
)
@pytest.mark.extended
def test_check_accepts_only_tables_that_are_known_to_be_safe(
    schema: Schema, capfd: pytest.CaptureFixture[str], change: str, why: str
) -> None:
    q, url, client = schema
    client.execute(change)
    assert main(["forward", q.path, url, "--check"]) == 7
    assert why in capfd.readouterr().err
    assert main(["forward", q.path, url, "--check", "--allow-weak"]) == 0


def test_different_row_with_the_same_offset_is_not_treated_as_a_duplicate(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    q.put(b"1")
    row = "INSERT INTO mpq_message VALUES (%s, %s, 1, 'other', NULL, now())"
    client.execute(row, [q.uuid, q.stats().epoch])
    assert "another item" in forward_once(url, code=7)
    client.execute("DELETE FROM mpq_message")
    assert "1 sent" in forward_once(url)


@pytest.mark.exhaustive
@pytest.mark.parametrize("later", ["nothing", "confirmed batch", "unconfirmed batch"])
def test_a_table_that_was_seen_drained_does_not_vouch_for_its_replacement(
    schema: Schema, forward_once: ForwardOnce, later: str
) -> None:
    q, url, client = schema
    q.put(b"1")
    forward_once(url)
    client.execute("DELETE FROM mpq_message")
    forward_once(url)
    if later == "confirmed batch":
        q.put(b"2")
        forward_once(url)
    elif later == "unconfirmed batch":
        q.put(b"2")
        with mock.patch.object(Reconciler, "confirm", side_effect=SinkRefused("stopped")):
            forward_once(url, code=7)
    replace_message_table(client)
    assert "may have been replaced" in forward_once(url, code=7)


@pytest.mark.extended
def test_a_table_with_the_same_oid_in_another_cluster_requires_a_choice(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    """A function that shadows pg_control_system() stands in for the other cluster."""
    q, url, client = schema
    url += "%2Cpg_catalog"
    q.put(b"1")
    forward_once(url)
    client.execute("DELETE FROM mpq_message")
    function = "FUNCTION pg_control_system(OUT system_identifier bigint, OUT other int)"
    client.execute(f"CREATE {function} LANGUAGE sql AS 'SELECT 1::bigint, 1'")
    assert "may have been replaced" in forward_once(url, code=7)
    assert "1 resent" in forward_once(url, "--acked", "resend")


def test_routine_changes_do_not_make_a_table_look_replaced(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    q.put(b"1")
    forward_once(url)
    client.execute("VACUUM (FULL, FREEZE) pg_depend")
    assert "0 resent, 0 lost" in forward_once(url)
    client.execute("DELETE FROM mpq_message; ALTER TABLE mpq_message ADD note text")
    client.execute("VACUUM (FREEZE) mpq_message")
    assert "0 resent, 0 lost" in forward_once(url)


@pytest.mark.parametrize("connected", [False, True], ids=["stopped", "connected"])
@pytest.mark.parametrize("partitioned", [False, True], ids=["plain", "partitioned"])
@pytest.mark.extended
def test_a_table_that_was_emptied_in_place_requires_a_choice(
    schema: Schema, forward_once: ForwardOnce, partitioned: bool, connected: bool
) -> None:
    def between() -> None:
        if running.sent == 1:
            client.execute(f"TRUNCATE {'part' if partitioned else 'mpq_message'}")

    q, url, client = schema
    if partitioned:
        client.execute(
            "ALTER TABLE mpq_message RENAME TO part; "
            "CREATE TABLE mpq_message (LIKE part INCLUDING ALL) PARTITION BY LIST (queue); "
            "ALTER TABLE mpq_message ATTACH PARTITION part DEFAULT"
        )
    q.put_many([b"1", b"2"][: 1 + connected])
    running = Forwarder(q, open_sink(url), batch=1, on_warning=lambda text: None)
    with pytest.raises(SinkRefused, match="truncated"):
        running.run(once=True, heartbeat=between)
        Forwarder(q, open_sink(url)).run(once=True)
    assert "1 resent, 0 lost" in forward_once(url, "--acked", "resend")


@pytest.mark.extended
def test_a_skip_lasts_if_the_original_of_a_backup_has_sent_more_items(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    (q, url, client), copy = schema, tmp_path / "copy"
    q.put(b"1")
    forward_once(url)
    mpqueue.backup(q.path, copy)
    q.put(b"2")
    forward_once(url)
    replace_message_table(client)
    forward_once(url, path=copy, code=7)
    assert "may have been replaced" in forward_once(url, "--trust-backup", path=copy, code=7)
    forward_once(url, "--acked", "skip", "--trust-backup", path=copy)
    assert "0 resent, 0 lost" in forward_once(url, path=copy)


@pytest.mark.exhaustive
@pytest.mark.parametrize("emptied", [False, True])
def test_a_switch_to_another_sink_and_back_does_not_hide_an_emptied_table(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path, emptied: bool
) -> None:
    q, url, client = schema
    q.put(b"1")
    forward_once(url)
    forward_once(f"file:{tmp_path}/fallback", "--acked", "skip")
    if emptied:
        client.execute("TRUNCATE mpq_message")
        assert "may have been replaced" in forward_once(url, code=7)
    choice = ["--acked=resend"] if emptied else []
    assert f"{emptied:d} resent, 0 lost" in forward_once(url, *choice)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["redis", "postgres"])
def test_another_writer_cannot_make_a_running_forwarder_skip_an_item(
    schema: Schema, redis: Redis, forward_once: ForwardOnce, kind: str
) -> None:
    def between() -> None:
        if running.sent == 1 and not len(q):
            client.execute("UPDATE mpq_source SET next_seq = next_seq + 1")
            with redis.client() as other:
                other.xadd(f"mpq:spool:{q.uuid}", {"d": "foreign"})
            q.put_many([b"2", b"3"])

    q, url, client = schema
    url = redis.url if kind == "redis" else url
    q.put(b"1")
    running = Forwarder(q, open_sink(url), on_warning=len)
    with pytest.raises(SinkRefused, match="another writer"):
        running.run(once=True, heartbeat=between)
    assert "another writer" in forward_once(url, code=7)
    assert len(q) == 2
