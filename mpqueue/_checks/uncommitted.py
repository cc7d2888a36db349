"""Refuse to ack an item until the puts that were made while processing it have finished.

A put is unfinished if it is in a batch or an outbox transaction that was not committed, or if it is
a coroutine whose outcome the application has not received. If the item were acked first, a crash or
an exception could then discard the put. Both the item and its output would be lost. An unfinished
put is *abandoned* if it can never finish, because its batch or coroutine was freed.

Each put gets a serial number from a process-wide counter, which `puts_started()` reads.

Code that acks implicitly calls `puts_started()` when it receives an item, and passes the result to
`refuse_uncommitted()` before the ack. Only the caller's own puts count. The "caller" is the current
asyncio task or, inside `asyncio.to_thread()`, the task that awaits the thread. Without a task, it
is the current thread.

After `begin_block()`, the puts of the child tasks that the caller creates count as its own. If a
child has ended and left a put unfinished, the ack is refused. A child that is still running does
not prevent the ack. Likewise, a thread's puts include those of the tasks that it has run with
`asyncio.run()`.
"""

import functools
import sys
import warnings
import weakref
from collections.abc import Callable, Container, Sequence
from contextvars import ContextVar
from threading import get_ident, local
from traceback import walk_stack
from types import FrameType
from typing import Any, NamedTuple, cast

from mpqueue._checks import call_stack, executors, unawaited
from mpqueue._checks.watched_coroutine import WatchedCoroutine
from mpqueue._native import count_put, is_shutdown
from mpqueue._native import puts_started as puts_started
from mpqueue.exceptions import UnsettledItem

_PRUNE_MIN = 16
_ENDED_TASKS_MAX = 256
_SUSPENDED_STEPS_MAX = 4
_KEEP_SECONDS = 10.0
# The key under which `_Puts` records an async put method that was called without `await`. Such a
# put never runs, so its entry prevents the ack even if the application catches the TypeError.
_DISCARDED = 1
_COMMAND = 2  # The key under which `_Puts` records an interrupted call of os.system().
# The result of `_Puts.state()` for an unfinished put that can never finish, because its batch or
# coroutine was freed.
_ABANDONED = object()

_UNCOMMITTED = "appended to a batch that is not committed", "Commit the batch"
_IN_TRANSACTION = "called Outbox.add() in a transaction that is still open", "Commit it"
_NOT_AWAITED = "called AsyncQueue.put() or put_many() without awaiting it", "Await the put"
_INTERRUPTED = (
    "ignored the status of an os.system() command that a signal interrupted",
    "Check the command's exit status, for example with subprocess.run(check=True),",
)
_FAILED = "ran a put in a task that failed, and did not retrieve the exception", "Await the task"


class _Step(NamedTuple):
    """The actions that must run before one block acks its item. See before_ack()."""

    number: int  # The step's serial number, from the counter that also numbers the puts.
    actions: Sequence[Callable[[], None]]
    frame_id: int
    offset: int  # The bytecode offset at which the frame entered the item.


