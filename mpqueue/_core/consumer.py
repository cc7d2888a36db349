"""Consumer: the role that takes items out, one process at a time, any number of threads in it.

The C extension reserves and settles items; `mpqueue._core.iteration` provides iteration.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, NoReturn

from typing_extensions import TypeVar

import mpqueue
from mpqueue import _native
from mpqueue._core.dead_letters import PARKED, Select, parked
from mpqueue._core.iteration import Loops
from mpqueue._core.reserved import ReservedArray, ReservedBatch
from mpqueue._native import Item
from mpqueue._util.numpy_types import DTypeLike
from mpqueue.exceptions import Corrupt

T = TypeVar("T", default=bytes)

__all__ = ["Consumer", "Item"]


class Consumer(_native.Consumer[T], Loops[T]):
    """The consumer role of a queue, held until close(), the end of `with`, or the process.

    Iterating blocks for items until the queue is sealed and drained. It never acks: write
    `for item in consumer: with item: ...`, or keep the item and ack it later from any thread.

    Durability: an ack survives the consumer's death at once, and a power cut within `ack_linger`,
    at flush(), checkpoint() and close(), or when `ack(durable=True)` returns (always under the
    policy sync; never promised under none).

    After a crash of the consumer every item that was not acked is handed out again.

    An item that the queue's codec cannot decode raises CodecError from `item.value`, not before. It
    stays in the queue until it is acked or, once it is ready again, passed by skip().

    Closing gives back what is in hand; these hand-outs have counted as attempts. So a `with item:`
    block that closes its own consumer raises Closed at its end: that item was not acked and comes
    again. Ack it first.
    """

    __module__ = "mpqueue"

    if TYPE_CHECKING:
        queue: mpqueue.Queue[T]

    def __init__(
        self,
        queue: mpqueue.Queue[T],
        *,
        wait: float | None = None,
        views: bool = False,
        on_loss: Callable[[Corrupt], object] | None = None,
    ) -> None:
        """Take the role; use `queue.consumer()`.

        wait: seconds to wait for a live holder to let go; None does not wait.
        views: `item.body` is a read-only memoryview over the segment instead of bytes.
        on_loss: called with each Corrupt instead of it being raised from reserve.

        Raises ConsumerBusy while another live process or handle has the role.
        """
        super().__init__(queue, wait=wait, views=views, on_loss=on_loss)

    def reserve_buffer(
        self,
        n: int,
        *,
        max_bytes: int | None = None,
        linger: float = 0,
        timeout: float | None = None,
    ) -> ReservedBatch:
        """reserve_many() without an object for each item: all bodies in one buffer.

        Arguments and waiting are as there; the batch is empty when nothing came in time.
        """
        if self.queue._cipher is not None and self.queue._decode is not None:
            raise TypeError(
                "reserve_buffer() cannot decrypt or authenticate items; use reserve_many(), or "
                "open the queue with raw=True to read the ciphertext"
            )
        if n < 1 or (max_bytes is not None and max_bytes < 1):
            raise ValueError("reserve_buffer() wants n >= 1 and max_bytes >= 1")
        n, max_bytes = min(n, 2**63), min(max_bytes or 0, 2**63)
        return self._reserve_buffer(ReservedBatch, n, max_bytes, linger, timeout)

    def reserve_array(
        self, n: int, dtype: DTypeLike, *, timeout: float | None = None
    ) -> ReservedArray:
        """Up to n items of one length as one numpy array over the segment; nothing is copied.

        Each item is a record of that dtype, which may have a shape: `("f4", 16)` for rows of an
        array. Every hash is verified. It ends early where the items do not go on one behind the
        other: at the end of a segment, at a gap or an item that was settled before, and at one of
        another length, which is a ValueError when it comes first. Waits up to `timeout` seconds for
        the first, and for no more; empty when nothing came.
        """
        from mpqueue._core import arrays

        return arrays.reserve(self, n, dtype, timeout)

    def park(self, item: Item[T]) -> None:
        """Set an item in hand aside: on disk among the dead letters, then acked here.

        It costs the queue nothing there, and no sweep drops it. unpark() puts it back, with its id
        and attempts. Raises what `Item.dead_letter()` raises; the item is still in hand then.
        """
        if not isinstance(item, Item):
            raise TypeError(f"only an Item can be parked, not {type(item).__name__}")
        item.dead_letter(PARKED)

    def unpark(self, select: Select | None = None, *, timeout: float | None = 0) -> int:
        """Put parked items back, at the end of the queue; returns how many.

        select, timeout and errors as for `queue.dead.redrive()`; None takes all.
        """
        return self.queue.dead.redrive(parked(select), timeout=timeout)

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a Consumer cannot be pickled: the role belongs to this process. Pickle the Queue and "
            "call its consumer() in the process that is to consume"
        )

    def __repr__(self) -> str:
        state = " closed" if self.closed else ""
        return f"<mpqueue.Consumer of {self.queue.path!r}{state}>"
