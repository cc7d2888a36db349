"""Check that the PostgreSQL server and its tables keep the rows that the sink writes.

The sink accepts only tables of a kind that is known to keep its rows. `_REQUIREMENTS` defines that
kind. Triggers and table settings can change at any time, so every transaction checks them:

- A *plain* table meets the requirements and has no partitions or triggers. COPY into it either
  inserts every row or fails, so the transaction only locks it and checks that it is still plain.
- For any other table, the transaction ends with a slower check, which fails unless the table meets
  the requirements and has every row of the batch.
- If there are triggers, that check also compares a digest of each row with a digest of its record.
"""

import json
import struct
from collections.abc import Sequence
from hashlib import sha256
from typing import Any
from uuid import UUID

from psycopg import errors

from mpqueue._model.offset import Offset
from mpqueue._sinks.sql.database import text as as_text
from mpqueue._sinks.sql.postgres import Postgres
from mpqueue.forward.postgres.copy import COLUMNS, EPOCH_S, check_types
from mpqueue.forward.postgres.row_security import MESSAGE_REFUSAL
from mpqueue.forward.record import Record
from mpqueue.forward.sink import SinkRefused

PLAIN = (
    b"NOT EXISTS (SELECT FROM pg_class "
    b"WHERE oid IN ('mpq_message'::text::regclass, 'mpq_source'::text::regclass) "
    b"AND (relhastriggers OR relhasrules OR relhassubclass OR relkind <> 'r' "
    b"OR relpersistence <> 'p' OR relam <> 2))"
)
# The three lowest bits of tgtype stand for FOR EACH ROW, BEFORE and INSERT.
_BEFORE_INSERT = "tgtype & 7 = 7"
_REQUIREMENTS = {
    "relkind IN ('r', 'p')": "is not an ordinary or partitioned table; replace it with one",
    "relpersistence = 'p'": "is unlogged, so a crash would empty it; run ALTER TABLE {} SET LOGGED",
    # 2 is the OID of the heap access method. A partitioned table may have no access method.
    "relam IN (0, 2)": "does not use heap storage; run ALTER TABLE {} SET ACCESS METHOD heap",
    "relkind = 'p' OR NOT EXISTS (SELECT FROM pg_inherits WHERE inhparent = c.oid)": (
        "has inheritance children, whose rows could be lost unnoticed; use declarative partitioning"
    ),
    "NOT EXISTS (SELECT FROM pg_rewrite WHERE ev_class = c.oid)": (
        "has a rule, which can redirect statements; drop the rule"
    ),
    f"NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND {_BEFORE_INSERT} "
    "AND tgenabled <> 'D')": (
        "has a BEFORE INSERT row trigger, which can divert or change rows; use an AFTER trigger"
    ),
    "NOT EXISTS (SELECT FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid "
    "WHERE attrelid = c.oid AND c.oid = 'mpq_message'::regclass AND attnum > 0 AND attnotnull "
    "AND NOT atthasdef AND attidentity = '' AND typdefault IS NULL "
    "AND attname NOT IN ('queue', 'epoch', 'seq', 'payload', 'headers', 'enqueued_at'))": (
        "has an extra NOT NULL column without a default, so it rejects every row; add a default"
    ),
}
"""The conditions that mpq_source, mpq_message and its partitions must meet.

Each key is an SQL condition, and its value is the error text for a table that fails it.
"""
TREE = (
    "ARRAY(SELECT relid::oid FROM pg_partition_tree('mpq_message')) || 'mpq_message'::regclass::oid"
)
# This query lists each table that fails a condition in _REQUIREMENTS, with the number of the first
# condition that it fails.
_UNSAFE = (
    "SELECT * FROM (SELECT oid::regclass, array_position(ARRAY["
    + ", ".join(_REQUIREMENTS)
    + "], false) - 1 AS unmet FROM pg_class AS c "
    f"WHERE oid = ANY ({TREE} || 'mpq_source'::regclass::oid)) AS t WHERE unmet >= 0"
)
_UNSAFE_OR_TRIGGERED = _UNSAFE.replace(_BEFORE_INSERT, "NOT tgisinternal")
_TRIGGERS = (
    "SELECT FROM pg_trigger WHERE NOT tgisinternal AND tgenabled <> 'D' "
    f"AND tgrelid = ANY ({TREE} || 'mpq_source'::regclass::oid)"
)
_DIGEST = (  # This is the server's equivalent of _digest().
    "encode(sha256(int8send(seq) || timestamptz_send(enqueued_at) || sha256(payload) || "
    "convert_to(coalesce(headers::text, ''), 'UTF8')), 'hex')"
)
_EXTRA_COLUMN = "attname NOT IN ('queue', 'epoch', 'seq', 'payload', 'headers', 'enqueued_at')"
_DENIED_SEQUENCES = (
    "SELECT refobjid::regclass FROM pg_attrdef AS d "
    "JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) "
    "JOIN pg_depend ON classid = 'pg_attrdef'::regclass AND objid = d.oid "
    "JOIN pg_sequence ON refclassid = 'pg_class'::regclass AND seqrelid = refobjid "
    f"WHERE adrelid = 'mpq_message'::regclass AND {_EXTRA_COLUMN} "
    "AND pg_get_expr(adbin, adrelid) ~ '^nextval' "
    "AND NOT has_sequence_privilege(seqrelid, 'USAGE, UPDATE')"
)
_ROW_DEPENDENT = {
    "range or list partitioning without a default partition": (
        f"pg_partitioned_table WHERE partrelid = ANY ({TREE}) AND partstrat <> 'h' "
        "AND partdefid = 0"
    ),
    "an extra column with a default": (
        f"pg_attribute WHERE attrelid = ANY ({TREE}) AND {_EXTRA_COLUMN} AND NOT attisdropped "
        "AND (atthasdef OR attidentity <> '')"
    ),
    "a column with a domain type": (
        f"pg_attribute JOIN pg_type AS t ON t.oid = atttypid WHERE attrelid = ANY ({TREE}) "
        "AND typtype = 'd'"
    ),
    "an extra constraint": (
        f"pg_constraint WHERE conrelid = ANY ({TREE}) AND contype IN ('c', 'f', 'x') "
        f"UNION ALL SELECT FROM pg_attribute WHERE attrelid = ANY ({TREE}) AND attnum > 0 "
        f"AND attnotnull AND (attname = 'headers' OR {_EXTRA_COLUMN} AND NOT atthasdef "
        "AND attidentity = '')"
    ),
    "an extra unique, partial or expression index": (
        f"pg_index WHERE indrelid = ANY ({TREE}) AND (indexprs IS NOT NULL OR indpred IS NOT NULL "
        "OR indisunique AND (SELECT count(*) FROM pg_attribute WHERE attrelid = indrelid "
        "AND attnum = ANY (indkey) AND attname IN ('queue', 'epoch', 'seq')) < 3)"
    ),
}
"""The features of mpq_message that can reject a row, such as a CHECK constraint.

Each feature is paired with the SQL that finds it in the system catalogs.
"""
# The custom SQLSTATEs with which the statement from verification() reports its failures.
TABLE_ALTERED, ROWS_DISCARDED, ROWS_CHANGED = "55Q01", "55Q02", "55Q03"


