"""Tests for `export` and `import`, including migration from other queue libraries.

The subcommands run in the test process. Each library creates its own source files.
"""

import contextlib
import errno
import io
import json
import os
import re
import sqlite3
import struct
import sys
import threading
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import mpqueue
from conftest import leaky
from mpqueue._core import stall
from mpqueue._model import extension, layout
from mpqueue.cli import main
from mpqueue.cli.commands import import_
from mpqueue.cli.formats import framing
from mpqueue.cli.support import exit_codes

Run = Callable[..., tuple[int, bytes, str]]


@pytest.fixture
def run(
    monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes], tmp_path: Path
) -> Run:
    """Provide a function that runs a subcommand and returns (exit code, stdout, stderr)."""

    def runner(*args: object, stdin: bytes = b"") -> tuple[int, bytes, str]:
        given = tmp_path / "stdin"
        given.write_bytes(stdin)
        with given.open("rb") as file, io.TextIOWrapper(file) as text:
            monkeypatch.setattr(sys, "stdin", text)
            code = main([str(arg) for arg in args])
        out, err = capfdbinary.readouterr()
        return code, out, err.decode()

    return runner


def drained(path: Path) -> list[Any]:
    with mpqueue.Queue(path, create=False, raw=True) as queue, queue.consumer() as consumer:
        return [(item.body, item.headers, item.key) for item in consumer.drain(ack="on_read")]


@pytest.fixture
def exported(spool: Path) -> list[bytes]:
    """Fill a queue with items that cover every item field, and return the ready bodies."""
    with (
        mpqueue.Queue(spool, key_window=8, max_attempts=5, backoff=(0.001,)) as queue,
        queue.consumer() as consumer,
    ):
        queue.put(b"acked")
        consumer.reserve().ack()
        queue.put(b"retried later")
        consumer.reserve().nack(5000)
        queue.put(b"tried twice", headers={"a": "b"})
        for _ in range(2):
            with contextlib.suppress(ValueError), consumer.reserve():
                raise ValueError("\u00e4, or nothing")
        consumer.requeue(consumer.reserve())  # The copy stores the failure history.
        queue.put(b"plain")
        queue.put(bytes(range(256)) * 5, headers={"kind": "binary", "empty": ""})
        queue.put(b"", key=b"\xff\0key")
        queue.put("text \u00e4\n".encode(), key="order-17")
        queue.put(b"later", delay=5000)
        return [item.body for item in consumer.peek_many(9)]


FORMATS = pytest.mark.parametrize(
    "form", [["--jsonl"], ["--frame", "full"]], ids=["json", "frames"]
)


def item_fields(path: Path) -> list[tuple[Any, ...]]:
    """Return each item's fields, excluding its position in the queue."""
    with mpqueue.inspect(path) as view:
        return [
            (
                (item.id, item.enqueued_at, item.attempts, item.headers, item.body, item.key),
                item.due_at if (item.due_at or 0) > time.time() else None,
                json.loads(framing.encoder("jsonl", lambda _: "")(item, b"")).get("failures"),
            )
            for item in view.items()
        ]


@FORMATS
def test_export_and_import_preserve_every_field(
    run: Run, spool: Path, exported: list[bytes], tmp_path: Path, form: list[str]
) -> None:
    before = item_fields(spool)
    (tried,) = (fields for fields in before if fields[0][4] == b"tried twice")
    assert (tried[0][2], len(tried[2])) == (3, 2)
    (retried,) = (fields for fields in before if fields[0][4] == b"retried later")
    assert (retried[0][2], retried[1] > time.time()) == (1, True)
    data = run("export", spool, *form)[1]
    second, third = tmp_path / "second", tmp_path / "third"
    for expected in ("7 items were put\n", "0 items were put, 7 already imported\n"):
        code, _, stderr = run("import", second, *form, stdin=data)
        assert (code, stderr.endswith(expected)) == (0, True), stderr
    run("import", third, *form, stdin=run("export", second, *form)[1])
    assert before == item_fields(second) == item_fields(third)
    with mpqueue.Queue(third) as queue, queue.consumer() as consumer:
        items = consumer.reserve_many(9)
        known = [(item.id, item.enqueued_at, item.attempts - 1) for item in items]
        assert known == [fields[0][:3] for fields in before if not fields[1]]
        assert [item.key for item in items] == [fields[0][5] for fields in before if not fields[1]]
        items[0].dead_letter()
        (letter,) = queue.dead
        assert (letter.id, letter.attempts) == (items[0].id, items[0].attempts)


