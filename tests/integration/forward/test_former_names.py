"""The items of a former name or UUID are checked as closely as those of the current one."""

import itertools
import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import mpqueue
from brokers import Broker, Nats, Redis
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, broker, forward_once, run_server
from mpqueue._core.forward_state import StateFile
from mpqueue._model.forwarding.bases import Base
from mpqueue._model.forwarding.ledger import Ledger, Span, position_of
from mpqueue._model.forwarding.originals import watch_original
from mpqueue.cli import main
from mpqueue.forward import Forwarder, SinkRefused, SinkUnavailable, open_sink
from mpqueue.forward.postgres import sink as postgres_sink
from mpqueue.forward.reconcile import Reconciler
from test_failback_model import RollbackWorld
from test_forward_model import simulation
from test_names_model import NamesWorld
from test_refusals import postgres
from test_table_refusals import Schema, schema

pytestmark = pytest.mark.extended

__all__ = ["broker", "forward_once", "postgres", "schema"]  # fixtures

Step = Callable[[], object]
Restore = Callable[..., Path]


def run_through_checks(forwarder: Forwarder, queue: mpqueue.Queue, *steps: Step) -> None:
    """Call each step in turn with at least one periodic check after it, and then end the run."""

    def heartbeat() -> None:
        nonlocal due
        if due and (step := next(remaining, None)):
            due = False
            step()

    def verify(self: Forwarder, reconciler: Reconciler) -> None:
        nonlocal due
        check(self, reconciler)
        due = True

    remaining, check, due = itertools.chain(steps, [queue.seal]), Forwarder._verify, False
    with (
        mock.patch("mpqueue.forward.forwarder._IDLE_CHECK_S", 0),
        mock.patch.object(Forwarder, "_verify", verify),
    ):
        forwarder.run(heartbeat=heartbeat)


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize("restored", [False, True])
def test_a_later_read_does_not_hide_a_trim_of_unread_entries(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, restored: bool
) -> None:
    q, copy = open_queue(), tmp_path / "copy"
    q.put_many([b"x"] * 10)
    forward_once(broker.url)
    mpqueue.backup(q.path, copy)
    with broker.client() as client, mpqueue.Queue(copy if restored else q.path) as queue:
        (key,) = client.keys(f"mpq:*:{q.uuid}")
        client.xgroup_create(key, "group", "0")
        queue.put(b"next")
        options = ["--trust-backup"] if restored else ["--name=b", "--acked=skip"]
        forward_once(broker.url, *options, path=queue.path)
        with pytest.raises(SinkRefused, match="8 items were removed"):
            run_through_checks(
                Forwarder(queue, open_sink(broker.url)),
                queue,
                lambda: client.xtrim(key, 2, approximate=False),
                lambda: client.xreadgroup("group", "reader", {key: ">"}, noack=True),
            )


@pytest.mark.parametrize("choice", ["skip", "resend"])
def test_a_running_forwarder_notices_that_a_former_name_was_drained(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path, choice: str
) -> None:
    """TRUNCATE is harmless if the previous check found no rows."""
    (q, url, client), copy = schema, tmp_path / "copy"
    q.put(b"x")
    forward_once(url)
    mpqueue.backup(q.path, copy)  # The backup omits the acked item, so it cannot be resent.
    with mpqueue.Queue(copy) as queue:
        queue.put(b"next")
        options = "--trust-backup", "--name=b", f"--acked={choice}"
        forward_once(url, *options, path=copy, code=5 if choice == "resend" else 0)
        forwarder = Forwarder(queue, open_sink(url))
        run_through_checks(
            forwarder,
            queue,
            lambda: client.execute("DELETE FROM mpq_message"),
            lambda: client.execute("TRUNCATE mpq_message"),
        )
        assert forwarder.lost == 0


