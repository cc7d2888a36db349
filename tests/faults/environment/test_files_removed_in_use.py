"""Deleting, replacing or truncating the files of an open queue raises exceptions.

Child processes call the API while the test tampers with the directory or its files. Each child must
exit with status 0, which rules out a SIGBUS, a hang and an unexpected exception.
"""

import os
import random
import signal
from pathlib import Path

import pytest

import mpqueue
from mpqueue._model import layout
from rig import Child, assert_message, create_queue, drain, remove, wait_until

pytestmark = pytest.mark.extended

policy = pytest.mark.parametrize("durability", ["none", "interval", "group", "sync"])

KINDS = """
import threading
def kind(action):
    try:
        action()
    except Exception as error:
        return type(error).__name__
    return "ok"
"""


# ---- Deleted or replaced files


@pytest.mark.each_value
@policy
@pytest.mark.parametrize("how", ["directory", "meta", "replaced"])
def test_deleted_queue_raises_queue_removed(tmp_path: Path, durability: str, how: str) -> None:
    """Calls that access the disk raise. Puts that only write to memory may succeed at first."""
    path = tmp_path / "spool"
    script = (
        KINDS
        + """
q = mpqueue.Queue(args[0], segment_size=65536, durability=args[1].decode())
c = q.consumer()
q.put(b"x")
item = c.reserve()
send("open")
receive()
try:
    for _ in range(1000):
        q.put(bytes(1000))
except mpqueue.QueueRemoved as error:
    assert error.errno == errno.ENOENT and isinstance(error, FileNotFoundError)
    assert os.fsdecode(args[0]) in str(error) and "open it again" in str(error), error
else:
    raise AssertionError("1000 puts succeeded on a deleted queue")
if args[1] in (b"group", b"sync"):
    assert len(q) == 2  # The first put after the deletion raised.
for action in (q.flush, q.seal, lambda: q.put_many([bytes(60_000)] * 3, atomic=False),
            lambda: q.set_options(capacity=5)):
    assert kind(action) == "QueueRemoved", action
while (got := kind(lambda: c.take(timeout=10))) == "ok":
    pass
assert got == "QueueRemoved", got
assert kind(item.ack) in ("ok", "QueueRemoved")
assert kind(c.checkpoint) == "QueueRemoved"
assert kind(q.stats) == kind(q.members) == kind(lambda: len(q)) == "ok"
c.close()
q.close()
send("closed")
"""
    )
    with Child(script, path, durability) as child:
        assert child.receive() == "open"
        if how == "directory":
            remove(path)
        elif how == "meta":
            (path / "meta").unlink()
        else:
            remove(path)
            create_queue(path, [b"new"])
        child.send()
        assert child.receive() == "closed"
        child.expect_exit()
    if how == "replaced":
        assert drain(path) == [b"new"]


@policy
@pytest.mark.parametrize("how", ["deleted", "replaced"])
def test_deleted_segments_are_reported_and_later_puts_are_rejected(
    tmp_path: Path, durability: str, how: str
) -> None:
    """A flush detects the unlinked segment. Puts rejected after that do not count as lost."""
    path = tmp_path / "spool"
    with mpqueue.Queue(path, segment_size=1 << 16, durability=durability, interval=3600) as q:
        for n in range(100):
            q.put(b"%d" % n * 300)
        q.flush()
        for file in path.glob("segment-*"):
            data = file.read_bytes()
            file.unlink()
            if how == "replaced":
                file.write_bytes(data)
        if durability in ("none", "interval"):  # These puts do not access the disk.
            q.put(b"unknown")
            with pytest.raises(mpqueue.QueueRemoved, match="open it again"):
                q.flush()
        else:
            with pytest.raises(mpqueue.QueueRemoved, match="may be lost"):
                q.put(b"unknown")
        assert len(q) == 101
        for _ in range(3):
            with pytest.raises(mpqueue.QueueRemoved, match="open it again"):
                q.put(b"refused")
            with pytest.raises(mpqueue.QueueRemoved, match="open it again"):
                q.put_many([b"refused"] * 3)
        assert len(q) == 101
    reported: list[mpqueue.Corrupt] = []
    with mpqueue.Queue(path, on_loss=reported.append) as q, q.consumer() as c:
        got = [item.body for item in c.drain(ack="on_read")]
        lost = q.stats().lost_items
        assert lost == sum(loss.lost_items for loss in reported) == 101 - len(got)
        assert lost == (101 if how == "deleted" else 1)
        q.put(b"next")
        item = c.take()
        assert item is not None and item.body == b"next"


