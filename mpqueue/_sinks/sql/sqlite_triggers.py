"""Build parts of the SQLite triggers that `Outbox.watch()` installs."""

from __future__ import annotations

import json
import re
import sqlite3

from mpqueue._sinks.sql import database as _database
from mpqueue._sinks.sql.database import Database

# Matches one token of SQLite's SQL. Group 1 is the token, or is empty if the match is a comment.
_SQL_TOKEN = re.compile(
    r"""--[^\n]*|/\*.*?(?:\*/|\Z)|('.*?'|".*?"|`.*?`|\[.*?]|[\w$\x80-\U0010ffff]+|.)""", re.DOTALL
)
_SORT_ORDER = re.compile(r"\b(ASC|DESC)\s*$", re.IGNORECASE)
# Matches a quoted or bare name, other than the keywords that have a value.
_NAME = re.compile(
    r"""["`[].*|(?!(NULL|TRUE|FALSE|CURRENT_(DATE|TIME|TIMESTAMP))$|[0-9])[\w$\x80-\U0010ffff]+""",
    re.IGNORECASE | re.DOTALL,
)


def row_key(database: Database, table: str, columns: list[str]) -> list[str]:
    """Return the SQL names of the columns that identify a row: the rowid or the primary key."""
    primary = database.read(
        "SELECT part.name, cid, key FROM pragma_index_list(?, 'main') AS list, "
        "pragma_index_xinfo(list.name, 'main') AS part WHERE origin = 'pk' ORDER BY seqno",
        [table],
    )
    # The primary key's index includes the rowid (cid -1), except in a WITHOUT ROWID table.
    if primary and all(cid != -1 for _, cid, _ in primary):
        return [_database.identifier(_database.text(name)) for name, _, key in primary if key]
    for alias in ("_rowid_", "rowid", "oid"):
        if alias not in map(str.lower, columns):
            return [alias]
    raise ValueError(
        f"cannot watch {table}, because its columns _rowid_, rowid and oid hide the rowid; "
        "rename one of them"
    )


def column_definitions(database: Database, table: str, columns: list[str]) -> str:
    """Return the names, types and collations of a SQLite table's columns, without constraints."""
    # Create a temporary index, because SQLite reports collations only for indexed columns.
    names = ", ".join(map(_database.identifier, columns))
    database.run(f'CREATE INDEX main.mpqueue_collations ON "{table}" ({names}) WHERE 0')
    # CREATE TABLE AS replaces each declared type, which can be any text, with its affinity.
    database.run(f'CREATE TABLE main.mpqueue_affinities AS SELECT * FROM main."{table}" WHERE 0')
    rows = database.read(
        """SELECT printf('"%w" %s COLLATE "%w"', part.name, type, coll) """
        "FROM pragma_table_xinfo('mpqueue_affinities', 'main') "
        "JOIN pragma_index_xinfo('mpqueue_collations', 'main') AS part USING (cid) "
        "WHERE key ORDER BY cid"
    )
    database.run("DROP TABLE main.mpqueue_affinities")
    database.run("DROP INDEX main.mpqueue_collations")
    return ", ".join(_database.text(row[0]) for row in rows)


