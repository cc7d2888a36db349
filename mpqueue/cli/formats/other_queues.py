"""Items of other queues, read from their files: persist-queue, litequeue, queuelib.

Their packages are not needed, and nothing is changed there. Pickles are read without running what
they say: those that need a class are refused.
"""

from __future__ import annotations

import io
import json
import os
import pickle
import re
import sqlite3
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, NoReturn
from urllib.parse import quote

from mpqueue._util.plural import count
from mpqueue.cli.support.exit_codes import UsageError
from mpqueue.cli.support.output import report

ACKED = 5
"""Of persist-queue: from this status on an item is done with."""

DONE = 2
"""The same of litequeue."""


class Found(NamedTuple):
    """One item: the bytes that were put or, of persist-queue, the object (`is_object`).

    `key` names it for ever, and `enqueued_at` is wall clock ns, where its queue keeps them.
    """

    value: Any
    key: bytes | None = None
    is_object: bool = False
    enqueued_at: int = 0


def read(path: str, table: str | None) -> Iterator[Found]:
    """The items at `path` that wait there or are in somebody's hands, in their order.

    table: which one of a database; None where only one has items.

    Raises UsageError for what is no such queue, OSError.
    """
    found = Path(path)
    if (found / "info").is_file():
        return _whole(path, _persistqueue(found))
    if (found / "info.json").is_file() or any(found.glob("q[0-9][0-9][0-9][0-9][0-9]")):
        return _whole(path, _queuelib(found))
    database = found / "data.db" if found.is_dir() else found
    if database.is_file():
        return _whole(path, _database(database, table))
    if not found.exists():
        raise UsageError(f"{path}: there is nothing")
    raise UsageError(
        f"{path}: no queue of persist-queue, litequeue or queuelib. One of mpqueue is read by "
        "`mpqueue export`"
    )


def _whole(path: str, items: Iterator[Found]) -> Iterator[Found]:
    """Damage is a UsageError: a broken pickle alone may raise nearly anything."""
    try:
        yield from items
    except (UsageError, OSError):
        raise
    except Exception as error:
        raise UsageError(f"{path}: is damaged ({error!r}); the items before were put") from None


# ---- files --------------------------------------------------------------------------------------


def _chunks(path: Path, first: int, offset: int) -> Iterator[BinaryIO]:
    """The files q00000, q00001 and so on, from a place in the first one on."""
    numbers = [int(name[1:]) for name in os.listdir(path) if re.fullmatch(r"q\d{5,}", name)]
    oldest = min(numbers, default=0)  # files may have been emptied since the place was written
    for number in range(max(first, oldest), max(numbers, default=-1) + 1):
        name = path / f"q{number:05}"
        if not name.exists():
            raise UsageError(f"{path}: is damaged: {name.name} is missing; those before were put")
        with name.open("rb") as file:
            file.seek(offset if number == first else 0)
            yield file


def _queuelib(path: Path) -> Iterator[Found]:
    """`info.json` is as old as its last close: the files say where it ends."""
    number = offset = 0
    if (path / "info.json").exists():
        number, _, offset = json.loads((path / "info.json").read_bytes())["tail"]
    for file in _chunks(path, number, offset):
        while head := file.read(4):
            (size,) = struct.unpack(">L", head.ljust(4, b"\0"))
            body = file.read(size)
            if len(head) < 4 or len(body) < size:
                raise UsageError(f"{file.name}: ends inside an item; those before it were put")
            yield Found(body)


def _persistqueue(path: Path) -> Iterator[Found]:
    load = _loader((path / "info").read_bytes()[:1], path)
    with (path / "info").open("rb") as file:
        info = load(file)
    number, _, offset = info["tail"]
    left = info["size"]
    for chunk in _chunks(path, number, offset):
        size = os.fstat(chunk.fileno()).st_size
        while left and chunk.tell() < size:
            yield Found(load(chunk), is_object=True)
            left -= 1
    if left:
        raise UsageError(
            f"{path}: is damaged: its files lack {left} of {count(info['size'], 'item')}"
        )


