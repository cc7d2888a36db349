"""A caller with an encryption key never accepts plaintext, and bodies never leak into files.

The tests write a marker to every field that might quote a body, then search all files for it.
"""

import contextlib
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue.cli import main
from mpqueue.codecs import Aes
from mpqueue.logging import record
from mpqueue.stores import SqliteStore, StoreQueue

pytest.importorskip("cryptography.hazmat.primitives.ciphers.aead")

MARKER = "4000000000000002"


def aes(*ids: int) -> Aes[bytes]:
    return Aes(keys={id: bytes([id]) * 32 for id in ids}, current=ids[-1])


def files_with_marker(directory: Path) -> list[Path]:
    files = filter(Path.is_file, directory.rglob("*"))
    return [file for file in files if MARKER.encode() in file.read_bytes()]


@pytest.fixture(params=["directory", "store"])
def opened(request: pytest.FixtureRequest, spool: Path) -> Any:
    @contextlib.contextmanager
    def open_with(*ids: int) -> Iterator[Any]:
        options: Any = {"codec": aes(*ids), "key_window": 16, "max_attempts": 5}
        if request.param == "store":
            store = SqliteStore(spool.with_name("db"))
            with contextlib.closing(store), StoreQueue(store, **options) as queue:
                yield queue
        else:
            with mpqueue.Queue(spool, **options) as queue:
                yield queue

    return open_with


def test_dedup_keys_are_encrypted_and_survive_rotation(opened: Any, spool: Path) -> None:
    keys = [MARKER, MARKER * 64, MARKER + "batch"]
    for ids in [(1,), (1, 2), (2, 1), (2,), (2, 3), (3,)]:
        with opened(*ids) as queue, queue.consumer() as consumer:
            queue.put(b"a", key=keys[0])
            queue.put_many([b"a", b"b"], keys=keys[:2])
            with queue.batch() as batch:
                batch.append(b"c", key=keys[2])
            assert [item.key.decode() for item in consumer.peek_many(9)] == keys
    assert files_with_marker(spool.parent) == []


def test_a_backup_keeps_deduplicating_after_rotation(spool: Path) -> None:
    for ids in [(1,), (1, 2)]:
        with mpqueue.Queue(spool, codec=aes(*ids), key_window=16) as queue:
            queue.put(b"a", key=MARKER)
    with mpqueue.Queue(mpqueue.backup(spool, spool.with_name("copy")).path, codec=aes(2)) as copy:
        copy.put(b"a", key=MARKER)
        assert len(copy) == 1
    mpqueue.destroy(copy.path)


def test_failure_reasons_are_encrypted(opened: Any, spool: Path) -> None:
    with opened(1) as queue, queue.consumer() as consumer:
        queue.put(MARKER.encode())
        with contextlib.suppress(ValueError), consumer.reserve():
            raise ValueError(MARKER)
        consumer.reserve().nack(0.001, reason=MARKER * 100)
        consumer.reserve().dead_letter(MARKER)
        (letter,) = queue.dead
        assert (letter.reason, letter.first_failure) == (MARKER, f"ValueError: {MARKER}")
        assert letter.last_failure == (MARKER * 100)[:690]
        assert files_with_marker(spool.parent) == []
        assert queue.dead.redrive(lambda letter: letter.reason == MARKER) == 1
        consumer.park(consumer.reserve())
        assert queue.dead.sweep(keep=0) == 0


def test_the_api_does_not_ignore_a_key(spool: Path) -> None:
    with pytest.raises(ValueError, match="raw=True"):
        mpqueue.Queue(spool, codec=aes(1), raw=True)
    mpqueue.Queue(spool).close()
    with pytest.raises(mpqueue.OptionsMismatch):
        mpqueue.Queue(spool, codec=aes(1))


@pytest.fixture
def key_in_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("keyfile").write_text("1 " + "01" * 32)
    monkeypatch.setenv("MPQUEUE_KEY_FILE", "keyfile")


@pytest.mark.usefixtures("key_in_environment")
@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_creating_a_plain_queue_warns_about_the_unused_key(spool: Path) -> None:
    with contextlib.closing(SqliteStore("db")) as store:
        for open_plain in (lambda: mpqueue.Queue(spool), lambda: StoreQueue(store)):
            with pytest.warns(RuntimeWarning, match="not encrypted.*MPQUEUE_KEY_FILE") as caught:
                open_plain().close()
            assert [warning.filename for warning in caught] == [__file__]
            open_plain().close()
    with mpqueue.Queue(spool) as queue, queue.consumer() as consumer:
        queue.put(b"a")
        consumer.reserve().dead_letter()
    mpqueue.Queue("encrypted", codec=aes(1)).close()
    mpqueue.destroy("encrypted")


@pytest.mark.usefixtures("key_in_environment")
@pytest.mark.filterwarnings("ignore:.*the new queue is not encrypted")
@pytest.mark.parametrize(
    "line",
    [
        *("init Q", "put Q", "get Q", "peek Q", "export Q", "import Q --from keyfile"),
        *("dead list Q", "dead retry Q --all", "dead drop Q --all"),
        "exec Q --until-empty -- cat",
        "forward Q exec:cat --once",
        "logd Q --file log --until-empty",
    ],
)
def test_a_plain_queue_is_refused(
    spool: Path, capfd: pytest.CaptureFixture[str], line: str
) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"forged")
        assert main([str(spool) if word == "Q" else word for word in line.split()]) == 7
        assert (capfd.readouterr().out, len(queue)) == ("", 1)


@pytest.mark.usefixtures("key_in_environment")
def test_a_forged_log_record_is_not_written(spool: Path) -> None:
    with mpqueue.Queue(spool, codec=aes(1)) as queue, mpqueue.Queue(spool, raw=True) as forger:
        forger.put(record.encode(logging.makeLogRecord({"msg": MARKER, "levelno": 20})))
        queue.put(record.encode(logging.makeLogRecord({"msg": "genuine", "levelno": 20})))
    main(["logd", str(spool), "--file", "log", "--until-empty"])
    text = Path("log").read_text()
    assert "genuine" in text
    assert MARKER not in text


def test_decrypted_files_are_private_and_marked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("keys").touch(0o600)
    Path("keys").write_text("1 " + "ab" * 32)
    Path("body").write_text("secret")
    for command in ("forward q file:out --once", "logd q --file log --until-empty"):
        for arguments in ("put q --file body", command):
            assert main([*arguments.split(), "--key-file", "keys"]) == 0
    assert [Path(name).stat().st_mode & 0o777 for name in ("out", "log")] == [0o600, 0o600]
    with open("out") as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        assert main(["import", "plain"]) == 2
    assert not Path("plain").exists()


@pytest.mark.parametrize("ids", [(2, 1), (1,)], ids=["with the new key", "without it"])
def test_failure_reasons_follow_a_rotation_without_a_key_file(
    spool: Path, monkeypatch: pytest.MonkeyPatch, ids: tuple[int, ...]
) -> None:
    monkeypatch.setattr("mpqueue.codecs.keys._FILE_CHECK_S", 0)
    with mpqueue.Queue(spool, codec=aes(*ids)) as old, old.consumer() as consumer:
        with mpqueue.Queue(spool, codec=aes(1, 2)) as new:
            new.put(b"item")
        consumer.reserve().dead_letter(MARKER)
    with mpqueue.Queue(spool, codec=aes(ids[0], 2)) as queue:
        assert [letter.reason for letter in queue.dead] == [MARKER]
