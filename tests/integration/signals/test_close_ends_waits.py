"""close() makes every blocked call on the same handle raise Closed.

Each test starts a call in a thread, waits until the call blocks, and closes the handle from another
thread, a signal handler or a finalizer.
"""

import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue, RunPython

pytestmark = pytest.mark.extended


def _batch(q: mpqueue.Queue) -> None:
    with q.batch() as b:
        b.append(b"victim")


# Each entry has the state in which the call blocks, and the call. The queue's capacity is 1. In the
# state "busy", another handle holds the consumer role.
CALLS: dict[str, tuple[str, Callable[[mpqueue.Queue, mpqueue.Consumer | None], object]]] = {
    "put": ("full", lambda q, c: q.put(b"victim")),
    "put with timeout": ("full", lambda q, c: q.put(b"victim", timeout=3600)),
    "put that may drop": ("full", lambda q, c: q.put(b"victim", timeout=3600, on_full="drop")),
    "put_many": ("full", lambda q, c: q.put_many([b"victim"])),
    "put_many in parts": ("full", lambda q, c: q.put_many([b"victim"] * 2, atomic=False)),
    "batch": ("full", lambda q, c: _batch(q)),
    "join": ("full", lambda q, c: q.join()),
    "join with timeout": ("full", lambda q, c: q.join(3600)),
    "standby": ("busy", lambda q, c: q.consumer(wait=3600)),
    "standby forever": ("busy", lambda q, c: q.consumer(wait=float("inf"))),
    "get": ("empty", lambda q, c: q.get()),
    "get with timeout": ("empty", lambda q, c: q.get(timeout=3600)),
    "reserve": ("consumer", lambda q, c: c.reserve()),
    "reserve with timeout": ("consumer", lambda q, c: c.reserve(3600)),
    "reserve_many": ("consumer", lambda q, c: c.reserve_many(3)),
    "reserve_many that lingers": ("one item", lambda q, c: c.reserve_many(3, linger=3600)),
    "take": ("consumer", lambda q, c: c.take()),
    "wait": ("consumer", lambda q, c: c.wait()),
    "iteration": ("consumer", lambda q, c: list(c)),
    "follow": ("consumer", lambda q, c: list(c.follow("on_read"))),
}


class Blocked:
    """A thread that is blocked in a queue call."""

    def __init__(self, q: mpqueue.Queue, call: Callable[[], object], polls: bool) -> None:
        self.outcome: object = None
        self._call = call
        waits = q.stats().waits
        self._thread = threading.Thread(target=self._run)
        self._thread.start()
        task = Path(f"/proc/self/task/{self._thread.native_id}/stat")
        while polls and task.read_text().rpartition(")")[2].split()[0] != "S":
            pass
        while not polls and q.stats().waits < waits + 2:
            assert self._thread.is_alive(), self.outcome
            time.sleep(0.001)

    def _run(self) -> None:
        try:
            self.outcome = self._call()
        except BaseException as error:
            self.outcome = error

    def end(self) -> object:
        """Join the thread and return the call's result or exception."""
        self._thread.join()
        return self.outcome


@pytest.mark.parametrize("call", CALLS)
def test_close_ends_a_blocked_call(open_queue: OpenQueue, call: str) -> None:
    state, action = CALLS[call]
    other = open_queue(capacity=1)
    q = open_queue()
    keep = other.consumer() if state == "busy" else None
    c = q.consumer() if state in ("consumer", "one item") else None
    if state in ("full", "one item"):
        other.put(b"first")
    blocked = Blocked(q, lambda: action(q, c), polls="join" in call)
    q.close()
    assert isinstance(blocked.end(), mpqueue.Closed)
    if keep is not None:
        keep.close()
    with other.consumer() as after:  # The consumer role and all items must have been released.
        items = after.reserve_many(9, timeout=0)
        assert len(items) == (state in ("full", "one item"))
        after.ack_many(items)
    assert other.stats().reserved_items == 0


@pytest.mark.parametrize("call", [name for name in CALLS if "consumer" in CALLS[name][0]])
def test_closing_the_consumer_ends_a_blocked_call(open_queue: OpenQueue, call: str) -> None:
    q = open_queue()
    c = q.consumer()
    blocked = Blocked(q, lambda: CALLS[call][1](q, c), polls=False)
    c.close()
    assert isinstance(blocked.end(), mpqueue.Closed)


def test_close_ends_several_blocked_calls(open_queue: OpenQueue) -> None:
    """Three threads wait for the consumer role, and three wait for capacity."""
    other = open_queue(capacity=1)
    other.put(b"first")
    q = open_queue()
    with other.consumer():
        threads = [Blocked(q, lambda: q.consumer(wait=3600), polls=False) for _ in range(3)]
        threads += [Blocked(q, lambda: q.put(b"x"), polls=False) for _ in range(3)]
        q.close()
        assert [type(thread.end()) for thread in threads] == [mpqueue.Closed] * 6


def test_consumer_role_acquired_during_close_is_released(open_queue: OpenQueue) -> None:
    other = open_queue()
    for _ in range(200):
        q = open_queue()
        start = threading.Barrier(2)
        taken: list[object] = []

        def take(
            q: mpqueue.Queue = q, start: threading.Barrier = start, taken: list[object] = taken
        ) -> None:
            start.wait()
            try:
                taken.append(q.consumer())
            except mpqueue.Closed as error:
                taken.append(error)

        thread = threading.Thread(target=take)
        thread.start()
        start.wait()
        q.close()
        thread.join()
        other.consumer().close()


def test_signal_handler_closes_the_queue_during_a_redrive(
    run_python: RunPython, tmp_path: Path
) -> None:
    script = """
        import mpqueue, signal, sys

        q = mpqueue.Queue(sys.argv[1], capacity=1)
        q.put(b"dead")
        with q.consumer() as consumer:
            consumer.reserve().dead_letter()
        q.put(b"first")
        waits = q.stats().waits

        def close_if_blocked(*_):
            if q.stats().waits > waits:
                q.close()
            else:
                signal.setitimer(signal.ITIMER_REAL, 0.005)

        signal.signal(signal.SIGALRM, close_if_blocked)
        close_if_blocked()
        try:
            q.dead.redrive(timeout=3600)
        except mpqueue.Closed:
            print(len(q), len(q.dead))
    """
    assert run_python(script, tmp_path / "q") == "1 1\n"


CLOSE_AT_EXIT = """
import mpqueue, sys, threading, time

class Owner:
    def __del__(self, is_finalizing=sys.is_finalizing):
        self.q.close()
        stats = self.other._stats()
        print(is_finalizing(), stats["unsynced_items"], stats["consumer_attached"])

owner = Owner()
owner.q = q = mpqueue.Queue(sys.argv[1], capacity=1, durability="none")
owner.other = mpqueue.Queue(sys.argv[1])
owner.consumer = q.consumer()
q.put(b"first")
threading.Thread(target=q.put, args=(b"victim",), daemon=True).start()
while not q._producer_blocked():
    time.sleep(0.001)
"""


def test_close_at_exit_does_not_wait_for_a_daemon_thread(tmp_path: Path) -> None:
    """The interpreter stops the thread inside its put, before it runs the finalizer."""
    command = [sys.executable, "-P", "-c", CLOSE_AT_EXIT, tmp_path / "q"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert (done.stdout, done.stderr) == ("True 0 0\n", "")
