"""Test that StoreQueue can read every released store format.

stores/vN.json holds the key-value pairs of a version N store in hexadecimal. Never regenerate it.
"""

import json
from pathlib import Path

import pytest

from mpqueue.stores import MemoryStore, StoreQueue
from mpqueue.stores.entry import FORMAT


@pytest.mark.parametrize("version", range(1, FORMAT + 1))
def test_golden_store_preserves_all_queue_state(version: int) -> None:
    pairs = json.loads((Path(__file__).parent / f"stores/v{version}.json").read_text())
    store = MemoryStore()
    store.commit([(bytes.fromhex(key), bytes.fromhex("".join(pairs[key]))) for key in pairs], True)
    with StoreQueue(store, max_attempts=5, key_window=8) as queue, queue.consumer() as consumer:
        assert [(letter.body, letter.reason) for letter in queue.dead] == [(b"dead", "broken")]
        found = [(item.body, item.attempts, item.headers) for item in consumer.drain(ack="on_read")]
        assert found == [(b"tried", 2, {}), (b"new", 1, {"a": "b"})]
        assert queue.stats().sealed
        queue.unseal()
        assert queue.put(b"again", key="k") == 1
