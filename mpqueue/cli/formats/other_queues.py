"""Read items from the files of persist-queue, litequeue and queuelib.

These packages need not be installed, and their files are not modified. Pickles that refer to a
class or function are rejected, because loading them could execute code.
"""

import io
import json
import os
import pickle
import re
import shlex
import sqlite3
import struct
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, NoReturn

from mpqueue._util.plural import count
from mpqueue.cli.support.exit_codes import UsageError
from mpqueue.cli.support.output import report

ACKED = 5
"""The persist-queue status of an acked item. Higher values mean that the item failed."""

DONE = 2
"""The litequeue status of a completed item. Higher values mean that the item failed."""


class ForeignItem(NamedTuple):
    """An item from another library's queue, such as persist-queue.

    `value` is bytes or text, or any object if `is_object` is set. `key` (a permanent ID) and
    `enqueued_at` (Unix time in ns) are set if that library stores them.
    """

    value: Any
    key: bytes | None = None
    is_object: bool = False
    enqueued_at: int = 0


def read(path: str, table: str | None) -> Iterator[ForeignItem]:
    """Return an iterator over the pending and in-flight items at `path`, in delivery order.

    A queuelib database is always read oldest first, even if it was used as a LIFO queue. `table`
    selects a queue in a database, and may be None if at most one table has items. Raises UsageError
    if the format is not recognized, in some cases only during the iteration.
    """
    found = Path(path)
    is_persistqueue = (found / "info").is_file()
    if is_persistqueue or (found / "info.json").is_file() or any(found.glob("q" + "[0-9]" * 5)):
        others = sorted(filter(_is_database, found.iterdir()))
        if others:
            raise UsageError(
                f"{path} contains both a file queue and the database {others[0].name}; move that "
                "file to another directory, and import the two separately"
            )
        return _convert_errors(path, (_persistqueue if is_persistqueue else _queuelib)(found))
    database = found / "data.db" if found.is_dir() else found
    files = set(found.iterdir()) - {database} if found.is_dir() else ()
    if others := sorted(filter(_is_database, files)):
        raise UsageError(
            f"{path} contains the database {others[0].name}, which would be left out; pass the "
            "path of each database file to --from instead of the directory"
        )
    if database.is_file():
        return _convert_errors(path, _database(database, table))
    if not found.exists():
        raise UsageError(f"{path}: no such file or directory")
    raise UsageError(
        f"{path}: not a persist-queue, litequeue or queuelib queue; to read an mpqueue queue, use "
        "`mpqueue export`"
    )


def _is_database(path: Path) -> bool:
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return file.read(16) == b"SQLite format 3\0"
    return False


def _convert_errors(path: str, items: Iterator[ForeignItem]) -> Iterator[ForeignItem]:
    """Yield from `items`, converting every error except OSError to UsageError.

    All exception types are converted, because a corrupt pickle can raise almost any of them.
    """
    try:
        yield from items
    except UsageError, OSError:
        raise
    except Exception as error:
        raise UsageError(f"{path} is corrupt ({error!r}); earlier items were put") from None


# ---- files --------------------------------------------------------------------------------------


def _chunks(path: Path, first: int, offset: int) -> Iterator[BinaryIO]:
    """Yield the open chunk files (q00000, ...) in order, from byte `offset` of chunk `first`."""
    numbers = [int(name[1:]) for name in os.listdir(path) if re.fullmatch(r"q\d{5,}", name)]
    # The library may have consumed and deleted chunk files since it recorded the number `first`.
    oldest = min(numbers, default=0)
    for number in range(max(first, oldest), max(numbers, default=-1) + 1):
        name = path / f"q{number:05}"
        if not name.exists():
            raise UsageError(
                f"{path} is corrupt: {name.name} is missing. The items before it were put; restore "
                "that file from a backup to import the rest"
            )
        with name.open("rb") as file:
            file.seek(offset if number == first else 0)
            yield file


