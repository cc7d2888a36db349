"""Build the SQLite tables and triggers that `Outbox.watch()` installs.

SQLite's triggers do not describe every change. REPLACE deletes rows without firing a trigger, and
a trigger that fires before the outbox's can change a row again. The changes are therefore derived
from a *mirror*, a copy of the watched table. A row of the mirror is *stale* if the watched table
has no equal row with the same key.

I1  The triggers on the mirror add one item for each change to it, and no other trigger adds any.
    Replaying the items therefore reproduces the mirror.
I2  A write can make a row stale only if the row has the write's old or new key, or shares a value
    of a unique index with the new row. The write's AFTER trigger checks all of these rows.
I3  Rows are copied from the table, not from NEW, which may be outdated. With I2, the mirror equals
    the table at the end of each statement, regardless of the order in which the triggers fire.
"""

import json
import re
import sqlite3
from functools import partial
from itertools import takewhile

from mpqueue._sinks.sql.database import Database, driver_error, identifier, text

# Matches one token of SQLite's SQL. Group 1 is the token, or is empty if the match is a comment.
SQL_TOKEN = re.compile(
    r"""--[^\n]*|/\*.*?(?:\*/|\Z)|('.*?'|".*?"|`.*?`|\[.*?]|[\w$\x80-\U0010ffff]+|.)""", re.DOTALL
)
# The comment that identifies the triggers of an outbox. The parameter is the outbox's name.
SIGNATURE = "/* outbox {} */"
_SORT_ORDER = re.compile(r"\b(ASC|DESC)\s*$", re.IGNORECASE)
_EVENTS = ("insert", "update", "delete")
_AFTER_FOLLOWERS = ("INSERT", "UPDATE", "DELETE", "--", "/[*]")
# The name suffixes of the triggers and tables that watch() installs, or that an earlier version of
# mpqueue installed.
_TRIGGERS = (*_EVENTS, *(f"pre{event}" for event in _EVENTS))
_TABLES = ("mirror", "candidate", "rowids", "conflicts")

# The values that identify a row in an index. Each is a SQL expression and its collation.
_Key = list[tuple[str, str]]


def statements(database: Database, outbox: str, table: str) -> list[str]:
    """Return the statements that start watching a table, or that renew its triggers."""
    # SQLite 3.26 added PRAGMA table_xinfo, which is used to list the table's columns.
    if sqlite3.sqlite_version_info < (3, 26):
        raise ValueError(
            f"cannot watch {table} with SQLite {sqlite3.sqlite_version}; upgrade to SQLite "
            "3.26 or later, or call Outbox.add() instead"
        )
    if table.upper() in ("NEW", "OLD"):
        raise ValueError(
            f"cannot watch {table}, because triggers use that name for the changed row; "
            "rename the table"
        )
    mirror = _Mirror(database, outbox, table)
    triggers = mirror.triggers()
    query = "SELECT name, sql FROM main.sqlite_master WHERE type = 'trigger'"
    installed = {text(name): text(sql) for name, sql in database.read(query)}
    if all(installed.get(name, "").endswith(sql) for name, sql in triggers.items()):
        # The installed triggers match the table's schema, so keep the mirror instead of copying the
        # table again. Recreate the triggers anyway: SQLite fires the newest trigger first, and the
        # outbox's triggers must fire before any that the application has added since.
        setup = [f'DROP TRIGGER main."{name}"' for name in triggers]
    else:
        # Also remove what watch() installed under an earlier name of the table.
        earlier = database.read(
            "SELECT substr(name, 1, length(name) - 7) FROM main.sqlite_master "
            "WHERE type = 'trigger' AND tbl_name = ? COLLATE NOCASE "
            "AND name GLOB '*_insert' AND (instr(sql, ?) OR instr(sql, ?))",
            [table, mirror.signature, f'INSERT INTO "{outbox}" (body) SELECT mpqueue_body'],
        )
        setup = [
            f'DROP {kind} IF EXISTS main."{stem}_{suffix}"'
            for stem in (mirror.prefix, *(text(row[0]) for row in earlier))
            for kind, suffixes in (("TRIGGER", _TRIGGERS), ("TABLE", _TABLES), ("INDEX", ["blobs"]))
            for suffix in suffixes
        ]
        setup += mirror.tables()
    # Incremental blob I/O fires no trigger, but SQLite refuses it for an indexed column. The index
    # matches no row, so it takes no space. It uses expressions because Alembic ignores such an
    # index, and would otherwise drop it. See https://www.sqlite.org/c3ref/blob_open.html.
    query = "SELECT name FROM pragma_table_info(?, 'main') WHERE type LIKE '%BLOB%' AND NOT pk"
    names = (identifier(text(row[0])) for row in database.read(query, [table]))
    if blobs := ", ".join(f"typeof({name})" for name in names):
        index = f'main."{mirror.prefix}_blobs"'
        setup.append(f'CREATE INDEX IF NOT EXISTS {index} ON "{table}" ({blobs}) WHERE 0')
    return setup + [f'CREATE TRIGGER main."{name}" {sql}' for name, sql in triggers.items()]


