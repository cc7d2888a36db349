"""Move items between queues so that the receiver can detect duplicates.

A step that is killed between its put and its ack repeats the put. Both copies carry the same
`once-id` header, which `mpqueue.inbox` uses to drop the second. The header is derived from the
input's identity, the destination and the part name. Outputs that reach a queue by different routes
therefore differ, and are not mistaken for duplicates.
"""

from __future__ import annotations

import hashlib
import json
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping

    from mpqueue._core.consumer import Item
    from mpqueue._core.queue import Queue

__all__ = ["ONCE_ID", "forward", "identity", "put"]

ONCE_ID = "once-id"
"""The header that names what an item was made of, where that may have been put twice."""


def identity(item: Item[Any]) -> str:
    """What is the same for all hand-outs of an item and all its repetitions: the header `once-id`,
    else `item.id`."""
    return item.headers.get(ONCE_ID) or item.id


def put(
    item: Item[Any],
    queue: Queue[Any],
    body: Any = ...,
    *,
    part: str,
    headers: Mapping[str, str] | None = None,
    timeout: float | None = None,
) -> None:
    """Put one output of `item` into `queue`. The output is durable on return.

    Args:
        item: The input. It stays reserved; ack it after its last output.
        queue: The destination.
        body: The value to put. Defaults to `item.value`.
        part: A name that is unique among the item's outputs and the same on every delivery.
        headers: Headers to send in addition to `once-id`. Defaults to the item's headers.
        timeout: Seconds to wait for free space, as for `Queue.put()`.

    Raises:
        MpqueueError: The put or the flush failed.
    """
    # A restored backup has a new uuid, but must keep deriving the same identities.
    destination = getattr(queue, "_files_uuid", None) or queue.uuid
    # The time distinguishes items that share an id because the queue's files were rolled back.
    source = item.headers.get(ONCE_ID) or f"{item.id}@{item.enqueued_at:.3f}"
    route = json.dumps([source, destination, part]).encode()
    key = hashlib.sha256(route).hexdigest()[:32]
    carried = item.headers if headers is None else headers
    queue.put(
        item.value if body is ... else body, timeout=timeout, headers={**carried, ONCE_ID: key}
    )
    if queue.options.durability not in ("sync", "group"):
        queue.flush()


def forward(
    item: Item[Any],
    queue: Queue[Any],
    body: Any = ...,
    *,
    headers: Mapping[str, str] | None = None,
    timeout: float | None = None,
) -> None:
    """Put the only output of `item` into `queue` durably, and then ack the item.

    The arguments are those of `put()`.

    Raises:
        MpqueueError: The put, the flush or the ack failed. The item stays in its queue.
    """
    put(item, queue, body, part="", headers=headers, timeout=timeout)
    item.ack()
