"""The forwarder stops if there is evidence that unread items were removed."""

import gzip
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from brokers import Redis, hides_skips
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, broker, forward_once
from mpqueue._core.forward_state import StateFile
from mpqueue._model.forwarding.ledger import Change, Kind, Span
from mpqueue.cli import main
from mpqueue.forward import Forwarder, SinkRefused
from test_final_checks import after_the_first_batch
from test_forwarder import MemorySink

pytestmark = pytest.mark.extended

__all__ = ["broker", "forward_once"]  # fixtures


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize(
    ("reads", "kept", "unread"),
    [([2], 3, 5), ([2], 0, 8), ([0], 3, 7), ([], 3, 0), ([7], 3, 0), ([0, 10], 0, 0)],
)
def test_trimming_entries_that_no_group_has_read_is_reported(
    broker: Redis,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    reads: list[int],
    kept: int,
    unread: int,
) -> None:
    q = open_queue()
    q.put_many([b"x"] * 10)
    forward_once(broker.url)
    with broker.client() as client:
        (key,) = client.keys(f"mpq:*:{q.uuid}")
        for group, number in enumerate(reads):
            client.xgroup_create(key, group, "0")
            if number:
                client.xreadgroup(group, "reader", {key: ">"}, number, noack=True)
        client.xtrim(key, kept, approximate=False)
    code = 7 if unread else 0
    assert main(["forward", str(q.path), broker.url, "--check"]) == code
    q.put(b"next")
    for options in ("", "?protocol=2", "?protocol=3"):
        text = forward_once(broker.url + options, code=code)
        assert text.count("MINID") == text.count(f" {unread} items were removed") == bool(unread)
    assert "applies because" not in forward_once(broker.url, "--acked=resend", code=code)
    assert len(q) == bool(unread)
    forward_once(broker.url, "--acked=skip")
    with broker.client() as client:  # Later trimming of entries that were read needs no choice.
        for group in range(len(reads)):
            client.xreadgroup(group, "reader", {key: ">"}, noack=True)
        q.put(b"last")
        forward_once(broker.url)
        client.xtrim(key, 1, approximate=False)
    forward_once(broker.url)


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize(
    ("kept", "code"), [("0123", 0), ("01", 0), ("123", 7), ("023", 7), ("02", 7)]
)
def test_a_copy_of_a_redis_stream_does_not_hide_missing_entries(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce, kept: str, code: int
) -> None:
    q, items = open_queue(), [b"0", b"1", b"2", b"3"]
    q.put_many(items)
    forward_once(broker.url)
    with broker.client() as client:
        (key,) = client.keys(f"mpq:*:{q.uuid}")
        entries = client.xrange(key)
        client.delete(key)
        for name, fields in (entries[int(number)] for number in kept):
            client.xadd(key, fields, name)
        forward_once(broker.url, code=code)
        if code:
            assert "RENAME" in forward_once(broker.url, code=7)
            client.rename(key, "partial")
    forward_once(broker.url)
    assert bodies(broker, q) == items


@pytest.mark.parametrize("then", ["write", "check", "terminate"])
@pytest.mark.parametrize("first", ["nothing", "compress", "rename"])
def test_deleting_the_open_output_file_requires_a_choice(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path, first: str, then: str
) -> None:
    def delete() -> None:
        if first == "compress":
            (tmp_path / "out.1.gz").write_bytes(gzip.compress(path.read_bytes()))
        (path.rename(tmp_path / "read") if first == "rename" else path).unlink()
        if then == "write":
            q.put(b"second")

    q, path = open_queue(), tmp_path / "out"
    q.put(b"first")
    code = 7 if first == "nothing" else 0
    with after_the_first_batch(delete, terminate=then == "terminate"):
        forward_once(f"file:{path}", code=code or (143 if then == "terminate" else 0))
    forward_once(f"file:{path}", code=code)
    forward_once(f"file:{path}", "--acked=resend")
    assert ("first" in path.read_text()) == bool(code)


def test_acked_option_without_effect_is_reported(
    open_queue: OpenQueue, forward_once: ForwardOnce, tmp_path: Path
) -> None:
    open_queue().put(b"x")
    assert "not needed" not in forward_once(f"file:{tmp_path}/a")
    assert "--acked resend was not needed" in forward_once(f"file:{tmp_path}/a", "--acked=resend")
    assert "not needed" not in forward_once(f"file:{tmp_path}/b", "--acked=resend")


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize("group", ["none", "unused", "pending", "overtaken", "reader"])
def test_check_lists_removals_without_evidence_of_a_reader_as_unknown(
    broker: Redis, open_queue: OpenQueue, capfd: pytest.CaptureFixture[str], group: str
) -> None:
    def is_unknown(*options: str) -> bool:
        for mode in (["--once", *options], ["--check"]):
            assert main(["forward", str(q.path), broker.url, *mode]) == 0
        return "whether removed entries were read" in "".join(capfd.readouterr())

    q = open_queue()
    q.put_many([b"x"] * 10)
    assert not is_unknown()
    with broker.client() as client:
        (key,) = client.keys(f"mpq:*:{q.uuid}")
        if group != "none":
            client.xgroup_create(key, group, "$" if group == "unused" else "0")
        if group == "reader":
            client.xreadgroup(group, "reader", {key: ">"}, noack=True)
            assert not is_unknown()  # Only this check shows that the read preceded the trim.
        if group == "pending":
            client.xreadgroup(group, "reader", {key: ">"})
            client.xdel(key, *(name for name, _ in client.xrange(key)))
        client.xtrim(key, 1, approximate=False)
        if group == "overtaken":
            client.xreadgroup(group, "reader", {key: ">"}, noack=True)
    assert is_unknown() == (group != "reader")
    assert is_unknown("--name=new", "--acked=skip") == (group != "reader")