def test_a_truncate_is_reported_directly_after_a_restored_queue_has_resent(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (q, url, client), copy = schema, tmp_path / "copy"
    q.put_many([b"x"] * 3)
    forward_once(url)
    mpqueue.backup(q.path, copy)
    with mock.patch.object(Forwarder, "_verify"):  # The run ends before its first check.
        forward_once(url, "--acked=resend", path=copy, code=5)
    assert main(["forward", str(copy), url, "--check"]) == 0
    assert "no items under this queue's current name and UUID; 0 items" in capfd.readouterr().err
    client.execute("TRUNCATE mpq_message")
    assert "at most 3 lost" in forward_once(url, path=copy, code=5)


def test_a_receipt_that_a_full_disk_has_dropped_does_not_discard_the_former_names(
    open_queue: OpenQueue,
) -> None:
    q, base = open_queue(), Base(5, "uuid", receipt=1, name="former")

    def save_on_a_full_disk(changed: Base) -> tuple[bool, tuple[Base, ...]]:
        def write_only_the_header(data: bytes, offset: int) -> bool:
            return not offset and write(data, offset)

        with closing(StateFile(q)) as file:
            write = file._write
            file._write, file._rewrite = write_only_the_header, lambda: None
            file.rebase((changed,))
            file.save(file.state)
        with closing(StateFile(q)) as file:
            return file.bases_lost, file.bases

    # Write the checksum of earlier versions, which covers the receipts.
    with closing(StateFile(q)) as file:
        file.rebase((base,))
        with mock.patch("mpqueue._core.forward_state._without_receipts", tuple):
            file.save(file.state)
    assert save_on_a_full_disk(base._replace(receipt=2)) == (False, (base,))
    assert save_on_a_full_disk(base._replace(position=4)) == (True, ())


@pytest.fixture
def restore(open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path) -> Restore:
    """Provide a function that returns a restored queue with three watched items in the sink."""

    def run(url: str, *options: str) -> Path:
        q, copy = open_queue(), tmp_path / "copy"
        q.put_many([b"x"] * 3)
        forward_once(url, "--create", *options)
        mpqueue.backup(q.path, copy)
        forward_once(url, "--acked=resend", *options, path=copy, code=5)
        return copy

    return run


def test_a_fail_back_reports_the_loss_of_watched_items(
    schema: Schema, forward_once: ForwardOnce, restore: Restore
) -> None:
    _, url, client = schema
    with mock.patch.object(postgres_sink, "read_timeline", return_value=2):
        copy = restore(url)
    # The former primary has only the first item.
    client.execute("DELETE FROM mpq_message WHERE seq > (SELECT min(seq) FROM mpq_message)")
    client.execute("UPDATE mpq_source SET next_seq = next_seq - 2 WHERE next_seq > 2")
    assert "earlier timeline" in forward_once(url, path=copy, code=74)
    assert "at most 2 lost" in forward_once(url, "--acked=resend", path=copy, code=5)
    forward_once(url, path=copy)


@pytest.mark.parametrize("broker", ["nats"], indirect=True)
@pytest.mark.parametrize("deleted", [False, True])
def test_watched_items_that_cannot_be_read_do_not_count_as_intact(
    broker: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, restore: Restore, deleted: bool
) -> None:
    def open_only_the_new_uuid(self: Any, source: Any) -> None:
        if source.uuid == uuid:
            error = SinkUnavailable("no answer")
            raise error._with_offset(None) if deleted else error
        real(self, source)

    uuid, copy, sink_type = open_queue().uuid, restore(broker.url), type(open_sink(broker.url))
    real, options = sink_type.open, [] if deleted else ["--acked=skip"]
    with mock.patch.object(sink_type, "open", open_only_the_new_uuid):
        if not deleted:
            assert "no answer" in forward_once(broker.url, path=copy, code=74)
        assert "at most 3 lost" in forward_once(broker.url, *options, path=copy, code=5)
        forward_once(broker.url, path=copy)


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_allow_weak_does_not_hide_a_trim_of_watched_entries(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce, restore: Restore
) -> None:
    copy = restore(broker.url, "--allow-weak")
    with broker.client() as client:
        (key,) = client.keys(f"mpq:*:{open_queue().uuid}")
        client.xgroup_create(key, "group", "0")
        client.xtrim(key, 1, approximate=False)
    assert "at most 3 lost" in forward_once(broker.url, "--allow-weak", path=copy, code=5)
    forward_once(broker.url, "--allow-weak", path=copy)


@pytest.mark.parametrize("choice", ["--trust-backup", "--acked=resend"])
def test_the_check_at_shutdown_notices_that_a_former_uuid_was_drained(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path, choice: str
) -> None:
    def drain_and_stop(*_: object) -> None:
        client.execute("DELETE FROM mpq_message")
        raise KeyboardInterrupt

    (q, url, client), copy = schema, tmp_path / "copy"
    q.put(b"x")
    forward_once(url)
    mpqueue.backup(q.path, copy)
    forward_once(url, choice, path=copy, code=0 if choice == "--trust-backup" else 5)
    with mpqueue.Queue(copy) as queue, mock.patch.object(Forwarder, "_pump", drain_and_stop):
        forwarder = Forwarder(queue, open_sink(url))
        forwarder._reported_after = (KeyboardInterrupt,)  # The command does so for SIGTERM.
        with pytest.raises(KeyboardInterrupt):
            forwarder.run()
    client.execute("TRUNCATE mpq_message")
    forward_once(url, path=copy)


def test_an_error_about_a_former_name_suggests_skip_only_if_that_is_the_remedy(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    def open_only_the_new_name(self: Any, source: Any) -> None:
        if source.name != "b":
            raise SinkUnavailable("no answer")
        real(self, source)

    (q, url, client), suffix = schema, "(this error concerns the former name a)"
    q.put(b"x")
    forward_once(url, "--name=a")
    forward_once(url, "--name=b", "--acked=skip")
    real = (sink_type := type(open_sink(url))).open
    with mock.patch.object(sink_type, "open", open_only_the_new_name):
        assert f"no answer {suffix}" in forward_once(url, code=74)
    client.execute("TRUNCATE mpq_message")
    assert suffix in forward_once(url, code=7)


@pytest.mark.parametrize("truncated", [False, True])
def test_a_restored_queue_can_return_to_a_name_whose_items_were_resent(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path, truncated: bool
) -> None:
    (q, url, client), copy = schema, tmp_path / "copy"
    q.set_options(retain=3600)
    mpqueue.backup(q.path, copy)
    with mpqueue.Queue(copy) as queue:
        queue.put(b"x")
    forward_once(url, "--name=a", path=copy)
    forward_once(url, "--name=b", "--acked=resend", path=copy)
    if truncated:
        client.execute("TRUNCATE mpq_message")
        forward_once(url, "--acked=resend", path=copy)
    forward_once(url, "--name=a", path=copy, code=7 if truncated else 0)


def refuse_with_distrust(world: NamesWorld) -> None:
    """Run a forwarder whose sink finds a setting that may have discarded items."""
    error = SinkRefused("unsafe setting")
    error._distrust = lambda receipt: 99
    with mock.patch.object(world.broker, "open", side_effect=error), pytest.raises(SinkRefused):
        world.forwarder().run(once=True)


def test_a_full_disk_does_not_keep_the_trusted_receipt_of_a_former_name() -> None:
    def write_only_the_header(file: StateFile, data: bytes, offset: int) -> bool:
        return not offset and write(file, data, offset)

    write = StateFile._write
    with simulation({}, NamesWorld) as world:
        world.visit(0, "a")
        world.visit(0, "b")
        with mock.patch.multiple(StateFile, _write=write_only_the_header, _rewrite=lambda _: None):
            refuse_with_distrust(world)
        with pytest.raises(SinkRefused, match=r"former name.*--acked"):
            world.forwarder().run(once=True)


def test_an_unsafe_setting_also_distrusts_the_receipts_of_watched_items() -> None:
    with simulation({}, NamesWorld) as world:
        world.visit(0, "a")
        world.reboot()  # Without `retain`, recovery deletes the acked items.
        world.visit(0, "b", "resend")
        refuse_with_distrust(world)
        with mock.patch.object(world.broker, "open", wraps=world.broker.open) as opened:
            world.forwarder().check()
        sources = [call.args[0] for call in opened.call_args_list]
        assert [source.receipt for source in sources if source.name == "a"] == [99]


@pytest.mark.parametrize("reconnects", [True, False])
def test_a_periodic_check_of_all_names_notices_a_server_with_a_forgotten_loss(
    reconnects: bool,
) -> None:
    def fail_over(*_: object) -> None:
        world.broker.text = f"[1, [[{position - 1}, {position}]]]"

    def check_and_stop(self: Reconciler) -> None:
        with pytest.raises(SinkUnavailable):
            check(self)
        raise SinkRefused("the next connection fails")

    check = Reconciler._verify_all_names
    with simulation({}, RollbackWorld) as world:
        world.play(("put", ["now"]), ("run",))
        forwarder = Forwarder(world.queue, world.broker, name="b", acked="skip", on_warning=len)
        forwarder.run(once=True)
        world.put(["now"] * 2)
        forwarder.run(once=True)
        position = position_of(world.broker.stream[0].offset)
        with mock.patch.object(Forwarder, "_pump", fail_over):
            if not reconnects:
                stopping = mock.patch.object(Reconciler, "_verify_all_names", check_and_stop)
                with stopping, pytest.raises(SinkRefused):
                    forwarder.run(once=True)
                assert (forwarder.missing, forwarder.lost) == (1, 0)
            forwarder.run(once=True)
        assert (forwarder.missing, forwarder.lost) == (0, 1)


def test_a_check_of_all_names_keeps_the_mark_of_a_new_output_file(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    def check_and_pump(self: Forwarder, feed: Any, reconciler: Reconciler, *rest: Any) -> None:
        reconciler._verify_all_names()
        pump(self, feed, reconciler, *rest)

    q, copy, url, pump = open_queue(), tmp_path / "copy", f"file:{tmp_path}/out", Forwarder._pump
    q.put(b"x")
    mpqueue.backup(q.path, copy)
    with mock.patch.object(Forwarder, "_pump", check_and_pump):
        forward_once(url, path=copy)
    forward_once(url, path=copy)


def test_postgres_is_refused_after_a_rollback_a_failover_and_a_failback(
    schema: Schema, forward_once: ForwardOnce
) -> None:
    def copy_rows(source: str, target: str) -> None:
        for table in ("source", "message"):
            client.execute(f"CREATE TABLE IF NOT EXISTS {target}_{table} (LIKE mpq_{table})")
            client.execute(f"DELETE FROM {target}_{table}")
            client.execute(f"INSERT INTO {target}_{table} TABLE {source}_{table}")

    q, url, client = schema
    q.put_many([b"1", b"2"])
    snapshot = shutil.copytree(q.path, f"{q.path}-snapshot")
    copy_rows("mpq", "y")
    with q.consumer() as consumer:
        consumer.reserve().dead_letter()
    forward_once(url)
    copy_rows("mpq", "x")
    copy_rows("y", "mpq")
    forward_once(url, path=snapshot)
    forward_once(url, path=snapshot)
    copy_rows("x", "mpq")
    assert "may lack up to 2 acked items" in forward_once(url, path=snapshot, code=7)
    mpqueue.destroy(snapshot)


@pytest.mark.parametrize("truncated", [False, True])
def test_a_return_from_another_sink_is_refused_only_if_the_table_has_changed(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path, truncated: bool
) -> None:
    q, url, client = schema
    q.set_options(retain=3600)
    q.put(b"x")
    forward_once(url)
    q.put(b"y")
    forward_once(f"file:{tmp_path}/out", "--acked=skip")
    if truncated:
        client.execute("TRUNCATE mpq_message")
    forward_once(url, code=7 if truncated else 0)


@pytest.mark.parametrize("broker", ["nats"], indirect=True)
@pytest.mark.parametrize(("gone", "lost"), [((2, 4), "at most 3 lost"), ((3, 4), "2 lost")])
def test_a_loss_under_a_former_name_is_an_upper_bound_if_messages_follow_the_gap(
    broker: Nats, open_queue: OpenQueue, forward_once: ForwardOnce, gone: tuple[int], lost: str
) -> None:
    async def delete(js: Any) -> None:
        before = (await js.get_last_msg("mpq", f"mpq.spool.{q.uuid}")).seq - 4
        for number in gone:
            await js.delete_msg("mpq", before + number)

    (q := open_queue()).put_many([b"1", b"2", b"3", b"4"])
    forward_once(broker.url, "--create")
    q.put(b"5")
    forward_once(broker.url, "--name=b", "--acked=skip")
    broker.call(delete)
    forward_once(broker.url, code=7)
    assert f"0 resent, {lost} by the sink" in forward_once(broker.url, "--acked=resend", code=5)


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_a_loss_is_an_upper_bound_if_the_name_changes_with_the_address(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    """The new address can lead to the same broker, which has every item under the former name."""
    open_queue(segment_size=65536).put_many([bytes(8000)] * 100, atomic=False)
    forward_once(broker.url)
    socket = Path(broker.url.removeprefix("redis+unix://"))
    (alias := socket.with_name("alias")).symlink_to(socket)
    assert "at most" in forward_once(f"redis+unix://{alias}", "--name=b", "--acked=resend", code=5)


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_retain_is_not_blamed_for_items_that_later_ones_have_overtaken(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    (q := open_queue(retain=600)).put(b"1")
    forward_once(broker.url, "--name=a")
    q.put(b"2")
    forward_once(broker.url, "--name=b", "--acked=skip")
    with broker.client() as client:
        client.delete(f"mpq:a:{q.uuid}")
    assert "cannot be inserted before" in forward_once(broker.url, "--acked=resend", code=5)


@pytest.mark.parametrize("sent_before_backup", [False, True])
def test_a_restored_queue_notices_the_loss_of_items_that_were_put_after_its_backup(
    broker: Broker,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    tmp_path: Path,
    sent_before_backup: bool,
) -> None:
    q, copy = open_queue(), tmp_path / "copy"
    q.put(b"before")
    if sent_before_backup:
        forward_once(broker.url, *broker.extra)
    mpqueue.backup(q.path, copy)
    forward_once(broker.url, *broker.extra)
    broker.snapshot()
    q.put_many([b"after"] * 3)
    forward_once(broker.url)
    assert "0 lost" in forward_once(broker.url, "--trust-backup", path=copy)
    broker.roll_back()
    assert "at most 3 lost" in forward_once(broker.url, path=copy, code=5)
    assert "0 lost" in forward_once(broker.url, path=copy)


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_a_skip_to_a_new_sink_covers_the_items_that_were_put_after_the_backup(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    q, copy = open_queue(), tmp_path / "copy"
    q.put(b"before")
    forward_once(broker.url)
    mpqueue.backup(q.path, copy)
    q.put(b"after")
    forward_once(broker.url)
    forward_once(broker.url, "--trust-backup", path=copy)
    for other in run_server("redis"):
        assert "0 lost" in forward_once(other.url, "--acked=skip", path=copy)
        assert "0 lost" in forward_once(other.url, path=copy)


def test_a_skip_for_a_replaced_table_covers_the_items_that_were_put_after_the_backup(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    (q, url, client), copy = schema, tmp_path / "copy"
    q.put(b"before")
    forward_once(url)
    mpqueue.backup(q.path, copy)
    q.put(b"after")
    forward_once(url)
    forward_once(url, "--trust-backup", path=copy)
    client.execute("TRUNCATE mpq_message")
    forward_once(url, path=copy, code=7)
    assert "0 lost" in forward_once(url, "--acked=skip", path=copy)
    assert "0 lost" in forward_once(url, path=copy)


@pytest.mark.extended
@pytest.mark.parametrize("rewind", ["resend", "create", "another queue"])
def test_a_rewind_does_not_hide_the_loss_of_items_that_were_put_after_the_backup(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path, rewind: str
) -> None:
    (q, url, client), copy = schema, tmp_path / "copy"
    q.put(b"before")
    forward_once(url)
    mpqueue.backup(q.path, copy)
    q.put_many([b"after"] * 3)
    forward_once(url)
    if rewind == "resend":
        client.execute("TRUNCATE mpq_message")
        with mock.patch.object(Reconciler, "_decide", side_effect=SinkRefused("interrupted")):
            forward_once(url, "--acked=resend", path=copy, code=7)
    else:
        client.execute("DROP TABLE mpq_message")
    if rewind == "another queue":
        with mpqueue.Queue(tmp_path / "other") as other:
            forward_once(url, "--create", path=other.path)
    assert "at most 4 lost" in forward_once(url, "--create", "--acked=resend", path=copy, code=5)
    assert "0 lost" in forward_once(url, path=copy)


@pytest.mark.extended
def test_a_restored_queue_does_not_repeat_a_loss_that_was_counted_before_its_backup(
    schema: Schema, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    (q, url, client), copy = schema, tmp_path / "copy"
    q.put(b"lost")
    forward_once(url)
    client.execute("DROP TABLE mpq_message")
    with mock.patch("mpqueue.forward.history.missing_records", return_value=(x for x in ())):
        assert "1 lost" in forward_once(url, "--create", code=5)
    mpqueue.backup(q.path, copy)
    assert "0 lost" in forward_once(url, "--trust-backup", path=copy)


def test_the_new_items_of_a_restored_queue_do_not_replace_those_of_the_original() -> None:
    """If the original queue has rebooted since the backup, both queues use the same epoch."""
    first, last = position_of((2, 11)), position_of((2, 15))
    watch = watch_original(position_of((1, 10)), last, 1, "sink", "uuid", "name")
    ledger = Ledger(last)
    ledger.spans = [Span(first, last, 5)]
    assert watch.unlisted(ledger, last, watch.after, watch.until) == 5


@pytest.mark.parametrize("broker", ["redis", "postgres"], indirect=True)
def test_the_forwarder_can_return_from_nats_to_another_broker(
    broker: Broker, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue(retain=600)
    q.put(b"1")
    forward_once(broker.url, *broker.extra)
    for nats in run_server("nats"):
        q.put(b"2")
        forward_once(nats.url, "--create", "--acked=skip")
    q.put(b"3")
    forward_once(broker.url)
    assert bodies(broker, q) == [b"1", b"2", b"3"]