def _queuelib(path: Path) -> Iterator[ForeignItem]:
    """Yield the items of a queuelib disk queue.

    The chunk files are read to their end. The item count in info.json may be out of date, because
    queuelib updates that file only on close.
    """
    number = offset = expected = found = 0
    if (path / "info.json").exists():
        info = json.loads((path / "info.json").read_bytes())
        number, _, offset = info["tail"]
        # The chunk files should hold at least the number of items that info.json records. If the
        # file in which those items begin is gone, queuelib has consumed some of them since it wrote
        # info.json, so no minimum applies.
        expected = info["size"] if (path / f"q{number:05}").exists() else 0
    for file in _chunks(path, number, offset):
        while head := file.read(4):
            (size,) = struct.unpack(">L", head.ljust(4, b"\0"))
            body = file.read(size)
            if len(head) < 4 or len(body) < size:
                raise UsageError(f"{file.name} ends inside an item; earlier items were put")
            yield ForeignItem(body)
            found += 1
    if found < expected:
        raise UsageError(
            f"{path} is corrupt: its files lack {expected - found} of {count(expected, 'item')}"
        )


def _persistqueue(path: Path) -> Iterator[ForeignItem]:
    load = _loader((path / "info").read_bytes()[:1], path)
    with (path / "info").open("rb") as file:
        info = load(file)
    number, _, offset = info["tail"]
    left = info["size"]
    for chunk in _chunks(path, number, offset):
        size = os.fstat(chunk.fileno()).st_size
        while left and chunk.tell() < size:
            yield ForeignItem(load(chunk), is_object=True)
            left -= 1
    if left:
        raise UsageError(
            f"{path} is corrupt: its files lack {left} of {count(info['size'], 'item')}"
        )


def _loader(start: bytes, path: Path) -> Callable[[BinaryIO], Any]:
    """Return a function that reads one object from a file whose first byte is `start`.

    That byte shows whether the file contains pickles or JSON.
    """
    if start == b"\x80":
        return _unpickle
    if start == b"{":
        return lambda file: json.loads(file.readline())
    raise _unknown_serializer(path)


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> NoReturn:
        raise UsageError(
            f"cannot safely unpickle an item that needs {module}.{name}; earlier items were put. "
            "Read the remaining items with persist-queue and pass them to Queue.put()"
        )


def _unpickle(file: BinaryIO) -> Any:
    return _Unpickler(file).load()


# ---- databases ----------------------------------------------------------------------------------


class _Table(NamedTuple):
    """The queries that read one queue in a database."""

    items: str
    """Selects a (key, value, is_object, time) row for each item, in delivery order."""
    failed: str = "SELECT 0"
    """Counts the items that are marked as failed."""
    samples: str = ""
    """Selects the serialized items, pending ones first, from which to infer their format."""


def _database(path: Path, table: str | None) -> Iterator[ForeignItem]:
    address = f"{path.absolute().as_uri()}?mode=ro"
    try:
        with closing(sqlite3.connect(address, uri=True, isolation_level=None)) as connection:
            connection.execute("BEGIN")  # Read from one consistent snapshot.
            for chosen in _choose_tables(connection, path, table):
                yield from _rows(connection, path, chosen)
    except sqlite3.DatabaseError as error:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if code == sqlite3.SQLITE_NOTADB:
            raise UsageError(
                f"{path}: cannot be read: {error}. Pass a persist-queue, litequeue or queuelib "
                "queue to --from or, if the file is an export, run "
                f"`mpqueue import PATH < {shlex.quote(str(path))}`"
            ) from None
        io_failed = code in (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_FULL)
        raise (OSError if io_failed else UsageError)(f"{path}: cannot be read: {error}") from None


