"""Read, redrive and delete dead letters: items that failed too often or were rejected.

To redrive a dead letter is to return it to the main queue. The dead-letter queue is an ordinary
queue in the `dead/` subdirectory. The C extension creates it on first use, and makes each dead
letter durable before it acks the original item.

Reading needs no consumer role. Redriving and deleting hold the consumer role of `dead/` for the
duration of the call, independently of the main queue's consumer. Only one call runs at a time.
"""

import errno
import inspect
import os
import sys
import threading
import time
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import compress, islice, takewhile
from types import EllipsisType
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakKeyDictionary

import mpqueue
from mpqueue._core.retention import sparing_retained
from mpqueue._model import extension, layout
from mpqueue._model.content import checksum
from mpqueue._native import Item, process_key
from mpqueue._util import log, progress
from mpqueue._util.deadlines import deadline_after, time_left
from mpqueue._util.durations import as_seconds
from mpqueue._util.outcome import stating_outcome
from mpqueue._util.paths import file_type
from mpqueue._util.plural import count
from mpqueue.codecs.registry import decode_body
from mpqueue.exceptions import Closed, ConsumerBusy, Full, NoSpace, QueueRemoved, Sealed, TooLarge

if TYPE_CHECKING:
    from mpqueue.codecs.fields import FieldCipher
    from mpqueue.reader import Inspection, QueueRecord
    from mpqueue.reader.inspect import UnfinishedPuts


DIRECTORY = "dead"
_BATCH_SIZE = 256  # The number of dead letters that are moved or deleted as one batch.
_ROLE_TIMEOUT_S = 10.0  # How long a redrive or deletion waits for another one to finish.
PARKED = "parked"
"""The `reason` of an item that `Consumer.park()` set aside. `DeadLetters.sweep()` keeps it."""


@dataclass(frozen=True, kw_only=True)
class DeadLetter:
    """An item in the dead-letter queue. All times are in seconds since the Unix epoch.

    Attributes:
        seq: The sequence number in the dead-letter queue, which is unrelated to `Item.seq`.
        id: The ID of the original item, in the form "uuid:epoch:seq". A redrive preserves it.
        body: The stored bytes. Use `DeadLetters.value()` to decode them.
        headers: The item's headers.
        reason: "attempts" if `max_attempts` was reached, "parked" for a parked item, or the reason
            that was passed to `Item.dead_letter()`.
        attempts: The number of deliveries of the item that counted as attempts.
        dead_at: The time at which the item was dead-lettered.
        enqueued_at: The time of the original put, or None if it was not recorded.
        first_failure: The first failure reason that the item's last consumer recorded, or None.
        first_failed_at: The time of that first failure, or None.
        last_failure: The most recent failure reason, or None.
        last_failed_at: The time of the most recent failure, or None.
    """

    __module__ = "mpqueue"

    seq: int
    id: str
    body: bytes
    headers: dict[str, str] = field(hash=False)
    reason: str
    attempts: int
    dead_at: float
    enqueued_at: float | None
    first_failure: str | None
    first_failed_at: float | None
    last_failure: str | None
    last_failed_at: float | None


Select = Callable[[DeadLetter], bool] | Iterable[DeadLetter | str]
# The selected dead letters. An item ID selects every dead letter of that item, and a pair (seq,
# item ID) selects one dead letter. The pair includes the ID because the caller could pass a dead
# letter of another queue that has the same seq.
_Keys = set[str | tuple[int, str]]
# A function that is given all dead letters, and returns the seqs to process in ascending order.
_Choose = Callable[[Iterator[DeadLetter]], Iterable[int]]
# An index for finding dead letters by item ID, for each handle on a dead-letter queue. It is a
# tuple (seqs, hashes, complete), where `hashes[i]` is the hash of the ID of dead letter `seqs[i]`.
# It lists every dead letter below the seq `complete`, and may also list removed ones.
_id_indexes: WeakKeyDictionary[object, tuple[array[int], array[int], int]] = WeakKeyDictionary()
# The (process, thread, dead-letter queue UUID) of each redrive or deletion that is in progress.
_calls: set[tuple[int, int, str]] = set()