class _Puts(dict[Any, tuple[int, Callable[[], object], tuple[str, str]]]):
    """The possibly unfinished puts of one thread or asyncio task, oldest first.

    Each entry has the put's serial number, a function that returns whether the put is unfinished,
    and the cause and remedy to quote in the error message. The key is an integer. For the put of a
    child task, it is a tuple of that integer and a weak reference to the task.
    """

    prune_at = _PRUNE_MIN
    # The identifier of the job or `with item:` block that the task entered last, from
    # begin_block().
    block: object = None
    # The key of a put that was still unfinished when an item was acked, or 0. Until that put
    # finishes or is abandoned, no ack is refused because of an unfinished put. The exception from a
    # refusal could discard the acked item's output; see record_unchecked_ack().
    unfinished_at_ack: object = 0
    # The actions from before_ack() that have not run yet, oldest first.
    steps: tuple[_Step, ...] = ()

    def state(self, key: object) -> object:
        """Return True if the put `key` is unfinished, or _ABANDONED if it can never finish.

        Return a false value if the put is finished or unknown.
        """
        return (entry := self.get(key)) and entry[1]()

    def can_finish(self, key: object) -> bool:
        """Return whether the put with this key is unfinished and has not been abandoned."""
        return bool(state := self.state(key)) and state is not _ABANDONED

    def checks_suspended(self) -> bool:
        """Return whether acks are temporarily allowed despite unfinished puts.

        Suppose that an item was acked while its output was still in an uncommitted batch. Refusing
        a later ack would raise an exception that could discard the batch, and with it that output.
        Acks are therefore allowed until the put that `unfinished_at_ack` identifies has finished or
        been abandoned. This method then resets `unfinished_at_ack`.
        """
        if not self.can_finish(self.unfinished_at_ack):
            self.unfinished_at_ack = 0
        return bool(self.unfinished_at_ack)

    def add(self, key: object, *entry: Any) -> None:
        """Record a put as the newest one, replacing any earlier entry with the same key."""
        if self.pop(key, None) is None and len(self) >= self.prune_at:
            self.prune()
        self[key] = entry

    def add_from_child(self, task: weakref.ref[Any], puts: _Puts, key: int) -> None:
        """Also track the put `puts[key]` here. `puts` belongs to the child task `task`."""
        if entry := puts.get(key):
            self.add((key, task), entry[0], lambda: puts.state(key), entry[2])

    def prune(self) -> None:
        """Forget the finished puts and the redundant abandoned ones.

        An ack is refused if any put that started after the item was received has been abandoned.
        The newest abandoned put is enough to detect that, so the older ones are dropped.
        """
        superseded = False
        for key, (_, is_unfinished, _) in reversed(list(self.items())):
            if not (state := is_unfinished()) or (state is _ABANDONED and superseded):
                self.pop(key, None)
            elif state is _ABANDONED:
                superseded = not _in_running_child(key)
        self.prune_at = 2 * len(self) + _PRUNE_MIN


class _LoopPuts(local):
    """The puts of the asyncio tasks that run in this thread.

    Once the event loop has stopped, as after asyncio.run(), they count as the thread's own puts.
    """

    prune_at = _PRUNE_MIN

    def __init__(self) -> None:
        # Each entry has a task, its puts, and the serial number of the first of those puts that the
        # thread will inherit when the loop stops. The key is the id() of the puts.
        self.entries: dict[int, tuple[weakref.ref[Any], _Puts, int]] = {}

    def add(self, task: Any, puts: _Puts, first: int) -> None:
        """Track the puts of a task, starting with the one whose serial number is `first`."""
        if len(self.entries) >= self.prune_at:
            self.prune()
        reference = weakref.ref(task)
        hash(reference)  # Cache the hash, which cannot be computed after the task is freed.
        self.entries[id(puts)] = reference, puts, first

    def prune(self) -> None:
        """Forget the tasks that have ended, except the newest ones that may have unfinished puts.

        At most _ENDED_TASKS_MAX ended tasks are kept, because a server's loop never stops and they
        would accumulate. A task that called Outbox.add() is assumed to have an unfinished put,
        because finding out whether its transaction was committed can require a database query.
        """
        kept = 0
        for key, (reference, puts, _) in reversed(list(self.entries.items())):
            if (task := reference()) and not task.done():
                continue
            if kept < _ENDED_TASKS_MAX and any(
                advice is _IN_TRANSACTION or is_unfinished()
                for _, is_unfinished, advice in list(puts.values())
            ):
                kept += 1
            else:
                del self.entries[key]
        self.prune_at = 2 * len(self.entries) + _PRUNE_MIN

    def move_to(self, parent: _Puts) -> None:
        """Add the tracked puts to `parent`, oldest first, and stop tracking their tasks."""
        entries, self.entries = self.entries, {}
        by_number = {
            number: (task, puts, key)
            for task, puts, first in entries.values()
            for key, (number, _, _) in list(puts.items())
            if number >= first and isinstance(key, int)
        }
        for number in sorted(by_number):
            parent.add_from_child(*by_number[number])


_loop_puts = _LoopPuts()
# The puts of the current thread, as (thread ID, puts). A thread can inherit a copy of another
# thread's context, and the ID reveals that the inherited puts are not its own.
_thread_puts: ContextVar[tuple[int, _Puts] | None] = ContextVar("mpqueue_puts", default=None)
# The puts of the task that is processing an item, and the identifier of its job or `with item:`
# block. Child tasks inherit this variable, and use it to add their puts to the parent's.
_block: ContextVar[tuple[_Puts, object] | None] = ContextVar("mpqueue_block", default=None)
put_caller: ContextVar[int] = ContextVar("mpqueue_put_caller", default=0)
"""The id() of the task that called the current async put.

The calling task is not always the task that runs the put: `gather(q.put(a), q.put(b))` runs each in
a new task.
"""


