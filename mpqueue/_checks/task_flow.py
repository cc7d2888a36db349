"""Check what can happen in the application's functions between get() and task_done().

Two events let a function reach task_done() although the item has not been processed:

- A generator yields the value, or `__next__()` returns it. The caller may request the next value
  before it has processed this one, as explained in `mpqueue._checks.yield_check`.
- An `except` clause catches a SystemExit or KeyboardInterrupt that a signal handler raised, or the
  GreenletExit of a killed greenlet. A `finally` clause then calls task_done(). Ctrl-C is also
  detected directly; see `mpqueue._checks.interrupts`.

By the time that task_done() runs, it cannot observe either event. Each get() therefore records the
current bytecode offset of its calling functions. task_done() searches their bytecode for a path
from a recorded offset to the task_done() call.
"""

import enum
import functools
import inspect
import weakref
from types import CodeType, FrameType

from mpqueue._checks import skipped_work, task_resources
from mpqueue._checks.call_stack import is_application
from mpqueue._checks.code_cache import code_cache
from mpqueue._checks.control_flow import ControlFlow
from mpqueue._checks.yield_check import COROUTINE_ADVICE, follows_yield
from mpqueue.exceptions import UnsettledItem

_GENERATOR = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_NEXT = ("__next__", "__anext__")
_EXIT = ("__exit__", "__aexit__")
_INTERRUPTS = frozenset({"KeyboardInterrupt", "SystemExit", "GreenletExit", "BaseException"})


class Verdict(enum.IntEnum):
    """What the bytecode says about a task_done() call, in increasing order of severity."""

    PLAIN = 0  # The item is finished, and later task_done() calls from this function need no check.
    # The item is finished, but later task_done() calls from this function must be checked again.
    FINISHED = 1
    # The task_done() call can be reached only after catching an exception such as KeyboardInterrupt
    # (see _INTERRUPTS), so the work on the item was interrupted.
    INTERRUPTED = 2
    # The function may have yielded or returned the value from get(), and its caller may not have
    # processed that value.
    YIELDS = 3


# The code objects, by id(), that cannot reach task_done() with an unprocessed item; see
# _new_offsets(). Most frames are skipped with one lookup here.
_unchecked: dict[int, weakref.ref[CodeType]] = {}


def _new_offsets(code: CodeType) -> set[int] | None:
    """Return an empty set in which to collect the bytecode offsets of a function's get() calls.

    Return None if the function cannot reach task_done() with an unprocessed item, and so needs no
    check. Only generators, `__next__()` and `__anext__()` methods, and functions that mention an
    exception in _INTERRUPTS can do that. Any other function is added to `_unchecked`.
    """
    flags, name = code.co_flags, code.co_name
    if flags & _GENERATOR or name in _NEXT or not _INTERRUPTS.isdisjoint(code.co_names):
        return set()
    # Remove the entry when the code object is freed, because its id() can be reused.
    _unchecked[id(code)] = weakref.ref(code, functools.partial(_unchecked.pop, id(code)))
    return None


