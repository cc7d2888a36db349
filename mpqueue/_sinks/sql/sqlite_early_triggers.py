"""Find the SQLite triggers that could keep a change to a watched table from reaching the outbox.

The conflict action FAIL ends a statement but keeps its changes, and RAISE(IGNORE) skips the
remaining triggers of the current row. If either happens after a row is written but before the
outbox's trigger has added an item for it, the change is never reported. Three kinds of triggers,
called *early* triggers, run in that interval:

- AFTER triggers on the watched table that are TEMP, or that were created after `Outbox.watch()`.
- Triggers that a foreign key action of the write fires, directly or through other triggers.
- INSERT triggers on the outbox table.

Other AFTER triggers on the watched table run after the outbox's; see `sqlite_triggers`.
"""

import math
import re
import sys
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from mpqueue._sinks.sql.database import Database, text
from mpqueue._sinks.sql.sqlite_triggers import SIGNATURE, SQL_TOKEN

_EVENTS = ("INSERT", "UPDATE", "DELETE")
# A SQL write: "INSERT", "UPDATE" or "DELETE", and the table's name in uppercase.
_Write = tuple[str, str]


class _Trigger(NamedTuple):
    name: str
    fired_by: _Write
    after: bool
    # The trigger's rowid in sqlite_master, or infinity for a TEMP trigger. Triggers with higher
    # values fire earlier.
    created: float
    words: list[str]


def problems(database: Database, outbox: str) -> dict[str, str]:
    """Map each watched table whose changes a trigger could hide to a description of the problem."""
    query = (
        "SELECT tbl_name, max(rowid) FROM main.sqlite_master WHERE instr(lower(sql), lower(?)) "
        "GROUP BY tbl_name"
    )
    tables = {text(table): at for table, at in database.read(query, [SIGNATURE.format(outbox)])}
    if not tables:
        return {}
    schema = _Schema(database)
    return {
        name: found for name, at in tables.items() if (found := schema.problem(outbox, name, at))
    }


def require_none(database: Database, outbox: str, table: str) -> None:
    """Raise ValueError if a trigger could keep a change to `table` from reaching the outbox."""
    if problem := _Schema(database).problem(outbox, table, sys.maxsize):
        raise ValueError(f"cannot watch {table}, because {problem}")


class _Schema:
    """The application's triggers and foreign key actions."""

    def __init__(self, database: Database) -> None:
        self._triggers: list[_Trigger] = []
        # SQLite stores a TEMP trigger in the temp schema, even if its table is in the main one.
        for master, temporary in ("main.sqlite_master", False), ("sqlite_temp_master", True):
            query = (
                f"SELECT rowid, name, tbl_name, sql FROM {master} "
                "WHERE type = 'trigger' AND NOT instr(sql, ?)"
            )
            for rowid, name, table, sql in database.read(query, [SIGNATURE.partition("{")[0]]):
                words = _words(text(sql))
                at = next(index for index, word in enumerate(words) if word in _EVENTS)
                write, after = (words[at], text(table).upper()), words[at - 1] == "AFTER"
                created = math.inf if temporary else rowid
                self._triggers.append(_Trigger(text(name), write, after, created, words))
        query = (
            "SELECT name, sql FROM main.sqlite_master WHERE type = 'table' AND sql LIKE '%FAIL%'"
        )
        self._failing_tables = {
            text(name).upper()
            for name, sql in database.read(query)
            if ("CONFLICT", "FAIL") in pairwise(_words(text(sql)))
        }
        query = (
            "SELECT child.name, [table], on_delete, on_update FROM main.sqlite_master AS child, "
            "pragma_foreign_key_list(child.name, 'main') "
            "WHERE child.type = 'table' AND child.sql LIKE '%REFERENCES%'"
        )
        self._actions: dict[_Write, set[_Write]] = {}
        for row in database.read(query):
            child, parent, *actions = (text(value).upper() for value in row)
            for event, action in zip(("DELETE", "UPDATE"), actions, strict=True):
                if action not in ("NO ACTION", "RESTRICT"):
                    write = event if action == "CASCADE" else "UPDATE", child
                    self._actions.setdefault((event, parent), set()).add(write)

    def problem(self, outbox: str, table: str, watched: int) -> str | None:
        """Describe a trigger that could keep a change to `table` from the outbox, or return None.

        `watched` is the rowid in sqlite_master of the outbox's newest trigger on the table.
        """
        writes = [(event, table.upper()) for event in _EVENTS]
        adding = "INSERT", outbox.upper()
        early = []
        for trigger in self._triggers:
            is_first = trigger.created > watched and trigger.after and trigger.fired_by in writes
            # RAISE(IGNORE) affects only the row that fired the trigger. It can therefore hide a
            # change only in a trigger on the watched table that runs before the outbox's, or in a
            # BEFORE INSERT trigger on the outbox table.
            skips = is_first or (trigger.fired_by == adding and not trigger.after)
            if skips and _raises(trigger, "IGNORE"):
                return _describe(trigger, "RAISE(IGNORE)", "remove that call")
            if is_first:
                early.append(trigger)
        pending = [adding, *(each for write in writes for each in self._actions.get(write, ()))]
        seen = set()
        while early or pending:
            if early:
                if action := self._failure(trigger := early.pop()):
                    return _describe(trigger, action, "replace FAIL with ABORT")
                pending += _writes(trigger.words)
            elif (write := pending.pop()) not in seen:
                seen.add(write)
                pending += self._actions.get(write, ())
                early += (each for each in self._triggers if each.fired_by == write)
        return None

    def _failure(self, trigger: _Trigger) -> str | None:
        """Return the clause by which the trigger itself can end a statement with FAIL, or None."""
        if _raises(trigger, "FAIL"):
            return "RAISE(FAIL)"
        if re.search(r"\b(INSERT|UPDATE) OR FAIL\b", _code(trigger)):
            return "OR FAIL"
        for event, table in _writes(trigger.words):
            if event != "DELETE" and table in self._failing_tables:
                return f"ON CONFLICT FAIL (in the table {table.lower()})"
        return None


def _describe(trigger: _Trigger, action: str, remedy: str) -> str:
    return (
        f"the trigger {trigger.name} can run before the outbox records a change, and its {action} "
        f"would leave the change in the table without adding an item to the outbox; {remedy}"
    )


def _words(sql: str) -> list[str]:
    """Return the tokens of a statement in uppercase, without whitespace and comments."""
    return [token.upper() for token in SQL_TOKEN.findall(sql) if token.strip()]


def _code(trigger: _Trigger) -> str:
    """Return the trigger's SQL tokens joined by spaces, with "?" in place of each quoted token."""
    return " ".join("?" if word[0] in "'\"`[" else word for word in trigger.words)


def _raises(trigger: _Trigger, action: str) -> bool:
    return f" RAISE ( {action} " in _code(trigger)


def _writes(words: list[str]) -> Iterator[_Write]:
    """Yield the (event, table) of each write that a trigger with these SQL tokens can make."""
    for index in range(words.index("BEGIN"), len(words) - 1):
        word, following = words[index], words[index + 1 :]
        events: tuple[str, ...] = ()
        if word == "INTO":
            # An insert can also update or delete rows, with an upsert or REPLACE.
            events, name = _EVENTS, following[0]
        elif word == "UPDATE":
            events, name = ("UPDATE", "DELETE"), following[2 if following[0] == "OR" else 0]
        elif word == "DELETE":
            events, name = ("DELETE",), following[1]
        for event in events:
            yield event, name[1:-1] if name[0] in "'\"`[" else name
