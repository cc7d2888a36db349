"""Collect items and put them atomically."""

from __future__ import annotations

import copy
import errno
import operator
import threading
import warnings
from functools import partial
from typing import Any, Generic, Self, overload

from typing_extensions import Buffer, TypeVar

import mpqueue
from mpqueue import _native
from mpqueue._checks.uncommitted import puts_started, record_append
from mpqueue._core.stdlib_compat import check_delay
from mpqueue._native import process_key
from mpqueue._util.deadlines import monotonic
from mpqueue.exceptions import Closed, LockTimeout, MpqueueError, Poisoned, TooLarge

T = TypeVar("T", default=bytes)
# A pending item: its body, deduplication key and delay.
_Entry = tuple[bytes, bytes | str | None, float | None]
# A commit may wait this much longer than its timeout for another thread's commit to end. Without
# this margin, a commit with a timeout of 0 would fail on any contention, and a commit to a full
# queue could raise LockTimeout instead of Full.
_LOCK_GRACE_S = 0.25


class Batch(Generic[T]):
    """A group of items that are put atomically. Create one with `Queue.batch()`.

    Leaving a `with` block normally commits the batch, and an exception discards it. If the commit
    at the end of the block fails, the batch is emptied too. A RuntimeWarning is issued if items
    would otherwise be discarded silently: when an uncommitted batch is garbage-collected, or when
    `sys.exit(0)` or GeneratorExit ends the block.

    Code that appends to a batch while it processes an item must commit the batch before the item is
    acked. Otherwise `with item:`, `task_done()` and `Inbox.once()` raise `UnsettledItem` instead of
    acking, and a worker pool fails the job.

    Attributes:
        seqs: The result of the latest commit(), or None before the first one.
    """

    __module__ = "mpqueue"

    def __init__(self, queue: mpqueue.Queue[T], timeout: float | None) -> None:
        self._queue = queue
        self._timeout = timeout
        self._entries: list[_Entry] = []
        self._committed = [0]  # puts_started() as of the start of the last successful commit.
        self._process = process_key()
        self._committing = threading.RLock()
        self._failure: MpqueueError | None = None  # The last error that emptied the batch.
        self.seqs: range | list[int] | None = None

    @overload
    def append(
        self: Batch[bytes],
        item: Buffer,
        *,
        key: bytes | str | None = None,
        delay: float | None = None,
    ) -> None: ...
    @overload
    def append(
        self, item: T, *, key: bytes | str | None = None, delay: float | None = None
    ) -> None: ...

    def append(
        self, item: Any, *, key: bytes | str | None = None, delay: float | None = None
    ) -> None:
        """Encode or copy an item and add it to the batch. Its size is checked on commit.

        If this call raises, the batch is unchanged and can still be committed.

        Args:
            item: A bytes-like object, or a value for the queue's codec.
            key: A deduplication key, as for `Queue.put()`.
            delay: The number of seconds after the commit before the item can be delivered.

        Raises:
            TypeError: The item or key has an unsupported type.
            ValueError: The key or delay is invalid.
            Closed: The batch belongs to the parent process.
        """
        self._check_process()
        encode = self._queue._encode
        body = _native.body_of(item if encode is None else encode(item))
        if key is not None:
            self._queue._check_key(key)
        check_delay(delay)
        self._entries.append((body, key, delay))
        record_append(self, self._entries, self._committed)

    def commit(self) -> range | list[int]:
        """Put the appended items atomically, and empty the batch so that it can be reused.

        Durability, limits and errors are those of `Queue.put_many()`. If the call fails or is
        interrupted before it puts the items, they stay in the batch for another attempt. However,
        the batch is always empty after TooLarge, Poisoned and FlushFailed. If another thread is
        committing the batch, this call first waits for that commit to end, and raises the same
        error if that commit fails and empties the batch. The wait counts toward the batch's
        timeout, and can exceed it by up to 250 ms.

        Returns:
            The sequence numbers as a range, or as a list if any item has a deduplication key. A
            duplicate has the sequence number of the original item.

        Raises:
            Full: No space became available in time.
            LockTimeout: Another thread's commit did not end in time. It may still put the items.
            TooLarge: An item or the whole batch exceeds a size limit. Nothing is added.
            Sealed: The queue is sealed or its handle is shut down.
            Closed: The handle is closed, or the batch belongs to the parent process.
        """
        return self._commit(even_if_empty=True)

    def _commit(self, *, even_if_empty: bool) -> range | list[int]:
        self._check_process()
        results: list[range | list[int]] = []
        locked: list[bool] = []
        timeout, started, earlier_failure = self._timeout, monotonic(), self._failure
        wait = -1 if timeout is None else min(float(timeout) + _LOCK_GRACE_S, threading.TIMEOUT_MAX)
        try:
            # Wait for any other thread's commit, which may be putting the items that this thread
            # appended. map() and extend() run in C, so a signal handler cannot raise between taking
            # the lock and recording that in `locked`.
            locked.extend(map(self._committing.acquire, [True], [wait]))
            if locked != [True]:
                raise LockTimeout(
                    errno.ETIMEDOUT,
                    f"{self._queue.path}: another thread was still committing this batch after "
                    f"{wait:g} s; commit again, or use a separate batch in each thread",
                )
            if self._failure and self._failure is not earlier_failure:
                raise copy.copy(self._failure)
            if not (even_if_empty or self._entries or self.seqs is None):
                return self.seqs
            if timeout is not None:
                timeout = max(0.0, float(timeout) - (monotonic() - started))
            appends, count = puts_started(), len(self._entries)
            # Take the entries out of the batch in one statement that calls no function. A signal
            # handler can raise at any call, which could otherwise leave the removal half done.
            entries, self._entries[:count] = self._entries[:count], []
            try:
                keys = [key for _, key, _ in entries]
                delays = tuple(delay for _, _, delay in entries)
                put = partial(
                    self._queue._put_encoded,
                    [body for body, _, _ in entries],
                    timeout=timeout,
                    keys=keys if keys.count(None) < count else None,
                    delay=delays if any(delays) else None,
                )
                # A signal handler could raise between the put and an assignment of its result, so
                # the items would seem not to have been put. map() and extend() run in C, and save
                # the result before a handler can run.
                results.extend(map(operator.call, [put]))
            except BaseException as error:
                accepted = count if results else getattr(error, "accepted", 0)
                if not accepted and not isinstance(error, TooLarge | Poisoned):
                    self._entries[:0] = entries
                elif isinstance(error, MpqueueError):
                    self._failure = copy.copy(error)  # The copy has no traceback to keep alive.
                raise
            self.seqs, self._committed[0] = results[0], appends
        finally:
            if locked == [True]:
                self._committing.release()
        return results[0]

    def __len__(self) -> int:
        return len(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: object, *_: object) -> None:
        discard = True
        try:
            if kind is None:
                # The batch also looks empty during another thread's commit, which can still fail.
                if self._entries or self._process == process_key():
                    self._commit(even_if_empty=False)
                discard = False  # Another thread may have appended during the commit.
            elif kind is GeneratorExit or (isinstance(error, SystemExit) and not error.code):
                # Warn about the discarded items, because these exceptions produce neither a
                # traceback nor a failing exit status.
                self._warn_discarded(len(self), f"call commit() before {error!r} ends the block")
        finally:
            if discard:
                self._entries.clear()

    def __del__(self) -> None:
        # `_entries` is missing if a signal interrupted __init__().
        if lost := len(getattr(self, "_entries", ())):
            # Free the bodies, but leave a placeholder in the list. An enclosing `with item:` block
            # must not ack after these items were lost, and it refuses to ack only if this list is
            # not empty.
            self._entries[:] = [(b"", None, None)]
        self._warn_discarded(lost, "use `with q.batch()` or call commit()")

    def _warn_discarded(self, lost: int, remedy: str) -> None:
        if lost and self._process == process_key():
            warnings.warn(
                f"{self._queue.path}: a batch was dropped without commit(): {lost} "
                f"appended items were not put; {remedy}",
                RuntimeWarning,
                stacklevel=3,
            )

    def _check_process(self) -> None:
        if self._process != process_key():
            raise Closed(
                f"{self._queue.path}: this batch belongs to the parent process; create a new batch"
            )
