"""Detect that a stream's `max_msgs` or `max_bytes` was lowered.

Some servers apply a lowered limit by removing the oldest messages, even with `discard=new`. Such a
removal looks like a purge by a reader. The sink therefore treats a lowered limit like a restart of
the servers (see `nats.receipt`): it appends the limits to the server ids that it saves, so that the
saved ids no longer match after a change.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

_KEEPS_EXCESS = (2, 15)
"""The oldest version that was tested to keep the messages in excess of a lowered limit."""

_UNLIMITED = (math.inf, math.inf)


class Limits:
    """The limits that a stream has had while this process was watching it."""

    def __init__(self) -> None:
        self._current = _UNLIMITED
        self._seen = {_UNLIMITED}

    def update(self, config: Mapping[str, Any], version: tuple[int, ...]) -> bool:
        """Record the stream's current limits, and return whether one of them was lowered."""
        previous, self._current = self._current, _UNLIMITED
        if config["discard"] == "new" and version < _KEEPS_EXCESS:
            messages, size = config["max_msgs"], config["max_bytes"]
            self._current = messages if messages > 0 else math.inf, size if size > 0 else math.inf
        self._seen.add(self._current)
        return not self._allows(previous)

    def describe(self) -> str:
        """Return the current limits that may have removed messages, or "" if there are none."""
        limits = zip(("max_msgs", "max_bytes"), self._current, strict=True)
        return " and ".join(f"{name}={value}" for name, value in limits if value < math.inf)

    def to_save(self, ids: Iterable[str]) -> list[str]:
        """Return the server ids to save in a receipt."""
        return _labeled(ids, [self._current])

    def to_trust(self, ids: Iterable[str]) -> list[str]:
        """Return each id that `to_save()` can have returned under the current or lower limits."""
        return _labeled(ids, [each for each in self._seen if self._allows(each)])

    def _allows(self, limits: tuple[float, float]) -> bool:
        return all(old <= new for old, new in zip(limits, self._current, strict=True))


def _labeled(ids: Iterable[str], limits: list[tuple[float, float]]) -> list[str]:
    labels = ["" if each == _UNLIMITED else f" {each[0]} {each[1]}" for each in limits]
    return [server + label for server in ids for label in labels]
