"""Move items between queues so that the receiver can detect duplicates.

An *input* is an item that is being processed, and its *outputs* are the items that are put for it.
A process that is killed after putting an output but before acking the input puts the output again
when it restarts. Both copies carry the same `once-id` header, which `mpqueue.inbox` uses to drop
the second. The header is derived from the input's identity, the destination and the `part` argument
of `put()`. Outputs that reach a queue by different routes therefore have different headers, and are
not mistaken for duplicates.

A second header, `once-check`, contains a hash of the stored body and the other headers. If an
application copies both headers to a different item, the hash no longer matches. `once-id` is then
ignored, so the new item is not mistaken for a duplicate.
"""

import functools
import hashlib
import json
import math
import sys
from collections.abc import Mapping
from typing import Any

from mpqueue import _native
from mpqueue._checks import task_resources, uncommitted
from mpqueue._core.consumer import Item
from mpqueue._core.queue import Queue, require_queue
from mpqueue._model import once
from mpqueue._model.extension import header_dict
from mpqueue._util import log
from mpqueue.codecs.encrypted import _Bound, is_encrypted
from mpqueue.exceptions import StaleItem

__all__ = ["ONCE_ID", "forward", "identity", "put"]

ONCE_ID = once.ID
"""The name of the header whose value is shared by all duplicates of an item."""


def identity(item: Item[Any]) -> str:
    """Return an identifier that is the same for all deliveries and duplicates of an item.

    Args:
        item: A delivered item.

    Returns:
        The item's `once-id` header, or `item.id` if it has none. The result is also `item.id` if
        the header was copied from an item with a different body or different headers.
    """
    return once.valid_id(item.body, _stored_headers(item)) or item.id


def _stored_headers(item: Item[Any]) -> dict[str, str]:
    """Return an item's headers as they were put, ignoring later edits of `item.headers`."""
    return getattr(item, "_stored_headers", item.headers)


@functools.lru_cache(4096)
def _versions(key: str) -> set[tuple[int, int]]:
    """Return the set in which `put()` records what this process has put with the `once-id` `key`.

    Each element is a pair (hash of the output's body, n). n is the input's sequence number if the
    input was requeued, and 0 otherwise. `put()` warns when it adds a second element, because an
    inbox applies only the first output with that `once-id`. Only recent keys are remembered.
    """
    return set()


def _check_codecs(item: Item[Any], queue: Queue[Any], body: Any) -> None:
    """Raise ValueError if no consumer of `queue` would be able to read the output correctly."""
    source, target = item._codec_name, queue.options.codec
    if queue._encode is None and is_encrypted(target):
        raise ValueError(
            f"{queue.path}: the destination is encrypted, but raw=True would bypass the "
            "encryption; open it with its Aes codec"
        )
    if source == "bytes" or not isinstance(body, bytes | bytearray | memoryview):
        return
    if is_encrypted(source) and body == item.body:
        raise ValueError(
            f"{queue.path}: the body of item {item.id} is ciphertext that only its own queue can "
            "decrypt; open the source with its Aes codec and pass item.value"
        )
    if queue._encode is None and target not in ("bytes", source) and body == item.body:
        raise ValueError(
            f"{queue.path}: the body of item {item.id} has the codec {source!r}, but the "
            f"destination has {target!r}; open both queues without raw=True and pass item.value"
        )