def test_reimport_is_deduplicated_by_id_after_recovery(run: Run, spool: Path) -> None:
    with mpqueue.Queue(spool, key_window=8) as queue:
        queue.put(b"once")
        data = run("export", spool)[1]
        queue.get()
        queue.task_done()
        run("import", spool, stdin=data)
    (spool / "control").unlink()
    assert run("import", spool, stdin=data)[2].endswith("0 items were put, 1 already imported\n")
    assert json.loads(run("export", spool)[1])["id"] == json.loads(data)["id"]


def test_put_honors_the_due_time_of_an_exported_line(run: Run, spool: Path) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put_many([b"later", b"much later"], delay=5000)
        queue.put(b"now")
    lines = run("export", spool)[1]
    other, third = spool.with_name("other"), spool.with_name("third")
    assert run("put", other, "--jsonl", stdin=lines)[0] == 0
    with mpqueue.inspect(spool) as old, mpqueue.inspect(other) as new:
        assert [item.due_at for item in new.items()] == [
            item.due_at and pytest.approx(item.due_at, abs=0.01) for item in old.items()
        ]
    assert [row[0] for row in drained(other)] == [b"now"]
    run("put", third, "--jsonl", "--delay", "2h", stdin=lines)
    with mpqueue.inspect(third) as new:
        waits = [(item.due_at or 0) - item.enqueued_at for item in new.items()]
    assert [wait > 7000 for wait in waits] == [True] * 3, "the longer delay must apply"


def test_u32_frames_carry_only_bodies(run: Run, spool: Path, exported: list[bytes]) -> None:
    data = run("export", spool, "--frame", "u32")[1]
    other = spool.with_name("other")
    assert run("import", other, "--frame", "u32", stdin=data)[0] == 0
    assert sorted(drained(other)) == sorted(
        (body, {}, None) for body in [*exported, b"later", b"retried later"]
    )


def skip_option(stderr: str) -> list[str]:
    """Return the --skip option that an interrupted import printed."""
    (value,) = re.findall(r"resume with --skip (\d+:\w+)", stderr)
    return ["--skip", value]


def test_a_wrong_skip_is_refused(run: Run, spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool) as source, mpqueue.Queue(tmp_path / "target") as target:
        source.put_many([b"same"] * 4)
        lines = run("export", spool)[1].splitlines(keepends=True)
        skip = skip_option(run("import", target.path, stdin=b"".join(lines[:2]) + b"{broken")[2])
        for options, given in [
            (skip, lines[1:]),  # The first item has been acked in the source.
            ([*skip, "--partial"], lines[:1]),
            (["--skip", "3" + skip[1][1:]], lines),
            (["--skip", "5:unchecked"], lines),
        ]:
            code, _, stderr = run("import", target.path, *options, stdin=b"".join(given))
            assert (code, "no item was put" in stderr, len(target)) == (2, True, 2), stderr
        with pytest.raises(SystemExit, match="2"):
            run("import", target.path, "--skip", 2, stdin=b"".join(lines))
        assert run("import", target.path, "--skip", "2:unchecked", stdin=b"".join(lines))[0] == 0
    assert item_fields(tmp_path / "target") == item_fields(spool)


def test_skip_resumes_a_failed_import(run: Run, spool: Path) -> None:
    mpqueue.Queue(spool).close()  # without key_window
    lines = [json.dumps({"body": str(number)}).encode() for number in range(5)]
    code, _, stderr = run("import", spool, stdin=b"\n".join([*lines[:3], b"{broken", *lines[3:]]))
    assert code == 2
    assert "3 items were put" in stderr
    assert "line 4 is not a JSON object" in stderr
    code, _, stderr = run("import", spool, *skip_option(stderr), stdin=b"\n".join(lines))
    assert code == 0
    assert stderr.endswith("2 items were put, 3 skipped by --skip\n")
    assert [row[0] for row in drained(spool)] == [b"0", b"1", b"2", b"3", b"4"]