@pytest.mark.parametrize("durability", ["none", "interval"])
def test_close_reports_a_removal_that_no_earlier_call_detected(
    tmp_path: Path, durability: str
) -> None:
    """close() raises if unflushed items were lost, but not if they were already consumed."""
    path = tmp_path / "spool"
    q = mpqueue.Queue(path, durability=durability, interval=3600)
    q.put(b"gone")
    remove(path)
    with pytest.raises(mpqueue.QueueRemoved, match="open it again"):
        q.close()
    assert q.closed
    q.close()
    q = mpqueue.Queue(path, durability=durability, interval=3600)
    q.put(b"taken")
    with q.consumer() as c:
        assert c.take() is not None
        remove(path)
    q.close()


BLOCKED = {
    # A put in the consumer's only thread would raise Full after a second, so close the consumer.
    "put": "lambda: (c.close(), q.put(b'never'))",
    "put_many": "lambda: (c.close(), q.put_many([b'never']))",
    "reserve": "lambda: [c.take() for _ in range(9)]",
    "reserve_many": "lambda: [c.ack_many(c.reserve_many(1)) for _ in range(9)]",
    "wait": "lambda: [(c.take(0), c.wait()) for _ in range(9)]",
    "consumer": "lambda: other.consumer(wait=600)",
    "join": "lambda: q.join(600)",
}


@pytest.mark.parametrize("call", BLOCKED)
def test_deleting_the_directory_ends_a_blocked_call(tmp_path: Path, call: str) -> None:
    path = tmp_path / "spool"
    script = (
        KINDS
        + f"""
q = mpqueue.Queue(args[0], capacity=1, durability="none")
other = mpqueue.Queue(args[0])
c = q.consumer()
q.put(b"full")
send("open")
send(kind({BLOCKED[call]}))
q.close()
other.close()
"""
    )
    with mpqueue.Queue(path, capacity=1, durability="none") as watch, Child(script, path) as child:
        assert child.receive() == "open"
        before = watch.stats().waits
        if call != "join":
            wait_until(lambda: watch.stats().waits > before + 2)
        remove(path)
        assert child.receive() == "QueueRemoved"
        child.expect_exit()


def test_deletion_is_reported_to_four_busy_processes(tmp_path: Path) -> None:
    path = tmp_path / "spool"
    script = """
q = mpqueue.Queue(args[0], segment_size=65536)
send("open")
try:
    if args[1] == b"0":
        with q.consumer() as c:
            while True:
                c.take()
    while True:
        q.put(bytes(1000))
except mpqueue.QueueRemoved:
    send("removed")
q.close()
"""
    children = [Child(script, path, n) for n in range(4)]
    try:
        for child in children:
            assert child.receive() == "open"
        with mpqueue.Queue(path) as q:
            wait_until(lambda: q.stats().items_acked > 100)
            remove(path)
        for child in children:
            assert child.receive() == "removed"
            child.expect_exit()
    finally:
        for child in children:
            child.__exit__(None, None, None)
    assert not path.exists()


def test_open_queue_survives_a_directory_rename(tmp_path: Path) -> None:
    """The handle refers to the directory by file descriptor."""
    with mpqueue.Queue(tmp_path / "a", segment_size=1 << 16) as q, q.consumer() as c:
        (tmp_path / "a").rename(tmp_path / "b")
        for _ in range(300):
            q.put(bytes(1000))
        assert len(list(c.drain(ack="on_read"))) == 300
        c.checkpoint()
    create_queue(tmp_path / "b", [b"x"])
    assert drain(tmp_path / "b") == [b"x"]