def _own_puts() -> _Puts:
    if "asyncio" in sys.modules and (task := call_stack.calling_task()):
        if (puts := getattr(task, "_mpqueue_puts", None)) is None:
            puts = task._mpqueue_puts = _Puts()
        return puts
    if (own := _thread_puts.get()) is None or own[0] != get_ident():
        _thread_puts.set(own := (get_ident(), _Puts()))
    if _loop_puts.entries and not call_stack.running_loop():
        _loop_puts.move_to(own[1])
    return own[1]


def begin_block(number: int = 0) -> int:
    """Record that the caller starts to process an item, and return `puts_started()`.

    The puts of asyncio tasks that the caller creates from now on belong to that item. `number`
    identifies the `with item:` block, and comes from the C extension. If it is 0, a new identifier
    is created.
    """
    if call_stack.running_loop():
        puts = _own_puts()
        puts.block = number or object()
        _block.set((puts, puts.block))
    return puts_started()


def current_block() -> object:
    """Return the ID of the job or `with item:` block that this task entered last.

    A new task inherits the ID from the task that created it.
    """
    return (found := _block.get()) and found[1]


def _share_with_parent(puts: _Puts, key: int) -> None:
    """Make a child task's unfinished put prevent the ack of its parent's item.

    `puts[key]` is the put, which the current task has started. The parent is the task that created
    the current task while processing an item. Do nothing if that parent has since moved on to
    another item. If there is no such task, the parent is the thread that runs the event loop.
    """
    if inherited := _block.get():
        parent, block = inherited
        if parent is not puts and parent.block is block and (task := call_stack.calling_task()):
            parent.add_from_child(weakref.ref(task), puts, key)
    elif id(puts) not in _loop_puts.entries and (
        task := call_stack.running_loop() and call_stack.calling_task()
    ):
        _loop_puts.add(task, puts, puts[key][0])


def record_append(
    batch: object,
    entries: list[Any],
    committed: list[int],
    moving: list[bool],
    loss: list[str],
    earlier: str | None,
) -> None:
    """Record an append to `batch`, so that the caller's item is not acked before the commit.

    The append is finished once either of these conditions is true:

    - The batch is empty, and no commit or discard is in progress.
    - A commit that began after the append has succeeded. This condition is needed because the batch
      may never be empty if other threads keep appending to it.

    However, the append never finishes if another thread discards the caller's items.

    Args:
        batch: The `Batch`. The four lists below are its state, which it updates in place.
        entries: The pending items.
        committed: Its only element is the value of `puts_started()` when the last successful commit
            began.
        moving: Contains True while a commit or a discard is in progress.
        loss: Contains an error message if another thread has discarded the calling thread's items.
        earlier: The message that was already in `loss` before this append, or None. It means that
            earlier appends were discarded, but says nothing about this one. This append is then
            recorded under a separate key, so that the discarded appends still prevent an ack.
    """
    before, alive = puts_started(), weakref.ref(batch)

    def is_unfinished() -> object:
        # Another thread can move the items while this function runs. To avoid missing them, check
        # their possible places in the order in which the items pass through them: in the batch
        # (`entries`), being committed or discarded (`moving`), back in the batch after a failed
        # commit (`entries` again), and discarded by another thread (`loss`).
        pending = (entries or any(moving) or entries) and committed[0] <= before
        lost = loss and any(each is not earlier for each in loss)
        return (pending or lost) and (alive() is not None or _ABANDONED)

    _record(id(earlier or entries), is_unfinished, _UNCOMMITTED)


def record_row(connection_id: int, is_uncommitted: Callable[[], bool]) -> None:
    """Record an Outbox.add() call, so that the caller's item is not acked before the commit.

    `connection_id` is the id() of the database connection.
    """
    _record(connection_id, is_uncommitted, _IN_TRANSACTION)


def has_uncommitted_row(before: int) -> bool:
    """Return whether an Outbox.add() call since `puts_started()` was `before` is uncommitted."""
    return any(
        number > before and advice is _IN_TRANSACTION and is_uncommitted()
        for number, is_uncommitted, advice in list(_own_puts().values())
    )


