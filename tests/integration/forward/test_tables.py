"""The forwarder checks column types and restored storage, and a refusal changes no sink offset."""

from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once
from mpqueue.cli import main
from mpqueue.forward import Forwarder, SinkRefused, SinkUnavailable, open_sink
from mpqueue.forward.postgres.copy import Copy
from mpqueue.forward.reconcile import Reconciler
from mpqueue.forward.run import address_of
from test_final_checks import after_the_first_batch
from test_forwarder import MemorySink
from test_refusals import postgres
from test_table_refusals import Schema, schema, trigger

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once", "postgres", "schema"]  # fixtures


@pytest.mark.parametrize(
    ("column", "kind"),
    [
        ("mpq_message.seq", "float8"),
        ("mpq_message.headers", "jsonb"),
        ("mpq_message.enqueued_at", "timestamptz(0)"),
        ("mpq_source.next_seq", "real"),
    ],
)
def test_a_column_of_another_type_is_refused(
    schema: Schema, forward_once: ForwardOnce, column: str, kind: str
) -> None:
    q, url, client = schema
    client.execute("ALTER TABLE {} ALTER {} TYPE {}".format(*column.split("."), kind))
    q.put(b"1")
    assert main(["forward", q.path, url, "--check"]) == 7
    assert column in forward_once(url, "--allow-weak", code=7)
    assert len(q) == 1


