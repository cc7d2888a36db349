"""Count the interruptions by SIGINT and SIGTERM, even if the application catches the exception.

A `with item:` block that catches KeyboardInterrupt or SystemExit ends normally although its work is
unfinished. Python keeps no record of a caught exception, so this module wraps the Python handlers
of both signals. A signal counts as an interruption in two cases:

- Its handler raises an exception.
- Its handler returns, and is later replaced. asyncio.run() and trio.run() install such a temporary
  handler. It cancels the work, and they raise KeyboardInterrupt afterward.

The functions behind signal.signal() and signal.getsignal() are replaced, so that later handlers are
wrapped too and the application never sees a wrapper. The count is in native/python/interrupts.c.
"""

from __future__ import annotations

import _signal
from collections.abc import Callable
from functools import wraps
from types import FrameType
from typing import Any

from mpqueue._native import note_signal

_set_handler, _get_handler = _signal.signal, _signal.getsignal


class _Wrapper:
    def __init__(self, handler: Callable[..., object]) -> None:
        self.handler = handler
        self.returned = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        try:
            self.handler(number, frame)
        except BaseException as error:
            note_signal(True)
            # Omit this frame, so that the traceback of Ctrl-C ends in the interrupted code.
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise
        self.returned = True
        note_signal(False)


def _unwrap(handler: Any) -> Any:
    return handler.handler if type(handler) is _Wrapper else handler


@wraps(_set_handler)
def _set_wrapped(number: int, handler: Any, /) -> Any:
    watched = number in (_signal.SIGINT, _signal.SIGTERM) and callable(handler)
    previous = _set_handler(number, _Wrapper(handler) if watched else handler)
    if type(previous) is _Wrapper and previous.returned and previous.handler != handler:
        note_signal(True)
    return _unwrap(previous)


@wraps(_get_handler)
def _get_unwrapped(number: int, /) -> Any:
    return _unwrap(_get_handler(number))


def watch(number: int) -> bool:
    """Wrap the signal's future handlers and its current one. Return whether that one was replaced.

    Only the main thread can wrap the current handler. Other threads get ValueError.
    """
    _signal.getsignal, _signal.signal = _get_unwrapped, _set_wrapped
    if not callable(handler := _get_handler(number)) or type(handler) is _Wrapper:
        return False
    _set_wrapped(number, handler)
    return True
