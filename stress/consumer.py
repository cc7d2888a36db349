"""A storm consumer, which reserves items, records each delivery and acks in random order.

It exits when the queue is sealed and empty, on SIGTERM between deliveries, or on SIGINT during a
wait. It occasionally forks a child that can briefly outlive it. That child must neither keep the
consumer role nor be able to settle its parent's items.
"""

import contextlib
import logging
import os
import random
import signal
import time
import warnings
from pathlib import Path
from typing import Any

import mpqueue
import mpqueue._checks.interrupts  # A lazy import could discard _Stop in a callback of importlib.
import payload
from encoding import open_queue
from ledger import Ledger
from scenario import LONG_SECONDS, Scenario

ROLE_WAIT = 600.0
ITEM_WAIT = 0.2
RETRY_SECONDS = 0.1  # This also exceeds the backoff of every scenario.
EXPIRY_SECONDS = 0.25  # This exceeds a shortened lease plus the delay that can follow its expiry.
_expiring: list[Any] = []  # dropping these items would nack them before their leases expire


class _Stop(BaseException):
    """Raised by the signal handler to interrupt a wait.

    It does not derive from Exception, which `logging` catches and prints while it emits a record.
    """


class _Signals:
    """Handles SIGTERM and SIGINT without interrupting a ledger update.

    Both signals set a flag and interrupt the wait for the consumer role. Only SIGINT also
    interrupts the wait for items.
    """

    def __init__(self) -> None:
        self.stop_requested = False
        self.waiting = False  # Whether this process is waiting for the consumer role.
        self.reserving = False
        signal.signal(signal.SIGTERM, self._handle)
        signal.signal(signal.SIGINT, self._handle)

    def _handle(self, number: int, frame: object) -> None:
        self.stop_requested = True
        if self.waiting or (self.reserving and number == signal.SIGINT):
            # The exception can discard items that reserve() has just returned.
            warnings.filterwarnings("ignore", ".*dropped without ack", RuntimeWarning)
            raise _Stop


def _fork_child(q: Any, held: list[Any]) -> None:
    """Fork a child that checks that it cannot ack inherited items, uses the queue and sleeps."""
    if os.fork():
        return
    status = 0
    try:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        if held:
            try:
                held[0].ack()
                raise RuntimeError("a forked child settled its parent's reservation")
            except mpqueue.MpqueueError:
                pass
        q.qsize()
        time.sleep(0.1)
    except BaseException as error:
        os.write(2, f"forked child: {error!r}\n".encode())
        status = 1
    os._exit(status)


def _fail(consumer: Any, item: Any, choices: random.Random, scenario: Scenario) -> float:
    """Settle an item in one of the ways after which the queue must deliver it again.

    Return an upper bound on the item's delay in seconds.
    """
    if scenario.uses("long_delays") and choices.random() < 0.2:
        seconds = choices.uniform(0.2, LONG_SECONDS)
        item.nack(seconds)
        return seconds
    delay = None if scenario.uses("backoff") else 0  # The default backoff would outlast the storm.
    ways = [lambda: item.nack(delay), lambda: item.nack(delay, reason=payload.SECRET)]
    if scenario.uses("retries"):
        ways += [
            lambda: item.nack(delay=choices.uniform(0, RETRY_SECONDS)),
            lambda: consumer.requeue(item),
        ]
    if scenario.uses("dead_letters"):
        ways += [lambda: item.dead_letter(payload.SECRET), lambda: consumer.park(item)]
    if scenario.uses("leases"):
        _expiring[:] = [item, *(other for other in _expiring if not other.settled)]
        ways += [lambda: item.extend_lease(0.01)]
    with contextlib.suppress(*([mpqueue.StaleItem] if scenario.uses("leases") else [])):
        try:
            choices.choice(ways)()
        except mpqueue.Full, mpqueue.NoSpace, mpqueue.LockTimeout:
            item.nack(delay)
    if scenario.uses("leases"):
        return EXPIRY_SECONDS
    return RETRY_SECONDS if scenario.uses("backoff", "retries") else 0.0


