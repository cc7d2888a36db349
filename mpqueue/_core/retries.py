"""Reject a put that would be discarded as a duplicate of the item being processed.

An application may try to retry an item by putting it again with the same deduplication key or
`once-id` header. The copy would be discarded, so the retry would never happen.

native/python/checks/put_retry.c states the rules and applies them to `Queue`. This module has the
helpers that apply the same rules to inboxes, to jobs and to `StoreQueue`.

Each time that a thread or task begins to work on an item, it gets a unique *read ID*.
"""

import contextlib
import functools
import itertools
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from queue import Empty
from typing import Any

from mpqueue._checks import call_stack
from mpqueue._native import body_of
from mpqueue._util import log

ADVICE = "Put it with a different key or, if you have an Item, retry it with item.nack(delay=...)"
"""The advice in the error for a put that reuses the key of the item being processed.

put_retry.c uses it too.
"""


class _PerThread(threading.local):
    # The deduplication key that this thread last read from `StoreItem.key`, and the UUID of the
    # queue that the item belongs to.
    key: tuple[bytes | None, str] = (None, "")
    attempts = 0  # The number of delivery attempts of the item whose key was read last.


this_thread = _PerThread()
type _Processed = tuple[str, frozenset[str]]  # A queue's UUID, and the identities of its items.
# The items of this thread's or task's running inbox block. The list is emptied when the block ends.
_in_block: ContextVar[list[_Processed]] = ContextVar("mpqueue_block")
# The items of the last inbox block that has ended without an exception.
_after_block: ContextVar[_Processed] = ContextVar("mpqueue_last", default=("", frozenset()))
# Identifies the item that this thread or task read last, and is presumably still processing. Items
# without a deduplication key are ignored. record_read() sets the value, and new tasks and
# asyncio.to_thread() inherit it.
_current: ContextVar[object] = ContextVar("mpqueue_item", default=False)
_read_ids = itertools.count(1)
# For each queue UUID, the highest sequence number of an item with a deduplication key that this
# process has read. check_duplicate() uses it to tell whether an item was already delivered.
_highest_read: dict[bytes | str, int] = {}
JOB_VARIABLE = "MPQUEUE_EXEC_ITEMS"
"""The environment variable that describes the running job. put_retry.c uses it too.

`mpqueue exec` sets it to the result of describe_job(). A worker of a pool sets it to the path of a
file that holds that result, padded with spaces to JOB_FILE_SIZE bytes.
"""
JOB_FILE_SIZE = 80


def _inherited_job() -> str:
    value = os.environ.get(JOB_VARIABLE, "")
    # A pool's worker sets the variable to a path in /proc. If that worker has exited, the path can
    # refer to anything, such as a pipe, so open only a regular file.
    if value.startswith("/") and os.path.isfile(value):
        with contextlib.suppress(OSError), open(value, "rb") as file:
            return file.read(JOB_FILE_SIZE).decode("latin-1")
    return value


running_job: Callable[[], str] = _inherited_job
"""Return describe_job() for the job that this process is running, or "" if there is none.

A worker of a pool replaces this function.
"""
is_piped_job: Callable[[str, int], bool] = lambda uuid, seq: False  # noqa: E731
"""Return whether this process is reading the output of an item's job from a pipe.

The arguments are the queue's UUID and one of key_seqs(). The CLI replaces this function.
"""


def key_seqs(uuid: str, item_id: str, seq: int) -> set[int]:
    """Return the sequence numbers to which the queue `uuid` may map an item's deduplication key.

    The key maps to the sequence number that the item got when it was put into this queue. If the
    item has since been moved, as by requeue(), that number is the one in its ID. If the item was
    imported from another queue, it is the current number, `seq`.
    """
    origin, _, first_seq = item_id.split(":")
    return {seq, int(first_seq)} if origin == uuid else {seq}


def describe_job(uuid: str, items: Iterable[tuple[str, int]]) -> str:
    """Return a string that identifies a job's items, each of which is given as (item ID, seq).

    The string has the queue's UUID and the key_seqs() of each item, separated by spaces.
    """
    return " ".join([uuid, *(str(seq) for item in items for seq in key_seqs(uuid, *item))])


def record_read(uuid: bytes | str, seq: int) -> object:
    """Record that this thread or task is now processing an item that has a deduplication key.

    Return a new read ID. is_current() returns True for that ID until this thread or task calls
    record_read() or begin_work() again. `uuid` identifies the queue, and `seq` the item.
    """
    if seq > _highest_read.get(uuid, 0):
        _highest_read[uuid] = seq
    return begin_work()