@pytest.mark.parametrize(
    ("form", "data", "reason"),
    [
        ("jsonl", b'{"body": "x", "key": 5}', "key that is not valid text"),
        ("jsonl", b'{"body": "x", "key_base64": "%"}', "key that is not valid text"),
        ("jsonl", b'{"body": "x", "key": ""}', "key of 0 bytes"),
        ("jsonl", b'{"body": "x", "id": 5}', "not an mpqueue id"),
        ("jsonl", b'{"body": "x", "id": "order-17"}', "not an mpqueue id"),
        ("jsonl", b'{"body": "x", "attempts": -1}', "attempts that are not an unsigned"),
        ("jsonl", b'{"body": "x", "enqueued_at": 1e300}', "enqueued_at that is not a Unix time"),
        ("jsonl", b'{"body": "x", "failures": [[0, 1]]}', "not two [time, reason] pairs"),
        ("jsonl", b'{"body": "x", "due_at": "5"}', "due_at that is not a Unix time"),
        ("jsonl", b'{"id": "a:1:2"}', "needs exactly one of body"),
        ("full", b"\x04\0\0\0\xff\0\0\0", "is not in the format"),
        ("full", b"\x02\0\0\0\0\0", "is not in the format"),
        ("full", b"\x0c\0\0\0\x08\0\0\0\x03\0\x04\0aaaa", "is not in the format"),
    ],
)
def test_invalid_input_is_reported_with_a_reason(
    run: Run, spool: Path, form: str, data: bytes, reason: str
) -> None:
    args = ["--jsonl"] if form == "jsonl" else ["--frame", form]
    code, _, stderr = run("import", spool, *args, stdin=data)
    assert (code, reason in stderr) == (2, True), stderr


def test_export_decrypts_and_import_encrypts(run: Run, tmp_path: Path) -> None:
    pytest.importorskip("cryptography")
    keys = tmp_path / "keys"
    keys.write_text("1 " + "ab" * 32 + "\n")
    keys.chmod(0o600)
    first, second = tmp_path / "first", tmp_path / "second"
    run("put", first, "--key-file", keys, stdin=b"secret\n")
    data = run("export", first, "--key-file", keys)[1]
    assert b"secret" in data
    assert run("import", second, "--key-file", keys, stdin=data)[0] == 0
    with mpqueue.inspect(second) as view:
        assert b"secret" not in next(view.items()).body
    assert b"secret" in run("export", second, "--key-file", keys)[1]


# ---- from other packages ------------------------------------------------------------------------


OBJECTS = [b"bytes", "text \u00e4", {"n": [1, None, 2.5]}]


def persist_files(path: Path, serializer: str) -> None:
    from persistqueue import Queue

    form = import_module(f"persistqueue.serializers.{serializer}")
    queue = Queue(path, chunksize=2, serializer=form, autosave=True)
    for item in ["gone", "gone", "gone", *OBJECTS[serializer == "json" :]]:
        queue.put(item)
    for _ in range(3):
        queue.get()


def persist_acks(path: Path) -> None:
    from persistqueue import SQLiteAckQueue

    queue = SQLiteAckQueue(path)
    for item in ["acked", "failed", *OBJECTS]:
        queue.put(item)
    queue.ack(queue.get())
    queue.ack_failed(queue.get())
    queue.get()  # Leave one item in flight.


def persist_sqlite(path: Path) -> None:
    from persistqueue import SQLiteQueue

    queue = SQLiteQueue(path, name="jobs", auto_commit=True)
    for item in ["gone", *OBJECTS]:
        queue.put(item)
    queue.get()


@leaky
@pytest.mark.parametrize("kind", ["files", "files as json", "acks", "sqlite"])
def test_from_persist_queue(run: Run, tmp_path: Path, kind: str) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    if kind.startswith("files"):
        persist_files(old, "json" if "json" in kind else "pickle")
    else:
        {"acks": persist_acks, "sqlite": persist_sqlite}[kind](old)
    before, now = {file.name: file.read_bytes() for file in old.iterdir()}, time.time()
    code, _, stderr = run("import", new, "--from", old)
    assert code == 2
    assert "is a dict, but the queue stores bytes" in stderr
    if not kind.startswith("files"):  # The file-based format has no timestamps.
        assert all(now - 60 < fields[0][1] < now for fields in item_fields(new))
    texts = [b"bytes", OBJECTS[1].encode()][kind == "files as json" :]
    assert [row[0] for row in drained(new)] == texts

    mpqueue.destroy(new)
    with mpqueue.Queue(new, codec="unsafe-pickle", key_window=10) as queue:
        assert run("import", new, "--from", old)[0] == 0
        found = len(queue)
        assert run("import", new, "--from", old)[0] == 0
        assert len(queue) == (2 * found if kind.startswith("files") else found), (
            "deduplicated by id"
        )
        with queue.consumer() as consumer:
            values = [item.value for item in consumer.reserve_many(found)]
    assert values == OBJECTS[kind == "files as json" :]
    assert {name: (old / name).read_bytes() for name in before} == before


