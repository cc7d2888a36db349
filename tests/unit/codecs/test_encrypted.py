"""Bodies are unreadable without the encryption key, and using a wrong key changes no file.

The tests search the queue's files for plaintext, check that salts and nonces are unique, and modify
ciphertext with and without updating the frame checksum. One test decrypts an item using only the
specification in docs/reference/format.md.
"""

import copy
import gc
import hashlib
import hmac
import os
import pickle
import shutil
import sqlite3
import struct
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import xxhash

import mpqueue
from conftest import OpenQueue, RunPython
from mpqueue import codecs
from mpqueue._model import layout
from mpqueue.outbox import Relay
from mpqueue.reader import verify

aead = pytest.importorskip("cryptography.hazmat.primitives.ciphers.aead")

KEYS = {id: hashlib.sha256(b"key %d" % id).digest() for id in range(1, 20)}
SECRET = "the plaintext that nobody may find"


def aes(*ids: int, inner: Any = "json", current: int | None = None) -> codecs.Aes[Any]:
    return codecs.Aes(inner, keys={id: KEYS[id] for id in ids}, current=current or ids[-1])


def _contents(path: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in sorted(path.rglob("*")) if file.is_file()}


@contextmanager
def _assert_unchanged(path: Path) -> Iterator[None]:
    before = _contents(path)
    yield
    assert _contents(path) == before


def _bodies(path: Path) -> list[bytes]:
    with mpqueue.inspect(path) as view:
        return [record.body for record in view.items()]


def _values(queue: mpqueue.Queue[Any]) -> list[Any]:
    """Return the values of the ready items without removing them from the queue."""
    with queue.consumer() as consumer:
        items = consumer.reserve_many(100, timeout=0)
        consumer.rewind()
        return [item.value for item in items]


# ---- stored data --------------------------------------------------------------------------------


@pytest.mark.parametrize("inner", ["json", "json+zstd"])
def test_no_file_holds_plaintext_while_open_and_when_closed(
    open_queue: OpenQueue, spool: Path, inner: str
) -> None:
    q = open_queue(codec=aes(1, inner=inner))
    values = [{"text": SECRET, "number": number} for number in range(6)]
    q.put(values[0], headers={"route": "plain as documented"})
    q.put_nowait(values[1])
    q.put_many(values[2:4])
    with q.batch() as batch:
        for value in values[4:]:
            batch.append(value)
    assert _values(q) == values

    def assert_no_secrets() -> None:
        for name, data in _contents(spool).items():
            assert SECRET.encode() not in data, name
            assert KEYS[1] not in data, name

    assert_no_secrets()
    assert any(b"plain as documented" in data for data in _contents(spool).values())
    q.checkpoint()
    q.close()
    assert_no_secrets()
    assert not verify(spool, deep=True).corrupt, "verify must work without a key"


def test_dead_letters_hold_no_plaintext_even_if_the_exception_quotes_it(
    open_queue: OpenQueue, spool: Path
) -> None:
    q = open_queue(codec=aes(1), max_attempts=1)
    q.put(SECRET)
    with q.consumer() as consumer:
        with pytest.raises(LookupError), consumer.reserve(0) as item:
            raise LookupError(f"nobody knows {item.value}")
        assert consumer.reserve(0) is None
    (letter,) = q.dead
    assert q.dead.value(letter) == SECRET
    assert letter.last_failure == f"LookupError: nobody knows {SECRET}"
    q.flush()
    for file in spool.rglob("*"):
        assert file.is_dir() or SECRET.encode() not in file.read_bytes(), file


