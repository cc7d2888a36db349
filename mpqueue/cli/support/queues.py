"""Open and create queues for the subcommands. See `key_file` for encrypted queues."""

from __future__ import annotations

import os
import warnings
from collections.abc import Mapping
from typing import Any

import mpqueue
from mpqueue.cli.support import arguments, exit_codes, output


def exists(path: str | os.PathLike[str]) -> bool:
    """Return whether the directory contains a queue."""
    return os.path.exists(os.path.join(path, "meta"))


def open_raw(path: str) -> mpqueue.Queue:
    """Open an existing queue in raw mode, where items are bytes regardless of the codec."""
    return mpqueue.Queue(path, create=False, raw=True)


def create(path: str, options: Mapping[str, Any], raw: bool = True) -> mpqueue.Queue[Any]:
    """Create or open a queue. Report ignored options, and raise UsageError for invalid ones.

    An existing queue whose codec, durability or key_window is incompatible with `options` raises
    OptionsMismatch.
    """
    with (
        exit_codes.as_usage_error(TypeError, ValueError),
        warnings.catch_warnings(action="always", category=RuntimeWarning),
    ):
        warnings.showwarning = lambda message, *_, **__: output.report(f"warning: {message}")
        return mpqueue.Queue(path, raw=raw, **arguments.option_values(options))


def put_count(queue: mpqueue.Queue[Any], estimate: int) -> int:
    """Return the number of items that this handle added, according to the queue's own count.

    The queue's count is exact, but it exists for at most `max_members` handles. If this handle has
    none, return `estimate`, which is the caller's own count. The estimate can be too low if a
    signal interrupted a put after the item was stored.
    """
    own = (member for member in queue.members() if member.incarnation == queue._incarnation)
    return next((member.items_enqueued for member in own), estimate)
