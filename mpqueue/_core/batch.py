"""Collect items and put them atomically."""

import copy
import errno
import operator
import sys
import threading
import warnings
from collections.abc import Buffer
from functools import partial
from typing import Any, Self, overload

import mpqueue
from mpqueue import _native
from mpqueue._checks.call_stack import running_loop
from mpqueue._checks.uncommitted import puts_started, record_append
from mpqueue._core.stdlib_compat import check_delay
from mpqueue._native import process_key
from mpqueue._util import plural
from mpqueue._util.deadlines import monotonic
from mpqueue.exceptions import Closed, LockTimeout, MpqueueError, Poisoned, TooLarge

# Each thread has one such list. It contains an error message if another thread has discarded items
# that this thread appended, and is otherwise empty.
_Loss = list[str]
# An uncommitted item: its body, deduplication key and delay, and the appending thread's `_Loss`.
_Entry = tuple[bytes, bytes | str | None, float | None, _Loss]
# A commit may wait this much longer than its timeout for another thread's commit to end. Without
# this margin, a commit with a timeout of 0 would fail on any contention, and a commit to a full
# queue could raise LockTimeout instead of Full.
_LOCK_GRACE_S = 0.25


class Batch[T = bytes]:
    """A group of items that are put atomically. Create one with `Queue.batch()`.

    Leaving a `with` block normally commits the batch, and an exception discards it. If the commit
    at the end of the block fails, the batch is emptied too. A RuntimeWarning is issued if items
    would otherwise be discarded silently: when an uncommitted batch is garbage-collected, or when
    `sys.exit(0)` or GeneratorExit ends the block.

    Code that appends to a batch while it processes an item must commit the batch before the item is
    acked. Otherwise `with item:`, `task_done()` and `Inbox.once()` raise `UnsettledItem` instead of
    acking, and a worker pool fails the job.

    Threads can share a batch. A commit puts the items that all threads have appended. If a failure
    in one thread empties the batch, every other thread that had items in it gets an `MpqueueError`
    from its next append or commit. However, an append does not raise this error while another
    thread is in a `with` block for the batch.

    Only one thread or asyncio task at a time can be in a `with` block for a batch, because the end
    of a block commits or discards all items in the batch. If a second thread or task tries to enter
    a block, it gets a RuntimeError.

    Attributes:
        seqs: The result of the latest commit(), or None before the first one.
    """

    __module__ = "mpqueue"

    def __init__(self, queue: mpqueue.Queue[T], timeout: float | None) -> None:
        self._queue = queue
        self._timeout = timeout
        self._entries: list[_Entry] = []
        # The value of the counter puts_started() when the last successful commit began. Before an
        # item is acked, this is compared with the counter's value at each append, to tell which
        # appends are committed. It is in a list so that record_append() sees later changes.
        self._committed = [0]
        self._process = process_key()
        self._committing = threading.RLock()
        # Held briefly while entries are taken out of `_entries` or put back after a failed commit.
        self._removing = threading.RLock()
        self._moving = [False, False]  # [a commit is in progress, a discard is in progress]
        self._thread = threading.local()
        # The thread ID, the asyncio task and the thread's `_Loss` list for each open `with` block.
        self._blocks: list[tuple[int, object, _Loss]] = []
        # The error of the last commit that failed and emptied the batch. Commits that were waiting
        # for that commit raise it too.
        self._failure: MpqueueError | None = None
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
            MpqueueError: Another thread has discarded items that this thread appended earlier.
        """
        self._check_process()
        # If another thread has discarded items that this thread appended, this call normally
        # raises. Postpone that error while another thread is in a `with` block for the batch, as
        # when the block submits appends to a thread pool. The error could reach that block through
        # a future, and end it. That would discard the batch again and cause the same error in the
        # next block, without end.
        earlier = loss[0] if (loss := self._own_loss()) else None
        if earlier and all(block[2] is loss for block in self._blocks[:1]):
            raise MpqueueError(loss.pop())
        encode = self._queue._encode
        body = _native.body_of(item if encode is None else encode(item))
        if key is not None:
            self._queue._check_key(key)
        check_delay(delay)
        self._entries.append((body, key, delay, loss))
        record_append(self, self._entries, self._committed, self._moving, loss, earlier)

    def commit(self) -> range | list[int]:
        """Put the appended items atomically, and empty the batch so that it can be reused.

        Durability, limits and errors are those of `Queue.put_many()`. If the call fails or is
        interrupted before it puts the items, they stay in the batch for another attempt. However,
        the batch is always empty after TooLarge, Poisoned and FlushFailed. If another thread is
        committing the batch, this call first waits for that commit to end, and raises the same
        error if that commit fails and empties the batch. The wait counts toward the batch's
        timeout, and can exceed it by up to 250 ms.

        Returns:
            The sequence numbers of the items that this call put, whichever thread appended them.
            They are a range, or a list if any item has a deduplication key. A duplicate has the
            sequence number of the original item.

        Raises:
            Full: No space became available in time.
            LockTimeout: Another thread's commit did not end in time. It may still put the items.
            TooLarge: An item or the whole batch exceeds a size limit. Nothing is added.
            Sealed: The queue is sealed or its handle is shut down.
            Closed: The handle is closed, or the batch belongs to the parent process.
            MpqueueError: Another thread has discarded items that this thread appended. Nothing is
                added.
        """
        return self._commit(even_if_empty=True)

    def _commit(self, *, even_if_empty: bool) -> range | list[int]:
        self._check_process()
        results: list[range | list[int]] = []
        locked: list[bool] = []
        entries: list[_Entry] = []
        loss, nested = self._own_loss(), False
        timeout, started, earlier_failure = self._timeout, monotonic(), self._failure
        wait = -1 if timeout is None else min(float(timeout) + _LOCK_GRACE_S, threading.TIMEOUT_MAX)
        try:
            # Wait for any other thread's commit, which may be putting the items that this thread
            # appended. map() and extend() run in C, so a signal handler cannot raise between taking
            # the lock and recording that in `locked`.
            locked.extend(map(self._committing.acquire, [True], [wait], strict=True))
            if locked != [True]:
                raise LockTimeout(
                    errno.ETIMEDOUT,
                    f"{self._queue.path}: another thread was still committing this batch after "
                    f"{wait:g} s; commit again, or use a separate batch in each thread",
                )
            nested, self._moving[0] = self._moving[0], True
            if self._failure and self._failure is not earlier_failure:
                loss.clear()
                raise copy.copy(self._failure)
            if timeout is not None:
                timeout = max(0.0, float(timeout) - (monotonic() - started))
            appends, count = puts_started(), 0
            try:
                with self._removing:
                    if loss:
                        raise MpqueueError(loss.pop())
                    count = len(self._entries)
                    # Take the entries out of the batch in one statement that calls no function. A
                    # signal handler can raise at any call, which could leave the removal half done.
                    entries, self._entries[:count] = self._entries[:count], []
                if not (even_if_empty or entries or self.seqs is None):
                    return self.seqs
                keys = [entry[1] for entry in entries]
                delays = tuple(entry[2] for entry in entries)
                put = partial(
                    self._queue._put_encoded,
                    [entry[0] for entry in entries],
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
                    with self._removing:
                        self._entries[:0] = entries
                elif not results:
                    self._notify_threads(entries, error)
                    if isinstance(error, MpqueueError):
                        self._failure = copy.copy(error)  # Unlike `error`, a copy has no traceback.
                raise
            self.seqs, self._committed[0] = results[0], appends
        finally:
            if locked == [True]:
                self._moving[0] = nested
                self._committing.release()
        return results[0]

    def _own_loss(self) -> _Loss:
        loss: _Loss = self._thread.__dict__.setdefault("loss", [])
        return loss

    def _notify_threads(self, entries: list[_Entry], cause: object) -> None:
        """Arrange for other threads to learn that the exception `cause` has emptied the batch.

        This affects the threads that appended `entries` and any thread in a `with` block for the
        batch. Each gets an MpqueueError from a later append or commit. The calling thread does not
        get that error, even if one was already pending for it.
        """
        message = (
            f"{self._queue.path}: {type(cause).__name__} in another thread emptied this batch, so "
            "the items that this thread appended may not have been put; append them again, and "
            "use a separate batch in each thread"
        )
        for loss in [entry[3] for entry in entries] + [block[2] for block in self._blocks.copy()]:
            loss[:] = [message]
        self._own_loss().clear()

    def _discard(self, cause: object) -> None:
        # In a forked child, do not take the lock. A thread of the parent may have held it at the
        # time of the fork, and would never release it in the child.
        if self._process != process_key():
            self._entries.clear()
            return
        with self._removing:
            try:
                self._moving[1], count = True, len(self._entries)
                entries, self._entries[:count] = self._entries[:count], []
                self._notify_threads(entries, cause)
            finally:
                self._moving[1] = False

    def __len__(self) -> int:
        return len(self._entries)

    def __enter__(self) -> Self:
        task = (loop := running_loop()) and sys.modules["asyncio"].current_task(loop)
        self._blocks.append(block := (threading.get_ident(), task, self._own_loss()))
        if self._blocks[0] != block:
            self._blocks.remove(block)
            raise RuntimeError(
                f"{self._queue.path}: another thread or task is in a `with` block for this batch; "
                "use a separate batch for each block, as in `with q.batch() as batch:`"
            )
        return self

    def __exit__(self, kind: type[BaseException] | None, error: object, *_: object) -> None:
        discard = True
        try:
            del self._blocks[:1]
            if kind is None:
                # Commit even if the batch looks empty. Another thread's commit may have taken the
                # items and can still fail, and _commit() waits for it.
                if self._entries or self._process == process_key():
                    self._commit(even_if_empty=False)
                discard = False  # Keep any items that another thread appended during the commit.
            elif kind is GeneratorExit or (isinstance(error, SystemExit) and not error.code):
                # Warn that the batch's items are discarded, because GeneratorExit and sys.exit(0)
                # produce neither a traceback nor a failing exit status.
                self._warn_discarded(len(self), f"call commit() before {error!r} ends the block")
        finally:
            if discard:
                self._discard(sys.exception() or error)

    def __del__(self) -> None:
        # `_entries` is missing if a signal interrupted __init__().
        if lost := len(getattr(self, "_entries", ())):
            # Free the bodies, but leave a placeholder in the list. An enclosing `with item:` block
            # has a reference to this list, and refuses to ack its item if the list is not empty.
            # Emptying the list would let the block ack although the appended items were never put.
            self._entries[:] = [(b"", None, None, [])]
        self._warn_discarded(lost, "use `with q.batch()` or call commit()")

    def _warn_discarded(self, lost: int, remedy: str) -> None:
        if lost and self._process == process_key():
            warnings.warn(
                f"{self._queue.path}: a batch was dropped without commit(): "
                f"{plural.count(lost, 'appended item', 'were')} not put; {remedy}",
                RuntimeWarning,
                stacklevel=3,
            )

    def _check_process(self) -> None:
        if self._process != process_key():
            raise Closed(
                f"{self._queue.path}: this batch belongs to the parent process; create a new batch"
            )
