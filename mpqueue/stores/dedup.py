"""Keys of a StoreQueue: what was put with one of the newest `window` keys is not put again.

They lie in a lane of their own, by the seq of their item, and in memory by their hash, so that a
put looks one up without the store.

I1 a key is written in the commit of its item. I2 it is known from the claim on, with the put that
is to write it: another put of the key waits for that one, and tries again where it failed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from mpqueue.exceptions import OptionsMismatch
from mpqueue.stores.entry import KEYS, key_of, seq_of

if TYPE_CHECKING:
    from mpqueue.stores.base import Op, Store

KEY_MAX = 1024


def checked(key: object) -> bytes:
    """The bytes of a key. TypeError, ValueError."""
    if isinstance(key, str):
        key = key.encode()
    if not isinstance(key, bytes):
        raise TypeError("a key is bytes or str")
    if not 1 <= len(key) <= KEY_MAX:
        raise ValueError(f"a key has 1 to {KEY_MAX} bytes, not {len(key)}")
    return key


class Keys:
    """The window. The queue's lock is held during all calls but the first two."""

    def __init__(self, store: Store, window: int | None) -> None:
        """Reads what the store has. window: None remembers nothing."""
        self.window = window
        self._known: dict[bytes, int] = {}  # seqs by hash, oldest first
        self._pending: dict[bytes, Any] = {}  # who writes it
        if window is None:
            return
        old: list[Op] = []
        seq = 0
        while (found := store.seek(key_of(KEYS, seq))) is not None and found[0][:1] == KEYS:
            seq = seq_of(found[0]) + 1
            self._known[found[1]] = seq - 1
            old += self._trim()
        if old:
            store.commit(old, False)

    def hashes(self, keys: Sequence[bytes | None], path: str) -> list[bytes | None]:
        """By which they are known. OptionsMismatch without a window."""
        if self.window is None:
            raise OptionsMismatch(f"{path}: this queue remembers no keys: open it with key_window")
        digest = hashlib.blake2b
        return [None if key is None else digest(key, digest_size=16).digest() for key in keys]

    def __len__(self) -> int:
        return len(self._known)

    def fresh(self, hashes: Sequence[bytes | None]) -> list[int]:
        """Which of them are to be put: those without a key, and the first of each new one."""
        seen: set[bytes | None] = set()
        chosen = []
        for at, name in enumerate(hashes):
            if name is None or (name not in self._known and name not in seen):
                chosen.append(at)
            seen.add(name)
        return chosen

    def find(self, name: bytes) -> tuple[int, Any]:
        """Seq of the item that has the key, and who is about to write it, or None."""
        return self._known[name], self._pending.get(name)

    def remember(self, name: bytes, seq: int, put: object) -> list[Op]:
        """What the commit of the item has to do."""
        self._known[name] = seq
        self._pending[name] = put
        return [(key_of(KEYS, seq), name), *self._trim()]

    def written(self, names: Iterable[bytes], accepted: bool) -> None:
        """The commit has ended; where it put nothing, its keys are free again."""
        for name in names:
            self._pending.pop(name, None)
            if not accepted:
                self._known.pop(name, None)

    def _trim(self) -> list[Op]:
        gone: list[Op] = []
        while self.window is not None and len(self._known) > self.window:
            gone.append((key_of(KEYS, self._known.pop(next(iter(self._known)))), None))
        return gone