def record_interrupted_command() -> None:
    """Prevent the ack of the caller's item, because a signal has killed one of its commands."""
    _record(_COMMAND, lambda: _ABANDONED, _INTERRUPTED)


def before_ack(frame: FrameType, actions: Sequence[Callable[[], None]]) -> None:
    """Call each of `actions` once, before the ack of the item that `frame` is entering.

    An exception from an action prevents the ack.
    """
    puts = _own_puts()
    new = _Step(count_put(), actions, id(frame), frame.f_lasti)
    # Remove the steps (the actions from earlier calls of this function) that failed blocks have
    # left behind. A step is normally removed when it runs just before the ack, but a failed block
    # never acks. Such a step is obsolete once its frame has entered the same block again or has
    # returned.
    steps = [s for s in puts.steps if (s.frame_id, s.offset) != (new.frame_id, new.offset)]
    older, newest = steps[:-_SUSPENDED_STEPS_MAX], steps[-_SUSPENDED_STEPS_MAX:]
    # Keep an older step only if its frame is still on the stack, because any other frame has
    # usually returned. That frame could also be a suspended generator, so the newest steps are kept
    # in any case.
    running = {id(each) for each, _ in walk_stack(frame)} if older else ()
    puts.steps = *(step for step in older if step.frame_id in running), *newest, new


def _record(key: int, is_unfinished: Callable[[], object], advice: tuple[str, str]) -> None:
    puts = _own_puts()
    puts.add(key, count_put(), is_unfinished, advice)
    _share_with_parent(puts, key)


def _cancel_unstarted(puts: _Puts, number: int) -> None:
    puts.pop(-number, None)
    _warn_if_exiting()


def _warn_if_exiting() -> None:
    # Warn only if asyncio.run() is canceling the tasks that remain after the main task has ended.
    # Ctrl-C also cancels a put that the main task awaits, but that is not a programming error.
    if is_shutdown(None) and any(
        frame.f_code.co_qualname == "Runner.__exit__" for frame, _ in walk_stack(sys._getframe())
    ):
        warnings.warn(
            "asyncio.run() canceled a task of AsyncQueue.put() or put_many() at exit, so its items "
            "may not be in the queue; await the task before the main coroutine ends",
            RuntimeWarning,
            stacklevel=1,
        )


def _refuse_discarded(caller: FrameType | None, name: str) -> None:
    """Raise TypeError if `caller` is calling the async put method `name` without `await`.

    A put that is never awaited prevents the caller's next ack, but that is not enough. A program
    that only produces items never acks, so it would continue as if its item were in the queue.

    Only a call that is a statement of its own, such as `q.put(value)`, is detected. The call is
    also recorded as an abandoned put, which prevents the ack even if the TypeError is caught.
    """
    if caller and unawaited.statement_name(caller.f_code, caller.f_lasti) == name:
        _record(_DISCARDED, lambda: _ABANDONED, _NOT_AWAITED)
        raise TypeError(
            f"AsyncQueue.{name}() was called without `await`, so nothing was added to the queue. "
            f"Write `await q.{name}(...)`, or `q.queue.{name}(...)` in synchronous code"
        )


