"""The event loop of `mpqueue exec`.

The worker reserves an item only when it can start a command, and keeps it in flight until the
command exits. The queue stores retry delays and attempt counts, so they survive a worker crash.

The exit status of a failed batch does not identify the failing item. The worker therefore bisects
the batch, and counts a failure only against an item that fails on its own.

The loop runs in one thread. It sleeps until a command exits or writes to stderr, an item or a
signal arrives, or a deadline passes.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import io
import math
import os
import select
import signal
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence

import mpqueue
from mpqueue._util.plural import count
from mpqueue._util.process_reaper import ProcessReaper
from mpqueue.cli.commands.exec.process import Command, base_environment, item_environment
from mpqueue.cli.commands.exec.signals import Signals
from mpqueue.cli.commands.exec.stderr_relay import StderrRelay
from mpqueue.cli.formats import framing
from mpqueue.cli.support import exit_codes, output
from mpqueue.cli.support.sd_notify import Notifier
from mpqueue.cli.support.watchdog import watchdog
from mpqueue.exceptions import CodecError, Corrupt, MpqueueError, Sealed, StaleItem

BATCH_MAX = 1000
BATCH_BYTES = 64 << 20
ATTEMPTS = 5
DELAYS = (1.0, 5.0, 30.0, 300.0)
"""Retry delays in seconds after exit status 75, if no backoff is configured."""

RETRY = (os.EX_TEMPFAIL,)
REJECT = (os.EX_DATAERR, 100)
CANNOT_RUN = (126, 127)
_NOT_STARTED = (errno.ENOENT, errno.EACCES, errno.ENOEXEC, errno.ENOTDIR, errno.EISDIR)
_SLEEP_MAX_S = 86_400  # poll() rejects timeouts of more than about 24 days.


class Worker:
    """Reserves items, runs commands on them, and settles them according to the exit status."""

    def __init__(
        self,
        args: argparse.Namespace,
        queue: mpqueue.Queue,
        consumer: mpqueue.Consumer,
        signals: Signals,
        reaper: ProcessReaper,
        notifier: Notifier,
    ) -> None:
        self._args = args
        self._queue = queue
        self._consumer = consumer
        self._signals = signals
        self._reaper = reaper
        self._notifier = notifier
        self._relay = StderrRelay()
        self._environ = base_environment(queue.path)
        self._running: dict[int, Command] = {}
        self._batches: deque[Sequence[mpqueue.Item]] = deque()  # Reserved, but not yet started.
        self._leases: dict[mpqueue.Item, float] = {}
        self._extend_at = math.inf
        self._grace_ends = math.inf
        self._stopping = False
        self._error: Exception | None = None
        self._corrupt = self._undecodable = False
        self._done = self._failed = self._dead = 0
        self._dead_before = queue.stats().dead_items

    def run(self) -> None:
        """Process items until a termination signal arrives or an error occurs.

        The loop also ends when the queue is empty, if it is sealed or --until-empty was given.
        """
        self._notifier.notify("READY=1")
        while True:
            self._collect()
            self._handle_signals()
            now = time.monotonic()
            self._enforce_deadlines(now)
            self._extend_leases(now)
            self._notifier.heartbeat(self._summary())
            exhausted = self._start_commands()
            if not self._running and (
                self._stopping or (exhausted and self._args.until_empty and self._is_empty())
            ):
                break
            # If no command can start, watching for ready items would spin the loop.
            self._sleep(self._next_deadline(), watch_queue=exhausted)
        self._recount_dead()
        self._relay.report(self._summary())
        while self._relay.pending:  # After a second signal, try only one non-blocking write.
            self._sleep(0.0 if self._signals.repeated else math.inf)
            if self._signals.repeated:
                break

    def _recount_dead(self) -> None:
        """Update the dead-letter count to include items that the queue itself dead-lettered."""
        with contextlib.suppress(MpqueueError):
            self._dead = max(self._dead, self._queue.stats().dead_items - self._dead_before)

    def _is_empty(self) -> bool:
        """Return whether no delayed item remains. Call this only after finding no ready item."""
        try:
            return self._consumer.next_delay() is None
        except Sealed:
            return True

    def _summary(self) -> str:
        return (
            f"{self._done} done, {count(self._failed, 'failed attempt')}, "
            f"{count(self._dead, 'dead letter')}"
        )

    def close(self) -> None:
        """Kill and reap any remaining commands, and release their items."""
        self._cancel()
        for command in self._running.values():
            command.finish()
            for item in command.items:
                item._unreserve()
        self._relay.close()

    def exit_code(self) -> int:
        """Return the exit code, or raise the error that stopped the worker."""
        if self._error is not None:
            raise self._error
        if self._signals.number:
            return 128 + self._signals.number
        if self._corrupt:
            return exit_codes.CORRUPT
        if self._undecodable:
            return exit_codes.UNDECODABLE
        return exit_codes.DEAD_LETTERS if self._dead else exit_codes.OK

    def _next_deadline(self) -> float:
        """Return the monotonic time of the earliest pending deadline."""
        times = [self._extend_at, self._grace_ends, self._notifier.due]
        times += (each.deadline for each in self._running.values() if each.deadline is not None)
        return min(times)

    def _sleep(self, until: float, watch_queue: bool = False) -> None:
        """Wait for an event or the monotonic time `until`, and relay any stderr output."""
        poller = select.poll()
        poller.register(self._signals.descriptor, select.POLLIN)
        callbacks: dict[int, Callable[[], object]] = {self._signals.descriptor: self._signals.read}
        for descriptor, event, callback in self._relay.poll_targets():
            poller.register(descriptor, event)
            callbacks[descriptor] = callback
        if watch_queue:
            poller.register(self._consumer, select.POLLIN)
        timeout = min(max(0.0, until - time.monotonic()), _SLEEP_MAX_S)
        for descriptor, _ in poller.poll(1000 * timeout):
            if descriptor in callbacks:
                callbacks[descriptor]()

    def _handle_signals(self) -> None:
        if self._signals.number and not self._stopping:
            if self._args.grace is not None:
                self._grace_ends = time.monotonic() + self._args.grace
            self._stop()
        if watchdog.stdout_stalled and self._args.grace is None:
            # End the grace period now. The commands write to the same stalled stdout, so they might
            # never finish.
            self._grace_ends = 0.0
        if self._signals.repeated:
            self._cancel()

    def _cancel(self) -> None:
        """Kill the running commands. Their items will be released without counting an attempt."""
        for command in self._running.values():
            if not command.has_exited():
                command.cancelled = True
                command.signal(signal.SIGKILL)

    def _stop(self, error: Exception | None = None) -> None:
        """Stop reserving items and let running commands finish. Only the first error is kept."""
        self._error = self._error or error
        if not self._stopping:
            self._stopping = True
            self._notifier.notify("STOPPING=1")
            while self._batches:
                self._release(self._batches.popleft())
            if self._running and (error is not None or self._signals.number):
                number = count(len(self._running), "command")
                self._relay.report(f"shutting down; waiting for {number}")

    def _enforce_deadlines(self, now: float) -> None:
        """Send SIGTERM to overdue commands, followed by SIGKILL after --kill-after."""
        grace_is_over = self._grace_ends <= now
        if grace_is_over:
            self._grace_ends = math.inf
        for command in self._running.values():
            terminating = command.timed_out or command.cancelled
            timed_out = command.deadline is not None and command.deadline <= now
            if not (timed_out or (grace_is_over and not terminating)) or command.has_exited():
                continue
            command.signal(signal.SIGKILL if terminating else signal.SIGTERM)
            command.deadline = None if terminating else now + self._args.kill_after
            if not terminating:
                command.timed_out, command.cancelled = timed_out, not timed_out

    def _extend_leases(self, now: float) -> None:
        """Renew leases, so that no item is redelivered while its command is running."""
        if now < self._extend_at:
            return
        for item, lease in list(self._leases.items()):
            try:
                item.extend_lease(lease)
            except StaleItem:  # _settling() reports the expired lease later.
                self._leases.pop(item, None)
            except MpqueueError as error:
                self._stop(error)
        self._extend_at = now + min(self._leases.values()) / 3 if self._leases else math.inf

    # ---- starting commands

    def _start_commands(self) -> bool:
        """Start as many commands as allowed. Return True if the queue ran out of ready items."""
        while not self._stopping and len(self._running) < self._args.jobs and not self._relay.full:
            if self._batches:
                self._start(self._batches.popleft())
            elif items := self._reserve():
                self._group(items)
            else:
                return not self._stopping
        return False

    def _reserve(self) -> list[mpqueue.Item]:
        """Reserve the next batch, which is empty if no item is ready or the worker is stopping."""
        while not self._stopping:
            lease = self._queue.options.lease_timeout
            limit = self._args.batch or 1
            try:
                items = self._consumer.reserve_many(limit, max_bytes=BATCH_BYTES, timeout=0)
            except Sealed:
                self._stop()
            except Corrupt as error:
                self._report_corruption(error)
            except MpqueueError as error:
                self._stop(error)
            else:
                if items and lease is not None:
                    self._leases.update(dict.fromkeys(items, lease))
                    self._extend_at = min(self._extend_at, time.monotonic() + lease / 3)
                return items
        return []

    def _group(self, items: list[mpqueue.Item]) -> None:
        """Group reserved items into batches and add the batches to `_batches`.

        An item on its final retry gets its own batch, so that no other item can make it fail. An
        item with no attempts left is dead-lettered.
        """
        limit = self._max_attempts()
        batch = []
        for item in items:
            if item.attempts > limit:  # A previous worker died during the final attempt.
                self._dead_letter(item, "attempts")
            elif 1 < item.attempts == limit:
                self._batches.append([item])
            else:
                batch.append(item)
        if batch:
            self._batches.append(batch)

    def _start(self, items: Sequence[mpqueue.Item]) -> None:
        bodies = {item: body for item in items if (body := self._body(item)) is not None}
        if not bodies:
            return
        items = list(bodies)
        if self._args.batch is None:
            variables = item_environment(items[0])
        else:
            variables = {b"MPQUEUE_COUNT": b"%d" % len(items)}
        stdin = self._input(bodies)
        environ = {**self._environ, **variables}
        try:
            command = Command(self._args.command, self._reaper, items, stdin, environ, self._relay)
        except OSError as error:
            self._could_not_start(items, error)
            return
        if self._args.timeout is not None:
            command.deadline = time.monotonic() + self._args.timeout
        self._running[command.pid] = command

    def _body(self, item: mpqueue.Item) -> bytes | memoryview | None:
        """Return the item's body, or dead-letter the item and return None if it is unusable."""
        try:
            body = item.value
        except CodecError as error:
            self._undecodable = True
            self._relay.report(str(error))
            self._dead_letter(item, "cannot be decoded")
            return None
        separator = framing.SEPARATORS.get(self._args.format or "lines")
        if self._args.batch is not None and separator is not None and separator in bytes(body):
            # The command would read the body as several items.
            reason = f"contains the batch separator {separator.decode()!r}"
            self._relay.report(
                f"{_describe([item])} {reason}; dead-lettered (use --jsonl or --frame u32)"
            )
            self._dead_letter(item, reason)
            return None
        return body

    def _input(self, bodies: Mapping[mpqueue.Item, bytes | memoryview]) -> bytes | memoryview:
        """Return the command's stdin: a single raw body, or the items in the requested format."""
        form = self._args.format
        if form is None and self._args.batch is None:
            return next(iter(bodies.values()))
        written = io.BytesIO()
        for item, body in bodies.items():
            framing.write_item(written, item, bytes(body), form or "lines", self._queue.uuid)
        return written.getbuffer()

    def _could_not_start(self, items: Sequence[mpqueue.Item], error: OSError) -> None:
        if error.errno == errno.E2BIG:  # This item's headers do not fit in the environment.
            self._handle_failure(items, f"cannot be started: {error.strerror}", b"")
            return
        self._release(items)
        text = f"{self._args.command[0]}: {error.strerror}"
        if error.errno in _NOT_STARTED:
            self._stop(exit_codes.UsageError(f"exec: {text}; {_describe_kept(items)}"))
        else:
            self._stop(OSError(error.errno, text))

    # ---- settling

    def _collect(self) -> None:
        """Settle the items of every command that has exited."""
        for command in [each for each in self._running.values() if each.has_exited()]:
            code = command.finish()
            del self._running[command.pid]
            self._settle(command, code)

    def _settle(self, command: Command, code: int) -> None:
        items = command.items
        cause = f"exit status {code}" if code >= 0 else f"killed by {_signal_name(-code)}"
        if command.cancelled:
            self._release(items)
        elif command.timed_out:
            limit = output.human_time(self._args.timeout)
            self._handle_failure(items, f"took longer than {limit}", command.pipe.tail)
        elif code == 0:
            with self._settling(items):
                self._consumer.ack_many(items)
                self._done += len(items)
        elif code in RETRY:
            self._retry(items, self._backoff() or DELAYS, f"{_describe(items)}: {cause}")
        elif code in REJECT and len(items) == 1:
            self._relay.report(f"{_describe(items)}: {cause}; dead-lettered")
            self._dead_letter(items[0], _failure_reason(cause, command.pipe.tail))
        elif code in CANNOT_RUN:
            self._release(items)
            text = f"{self._args.command[0]}: {cause}, which means that it cannot be run"
            self._stop(exit_codes.UsageError(f"exec: {text}; {_describe_kept(items)}"))
        else:
            self._handle_failure(items, cause, command.pipe.tail)

    def _handle_failure(self, items: Sequence[mpqueue.Item], cause: str, tail: bytes) -> None:
        """Handle a failure by bisecting a batch, or by retrying or dead-lettering a single item."""
        self._failed += 1
        if len(items) > 1:
            self._bisect(items, cause)
            return
        (item,) = items
        limit = self._max_attempts()
        text = f"{_describe(items)}: {cause}, attempt {item.attempts} of {limit}"
        failure = _failure_reason(cause, tail)
        if item.attempts < limit:
            self._retry(items, self._backoff(), text, failure)
            return
        self._relay.report(f"{text}; dead-lettered")
        if self._queue.options.max_attempts == limit:
            with self._settling(items):
                # This was the last attempt, so the nack dead-letters the item together with its
                # failure history.
                item.nack(0, reason=failure)
                self._dead += 1
        else:
            self._dead_letter(item, failure)

    def _bisect(self, items: Sequence[mpqueue.Item], cause: str) -> None:
        if self._stopping:
            self._release(items)
            return
        self._relay.report(f"{_describe(items)}: {cause}; retrying each half")
        middle = len(items) // 2
        self._batches.extendleft([items[middle:], items[:middle]])

    def _retry(
        self,
        items: Sequence[mpqueue.Item],
        delays: tuple[float, ...],
        text: str,
        failure: str | None = None,
    ) -> None:
        """Report `text`, and return the items to the queue to be retried after a delay.

        The current attempt counts toward max_attempts only if a `failure` reason is given.
        """
        delay = delays[min(items[0].attempts, len(delays)) - 1] if delays else 0.0
        when = f"retrying in {output.human_time(delay)}" if delay else "retrying"
        self._relay.report(f"{text}; {when}")
        with self._settling(items):
            for item in items:
                if failure is None:
                    item._unreserve(delay)
                else:
                    item.nack(delay, reason=failure)

    def _backoff(self) -> tuple[float, ...]:
        """Return the retry delays from --backoff, falling back to the queue's option."""
        override: tuple[float, ...] | None = self._args.backoff
        return self._queue.options.backoff if override is None else override

    def _release(self, items: Sequence[mpqueue.Item]) -> None:
        for item in items:
            with self._settling([item]):
                item._unreserve()

    def _dead_letter(self, item: mpqueue.Item, reason: str) -> None:
        with self._settling([item]):
            item.dead_letter(reason)
            self._dead += 1

    @contextlib.contextmanager
    def _settling(self, items: Sequence[mpqueue.Item]) -> Iterator[None]:
        """Stop renewing the items' leases, and handle errors from the block that settles them."""
        for item in items:
            self._leases.pop(item, None)
        try:
            yield
        except StaleItem:
            self._relay.report(f"{_describe(items)}: the lease expired, so the result was ignored")
        except Corrupt as error:
            self._report_corruption(error)
        except (MpqueueError, OSError) as error:
            self._stop(error)

    def _report_corruption(self, error: Exception) -> None:
        """Report corruption. The consumer has already skipped the corrupt items."""
        self._corrupt = True
        self._relay.report(str(error))

    def _max_attempts(self) -> int:
        """Return the number of attempts after which an item is dead-lettered."""
        limits = (self._queue.options.max_attempts, self._args.max_attempts)
        return min((limit for limit in limits if limit is not None), default=ATTEMPTS)


def _failure_reason(cause: str, tail: bytes) -> str:
    """Append the end of the command's stderr to a failure reason."""
    text = " ".join(tail.decode("utf-8", "replace").split())
    return f"{cause}: {output.printable(text)}" if text else cause


def _describe(items: Sequence[mpqueue.Item]) -> str:
    first = output.item_name(items[0].id)
    if len(items) == 1:
        return f"item {first}"
    return f"{count(len(items), 'item')}, {first} to {output.item_name(items[-1].id)}"


def _describe_kept(items: Sequence[mpqueue.Item]) -> str:
    return f"{_describe(items)} {'stays' if len(items) == 1 else 'stay'} in the queue"


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:  # Most real-time signals have no name.
        return f"signal {number}"
