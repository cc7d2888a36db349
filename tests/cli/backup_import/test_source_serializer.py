"""`import --from` identifies the format of a persist-queue table before it reads an item."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from mpqueue.cli.formats import other_queues
from mpqueue.cli.support.exit_codes import UsageError


def values(folder: Path, rows: list[bytes], table: str = "queue_default") -> Iterator[object]:
    with closing(sqlite3.connect(folder / "data.db")) as database, database:
        database.execute(f"CREATE TABLE {table} (_id INTEGER PRIMARY KEY, data, timestamp)")
        database.executemany(f"INSERT INTO {table} VALUES (NULL, ?, 1)", zip(rows))
    return (item.value for item in other_queues.read(str(folder), None))


@pytest.mark.parametrize(
    "rows",
    [
        pytest.param([b"1"], id="msgpack 49"),
        pytest.param([b"1", b"\x80", b"\xa1a"], id="msgpack 49, dict and text"),
        pytest.param([b"80", b"900"], id="cbor -49 and -12337"),
    ],
)
def test_other_serializers_are_not_read_as_json(tmp_path: Path, rows: list[bytes]) -> None:
    with pytest.raises(UsageError, match="unsupported serializer"):
        next(values(tmp_path, rows))


def test_one_item_identifies_the_whole_table(tmp_path: Path) -> None:
    assert list(values(tmp_path, [b"1", b"80", b"10"])) == [1, 80, 10]


def test_the_name_of_a_queue_does_not_reverse_its_order(tmp_path: Path) -> None:
    assert list(values(tmp_path, [b"10", b"11"], "queue_profilo_queue")) == [10, 11]


def test_a_directory_with_a_second_database_is_refused(tmp_path: Path) -> None:
    for name in "data.db", "mail.db":
        with closing(sqlite3.connect(tmp_path / name)) as connection:
            connection.execute("CREATE TABLE queue_default (_id, data, timestamp)")
    with pytest.raises(UsageError, match=r"contains the database mail\.db"):
        other_queues.read(str(tmp_path), None)


@pytest.mark.parametrize("name", ["info", "info.json", "q00000"])
def test_a_directory_with_a_file_queue_and_a_database_is_refused(tmp_path: Path, name: str) -> None:
    (tmp_path / name).touch()
    with closing(sqlite3.connect(tmp_path / "data.db")) as connection:
        connection.execute("CREATE TABLE queue_default (_id, data, timestamp)")
    with pytest.raises(UsageError, match=r"both a file queue and the database data\.db"):
        other_queues.read(str(tmp_path), None)
