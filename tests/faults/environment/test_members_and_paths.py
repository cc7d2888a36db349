"""Queues work with more processes than `max_members` and with unusual path names.

The paths contain spaces, control characters and invalid UTF-8. They are tested through both the
Python API and the CLI.
"""

import contextlib
import errno
import json
import os
import sys
from pathlib import Path

import pytest

import forked
import forked_cli
import mpqueue
from mpqueue import metrics
from rig import Child, drain

MEMBERS = 12
ITEMS = 200

JOIN = """
q = mpqueue.Queue(args[0])
send("open")
while True:
    word = receive()
    if word == "put":
        for n in range(int(args[2])):
            q.put(args[1] + b" %d" % n)
        send("done")
    elif word == "consume":
        with q.consumer() as c:
            send(*(item.body.split()[0].decode() for item in c.drain(ack="on_read")))
            receive()
    else:
        break
q.close()
"""


def run_cli(*words: object) -> str:
    """Run the CLI and return its standard output."""
    command = [sys.executable, "-P", "-m", "mpqueue", *map(str, words)]
    return forked.run(command, capture_output=True, text=True, check=True).stdout


@pytest.mark.exhaustive
def test_queue_works_with_more_processes_than_max_members(tmp_path: Path) -> None:
    path = tmp_path / "spool"
    with (
        mpqueue.Queue(path, max_members=4, durability="none") as q,
        contextlib.ExitStack() as stack,
    ):
        children = [
            stack.enter_context(Child(JOIN, path, b"p%d" % p, ITEMS)) for p in range(MEMBERS)
        ]
        for child in children:
            assert child.receive() == "open"
        now = q.stats()
        assert (now.members, now.members_alive) == (4, 4), "only 4 of the 13 handles have an entry"
        named = {member.pid for member in q.members()}
        assert len(named) == 4
        children.sort(key=lambda child: child.pid not in named)
        assert metrics.read(path).values["members_alive"] == 4
        assert "4 handles or more" in run_cli("doctor", path)
        assert json.loads(run_cli("stats", path, "--json"))["members_alive"] == 4
        for child in children:
            child.send("put")
        for child in children:
            assert child.receive() == "done"
        assert len(q) == q.stats().items_enqueued == MEMBERS * ITEMS
        # Consume from a process that has no entry in the member table.
        assert not q.stats().consumer_attached
        children[-1].send("consume")
        words = children[-1].receive().split()
        for now in (vars(q.stats()), metrics.read(path).values):
            assert (now["consumer_attached"], now["consumer_pid"]) == (True, 0)
        children[-1].send("go on")
        assert sorted(words) == sorted(f"p{p}" for p in range(MEMBERS) for _ in range(ITEMS))
        for child in children[::2]:
            child.kill()
        for child in children[1::2]:
            child.send("put")
            assert child.receive() == "done"
        # A new process reuses the entry of a dead one.
        late = stack.enter_context(Child(JOIN, path, b"late", ITEMS))
        assert late.receive() == "open"
        assert late.pid in [member.pid for member in q.members() if member.alive]
        late.send("put")
        assert late.receive() == "done"
        assert len(q) == (MEMBERS // 2 + 1) * ITEMS
        assert q.stats().items_enqueued == MEMBERS * ITEMS + (MEMBERS // 2 + 1) * ITEMS
        with pytest.raises(mpqueue.QueueInUse):
            mpqueue.destroy(path)
        for child in [*children[1::2], late]:
            child.send("end")
            child.expect_exit()
        now = q.stats()
        assert now.claim_gaps == now.lost_items == 0
    assert len(drain(path)) == (MEMBERS // 2 + 1) * ITEMS


def test_consumer_without_a_member_entry_excludes_other_consumers(tmp_path: Path) -> None:
    """ConsumerBusy may be unable to report the pid of such a consumer."""
    path = tmp_path / "spool"
    with (
        mpqueue.Queue(path, max_members=1, durability="none") as q,
        Child(
            "q = mpqueue.Queue(args[0]); c = q.consumer(); send('has'); receive(); q.close()", path
        ) as child,
    ):
        assert child.receive() == "has"
        with pytest.raises(mpqueue.ConsumerBusy) as busy:
            q.consumer()
        assert busy.value.pid in (-1, child.pid)
        child.kill()
        q.consumer(wait=60).close()


NAMES = [
    b"with space",
    b" leading and trailing ",
    b"new\nline",
    b"tab\tand 'quotes\" $HOME `id` *?[x]",
    b"not utf-8 \xff\xfe\x80",
    "snow \u2603 \U0001f4ee".encode(),
    b"-leading-dash",
    b"red \x1b[31m and a bell \a",
    b"x" * 200,
]
name = pytest.mark.parametrize("name", NAMES, ids=lambda name: repr(name)[:20])


@name
def test_any_path_works(tmp_path: Path, name: bytes) -> None:
    path = os.fsencode(tmp_path) + b"/" + name
    with mpqueue.Queue(path) as q:
        assert os.fsencode(q.path) == path
        q.put(b"x")
        assert len(repr(q).encode("utf-8", "surrogateescape")) > 0
    with mpqueue.Queue(Path(os.fsdecode(path)), create=False) as q, q.consumer() as c:
        assert c.take().body == b"x"
        with pytest.raises(mpqueue.QueueInUse) as refused:
            mpqueue.destroy(path)
        assert os.fsdecode(path) in str(refused.value)
    with mpqueue.inspect(os.fsdecode(path)) as view:
        assert list(view.items()) == []
    mpqueue.destroy(path)
    assert os.listdir(tmp_path) == []


@pytest.mark.exhaustive
@name
def test_any_path_works_on_the_command_line(tmp_path: Path, name: bytes) -> None:
    path = os.fsencode(tmp_path) + b"/" + name
    command = [sys.executable, "-P", "-m", "mpqueue"]
    done = forked.run([*command, "put", path], input=b"one\ntwo\n", capture_output=True)
    assert (done.returncode, _control_characters(done.stderr)) == (0, b""), done.stderr
    done = forked.run([*command, "get", path, "-n", "2"], capture_output=True)
    assert (done.returncode, done.stdout) == (0, b"one\ntwo\n"), done.stderr
    for subcommand in ("init", "stats", "verify", "doctor", "top", "repair"):
        once = ["--once"] if subcommand == "top" else []
        done = forked.run([*command, subcommand, path, *once], capture_output=True)
        assert done.returncode == 0, (subcommand, done.stdout, done.stderr)
        assert b"Traceback" not in done.stderr
        assert _control_characters(done.stdout + done.stderr) == b"", subcommand
    done = forked.run([*command, "peek", path + b"-"], capture_output=True)
    assert (done.returncode, _control_characters(done.stderr)) == (7, b""), done.stderr


def _control_characters(output: bytes) -> bytes:
    """Check that `output` is valid UTF-8, and return its control characters except newlines."""
    output.decode()
    return bytes(byte for byte in output if (byte < 32 and byte != 10) or byte == 127)


def test_path_longer_than_the_system_allows_is_an_oserror(tmp_path: Path) -> None:
    for path in (tmp_path / ("x" * 300), tmp_path.joinpath(*["y" * 200] * 21)):
        with pytest.raises(OSError, match="directory: File name too long") as refused:
            mpqueue.Queue(path)
        assert refused.value.errno == errno.ENAMETOOLONG
        assert str(path)[:100] in str(refused.value)
    with pytest.raises(ValueError, match="null"):
        mpqueue.Queue(str(tmp_path) + "/a\0b")
    assert os.listdir(tmp_path) == []


def test_relative_path_survives_a_change_of_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with mpqueue.Queue("spool", segment_size=1 << 16) as q:
        monkeypatch.chdir("/")
        for _ in range(200):
            q.put(bytes(1000))
        with q.consumer() as c:
            assert len(list(c.drain(ack="on_read"))) == 200
    assert (tmp_path / "spool" / "meta").exists()


def test_symlink_to_the_directory_opens_the_same_queue(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "spool", target_is_directory=True)
    with mpqueue.Queue(tmp_path / "spool") as one, mpqueue.Queue(tmp_path / "link") as two:
        one.put(b"x")
        assert len(two) == 1
        with one.consumer(), pytest.raises(mpqueue.ConsumerBusy):
            two.consumer()


def test_dot_dot_after_a_symbolic_link_is_resolved_as_the_kernel_does(tmp_path: Path) -> None:
    (tmp_path / "releases" / "v1").mkdir(parents=True)
    (tmp_path / "current").symlink_to("releases/v1")
    path = tmp_path / "current" / ".." / "jobs"
    with mpqueue.Queue(tmp_path / "jobs") as unrelated:
        unrelated.put(b"unrelated")
    with mpqueue.Queue(path) as queue:
        queue.put(b"intended")
    mpqueue.backup(path, path.with_name("copy"))
    for each in path, tmp_path / "releases" / "copy":
        with mpqueue.inspect(each) as view:
            assert [item.body for item in view.items()] == [b"intended"]
    mpqueue.destroy(path)
    assert not (tmp_path / "releases" / "jobs").exists()
    with mpqueue.inspect(tmp_path / "jobs") as view:
        assert [item.body for item in view.items()] == [b"unrelated"]


def test_dot_dot_after_a_missing_directory_does_not_lead_to_a_queue(spool: Path) -> None:
    mpqueue.Queue(spool).close()
    with pytest.raises((mpqueue.NotAQueue, FileNotFoundError)):
        mpqueue.Queue(spool.with_name("missing") / ".." / spool.name)


def test_a_queue_named_dead_can_be_next_to_a_queue_named_meta(tmp_path: Path) -> None:
    for name in "meta", "dead":
        assert forked_cli.run_cli("put", tmp_path / name, stdin=b"item").returncode == 0
