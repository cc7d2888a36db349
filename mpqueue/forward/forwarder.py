"""The loop: reserve a batch, have the sink take it, ack it. It is the one consumer of the queue.

I1  An item is acked only when the sink has said that it is there to stay, or, on connecting, shows
    that it is.
I2  After any error nothing is acked. What was reserved is ready again, without counting as an
    attempt, and the next connect asks the sink for its last record.
I3  Records go in the order of their marks, and each batch is a prefix of what is ready. So the
    sink's last record stands for all before it. A delayed item has no mark until it is due.

Killed between the sink's confirmation and the ack: the items come again and lie at or below the
sink's last record, so they are acked without being sent.
"""

from __future__ import annotations

import contextlib
import math
import re
import socket
import time
from bisect import bisect_right
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Any

from mpqueue import _native
from mpqueue._core.forward_state import Confirmed, name_of
from mpqueue._sinks.offsets import Marks
from mpqueue._util import descriptors, log
from mpqueue._util.backoff import Backoff
from mpqueue._util.plural import count
from mpqueue.exceptions import Corrupt, MpqueueError, Sealed
from mpqueue.forward import reconcile
from mpqueue.forward.feed import Batch, Feed
from mpqueue.forward.record import Records, Source
from mpqueue.forward.sink import RecordRefused, SinkLost, SinkUnavailable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from mpqueue._core.consumer import Consumer
    from mpqueue._core.forward_state import State
    from mpqueue._core.queue import Queue
    from mpqueue._sinks.offsets import Mark
    from mpqueue.forward.record import Record
    from mpqueue.forward.sink import Sink

_NOTHING: Mark = (0, 0)
_ASK_S = 5.0
"""How often an idle sink is asked: what it has lost is in the queue only for the time of retain."""