def test_the_documented_tables_and_equivalent_types_are_accepted(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    page = (Path(__file__).resolve().parents[3] / "docs/reference/sinks.md").read_text()
    client.execute("DROP TABLE mpq_message, mpq_source;" + page.split("```sql")[1].split("```")[0])
    forward_once(url)
    client.execute(
        "CREATE DOMAIN body AS bytea; ALTER TABLE mpq_message ALTER payload TYPE body, "
        "ALTER headers TYPE text, ALTER enqueued_at TYPE timestamptz(6)"
    )
    q.put(b"1", headers={"a": "b"})
    assert "1 sent" in forward_once(url)


def test_an_exhausted_sequence_dead_letters_nothing(schema: Schema) -> None:
    q, url, client = schema
    client.execute("ALTER TABLE mpq_message ADD id smallserial")
    client.execute("SELECT setval('mpq_message_id_seq', 32767)")
    q.put(b"1")
    assert main(["forward", q.path, url, "--once", "--retry-timeout=0s"]) in (7, 74)
    assert (len(q), len(q.dead)) == (1, 0)


@pytest.mark.parametrize(
    ("value", "code", "queued_and_dead"),
    [
        ("DEFAULT nextval('large')", 74, (2, 0)),
        ("GENERATED ALWAYS AS (seq + 32767) STORED", 74, (2, 0)),
        ("GENERATED ALWAYS AS (length(payload) * 10000) STORED", 9, (0, 1)),
        ("GENERATED ALWAYS AS (encode(payload, 'escape')::int) STORED", 9, (0, 1)),
    ],
)
def test_an_overflow_dead_letters_only_an_item_that_causes_it(
    schema: Schema, forward_once: ForwardOnce, value: str, code: int, queued_and_dead: object
) -> None:
    q, url, client = schema
    client.execute(f"CREATE SEQUENCE large START 32768; ALTER TABLE mpq_message ADD n int2 {value}")
    q.put_many([b"99999", b"1"])
    assert "out of range" in forward_once(url, "--retry-timeout=0s", code=code)
    assert (len(q), len(q.dead)) == queued_and_dead


@pytest.mark.parametrize("queued", [0, 2])
def test_an_edited_sink_offset_is_named_as_a_cause(
    schema: Schema, forward_once: ForwardOnce, queued: int
) -> None:
    q, url, client = schema
    q.put(b"1")
    forward_once(url)
    q.put_many([b"x"] * queued)
    client.execute("UPDATE mpq_source SET next_seq = next_seq + 1")
    assert "an edit of mpq_source" in forward_once(url, code=7)


def add(name: str, start: object, end: object) -> str:
    return f"CREATE TABLE {name} PARTITION OF mpq_message FOR VALUES FROM ({start}) TO ({end});"


def partition(client: Any, column: str, partitions: str) -> None:
    client.execute(
        "ALTER TABLE mpq_message RENAME TO model; "
        f"CREATE TABLE mpq_message (LIKE model) PARTITION BY RANGE ({column}); {partitions}"
    )


LOAD = "INSERT INTO mpq_message SELECT {}, epoch, {}, payload, headers, enqueued_at FROM dump"
CHANGES = {
    "wider": (7, ["DROP TABLE c;" + add("c", 10, 99)]),
    "earlier drop": (7, ["DROP TABLE b", "DROP TABLE a", add("b", 5, 10)]),
    "rows": (7, ["DROP TABLE c", "DROP TABLE a", add("c", 10, 20) + LOAD.format("queue", 10)]),
    "another queue": (0, ["DROP TABLE a", add("d", 100, 200) + LOAD.format("md5('')::uuid", 100)]),
}


@pytest.mark.parametrize("case", CHANGES)
def test_a_partition_that_replaces_a_dropped_one_requires_a_choice(
    schema: Schema, forward_once: ForwardOnce, case: str
) -> None:
    (q, url, client), (code, steps) = schema, CHANGES[case]
    partition(client, "seq", add("a", "MINVALUE", 5) + add("b", 5, 10) + add("c", 10, 20))
    q.put_many([b"x"] * 15)
    forward_once(url)
    client.execute("CREATE TABLE dump AS TABLE c LIMIT 1")
    for step in steps:
        client.execute(step)
        text = forward_once(url, code=code if step == steps[-1] else 0)
    assert ("may have been replaced" in text) == bool(code)
    forward_once(url, "--acked=skip")
    forward_once(url)


DEFAULT = "CREATE TABLE rest PARTITION OF mpq_message DEFAULT"
NESTED = f"{DEFAULT} PARTITION BY RANGE (seq);" + add("leaf", 0, 99).replace("mpq_message", "rest")
RESTORE = "INSERT INTO mpq_message TABLE dump"


@pytest.mark.each_value
@pytest.mark.parametrize("default", [DEFAULT, NESTED], ids=["plain", "nested"])
@pytest.mark.parametrize("start", [0, 3], ids=["empty", "occupied"])
@pytest.mark.parametrize("later", [False, True])
def test_loading_a_dump_into_the_default_partition_requires_a_choice(
    schema: Schema, forward_once: ForwardOnce, default: str, start: int, later: bool
) -> None:
    q, url, client = schema
    partition(client, "seq", add("a", start, 5) + add("b", 5, 10) + default)
    q.put_many([b"x"] * 9)
    forward_once(url)
    client.execute("CREATE TABLE dump AS TABLE b LIMIT 1; DROP TABLE b")
    if later:
        q.put(b"The sink's own rows in the default partition need no choice.")
        forward_once(url)
    client.execute(RESTORE)
    assert "may have been replaced" in forward_once(url, code=7)
    forward_once(url, "--acked=resend")
    forward_once(url)
    assert client.execute("SELECT DISTINCT seq FROM mpq_message").rowcount == 9 + later


def test_a_dump_of_rows_that_no_check_has_seen_requires_a_choice(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    partition(client, "seq", add("a", 0, 5) + DEFAULT)
    q.put_many([b"1", b"2"])
    with mock.patch.object(Reconciler, "verify", side_effect=SinkRefused("stopped")):
        forward_once(url, code=7)
    client.execute(f"CREATE TABLE dump AS TABLE a LIMIT 1; DROP TABLE a; {RESTORE}")
    assert "may have been replaced" in forward_once(url, code=7)


@pytest.mark.parametrize(
    ("default", "removal", "checked"),
    [
        (DEFAULT, "ALTER TABLE mpq_message DETACH PARTITION rest", True),
        (DEFAULT, "DROP TABLE rest", False),
        (NESTED, "DROP TABLE rest", True),
    ],
    ids=["detached", "before a check", "nested"],
)
def test_removing_a_default_partition_with_rows_requires_a_choice(
    schema: Schema, forward_once: ForwardOnce, default: str, removal: str, checked: bool
) -> None:
    q, url, client = schema
    partition(client, "seq", add("a", 0, 2) + default)
    q.put_many([b"x"] * 3)
    with mock.patch.object(Reconciler, "verify", side_effect=SinkRefused("stopped")):
        forward_once(url, code=7)
    if checked:
        forward_once(url)
    client.execute(removal)
    assert "default partition" in forward_once(url, code=7)
    client.execute(add("b", 2, 9))
    forward_once(url, "--acked=resend")
    assert client.execute("SELECT DISTINCT seq FROM mpq_message").rowcount == 3


def test_an_empty_default_partition_can_be_dropped(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    partition(client, "seq", add("a", 0, 5) + DEFAULT)
    q.put(b"x")
    forward_once(url)
    client.execute("DROP TABLE rest")
    forward_once(url)


def test_a_resend_recognizes_rows_with_a_text_payload(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    client.execute("ALTER TABLE mpq_message ALTER payload TYPE text")
    url += "&client_encoding=LATIN1"
    q.put(b"caf\xe9")
    forward_once(url, "--allow-weak")
    client.execute("VACUUM FULL mpq_message")
    forward_once(url, "--allow-weak", "--acked=resend")
    assert client.execute("TABLE mpq_message").rowcount == 1


def test_a_reader_can_delete_rows_during_a_resend(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    from mpqueue.forward.postgres.sink import PostgresTables

    def find_and_delete(*arguments: Any) -> object:
        stored = find(*arguments)
        assert client.execute("DELETE FROM mpq_message").rowcount == 1
        return stored

    (q, url, client), find = schema, PostgresTables._stored_offsets
    partition(client, "seq", add("a", 0, 2) + add("b", 2, 9) + "CREATE UNIQUE INDEX ON a (seq)")
    q.put_many([b"1", b"2"])
    forward_once(url)
    client.execute("TRUNCATE b")
    with mock.patch.object(PostgresTables, "_stored_offsets", find_and_delete):
        forward_once(url, "--acked=resend")
    assert client.execute("SELECT payload FROM mpq_message").fetchall() == [(b"2",)]


def test_a_table_can_be_drained_after_a_drop(schema: Schema, forward_once: ForwardOnce) -> None:
    q, url, client = schema
    partition(client, "seq", add("a", 0, 5) + add("b", 5, 10) + add("c", 10, 20))
    q.put_many([b"x"] * 15)
    harmless = [f"{verb} mpq_message" for verb in ("DELETE FROM", "VACUUM FULL", "TRUNCATE")]
    for step in "DROP TABLE a", *harmless, "DROP TABLE b, c", add("a", 0, 5):
        forward_once(url)
        client.execute(step)
    assert "may have been replaced" in forward_once(url, code=7)


def test_time_partitions_can_be_rotated_but_not_restored(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    months = [add(f"m{n}", f"'2000-{n}-01'", f"'2000-{n + 1}-01'") for n in range(7, 11)]
    partition(client, "enqueued_at", "".join(months[:3]))
    client.execute("CREATE TABLE rest PARTITION OF mpq_message DEFAULT")
    q.put(b"x")
    for step in "DROP TABLE m7", "DROP TABLE m8", months[3], months[0]:
        forward_once(url)
        client.execute(step)
    assert "may have been replaced" in forward_once(url, code=7)


@pytest.mark.parametrize("confirmed", [False, True])
def test_a_table_can_be_rewritten_only_while_it_is_drained(
    schema: Schema, forward_once: ForwardOnce, confirmed: bool
) -> None:
    q, url, client = schema
    q.put(b"1")
    forward_once(url)
    for command in "DELETE FROM", "VACUUM FULL", "TRUNCATE":
        client.execute(f"{command} mpq_message")
        assert "0 resent, 0 lost" in forward_once(url)
    q.put(b"2")
    step = "verify" if confirmed else "confirm"
    with mock.patch.object(Reconciler, step, side_effect=SinkRefused("stopped")):
        forward_once(url, code=7)
    client.execute("TRUNCATE mpq_message")
    assert "may have been replaced" in forward_once(url, code=7)


def test_restoring_a_drained_table_requires_a_choice(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    q.put_many([b"1", b"2"])
    forward_once(url)
    client.execute("CREATE TABLE dump AS TABLE mpq_message LIMIT 1; DELETE FROM mpq_message")
    forward_once(url)
    client.execute("TRUNCATE mpq_message; INSERT INTO mpq_message TABLE dump")
    assert "may have been replaced" in forward_once(url, code=7)


@pytest.mark.parametrize("kind", ["postgres", "file"])
def test_a_refused_strict_resend_leaves_the_choice_open(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path, kind: str
) -> None:
    (_, url, client), path, output = schema, tmp_path / "small", tmp_path / "out"
    url = f"file:{output}" if kind == "file" else url
    with mpqueue.Queue(path, segment_size=1 << 18) as q:
        q.put_many([b"x" * 20_000] * 100, atomic=False)
    forward_once(url, path=path)
    client.execute("DELETE FROM mpq_message WHERE seq = 1")  # A reader has processed this row.
    client.execute("VACUUM FULL mpq_message")
    output.write_bytes(b"")
    before = set(client.execute("TABLE mpq_source"))
    assert "at most" in forward_once(url, "--strict", "--acked=resend", path=path, code=5)
    assert set(client.execute("TABLE mpq_source")) == before
    forward_once(url, path=path, code=7)
    assert "0 resent, 0 lost" in forward_once(url, "--acked=skip", path=path)
    mpqueue.destroy(path)


def test_an_old_checkpoint_file_does_not_duplicate_lines(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q, url, checkpoint = open_queue(), f"file:{tmp_path}/out", tmp_path / "out.mark"
    q.put(b"1")
    forward_once(url)
    old = checkpoint.read_bytes()
    q.put_many([b"x"] * 600)
    forward_once(url)
    checkpoint.write_bytes(old)
    q.put(b"2")
    forward_once(url)
    lines = (tmp_path / "out").read_bytes().splitlines()
    assert len(lines) == len(set(lines)) == 602


def test_check_reports_a_shell_syntax_error(open_queue: OpenQueue) -> None:
    with pytest.raises(SinkRefused, match="syntax error"):
        Forwarder(open_queue(), open_sink("exec:cat 'a")).check()


def test_a_failure_inside_a_pipeline_keeps_the_batch_queued(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    q, repaired, out = open_queue(), tmp_path / "repaired", tmp_path / "out"
    q.put(b"item")
    url = f"exec:{{ lines=$(cat); test -e {repaired} && echo $lines; }} | cat >>{out}"
    with closing(open_sink(url)) as sink:
        warn = mock.Mock(side_effect=lambda text: "pipeline" in text and repaired.touch())
        Forwarder(q, sink, retry_timeout=60, on_warning=warn).run(once=True)
    assert (len(q), len(out.read_text().splitlines())) == (0, 1)


def test_a_retry_warning_omits_the_period_of_the_cause(open_queue: OpenQueue) -> None:
    q, sink, warn = open_queue(), MemorySink(), mock.Mock(side_effect=KeyboardInterrupt)
    sink.open = mock.Mock(side_effect=SinkUnavailable("Connection refused."))
    with pytest.raises(KeyboardInterrupt):
        Forwarder(q, sink, retry_timeout=60, on_warning=warn).run()
    assert warn.call_args.args[0].endswith("refused; retrying")


def test_check_lists_a_trigger_on_mpq_source_as_unknown(
    schema: Schema, capfd: pytest.CaptureFixture[str]
) -> None:
    q, url, client = schema
    client.execute(
        "CREATE FUNCTION erase() RETURNS trigger LANGUAGE plpgsql AS "
        "$$BEGIN DELETE FROM mpq_message; RETURN NEW; END$$; "
        "CREATE TRIGGER erase AFTER UPDATE ON mpq_source FOR EACH ROW EXECUTE FUNCTION erase()"
    )
    assert main(["forward", q.path, url, "--check"]) == 0
    assert "whether a trigger" in capfd.readouterr().err


def test_check_fails_until_every_hash_partition_exists(
    schema: Schema, forward_once: ForwardOnce, capfd: pytest.CaptureFixture[str]
) -> None:
    q, url, client = schema
    client.execute(
        "ALTER TABLE mpq_message RENAME TO old; "
        "CREATE TABLE mpq_message (LIKE old) PARTITION BY HASH (seq)"
    )
    for modulus, remainder in (3, 0), (3, 1), (6, 2), (6, 5):
        assert main(["forward", q.path, url, "--check"]) == 7
        assert "mpq_message lacks a hash partition" in capfd.readouterr().err
        forward_once(url)  # Creating the partitions one at a time must not stop a forwarder.
        client.execute(
            f"CREATE TABLE part{remainder} PARTITION OF mpq_message "
            f"FOR VALUES WITH (MODULUS {modulus}, REMAINDER {remainder})"
        )
    assert main(["forward", q.path, url, "--check"]) == 0


@pytest.mark.parametrize("then", ["nothing", "split", "drained"])
def test_dropping_a_hash_partition_requires_a_choice(
    schema: Schema, forward_once: ForwardOnce, then: str
) -> None:
    def create(modulus: int, *remainders: int) -> None:
        for each in remainders:
            client.execute(
                f"CREATE TABLE IF NOT EXISTS part{each} PARTITION OF mpq_message "
                f"FOR VALUES WITH (MODULUS {modulus}, REMAINDER {each})"
            )

    q, url, client = schema
    client.execute(
        "ALTER TABLE mpq_message RENAME TO old; "
        "CREATE TABLE mpq_message (LIKE old INCLUDING ALL) PARTITION BY HASH (seq)"
    )
    create(2, 0, 1)
    q.put_many([b"x"] * 10)
    forward_once(url)
    if then == "drained":
        client.execute("DELETE FROM mpq_message")
        forward_once(url)
    client.execute("DROP TABLE part1")
    if then == "split":
        create(4, 1, 3)
    forward_once(url, code=0 if then == "drained" else 7)
    create(4, 1, 3)
    forward_once(url, "--acked=resend")
    assert client.execute("SELECT FROM mpq_message").rowcount == (0 if then == "drained" else 10)


def test_a_range_can_be_dropped_while_a_new_one_receives_its_hash_partitions(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    client.execute(
        "ALTER TABLE mpq_message RENAME TO old; "
        "CREATE TABLE mpq_message (LIKE old) PARTITION BY RANGE (seq); "
        "CREATE TABLE a PARTITION OF mpq_message FOR VALUES FROM (1) TO (2)"
    )
    q.put(b"x")
    forward_once(url)
    client.execute(
        "CREATE TABLE b PARTITION OF mpq_message FOR VALUES FROM (2) TO (3) PARTITION BY HASH (seq)"
        "; CREATE TABLE b0 PARTITION OF b FOR VALUES WITH (MODULUS 2, REMAINDER 0); DROP TABLE a"
    )
    forward_once(url)


@pytest.mark.parametrize("option", ["hostaddr", "service"])
def test_an_option_that_selects_the_server_is_part_of_the_address(
    option: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("psycopg")
    (tmp_path / "services").write_text("[127.0.0.1]\n[127.0.0.2]\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    sinks = [open_sink(f"postgresql:///db?{option}=127.0.0.{n}") for n in (1, 2)]
    assert address_of(sinks[0]) != address_of(sinks[1])


def updating_trigger(change: str) -> str:
    return trigger(f"UPDATE mpq_message SET {change} WHERE seq = NEW.seq; RETURN NULL")


@pytest.mark.parametrize("change", ["payload = ''", "headers = NULL", "enqueued_at = now()"])
def test_a_trigger_that_changes_an_item_is_refused(
    schema: Schema, forward_once: ForwardOnce, change: str
) -> None:
    q, url, client = schema
    client.execute(updating_trigger(change))
    q.put(b"1")
    q.put(b"2", headers={"a": "b"})
    assert "a trigger changes" in forward_once(url, code=7)
    assert (len(q), client.execute("TABLE mpq_message").rowcount) == (2, 0)
    assert "2 sent" in forward_once(url, "--allow-weak")


@pytest.mark.parametrize("partitioned", [False, True])
@pytest.mark.parametrize(("column", "code"), [("payload", 7), ("extra", 0)])
def test_a_trigger_that_is_added_while_connected_may_change_only_extra_columns(
    schema: Schema, forward_once: ForwardOnce, partitioned: bool, column: str, code: int
) -> None:
    q, url, client = schema
    client.execute("ALTER TABLE mpq_message ADD extra text")
    if partitioned:
        partition(client, "seq", DEFAULT)
    q.put(b"1")
    q.put(b"\xff", headers={"a": "caf\xe9"})
    with after_the_first_batch(lambda: client.execute(updating_trigger(f"{column} = ''"))):
        forward_once(url, "--batch=1", code=code)
    assert len(q) == bool(code)


def test_a_trigger_requires_the_privilege_to_read_the_rows(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    client.execute(
        f"CREATE ROLE counter LOGIN; GRANT USAGE ON SCHEMA of_{q.uuid} TO counter; "
        "GRANT ALL ON mpq_source TO counter; "
        "GRANT INSERT, SELECT (queue, epoch, seq) ON mpq_message TO counter; "
        + trigger("RETURN NULL")
    )
    assert "GRANT SELECT (payload" in forward_once(url.replace("tester", "counter"), code=7)


@pytest.mark.parametrize("rejected", [2, 3])
@pytest.mark.parametrize("strict", [False, True])
def test_a_rejected_resend_is_named_as_the_cause(
    schema: Schema, forward_once: ForwardOnce, strict: bool, rejected: int
) -> None:
    q, url, client = schema
    q.put_many([b"1", b"2", b"3"])
    forward_once(url)
    client.execute("DELETE FROM mpq_message; DELETE FROM mpq_source")
    client.execute(f"ALTER TABLE mpq_message ADD CONSTRAINT picky CHECK (seq <> {rejected})")
    text = forward_once(url, *["--strict"] * strict, code=5)
    assert "the sink rejected 1 of the lost items" in text
    assert "increase" not in text
    client.execute("ALTER TABLE mpq_message DROP CONSTRAINT picky")
    assert f"{4 - rejected if strict else 0} resent, 0 lost" in forward_once(url, "--strict")
    assert client.execute("TABLE mpq_message").rowcount == 2 + strict


def test_the_session_that_finds_the_primary_is_used_for_writing(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    from mpqueue.forward.postgres import hosts

    q, url, _ = schema
    q.put(b"1")
    with (
        mock.patch("mpqueue.forward.background._ANSWER_WAIT_S", 600),
        mock.patch("mpqueue.forward.forwarder._IDLE_CHECK_S", 600),
        mock.patch.object(hosts._Session, "connect", wraps=hosts._Session.connect) as connect,
    ):
        assert "1 sent" in forward_once(url.replace("host=", "host=/nowhere,"))
    (login,) = (call for call in connect.call_args_list if call.kwargs.get("host") != "/nowhere")
    assert login.kwargs["application_name"].startswith("mpqueue forward")


@pytest.mark.parametrize(("dropped", "drained"), [("a", False), ("b", False), ("a", True)])
def test_check_lists_a_dropped_partition_as_unknown(
    schema: Schema,
    forward_once: ForwardOnce,
    capfd: pytest.CaptureFixture[str],
    dropped: str,
    drained: bool,
) -> None:
    q, url, client = schema
    partition(client, "seq", add("a", 0, 5) + add("b", 5, 20))
    q.put_many([b"x"] * 10)
    forward_once(url)
    if drained:
        client.execute("DELETE FROM mpq_message")
        forward_once(url)
    client.execute(f"DROP TABLE {dropped}")
    for _ in range(2):
        assert main(["forward", q.path, url, "--check"]) == 0
        assert ("unknown: whether the rows of a dropped" in capfd.readouterr().err) != drained
        forward_once(url)


def test_create_is_not_suggested_for_a_table_that_a_trigger_needs(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    client.execute(trigger("INSERT INTO absent VALUES (1); RETURN NEW"))
    q.put_many([b"1", b"2"])
    text = forward_once(url, "--create", code=7)
    assert ('"absent"' in text, "--create" in text, len(q)) == (True, False, 2)


def test_a_duplicate_is_dead_lettered_without_the_privilege_to_read_payloads(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    client.execute(
        f"CREATE ROLE inserter LOGIN; GRANT USAGE ON SCHEMA of_{q.uuid} TO inserter; "
        "GRANT ALL ON mpq_source TO inserter; CREATE UNIQUE INDEX ON mpq_message (payload); "
        "GRANT INSERT, SELECT (queue, epoch, seq) ON mpq_message TO inserter"
    )
    q.put_many([b"1", b"1", b"2"])
    assert "2 sent" in forward_once(url.replace("tester", "inserter"), code=9)


def test_a_refusal_names_the_table_if_the_encoding_is_sql_ascii(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    _, url, client = schema
    client.execute("ALTER TABLE mpq_message SET UNLOGGED")
    text = forward_once(f"{url}&client_encoding=SQL_ASCII", code=7)
    assert "ALTER TABLE mpq_message SET LOGGED" in text


def test_a_table_that_is_shadowed_during_a_write_is_reported_as_replaced(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    q, url, client = schema
    first = f"before_{q.uuid}"
    client.execute(f"CREATE SCHEMA {first}")
    url = url.replace("search_path%3D", f"search_path%3D{first},")
    partition(client, "seq", DEFAULT)
    q.put_many([b"1", b"2"])
    shadow = f"CREATE TABLE {first}.mpq_message (LIKE mpq_message INCLUDING ALL)"
    end = Copy.end

    def shadow_and_end(copy: Copy) -> None:
        if client.execute("TABLE mpq_message").rowcount:  # This is the second batch.
            client.execute(shadow)
        end(copy)

    with mock.patch.object(Copy, "end", shadow_and_end):
        text = forward_once(url, "--batch=1", code=7)
    assert "trigger" not in text
    assert ("search_path" in text, len(q)) == (True, 1)
