"""Exponential backoff with jitter, so that clients do not all retry at the same time."""

import random


class Backoff:
    """Produces random delays between 0 and a bound that doubles from `first_s` up to `max_s`."""

    def __init__(self, first_s: float = 0.1, max_s: float = 30.0) -> None:
        self._first = first_s
        self._max = max_s
        self.reset()

    def reset(self) -> None:
        """Lower the bound on the next delay to `first_s` again, typically after a success."""
        self._bound = self._first

    def next(self) -> float:
        """Return the number of seconds to wait before the next attempt."""
        bound, self._bound = self._bound, min(self._bound * 2, self._max)
        return random.uniform(0, bound)
