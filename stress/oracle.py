"""Check the ledgers of a storm for lost, corrupt, duplicated, reordered and withheld items.

An accepted item is lost unless a consumer acked it. Delivery alone is not enough: an item that was
nacked, dead-lettered or in flight during a kill must be delivered again. No feature relaxes this.

Usage: python stress/oracle.py LEDGERS SEED
"""

import argparse
import sys
from bisect import bisect_right
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

import ledger
from payload import SHARED
from scenario import LONG_SECONDS, Scenario

# The features that can assign a new seq to an item.
COPYING = ("leases", "delays", "long_delays", "retries", "backoff", "dead_letters", "max_attempts")
CLOCK_SLACK_NS = 5_000_000  # delays are stored as wall-clock times
ROUNDING_NS = 70_000_000  # The due time of a retry is rounded up when it is stored.
# A stopped producer or a slow flush can briefly hide later items, so a few reserves may time out.
TIMEOUTS_ALLOWED = 10


@dataclass
class Delivery:
    """One delivery of an item, and how the consumer settled it."""

    at: int
    seq: int
    attempts: int
    producer: int
    n: int
    consumer: int
    origin: int  # the seq in the item's id
    began: int = 0  # when the reserve call began
    role_began: int = 0  # when the consumer got its role
    nacked: bool = False
    ready_by: int | None = None  # when the item was ready again after its nack, at the latest
    maybe_acked: bool = False
    acked_at: int | None = None


@dataclass
class Verdict:
    """The violations and statistics of a storm."""

    violations: list[str] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)

    def report(self, text: str) -> None:
        self.violations.append(text)


@dataclass
class Puts:
    """The puts that the producers recorded, keyed by (producer, n)."""

    accepted: dict[tuple[int, int], int] = field(default_factory=dict)  # the seq
    due: dict[tuple[int, int], int] = field(default_factory=dict)
    ready_by: dict[tuple[int, int], int] = field(default_factory=dict)
    refused: set[tuple[int, int]] = field(default_factory=set)


def _separate_released(deliveries: list[Delivery], scenario: Scenario) -> set[int]:
    """Return the seqs of the keyed items that may have been dead-lettered.

    Their keys may have been put again, so each of these items is renumbered to -seq.
    """
    if not scenario.uses("dead_letters", "max_attempts"):
        return set()
    keyed = [each for each in deliveries if each.producer == SHARED]
    failed = {
        each.origin for each in keyed if each.attempts > 1 or each.nacked or each.seq != each.origin
    }
    for each in keyed:
        if each.origin in failed:
            each.n = -each.origin
    return failed


def _puts(directory: Path, released: set[int], verdict: Verdict) -> Puts:
    """Read the producers' ledgers; check that all puts of one key returned the same seq."""
    puts = Puts()
    verdict.counts["deduplicated"] = 0
    for path in directory.glob("producer-*"):
        producer = int(path.name.rpartition("-")[2])
        for kind, *fields in ledger.read(path):
            n, count, value, *ready_by = map(int, fields)
            for i in range(count):
                if kind == "a":
                    puts.accepted[producer, n + i] = value + i
                    if ready_by:
                        puts.ready_by[producer, n + i] = ready_by[0]
                elif kind == "w":
                    puts.due[producer, n + i] = value
                elif kind == "x":
                    puts.refused.add((producer, n + i))
                else:
                    n = -value if value in released else n
                    verdict.counts["deduplicated"] += (SHARED, n) in puts.accepted
                    if puts.accepted.setdefault((SHARED, n), value) != value:
                        verdict.report(f"key {n}: accepted twice")
    for path in directory.glob("cli-*"):
        producer = int(path.name.rpartition("-")[2])
        for index, (printed,) in enumerate(ledger.read(path)):
            puts.accepted[producer, index] = int(printed)
    return puts


@dataclass
class Reserves:
    """What the consumers recorded. Each list is in time order."""

    deliveries: list[Delivery]
    timeouts: list[int]  # when each reserve that returned no item began
    roles: list[int]  # when each consumer got its role


