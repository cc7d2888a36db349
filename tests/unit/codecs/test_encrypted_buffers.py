"""The buffer and array interfaces do not bypass decryption and authentication."""

import pytest

import mpqueue
from conftest import OpenQueue


def test_forged_items_and_ciphertext_are_not_returned(open_queue: OpenQueue) -> None:
    q = open_queue(codec=mpqueue.codecs.Aes("bytes", keys={1: bytes(range(32))}))
    q.put(b"genuine")
    with mpqueue.Queue(q.path, raw=True) as raw:
        raw.put(b"forged")
    with q.consumer() as consumer:
        with pytest.raises(TypeError, match="reserve_many"):
            consumer.reserve_buffer(2)
        genuine, forged = consumer.reserve_many(2)
        assert genuine.array("u1").tobytes() == b"genuine"
        with pytest.raises(mpqueue.CodecError):
            forged.array("u1")
