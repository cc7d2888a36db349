"""Use the counters of a stream's consumers to tell whether removed messages were delivered.

NATS moves a consumer past missing messages, so its position alone proves nothing. The sink compares
the position with the number of deliveries. Each skipped message adds one to the difference, and
each redelivery subtracts one. NATS counts neither separately, so the sink remembers the difference
from one check to the next. A receipt has no space for it.
"""

from __future__ import annotations

from typing import Any, NamedTuple


class Progress(NamedTuple):
    """The counters of one consumer at one check."""

    deliveries: int
    skipped: int  # The number of messages that it has skipped, minus its redeliveries.
    behind: int  # The number of messages between its position and the start of the stream.
    holes: int  # The number of removed messages after the start, which it may still skip.
    settled: bool  # Whether it has finished with as many messages as the stream has removed.
    reads_all: bool  # Whether it is durable and should receive every message of the stream.


Consumers = dict[tuple[str, str], Progress]
"""The progress of each consumer, by name and creation time."""


def read_progress(listed: Any, state: Any, settings: Any) -> Consumers:
    """Summarize the server's list of consumers. `state` must have been read before that list."""
    removed, start = state.last_seq - state.messages, max(0, state.first_seq - 1)
    found = {}
    for each in listed:
        config, delivered = each["config"], each["delivered"]
        deliveries, position = delivered["consumer_seq"], delivered["stream_seq"]
        finished = position - each["num_ack_pending"]
        if settings["retention"] == "limits":
            finished = each["ack_floor"]["stream_seq"]
        filters = config.get("filter_subjects") or [config.get("filter_subject") or ">"]
        unfiltered = filters in ([">"], settings["subjects"]) and config["deliver_policy"] == "all"
        found[each["name"], each["created"]] = Progress(
            deliveries,
            skipped=position - deliveries,
            behind=max(0, start - position),
            holes=removed - start,
            settled=finished >= removed,
            reads_all=unfiltered and "durable_name" in config,
        )
    return found


def were_consumed(before: Consumers, now: Consumers) -> bool:
    """Return whether every consumer accounts for all removed messages.

    A redelivery that no earlier check has seen could hide a skipped message, so it is not accepted.
    """
    return bool(now) and all(
        each.settled and each.skipped == (min(0, before[key].skipped) if key in before else 0)
        for key, each in now.items()
    )


def were_missed(before: Consumers, now: Consumers) -> bool:
    """Return whether every consumer has missed messages that it should have received."""
    return bool(now) and all(_has_missed(before.get(key), each) for key, each in now.items())


def _has_missed(before: Progress | None, now: Progress) -> bool:
    known = now.skipped  # A consumer that is new or was reset may have started anywhere.
    if before and before.deliveries <= now.deliveries:
        known = before.skipped + before.behind + before.holes
    return now.reads_all and now.skipped + now.behind > known