def missed_changes(database: Database, outbox: str, table: str) -> list[str]:
    """Return statements that report how a recreated table differs from the previous one's mirror.

    Run them before the result of `statements()`, which replaces that mirror. Rows are matched by
    primary key and compared in the columns that both tables have. The result is empty if the table
    has no primary key, or if a column of the key is new or has another type or collation.
    """
    mirror, query = f"{outbox}_{table}_mirror", "SELECT name, pk FROM pragma_table_xinfo(?, 'main')"
    # mpqueue's own columns follow the table's, and the first of them is the mirror's primary key.
    stored = takewhile(lambda column: not column[1], database.read(query, [mirror]))
    old = [text(name) for name, _ in stored]
    new = {text(name): is_key for name, is_key in database.read(query, [table])}
    key = [name for name in new if new[name]]
    if not key or not set(key).issubset(old):
        return []
    if _column_definitions(database, mirror, key) != _column_definitions(database, table, key):
        return []  # SQLite could not use an index to match the rows, and would take quadratic time.
    before, after = f'main."{mirror}" AS OLD', f'main."{table}" AS NEW'
    same_key = " AND ".join(f"OLD.{name} = NEW.{name}" for name in map(identifier, key))
    changed = f"NOT {_equal([name for name in old if name in new], 'OLD', 'NEW')}"
    first = identifier(key[0])
    sources = {
        "delete": f"{before} LEFT JOIN {after} ON {same_key} WHERE NEW.{first} IS NULL",
        "update": f"{before} JOIN {after} ON {same_key} WHERE {changed}",
        "insert": f"{after} LEFT JOIN {before} ON {same_key} WHERE OLD.{first} IS NULL",
    }
    columns = {"OLD": old, "NEW": list(new)}
    return [
        f'INSERT INTO main."{outbox}" (body) SELECT {_body(database, table, event, columns)} '
        f"FROM {source}"
        for event, source in sources.items()
    ]


