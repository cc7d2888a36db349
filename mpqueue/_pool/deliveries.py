"""Reserve items for a supervisor, and settle them by the outcome of their jobs.

The queue stores attempt counts and retry delays, so they survive a crash of the supervisor. A
delivery counts as an attempt only after begin(), so an item that is reserved but whose job never
starts does not use up an attempt.

The deliveries have no leases. The supervisor enforces its own timeout, and a lease could expire on
a healthy job while the supervisor is suspended or overloaded.

The supervisor passes its limit on attempts to the queue, so the limit also applies after a crash.
If a supervisor dies while several jobs run, it is unknown which job was the cause. If the item of
such a job has no attempts left, it is therefore retried once more, with no other item in flight.
The item is dead-lettered only if that retry also fails or kills the supervisor.
"""

import contextlib
import errno
import os
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from mpqueue._core.consumer import Consumer, Item
from mpqueue._model.options import from_native
from mpqueue._pool.capture import JobOutput
from mpqueue._pool.monitor import Monitor, OutputRelay
from mpqueue._pool.policy import ATTEMPTS, Policy
from mpqueue._pool.summary import Summary
from mpqueue._util.descriptors import peer_closed
from mpqueue._util.display import human_time, item_name
from mpqueue._util.plural import count
from mpqueue._util.queue_files import is_dead_letter_queue
from mpqueue.exceptions import Corrupt, Full, MpqueueError, NoSpace, Sealed

Items = Sequence[Item[Any]]

# The seconds to wait before trying again to dead-letter an item if there was no space for it.
# postpone() also uses this delay if all of an item's remaining backoff delays are 0.
POSTPONE_S = 1.0
_MIN_BACKOFF_S = 0.001
_IDLE_REJECTS_MAX = 5
_REJECTS_PER_S = 100
_REJECT_DELAY_MAX_S = 30.0


def describe(items: Items) -> str:
    """Return the text that identifies one item, or a series of items, in a message."""
    first = item_name(items[0].id)
    if len(items) == 1:
        return f"item {first}"
    return f"{count(len(items), 'item')} ({first} to {item_name(items[-1].id)})"


