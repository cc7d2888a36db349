"""Ctrl-C reaches the application, whichever Python function the library is running at the time."""

import asyncio
import inspect
import itertools
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import FrameType

import pytest

import mpqueue


class Failure(Exception):
    def __str__(self) -> str:
        return "the library calls this method to record the failure"


def open_a_consumer(q: mpqueue.Queue) -> None:
    q.consumer().close()


def fail_an_item(q: mpqueue.Queue) -> None:
    with q.consumer() as consumer, suppress(Failure), consumer.reserve(0):
        raise Failure


def ack_an_item_in_a_loop(q: mpqueue.Queue) -> None:
    # Only pretend to run a loop, so that the interrupts do not land in the loop's own code.
    asyncio._set_running_loop(asyncio.AbstractEventLoop())
    try:
        with q.consumer() as consumer, consumer.reserve(0):
            pass
    finally:
        asyncio._set_running_loop(None)


class Interrupter:
    """A profile function that raises KeyboardInterrupt at the start of the Nth Python call."""

    def __init__(self, calls: int) -> None:
        self.calls = calls

    def __call__(self, frame: FrameType, event: str, _: object) -> None:
        if event == "call" and not is_finalizer(frame):
            self.calls -= 1
            if self.calls == 0:
                raise KeyboardInterrupt


def is_finalizer(frame: FrameType | None) -> bool:
    """Return whether Python may be destroying an object, in which case it ignores exceptions."""
    while frame and not frame.f_code.co_flags & inspect.CO_GENERATOR:
        if frame.f_code.co_name == "__del__" or "weakref" in frame.f_code.co_filename:
            return True
        frame = frame.f_back
    return frame is not None


@pytest.mark.parametrize("use", [open_a_consumer, fail_an_item, ack_an_item_in_a_loop])
def test_no_call_discards_a_keyboard_interrupt(
    spool: Path, use: Callable[[mpqueue.Queue], None]
) -> None:
    with mpqueue.Queue(spool) as q:
        q.put(b"job")
        use(q)  # Finish the lazy imports, because importlib itself can discard an interrupt.
    for calls in itertools.count(1):
        interrupter = Interrupter(calls)
        with mpqueue.Queue(spool) as q:
            q.put(b"job")
            with suppress(KeyboardInterrupt):
                sys.setprofile(interrupter)
                try:
                    use(q)
                finally:
                    sys.setprofile(None)
                assert interrupter.calls > 0, f"the interrupt in call {calls} was discarded"
                break
    assert calls > 3
