"""The forwarding loop, which reserves a batch, writes it to the sink and acks it.

I1  An item is acked only after the sink has confirmed it or reported an offset that covers it.
I2  After an error, unconfirmed items are released without counting a delivery attempt, and the next
    connection reads the sink's offset again.
I3  Records are sent in offset order without gaps, so the sink's last record implies all earlier
    ones. A delayed item gets its offset when it becomes due.

If the process crashes between a confirmation and the ack, the redelivered items are at or below the
sink's offset and are acked without being sent.
"""

from __future__ import annotations

import math
import re
import socket
import time
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from operator import attrgetter, itemgetter
from typing import Any

from mpqueue import _native
from mpqueue._core.consumer import Item
from mpqueue._core.forward_state import State, StateFile, name_of
from mpqueue._core.queue import Queue
from mpqueue._model.offset import Offset
from mpqueue._sinks.offsets import Offsets, Sequencer
from mpqueue._util import descriptors, log
from mpqueue._util.backoff import Backoff
from mpqueue._util.plural import count
from mpqueue.exceptions import Corrupt, MpqueueError, Sealed
from mpqueue.forward import reconcile
from mpqueue.forward.feed import Batch, Feed
from mpqueue.forward.record import Record, Records, Source
from mpqueue.forward.sink import RecordRefused, Sink, SinkLost, SinkUnavailable

_NO_OFFSET: Offset = (0, 0)
_IDLE_CHECK_S = 5.0
"""Seconds between checks that an idle sink still has its last record. Lost records can be resent
only while the queue's `retain` option keeps them, so a loss must be detected soon."""