class _Mirror:
    """The SQL that maintains the mirror, which is the outbox's copy of one watched table.

    In addition to the table's columns, each row of the mirror stores the row's rowid or primary
    key, and the values that it has in each unique index.
    """

    def __init__(self, database: Database, outbox: str, table: str) -> None:
        self._database, self._outbox, self._table = database, outbox, table
        self.prefix = f"{outbox}_{table}"
        self.signature = SIGNATURE.format(outbox)
        self._name, self._candidate, self._rowids = (
            f'"{self.prefix}_{suffix}"' for suffix in ("mirror", "candidate", "rowids")
        )
        info = database.read("SELECT name, pk FROM pragma_table_xinfo(?, 'main')", [table])
        if not info:
            raise ValueError(f"there is no table {table} to watch; create it first")
        self._columns = [text(name) for name, _ in info]
        self._list = ", ".join(map(identifier, self._columns))
        primary, self._unique, has_rowid = _unique_keys(database, table)
        self._rowid = _rowid_name(table, self._columns) if has_rowid else ""
        # The rowid is hidden unless the table has an INTEGER PRIMARY KEY column, which is an alias
        # for it. That is the only kind of primary key for which `primary` is empty.
        self._hidden_rowid = has_rowid and bool(primary or not any(pk for _, pk in info))
        self._key = [(self._rowid, "BINARY")] if has_rowid else primary
        if not has_rowid:
            self._unique.remove(primary)
        self._cascades = _cascades(database, table)
        # The names of the mirror's columns that hold each key's values. The first list is for the
        # rowid or primary key (`_key`), and the others are for the unique indexes.
        self._stored = [
            [f"mpqueue_key{number}_{part}" for part in range(len(key))]
            for number, key in enumerate([self._key, *self._unique])
        ]
        if has_rowid:
            self._stored[0] = ["mpqueue_id"]
        terms = [term for key in (self._key, *self._unique) for term, _ in key]
        self._targets = ", ".join([self._list, *(x for names in self._stored for x in names)])
        self._rows = f'SELECT {self._list}, {", ".join(terms)} FROM "{table}"'
        self._copy = f"INSERT INTO {self._name} ({self._targets}) {self._rows}"

    def tables(self) -> list[str]:
        """Return the statements that create and fill the mirror, its indexes and helper tables."""
        columns = _column_definitions(self._database, self._table, self._columns)
        keys = [
            ", ".join(f"{x} COLLATE {order}" for x, (_, order) in zip(names, key, strict=True))
            for names, key in zip(self._stored, [self._key, *self._unique], strict=True)
        ][bool(self._rowid) :]
        definitions = ", ".join([columns, "mpqueue_id INTEGER PRIMARY KEY", *keys])
        found = [f"CREATE TABLE main.{self._name} ({definitions})"]
        # Copy the rows from `main` explicitly, because a TEMP table can have the same name as the
        # watched table.
        head, _, tail = self._copy.rpartition(" FROM ")
        found.append(f"{head} FROM main.{tail}")
        indexes = [*zip(keys, self._stored[bool(self._rowid) :], strict=True)]
        for pairs in self._cascades:
            parents = [parent for parent, _ in pairs]
            indexes.append((", ".join(parents), parents))
        # Omit NULL keys from the indexes. If an index had many NULL keys, ANALYZE would rate it as
        # useless, and every write would scan the mirror.
        found += [
            f'CREATE INDEX main."{self.prefix}_mirror_{number}" ON {self._name} ({key}) '
            f"WHERE {' AND '.join(f'{name} IS NOT NULL' for name in names)}"
            for number, (key, names) in enumerate(indexes)
        ]
        if self._unique:
            found.append(f"CREATE TABLE main.{self._candidate} ({columns})")
        if self._hidden_rowid:
            found.append(f"CREATE TABLE main.{self._rowids} (unused)")
            found.append(f"INSERT INTO {self._rowids} (rowid) VALUES (2)")
        return found

    def triggers(self) -> dict[str, str]:
        """Map the name of each trigger to the SQL that follows `CREATE TRIGGER name`."""
        found, reporting, before = {}, "", self._guards()
        if self._hidden_rowid:
            # VACUUM, or a dump and restore, can renumber hidden rowids. The table `_rowids` detects
            # this, because the rowid of its only row then changes from 2 to 1. The BEFORE trigger
            # of the next write then refills the mirror from the watched table. The refill adds no
            # items to the outbox, because only the rowids have changed.
            aligned = f"EXISTS (SELECT 1 FROM {self._rowids} WHERE rowid = 2)"
            reporting = f"WHEN {aligned} "
            # A trigger has no IF statement, so `lowest` turns the refill on and off. After a
            # renumbering, it is minus infinity, and `rowid > lowest` matches every row. Otherwise
            # it is NULL, so no row matches and SQLite need not scan the tables.
            lowest = f"(SELECT -9e999 WHERE NOT {aligned})"
            before += [
                f"DELETE FROM {self._name} WHERE mpqueue_id > {lowest}",
                f"{self._copy} WHERE {self._rowid} > {lowest}",
                f"INSERT INTO {self._rowids} (rowid) SELECT 2 WHERE NOT {aligned}",
                f"DELETE FROM {self._rowids} WHERE rowid != 2",
            ]
        columns = {"OLD": self._columns, "NEW": self._columns}
        for event, actions in self._actions().items():
            body = _body(self._database, self._table, event, columns)
            start = f'{event} ON "{self._table}" BEGIN {self.signature}'
            found[f"{self.prefix}_pre{event}"] = f"BEFORE {start} {'; '.join(before)}; END"
            found[f"{self.prefix}_{event}"] = f"AFTER {start} {'; '.join(actions)}; END"
            found[f"{self.prefix}_mirror_on{event}"] = (
                f"AFTER {event} ON {self._name} {reporting}"
                f'BEGIN INSERT INTO "{self._outbox}" (body) VALUES ({body}); END'
            )
        return found

    def _actions(self) -> dict[str, list[str]]:
        """Return the SQL statements that update the mirror after an insert, update or delete."""
        mirror, table = self._name, f'"{self._table}"'
        equal = partial(_equal, self._columns)
        old, new, live = ([f"{row}.{x}" for x, _ in self._key] for row in ("OLD", "NEW", table))
        stored = [f"{mirror}.{name}" for name in self._stored[0]]
        at_old, at_new, live_old, live_new, live_stored, same_key = (
            _match(self._key, left, right)
            for left, right in (
                (stored, old),
                (stored, new),
                (live, old),
                (live, new),
                (live, stored),
                (old, new),
            )
        )
        exists = f"EXISTS (SELECT 1 FROM {table} WHERE"
        stale = f"NOT {exists} {live_stored} AND {equal(table, mirror)})"
        # `current` tests whether the watched table still has the row as this write left it. It is
        # false if another trigger or a foreign key action has changed the row again. The trigger of
        # that second write has then already copied the row to the mirror.
        current = f"{exists} {live_new} AND {equal(table, 'NEW')})"
        # This selects the mirror row that an UPDATE changes in place. It selects nothing if the
        # update changed the key and another row now has the old key.
        source = f"{at_old} AND {current} AND ({same_key} OR NOT {exists} {live_old}))"
        # `replaced` selects the mirror's copy of a row that REPLACE has overwritten. `stale` is not
        # enough, because REPLACE can write an identical row. The mirror's copy is then not stale,
        # but a delete and an insert must still be reported.
        replaced = f"{at_new} AND {current}"
        missing = f"NOT EXISTS (SELECT 1 FROM {mirror} WHERE {at_new})"
        copy = f"{self._copy} WHERE {live_new} AND {missing}"

        conflicts = []
        for key, names in zip(self._unique, self._stored[1:], strict=True):
            values = [f"(SELECT {term} FROM {self._candidate} AS {table})" for term, _ in key]
            conflicts.append(_match(key, names, values))

        def delete(keys: list[str], condition: str) -> list[str]:
            # Look up each key separately. Recent versions of SQLite, such as 3.54, scan the whole
            # mirror for an OR whose terms have COLLATE clauses.
            lookups = (f"SELECT mpqueue_id FROM {mirror} WHERE {key}" for key in keys + conflicts)
            ids = " UNION ALL ".join(lookups)
            sql = f"DELETE FROM {mirror} WHERE mpqueue_id IN ({ids}) AND {condition}"
            if not conflicts:
                return [sql]
            # Copy NEW into the candidate table, and evaluate the index expressions on that copy.
            # NEW itself lacks the columns' type affinity, so it could give other results.
            names = [*map(identifier, self._columns), *filter(None, [self._rowid])]
            return [
                f"INSERT INTO {self._candidate} ({', '.join(names)}) "
                f"VALUES ({', '.join(f'NEW.{name}' for name in names)})",
                sql,
                f"DELETE FROM {self._candidate}",
            ]

        # Suppose that UPDATE OR REPLACE on a child row replaces its own parent row. Deleting the
        # parent cascades to the child, so no AFTER UPDATE trigger fires, and the parent would stay
        # in the mirror. The child's delete trigger therefore also removes the parent from the
        # mirror, if the parent is stale and has no children left.
        deleted = [f"{at_old} AND {stale}"]
        for pairs in self._cascades:
            parent = " AND ".join(f"{mirror}.{a} = OLD.{b}" for a, b in pairs)
            child = " AND ".join(f"{mirror}.{a} = {table}.{b}" for a, b in pairs)
            deleted.append(f"{parent} AND CASE WHEN {stale} THEN NOT {exists} {child}) END")

        return {
            "insert": [*delete([at_new], f"({stale} OR {replaced})"), copy],
            "update": [
                *delete([at_old, at_new], f"({stale} OR {replaced}) AND NOT ({source})"),
                f"UPDATE {mirror} SET ({self._targets}) = ({self._rows} WHERE {live_new}) "
                f"WHERE {source}",
                # If the update changed nothing and the mirror lacks the row, do not copy the row.
                # An outer statement, whose trigger made this update, added the row. The outbox's
                # trigger for that statement has yet to run.
                f"{copy} AND NOT ({same_key} AND {equal('OLD', 'NEW')})",
            ],
            "delete": [f"DELETE FROM {mirror} WHERE {rows}" for rows in deleted],
        }

    def _guards(self) -> list[str]:
        """Return statements that abort a write if a schema change could hide it from the outbox.

        SQLite has no triggers for schema changes, so each write must check for them.
        """
        table = self._table
        schema = (
            "FROM sqlite_master WHERE (type = 'table' OR type = 'index' AND sql LIKE "
            "'CREATE UNIQUE%') AND tbl_name COLLATE NOCASE ="
        )
        query = f"SELECT group_concat(quote(sql)) {schema} ?"
        known = text(self._database.read(query, [table])[0][0])
        # The guards look up the outbox's own delete trigger in sqlite_master, for two purposes. Its
        # `tbl_name` is the table's current name, even after a rename. Its rowid identifies the
        # triggers that the application added later, because watch() creates the delete trigger
        # after its other triggers on the table.
        own = f"FROM sqlite_master WHERE type = 'trigger' AND name = '{self.prefix}_delete'"
        # An AFTER trigger that is newer than the outbox's fires before it. With RAISE(FAIL) or
        # RAISE(IGNORE), it could skip the outbox's trigger without undoing the write. The second
        # guard therefore looks for such triggers.
        code = "upper(sql)"
        for space in " \t\n\r":
            code = f"replace({code}, char({ord(space)}), '')"
        skips = (f"{code} GLOB '*RAISE[(]{action}*'" for action in ("FAIL", "IGNORE"))
        # Match AFTER only before an event or a comment, so that a name such as retry_after is not
        # mistaken for the keyword.
        after = (f"{code} GLOB '*AFTER{word}*'" for word in _AFTER_FOLLOWERS)
        abort = (
            f"SELECT RAISE(ABORT, 'mpqueue: the schema of {table} has changed, so the outbox would "
            f'miss data; call Outbox.watch("{table}") again, or with its new name if renamed\')'
        )
        return [
            f"{abort} {schema} (SELECT tbl_name {own}) AND sql NOT IN ({known})",
            f"{abort} FROM sqlite_master WHERE rowid > (SELECT rowid {own}) AND type = 'trigger' "
            f"AND tbl_name = '{table}' COLLATE NOCASE AND ({' OR '.join(skips)}) "
            f"AND ({' OR '.join(after)})",
        ]


