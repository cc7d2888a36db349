"""A running consumer never dead-letters an item because a producer has rotated the key."""

import logging
import subprocess
import sys
from pathlib import Path

import pytest

import forked
import mpqueue
from forked_cli import run_cli
from mpqueue.codecs import Aes
from mpqueue.logging import QueueListener

pytest.importorskip("cryptography.hazmat.primitives.ciphers.aead")

OLD, NEW = b"a" * 32, b"b" * 32
ADDED = {"correct": f"2 {NEW.hex()}", "missing": "", "wrong": f"2 {OLD.hex()}", "partial": "2 62"}


def _put_with_new_key(path: Path) -> None:
    with mpqueue.Queue(path, codec=Aes(keys={1: OLD, 2: NEW}, current=2)) as q:
        q.put_many([b"new"] * 3)
        q.seal()


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("added", ADDED)
@pytest.mark.parametrize(
    "command",
    [
        "work -j1 builtins:len",
        "exec -- cat",
        "logd --file log",
        "get --follow",
        "get --follow --undecodable skip",
    ],
)
def test_a_command_uses_the_new_key_or_stops(
    spool: Path, tmp_path: Path, command: str, added: str
) -> None:
    keys = tmp_path / "keys"
    keys.write_text(f"1 {OLD.hex()}\n")
    name, *rest = command.split()
    arguments = [sys.executable, "-m", "mpqueue", name, "--key-file", "keys", str(spool), *rest]
    with (
        mpqueue.Queue(spool, codec=Aes(key_file=keys)) as q,
        forked.Popen(
            arguments, cwd=tmp_path, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
        ) as process,
    ):
        try:
            q.put(b"old")
            while not q.join(0.1):
                assert process.poll() is None
            keys.write_text(keys.read_text() + ADDED[added])
            _put_with_new_key(spool)
            errors = process.communicate()[1]
        finally:
            process.kill()
        stopped = added != "correct"
        assert (len(q), len(q.dead), bool(process.returncode)) == (3 * stopped, 0, stopped), errors
        assert (b"needs the queue's key 2" in errors) == stopped


