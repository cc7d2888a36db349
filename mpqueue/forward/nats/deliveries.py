"""Find out whether a stream's consumers received the messages removed since the last check.

NATS reports neither the subject of a removed message nor whether it was delivered, so both are
inferred from counters. This module reads the counters, `nats.consumers` compares them and defines
the terms, and `nats.evidence` gives the verdict.

Readers can remove messages during a check, so the order of the requests matters:

1. One request reads three values: the total of removed messages, the list of those messages, and
   the number of messages in the subject. With separate requests, a removal could appear in only
   some of the values, and the next check would overlook it. Even within one request, the server
   counts the subject's messages last, so a concurrent removal can lower that count without being
   in the total. The total is therefore read again at once, and any increase is subtracted from the
   subject's count of removals.
2. The removals are read before the consumers. Otherwise a message that is delivered and removed
   between the two requests would appear to have been missed.
3. The total of removals is read again after the consumers. This reveals a concurrent removal, which
   may have advanced their counters.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple

from mpqueue._model.forwarding.ledger import count_certain
from mpqueue._util.plural import count
from mpqueue.forward.nats import consumers, retention
from mpqueue.forward.nats.chain import locate_removal
from mpqueue.forward.nats.consumers import Baseline, Consumers, Snapshot
from mpqueue.forward.nats.evidence import UNLISTED, Evidence
from mpqueue.forward.nats.gaps import Anchor
from mpqueue.forward.nats.losses import Removals
from mpqueue.forward.nats.messages import Messages
from mpqueue.forward.nats.receipt import REMOVED_MODULUS, Receipt, hash_offset
from mpqueue.forward.record import Source


class Stream(NamedTuple):
    """What the sink knows about the stream before it examines the consumers."""

    subject: str
    state: Any
    stored: int  # The number of messages in the queue's subject when `state` was read.
    settings: Any
    version: tuple[int, ...]
    # The Unix time of the stream's oldest message (a lower bound), and the current Unix time.
    times: tuple[float, float]
    max_payload: int
    new_leader: bool  # Whether the leader differs from the one in the receipt.
    had_election: bool  # Whether any leader, even the same one, was elected since the last check.
    valid_receipt: bool  # Whether the receipt describes this stream and records no loss.

    @property
    def removed(self) -> int:
        """The number of messages that the stream has ever removed."""
        return int(self.state.last_seq - self.state.messages)


class _SubjectCounts(NamedTuple):
    removed: int  # At least this many of the subject's messages were removed since the last check.
    # A lower bound for the stream sequence number of the subject's newest removed message.
    removed_end: int


@dataclass(frozen=True)
class DeliveryCheck:
    """Finds out whether the NATS consumers received the messages removed since the last check."""

    stream: Stream
    source: Source
    messages: Messages
    removals: Removals
    # A function that returns the descriptions of the stream's consumers, or None if they cannot be
    # listed now. Its argument is whether to wait for a consumer that does not respond.
    list_consumers: Callable[[bool], Awaitable[Any]]
    read_state: Callable[[], Awaitable[Any]]
    warn: Callable[[str], None]

    async def run(
        self, before: Baseline, saved: Receipt, seen: Evidence, *, changed: bool, first_check: bool
    ) -> Baseline:
        """Record in `seen` whether messages were removed, and whether each consumer received them.

        Return the baseline for the next check. If the removals cannot be classified yet, return the
        previous baseline, so that the next check finds the same removals again.

        Args:
            before: The counters that the last completed check saved.
            saved: The receipt at the start of this check.
            seen: The signs of a loss that this check has found so far.
            changed: Whether the stream's removed messages differ from those that the receipt
                describes, and the queue has sent messages to the stream.
            first_check: Whether this is the first check after a connection or a restore. The
                subject may then end with part of an interrupted batch.
        """
        stream, settings = self.stream, self._effective_settings(before)
        # Removals are expected if the operator has accepted a setting that discards messages.
        weak = retention.may_discard(settings, stream.version)
        if changed and not (weak or seen.suspect):
            if stream.had_election and saved.seq and settings["subjects"] != [stream.subject]:
                seen.may_be_rebuilt = not await self._has_same_history(before, saved.seq)
            seen.elected = stream.new_leader or seen.may_be_rebuilt

        before, counts = await self._count_subject(before)
        if (listed := await self.list_consumers(seen.elected)) is None:
            if changed:
                self.warn(f"cannot yet verify {UNLISTED}")
            # Without the consumers' counters, leave any removed messages for the next check to
            # classify. After a change of leader, however, treat them as a possible loss now.
            seen.removed = seen.elected
            return before
        end = await self._subject_end(saved, seen, listed)
        snapshot = await self._take_snapshot(before, saved, settings, counts, listed, end)
        now = consumers.read_progress(listed, snapshot, before)

        if seen.has_sent and not weak:
            seen.removed = changed or stream.removed != before.removed
            seen.consumers = consumers.compare(before, now, snapshot)
            seen.skipped = consumers.locate_skips(before, now, snapshot)
        if seen.removed and first_check:
            seen.unconfirmed_unread = await self._batch_was_missed(before, now, snapshot, seen)
        if skipping := [each for each in seen.consumers if each.missed and each.main]:
            # Find out whether an earlier check left a removal unclassified. Such a check updates
            # the count of removed messages in the receipt (`saved`) but not in the baseline
            # (`before`), so the two counts differ.
            seen.postponed = bool((before.removed - saved.removed) % REMOVED_MODULUS)
        if skipping and not seen.removed:
            if snapshot.removed_after != stream.removed:
                # A message was removed during this check, so let the next one decide.
                return before
            for each in skipping:
                self.warn(
                    f"the consumer {each.name} has skipped at least "
                    f"{count(each.missed, 'message')}, unless it was reset; the stream may still "
                    "have the skipped messages, so read them before purging the stream"
                )

        return Baseline(
            consumers=consumers.remember_skips(before, now, snapshot) if seen.consumers else now,
            last_seq=stream.state.last_seq,
            removed=stream.removed,
            oldest=stream.times[0],
            size=stream.state.bytes,
            size_seq=stream.state.last_seq,
            stored=0 if snapshot.deleted is None else stream.stored,
            removed_end=snapshot.removed_end,
            newest_consumer=consumers.newest_consumer(listed),
        )

    async def _has_same_history(self, before: Baseline, seq: int) -> bool:
        """Return whether there is proof that the stream was not restored or rebuilt.

        `seq` is the stream sequence number of the last confirmed message. The stream must either
        still have that message, or be empty and report that message's number and time as its last.
        """
        state = self.stream.state
        if before.anchor and not state.messages:
            # An empty stream still reports the number and time of its last message. A rebuilt
            # stream can reach the same number, but not at the same time.
            anchor = Anchor(*before.anchor)
            if anchor.time and anchor.seq == seq == state.last_seq:
                return datetime.fromisoformat(anchor.time).timestamp() == self.stream.times[0]
        return bool(await self.messages.get(seq=seq))

    def _effective_settings(self, before: Baseline) -> dict[str, Any]:
        """Return a copy of the stream's settings, with unreached size and age limits set to 0.

        A limit is unreached if the stream cannot have hit it since the last check, whose counters
        are in `before`. Such a limit cannot have removed any messages.
        """
        stream, last_seq = self.stream, self.stream.state.last_seq
        age_s = stream.times[1] - before.oldest
        # Count each new message as twice the largest payload, to allow for its metadata.
        size = before.size + (last_seq - before.size_seq) * 2 * stream.max_payload
        return retention.without_unreached(stream.settings, age_s, last_seq - before.removed, size)

    async def _count_subject(self, before: Baseline) -> tuple[Baseline, _SubjectCounts]:
        """Count the subject's messages removed since the last check, and locate the newest of them.

        Return a pair (baseline, counts). The baseline is normally `before`, that of the last check.
        If this queue was restored from a backup, the returned baseline also counts the messages
        that the original queue may have sent after the backup was made.
        """
        stream, state, stored = self.stream, self.stream.state, self.stream.stored
        later = await self.read_state() if stored < before.stored else state
        inherited = await self.messages.next_link(1) if self.source.inherited else None
        if inherited and before.last_item is not None:
            # The original queue may have sent more messages after this queue's backup was made. Add
            # them to the number that the subject should have. Otherwise, 5 such messages and 5
            # removals would cancel out, and the removals would go unnoticed.
            known = self.source.count_possible(inherited.offset[1] - 1, before.last_item)
            unknown = min(stored - known, state.last_seq - before.last_seq)
            before = before.after_send(max(0, unknown))
        removed = before.stored - stored - (later.last_seq - later.messages - stream.removed)

        same_numbers = stream.valid_receipt and before.removed_end <= state.last_seq
        removed_end = before.removed_end if same_numbers else 0
        shared = stream.settings["subjects"] != [stream.subject]
        if shared and stream.removed != before.removed and (removed > 0 or inherited):
            # NATS does not report the subject of a removed message. Infer it from the remaining
            # messages, each of which names its predecessor.
            deleted = self.removals.gaps() or ()
            removed_end = await locate_removal(self.messages.next_link, deleted, removed_end)
            removed = max(removed, 1 if removed_end > before.removed_end else 0)
        return before, _SubjectCounts(removed, removed_end)

    async def _subject_end(self, saved: Receipt, seen: Evidence, listed: Any) -> int:
        """Return an upper bound for the sequence numbers of the subject's messages."""
        last_seq: int = self.stream.state.last_seq
        receipt_is_current = saved.offset == hash_offset(seen.confirmed)
        end = saved.seq if receipt_is_current and saved.seq else last_seq
        if listed and end < last_seq and (last := await self.messages.last()):
            end = max(end, last.seq)  # Unconfirmed messages can follow the confirmed one.
        return end

    async def _take_snapshot(
        self,
        before: Baseline,
        saved: Receipt,
        settings: Any,
        counts: _SubjectCounts,
        listed: Any,
        end: int,
    ) -> Snapshot:
        """Collect the stream's counters and removed messages for the comparison with its consumers.

        Call this method after listing the consumers, because it reads the total of removed messages
        again to detect a concurrent removal. `listed` has the consumers' descriptions. `counts`
        comes from `_count_subject()`, and `end` from `_subject_end()`.
        """
        stream = self.stream
        after = await self.read_state() if listed else stream.state
        snapshot = Snapshot(
            state=stream.state,
            deleted=self.removals.gaps(),
            removed_after=after.last_seq - after.messages,
            settings=settings,
            version=stream.version,
            subject=stream.subject,
            end=end,
            removed_end=counts.removed_end,
        )
        if snapshot.removed_above(saved.seq - 1) > snapshot.removed_above(saved.seq):
            # The last confirmed message was removed, and it had the queue's subject.
            snapshot = snapshot._replace(removed_end=max(counts.removed_end, saved.seq))
        if listed and stream.removed != before.removed:
            # A consumer also skips the messages that its filter excludes, so count those.
            filters = {f for each in listed for f in consumers.filters_for(each, stream.subject)}
            matching = await self.removals.matching(filters - {">", *settings["subjects"]})
            snapshot = snapshot._replace(matching=matching, own_removed=counts.removed)
        return snapshot

    async def _batch_was_missed(
        self, before: Baseline, now: Consumers, snapshot: Snapshot, seen: Evidence
    ) -> bool:
        """Return whether messages of an interrupted batch may have been removed before delivery.

        The baseline `before` does not count the messages of that batch, so this method adds them
        and compares the consumers' counters again. After a reboot of the queue's machine, the
        batch's size is unknown, so the result is False. The forwarder then detects a loss by
        looking for the batch's messages in the stream.
        """
        if not (last := await self.messages.last()):
            return False
        size = count_certain(self.source.sent(seen.confirmed[1], self.messages.offset(last)[1]))
        with_batch = snapshot._replace(own_removed=snapshot.own_removed + size)
        findings = consumers.compare(before.after_send(size), now, with_batch)
        return size > 0 and all(each.missed for each in findings if each.main)
