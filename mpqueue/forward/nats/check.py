"""Check whether a NATS stream still has the messages that it has confirmed.

The forwarder saves a description of the stream with each confirmation (`nats.receipt`). A *check*
compares the stream with that description, and classifies any messages that have disappeared
(`nats.evidence`). To do so, the check asks whether NATS consumers received them
(`nats.deliveries`). If the messages may be lost, the check searches for the first missing one
(`nats.gaps`). `Checker._find_last()` runs these steps in order.
"""

from functools import partial
from typing import Any

from mpqueue._model.forwarding.ledger import NO_EVIDENCE
from mpqueue._model.forwarding.messages import Doubt
from mpqueue._model.offset import Offset
from mpqueue.forward.nats import consumers, evidence, marker, retention, rollback
from mpqueue.forward.nats.chain import end_of_chain
from mpqueue.forward.nats.connection import Connection
from mpqueue.forward.nats.consumers import Baseline
from mpqueue.forward.nats.deliveries import DeliveryCheck, Stream
from mpqueue.forward.nats.evidence import Evidence, describe_gap, list_warnings
from mpqueue.forward.nats.gaps import AT_START, Gap, GapSearch, Missing, ask, read_anchor
from mpqueue.forward.nats.messages import NO_OFFSET, may_follow_later_items
from mpqueue.forward.nats.readback import ReadBacks
from mpqueue.forward.nats.reads import parse_info
from mpqueue.forward.nats.receipt import (
    Receipt,
    find_displacement,
)
from mpqueue.forward.sink import (
    SinkOptions,
    SinkUnavailable,
)


