"""An incomplete ledger or a missing receipt does not hide the loss of Redis entries."""

import subprocess
import uuid
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue
from forward_rig import Forward, ForwardOnce, forward, forward_once, run_server, wait_for_exit
from mpqueue._core.forward_state import StateFile
from mpqueue._model.forwarding.ledger import Change, Kind, Ledger, Sent, Span
from mpqueue.forward import RecordRefused, open_sink
from mpqueue.forward.redis.receipt import Receipt

pytestmark = pytest.mark.exhaustive

__all__ = ["forward", "forward_once"]  # fixtures

DIE_BEFORE_CONFIRMING = """
import os, sys
from mpqueue.cli import main
from mpqueue.forward.reconcile import Reconciler
Reconciler.confirm = lambda *_, **options: os._exit(9)
main(sys.argv[1:])
"""


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    yield from run_server("redis")


@pytest.fixture
def client(server: Any, open_queue: OpenQueue) -> Iterator[Any]:
    """Put ten items, and provide a client of the empty server."""
    with open_queue() as q:
        q.put_many([b"x"] * 10)
    with server.client() as client:
        client.flushall()
        yield client


def read(client: Any, entries: int) -> tuple[bytes, list[bytes]]:
    """Process the first entries with a new group, and return the stream's key and all its IDs."""
    (key,) = client.keys("mpq:*")
    client.xgroup_create(key, "g", "0")
    client.xreadgroup("g", "reader", {key: ">"}, entries, noack=True)
    return key, [name for name, _ in client.xrange(key)]


def ledger_of(last: int, kind: Kind) -> Sent:
    ledger = Ledger()
    ledger.apply(Change(0, last, [Span(1, last, last, kind)]))
    return partial(ledger.between_seqs, 0, last)


@pytest.mark.parametrize("event", ["reboot", "deleted ledger"])
def test_an_inexact_ledger_does_not_hide_a_trim(
    server: Any,
    client: Any,
    forward: Forward,
    forward_once: ForwardOnce,
    spool: Path,
    monkeypatch: pytest.MonkeyPatch,
    event: str,
) -> None:
    if event == "reboot":
        wait_for_exit(forward(server.url, script=DIE_BEFORE_CONFIRMING), 9)
        monkeypatch.setenv("MPQ_BOOT_ID", str(uuid.uuid4()))
    else:
        forward_once(server.url)
        (spool / "forward").unlink()
        forward_once(server.url, "--acked=skip")
    key, _ = read(client, 2)
    client.xtrim(key, 3, approximate=False)
    assert "at least 5 items were removed" in forward_once(server.url, code=7)
    forward_once(server.url, "--acked=skip")
    forward_once(server.url)


@pytest.mark.parametrize("receipt", ["none", "of another stream"])
@pytest.mark.parametrize("edit", ["copy", "trim"])
def test_a_stream_without_a_receipt_is_compared_with_the_whole_ledger(
    server: Any,
    client: Any,
    open_queue: OpenQueue,
    forward: Forward,
    forward_once: ForwardOnce,
    receipt: str,
    edit: str,
) -> None:
    if receipt == "none":
        wait_for_exit(forward(server.url, script=DIE_BEFORE_CONFIRMING), 9)
    else:
        forward_once(server.url)
        open_queue().put(b"x")
        for other in run_server("redis"):
            forward_once(other.url, "--acked=skip")
    key, ids = read(client, 7)
    if edit == "copy":
        client.delete(key)
        for name in ids[7:]:
            client.xadd(key, {"d": "x"}, name)
        text = forward_once(server.url, code=7)
        assert "7 acked items were never added" in text
        assert "only under a former name" in text
        forward_once(server.url, "--acked=skip")
    else:
        client.xtrim(key, 3, approximate=False)
    forward_once(server.url)


