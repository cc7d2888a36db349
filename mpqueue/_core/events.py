"""Log the events that the C core reports, such as a recovery or a stalled put."""

import os
from typing import Any

from mpqueue import _native
from mpqueue._util import log
from mpqueue._util.plural import count
from mpqueue._util.queue_files import is_dead_letter_queue


def report_events(
    queue: Any,
    events: int,
    lost_items: int,
    lost_bytes: int,
    holder: int,
    producer: int,
    torn_items: int,
    at_most: int,
    dead_letter_error: str,
) -> None:
    """Log a message for each EVENT_* flag that is set in `events`.

    Args:
        queue: The `Queue` on which the events occurred.
        events: The flags. Each of the remaining arguments is used for only one flag.
        lost_items: The number of missing or corrupt items that were skipped.
        lost_bytes: The size of the skipped data.
        holder: The PID of the process that holds the header lock.
        producer: The PID of the producer whose put has stalled, or 0 if it is unknown.
        torn_items: The number of incomplete items that recovery found.
        at_most: An estimate of the most items that the crash can have lost, including `torn_items`.
        dead_letter_error: The reason why the dead-letter queue could not be written.
    """
    path = queue.path
    if events & _native.EVENT_LOSS:
        log.warn(
            "%s: skipped missing or corrupt data: %s%s lost; run `mpqueue verify --deep` to "
            "check the remaining items",
            path,
            count(lost_items, "item"),
            f", {count(lost_bytes, 'byte')}" if lost_bytes else "",
        )
    if events & _native.EVENT_RECOVERED:
        bounded = queue.options.durability != "none"
        (log.warn if torn_items else log.warn_if_configured)(
            "%s: recovered after a crash: %s incomplete, and %s may be missing%s",
            path,
            count(torn_items, "item", "were"),
            f"at most {at_most} in total" if bounded else "other unflushed items",
            "; the discarded bytes were saved in corrupt/ if space allowed" if torn_items else "",
        )
    if events & _native.EVENT_END_UNKNOWN:
        log.warn(
            "%s: the newest segment file is missing or corrupt. If the machine crashed, the "
            "last items put before the crash may be lost without being counted in the statistic "
            "lost_items; check whether your producers must put them again",
            path,
        )
    if events & _native.EVENT_KEYS_LOST:
        log.warn(
            "%s: the file `keys` was missing or corrupt, so some deduplication keys may have been "
            "forgotten. A put that repeats such a key adds a second item; check whether your "
            "producers repeat earlier puts",
            path,
        )
    if events & _native.EVENT_LEFTOVERS:
        log.warn(
            "%s: the queue was restored from a copy, and the segment files that are not part of "
            "that copy were moved to corrupt/. If the replaced queue had unacked items that the "
            "copy lacks, your producers must put those items again",
            path,
        )
    # A backup never contains the file `dead/control`. If that file exists when a backup is first
    # opened, the backup was copied over an existing queue whose dead-letter queue remains.
    replaced = events & _native.EVENT_RESTORED and os.path.exists(f"{path}/dead/control")
    if replaced and not queue._counter_stats().dead_items:
        log.warn(
            "%s: the restored backup has no dead letters, so the existing ones were kept. They "
            "belong to the queue that the backup replaced, and some of their items may also be "
            "in the restored queue. Check `mpqueue dead list` before you retry or drop them",
            path,
        )
    if events & _native.EVENT_DEAD and is_dead_letter_queue(os.path.realpath(path)):
        log.warn(
            "%s: this is a dead-letter queue, so its items that reach max_attempts cannot be "
            "dead-lettered again. They stay in place and are no longer delivered. Remove them "
            "with `mpqueue dead retry` or `mpqueue dead drop`",
            path,
        )
    elif events & _native.EVENT_DEAD:
        log.warn(
            "%s: cannot write to the dead-letter queue %s/dead (%s). The consumer keeps trying "
            "to move the items that have reached max_attempts there. Until it succeeds, they stay "
            "queued and are not delivered. Run `mpqueue doctor` to find the cause. To deliver "
            "them again instead, raise max_attempts and restart the consumer",
            path,
            path,
            dead_letter_error,
        )
    if events & _native.EVENT_TAKEOVER:
        log.warn_if_configured(
            "%s: a process died while it held the header lock, and the lock has been recovered; "
            "no action is needed",
            path,
        )
    if events & _native.EVENT_LOCK_WAIT:
        log.warn(
            "%s: waited more than 10 s for the header lock, held by process %d; no process can put "
            "items until that lock is released, so check whether the holder is stopped",
            path,
            holder,
        )
    if events & _native.EVENT_STALLED_PUT:
        log.warn(
            "%s: delivery is paused because %s has not finished a put for more than 2 s. If "
            "that process is stopped, for example by Ctrl-Z, resume it with `kill -CONT %s` "
            "or kill it; otherwise, check the disk",
            path,
            f"process {producer}" if producer else "an unknown process",
            producer or "PID",
        )
    # If the semaphore could not be created, skip this warning. semaphore.ensure() logs that case.
    if events & _native.EVENT_NO_SEMAPHORE and queue._has_semaphore:
        log.warn_if_configured(
            "%s: the semaphore is missing or differs from the one that other processes use. "
            "No data is at risk, but this process waits for the header lock on a futex, and "
            "waits may take up to 64 ms longer. Mount the same /dev/shm in every container, or "
            "use one IPC namespace (--ipc=container:NAME). If the semaphore was removed, "
            "close the queue in every process and open it again",
            path,
        )