def recorded[F: Callable[..., Any]](function: F) -> F:
    """Decorate an async put method, so that each call counts as an unfinished put.

    The put is finished once the application has received its result or exception. The decorated
    method raises TypeError if it is called as a statement of its own, without `await`.
    """
    import asyncio
    import inspect

    def own_task(puts: _Puts) -> Any:
        """Return the current task if it was created to run the put, as in `create_task(q.put(x))`.

        Return None for a plain `await q.put(x)`. `puts` belongs to the task that called put(), so
        the two cases differ in whether the current task owns `puts`. Comparing the task's coroutine
        with the put would not work, because Sentry and OpenTelemetry wrap each task's coroutine.
        """
        task: Any = call_stack.running_loop() and asyncio.current_task()
        return None if getattr(task, "_mpqueue_puts", None) is puts else task

    @functools.wraps(function)
    async def run(caller: int, puts: _Puts, number: int, args: Any, options: Any) -> Any:
        put_caller.set(caller)
        # Tag the put's task, so that _is_canceled() can find it and let a canceled put be ignored
        # at the ack. Do not tag a task that was canceled before the put began. Such a task is
        # running the put as part of its cleanup, so the cancellation does not stop the put.
        if own_task(puts) and not call_stack.task_cancellations():
            own_task(puts)._mpqueue_put = number
        try:
            return await function(*args, **options)
        except asyncio.CancelledError:
            if own_task(puts):
                _warn_if_exiting()
            raise
        except Exception as error:
            # If the put runs as a separate task, as with create_task(q.put(...)), the application
            # may never see this exception. Treat the put as unfinished until the exception is
            # retrieved.
            if task := own_task(puts):
                task._mpqueue_ignored = ignored = getattr(task, "_mpqueue_ignored", set[type]())
                unseen = functools.partial(_failure_state, weakref.ref(task), type(error), ignored)
                puts[-number] = number, unseen, _FAILED
                # Avoid duplicate callbacks, because one task can run many puts.
                task.remove_done_callback(_keep)
                task.add_done_callback(_keep)
            del task  # The traceback refers to this frame, so the variable would form a cycle.
            raise
        finally:
            # The put's entry in `puts` may already be gone. The garbage collector clears the weak
            # references to a coroutine before it closes the coroutine. In between, the put looks
            # abandoned, so prune() may have removed it.
            if (entry := puts.get(-number)) and entry[2] is _NOT_AWAITED:
                puts.pop(-number, None)

    @functools.wraps(function)
    def start(*args: Any, **options: Any) -> Any:
        _refuse_discarded(sys._getframe().f_back, function.__name__)
        puts, number = _own_puts(), count_put()
        put = run(id(call_stack.calling_task()), puts, number, args, options)
        alive = weakref.ref(put)
        # The put's key is its serial number, negated so that it cannot collide with the keys of
        # other puts, which are the id() of a batch's list or of a connection.
        puts.add(-number, number, lambda: alive() is not None or _ABANDONED, _NOT_AWAITED)
        _share_with_parent(puts, -number)
        return WatchedCoroutine(put, lambda: _cancel_unstarted(puts, number))

    # Flag the wrapper as a coroutine function, because libraries such as unittest.mock check that.
    return cast(F, inspect.markcoroutinefunction(start))


def _failure_state(reference: Callable[[], Any], kind: type, ignored: set[type]) -> object:
    """Return whether a put that raised `kind` in a task of its own still prevents an ack.

    `reference` is a weak reference to the task. While the task exists, the result is True if it has
    ended with such an exception and no code has retrieved the exception.

    Once the task has been freed, the result is _ABANDONED if `kind` is in `ignored`, and otherwise
    False. `_release_later()` adds to `ignored` when it frees a task with an unretrieved exception.
    """
    if (task := reference()) is None:
        return kind in ignored and _ABANDONED
    return task._log_traceback and type(task._exception) is kind


def _keep(task: Any) -> None:
    """Keep a failed put's task alive until its exception is retrieved or about 10 seconds pass.

    While the task exists, _failure_state() can tell whether its exception was retrieved. The task
    is not kept forever, because asyncio logs an unretrieved exception only when the task is freed.

    If the application still refers to the task after those 10 seconds, it may yet retrieve the
    exception. The task is then watched until the code that started the put has moved on to another
    item.
    """
    task.get_loop().call_soon(_release_later, [task], 0.01)


def _release_later(holder: list[Any], seconds: float) -> None:
    """Keep a failed put's task alive until its exception is retrieved or the time limit passes.

    This function schedules itself again after `seconds`, and doubles that interval until it reaches
    _KEEP_SECONDS. The task is passed in the list `holder`, so that this function can drop the last
    reference to it.
    """
    task = holder.pop()
    if task._log_traceback and seconds < _KEEP_SECONDS:
        task.get_loop().call_later(seconds, _release_later, [task], 2 * seconds)
    elif task._log_traceback:
        alive, ignored, kind = weakref.ref(task), task._mpqueue_ignored, type(task._exception)
        del task
        if (task := alive()) is None:
            ignored.add(kind)
        elif (inherited := _block.get()) and inherited[0].block is inherited[1]:
            # The application still refers to the task. It may yet retrieve the exception, or drop
            # the task without doing so, so check again later.
            task.get_loop().call_later(seconds, _release_later, [task], seconds)