class TaskFlow:
    """Records where the application calls get() on a queue, and checks its task_done() calls."""

    def __init__(self) -> None:
        self._gets = code_cache(_new_offsets)

    def record_get(self, frames: list[FrameType]) -> None:
        """Record where a get() call is being made, for the calling functions that need checking.

        `frames` is the stack of the get() call. A function needs checking if it is a generator, is
        a `__next__()` or `__anext__()` method, or mentions one of the exceptions in _INTERRUPTS.

        This method also prepares to check the caller's database connections for uncommitted writes.
        """
        if frames:
            task_resources.begin_work(frames[0])
        for frame in frames:
            code = frame.f_code
            if id(code) not in _unchecked and (gets := self._gets(code)) is not None:
                gets.add(frame.f_lasti)

    def check_done(self, frames: list[FrameType], is_last_item: bool) -> Verdict:
        """Decide from the bytecode of task_done()'s callers whether the item's work is finished.

        Return the most severe `Verdict` of the callers in `frames`. Instead of returning YIELDS,
        raise UnsettledItem, because the call might ack an unprocessed item.

        This method also flushes the caller's files. If `is_last_item`, which means that no other
        item is unfinished, it checks the caller's connections for uncommitted writes too.
        """
        has_resources = frames and task_resources.finish_work(frames[0], is_last_item)
        may_skip = frames and skipped_work.skips(frames[0].f_code)
        worst = Verdict.FINISHED if has_resources or may_skip else Verdict.PLAIN
        for index, frame in enumerate(frames):
            if id(code := frame.f_code) in _unchecked:
                continue
            # Skip the event loop's own frames. Trio, for example, runs its loop in a generator.
            if (gets := self._gets(code)) is None or not is_application(frame):
                continue
            verdict = _judge(code, frozenset(gets), frame.f_lasti)
            if verdict is Verdict.YIELDS:
                # A yield between get() and task_done() is normally refused. Allow it if __exit__()
                # has resumed the generator, as with `@contextmanager`. The caller's `with` block
                # has then ended, so the value has been processed.
                if not any(f.f_code.co_name in _EXIT for f in frames[index + 1 : index + 2]):
                    raise UnsettledItem(
                        f"{code.co_qualname}() can yield between get() and the task_done() call at "
                        f"{code.co_filename}:{frame.f_lineno}, which would ack as soon as the next "
                        "value is requested, even if the previous one has not been processed. "
                        "Nothing was acked. Call task_done() in the code that processes the value. "
                        + COROUTINE_ADVICE
                    )
                verdict = Verdict.FINISHED
            worst = max(worst, verdict)
        return worst


@code_cache
def _judge(code: CodeType, known_gets: frozenset[int], offset: int) -> Verdict:
    """Classify a task_done() call by the paths that lead to it in the bytecode of `code`.

    The instruction at `offset` calls task_done(), directly or through other functions. `known_gets`
    has the offsets of the instructions that have called get().
    """
    flow = ControlFlow(code)
    done, gets = flow.at(offset), {flow.at(each) for each in known_gets}
    # A single call, such as `process_next()`, ran both get() and task_done(). The examined function
    # therefore cannot have yielded or caught an exception between the two.
    if done in gets:
        return Verdict.PLAIN
    if code.co_name in _NEXT:
        return Verdict.YIELDS if gets and done < min(gets) else Verdict.FINISHED
    # Find the yields that could pass the item's value to the caller. A yield of a constant, such as
    # a progress message, cannot do that.
    yields = {
        each.offset
        for each in flow.instructions.values()
        if follows_yield(each) and not flow.yields_constant(each.offset)
    }
    if not gets:
        # The examined function calls task_done() but never get(), so it receives its values from
        # other code. Choose an offset that stands in for the get(). Normally, that is the top of
        # the loop around the task_done() call. Use the start of the function instead if there is no
        # such loop, or if the function yields only before the loop.
        head = min(flow.reachable([done]), default=done)
        earlier = {each for each in yields if each < head}
        gets = {0 if head >= done or (earlier and earlier == yields) else head}
    # The compiler duplicates a `finally` clause for each way of entering it, so one task_done()
    # call in the source can appear at several offsets.
    copies = flow.copies(done)
    if done in flow.reachable(yields & flow.reachable(gets, gets | copies), gets):
        return Verdict.YIELDS
    caught = flow.except_clauses(_INTERRUPTS) if len(copies) > 1 else set()
    interrupted = flow.reachable(caught, gets | copies)
    if done in interrupted and done not in flow.reachable({0, *flow.handlers}, caught):
        return Verdict.INTERRUPTED
    return Verdict.FINISHED if code.co_flags & _GENERATOR or interrupted & copies else Verdict.PLAIN