def conflicts(
    database: Database, table: str, columns: list[str], candidate: str
) -> tuple[list[str], str]:
    """Return SQLite conditions that find the rows with which a trigger's NEW row conflicts.

    There is one condition for each unique index. If the conditions read the scratch table named
    `candidate`, the second result is a statement that copies NEW into that table, which the trigger
    must run first. Otherwise, it is empty.
    """
    new = {name: f"NEW.{_database.identifier(name)}" for name in columns}
    query = (
        "SELECT name, sql, partial AND -2 IN "  # -2 denotes an expression.
        "(SELECT cid FROM pragma_index_xinfo(list.name, 'main')) "
        "FROM pragma_index_list(?, 'main') AS list "
        'LEFT JOIN main.sqlite_master USING (name) WHERE "unique" '
        "AND type IS NOT 'trigger'"  # A trigger can have the same name as an index.
    )
    constraint = (
        """SELECT '(' || group_concat(printf('"%w" COLLATE "%w"', name, coll)) || ')' """
        "FROM pragma_index_xinfo(?, 'main') WHERE key"
    )
    indexes = []
    for name, sql, guarded in database.read(query, [table]):
        # Only the SQL text has the expressions and the WHERE clause of an index.
        source = _database.text(sql or database.read(constraint, [_database.text(name)])[0][0])
        terms, rest = _split_list(source)
        where = "".join(token for token in rest if token.upper() != "WHERE").strip() or "1"
        indexes.append(([_without_sort_order(database, table, x) for x in terms], where, guarded))
    indexed = " ".join(part for terms, where, _ in indexes for part in (*terms, where))
    defaults = _null_replacements(database, table, indexed)
    conditions = []
    for terms, where, guarded in indexes:
        # `guarded` is true for a partial index on an expression. The expression may raise an error
        # for rows that the index excludes, so evaluate it only if NEW satisfies the WHERE clause.
        # Use the copy of NEW in `candidate` for that test, because NEW itself lacks the columns'
        # type affinity and could compare differently. The same applies to a default value.
        if guarded or defaults:
            row = f'{candidate} AS "{table}" WHERE {where}'
        else:
            row = f"(SELECT {', '.join(f'{new[x]} AS {_database.identifier(x)}' for x in new)})"
        equal = [f"({term}) = (SELECT {term} FROM {row})" for term in terms]
        conditions.append(" AND ".join([f"({where})", *equal]))
    if not (defaults or any(guarded for _, _, guarded in indexes)):
        return conditions, ""
    new |= {name: f"coalesce({new[name]}, {value})" for name, value in defaults.items()}
    return conditions, f"INSERT INTO {candidate} VALUES ({', '.join(new.values())})"


def _split_list(sql: str) -> tuple[list[str], list[str]]:
    """Return the elements of the first parenthesized list in `sql`, and the tokens after it."""
    elements, depth, tokens = [""], 0, (token or " " for token in _SQL_TOKEN.findall(sql))
    for token in tokens:
        if depth == 1 and token == ")":
            break
        if depth == 1 and token == ",":
            elements.append("")
        elif depth:
            elements[-1] += token
        depth += (token == "(") - (token == ")")
    return elements, list(tokens)


def _null_replacements(database: Database, table: str, indexed: str) -> dict[str, str]:
    """Map column names to SQL expressions for the values that REPLACE stores instead of NULL.

    The result covers only the NOT NULL columns that have a default and that the SQL text `indexed`
    may use, directly or through a generated column.

    REPLACE stores the default of a NOT NULL column instead of NULL, but only after the BEFORE
    triggers have run. Those triggers must predict the value in order to find the conflicting rows.
    If they cannot, the expression aborts the statement. That is the case if the default may call a
    function, such as random(), or if an indexed generated column depends on it.
    """
    query = "SELECT sql FROM main.sqlite_master WHERE type = 'table' AND name = ? COLLATE NOCASE"
    sql = "".join(_database.text(row[0]) for row in database.read(query, [table]))
    query = "SELECT name, hidden, [notnull], dflt_value FROM pragma_table_xinfo(?, 'main')"
    columns = [(_database.text(name), *rest) for name, *rest in database.read(query, [table])]
    generated = {
        name: definition
        for (name, hidden, _, _), definition in zip(columns, _split_list(sql)[0], strict=False)
        if hidden
    }
    derived = ""  # The definitions of the generated columns on which the indexes depend.
    while used := [name for name in generated if _mentions(f"{indexed} {derived}", name)]:
        derived = " ".join([derived, *map(generated.pop, used)])
    replacements = {}
    for name, _, not_null, default in columns:
        if not (not_null and default and _mentions(f"{indexed} {derived}", name)):
            continue
        tokens = [token or " " for token in _SQL_TOKEN.findall(_database.text(default))]
        value = "".join(tokens).strip()
        if "(" in tokens or _mentions(derived, name):
            value = "RAISE(ABORT, {})".format(
                _literal(
                    f"mpqueue: {table}.{name} is NOT NULL, and the outbox cannot tell which rows "
                    "its default would replace; omit the column or give it a value other than NULL"
                )
            )
        elif _NAME.fullmatch(value):  # SQLite reads a default that is only a name as a string.
            quote = value[0]
            value = _literal(value[1:-1].replace(quote * 2, quote) if quote in '"`[' else value)
        replacements[name] = value
    return replacements


def _mentions(sql: str, column: str) -> bool:
    """Return whether `sql` may refer to a column. A string or keyword can also match the name."""
    sql, column = (re.sub("[\"'`]+", " ", text).strip().lower() for text in (sql, column))
    return bool(re.search(rf"(?<!\w){re.escape(column)}(?!\w)", sql))


