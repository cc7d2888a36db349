"""The Redis sink's checks of a server that is still loading its data."""

import pytest

pytest.importorskip("redis")

from mpqueue.forward.redis.requirements import weak_persistence


@pytest.mark.parametrize("settings", [{}, {"appendonly": "yes"}])
def test_a_server_that_is_loading_its_append_only_file_is_not_weak(
    settings: dict[str, str],
) -> None:
    assert weak_persistence(settings, {"aof_enabled": 0, "loading": 1}) is None
    assert weak_persistence(settings, {"aof_enabled": 0, "loading": 0})