def _settle(
    consumer: Any, ledger: Ledger, held: list[Any], choices: random.Random, scenario: Scenario
) -> None:
    """Ack most of the reserved items in random order, and fail some."""

    def record(kind: str, *items: Any) -> None:
        now = time.monotonic_ns()
        ledger.write("".join(f"{kind} {now} {item.seq}\n" for item in items))

    choices.shuffle(held)
    keep = held[: choices.randint(0, 5)] if choices.random() < 0.3 else []
    done = held[len(keep) :]
    held[:] = keep
    if choices.random() < 0.2:
        failed = done[: choices.randint(0, 3)]
        done = done[len(failed) :]
        for item in failed:
            record("n", item)
            delay = _fail(consumer, item, choices, scenario)
            ledger.write(f"f {time.monotonic_ns()} {item.seq} {int(delay * 1e9)}\n")
    # ack_many() does not report which leases had expired, and the oracle needs to know.
    if not scenario.uses("leases") and choices.random() < 0.3:
        record("t", *done)
        consumer.ack_many(done)
        record("k", *done)
        return
    for item in done:
        record("t", item)
        item.ack()
        assert item._acked or scenario.uses("leases")
        record("k" if item._acked else "e", item)


def run(queue: str, ledger_path: Path, number: int, scenario: Scenario) -> None:
    """Consume until the queue is sealed and empty, or until a signal requests a stop."""
    if scenario.uses("leases"):  # These warnings are expected, and any other output is a violation.
        logging.getLogger("mpqueue").addFilter(lambda log: "increase lease_timeout" not in log.msg)
    signals = _Signals()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    ledger = Ledger(ledger_path)
    choices = random.Random(number)
    held: list[Any] = []
    slow: dict[int, tuple[float, Any]] = {}  # Items that stay in flight until a time, by seq.
    try:
        q = open_queue(queue, scenario)
        signals.waiting = True
        consumer = q.consumer(wait=ROLE_WAIT)
        signals.waiting = False
        ledger.write(f"r {time.monotonic_ns()}\n")
        while not signals.stop_requested:
            began = time.monotonic_ns()
            signals.reserving = True
            if choices.random() < 0.5:
                one = consumer.reserve(timeout=ITEM_WAIT)
                items = [] if one is None else [one]
            else:
                items = consumer.reserve_many(choices.randint(1, 50), timeout=ITEM_WAIT)
            signals.reserving = False
            # Items in flight are a valid reason to withhold others while a suspect is isolated.
            isolating = scenario.uses("max_attempts") and bool(held or slow)
            lines = [f"q {began}\n" if items or isolating else f"i {began}\n"]
            for item in items:
                producer, n = payload.identify(bytes(item.value)) or (-1, -1)
                now = time.monotonic_ns()
                origin = item.id.rpartition(":")[2]
                lines.append(f"d {now} {item.seq} {item.attempts} {producer} {n} {origin}\n")
            ledger.write("".join(lines))
            # A redelivery replaces the reservation whose lease expired.
            newest = {item.seq: item for item in (*held, *items)}
            for item in items:
                slow.pop(item.seq, None)
                if scenario.uses("long_holds") and choices.random() < 0.005:
                    until = time.monotonic() + choices.uniform(0, LONG_SECONDS)
                    slow[item.seq] = until, newest.pop(item.seq)
            for seq in [seq for seq, (until, _) in slow.items() if until <= time.monotonic()]:
                newest[seq] = slow.pop(seq)[1]
            held = list(newest.values())
            if choices.random() < 0.003:
                _fork_child(q, held)
            if len(held) > 100 or not items or choices.random() < 0.7:
                _settle(consumer, ledger, held, choices, scenario)
    except mpqueue.Sealed, _Stop:
        signals.waiting = signals.reserving = False
    q.close()
