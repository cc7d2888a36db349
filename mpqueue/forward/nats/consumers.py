"""Infer from a NATS consumer's counters whether it processed messages that are now removed.

NATS keeps no record of what happened to a removed message. Each check of the stream therefore saves
three counters for every JetStream consumer, and the next check compares them with the new values:

- The *position* is the sequence number of the last message that the consumer received or skipped.
- The *ack floor* is the highest sequence number up to which every message is acked or removed.
- The *delivery count* is the number of deliveries to the consumer, including redeliveries.

The counters can prove two things, which `nats.evidence` uses to decide whether items may be lost:

1. A message was acked. If a check finds an ack floor of 10 while message 8 is still stored, message
   8 was acked. If message 8 is already gone, the same floor proves nothing, because removing an
   unacked message also raises the floor.
2. Messages were never delivered. A consumer that reaches position 10 with only 7 deliveries has
   skipped at least 3 messages. If message 12 is already gone, the consumer will skip that one too.

In this module, sequence numbers are those of the stream, not those of the queue. "The subject" is
the subject to which the queue publishes. A stream is *shared* if it also has other subjects.

The argument `before` is the `Baseline` of the previous check, and `now` has the current counters of
all consumers. `old` and `new` are one consumer's counters at the previous and current checks. `old`
is None if the previous check did not list that consumer.
"""

import json
from bisect import bisect
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from mpqueue._model.forwarding.ledger import count_certain
from mpqueue.forward.nats import marker
from mpqueue.forward.nats.retention import stores_subject
from mpqueue.forward.record import Source

# The oldest NATS version in which, according to tests, a consumer can be reset, and only a reset
# moves a consumer back to a lower stream sequence number. NATS 2.9 also moves a consumer back if a
# redelivered message is too large for a pull request.
_MODERN = (2, 15)


class Skip(NamedTuple):
    """A range of stream sequence numbers in which a NATS consumer skipped stored messages.

    The range excludes `after` and includes `last`.
    """

    after: int
    last: int
    missed: int  # At least this many of the skipped messages have still not been delivered.
    stored: int  # The number of messages that the stream stored in the range at the last check.


class Progress(NamedTuple):
    """The counters of one JetStream consumer at one check of the stream."""

    name: str
    deliveries: int
    # The consumer's `position` minus `deliveries`. This equals the number of messages that the
    # consumer has skipped, minus the number of its redeliveries.
    skipped: int
    ahead: int  # The number of removed messages with sequence numbers above `position`.
    # How many of the removed messages that `ahead` counts are assumed to have had the queue's
    # subject. If the stream has only that subject, all of them are. Otherwise, only those between
    # the consumer's `position` and the stream's oldest message are.
    own_ahead: int
    # An upper bound on the number of messages after `position` that the consumer will skip, because
    # they were removed or do not match the consumer's subject filter.
    may_skip: int
    in_memory: bool  # Whether a server restart can return the consumer to the oldest message.
    start: int  # The stream's first sequence number minus 1, or 0 for a new stream.
    # Whether the consumer seems to have acked as many messages as were removed up to `position`. If
    # not, a message may have been removed before the consumer acked it.
    settled: bool
    filtered: bool  # Whether the consumer receives only some of the stream's subjects.
    durable: bool
    from_start: bool  # Whether the consumer seems to have started at the oldest message or earlier.
    # A lower bound on the number of stored messages after `position` that the consumer's subject
    # filter excludes.
    excluded: int = 0
    # The consumer's ack floor: the stream sequence number up to which every message is acked or
    # removed. It is 0 if the consumer may have started in the middle of the stream, because the ack
    # floor then does not prove that the earlier messages were acked.
    floor: int = 0
    above_floor: int = 0  # The number of messages after the ack floor that were already removed.
    # The fields of a `Skip` if the consumer has skipped messages that are still stored, or else ().
    skip: Sequence[int] = ()

    @property
    def position(self) -> int:
        """The sequence number of the last message that the consumer received or skipped."""
        return self.skipped + self.deliveries


