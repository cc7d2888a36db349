"""Explain what replaces the constructor arguments of other queue libraries.

Python's own error suggests the parameter with the most similar name. For `maxsize`, that is
`max_item`, which limits the size of an item instead of the number of items.
"""

import functools
from collections.abc import Callable
from typing import Any, cast

_CAPACITY = "to limit the number of items, pass capacity=N, or omit it for no limit"
_ACKS = "acks are saved automatically. To make get() ack each item, pass auto_ack=True"
_LOCATION = "give each queue its own path or store, and pass that as the first argument"
_UNNEEDED = "omit it, because it is not needed"

ADVICE = {
    # These names come from queue, asyncio, multiprocessing and collections.deque.
    "maxsize": _CAPACITY,
    "max_size": _CAPACITY,
    "maxlen": _CAPACITY,
    "ctx": _UNNEEDED,
    "loop": _UNNEEDED,
    # These names come from persist-queue.
    "serializer": 'to encode the items, pass a codec such as codec="json"',
    "auto_commit": _ACKS,
    "autosave": _ACKS,
    "auto_resume": "omit it, because unacked items are always delivered again",
    "multithreading": "omit it, because threads can always share a queue",
    "timeout": "pass the timeout to put() or get()",
    "name": _LOCATION,
    "db_file_name": _LOCATION,
    "chunksize": _UNNEEDED,
    "tempdir": _UNNEEDED,
}
"""The remedy for each keyword argument that mpqueue does not accept."""


def explained[F: Callable[..., None]](example: str) -> Callable[[F], F]:
    """Decorate `__init__` so that it rejects arguments that are meant for another queue library.

    For example, `Queue("jobs", maxsize=10)` raises a TypeError that suggests `capacity`. `example`
    is a correct call, which the message includes.
    """

    def decorate(init: F) -> F:
        owner = init.__qualname__.partition(".")[0]

        @functools.wraps(init)
        def checked(self: object, /, *args: Any, **kwargs: Any) -> None:
            problems = [f"has no option {key!r}; {ADVICE[key]}" for key in kwargs if key in ADVICE]
            problems += [
                f"does not accept the positional argument {value}; {_CAPACITY}"
                for value in args
                if type(value) is int
            ]
            if problems:
                raise TypeError(f"{owner}() {problems[0]}. A queue is opened as in {example}")
            init(self, *args, **kwargs)

        return cast(F, checked)

    return decorate
