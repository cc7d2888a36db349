"""The forwarding loop, which reserves a batch, writes it to the sink and acks it.

Every item is confirmed by the sink, still queued, a dead letter, or counted in `Forwarder.lost` or
`Forwarder.missing`. The ledger is the forwarder's record of the items that it has sent.
`_model.forwarding.ledger` explains how the forwarder uses it to keep this guarantee when the
forwarder or the sink crashes.

I1  An item is acked only after the ledger shows that it was sent and that the sink has stored it.
I2  After an error, unconfirmed items are released without counting a delivery attempt, and the next
    connection reads the sink's offset again.
I3  Records are sent in offset order, so a sink that has stored a record has also stored every
    record that was sent before it. When a delayed item becomes due, it is moved to the end of the
    queue and gets a new offset. See `mpqueue._sinks.offsets` for the case of a full queue.
I4  `Sink.last_offset()` runs all of the sink's checks. It is called on every connection, at regular
    intervals, and before a run ends successfully.
I5  Records that a broker loses in a failover are resent only while a forwarder is running. Before a
    run ends successfully, the forwarder therefore waits for the broker's replicas, and warns if one
    of them may lack records.
I6  An acked item expires (is deleted from the queue) only if its `retain` period has ended and a
    later check of the sink has succeeded. During an outage of any length, the queue therefore keeps
    the items that a failover may have lost. A resend restarts the `retain` period of all retained
    items. The time of the resend is saved, so later runs observe the new period too.
"""

import math
import os
import re
import shlex
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from functools import cache
from itertools import takewhile
from typing import Any, Literal

from mpqueue._core.consumer import Item
from mpqueue._core.forward_state import SYNC_S, StateFile
from mpqueue._core.queue import Queue, require_queue
from mpqueue._core.retention import NEVER_CHECKED_NS, forwarder_consumer
from mpqueue._model.forwarding.ledger import offset_of, position_of
from mpqueue._model.offset import Offset
from mpqueue._sinks.offsets import Offsets, Sequencer
from mpqueue._util import log
from mpqueue._util.backoff import Backoff
from mpqueue._util.deferral import Deferral
from mpqueue._util.durations import polling_interval
from mpqueue._util.plural import count
from mpqueue._util.queue_files import is_dead_letter_queue
from mpqueue.codecs.encrypted import is_encrypted
from mpqueue.exceptions import Corrupt, MpqueueError, Sealed
from mpqueue.forward.choice import Choice
from mpqueue.forward.feed import Batch, Feed
from mpqueue.forward.pacer import Pacer
from mpqueue.forward.reconcile import Reconciler
from mpqueue.forward.record import DecryptedRecords, Record, Records, Undecryptable, batches
from mpqueue.forward.run import Run
from mpqueue.forward.sink import (
    BaseSink,
    LoginFailed,
    RecordRefused,
    Sink,
    SinkChanged,
    SinkError,
    SinkLost,
    SinkRefused,
    SinkUnavailable,
    WriteConflict,
    adapt,
)

# Lost records can be resent only while the queue keeps them, so a loss must be detected soon.
_IDLE_CHECK_S = 5.0
_BUSY_CHECK_S = 1.0
_BUSY_CHECK_SHARE = 0.05  # While sending, checks may use at most this fraction of the time.
_REPLICA_WAIT_S = 1.5  # A Redis replica reports its progress once a second.
# A sink that loses the records after every resend must not keep a run from ending.
_FINAL_RESENDS_MAX = 3
_STOP_MAX_S = 24.0  # During a shutdown, the last check of the sink may take at most this long.

