"""The forwarder refuses brokers that are misconfigured or could lose records.

The tests use real servers and check the exit code, the error message and the items left in the
queue.
"""

import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from brokers import Postgres, Redis
from conftest import OpenQueue
from forward_rig import ForwardOnce, forward_once, run_server
from mpqueue.cli import main
from mpqueue.forward import Record, SinkUnavailable, Source, open_sink

__all__ = ["forward_once"]  # a fixture


@pytest.fixture(scope="module")
def redis() -> Iterator[Redis]:
    yield from run_server("redis")


@pytest.fixture
def q(open_queue: OpenQueue) -> Iterator[mpqueue.Queue]:
    """Provide a queue with one item, and assert that it has one item after the test."""
    queue = open_queue()
    queue.put(b"stays")
    yield queue
    assert len(queue) == 1


def test_unreachable_redis_is_reported(q: mpqueue.Queue, forward_once: ForwardOnce) -> None:
    assert "refused" in forward_once("redis://:secret@127.0.0.1:1/0", code=74).lower()


def test_wrong_redis_password_is_reported(
    redis: Redis, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    text = forward_once(redis.url.replace("//", "//nobody:secret@"), code=7)
    assert "invalid username-password" in text
    assert "secret" not in text


def test_redis_key_of_the_wrong_type_is_refused(
    redis: Redis, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    with redis.client() as client:
        client.set(f"mpq:spool:{q.uuid}", "no stream")
    assert f"not a stream at mpq:spool:{q.uuid} (WRONGTYPE)" in forward_once(redis.url, code=7)


def test_redis_settings_are_checked_without_the_config_command(
    redis: Redis, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    url = redis.url.replace("//", "//limited:word@")
    with redis.client() as client:
        client.execute_command("ACL SETUSER limited on >word ~* +@all -config")
        forward_once(url)
        q.put(b"stays")
        client.config_set("maxmemory-policy", "allkeys-lru")
        assert "noeviction" in forward_once(url, code=7)
        client.config_set("maxmemory-policy", "noeviction")
        client.execute_command("ACL SETUSER limited +config -info")  # CONFIG omits the role.
        assert "permit the INFO command" in forward_once(url, code=7)


def test_check_fails_on_a_redis_replica(redis: Redis, q: mpqueue.Queue) -> None:
    with redis.client() as client:
        client.replicaof("127.0.0.1", 1)
        code = main(["forward", q.path, redis.url, "--check"])
        client.replicaof("NO", "ONE")
    assert code == 74


def test_redis_with_an_eviction_policy_is_refused(
    redis: Redis, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    with redis.client() as client:
        client.config_set("maxmemory-policy", "allkeys-lru")
        assert "noeviction" in forward_once(redis.url, code=7)
        assert "1 sent" in forward_once(redis.url, "--allow-weak")
        client.config_set("maxmemory-policy", "noeviction")
    q.put(b"stays")


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    yield from run_server("postgres")


def test_a_redis_that_cannot_reveal_missing_entries_is_refused(
    redis: Redis, q: mpqueue.Queue, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch
) -> None:
    with redis.client() as client:
        info = client.info() | {"redis_version": "6.2.6"}
    monkeypatch.setattr("redis.Redis.info", lambda *_: info)
    assert "upgrade to Redis 7" in forward_once(redis.url, code=7)
    assert "1 sent" in forward_once(redis.url, "--allow-weak")
    q.put(b"stays")


def test_redis_without_persistence_causes_a_warning(
    redis: Redis, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    with redis.client() as client:
        client.config_set("appendonly", "no")
        assert "no append-only file" in forward_once(redis.url)
        client.config_set("appendonly", "yes")
    q.put(b"stays")


@pytest.mark.parametrize(
    ("setting", "weak", "default"),
    [("appendfsync", "no", "everysec"), ("no-appendfsync-on-rewrite", "yes", "no")],
)
def test_check_warns_if_redis_does_not_sync(
    redis: Redis,
    q: mpqueue.Queue,
    capfd: pytest.CaptureFixture[str],
    setting: str,
    weak: str,
    default: str,
) -> None:
    with redis.client() as client:
        client.config_set(setting, weak)
        assert main(["forward", q.path, redis.url, "--check"]) == 0
        client.config_set(setting, default)
    text = capfd.readouterr().err
    assert f"CONFIG SET {setting} {default}" in text
    assert "OK" not in text


@pytest.mark.exhaustive
def test_postgres_options_that_the_server_rejects_are_not_shown(
    postgres: Postgres, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    for options in ("-cwork_mem%3Dsecret", "secret"):
        assert "secret" not in forward_once(f"{postgres.url}&options={options}", code=74)


def test_unreachable_postgres_is_reported(q: mpqueue.Queue, forward_once: ForwardOnce) -> None:
    text = forward_once("postgresql://me:secret@127.0.0.1:1/x", code=74)
    assert "refused" in text
    assert "secret" not in text


@pytest.mark.extended
def test_missing_postgres_tables_user_or_database_are_reported(
    postgres: Postgres, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    with postgres.client() as client:  # Other tests create the tables in the default schema.
        client.execute("CREATE SCHEMA unused")
    url = postgres.url + "&options=-csearch_path%3Dunused"
    assert "--create to create the tables" in forward_once(url, code=7)
    assert 'role "..."' in forward_once(postgres.url.replace("tester", "nobody"), code=7)
    assert "nowhere" in forward_once(postgres.url.replace("/postgres?", "/nowhere?"), code=7)
    assert "invalid" in forward_once("postgresql://127.0.0.1/?nonsense=1", code=2)


def test_wrong_postgres_password_is_reported(
    postgres: Postgres, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    with postgres.client() as client:
        client.execute("CREATE ROLE guarded LOGIN PASSWORD 'right'")
        rules = Path(client.execute("SHOW hba_file").fetchone()[0])
        rules.write_text(f"local all guarded scram-sha-256\n{rules.read_text()}")
        loaded = "SELECT pg_conf_load_time()"
        before = client.execute(loaded).fetchone()
        client.execute("SELECT pg_reload_conf()")
        while client.execute(loaded).fetchone() == before:
            pass
    for who, why in (("guarded", "no password"), ("guarded:secret", "authentication failed")):
        text = forward_once(
            postgres.url.replace("//", f"//{who}@").replace("&user=tester", ""), code=7
        )
        assert why in text
        assert "secret" not in text


def test_postgres_without_synchronous_commit_is_refused(
    postgres: Postgres, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    url = postgres.url + "&options=-csynchronous_commit%3Doff"
    text = forward_once(url, "--create", code=7)
    assert "synchronous_commit is off" in text
    assert "--allow-weak" in text


def test_incompatible_postgres_table_is_refused(
    postgres: Postgres, q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    with postgres.client() as client:
        client.execute("CREATE SCHEMA other CREATE TABLE mpq_source (a int)")
    url = postgres.url + "&options=-csearch_path%3Dother"
    assert 'column "name"' in forward_once(url, "--create", code=7)


def test_unreachable_nats_is_reported(q: mpqueue.Queue, forward_once: ForwardOnce) -> None:
    assert "Connect call failed" in forward_once("nats://me:secret@127.0.0.1:1", code=74)


@pytest.mark.parametrize(
    ("arguments", "wrong", "right"),
    [
        (["--user", "me", "--pass", "right"], "me:secret", "me:right"),
        (["--auth", "t"], "secret", "t"),
    ],
    ids=["password", "token"],
)
def test_wrong_nats_credentials_are_reported(
    q: mpqueue.Queue, forward_once: ForwardOnce, arguments: list[str], wrong: str, right: str
) -> None:
    for server in run_server("nats"):
        server.kill()
        server.credentials, server.arguments = right, arguments
        server.start()
        for who in ("", f"{wrong}@"):
            text = forward_once(server.url.replace("//", f"//{who}"), "--create", code=7)
            assert "Authorization" in text
            assert "secret" not in text
        assert "1 sent" in forward_once(server.url.replace("//", f"//{right}@"), "--create")
    q.put(b"stays")


def test_missing_nats_stream_is_reported(q: mpqueue.Queue, forward_once: ForwardOnce) -> None:
    for server in run_server("nats"):
        assert "--create to create one" in forward_once(server.url, code=74)


def test_nats_subject_used_by_another_publisher_is_refused(
    q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    async def disturb(js: Any) -> None:
        await js.add_stream(name="mpq", subjects=["mpq.>"])
        await js.publish(f"mpq.spool.{q.uuid}", b"of somebody else")

    for server in run_server("nats"):
        server.call(disturb)
        assert "messages from another publisher" in forward_once(server.url, code=7)


def test_postgres_sink_notifies_listeners(
    postgres: Postgres, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    open_queue().put(b"1")
    with postgres.client() as client:
        client.execute("LISTEN mpqueue")
        forward_once(postgres.url, "--create", "--name", "orders")
        (notice,) = client.notifies(timeout=60, stop_after=1)
        assert notice.payload == "orders"


@pytest.mark.parametrize("kind", ["redis", "postgres"])
def test_writer_with_a_stale_offset_writes_nothing(
    kind: str, request: pytest.FixtureRequest
) -> None:
    """This simulates the server executing a late request from an abandoned connection."""
    server = request.getfixturevalue(kind)
    uuid = secrets.token_hex(16)
    first, second = (open_sink(server.url, create=True) for _ in range(2))
    for sink in (first, second):
        sink.open(Source(uuid, "orders", "host", None, uuid))
        assert sink.last_offset() is None
    records = [Record((1, seq), b"%d" % seq, {}, 1e9) for seq in (1, 2, 3)]
    assert first.write(records[:2]) == 2
    with pytest.raises(SinkUnavailable):
        second.write(records[:1])
    assert second.last_offset() == (1, 2)
    assert second.write(records[2:]) == 1
    assert [record.body for record in server.stored(uuid)] == [b"1", b"2", b"3"]
    for sink in (first, second):
        sink.close()


def test_file_on_tmpfs_is_refused(q: mpqueue.Queue, capfd: pytest.CaptureFixture[str]) -> None:
    check = ["forward", q.path, f"file:/dev/shm/{q.uuid}", "--check"]
    assert main(check) == 7
    assert "on tmpfs" in capfd.readouterr().err
    assert main([*check, "--allow-weak"]) == 0


def test_check_reports_an_unwritable_redis_and_unknown_settings(
    redis: Redis, q: mpqueue.Queue, capfd: pytest.CaptureFixture[str]
) -> None:
    def check(code: int) -> str:
        url = redis.url.replace("//", "//checked:secret@")
        assert main(["forward", q.path, url, "--check"]) == code
        text = capfd.readouterr().err
        assert "secret" not in text
        return text

    with redis.client() as client:
        client.execute_command("ACL SETUSER checked on >secret ~* +@all")
        assert main(["set", q.path, "retain=10m"]) == 0
        assert "unknown: whether retain is" in check(0)
        client.config_set("appendfsync", "always")
        assert ": OK;" in check(0)
        client.config_set("appendfsync", "everysec")
        assert not client.exists(f"mpq:spool:{q.uuid}")
        client.config_set("min-replicas-to-write", 1)
        assert "replicas" in check(74)
        client.config_set("min-replicas-to-write", 0)
        client.execute_command("ACL SETUSER checked -config")
        text = check(0)
        assert "unknown: when the server syncs" in text and "OK" not in text
        client.xadd(f"mpq:spool:{q.uuid}", {"d": ""}, id="0-1")
        client.expire(f"mpq:spool:{q.uuid}", 3600)
        assert "PERSIST" in check(7)
        client.execute_command("ACL SETUSER checked -xadd")
        assert "PERSIST" not in check(7)


def test_nats_stream_that_can_drop_messages_is_refused(
    q: mpqueue.Queue, forward_once: ForwardOnce
) -> None:
    for server in run_server("nats"):
        for config, why in (
            ({"max_age": 3600}, "max_age"),
            ({"storage": "memory"}, "stored in memory"),
            ({"no_ack": True}, "no_ack"),
            ({"retention": "workqueue"}, "accepts other publishers"),
        ):
            server.call(lambda js, c=config: js.add_stream(name="s", subjects=["mpq.>"], **c))
            assert why in forward_once(server.url, code=7)
            server.call(lambda js: js.delete_stream("s"))
        own = {"subjects": [f"mpq.spool.{q.uuid}"], "retention": "workqueue"}
        server.call(lambda js, own=own: js.add_stream(name="s", **own))
        assert "1 sent" in forward_once(server.url)
    q.put(b"stays")


def test_item_larger_than_the_stream_limit_is_dead_lettered(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    q.put_many([b"1", bytes(5000), b"2"])
    for server in run_server("nats"):
        server.call(lambda js: js.add_stream(name="mpq", subjects=["mpq.>"], max_msg_size=4096))
        assert "max_msg_size" in forward_once(server.url, "--retry-timeout", "0s", code=9)
        assert [record.body for record in server.stored(q.uuid)] == [b"1", b"2"]
    assert len(q.dead) == 1


def test_documented_postgres_query_gives_concurrent_readers_distinct_rows(
    postgres: Postgres, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    page = (Path(__file__).resolve().parents[3] / "docs/howto/forward.md").read_text()
    query = page.partition("BEGIN;")[2].partition(";")[0]
    open_queue().put_many([b"%d" % number for number in range(20)])
    with postgres.client() as first, postgres.client() as second:
        first.execute("DELETE FROM mpq_message")
        forward_once(postgres.url, "--create")
        with first.transaction(), second.transaction():
            rows = [*first.execute(query), *second.execute(query)]
        assert [int(row[-1]) for row in rows] == list(range(20))
        first.execute("DELETE FROM mpq_message")
    assert "0 resent, 0 lost" in forward_once(postgres.url)