class DeadLetters[T = bytes]:
    """The dead letters of an open queue, available as `Queue.dead`.

    This object supports len() and iteration. redrive(), drop(), purge() and sweep() affect only the
    dead letters that exist when the call starts. Only one of these calls runs at a time. The others
    wait for up to 10 seconds and then raise `ConsumerBusy`. A call that is nested in another one,
    as in a predicate or a signal handler, raises it immediately.

    A process that dies while it dead-letters an item can leave two dead letters with the same ID.
    If one call of redrive() selects both, it redrives the first and deletes the second.

    Attributes:
        path: The directory of the dead-letter queue, which is created on first use.

    Example:
        ::

            for letter in q.dead:
                print(letter.id, letter.reason, letter.last_failure)
            q.dead.redrive(lambda letter: letter.reason == "attempts")
    """

    __module__ = "mpqueue"

    def __init__(self, queue: mpqueue.Queue[T]) -> None:
        self._queue = queue
        self._found_corrupt = False  # Whether letters() has skipped a corrupt dead letter.
        self.path: str = os.path.join(queue.path, DIRECTORY)

    @property
    def queue(self) -> mpqueue.Queue[Any] | None:
        """A `raw=True` handle on the dead-letter queue, or None if that queue does not exist yet.

        Use it to set options such as `capacity`. It is opened on first access, which can raise the
        same errors as `Queue`, and is closed together with the main queue.
        """
        owner = self._queue
        if (cached := owner._dead) is not None and not cached.closed:
            try:
                cached._check_exists()
                cached._check_path()
                # Discard the cached handle if only the directory `dead/` is gone. If the main
                # queue's `meta` is gone too, the whole queue was moved, and the handle still works.
                stale = not os.path.isdir(self.path) and os.path.exists(f"{owner.path}/meta")
            except QueueRemoved:  # The directory was deleted or replaced.
                stale = True
            if stale:
                with suppress(QueueRemoved):
                    cached.close()
        if owner.closed:
            # Another thread may have opened the dead-letter queue while the main queue was closing.
            if owner._dead is not None:
                owner._dead.close()
        elif owner._dead is None or owner._dead.closed:
            owner._dead = None
            if self._exists():
                try:
                    opened = mpqueue.Queue(self.path, create=False, raw=True)
                except NoSpace:
                    if self._count_in_files():
                        raise
                    return None  # `dead/` is empty, so assume that it was never fully created.
                opened._cipher = owner._cipher
                owner._dead = opened
        return owner._dead

    def _exists(self) -> bool:
        """Return whether the dead-letter queue exists, even if it has lost its `meta` file.

        Raise QueueRemoved if the main queue has had dead letters and is no longer at its path.
        """
        if isinstance(self._queue, mpqueue.Queue):
            with suppress(Closed):
                # Raise if another queue is now at this path, because the dead letters there would
                # belong to that queue.
                self._queue._check_path()
                path = self._queue.path
                if not file_type(f"{path}/meta") and self._queue._counter_stats().dead_items:
                    raise QueueRemoved(
                        errno.ENOENT,
                        f"{path}: cannot read the dead letters because the queue was moved or "
                        "removed; reopen it at its current path",
                    )
        if not file_type(self.path):
            return False
        from mpqueue._util.queue_files import has_queue

        return has_queue(self.path)

    def __len__(self) -> int:
        """Return the number of dead letters. This works on a full disk."""
        if self._queue.closed and self._exists():
            return self._count_in_files()
        try:
            queue = self.queue
        except NoSpace:
            return self._count_in_files()
        return 0 if queue is None else len(queue)

    def _count_in_files(self) -> int:
        """Count the dead letters in their files, because opening the queue can need disk space."""
        with mpqueue.reader.inspect(self.path) as view:
            return view.counts().depth

    def __bool__(self) -> bool:
        """Return True, as `Queue` does. Use len() to test for dead letters."""
        return True

    # ---- reading

    def letters(self) -> Iterator[DeadLetter]:
        """Iterate over the dead letters without removing them.

        Corrupt dead letters are skipped, and a warning is logged at the end of the iteration.

        Yields:
            Each dead letter, oldest first.

        Raises:
            FormatError: The files have a newer format or are too corrupt to read.
            OSError: A file could not be read.
        """
        return self._letters_from(0)

    def _letters_from(self, seq: int, puts: UnfinishedPuts | None = None) -> Iterator[DeadLetter]:
        if self._exists():
            with mpqueue.reader.inspect(self.path) as view:
                try:
                    for record in records_of(view, seq, puts):
                        yield to_dead_letter(record, record.extension, self._queue._cipher)
                finally:
                    self._found_corrupt |= view.unreadable > 0

    def __iter__(self) -> Iterator[DeadLetter]:
        return self.letters()

    def peek(self) -> DeadLetter | None:
        """Return the first dead letter, or None if there is none."""
        return next(self.letters(), None)

    def value(self, letter: DeadLetter) -> T:
        """Decode a dead letter with the queue's codec.

        Args:
            letter: A dead letter of this queue.

        Returns:
            The value that was put.

        Raises:
            CodecError: The body cannot be decoded. `error.item` has only `body`, `id` and `seq`.
        """
        return cast("T", decode_body(self._queue, letter.body, letter.id, letter.seq))

    # ---- moving and dropping

    def redrive(
        self,
        select: Select | None = None,
        *,
        limit: int | None = None,
        timeout: float | EllipsisType | None = ...,
    ) -> int:
        """Move dead letters to the end of the main queue.

        Each item keeps its ID, body and headers. Its attempt count is reset unless it was parked.
        The item is durable in the main queue before its dead letter is deleted, so a crash can
        leave it in both queues but cannot lose it.

        A redriven item is slightly larger than the original, because it also stores its ID. An
        empty queue accepts the item even if the added bytes make it exceed `max_bytes`.

        To move many dead letters, select them all in one call, which is much faster than a loop.

        Args:
            select: A predicate, a collection of `DeadLetter` objects or item IDs, or None for all
                dead letters. The selection is made before anything is moved.
            limit: The maximum number of dead letters to move. The oldest are moved first.
            timeout: The number of seconds to wait in total, or None to wait indefinitely for space.
                By default, the call does not wait for space. It waits up to 10 seconds for another
                redrive or deletion to end, or `timeout` seconds if that is less.

        Returns:
            The number of items moved.

        Raises:
            Full: The main queue had no space. Items that were already moved stay there. The other
                errors of `Queue.put()` are also possible.
            TooLarge: Some dead letters exceed the current size limits. All others were moved.
            ConsumerBusy: Another process is consuming or redriving the dead letters.
            ValueError: `limit` or `timeout` is negative.
        """
        return self._process(_matching(select), limit, _RedriveTarget(self._queue, timeout))

    def _unpark(self, select: Select | None, timeout: float | EllipsisType | None) -> int:
        """Redrive the parked items that `select` matches, or all parked items if it is None."""
        choose = _matching(select, PARKED)
        return self._process(choose, None, _RedriveTarget(self._queue, timeout))

    def drop(self, select: Select) -> int:
        """Delete dead letters permanently.

        Args:
            select: The dead letters to delete, as for redrive(). To delete all, use purge().

        Returns:
            The number of dead letters deleted.

        Raises:
            ConsumerBusy: Another process is consuming or redriving the dead letters.
            TypeError: `select` is None or contains a sequence number.
        """
        if select is None:
            raise TypeError("drop() requires a selection, not None; use purge() to delete all")
        return self._process(_matching(select), None, None)

    def purge(self) -> int:
        """Delete all dead letters, including parked items.

        Returns:
            The number of dead letters deleted.

        Raises:
            ConsumerBusy: Another process is consuming or redriving the dead letters.
        """
        return self._process(None, None, None)

    def sweep(self, *, older: float | None = None, keep: int | None = None) -> int:
        """Delete old dead letters. Parked items are not deleted and do not count toward `keep`.

        Without arguments, `older` is the `dead_retain` option, and nothing is deleted if that
        option is not set. With both arguments, a dead letter is deleted only if both select it.

        Args:
            older: Delete the items that were dead-lettered more than this many seconds ago.
            keep: Delete all but this many of the most recent dead letters.

        Returns:
            The number of dead letters deleted.

        Raises:
            ConsumerBusy: Another process is consuming or redriving the dead letters.
            TypeError: An argument is a bool.
            ValueError: An argument is negative, or `older` is a timestamp instead of an age.
        """
        for name, value in ("older", older), ("keep", keep):
            if isinstance(value, bool):
                raise TypeError(f"{name} is {value}: it must be a number, or None for no limit")
        _check(older=older)
        if older is not None and 1e9 < as_seconds(older) < float("inf"):
            raise ValueError(
                f"older is {older}, which looks like a timestamp; pass an age of up to 1e9 seconds"
            )
        _check_count(keep=keep)
        if older is None and keep is None and (older := self._retain()) is None:
            return 0
        before = None if older is None else time.time() - as_seconds(older)
        return self._process(lambda letters: sorted(_expired(letters, before, keep)), None, None)

    def _retain(self) -> float | None:
        return self._queue.options.dead_retain

    def _sweep_quietly(self) -> None:
        """Delete dead letters older than `dead_retain`, if set. Log errors instead of raising.

        The search ends at the first dead letter that has not expired, so that frequent checkpoints
        do not read all of them.
        """

        def oldest(letters: Iterator[DeadLetter]) -> Iterator[int]:
            before = time.time() - retain
            return _expired(takewhile(lambda each: each.dead_at < before, letters), before, None)

        try:
            if (retain := self._retain() or 0) and len(self):
                self._process(oldest, None, None, wait=False)
        except Exception as error:
            log.warn("%s: expired dead letters could not be dropped: %s", self.path, error)

    def _process(
        self,
        choose: _Choose | _Collection | None,
        limit: int | None,
        target: _RedriveTarget | None,
        wait: bool = True,
    ) -> int:
        """Redrive or delete the selected dead letters.

        `choose` selects them, or is None for all. They are deleted if `target` is None. If `wait`
        is false, raise ConsumerBusy instead of waiting for the consumer role. Return the number
        moved or deleted, once the change is durable. If some were too large to move, raise TooLarge
        after moving the others.
        """
        _check_count(limit=limit)
        queue = self.queue
        if self._queue.closed:
            raise Closed(f"{self._queue.path}: this handle was closed; open the queue again")
        if queue is None:
            return 0
        end = queue._counter_stats().next_seq  # Ignore dead letters that arrive after this point.
        timeout = _ROLE_TIMEOUT_S if target is None else target.role_timeout
        work: _Pass | None = None
        with (
            stating_outcome(lambda: work.outcome() if work else None),
            _track_call(queue.uuid) as nested,
            self._open_consumer(queue, timeout if wait and not nested else None) as consumer,
        ):
            maximum = sys.maxsize if limit is None else min(limit, sys.maxsize)
            wanted, accept = None, None
            if isinstance(choose, _Collection):
                wanted, accept = self._candidates(queue, choose, end)
            elif choose is not None:
                found = choose(each for each in self.letters() if each.seq < end)
                wanted = array("Q", islice(found, maximum))
            work = _Pass(consumer, target, accept)
            try:
                work.run(wanted, end, maximum)
            except Full as full:
                moved = count(work.done, "dead letter", "were")
                full.args = (f"{full}. {moved} moved; redrive again to move the others",)
                raise
            finally:
                work.release()
            consumer.checkpoint()
        if work.too_large:
            first, reason = next(iter(work.too_large.items()))
            raise TooLarge(
                f"{reason}. {count(work.done, 'dead letter', 'were')} moved, and "
                f"{count(len(work.too_large), 'dead letter', 'were')} too large to move. The first "
                f"one that was too large has the id {first}"
            )
        return work.done

    def _candidates(
        self, queue: Any, selection: _Collection, end: int
    ) -> tuple[array[int], Callable[[Item[Any]], bool]]:
        """Return the sorted seqs below `end` that `selection` may include, and an exact test."""
        keys = _keys_of(selection.members)
        seqs = {one[0] for one in keys if isinstance(one, tuple)}
        if ids := {one for one in keys if isinstance(one, str)}:
            seqs.update(self._look_up(queue, ids, end))

        def accept(item: Item[Any]) -> bool:
            letter = to_dead_letter(item, extension.unpack(item._extension), self._queue._cipher)
            listed = letter.id in keys or (letter.seq, letter.id) in keys
            return listed and selection.reason in (None, letter.reason)

        return array("Q", sorted(seq for seq in seqs if 0 < seq < end)), accept

    def _look_up(self, queue: Any, ids: set[str], end: int) -> Iterator[int]:
        """Return the seqs of the dead letters that may have one of the `ids`, from a cached index.

        The index is first extended to the seq `end`. The caller holds the consumer role of `queue`.
        """
        from mpqueue.reader.inspect import UnfinishedPuts

        # Remove the index from the cache during the update, so that an exception cannot leave a
        # partly updated index there.
        index = _id_indexes.pop(queue, None)
        if index is None or len(index[0]) > 4 * len(queue):  # Rebuild a mostly obsolete index.
            index = array("Q"), array("q"), 0
        seqs, hashes, complete = index
        if complete < end:
            kept, puts = bisect_left(seqs, complete), UnfinishedPuts()
            del seqs[kept:], hashes[kept:]
            for letter in self._letters_from(complete, puts):
                seqs.append(letter.seq)
                hashes.append(hash(letter.id))
            complete = min(end, puts.first_seq)
        _id_indexes[queue] = seqs, hashes, complete
        return compress(seqs, map(set(map(hash, ids)).__contains__, hashes))

    @contextmanager
    def _open_consumer(self, queue: Any, wait: float | None) -> Any:
        """Open a consumer on the dead-letter queue. It logs and skips corrupt dead letters."""
        with sparing_retained(queue):
            try:
                consumer = queue.consumer(wait, views=True, on_loss=lambda loss: None)
            except ConsumerBusy as busy:
                holder = f"process {busy.pid}" if busy.pid > 0 else "another process"
                busy.strerror = (
                    f"{self.path}: {holder} is already redriving, deleting or consuming the dead "
                    "letters; try again when it has finished"
                )
                busy.args = (busy.errno, busy.strerror)
                raise
            with consumer:
                consumer._supervise(0)  # Also deliver dead letters that have no attempts left.
                consumer._keep_order()  # Also deliver dead letters that a past consumer delayed.
                yield consumer

    def __repr__(self) -> str:
        return f"<mpqueue.DeadLetters {self.path!r}>"


