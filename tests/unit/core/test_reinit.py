"""The C extension rejects a second `__init__()`, which would replace a handle that is in use."""

import pytest

from conftest import OpenQueue
from mpqueue import _native


def test_native_objects_reject_reinit(open_queue: OpenQueue) -> None:
    q = open_queue()
    q.put(b"one")
    with q.consumer() as consumer, consumer.reserve():
        with pytest.raises(TypeError, match="already"):
            _native.Queue.__init__(q, q.path.encode())
        with pytest.raises(TypeError, match="already"):
            _native.Consumer.__init__(consumer, q)
    assert len(q) == 0