Consumers = Mapping[str, Progress]
"""The counters of each NATS consumer, keyed by the string "NAME CREATION_TIME FILTERS"."""


class Baseline(NamedTuple):
    """The counters of a stream and its NATS consumers, as read by the last completed check.

    The next check (call of `last_offset()`) compares them with the current values to find out which
    messages have disappeared.
    """

    consumers: Consumers = {}
    # The stream's last sequence number, increased by one for each message sent after the check.
    last_seq: int = 0
    removed: int = 0  # The number of messages that the stream had removed.
    oldest: float = 0  # The Unix time of the stream's oldest message.
    # The name and election time of the stream's leader. The field is "" if the server reported no
    # election time, or if the check found a gap.
    leader: str = ""
    size: int = 0  # The stream's size in bytes.
    size_seq: int = 0  # The stream's last sequence number when `size` was read.
    # The reason why a check suspected a loss and stopped the forwarder. It is empty if no check has
    # done so since this baseline was taken.
    reason: str = ""
    first_seq: int = 0  # The stream's first sequence number.
    # A hash of the leader's server id and of the messages that the leader lists as lost.
    lost: int = 0
    # The stream's `max_msgs` and `max_bytes`, if lowering them would remove messages although
    # `discard` is "new". That happens before NATS 2.15.
    limits: Mapping[str, int] = {}
    # Each replica's server id and restarts, by replica name. See `Servers.track_restarts()`.
    replicas: Mapping[str, Any] = {}
    # A lower bound for the number of messages in the subject. Each send increases it.
    stored: int = 0
    # The queue's sequence number of the newest item that had been sent at the time of the check.
    last_item: int | None = None
    removed_end: int = 0  # The subject's newest removed message has at least this sequence number.
    # The ranges (start, stop) of stream sequence numbers whose messages the sink has failed to read
    # since this baseline was taken. See `nats.readback`.
    unreadable: Sequence[Sequence[int]] = ()
    corrupt: bool = False  # Whether a message was unreadable, but was not listed as removed.
    # The subject's newest message, as the fields of a `gaps.Anchor`. The sequence is empty if an
    # earlier version of mpqueue saved the baseline.
    anchor: Sequence[Any] = ()
    group: str = ""  # The name of the stream's Raft group, if it is known.
    # The number of undelivered messages that was reported in the same error as `reason`.
    missed: int = 0
    # The Unix time at which the stream's newest consumer was created, whatever its subject filter.
    newest_consumer: float = 0
    unused: Any = 0  # Earlier versions saved another value at this position.
    last_stored: Sequence[Any] = ()  # The fields of a `rollback.LastStored`.
    # The hashes of the creation times that the stream's servers have reported. See `nats.identity`.
    creation_times: Sequence[int] = ()

    @property
    def findings(self) -> dict[str, Any]:
        """The fields `unreadable` and `corrupt` as a dict, or {} if neither shows any corruption.

        The sink saves these two fields even if its check of the stream fails.
        """
        fields = {"unreadable": self.unreadable, "corrupt": self.corrupt}
        return fields if any(fields.values()) else {}

    def caught_up(self, source: Source) -> Baseline:
        """Return a copy whose `last_seq` and `stored` count the items confirmed since the check."""
        if not source.confirmed or source.receipt <= 0 or self.last_item is None:
            return self
        item = max(self.last_item, source.confirmed[1])
        sent = count_certain(source.sent(self.last_item, item))
        return self.after_send(sent)._replace(last_item=item)

    def after_send(self, messages: int) -> Baseline:
        """Return a copy that counts `messages` newly sent messages in `last_seq` and `stored`."""
        return self._replace(last_seq=self.last_seq + messages, stored=self.stored + messages)


