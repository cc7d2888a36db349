"""Reaching a resource limit makes the call fail without losing items.

Child processes lower their own limits for the duration of each operation.
"""

import errno
import subprocess
import sys
from pathlib import Path

import pytest

import mpqueue
from conftest import RunPython
from rig import create_queue, drain, fingerprint, run

pytestmark = pytest.mark.extended

LIMITED = """
import contextlib, resource
import mpqueue._core.consumer, mpqueue._model.stats

@contextlib.contextmanager
def limit(kind, soft):
    was = resource.getrlimit(kind)
    resource.setrlimit(kind, (soft, was[1]))
    try:
        yield
    finally:
        resource.setrlimit(kind, was)

def attempt(action):
    try:
        action()
    except OSError as error:
        send(type(error).__name__, error.errno, error.strerror)
    else:
        send("ok")

@contextlib.contextmanager
def limit_descriptors(free_fds):
    fillers = []
    with limit(resource.RLIMIT_NOFILE, max(map(int, os.listdir("/proc/self/fd"))) + free_fds):
        try:
            while True:
                fillers.append(os.dup(0))
        except OSError:
            for fd in fillers[len(fillers) - free_fds :]:
                os.close(fd)
            del fillers[len(fillers) - free_fds :]
        try:
            yield
        finally:
            for fd in fillers:
                os.close(fd)
"""


def test_open_without_free_descriptors_fails_without_changes(tmp_path: Path) -> None:
    """However many descriptors are missing, the open changes no file and leaks no descriptor."""
    path = tmp_path / "spool"
    create_queue(path, [b"precious"] * 3)
    script = (
        LIMITED
        + """
before = os.listdir("/proc/self/fd")
try:
    with limit_descriptors(int(args[1])):
        mpqueue.Queue(args[0], create=False)
except OSError as error:
    send(error.errno, error.strerror)
assert os.listdir("/proc/self/fd") == before
"""
    )
    for free_fds in range(10):
        before = fingerprint(path)
        lines = run(script, path, free_fds)
        if not lines:
            break
        assert lines[0].startswith(f"{errno.EMFILE} {path}")
        assert "ulimit -n" in lines[0]
        assert fingerprint(path) == before
    assert 2 < free_fds < 9
    assert drain(path) == [b"precious"] * 3


def test_running_out_of_address_space_states_a_remedy(tmp_path: Path) -> None:
    script = """
queue, body = mpqueue.Queue(args[0]), bytes(16 << 20)
with open("/proc/self/statm") as file:
    used = int(file.read().split()[0]) * resource.getpagesize()
try:
    with limit(resource.RLIMIT_AS, used + (4 << 20)):
        queue.put(body)
except MemoryError as error:
    send(error)
"""
    assert "ulimit -v" in run(LIMITED + script, tmp_path / "spool")[0]


@pytest.mark.parametrize("reboot", [False, True])
def test_a_backlog_can_exceed_the_address_space_limit(tmp_path: Path, reboot: bool) -> None:
    script = f"""
queue, body = mpqueue.Queue(args[0]), bytes(4 << 20)
with open("/proc/self/statm") as file:
    used = int(file.read().split()[0]) * resource.getpagesize()
with limit(resource.RLIMIT_AS, used + (192 << 20)):
    for _ in range(64):
        queue.put(body)
    if {reboot}:
        queue.close()
        os.environ["MPQ_BOOT_ID"] = "after the reboot"
        queue = mpqueue.Queue(args[0])
    intact = 0
    with queue.consumer() as consumer:
        for item in consumer.drain():
            with item:
                intact += item.value == body
    send(intact, len(queue))
"""
    assert run(LIMITED + script, tmp_path / "spool") == ["64 0"]


def test_attached_process_without_descriptors_loses_nothing(tmp_path: Path) -> None:
    """Puts fail only when they need a new segment, and resume once descriptors are available."""
    path = tmp_path / "spool"
    script = (
        LIMITED
        + """
q = mpqueue.Queue(args[0], segment_size=65536, durability="none")
accepted = [q.put(b"first")]
with limit_descriptors(0):
    try:
        while True:
            accepted.append(q.put(bytes(1000)))
    except OSError as error:
        send(error.errno, error.strerror)
accepted.append(q.put(b"last"))
assert accepted == list(range(1, len(accepted) + 1))
with q.consumer() as c:
    with limit_descriptors(0):
        attempt(lambda: mpqueue.Queue(args[0]))
        attempt(q.seal)
        got = [c.reserve(0).body]
    for _ in range(2):
        got.extend(item.body for item in c.drain(ack="on_read"))
c = None
assert not q.stats().sealed
q.close()
send(len(accepted), got[0].decode(), got[-1].decode(), q.stats().lost_items)
"""
    )
    refused, opened, sealed, totals = run(script, path)
    assert refused.startswith(f"{errno.EMFILE} {path}")
    assert "ulimit -n" in refused
    for line in (opened, sealed):
        assert line.startswith(f"OSError {errno.EMFILE} {path}")
    count, first, last, lost = totals.split()
    assert int(count) > 30
    assert (first, last, lost) == ("first", "last", "0")
    assert drain(path) == []


