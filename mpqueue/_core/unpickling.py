"""Reopen the queue of a handle that is being unpickled or copied."""

import copy
from types import MethodType
from typing import Any, NoReturn

from mpqueue._util import log
from mpqueue.exceptions import MpqueueError


def reopen(kind: type, path: str, settings: dict[str, Any]) -> object:
    """Open the queue at `path`, or return an `UnopenedQueue` if that fails.

    If the queue is missing, it is not created. The original queue may have been moved, or may be on
    another machine. Items put into a new queue at `path` would then never reach the original
    queue's consumer.
    """
    try:
        return kind(path, create=False, **settings)
    except (MpqueueError, ImportError, OSError, ValueError) as error:
        error.add_note(
            "This handle was unpickled. It can only open an existing queue at the original path, "
            "on the same machine."
        )
        log.warn("an unpickled queue could not be opened: %s", error)
        return UnopenedQueue(copy.copy(error), (kind, path, settings))


class UnopenedQueue:
    """A placeholder for a handle whose opening raised an error. Any use raises that error.

    Unpickling itself must not raise. A worker of `multiprocessing.Pool` exits if it cannot unpickle
    a task, and the parent then waits forever for the result.
    """

    def __init__(self, error: Exception, arguments: tuple[Any, ...]) -> None:
        self._error = error
        self._arguments = arguments

    def _fail(self, *args: object, **kwargs: object) -> NoReturn:
        # Raise a copy, because each raise of the same exception object would extend its traceback.
        raise copy.copy(self._error)

    # A class that accepts either a queue or a path assumes that this object is a path, because it
    # is not a Queue. `__fspath__` therefore raises the original error too.
    __enter__ = __exit__ = __len__ = __fspath__ = _fail

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # Libraries test for optional methods such as __deepcopy__.
            raise AttributeError(name)
        # Unpickling a bound method such as `queue.put` calls getattr() on this placeholder, and
        # unpickling must not raise. Return a stub that raises the original error when it is called.
        if callable(getattr(self._arguments[0], name, None)):

            def method(*args: object, **kwargs: object) -> NoReturn:
                self._fail()

            method.__name__ = name  # Pickling the stub looks it up again by this name.
            return MethodType(method, self)
        return self._fail()

    def __reduce__(self) -> tuple[Any, ...]:
        return reopen, self._arguments

    def __repr__(self) -> str:
        return f"<mpqueue.Queue that could not be opened: {self._error}>"
