"""Make a job fail after an error that Python only prints, without raising an exception.

There are five such errors, and each means that some of the job's work was not done:

- An uncaught exception in a thread or an asyncio callback.
- The exception of an asyncio future that nothing retrieved.
- A coroutine that was never awaited, unless the task that would have awaited it was canceled.
- A batch that was dropped without a commit.
- A file that was discarded without being closed, and that its finalizer could not write.

This module adds these errors to the list `errors`, which the worker checks after each job.
"""

import contextlib
import errno
import functools
import gc
import logging
import re
import sys
import threading
import traceback
import warnings
from concurrent.futures import Future
from types import CellType, CoroutineType
from typing import Any

from mpqueue._pool import job
from mpqueue._pool.import_hooks import after_import

_CANCELED = "<canceled>."
_WARNINGS = (
    rf"coroutine (?!'{_CANCELED}).* was never awaited|.*: a batch was dropped without commit"
)
_UNRETRIEVED = r"\w+ exception was never retrieved"
UNRETRIEVED_NOTE = (
    "no code retrieved this exception from its asyncio task or future; await that task, or call "
    "its cancel() method if the job does not need the result. To cancel the unused work of "
    "as_completed(), pass it tasks from create_task()"
)
_WRITE_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO, errno.EROFS, errno.ESTALE)

errors: list[BaseException] = []
"""The errors that have occurred in this process since the list was last cleared."""

thread_failures: list[str] = []
"""Descriptions of uncaught exceptions in threads, except those raised during a job that failed.

The worker reports the first one when it exits.
"""

# The coroutines that executor calls have returned during the running job.
_returned: list[Any] = []


def install() -> None:
    """Install hooks that save the errors that Python only prints, such as those of threads.

    The previous hooks are still called, so the errors are still printed. The warnings about
    unawaited coroutines and dropped batches are turned into errors for the whole process.
    """
    thread_hook, unraisable_hook = threading.excepthook, sys.unraisablehook

    def on_thread_error(args: threading.ExceptHookArgs) -> None:
        if isinstance(args.exc_value, Exception):
            errors.append(args.exc_value)
            # Do not count the failure of a daemon thread while the worker is exiting. The thread
            # may have failed merely because the worker has closed the files that it was using.
            if threading.main_thread().is_alive() or not (args.thread and args.thread.daemon):
                thread_failures.append(f"a thread raised {args.exc_type.__name__} outside a job")
        thread_hook(args)

    def on_unraisable(args: sys.UnraisableHookArgs) -> None:
        if isinstance(error := args.exc_value, RuntimeWarning) and re.match(_WARNINGS, str(error)):
            errors.append(error.with_traceback(None))
        collect_write_error(error)
        unraisable_hook(args)

    threading.excepthook, sys.unraisablehook = on_thread_error, on_unraisable
    # Turn the warnings about unawaited coroutines and dropped batches into exceptions. They are
    # issued by finalizers, so Python passes the exceptions to on_unraisable() above.
    warnings.filterwarnings("error", _WARNINGS, RuntimeWarning)
    # Also watch asyncio's logger. The job's handler can create event loops of its own, and those
    # report their errors only there.
    logging.getLogger("asyncio").addFilter(_on_log_record)
    after_import("asyncio", lambda module: _register_tasks(module.BaseEventLoop))
    after_import("uvloop", lambda module: _register_tasks(module.Loop))
    set_result = Future.set_result

    @functools.wraps(set_result)
    def record_result(self: Future[Any], result: object) -> None:
        if type(result) is CoroutineType and job.running is not None:
            _returned.append(result)
        set_result(self, result)

    Future.set_result = record_result  # type: ignore[method-assign]


def collect_returned_coroutines() -> None:
    """Add an error to `errors` for each unawaited coroutine that an executor call has returned.

    Python warns about such a coroutine only when it is freed. The executor's thread may keep it
    until after the job has ended, so the warning could come too late, or fail the next job.
    """
    while _returned:
        each = _returned.pop()
        if _is_unstarted(each) and not each.__qualname__.startswith(_CANCELED):
            errors.append(
                RuntimeWarning(
                    f"coroutine {each.__qualname__!r} was never awaited; an executor does not run "
                    "an `async def` function, so await the function directly"
                )
            )
            each.__qualname__ = _CANCELED + each.__qualname__  # Do not report it a second time.