class Snapshot(NamedTuple):
    """The stream's counters, settings and removed messages, as read by the current check."""

    state: Any  # The stream's `StreamState` (its counters), read before the consumers were listed.
    # The sorted sequence numbers of the removed messages after `state.first_seq`, or None if they
    # are unknown.
    deleted: Sequence[int] | None
    removed_after: int  # The stream's total of removed messages, read after listing the consumers.
    settings: Any
    version: tuple[int, ...]
    subject: str
    end: int  # An upper bound for the sequence numbers of the subject's messages.
    # Maps a consumer's subject filter to the "state" field of a STREAM.INFO response for that
    # filter. The field has the number of messages in each matching subject. These responses are
    # newer than `self.state`.
    matching: Mapping[str, Any] = {}
    # A lower bound on the number of the subject's messages removed since the last check.
    own_removed: int = 0
    removed_end: int = 0  # The subject's newest removed message has at least this sequence number.

    def count_excluded(self, filters: Sequence[str], position: int) -> int:
        """Return a lower bound on the number of stored messages that a consumer's filters exclude.

        Only the messages after the stream sequence number `position` are counted.
        """
        state, count = self.state, 0
        if filters == [self.subject]:
            count = state.last_seq - max(self.end, position, state.first_seq - 1)
        if len(filters) == 1 and (later := self.matching.get(filters[0])):
            outside = max(0, position + 1 - later["first_seq"]) + later["last_seq"] - state.last_seq
            others = later["messages"] - sum(later.get("subjects", {}).values())
            count = max(count, others - outside)
        return max(0, count)

    def stored_between(self, after: int, last: int) -> int:
        """Count the stored messages with `after` < sequence number <= `last` (an upper bound)."""
        return last - after - self.removed_above(after) + self.removed_above(last)

    def removed_above(self, seq: int) -> int:
        """Return the number of messages after `seq` that are known to have been removed."""
        deleted = self.deleted or ()
        return int(max(0, self.state.first_seq - 1 - seq)) + len(deleted) - bisect(deleted, seq)


class Finding(NamedTuple):
    """What one consumer's counters show about the messages removed since the previous check."""

    name: str
    # Whether the consumer's ack floor at the previous check proves that it had acked every message
    # that has been removed since then.
    acked: bool
    # Whether the consumer's counters suggest that it processed the removed messages.
    plausible: bool
    missed: int  # A lower bound for the number of messages that the consumer never received.
    reset: bool  # Whether the consumer may have been reset, which makes `missed` meaningless.
    # Whether the application is assumed to rely on this consumer. See `rank()` in `compare()`.
    main: bool


def load_baselines(text: str) -> dict[str, Baseline]:
    """Parse the saved JSON that maps each subject to its `Baseline`. Return {} if it is invalid."""
    try:
        return {
            subject: Baseline({key: Progress(*each) for key, each in consumers.items()}, *rest)
            for subject, (consumers, *rest) in json.loads(text).items()
            if subject != "postgres"  # The PostgreSQL sink stores its own data in this JSON.
        }
    except ValueError, TypeError, AttributeError:
        return {}


def amend(subject: str, text: str, **fields: Any) -> str:
    """Return `text`, the saved baselines as JSON, with `fields` set in the subject's baseline."""
    baselines = load_baselines(text)
    baselines[subject] = baselines.get(subject, Baseline())._replace(**fields)
    return json.dumps(baselines)


def filters_for(consumer: Any, subject: str) -> list[str]:
    """Return the filters in a consumer's description, or [] if it does not receive `subject`."""
    if consumer["name"] == marker.NAME:
        return []
    config = consumer["config"]
    filters = config.get("filter_subjects") or [config.get("filter_subject") or ">"]
    return filters if stores_subject({"subjects": filters}, subject) else []


def newest_consumer(listed: Any) -> float:
    """Return the Unix time at which the newest of the `listed` consumers was created, or 0."""
    return max((datetime.fromisoformat(each["created"]).timestamp() for each in listed), default=0)


