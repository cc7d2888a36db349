"""The errors of a Redis server are reported with a remedy."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from clusters import RedisCluster
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from mpqueue.cli import main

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


@pytest.mark.parametrize("damage", ["XTRIM {} MAXLEN 0", "XADD {} * d other", "SET {} other"])
def test_the_suggested_rename_works_in_a_cluster(
    open_queue: OpenQueue, forward_once: ForwardOnce, damage: str
) -> None:
    (q := open_queue()).put_many([b"1", b"2"])
    key = f"mpq:spool:{q.uuid}"
    for cluster in run_server("redis", lambda: RedisCluster(failover=False)):
        cluster.leader()  # Wait until every slot is served.
        forward_once(cluster.url)
        (node,) = (each for each in cluster.nodes if each.run("DBSIZE"))
        node.run("XGROUP CREATE", key, "readers", 0)
        node.run(*damage.format(key).split())
        command = re.search(r"RENAME\w* \S+ \S+", forward_once(cluster.url, code=7))
        assert command and node.run(*command[0].split())
        assert "2 resent, 0 lost" in forward_once(cluster.url)
        assert node.run("XLEN", key) == 2


@pytest.mark.parametrize("choice", ["skip", "resend"])
def test_the_remedies_for_a_loss_during_a_change_of_name_work(
    redis: Any, open_queue: OpenQueue, forward_once: ForwardOnce, choice: str
) -> None:
    (q := open_queue()).put(b"1")
    forward_once(redis.url)
    with redis.client() as client:
        client.xgroup_create(key := f"mpq:spool:{q.uuid}", "readers", 0)
        client.xtrim(key, 0, approximate=False)
    q.put(b"2")
    text = forward_once(redis.url, "--name=new", "--acked=skip", code=7)
    assert "applies only to a run with --name spool" in text
    if choice == "skip":
        forward_once(redis.url, "--name=spool", "--acked=skip")
    forward_once(redis.url, "--name=new", f"--acked={choice}")
    assert bodies(redis, q) == ([b"2"] if choice == "skip" else [b"1", b"2"])


def test_the_remedy_for_a_trimmed_stream_after_a_restore_works(
    redis: Any, open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    (q := open_queue()).put_many([b"1", b"2", b"3"])
    forward_once(redis.url)
    backup = tmp_path / "backup"
    assert main(["backup", q.path, str(backup)]) == 0
    q.put(b"delayed", delay=3600)  # The stream has no entry with this item's sequence number.
    q.put_many([b"5", b"6"])
    forward_once(redis.url)
    with redis.client() as client:
        client.xtrim(f"mpq:spool:{q.uuid}", 1, approximate=False)
    assert "pass --acked skip --trust-backup" in forward_once(redis.url, code=7, path=backup)
    assert " 0 lost" in forward_once(redis.url, "--acked=skip", "--trust-backup", path=backup)
    forward_once(redis.url, path=backup)