def allow_cancellation(task: Any, coroutine: object) -> None:
    """Keep the cancellation of `task` from failing a job with "coroutine was never awaited".

    For example, if `create_task(limited(fetch()))` is canceled early, fetch() never starts. Closing
    that coroutine would prevent the warning, but other code may still await it. The coroutine is
    therefore renamed, so that its warning no longer matches _WARNINGS.
    """

    def on_done(task: Any) -> None:
        if not task.cancelled():
            return
        # `held` starts with the unstarted coroutines that were passed as arguments to `coroutine`.
        # Add those in the task's local variables, whose frames are in the traceback of the task's
        # CancelledError. Find that exception through the garbage collector. task.result() raises it
        # only once, so calling result() here would take it away from the application. The search
        # finds nothing if another task has already received the exception.
        for error in gc.get_referents(task):
            if issubclass(type(error), BaseException):
                for frame, _ in traceback.walk_tb(error.__traceback__):
                    held.extend(_unstarted_in(frame))
        while held:
            if not (each := held.pop()).__qualname__.startswith(_CANCELED):
                each.__qualname__ = _CANCELED + each.__qualname__
                held.extend(_unstarted_in(each))

    held = _unstarted_in(coroutine)
    task.add_done_callback(on_done)


def _unstarted_in(owner: object) -> list[Any]:
    """Return the unstarted coroutines in the variables of a coroutine or a finished frame."""
    values = gc.get_referents(owner)
    values += gc.get_referents(*[each for each in values if type(each) is CellType])
    return [each for each in values if type(each) is CoroutineType and _is_unstarted(each)]


def _is_unstarted(coroutine: Any) -> bool:
    return not (coroutine.cr_suspended or coroutine.cr_running) and coroutine.cr_frame is not None


def collect_write_error(error: object, path: object = None, *, certain: bool = False) -> None:
    """Make the job fail if `error`, which a finalizer raised, means that data was not written.

    That is assumed for an OSError whose errno is in _WRITE_ERRORS. Other errors, such as a failure
    to delete a temporary file that was renamed, are harmless. If `certain` is true, `error` is
    known to come from writing a regular file, so any OSError fails the job.

    `path` is the file to name in the message. The default is `error.filename`.
    """
    if isinstance(error, OSError) and (certain or error.errno in _WRITE_ERRORS):
        message = f"{error.strerror} while writing a file that the handler did not close"
        errors.append(OSError(error.errno, message, path or error.filename))


def _register_tasks(loop_class: Any) -> None:
    """Add the new tasks of `loop_class` to the set that collect_kept_tasks() reads.

    asyncio adds only third-party tasks to that set. It keeps its own tasks in an internal list,
    which omits those that are done.
    """
    original = loop_class.create_task

    def create_task(*args: Any, **options: Any) -> Any:
        task = original(*args, **options)
        sys.modules["asyncio.tasks"]._scheduled_tasks.add(task)
        return task

    loop_class.create_task = create_task


def on_loop_error(loop: Any, context: dict[str, Any]) -> None:
    """Log an error of the worker's event loop, and add it to `errors` if it must fail the job.

    A callback's exception and a future's unretrieved exception are added, even if logging is
    disabled. The exceptions of tasks and of a job's executor calls are not added, because
    `completion.finish()` checks those that belong to the running job.
    """
    count = len(errors)
    loop.default_exception_handler(context)
    del errors[count:]  # Remove any entry that _on_log_record() added during the logging.
    # Do not fail the running job for an error of a task or of a tracked executor call.
    # completion.finish() retrieves the errors of the running job's own tasks and calls, so any such
    # error that asyncio reports here comes from an earlier job or from a background task.
    future = context.get("future")
    if not (hasattr(future, "get_coro") or hasattr(future, "_mpqueue_tracked")):
        _collect(context.get("message"), context.get("exception"))


def collect_kept_tasks() -> None:
    """Log the unretrieved exceptions of the tasks of closed loops, and add them to `errors`.

    asyncio would report them only when the tasks are freed, which can be during another job.
    """
    module = sys.modules.get("asyncio.tasks")
    # Read asyncio's private set of tasks, because asyncio.all_tasks() omits those that are done.
    tasks = getattr(module, "_scheduled_tasks", None)
    for reference in () if tasks is None else tasks.data.copy():
        if (task := reference()) and task._log_traceback and task.get_loop().is_closed():
            message, error = "Task exception was never retrieved", task.exception()
            _collect(message, error)
            task.get_loop().default_exception_handler({"message": message, "exception": error})


def _on_log_record(record: logging.LogRecord) -> bool:
    if record.exc_info:
        _collect(record.msg, record.exc_info[1])
    return True


def _collect(message: object, error: object) -> None:
    if not isinstance(error, Exception):
        return
    if re.match(_UNRETRIEVED, str(message)):
        note_unretrieved(error)
        errors.append(error)
    elif str(message).startswith("Exception in callback"):
        errors.append(error)


def note_unretrieved(error: BaseException) -> None:
    """Add a note to `error` that says that no code retrieved it from its task or future."""
    add_note_once(error, UNRETRIEVED_NOTE)


def add_note_once(error: BaseException, note: str) -> None:
    """Add `note` to `error`, unless the exception already has that note or is immutable."""
    if note not in vars(error).get("__notes__", ()):
        with contextlib.suppress(AttributeError, TypeError):
            error.add_note(note)