def test_consumer_without_descriptors_raises_and_skips_no_items(tmp_path: Path) -> None:
    path = tmp_path / "spool"
    create_queue(path, [b"%d" % n * 200 for n in range(300)])
    script = (
        LIMITED
        + """
q = mpqueue.Queue(args[0])
c = q.consumer()
got = []
failed = 0
while (item := None) is None:
    with limit_descriptors(0):
        try:
            item = c.reserve(0)
        except OSError as error:
            assert error.errno == errno.EMFILE, error
            failed += 1
            item = False
    if item is False:
        item = c.reserve(0)
    if item is None:
        break
    got.append(item.body)
    item.ack()
assert got == [b"%d" % n * 200 for n in range(300)], len(got)
send(failed, q.stats().lost_items)
q.close()
"""
    )
    failed, lost = run(script, path)[0].split()
    assert int(failed) >= 1
    assert lost == "0"
    assert drain(path) == []


def test_creation_can_be_retried_after_exceeding_the_file_size_limit(tmp_path: Path) -> None:
    path = tmp_path / "spool"
    script = (
        LIMITED
        + """
for bytes_ in (0, 4096, 65536):
    with limit(resource.RLIMIT_FSIZE, bytes_):
        attempt(lambda: mpqueue.Queue(args[0], segment_size=65536))
q = mpqueue.Queue(args[0])
q.put(b"x")
q.close()
"""
    )
    for line in run(script, path):
        assert line.startswith(f"OSError {errno.EFBIG} {path}")
        assert "ulimit -f" in line
    assert drain(path) == [b"x"]


def test_put_that_exceeds_the_file_size_limit_leaves_the_queue_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "spool"
    create_queue(path, [b"precious"] * 3, segment_size=1 << 20)
    script = (
        LIMITED
        + """
q = mpqueue.Queue(args[0], create=False)
accepted = 3
with limit(resource.RLIMIT_FSIZE, 1 << 19):
    for _ in range(2):
        try:
            while True:
                q.put(bytes(50_000))
                accepted += 1
        except OSError as error:
            send(error.errno, error.strerror)
    assert len(q) == accepted
    with q.consumer() as c:
        c.take()
assert q.put(b"after") == accepted + 1
send(accepted)
q.close()
"""
    )
    *refused, accepted = run(script, path)
    assert len(refused) == 2
    for line in refused:
        assert line.startswith(f"{errno.EFBIG} {path}")
        assert "ulimit -f" in line
    bodies = drain(path)
    assert bodies[:2] == [b"precious"] * 2
    assert bodies[-1] == b"after"
    assert len(bodies) == int(accepted)


def test_file_size_limit_of_a_consumer_does_not_affect_other_processes(tmp_path: Path) -> None:
    """The cursor write fails before it changes any data, so the queue remains usable."""
    path = tmp_path / "spool"
    with mpqueue.Queue(path) as q:
        q.put_many([b"1", b"2"])
        script = (
            LIMITED
            + """
q = mpqueue.Queue(args[0], create=False)
with q.consumer() as c:
    item = c.reserve(0)
    with limit(resource.RLIMIT_FSIZE, 0):
        try:
            item.ack(durable=True)
        except OSError as error:
            send(error.errno, error.strerror)
    c.checkpoint()
q.close()
"""
        )
        (refused,) = run(script, path)
        assert refused.startswith(f"{errno.EFBIG} {path}")
        assert "ulimit -f" in refused
        q.put(b"3")
    assert drain(path) == [b"2", b"3"]


def test_an_item_too_large_to_copy_uses_no_attempts_of_other_items(
    run_python: RunPython, tmp_path: Path
) -> None:
    script = """
        import resource, sys, mpqueue
        with mpqueue.Queue(sys.argv[1]) as q, q.consumer() as c:
            for body in (b"before", bytes(40 << 20), b"after"):
                q.put(body)
            with open("/proc/self/statm") as file:
                used = int(file.read().split()[5]) * resource.getpagesize()
            limits = resource.getrlimit(resource.RLIMIT_DATA)
            resource.setrlimit(resource.RLIMIT_DATA, (used + (20 << 20), limits[1]))
            try:
                c.reserve_buffer(3)
            except MemoryError:
                resource.setrlimit(resource.RLIMIT_DATA, limits)
                print([item.attempts for item in c.peek_many(3)])
    """
    assert run_python(script, tmp_path / "q").strip() == "[0, 1, 0]"