def _equal(columns: list[str], left: str, right: str) -> str:
    """Return a condition that compares the columns of two rows, ignoring their collations."""
    names = list(map(identifier, columns))
    return (
        f"({', '.join(f'{left}.{name} COLLATE BINARY' for name in names)}) IS "
        f"({', '.join(f'{right}.{name}' for name in names)})"
    )


def _body(database: Database, table: str, event: str, columns: dict[str, list[str]]) -> str:
    """Return a SQL expression for the JSON body of the outbox item that reports one change.

    `event` is "insert", "update" or "delete". `columns` lists the columns of the rows OLD and NEW.
    """
    rows = {"row": "OLD" if event == "delete" else "NEW"}
    if event == "update":
        rows["old"] = "OLD"
    fields = "".join(
        f""","{name}":{{' || {_json_members(row, columns[row])} || '}}"""
        for name, row in rows.items()
    )
    # Bodies must be UTF-8, but a cast to BLOB uses the database's encoding. If that is not UTF-8,
    # store the body as TEXT instead, and let the relay encode it as UTF-8.
    kind = "BLOB" if text(database.read("PRAGMA encoding")[0][0]) == "UTF-8" else "TEXT"
    return f"""CAST('{{"op":"{event}","table":"{table}"{fields}}}' AS {kind})"""