class Forwarder:
    """Forwards a queue into a sink: each item once, in order, through deaths on either side."""

    sent: int = 0
    """Records that the sink took."""
    skipped: int = 0
    """Items that it had already: their ack had not come through."""
    resent: int = 0
    """Records that it had lost and was sent again."""
    lost: int = 0
    """Records that it had lost and that were no longer there, at most."""
    dead: int = 0
    """Items that it can never take; they are dead letters now."""
    damaged: int = 0
    """Times that damage was met in the queue and passed."""

    def __init__(
        self,
        queue: Queue[Any],
        sink: Sink,
        *,
        name: str | None = None,
        batch: int = 512,
        batch_bytes: int = 8 << 20,
        linger: float = 0.02,
        patience: float | None = None,
        wait: float | None = None,
        strict: bool = False,
        say: Callable[[str], object] | None = None,
    ) -> None:
        """Nothing is connected before run().

        queue: opened with raw=True where it has a codec, or with one that gives bytes.
        name: what the queue is called in the sink; None is what it was called before, at first the
        name of its directory. batch, batch_bytes: records are sent so many at a time at most.
        linger: seconds to wait for more once there is one. patience: seconds to go on trying while
        the sink does not work; None is for ever once it was reached, and not at all before.
        wait: seconds to stand by while another process is the consumer. strict: raise SinkLost
        instead of going on when the sink has lost records for good, and expect all that was
        confirmed of a sink at another address, too. say: gets what an operator should know;
        None is the log.

        Raises ValueError.
        """
        if not batch >= 1 or not batch_bytes >= 1:
            raise ValueError("batch and batch_bytes are numbers from 1 up")
        if name is not None and not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name):
            raise ValueError(f"name is {name!r}: up to 64 letters, digits, _ and - are possible")
        if queue._encode is not None and not queue.options.codec.endswith("+aes"):
            raise ValueError(f"{queue.path}: stored bytes are forwarded: open it with raw=True")
        self._queue = queue
        self._sink = sink
        self._name = name
        self._batch = batch
        self._batch_bytes = batch_bytes
        self._linger = linger
        self._patience = patience
        self._wait = wait
        self._strict = strict
        self._say = say or (lambda text: log.warn("%s", text))
        self._marks = Marks(queue)
        self._records = Records(self._marks)
        self._backoff = Backoff()
        self._reached = False
        self._failing_since: float | None = None
        self._failing_as = ""
        self._stuck = False  # it can be reached, but takes nothing
        self._last: Mark = _NOTHING
        self._there: Mark | None = None  # as `_last`, but never of the original of a backup
        self._receipt = 0  # of `_last`
        self._renamed = False

    # ---- the loop

    def run(
        self,
        *,
        once: bool = False,
        alive: Callable[[], object] = lambda: None,
        interval: float = math.inf,
    ) -> None:
        """Forward until the queue is sealed and drained, or with `once` until nothing is ready.

        alive: called from the first connection on, between batches, and every `interval` seconds
        while there is nothing to do: for a watchdog.

        Blocks. An exception out of a signal handler, KeyboardInterrupt for example, may end it at
        any moment: what was not acked comes again, and is not sent twice.

        Raises ConsumerBusy, SinkUnavailable when patience is at its end, SinkRefused, SinkLost,
        Poisoned once all is sent that a poisoned queue hands out, and what reserve and ack raise.
        """
        with self._queue.consumer(wait=self._wait) as consumer:
            feed = Feed(consumer, self._records, self._batch, self._batch_bytes)
            if hasattr(self._sink, "meanwhile"):
                self._sink.meanwhile = feed.look_ahead
            confirmed = Confirmed(self._queue)
            dead_before = self._queue.stats().dead_items - self.dead
            try:
                while True:
                    try:
                        self._connect(confirmed)
                        self._pump(feed, confirmed, once, alive, interval)
                        return
                    except SinkUnavailable as error:
                        feed.give_back()
                        self._sink.close()
                        self._pause(error)
                        alive()
            finally:
                self._sink.close()
                confirmed.close()
                feed.give_back()
                # The queue dead-letters items by itself when they exceed max_attempts.
                with contextlib.suppress(MpqueueError):
                    self.dead = self._queue.stats().dead_items - dead_before

    def check(self) -> Mark | None:
        """Connect, compare and leave; returns the mark of the sink's last record of this queue.

        Sends and acks nothing. Takes the consumer role for the moment. Raises as run().
        """
        with self._queue.consumer(wait=self._wait):
            confirmed = Confirmed(self._queue)
            try:
                return self._meet(confirmed.state)[1]
            finally:
                self._sink.close()
                confirmed.close()

    def _pump(
        self,
        feed: Feed,
        confirmed: Confirmed,
        once: bool,
        alive: Callable[[], object],
        interval: float,
    ) -> None:
        timeout = 0 if once else min(interval, _ASK_S)
        asked = time.monotonic()
        while True:
            alive()
            try:
                batch = feed.take(0 if once else self._linger, timeout)
            except Sealed:
                return
            except Corrupt as error:  # counted and passed: what lies behind it is whole
                self.damaged += 1
                self._say(str(error))
                continue
            if batch is not None:
                self._deliver(feed.consumer, confirmed, batch)
                continue
            if self._queue.stats().poisoned:  # which lasts for as long as anybody has it open
                self._queue.flush()  # raises Poisoned, with the reason
            if once:
                return
            if time.monotonic() - asked >= _ASK_S:
                asked = time.monotonic()
                if self._sink.high_water() != self._there:
                    raise SinkUnavailable("its last record is not the one that it had confirmed")
                self._works()

    def _pause(self, error: SinkUnavailable) -> None:
        now = time.monotonic()
        if self._failing_since is None:
            self._failing_since = now
        if self._patience is None:
            if not self._reached:
                raise error
        elif now - self._failing_since >= self._patience:
            raise error
        if str(error) != self._failing_as:
            self._failing_as = str(error)
            self._say(f"{self._sink.name}: {error}; it is tried again until it works")
        time.sleep(self._backoff.next())

    def _works(self) -> None:
        self._stuck = False
        if self._failing_since is not None:
            self._say(f"{self._sink.name}: goes on")
            self._failing_since = None
            self._failing_as = ""
            self._backoff.reset()

    # ---- a batch

    def _deliver(self, consumer: Consumer[Any], confirmed: Confirmed, batch: Batch) -> None:
        items, records = batch
        done = bisect_right(records, self._last, key=itemgetter(0))
        if done:
            reconcile.judge_skipped(self._queue, records[:done], confirmed.state)
            self.skipped += done
            known = bisect_right(records, confirmed.state.mark or _NOTHING, key=itemgetter(0))
            if known < done:
                self._confirm(confirmed, records[known:done])
            consumer.ack_up_to(items[done - 1].seq + 1)
        if done < len(items):
            self._offer(confirmed, records)
        try:
            while done < len(items):
                taken = self._write(records[done:] if done else records)
                if taken:
                    self._confirm(confirmed, records[done : done + taken])
                    self.sent += taken
                    done += taken
                    consumer.ack_up_to(items[done - 1].seq + 1)
                else:
                    items[done].dead_letter(self._refusal)
                    self.dead += 1
                    done += 1
        except SinkUnavailable:
            self._stuck = True
            raise

    def _write(self, records: Sequence[Record]) -> int:
        """How many the sink took; 0 when the first one can never be taken."""
        try:
            taken = self._sink.write(records)
        except RecordRefused as error:
            self._refusal = str(error)
            self._say(f"{self._sink.name}: record {records[0].mark[1]}: {error}")
            return 0
        if taken < 1:
            raise SinkUnavailable("it took nothing")
        self._last = self._there = records[taken - 1].mark
        self._receipt = getattr(self._sink, "receipt", 0)
        self._works()
        return taken

    def _offer(self, confirmed: Confirmed, records: Sequence[Record]) -> None:
        state = confirmed.state
        epoch, seq = max(state.offered, records[-1].mark)
        latest = max(state.offered_time, *map(attrgetter("enqueued_at"), records))
        confirmed.save(state._replace(offered_epoch=epoch, offered_seq=seq, offered_time=latest))

    def _confirm(self, confirmed: Confirmed, records: Sequence[Record]) -> None:
        state = confirmed.state
        epoch, seq = records[-1].mark
        since = state.since if state.seq else records[0].mark[1] - 1
        sent = state.sent + len(records)
        confirmed.save(
            state._replace(epoch=epoch, seq=seq, since=since, sent=sent, receipt=self._receipt)
        )

    # ---- connecting

    def _connect(self, confirmed: Confirmed) -> None:
        state, last = self._meet(confirmed.state)
        if state.mark is not None:
            # A loss is noted at once: what others write there may cover its traces.
            state = state._replace(receipt=self._receipt if last and last >= state.mark else -1)
        if state != confirmed.state:  # only now: a wrong URL must not cost what is known
            confirmed.save(state)
            confirmed.sync()
        expected = state.mark
        self._last = last or _NOTHING
        self._reached = True
        if not self._stuck:
            self._works()
        if expected is not None and self._last < expected:
            self._mend(confirmed, expected)

    def _meet(self, before: State) -> tuple[State, Mark | None]:
        """Opens the sink: what is to be expected of it, and its last record."""
        where = f"{_native.xxh64(self._sink.name.encode()):016x}"
        name = self._name or before.name or name_of(self._queue.path)
        self._renamed = before.name not in ("", name)
        same = before._replace(sink=where, name=name)
        if same == before:
            return same, self._open(same)
        anew = same._replace(epoch=0, seq=0, since=0, receipt=0)
        if self._renamed or before.mark is None:
            return anew, self._open(anew)
        # An address does not tell a replica from another engine; records of this queue do.
        if self._strict or self._find(anew) is not None:
            self._sink.close()
            return same, self._open(same)
        self._say(
            f"{self._sink.name}: has nothing of this queue, and is taken for another engine: items "
            f"up to {before.seq} went elsewhere and, without --strict, are not sent again"
        )
        return anew, None

    def _open(self, state: State) -> Mark | None:
        last = self._find(state)
        if last is not None:
            reconcile.judge(self._queue, self._marks, last, state)
        return last

    def _find(self, state: State) -> Mark | None:
        last, self._receipt = self._ask(self._queue.uuid, state)
        # A sink that shows nothing may answer with the mark that a backup has from its original.
        inherited = last is None or (last == state.mark and last[0] < self._marks.born)
        if inherited and self._marks.lives:
            original, receipt = self._last_of_original(state)
            self._sink.close()
            last, self._receipt = self._ask(self._queue.uuid, state)
            if original > (last or _NOTHING):
                last, self._receipt = original, receipt
        return last

    def _ask(self, uuid: str, state: State) -> tuple[Mark | None, int]:
        """The sink's last record of a queue, and its receipt."""
        host, line = socket.gethostname(), self._queue._files_uuid
        source = Source(uuid, state.name, host, state.mark, line, state.receipt, self._renamed)
        descriptors.reserve_standard_streams()
        self._sink.open(source)
        self._there = self._sink.high_water()
        return self._there, getattr(self._sink, "receipt", 0)

    def _last_of_original(self, state: State) -> tuple[Mark, int]:
        """Of a backup: what was sent before it was made, and after that by the original, is known
        to be there."""
        for uuid, epoch in reversed(self._marks.lives):
            self._sink.close()
            last, receipt = self._ask(uuid, state)
            if last is not None:  # without what it put later
                return min(last, (epoch, self._marks.first_own() - 1)), receipt
        return _NOTHING, 0

    def _mend(self, confirmed: Confirmed, expected: Mark) -> None:
        """The sink has forgotten what it had confirmed: sends it again, as far as it is there."""
        state = confirmed.state
        from_seq = max(self._last[1], state.since)
        after = max(self._last, (0, from_seq))
        available = sum(1 for _ in reconcile.kept(self._queue, after, expected))
        gone = min(reconcile.oldest_kept(self._queue) - 1, expected[1])
        lost = max(0, gone - from_seq)
        lost += reconcile.missing(self._queue, max(gone, from_seq), expected[1])
        self._report_loss(confirmed, lost, gone if gone > from_seq else state.since)
        before = self.resent
        records = reconcile.kept(self._queue, after, expected)
        for batch in _batches(records, self._batch, self._batch_bytes):
            self._resend(batch)
            available -= len(batch)
        # Producers may have reused spare segments in the meantime.
        self._report_loss(confirmed, available, confirmed.state.since)
        if self.resent > before:
            text = count(self.resent - before, "record", "were")
            self._say(f"{self._sink.name}: {text} lost there and sent again")
        epoch, seq = self._last
        confirmed.save(confirmed.state._replace(epoch=epoch, seq=seq, receipt=self._receipt))

    def _report_loss(self, confirmed: Confirmed, lost: int, since: int) -> None:
        if lost <= 0:
            return
        text = (
            f"{self._sink.name}: lost at most {count(lost, 'record')} that it had confirmed, "
            "and the queue no longer has them; the option retain keeps them for a while"
        )
        if self._strict:
            raise SinkLost(text)
        self._say(text)
        self.lost += lost
        confirmed.save(confirmed.state._replace(since=since, lost=confirmed.state.lost + lost))
        confirmed.sync()

    def _resend(self, batch: Sequence[Record]) -> None:
        while batch:
            taken = self._write(batch)
            self.resent += taken
            batch = batch[max(1, taken) :]


def _batches(records: Iterable[Record], most: int, most_bytes: int) -> Iterable[list[Record]]:
    batch: list[Record] = []
    size = 0
    for record in records:
        if batch and (len(batch) == most or size + len(record.body) > most_bytes):
            yield batch
            batch, size = [], 0
        batch.append(record)
        size += len(record.body)
    if batch:
        yield batch