@leaky
def test_unsafe_pickle_is_rejected(run: Run, tmp_path: Path) -> None:
    from persistqueue import SQLiteQueue

    queue = SQLiteQueue(tmp_path / "old")
    queue.put("fine")
    queue.put(Path("an object"))
    code, _, stderr = run("import", tmp_path / "new", "--from", tmp_path / "old")
    assert code == 2
    assert "needs pathlib" in stderr
    assert [row[0] for row in drained(tmp_path / "new")] == [b"fine"]


@leaky
def test_from_litequeue(run: Run, tmp_path: Path) -> None:
    from litequeue import LiteQueue

    old, new = tmp_path / "old.db", tmp_path / "new"
    queue = LiteQueue(old)
    put = [queue.put(text).in_time / 1e9 for text in ("done", "locked", "ready")]
    done = queue.pop()
    queue.done(done.message_id, **{"claim_id": done.claim_id} if hasattr(done, "claim_id") else {})
    queue.pop()
    # Only old versions of litequeue can create a second queue in a file.
    queue.conn.execute("CREATE TABLE Other AS SELECT * FROM Queue WHERE 0")
    assert run("import", new, "--from", old)[0] == 0, "an empty table must be ignored"
    assert [fields[0][1] for fields in item_fields(new)] == put[1:]
    assert run("import", new, "--from", old)[2].endswith("0 items were put, 2 already imported\n")
    queue.conn.execute(
        "INSERT INTO Other (data, message_id, status, in_time) VALUES ('of another', 'id', 0, 1)"
    )
    queue.close()
    code, _, stderr = run("import", new, "--from", old)
    assert (code, "--table Queue or Other" in stderr) == (2, True)
    assert run("import", new, "--from", old, "--table", "Other")[0] == 0
    assert run("import", new, "--from", old, "--table", "None")[0] == 2
    assert [row[0] for row in drained(new)] == [b"locked", b"ready", b"of another"]


@leaky
@pytest.mark.parametrize("closed", [True, False])
def test_from_queuelib(run: Run, tmp_path: Path, closed: bool) -> None:
    from queuelib.queue import FifoDiskQueue, FifoSQLiteQueue

    bodies = [b"", b"\0\xff", b"x" * 100000, b"last"]
    files, database = FifoDiskQueue(tmp_path / "old", chunksize=3), FifoSQLiteQueue(tmp_path / "db")
    for queue in (files, database):
        for body in [b"gone"] * 4 + bodies:
            queue.push(body)
        for _ in range(4):
            queue.pop()
    if closed:
        files.close()
        database.close()
    for source in ("old", "db"):
        new = tmp_path / f"new-{source}"
        code, _, stderr = run("import", new, "--from", tmp_path / source)
        assert code == 0, stderr
        again = [b"gone"] if source == "old" and not closed else []  # queuelib redelivers it too.
        assert [row[0] for row in drained(new)] == again + bodies


def test_source_that_is_not_a_queue_is_rejected(run: Run, tmp_path: Path) -> None:
    (tmp_path / "text").write_text("no database" * 100)
    (tmp_path / "folder").mkdir()
    for name, reason in (
        ("text", "cannot be read"),
        ("folder", "not a persist-queue"),
        ("no", "no such file"),
    ):
        code, _, stderr = run("import", tmp_path / "new", "--from", tmp_path / name)
        assert (code, reason in stderr) == (2, True), stderr
    assert os.listdir(tmp_path / "folder") == []


@pytest.mark.extended
def test_items_sharing_a_key_are_each_imported_once(run: Run, spool: Path, tmp_path: Path) -> None:
    given = [b"%d" % number for number in range(400)]
    with mpqueue.Queue(spool, key_window=64, durability="none") as queue:
        for number, body in enumerate(given):
            queue.put(body, key=str(number % 200))
    for _ in range(2):
        assert run("import", tmp_path / "new", stdin=run("export", spool)[1])[0] == 0
    assert [row[0] for row in drained(tmp_path / "new")] == given


@pytest.mark.parametrize(
    "files",
    [
        {"info": b"\x80\x04junk"},
        {"info": b"{}"},
        {"info": b'{"tail": [0, 0, 0], "size": 3}', "q00000": b'"one"\n'},
        {"info.json": b"["},
        {"q00000": b"\0\0\0\1a", "q00002": b"\0\0\0\1c"},
    ],
)
def test_corrupt_source_queue_is_reported(
    run: Run, spool: Path, tmp_path: Path, files: dict[str, bytes]
) -> None:
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)
    code, _, stderr = run("import", spool, "--from", tmp_path)
    assert (code, "is corrupt" in stderr) == (2, True), stderr


