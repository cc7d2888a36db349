"""An item that is edited between `export` and `import` is not a duplicate of the original."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

import mpqueue
from forked_cli import run_cli
from mpqueue.inbox import Inbox


def cli(*args: object, stdin: bytes = b"") -> bytes:
    done = run_cli(*args, stdin=stdin)
    assert done.returncode == 0, done.stderr
    return bytes(done.stdout)


@pytest.mark.parametrize("command", ["export {}", "get {} --jsonl", "dead list {} --json"])
@pytest.mark.extended
def test_only_an_unchanged_item_keeps_its_id(spool: Path, tmp_path: Path, command: str) -> None:
    with mpqueue.Queue(spool) as source, source.consumer() as consumer:
        source.put(b"typo", headers={"to": "mary"})
        original = consumer.reserve()
        (original.dead_letter if "dead" in command else original.release)()
    data = cli(*(word.format(spool) for word in command.split()))
    data += data.replace(b"typo", b"good") + data.replace(b"mary", b"john")
    with (
        mpqueue.Queue(tmp_path / "target") as target,
        target.consumer() as consumer,
        closing(sqlite3.connect(tmp_path / "app.db")) as connection,
        Inbox(connection, consumer, allow_weak=True) as inbox,
    ):
        for _ in range(2):
            cli("import", target.path, stdin=data)
        with inbox.once_many(consumer.reserve_many(6)) as fresh:
            found = [(item.body, item.headers["to"], item.id == original.id) for item in fresh]
    assert found == [(b"typo", "mary", True), (b"good", "mary", False), (b"typo", "john", False)]
    assert inbox.repeats == 3


@pytest.mark.extended
def test_a_new_id_does_not_reveal_an_encrypted_body(tmp_path: Path) -> None:
    pytest.importorskip("cryptography")
    line, ids = json.dumps({"id": "a" * 32 + ":1:1", "body": "secret"}).encode(), set()
    for name in "ab":
        (tmp_path / "keys").write_text("1 " + name * 64)
        for _ in range(2):
            cli("import", tmp_path / name, "--key-file", tmp_path / "keys", stdin=line)
        with mpqueue.inspect(tmp_path / name) as view:
            (record,) = view.items()
        ids.add(record.id)
    assert len(ids) == 2


def test_a_redrive_keeps_different_items_that_share_an_id(spool: Path, tmp_path: Path) -> None:
    cli("put", tmp_path / "source", stdin=b"one\ntwo\none\n")
    lines = [json.loads(line) for line in cli("export", tmp_path / "source").splitlines()]
    data = "\n".join(json.dumps(line | {"id": lines[0]["id"]}) for line in lines)
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        cli("import", spool, stdin=data.encode())
        for item in consumer.drain():
            item.dead_letter()
        assert [letter.id for letter in queue.dead] == [lines[0]["id"]] * 3
        queue.dead.redrive()
        assert [item.body for item in consumer.drain(ack="on_read")] == [b"one", b"two"]