def test_an_accepted_deletion_does_not_hide_later_ones(
    server: Any, client: Any, forward_once: ForwardOnce
) -> None:
    forward_once(server.url)
    key, ids = read(client, 2)
    client.xdel(key, ids[8])
    forward_once(server.url, "--acked=skip")
    for processed in ids[1], ids[0]:
        client.xdel(key, processed)
        forward_once(server.url)
    client.xdel(key, *ids[3:6])
    assert "at least 3 items were removed" in forward_once(server.url, code=7)
    forward_once(server.url, "--acked=skip")
    forward_once(server.url)


def test_the_db_option_is_part_of_the_address(
    server: Any, client: Any, forward_once: ForwardOnce
) -> None:
    forward_once(server.url)
    assert "address has changed" in forward_once(f"{server.url}?db=1", code=7)
    assert "0 sent, 0 skipped, 0 resent" in forward_once(f"{server.url}?db=1", "--acked=skip")


@pytest.mark.parametrize("start", [0, 200_000])
def test_a_presumed_item_that_was_never_sent_does_not_count_as_removed(start: int) -> None:
    """The item after the last one that was read is a gap."""
    before, sent = Receipt(start, start, start), ledger_of(500_000, Kind.PRESUMED)
    before = Receipt.unpack(before._replace(removed=start).pack())
    for unread in 0, 1:
        now = Receipt(500_000, 499_999, 400_001 + unread, removed=400_000 + unread)
        assert before.count_removed_after(400_000, now, 0, sent) == unread


def test_an_upgrade_to_redis_7_is_not_mistaken_for_a_copy() -> None:
    """Redis 7 initializes the counter with the length of the trimmed stream."""
    before = Receipt(8).after_write(10, 2)
    assert not before.count_never_added(Receipt(10, 3), ledger_of(10, Kind.SENT))


@pytest.mark.parametrize("acked", [False, True])
@pytest.mark.parametrize(("edit", "kept"), [("copy", 3), ("copy", 0), ("trim", 3)])
def test_a_power_cut_does_not_hide_an_incomplete_copy(
    server: Any,
    client: Any,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    spool: Path,
    monkeypatch: pytest.MonkeyPatch,
    acked: bool,
    edit: str,
    kept: int,
) -> None:
    def write(sink: Any, batch: Any) -> Any:
        if not durable:
            durable.update({name: (spool / name).read_bytes() for name in undone})
        if batch[0].body == b"bad":
            raise RecordRefused("too large")
        return original(sink, batch[:1])

    original, durable = type(open_sink(server.url)).write, dict[str, bytes]()
    undone = ["forward", "progress"] + ["cursor"] * (not acked)
    with open_queue() as q:  # The sink receives only the last of these items.
        q.put(b"delayed", delay=3600)
        q.put_many([b"bad", b"x"])
    with mock.patch("mpqueue.forward.redis.sink.RedisStream.write", write):
        forward_once(server.url, code=9)
    for name, data in durable.items():
        (spool / name).write_bytes(data)
    monkeypatch.setenv("MPQ_BOOT_ID", str(uuid.uuid4()))
    key, ids = read(client, 11)
    if edit == "copy":
        client.delete(key)
        client.xgroup_create(key, "g", "0", mkstream=True)
        for name in ids[11 - kept :]:
            client.xadd(key, {"d": "x"}, name)
        client.execute_command("XSETID", key, ids[-1])
        for _ in range(2):
            assert f" {11 - kept} acked items were never added" in forward_once(server.url, code=7)
        client.rename(key, "copy")
    else:
        client.xtrim(key, kept, approximate=False)
    forward_once(server.url)
    bodies = [fields[b"d"] for _, fields in client.xrange(key)]
    assert bodies.count(b"x") == (11 if edit == "copy" else kept)


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("skipped", [0, 3])
def test_a_group_that_reads_past_a_trim_does_not_hide_it(
    server: Any, client: Any, forward_once: ForwardOnce, skipped: int, restart: bool
) -> None:
    def process(entries: int) -> None:
        client.xreadgroup("g", "reader", {key: ">"}, entries, noack=True)

    forward_once(server.url)
    key, ids = read(client, 2)
    if restart:  # A restart or failover can lower the group's count, which is not a loss.
        client.xgroup_setid(key, "g", ids[1], entries_read=1)
        client.xtrim(key, 9, approximate=False)
        server.kill()
        server.start()
        client.connection_pool.disconnect()
        forward_once(server.url)
    client.xtrim(key, 8 - skipped, approximate=False)
    process(2)
    if skipped:
        if client.xinfo_groups(key)[0]["entries-read"] == 7:
            pytest.skip("this version of Redis counts skipped entries as read")
        assert "at least 3 items were removed" in forward_once(server.url, code=7)
        forward_once(server.url, "--acked=skip")
    forward_once(server.url)
    process(10)
    client.xtrim(key, 0, approximate=False)
    forward_once(server.url)


