"""The errors of a Redis server are reported with a remedy."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server

pytestmark = pytest.mark.extended

__all__ = ["forward_once"]  # a fixture


@pytest.fixture
def redis() -> Iterator[Any]:
    yield from run_server("redis")


@pytest.mark.parametrize(
    ("command", "code", "remedy"),
    [
        ("CONFIG SET maxmemory 1", 74, "trim the entries"),
        ("ACL SETUSER default -evalsha", 7, "use ACL SETUSER"),
        ("ACL SETUSER default resetkeys", 7, "use ACL SETUSER"),
    ],
)
def test_a_rejected_write_has_a_remedy(
    redis: Any,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    command: str,
    code: int,
    remedy: str,
) -> None:
    (q := open_queue()).put(b"x")
    with redis.client() as client:
        client.execute_command(*command.split())
    assert remedy in forward_once(redis.url, code=code)
    assert len(q) == 1
