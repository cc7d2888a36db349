"""A store that simulates a power cut at a chosen commit."""

import threading
from collections.abc import Sequence

from mpqueue.stores import MemoryStore, Op


class StoreCrashed(Exception):
    """Raised by the commit that crashes and by every later commit."""


class FaultyStore(MemoryStore):
    """A MemoryStore that crashes in commit `dies_at`, counted from 1, or never if it is 0."""

    def __init__(self, dies_at: int = 0) -> None:
        super().__init__()
        self.commits = 0
        self.dies_at = dies_at
        self.log: list[tuple[list[Op], bool]] = []
        self.order = threading.Lock()

    def commit(self, ops: Sequence[Op], durable: bool) -> None:
        """Log and apply the commit. The commit that crashes is logged as not durable."""
        with self.order:
            self.commits += 1
            crashed = self.dies_at and self.commits >= self.dies_at
            if not crashed or self.commits == self.dies_at:
                self.log.append((list(ops), durable and not crashed))
            if crashed:
                raise StoreCrashed
            super().commit(ops, durable)

    def survivor(self, lost: int) -> MemoryStore:
        """Return the store after a restart that loses up to `lost` trailing non-durable commits."""
        durable = [at for at, (_, synced) in enumerate(self.log, 1) if synced]
        kept = max(len(self.log) - lost, max(durable, default=0))
        store = MemoryStore()
        for ops, _ in self.log[:kept]:
            store.commit(ops, False)
        return store
