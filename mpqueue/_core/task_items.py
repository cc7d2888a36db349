"""Remember which items each asyncio task has received through `await to_thread(q.get)`."""

import threading
from collections import deque
from itertools import islice
from typing import Any
from weakref import WeakKeyDictionary


class TaskItems:
    """The items of each asyncio task.

    Each item is paired with the number of puts that the process had started at its get(), so that
    task_done() can check that the later puts have finished.
    """

    def __init__(self, lock: threading.RLock) -> None:
        self._lock = lock
        self.by_task: WeakKeyDictionary[Any, deque[tuple[Any, int]]] = WeakKeyDictionary()

    def add(self, task: Any, item: Any, puts_started: int) -> None:
        """Record that `task` has received `item`."""
        self.by_task.setdefault(task, deque()).append((item, puts_started))
        self.only(task)  # Called only to prune the task's settled items.

    def only(self, task: Any) -> tuple[Any, int] | None:
        """Return `(item, puts_started)` if `task` has exactly one unsettled item, or else None.

        A task can have thousands of items, so the search stops at the second unsettled one. It
        forgets the settled items that it passes.
        """
        if not (items := task and self.by_task.get(task)):
            return None
        with self._lock:
            entries = (items.popleft() for _ in range(len(items)))
            found = list(islice((entry for entry in entries if not entry[0].settled), 2))
            items.extend(found)
        return found[0] if len(found) == 1 else None
