"""The forwarder dead-letters invalid ciphertext, stops without a key, and protects plaintext."""

import shutil
import sys
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue
from mpqueue.codecs import Aes, Bytes
from mpqueue.forward import SinkUnavailable, open_sink
from test_forwarder import MemorySink, run

pytest.importorskip("cryptography")


def aes(*ids: int) -> Any:
    return Aes(Bytes(), keys={each: bytes([each]) * 32 for each in ids}, current=ids[-1])


def test_an_invalid_item_is_dead_lettered(open_queue: OpenQueue) -> None:
    q, sink = open_queue(codec=aes(1)), MemorySink()
    bodies = [b"junk", q._encode(b""), q._encode(b"2")[:-1], b"\1" * 99, q._encode(b"3"), b""]
    open_queue(raw=True).put_many(bodies)
    assert run(q, sink).dead == 4
    assert (sink.bodies(), len(q)) == ([b"", b"3"], 0)
    sink.records.clear()
    assert (run(q, sink).lost, sink.bodies()) == (0, [b"", b"3"])


@pytest.mark.parametrize("kept", [1, 2])
def test_a_missing_key_stops_the_forwarder(open_queue: OpenQueue, kept: int) -> None:
    (first := open_queue(codec=aes(1))).put(b"1")
    open_queue(codec=aes(1, 2)).put(b"2")
    q = first if kept == 1 else open_queue(codec=aes(2))
    with pytest.raises(mpqueue.CodecError):
        run(q, MemorySink())
    assert (len(q), len(q.dead)) == (2, 0)


@pytest.mark.parametrize("old", [{}, {1: bytes(32)}], ids=["missing", "wrong"])
def test_a_key_that_is_too_old_to_verify_stops_the_forwarder(
    open_queue: OpenQueue, old: dict[int, bytes]
) -> None:
    open_queue(codec=aes(1)).put(b"1")
    for newest in range(2, 18):
        open_queue(codec=aes(newest - 1, newest)).close()
    q = open_queue(codec=Aes(Bytes(), keys={**old, 17: bytes([17]) * 32}, current=17))
    with pytest.raises(mpqueue.CodecError):
        run(q, MemorySink())
    assert (len(q), len(q.dead)) == (1, 0)


def test_a_copied_dead_letter_queue_stops_the_forwarder(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    (q := open_queue(codec=aes(1))).put(b"1")
    with q.consumer() as consumer:
        consumer.reserve().dead_letter()
    with mpqueue.Queue(shutil.copytree(q.dead.path, tmp_path / "copy"), codec=aes(1)) as copy:
        with pytest.raises(mpqueue.CodecError, match="original queue"):
            run(copy, MemorySink())
        assert (len(copy), len(copy.dead)) == (1, 0)


@pytest.mark.extended
def test_a_command_cannot_put_decrypted_items_by_accident(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    (q := open_queue(codec=aes(1))).put(b"secret")
    put = f"{sys.executable} -P -m mpqueue put {tmp_path}/plain --lines"
    with pytest.raises(SinkUnavailable, match="exit status 2"):
        run(q, open_sink(f"exec:{put}"), retry_timeout=0)
    assert not (tmp_path / "plain").exists()
    assert run(q, open_sink(f"exec:env -u MPQUEUE_DECRYPTED {put}")).sent == 1
