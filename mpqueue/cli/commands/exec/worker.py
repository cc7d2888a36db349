"""The worker of `mpqueue exec`: what it has in hand, and what is done with it when.

An item is taken when a command can be started for it, and stays reserved until that has ended. One
that is tried again goes back with its delay: the queue keeps the time, and counts attempts before
anybody sees the item.

A batch that fails does not say which of its items is to blame. So it is run again in halves, down
to the one that fails alone: that one has failed, and nothing has happened to the others.

One thread and one loop, which sleeps until a command ends or speaks, an item comes, a signal does,
or a time is up.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import io
import math
import os
import selectors
import signal
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from mpqueue._util.plural import count as count_of
from mpqueue._util.process_reaper import Guard
from mpqueue.cli.commands.exec.process import Command, about, outside
from mpqueue.cli.commands.exec.signals import Signals
from mpqueue.cli.commands.exec.stderr_relay import Talk
from mpqueue.cli.formats import framing
from mpqueue.cli.support import exit_codes, output
from mpqueue.cli.support.sd_notify import Manager
from mpqueue.cli.support.watchdog import watchdog

if TYPE_CHECKING:
    import mpqueue

BATCH_MAX = 1000
BATCH_BYTES = 64 << 20
ATTEMPTS = 5
DELAYS = (1.0, 5.0, 30.0, 300.0)
"""Of exit status 75 where --backoff says nothing else."""

RETRY = (os.EX_TEMPFAIL,)
REJECT = (os.EX_DATAERR, 100)
CANNOT_RUN = (126, 127)
_NOT_STARTED = (errno.ENOENT, errno.EACCES, errno.ENOEXEC, errno.ENOTDIR, errno.EISDIR)


class Worker:
    """One consumer, and its commands."""

    def __init__(
        self,
        args: argparse.Namespace,
        queue: mpqueue.Queue,
        consumer: mpqueue.Consumer,
        signals: Signals,
        selector: selectors.BaseSelector,
        guard: Guard,
        manager: Manager,
    ) -> None:
        self._args = args
        self._queue = queue
        self._consumer = consumer
        self._signals = signals
        self._selector = selector
        self._guard = guard
        self._manager = manager
        self._talk = Talk(selector)
        self._environ = outside(os.environb, queue.path)
        self._running: dict[int, Command] = {}
        self._parts: deque[Sequence[mpqueue.Item]] = deque()  # of batches, each for one command
        self._leases: dict[mpqueue.Item, float] = {}
        self._extend_at = math.inf
        self._grace_ends = math.inf
        self._stopping = False
        self._listens = False
        self._error: Exception | None = None
        self._damage = self._undecodable = False
        self._done = self._failed = self._dead = 0
        self._dead_before = queue.stats().dead_items
        selector.register(signals.descriptor, selectors.EVENT_READ, signals.hear)

    # ---- the loop

    def work(self) -> None:
        """Until there is nothing left to do, or to be done."""
        self._manager.tell("READY=1")
        while True:
            self._collect()
            self._obey()
            now = time.monotonic()
            self._hurry(now)
            self._extend(now)
            self._manager.live(self._sum())
            nothing = self._take()
            if not self._running and (
                self._stopping or (nothing and self._args.until_empty and self._is_empty())
            ):
                break
            self._sleep(self._next())
        self._listen(False)
        self._recount_dead()
        self._talk.say(self._sum())
        while self._talk.pending:  # after a second signal it is tried once more, without waiting
            self._sleep(0.0 if self._signals.again else math.inf)
            if self._signals.again:
                break

    def _recount_dead(self) -> None:
        """Include the items that the queue dead-lettered by itself, for example after a crash."""
        from mpqueue.exceptions import MpqueueError

        with contextlib.suppress(MpqueueError):
            self._dead = max(self._dead, self._queue.stats().dead_items - self._dead_before)

    def _is_empty(self) -> bool:
        """Nothing is there that waits for its time either."""
        from mpqueue.exceptions import Sealed

        try:
            return self._consumer.next_delay() is None
        except Sealed:
            return True

    def _sum(self) -> str:
        return (
            f"{self._done} done, {count_of(self._failed, 'failed attempt')}, "
            f"{count_of(self._dead, 'dead letter')}"
        )

    def close(self) -> None:
        """No command is left behind, whatever happened."""
        self._cancel()
        for command in self._running.values():
            command.finish()
            for item in command.items:
                item._unreserve()
        self._talk.close()

    def code(self) -> int:
        """The exit code; raises what ended it too early."""
        if self._error is not None:
            raise self._error
        if self._signals.number:
            return 128 + self._signals.number
        if self._damage:
            return exit_codes.CORRUPT
        if self._undecodable:
            return exit_codes.UNDECODABLE
        return exit_codes.DEAD_LETTERS if self._dead else exit_codes.OK

    def _next(self) -> float:
        """When time alone gives something to do, by the monotonic clock."""
        times = [self._extend_at, self._grace_ends, self._manager.due]
        times += (each.deadline for each in self._running.values() if each.deadline is not None)
        return min(times)

    def _sleep(self, until: float) -> None:
        timeout = None if until == math.inf else max(0.0, until - time.monotonic())
        for key, _ in self._selector.select(timeout):
            key.data()

    def _obey(self) -> None:
        if self._signals.number and not self._stopping:
            if self._args.grace is not None:
                self._grace_ends = time.monotonic() + self._args.grace
            self._stop()
        if watchdog.stdout_stalled and self._args.grace is None:
            self._grace_ends = 0.0  # The commands share stdout, so they might never finish.
        if self._signals.again:
            self._cancel()

    def _cancel(self) -> None:
        """Kills what runs; its items are given back as if they had never been taken."""
        for command in self._running.values():
            if not command.ended():
                command.cancelled = True
                command.signal(signal.SIGKILL)

    def _stop(self, error: Exception | None = None) -> None:
        """Takes nothing more; what runs may end. The first error is the one that is told."""
        self._error = self._error or error
        if not self._stopping:
            self._stopping = True
            self._manager.tell("STOPPING=1")
            while self._parts:
                self._refund(self._parts.popleft())
            if self._running and (error is not None or self._signals.number):
                number = count_of(len(self._running), "command")
                self._talk.say(f"takes nothing more, waits for {number}")

    def _hurry(self, now: float) -> None:
        """Ends the commands whose time is up: gently, then not."""
        grace_is_over = self._grace_ends <= now
        if grace_is_over:
            self._grace_ends = math.inf
        for command in self._running.values():
            told = command.late or command.cancelled
            late = command.deadline is not None and command.deadline <= now
            if not (late or (grace_is_over and not told)) or command.ended():
                continue
            command.signal(signal.SIGKILL if told else signal.SIGTERM)
            command.deadline = None if told else now + self._args.kill_after
            if not told:
                command.late, command.cancelled = late, not late

    def _extend(self, now: float) -> None:
        """A lease that ran out would hand an item out again while its command is at work."""
        if now < self._extend_at:
            return
        from mpqueue.exceptions import MpqueueError, StaleItem

        for item, lease in list(self._leases.items()):
            try:
                item.extend_lease(lease)
            except StaleItem:  # whoever settles it is told
                self._leases.pop(item, None)
            except MpqueueError as error:
                self._stop(error)
        self._extend_at = now + min(self._leases.values()) / 3 if self._leases else math.inf

    # ---- taking

    def _take(self) -> bool:
        """Starts what can be started; True when nothing was ready."""
        nothing = False
        while not nothing and self._may_take():
            if self._parts:
                self._start(self._parts.popleft())
            elif items := self._reserve():
                self._sort(items)
            else:
                nothing = not self._stopping
        self._listen(nothing)
        return nothing

    def _listen(self, listens: bool) -> None:
        """For items: only while one could be taken, because the descriptor stays readable."""
        if listens and not self._listens:
            self._selector.register(self._consumer, selectors.EVENT_READ, _look)
        if self._listens and not listens:
            self._selector.unregister(self._consumer)
        self._listens = listens

    def _may_take(self) -> bool:
        return not self._stopping and len(self._running) < self._args.jobs and not self._talk.full

    def _reserve(self) -> list[mpqueue.Item]:
        """What is next; nothing when nothing is ready, or when it stops."""
        from mpqueue.exceptions import Corrupt, MpqueueError, Sealed

        while not self._stopping:
            lease = self._queue.options.lease_timeout
            most = self._args.batch or 1
            try:
                items = self._consumer.reserve_many(most, max_bytes=BATCH_BYTES, timeout=0)
            except Sealed:
                self._stop()
            except Corrupt as error:
                self._met_damage(error)
            except MpqueueError as error:
                self._stop(error)
            else:
                if items and lease is not None:
                    self._leases.update(dict.fromkeys(items, lease))
                    self._extend_at = min(self._extend_at, time.monotonic() + lease / 3)
                return items
        return []

    def _sort(self, items: list[mpqueue.Item]) -> None:
        """They go together, but alone at their last attempt, which is to be their own."""
        limit = self._limit()
        together = []
        for item in items:
            if item.attempts > limit:  # it ended a worker at its last attempt
                self._bury(item, "attempts")
            elif 1 < item.attempts == limit:
                self._parts.append([item])
            else:
                together.append(item)
        if together:
            self._parts.append(together)

    def _start(self, items: Sequence[mpqueue.Item]) -> None:
        bodies = {item: body for item in items if (body := self._body(item)) is not None}
        if not bodies:
            return
        items = list(bodies)
        if self._args.batch is None:
            told = about(items[0])
        else:
            told = {b"MPQUEUE_COUNT": b"%d" % len(items)}
        given = self._input(bodies)
        environ = {**self._environ, **told}
        try:
            command = Command(self._args.command, self._guard, items, given, environ, self._talk)
        except OSError as error:
            self._could_not_start(items, error)
            return
        if self._args.timeout is not None:
            command.deadline = time.monotonic() + self._args.timeout
        self._running[command.pid] = command

    def _body(self, item: mpqueue.Item) -> bytes | memoryview | None:
        """None when it cannot be decoded, and is a dead letter now."""
        from mpqueue.exceptions import CodecError

        try:
            return item.value
        except CodecError as error:
            self._undecodable = True
            self._talk.say(str(error))
            self._bury(item, "cannot be decoded")
            return None

    def _input(self, bodies: Mapping[mpqueue.Item, bytes | memoryview]) -> bytes | memoryview:
        """The body as it is, or all of them in the form that was asked for."""
        form = self._args.format
        if form is None and self._args.batch is None:
            return next(iter(bodies.values()))
        written = io.BytesIO()
        for item, body in bodies.items():
            framing.write_item(written, item, bytes(body), form or "lines")
        return written.getbuffer()

    def _could_not_start(self, items: Sequence[mpqueue.Item], error: OSError) -> None:
        if error.errno == errno.E2BIG:  # its headers: another item may do
            self._failure(items, f"cannot be started: {error.strerror}", b"")
            return
        self._refund(items)
        text = f"{self._args.command[0]}: {error.strerror}"
        if error.errno in _NOT_STARTED:
            self._stop(exit_codes.UsageError(f"exec: {text}; {_left(items)}"))
        else:
            self._stop(OSError(error.errno, text))

    # ---- settling

    def _collect(self) -> None:
        """Settles the items of the commands that have ended."""
        for command in [each for each in self._running.values() if each.ended()]:
            code = command.finish()
            del self._running[command.pid]
            self._settle(command, code)

    def _settle(self, command: Command, code: int) -> None:
        items = command.items
        if command.cancelled:
            self._refund(items)
        elif command.late:
            limit = output.human_time(self._args.timeout)
            self._failure(items, f"took longer than {limit}", command.voice.tail)
        elif code == 0:
            with self._settling(items):
                self._consumer.ack_many(items)
                self._done += len(items)
        elif code in RETRY:
            delays = self._backoff() or DELAYS
            self._again(items, delays, f"{_named(items)}: exit status {code}")
        elif code in REJECT and len(items) == 1:
            self._talk.say(f"{_named(items)}: exit status {code}; a dead letter now")
            self._bury(items[0], self._quoted(f"exit status {code}", command.voice.tail))
        elif code in CANNOT_RUN:
            self._refund(items)
            self._stop(
                exit_codes.UsageError(
                    f"exec: {self._args.command[0]}: exit status {code}, which means that it "
                    f"cannot be run; {_left(items)}"
                )
            )
        else:
            what = f"exit status {code}" if code > 0 else f"killed by {_name(-code)}"
            self._failure(items, what, command.voice.tail)

    def _failure(self, items: Sequence[mpqueue.Item], what: str, tail: bytes) -> None:
        """An attempt that counts; of several items nobody knows yet for which."""
        self._failed += 1
        if len(items) > 1:
            self._halve(items, what)
            return
        (item,) = items
        limit = self._limit()
        text = f"item {output.item_name(item.id)}: {what}, attempt {item.attempts} of {limit}"
        failure = self._quoted(what, tail)
        if item.attempts < limit:
            self._again(items, self._backoff(), text, failure)
            return
        self._talk.say(f"{text}; a dead letter now")
        if self._queue.options.max_attempts == limit:
            with self._settling(items):
                item.nack(0, reason=failure)  # the core moves it, with the history that it has
                self._dead += 1
        else:
            self._bury(item, failure)

    def _halve(self, items: Sequence[mpqueue.Item], what: str) -> None:
        if self._stopping:
            self._refund(items)
            return
        self._talk.say(f"{_named(items)}: {what}; again in halves")
        middle = len(items) // 2
        self._parts.extendleft([items[middle:], items[:middle]])

    def _again(
        self,
        items: Sequence[mpqueue.Item],
        delays: tuple[float, ...],
        text: str,
        failure: str | None = None,
    ) -> None:
        """The next try; without a failure this one does not count."""
        delay = delays[min(items[0].attempts, len(delays)) - 1] if delays else 0.0
        when = f"again in {output.human_time(delay)}" if delay else "again"
        self._talk.say(f"{text}; {when}")
        with self._settling(items):
            for item in items:
                if failure is None:
                    item._unreserve(delay)
                else:
                    item.nack(delay, reason=failure)

    def _backoff(self) -> tuple[float, ...]:
        """How long failed items wait: as told here, else as the queue says."""
        own: tuple[float, ...] | None = self._args.backoff
        return self._queue.options.backoff if own is None else own

    def _refund(self, items: Sequence[mpqueue.Item]) -> None:
        for item in items:
            with self._settling([item]):
                item._unreserve()

    def _bury(self, item: mpqueue.Item, reason: str) -> None:
        with self._settling([item]):
            item.dead_letter(reason)
            self._dead += 1

    @contextlib.contextmanager
    def _settling(self, items: Sequence[mpqueue.Item]) -> Iterator[None]:
        """For what is the end of a hand-out; an error is the end of all of them."""
        from mpqueue.exceptions import Corrupt, MpqueueError, StaleItem

        for item in items:
            self._leases.pop(item, None)
        try:
            yield
        except StaleItem:
            self._talk.say(f"{_named(items)}: the lease had run out, so it comes again")
        except Corrupt as error:
            self._met_damage(error)
        except (MpqueueError, OSError) as error:
            self._stop(error)

    def _met_damage(self, error: Exception) -> None:
        """Counted and passed: what lies behind it is whole."""
        self._damage = True
        self._talk.say(str(error))

    def _limit(self) -> int:
        """Attempts after which an item is a dead letter."""
        of_queue = self._queue.options.max_attempts
        own: int | None = self._args.max_attempts
        if of_queue is None:
            return ATTEMPTS if own is None else own
        return of_queue if own is None else min(own, of_queue)

    def _quoted(self, what: str, tail: bytes) -> str:
        """Append the end of the command's stderr to a failure reason."""
        text = " ".join(tail.decode("utf-8", "replace").split())
        return f"{what}: {output.printable(text)}" if text else what


def _look() -> None:
    """An item may be there: the loop looks anyway."""


def _named(items: Sequence[mpqueue.Item]) -> str:
    first = output.item_name(items[0].id)
    if len(items) == 1:
        return f"item {first}"
    return f"{count_of(len(items), 'item')}, {first} to {output.item_name(items[-1].id)}"


def _left(items: Sequence[mpqueue.Item]) -> str:
    return f"{_named(items)} {'stays' if len(items) == 1 else 'stay'} in the queue"


def _name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:  # of real time
        return f"signal {number}"
