"""Pauses between attempts: they double, and chance spreads them, so that not all come at once."""

from __future__ import annotations

import random


class Backoff:
    """Full jitter: each pause is anything from 0 to a bound that doubles from `first` to `most`."""

    def __init__(self, first_s: float = 0.1, most_s: float = 30.0) -> None:
        self._first = first_s
        self._most = most_s
        self.reset()

    def reset(self) -> None:
        """Something succeeded: the next pause is a short one."""
        self._bound = self._first

    def next(self) -> float:
        """Seconds to wait now."""
        bound, self._bound = self._bound, min(self._bound * 2, self._most)
        return random.uniform(0, bound)