class Forwarder:
    """Forward a queue to a sink in order, resuming after crashes on either side.

    The forwarder does not connect until `run()` or `check()` is called.

    Args:
        queue: The source. If it has a codec, open it with `raw=True`, or with an encryption codec
            that returns bytes.
        sink: The destination, usually from `open_sink()`.
        name: The queue's name in the sink. Defaults to the previously used name, or else the name
            of the queue's directory.
        batch: The maximum number of records in a batch.
        batch_bytes: The maximum total body size of a batch, in bytes.
        linger: Seconds to wait for more items after the first item of a batch.
        retry_timeout: Seconds to keep retrying an unavailable sink. With None, a failure of the
            first connection is raised, and later failures are retried indefinitely.
        wait: Seconds to wait for another consumer to exit.
        strict: Raise `SinkLost` if the sink has lost records that cannot be resent. A sink at a new
            address is then also expected to have all previously confirmed records.
        on_warning: Receives warnings for the operator. By default they are logged.

    Raises:
        ValueError: An argument is invalid, or the queue must be opened with `raw=True`.

    Example:
        ::

            with mpqueue.Queue("spool", raw=True) as queue:
                Forwarder(queue, open_sink("redis://broker/0")).run()
    """

    sent: int = 0
    """The number of records that the sink has accepted."""
    skipped: int = 0
    """The number of items that were acked without being sent because the sink already had them."""
    resent: int = 0
    """The number of records that were sent again because the sink had lost them."""
    lost: int = 0
    """An upper bound on the number of records that the sink lost and that could not be resent."""
    dead: int = 0
    """The number of items that were dead-lettered, usually because the sink rejected them."""
    loss_events: int = 0
    """The number of times that corrupt data in the queue was skipped."""

    def __init__(
        self,
        queue: Queue[Any],
        sink: Sink,
        *,
        name: str | None = None,
        batch: int = 512,
        batch_bytes: int = 8 << 20,
        linger: float = 0.02,
        retry_timeout: float | None = None,
        wait: float | None = None,
        strict: bool = False,
        on_warning: Callable[[str], object] | None = None,
    ) -> None:
        if not batch >= 1 or not batch_bytes >= 1:
            raise ValueError(f"batch ({batch}) and batch_bytes ({batch_bytes}) must be at least 1")
        if name is not None and not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name):
            raise ValueError(f"invalid name {name!r}; use up to 64 letters, digits, _ and -")
        if queue._encode is not None and not queue.options.codec.endswith("+aes"):
            raise ValueError(
                f"{queue.path}: only bytes can be forwarded; open the queue with raw=True"
            )
        self._queue = queue
        self._sink = sink
        self._name = name
        self._batch = batch
        self._batch_bytes = batch_bytes
        self._linger = linger
        self._retry_timeout = retry_timeout
        self._wait = wait
        self._strict = strict
        self._warn = on_warning or (lambda text: log.warn("%s", text))
        self._offsets = Offsets(queue)
        self._records = Records(self._offsets)
        self._backoff = Backoff()
        self._reached = False
        self._failing_since: float | None = None
        self._last_error = ""
        self._writes_failing = False  # The sink accepts connections, but writes fail.
        # The offset of the last item that the sink has. If this queue is a restored backup, the
        # original queue may have sent that item.
        self._last: Offset = _NO_OFFSET
        self._sink_offset: Offset | None = None  # The expected result of last_offset().
        self._receipt = 0  # The sink's receipt for `_last`.
        self._renamed = False

    def run(
        self,
        *,
        once: bool = False,
        heartbeat: Callable[[], object] = lambda: None,
        interval: float = math.inf,
    ) -> None:
        """Take the consumer role and forward items until the queue is sealed and drained.

        The call can be interrupted at any point, for example by KeyboardInterrupt. The next run
        resumes after the sink's last record.

        Args:
            once: Return as soon as no item is ready.
            heartbeat: A heartbeat callback, called between batches, between retries and while idle.
            interval: The maximum number of seconds between heartbeats while idle.

        Raises:
            ConsumerBusy: The queue already has a consumer.
            SinkUnavailable: The sink was unavailable for longer than `retry_timeout`.
            SinkRefused: The sink is misconfigured or does not match this queue.
            SinkLost: `strict` is set, and the sink has lost records that cannot be resent.
            Full, NoSpace: `once` is set, and all other items have been sent, but there is no space
                to move a delayed item that is due or to dead-letter a rejected item.
            Poisoned: The queue is poisoned, and all deliverable items have been sent.
        """
        with self._queue.consumer(wait=self._wait) as consumer:
            sequencer = Sequencer(consumer, self._offsets, self._warn)
            feed = Feed(consumer, sequencer, self._records, self._batch, self._batch_bytes)
            if hasattr(self._sink, "prefetch"):
                self._sink.prefetch = feed.prefetch
            confirmed = StateFile(self._queue)
            sequencer.rejected_up_to = confirmed.state.rejected
            dead_before = self._queue.stats().dead_items - self.dead
            try:
                while True:
                    try:
                        self._connect(confirmed)
                        sequencer.resume_after(self._last)
                        self._pump(feed, confirmed, once, heartbeat, interval)
                        return
                    except SinkUnavailable as error:
                        feed.release()
                        self._sink.close()
                        self._pause(error)
                        heartbeat()
            finally:
                self._sink.close()
                confirmed.close()
                feed.release()
                # Take the count from the queue, to include the items that the queue itself
                # dead-lettered for exceeding max_attempts.
                with suppress(MpqueueError):
                    self.dead = self._queue.stats().dead_items - dead_before

    def check(self) -> Offset | None:
        """Connect to the sink and verify that it matches the queue, without sending or acking.

        The consumer role is held during the call.

        Returns:
            The offset of the sink's last record from this queue, or None if it has none.

        Raises:
            ConsumerBusy: The queue already has a consumer.
            SinkUnavailable: The sink cannot be reached.
            SinkRefused: The sink is misconfigured or does not match this queue.
        """
        with self._queue.consumer(wait=self._wait), closing(self._sink):
            with closing(StateFile(self._queue)) as confirmed:
                state = confirmed.state
            return self._handshake(state)[1]

    def _pump(
        self,
        feed: Feed,
        confirmed: StateFile,
        once: bool,
        heartbeat: Callable[[], object],
        interval: float,
    ) -> None:
        timeout = 0 if once else min(interval, _IDLE_CHECK_S)
        checked_at = time.monotonic()
        while True:
            heartbeat()
            try:
                batch = feed.take(0 if once else self._linger, timeout)
            except Sealed:
                return
            except Corrupt as error:  # The consumer has skipped the corrupt data.
                self.loss_events += 1
                self._warn(str(error))
                continue
            if batch is not None:
                self._deliver(feed, confirmed, batch)
                continue
            # Stop if the queue is poisoned. It cannot be recovered while this handle is open.
            if self._queue.stats().poisoned:
                self._queue.flush()  # Raises Poisoned with the reason.
            if once and not feed.sequencer.await_postponed():
                return
            if time.monotonic() - checked_at >= _IDLE_CHECK_S:
                checked_at = time.monotonic()
                if self._sink.last_offset() != self._sink_offset:
                    raise SinkUnavailable("the sink's last record is not the one that it confirmed")
                self._note_success()

    def _pause(self, error: SinkUnavailable) -> None:
        now = time.monotonic()
        if self._failing_since is None:
            self._failing_since = now
        if self._retry_timeout is None:
            if not self._reached:
                raise error
        elif now - self._failing_since >= self._retry_timeout:
            raise error
        if str(error) != self._last_error:
            self._last_error = str(error)
            self._warn(f"{self._sink.name}: {error}; retrying")
        time.sleep(self._backoff.next())

    def _note_success(self) -> None:
        self._writes_failing = False
        if self._failing_since is not None:
            self._warn(f"{self._sink.name}: forwarding resumed")
            self._failing_since = None
            self._last_error = ""
            self._backoff.reset()

    # ---- Sending a batch

    def _deliver(self, feed: Feed, confirmed: StateFile, batch: Batch) -> None:
        consumer, (items, records) = feed.consumer, batch
        done = bisect_right(records, self._last, key=itemgetter(0))
        if done:
            reconcile.check_skipped(self._queue, records[:done], confirmed.state)
            self.skipped += done
            known = bisect_right(records, confirmed.state.offset or _NO_OFFSET, key=itemgetter(0))
            if known < done:
                self._confirm(confirmed, records[known:done])
            consumer.ack_up_to(items[done - 1].seq + 1)
        if done < len(items):
            self._record_intent(confirmed, records)
        try:
            while done < len(items):
                accepted = self._write(records[done:] if done else records)
                if accepted:
                    self._confirm(confirmed, records[done : done + accepted])
                    self.sent += accepted
                    done += accepted
                    consumer.ack_up_to(items[done - 1].seq + 1)
                else:
                    self._reject(feed, confirmed, items[done])
                    done += 1
        except SinkUnavailable:
            self._writes_failing = True
            raise

    def _reject(self, feed: Feed, confirmed: StateFile, item: Item[Any]) -> None:
        if feed.sequencer.reject(item, self._refusal):
            self.dead += 1
            return
        # Later items will overtake this one. Record that, so that the next run does not conclude
        # from the sink offset that this item was sent.
        feed.consumer.checkpoint()
        confirmed.save(confirmed.state._replace(rejected=max(confirmed.state.rejected, item.seq)))
        confirmed.sync()

    def _write(self, records: Sequence[Record]) -> int:
        """Write records to the sink, and return the number that it accepted.

        The result is 0 if the sink rejected the first record permanently.
        """
        try:
            accepted = self._sink.write(records)
        except RecordRefused as error:
            self._refusal = str(error)
            self._warn(f"{self._sink.name}: record {records[0].offset[1]}: {error}")
            return 0
        if accepted < 1:
            raise SinkUnavailable("the sink accepted no records")
        self._last = self._sink_offset = records[accepted - 1].offset
        self._receipt = getattr(self._sink, "receipt", 0)
        self._note_success()
        return accepted

    def _record_intent(self, confirmed: StateFile, records: Sequence[Record]) -> None:
        state = confirmed.state
        epoch, seq = max(state.offered, records[-1].offset)
        latest = max(state.offered_time, *map(attrgetter("enqueued_at"), records))
        confirmed.save(state._replace(offered_epoch=epoch, offered_seq=seq, offered_time=latest))

    def _confirm(self, confirmed: StateFile, records: Sequence[Record]) -> None:
        state = confirmed.state
        epoch, seq = records[-1].offset
        since = state.since if state.seq else records[0].offset[1] - 1
        sent = state.sent + len(records)
        confirmed.save(
            state._replace(epoch=epoch, seq=seq, since=since, sent=sent, receipt=self._receipt)
        )

    # ---- Connecting

    def _connect(self, confirmed: StateFile) -> None:
        state, last = self._handshake(confirmed.state)
        if state.offset is not None:
            # If the sink has lost the confirmed record, save a receipt of -1 now. Later writes by
            # other clients could make the loss undetectable.
            state = state._replace(receipt=self._receipt if last and last >= state.offset else -1)
        if state != confirmed.state:  # Saved after connecting, so a wrong URL changes nothing.
            confirmed.save(state)
            confirmed.sync()
        expected = state.offset
        self._last = last or _NO_OFFSET
        self._reached = True
        if not self._writes_failing:
            self._note_success()
        if expected is not None and self._last < expected:
            self._resend_lost(confirmed, expected)

    def _handshake(self, before: State) -> tuple[State, Offset | None]:
        """Open the sink, and return its forwarding state and its sink offset."""
        address_hash = f"{_native.xxh64(self._sink.name.encode()):016x}"
        name = self._name or before.name or name_of(self._queue.path)
        self._renamed = before.name not in ("", name)
        same = before._replace(sink=address_hash, name=name)
        if same == before:
            return same, self._open(same)
        reset = same._replace(epoch=0, seq=0, since=0, receipt=0)
        if self._renamed or before.offset is None:
            return reset, self._open(reset)
        # A sink at a new address is treated as a replica if it has records from this queue.
        if self._strict or self._find(reset) is not None:
            self._sink.close()
            return same, self._open(same)
        self._warn(
            f"{self._sink.name}: no records from this queue were found, so this is treated as a "
            f"new sink; items up to {before.seq} went to the previous sink and are not resent "
            "without --strict"
        )
        return reset, None

    def _open(self, state: State) -> Offset | None:
        last = self._find(state)
        if last is not None:
            reconcile.check_offset(self._queue, self._offsets, last, state)
        return last

    def _find(self, state: State) -> Offset | None:
        last, self._receipt = self._query(self._queue.uuid, state)
        # In a restored backup, ask the sink what the original queue sent if the sink has nothing
        # from this copy. A sink that stores no offset returns the saved offset instead of None, so
        # an offset that predates the copy counts as nothing too.
        inherited = last is None or (last == state.offset and last[0] < self._offsets.first_epoch)
        if inherited and self._offsets.ancestors:
            original, receipt = self._last_of_original(state)
            self._sink.close()
            last, self._receipt = self._query(self._queue.uuid, state)
            if original > (last or _NO_OFFSET):
                last, self._receipt = original, receipt
        return last

    def _query(self, uuid: str, state: State) -> tuple[Offset | None, int]:
        """Open the sink for the queue with this UUID, and return its sink offset and receipt."""
        host, origin = socket.gethostname(), self._queue._files_uuid
        source = Source(uuid, state.name, host, state.offset, origin, state.receipt, self._renamed)
        if self._queue._encode is not None:
            source = source._replace(decrypted_from=self._queue.options.codec)
        descriptors.reserve_standard_streams()
        self._sink.open(source)
        self._sink_offset = self._sink.last_offset()
        return self._sink_offset, getattr(self._sink, "receipt", 0)

    def _last_of_original(self, state: State) -> tuple[Offset, int]:
        """Find how much of a restored backup the original queue has already forwarded.

        Return the sink offset and receipt of the last such item.
        """
        for uuid, epoch in reversed(self._offsets.ancestors):
            self._sink.close()
            last, receipt = self._query(uuid, state)
            if last is not None:  # Exclude items that were put after the backup was taken.
                return min(last, (epoch, self._offsets.first_own() - 1)), receipt
        return _NO_OFFSET, 0

    def _resend_lost(self, confirmed: StateFile, expected: Offset) -> None:
        """Resend the confirmed records that the sink has lost, if the queue still has them."""
        state = confirmed.state
        from_seq = max(self._last[1], state.since)
        after = max(self._last, (0, from_seq))
        available = sum(1 for _ in reconcile.retained(self._queue, after, expected))
        gone = min(reconcile.oldest_kept(self._queue) - 1, expected[1])
        lost = max(0, gone - from_seq)
        lost += reconcile.missing(self._queue, max(gone, from_seq), expected[1])
        self._report_loss(confirmed, lost, gone if gone > from_seq else state.since)
        before = self.resent
        records = reconcile.retained(self._queue, after, expected)
        for batch in _batches(records, self._batch, self._batch_bytes):
            self._resend(batch)
            available -= len(batch)
        # Any records still counted in `available` are lost, because producers reused their segments
        # during the resend.
        self._report_loss(confirmed, available, confirmed.state.since)
        if self.resent > before:
            text = count(self.resent - before, "record", "were")
            self._warn(f"{self._sink.name}: {text} lost by the sink and sent again")
        epoch, seq = self._last
        confirmed.save(confirmed.state._replace(epoch=epoch, seq=seq, receipt=self._receipt))

    def _report_loss(self, confirmed: StateFile, lost: int, since: int) -> None:
        if lost <= 0:
            return
        text = (
            f"{self._sink.name}: the sink lost at most {count(lost, 'record')} that the queue no "
            "longer has; increase the queue's retain option to keep acked items for resending"
        )
        if self._strict:
            raise SinkLost(text)
        self._warn(text)
        self.lost += lost
        confirmed.save(confirmed.state._replace(since=since, lost=confirmed.state.lost + lost))
        confirmed.sync()

    def _resend(self, batch: Sequence[Record]) -> None:
        while batch:
            accepted = self._write(batch)
            self.resent += accepted
            batch = batch[max(1, accepted) :]


def _batches(records: Iterable[Record], max_items: int, max_bytes: int) -> Iterable[list[Record]]:
    batch: list[Record] = []
    size = 0
    for record in records:
        if batch and (len(batch) == max_items or size + len(record.body) > max_bytes):
            yield batch
            batch, size = [], 0
        batch.append(record)
        size += len(record.body)
    if batch:
        yield batch