def test_a_backup_is_bounded_only_by_the_hard_descriptor_limit(tmp_path: Path) -> None:
    script = """
import resource
with mpqueue.Queue(args[0], segment_size=1 << 16, durability="none") as q:
    for _ in range(40):
        q.put(bytes(40_000))
for hard in (100, 32):
    resource.setrlimit(resource.RLIMIT_NOFILE, (32, hard))
    try:
        send(mpqueue.backup(args[0], args[0] + b"-%d" % hard).items)
    except OSError as error:
        send(error)
"""
    copied, refused = run(script, tmp_path / "spool")
    assert copied == "40"
    assert "ulimit -Hn" in refused


def test_a_failed_move_to_the_dead_letters_names_its_cause(
    spool: Path, run_python: RunPython
) -> None:
    script = """
import logging, os, sys
with mpqueue.Queue(sys.argv[1], max_attempts=1) as q, q.consumer() as consumer:
    q.put(b"x")
    item = consumer.reserve()
    logging.basicConfig(filename=sys.argv[2])
    with limit_descriptors(0), contextlib.suppress(mpqueue.Empty):
        item.nack()
        consumer.reserve(timeout=0)
    assert len(q) == 1
"""
    log = spool.with_name("log")
    run_python(LIMITED + script, spool, log)
    assert "/dead (Too many open files)" in log.read_text()


def test_a_redrive_makes_one_copy_while_acks_cannot_be_saved(tmp_path: Path) -> None:
    create_queue(tmp_path, [b"failed", b"done"])
    script = """
with mpqueue.Queue(args[0]) as q, q.consumer() as consumer:
    consumer.reserve().dead_letter()
    assert len(q.dead) == 1
    with limit(resource.RLIMIT_FSIZE, 0):
        consumer.reserve().ack()
        for _ in range(3):
            attempt(q.dead.redrive)
    q.dead.redrive()
"""
    assert "1 dead letter was moved" in run(LIMITED + script, tmp_path)[0]
    assert drain(tmp_path) == [b"failed"]


@pytest.mark.each_value
@pytest.mark.parametrize(
    ("call", "outcome"),
    [
        ("q.purge", "may already have discarded"),
        ("q.dead.purge", "1 dead letter was deleted"),
        ("q.dead.redrive", "1 dead letter was moved"),
    ],
)
def test_a_call_that_fails_after_a_change_says_so(tmp_path: Path, call: str, outcome: str) -> None:
    create_queue(tmp_path, [b"failed", b"ready"])
    script = f"""
with mpqueue.Queue(args[0]) as q:
    with q.consumer() as consumer:
        consumer.reserve().dead_letter()
    assert len(q.dead) == 1
    with limit(resource.RLIMIT_FSIZE, 0):
        attempt({call})
"""
    (message,) = run(LIMITED + script, tmp_path)
    assert outcome in message


def test_a_shell_loop_receives_every_item_that_get_acks(tmp_path: Path) -> None:
    create_queue(tmp_path, [b"a", b"b", b"c"])
    loop = 'ulimit -f 0; while jobs=$("$0" -B -m mpqueue get "$1" -n 2); do echo "$jobs"; done'
    done = subprocess.run(["sh", "-c", loop, sys.executable, tmp_path], capture_output=True)
    assert b"ulimit -f" in done.stderr
    assert done.stdout.split() + drain(tmp_path) == [b"a", b"b", b"c"]


@pytest.mark.parametrize("held", [False, True])
def test_delayed_items_are_not_counted_as_ready_without_descriptors(
    tmp_path: Path, held: bool
) -> None:
    path = tmp_path / "spool"
    with mpqueue.Queue(path, segment_size=65536) as queue:
        queue.put_many([bytes(10_000)] * 30, atomic=False, delay=3600)
        if held:
            with queue.consumer() as consumer:
                assert consumer.reserve(0) is None
    script = """
q = mpqueue.Queue(args[0])
with limit_descriptors(0):
    attempt(q.qsize)
    attempt(q.stats)
send(q.qsize(), q.stats().delayed_items)
"""
    *failures, counts = run(LIMITED + script, path)
    assert [line.startswith(f"OSError {errno.EMFILE} {path}") for line in failures] == [True] * 2
    assert counts == "0 30"


def test_a_blocked_put_keeps_waiting_without_descriptors(tmp_path: Path) -> None:
    """The put's checks for a stall must not fail because the delayed items cannot be counted."""
    path = tmp_path / "spool"
    with mpqueue.Queue(path, segment_size=65536, capacity=30) as queue:
        queue.put_many([bytes(10_000)] * 30, atomic=False, delay=3600)
    script = """
class Watched(mpqueue.Queue):
    def _put_blocked(self):
        super()._put_blocked()
        raise OSError(0, "still waiting")

q = Watched(args[0])
with limit_descriptors(0):
    attempt(lambda: q.put(b"item"))
"""
    assert run(LIMITED + script, path) == ["OSError 0 still waiting"]
