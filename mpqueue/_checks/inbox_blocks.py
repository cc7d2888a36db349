"""Detect a `with` block of an inbox that ignores which of its items are new.

`Inbox.once()` and `once_many()` tell the block which items have not been processed before. A block
that ignores this result would process a redelivered item twice.
"""

import dis
from collections.abc import Callable, Container, Iterable, Iterator
from types import CodeType, FrameType
from typing import Any

from mpqueue._checks.code_cache import code_cache
from mpqueue._model import once
from mpqueue._native import BatchLoop
from mpqueue._util import log
from mpqueue.exceptions import UnsettledItem

USE_THE_LIST = "write `with inbox.once_many(items) as new:` and process every item in `new`"


def ignores_result(caller: FrameType) -> bool:
    """Return whether the `with` statement that `caller` is entering ignores the yielded value."""
    return discards_result(caller.f_code, caller.f_lasti)


@code_cache
def discards_result(code: CodeType, offset: int) -> bool:
    """Return whether `code` ignores the result of the call at the bytecode offset `offset`.

    For a call of `__enter__()`, this means that the `with` statement has no `as` clause, or that
    its variable is `_` or a local variable that is never read.
    """
    steps = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    following = next(each for each in steps if each.offset > offset)
    if not following.opname.startswith("STORE_"):
        return following.opname == "POP_TOP"
    if (name := _names(following)[0]) == "_":
        return True
    # STORE_FAST_LOAD_FAST stores its first variable and loads its second.
    loads = (_names(each)["STORE" in each.opname :] for each in steps if "LOAD" in each.opname)
    is_read = any(name in names or "locals" in names for names in loads)
    return following.opname.startswith("STORE_FAST") and not is_read


def warn_if_requeued(batch: Iterable[Any], fresh: Container[str], uuid: str) -> None:
    """Warn if an inbox has skipped an item that was moved within the queue with this UUID.

    A recurring job that requeues itself keeps its ID, so the inbox would run it only once. `fresh`
    has the identities of the items in `batch` that were not skipped.
    """
    for item in batch:
        if item.id in fresh or item.id.endswith(f":{item.seq}"):
            continue
        if item.id.startswith(uuid) and once.ID not in item.headers:
            log.warn_rarely(
                "queue %s: an inbox skipped item %s, because it had applied that item before a "
                "requeue or redrive. To run a job again, put a new item instead",
                uuid,
                item.id,
            )


def _names(step: dis.Instruction) -> tuple[Any, ...]:
    return step.argval if isinstance(step.argval, tuple) else (step.argval,)


def _noting_use(method: Callable[..., Any]) -> Any:
    def call(items: WatchedItems[Any], *arguments: Any) -> Any:
        items._is_used = True
        return method(items, *arguments)

    return call


class WatchedItems[T](list[T]):
    """The list that `Inbox.once_many()` yields. It records how the block uses it."""

    _is_used = False
    _reached = 0  # The most elements that any one loop over this list has received.
    _left_at = 0  # If `break` or `return` ended the last loop, the number of elements it received.

    __len__ = _noting_use(list.__len__)
    __getitem__ = _noting_use(list.__getitem__)
    __contains__ = _noting_use(list.__contains__)
    __eq__ = _noting_use(list.__eq__)
    __add__ = _noting_use(list.__add__)
    copy = _noting_use(list.copy)
    pop = _noting_use(list.pop)

    def __radd__(self, other: list[T]) -> list[T]:
        return [*other, *self]

    def __iter__(self) -> Iterator[T]:
        # Iterate over a copy, so that removing an element during the loop does not skip the next.
        return BatchLoop(self, self._visit(iter(super().copy())))

    def __reversed__(self) -> Iterator[T]:
        return BatchLoop(self, self._visit(super().__reversed__()))

    def _visit(self, elements: Iterator[T]) -> Iterator[T]:
        self._is_used = True  # This runs only when the first element is requested.
        for number, element in enumerate(elements, 1):
            self._reached = max(self._reached, number)
            yield element

    def _require_processed(self) -> None:
        """Raise UnsettledItem if the block never used the list, or left a loop over it early."""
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
