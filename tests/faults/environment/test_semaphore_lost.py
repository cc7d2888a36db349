"""A missing, replaced or corrupt semaphore can add latency but never loses an item.

Four producers contend for the header lock while the test repeatedly tampers with the semaphore.
Every item must be delivered once and in per-producer order. Other tests use mount namespaces to
make /dev/shm unusable.
"""

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue
from instruments import exhaustive
from mpqueue._core import semaphore
from rig import Child, create_queue, drain, run, separate_shm_prefix

posix_ipc = pytest.importorskip("posix_ipc")

PRODUCERS = 4
ITEMS = 4000

PRODUCE = """
q = mpqueue.Queue(args[0])
send("open")
receive()
for n in range(int(args[2])):
    q.put(args[1] + b" %d" % n)
    if n % 500 == 0:
        send("at", n)
send("done")
receive()
q.close()
"""


def _unlink(name: str) -> None:
    semaphore.unlink(name)


def _replace(name: str) -> None:
    semaphore.unlink(name)
    posix_ipc.Semaphore(name, posix_ipc.O_CREAT).close()


def _drain(name: str) -> None:
    with contextlib.suppress(posix_ipc.ExistentialError):
        sem = posix_ipc.Semaphore(name)
        with contextlib.suppress(posix_ipc.BusyError):
            while True:
                sem.acquire(0)
        sem.close()


def _over_post(name: str) -> None:
    with contextlib.suppress(posix_ipc.ExistentialError):
        sem = posix_ipc.Semaphore(name)
        for _ in range(1000):
            sem.release()
        sem.close()


def _chmod(name: str) -> None:
    found = semaphore.inspect(name)
    if found is not None and found.file:
        os.chmod(found.file, 0)


def _garbage(name: str) -> None:
    found = semaphore.inspect(name)
    if found is not None and found.file:
        with open(found.file, "r+b") as file:
            file.write(os.urandom(4))


FAULTS: list[Callable[[str], None]] = [_unlink, _replace, _drain, _over_post, _chmod, _garbage]


@contextlib.contextmanager
def _producers(
    path: Path, prefix: tuple[str, ...] = (), count: int = PRODUCERS, items: int = ITEMS
) -> Iterator[list[Child]]:
    with contextlib.ExitStack() as stack:
        children = [
            stack.enter_context(Child(PRODUCE, path, b"p%d" % p, items, prefix=prefix))
            for p in range(count)
        ]
        for child in children:
            assert child.receive() == "open"
        for child in children:
            child.send()
        yield children


def _check(bodies: list[bytes], count: int = PRODUCERS, items: int = ITEMS) -> None:
    for p in range(count):
        mine = [int(body.split()[1]) for body in bodies if body.startswith(b"p%d " % p)]
        assert mine == list(range(items))
    assert len(bodies) == count * items


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.__name__.strip("_"))
@pytest.mark.exhaustive
def test_tampering_with_the_semaphore_loses_no_items(
    open_queue: OpenQueue, spool: Path, fault: Callable[[str], None]
) -> None:
    q = open_queue(durability="none")
    name = q._semaphore_name
    with _producers(spool) as children:
        fault(name)
        for child in children:
            while child.receive() != "done":
                fault(name)
        with q.consumer() as c:
            _check([item.body for item in c.drain(ack="on_read")])
        for child in children:
            child.send()
            child.expect_exit()
    assert (len(q), q.stats().lost_items, q.stats().claim_gaps) == (0, 0, 0)
    # A new handle must work even if the semaphore is unusable.
    with mpqueue.Queue(spool) as reopened:
        reopened.put(b"x")
    semaphore.unlink(name)


def test_open_recreates_a_deleted_semaphore(open_queue: OpenQueue, spool: Path) -> None:
    q = open_queue()
    semaphore.unlink(q._semaphore_name)
    assert semaphore.inspect(q._semaphore_name) is None
    q.put(b"x")
    open_queue()
    assert semaphore.inspect(q._semaphore_name) is not None


# ---- /dev/shm


SHMS = {
    "read only": "mount -t tmpfs -o ro t /dev/shm",
    "of one page": "mount -t tmpfs -o size=4k,nr_inodes=2 t /dev/shm && head -c 4096 /dev/zero "
    "> /dev/shm/filler",
    "proc instead": "mount -t proc p /dev/shm",
}


@pytest.mark.extended
@pytest.mark.parametrize("shm", [*list(SHMS)[:1], *exhaustive(*list(SHMS)[1:])])
def test_unusable_dev_shm_warns_once_and_loses_no_items(tmp_path: Path, shm: str) -> None:
    path = tmp_path / "spool"
    prefix = separate_shm_prefix(SHMS[shm])
    lines = run(
        """
import logging
records = []
class Keep(logging.Handler):
    def emit(self, record):
        records.append(record.getMessage())
logging.getLogger("mpqueue").addHandler(Keep())
for _ in range(3):
    with mpqueue.Queue(args[0], durability="none") as q:
        q.put(b"x")
for text in records:
    send(text)
""",
        path,
        prefix=prefix,
    )
    warnings = [line for line in lines if "semaphore" in line]
    assert len(warnings) == 1
    assert "/dev/shm" in warnings[0]
    assert "mounted and writable" in warnings[0]
    with _producers(path, prefix, items=1000) as children:
        for child in children:
            while child.receive() != "done":
                pass
        for child in children:
            child.send()
            child.expect_exit()
    bodies = drain(path)
    assert bodies[:3] == [b"x"] * 3
    _check(bodies[3:], items=1000)


@pytest.mark.extended
def test_header_lock_is_exclusive_across_different_dev_shm_mounts(tmp_path: Path) -> None:
    """Half of the producers open a different semaphore that has the same name."""
    path = tmp_path / "spool"
    create_queue(path, [], durability="none", segment_size=1 << 20)
    prefix = separate_shm_prefix()
    with contextlib.ExitStack() as stack:
        children = [
            stack.enter_context(
                Child(PRODUCE, path, b"p%d" % p, ITEMS, prefix=prefix if p % 2 else ())
            )
            for p in range(PRODUCERS)
        ]
        for child in children:
            assert child.receive() == "open"
        for child in children:
            child.send()
        for child in children:
            while child.receive() != "done":
                pass
            child.send()
            child.expect_exit()
    _check(drain(path))


@pytest.mark.parametrize("kind", [RuntimeError, TimeoutError])
def test_a_signal_handlers_exception_is_not_mistaken_for_a_semaphore_failure(
    spool: Path, monkeypatch: pytest.MonkeyPatch, kind: type[Exception]
) -> None:
    def interrupted(*_: object) -> None:
        raise kind("raised by a signal handler")

    monkeypatch.setattr("mpqueue._core.semaphore._create", interrupted)
    with pytest.raises(kind, match="signal handler"):
        mpqueue.Queue(spool)