def test_unrelated_database_is_rejected(run: Run, spool: Path, tmp_path: Path) -> None:
    with contextlib.closing(sqlite3.connect(tmp_path / "db")) as connection:
        connection.execute("CREATE TABLE other (a)")
    assert run("import", spool, "--from", tmp_path / "db")[0] == 2


def test_frame_with_an_invalid_extension_is_reported(run: Run, spool: Path) -> None:
    for kind in (layout.EXT_KEY, layout.EXT_HISTORY, layout.EXT_NOT_BEFORE):
        entry = extension.pack({kind: b"\xff" * 3000})
        frame = struct.pack("<II", 4 + len(entry), len(entry)) + entry
        code, _, stderr = run("import", spool, "--frame", "full", stdin=frame)
        assert (code, "item 1 cannot be put" in stderr) == (2, True), stderr


@pytest.mark.parametrize(
    ("window", "form", "why"),
    [
        (3, "full", None),
        (2, "full", "more items than"),
        (None, "full", "no key_window"),
        (3, "u32", "without a key"),
    ],
)
def test_non_idempotent_import_prints_a_warning(
    run: Run, spool: Path, tmp_path: Path, window: int | None, form: str, why: str | None
) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put_many([b"1", b"2", b"3"])
    data = run("export", spool, "--frame", form)[1]
    with mpqueue.Queue(tmp_path / "other", key_window=window) as other:
        for _ in range(2):
            stderr = run("import", other.path, "--frame", form, stdin=data)[2]
            assert stderr.count("twice") == (why is not None)
            assert (why or "") in stderr
        assert len(other) == (6 if why else 3)


def test_import_into_the_source_queue_prints_a_warning(run: Run, spool: Path) -> None:
    with mpqueue.Queue(spool, key_window=8) as queue:
        queue.put(b"1")
    assert "twice" in run("import", spool, stdin=run("export", spool)[1])[2]


@FORMATS
def test_the_largest_headers_are_imported(
    run: Run, spool: Path, tmp_path: Path, form: list[str]
) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"1", headers={"a": "b" * 61431})
    code, _, stderr = run("import", tmp_path / "other", *form, stdin=run("export", spool, *form)[1])
    assert (code, "twice" in stderr) == (0, True), stderr
    assert item_fields(tmp_path / "other") == item_fields(spool)


@FORMATS
def test_the_codec_is_carried_and_a_mismatch_is_refused(
    run: Run, spool: Path, tmp_path: Path, form: list[str]
) -> None:
    with mpqueue.Queue(spool, codec="json") as queue:
        queue.put({"a": 1})
    data = run("export", spool, *form)[1]
    assert run("import", tmp_path / "new", *form, stdin=data)[0] == 0
    with mpqueue.Queue(tmp_path / "new") as queue, queue.consumer() as consumer:
        assert consumer.take().value == {"a": 1}
    with mpqueue.Queue(tmp_path / "bytes") as queue:
        assert run("import", queue.path, *form, stdin=data)[0] == 2
        assert run("put", queue.path, "--jsonl", stdin=run("export", spool)[1])[0] == 2
        assert len(queue) == 0


@FORMATS
def test_every_field_survives_a_trip_through_an_encrypted_queue(
    run: Run, spool: Path, exported: list[bytes], tmp_path: Path, form: list[str]
) -> None:
    pytest.importorskip("cryptography")
    (tmp_path / "keys").write_text("1 " + "ab" * 32)
    key, secret, plain = ("--key-file", tmp_path / "keys"), tmp_path / "secret", tmp_path / "plain"
    for _ in range(2):
        assert run("import", secret, *form, *key, stdin=run("export", spool, *form)[1])[0] == 0
    stored = b"".join(file.read_bytes() for file in secret.iterdir() if file.is_file())
    assert not [text for text in (b"tried twice", b"order-17", b"or nothing") if text in stored]
    assert run("export", secret, *form)[:2] == (7, b"")
    assert run("import", plain, stdin=run("peek", secret, "--jsonl")[1])[0] == 2
    data = run("export", secret, *form, *key)[1]
    assert run("import", plain, *form, stdin=data)[0] == 2
    assert not plain.exists()
    assert run("import", plain, *form, "--allow-plaintext", stdin=data)[0] == 0
    assert item_fields(plain) == item_fields(spool)


