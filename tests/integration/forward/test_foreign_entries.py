"""Only entries that another client has added to a Redis stream are reported as foreign."""

from collections.abc import Iterator
from functools import partial
from unittest import mock

import pytest

from brokers import Redis
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from mpqueue.forward import SinkRefused
from test_final_checks import after_the_first_batch

pytestmark = pytest.mark.exhaustive

__all__ = ["forward_once"]  # a fixture


@pytest.fixture
def server() -> Iterator[Redis]:
    yield from run_server("redis")


def permit(server: Redis, keys: str) -> str:
    with server.client() as client:
        client.execute_command(*f"ACL SETUSER user on >secret +@all resetkeys {keys}".split())
    return f"{server.url}?username=user&password=secret"


@pytest.mark.parametrize("keys", ["~mpq:*", "~mpq:* %R~*", "~mpq:* %W~*"])
def test_forwarding_stops_while_the_auxiliary_keys_are_denied(
    server: Redis, open_queue: OpenQueue, forward_once: ForwardOnce, keys: str
) -> None:
    q, url = open_queue(), permit(server, "~*")
    q.put_many([b"1", b"2"])
    with after_the_first_batch(partial(permit, server, keys)):
        forward_once(url, "--batch=1", code=7)
    assert "permit the keys mpq-omitted:*" in forward_once(url, "--allow-weak", code=7)
    assert len(q) == 1
    permit(server, "~*")
    forward_once(url)
    q.put(b"3")
    forward_once(url)
    assert bodies(server, q) == [b"1", b"2", b"3"]
    with server.client() as client:
        client.xadd(f"mpq:spool:{q.uuid}", {"d": "1"})
    assert "another writer has added 1 item" in forward_once(url, code=7)


@pytest.mark.parametrize("recorded", [False, True])
@pytest.mark.parametrize("trimmed", [False, True])
def test_another_name_avoids_a_foreign_entry(
    server: Redis, open_queue: OpenQueue, forward_once: ForwardOnce, recorded: bool, trimmed: bool
) -> None:
    q, url = open_queue(), server.url
    q.put(b"sent")
    forward_once(url)
    q.put(b"unsent")
    with mock.patch("mpqueue.forward.redis.sink.RedisStream.write", side_effect=SinkRefused("cut")):
        forward_once(url, code=7)
    with server.client() as client:
        client.xadd(key := f"mpq:spool:{q.uuid}", {"d": "sent"})
        if trimmed:
            client.xtrim(key, 0, approximate=False)
        if not recorded:
            client.delete(f"mpq-omitted:{{{key}}}:last")
    for _ in range(2):
        assert "another writer has added" in forward_once(url, code=7)
    assert "1 sent, 0 skipped, 0 resent, 0 lost" in forward_once(url, "--name=new", "--acked=skip")
    forward_once(url)


@pytest.mark.parametrize("recorded", [False, True])
@pytest.mark.parametrize("added", [1, 2])
def test_foreign_entries_do_not_hide_a_rollback(
    server: Redis, open_queue: OpenQueue, forward_once: ForwardOnce, recorded: bool, added: int
) -> None:
    q, url = open_queue(), server.url
    q.put(b"1")
    forward_once(url)
    server.snapshot()
    q.put_many([b"2", b"3"])
    forward_once(url)
    server.roll_back()
    with server.client() as client:
        for _ in range(added):
            client.xadd(key := f"mpq:spool:{q.uuid}", {"d": "1"})
        if not recorded:
            client.delete(f"mpq-omitted:{{{key}}}:last")
    assert "another writer has added" in forward_once(url, code=7)
    if recorded:
        assert "2 resent, 0 lost" in forward_once(url, "--name=new", "--acked=skip")


def test_a_deleted_foreign_entry_is_not_mistaken_for_the_next_item(
    server: Redis, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    def add_and_delete() -> None:
        with server.client() as client:
            client.xdel(key, client.xadd(key, {"d": "foreign"}))

    q = open_queue()
    key = f"mpq:spool:{q.uuid}"
    q.put_many([b"1", b"2"])
    with after_the_first_batch(add_and_delete):
        assert "another writer has added" in forward_once(server.url, "--batch=1", code=7)
    assert (bodies(server, q), len(q)) == ([b"1"], 1)


@pytest.mark.parametrize("running", [False, True])
def test_a_denied_xadd_is_named(
    server: Redis, open_queue: OpenQueue, forward_once: ForwardOnce, running: bool
) -> None:
    open_queue().put_many([b"1", b"2"])
    url = permit(server, "~*" if running else "~* -xadd")
    with after_the_first_batch(partial(permit, server, "~* -xadd")):
        assert "XADD" in forward_once(url, "--batch=1", code=7)
