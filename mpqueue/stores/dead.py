"""The dead-letter queue of a StoreQueue, kept in the same store under another key prefix."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from mpqueue import stores
from mpqueue._core.dead_letters import DeadLetter, DeadLetters, to_dead_letter
from mpqueue.stores import entry as entries
from mpqueue.stores.entry import DEAD_LETTERS
from mpqueue.stores.item import StoreItem

if TYPE_CHECKING:
    from mpqueue.reader.inspect import UnfinishedPuts


class StoreDeadLetters[T = bytes](DeadLetters[T]):
    """The `mpqueue.DeadLetters` of a `StoreQueue`. Each move in or out is one atomic commit."""

    def __init__(self, queue: stores.StoreQueue[T], letters: stores.StoreQueue[bytes]) -> None:
        """Do not call this directly. Use `StoreQueue.dead`."""
        super().__init__(queue)  # type: ignore[arg-type]
        self._dead_queue: Any = letters

    @property
    def queue(self) -> Any:
        """The `StoreQueue` that holds the dead letters. Its items are undecoded bytes."""
        return self._dead_queue

    def _letters_from(self, seq: int, puts: UnfinishedPuts | None = None) -> Iterator[DeadLetter]:
        if puts is not None:
            puts.first_seq = self._dead_queue._written
        consumer: Any = SimpleNamespace(queue=self._dead_queue)
        for found, value in entries.scan(self._dead_queue.store, DEAD_LETTERS, seq):
            item = StoreItem(consumer, found, entries.unpack(value), 0, None)
            yield to_dead_letter(item, item._metadata(), self._queue._cipher)

    def _open_consumer(self, queue: Any, wait: float | None) -> Any:
        consumer = queue.consumer(wait)
        # Cancel any delays that an earlier consumer set, so that the new consumer receives every
        # dead letter without waiting.
        with queue._state_lock:
            for seq in list(queue._delays):
                queue._delays.add(seq, 0)
        return consumer

    def _retain(self) -> float | None:
        seconds: float | None = self._dead_queue.dead_retain
        return seconds