@dataclass
class _Collection:
    """A `select` argument that lists dead letters or IDs, and an optional `reason` to match."""

    members: Iterable[DeadLetter | str]
    reason: str | None


def _matching(select: Select | None, reason: str | None = None) -> _Choose | _Collection | None:
    if select is not None and not callable(select):
        return _Collection(select, reason)

    def choose(letters: Iterator[DeadLetter]) -> Iterator[int]:
        letters = (each for each in letters if reason in (None, each.reason))
        return (each.seq for each in letters if select is None or _truth(select(each)))

    return None if select is None and reason is None else choose


class _RedriveTarget:
    """The destination queue and time limits of one redrive, and the dead letters seen so far."""

    def __init__(self, queue: mpqueue.Queue[Any], timeout: float | EllipsisType | None) -> None:
        self.queue = queue
        if timeout is ...:
            self.deadline, self.role_timeout = deadline_after(0), _ROLE_TIMEOUT_S
        else:
            _check(timeout=timeout)
            self.deadline = deadline_after(timeout)
            self.role_timeout = min(time_left(self.deadline), _ROLE_TIMEOUT_S)
        # The items seen so far, grouped to save memory. The key is an ID without its last two
        # characters. For each item in the group, the value has those two characters followed by a
        # checksum of the item's body and headers.
        self._seen: dict[str, bytes] = {}

    def is_first(self, item: Item[Any]) -> bool:
        """Record an item, and return whether it is the first with its ID, body and headers.

        The ID alone is not enough, because a queue that is restored from older files reuses IDs.
        """
        block, rest = item.id[:-2], item.id[-2:]
        fingerprint = rest.encode() + bytes.fromhex(checksum(item.body, item.headers))
        seen = self._seen.get(block, b"")
        self._seen[block] = seen + fingerprint
        return fingerprint not in seen


