"""A retry loop around `with item:` cannot succeed, so it is reported and slowed down."""

import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue._util import log
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.mark.parametrize("kind", ["item", "batch", "store"])
def test_a_retried_block_does_not_spin_silently(
    spool: Path, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    log._warned_at.clear()  # Another test may have used the same path in the last minute.
    q: Any = StoreQueue(MemoryStore()) if kind == "store" else mpqueue.Queue(spool)
    with q, q.consumer() as consumer:
        q.put(b"job")
        item = consumer.reserve_buffer(1) if kind == "batch" else consumer.reserve()
        with suppress(OSError), item:
            raise OSError
        with pytest.raises(mpqueue.StaleItem), item:
            pass
        assert not caplog.text
        start = time.monotonic()
        for _ in range(3):
            with pytest.raises(mpqueue.StaleItem), item:
                pass
        assert time.monotonic() - start >= 0.03
        assert caplog.text.count("Move the retries inside") == len(q) == 1