def read_progress(listed: Any, stream: Snapshot, before: Baseline) -> Consumers:
    """Return the counters of the consumers that receive the queue's subject.

    `listed` has the server's descriptions of all consumers of the stream.
    """
    state, settings, subject = stream.state, stream.settings, stream.subject
    removed, start = state.last_seq - state.messages, max(0, state.first_seq - 1)
    exclusive, found = settings["subjects"] == [subject], {}
    for each in listed:
        config, delivered = each["config"], each["delivered"]
        if not (filters := filters_for(each, subject)):
            continue
        filtered = not exclusive and filters not in ([">"], settings["subjects"])
        deliveries, position = delivered["consumer_seq"], delivered["stream_seq"]
        behind, floor = max(0, start - position), each["ack_floor"]["stream_seq"]
        may_skip = ahead = stream.removed_above(position)
        # The consumer will skip every later message that `num_pending` does not count. Unlike
        # `ahead`, that includes the messages that its filter excludes, and removed messages that
        # the server has not listed. `num_pending` can be stale, however, so use it only if the
        # consumer has a filter or the list of removed messages is unknown.
        if filtered or stream.deleted is None:
            may_skip = max(ahead, state.last_seq - position - each["num_pending"])
        done = floor if settings["retention"] == "limits" else position - each["num_ack_pending"]
        reads_all = config["deliver_policy"] == "all"
        covers_all = reads_all or 0 < config.get("opt_start_seq", 0) <= state.first_seq
        key = " ".join([each["name"], each["created"], *filters])
        above_floor = stream.removed_above(floor)
        if removed != stream.removed_after:
            # A message was removed during this check. A removal can raise the consumer's ack floor
            # without an ack. Save the previous check's `floor` and `above_floor` instead, so that
            # the next check does not take the raised floor as proof of an ack.
            old = before.consumers.get(key)
            kept = (old.floor, old.above_floor) if old and old.floor <= floor else (0, 0)
            floor, above_floor = kept
        found[key] = Progress(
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
            from_start=reads_all or position - deliveries <= removed,
            excluded=stream.count_excluded(filters, position) if filtered else 0,
            floor=floor if covers_all else 0,
            above_floor=above_floor,
        )
    return found


def compare(before: Baseline, now: Consumers, stream: Snapshot) -> list[Finding]:
    """Report for each consumer whether it received the messages removed since the last check."""
    pairs = [(_find_earlier(before, key, new), new) for key, new in now.items()]
    replaced = sum(old is not None for old, _ in pairs) < len(before.consumers)
    workqueue = stream.settings["retention"] != "limits"
    served = any(
        new.deliveries
        and (new.durable or (old or new).from_start)
        and _adds_up(old, new, workqueue)
        for old, new in pairs
    )

    def rank(old: Progress | None, new: Progress) -> tuple[bool, bool, bool, bool]:
        # Estimate how likely the application is to rely on this consumer. The consumers with the
        # highest result are the main ones (`Finding.main`). A durable consumer without deliveries
        # ranks lowest, but only if another consumer is processing the messages (`served`).
        unused = served and new.durable and not new.deliveries
        # A new consumer without deliveries ranks lower, because its counters say nothing about the
        # removed messages. Make an exception if an earlier consumer has disappeared, because the
        # new one may have replaced it.
        informative = bool(old or new.deliveries or replaced)
        return not unused, new.durable, (old or new).from_start, informative

    findings, highest = [], max((rank(*pair) for pair in pairs), default=None)
    for old, new in pairs:
        used, durable, from_start, _ = rank(old, new)
        main, plausible = rank(old, new) == highest, _adds_up(old, new, workqueue)
        if main:
            plausible &= new.settled and from_start
        elif not used or not (old or from_start):
            # A consumer that is unused, or that is new and started in the middle of the stream,
            # skips messages even if nothing was lost.
            plausible = True
        missed = max(0, _count_missed(before, old, new, stream)) if durable else 0
        # A consumer cannot miss more messages than were removed. If `missed` is higher than that,
        # assume that the consumer was reset.
        excess = missed > max(0, stream.removed_after - before.removed)
        # Before NATS 2.15, purging the subject can also make a consumer skip more messages than
        # were removed. If such a server has removed messages of the subject, a high `missed`
        # therefore indicates a reset only for a consumer that is stored in memory.
        excess &= stream.version >= _MODERN or new.in_memory or stream.own_removed <= 0
        reset = old is not None and (excess or _has_restarted(old, new))
        acked = old is not None and not (missed or reset) and _had_acked(old, stream)
        if (skip := _earlier_skip(old, new)) and _may_be_removed(skip, stream):
            acked = False
            if skip.missed:
                missed, reset = max(skip.missed, 0 if reset else missed), False
        findings.append(Finding(new.name, acked, plausible, missed, reset, main))
    return findings if replaced else _include_new_consumers(findings, pairs, stream)


