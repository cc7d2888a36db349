"""The NATS JetStream sink, for `nats://HOSTS` and `tls://HOSTS`.

Records are published to the subject `mpq.NAME.UUID`. Each message names its predecessor, so that a
gap can be found (`nats.chain`). The sink consists of three classes, and each extends the previous
one:

1. `nats.connection.Connection` connects to the servers and verifies the stream's settings.
2. `nats.check.Checker` detects lost messages. Each call of `last_offset()` runs its check.
3. `NatsSubject` sends records, and provides the blocking methods that the forwarder calls.

The coroutines of all three run in an event loop in a background thread (`nats.loop`).
"""

import asyncio
import contextlib
import json
from collections.abc import Coroutine, Iterator, Sequence
from concurrent.futures import CancelledError
from functools import partial
from typing import Any

from nats import errors

from mpqueue._model.forwarding.ledger import NO_EVIDENCE
from mpqueue._model.offset import Offset
from mpqueue.forward.nats import consumers, retention
from mpqueue.forward.nats.chain import GAP_SEARCH_LIMIT
from mpqueue.forward.nats.check import Checker
from mpqueue.forward.nats.consumers import Baseline
from mpqueue.forward.nats.errors import RESTART, sink_error
from mpqueue.forward.nats.loop import LoopThread
from mpqueue.forward.nats.messages import NO_OFFSET
from mpqueue.forward.nats.publisher import limit_resend, predecessors
from mpqueue.forward.nats.receipt import (
    Receipt,
)
from mpqueue.forward.nats.rollback import LastStored
from mpqueue.forward.nats.servers import disconnect
from mpqueue.forward.nats.timeout import unless_server_gone
from mpqueue.forward.record import Record, Source
from mpqueue.forward.sink import (
    RecordRefused,
    SinkChanged,
    SinkOptions,
    SinkUnavailable,
)


class NatsSubject(Checker):
    """A `Sink` that publishes to a JetStream subject."""

    # On SIGTERM, finish the current write. Readers may remove an interrupted write's messages, and
    # the next run could then not tell whether those messages were stored.
    _finishes_writes = True
    _syncs_receipt = True
    _notes: str | None = None

    def __init__(self, url: str, options: SinkOptions) -> None:
        super().__init__(url, options)
        self._background = LoopThread()
        self._last: Offset = NO_OFFSET
        self._wrote_since_check = False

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
        for each in (*self._baselines.values(), own):  # This subject's baseline takes precedence.
            if identity := LastStored(*each.last_stored).created:
                self._identities.add(identity, each.group, each.creation_times)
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
        self._wrote_since_check = False
        return found

    def write(self, batch: Sequence[Record]) -> int:
        """Implement `Sink.write`."""
        work = self._publish(batch[: GAP_SEARCH_LIMIT // 2])
        accepted = self._run(unless_server_gone(self._client, work, self._describe))
        # Saving the time once between two checks is enough. Every backup that could hide a loss was
        # made before the last rollback, and a check follows each rollback.
        if not self._wrote_since_check:
            change = partial(consumers.amend, self._subject, last_stored=self._last_stored)
            untimed = not self._source.annotate(change)
            self.receipt = Receipt.unpack(self.receipt)._replace(untimed=untimed).pack()
            self._wrote_since_check = True
        return accepted

    def close(self) -> None:
        """Implement `Sink.close`."""
        self._background.stop(partial(disconnect, self._client, self._options.timeout_s))
        self._client = None

    def _ends_with_other_item(self, expected: Iterator[Record]) -> bool:
        seq = Receipt.unpack(self.receipt).seq
        return any(self._run(self._messages.ends_with_other_item(each, seq)) for each in expected)

    def _count_after_receipt(self) -> int:
        # NATS 2.9 lowers the last sequence number when it loses the newest messages.
        end = max(self._state.last_seq, self._removals.last_lost)
        saved = Receipt.unpack(self.receipt)
        # A receipt from before the first confirmed message has no sequence number.
        is_early = saved.created and not (saved.seq or self._source.confirmed)
        return end if is_early else saved.count_after(end)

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

    # ---- Methods that run in the event loop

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
        if is_lost or await self._find_hidden_restore():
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
        self._amend(last_stored=self._last_stored)
        self._last = self._confirmed = batch[len(acks) - 1].offset
        *earlier, seq = Receipt.unpack(self.receipt).seq, *(ack["seq"] for ack in acks)
        self.receipt = self._receipt_after(earlier, seq, self._last)
        return len(acks)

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
            text = f"the stream {self._stream} confirmed message {seq} but cannot read it"
            raise self._refusal(f"{text}; {RESTART}")
        if (totals := self._publisher.totals).is_shared and totals.in_subject < count + len(seqs):
            await self._messages.check_not_diverted(seqs)


make = NatsSubject
