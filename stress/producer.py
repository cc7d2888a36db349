"""A storm producer, which puts items in order and records each put that returns.

SIGTERM stops it after the current put. SIGINT interrupts a put, leaving its outcome unknown, and
the producer continues with the same handle. It occasionally forks a child that puts a few items
through the inherited handle, using a different producer id.
"""

import contextlib
import os
import random
import signal
import time
from pathlib import Path
from types import FrameType
from typing import Any

import mpqueue
import payload
from encoding import open_queue
from ledger import Ledger
from scenario import CODECS, LONG_SECONDS, Scenario

BATCH_ITEM = 3_000  # Larger items are not batched, so that a batch fits in half a segment.
LONG_BATCH = 330
CHILDREN = 10**9  # A child's id is parent id * CHILDREN + a counter, which is unique.
CHILD_ITEMS = 10
BACKLOG = 5_000  # producers pause above this depth, which keeps the final drain short
KEY_NS = 5_000_000  # one new key per interval, so the deduplication window lasts for minutes


def _fork_child(q: Any, ledgers: Path, number: int) -> None:
    """Fork a child that puts a few items. It stops if the queue is sealed or the disk is full."""
    if os.fork():
        return
    status = 0
    try:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        ledger = Ledger(ledgers / f"producer-{number}")
        for n in range(CHILD_ITEMS):
            ledger.write(f"a {n} 1 {q.put(payload.make(number, n))}\n")
    except mpqueue.Sealed, mpqueue.NoSpace:
        pass
    except BaseException as error:
        os.write(2, f"forked producer: {error!r}\n".encode())
        status = 1
    os._exit(status)


def _put_shared(q: Any, ledger: Ledger, choices: random.Random) -> None:
    """Put items whose keys other producers, including killed ones, use at about the same time."""
    newest = time.monotonic_ns() // KEY_NS
    n = newest - choices.choice((0, choices.randrange(400)))
    with contextlib.suppress(mpqueue.Full, mpqueue.NoSpace, mpqueue.LockTimeout):
        seq = q.put(payload.make(payload.SHARED, n), key=f"{payload.SECRET} {n}", timeout=1)
        ledger.write(f"s {n} 1 {seq}\n")


def run(queue: str, ledger_path: Path, producer: int, scenario: Scenario) -> None:
    """Put single items and batches of small items until SIGTERM arrives."""
    stop = interruptible = False

    def on_sigterm(number: int, frame: FrameType | None) -> None:
        nonlocal stop
        stop = True

    def on_sigint(number: int, frame: FrameType | None) -> None:
        if interruptible:
            raise KeyboardInterrupt

    signal.signal(signal.SIGTERM, on_sigterm)
    signal.signal(signal.SIGINT, on_sigint)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    ledger = Ledger(ledger_path)
    choices = random.Random(producer)
    q = open_queue(queue, scenario)
    long = producer % payload.KINDS == 1
    long_batch = LONG_BATCH // 2 if scenario.uses(*CODECS) else LONG_BATCH  # Codecs add bytes.
    n = children = 0
    while not stop:
        if len(q) > BACKLOG:
            time.sleep(0.005)
            continue
        if scenario.uses("deduplication") and choices.random() < 0.2:
            _put_shared(q, ledger, choices)
        bodies = [payload.make(producer, n)]
        if scenario.uses("batches") and choices.random() < (0.5 if long else 0.2):
            for ahead in range(1, long_batch if long else choices.randint(2, 8)):
                body = payload.make(producer, n + ahead)
                if max(len(body), len(bodies[0])) > BATCH_ITEM:
                    break
                bodies.append(body)
        delay = 0.0
        if scenario.uses("delays") and len(bodies) < long_batch // 2 and choices.random() < 0.1:
            delay = choices.choice((0.001, 0.03, 0.2))
        # A few small delayed items in each segment make the consumer detach and compact segments.
        small = len(bodies) < long_batch // 2 and len(bodies[0]) <= BATCH_ITEM
        if scenario.uses("long_delays") and small and choices.random() < 0.05:
            delay = choices.uniform(0.2, LONG_SECONDS)
        if delay:
            ledger.write(f"w {n} {len(bodies)} {time.monotonic_ns() + int(delay * 1e9)}\n")
        try:
            try:
                interruptible = True
                if len(bodies) == 1:
                    first = q.put(bodies[0], delay=delay)
                else:
                    first = q.put_many(bodies, delay=delay)[0]
            finally:
                interruptible = False
            ledger.write(f"a {n} {len(bodies)} {first} {time.monotonic_ns() + int(delay * 1e9)}\n")
        except KeyboardInterrupt:
            interruptible = False
        except mpqueue.NoSpace:
            if not scenario.uses("full_disk"):
                raise
            ledger.write(f"x {n} {len(bodies)} 0\n")
            time.sleep(0.005)
        n += len(bodies)
        if producer < CHILDREN and choices.random() < 0.001 and children < CHILDREN - 1:
            children += 1
            _fork_child(q, ledger_path.parent, producer * CHILDREN + children)
    q.close()