class Checker(Connection):
    """The part of the NATS sink that detects lost messages and finds where to resume sending."""

    def __init__(self, url: str, options: SinkOptions) -> None:
        super().__init__(url, options)
        self._confirmed: Offset | None = None
        self._baselines: dict[str, Baseline] = {}  # The counters at the last check, by subject.
        self._offset_read = False  # Whether a check has finished on this connection.
        self._stored = 0  # The number of messages in the subject when its removals were read.
        self._scanning = False  # True during a long read, so that `Source.heartbeat` is called.
        self._read_backs = ReadBacks(self._warn_once)

    @property
    def _check_progress(self) -> int:
        return self._read_backs.progress

    async def _find_last(self) -> tuple[Offset | None, int]:
        """Check the stream, and return the offset after which to resume sending, and its receipt.

        The offset is that of the last message before the first gap, or of the newest message if
        there is no gap. It is None if there is no such message.
        """
        marker_time = await self._refresh_settings()
        saved = Receipt.unpack(self.receipt)
        await self._ask_servers()
        seen, before = self._evidence(), self._baselines[self._subject]
        seen.earlier_reason, seen.earlier_missed = before.reason, before.missed
        ends, replicas = self._running.track_restarts(before.replicas, saved.seq)
        baseline = await self._examine_storage(saved, seen, ends)
        last = await self._messages.last()
        times = self._identities.times_of(self._created)
        baseline = baseline._replace(last_stored=self._last_stored, creation_times=times)
        found, receipt = await self._find_end(last, saved, seen)
        gaps = await self._find_older_gaps(last, found or NO_OFFSET, saved, seen) if last else []
        if self._source.from_backup and seen.receipt:
            await self._check_end_after_backup(last.seq if last else saved.seq, saved, seen)
        anchor = await read_anchor(self._messages, last, found, before.anchor, self._offset_read)
        if await self._read_marker() != marker_time:
            raise SinkUnavailable(f"the stream {self._stream} was changed during a check")
        for warning in list_warnings(seen, self._stream, has_gaps=bool(gaps)):
            self._warn_once(warning)
        newest = self._messages.own_offset(last) or NO_OFFSET
        item = (until := max(seen.confirmed, found or NO_OFFSET, self._repair_until, newest))[1]
        self._end_check(baseline._replace(replicas=replicas, anchor=anchor, last_item=item), gaps)
        offset, seq = resume = min([(found or NO_OFFSET, Receipt.unpack(receipt).seq), *gaps])
        may_have_later = offset[1] < self._source.sent_until and may_follow_later_items(last)
        if gaps or newest > offset or may_have_later:
            # After an earlier resend, the messages of later items can be anywhere in the subject.
            self._publisher.inventory.expect(1 if saved.repaired or self.receipt < 0 else seq + 1)
        return self._begin_repair(resume, until) if gaps else (found, receipt)

    def _evidence(self) -> Evidence:
        """Collect the signs of a message loss that are known without asking the server."""
        end, before = self._confirmed or NO_OFFSET, self._baselines[self._subject]
        receipt = evidence.for_source(self.receipt, self._source, self._state.last_seq)
        lowered = retention.find_lowered(before.limits, self._limits)
        new_group = before.group not in ("", self._running.group)
        ids, few = self._running.ids, self._running.has_too_few_survivors(before.replicas)
        return Evidence(receipt, end, ids, lowered, self._trusts_removals, new_group, few)

    async def _refresh_settings(self) -> str:
        """Check the stream's settings. Return its restore marker's creation time, or "" if none."""
        await self._rollout.wait(self._check_settings)
        if (current := await self._read_marker()) != self._running.marker:
            self._running.marker, self._offset_read = current, False
            await self._check_settings()
        return current

    async def _ask_servers(self) -> None:
        """Make the requests that only a new connection or a suspected loss requires.

        They ask for the list of lost messages, the replicas' server ids and the NATS consumers.
        """
        while not self._offset_read and await self._removals.read_lost(self._state):
            await self._check_settings()  # Reread the counters, to include the lost messages.
        if self._evidence().suspect:
            # Wait for every replica's server id, because unchanged ids can rule out a restart.
            await self._running.await_all()
        if self._has_consumers() and not self._offset_read:
            self.unverified += await self._optional.check_consumers(
                self._running.version,
                clustered=self._clustered,
                allow_weak=self._options.allow_weak,
            )

    async def _examine_storage(self, saved: Receipt, seen: Evidence, ends: list[int]) -> Baseline:
        """Record corrupt and removed messages in `seen`. Return the counters for the next check.

        `ends` has the sequence number that the stream had reached each time that its current leader
        went down. The messages just before those numbers are checked for corruption.
        """
        if not saved.created or self.receipt == NO_EVIDENCE:
            self._amend(unreadable=(), corrupt=False)  # Any corruption was in another stream.
        await self._judge_unreadable()
        if seen.suspect or (ends and not seen.weak):
            await self._find_corruption(ends, seen.suspect)
        seen.corrupt = self._baselines[self._subject].corrupt
        baseline = await self._examine_removals(saved, seen)
        if seen.skipped and not seen.corrupt:
            await self._read_skipped(seen.skipped)
            seen.corrupt = self._baselines[self._subject].corrupt
        if self._removals.gaps() is None:
            self.unverified += (evidence.UNLISTED_REMOVALS,)
        return baseline

    async def _find_end(
        self, last: Any, saved: Receipt, seen: Evidence
    ) -> tuple[Offset | None, int]:
        """Return the offset and receipt to resume from, judging only by the newest messages."""
        # Check that the confirmed message has kept its stream sequence number. On a single server,
        # skip this if the subject ends before that message, which will then be resent anyway.
        end = seen.confirmed
        if last and saved.seq and (self._clustered or self._messages.offset(last) >= end):
            message = last if last.seq == saved.seq else await self._messages.get(seq=saved.seq)
            offset = self._messages.own_offset(message)
            seen.displaced = find_displacement(saved, end, offset, self._state.last_seq)
        if not seen.displaced and (reason := await self._find_hidden_restore()):
            seen.displaced, seen.restored = reason, reason == rollback.WENT_BACK
        if seen.suspect and (seen.lost or seen.displaced):
            self._offset_read = False  # Check the subject as thoroughly as on a new connection.
        found, receipt = await self._follow_chain(last, saved, seen)
        newest = self._messages.offset(last) if last else None
        if newest and (self.receipt == NO_EVIDENCE or newest > (found or NO_OFFSET)):
            receipt = Receipt.unpack(receipt)._replace(repaired=True).pack()
        # `found` is the exact sink offset only if the stream never stored a later item. That is
        # unknown if readers may have removed later items, because NATS forgets their offsets.
        at_end = newest and found == newest and not self._readers_remove
        self._offset_is_exact = at_end or self._state.messages == self._state.last_seq
        return found, receipt

    def _end_check(self, baseline: Baseline, gaps: list[Gap]) -> None:
        """Keep `baseline` for the next check, and forget the unreadable messages found so far."""
        self._read_backs.forget(self._subject, self._running.leader)
        leader = "" if gaps or self._leader.endswith(" None") else self._leader
        self._baselines[self._subject] = baseline._replace(leader=leader, group=self._running.group)
        self._amend(reason="", missed=0, unreadable=(), corrupt=False)

    def _begin_repair(self, gap: Gap, until: Offset) -> tuple[Offset | None, int]:
        """Start a resend from `gap` to the offset `until`. Return the sink offset and receipt."""
        (offset, seq), known = gap, self._baselines[self._subject].consumers
        self._amend(consumers=consumers.without_resent(known, seq))
        self._offset_is_exact, self._repair_until = False, until
        return None if offset == NO_OFFSET else offset, self._receipt_for(seq, offset)

    async def _read_marker(self) -> str:
        """Return the creation time of the stream's restore marker, or "" if it has none."""
        if not marker.is_needed(self._settings, self._subject):
            return ""
        arguments = self._settings, self._running.version, self._options.allow_weak
        created = "" if self._clustered else await self._optional.ensure_marker(*arguments)
        if not created and marker.UNVERIFIED not in self.unverified:
            self.unverified += (marker.UNVERIFIED,)
        return created

    def _has_consumers(self) -> bool:
        return bool(self._state.consumer_count > (1 if self._running.marker else 0))

    async def _examine_removals(self, saved: Receipt, seen: Evidence) -> Baseline:
        """Record in `seen` how messages were removed. Return the counters for the next check."""
        before, leader = self._baselines[self._subject], self._running.ids[:1]
        raw = await self._removals.read(self._subject, self._state, saved)
        self._state, self._times = parse_info(raw).state, retention.message_times(raw)
        self._stored = (raw["state"].get("subjects") or {}).get(self._subject, 0)
        changed, lost = self._removals.tally.differs(saved), self._removals.hash_lost(leader)
        seen.lost = changed and lost != before.lost and self._removals.has_lost(before.first_seq)
        # An interrupted first batch leaves messages in the subject, although none is confirmed.
        seen.has_sent = bool(saved.created and (self._confirmed or await self._messages.last()))
        if changed := changed and seen.has_sent:
            seen.forbidden = retention.forbids_removal(self._settings, self._running.version)
        baseline = await self._examine_consumers(saved, seen, changed)
        first = self._state.first_seq
        return baseline._replace(first_seq=first, lost=lost, limits=self._limits)

    async def _examine_consumers(self, saved: Receipt, seen: Evidence, changed: bool) -> Baseline:
        """Record in `seen` whether the stream's consumers received the newly removed messages."""
        before, first_check = self._baselines[self._subject], not self._offset_read
        stream = Stream(
            self._subject,
            self._state,
            self._stored,
            self._settings,
            self._running.version,
            self._times,
            self._client.max_payload,
            new_leader=self._clustered and not saved.has_leader(self._running.ids[:1]),
            had_election=self._clustered and before.leader not in ("", self._leader),
            valid_receipt=self.receipt > 0,
        )
        check = DeliveryCheck(
            stream,
            self._source,
            self._messages,
            self._removals,
            self._list_consumers,
            self._read_state,
            self._warn_once,
        )
        return await check.run(before, saved, seen, changed=changed, first_check=first_check)

    async def _list_consumers(self, required: bool) -> Any:
        """List the stream's NATS consumers, or return None if a later check should try again."""
        if not self._has_consumers():
            return ()
        if not (listed := await self._optional.list_consumers(required)):
            self.unverified += (evidence.UNLISTED,)
            if self._baselines[self._subject].consumers:  # An earlier check listed the consumers.
                return None
        return listed

    def _amend(self, **fields: Any) -> None:
        self._baselines[self._subject] = self._baselines[self._subject]._replace(**fields)

    async def _find_corruption(self, ends: list[int], suspect: bool) -> None:
        """Read back the messages that were stored shortly before each sequence number in `ends`.

        If `suspect` is true, also read those stored shortly before the subject's newest message.
        """
        self._scanning = True
        if not (last := await self._messages.last()):
            await self._check_settings()
            return
        await self._scan(0, sorted({min(end, last.seq) for end in ends + [last.seq] * suspect}))

    async def _read_skipped(self, numbers: range) -> None:
        """Read the messages that a NATS consumer skipped, as it silently skips corrupt ones."""
        self._scanning = True
        await self._scan(numbers[0], [numbers[-1]])
        # Reading a corrupt message can make the server remove it and list it as lost.
        if await self._removals.read_lost(self._state) and self._removals.has_lost(numbers[0]):
            self._amend(corrupt=True)

    async def _scan(self, start: int, ends: list[int]) -> None:
        """Read messages to find corrupt ones, and note them in the baseline. See `ReadBack`."""
        # Without a leader id, object() makes `owner` unique, so that no earlier scan is resumed.
        owner = self._running.leader_id or object(), self._created
        scan = self._read_backs.resume(self._subject, self._running.leader, owner, start, ends)
        in_order = self.receipt > 0 and not Receipt.unpack(self.receipt).repaired
        while not scan.finished:
            first, own = self._state.first_seq, self._publisher.totals.in_subject
            try_own = in_order and 2 * own < self._state.messages
            resume = await scan.step(self._messages, first, self._note_unreadable, try_own)
            # Raise if the leader has changed. Also refresh the count of removed messages.
            await self._check_settings()
            await self._judge_unreadable()
            self._read_backs.advance(scan, resume)

    def _note_unreadable(self, numbers: range) -> None:
        if not self._removals.has_listed(numbers):
            earlier = self._baselines[self._subject].unreadable
            self._amend(unreadable=[*earlier, (numbers.start, numbers.stop)])

    async def _judge_unreadable(self) -> None:
        """Record corruption if the leader does not list an unreadable message as removed."""
        if ranges := self._baselines[self._subject].unreadable:
            first, deleted = await self._removals.deleted(self._state)
            numbers = (seq for low, high in ranges for seq in range(max(first, low), high))
            if deleted is not None and not deleted.issuperset(numbers):
                self._amend(unreadable=(), corrupt=True)
            elif deleted is None or self._readers_remove:
                self._amend(unreadable=())  # No later check could show that these were lost.

    async def _follow_chain(
        self, last: Any, saved: Receipt, seen: Evidence
    ) -> tuple[Offset | None, int]:
        """Search the newest messages for a gap. Return the offset and receipt to resume from."""
        end = self._confirmed or NO_OFFSET
        if last is not None and self._messages.offset(last) == end:
            return end, self._receipt_for(last.seq, end)
        intact = await self._confirmed_is_intact(last)
        if intact and last is None and seen.suspect:
            intact = not self._must_resend(seen, None, Missing())
        links, numbers, contiguous = await self._messages.recent_links(
            last, end, saved.seq, seen.read
        )
        contiguous = end_of_chain(links, contiguous, end, intact)
        if last and self._messages.offset(last) > contiguous and not self._readers_remove:
            self._warn_once(
                f"the stream {describe_gap(contiguous)}; the missing items will be sent again and "
                "arrive out of order"
            )
        if contiguous == NO_OFFSET:
            return None, self._receipt_for(0, NO_OFFSET)
        if intact and contiguous == end and end not in numbers:
            receipt = Receipt.unpack(self._receipt_for(saved.seq, end))
            # Keep `undrained` set if the subject became empty only during this check, so that the
            # next check examines the removal.
            return end, receipt._replace(undrained=last is not None or self._stored > 0).pack()
        earlier = [seq for offset, seq in numbers.items() if offset < contiguous]
        return contiguous, self._receipt_after(earlier, numbers[contiguous], contiguous)

    async def _find_older_gaps(
        self, last: Any, found: Offset, saved: Receipt, seen: Evidence
    ) -> list[Gap]:
        """Return the gaps before the subject's newest message, `last`, that a resend must fill.

        `found` is the offset that `_follow_chain()` returned. Items that are unconfirmed, or that
        belong to an interrupted resend, must be sent anyway, so a gap among them is always
        returned. If older items are missing, readers may have processed and removed them. The
        operator must then decide whether to resend them, so SinkRefused is raised unless --acked
        was passed.
        """
        search = GapSearch(self._messages, self._source, last, saved, self.receipt, seen)
        # Assume a restart on each new connection to a cluster. The leader may have restarted even
        # though another replica has kept running.
        reconnected = self._clustered and not self._offset_read
        restarted = bool(seen.lowered) or seen.restarted or reconnected

        due = None
        if saved.repairing:
            due = await search.locate_repair(await self._confirmed_is_intact())
        elif restarted or seen.unconfirmed_suspect:
            due = await search.among_unconfirmed(self._confirmed)
        list_deleted = partial(self._removals.deleted, self._state)
        # Without a list of removed messages, only a search can show that a new leader lacks others.
        new_leader = self._clustered and not saved.has_leader(self._running.ids[:1])
        unverified = new_leader and self._removals.gaps() is None
        gap = await search.among_all(
            list_deleted,
            readers_remove=self._readers_remove,
            elected=restarted and self._baselines[self._subject].leader != self._leader,
            changed=unverified or self._removals.tally.differs(saved),
        )
        rolled_back = found < seen.confirmed or self.receipt < 0
        if self.receipt != NO_EVIDENCE and not (gap or due):
            self._scanning |= rolled_back
            anchor = self._baselines[self._subject].anchor
            hidden = await search.before_copies(
                list_deleted, anchor, rolled_back, self._readers_remove
            )
            due = hidden if hidden and hidden[0] < found else None

        # Setting `seen.displaced` can change `seen.suspect`, so do it after the searches above.
        if search.repair_was_undone and not seen.displaced:
            seen.displaced = f"the subject ends at message {last.seq}, but had reached {saved.seq}"
        weak = self._options.allow_weak and not self._in_doubt
        seen.replicas_in_doubt = self._clustered and seen.distrusted and not weak
        # Other replicas may lack messages, so require --acked even if the leader has no gap.
        if seen.replicas_in_doubt and not gap:
            gap, seen.leader_is_intact = AT_START, True

        resume_after = min(seen.confirmed, due[0]) if due else seen.confirmed
        # If the queue has no record of sending anything, the gap is not in an interrupted batch.
        # Using it as the sink offset would leave the later messages out of the new ledger.
        if not (self._confirmed or due or any(self._source.offered)):
            resume_after = found
        if gap and gap[0] < resume_after:
            self._scanning, until = True, min(found, due[0]) if due else found
            missing = await search.list_missing(list_deleted, until, self._readers_remove)
            gap = gap if self._must_resend(seen, gap, missing) else None
        return [each for each in (due, gap) if each]

    async def _check_end_after_backup(self, last: int, saved: Receipt, seen: Evidence) -> None:
        """Raise SinkRefused if messages after number `last` may be lost, unless --acked applies.

        A restored queue does not know how far the original queue had sent, so the subject cannot
        appear too short. Only the stream's later sequence numbers reveal such a loss.
        """
        is_lost = self._removals.has_lost(last + 1)
        has_removals = self._removals.tally.differs(saved) and not self._readers_remove
        if not is_lost and seen.suspect and has_removals:
            deleted = (await self._removals.deleted(self._state))[1]
            is_lost = any(seq > last for seq in deleted or ())
        if is_lost and self._source.acked(Doubt.NEWEST) is None:
            raise self._refusal(
                f"the stream {self._stream} lacks messages after message {last}, and "
                f"{seen.reason}. They may be items that the original queue sent after the backup. "
                "Pass --acked resend to count those items as lost, or --acked skip if the missing "
                f"messages did not have the subject {self._subject}"
            )

    def _must_resend(self, seen: Evidence, gap: Gap | None, missing: Missing) -> bool:
        """Return whether the operator chose to resend the items whose messages have disappeared.

        Raise SinkRefused if the operator has not passed --acked.
        """
        missing = missing.with_missed(seen.missed)
        if (choice := ask(self._source, seen, missing)) is None:
            refusal = self._refusal(missing.explain(seen, self._stream, self._subject, gap))
            reported: dict[str, Any] = {"reason": seen.reason, "missed": seen.missed}
            refusal._annotate = partial(consumers.amend, self._subject, **reported)
            raise refusal
        return choice == "resend"

    async def _confirmed_is_intact(self, last: Any = None) -> bool:
        """Return whether the confirmed message still exists or was removed by normal retention.

        The result is False if no message is confirmed, or if the confirmed one is known to be lost.
        `last` is the subject's newest message, if the caller has read it.
        """
        if self._confirmed is None or self.receipt < 0:
            return False
        saved, end = Receipt.unpack(self.receipt), self._confirmed
        if (seq := saved.seq) and (
            offset := self._messages.own_offset(await self._messages.get(seq=seq))
        ):
            displaced = find_displacement(saved, end, offset, seq)
            return not displaced and bool(saved.reordered or offset >= end)
        # The confirmed message is gone. Retention limits remove the oldest messages first, so if an
        # older message remains, the confirmed one was lost. The stream's last sequence number
        # cannot show the loss, because a crashed server may keep that number but lose messages.
        older = last is not None and self._messages.offset(last) < self._confirmed
        if older and not self._readers_remove and not self._offset_read:
            return False
        state = await self._read_state()
        return bool(seq <= state.last_seq and state.messages < state.last_seq)

    async def _find_hidden_restore(self) -> str:
        """Return a sign of a restore that the sequence numbers hide, or "". See `nats.rollback`."""
        before, saved = self._baselines[self._subject], Receipt.unpack(self.receipt)
        # A replica that has caught up past removed messages reports an old time too. A restore
        # differs from that, because it either creates a new Raft group or restarts the servers.
        is_same_group = before.group == self._running.group != ""
        has_kept_running = is_same_group and saved.has_survivor(self._running.ids)
        if has_kept_running or self._settings["subjects"] != [self._subject]:
            return ""
        if self._last_stored.precedes(rollback.LastStored(*before.last_stored)):
            sign = rollback.WENT_BACK if 0 < saved.seq <= self._state.last_seq else ""
        elif saved.untimed and not self._offset_read and saved.count_after(self._state.last_seq):
            sign = rollback.GREW
        else:
            return ""
        return sign if sign and not await self._messages.get(seq=saved.seq) else ""