def remember_skips(before: Baseline, now: Consumers, stream: Snapshot) -> Consumers:
    """Return a copy of `now`, with `skip` set for each consumer that skipped stored messages.

    `now` has the current counters of all consumers. The skipped messages are not lost while the
    stream stores them. If they are removed later, `compare()` reports them as missed.
    """
    result, removed = dict(now), max(0, stream.removed_after - before.removed)
    for key, new in now.items():
        old = _find_earlier(before, key, new)
        if (skip := _earlier_skip(old, new)) and _may_be_removed(skip, stream):
            skip = None  # Forget this range, because compare() already reports its removal.
        missed = _count_missed(before, old, new, stream) - removed
        if missed > 0 and new.durable and new.deliveries and not (old and _has_restarted(old, new)):
            if old and stream.version >= _MODERN and _may_have_been_reset(old, new):
                missed = 0
            skip = skip or Skip(old.position if old else 0, 0, 0, 0)
            skip = skip._replace(last=max(skip.last, new.position), missed=skip.missed + missed)
        if not (old or skip):
            skip = _skip_before_widening(before, key, new, stream)
        if skip and (stored := stream.stored_between(skip.after, skip.last)) > 0:
            result[key] = new._replace(skip=skip._replace(stored=stored))
    return result


def locate_skips(before: Baseline, now: Consumers, stream: Snapshot) -> range:
    """Return the sequence numbers of messages that consumers may have skipped since the last check.

    A consumer is considered only if it is durable and has skipped more messages than were removed,
    which means that it skipped stored messages. The range runs from the lowest previous position to
    the highest current position of those consumers. It is empty if there are no such consumers.
    """
    bounds: list[int] = []
    for key, new in now.items():
        old = _find_earlier(before, key, new)
        after, known = (old.position, old.ahead) if old else (0, before.removed)
        removed = max(0, stream.removed_above(after) - known)
        advanced = new.durable and new.deliveries and after < new.position
        if advanced and _count_missed(before, old, new, stream) > removed:
            bounds += after, new.position
    return range(min(bounds) + 1, min(max(bounds), stream.end) + 1) if bounds else range(0)


def without_resent(now: Consumers, seq: int) -> Consumers:
    """Return a copy of the consumers' counters, with `skip` cleared if its range is after `seq`.

    `seq` is the stream sequence number of the last message before a gap. The sink is about to
    resend the items that follow that message, so it no longer matters that a NATS consumer skipped
    their earlier copies.
    """
    return {
        key: each._replace(skip=()) if each.skip and Skip(*each.skip).after >= seq else each
        for key, each in now.items()
    }