def _literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def _without_sort_order(database: Database, table: str, term: str) -> str:
    """Remove a final ASC or DESC from an index term, unless SQLite parses it as a column name."""
    if order := _SORT_ORDER.search(term):
        try:
            database.read(f'SELECT ({term}) FROM main."{table}" WHERE 0')
        except sqlite3.OperationalError:
            return term[: order.start()]
    return term


def json_members(row: str, columns: list[str]) -> str:
    """Return a SQLite expression that formats the columns of `row` as JSON object members.

    json_object() is unsuitable: it rounds floats to 15 digits, writes infinities as invalid JSON,
    and accepts only 63 members.
    """
    # Split the columns in halves to stay below SQLite's limit on expression depth.
    if len(columns) > 1:
        half = len(columns) // 2
        left, right = json_members(row, columns[:half]), json_members(row, columns[half:])
        return f"({left} || ',' || {right})"
    name = json.dumps(columns[0]).replace("'", "''")
    value = f"{row}.{_database.identifier(columns[0])}"
    return (
        f"('{name}:' || CASE typeof({value}) WHEN 'blob' THEN json_quote(hex({value})) "
        # Print 20 digits. SQLite's float formatting is inexact, so the usual 17 digits do not
        # preserve values with large exponents.
        f"WHEN 'real' THEN replace(printf('%!.20g', {value}), 'Inf', '9e999') "
        # Appending '' turns the result of a JSON function into plain text. Otherwise json_quote()
        # would leave it unquoted.
        f"WHEN 'text' THEN json_quote({value} || '') ELSE json_quote({value}) END)"
    )


def order_guard(database: Database, table: str, key: list[str], prefix: str, event: str) -> str:
    """Return a statement that aborts an AFTER trigger if another trigger has changed its row.

    SQLite fires TEMP triggers and newer triggers before the outbox's trigger. If one of them
    changes the row again, that second change reaches the outbox before the first one.

    `key` has the quoted names of the columns that identify a row.
    """
    info = database.read("SELECT name, pk FROM pragma_table_xinfo(?, 'main')", [table])
    columns = {_database.identifier(_database.text(name)): primary for name, primary in info}

    def same(names: list[str], row: str, collation: str = "") -> str:
        stored = ", ".join(f"live.{name}{collation}" for name in names)
        return f"({stored}) IS ({', '.join(f'{row}.{name}' for name in names)})"

    source = f'FROM "{table}" AS live WHERE'
    if event == "delete":
        primary_key = [name for name, primary in columns.items() if primary] or key
        changed = f"EXISTS (SELECT 1 {source} {same(primary_key, 'OLD')})"
    else:
        equal = same(list(columns), "NEW", " COLLATE BINARY")
        changed = f"NOT EXISTS (SELECT 1 {source} {same(key, 'NEW')} AND {equal})"
    # The row may have been changed by another trigger, which is an error, or by a foreign key
    # action such as ON UPDATE CASCADE, which is allowed. Abort if the table has a trigger that was
    # created after the outbox's (`newer`). TEMP triggers cannot be listed from inside a trigger, so
    # also abort if no foreign key action can explain the change (`no_action`). That is the case
    # after an insert, and after an update that changed no unique key.
    no_action = "1" if event == "insert" else "0"
    if event == "update":
        unique = database.read(
            "SELECT part.name FROM pragma_index_list(?, 'main') AS list, "
            "pragma_index_info(list.name, 'main') AS part WHERE list.[unique] AND cid >= 0",
            [table],
        )
        names = [*key, *(_database.identifier(_database.text(row[0])) for row in unique)]
        no_action = " AND ".join(f"OLD.{name} COLLATE BINARY IS NEW.{name}" for name in names)
    # Look for a newer trigger on the table. Ignore those that watch() created, because they never
    # change the row. They are recognized by their use of a `_conflicts` table.
    newer = (
        f"SELECT 1 FROM sqlite_master WHERE type = 'trigger' AND tbl_name = '{table}' COLLATE "
        """NOCASE AND NOT instr(sql, '_conflicts"') AND rowid > (SELECT rowid FROM """
        f"sqlite_master WHERE type = 'trigger' AND name = '{prefix}_{event}')"
    )
    return (
        f"SELECT RAISE(ABORT, 'mpqueue: a trigger changed a row of {table} before the outbox had "
        "recorded it, so the outbox would be out of order; create that trigger without TEMP, and "
        f'then call Outbox.watch("{table}") again\') '
        f"WHERE CASE WHEN {changed} THEN {no_action} OR EXISTS ({newer}) END"
    )