def test_a_listener_stops_without_the_new_key(spool: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    errors: list[type] = []
    monkeypatch.setattr("threading.excepthook", lambda args: errors.append(args.exc_type))
    with mpqueue.Queue(spool, codec=Aes(keys={1: OLD})) as q:
        _put_with_new_key(spool)
        with QueueListener(q, logging.StreamHandler()):
            pass
        assert (len(q), len(q.dead), errors) == (3, 0, [mpqueue.KeyMismatch])


def test_an_item_with_a_retired_key_does_not_block_the_others(spool: Path) -> None:
    with mpqueue.Queue(spool, codec=Aes(keys={1: OLD})) as q:
        q.put(b"old")
    _put_with_new_key(spool)
    with mpqueue.Queue(spool, codec=Aes(keys={2: NEW})) as q:
        with QueueListener(q, logging.StreamHandler()):
            pass
        assert (len(q), len(q.dead)) == (0, 1)


def test_a_producer_does_not_encrypt_with_a_removed_key(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpqueue.codecs.keys._FILE_CHECK_S", 0)
    keys, old, new = tmp_path / "keys", f"1 {OLD.hex()}\n", ADDED["correct"]
    keys.write_text(old)
    with mpqueue.Queue(spool, codec=Aes(key_file=keys)) as q:
        for text in "", old + new:  # The file is empty while an editor rewrites it.
            keys.write_text(text)
            q.put(b"accepted")
        keys.write_text(new)
        with pytest.raises(mpqueue.KeyMismatch, match="no longer in the file"):
            q.put(b"refused")
        with q.consumer() as consumer:
            consumer.reserve().dead_letter("A consumer needs no restart.")
        assert (len(q), len(q.dead)) == (1, 1)


@pytest.mark.parametrize("has_new_key", [False, True])
@pytest.mark.parametrize("had_file", [False, True])
def test_a_producer_without_a_readable_key_file_follows_the_queue(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_new_key: bool, had_file: bool
) -> None:
    monkeypatch.setattr("mpqueue.codecs.keys._FILE_CHECK_S", 0)
    keys, file = {2: NEW, 1: OLD} if has_new_key else {1: OLD}, tmp_path / "keys"
    file.write_text("".join(f"{id} {key.hex()}\n" for id, key in keys.items()))
    codec = Aes(key_file=file) if had_file else Aes(keys=keys, current=1)
    file.unlink()
    with mpqueue.Queue(spool, codec=codec) as q:
        q.put(b"before")
        _put_with_new_key(spool)
        q.purge()
        q.unseal()
        if has_new_key:
            q.put(b"after")
        else:
            with pytest.raises(mpqueue.KeyMismatch, match="now uses key 2"):
                q.put(b"after")
    with mpqueue.Queue(spool, codec=Aes(keys={2: NEW})) as q, q.consumer() as consumer:
        assert [item.value for item in consumer.drain(ack="on_read")] == [b"after"] * has_new_key


def test_a_producer_follows_a_queue_whose_path_has_changed(
    spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a rename or a chroot(), only the producer's own handle leads to the queue."""
    monkeypatch.setattr("mpqueue.codecs.keys._FILE_CHECK_S", 0)
    with mpqueue.Queue(spool, codec=Aes(keys={1: OLD})) as q:
        moved = spool.rename(tmp_path / "moved")
        mpqueue.Queue(moved, codec=Aes(keys={1: OLD, 2: NEW}, current=2)).close()
        with pytest.raises(mpqueue.KeyMismatch, match="now uses key 2"):
            q.put(b"after")
        assert len(q) == 0


@pytest.mark.parametrize("removed", [False, True])
def test_a_reason_is_encrypted_with_the_current_key_of_the_file(
    spool: Path, tmp_path: Path, removed: bool
) -> None:
    keys, old, new = tmp_path / "keys", f"1 {OLD.hex()}\n", ADDED["correct"]
    keys.write_text(old)
    with mpqueue.Queue(spool, codec=Aes(key_file=keys)) as q, q.consumer() as consumer:
        keys.write_text(old + new)
        with mpqueue.Queue(spool, codec=Aes(key_file=keys)) as producer:
            producer.put_many([b"a", b"b"])
        for text in new if removed else old + new, "":  # An editor may empty the file briefly.
            keys.write_text(text)
            consumer.reserve().dead_letter("why")
    keys.write_text(new)
    with mpqueue.Queue(spool, codec=Aes(key_file=keys)) as q:
        assert [letter.reason for letter in q.dead] == ["why", "why"]


def test_the_remedy_for_an_idle_queue_completes_the_rotation(spool: Path, tmp_path: Path) -> None:
    mpqueue.Queue(spool, codec=Aes(keys={1: OLD})).close()
    with pytest.raises(mpqueue.KeyMismatch, match="open the queue once with that key and a new"):
        mpqueue.Queue(spool, codec=Aes(keys={2: NEW}))
    (tmp_path / "keys").write_text(f"1 {OLD.hex()}\n2 {NEW.hex()}")
    assert run_cli("put", spool, "--key-file", tmp_path / "keys", stdin=b"").returncode == 0
    with mpqueue.Queue(spool, codec=Aes(keys={2: NEW})) as q:
        assert len(q) == 0


def test_an_existing_codec_opens_a_queue_after_a_rotation(spool: Path, tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    keys.write_text(f"1 {OLD.hex()}\n")
    codec = Aes(key_file=keys)
    mpqueue.Queue(spool, codec=codec).close()
    _put_with_new_key(spool)
    for added in ("missing", "partial", "wrong"):
        keys.write_text(f"1 {OLD.hex()}\n{ADDED[added]}\n")
        with pytest.raises(mpqueue.KeyMismatch):
            mpqueue.Queue(spool, codec=codec)
    keys.write_text(f"1 {OLD.hex()}\n{ADDED['correct']}\n")
    with mpqueue.Queue(spool, codec=codec) as q, q.consumer() as consumer:
        assert consumer.take().value == b"new"