def _reserves(directory: Path, scenario: Scenario, verdict: Verdict) -> Reserves:
    """Read the consumers' ledgers, and check that no two consumers overlapped."""
    timeouts: list[int] = []
    found: list[Delivery] = []
    # The periods in which the consumer role was held, as (start time, end time, consumer ID).
    roles: list[tuple[int, int, int]] = []
    for path in directory.glob("consumer-*"):
        consumer = int(path.name.rpartition("-")[2])
        open_: dict[int, Delivery] = {}
        began = last = called = 0
        for kind, at, *rest in ledger.read(path):
            last = int(at)
            if kind == "r":
                began = last
            elif kind == "q":
                called = last
            elif kind == "i":
                timeouts.append(last)
            elif kind == "f":
                open_[int(rest[0])].ready_by = last + int(rest[1]) + ROUNDING_NS * (rest[1] != "0")
            elif kind == "d":
                seq, attempts, producer, n = map(int, rest[:4])
                origin = int(rest[4]) if rest[4:] else seq
                held = open_.get(seq)
                if held is not None and not held.nacked and not scenario.uses("leases"):
                    verdict.report(f"seq {seq}: redelivered to consumer {consumer} without a nack")
                open_[seq] = Delivery(
                    last, seq, attempts, producer, n, consumer, origin, called, began
                )
                found.append(open_[seq])
            elif kind == "n":
                open_[int(rest[0])].nacked = True
            else:
                delivery = open_[int(rest[0])]
                delivery.maybe_acked = kind != "e"
                delivery.acked_at = last if kind == "k" else None
        if began:
            roles.append((began, last, consumer))
    roles.sort()
    for (_, until, one), (began, _, other) in pairwise(roles):
        if until > began:
            verdict.report(f"consumers {one} and {other} had the role at the same time")
    verdict.counts["consumer changes"] = max(0, len(roles) - 1)
    found.sort(key=lambda delivery: (delivery.at, delivery.seq))
    return Reserves(found, sorted(timeouts), [began for began, _, _ in roles])


def _check_redeliveries(
    deliveries: list[Delivery], boots: list[int], scenario: Scenario, verdict: Verdict
) -> None:
    """Check that redeliveries increase `attempts`, and that only a reboot can undo an ack."""
    previous: dict[int, Delivery] = {}
    repeats = 0
    durable_acks = scenario.durability == "sync" and not scenario.uses("option_changes")
    for delivery in deliveries:
        before = previous.get(delivery.seq)
        previous[delivery.seq] = delivery
        if before is None:
            continue
        repeats += 1
        same_boot = bisect_right(boots, before.at) == bisect_right(boots, delivery.at)
        if before.acked_at is not None and (same_boot or durable_acks):
            verdict.report(f"seq {delivery.seq}: delivered again after its ack returned")
        if same_boot and delivery.attempts <= before.attempts:
            verdict.report(f"seq {delivery.seq}: attempts {delivery.attempts} did not grow")
    verdict.counts["redeliveries"] = repeats


def _check_order(deliveries: list[Delivery], puts: Puts, verdict: Verdict) -> None:
    """Delayed items are never early. Other items first arrive in seq order and in put order."""
    seen: set[int] = set()
    newest: dict[int, int] = {}
    highest = -1
    for delivery in deliveries:
        due = puts.due.get((delivery.producer, delivery.n))
        if due is not None and delivery.at < due - CLOCK_SLACK_NS:
            verdict.report(f"seq {delivery.seq}: delivered before it was due")
        if due is not None or delivery.seq != delivery.origin or delivery.seq in seen:
            continue
        seen.add(delivery.seq)
        if delivery.attempts > 2:
            continue  # Two consumers died before they recorded the item, so it may be overtaken.
        if delivery.seq < highest:
            verdict.report(f"seq {delivery.seq}: first delivered after seq {highest}")
        highest = max(highest, delivery.seq)
        if delivery.producer != SHARED and delivery.n <= newest.get(delivery.producer, -1):
            verdict.report(f"producer {delivery.producer}: item {delivery.n} out of order")
        newest[delivery.producer] = delivery.n


def _ready_by(
    delivery: Delivery, before: Delivery | None, puts: Puts, roles: list[int], leases: bool
) -> int | None:
    """Return a time from which the item was ready until this delivery, or None if it is unknown."""
    if delivery.attempts != (before.attempts if before else 0) + 1:
        return None  # A consumer ended before it recorded a delivery.
    if before is None:
        own = delivery.seq == delivery.origin
        return puts.ready_by.get((delivery.producer, delivery.n)) if own else None
    if before.ready_by is not None or before.consumer == delivery.consumer:
        return before.ready_by
    # The consumer ended with the item in flight, or during its nack.
    if before.attempts >= 3:
        return None  # A later consumer may have delayed it, to separate it from other items.
    successor = roles[bisect_right(roles, before.role_began)]
    delayed = before.nacked or (leases and before.attempts == 2)  # Expiry uses the backoff.
    return successor + delayed * (int(LONG_SECONDS * 1e9) + ROUNDING_NS)


