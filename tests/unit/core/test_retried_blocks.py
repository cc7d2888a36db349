"""A retry loop around `with item:` cannot succeed, so it is reported and slowed down."""

from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import mpqueue
from mpqueue._checks import blame
from mpqueue._util import log
from mpqueue.stores import MemoryStore, StoreQueue


@pytest.mark.parametrize("kind", ["item", "batch", "store"])
def test_a_retried_block_does_not_spin_silently(
    spool: Path, kind: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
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
        pauses: list[float] = []
        monkeypatch.setattr(blame, "time", SimpleNamespace(sleep=pauses.append))
        for retry in range(2, 300):
            with pytest.raises(mpqueue.StaleItem), item:
                pass
            assert caplog.text
            assert len(pauses) == max(0, retry - 100)  # A few retries must not block an event loop.
        assert caplog.text.count("Move the retries inside") == len(q) == 1