def test_different_items_keep_a_shared_deduplication_key(
    run: Run, spool: Path, tmp_path: Path
) -> None:
    for name in "ab":
        with mpqueue.Queue(tmp_path / name, key_window=8) as queue:
            queue.put(name.encode(), key="order")
    for name in "abba":
        assert run("import", spool, stdin=run("export", tmp_path / name)[1])[0] == 0
    assert item_fields(spool) == item_fields(tmp_path / "a") + item_fields(tmp_path / "b")
    with mpqueue.Queue(tmp_path / "no window") as queue:
        assert run("import", queue.path, stdin=run("export", spool)[1])[0] == 7
    assert drained(spool) == [(b"a", {}, b"order"), (b"b", {}, b"order")]


@leaky
@pytest.mark.parametrize("value", [{1: "a"}, (1, 2)])
def test_a_foreign_value_that_would_change_is_refused(
    run: Run, spool: Path, tmp_path: Path, value: object
) -> None:
    from persistqueue import SQLiteQueue

    SQLiteQueue(tmp_path / "old").put(value)
    with mpqueue.Queue(spool, codec="json") as queue:
        assert (run("import", spool, "--from", tmp_path / "old")[0], len(queue)) == (2, 0)


def test_get_does_not_split_an_item(run: Run, spool: Path) -> None:
    with mpqueue.Queue(spool, max_attempts=1) as queue:
        queue.put_many([b"a", b"b\nc", b"d"])
    assert run("get", spool, "-n", "all")[:2] == (2, b"a\n")
    assert run("get", spool, "-n", "all", "--null")[:2] == (0, b"b\nc\0d\0")


def test_put_prints_the_seq_of_every_accepted_item(run: Run, spool: Path) -> None:
    with mpqueue.Queue(spool, capacity=3):
        done = run("put", spool, "--print-seq", "--on-full", "fail", stdin=b"x\n" * 9)
    assert done[:2] == (6, b"1\n2\n3\n")


@pytest.mark.extended
@pytest.mark.parametrize("key", [None, b"a@b"])
def test_an_item_can_return_to_a_queue(run: Run, tmp_path: Path, key: bytes | None) -> None:
    with mpqueue.Queue(tmp_path / "a", key_window=64, segment_size=1 << 16) as queue:
        queue.put(b"job", key=key)
    for source, target in ("aa", "ab", "ba", "ab", "bb"):
        data = run("get", tmp_path / source, "--jsonl")[1]
        assert "1 item was put" in run("import", tmp_path / target, stdin=data)[2]
        assert "0 items were put" in run("import", tmp_path / target, stdin=data)[2]
    with mpqueue.inspect(tmp_path / "b") as view:
        assert [record.key for record in view.items()] == [key]
    assert drained(tmp_path / "b") == [(b"job", {}, key)]


@FORMATS
def test_dead_letters_can_be_imported_again(run: Run, spool: Path, form: list[str]) -> None:
    with mpqueue.Queue(spool, key_window=64) as queue, queue.consumer() as consumer:
        queue.put(b"job")
        for _ in range(2):
            consumer.reserve(timeout=0).dead_letter()
            data = run("export", spool / "dead", *form)[1]
            assert "1 item was put" in run("import", spool, *form, stdin=data)[2]


@pytest.fixture
def key(run: Run, spool: Path, tmp_path: Path) -> tuple[str, Path]:
    """Create an encrypted queue with one item, and return its --key-file option."""
    pytest.importorskip("cryptography")
    option = ("--key-file", tmp_path / "keys")
    option[1].write_text("1 " + "ab" * 32)
    assert run("put", spool, *option, stdin=b"secret")[0] == 0
    return option


def test_encrypted_dead_letters_can_be_read(run: Run, spool: Path, key: tuple[str, Path]) -> None:
    with mpqueue.Queue(spool, raw=True) as queue, queue.consumer() as consumer:
        consumer.reserve().dead_letter()
    assert run("get", spool / "dead", *key, "--undecodable", "skip")[0] == 2
    for subcommand in ("export", "peek"):
        code, out, _ = run(subcommand, spool / "dead", "--jsonl", *key)
        assert (code, json.loads(out)["body"]) == (0, "secret")


def test_encryption_is_not_dropped_by_accident(
    run: Run, spool: Path, tmp_path: Path, key: tuple[str, Path]
) -> None:
    export = ("export", spool, "--frame", "u32", *key)
    assert run(*export)[:2] == (2, b"")
    assert run(*export, "--allow-plaintext")[:2] == (0, b"\x06\0\0\0secret")
    data = run("peek", spool, "--jsonl", *key)[1]
    assert run("import", tmp_path / "plain", stdin=data)[0] == 2