def _check_progress(
    reserves: Reserves, puts: Puts, boots: list[int], scenario: Scenario, verdict: Verdict
) -> None:
    """Check that no reserve left a ready item undelivered.

    Ready items are delivered in seq order. A reserve that begins while an item is ready must
    therefore neither time out nor return a later item instead. A copy that compaction made keeps
    the place of its original. Later items may go before an item that has failed twice.
    """
    previous: dict[int, Delivery] = {}
    # The deliveries whose original seq is higher than that of all later ones. The first of them
    # after any time has the highest one that was delivered since then.
    peaks: list[Delivery] = []
    checked = 0
    for delivery in reserves.deliveries:
        since = _ready_by(
            delivery, previous.get(delivery.seq), puts, reserves.roles, scenario.uses("leases")
        )
        previous[delivery.seq] = delivery
        if since is not None:
            checked += 1
            # A reboot can undo the ack or move of an item, and a new consumer delivers an item that
            # was waiting to be dead-lettered if max_attempts has been raised.
            since = max([since + CLOCK_SLACK_NS, *boots[: bisect_right(boots, delivery.at)][-1:]])
            if scenario.uses("max_attempts") and delivery.attempts > 2:
                since = max(since, delivery.role_began)
            at = bisect_right(peaks, since, key=lambda peak: peak.began)
            if delivery.attempts <= 2 and at < len(peaks) and peaks[at].origin > delivery.seq:
                verdict.report(f"seq {delivery.seq}: was ready, but seq {peaks[at].seq} came first")
            timeouts = reserves.timeouts
            missed = bisect_right(timeouts, delivery.at) - bisect_right(timeouts, since)
            if missed > TIMEOUTS_ALLOWED:
                verdict.report(
                    f"seq {delivery.seq}: was ready, but {missed} reserves timed out in the "
                    f"{(delivery.at - since) / 1e9:.2f} s before attempt {delivery.attempts}"
                )
        while peaks and peaks[-1].origin <= delivery.origin:
            peaks.pop()
        peaks.append(delivery)
    verdict.counts["checked for progress"] = checked


def judge(directory: Path, scenario: Scenario) -> Verdict:
    """Read all ledgers of one storm and run every check."""
    verdict = Verdict()
    reserves = _reserves(directory, scenario, verdict)
    deliveries = reserves.deliveries
    puts = _puts(directory, _separate_released(deliveries, scenario), verdict)
    accepted = puts.accepted
    boots = [int(at) for _, at in ledger.read(directory / "boots")]
    where: dict[tuple[int, int], int] = {}
    for delivery in deliveries:
        if delivery.producer < 0:
            verdict.report(f"seq {delivery.seq}: the body is corrupt")
            continue
        known = where.setdefault((delivery.producer, delivery.n), delivery.origin)
        if known != (delivery.origin if scenario.uses(*COPYING) else delivery.seq):
            verdict.report(f"producer {delivery.producer} item {delivery.n}: two seqs")
    # A redelivery shows that an earlier ack of the same seq did not take effect.
    last = {delivery.seq: delivery for delivery in deliveries}.values()
    acked = {(delivery.producer, delivery.n) for delivery in last if delivery.maybe_acked}
    for producer, n in sorted(where.keys() - acked):
        verdict.report(f"LOST: producer {producer} item {n} was delivered but never acked")
    for producer, n in sorted(where.keys() & puts.refused):
        verdict.report(f"producer {producer} item {n}: delivered although its put was refused")
    for (producer, n), seq in accepted.items():
        got = where.get((producer, n))
        if got is None:
            verdict.report(f"LOST: producer {producer} item {n} seq {seq} was never delivered")
        elif got != seq:
            verdict.report(
                f"producer {producer} item {n}: put returned seq {seq}, delivered as {got}"
            )
    _check_redeliveries(deliveries, boots, scenario, verdict)
    _check_order(deliveries, puts, verdict)
    _check_progress(reserves, puts, boots, scenario, verdict)
    in_place = {delivery.seq for delivery in last}
    compacted = {accepted[key] for key in puts.due.keys() & accepted.keys()} - in_place
    verdict.counts["compacted before delivery"] = len(compacted)
    verdict.counts["delayed"] = len(puts.due)
    verdict.counts["refused"] = len(puts.refused)
    verdict.counts["copies"] = sum(delivery.seq != delivery.origin for delivery in last)
    verdict.counts["accepted"] = len(accepted)
    verdict.counts["delivered"] = len(where)
    verdict.counts["delivered, put outcome unknown"] = len(where.keys() - accepted.keys())
    return verdict


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("ledgers", type=Path)
    parser.add_argument("seed", type=int)
    arguments = parser.parse_args()
    outcome = judge(arguments.ledgers, Scenario.from_seed(arguments.seed))
    print(outcome.counts)
    print("\n".join(outcome.violations[:50]))
    sys.exit(1 if outcome.violations else 0)
