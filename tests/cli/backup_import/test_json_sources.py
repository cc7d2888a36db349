"""`import` loses nothing from the JSON output of `get`, `exec`, `peek` and `dead`."""

import json
import shutil
from pathlib import Path

import pytest

import mpqueue
from forked_cli import run_cli
from mpqueue.cli.commands.import_ import _Importer
from mpqueue.cli.formats import export_format

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def cli(line: str, stdin: bytes = b"") -> bytes:
    done = run_cli(*line.split(), stdin=stdin)
    assert done.returncode == 0, done.stderr
    return bytes(done.stdout)


@pytest.mark.each_value
@pytest.mark.parametrize("key", [None, b"order"])
@pytest.mark.parametrize("copy", [mpqueue.backup, shutil.copytree])
@pytest.mark.parametrize("writer", ["get a --jsonl", "exec a --jsonl --until-empty -- cat"])
def test_a_moved_item_is_skipped_only_while_it_is_queued(writer, copy, key) -> None:
    with mpqueue.Queue("a", key_window=8) as queue:
        queue.put(b"job", key=key)
    copy("a", "old")
    for _ in range(3):
        data = cli(writer)
        cli("import b", data)
        cli("import b", data)
        with mpqueue.Queue("b") as queue, queue.consumer() as consumer:
            assert [item.key for item in consumer.drain(ack="on_read")] == [key]
        mpqueue.destroy("a")
        shutil.copytree("old", "a")


def test_an_item_that_get_will_ack_is_not_its_own_duplicate() -> None:
    with mpqueue.Queue("a", key_window=8) as queue:
        queue.put(b"job")
        mpqueue.backup("a", "old")
        data = cli("get old --jsonl")
        cli("import a", data)
        with queue.consumer() as consumer:
            original, copy = consumer.reserve_many(2)
            original.release()
            copy.ack()
        cli("import a", data)
        assert len(queue) == 2


def test_a_listed_dead_letter_is_not_a_duplicate_of_its_item() -> None:
    cli("put a", b"job")
    cli("import b", cli("export a"))
    with mpqueue.Queue("b") as queue, queue.consumer() as consumer:
        for _ in range(2):
            consumer.reserve(0).dead_letter()
            cli("import b", line := cli("dead list b --json"))
            assert json.loads(line)["location"] == json.loads(cli("export b/dead"))["location"]
            assert (len(queue), queue.dead.purge()) == (1, 1)


@pytest.mark.parametrize(("writer", "source"), [("peek", "a"), ("dead list", "a/dead")])
def test_a_listing_is_imported_like_an_export(writer: str, source: str) -> None:
    with mpqueue.Queue("a", key_window=8) as queue, queue.consumer() as consumer:
        queue.put(b"job", key="order")
        consumer.reserve().nack(reason="failed")
        if writer != "peek":
            consumer.reserve().dead_letter()
            cli("put c --jsonl", cli("dead list a --json"))
    cli("import b", cli(f"{writer} a --json"))
    expected, found = (json.loads(cli(f"export {path}")) for path in (source, "b"))
    for name in "id", "key", "attempts", "failures":
        assert found.get(name) == expected.get(name), name


@pytest.mark.parametrize("writer", ["peek", "dead list"])
def test_a_repeated_listing_does_not_run_a_job_again(writer: str) -> None:
    with mpqueue.Queue("a") as queue, queue.consumer() as consumer:
        queue.put_many([b"job", b"job"])
        consumer.reserve().dead_letter()
    for expected in 1, 0:
        cli("import b", cli(f"{writer} a --json"))
        with mpqueue.Queue("b") as queue, queue.consumer() as consumer:
            assert len(list(consumer.drain(ack="on_read"))) == expected


def test_a_listed_dead_letter_needs_no_key_window() -> None:
    with mpqueue.Queue("a", key_window=8) as queue, queue.consumer() as consumer:
        queue.put(b"job", key="order")
        consumer.reserve().dead_letter()
    cli("init b")
    cli("import b", cli("dead list a --json"))
    assert cli("get b") == b"job\n"


def test_lines_that_are_repeated_in_one_input_are_imported_once() -> None:
    cli("put a", b"1\n2\n")
    first, second = cli("get a -n all --jsonl").splitlines(keepends=True)
    for _ in range(2):
        cli("import b", first * 2 + second * 2)
        assert cli("get b -n all") == b"1\n2\n"


def test_a_running_import_notices_that_the_first_copy_is_gone() -> None:
    cli("put a", b"job")
    entry = export_format._from_line(cli("get a --jsonl"))
    assert entry is not None
    with mpqueue.Queue("b", key_window=8) as queue, queue.consumer() as consumer:
        importer = _Importer(queue, (0, ""), False, True, None)
        for _ in range(3):
            importer.put([entry, entry])
            importer.flush()
            assert len(list(consumer.drain(ack="on_read"))) == 1


@pytest.mark.each_value
@pytest.mark.parametrize("source", ["exported", "requeued", "handwritten"])
def test_a_queue_without_key_window_refuses_an_item_with_a_key(source: str) -> None:
    with mpqueue.Queue("a", key_window=8) as queue, queue.consumer() as consumer:
        queue.put(b"job", key="order")
        if source == "requeued":
            consumer.requeue(consumer.reserve())
    lines = b'{"body": "job", "key": "order"}\n' if source == "handwritten" else cli("export a")
    cli("init b")
    done = run_cli("import", "b", stdin=lines)
    assert done.returncode == 7, done.stderr
    assert b"create a queue with key_window" in done.stderr
    with mpqueue.Queue("b") as queue:
        assert len(queue) == 0
