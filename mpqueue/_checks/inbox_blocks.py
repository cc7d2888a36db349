"""Detect a `with` block of an inbox that ignores which of its items are new."""

from __future__ import annotations

import dis
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, TypeVar

from mpqueue._native import BatchLoop
from mpqueue.exceptions import UnsettledItem

T = TypeVar("T")

USE_THE_LIST = "write `with inbox.once_many(items) as new:` and process every item in `new`"


def discards_result(frame: FrameType) -> bool:
    """Return whether `frame` discards the result of the call that it is executing.

    For a call of `__enter__()`, this means that the `with` statement has no `as` clause.
    """
    rest = frame.f_code.co_code[frame.f_lasti + 2 :].lstrip(b"\0")  # Skip the inline caches.
    return bool(rest) and dis.opname[rest[0]] == "POP_TOP"


def _noting_use(method: Callable[..., Any]) -> Any:
    def call(items: WatchedItems[Any], *arguments: Any) -> Any:
        items._is_used = True
        return method(items, *arguments)

    return call


class WatchedItems(list[T]):
    """The list that `Inbox.once_many()` yields. It records how the block uses it."""

    _is_used = False
    _reached = 0  # The number of elements that the longest loop received.
    _left_at = 0  # If `break` or `return` ended the last loop, the number of elements it received.

    __len__ = _noting_use(list.__len__)
    __getitem__ = _noting_use(list.__getitem__)
    __contains__ = _noting_use(list.__contains__)
    __reversed__ = _noting_use(list.__reversed__)
    __eq__ = _noting_use(list.__eq__)
    __add__ = _noting_use(list.__add__)
    copy = _noting_use(list.copy)
    pop = _noting_use(list.pop)

    def __iter__(self) -> Iterator[T]:
        self._is_used = True
        return BatchLoop(self, self._visit())

    def _visit(self) -> Iterator[T]:
        for number, element in enumerate(super().__iter__(), 1):
            self._reached = max(self._reached, number)
            yield element

    def _require_processed(self) -> None:
        """Raise UnsettledItem if the block has ignored the list, or has left a loop over it."""
        size = super().__len__()
        if size and not self._is_used:
            raise UnsettledItem(
                "the block never used the list of new items that once_many() yields, so the "
                f"transaction was rolled back and the items stay queued; {USE_THE_LIST}"
            )
        if self._left_at or 0 < self._reached < size:
            raise UnsettledItem(
                f"the loop over once_many() ended at item {self._left_at or self._reached} of "
                f"{size}, so the transaction was rolled back and the items stay queued; finish "
                "the loop before leaving the block"
            )
