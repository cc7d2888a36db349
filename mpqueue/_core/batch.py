"""Batch: items that are put together."""

from __future__ import annotations

import os
import warnings
from types import TracebackType
from typing import Any, Generic, Self, overload

from typing_extensions import Buffer, TypeVar

import mpqueue
from mpqueue import _native
from mpqueue._core.stdlib_compat import check_delay
from mpqueue._util.init_once import refuse_again
from mpqueue.exceptions import Closed, Full, LockTimeout, NoSpace, Sealed, TooLarge

T = TypeVar("T", default=bytes)
_Entry = tuple[bytes, bytes | str | None, float | None]  # body, key, delay

__all__ = ["Batch"]


class Batch(Generic[T]):
    """Items to be put as one; made by `Queue.batch()`.

    commit() puts what was appended so far, as often as wanted; leaving `with` commits the rest.
    One that is collected with items in it drops them, with a ResourceWarning.
    """

    __module__ = "mpqueue"

    def __init__(self, queue: mpqueue.Queue[T], timeout: float | None) -> None:
        refuse_again(self, "seqs")
        self._queue = queue
        self._timeout = timeout
        self._entries: list[_Entry] = []
        self._pid = os.getpid()
        self.seqs: range | list[int] | None = None
        """Seqs of the items of the newest commit, a list with keys; None before there was one."""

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
        """Add one item, encoded or copied now. TooLarge comes on commit. key: as in put(). delay:
        seconds from the commit before which nobody gets it.

        What the codec raises, and what put() raises for a key or a delay, adds nothing; caught
        inside the block, the rest is put all the same.
        """
        self._check_process()
        encode = self._queue._encode
        body = _native.body_of(item if encode is None else encode(item))
        if key is not None:
            self._queue._check_key(key)
        check_delay(delay)
        self._entries.append((body, key, delay))

    def commit(self) -> range | list[int]:
        """Put what was appended since the last commit, all or nothing; returns the seqs.

        The batch is empty then, and may be filled again. Without items: an empty range. With keys
        a list: items that had been accepted before have the seqs of then.

        Raises what put_many() raises. Full, LockTimeout, NoSpace, Sealed, TypeError and ValueError
        (Closed too, but not TooLarge) leave the items here for another commit(), or to be dropped
        with a ResourceWarning; after any other error the batch is empty, and the error says whether
        they were put.
        """
        self._check_process()
        entries = self._entries[:]
        del self._entries[: len(entries)]  # what another thread appends now stays
        items = [body for body, _, _ in entries]
        keys = [key for _, key, _ in entries]
        delays = tuple(delay for _, _, delay in entries)
        try:
            self.seqs = self._queue._put_encoded(
                items,
                timeout=self._timeout,
                keys=keys if any(key is not None for key in keys) else None,
                delay=delays if any(delays) else None,
            )
        except (Full, LockTimeout, NoSpace, Sealed, TypeError, ValueError) as error:
            if not isinstance(error, TooLarge) and not getattr(error, "accepted", 0):
                self._entries[:0] = entries
            raise
        return self.seqs

    def __len__(self) -> int:
        return len(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            if kind is None and (self._entries or self.seqs is None):
                self.commit()
        finally:
            self._entries.clear()

    def __del__(self) -> None:
        entries = getattr(self, "_entries", None)  # absent when __init__ raised
        if entries and self._pid == os.getpid():
            warnings.warn(
                f"{self._queue.path}: a batch was dropped without commit(): {len(entries)} "
                "appended items were not put; use `with q.batch()` or call it",
                ResourceWarning,
                stacklevel=2,
                source=self,
            )

    def _check_process(self) -> None:
        if self._pid != os.getpid():
            raise Closed(
                f"{self._queue.path}: this batch belongs to the parent process; start one here"
            )