def test_deleted_control_file_is_named_in_the_error(tmp_path: Path) -> None:
    path = tmp_path / "spool"
    create_queue(path, [b"one"])
    with mpqueue.Queue(path) as q:
        (path / "control").unlink()
        with pytest.raises(mpqueue.QueueRemoved) as refused:
            mpqueue.Queue(path)
        assert_message(refused.value, path, "control", "in every process", "open it again")
        with pytest.raises(mpqueue.QueueRemoved, match="control"):
            q.put(b"two")
    assert drain(path)[:1] == [b"one"]


# ---- Truncated or overwritten files


def test_truncated_control_file_raises_in_a_forked_child_and_its_parent(tmp_path: Path) -> None:
    script = (
        KINDS
        + """
q = mpqueue.Queue(args[0], durability="none")
q.put(b"before")
os.truncate(os.path.join(args[0], b"control"), 0)
pid = os.fork()
if pid == 0:
    os._exit(0 if kind(lambda: q.put(b"after")) == "QueueRemoved" else 1)
assert os.waitpid(pid, 0)[1] == 0
assert kind(lambda: q.put(b"after")) == "QueueRemoved"
send("reported")
"""
    )
    with Child(script, tmp_path / "spool") as child:
        assert child.receive() == "reported"
        child.expect_exit()


ALL_CALLS = (
    KINDS
    + """
ALLOWED = {"ok", "OSError", "Corrupt", "InternalError", "QueueRemoved", "Closed", "Poisoned",
           "FlushFailed", "Full", "StaleItem", "NoSpace", "ConsumerBusy",
           "FormatError", "NotAQueue"}
import warnings
warnings.simplefilter("ignore", RuntimeWarning)
q = mpqueue.Queue(args[0], segment_size=65536, durability=args[1].decode())
other = mpqueue.Queue(args[0])
c = q.consumer()
for n in range(150):
    q.put(b"%d" % n * 100)
items = c.reserve_many(40)
c.ack_many(items[:10])
send("open")
receive()
seen = set()
def attempt(action):
    seen.add(kind(action))
for _ in range(3):
    attempt(lambda: q.put(bytes(1000)))
    attempt(lambda: q.put_nowait(bytes(1000)))
    attempt(lambda: q.put(bytes(200_000), timeout=0))
    attempt(lambda: other.put_many([bytes(1000)] * 20, timeout=0))
    attempt(lambda: c.reserve_many(50, timeout=0))
    attempt(lambda: c.reserve(0.01))
    attempt(lambda: c.peek())
    attempt(lambda: c._discard_until(20))
    attempt(lambda: c.wait(0))
    attempt(items[10].ack)
    attempt(items[11].nack)
    attempt(lambda: c.ack_many(items[12:20]))
    attempt(c.rewind)
    attempt(lambda: c.take(0))
    attempt(q.flush)
    attempt(c.checkpoint)
    attempt(q.stats)
    attempt(q.members)
    attempt(lambda: len(q))
    attempt(lambda: q.options)
    attempt(lambda: q.full())
    attempt(lambda: q.seal())
    attempt(q.unseal)
    attempt(lambda: q.set_options(capacity=1000))
    attempt(lambda: other.consumer(wait=0.01))
    attempt(lambda: mpqueue.Queue(args[0]).close())
    attempt(lambda: mpqueue.inspect(args[0]).close())
    pid = os.fork()
    if pid == 0:
        try:
            kind(lambda: q.put(b"child"))
            kind(q.stats)
            kind(q.close)
        finally:
            os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0
attempt(c.close)
attempt(other.close)
attempt(q.close)
assert seen <= ALLOWED, seen
send("alive", *sorted(seen))
"""
)


def _target_files(path: Path, kind: str) -> list[Path]:
    return sorted(path.glob("segment-*")) if kind == "segments" else [path / kind]


