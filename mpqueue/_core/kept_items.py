"""Handle the items that task_done() must not ack, because their work failed or was interrupted.

Code written for `queue.Queue` does not expect an item to be delivered again. An item whose work
failed is therefore dead-lettered. An item whose work was interrupted by Ctrl-C or an exit normally
stays in flight until the consumer closes.
"""

import sys
import threading
from collections import Counter
from contextlib import suppress
from typing import Any

from mpqueue._checks import blame, unwinding
from mpqueue._core.task_leases import lease_timeout, set_leases
from mpqueue._native import is_exiting_after_ctrl_c, process_key
from mpqueue._util import log
from mpqueue._util.deadlines import deadline_after
from mpqueue._util.plural import count
from mpqueue.exceptions import MpqueueError, StaleItem

_RETRY_SECONDS = 0.1
_UNFINISHED_ADVICE = (
    "Call task_done() for every finished item, including a sentinel that stops a worker, or open "
    "the queue with auto_ack=True"
)
_INTERRUPTED_ADVICE = (
    "task_done() does not ack during sys.exit(), Ctrl-C or a cancellation, or if the loop ends "
    "before it has used the value from get(), because the work may be unfinished. To stop at a "
    "sentinel, compare the value with it and use break or return. Join worker threads before "
    "exiting. If you finish the work after Ctrl-C, call task_done() after the whole `try` "
    "statement, and not in its `except` or `finally` clause"
)


def release_all(items: list[Any]) -> None:
    """Return each unsettled item in `items` to the queue, after task_done() has failed.

    task_done() has already stopped tracking these items, so no later call could ack them.
    """
    for item in items:
        if not item.settled:
            item._unreserve()


class KeptItems:
    """The items that stay in flight although task_done() was called for them.

    Args:
        consumer: The consumer that delivered the items.
        lock: The reentrant lock of the `Tasks` object that owns this one.
    """

    def __init__(self, consumer: Any, lock: threading.RLock) -> None:
        self._consumer = consumer
        self._path = consumer.queue.path
        self._lock = lock
        self._process = process_key()
        self.by_seq: dict[int, Any] = {}
        # The items whose work failed but that could not be dead-lettered yet, each with the reason
        # for its dead letter. They are also in `by_seq`.
        self.failed: dict[Any, str] = {}
        self.last_error = ""  # The message of the error that last added an item to `failed`.
        self.retry_at = 0.0  # The monotonic time at which to retry a failed dead-lettering.
        self._reported = False  # Whether report_interrupted() has logged its warning.

    def advice(self) -> str:
        """Return the advice for the warning that the queue was closed with unacked items."""
        if self.failed:
            return f"Failed items could not be dead-lettered: {self.last_error}"
        return _INTERRUPTED_ADVICE if self.by_seq else _UNFINISHED_ADVICE

    def report_interrupted(self) -> None:
        """Warn once if interrupted items are still in flight. get() calls this while it waits."""
        if len(self.by_seq) > len(self.failed) and not self._reported:
            self._reported = True
            log.warn(
                "%s: task_done() did not ack %s, because a signal, an exit or a cancellation may "
                "have interrupted the work. Each interrupted item stays in flight, and join() in "
                "other processes waits for it. Close and reopen the queue to have it delivered "
                "again. To have a job retried after a timeout, call task_done(value) while the "
                "timeout's exception is propagating, or use `with item:`",
                self._path,
                count(len(self.by_seq) - len(self.failed), "item"),
            )

    def keep(self, items: list[Any]) -> None:
        """Keep each unsettled item in `items` in flight, and restart its lease."""
        self.by_seq.update((item.seq, item) for item in items if not item.settled)
        # The leases may have been suspended because a task_done() call did not say which item was
        # finished. Restart them, so that they can expire again.
        set_leases(items, lease_timeout(self._consumer))

    def interrupt(self, item: Any) -> None:
        """Handle an item whose work was interrupted before task_done().

        The outcome depends on the interruption:

        - If one job was canceled, as by a timeout, and the program keeps running, nack the item.
        - If the job was canceled but SIGINT or SIGTERM has been handled since the delivery, count
          no attempt. Release the item if the canceled task called task_done() itself. Keep it in
          flight if the call ran in another thread, as in `to_thread(q.task_done)`.
        - Otherwise, keep the item in flight. Examples are Ctrl-C, sys.exit() and a cancellation
          that is part of an orderly shutdown.
        """
        if reason := unwinding.job_cancellation():
            with suppress(MpqueueError, OSError):  # Let the cancellation propagate instead.
                if not blame.is_shutdown_since(sys.exception(), item._signals):
                    item.nack(reason=reason)
                elif sys.exception() is not None:
                    item.release()
        self.keep([item])

    def dead_letter(self, failed: dict[Any, str]) -> None:
        """Dead-letter failed items, without masking the exception that is propagating.

        `failed` maps each item to the reason for its dead letter. The items are not nacked, because
        join() would wait forever for an item that always fails.

        The outcomes are logged. If a queue or I/O error prevents an item's move, the item stays in
        flight and is added to `self.failed` for retry_dead_letters().
        """
        outcomes: Counter[tuple[str, str]] = Counter()
        for item, reason in failed.items():
            try:
                item.dead_letter(reason)
            except (MpqueueError, OSError) as error:
                with self._lock:
                    self.keep([item])
                    if not item.settled:
                        self.failed[item] = reason
                        self.last_error = str(error)
                outcomes["not acked", f"{reason}, and dead-lettering failed: {error}"] += 1
            else:
                outcomes["not acked" if item._lost else "dead-lettered", reason] += 1
        for (outcome, reason), number in outcomes.items():
            log.warn("%s: %s %s: %s", self._path, count(number, "item", "were"), outcome, reason)

    def retry_dead_letters(self) -> None:
        """Try again to dead-letter the items in `self.failed`, and forget those that are settled.

        Stop at the first error, without raising it. Do nothing in a forked child.
        """
        if not self.failed or self._process != process_key():
            return
        with self._lock:
            self.retry_at = deadline_after(_RETRY_SECONDS)
            for item, reason in list(self.failed.items()):
                try:
                    with suppress(StaleItem):
                        item.dead_letter(reason)
                except MpqueueError, OSError, ReferenceError:
                    return
                if self.by_seq.get(seq := item.seq) is item:
                    del self.by_seq[seq]
                self.failed.pop(item, None)

    def nack_all(self) -> None:
        """Nack and forget all items in `by_seq`, even those that are waiting to be dead-lettered.

        Do nothing if the process is exiting after Ctrl-C.
        """
        if is_exiting_after_ctrl_c():  # A nack would use up an attempt for nothing.
            return
        with self._lock:
            items, self.by_seq = self.by_seq, {}
            self.failed.clear()
        for item in items.values():
            with suppress(StaleItem):
                item.nack(reason="interrupted before task_done()")