class _Pass:
    """One pass over the dead-letter queue that deletes items or moves them to the main queue.

    Items are copied in batches, and the copies are durable before the originals are acked. The pass
    stops at the sequence number that was the end of the queue when it started, so it never revisits
    an item that was redriven and has failed again.
    """

    def __init__(
        self,
        consumer: Any,
        target: _RedriveTarget | None,
        accept: Callable[[Item[Any]], bool] | None,
    ) -> None:
        self.done = 0
        # The error message for each dead letter that was too large to redrive, by item ID.
        self.too_large: dict[str, str] = {}
        self._consumer = consumer
        self._target = target
        self._accept = accept
        self._selected: list[Item[Any]] = []
        # Dead letters that duplicate an earlier one in this pass. They are acked without being
        # moved, once the earlier one has been redriven.
        self._duplicates: list[Item[Any]] = []
        self._unmoved: set[str] = set()  # The IDs of dead letters that were too large or corrupt.

    def run(self, wanted: array[int] | None, end: int, maximum: int) -> None:
        """Redrive or delete the selected dead letters.

        Args:
            wanted: Their sequence numbers in ascending order, or None for the oldest ones.
            end: The sequence number at which to stop.
            maximum: The maximum number of dead letters to select.
        """
        taken = index = 0
        while taken < maximum and (wanted is None or index < len(wanted)):
            try:
                item = self._consumer._redrive_next(0 if wanted is None else wanted[index])
            except Sealed:
                if len(self._consumer.queue):  # Dead letters remain, so the pass is incomplete.
                    raise
                break
            if item is None:
                break
            if item.seq >= end:
                self._consumer._redrive_skip(item)
                break
            listed = True
            if wanted is not None:  # `wanted` may list dead letters that are deleted or corrupt.
                index = bisect_left(wanted, item.seq, index)
                if listed := index < len(wanted) and wanted[index] == item.seq:
                    index += 1
            if listed and (self._accept is None or self._accept(item)):
                taken += 1
                self._take(item)
            else:
                self._consumer._redrive_skip(item)
            if len(self._selected) >= _BATCH_SIZE:
                self._settle()
                progress.report("Processing dead letters", self.done)
        self._settle()

    def outcome(self) -> str:
        """Return text for an error that says how many dead letters were moved or deleted."""
        verb = "deleted" if self._target is None else "moved"
        copied = "; others may be in both queues" if self._target and self._selected else ""
        return f"{count(self.done, 'dead letter', 'were')} {verb}{copied}"

    def _take(self, item: Item[Any]) -> None:
        first = self._target is None or self._target.is_first(item)
        (self._selected if first else self._duplicates).append(item)

    def _settle(self) -> None:
        """Move the collected dead letters to the main queue, or delete them if there is no target.

        Then delete each of `_duplicates`, unless a dead letter with the same ID could not be moved.
        """
        if self._target is None:
            self.done += self._ack(self._selected)
        else:
            self._move(self._selected, self._target)
        for item in [each for each in self._duplicates if each.id in self._unmoved]:
            self._duplicates.remove(item)
            self._consumer._redrive_skip(item)
        self._ack(self._duplicates)

    def _ack(self, items: list[Item[Any]]) -> int:
        number = len(items)
        self._consumer.ack_many(items)
        items.clear()
        return number

    def _move(self, items: list[Item[Any]], to: _RedriveTarget) -> None:
        size = _BATCH_SIZE
        while items:
            timeout = time_left(to.deadline)
            try:
                number = self._consumer._redrive(tuple(items[:size]), to.queue, timeout)
            except TooLarge as error:
                if size == 1:
                    self.too_large[items[0].id] = str(error)
                    self._unmoved.add(items[0].id)
                    self._consumer._redrive_skip(items.pop(0))
                size = 1  # Move the rest of the batch singly, to find the items that do not fit.
                continue
            self.done += number
            del items[:number]
            if not number:  # Nothing was moved, which means that the first item is corrupt.
                self._unmoved.add(items.pop(0).id)

    def release(self) -> None:
        """Release the selected but unprocessed dead letters, without counting an attempt."""
        for item in (*self._selected, *self._duplicates):
            self._consumer._redrive_skip(item)


