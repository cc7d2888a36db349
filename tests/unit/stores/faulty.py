"""A store that dies: it stops at a commit, and what was not durable may be gone."""

from __future__ import annotations

import threading
from collections.abc import Sequence

from mpqueue.stores import MemoryStore, Op


class Dead(Exception):
    """The machine is off."""


class FaultyStore(MemoryStore):
    """Dies in commit number `dies_at` (from 1; 0 = never) and raises Dead from then on."""

    def __init__(self, dies_at: int = 0) -> None:
        super().__init__()
        self.commits = 0
        self.dies_at = dies_at
        self.log: list[tuple[list[Op], bool]] = []
        self.order = threading.Lock()

    def commit(self, ops: Sequence[Op], durable: bool) -> None:
        """As MemoryStore, and noted."""
        with self.order:
            self.commits += 1
            dead = self.dies_at and self.commits >= self.dies_at
            if not dead or self.commits == self.dies_at:
                self.log.append((list(ops), durable and not dead))
            if dead:
                raise Dead
            super().commit(ops, durable)

    def survivor(self, lost: int) -> MemoryStore:
        """What the next start finds when the newest `lost` commits that could go are gone."""
        durable = [at for at, (_, synced) in enumerate(self.log, 1) if synced]
        kept = max(len(self.log) - lost, max(durable, default=0))
        store = MemoryStore()
        for ops, _ in self.log[:kept]:
            store.commit(ops, False)
        return store