def check_schema_usage(session: Any) -> None:
    """Raise SinkRefused if mpq_message exists, but this user may not use its schema.

    PostgreSQL silently omits such a schema from the search path, so the table appears to be gone.
    """
    found = session.execute(
        "SELECT quote_ident(nspname), quote_ident(current_user) FROM pg_class "
        "JOIN pg_namespace ON pg_namespace.oid = relnamespace, "
        "regexp_split_to_table(current_setting('search_path'), ' *, *') AS entry "
        "WHERE relname = 'mpq_message' AND to_regclass('mpq_message') IS NULL "
        "AND NOT has_schema_privilege(relnamespace, 'USAGE') "
        "AND nspname IN (lower(entry), replace(btrim(entry, '\"'), '$user', current_user))"
    ).fetchone()
    if found:
        schema, user = map(as_text, found)
        raise SinkRefused(
            f"permission denied for the schema {schema}, which contains mpq_message; run "
            f"GRANT USAGE ON SCHEMA {schema} TO {user}, or remove the schema from search_path"
        )


def check_access(session: Any, allow_weak: bool) -> None:
    """Raise unless this user can write to mpq_message.

    Unless `allow_weak` is true, the user must also be able to count the written rows.
    """
    session.execute(f"EXPLAIN INSERT INTO {COLUMNS} VALUES (NULL, NULL, NULL, NULL, NULL, NULL)")
    if session.execute("SELECT 1 WHERE row_security_active('mpq_message')").rowcount:
        raise SinkRefused(MESSAGE_REFUSAL)
    if not allow_weak:
        _require_select(session, "queue, epoch, seq", "count the rows that it writes")


def check_writable(session: Any) -> list[str]:
    """Raise if this user cannot write to the tables. Return notes for `Sink.unverified`.

    There is one note for each feature of mpq_message that may reject some rows, such as a CHECK
    constraint. The check does not insert a test row and roll it back, because a rollback does not
    undo every effect of a trigger or default.
    """
    session.execute(
        "LOCK ONLY mpq_message IN ROW EXCLUSIVE MODE; "
        "EXPLAIN UPDATE mpq_source SET epoch = 0, next_seq = 0"
    )
    if denied := session.execute(_DENIED_SEQUENCES).fetchone():
        raise SinkRefused(
            "this user cannot use the sequence that fills a column of mpq_message; GRANT USAGE ON "
            f"SEQUENCE {as_text(denied[0])} to the user"
        )
    return [
        f"whether mpq_message accepts new rows, because it has {feature}"
        for feature, rows in _ROW_DEPENDENT.items()
        if session.execute(f"SELECT FROM {rows} LIMIT 1").rowcount
    ]