@contextmanager
def _track_call(uuid: str) -> Iterator[bool]:
    """Yield whether this thread is already redriving or deleting from the queue with this UUID."""
    call = process_key(), threading.get_ident(), uuid
    nested = call in _calls
    try:
        _calls.add(call)
        yield nested
    finally:
        if not nested:
            _calls.discard(call)


def _check(**given: float | None) -> None:
    for name, value in given.items():
        if value is not None and not value >= 0:
            raise ValueError(f"{name} is {value}: it must be None or at least 0")


def _check_count(**given: int | None) -> None:
    _check(**given)
    for name, value in given.items():
        if value is not None and not hasattr(value, "__index__"):
            raise TypeError(f"{name} is {value}: it must be None or an integer")


def _expired(
    letters: Iterator[DeadLetter], before: float | None, keep: int | None
) -> Iterator[int]:
    """Yield the seqs to sweep: not parked, older than `before` and not among the `keep` newest."""
    newest: list[tuple[float, int]] = []
    for letter in letters:
        if letter.reason == PARKED:
            continue
        heappush(newest, (letter.dead_at, letter.seq))
        if len(newest) > (keep or 0):
            dead_at, seq = heappop(newest)
            if before is None or dead_at < before:
                yield seq


def _truth(result: object) -> bool:
    """Convert the result of a predicate to a bool.

    An awaitable or a generator raises TypeError, because it is always true and would select every
    dead letter.
    """
    if inspect.isgenerator(result):
        raise TypeError("select returned a generator, which is always true; use any() or all()")
    if inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError(
            f"select returned {result!r:.100}, which cannot be awaited here; pass an ordinary "
            "function, or a list of the selected dead letters"
        )
    return bool(result)