def _match(key: _Key, left: list[str], right: list[str]) -> str:
    """Return a SQL condition that `left` equals `right` under the collations of an index."""
    parts = zip(left, key, right, strict=True)
    return "(" + " AND ".join(f"{a} COLLATE {order} = {b}" for a, (_, order), b in parts) + ")"


def _unique_keys(database: Database, table: str) -> tuple[_Key, list[_Key], bool]:
    """Return the primary key, all unique keys including it, and whether the table has a rowid.

    The primary key is [] if the table has none, or has an INTEGER PRIMARY KEY, which needs no
    index.
    """
    query = (
        "SELECT name, origin, sql FROM pragma_index_list(?, 'main') AS list "
        'LEFT JOIN main.sqlite_master USING (name) WHERE "unique" '
        "AND type IS NOT 'trigger' ORDER BY name"  # A trigger can have the same name as an index.
    )
    describe = "SELECT name, coll, key, cid FROM pragma_index_xinfo(?, 'main') ORDER BY seqno"
    primary, keys, has_rowid = [], [], True
    for index, origin, sql in database.read(query, [table]):
        parts = database.read(describe, [text(index)])
        if sql:  # Only the SQL text has the expressions and the WHERE clause of an index.
            terms, rest = _split_list(text(sql))
            terms = [f"({_without_sort_order(database, table, term)})" for term in terms]
            if where := "".join(token for token in rest if token.upper() != "WHERE").strip():
                # A row that the index excludes gets NULL, which conflicts with nothing. The
                # expression is not evaluated for such a row, because it could raise an error.
                terms = [f"CASE WHEN {where} THEN {term} END" for term in terms]
        else:
            terms = [identifier(text(name)) for name, _, is_key, _ in parts if is_key]
        collations = [identifier(text(name)) for _, name, is_key, _ in parts if is_key]
        keys.append(list(zip(terms, collations, strict=True)))
        if text(origin) == "pk":
            # This index includes the rowid (cid -1), except in a WITHOUT ROWID table.
            primary, has_rowid = keys[-1], any(cid == -1 for *_, cid in parts)
    return primary, keys, has_rowid


