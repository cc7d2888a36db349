"""The NATS JetStream sink, for `nats://HOSTS` and `tls://HOSTS`.

Records are published to the subject `mpq.NAME.UUID`. Each message names its predecessor, so that a
gap can be found (`nats.chain`). The forwarder saves a description of the stream with each
confirmation (`nats.receipt`). Each call of `last_offset()`, known as a *check*, compares the stream
with that description, and classifies any messages that have disappeared (`nats.evidence`). To do
so, the check asks whether NATS consumers received them (`nats.deliveries`). If the messages may be
lost, the check searches for the first missing one (`nats.gaps`).

Some stream settings make the server discard a message that it acknowledges. Settings can change at
any time, so the sink checks them both before and after it sends messages (`nats.retention`).
"""

import asyncio
import contextlib
import json
from collections.abc import Coroutine, Iterator, Sequence
from concurrent.futures import CancelledError
from functools import partial
from time import monotonic
from typing import Any

from nats import errors
from nats.js import api
from nats.js import errors as js_errors

from mpqueue._model.forwarding.ledger import NO_EVIDENCE
from mpqueue._model.offset import Offset
from mpqueue.forward.nats import consumers, evidence, losses, marker, retention
from mpqueue.forward.nats.chain import GAP_SEARCH_LIMIT, end_of_chain
from mpqueue.forward.nats.consumers import Baseline
from mpqueue.forward.nats.create import await_leader, create_stream, describe_missing, has_stream
from mpqueue.forward.nats.deliveries import DeliveryCheck, Stream
from mpqueue.forward.nats.errors import FORBIDDEN, RESTART, check_leader, check_numbers, sink_error
from mpqueue.forward.nats.evidence import Evidence, describe_gap, list_warnings
from mpqueue.forward.nats.gaps import AT_START, Gap, GapSearch, Missing, ask, read_anchor
from mpqueue.forward.nats.loop import LoopThread
from mpqueue.forward.nats.messages import NO_OFFSET, Messages, may_follow_later_items
from mpqueue.forward.nats.optional import OptionalChecks
from mpqueue.forward.nats.publisher import Publisher, limit_resend, predecessors
from mpqueue.forward.nats.readback import ReadBacks
from mpqueue.forward.nats.reads import parse_info
from mpqueue.forward.nats.receipt import (
    Receipt,
    find_displacement,
    for_stream,
    hash_created,
    hash_offset,
    hash_servers,
    hash_settings,
    without_survivor,
)
from mpqueue.forward.nats.rollback import find_sign, next_peak
from mpqueue.forward.nats.rollout import Rollout
from mpqueue.forward.nats.servers import Client, Servers, disconnect, leader_of, parse_url
from mpqueue.forward.nats.timeout import unless_server_gone
from mpqueue.forward.nats.topology import ONE_REPLICA, Topology
from mpqueue.forward.record import Record, Source
from mpqueue.forward.sink import (
    BaseSink,
    RecordRefused,
    SinkChanged,
    SinkError,
    SinkOptions,
    SinkRefused,
    SinkUnavailable,
)