@pytest.mark.parametrize(("kept", "code"), [(8, 0), (5, 7)])
def test_a_return_from_another_address_reports_only_unread_removals(
    server: Any, client: Any, forward_once: ForwardOnce, tmp_path: Path, kept: int, code: int
) -> None:
    forward_once(server.url)
    key, _ = read(client, 2)
    forward_once(f"file:{tmp_path}/out", "--acked=skip")
    client.xtrim(key, kept, approximate=False)
    assert ("at least 3 items" in forward_once(server.url, code=code)) == bool(code)


def test_a_restart_after_a_repair_is_named_as_the_cause(
    server: Any, client: Any, forward_once: ForwardOnce
) -> None:
    forward_once(server.url)
    key, _ = read(client, 2)
    client.xtrim(key, 5, approximate=False)
    forward_once(server.url, code=7)
    client.delete(key)
    forward_once(server.url)
    read(client, 10)
    client.xtrim(key, 1, approximate=False)
    server.kill()
    server.start()
    for _ in range(2):
        assert "has restarted or failed over" in forward_once(server.url, code=7)


def test_items_that_another_consumer_acked_are_not_missing_after_a_power_cut(
    server: Any,
    client: Any,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    spool: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def sync(file: Any) -> None:
        original(file)
        if not any(client.xlen(key) == 19 for key in client.keys("mpq:*")):
            durable.update({name: (spool / name).read_bytes() for name in ("forward", "progress")})

    original, durable = StateFile.sync, dict[str, bytes]()
    forward_once(server.url)
    with open_queue() as q, q.consumer() as consumer:
        q.put_many([b"x"] * 10)
        q.put(b"keeps the segment", delay=3600)
        items = [consumer.reserve() for _ in range(6)]
        items.pop().ack()
        for item in items:
            item.release()
    with mock.patch.object(StateFile, "sync", sync):
        forward_once(server.url, "--batch=2")
    for name, data in durable.items():
        (spool / name).write_bytes(data)
    monkeypatch.setenv("MPQ_BOOT_ID", str(uuid.uuid4()))
    forward_once(server.url)


@pytest.mark.parametrize("omitted", [None, 0, 5])
def test_entries_added_after_a_backup_do_not_hide_an_incomplete_copy(
    server: Any,
    client: Any,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    spool: Path,
    omitted: int | None,
) -> None:
    forward_once(server.url)
    mpqueue.backup(spool, restored := spool.with_name("restored"))
    with open_queue() as q:
        q.put(b"leaves a gap in the IDs", delay=3600)
        q.put_many([b"x"] * 10)
    forward_once(server.url)
    key, ids = read(client, 5)
    if omitted is None:
        client.xtrim(key, minid=ids[4], approximate=False)
    else:
        client.delete(key)
        for name in ids[:omitted] + ids[omitted + 1 :]:
            client.xadd(key, {"d": "x"}, name)
        text = forward_once(server.url, "--trust-backup", path=restored, code=7)
        assert "incomplete copy" in text
        forward_once(server.url, "--trust-backup", "--acked=skip", path=restored)
    forward_once(server.url, "--trust-backup", path=restored)


@pytest.mark.parametrize(
    ("then", "processed", "unread"),
    [("waits", 2, 6), ("fails over", 2, 6), ("reads", 2, 8), ("reads", 10, 0)],
)
def test_a_group_does_not_hide_a_trim_of_entries_before_its_start(
    server: Any,
    client: Any,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    then: str,
    processed: int,
    unread: int,
) -> None:
    forward_once(server.url)
    key, _ = read(client, processed)
    forward_once(server.url)
    client.xgroup_create(key, "late", "$")
    client.xgroup_createconsumer(key, "late", "reader")
    if then == "reads":
        open_queue().put_many([b"x"] * 5)
        forward_once(server.url)
        client.xreadgroup("late", "reader", {key: ">"}, noack=True)
    elif then == "fails over":
        # Without this check, the group would look like a reader whose count the failover erased.
        forward_once(server.url)
        promote(client)
    client.xtrim(key, 2, approximate=False)
    if unread:
        assert f"at least {unread} items were removed" in forward_once(server.url, code=7)
        forward_once(server.url, "--acked=skip")
    forward_once(server.url)


def promote(client: Any) -> None:
    """Give the server a new replication ID, as a failover does."""
    client.replicaof("127.0.0.1", 1)
    client.replicaof("NO", "ONE")


@pytest.mark.parametrize("checked", [False, True])
def test_a_group_that_loses_its_count_in_a_failover_is_still_a_reader(
    server: Any, client: Any, forward_once: ForwardOnce, checked: bool
) -> None:
    forward_once(server.url)
    key, ids = read(client, 10)
    client.xgroup_create(key, "slow", "0")
    if checked:
        forward_once(server.url)
    client.xgroup_setid(key, "g", ids[-1])  # This erases the count.
    promote(client)
    client.xtrim(key, 2, approximate=False)
    forward_once(server.url)


@pytest.mark.parametrize(("processed", "code"), [(2, 7), (7, 0)])
def test_a_denied_check_of_the_groups_is_reported_and_repeated(
    server: Any, client: Any, forward_once: ForwardOnce, processed: int, code: int
) -> None:
    commands = "+info +script|load +evalsha +exists +xinfo|stream +xadd"
    client.execute_command(f"ACL SETUSER minimal reset on >word ~mpq:* ~mpq-omitted:* {commands}")
    url = server.url.replace("//", "//minimal:word@")
    forward_once(url)
    key, _ = read(client, processed)
    assert "XINFO GROUPS" not in forward_once(url, "--strict")
    client.xtrim(key, 3, approximate=False)
    for _ in range(2):
        assert forward_once(url, "--strict").count("XINFO GROUPS is not permitted") == 1
    client.execute_command("ACL SETUSER minimal +xinfo|groups")
    assert ("at least 5 items" in forward_once(url, code=code)) == bool(code)
    forward_once(url, "--acked=skip")
    assert "XINFO GROUPS" not in forward_once(url)


def test_items_that_may_remain_under_a_former_name_are_counted_as_an_upper_bound(
    server: Any, client: Any, forward_once: ForwardOnce, monkeypatch: pytest.MonkeyPatch
) -> None:
    forward_once(server.url)
    monkeypatch.setenv("MPQ_BOOT_ID", str(uuid.uuid4()))
    options = server.url, "--name=new", "--acked=resend"
    assert "at most 10 items were missing" in forward_once(*options, "--strict", code=5)
    assert "at most 10 lost" in forward_once(*options, code=5)


@pytest.mark.parametrize(("processed", "code"), [(2, 7), (7, 0)])
def test_a_denied_check_of_pending_entries_is_reported_and_repeated(
    server: Any, client: Any, forward_once: ForwardOnce, processed: int, code: int
) -> None:
    client.execute_command("ACL SETUSER minimal reset on >word ~* +@all -xpending")
    url = server.url.replace("//", "//minimal:word@")
    forward_once(url)
    key, _ = read(client, processed)
    client.xreadgroup("g", "reader", {key: ">"}, 8 - processed)
    client.xtrim(key, 3, approximate=False)
    for _ in range(2):
        assert forward_once(url, "--strict").count("XPENDING is not permitted") == 1
    client.execute_command("ACL SETUSER minimal +xpending")
    with mock.patch("mpqueue.forward.redis.sink._ACK_WAIT_S", 0):
        assert ("at least 5 items" in forward_once(url, code=code)) == bool(code)
        forward_once(url, "--acked=skip")
    assert "XPENDING" not in forward_once(url)

    # Entries that were never delivered are reported even without the command.
    client.execute_command("ACL SETUSER minimal -xpending")
    client.xtrim(key, 0, approximate=False)
    assert "at least 2 items" in forward_once(url, code=7)
    forward_once(url, "--acked=skip")
    forward_once(url)


@pytest.mark.parametrize(("kept", "code"), [(8, 0), (5, 7)])
def test_a_redis_backup_is_neither_a_failover_nor_a_replica(
    open_queue: OpenQueue, forward_once: ForwardOnce, kept: int, code: int
) -> None:
    open_queue().put_many([b"x"] * 10)
    for server in run_server("redis"):  # The server must never have been promoted.
        with server.client() as client:
            forward_once(server.url)
            key, _ = read(client, 2)
            forward_once(server.url)
            client.xtrim(key, kept, approximate=False)
            client.xreadgroup("g", "reader", {key: ">"}, 2, noack=True)
            if client.xinfo_groups(key)[0]["entries-read"] == 7:
                pytest.skip("this version of Redis counts skipped entries as read")
            client.config_set("repl-diskless-sync", "no")
            backup = ["redis-cli", "-s", "socket", "--rdb", "backup"]
            subprocess.run(backup, cwd=server.directory, check=True)
        text = forward_once(server.url, code=code)
        assert ("at least 3 items were removed" in text) == bool(code)
        assert "failover" not in text


@pytest.mark.parametrize("acked", [0, 3])
def test_accepting_an_incomplete_copy_does_not_dismiss_a_trim(
    server: Any, client: Any, forward_once: ForwardOnce, acked: int
) -> None:
    """The copy lacks five processed entries. A later trim removes three more."""
    forward_once(server.url)
    key, ids = read(client, 5)
    client.delete(key)
    for name in ids[5:]:
        client.xadd(key, {"d": "x"}, name)
    client.xgroup_create(key, "g", ids[4])
    client.xgroup_createconsumer(key, "g", "reader")
    if acked:
        client.xreadgroup("g", "reader", {key: ">"}, acked, noack=True)
    client.xtrim(key, 2, approximate=False)
    assert "5 acked items were never added" in forward_once(server.url, code=7)
    if not acked:
        assert "3 items were removed" in forward_once(server.url, "--acked=skip", code=7)
    forward_once(server.url, "--acked=skip")
    forward_once(server.url)


def test_one_skip_is_enough_for_a_former_name_that_was_trimmed_and_rolled_back(
    server: Any, client: Any, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    forward_once(server.url)
    key, _ = read(client, 2)
    replica = client.dump(key)
    open_queue().put_many([b"x"] * 2)
    forward_once(server.url)
    forward_once(server.url, "--name=new", "--acked=skip")
    client.restore(key, 0, replica, replace=True)
    client.xtrim(key, 5, approximate=False)
    assert "3 items were removed" in forward_once(server.url, code=7)
    assert "2 resent, 0 lost" in forward_once(server.url, "--acked=skip")
    forward_once(server.url)