def _cascades(database: Database, table: str) -> list[list[tuple[str, str]]]:
    """Return the (parent, child) columns of each ON DELETE CASCADE from the table to itself."""
    query = (
        "SELECT id, name, [from] FROM pragma_foreign_key_list(?, 'main'), "
        "pragma_table_xinfo(?, 'main') WHERE [table] = ? COLLATE NOCASE AND on_delete = 'CASCADE' "
        "AND coalesce(name = [to] COLLATE NOCASE, pk = seq + 1) ORDER BY id, seq"
    )
    found: dict[int, list[tuple[str, str]]] = {}
    for number, parent, child in database.read(query, [table] * 3):
        found.setdefault(number, []).append((identifier(text(parent)), identifier(text(child))))
    return list(found.values())


def _rowid_name(table: str, columns: list[str]) -> str:
    for alias in ("_rowid_", "rowid", "oid"):
        if alias not in map(str.lower, columns):
            return alias
    raise ValueError(
        f"cannot watch {table}, because its columns _rowid_, rowid and oid hide the rowid; "
        "rename one of them"
    )


def _column_definitions(database: Database, table: str, columns: list[str]) -> str:
    """Return the names, types and collations of a SQLite table's columns, without constraints."""
    # Create a temporary index, because SQLite reports collations only for indexed columns.
    names = ", ".join(map(identifier, columns))
    database.run(f'CREATE INDEX main.mpqueue_collations ON "{table}" ({names}) WHERE 0')
    # CREATE TABLE AS replaces each declared type, which can be any text, with its affinity.
    database.run(f'CREATE TABLE main.mpqueue_affinities AS SELECT * FROM main."{table}" WHERE 0')
    rows = database.read(
        """SELECT printf('"%w" %s COLLATE "%w"', part.name, type, coll) """
        "FROM pragma_table_xinfo('mpqueue_affinities', 'main') "
        "JOIN pragma_index_xinfo('mpqueue_collations', 'main') AS part USING (cid) "
        "WHERE key ORDER BY seqno"
    )
    database.run("DROP TABLE main.mpqueue_affinities")
    database.run("DROP INDEX main.mpqueue_collations")
    return ", ".join(text(row[0]) for row in rows)