def check_durability(session: Any, allow_weak: bool) -> None:
    """Raise SinkRefused if the server can lose a commit, unless `allow_weak` is set."""
    _, weakness = Postgres(session).settings()
    if weakness and not allow_weak:
        raise SinkRefused(
            f"the database can lose a commit in a power cut: {weakness}, or pass --allow-weak"
        )


def check_tables(session: Any, allow_weak: bool) -> None:
    """Raise SinkRefused if a column has the wrong type or a table's setup can lose rows."""
    check_types(session, allow_weak)
    if not allow_weak and (found := session.execute(_UNSAFE).fetchone()):
        table, unmet = as_text(found[0]), found[1]
        problem = list(_REQUIREMENTS.values())[unmet].format(table)
        raise SinkRefused(f"{table} {problem}, or pass --allow-weak")


def check_triggers(session: Any, allow_weak: bool) -> bool:
    """Return whether the sink's tables have triggers that could change the written rows.

    If so, each write must read its rows back. Raise SinkRefused if the user may not read them,
    unless `allow_weak` is true.
    """
    found = bool(session.execute(_TRIGGERS).rowcount)
    if found and not allow_weak:
        purpose = "verify that triggers leave its rows unchanged"
        _require_select(session, "payload, headers, enqueued_at", purpose)
    return found


def check_language(session: Any) -> None:
    """Raise SinkRefused unless this user can run the PL/pgSQL block from `verification()`."""
    usable = "lanname = 'plpgsql' AND has_language_privilege(oid, 'USAGE')"
    if not session.execute(f"SELECT FROM pg_language WHERE {usable}").rowcount:
        raise SinkRefused(
            "this user cannot use PL/pgSQL, which is needed to verify writes to a table that has "
            "partitions or triggers; GRANT USAGE ON LANGUAGE plpgsql to the user (after CREATE "
            "EXTENSION plpgsql if the language was dropped), or pass --allow-weak"
        )


def verification(
    queue: UUID, batch: Sequence[Record], stored: set[Offset], has_triggers: bool
) -> bytes:
    """Return an SQL statement that fails unless the transaction has stored `batch`.

    All records must have the same epoch. `stored` holds the offsets of the records that had a row
    before the transaction. They are not checked, because a reader may have deleted their rows.
    """
    (epoch, first), (_, last) = batch[0].offset, batch[-1].offset
    new = [record for record in batch if record.offset not in stored] if stored else batch
    old = ",".join(str(seq) for _, seq in stored)
    rows = (
        f"FROM mpq_message WHERE queue = '{queue}' AND epoch = {epoch} "
        f"AND seq BETWEEN {first} AND {last} AND seq <> ALL ('{{{old}}}')"
    )
    unsafe = _UNSAFE if has_triggers else _UNSAFE_OR_TRIGGERED
    failures = [
        (f"EXISTS ({unsafe})", "a table was altered", TABLE_ALTERED),
        (f"(SELECT count(*) {rows}) < {len(new)}", "rows are missing", ROWS_DISCARDED),
    ]
    if has_triggers:
        digests = ",".join(map(_digest, new))
        changed = f"SELECT unnest('{{{digests}}}'::text[]) EXCEPT SELECT {_DIGEST} {rows}"
        failures.append((f"EXISTS ({changed})", "rows were changed", ROWS_CHANGED))
    checks = "".join(
        f"IF {condition} THEN RAISE '{message}' USING ERRCODE = '{state}'; END IF; "
        for condition, message, state in failures
    )
    # Run any deferred triggers first, so that the checks see their effect on the rows.
    return f"DO $$ BEGIN SET CONSTRAINTS ALL IMMEDIATE; {checks}END $$".encode()


def _digest(record: Record) -> str:
    (_, seq), body, headers, enqueued_at = record
    numbers = struct.pack(">qq", seq, int((enqueued_at - EPOCH_S) * 1e6))
    text = json.dumps(dict(headers)).encode() if headers else b""
    return sha256(numbers + sha256(body).digest() + text).hexdigest()


def _require_select(session: Any, columns: str, purpose: str) -> None:
    try:
        session.execute(f"SELECT {columns} FROM mpq_message LIMIT 0")
    except errors.InsufficientPrivilege:
        raise SinkRefused(
            f"this user cannot {purpose}; GRANT SELECT ({columns}) ON mpq_message to the user, or "
            "pass --allow-weak"
        ) from None