def put(
    item: Item[Any],
    queue: Queue[Any],
    body: Any,
    *,
    part: str,
    headers: Mapping[str, str] | None = None,
    timeout: float | None = None,
) -> None:
    """Put one output of `item` into `queue`. The output is durable on return.

    Args:
        item: The input. It stays reserved; ack it after its last output.
        queue: The destination.
        body: The value to put, which the destination's codec encodes.
        part: A name that is unique among the item's outputs and the same on every delivery. If
            you requeue or nack the item to produce further outputs, give those new names.
        headers: Headers to send in addition to `once-id`. Defaults to the item's headers.
        timeout: Seconds to wait for free space, as for `Queue.put()`.

    Raises:
        TypeError: The destination is not a `Queue`.
        ValueError: Nothing was put, for one of the following reasons:

            - The destination is encrypted, but was opened with `raw=True`.
            - `body` is the item's stored body, and the destination has a different codec or could
              not decrypt it.
            - This delivery of `item` has already put the same `part` into `queue`.
            - The call is inside `Inbox.once(item)`, and the output is not an exact copy of `item`.
        MpqueueError: The put or the flush failed.

    Example:
        ::

            for number, line in enumerate(item.body.splitlines()):
                pipeline.put(item, lines, line, part=str(number))
            item.ack()
    """
    if not isinstance(queue, Queue) and isinstance(getattr(queue, "queue", None), Queue):
        raise TypeError(
            f"the destination must be an mpqueue.Queue, not {type(queue).__name__}; "
            "for an AsyncQueue, pass its `queue` attribute, and make the call with "
            "`await asyncio.to_thread(...)` so that a full queue cannot block the event loop"
        )
    require_queue(queue)
    _check_codecs(item, queue, body)
    # Use the UUID that a queue shares with its backups, so that restoring the destination from a
    # backup does not change the `once-id` headers.
    destination = queue._files_uuid
    source = identity(item)
    if source != _stored_headers(item).get(ONCE_ID):
        # Add the time at which the input was put, because item IDs are reused if the queue's files
        # are restored to an earlier state.
        source += f"@{item.enqueued_at:.3f}"
    route = json.dumps([source, destination, part]).encode()
    key = hashlib.sha256(route).hexdigest()[:32]
    if not hasattr(item, "_outputs"):
        item._outputs = set()
    if key in item._outputs:
        raise ValueError(
            f"{queue.path}: item {item.id} already has an output with part={part!r}, so an inbox "
            "would drop this one as a duplicate; give each output a distinct part, such as the "
            "output's ID"
        )
    carried = item.headers if headers is None else header_dict(headers)
    codec = queue._bound_codec
    if isinstance(codec, _Bound):
        plain = codec.plaintext(body)
        stored = codec.encrypt(plain)
    else:
        stored = plain = _native.body_of(body if queue._encode is None else queue._encode(body))
    # `_ack_refused` is set inside Inbox.once(). There, an output may contain data from a
    # transaction that is later rolled back. Allow only an exact copy of the item, which cannot
    # depend on the transaction.
    if item._ack_refused and (stored != item.body or carried != _stored_headers(item)):
        raise ValueError(
            f"{queue.path}: cannot put an output of item {item.id} inside Inbox.once(), because a "
            "rollback would not undo the put, and the retry's output would be treated as a "
            "duplicate. Use Outbox.add(). Alternatively, nest once() inside `with item:` and put "
            "the output after the once() block. Put it on every delivery, even if once() reports "
            "that the item was already processed"
        )
    headers = once.with_id(key, stored, carried)
    _, ticket = queue._claim(stored, headers, math.inf if timeout is None else timeout)
    if ticket is not None:
        queue._await_flush(ticket)
    if queue.options.durability not in ("sync", "group"):
        queue._flush_puts()
    # Add the output's `once-id` to `_outputs` only now that the put has succeeded, so that the
    # caller can repeat a put that failed.
    item._outputs.add(key)
    # An earlier delivery may have put the same `part`. If the body has changed since then, or the
    # item was requeued, this output may be new work that an inbox will not apply. The output may
    # also be a harmless retry, so log one warning instead of raising.
    if len(versions := _versions(key)) < 2:
        # Requeueing an item or redriving it from the dead-letter queue gives it a sequence number
        # that differs from the one in its ID. Only a redrive resets `attempts`, which tells the two
        # cases apart.
        requeued = item.attempts > 1 and not item.id.endswith(f":{item.seq}")
        versions.add((_native.xxh64(plain), item.seq if requeued else 0))
        if len(versions) == 2:
            log.warn(
                "%s: an earlier delivery of item %s already put an output with part=%r, so an "
                "inbox will discard this one if it is identical, and dead-letter it otherwise. If "
                "this output is new work and not a retry, pass a new part to pipeline.put()",
                queue.path,
                item.id,
                part,
            )


def forward(
    item: Item[Any],
    queue: Queue[Any],
    body: Any,
    *,
    headers: Mapping[str, str] | None = None,
    timeout: float | None = None,
) -> None:
    """Put the only output of `item` into `queue` durably, and then ack the item.

    Inside `with item:` or `Inbox.once()`, the item is acked only when that block succeeds. If the
    item was taken back because its lease expired, the call only logs a warning.

    Args:
        item: The input, which must be in flight.
        queue: The destination.
        body: The value to put, which the destination's codec encodes.
        headers: Headers to send in addition to `once-id`. Defaults to the item's headers.
        timeout: Seconds to wait for free space, as for `Queue.put()`.

    Raises:
        TypeError: The destination is not a `Queue`.
        ValueError: See `put()`. Nothing was put or acked.
        StaleItem: The item is already settled. Nothing was put.
        UnsettledItem: A put that the caller started after it first read the item is unfinished,
            such as one in an uncommitted `Batch`. Nothing was put or acked.
        OSError: A file that the calling function writes to could not be flushed. Nothing was put
            or acked.
        MpqueueError: The put, the flush or the ack failed. The item stays in its queue.

    Example:
        ::

            for item in consumer:
                pipeline.forward(item, bills, make_bill(item.value))
    """
    if item.settled:
        if item._lost:  # The lease expired, so leave the put to the item's next delivery.
            item.ack()  # This only logs a warning about the lease.
            return
        raise StaleItem(
            f"cannot forward item {item.id}, because it is no longer in flight; nothing was put. "
            "To forward an item to several queues, make all of the calls inside `with item:`"
        )
    if not item._blocks:
        uncommitted.refuse_uncommitted(item._puts_started)
        task_resources.flush_outputs(sys._getframe(1))
    put(item, queue, body, part="", headers=headers, timeout=timeout)
    if not item._blocks:
        item.ack()