@pytest.mark.exhaustive
@policy
@pytest.mark.parametrize("size", [0, 4096, 20_000, -4096])
@pytest.mark.parametrize("kind", ["segments", "control", "cursor", "meta"])
def test_process_survives_truncation_of_an_open_file(
    tmp_path: Path, kind: str, size: int, durability: str
) -> None:
    """`size` is the new file size or, if negative, the change in size."""
    path = tmp_path / "spool"
    with Child(ALL_CALLS, path, durability) as child:
        assert child.receive() == "open"
        for victim in _target_files(path, kind):
            intact = victim.stat().st_size
            os.truncate(victim, min(intact, size if size >= 0 else intact + size))
        child.send()
        words = child.receive().split()
        assert words[:1] == ["alive"]
        child.expect_exit()


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("garbage", ["zeros", "ones", "random", "random words"])
@pytest.mark.exhaustive
def test_process_survives_an_overwritten_control_file(
    tmp_path: Path, garbage: str, seed: int
) -> None:
    """No call crashes or hangs, and the queue works again after it is reopened."""
    path = tmp_path / "spool"
    policies = ["none", "interval", "group", "sync"]
    with Child(ALL_CALLS, path, policies[seed]) as child:
        assert child.receive() == "open"
        control = path / "control"
        _corrupt(control, garbage, random.Random(seed))
        child.send()
        assert child.receive().split()[:1] == ["alive"]
        child.expect_exit()
    with mpqueue.Queue(path) as q:
        assert q.put(b"next") < 1 << 40, "the sequence number came from corrupt data"
        with q.consumer() as c:
            assert [item.body for item in c.drain(ack="on_read")][-1] == b"next"


def _corrupt(control: Path, garbage: str, rng: random.Random) -> None:
    size = control.stat().st_size
    with control.open("r+b", buffering=0) as file:
        if garbage == "random words":  # Most of the writes target the header page.
            for _ in range(200):
                file.seek(rng.randrange(256, 2816 if rng.random() < 0.8 else size - 8) & ~7)
                file.write(rng.randbytes(8))
        elif garbage == "random":
            file.write(rng.randbytes(size))
        else:
            file.write((b"\0" if garbage == "zeros" else b"\xff") * size)


def _overwrite_field(path: Path, field: str) -> None:
    with (path / "control").open("r+b") as file:
        file.seek(layout.CONTROL.offset(field))
        file.write(b"\xff" * layout.CONTROL.fields[field].size)


@pytest.mark.parametrize(
    ("field", "call"),
    [
        ("oldest_generation", "q.put(bytes(60_000))"),  # This put needs a new segment.
        ("oldest_generation", "q.flush()"),
        ("durable_position", "q.flush()"),
        ("durable_position", "c.reserve(0)"),
        ("durability", "q.options"),
        ("max_item", "q.set_options(capacity=5)"),
    ],
)
def test_corrupt_control_field_is_reported_as_overwritten(
    tmp_path: Path, field: str, call: str
) -> None:
    """No call may retry forever, and a flush must not succeed without writing the data."""
    path = tmp_path / "spool"
    script = f"""{KINDS}
q = mpqueue.Queue(args[0], segment_size=65536)
q.put(bytes(9000))
c = q.consumer()
item = c.reserve(0)
send("open")
receive()
try:
    {call}
except mpqueue.InternalError as error:
    send(error)
for action in (item.release, c.close, q.close):
    kind(action)
q.options, q.stats()
"""
    with Child(script, path) as child:
        assert child.receive() == "open"
        _overwrite_field(path, field)
        child.send()
        assert "overwritten" in child.receive()
        child.expect_exit()
    assert drain(path) == [bytes(9000)]


@policy
@pytest.mark.parametrize("field", ["oldest_generation", "durable_position"])
def test_open_rebuilds_a_control_file_with_a_position_beyond_the_tail(
    tmp_path: Path, field: str, durability: str
) -> None:
    path = tmp_path / "spool"
    create_queue(path, [b"one"], durability=durability)
    _overwrite_field(path, field)
    with mpqueue.inspect(path) as view:
        assert not view.trusted
    with mpqueue.Queue(path) as q:
        q.put(b"two")
        q.flush()
    assert drain(path) == [b"one", b"two"]