def begin_work() -> int:
    """Record that this thread or task begins to work on an item, and return a new read ID.

    The caller may already be handling an exception, as when it reserves an item in an `except`
    clause. This function tags that exception, so that suggests_retry() does not mistake it for a
    failure of the new item.
    """
    _current.set(read_id := next(_read_ids))
    # Store the read ID on the exception. Saving the exception's id() instead would be unreliable
    # because ids are reused, and saving a reference would keep its traceback's frames alive.
    if (error := sys.exception()) is not None:
        vars(error)["_mpqueue_read"] = read_id
    return read_id


def is_current(read_id: object) -> bool:
    """Return whether `read_id` came from the latest begin_work() call in this thread or task."""
    return read_id is _current.get()


def suggests_retry(delayed: object) -> bool:
    """Return whether a put looks like a retry of the item that the caller is processing.

    That is the case if the put is `delayed`, or is made while an exception is being handled. Empty
    does not count, nor does an exception that was already being handled when the work began.
    """
    if delayed:
        return True
    error = sys.exception() or call_stack.capture(0).error
    if error is None or isinstance(error, Empty):
        return False
    return not is_current(vars(error).get("_mpqueue_read"))


def check_duplicate(path: str, uuid: bytes | str, seq: int, delayed: bool, read_id: object) -> bool:
    """Return whether a put must raise because it has the same deduplication key as item `seq`.

    Normally, a put with a duplicate key is discarded silently. If the put is meant to retry item
    `seq`, that would lose the job. Therefore return True if the caller is processing item `seq` and
    suggests_retry() is true. If it is unclear whether the put is a retry, log a warning and return
    False.

    `read_id` is the result of `record_read()` if item `seq` is in flight, and otherwise None.
    """
    is_job = isinstance(uuid, bytes) and _is_job(uuid.hex(), seq)
    if (is_job or is_current(read_id)) and suggests_retry(delayed):
        return True
    if is_job or read_id or (delayed and seq <= _highest_read.get(uuid, 0)):
        warn_same_key(path)
    return False


def _is_job(uuid: str, seq: int) -> bool:
    """Return whether this process runs the job of item `seq`, or reads its output from a pipe."""
    job = running_job()
    return (job.startswith(uuid) and f" {seq} " in f"{job} ") or is_piped_job(uuid, seq)


@contextlib.contextmanager
def refusing_copies(uuid: str, identities: Iterable[str]) -> Iterator[None]:
    """Make check_put() refuse copies of the items that an inbox processes during the block.

    `uuid` identifies the inbox's queue. `identities` has `pipeline.identity()` of each item.
    """
    previous, pair = _in_block.get([]), (uuid, frozenset(identities))
    _in_block.set(active := [pair])
    try:
        yield
    finally:
        active.clear()  # Also end the block for the asyncio tasks that inherited this list.
        _in_block.set(previous)
    _after_block.set(pair)


def check_put(queue: Any, body: Any, headers: Mapping[str, str]) -> None:
    """Raise ValueError if the caller's inbox would discard the new item as a duplicate."""
    from mpqueue._model.once import CHECK, valid_id

    # If mpqueue generated the `once-id`, the application has not chosen to have the copy discarded.
    # Refuse it for other queues too, from which it could come back, and also after the block.
    is_generated, uuid = CHECK in headers, queue._files_uuid
    refused = [ids for source, ids in _in_block.get([]) if source == uuid or is_generated]
    source, last = _after_block.get()
    if source == uuid and is_generated:
        refused.append(last)
    if any(valid_id(body_of(body), headers) in each for each in refused):
        raise ValueError(
            f"{queue.path}: this put has the `once-id` header of an item that an inbox has "
            "processed or is processing, so that inbox would discard the copy as a duplicate if "
            "the copy reached its queue; nothing was put. Raise an exception inside once() to "
            "retry the item, or copy it with mpqueue.pipeline.put()"
        )


@functools.lru_cache(256)
def warn_same_key(path: str) -> None:
    """Warn that a put that may be a retry was discarded as a duplicate.

    lru_cache limits the warning to once per queue.
    """
    log.warn(
        "%s: a put was discarded as a duplicate of an item that was already delivered. If it was "
        "meant to retry the item, that retry will not happen; nack the item or use a different "
        "key. Further such puts are not reported",
        path,
    )


def same_key(path: str, accepted: int = 0) -> ValueError:
    """Return the error for a retry that has the deduplication key of the original item.

    If the retry was part of a batch that has already been put, `accepted` is the size of the batch.
    """
    outcome = "nothing was put"
    if accepted > 1:
        outcome = "the duplicate was not put, but the rest of the batch was"
    error = ValueError(
        f"{path}: this put has the deduplication key of the item being processed, so it would be "
        f"discarded as a duplicate; {outcome}. {ADVICE}"
    )
    vars(error)["accepted"] = accepted
    return error