def test_equal_items_produce_distinct_ciphertexts_bound_to_their_queue(tmp_path: Path) -> None:
    bodies = set()
    for name in ("one", "two"):
        with mpqueue.Queue(tmp_path / name, codec=aes(1)) as q:
            q.put_many([SECRET] * 10)
            bodies |= {body[8:] for body in _bodies(tmp_path / name)}
            uuid = q.uuid
            with pytest.raises(ValueError, match="not encrypted with key 1 for this queue"):
                aes(1).bind("0" * 32).decode(_bodies(tmp_path / name)[0])
        assert aes(1).bind(uuid).decode(_bodies(tmp_path / name)[0]) == SECRET
        mpqueue.destroy(tmp_path / name)
    assert len(bodies) == 20


def test_stored_format_matches_the_specification(open_queue: OpenQueue, spool: Path) -> None:
    q = open_queue(codec=aes(7))
    q.put(SECRET)
    (body,) = _bodies(spool)
    uuid = bytes.fromhex(q.uuid)

    def hkdf(salt: bytes, info: bytes, length: int) -> bytes:
        prk = hmac.digest(salt, KEYS[7], "sha256")
        return hmac.digest(prk, info + b"\x01", "sha256")[:length]

    version, id, salt, nonce = struct.unpack_from("<II16s12s", body)
    assert (version, id) == (1, 7)
    key = hkdf(uuid + salt, b"mpqueue aes-256-gcm 1", 32)
    covered = body[:36] + uuid + b"json+aes"
    assert aead.AESGCM(key).decrypt(nonce, body[36:], covered) == b'"%s"' % SECRET.encode()
    assert q._keys()[2] == ((7, hkdf(uuid, b"mpqueue key check 7", 16)),)
    meta = layout.META_SLOT.unpack((spool / "meta").read_bytes())
    entry = layout.ENCRYPTION_KEY.unpack(meta["encryption_keys"])
    assert (meta["encryption_key_count"], entry["id"], entry["check"]) == (1, 7, q._keys()[2][0][1])
    assert len(body) == len(SECRET) + 2 + 52


