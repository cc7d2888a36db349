"""On a full disk, puts raise NoSpace and leave the queue unchanged, while acks still work.

The tests fill a small ext4 or tmpfs filesystem completely. They use the queue from a child process,
so that a SIGBUS fails the test instead of killing pytest.
"""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
from mpqueue.cli import main
from mpqueue.cli.support import exit_codes
from mpqueue.codecs import Aes
from mpqueue.reader.stats import read_stats
from rig import Child, drain, fingerprint, run, small_ext4, tmpfs

SIZE = 12 << 20

FILL = """
def fill(left=0):
    "Fill the filesystem until only `left` bytes are free."
    path = os.path.join(os.path.dirname(args[0]), b"filler")
    fd = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
    size = os.fstat(fd).st_size
    for piece in (1 << 20, 1 << 16, 1 << 12):
        while True:
            try:
                os.posix_fallocate(fd, size, piece)
            except OSError as error:
                assert error.errno == errno.ENOSPC
                break
            size += piece
    if left:
        os.truncate(fd, size - left)
    os.close(fd)

def free():
    os.unlink(os.path.join(os.path.dirname(args[0]), b"filler"))

def no_space(action):
    try:
        action()
    except mpqueue.NoSpace as error:
        assert error.errno == errno.ENOSPC
        text = str(error)
        assert os.fsdecode(args[0]) in text and "free space" in text and "unchanged" in text, text
        return
    raise AssertionError("NoSpace was not raised")

"""