def _skip_before_widening(
    before: Baseline, key: str, new: Progress, stream: Snapshot
) -> Skip | None:
    """Return the range that a consumer may have passed while its filter excluded the subject.

    The last check did not find this consumer among those that receive the subject. If the consumer
    already existed then, its filter has since been widened, and its ack floor proves nothing about
    the subject's earlier messages.
    """
    is_newer = datetime.fromisoformat(key.split(" ")[1]).timestamp() > before.newest_consumer
    if is_newer or any(each.name == new.name for each in before.consumers.values()):
        return None
    passed = before.stored - stream.own_removed - max(0, before.last_seq - new.position)
    return Skip(0, new.position, max(0, passed - new.deliveries) if new.durable else 0, 0)


def _earlier_skip(old: Progress | None, new: Progress) -> Skip | None:
    """Return the range of skipped messages that the last check saved for a consumer, or None.

    `old` and `new` are the consumer's counters at the last and current checks. The result's
    `missed` is reduced by the number of skipped messages that the consumer may have received
    between the two checks.
    """
    if not old or not old.skip:
        return None
    skip = Skip(*old.skip)
    if _has_restarted(old, new) and new.skipped < skip.last:
        return skip._replace(missed=0)
    # The counter `skipped` decreases both when a skipped message is delivered late and when a
    # message is redelivered. Assume a late delivery, so that `missed` remains a lower bound.
    late = max(0, old.skipped - new.skipped)
    return skip._replace(missed=max(0, skip.missed - late))


def _may_be_removed(skip: Skip, stream: Snapshot) -> bool:
    """Return whether a message in the range `skip` may have been removed since the last check."""
    # `expected` is the number of messages that the range still has if no skipped message was
    # removed. With `limits` retention, that is the number that it had at the last check. With any
    # other retention, acks remove messages, so only the undelivered ones are expected to remain.
    expected = skip.stored if stream.settings["retention"] == "limits" else max(1, skip.missed)
    return stream.own_removed > 0 and stream.stored_between(skip.after, skip.last) < expected


def _include_new_consumers(
    findings: list[Finding], pairs: Sequence[tuple[Progress | None, Progress]], stream: Snapshot
) -> list[Finding]:
    """Return a copy of `findings` in which `missed` is also estimated for each new consumer.

    A consumer that was created since the last check has no earlier counters to compare. The number
    of messages that it missed is therefore derived from the older consumers on which the
    application relies (`Finding.main`). For example, if each of those missed at least 10 removed
    messages, and the new consumer can have received only 3 removed messages, then the new consumer
    missed at least 7.

    `pairs` has each consumer's counters at the last and current checks, in the order of `findings`.
    """
    both = list(zip(findings, pairs, strict=True))
    earlier = (0 if each.reset else each.missed for each, (old, _) in both if old and each.main)
    unreceived, result = min(earlier, default=0), []
    for each, (old, new) in both:
        received = new.deliveries
        if not new.filtered:  # Count only the deliveries of messages that have been removed.
            received = min(received, max(0, stream.removed_after - new.ahead - new.skipped))
        missed = each.missed if old else max(each.missed, unreceived - received)
        result.append(each._replace(missed=missed))
    return result


def _find_earlier(before: Baseline, key: str, new: Progress) -> Progress | None:
    """Return a consumer's counters at the last check, or None if that check did not list it.

    The consumer is found even if its subject filter, which is part of `key`, has been edited.
    """
    if key in before.consumers:
        return before.consumers[key]
    for earlier, old in before.consumers.items():
        if earlier.split()[:2] == key.split()[:2] and old.position <= new.position:
            # The new filter may exclude every message that has another subject.
            others = max(0, before.last_seq - before.removed - before.stored)
            return old._replace(may_skip=old.may_skip + others, filtered=True)
    return None


def _had_acked(old: Progress, stream: Snapshot) -> bool:
    """Return whether the last check proves that a consumer acked every message removed since.

    `old` has the consumer's counters at that check.
    """
    unchanged = stream.deleted is not None and stream.removed_above(old.floor) == old.above_floor
    return old.floor > 0 and (unchanged or old.floor >= stream.end)