@pytest.mark.extended
@pytest.mark.parametrize("key_window", [None, 2, 100])
def test_the_printed_remedy_loses_nothing_after_acks_in_the_source(
    run: Run, spool: Path, monkeypatch: pytest.MonkeyPatch, key_window: int | None
) -> None:
    monkeypatch.setattr(import_, "_POLL_S", 0.001)
    monkeypatch.setattr(stall, "NO_CONSUMER_S", 0.0)
    target, bodies = spool.with_name("target"), [b"%d" % number for number in range(8)]
    mpqueue.Queue(target, capacity=4, key_window=key_window).close()
    with mpqueue.Queue(spool) as source, source.consumer() as consumer:
        source.put_many(bodies)
        code, _, stderr = run("import", target, stdin=run("export", spool)[1])
        assert code == 6
        consumer.take()
        consumer.take()
    start = re.findall(r"`mpqueue export (--from \d+)`", stderr)
    assert ("run the same command again" in stderr) == (key_window == 100) == (not start)
    received = [row[0] for row in drained(target)]
    data = run("export", spool, *" ".join(start).split())[1]
    assert run("import", target, stdin=data)[0] == 0
    assert received + [row[0] for row in drained(target)] == bodies


def test_import_into_a_full_queue_fails_unless_a_consumer_frees_space(
    run: Run, spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(import_, "_POLL_S", 0.001)
    monkeypatch.setattr(stall, "NO_CONSUMER_S", 0.0)
    data = b"".join(b'{"body": "%d"}\n' % number for number in range(5))
    with mpqueue.Queue(spool, capacity=2) as queue:
        code, _, stderr = run("import", spool, stdin=data)
        skip = skip_option(stderr)
        assert (code, skip[1][:2]) == (6, "2:"), stderr
        with queue.consumer() as consumer:
            code, _, stderr = run("import", spool, *skip, "--stall-timeout", "1ms", stdin=data)
            assert "removed no item for" in stderr, stderr
            assert code == 6
            bodies, cause = [], stall.Stall.cause

            def take_one(self: Any) -> str | None:
                result = cause(self)
                bodies.append(consumer.take().body)
                return result

            monkeypatch.setattr(stall.Stall, "cause", take_one)
            assert run("import", spool, *skip, stdin=data)[0] == 0
            assert bodies + [consumer.take().body for _ in range(2)] == [
                b"0",
                b"1",
                b"2",
                b"3",
                b"4",
            ]


@pytest.mark.parametrize("makes_room", [False, True])
def test_only_items_that_make_room_extend_the_wait(
    spool: Path, monkeypatch: pytest.MonkeyPatch, makes_room: bool
) -> None:
    ticks = iter(range(100))
    monkeypatch.setattr(stall, "time", SimpleNamespace(monotonic=lambda: next(ticks)))
    with mpqueue.Queue(spool, durability="none") as queue, queue.consumer() as consumer:
        queue.put(b"later", delay=3600)
        queue.put_many([bytes(1000)] * (10 if makes_room else 1))
        watch, causes = stall.Stall(queue, 3), []
        for _ in range(10):
            causes.append(watch.cause())
            queue.put(b"small")
            consumer.take()
    assert causes[-1] == (
        None if makes_room else "the consumer has not reduced the backlog for 3.0 s"
    )


def test_import_says_that_a_full_queue_has_only_delayed_items(
    run: Run, spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(import_, "_POLL_S", 0.001)
    monkeypatch.setattr(stall, "NO_CONSUMER_S", 0.0)
    with mpqueue.Queue(spool, capacity=1) as queue, queue.consumer():
        queue.put(b"later", delay=3600)
        code, _, stderr = run("import", spool, stdin=b'{"body": "x"}\n')
    assert (code, "every item in the queue is delayed" in stderr) == (6, True), stderr


@pytest.mark.parametrize("key", [None, "order-1"])
def test_items_with_one_id_and_different_bodies_are_all_imported(
    run: Run, spool: Path, tmp_path: Path, key: str | None
) -> None:
    with mpqueue.Queue(spool, key_window=8) as queue:
        queue.put(b"whole", key=key)
    line = run("export", spool)[1]
    parts = b"".join(line.replace(b"whole", part) for part in (b"a", b"b", b"a"))
    assert run("import", tmp_path / "target", stdin=parts)[0] == 0
    assert [body for body, _, _ in drained(tmp_path / "target")] == [b"a", b"b", b"a"]


def test_items_that_differ_only_in_headers_are_all_imported(
    run: Run, spool: Path, tmp_path: Path
) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"body", headers={"to": "everyone"})
    line = run("export", spool)[1]
    copies = b"".join(line.replace(b"everyone", name) for name in (b"a", b"b", b"a"))
    assert run("import", tmp_path / "target", stdin=copies)[0] == 0
    assert len(drained(tmp_path / "target")) == 3


@pytest.mark.parametrize("durability", ["group", "sync"])
def test_a_failed_background_flush_is_reported(
    run: Run, spool: Path, monkeypatch: pytest.MonkeyPatch, durability: Any
) -> None:
    mpqueue.Queue(spool, durability=durability, key_window=8).close()
    await_flush, close, failed = mpqueue.Queue._await_flush, mpqueue.Queue.close, threading.Event()
    unsynced = []

    def fail_in_background(queue: mpqueue.Queue, ticket: int) -> None:
        if threading.current_thread() is not threading.main_thread():
            with (spool / "control").open("r+b") as control:  # Do what a failed flush does.
                control.seek(layout.CONTROL.offset("poison_errno"))
                control.write(struct.pack("<i", errno.EIO))
            failed.set()
        failed.wait()
        await_flush(queue, ticket)

    def record_and_close(queue: mpqueue.Queue) -> None:
        unsynced.append(queue.stats().unsynced_items)
        with contextlib.suppress(mpqueue.MpqueueError):  # The import itself must report the error.
            close(queue)

    monkeypatch.setattr(mpqueue.Queue, "_await_flush", fail_in_background)
    monkeypatch.setattr(mpqueue.Queue, "close", record_and_close)
    code, _, err = run("import", spool, stdin=b'{"body": "a"}\n{"body": "b"}\n')
    assert (code, unsynced) == (exit_codes.IO_ERROR, [2]), err
    assert os.strerror(errno.EIO) in err
    assert "2 items were put, but they may not be durable" in err


@pytest.mark.parametrize(
    ("options", "refused"),
    [
        ([], {"body": "x" * 2000}),
        (["--key-from", "body"], {"body": "x" * 1020}),
        ([], {"body": "1", "codec": "json"}),
    ],
)
def test_put_stores_the_items_before_a_refused_one(
    run: Run, spool: Path, options: list[str], refused: dict[str, str]
) -> None:
    mpqueue.Queue(spool, max_item=1000, key_window=8).close()
    lines = [{"body": "a"}, {"body": "b"}, {"body": "c"}, refused, {"body": "d"}]
    data = "".join(json.dumps(line) + "\n" for line in lines).encode()
    code, out, stderr = run("put", spool, "--jsonl", "--print-seq", *options, stdin=data)
    assert (code != 0, out, "3 items were put" in stderr) == (True, b"1\n2\n3\n", True), stderr
    assert [row[0] for row in drained(spool)] == [b"a", b"b", b"c"]


@pytest.mark.extended
@FORMATS
def test_a_backup_and_its_source_export_the_same_items(
    run: Run, spool: Path, exported: list[bytes], tmp_path: Path, form: list[str]
) -> None:
    backup, target = tmp_path / "backup", tmp_path / "target"
    mpqueue.backup(spool, backup)
    assert run("import", target, *form, stdin=run("export", backup, *form)[1])[0] == 0
    mpqueue.Queue(backup).close()  # This gives the backup a new UUID.
    for source in (backup, spool):
        stderr = run("import", target, *form, stdin=run("export", source, *form)[1])[2]
        assert stderr.endswith("0 items were put, 7 already imported\n")


def test_an_item_can_return_to_a_restored_backup(run: Run, spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool, key_window=8) as queue:
        queue.put(b"job", key="order")
    mpqueue.backup(spool, backup := tmp_path / "backup")
    data = run("get", backup, "--jsonl")[1]
    assert run("put", backup, "--jsonl", "--key-from", "key", stdin=data)[0] == 2
    assert run("import", backup, stdin=data)[0] == 0
    assert drained(backup) == [(b"job", {}, b"order")]


@pytest.mark.parametrize("command", [["put", "--jsonl"], ["import"]])
def test_a_timestamp_does_not_excuse_an_unknown_field(
    run: Run, spool: Path, command: list[str]
) -> None:
    line = b'{"to": "ann", "body": "hello", "enqueued_at": 1700000000}\n'
    code, _, stderr = run(command[0], spool, *command[1:], stdin=line)
    assert (code, "'to', which would be discarded" in stderr) == (2, True), stderr


def test_put_accepts_the_fields_of_a_dead_letter(run: Run, spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        queue.put(b"job")
        consumer.reserve().dead_letter("rejected")
    data = run("dead", "list", spool, "--json")[1]
    assert run("put", tmp_path / "target", "--jsonl", stdin=data)[0] == 0
    assert [row[0] for row in drained(tmp_path / "target")] == [b"job"]