def _split_list(sql: str) -> tuple[list[str], list[str]]:
    """Return the elements of the first parenthesized list in `sql`, and the tokens after it."""
    elements, depth, tokens = [""], 0, (token or " " for token in SQL_TOKEN.findall(sql))
    for token in tokens:
        if depth == 1 and token == ")":
            break
        if depth == 1 and token == ",":
            elements.append("")
        elif depth:
            elements[-1] += token
        depth += (token == "(") - (token == ")")
    return elements, list(tokens)


def _without_sort_order(database: Database, table: str, term: str) -> str:
    """Remove a final ASC or DESC from an index term, unless SQLite parses it as a column name."""
    if order := _SORT_ORDER.search(term):
        try:
            database.read(f'SELECT ({term}) FROM main."{table}" WHERE 0')
        except Exception as error:
            if not isinstance(driver_error(error), sqlite3.OperationalError):
                raise
            return term[: order.start()]
    return term


def _json_members(row: str, columns: list[str]) -> str:
    """Return a SQLite expression that formats the columns of `row` as JSON object members.

    json_object() is unsuitable: it rounds floats to 15 digits, writes infinities as invalid JSON,
    and accepts only 63 members.
    """
    # Split the columns in halves to stay below SQLite's limit on expression depth.
    if len(columns) > 1:
        half = len(columns) // 2
        left, right = _json_members(row, columns[:half]), _json_members(row, columns[half:])
        return f"({left} || ',' || {right})"
    name = json.dumps(columns[0]).replace("'", "''")
    value = f"{row}.{identifier(columns[0])}"
    return (
        f"('{name}:' || CASE typeof({value}) WHEN 'blob' THEN json_quote(hex({value})) "
        f"WHEN 'real' THEN {_json_float(value)} "
        # Appending '' turns the result of a JSON function into plain text. Otherwise json_quote()
        # would leave it unquoted.
        f"WHEN 'text' THEN json_quote({value} || '') ELSE json_quote({value}) END)"
    )


def _json_float(value: str) -> str:
    """Return a SQLite expression that formats a float as a JSON number, without changing its value.

    A float that stands for a short decimal, such as the price 19.99, is printed as that decimal.
    Other floats get 20 digits. SQLite's formatting is inexact, so the usual 17 digits would not
    preserve values with large exponents.
    """
    # Test for a short decimal by arithmetic, because SQLite's parsing of floats is inexact too. The
    # quotient of two exact integers is correctly rounded, so it equals what a JSON parser returns.
    scale = f"CAST('1e' || (15 - length(CAST(abs({value}) AS INTEGER))) AS REAL)"
    is_short = f"abs({value}) < 1e15 AND round({value} * {scale}) / {scale} = {value}"
    digits = f"CASE WHEN {is_short} THEN '%!.15g' ELSE '%!.20g' END"
    return f"replace(printf({digits}, {value}), 'Inf', '9e999')"