def _adds_up(old: Progress | None, new: Progress, workqueue: bool) -> bool:
    """Return whether a consumer seems to have processed the messages removed since the last check.

    `workqueue` is true if acks remove messages, which they do with `workqueue` or `interest`
    retention.
    """
    ahead = new.ahead - (old.ahead if old else 0)
    total = ahead + new.skipped - (old.skipped if old else 0)
    # `total` is the number of newly missed messages minus the number of new redeliveries. A
    # negative value is ambiguous: -2 can mean 2 redeliveries, or 3 redeliveries and 1 missed
    # message. Accept a negative value anyway if acks remove messages. In such a stream, removals
    # are routine and leader elections cause redeliveries, so requiring 0 would stop the forwarder
    # after most elections.
    balanced = total <= 0 if workqueue else total == 0
    return ahead <= 0 and balanced and (new.settled or not new.deliveries)


def _has_restarted(old: Progress, new: Progress) -> bool:
    """Return whether a consumer's count of deliveries seems to have been reset to zero.

    That is so if the count has decreased. It is also so if the consumer is stored in memory, and
    its counters now suggest that it has started again at the stream's oldest message.
    """
    erased = new.in_memory and new.skipped == old.start
    return new.deliveries < old.deliveries or (new.skipped != old.skipped and erased)


def _may_have_been_reset(old: Progress, new: Progress) -> bool:
    """Return whether a reset of the consumer could explain why it seems to have skipped messages.

    A reset sets the count of deliveries to zero. A consumer that is reset at its ack floor of 10
    therefore seems to have skipped 10 messages.
    """
    return old.deliveries > 0 and new.skipped >= (old.floor or old.position)


def _count_missed(before: Baseline, old: Progress | None, new: Progress, stream: Snapshot) -> int:
    """Return a lower bound on the number of the subject's messages that a consumer has missed.

    A message is missed if the consumer skipped it, or if it was removed before the consumer reached
    it. Only the messages missed since the previous check count. `old` and `new` are the consumer's
    counters at the previous and current checks. Treat a negative result as 0.
    """
    if not old:
        # Find out whether an earlier check took place. `last_seq` alone does not show that, because
        # it is also 0 if the stream was empty at that check.
        checked = before.last_seq or before.oldest
        if checked and not before.consumers and new.from_start:
            skipped = 0 if new.filtered else new.own_ahead + new.skipped - before.removed
            return max(skipped, stream.own_removed - new.deliveries)
        # This consumer is new, so an earlier one may have received the messages that it skipped.
        # Count removed messages as missed only if it has no filter and has received nothing yet.
        return 0 if new.deliveries or new.filtered else new.start - new.skipped
    expected = old.may_skip
    if old.filtered or new.filtered:
        # A filtered consumer is also expected to skip new messages that have other subjects. The
        # consumer's position was read later than `stream.state`, and so can exceed its `last_seq`.
        last_seq = max(stream.state.last_seq, new.position)
        expected = max(0, expected + max(0, last_seq - before.last_seq) - new.excluded)
    skipped = new.skipped - old.skipped
    if stream.version >= _MODERN:
        skipped = max(0, skipped)
    # Count the newly removed messages that the consumer had not reached, and so has missed.
    # Subtract `others`, an upper bound on the newly removed messages of other subjects.
    others = stream.state.last_seq - stream.state.messages - before.removed - stream.own_removed
    ahead = new.ahead - old.ahead - int(others)
    # If a newly removed message of the subject lies beyond the consumer's position, the consumer
    # has missed at least that message.
    if stream.removed_end > max(old.position, new.position, before.removed_end):
        ahead = max(ahead, 1)
    ahead = min(stream.own_removed, ahead + min(0, skipped))
    return max(ahead, new.own_ahead - expected + skipped)