def _loader(start: bytes, path: Path) -> Callable[[BinaryIO], Any]:
    """Reads one object of a file that begins so."""
    if start == b"\x80":
        return _unpickled
    if start == b"{":
        return lambda file: json.loads(file.readline())
    raise UsageError(f"{path}: its serializer is neither pickle nor json, which can be read")


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> NoReturn:
        raise UsageError(
            f"an item is a pickle that needs {module}.{name}, and would run it; those before it "
            "were put. Read such items with persist-queue itself, and put() them"
        )


def _unpickled(file: BinaryIO) -> Any:
    return _Unpickler(file).load()


# ---- databases ----------------------------------------------------------------------------------


def _database(path: Path, table: str | None) -> Iterator[Found]:
    address = f"file:{quote(str(path.absolute()))}?mode=ro"
    connection = sqlite3.connect(address, uri=True, isolation_level=None)
    try:
        connection.execute("BEGIN")  # all of it as it is at one moment
        queries = _queries(connection)
        if not queries:
            raise UsageError(f"{path}: holds no queue of persist-queue, litequeue or queuelib")
        if table is not None and table not in queries:
            known = ", ".join(queries)
            raise UsageError(f"{path}: no queue is called {table!r} there; known are {known}")
        filled = [name for name in queries if _has_row(connection, queries[name])]
        if table is None and len(filled) > 1:
            raise UsageError(f"{path}: holds several queues: say --table {' or '.join(filled)}")
        for name in [table] if table is not None else filled:
            _report_failed(connection, path, name)
            for key, value, is_object, when in connection.execute(queries[name]):
                if is_object:
                    value = _loaded(value)
                elif isinstance(value, str):
                    value = value.encode()
                yield Found(value, None if key is None else key.encode(), bool(is_object), when)
    except sqlite3.DatabaseError as error:
        raise UsageError(f"{path}: cannot be read: {error}") from None
    finally:
        connection.close()


def _report_failed(connection: sqlite3.Connection, path: Path, table: str) -> None:
    quoted = _quoted(table)
    columns = {row[1] for row in connection.execute(f"PRAGMA table_info({quoted})")}
    if "status" in columns:
        query = f"SELECT count(*) FROM {quoted} WHERE status > ?"
        (failed,) = connection.execute(
            query, [DONE if "message_id" in columns else ACKED]
        ).fetchone()
        if failed:
            report(
                f"{path}: {count(failed, 'item', 'are')} marked as failed and will not be imported"
            )


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _loaded(data: bytes) -> Any:
    if data[:1] == b"\x80":
        return _unpickled(io.BytesIO(data))
    try:
        return json.loads(data)
    except ValueError:
        raise UsageError("an item is neither a pickle nor JSON; those before it were put") from None


def _has_row(connection: sqlite3.Connection, query: str) -> bool:
    return connection.execute(f"{query} LIMIT 1").fetchone() is not None


def _queries(connection: sqlite3.Connection) -> dict[str, str]:
    """What selects the items of each queue, in the order of their delivery: key, value, whether it
    is an object, and when it was put."""
    queries = {}
    for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'"):
        quoted = _quoted(name)
        columns = {row[1] for row in connection.execute(f"PRAGMA table_info({quoted})")}
        if {"data", "message_id", "status"} <= columns:  # litequeue
            queries[name] = (
                f"SELECT message_id, data, 0, in_time FROM {quoted} WHERE status < {DONE} "
                "ORDER BY message_id"
            )
        elif {"_id", "data", "timestamp"} <= columns:  # persist-queue
            open_ones = f"WHERE status < {ACKED}" if "status" in columns else ""
            order = "DESC" if "filo_queue" in name else "ASC"
            priority = "priority, " if "priority" in columns else ""
            queries[name] = (
                "SELECT _id || '@' || printf('%.6f', timestamp), data, 1, "
                "CAST(timestamp * 1e9 AS INTEGER) "
                f"FROM {quoted} {open_ones} ORDER BY {priority}_id {order}"
            )
        elif columns == {"id", "item"}:  # queuelib
            queries[name] = f"SELECT NULL, item, 0, 0 FROM {quoted} ORDER BY id"
    return queries