def _keys_of(select: object) -> _Keys:
    """Validate a collection of dead letters and item IDs, and prepare it for fast lookups."""
    if isinstance(select, (str, bytes)) or not isinstance(select, Iterable):
        raise TypeError(
            "select must be a predicate or a collection of dead letters or ids, "
            f"not {select!r:.100}"
        )
    if isinstance(select, Mapping):
        for one, value in select.items():
            if type(value).__name__ in ("bool", "bool_") and not value:  # Python or numpy bool.
                raise TypeError(
                    f"select maps {one!r:.100} to False, but every key of a mapping is selected; "
                    "pass a list of the selected ids"
                )
    return set(map(_key_of, select))


def _key_of(one: object) -> str | tuple[int, str]:
    if isinstance(one, DeadLetter):
        return one.seq, one.id
    if isinstance(one, str) and not one.removeprefix("d").isdecimal():
        return one
    raise TypeError(
        f"select contains {one!r:.100}; pass a DeadLetter or an item's id. A sequence number such "
        "as 7 or 'd7' is not accepted, because items and dead letters are numbered separately"
    )


# ---- decoding


def records_of(
    view: Inspection, from_seq: int = 0, puts: UnfinishedPuts | None = None
) -> Iterator[QueueRecord]:
    """Yield the intact dead letters from `from_seq` on, and log a warning if any are corrupt.

    `view` is from inspect(). If given, `puts` records the first unfinished put that the scan skips.
    """
    try:
        yield from view._items(from_seq, puts=puts)
    finally:  # Log the corruption even if the caller stops iterating early.
        if view.unreadable:
            text = "%s: %s corrupt and left out; run `mpqueue verify --deep` for details"
            log.warn(text, view.path, count(view.unreadable, "dead letter", "are"))