_Limit = Callable[[], AbstractContextManager[object]]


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
        batch_bytes: The maximum total body size of a batch, in bytes. A single item may exceed it.
        linger: Seconds to wait for more items after the first item of a batch.
        retry_timeout: Seconds to keep retrying an unavailable sink. If it is None, a failure of the
            first connection is raised, and later failures are retried indefinitely. The exception
            is `run(once=True)` with an `exec:` sink, which then gives up if the command has failed
            ten times and has never worked.
        wait: Seconds to wait for another consumer to exit.
        strict: Raise `SinkLost` if the sink has lost records that cannot be resent.
        acked: What to do if the sink lacks acked items, and the forwarder cannot tell whether they
            were lost. This happens, for example, after a switch to an empty sink or an unused name,
            if the queue has no record of what was sent, or if items are gone after a change to the
            sink's storage. "resend" sends the items again or counts them as lost, "skip" continues
            without them, and None raises `SinkRefused`. "skip" applies only to the possible losses
            for which earlier runs raised `SinkRefused`, or to one new possible loss if there were
            none. The argument has no effect after `run()` has connected once.
        trust_backup: Use this argument for a queue that was restored from a backup. It declares
            that, after the backup was made, the original queue's forwarder neither counted a loss
            nor raised `SinkRefused`. If any items were forwarded before the backup, the restored
            queue's first run needs either this argument or `acked="resend"`.
        on_warning: Receives warnings for the operator. By default they are logged.

    Raises:
        ValueError: An argument is invalid, or the queue must be opened with `raw=True`.

    Example:
        ::

            with mpqueue.Queue("spool", raw=True) as queue:
                Forwarder(queue, open_sink("redis://broker/0")).run()
    """

    sent: int = 0
    """The number of records that the sink has accepted, excluding `skipped` and `resent`."""
    skipped: int = 0
    """The number of items that were acked without being sent because the sink already had them."""
    resent: int = 0
    """The number of records that were sent again because the sink had lost them."""
    lost: int = 0
    """The number of records that the sink lost and that could not be resent.

    It includes the losses that a previous forwarder found but did not report. A loss counts as
    reported when `run()` returns or raises `SinkLost`.
    """
    lost_is_exact: bool = True
    """False if `lost` may be only an upper bound."""
    missing: int = 0
    """An upper bound on the number of acked items that the sink lacked when `run()` or `check()`
    last ended. They are not included in `lost`. The next `run()` resends them or counts them as
    lost. After `run()`, the value is nonzero only if the call raised an exception."""
    dead: int = 0
    """The number of items that were dead-lettered, usually because the sink rejected them."""
    loss_events: int = 0
    """The number of times that corrupt data in the queue was skipped. Like `lost`, it includes the
    earlier events that no forwarder has reported."""

    _verified = False  # Whether the last run() ended with a successful check of the sink.
    _lag = ""  # The reason why a replica may lack records, if check() found one.
    # Whether check() found that the queue was just restored from a backup. The next run then needs
    # `trust_backup` or `acked="resend"`.
    _restored = False
    _has_sent = False  # Whether check() found that this queue or its original has sent any item.
    _unverified: tuple[str, ...] = ()  # Phrases that describe what check() could not verify.
    # The exception types that indicate a requested stop, such as SIGTERM. If one of them is raised,
    # run() checks the sink once more and re-raises the exception. After these exceptions and after
    # SinkLost, run() marks the lost records as reported in the state file, so the caller must show
    # `lost` to the user. After any other exception, the next run reports those records.
    _reported_after: tuple[type[BaseException], ...] = ()
    # A hook that run() calls just before it computes the final value of `lost` and marks the lost
    # records as reported in the state file.
    _before_reporting: Callable[[], object] = staticmethod(lambda: None)
    # The time limit for the last check of the sink during a shutdown. The limit is extended if more
    # than 512 records are unconfirmed, or if connecting to the sink was slow.
    _stop_timeout_s = 3.0
    _connect_s = 0.0  # How long the last successful connection attempt took.
    # This function takes a time.monotonic() deadline, and returns a context manager that raises
    # SinkUnavailable at that time. It limits the last check of the sink during a shutdown.
    _interrupt_at: Callable[[float], AbstractContextManager[object]] = nullcontext
    # Returns a context manager that surrounds each connection attempt, except during a shutdown.
    _connecting: _Limit = nullcontext
    _reported_lost = 0  # The number of lost items that earlier calls of run() have reported.
    _removed = 0  # How many `lost` records the sink deleted before its readers had processed them.
    _reported_events = 0  # The part of `loss_events` that earlier calls of run() have reported.
    # Whether item values must be bytes, because they are sent as record bodies.
    _needs_bytes = True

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
        acked: Literal["resend", "skip"] | None = None,
        trust_backup: bool = False,
        on_warning: Callable[[str], object] | None = None,
    ) -> None:
        require_queue(queue)
        if not batch >= 1 or not batch_bytes >= 1:
            raise ValueError(f"batch ({batch}) and batch_bytes ({batch_bytes}) must be at least 1")
        if name is not None and not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name):
            # Do not quote a misplaced URL or connection string, which may contain a password.
            shown = "that looks like a URL" if re.search("[:=@]", name) else repr(name)
            raise ValueError(f"invalid name {shown}; use up to 64 letters, digits, _ and -")
        self._choice = Choice(acked, lambda text: self._warn(f"{self._sink.name}: {text}"))
        decodes = queue._encode is not None and not is_encrypted(queue.options.codec)
        if decodes and self._needs_bytes:
            raise ValueError(
                f"{queue.path}: only bytes can be forwarded; open the queue with raw=True"
            )
        self._queue = queue
        self._sink = adapt(sink)
        self._pacer = Pacer(self._sink)
        self._heartbeat: Callable[[], object] = lambda: None
        self._name = name
        self._batch = batch
        self._batch_bytes = batch_bytes
        self._linger = linger
        self._retry_timeout = retry_timeout
        self._wait = wait
        self._strict = strict
        self._trust_backup = trust_backup
        self._warn = on_warning or (lambda text: log.warn("%s", text))
        self._offsets = Offsets(queue)
        self._records = Records(self._offsets)
        if queue._encode is not None:
            self._records = DecryptedRecords(self._offsets, queue)
        self._backoff = Backoff()
        # Postpones SIGTERM until the current batch is acked. See `BaseSink._finishes_writes`.
        self._deferral = Deferral()
        # Whether any connection has succeeded. Unless `retry_timeout` is set, an unavailable sink
        # is retried only once this is true.
        self._reached = False
        self._connected = False  # Whether the current run has connected at least once.
        # The sink's progress counter for long checks, as of the last failure. If the counter has
        # changed by the next failure, `retry_timeout` starts again.
        self._check_progress = 0
        self._failing_since: float | None = None
        self._last_error = ""
        self._rejection = ""  # Why the sink last rejected an item permanently.
        self._writes_failing = False  # The sink accepts connections, but writes fail.

    def run(
        self,
        *,
        once: bool = False,
        heartbeat: Callable[[], object] = lambda: None,
        interval: float = math.inf,
    ) -> None:
        """Take the consumer role and forward items until the queue is sealed and drained.

        The call can be interrupted at any point, for example by KeyboardInterrupt. The next run
        resumes after the sink's last record. Before it returns, the call verifies that the sink is
        still safe and has every confirmed record.

        Args:
            once: Return as soon as no item is ready.
            heartbeat: A function that is called between batches, between retries and while idle.
            interval: The maximum number of seconds between heartbeats while idle or waiting to
                retry. Values below 0.01 are rounded up.

        Raises:
            ConsumerBusy: The queue already has a consumer.
            SinkUnavailable: The sink was unavailable for longer than `retry_timeout`, or the first
                connection failed and `retry_timeout` is None.
            SinkRefused: The sink is misconfigured or does not match this queue, or it has rejected
                an item of a dead-letter queue.
            SinkLost: `strict` is set, and the sink has lost records that cannot be resent.
            Full, NoSpace: `once` is set, and all other items have been sent, but there is no space
                to move a delayed item that is due or to dead-letter a rejected item.
            Poisoned: The queue is poisoned, and all deliverable items have been sent.
        """
        interval = polling_interval(interval)
        self._heartbeat, self._verified = heartbeat, False
        self._failing_since, self._last_error = None, ""
        self._backoff.reset()
        with forwarder_consumer(self._queue, self._wait, self._sink._min_retain_s) as consumer:
            file = self._open_state()
            sequencer = Sequencer(
                consumer, self._offsets, self._warn, lambda offset: reconciler.is_stored(offset)
            )
            sequencer.rejected_up_to = file.state.rejected
            feed = Feed(consumer, sequencer, self._records, self._batch, self._batch_bytes)
            self._sink.prefetch = feed.prefetch
            if self._sink._syncs_receipt and self._queue.options.durability != "none":
                feed.before_ack = file.sync
            dead_before = self._queue._counter_stats().dead_items - self.dead
            reported = self._connected = False
            try:
                if file.state.unreported:
                    self.lost_is_exact = False
                    items = count(file.state.unreported, "item", "were")
                    self._warn(
                        f"{self._sink.name}: the previous run failed or was killed after it found "
                        f"that up to {items} lost"
                    )
                if events := file.unreported_events():
                    self._warn(
                        f"{self._queue.path}: corrupt items were skipped {count(events, 'time')} "
                        "before this run, so those items were not written"
                    )
                try:
                    with closing(self._sink):
                        reconciler: Reconciler = self._reconciler(file)
                        reconciler.prober.limit = self._connecting
                        self._forward(feed, reconciler, file, once, interval)
                        self._report_replication_lag()
                    self._verified = True
                except self._reported_after:
                    if self._connected:
                        # The interrupt may have left the `StateFile` object half updated, so read
                        # the file again.
                        counted = file.state.sent
                        file.close()
                        file = self._open_state()
                        self._check_before_stopping(file)
                        # Count the records of the interrupted write that the sink has stored.
                        self.sent += max(0, file.state.sent - counted)
                    raise
                finally:
                    self._before_reporting()
                reported = True
            except BaseException as error:
                reported = isinstance(error, (SinkLost, *self._reported_after))
                raise
            finally:
                self.lost = self._reported_lost + file.state.unreported
                self.missing = file.state.missing
                with suppress(MpqueueError):
                    self.loss_events = self._reported_events + file.unreported_events()
                if reported:
                    self._reported_lost, self._reported_events = self.lost, self.loss_events
                file.close(reported=reported)
                feed.release()
                # Take the count from the queue, to include the items that the queue itself
                # dead-lettered for exceeding max_attempts.
                with suppress(MpqueueError):
                    self.dead = self._queue._counter_stats().dead_items - dead_before
                if self.missing:
                    how = " without --strict" if self._strict else ""
                    self._warn(
                        f"{self._sink.name}: up to {count(self.missing, 'acked item')} may be "
                        f"missing; the next run{how} writes them again or counts them as lost"
                    )
                else:
                    # Some sinks make the queue keep acked items for `_min_retain_s` seconds. Cancel
                    # that minimum now, so that the consumer frees those items when it closes. They
                    # would otherwise keep using space, because producers cannot free them.
                    with suppress(MpqueueError):
                        self._queue._retain_at_least(0)

    def check(self) -> Offset | None:
        """Connect to the sink and verify that it matches the queue, without sending or acking.

        The consumer role is held during the call. The call sets `missing`, and includes in `lost`
        any loss that a failed run did not report. Connecting can change the sink: it may create the
        tables or the stream, and registers the queue in PostgreSQL.

        Returns:
            The offset of the sink's last record from this queue or from the queue that it was
            restored from, or None if the sink has none.

        Raises:
            ConsumerBusy: The queue already has a consumer.
            SinkUnavailable: The sink cannot be reached.
            SinkRefused: The sink is misconfigured or does not match this queue.
            ValueError: `acked` was given. It is not allowed here, because a sink acts on it as soon
                as the sink is opened, and so could reset its offset during the check.
        """
        if (acked := self._choice.value) is not None:
            raise ValueError(f"check() cannot apply acked={acked!r}; omit it or call run()")
        min_retain_s = self._sink._min_retain_s
        with forwarder_consumer(self._queue, self._wait, min_retain_s), closing(self._sink):
            with closing(StateFile(self._queue)) as file, _checking(self._sink):
                reconciler = self._reconciler(file)
                found, self.missing = reconciler.check(renew=False)
                self._unverified = tuple(reconciler.prober.unverified)
                self._has_sent = bool(file.state.sent)
                self.lost = self._reported_lost + file.state.unreported
            self._restored, self._lag = found.restored, self._await_replicas(nullcontext)
            inherited = found.bases and found.bases[-1].uuid
            return found.last or (offset_of(found.position) if inherited else None)

    def _verify(self, reconciler: Reconciler) -> None:
        started = time.time_ns()
        reconciler.verify()
        self._allow_expiry(reconciler, started)

    def _allow_expiry(self, reconciler: Reconciler, checked_ns: int) -> None:
        """Let acked items expire if their `retain` period ended before the time `checked_ns`.

        `checked_ns` is the `time.time_ns()` at which the latest successful check of the sink began.
        """
        if reconciler.resent_ns > (now := time.time_ns()):  # The clock was set back.
            reconciler.note_resend(now)
        # Let nothing expire for a full `retain` period after a resend, because the resent items may
        # not have reached the broker's replicas yet.
        ended = checked_ns - reconciler.resent_ns >= self._queue.options.retain * 1e9
        self._queue._limit_retention(checked_ns if ended else NEVER_CHECKED_NS)

    def _check_before_stopping(self, file: StateFile) -> None:
        """Check the sink once, within a time limit, and save the number of records that it lacks.

        If the shutdown interrupted a write, mark the records that reached the sink as confirmed.
        Nothing is resent.
        """
        # Write the state file now, because file.close() marks the losses as reported only if the
        # file has been saved since it was opened.
        file.save(file.state)
        reconciler = self._reconciler(file)
        # Allow more time if many records are unconfirmed, because the sink may have to read them
        # back. The NATS sink does so, and it sends at most 4,096 records per write.
        spans = file.ledger.between(file.ledger.confirmed, file.ledger.end)
        unconfirmed = min(sum(span.records for span in spans), self._batch, 4096)
        allowed_s = self._stop_timeout_s * max(1, unconfirmed / 512)
        # The check opens a new connection, which takes dozens of round trips.
        deadline = time.monotonic() + max(allowed_s, min(3 * self._connect_s, _STOP_MAX_S))
        reconciler.prober.limit = lambda: self._interrupt_at(deadline)
        try:
            with closing(self._sink):
                reconciler.confirm_interrupted(reconciler.check(renew=True)[0])
                self._report_replication_lag(reconciler.prober.limit)
            self._verified = True
        except (SinkUnavailable, LoginFailed) as error:
            if isinstance(error, SinkChanged):
                reconciler.save_missing(position_of(error._kept))
            self._warn(f"{self._sink.name}: the final check failed: {error}")

    def _await_replicas(self, limit: _Limit) -> str:
        """Wait for the replicas to catch up. Return "", or the reason why one may be behind."""
        if not self._sink._rollback_risk:
            return ""
        try:
            with limit():
                return self._sink._await_replicas(_REPLICA_WAIT_S)
        except SinkError as error:
            return f"the replicas could not be checked ({error})"

    def _report_replication_lag(self, limit: _Limit = nullcontext) -> None:
        if lag := self._await_replicas(limit):
            self._warn(
                f"{self._sink.name}: the newest items may not survive a failover, because {lag}; "
                "after a failover, run the forwarder again"
            )

    def _open_state(self) -> StateFile:
        return StateFile(self._queue)

    def _reconciler(self, file: StateFile) -> Reconciler:
        run = Run(
            self._queue,
            self._offsets,
            self._sink,
            file,
            name=self._name,
            strict=self._strict,
            acked=self._use_choice,
            on_choice=self._choice.record_use,
            on_removed=self._report_removed,
            trust_backup=self._trust_backup,
            warn=self._warn,
            heartbeat=lambda: self._heartbeat(),
            count_all=lambda records: sum(map(len, self._in_batches(records))),
        )
        return Reconciler(run)

    def _report_removed(self, records: int) -> None:
        # Warn only once, because a capped stream can lose records at every check.
        if not self._removed:
            self._warn(
                f"{self._sink.name}: up to {count(records, 'item', 'were')} removed before any "
                "reader acknowledged them. This and later removals are counted as lost, and "
                "forwarding continues because of --allow-weak; add --strict to stop instead"
            )
        self._removed += records
        self.lost += records
        self.lost_is_exact = False

    def _use_choice(self) -> str | None:
        return self._choice.value

    def _forward(
        self, feed: Feed, reconciler: Reconciler, file: StateFile, once: bool, interval: float
    ) -> None:
        impatient, final_resends = once and self._retry_timeout is None, 0
        while True:
            try:
                with reconciler.saving_evidence():
                    self._connect(reconciler, file)
                    feed.sequencer.resume_after(offset_of(file.ledger.sink), file.state.passed)
                    recent_until = time.monotonic() + _IDLE_CHECK_S
                    with suppress(Sealed):
                        try:
                            self._pump(feed, reconciler, once, interval)
                        except Exception:
                            # Save the state file and ack the confirmed items. Do not do so after
                            # KeyboardInterrupt or SystemExit, which can leave the `StateFile`
                            # object half updated.
                            self._save_and_ack(feed, reconciler)
                            raise
                        finally:
                            self._deferral.end()
                        # If the connection is only a few seconds old, use it for the final check.
                        # Reconnecting would take a large share of such a short run.
                        if time.monotonic() < recent_until:
                            with suppress(SinkUnavailable):
                                self._verify(reconciler)
                                return
                    # Reconnect for the final check, because the old connection may lead to a server
                    # that is no longer the broker's leader.
                    resent = self.resent
                    self._connect(reconciler, file)
                    if self.resent > resent:
                        final_resends += 1
                        self._verify(reconciler)
                return
            except SinkUnavailable as error:
                if isinstance(error, SinkChanged) and reconciler.has_connected:
                    with reconciler.saving_evidence():
                        reconciler.save_missing(position_of(error._kept) or None)
                feed.release()
                # Keep a file sink open, so that it notices if an operator deletes the file.
                if not self._sink._is_file:
                    self._sink.close()
                if final_resends == _FINAL_RESENDS_MAX or (impatient and self._sink._never_works):
                    raise
                self._pause(error, interval)
                self._heartbeat()

    def _pump(self, feed: Feed, reconciler: Reconciler, once: bool, interval: float) -> None:
        timeout = 0 if once else min(interval, _IDLE_CHECK_S)
        checked_at, busy_check_s, wait = time.monotonic(), _BUSY_CHECK_S, timeout
        took = 0.0
        while True:
            if self._deferral.pending or not feed.unacked:
                self._save_and_ack(feed, reconciler)
                self._deferral.end()
            self._heartbeat()
            until_check = max(0.001, checked_at + _IDLE_CHECK_S - time.monotonic())
            try:
                batch = feed.take(0 if once else self._linger, min(wait, until_check))
            except Corrupt as error:  # The consumer has skipped the corrupt data.
                self.loss_events += 1
                self._warn(str(error))
                continue
            now = time.monotonic()
            if now - checked_at >= (_IDLE_CHECK_S if batch is None else busy_check_s):
                self._verify(reconciler)
                checked_at = time.monotonic()
                # Run slow checks less often, to leave time for sending. Base the interval on the
                # faster of the last two checks. A single slow check may be the sign of a failover,
                # so it must not delay the next check.
                before, took = took, checked_at - now
                busy_check_s = max(_BUSY_CHECK_S, min(before, took) / _BUSY_CHECK_SHARE)
                if batch is None:
                    self._note_success("available again")
            if batch is not None:
                reconciler.verify_bases()
                reconciler.verify_new_offsets(batch)
                self._deferral.is_active = self._sink._finishes_writes
                self._deliver(feed, reconciler, batch)
                # If no batch follows, wake soon to sync the state file.
                wait = min(timeout, SYNC_S)
                continue
            # Stop if a failed flush has poisoned the queue. Recovering the queue requires every
            # handle, including this one, to be closed.
            if self._queue._counter_stats().poisoned:
                self._queue.flush()  # Raises Poisoned with the reason.
            if once and not feed.sequencer.await_postponed():
                return
            reconciler.sync()
            wait = timeout

    def _pause(self, error: SinkUnavailable, interval: float) -> None:
        now = time.monotonic()
        progress = self._sink._check_progress
        if self._failing_since is None or progress != self._check_progress:
            self._failing_since, self._check_progress = now, progress
        if (timeout := self._retry_timeout) is None:
            timeout = math.inf if self._reached else 0
        if (remaining := self._failing_since + timeout - now) <= 0:
            raise error
        if str(error) != self._last_error:
            self._last_error = str(error)
            self._warn(f"{self._sink.name}: {str(error).removesuffix('.')}; retrying")
        # While sleeping, send heartbeats twice as often as `interval` requires. That leaves time
        # for the next connection attempt, during which no heartbeat is sent.
        delay, step = min(self._backoff.next(), remaining), interval / 2
        while 0 < step < delay:
            time.sleep(step)
            self._heartbeat()
            delay -= step
        time.sleep(delay)

    def _note_success(self, what: str) -> None:
        """Report `what` if the sink had been failing, and restart the backoff."""
        self._writes_failing = False
        if self._failing_since is not None:
            self._warn(f"{self._sink.name}: {what}")
            self._failing_since = None
            self._last_error = ""
            self._backoff.reset()

    # ---- Sending a batch

    def _deliver(self, feed: Feed, reconciler: Reconciler, batch: Batch) -> None:
        items, records = batch
        if done := reconciler.count_stored(records):
            self.skipped += done
            feed.consumer.ack_many(items[:done])
        while done < len(items):
            if accepted := self._write(reconciler, records[done:] if done else records, feed):
                self.sent += accepted - self._sink._already_stored
                self.skipped += self._sink._already_stored
                feed.unacked += items[done : done + accepted]
                done += accepted
                # If this batch is complete and the next one is already reserved, do not save yet.
                # The state file is saved when the next batch is added to the ledger, and that save
                # includes the confirmation of this batch.
                if done < len(items) or not feed.has_next:
                    self._save_and_ack(feed, reconciler)
            else:
                self._save_and_ack(feed, reconciler)
                reconciler.withdraw(records[done].offset)
                self._reject(feed, reconciler, items[done])
                done += 1

    def _save_and_ack(self, feed: Feed, reconciler: Reconciler) -> None:
        if feed.unacked:
            reconciler.save()
            feed.ack()

    def _reject(self, feed: Feed, reconciler: Reconciler, item: Item[Any]) -> None:
        if is_dead_letter_queue(path := os.path.realpath(self._queue.path)):
            arguments = f"{shlex.quote(os.path.dirname(path))} d{item.seq}"
            raise SinkRefused(
                f"item {item.seq} was rejected, and cannot be dead-lettered because {path} is "
                "itself a dead-letter queue. This item and the later ones stay queued. Make the "
                f"sink accept the item, or remove it with `mpqueue dead drop {arguments}` or "
                f"`mpqueue dead retry {arguments}`"
            )
        if feed.sequencer.reject(item, self._rejection):
            self.dead += 1
        else:
            feed.consumer.checkpoint()
            reconciler.note_rejected(item.seq)

    def _write(
        self, reconciler: Reconciler, records: Sequence[Record], feed: Feed | None = None
    ) -> int:
        """Write records to the sink, and return the number that it accepted.

        Return 0 if the first record cannot be decrypted, or if the sink rejects it permanently.

        The sink's confirmation must be saved in the state file before the items are acked:

        - For a normal write, pass `feed`. This call acks the items of the previous write, and
          leaves it to the caller to save the confirmation of `records`.
        - For a resend, omit `feed`. This call then saves the confirmation itself.
        """
        # Send a heartbeat before each part of a divided batch, because all parts together can take
        # much longer than the timeout of one write.
        if self._pacer.is_limiting:
            self._heartbeat()
        before = reconciler.extent
        try:
            if isinstance(self._records, DecryptedRecords) and Undecryptable in map(type, records):
                records = list(takewhile(lambda each: type(each) is Record, records)) or records[:1]
            records = self._sink._next_batch(records)
            with self._offering(reconciler, records, feed):
                if isinstance(records[0], Undecryptable):
                    raise RecordRefused("the body cannot be decrypted")
                accepted = self._pacer.write(records)
            if accepted < 1:
                raise SinkUnavailable("the sink accepted no items")
        except RecordRefused as error:
            self._rejection = str(error)
            self._warn(f"{self._sink.name}: item {records[0].offset[1]}: {error}")
            return 0
        except SinkUnavailable as error:
            if isinstance(error, WriteConflict):
                # Remove the batch from the ledger. If another writer has moved the sink offset into
                # the batch's range, the batch would otherwise appear to have been stored.
                reconciler.withdraw_batch(*before)
            self._writes_failing = True
            raise
        reconciler.confirm(records[accepted - 1].offset, save=feed is None)
        self._note_success("writing resumed")
        return accepted

    @contextmanager
    def _offering(
        self, reconciler: Reconciler, records: Sequence[Record], feed: Feed | None
    ) -> Iterator[None]:
        """Add the records to the ledger before the `with` block can store them in the sink.

        The records are normally added before the block runs. To save time, they are instead added
        during the write, just before the sink commits, if the sink supports that and the records
        directly follow the sink's last record.

        Unless `feed` is None, the items of the previous write can be acked as soon as the records
        have been added.
        """

        def offer() -> None:
            reconciler.offer(records)
            if feed is not None:
                feed.ack(may_postpone=True)

        if feed is not None and reconciler.needs_acks(records):
            self._save_and_ack(feed, reconciler)
        # Read `_calls_before_commit` from the class, so that it is false for a proxy that wraps a
        # sink. A proxy may forward attribute reads but not assignments. The real sink would then
        # never get the `_before_commit` callback, and the batch would not be added to the ledger.
        overlaps = getattr(type(self._sink), "_calls_before_commit", False)
        if not (overlaps and reconciler.is_continuation(records)):
            offer()
            yield
            return
        self._sink._before_commit = cache(offer)
        try:
            yield
        finally:
            self._sink._before_commit = list

    # ---- Connecting

    def _connect(self, reconciler: Reconciler, file: StateFile) -> None:
        """Connect, and resend the confirmed records that the sink has lost.

        Records that cannot be resent are counted in `lost`, or raise SinkLost if `strict` is set.
        """
        resent, unreported = self.resent, file.state.unreported - self._removed
        started, began = time.time_ns(), time.monotonic()
        try:
            with self._choice.connecting():
                reconciler.connect()
            self._reached = self._connected = True
            self._connect_s = time.monotonic() - began
            if not self._writes_failing:
                self._note_success("available again")
            for batch in self._in_batches(self._missing(reconciler)):
                self._resend(reconciler, batch)
            reconciler.write_off()
            self._allow_expiry(reconciler, started)
        finally:
            self.lost = self._reported_lost + file.state.unreported
            if (lost := file.state.unreported - self._removed - unreported) > 0:
                reconciler.report_loss(lost)
            self.lost_is_exact &= reconciler.report.total_exact
            if self.resent > resent:
                self._report_resent(reconciler, self.resent - resent)

    def _resend(self, reconciler: Reconciler, batch: list[Record]) -> None:
        while batch:
            # A resend restarts the `retain` period of the acked items, so save its time. Do so
            # before writing, because the sink may store the records even if the write reports a
            # failure.
            reconciler.note_resend(time.time_ns())
            if accepted := self._write(reconciler, batch):
                self.resent += accepted - self._sink._already_stored
            else:
                reconciler.note_rejected_resend()
            batch = batch[max(1, accepted) :]

    def _report_resent(self, reconciler: Reconciler, resent: int) -> None:
        reconciler.report_resent(resent)

    def _missing(self, reconciler: Reconciler) -> Iterable[Record]:
        return reconciler.missing_records()

    def _in_batches(self, records: Iterable[Record]) -> Iterable[list[Record]]:
        """Yield batches of records, and send a heartbeat between them."""
        for number, batch in enumerate(batches(records, self._batch, self._batch_bytes)):
            if number:
                self._heartbeat()
            yield batch


@contextmanager
def _checking(sink: BaseSink) -> Iterator[None]:
    """During the block, tell the sink that it is opened for a check and not for sending."""
    sink._checking = True
    try:
        yield
    finally:
        sink._checking = False