class Deliveries:
    """Reserves and settles items on behalf of a supervisor.

    A queue or I/O error in a reserve, ack, nack or dead-lettering is passed to `stop` instead of
    being raised. Corruption is reported, but does not stop the run. When a sealed queue is drained,
    `stop(None)` is called.
    """

    def __init__(
        self,
        consumer: Consumer[Any],
        policy: Policy,
        monitor: Monitor,
        output: OutputRelay,
        summary: Summary,
        stop: Callable[[Exception | None], object],
    ) -> None:
        self.consumer = consumer
        self._policy = policy
        self._monitor = monitor
        self._summary = summary
        self._stop = stop
        self._output = output
        self._stored_options = consumer.queue._options()
        self._options = from_native(self._stored_options)
        # The dead-letter reason of each rejected item that could not be moved for lack of space, by
        # item ID.
        self._rejected: dict[str, str] = {}
        # The number of consecutive failures to dead-letter an item while no other job could run.
        self._idle_rejects = 0
        self._dead_before = consumer.queue._counter_stats().dead_items
        # Whether the queue being consumed is itself a dead-letter queue. Its items cannot be
        # dead-lettered again, so one that is rejected or runs out of attempts is left in the queue.
        self._in_place = is_dead_letter_queue(os.path.realpath(consumer.queue.path))
        self._undelivered = 0  # The number of items released because their output was lost.
        # If the queue being consumed is a dead-letter queue, the number of its items that were
        # rejected or ran out of attempts in this run. They stay in flight until close().
        self.left_in_place = 0

    def close(self) -> None:
        """Update the summary's dead-letter count, make the acks durable and close the consumer.

        Items whose output has not been delivered are released and reported.
        """
        self._release_undelivered(self._output.abandon())
        if self._undelivered:
            self._monitor.report(
                f"{count(self._undelivered, 'item', 'were')} processed but not acked, because the "
                "output could not be delivered to stdout; the next run repeats that work"
            )
        with contextlib.suppress(MpqueueError):
            if self._summary.dead_lettered > self._moved():
                # The queue has moved fewer items to the dead-letter queue than the supervisor asked
                # it to. A checkpoint retries the failed moves.
                self.consumer.checkpoint()
        with contextlib.suppress(MpqueueError):
            # Replace the supervisor's count of dead letters with the queue's. The queue's count
            # includes the items that the queue dead-lettered on its own, and omits those that could
            # not be moved.
            self._summary.dead_lettered = self._moved()
        self.consumer.close()

    def _moved(self) -> int:
        return (
            self.consumer.queue._counter_stats().dead_items - self._dead_before + self.left_in_place
        )

    @property
    def max_attempts(self) -> int:
        """The number of attempts after which an item is dead-lettered.

        It is the lower of the queue's and the supervisor's limits, or ATTEMPTS if neither is set.
        """
        limits = (self._options.max_attempts, self._policy.max_attempts)
        return min((limit for limit in limits if limit is not None), default=ATTEMPTS)

    @property
    def strict_order(self) -> bool:
        """Whether all retry delays are 0, so that a failed item is retried before later items."""
        chosen = self._policy.backoff
        return not any(self._options.backoff if chosen is None else chosen)

    def _load_options(self) -> None:
        # This runs for every batch, so convert the queue's stored options only if they have
        # changed.
        if (stored := self.consumer.queue._options()) != self._stored_options:
            self._stored_options, self._options = stored, from_native(stored)
        self.consumer._supervise(0 if self._in_place else self.max_attempts)

    def has_attempts_left(self, item: Item[Any]) -> bool:
        """Return whether `item` has attempts left, after reloading the queue's `max_attempts`.

        The queue's options can change while a job is running.
        """
        with self._handling_errors():
            self._load_options()
        return item.attempts < self.max_attempts

    def reserve(self, limit: int, max_bytes: int) -> list[Item[Any]] | None:
        """Reserve and return up to `limit` items to run.

        Items for which reject() found no space earlier are not returned. This method tries again to
        dead-letter them. If there is no item to run, the result is one of the following:

        - None: The caller must wait for an event. No item was ready, or there is still no space to
          dead-letter any of the reserved items.
        - An empty list: More items may be ready. The reserve failed, or this call only
          dead-lettered items.
        """
        items = []
        with self._handling_errors():
            self._load_options()
            items = self.consumer.reserve_many(limit, max_bytes=max_bytes, timeout=0)
            if not items:
                self._stop_if_sealed()
                return None
        if not self._rejected:
            return items
        rejected = [item for item in items if item.id in self._rejected]
        for item in rejected:
            self.reject(item, self._rejected[item.id], None)
        # If there is still no space to dead-letter any of these items, report that nothing is
        # ready. The caller would otherwise keep reserving such items without handling other events.
        # If more items are ready, the consumer's descriptor soon wakes the supervisor.
        if items and all(item.id in self._rejected for item in items):
            return None
        return [item for item in items if item not in rejected]

    def _stop_if_sealed(self) -> None:
        """When consuming a sealed dead-letter queue, end the run once every item has been tried.

        Dead letters that fail again stay in the queue, so the queue never becomes empty.
        """
        queue = self.consumer.queue
        if (
            self.left_in_place
            and queue._counter_stats().sealed
            and len(queue) <= self.left_in_place
        ):
            self._stop(None)

    def is_empty(self) -> bool:
        """Return whether no delayed item remains. Call this only after finding no ready item.

        If the only remaining items are ones that the queue could not dead-letter, stop the run with
        an error and return True. To find that out, this method may call `Consumer.checkpoint()`,
        whose errors propagate.
        """
        queue = self.consumer.queue
        with contextlib.suppress(Sealed):
            if self.consumer.next_delay() is not None:
                return False
            # The consumer knows of no delayed item, but `delayed_items` can still be nonzero. That
            # statistic also counts two other kinds of items: those that are waiting to be
            # dead-lettered, and delayed items that the consumer cannot see until they are flushed.
            # A checkpoint deals with both, because it flushes the queue, reclaims the space of
            # acked items, and tries the dead-lettering again.
            if stuck := queue.stats().delayed_items:
                self.consumer.checkpoint()
                if self.consumer.next_delay() is not None:
                    return False
                if stuck := min(stuck, queue.stats().delayed_items):
                    text = (
                        f"{queue.path}: cannot dead-letter {count(stuck, 'item')} that reached "
                        "max_attempts, probably because the dead-letter queue or the disk is full; "
                        "run `mpqueue doctor`, fix the cause and run this command again"
                    )
                    self._stop(Full(text))
        return True

    def begin(self, items: Items) -> None:
        """Count an attempt for items whose job is starting or running. This is idempotent."""
        with self._handling_errors():
            for item in items:
                item._count_attempt()

    def ack(self, items: Items, outputs: Sequence[JobOutput] = ()) -> None:
        """Ack the items of successful jobs, once any stdout collected from them has been delivered.

        If there are no `outputs`, ack now. Otherwise, start to write them and return without
        waiting. ack_after_output() then acks the items.
        """
        if outputs:
            self._output.submit(items, outputs)
        else:
            self._ack(items)

    def ack_after_output(self, signaled: bool) -> bool:
        """Ack the items of each job whose output has been delivered to stdout.

        Return True if other output is still waiting to be delivered. If the output cannot be
        delivered, release the unsettled items and stop the supervisor instead of raising.

        `signaled` is true if a shutdown was requested. In that case, the program that reads stdout
        gets only a limited time to read the rest. If that program has exited, the broken pipe is
        not reported as an error, and no job is charged with a failed attempt.
        """
        try:
            while self._output.pending and (items := self._output.take(signaled)):
                self._ack(items)
        except Exception as error:
            if isinstance(error, BrokenPipeError) and not signaled:
                self._fail_suspects(self._output.suspects())
            self._release_undelivered([item for item in self._output.abandon() if not item.settled])
            # After a signal, the exit status must report the signal rather than the broken pipe.
            self._stop(None if signaled and isinstance(error, BrokenPipeError) else error)
        return self._output.pending

    def _fail_suspects(self, items: Items) -> None:
        """Record a failure after the next command in the shell pipeline has rejected some output.

        `items` belong to the jobs that may have written that output. If there are several, it is
        unknown which one is at fault. The items that have attempts left are then nacked, and no
        item is dead-lettered.
        """
        cause = "the next command in the pipeline rejected the output"
        if len(items) == 1:
            self.fail(items[0], cause, cause)
        elif items:
            self._summary.failed += 1
            self._monitor.report(f"{describe(items)}: {cause}")
            with self._handling_errors():
                for item in items:
                    if self.has_attempts_left(item):
                        self.begin([item])
                        item.nack(0, reason=cause)

    def _ack(self, items: Items) -> None:
        with self._handling_errors():
            try:
                # Flush the jobs' output to disk before the ack, or a power cut could lose the
                # output of acked items.
                if self._options.durability != "none":
                    self._output.sync()
            except OSError:
                self._release_undelivered(items)
                raise
            self.consumer.ack_many(items)
            self._summary.done += len(items)

    def _release_undelivered(self, items: Items) -> None:
        """Release the items of successful jobs whose output did not reach its destination."""
        self._undelivered += len(items)
        self.release(items)

    def release(self, items: Items) -> None:
        """Return items to the queue without counting an attempt."""
        for item in items:
            item._unreserve()

    def postpone(self, items: Items, delay: float | None, cause: str | None) -> None:
        """Retry items later without counting an attempt.

        `delay` is in seconds. If it is None, the delay is taken from the backoff. `cause` is a
        message to report to the monitor, or None.
        """
        if delay is None:
            # Use the first nonzero delay of the remaining backoff. Postponing counts no attempt, so
            # the item would get the same delay every time, and a delay of 0 would retry it in a
            # busy loop.
            delay = next(filter(None, self._delays(items[0])), POSTPONE_S)
            delay = max(delay, _MIN_BACKOFF_S)
        if cause is not None:
            self._monitor.report(f"{describe(items)}: {cause}; {_retrying(delay)}")
        self.begin(items)
        for item in items:
            item._unreserve(delay)

    def fail(self, item: Item[Any], cause: str, reason: str, details: str = "") -> None:
        """Retry an item whose job failed, or dead-letter it if that was its last attempt.

        The one-line `cause` and the traceback `details` are reported to the monitor. `reason` is
        passed to the nack, and is stored if the item becomes a dead letter.

        If jobs write directly to stdout and the program that reads it has exited, stop the run
        instead, and release the item without counting an attempt.
        """
        # With a broken stdout, every job that prints fails. Stop the run without counting an
        # attempt, because the item is not the cause.
        if not self._output.captures and peer_closed(1):
            self.release([item])
            self._stop(BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE), "stdout"))
            return
        self._summary.failed += 1
        last = not self.has_attempts_left(item)
        limit = self.max_attempts
        cause = f"{cause}, attempt {item.attempts} of {max(limit, item.attempts)}"
        if last and self._in_place:
            self.reject(item, reason, cause, details)
            return
        # After the last attempt, nack without a delay. The queue then dead-letters the item with
        # its failure history.
        jitter = self._options.backoff_jitter * random.random()
        delay = 0.0 if last else self._delays(item)[0] * (1 - jitter)
        outcome = "moving it to the dead-letter queue" if last else _retrying(delay)
        self._monitor.report(f"{describe([item])}: {cause}; {outcome}", details)
        self.begin([item])
        with self._handling_errors():
            item.nack(delay, reason=reason)
            self._summary.dead_lettered += last

    def reject(self, item: Item[Any], reason: str, cause: str | None, details: str = "") -> None:
        """Dead-letter an item, and store `reason` with it.

        Unless `cause` is None, report that one-line message and the traceback `details` to the
        monitor.

        If there is no space for the dead letter, the item returns to the queue with a delay.
        reserve() then tries again without rerunning the job.

        If the dead-letter queue is sealed, release the item and stop the run. If the queue being
        consumed is itself a dead-letter queue, leave the item in it.
        """
        self.begin([item])
        with self._handling_errors():
            try:
                if self._in_place:
                    self.consumer._redrive_skip(item)
                    self.left_in_place += 1
                else:
                    item.dead_letter(reason)
            except Sealed as error:
                # The dead-letter queue is sealed. Unlike a seal of the consumed queue, that is an
                # error.
                self.release([item])
                self._stop(error)
                return
            except (Full, NoSpace) as error:
                self._reject_later(item, reason, error)
                return
            self._rejected.pop(item.id, None)
            self._summary.dead_lettered += 1
            if cause is not None:
                outcome = "it remains a dead letter" if self._in_place else "dead-lettered"
                self._monitor.report(f"{describe([item])}: {cause}; {outcome}", details)

    def _reject_later(self, item: Item[Any], reason: str, error: Exception) -> None:
        """Release an item that could not be dead-lettered for lack of space, to try again later.

        Later acks may free enough space, but a run with `until_empty` must not wait forever. In
        such a run, a repeated failure for the same item raises `error` in either of these cases:

        - All remaining items are waiting to be dead-lettered.
        - Dead-lettering keeps failing while no other item is ready or running.
        """
        if item.id not in self._rejected:
            self._rejected[item.id] = reason
            summary, _, details = reason.partition("\n")
            self._monitor.report(
                f"{describe([item])}: {summary}; cannot dead-letter it yet: {error}", details
            )
        elif self._policy.until_empty:
            stats, rejected = self.consumer.queue.stats(), len(self._rejected)
            # Count the consecutive failures to dead-letter while no other item is ready or running.
            # Ignore delayed items, although some may be jobs that will run later. An item that is
            # waiting for space in the dead-letter queue is delayed too, and the statistics cannot
            # tell the two kinds apart.
            idle = stats.ready_items + stats.reserved_items <= rejected
            self._idle_rejects = self._idle_rejects + 1 if idle else 0
            if stats.depth <= rejected or self._idle_rejects > _IDLE_REJECTS_MAX * rejected:
                self.release([item])
                raise error
        # Use a longer delay if many items are waiting to be dead-lettered, to limit the CPU time
        # that the retries take.
        delay = min(len(self._rejected) / _REJECTS_PER_S, _REJECT_DELAY_MAX_S)
        item._unreserve(max(POSTPONE_S, delay))

    def _delays(self, item: Item[Any]) -> tuple[float, ...]:
        """Return the backoff delays, starting with the one after the item's current attempt."""
        chosen = self._policy.backoff
        backoff = (self._options.backoff if chosen is None else chosen) or (0.0,)
        return backoff[min(item.attempts, len(backoff)) - 1 :]

    @contextlib.contextmanager
    def _handling_errors(self) -> Iterator[None]:
        try:
            yield
        except Sealed:
            self._stop(None)
        except Corrupt as error:  # The consumer has already skipped the corrupt items.
            self._summary.corrupt += 1
            self._monitor.report(str(error))
        except (MpqueueError, OSError) as error:
            self._stop(error)


def _retrying(delay: float) -> str:
    return f"retrying in {human_time(delay)}" if delay else "retrying"