def test_a_backup_and_its_dead_letters_are_read_with_the_same_key(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    q = open_queue(codec=aes(1))
    q.put_many(["dead", SECRET])
    with q.consumer() as c:
        c.reserve().dead_letter()
        mpqueue.backup(q.path, tmp_path / "copy")
    with mpqueue.Queue(tmp_path / "copy", codec=aes(1)) as copy:
        copy.put("new")
        with copy.consumer() as c:
            assert [item.value for item in c.drain(ack="on_read")] == [SECRET, "new"]
        assert [copy.dead.value(letter) for letter in copy.dead] == ["dead"]


def test_the_documented_example_runs(
    run_python: RunPython, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = (Path(__file__).parents[3] / "docs/howto/codecs.md").read_text()
    example = page.partition("## Encryption")[2].partition("```python\n")[2].partition("```")[0]
    monkeypatch.chdir(tmp_path)
    assert "4000 0000" in run_python(example + "\nmpqueue.destroy('orders')")


@pytest.mark.parametrize("item", [b"", bytearray(b"x"), memoryview(b"abcdef")[::2]])
def test_encrypted_bytes_codec_accepts_any_bytes_like_object(
    open_queue: OpenQueue, item: Any
) -> None:
    q = open_queue(codec=aes(1, inner="bytes"))
    q.put(item)
    assert q.get() == bytes(item)
    with pytest.raises(TypeError, match="bytes-like"):
        q.put("text")


def test_views_are_decrypted(open_queue: OpenQueue) -> None:
    q = open_queue(codec=aes(1))
    q.put([SECRET])
    with q.consumer(views=True) as consumer, consumer.reserve() as item:
        assert item.value == [SECRET]


# ---- nonces -------------------------------------------------------------------------------------


def _nonces(path: Path) -> list[tuple[bytes, bytes]]:
    return [(body[8:24], body[24:36]) for body in _bodies(path)]


def test_nonces_are_unique_across_processes_forks_threads_and_restored_copies(
    open_queue: OpenQueue, run_python: RunPython, spool: Path, tmp_path: Path
) -> None:
    script = """
        import os, sys, mpqueue
        from mpqueue import codecs
        keys = {1: bytes.fromhex(sys.argv[2])}
        q = mpqueue.Queue(sys.argv[1], codec=codecs.Aes("json", keys=keys))
        q.put("before")
        pid = os.fork()
        q.put_many(["after"] * 20)
        if pid:
            assert os.waitpid(pid, 0)[1] == 0
    """
    q = open_queue(codec=aes(1))
    q.put("a session begins")
    for _ in range(2):
        run_python(script, spool, KEYS[1].hex())
    threads = [threading.Thread(target=q.put_many, args=([0] * 50,)) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    found = _nonces(spool)
    assert len(found) == 1 + 2 * 41 + 200
    # Simulate repeated power cuts by recovering several copies of the same files.
    seen = set(found)
    for cut in range(3):
        copy_of = tmp_path / f"cut{cut}"
        shutil.copytree(spool, copy_of)
        (copy_of / "control").unlink()
        with mpqueue.Queue(copy_of, codec=aes(1)) as restored:
            assert restored.uuid == q.uuid
            restored.put_many([0] * 20)
        new = [pair for pair in _nonces(copy_of) if pair not in seen]
        assert len(new) == 20
        found += new
        shutil.rmtree(copy_of)
    assert len(set(found)) == len(found)
    salts = [salt for salt, _ in found]
    assert len(set(salts)) == 1 + 2 * 2 + 3, "each process and each copy must use its own salt"


def test_salt_changes_at_the_session_limit(
    open_queue: OpenQueue, spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpqueue.codecs.encrypted.SESSION", 10)
    monkeypatch.setattr("mpqueue.codecs.encrypted._CACHE_SIZE", 2)
    q = open_queue(codec=aes(1))
    q.put_many(list(range(35)))
    assert len({salt for salt, _ in _nonces(spool)}) == 4
    assert _values(q) == list(range(35))


# ---- wrong and missing keys ---------------------------------------------------------------------


@pytest.fixture(params=["closed", "crashed"])
def encrypted(request: pytest.FixtureRequest, spool: Path) -> Path:
    """Create a queue that uses keys 1 and 2. The "crashed" variant needs recovery when opened."""
    with mpqueue.Queue(spool, codec=aes(1), segment_size=1 << 20) as q:
        q.put(SECRET)
    with mpqueue.Queue(spool, codec=aes(1, 2)) as q:
        q.put(SECRET)
    if request.param == "crashed":
        (spool / "control").unlink()
    return spool


def _wrong(id: int) -> codecs.Aes[Any]:
    return codecs.Aes("json", keys={1: KEYS[1], id: KEYS[9]}, current=id)


@pytest.mark.parametrize(
    ("codec", "kind", "word"),
    [
        (
            _wrong(2),
            mpqueue.KeyMismatch,
            "the key given with id 2 does not match the queue's key 2",
        ),
        (aes(1), mpqueue.KeyMismatch, "newest key is 2, but the keys given are 1"),
        (aes(1, 3), mpqueue.KeyMismatch, "newest key is 2"),
        (None, mpqueue.KeyMismatch, "items are encrypted"),
        ("json+aes", mpqueue.KeyMismatch, "needs encryption keys"),
        ("json", mpqueue.OptionsMismatch, "json\\+aes"),
        (aes(2, inner="bytes"), mpqueue.OptionsMismatch, "json\\+aes"),
    ],
)
def test_wrong_or_missing_key_fails_at_open_and_changes_no_file(
    encrypted: Path, codec: Any, kind: type[Exception], word: str
) -> None:
    with _assert_unchanged(encrypted), pytest.raises(kind, match=word):
        mpqueue.Queue(encrypted, codec=codec)
    with mpqueue.Queue(encrypted, codec=aes(1, 2)) as q:
        assert _values(q) == [SECRET, SECRET]
        assert q.stats().lost_items == 0


def test_keys_are_checked_again_after_the_queue_is_opened(
    encrypted: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The queue can be replaced between the preliminary check and the open."""
    monkeypatch.setattr(mpqueue.Queue, "_check_stored_codec", lambda self, path: None)
    for codec in (_wrong(2), None):
        with pytest.raises(mpqueue.KeyMismatch):
            mpqueue.Queue(encrypted, codec=codec)
    gc.collect()
    monkeypatch.undo()
    with mpqueue.Queue(encrypted, codec=aes(1, 2)) as q:
        assert q.stats().members_alive == 1, "a failed open must not leave a live member"


@pytest.mark.parametrize("slot", [0, layout.PAGE])
def test_keys_are_checked_with_either_meta_slot_erased(encrypted: Path, slot: int) -> None:
    data = bytearray((encrypted / "meta").read_bytes())
    data[slot : slot + layout.PAGE] = bytes(layout.PAGE)
    (encrypted / "meta").write_bytes(data)
    with (
        _assert_unchanged(encrypted),
        pytest.raises(mpqueue.KeyMismatch, match="does not match the queue's key 2"),
    ):
        mpqueue.Queue(encrypted, codec=_wrong(2))


def test_raw_mode_needs_no_key_and_preserves_the_key_list(encrypted: Path) -> None:
    with mpqueue.Queue(encrypted, raw=True) as q:
        assert [id for id, _ in q._keys()[2]] == [1, 2]
        assert all(len(body) == len(SECRET) + 54 for body in _values(q))


def test_an_outbox_puts_no_plaintext_into_an_encrypted_queue(encrypted: Path) -> None:
    connection = sqlite3.connect(":memory:", isolation_level=None)
    for how in ({"raw": True}, {"codec": aes(1, 2)}):
        with (
            mpqueue.Queue(encrypted, **how) as q,
            pytest.raises(ValueError, match=r"rows are already encoded|plaintext rows"),
        ):
            Relay(connection, q)
    connection.close()


# ---- rotation -----------------------------------------------------------------------------------


def test_old_items_are_readable_only_while_the_old_key_is_supplied(
    open_queue: OpenQueue, spool: Path
) -> None:
    open_queue(codec=aes(1)).put("one")
    open_queue(codec=aes(1, 2)).put("two")
    open_queue(codec=aes(1, 2, current=1)).put("late")  # This producer follows the rotation.
    q = open_queue(codec=aes(2))
    assert [struct.unpack_from("<I", body, 4)[0] for body in _bodies(spool)] == [1, 2, 2]
    with q.consumer() as consumer:
        first, second, _ = consumer.reserve_many(3)
        with pytest.raises(mpqueue.CodecError, match=f"item {first.id} .* key 1, .* are 2") as info:
            _ = first.value
        assert isinstance(info.value.__cause__, mpqueue.KeyMismatch)
        assert second.value == "two"
    assert _values(open_queue(codec=aes(1, 2))) == ["one", "two", "late"]
    assert q.stats().lost_items == q.stats().loss_events == 0


def test_loser_of_a_race_to_add_the_first_key_is_checked_against_the_winner(
    open_queue: OpenQueue, spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both handles see an empty key list. The second must not add an unrelated key to it."""
    with mpqueue.Queue(spool, codec="json+aes", raw=True, segment_size=1 << 20):
        pass
    real = mpqueue.Queue._add_key

    def late(self: Any, *args: Any) -> bool:
        monkeypatch.setattr(mpqueue.Queue, "_add_key", real)
        open_queue(codec=aes(1)).put("first")
        return real(self, *args)

    monkeypatch.setattr(mpqueue.Queue, "_add_key", late)
    with pytest.raises(mpqueue.KeyMismatch, match="newest key is 1"):
        open_queue(codec=aes(2))
    assert [id for id, _ in open_queue(raw=True)._keys()[2]] == [1]


def test_the_newest_sixteen_keys_are_recorded(open_queue: OpenQueue) -> None:
    for id in range(1, 19):
        q = open_queue(codec=aes(*range(1, id + 1)))
        q.put(id)
    assert [id for id, _ in q._keys()[2]] == list(range(3, 19))
    assert _values(q) == list(range(1, 19))


# ---- corruption and tampering -------------------------------------------------------------------


def _flip_bit(path: Path, offset_in_body: int, rehash: bool) -> int:
    """Flip a bit in the first item's body and return its sequence number.

    If `rehash` is true, also update the frame checksum to match.
    """
    with mpqueue.inspect(path) as view:
        record = next(iter(view.items()))
        seed = layout.header_seed(view.meta.hash_seed, record.generation, record.offset)
    file = path / f"segment-{record.generation:012}"
    data = bytearray(file.read_bytes())
    start = record.offset + layout.FRAME_HEADER
    data[start + offset_in_body] ^= 1
    if rehash:
        body = bytes(data[start : start + len(record.body)])
        hashed = xxhash.xxh64_intdigest(body, (seed + record.seq * layout.SEED_SEQ) % (1 << 64))
        struct.pack_into("<Q", data, record.offset + 40, hashed)
    file.write_bytes(data)
    return record.seq


@pytest.mark.extended
@pytest.mark.parametrize("place", [0, 4, 8, 24, 36, -1])
def test_flipped_bit_raises_corrupt_or_codec_error_if_the_checksum_matches(
    spool: Path, place: int
) -> None:
    for rehash in (False, True):
        with mpqueue.Queue(spool, codec=aes(1)) as q:
            q.put_many([SECRET, "next"])
            place = place if place >= 0 else len(SECRET) + 2 + 52 - 1
        seq = _flip_bit(spool, place, rehash)
        with mpqueue.Queue(spool, codec=aes(1)) as q, q.consumer() as consumer:
            if rehash:
                item = consumer.reserve(0)
                assert item is not None
                with pytest.raises(mpqueue.CodecError, match=item.id) as info:
                    _ = item.value
                assert info.value.item is item
                item.nack()
                assert consumer._discard_until(seq + 1) == 1
            else:
                with pytest.raises(mpqueue.Corrupt):
                    consumer.reserve(0)
            left = consumer.reserve(0)
            assert left is not None
            assert left.value == "next"
            left.ack()
            stats = q.stats()
            assert (stats.lost_items, stats.items_skipped) == ((0, 1) if rehash else (1, 0))
        assert rehash != verify(spool).corrupt or not rehash
        mpqueue.destroy(spool)


# ---- key secrecy --------------------------------------------------------------------------------


def _leaks_key(text: str | bytes) -> bool:
    data = text if isinstance(text, bytes) else text.encode()
    key = KEYS[1]
    return any(variant in data for variant in (key, key.hex().encode(), repr(key).encode()))


def test_keys_do_not_appear_in_reprs_messages_or_tracebacks(spool: Path) -> None:
    codec = aes(1)
    with mpqueue.Queue(spool, codec=codec) as q:
        q.put(1)
        for thing in (codec, codec.ring, q, codec.bind(q.uuid), vars(codec), vars(codec.ring)):
            assert not _leaks_key(repr(thing) + str(thing))
    failing = [
        lambda: mpqueue.Queue(spool, codec=_wrong(1)),
        lambda: mpqueue.Queue(spool, codec=aes(2)),
        lambda: codecs.Aes(keys={1: KEYS[1] + b"x"}),
        lambda: codecs.Aes(keys={1: KEYS[1].hex()}),  # type: ignore[dict-item]
        lambda: codecs.Aes(keys={-1: KEYS[1]}),
        lambda: codecs.Aes(keys={1: KEYS[1], 2: KEYS[2]}),
        lambda: codecs.Aes(keys={1: KEYS[1]}, current=5),
        lambda: codecs.Aes(keys={1: KEYS[1]}, key_file="x"),
        lambda: codecs.Aes(),
        lambda: codecs.Aes(keys={}),
        lambda: codec.encode(1),
        lambda: codec.decode(b""),
        lambda: codecs.Zstd(codec),
    ]
    for call in failing:
        with pytest.raises(Exception, match=r".{20}") as info:
            call()
        assert not _leaks_key("".join(traceback.format_exception(info.value)))
    mpqueue.destroy(spool)


def test_keys_do_not_pickle(open_queue: OpenQueue) -> None:
    codec = aes(1)
    for thing in (codec, codec.ring, open_queue(codec=codec)):
        for way in (pickle.dumps, copy.deepcopy):
            with pytest.raises(TypeError, match="key_file"):
                way(thing)


# ---- key files ----------------------------------------------------------------------------------


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    path = tmp_path / "keys"
    path.write_text(f"# of the spool\n\n1 {KEYS[1].hex()}\n2\t{KEYS[2].hex().upper()}\n")
    return path


def test_a_queue_with_a_key_file_pickles_its_path(
    open_queue: OpenQueue, key_file: Path, run_python: RunPython, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(key_file.parent)
    codec = codecs.Aes("json", key_file="keys")
    assert codec.ring.current == 2
    assert codec == aes(1, 2) != aes(1, 2, current=1)
    pickled = pickle.dumps(open_queue(codec=codec))
    assert not _leaks_key(pickled)
    assert os.fsencode(key_file) in pickled
    monkeypatch.chdir("/")
    run_python(
        "import pickle, sys; pickle.loads(bytes.fromhex(sys.argv[1])).put('of a child')",
        pickled.hex(),
    )
    with pickle.loads(pickled) as again:
        assert again.get() == "of a child"


@pytest.mark.parametrize("error", [FileNotFoundError, ValueError])
def test_unpickling_defers_a_key_file_error(
    open_queue: OpenQueue, key_file: Path, error: type[Exception]
) -> None:
    codec = codecs.Aes("json", key_file=key_file)
    pickled = pickle.dumps((codec, open_queue(codec=codec).put))
    key_file.write_text("invalid") if error is ValueError else key_file.unlink()
    codec, put = pickle.loads(pickled)
    with pytest.raises(error, match="keys"):
        put("secret")
    with pytest.raises(error, match="keys"):
        open_queue(codec=codec)


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("", "contains no keys"),
        ("# 1 00\n", "contains no keys"),
        (f"1 {KEYS[1].hex()}\n1 {KEYS[2].hex()}\n", "line 2 repeats key id 1"),
        (f"1 {KEYS[1].hex()[2:]}\n", "line 1 must contain a key id"),
        (f"{KEYS[1].hex()}\n", "line 1 must contain a key id"),
        (f"4294967296 {KEYS[1].hex()}\n", "0 to 4294967295"),
        ("\u00fc\n", "line 1 must contain a key id"),
    ],
)
def test_invalid_key_file_is_rejected_without_leaking_keys(
    tmp_path: Path, text: str, word: str
) -> None:
    path = tmp_path / "keys"
    path.write_bytes(text.encode())
    with pytest.raises(ValueError, match=word) as info:
        codecs.Aes(key_file=path)
    assert not _leaks_key(str(info.value))
    with pytest.raises(FileNotFoundError):
        codecs.Aes(key_file=tmp_path / "none")


# ---- imports ------------------------------------------------------------------------------------


def test_only_the_aes_codec_imports_cryptography(run_python: RunPython, spool: Path) -> None:
    run_python(
        """
        import sys, mpqueue
        from mpqueue import codecs
        with mpqueue.Queue(sys.argv[1], codec="json") as q:
            q.put(1)
        codecs.Aes
        assert not [name for name in sys.modules if name.startswith("cryptography")]
        sys.modules["cryptography"] = None
        try:
            codecs.Aes(keys={1: bytes(32)})
        except ImportError as error:
            assert "mpqueue[crypto]" in str(error), error
        else:
            raise AssertionError
        """,
        spool,
    )
