"""Use the counters of a stream's consumers to tell whether removed messages were delivered.

NATS moves a consumer past missing messages, so its position alone proves nothing. A message that is
removed before its delivery is first missing ahead of the position, and is later skipped. Neither
the number of messages that are missing ahead, nor its sum with the number of skipped ones, may grow
from one check to the next.

NATS does not count skipped messages. They are estimated as the position minus the number of
deliveries, so each redelivery hides one message that is skipped between the same two checks.

The messages that are missing ahead come from the leader's list of removed messages. `num_pending`
can be stale or describe another replica, so it is never used as evidence of a loss.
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
    floor: int  # Its ack floor, to which a reset returns it.
    start: int  # The position before the oldest message, to which a loss of its state returns it.
    settled: bool  # Whether it has finished with as many messages as were removed behind it.
    filtered: bool
    durable: bool
    from_start: bool  # Whether it started at or before the oldest stored message.


Consumers = Mapping[str, Progress]
"""The progress of each consumer, by name, creation time and filter."""


class Baseline(NamedTuple):
    """The observations of the last completed check, with which the next check is compared."""

    consumers: Consumers = {}
    last_seq: int = 0  # The stream's last sequence number, plus the messages sent since then.
    removed: int = 0  # The number of messages that the stream had removed.
    oldest: float = 0  # The Unix time of its oldest message.
    leader: str = ""  # Its leader and the time of the election, if the server reports that time.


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
    listed: Any, state: Any, deleted: Sequence[int] | None, settings: Any, subject: str
) -> Consumers:
    """Summarize the listed consumers that receive `subject`.

    `deleted` has the sorted numbers of the removed messages from `state.first_seq` onward, if they
    are known. Both must have been read before the list of consumers.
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
        done = floor if settings["retention"] == "limits" else position - each["num_ack_pending"]
        found[" ".join([each["name"], each["created"], *filters])] = Progress(
            each["name"],
            deliveries,
            skipped=position - deliveries,
            ahead=ahead,
            own_ahead=ahead if exclusive else behind,
            may_skip=may_skip,
            floor=floor,
            start=start,
            settled=done >= removed - ahead,
            filtered=filtered,
            durable="durable_name" in config,
            from_start=config["deliver_policy"] == "all" or position - deliveries <= removed,
        )
    return found


def were_consumed(before: Baseline, now: Consumers) -> bool:
    """Return whether the readers account for every message that was removed since `before`."""
    readers = _readers(before, now)
    for old, new in readers:
        ahead, skipped = (old.ahead, old.skipped) if old else (0, 0)
        grown = new.ahead - ahead + max(0, new.skipped - skipped)
        if grown > 0 or not new.settled or not (old or new).from_start:
            return False
    return bool(readers)


def find_missed(
    before: Baseline, now: Consumers, last_seq: int, version: tuple[int, ...]
) -> tuple[int, str] | None:
    """If every reader has missed messages, return the lowest count and that consumer's name."""
    foreign = max(0, last_seq - before.last_seq)
    counts = [
        (_count_missed(old, new, foreign, version), new.name) for old, new in _readers(before, now)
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
    old: Progress | None, new: Progress, foreign: int, version: tuple[int, ...]
) -> int:
    if not new.durable:
        return 0
    if not old:  # A new consumer may have started anywhere, but not before the stream's start.
        return 0 if new.deliveries or new.filtered else new.start - new.skipped
    # A reset restarts the count of deliveries, so that all earlier messages appear as skipped.
    restarted = new.skipped != old.skipped and new.skipped in (old.floor, old.start)
    if restarted or new.deliveries < old.deliveries:
        return 0
    excused = old.may_skip + (foreign if new.filtered else 0)
    skipped = new.skipped - old.skipped
    return new.own_ahead - excused + (max(0, skipped) if version >= _MOVES_FORWARD else skipped)