def _is_canceled(number: int) -> bool:
    """Return whether put `number` runs in a task that has been canceled but has not ended yet."""
    loop = call_stack.running_loop()
    for task in sys.modules["asyncio"].all_tasks(loop) if loop else ():
        frame = getattr(task.get_coro(), "cr_frame", None)
        # A task that has not started has no `_mpqueue_put` attribute yet, so read the put's number
        # from the arguments of the task's coroutine.
        argument = frame and frame.f_globals is globals() and frame.f_locals["number"]
        if getattr(task, "_mpqueue_put", argument) == number:
            return bool(task.cancelling())
    return False


def _source(key: Any) -> Any:
    """Return the integer in a key of `_Puts`, without the child task that the key may include.

    For a put in a batch or a transaction, the integer is the id() of the batch's list or of the
    database connection.
    """
    return key[0] if isinstance(key, tuple) else key


def _in_running_child(key: Any) -> bool:
    """Return whether the put with this `_Puts` key was made by a child task that has not ended."""
    child = key[1]() if isinstance(key, tuple) else None
    return bool(child and not child.done())


def record_unchecked_ack() -> None:
    """Record that an item is being acked without a call of refuse_uncommitted().

    Normally, refuse_uncommitted() refuses an ack while a put for the item is unfinished. However,
    `task_done(value)` skips that check if it cannot tell which item a put belongs to, as when the
    calling thread has several items. If the caller has an unfinished put at such an ack, this
    function suspends the check for the caller's later acks. The suspension ends when that put
    finishes or is abandoned.

    For example, suppose that item 1 is acked while its output is in an uncommitted batch. Refusing
    the ack of item 2 would raise an exception that discards the batch, and the output of item 1
    would be lost.
    """
    if puts_started() and not (puts := _own_puts()).checks_suspended():
        puts.unfinished_at_ack = next(filter(puts.can_finish, list(puts)), 0)


def refuse_uncommitted(before: int, exempt: Container[int] = ()) -> None:
    """Raise UnsettledItem if a put that the caller started while handling an item is unfinished.

    `before` is the value that `puts_started()` returned when the item was received. `exempt` has
    the id() of each connection whose transaction will be committed before the ack.

    This function also runs the actions that before_ack() has registered, and the checks of two
    other modules:

    - `unawaited` raises UnsettledItem if the caller has discarded a coroutine without `await`.
    - `executors` raises SystemExit if an executor has rejected the caller's work.

    While record_unchecked_ack() has suspended the checks, only the check in `executors` runs.
    """
    if puts_started() == before:
        return
    executors.refuse_rejected(before)
    if (puts := _own_puts()).checks_suspended():
        return
    # Run the steps that before_ack() registered, unless `exempt` is not empty, which means that an
    # inbox transaction is open. The inbox commits that transaction before the ack, but a step would
    # see only uncommitted writes and refuse the ack.
    while not exempt and puts.steps and puts.steps[-1].number > before:
        step, puts.steps = puts.steps[-1], puts.steps[:-1]
        for action in step.actions:
            action()
    # The loop below copies the whole dictionary, including the finished puts. Lower the pruning
    # threshold a little on every call. Otherwise, the entries left by one burst of puts might never
    # be pruned, and would slow down every later ack.
    puts.prune_at -= len(puts) // _PRUNE_MIN
    if len(puts) >= puts.prune_at:
        puts.prune()
    for key, (number, is_unfinished, (cause, remedy)) in reversed(list(puts.items())):
        if number <= before:
            break
        if _source(key) in exempt or _in_running_child(key):
            continue
        if is_unfinished() and not (cause == _NOT_AWAITED[0] and _is_canceled(number)):
            raise UnsettledItem(
                f"the code that processed the item {cause}, so an ack could lose the work. Nothing "
                f"was acked. {remedy} before the item is acked"
            )
    unawaited.refuse_unawaited(before)


def refuse_ack(seq: int) -> None:
    """Raise UnsettledItem, because item `seq` was explicitly acked inside its inbox transaction."""
    raise UnsettledItem(
        f"cannot ack item {seq} inside Inbox.once() or once_many(), because the transaction could "
        "still be rolled back. Nothing was acked. Remove the ack call; the `with` block acks the "
        "item after the commit"
    )
