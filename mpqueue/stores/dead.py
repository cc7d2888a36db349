"""The dead letters of a StoreQueue: another lane of the same store."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Generic

from mpqueue._core.dead_letters import DeadLetter, DeadLetters, _letter_of
from mpqueue.stores import entry as entries
from mpqueue.stores.entry import LETTERS, key_of, seq_of
from mpqueue.stores.item import StoreItem

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    from mpqueue.stores.queue import StoreQueue

    T = TypeVar("T", default=bytes)
else:
    from typing import TypeVar

    T = TypeVar("T")

__all__ = ["StoreDeadLetters"]


class StoreDeadLetters(DeadLetters[T], Generic[T]):
    """See `mpqueue.DeadLetters`. An item comes here, and goes back, in one commit of the store."""

    def __init__(self, queue: StoreQueue[T], letters: StoreQueue[bytes]) -> None:
        """Use `queue.dead`."""
        super().__init__(queue)  # type: ignore[arg-type]
        self._letters: Any = letters

    @property
    def queue(self) -> Any:
        """The StoreQueue that they are. Its items are bytes, whatever the codec."""
        return self._letters

    def letters(self) -> Iterator[DeadLetter]:
        """All of them, oldest first."""
        seq = 0
        while (found := self._letters.store.seek(key_of(LETTERS, seq))) is not None:
            if found[0][:1] != LETTERS:
                return
            seq = seq_of(found[0])
            consumer: Any = SimpleNamespace(queue=self._letters)
            looked: Any = StoreItem(consumer, seq, entries.unpack(found[1]), 0, 0)
            yield _letter_of(looked, self._queue._cipher)
            seq += 1

    def _role(self, queue: Any) -> Any:
        return queue.consumer()

    def _bounds(self, queue: Any) -> tuple[int, int]:
        return queue._next, sys.maxsize

    def _retain(self) -> float | None:
        seconds: float | None = self._letters.dead_retain
        return seconds