@pytest.mark.parametrize("action", ["checkpoint", "stats", "flush", "put", "close"])
def test_zeroed_control_file_is_reported_as_overwritten(tmp_path: Path, action: str) -> None:
    script = """
q = mpqueue.Queue(args[0], segment_size=65536)
for n in range(200):
    q.put(b"%05d" % n * 20)
control = args[0] + b"/control"
with open(control, "r+b") as file:
    file.write(bytes(os.path.getsize(control)))
for _ in range(2):
    try:
        q.put(b"x") if args[1] == b"put" else getattr(q, args[1].decode())()
    except mpqueue.InternalError as error:
        assert "overwritten" in str(error) and "open it again" in str(error), error
        send("reported")
    else:
        send("ok")
"""
    with Child(script, tmp_path / "spool", action) as child:
        assert child.receive() == "reported"
        assert child.receive() == ("ok" if action == "close" else "reported")
        child.expect_exit()


@pytest.mark.parametrize("kind", ["segments", "control"])
@pytest.mark.exhaustive
def test_four_busy_processes_survive_truncation(tmp_path: Path, kind: str) -> None:
    path = tmp_path / "spool"
    script = """
q = mpqueue.Queue(args[0], segment_size=65536, durability="none", max_segments=8)
send("open")
try:
    if args[1] == b"0":
        with q.consumer() as c:
            for n in range(1 << 60):
                if c.take(timeout=1) is None:
                    break
                if n == 1000:
                    send("busy")
    while True:
        q.put(bytes(1000), timeout=1)
except (OSError, mpqueue.MpqueueError, TimeoutError):
    pass
try:
    q.close()
except (OSError, mpqueue.MpqueueError):
    pass
send("ended")
"""
    children = [Child(script, path, n) for n in range(4)]
    try:
        for child in children:
            assert child.receive() == "open"
        assert children[0].receive() == "busy"
        # Pause the children, because they recycle segment files within milliseconds.
        for child in children:
            os.kill(child.pid, signal.SIGSTOP)
        for child in children:
            os.waitid(os.P_PID, child.pid, os.WSTOPPED)
        for victim in _target_files(path, kind):
            os.truncate(victim, 0)
        for child in children:
            os.kill(child.pid, signal.SIGCONT)
        for child in children:
            assert child.receive() == "ended"
            child.expect_exit()
    finally:
        for child in children:
            child.__exit__(None, None, None)


@pytest.mark.parametrize("size", [0, 1, 4096, 65_536])
def test_put_skips_a_segment_that_was_corrupted_during_its_creation(
    tmp_path: Path, size: int
) -> None:
    path = tmp_path / "spool"
    bodies = [bytes([n]) * 9000 for n in range(20)]
    with mpqueue.Queue(path, segment_size=65536) as q:
        q.put(b"first")
        generation = int(max(path.glob("segment-*")).name.removeprefix("segment-"))
        (path / f"segment-{generation + 1:012d}").write_bytes(bytes(size))
        for body in bodies:
            q.put(body)
    assert drain(path) == [b"first", *bodies]


@pytest.mark.parametrize("left", [0, 4096, 16384, 30_000, 65_535])
def test_truncated_segment_keeps_its_intact_items(tmp_path: Path, left: int) -> None:
    """Items before the truncation point are delivered, and the others are counted as lost."""
    path = tmp_path / "spool"
    bodies = [b"%03d" % n * 300 for n in range(60)]
    create_queue(path, bodies)
    os.truncate(path / "segment-000000000001", left)
    losses: list[mpqueue.Corrupt] = []
    with mpqueue.Queue(path, on_loss=losses.append) as q:
        q.put(b"after")
        with q.consumer() as c:
            got = [item.body for item in c.drain(ack="on_read")]
        now = q.stats()
        assert len(q) == 0
    intact = max(0, min(51, (left - 16384) // 960))
    assert got == [*bodies[:intact], *bodies[51:], b"after"]
    assert now.lost_items == 51 - intact
    assert bool(losses) == (intact < 51)