@pytest.fixture(params=["ext4", "tmpfs"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """Mount a small filesystem for this test."""
    with contextlib.ExitStack() as stack:
        if request.param == "ext4":
            yield stack.enter_context(small_ext4(tmp_path, SIZE))
        else:
            yield stack.enter_context(tmpfs(tmp_path / "small", SIZE))


policy = pytest.mark.parametrize("durability", ["none", "interval", "group", "sync"])


@pytest.mark.each_value
@policy
def test_full_disk_rejects_puts_allows_acks_and_recovers(disk: Path, durability: str) -> None:
    path = disk / "spool"
    script = (
        FILL
        + """
q = mpqueue.Queue(args[0], segment_size=65536, durability=args[1].decode(), max_members=16)
c = q.consumer()
seqs = [q.put(b"%d" % n * 100) for n in range(20)]
fill()
try:
    while True:
        seqs.append(q.put(bytes(1000)))
except mpqueue.NoSpace as error:
    assert error.errno == errno.ENOSPC
    assert os.fsdecode(args[0]) in str(error) and "free space" in str(error), error
for _ in range(20):
    before = (len(q), q.stats().next_seq, sorted(os.listdir(args[0])))
    no_space(lambda: q.put(bytes(1000)))
    no_space(lambda: q.put_nowait(bytes(1000)))
    no_space(lambda: q.put_many([bytes(1000)] * 3))
    no_space(lambda: q.put(bytes(200_000)))
    assert before == (len(q), q.stats().next_seq, sorted(os.listdir(args[0])))
assert seqs == list(range(1, len(seqs) + 1))
assert not q.stats().poisoned and not q.stats().fault
# Durable acks must work while the disk is full.
for n in range(10):
    item = c.reserve(0)
    assert item.body == b"%d" % n * 100
    item.ack(durable=True)
q.flush()
c.checkpoint()
assert len(q) == len(seqs) - 10
send("full")
receive()
free()
for _ in range(200):
    seqs.append(q.put(bytes(1000)))
assert seqs == list(range(1, len(seqs) + 1))
assert len(q) == len(seqs) - 10
q.flush()
left = [item.body for item in c.drain(ack="on_read")]
assert left[:10] == [b"%d" % n * 100 for n in range(10, 20)], len(left)
assert len(left) == len(seqs) - 10
s = q.stats()
assert (s.lost_items, s.claim_gaps, s.torn_items) == (0, 0, 0)
q.close()
"""
    )
    with Child(script, path, durability) as child:
        assert child.receive() == "full"
        child.send()
        child.expect_exit()
    assert drain(path) == []


def test_draining_a_queue_on_a_full_disk_frees_space_for_puts(disk: Path) -> None:
    run(
        FILL
        + """
q = mpqueue.Queue(args[0], segment_size=65536, keep_segments=0, max_members=16)
c = q.consumer()
count = 0
for round in range(5):
    fill()
    put = []
    try:
        while True:
            put.append(q.put(b"%d" % count * 20))
            count += 1
    except mpqueue.NoSpace:
        pass
    assert put or round == 0 or count
    got = [item.body for item in c.drain(ack="on_read")]
    c.checkpoint()
    if round == 0:
        free()
        for _ in range(200):
            q.put(bytes(1000))
            next(iter(c.drain(ack="on_read")))
        c.checkpoint()
assert count > 100 and q.stats().lost_items == 0
q.close()
""",
        disk / "spool",
    )


@pytest.mark.extended
def test_slow_and_failing_items_do_not_block_a_queue_on_a_full_disk(disk: Path) -> None:
    """All items share one segment, so draining frees no block."""
    run(
        FILL
        + """
WINDOW = 32_768
with mpqueue.Queue(args[0], segment_size=5 << 20, max_segments=4, max_members=16) as q:
    q.put_many([b"%d" % n for n in range(2 * WINDOW + 2000)], atomic=False)
acked = 0
for boot in range(2):
    fill()
    os.environ["MPQ_BOOT_ID"] = f"boot {boot}"
    with mpqueue.Queue(args[0]) as q, q.consumer() as c:
        fill()
        slow = c.reserve(0)
        assert (slow.body, slow.attempts) == (b"0", boot + 1)
        c.reserve(0).nack(delay=3600)
        retried = c.reserve(0)
        retried.nack(delay=0.01)
        while c.peek().seq != retried.seq:  # Otherwise the backlog could run out during the delay.
            pass
        seqs = []
        while len(seqs) < WINDOW + 500 or retried.seq not in seqs:
            items = c.reserve_many(100, timeout=30)
            assert items
            seqs += [item.seq for item in items]
            c.ack_many(items)
        assert len(set(seqs)) == len(seqs)
        acked += len(seqs)
        c.checkpoint()
        s = q.stats()
        assert (s.floor, s.delayed_items, s.lost_items) == (slow.seq, boot + 1, 0), s
        assert len(q) == 2 * WINDOW + 2000 - acked and not s.poisoned
""",
        disk / "spool",
    )


@pytest.mark.extended
def test_creation_on_a_full_disk_is_atomic(disk: Path) -> None:
    """With any amount of free space, creation either succeeds or can be retried cleanly."""
    run(
        FILL
        + """
import shutil
created = failed = 0
for left in range(0, 1_300_000, 1 << 15):
    fill(left)
    try:
        q = mpqueue.Queue(args[0], segment_size=65536, max_members=16)
    except OSError as error:
        assert error.errno == errno.ENOSPC, error
        assert isinstance(error, mpqueue.NoSpace), error
        failed += 1
        if os.path.exists(args[0]):
            names = os.listdir(args[0])
            assert not [name for name in names if name.startswith((b"making", b"preparing"))]
        free()
        q = mpqueue.Queue(args[0], segment_size=65536, max_members=16)
    else:
        created += 1
        try:
            q.put(b"x" * 30)
        except mpqueue.NoSpace:
            assert len(q) == 0
        free()
    q.put(b"works")
    with q.consumer() as c:
        got = [item.body for item in c.drain(ack="on_read")]
    assert got[-1] == b"works" and len(got) <= 2
    q.close()
    mpqueue.destroy(args[0])
assert created >= 2 and failed >= 2, (created, failed)
""",
        disk / "spool",
    )


OPENS: dict[str, tuple[str, bool]] = {
    "same boot": ("", True),
    "after a reboot": ("another", True),
    "without control": ("", False),
}


@pytest.mark.each_value
@pytest.mark.parametrize("case", OPENS)
def test_opening_on_a_full_disk_loses_nothing(
    disk: Path, case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Opening succeeds. Only without a control file may it raise NoSpace, changing no file."""
    path = disk / "spool"
    boot, with_control = OPENS[case]
    options = "segment_size=65536, max_members=16"
    run(
        f"""
q = mpqueue.Queue(args[0], {options})
for n in range(200):
    q.put(b"%d" % n * 100)
with q.consumer() as c:
    c.ack_many(c.reserve_many(10))
q.close()
""",
        path,
    )
    if not with_control:
        (path / "control").unlink()
    monkeypatch.setenv("MPQ_BOOT_ID", boot)
    before = fingerprint(path)
    lines = run(
        FILL
        + """
fill()
try:
    q = mpqueue.Queue(args[0])
except mpqueue.NoSpace as error:
    send("refused", error.strerror)
else:
    send("opened", len(q))
    c = q.consumer()
    assert c.reserve(0).body == b"10" * 100
    q.close()
free()
""",
        path,
    )
    if not with_control and lines[0].startswith("refused"):
        assert str(path) in lines[0]
        assert "free space" in lines[0]
        assert fingerprint(path) == before
    else:
        assert lines[0] == "opened 190"
    assert drain(path) == [b"%d" % n * 100 for n in range(10, 200)]


@pytest.mark.exhaustive
@pytest.mark.parametrize("key_window", [None, 100])
@pytest.mark.parametrize("left", [0, 768 << 10])  # 768 KiB hold a new `control`, but not `keys`.
def test_a_full_disk_is_drained_across_reboots(disk: Path, key_window: int, left: int) -> None:
    run(
        FILL
        + f"window, left = {key_window}, {left}"
        + """
options = dict(segment_size=65536, max_members=16, key_window=window)
with mpqueue.Queue(args[0], **options) as q:
    for n in range(60):
        q.put(b"%d" % n * 2000, key=str(n) if window else None)
for n in range(0, 60, 20):
    os.environ["MPQ_BOOT_ID"] = f"boot {n}"
    fill(left)
    assert mpqueue.repair(args[0], dry_run=True).items == 60 - n
    with mpqueue.Queue(args[0]) as q, q.consumer() as c:
        with mpqueue.Queue(args[0]) as other:
            items = c.reserve_many(20)
            assert [item.body for item in items] == [b"%d" % i * 2000 for i in range(n, n + 20)]
            c.ack_many(items)
            if window:
                other.put(b"duplicate", key="0")
            assert (len(other), other.stats().lost_items) == (40 - n, 0)
    with mpqueue.Queue(args[0]) as again:
        assert again.stats().epoch == q.stats().epoch
""",
        disk / "spool",
    )


@pytest.mark.extended
def test_corruption_on_a_full_disk_is_skipped_without_quarantine(disk: Path) -> None:
    """The consumer counts the corrupt region that it could not save, and continues."""
    path = disk / "spool"
    run(
        """
q = mpqueue.Queue(args[0], segment_size=65536, max_members=16)
for n in range(3):
    q.put(b"%d" % n * 10_000)
q.close()
""",
        path,
    )
    (segment,) = path.glob("segment-*1")
    data = segment.read_bytes()
    at = data.index(b"1" * 10_000) + 5_000
    with open(segment, "r+b") as file:
        file.seek(at)
        file.write(b"?")
    run(
        FILL
        + """
fill()
q = mpqueue.Queue(args[0])
c = q.consumer()
first = c.reserve(0)
assert first.body == b"0" * 10_000
try:
    c.reserve(0)
except mpqueue.Corrupt as error:
    assert error.lost_items == 1
else:
    raise AssertionError("Corrupt was not raised")
last = c.reserve(0)
assert last.body == b"2" * 10_000
c.ack_many([first, last])
s = q.stats()
assert (s.lost_items, s.corrupt_saved, s.corrupt_skipped, len(q)) == (1, 0, 1, 0), s
q.close()
free()
""",
        path,
    )
    assert drain(path) == []


@pytest.mark.parametrize("kills", [3])
def test_kill_on_a_full_disk_loses_nothing(disk: Path, kills: int) -> None:
    path = disk / "spool"
    script = (
        FILL
        + """
q = mpqueue.Queue(args[0], segment_size=65536, max_members=16)
fill()
n = 0
try:
    while True:
        n = q.put(bytes(1000))
except mpqueue.NoSpace:
    send("full", n)
while True:
    try:
        n = q.put(bytes(1000))
        send("more", n)
    except mpqueue.NoSpace:
        pass
"""
    )
    accepted = 0
    for _ in range(kills):
        with Child(script, path) as child:
            word, number = child.receive().split()
            assert word == "full"
            accepted = max(accepted, int(number))
            (disk / "filler").unlink()
            word, number = child.receive().split()
            accepted = max(accepted, int(number))
            child.kill()
            rest = child.process.stdout
            assert rest is not None
            for line in rest.read().splitlines():
                if line.count(" ") == 1 and line.startswith("more "):
                    accepted = max(accepted, int(line.split()[1]))
    delivered = len(drain(path))
    with mpqueue.Queue(path) as queue:  # A producer killed during a put leaves a gap.
        assert delivered + queue.stats().claim_gaps >= accepted > 0
    assert not [name for name in os.listdir(path) if name.startswith("preparing")]


@pytest.mark.extended
def test_a_few_delayed_items_do_not_fill_the_disk(disk: Path) -> None:
    """The disk holds far fewer segments than max_segments allows."""
    with mpqueue.Queue(disk / "q", segment_size=1 << 20) as q, q.consumer() as c:
        for _ in range(30):
            q.put(b"later", delay=3600)
            for _ in range(4):
                q.put(bytes(250_000))
                c.reserve().ack()
            c.checkpoint()
            assert c.reserve(timeout=0) is None
        assert q.stats().delayed_items == 30
    mpqueue.destroy(disk / "q")


def test_compaction_needs_less_than_a_segment_of_free_space(disk: Path) -> None:
    run(
        FILL
        + """
with mpqueue.Queue(args[0], segment_size=1 << 20, keep_segments=0) as q, q.consumer() as c:
    for _ in range(2):
        q.put(b"later", delay=3600)
        for _ in range(4):
            q.put(bytes(250_000))
            c.reserve().ack()
    c.checkpoint()
    assert q.stats().items_moved == 0
    fill(700_000)
    for size in 100_000, 1000, 0:  # Leave no room in the last segment.
        try:
            while True:
                q.put(bytes(size))
        except mpqueue.NoSpace:
            pass
    c.checkpoint()
    c.reserve(timeout=0).ack()
    while c.take(timeout=0) is not None and q.stats().items_moved == 0:
        pass
    assert q.stats().items_moved != 0
""",
        disk / "spool",
    )


@pytest.mark.extended
def test_full_and_the_statistics_consider_the_disk(disk: Path) -> None:
    with mpqueue.Queue(disk / "spool", segment_size=1 << 20, durability="none") as q:
        assert q.stats().free_bytes < SIZE
        while not q.full():
            q.put(bytes(50_000))
        with mpqueue.inspect(q.path) as view:
            assert read_stats(view).free_bytes == q.stats().free_bytes
        with pytest.raises(mpqueue.NoSpace):
            for _ in range(2):  # The end of a segment can make the estimate one item too low.
                q.put(bytes(50_000))
        assert q.stats().full == 1
        q.purge()
        assert not q.full()
    mpqueue.destroy(disk / "spool")


@pytest.mark.extended
def test_doctor_reports_a_put_that_is_too_large_for_the_disk(disk: Path) -> None:
    (disk / "filler").write_bytes(bytes(SIZE // 2))
    with mpqueue.Queue(disk / "spool", segment_size=1 << 16) as q:
        assert main(["doctor", q.path]) == 0
        with pytest.raises(mpqueue.NoSpace):
            q.put(bytes(SIZE // 2))
        assert main(["doctor", q.path]) == 6
        (disk / "filler").unlink()
        assert main(["doctor", q.path]) == 0
        q.put(bytes(SIZE // 2))
    mpqueue.destroy(disk / "spool")


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("command", ["logd", "get"])
def test_an_undecodable_item_stays_queued_without_blocking_others(
    disk: Path, tmp_path: Path, command: str
) -> None:
    path, out, keys = disk / "spool", tmp_path / "out", tmp_path / "keys"
    keys.write_text(f"1 {os.urandom(32).hex()}\n")
    keys.chmod(0o600)
    with mpqueue.Queue(path, codec=Aes(key_file=keys), segment_size=1 << 16) as q:
        q.put(b"before")
        with mpqueue.Queue(path, raw=True) as raw:
            raw.put(b"not encrypted")
        q.put(b"after")
    words = {
        "logd": ["--file", str(out), "--raw", "--until-empty"],
        "get": ["-n", "9", "--undecodable", "dead"],
    }[command] + ["--key-file", str(keys)]

    def consume() -> subprocess.CompletedProcess[str]:
        arguments = [sys.executable, "-P", "-m", "mpqueue", command, str(path), *words]
        with out.open("a") as file:
            return subprocess.run(
                arguments, stdout=file, stderr=subprocess.PIPE, text=True, timeout=60
            )

    run(FILL + "fill()", path)
    result = consume()
    assert result.returncode == {"logd": exit_codes.IO_ERROR, "get": exit_codes.OK}[command]
    assert "stays queued" in result.stderr
    assert out.read_text() == "before\nafter\n"
    (disk / "filler").unlink()
    assert consume().returncode == exit_codes.UNDECODABLE
    assert out.read_text() == "before\nafter\n"
    with mpqueue.Queue(path, raw=True) as q:
        assert (len(q), [letter.body for letter in q.dead]) == (0, [b"not encrypted"])
    mpqueue.destroy(path)


RETAINED = """
from mpqueue.reader import inspect

def pass_items(count):
    for _ in range(count):
        q.put(bytes(20000))
        c.reserve(0).ack()
        q.checkpoint()

def retained():
    with inspect(q.path) as view:
        return sum(1 for _ in view.items(unacked_only=False))

q = mpqueue.Queue(args[0], segment_size=65536, retain=3600)
c = q.consumer()
fill(1 << 20)
"""


def test_retained_items_do_not_fill_the_disk(disk: Path) -> None:
    run(FILL + RETAINED + "pass_items(50); assert retained() >= 16, retained()", disk / "spool")


@pytest.mark.extended
def test_the_oldest_retained_items_are_deleted_first_after_a_rebuild(disk: Path) -> None:
    script = """
pass_items(30)
q.close()
os.unlink(os.path.join(args[0], b"control"))
q = mpqueue.Queue(args[0])
c = q.consumer()
pass_items(12)
with inspect(q.path) as view:
    assert sum(item.seq > 30 for item in view.items(unacked_only=False)) == 12
assert retained() > 12
"""
    run(FILL + RETAINED + script, disk / "spool")


@pytest.mark.extended
def test_retained_items_are_deleted_for_a_put_that_was_refused(disk: Path) -> None:
    script = """
pass_items(20)
assert retained() == 20
# An allocation fills the disk before it fails. If the consumer's background thread saw that, it
# would delete retained items at once, and the put could succeed.
c.close()
no_space(lambda: q.put(bytes(450000)))
c = q.consumer()
q.checkpoint()
assert 2 < retained() < 20
q.put(bytes(450000))
"""
    run(FILL + RETAINED + script, disk / "spool")


@pytest.mark.extended
def test_retention_resumes_after_a_put_that_can_never_fit(disk: Path) -> None:
    script = """
pass_items(12)
no_space(lambda: q.put(bytes(4 << 20)))
q.checkpoint()
pass_items(20)
with inspect(q.path) as view:
    seqs = [item.seq for item in view.items(unacked_only=False)]
assert seqs[-20:] == list(range(13, 33)), seqs
"""
    run(FILL + RETAINED + script, disk / "spool")


@pytest.mark.extended
def test_a_file_size_limit_does_not_delete_retained_items(disk: Path) -> None:
    script = """
import contextlib, resource
pass_items(12)
resource.setrlimit(resource.RLIMIT_FSIZE, (200000, 200000))
with contextlib.suppress(OSError):
    q.put(bytes(300000))
q.checkpoint()
assert (len(q), retained()) == (0, 12), retained()
"""
    run(FILL + RETAINED + script, disk / "spool")


@pytest.mark.extended
@pytest.mark.parametrize("when", ["during the run", "between runs"])
def test_a_log_listener_saves_its_progress_on_a_full_disk(disk: Path, when: str) -> None:
    script = """
import logging
from mpqueue.logging import QueueListener, encode

class Destination(logging.Handler):
    def emit(self, record):
        if self.name == down:
            raise OSError(errno.ENOSPC, "the disk is full")
        written.append(self.name)

written, down, logging.raiseExceptions = [], "file", False
handlers = Destination(), Destination()
handlers[0].name, handlers[1].name = "file", "mail"
with mpqueue.Queue(args[0], segment_size=65536) as q:
    with QueueListener(q, *handlers):
        pass
    q.put(encode(logging.makeLogRecord({"name": "a", "levelno": 40, "msg": "text"})))
    if args[1] == b"between runs":
        fill()
    for down in ("file", "file", None):
        with QueueListener(q, *handlers):
            fill()
assert written == ["mail", "file"], written
"""
    run(FILL + script, disk / "spool", when)


def test_the_durability_policy_can_be_raised_on_a_full_disk(disk: Path) -> None:
    script = """
with mpqueue.Queue(args[0], durability="none", segment_size=1 << 20) as q:
    q.put_many([b"job"] * 100)
    fill()
    q.set_options(durability="sync")
    with q.consumer() as consumer:
        items = consumer.reserve_many(200, timeout=0)
        consumer.ack_many(items)
    assert (len(items), q.options.durability) == (100, "sync")
"""
    run(FILL + script, disk / "spool")


@pytest.mark.extended
@pytest.mark.parametrize("case", ["reboot", "read by another program"])
def test_the_items_of_a_trimmed_segment_are_acked_on_a_full_disk(disk: Path, case: str) -> None:
    """Readahead can cache an item and a hole as one unit, which a store must then allocate."""
    run(
        FILL
        + f"reboot = {case == 'reboot'}"
        + """
import glob
with mpqueue.Queue(args[0], segment_size=1 << 18) as q:
    q.put_many([bytes(4000)] * 200, atomic=False)
    fill()
    with q.consumer() as c:
        items = list(c.drain())
        slow = items[1::20]
        c.ack_many([item for item in items if item not in slow])
        c.checkpoint()
        for item in slow:
            item.release()
names = sorted(glob.glob(args[0] + b"/segment-*"))
assert os.stat(names[0]).st_blocks * 512 < os.stat(names[0]).st_size
for name in names:
    with open(name, "rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        while not reboot and file.read(4096):
            pass
if reboot:
    os.environ["MPQ_BOOT_ID"] = "another"
fill()
with mpqueue.Queue(args[0]) as q, q.consumer() as c:
    for item in slow:
        fill()
        assert c.take(timeout=0).seq == item.seq
    assert len(q) == 0
""",
        disk / "spool",
    )
