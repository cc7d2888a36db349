"""Use the counters of a stream's consumers to tell whether removed messages were delivered.

NATS moves a consumer past missing messages, so its position alone proves nothing. A message that is
removed before its delivery is first counted in `ahead`. When the consumer moves past it, it is
counted in `skipped` instead. A consumer has therefore missed messages if `ahead` or
`ahead + skipped` has grown since the previous check.

NATS does not count skipped messages. They are estimated as the position minus the number of
deliveries, so each redelivery hides one message that is skipped between the same two checks.

The messages that are missing ahead come from the leader's list of removed messages. `num_pending`
can be stale or describe another replica, so it is used only to estimate how many messages a
consumer may legitimately skip.
"""

from __future__ import annotations

import json
from bisect import bisect
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from mpqueue.forward.nats.retention import stores_subject

# The oldest version that was tested to keep a consumer's position if a redelivery exceeds the size
# of a pull request. NATS 2.9 moves it back, so that acked messages appear to be missing ahead.
_MOVES_FORWARD = (2, 15)


class Progress(NamedTuple):
    """The counters of one consumer at one check."""

    name: str
    deliveries: int
    skipped: int  # The number of messages that it has skipped, minus its redeliveries.
    ahead: int  # The number of messages that are known to be missing after its position.
    own_ahead: int  # The same, without the gaps that may belong to other subjects.
    may_skip: int  # An upper bound for `ahead` plus the messages that its filter excludes.
    in_memory: bool  # Whether a restart of its server can erase its state.
    start: int  # The position before the oldest message, to which a loss of its state returns it.
    settled: bool  # Whether it has finished with as many messages as were removed behind it.
    filtered: bool
    durable: bool
    from_start: bool  # Whether it started at or before the oldest stored message.
    excluded: int = 0  # A lower bound for the messages that it has yet to skip due to its filter.


Consumers = Mapping[str, Progress]
"""The progress of each consumer, by name, creation time and filter."""


class Baseline(NamedTuple):
    """The observations of the last completed check, with which the next check is compared."""

    consumers: Consumers = {}
    last_seq: int = 0  # The stream's last sequence number, plus the messages sent since then.
    removed: int = 0  # The number of messages that the stream had removed.
    oldest: float = 0  # The Unix time of its oldest message.
    leader: str = ""  # Its leader and the time of the election, if the server reports that time.
    size: int = 0  # Its size in bytes.
    size_seq: int = 0  # Its last sequence number when it had that size.


def load_baselines(text: str) -> dict[str, Baseline]:
    """Parse the JSON form of the baselines of several subjects. Ignore any other text."""
    try:
        return {
            subject: Baseline({key: Progress(*each) for key, each in consumers.items()}, *rest)
            for subject, (consumers, *rest) in json.loads(text).items()
        }
    except (ValueError, TypeError, AttributeError):
        return {}


def read_progress(
    listed: Any, state: Any, deleted: Sequence[int] | None, settings: Any, subject: str, end: int
) -> Consumers:
    """Summarize the listed consumers that receive `subject`.

    `deleted` has the sorted numbers of the removed messages from `state.first_seq` onward, if they
    are known. Both must have been read before the list of consumers. No message on `subject` has a
    sequence number above `end`.
    """
    removed, start = state.last_seq - state.messages, max(0, state.first_seq - 1)
    exclusive, found = settings["subjects"] == [subject], {}
    for each in listed:
        config, delivered = each["config"], each["delivered"]
        filters = config.get("filter_subjects") or [config.get("filter_subject") or ">"]
        if not stores_subject({"subjects": filters}, subject):
            continue
        filtered = not exclusive and filters not in ([">"], settings["subjects"])
        deliveries, position = delivered["consumer_seq"], delivered["stream_seq"]
        behind, floor = max(0, start - position), each["ack_floor"]["stream_seq"]
        may_skip = ahead = behind + (len(deleted) - bisect(deleted, position) if deleted else 0)
        if filtered or deleted is None:
            may_skip = max(ahead, state.last_seq - position - each["num_pending"])
        tail = max(0, state.last_seq - max(end, position, start))
        done = floor if settings["retention"] == "limits" else position - each["num_ack_pending"]
        found[" ".join([each["name"], each["created"], *filters])] = Progress(
            each["name"],
            deliveries,
            skipped=position - deliveries,
            ahead=ahead,
            own_ahead=ahead if exclusive else behind,
            may_skip=may_skip,
            in_memory=bool(config.get("mem_storage")),
            start=start,
            settled=done >= removed - ahead,
            filtered=filtered,
            durable="durable_name" in config,
            from_start=config["deliver_policy"] == "all" or position - deliveries <= removed,
            excluded=tail if filtered and filters == [subject] else 0,
        )
    return found


def were_consumed(before: Baseline, now: Consumers, workqueue: bool) -> bool:
    """Return whether the consumers account for every message that was removed since `before`.

    Any consumer can reveal a loss, but only the result of `_readers()` can prove consumption.
    """
    for key, new in now.items():
        old = before.consumers.get(key)
        if not old and not new.from_start:
            continue
        ahead = new.ahead - (old.ahead if old else 0)
        total = ahead + new.skipped - (old.skipped if old else 0)
        # A decrease shows redeliveries, which can hide skipped messages. A workqueue tolerates it,
        # because it removes messages continuously and most failovers would stop the forwarder.
        if ahead > 0 or total > 0 or (total < 0 and not workqueue):
            return False
        if new.deliveries and not new.settled:
            return False
    readers = _readers(before, now)
    return bool(readers) and all(new.settled and (old or new).from_start for old, new in readers)


def find_missed(
    before: Baseline, now: Consumers, last_seq: int, version: tuple[int, ...]
) -> tuple[int, str] | None:
    """If every reader has missed messages, return the lowest count and that consumer's name."""
    counts = [
        (_count_missed(before, old, new, last_seq, version), new.name)
        for old, new in _readers(before, now)
    ]
    return min(counts) if counts and min(counts)[0] > 0 else None


def _readers(before: Baseline, now: Consumers) -> list[tuple[Progress | None, Progress]]:
    """Return the earlier and current progress of the consumers that are meant to read the most."""
    ranks: dict[tuple[bool, bool], list[tuple[Progress | None, Progress]]] = {}
    for key, new in now.items():
        old = before.consumers.get(key)
        ranks.setdefault((new.durable, (old or new).from_start), []).append((old, new))
    return ranks[max(ranks)] if ranks else []


def _count_missed(
    before: Baseline, old: Progress | None, new: Progress, last_seq: int, version: tuple[int, ...]
) -> int:
    if not new.durable:
        return 0
    if not old:
        if new.filtered:
            return 0
        if before.last_seq and not before.consumers and new.from_start:
            return new.own_ahead + new.skipped - before.removed
        # A predecessor may have received the messages that this consumer has skipped.
        return 0 if new.deliveries else new.start - new.skipped
    # A reset restarts the count of deliveries, so that all earlier messages appear as skipped.
    erased = new.in_memory and old.skipped != new.skipped == old.start
    if erased or new.deliveries < old.deliveries:
        return 0
    excused = old.may_skip
    if new.filtered:
        # The position was read after `last_seq`, so it can be higher.
        foreign = max(0, max(last_seq, new.skipped + new.deliveries) - before.last_seq)
        excused = max(0, excused + foreign - new.excluded)
    skipped = new.skipped - old.skipped
    return new.own_ahead - excused + (max(0, skipped) if version >= _MOVES_FORWARD else skipped)