def trim_unread(broker: Redis, key: str, kept: int) -> None:
    with broker.client() as client:
        client.xgroup_create(key, "idle", "0")
        client.xtrim(key, kept, approximate=False)


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize("when", ["stopped", "renamed", "running", "terminated", "strict"])
def test_allow_weak_counts_unread_removals_once_and_continues(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce, when: str
) -> None:
    q, run = open_queue(), partial(forward_once, broker.url, "--allow-weak")
    trim = partial(trim_unread, broker, f"mpq:spool:{q.uuid}", 3)
    q.put_many([b"x"] * 10)
    if when == "running":
        with after_the_first_batch(trim):
            text = run(code=5)
    else:
        if when == "terminated":
            with after_the_first_batch(trim, terminate=True):
                run(code=5)
        else:
            run()
            trim()
        q.put(b"next")
        if when == "strict":
            assert "7 items were removed" in run("--strict", code=7)
            return
        text = run(*["--name=new", "--acked=skip"] * (when == "renamed"), code=5)
    assert "at most 7 lost" in text
    assert text.count("7 items") == 1
    assert len(q) == 0
    run()


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_a_possible_loss_concerns_only_the_name_under_which_it_was_found(
    broker: Redis, open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    q = open_queue()
    for name in "ab":
        q.put_many([b"x"] * 3)
        forward_once(broker.url, "--name", name, "--acked=skip")
    trim_unread(broker, f"mpq:b:{q.uuid}", 1)
    with broker.client() as client:
        client.xtrim(f"mpq:a:{q.uuid}", 1, approximate=False)  # A reader has processed these.
        assert "removed from mpq:b:" in forward_once(broker.url, code=7)
        client.xgroup_destroy(f"mpq:b:{q.uuid}", "idle")
    assert "former name" not in forward_once(broker.url, code=7)
    assert "3 resent, 0 lost" in forward_once(broker.url, "--name=a")


@pytest.mark.parametrize("broker", ["redis", "postgres"], indirect=True)
@pytest.mark.parametrize(("first", "behind"), [([], True), (["--acked=skip"], False)])
def test_one_error_lists_every_problem_after_the_ledger_is_lost(
    broker: Any, open_queue: OpenQueue, forward_once: ForwardOnce, first: list[str], behind: bool
) -> None:
    q = open_queue()
    q.put_many([b"x"] * 3)
    forward_once(broker.url, "--create")
    with closing(StateFile(q)) as file:
        file.save(file.state._replace(missing=2))
    if isinstance(broker, Redis):
        trim_unread(broker, f"mpq:spool:{q.uuid}", 1)
    if behind:
        q.put(b"not forwarded")
        with q.consumer() as consumer:
            consumer.reserve().ack()
    Path(q.path, "forward").unlink()
    text = forward_once(broker.url, *first, code=7)
    assert text.count("can no longer be checked") == text.count("lacked up to 2") == 1
    assert ("acked items that the sink lacks" in text) == behind
    forward_once(broker.url, "--acked=skip")
    forward_once(broker.url)


def test_skip_does_not_dismiss_a_loss_that_follows_the_list_of_problems(
    open_queue: OpenQueue,
) -> None:
    q, sink = open_queue(), MemorySink()
    q.put_many([b"1", b"2"])
    Forwarder(q, sink).run(once=True)
    Path(q.path, "forward").unlink()
    with pytest.raises(SinkRefused, match="can no longer be checked"):
        Forwarder(q, sink).run(once=True)
    sink.records.pop()
    with pytest.raises(SinkRefused, match="acked items that the sink lacks"):
        Forwarder(q, sink, acked="skip").run(once=True)


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize("kind", [Kind.SUMMARY, Kind.PRESUMED])
@pytest.mark.parametrize("then", ["wait", "read on", "lose the count"])
@pytest.mark.parametrize("unread", [-1, 0, 2])
def test_removals_are_checked_where_the_ledger_is_inexact(
    broker: Redis,
    open_queue: OpenQueue,
    forward_once: ForwardOnce,
    kind: Kind,
    then: str,
    unread: int,
) -> None:
    q = open_queue()
    for _ in range(20):
        q.put(b"now")
        q.put(b"later", delay=3600)
    forward_once(broker.url)
    with closing(StateFile(q)) as file:
        first, last = file.ledger.spans[0].first, file.ledger.end
        records = 20 if kind == Kind.SUMMARY else last - first + 1
        file.apply(Change(0, last, [Span(first, last, records, kind)]))
        file.save(file.state)
    key = f"mpq:spool:{q.uuid}"
    with broker.client() as client:
        read = partial(client.xreadgroup, "group", "reader", {key: ">"}, noack=True)
        client.xgroup_create(key, "group", "0")
        read(count=4)
        client.xtrim(key, 17, approximate=False)
        forward_once(broker.url)
        read(count=6)
        client.xtrim(key, 10 - unread, approximate=False)
        if then == "read on":
            read(count=3)
        elif then == "lose the count":
            client.xgroup_setid(key, "group", client.xinfo_groups(key)[0]["last-delivered-id"])
        hidden = then == "read on" and hides_skips(client)
    # Without the group's count, nothing shows whether the entry after its position was removed.
    stops = (unread > 0 and not hidden) or (then, unread) == ("lose the count", 0)
    for _ in range(2):
        forward_once(broker.url, code=7 if stops else 0)
    forward_once(broker.url, "--acked=skip")
    forward_once(broker.url)