def _choose_tables(connection: sqlite3.Connection, path: Path, name: str | None) -> list[_Table]:
    """Return a list with the table `name`, or with all queue tables if `name` is None.

    If `name` is None, raise UsageError if more than one table has pending items.
    """
    tables = _tables(connection)
    if not tables:
        raise UsageError(f"{path} contains no persist-queue, litequeue or queuelib table")
    if name is None:
        filled = [each for each in tables if _has_row(connection, tables[each].items)]
        if len(filled) > 1:
            raise UsageError(f"{path} contains several queues; pass --table {' or '.join(filled)}")
        return list(tables.values())
    if name not in tables:
        known = ", ".join(tables)
        raise UsageError(f"{path} has no queue table named {name!r}; choose from {known}")
    return [tables[name]]


def _rows(connection: sqlite3.Connection, path: Path, table: _Table) -> Iterator[ForeignItem]:
    if failed := connection.execute(table.failed).fetchone()[0]:
        report(f"{path}: {count(failed, 'item', 'are')} marked as failed and will not be imported")
    load = None
    for key, value, is_object, when in connection.execute(table.items):
        if is_object:
            load = load or _serializer(path, (row[0] for row in connection.execute(table.samples)))
            value = load(value)
        yield ForeignItem(value, None if key is None else key.encode(), bool(is_object), when)


def _serializer(path: Path, samples: Iterator[bytes]) -> Callable[[bytes], Any]:
    """Return the function that loads the items of a persist-queue table that uses pickle or JSON.

    Raise UsageError for another format, such as MessagePack or CBOR, or if it cannot be determined.

    The table does not record its format, so the format is taken from the first unambiguous item in
    `samples`, which yields the serialized items. Very short items are ambiguous. For example, b"1"
    is 1 in JSON, 49 in MessagePack and -18 in CBOR, and b"80" is valid as both JSON and CBOR.
    """
    for data in samples:
        if re.fullmatch(rb".|8.|9..", data, re.DOTALL):
            continue
        if data.startswith(b"\x80"):
            return lambda data: _unpickle(io.BytesIO(data))
        with suppress(ValueError):
            json.loads(data.decode())
            return lambda data: json.loads(data.decode())
        break
    raise _unknown_serializer(path)


def _unknown_serializer(path: Path) -> UsageError:
    return UsageError(
        f"{path}: unsupported serializer, or one that cannot be identified; only pickle and JSON "
        "can be imported. Read the items with persist-queue and pass them to Queue.put()"
    )


def _has_row(connection: sqlite3.Connection, query: str) -> bool:
    return connection.execute(f"{query} LIMIT 1").fetchone() is not None


def _tables(connection: sqlite3.Connection) -> dict[str, _Table]:
    """Recognize the queue tables by their columns, and return them by name."""
    tables = {}
    for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'"):
        quoted = '"' + name.replace('"', '""') + '"'
        columns = {row[1] for row in connection.execute(f"PRAGMA table_info({quoted})")}
        if {"data", "message_id", "status"} <= columns:  # litequeue
            tables[name] = _Table(
                f"SELECT message_id, data, 0, in_time FROM {quoted} WHERE status < {DONE} "
                "ORDER BY message_id",
                f"SELECT count(*) FROM {quoted} WHERE status > {DONE}",
            )
        elif {"_id", "data", "timestamp"} <= columns:  # persist-queue
            status = "status" if "status" in columns else "0"
            order = "DESC" if name.startswith(("filo_queue_", "ack_filo_queue_")) else "ASC"
            priority = "priority, " if "priority" in columns else ""
            data = f"SELECT CAST(data AS BLOB) FROM {quoted}"
            tables[name] = _Table(
                "SELECT _id || '@' || printf('%.6f', timestamp), CAST(data AS BLOB), 1, "
                "CAST(timestamp * 1e9 AS INTEGER) "
                f"FROM {quoted} WHERE {status} < {ACKED} ORDER BY {priority}_id {order}",
                f"SELECT count(*) FROM {quoted} WHERE {status} > {ACKED}",
                f"{data} WHERE {status} < {ACKED} UNION ALL {data} WHERE {status} >= {ACKED}",
            )
        elif columns == {"id", "item"}:  # queuelib
            tables[name] = _Table(f"SELECT NULL, item, 0, 0 FROM {quoted} ORDER BY id")
    return tables