def to_dead_letter(
    item: Any, entries: Mapping[int, bytes], cipher: FieldCipher | None
) -> DeadLetter:
    """Build a dead letter from a stored item and its metadata entries.

    `item` comes from `mpqueue.inspect()` or from a `StoreQueue`. If `cipher` is given, it decrypts
    the failure reasons.
    """
    decrypt = str if cipher is None else cipher.decrypt_reason
    first_at, last_at, first, last = None, None, None, None
    if failures := extension.unpack_history(entries.get(layout.EXT_HISTORY, b"")):
        (first_at, first), (last_at, last) = ((ns / 1e9, text) for ns, text in failures)
    enqueued_at = extension.integer(entries, layout.EXT_ENQUEUED)
    return DeadLetter(
        seq=item.seq,
        id=item.id,
        body=item.body,
        headers=item.headers,
        dead_at=item.enqueued_at,
        enqueued_at=enqueued_at / 1e9 if enqueued_at else None,
        reason=decrypt(entries.get(layout.EXT_REASON, b"").decode("utf-8", "replace")),
        attempts=extension.integer(entries, layout.EXT_ATTEMPTS),
        first_failure=first and decrypt(first),
        first_failed_at=first_at,
        last_failure=last and decrypt(last),
        last_failed_at=last_at,
    )