class NatsSubject(BaseSink):
    """A `Sink` that publishes to a JetStream subject."""

    unverified: tuple[str, ...] = evidence.UNVERIFIED
    _slow_link = False  # True after a disconnect in the middle of a response. See `nats.reads`.
    receipt = 0
    # On SIGTERM, finish the current write. Readers may remove an interrupted write's messages, and
    # the next run could then not tell whether those messages were stored.
    _finishes_writes = _syncs_receipt = True
    _notes: str | None = None

    def __init__(self, url: str, options: SinkOptions) -> None:
        self.name, self.address, urls = parse_url(url)
        self._topology = Topology(urls, options.timeout_s, self.name, options.on_warning)
        self._options, self.write_timeout = options, options.timeout_s
        self._background = LoopThread()
        self._client: Any = None
        self._failures: list[Exception] = []  # The errors that the client reported by callback.
        self._warned: set[str] = set()
        self._in_doubt = False  # See `Source.in_doubt`.
        self._scanning = False  # True during a long read, so that `Source.heartbeat` is called.
        self._read_backs = ReadBacks(self._warn_once)
        self._created = 0  # A hash of the stream's creation time on the latest connection.
        self._leader = ""  # The name and election time of the stream's leader on this connection.
        self._running: Servers
        self._limits: dict[str, int] = {}
        self._stored = 0  # The number of messages in the subject when its removals were read.
        self._rollout, self._removals = Rollout(options), losses.Removals(self._describe)
        self._baselines: dict[str, Baseline] = {}  # The counters at the last check, by subject.
        self._repair_until: Offset = NO_OFFSET  # A resend that fills a gap ends at this offset.
        self._reordered = 0  # The stream sequence number of the newest message that filled a gap.
        self._trusts_removals = False  # Whether every missing message is assumed to be consumed.
        self._stream = self._subject = ""
        self._confirmed: Offset | None = None
        self._last: Offset = NO_OFFSET
        self._offset_read = False  # Whether last_offset() was called on this connection.
        self._writing: asyncio.Task[Any] | None = None

    # ---- Blocking methods

    def open(self, source: Source) -> None:
        """Implement `Sink.open`."""
        self.close()
        self._source, self._confirmed, self._in_doubt = source, source.confirmed, source.in_doubt
        self.receipt, self._offset_read, self._has_written = source.receipt, False, False
        saved = Receipt.unpack(source.receipt)
        self._rollout.resume(saved)
        self._reordered = saved.seq if saved.reordered else 0
        self._leader, self._repair_until = "", NO_OFFSET
        self._resend_until = source.confirmed or NO_OFFSET  # Records up to here are resends.
        self._subject = f"mpq.{source.name}.{source.uuid}"
        self._sends_to = "mpq.{}.{}".format(*source.sends_as or (source.name, source.uuid))
        # Load this subject's baseline (its counters at the last check). For other subjects, such as
        # a former name's, prefer the baselines in memory, which can be newer than saved ones.
        loaded = consumers.load_baselines(source.notes)
        own = loaded.get(self._subject, Baseline())
        self._saved_findings = own.findings
        self._baselines = loaded | self._baselines | {self._subject: own.caught_up(source)}
        self._background.start()
        self._run(self._connect())

    def last_offset(self) -> Offset | None:
        """Implement `Sink.last_offset`."""
        may_retry = not (self._slow_link or self._offset_read)
        work = unless_server_gone(self._client, self._find_last(), self._describe)
        try:
            found, self.receipt = self._run(work)
        except SinkUnavailable:
            if not (may_retry and self._slow_link):
                raise
            # Retry now and skip large bodies. The forwarder exits if its first connection fails.
            self._run(disconnect(self._client, self._options.timeout_s))
            self._run(self._connect())
            return self.last_offset()
        self._last = found or NO_OFFSET
        self._confirmed, self._offset_read, self._in_doubt = found, True, False
        self._notes, self._saved_findings = json.dumps(self._baselines), {}
        return found

    def write(self, batch: Sequence[Record]) -> int:
        """Implement `Sink.write`."""
        work = self._publish(batch[: GAP_SEARCH_LIMIT // 2])
        return self._run(unless_server_gone(self._client, work, self._describe))

    def close(self) -> None:
        """Implement `Sink.close`."""
        self._background.stop(partial(disconnect, self._client, self._options.timeout_s))
        self._client = None

    def _ends_with_other_item(self, expected: Iterator[Record]) -> bool:
        seq = Receipt.unpack(self.receipt).seq
        return any(self._run(self._messages.ends_with_other_item(each, seq)) for each in expected)

    def _count_after_receipt(self) -> int:
        return Receipt.unpack(self.receipt).count_after(self._state.last_seq)

    def _next_batch(self, records: Sequence[Record]) -> Sequence[Record]:
        return retention.before_oversized(records, self._size_max) or records[:1]

    def _read_back(self, first: Offset) -> Iterator[Offset]:
        # Skip large bodies, because they can cause a disconnect and this search is not retried.
        self._client.skips_bodies = True
        return self._messages.read_back(first, self._last, self._run)

    def _offsets_after_gap(self, first: Offset) -> Iterator[Offset]:
        self._scanning = (inventory := self._publisher.inventory).must_read
        self._run(unless_server_gone(self._client, inventory.read(first), self._describe))
        return inventory.offsets()

    def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        try:
            return self._background.run(work, self._report_progress)
        except CancelledError:
            closed = OSError("the connection was closed")
            raise self._client.explain(sink_error(closed, self._failures)) from None
        except (errors.Error, OSError) as error:
            raise self._client.explain(sink_error(error, self._failures)) from error
        finally:
            self._scanning = False
            self._slow_link |= bool(self._client and self._client.was_cut_off)
            self._save_findings()

    def _report_progress(self) -> None:
        if self._scanning:
            self._save_findings()
            self._source.heartbeat()

    def _save_findings(self) -> None:
        findings = self._baselines[self._subject].findings
        if findings and findings != self._saved_findings and self.receipt not in (0, NO_EVIDENCE):
            self._source.annotate(partial(consumers.amend, self._subject, **findings))
            self._saved_findings = findings

    @property
    def _check_progress(self) -> int:
        return self._read_backs.progress

    # ---- Methods that run in the event loop

    async def _connect(self) -> None:
        self._failures = []

        async def on_error(error: Exception) -> None:
            if self._running.note_denial(error) or self._optional.note_denial(error):
                return
            self._failures.append(error)
            if FORBIDDEN in str(error).lower():
                await stop_waiting()

        async def stop_waiting() -> None:
            if self._writing is not None:  # The client would otherwise wait for the timeout.
                self._writing.cancel()

        self._client = Client()  # Set before connecting, so that close() can clean up a failure.
        self._client.skips_bodies = self._slow_link
        self._optional = OptionalChecks(self._request)
        self._running = Servers(self._client, self._options.timeout_s)
        await self._topology.connect(self._client, self._subject, on_error, closed_cb=stop_waiting)
        js = self._js = self._client.jetstream(timeout=self._options.timeout_s)
        try:
            self._stream = await js.find_stream_name_by_subject(self._subject)
        except js_errors.NotFoundError:
            is_former = self._subject != self._sends_to
            if not self._options.create or (is_former and await has_stream(js, self._sends_to)):
                text = describe_missing(self._subject, is_former)
                raise self._refusal(text, SinkUnavailable)._with_offset(None) from None
            replicas = 3 if self._client._server_info.get("cluster") else 1
            self._stream = await create_stream(js, replicas, self._running.version, self._sends_to)
        await await_leader(js, self._stream)
        self._messages = Messages(
            self._client, self._stream, self._subject, self._source.uuid, self._options.timeout_s
        )
        self._publisher = Publisher(self._messages, self._check_settings, self._refusal)
        await self._publisher.subscribe()
        await self._check_settings()

    async def _check_settings(self) -> None:
        """Read the stream's settings, and raise if it cannot confirm messages or can discard them.

        With `allow_weak`, a stream that can discard messages is accepted. The call also saves the
        stream's counters, size limits, creation time and leader for other methods. If the receipt
        describes another stream, it is replaced with NO_EVIDENCE.
        """
        await self._topology.check()
        asked_at = monotonic()
        raw, checked_before = await self._removals.count_subjects(self._subject), bool(self._leader)
        self._created, self._leader = hash_created(raw["created"]), leader_of(raw)
        found, settings = parse_info(raw), raw["config"]
        if not retention.stores_subject(settings, self._subject):
            raise SinkUnavailable(f"the subject was removed from the stream {self._stream}")
        self.receipt = for_stream(self.receipt, self._created)
        if self.receipt == NO_EVIDENCE:
            self._reordered = 0
        config, self._state = found.config, found.state
        check_numbers(self._stream, self._state)
        self._clustered = config.num_replicas > 1 or self._running.is_remote(found.cluster)
        cluster, self.unverified = found.cluster if self._clustered else None, evidence.UNVERIFIED
        self.unverified += self._topology.report()
        if cluster:
            digest = hash_settings(self._created, retention.storage_settings(settings))
            self._rollout.observe(digest, cluster.leader, cluster.replicas or (), asked_at)
            self.unverified += (evidence.UNVERIFIED_IN_CLUSTER, *self._rollout.unverified)
        else:
            self._rollout.reset()
        await self._running.refresh(cluster)
        version, limits = self._running.version, self._limits
        self._limits = retention.evicting_limits(settings, version)
        if checked_before and retention.find_lowered(limits, self._limits):
            raise SinkChanged(f"a limit of the stream {self._stream} was lowered")
        if self._clustered and config.num_replicas == 1:
            self._warn_once(ONE_REPLICA.format(self._stream))
        self._readers_remove = config.retention != api.RetentionPolicy.LIMITS
        self._size_max = retention.size_limit(config, self._client.publish_limit)
        if obstacle := retention.find_obstacle(settings, self._subject, self._size_max):
            raise self._refusal(obstacle)
        if not self._options.allow_weak:
            if risk := retention.find_weakness(settings, self._subject, version, self._clustered):
                raise self._refusal(f"{risk}, or pass --allow-weak")
            self._running.check_answered()
        warning = self._publisher.configure(raw, version, self._clustered)
        if warning and self._subject == self._sends_to:
            self._warn_once(warning)
        weak = self._options.allow_weak and not self._in_doubt
        self._trusts_removals = weak and self._readers_remove
        self._config, self._settings = config, settings
        if self._checking:
            free = await self._optional.free_bytes(self._js, config.num_replicas)
            shortages = retention.find_shortages(config, self._state, free, self._size_max[0])
            self.unverified += tuple(shortages)

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._options.on_warning(f"{self.name}: {text}")

    def _refusal(self, message: str, kind: type[SinkError] = SinkRefused) -> SinkError:
        """Return an error that makes later connections treat missing messages as possibly lost.

        Otherwise, messages that an unsafe setting discarded would look consumed once it is fixed.
        """
        self._rollout.reset()
        refusal = kind(message)
        # If the sink's address has changed, `self.receipt` is still 0, and the forwarder's saved
        # receipts may describe another sink. Then distrust only the receipts for this stream.
        refusal._distrust = partial(without_survivor, None if self.receipt else self._created)
        return refusal

    async def _check_nothing_discarded(self, acks: list[Any]) -> None:
        """Raise if the stream may have discarded or diverted the messages that `acks` confirm.

        After a power cut, NATS 2.9 can restart its numbering at 1 and be unable to read new
        messages. The stream's counters show this fault only until the next publish by any client.
        Each connection therefore reads back the first message that it sends.
        """
        seqs = [ack["seq"] for ack in acks if not ack.get("duplicate")]  # Duplicates were read.
        seq, count = min(seqs, default=0), self._publisher.totals.in_subject
        # If an earlier fast batch stored one of the messages, readers may have removed it since.
        # `seq` can then be below the stream's first sequence number without any fault.
        first = 0 if any("from_batch" in ack for ack in acks) else self._state.first_seq
        readable = self._has_written or not seqs or await self._messages.get(seq=seq)
        self._has_written |= bool(seqs)
        await self._check_settings()
        stored = range(self._state.first_seq, self._state.last_seq + 1)
        must_exist = seq in stored and len(stored) == self._state.messages
        if 0 < seq < first or (must_exist and not readable):
            raise self._refusal(f"{evidence.UNREADABLE.format(self._stream, seq)}; {RESTART}")
        if (totals := self._publisher.totals).is_shared and totals.in_subject < count + len(seqs):
            await self._messages.check_not_diverted(seqs)

    async def _request(self, operation: str, consumer: str = "", **arguments: Any) -> Any:
        """Send a JetStream API request. Return the raw response, as old clients omit `created`."""
        subject = f"{api.DEFAULT_PREFIX}.{operation}.{self._stream}.{consumer}".removesuffix(".")
        body = json.dumps(arguments).encode() if arguments else b""
        return await self._js._api_request(subject, body, timeout=self._options.timeout_s)

    async def _describe(self, **arguments: Any) -> Any:
        """Return the stream's raw description. Raise if the stream or its leader has changed.

        A check must not combine observations of different streams or leaders. The exception makes
        the forwarder reconnect and start a new check, which searches for gaps.
        """
        check_leader(raw := await self._request("STREAM.INFO", **arguments))
        if self._leader and hash_created(raw["created"]) != self._created:
            raise SinkChanged(f"the stream {self._stream} was recreated")
        if self._leader and self._clustered and leader_of(raw) != self._leader:
            raise SinkUnavailable(f"the stream {self._stream} has a new leader")
        return raw

    def _receipt_for(self, seq: int, offset: Offset) -> int:
        repairing = offset < self._repair_until
        reordered = 0 < seq == self._reordered
        running = hash_servers(self._running.ids, self._rollout.completed)
        repaired = repairing or reordered or Receipt.unpack(self.receipt).repaired
        removed, digest = self._removals.tally
        fields = repaired, reordered, self._created, running, repairing, removed
        return Receipt(seq, True, *fields, hash_offset(offset), digest).pack()

    def _evidence(self) -> Evidence:
        """Collect the signs of a message loss that are known without asking the server."""
        end, before = self._confirmed or NO_OFFSET, self._baselines[self._subject]
        receipt = evidence.for_source(self.receipt, self._source, self._state.last_seq)
        lowered = retention.find_lowered(before.limits, self._limits)
        new_group = before.group not in ("", self._running.group)
        ids, few = self._running.ids, self._running.has_too_few_survivors(before.replicas)
        return Evidence(receipt, end, ids, lowered, self._trusts_removals, new_group, few)

    def _receipt_after(self, earlier: Sequence[int], seq: int, offset: Offset) -> int:
        """Return the receipt for the item at `offset`, confirmed as the stream's message `seq`.

        `earlier` has the stream sequence numbers of items with lower offsets. If such an item was
        resent to fill a gap, its number can exceed `seq`. The receipt stores the highest number.
        """
        if (highest := max(earlier, default=0)) > seq:
            self._reordered = seq = highest
        return self._receipt_for(seq, offset)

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
        found, receipt = await self._find_end(last, saved, seen)
        gaps = await self._find_older_gaps(last, found or NO_OFFSET, saved, seen) if last else []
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
        seen.displaced = seen.displaced or await self._find_second_restore()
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
        first, peak = self._state.first_seq, next_peak(before.peak, saved, self._state.last_seq)
        return baseline._replace(first_seq=first, lost=lost, limits=self._limits, peak=peak)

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

    async def _read_state(self) -> Any:
        return parse_info(await self._describe()).state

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
            self._warn_once(evidence.FILLS_GAP.format(describe_gap(contiguous)))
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

    async def _find_second_restore(self) -> str:
        arguments = self._baselines[self._subject].peak, self.receipt, self._state.last_seq
        is_dedicated = self._settings["subjects"] == [self._subject]
        return await find_sign(*arguments, self._messages) if is_dedicated else ""

    async def _publish(self, batch: Sequence[Record]) -> int:
        self._writing, self._already_stored = asyncio.current_task(), 0
        await self._rollout.wait(self._check_settings)
        if not self._options.allow_weak:
            self._rollout.check(self._stream, self._created)
        if self._offset_read and self._limits != self._baselines[self._subject].limits:
            # Force a check, which saves the raised limit. Otherwise, a change from 100 to 200 and
            # back to 100 would go unnoticed, although lowering a limit can remove messages.
            raise SinkChanged(f"a limit of the stream {self._stream} was raised")
        batch = self._publisher.limit(batch, self._source.offered)
        batch = retention.within_limit(batch, self._size_max)
        if batch[0].offset < self._resend_until:
            batch = limit_resend(batch, self._resend_until, is_first=self._last == NO_OFFSET)
        free = await self._optional.free_bytes(self._js, self._config.num_replicas)
        while len(batch) > 1 and not retention.has_capacity(self._config, self._state, batch, free):
            batch = batch[: len(batch) // 2]
        # Check before every batch, because a backup can be restored while this connection is open.
        is_lost = self._confirmed and self.receipt and not await self._confirmed_is_intact()
        if is_lost or await self._find_second_restore():
            raise SinkChanged("the sink no longer ends with the last item it confirmed")
        self._scanning = self._publisher.inventory.must_read
        # Send the last record separately, with a header stating that all earlier ones are stored.
        accepted = await self._send(batch[:-1] or batch)
        if accepted == len(batch) - 1:
            with contextlib.suppress(RecordRefused):  # The next write raises the error again.
                accepted += await self._send(batch[-1:])
        return accepted

    async def _send(self, batch: Sequence[Record]) -> int:
        """Send records, and return the number of leading ones that the stream has stored."""
        highest = await self._publisher.inventory.read(batch[0].offset)
        resent = batch[0].offset <= max(self._resend_until, self._repair_until, highest)
        after = predecessors(batch, self._last, self.receipt, self._state.last_seq, resent)
        tried = resent or batch[0].offset[1] <= self._source.sent_until
        if not self._publisher.is_fast(batch):
            acks = await self._publisher.send(batch, after, self.write_timeout, resent)
            await self._check_nothing_discarded(acks)
        else:
            acks = await self._publisher.send_fast(batch, after, self.write_timeout, tried)
        if reuse := self._publisher.find_reuse(Receipt.unpack(self.receipt).seq, acks, tried):
            raise self._refusal(reuse, SinkChanged)
        if not acks:
            return await self._send(batch[:1])
        fresh = sum(not ack.get("duplicate") for ack in acks)
        self._already_stored += len(acks) - fresh
        self._baselines[self._subject] = self._baselines[self._subject].after_send(fresh)
        self._last = self._confirmed = batch[len(acks) - 1].offset
        *earlier, seq = Receipt.unpack(self.receipt).seq, *(ack["seq"] for ack in acks)
        self.receipt = self._receipt_after(earlier, seq, self._last)
        return len(acks)


make = NatsSubject
