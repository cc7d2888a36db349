"""Detect a call from a finalizer that would wait for a lock held by its own thread."""

from collections.abc import Sequence
from threading import get_ident
from typing import Any, NoReturn

from mpqueue.stores.base import Op, Store
from mpqueue.stores.session import witness_of


class ReentryGuard:
    """Refuses calls from a thread that is inside a commit, and so may hold the store's lock."""

    def __init__(self, store: Store, path: str) -> None:
        self._store, self._path = store, path
        self._committing: set[int] = set()

    def commit(self, ops: Sequence[Op], durable: bool, appended: int = 0) -> None:
        """Commit to the store, or raise RuntimeError if this thread is already inside a commit.

        `appended` is the number of items that `ops` put or move.
        """
        self.check()
        thread = get_ident()
        try:
            self._committing.add(thread)
            if witness := witness_of(self._store):
                witness.commit(self._store, ops, durable, appended)
            else:
                self._store.commit(ops, durable)
        finally:
            self._committing.discard(thread)

    def check(self, *locks: Any) -> None:
        """Raise RuntimeError if this thread is committing or holds one of the given RLocks."""
        if get_ident() in self._committing or any(lock._is_owned() for lock in locks):
            self.refuse()

    def refuse(self) -> NoReturn:
        """Raise the exception for a reentrant call."""
        raise RuntimeError(
            f"{self._path}: reentrant call from a finalizer or callback while this thread was "
            "inside the queue; in the finalizer or callback, only call shutdown() or set a flag, "
            "and make other queue calls after it has returned"
        )
