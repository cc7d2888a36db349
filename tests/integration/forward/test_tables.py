"""The forwarder checks column types and restored storage, and a refusal changes no sink offset."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once
from mpqueue.cli import main
from mpqueue.forward import Forwarder, SinkRefused, SinkUnavailable, open_sink
from mpqueue.forward.reconcile import Reconciler
from test_forwarder import MemorySink
from test_refusals import Schema, postgres, schema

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
    client.execute("VACUUM FULL mpq_message")
    output.write_bytes(b"")
    before = set(client.execute("TABLE mpq_source"))
    assert "at most" in forward_once(url, "--strict", "--acked=resend", path=path, code=5)
    assert set(client.execute("TABLE mpq_source")) == before
    forward_once(url, path=path, code=7)
    assert "0 resent, 0 lost" in forward_once(url, "--acked=skip", path=path)
    mpqueue.destroy(path)


def test_an_old_mark_file_does_not_duplicate_lines(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q, url, mark = open_queue(), f"file:{tmp_path}/out", tmp_path / "out.mark"
    q.put(b"1")
    forward_once(url)
    old = mark.read_bytes()
    q.put_many([b"x"] * 600)
    forward_once(url)
    mark.write_bytes(old)
    q.put(b"2")
    forward_once(url)
    lines = (tmp_path / "out").read_bytes().splitlines()
    assert len(lines) == len(set(lines)) == 602


def test_check_reports_a_shell_syntax_error(open_queue: OpenQueue) -> None:
    with pytest.raises(SinkRefused, match="syntax error"):
        Forwarder(open_queue(), open_sink("exec:cat 'a")).check()


def test_a_retry_warning_omits_the_period_of_the_cause(open_queue: OpenQueue) -> None:
    q, sink, warn = open_queue(), MemorySink(), mock.Mock(side_effect=KeyboardInterrupt)
    sink.open = mock.Mock(side_effect=SinkUnavailable("Connection refused."))
    with pytest.raises(KeyboardInterrupt):
        Forwarder(q, sink, retry_timeout=60, on_warning=warn).run()
    assert warn.call_args.args[0].endswith("refused; retrying")
