"""The main function of a worker process, which loads the handler and runs jobs."""

import _signal
import _thread
import contextlib
import faulthandler
import functools
import inspect
import io
import multiprocessing
import os
import pkgutil
import signal
import sys
import time
import traceback
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from subprocess import CalledProcessError
from typing import TYPE_CHECKING, Any

from mpqueue._checks import background_work, call_stack, uncommitted
from mpqueue._core import retries, stdlib_compat
from mpqueue._pool import (
    aiosqlite_threads,
    completion,
    connections,
    fork_signals,
    job,
    output,
    stray_errors,
    subprocesses,
)
from mpqueue._pool.channel import Kind, Report, WorkerEnd
from mpqueue._pool.job_file import JobFile
from mpqueue._util.signals import TERMINATING, keep_exit_statuses, not_ignored
from mpqueue._util.signatures import signature_of
from mpqueue.codecs.registry import require_key
from mpqueue.exceptions import KeyMismatch, Reject, Retry

if TYPE_CHECKING:
    import asyncio

    from mpqueue._core.queue import Queue

_CAUSE_MAX = 300
_DETAILS_MAX = 50_000
# The job that was running when a termination signal last reached this worker. The same signal may
# have stopped a subprocess of that job, so the job's success cannot be trusted. This variable is
# not set if no job in this worker has started a subprocess.
_signaled_job: object = None
_interruptible_job: object = None  # The job whose own code is running, as opposed to the pool's.
_interrupted_job: object = None  # The value of `_interruptible_job` at the last interrupt_main().


@dataclass(frozen=True)
class Application:
    """The queue and the user's code for a worker. Each function may be a "module:name" string."""

    queue: Queue[Any]
    handler: Callable[[Any], object] | str
    initializer: Callable[..., object] | str | None
    initargs: tuple[Any, ...]
    start_method: str | None
    """The application's default `multiprocessing` start method, or None for the platform's."""
    timeout: float
    """The seconds after which the supervisor kills a job. Infinity means no limit."""


def main(
    application: Application,
    end: WorkerEnd,
    method: str,
    inherited: output.Files,
    shared: list[Any],
) -> None:
    """Run a worker process: set it up, run jobs until told to quit, and flush its output.

    `method` is the multiprocessing start method. If it is "fork", `inherited` lists the regular
    files that the supervisor has open for buffered writing, and `shared` lists its pipes, sockets,
    compressed files, archives and shelves. Otherwise, both lists are empty.
    """
    end.die_with_supervisor()
    end.redirect_stdout()
    if method == "fork":
        output.after_fork(shared)
    output.prevent_freezing(forked=method == "fork")
    preloaded = output.truncated_files() if method == "forkserver" else []
    _configure_process(end)
    # multiprocessing has made the pool's start method this process's default. Restore the
    # application's default, because the handler may start processes too.
    multiprocessing.set_start_method(application.start_method, force=True)
    _serve(application, end, inherited, preloaded)
    unclosed = aiosqlite_threads.close_after_other_threads()
    failures = output.finalize(inherited, needed=end) + unclosed + stray_errors.thread_failures[:1]
    # Set each signal that has a Python handler to SIG_IGN. Otherwise, the exiting interpreter would
    # restore the default action, and such a signal could then kill the worker.
    for number in signal.valid_signals() - {signal.SIGCHLD}:
        if callable(_signal.getsignal(number)):
            signal.signal(number, signal.SIG_IGN)
    end.send(Report("exiting", cause="; ".join(failures)))


def _serve(
    application: Application, end: WorkerEnd, inherited: output.Files, preloaded: output.Files
) -> None:
    """Load the application, and then run jobs until the supervisor says to quit.

    If the initializer or the loading of the handler fails, report "start_failed" and return. Once
    the worker is ready, an exception that is not a job's failure ends the process at once with
    status 1.
    """
    with contextlib.closing(_Loop()) as loop:
        # A forked worker inherits any exception that the supervisor was handling. Mark that
        # exception as old, so that it is not mistaken for the failure of a job.
        retries.begin_work()
        # Create the JobFile before the application's code runs. JobFile stores its path in an
        # environment variable, which all subprocesses and all copies of the environment must get.
        keyed = application.queue.options.key_window
        job_file = JobFile(application.queue.uuid) if keyed else None
        step = "run the initializer"
        try:
            # The initializer runs first, because importing the handler may depend on it.
            if application.initializer is not None:
                result = _resolve(application.initializer)(*application.initargs)
                completion.finish_initializer(result, loop.run)
            step = "load the handler"
            handler = _resolve(application.handler)
            _check_handler(handler)
            databases = connections.HandlerConnections(handler, loop.run_tasks, loop.is_idle)
        except BaseException as error:
            name = application.handler if "handler" in step else application.initializer
            cause = f"cannot {step} {getattr(name, '__qualname__', name)}: {_summarize(error)}"
            end.send(Report("start_failed", cause=cause, details=_traceback(error)))
            return
        _restore_signals()
        files = output.OpenFiles(inherited, preloaded)
        stray_errors.install()
        # Log the unretrieved exceptions of the asyncio tasks that ran during startup. If they were
        # found later, they would fail the first job.
        stray_errors.collect_kept_tasks()
        # Flush the text that was printed during startup, so that it is not attributed to a job.
        with contextlib.suppress(Exception):
            files.flush()
        end.end_output()
        for event, path in files.truncations.events():
            end.send(Report(event, cause=path))
        subprocesses.forget_ended()
        end.send(Report("ready"))
        pid = os.getpid()
        stdlib_compat.pool_is_deadlocked = lambda queue, progress: (
            os.getpid() == pid
            and job.running is not None
            and queue.uuid == application.queue.uuid
            and end.is_deadlocked(progress)
        )
        try:
            _run_jobs(end, application, handler, databases, loop, files, job_file)
        except BaseException:
            if os.getpid() != pid:
                raise
            # Exit with os._exit(). A normal exit would wait for the application's threads, and the
            # job's item would stay in flight until they ended.
            try:
                traceback.print_exc()
            finally:
                os._exit(1)


def _run_jobs(
    end: WorkerEnd,
    application: Application,
    handler: Callable[..., Any],
    databases: connections.HandlerConnections,
    loop: _Loop,
    files: output.OpenFiles,
    job_file: JobFile | None,
) -> None:
    global _interruptible_job
    queue = application.queue
    pid, reported, codec = os.getpid(), "", queue._bound_codec
    has_failed = False
    for position, fields in end.jobs(loop.run_until_readable):
        value = fields[0]
        if codec is not None:
            try:
                value = codec.decode(value)
            except MemoryError:  # Running out of memory does not mean that the item is invalid.
                raise
            except Exception as error:
                cause = f"cannot be decoded as {codec.name!r}: {_summarize(error)}"
                end.end_output()
                try:
                    require_key(queue, fields[0])
                except KeyMismatch as mismatch:
                    end.send(Report("missing_key", position, str(mismatch)))
                else:
                    end.send(Report("undecodable", position, cause, cause))
                continue
        job.running, report = fields, None
        job.enter_context()
        if job_file:
            job_file.update()
        job.deadline = time.monotonic() + application.timeout
        stray_errors.errors.clear()
        earlier_failures = len(stray_errors.thread_failures)
        before = uncommitted.puts_started()
        earlier_processes = subprocesses.discarded[:]
        try:
            if check := databases.begin_job():
                uncommitted.before_ack(sys._getframe(), [check])
            try:
                _interruptible_job = fields
                if (result := handler(value)) is not None:
                    completion.finish(result, loop.run)
            finally:
                _interruptible_job = None
            # If the handler forked and the child has returned here, end the child. Only the worker
            # may report the job and take the next one.
            if os.getpid() != pid:
                sys.exit()
            # Drop the result now. If it is the last reference to an unclosed file, Python closes
            # the file here, and a write error fails this job.
            result = None
            stray_errors.collect_returned_coroutines()
            stray_errors.collect_kept_tasks()
            files.flush()
            if subprocesses.discarded:
                subprocesses.wait_for_discarded(earlier_processes)
            if stray_errors.errors:
                raise stray_errors.errors[0]
            databases.refuse_session_writes()
            uncommitted.refuse_uncommitted(before)
            if files.at_risk != reported:
                end.send(Report("at_risk", cause=(reported := files.at_risk)))
            for event, path in files.truncations.events():
                end.send(Report(event, cause=path))
        except BaseException as error:
            if os.getpid() != pid:  # A child that the handler forked is exiting.
                raise
            del stray_errors.thread_failures[earlier_failures:]
            result = None
            stray_errors.collect_returned_coroutines()
            stray_errors.collect_kept_tasks()
            report = _report(position, error)
            # If an earlier job left the database connection unusable, retry this job in a new
            # worker without counting an attempt. If no earlier job has failed in this worker, this
            # job must have broken the connection itself. Count the attempt then, or the job would
            # be retried forever.
            if has_failed and connections.was_unusable(error):
                report = Report("broken_connection", position)
            has_failed = True
            stream_error = error if output.is_stream_error(error) else None
            # Free the job's local variables, even if a future or log record keeps the exception.
            # Assigning to __traceback__ would fail if the exception is a frozen dataclass.
            error.with_traceback(None)
        _restore_signals()
        if report is not None:
            # Free the exceptions before flushing the worker's files, because their tracebacks can
            # keep the failed job's files open.
            stray_errors.errors.clear()
            if lasting := files.lasting_error() or stream_error:
                cause = f"{lasting.strerror}: {lasting.filename or 'an output file'}"
                report = Report("unwritable", position, cause, errno=lasting.errno)
            connections.free_discarded_sessions()
            connections.free_discarded_connections()
            if databases.has_open_writes() or uncommitted.has_uncommitted_row(before):
                report = report._replace(left_writes=True)
        end.end_output()
        if report is not None:
            end.send(report)
        elif _signaled_job is fields:
            end.send(Report("signaled", position))
        job.running = None
        if job_file:
            job_file.update()


def _report(position: int, error: BaseException) -> Report:
    error = completion.unwrap_request(error)
    cause = _summarize(error)
    if isinstance(error, job.NeedsRestart):
        return Report("needs_restart", position, cause.partition(": ")[2], delay=error.delay)
    if isinstance(error, Retry):
        return Report(
            "retry", position, cause if any(error.args) else "", delay=getattr(error, "delay", None)
        )
    if isinstance(error, Reject):
        return Report("rejected", position, cause, cause.removeprefix("Reject: "))
    if isinstance(error, SystemExit) and error.code in (0, None):
        cause += (
            " (a job succeeds only if its handler returns; return instead of calling sys.exit(), "
            "catch SystemExit in the handler, or pass standalone_mode=False to a Click command)"
        )
    for note in stray_errors.UNRETRIEVED_NOTE, completion.RETURNED_NOTE:
        if note in vars(error).get("__notes__", ()):
            cause += f" ({note})"
    # List the innermost stack frame first, because the end of a long dead-letter reason is cut off.
    frames = traceback.extract_tb(error.__traceback__)[:0:-1][:20]
    lines = [f"  in {frame.name} at {frame.filename}:{frame.lineno}" for frame in frames]
    kind: Kind = "still_running" if isinstance(error, completion.StillRunning) else "failed"
    reason = "\n".join([cause, *lines])
    return Report(kind, position, cause, reason, _traceback(error), returncode=_returncode(error))


def _returncode(error: BaseException | None) -> int:
    """Return the exit status in the CalledProcessError that led to `error`, or 0 without one."""
    seen = set()
    while error is not None and id(error) not in seen:
        if isinstance(error, CalledProcessError):
            code = getattr(error, "returncode", 0)
            # A `returncode` that is not an int may not be serializable in the report to the
            # supervisor.
            return code if isinstance(code, int) else 0
        seen.add(id(error))
        error = error.__context__ if error.__cause__ is None else error.__cause__
    return 0


def _summarize(error: BaseException) -> str:
    text = ""
    with contextlib.suppress(Exception):
        message = str(error)
        text = " ".join(message[:_CAUSE_MAX].split()) + ("..." if len(message) > _CAUSE_MAX else "")
    summary = f"{type(error).__name__}: {text}" if text else type(error).__name__
    return summary.encode(errors="backslashreplace").decode()


def _traceback(error: BaseException) -> str:
    """Format a traceback without the outer frames that loaded or called the application.

    Return "" if no frame is left. A long traceback is cut to its last _DETAILS_MAX characters.
    """
    entry = error.__traceback__
    own = (f"{__name__}.", f"{completion.__name__}.", "pkgutil.", "importlib.", "asyncio.")
    while entry and f"{entry.tb_frame.f_globals.get('__name__')}.".startswith(own):
        entry = entry.tb_next
    if entry is None:
        return ""
    return "".join(traceback.format_exception(type(error), error, entry))[-_DETAILS_MAX:]


def _resolve(function: Callable[..., Any] | str) -> Callable[..., Any]:
    found: Callable[..., Any] = (
        pkgutil.resolve_name(function) if isinstance(function, str) else function
    )
    if not callable(found):
        raise TypeError(f"it is a {type(found).__name__}, not a function; use MODULE:FUNCTION")
    return found


def _check_handler(handler: Callable[..., Any]) -> None:
    """Raise TypeError if `handler(value)` is an invalid call or would not run the user's code."""
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError("calling a generator function does not run it; use an ordinary function")
    if inspect.isclass(handler) and handler.__module__ != "builtins":
        raise TypeError(
            "calling a class only creates an object, and runs no method such as run() or "
            "__call__(); use a function or a callable instance"
        )
    background_work.refuse_background_handler(handler)
    try:
        signature = signature_of(handler)
    except ValueError:  # Some built-in functions have no signature.
        return
    try:
        signature.bind(None)
    except TypeError:
        raise TypeError(
            f"it must accept the item's value as its only argument, but it takes {signature}"
        ) from None


class _Loop:
    """The event loop of a worker, which is created on first use."""

    _runner: asyncio.Runner | None = None

    def run(self, coroutine: Coroutine[Any, Any, object]) -> object:
        """Run `coroutine` and return its result. Other tasks stay in the loop for later calls.

        If SystemExit or KeyboardInterrupt stops the loop, cancel `coroutine` before propagating the
        exception.
        """
        import asyncio

        if self._runner is None:
            self._runner = asyncio.Runner()
            self._runner.get_loop().set_exception_handler(stray_errors.on_loop_error)
        try:
            return self._runner.run(coroutine)
        except SystemExit, KeyboardInterrupt:
            # If the SystemExit or KeyboardInterrupt came from another task, `coroutine` is still
            # suspended. Cancel the task that runs `coroutine`, as asyncio.run() does, so that it
            # does not resume during a later job.
            loop = self._runner.get_loop()
            for task in asyncio.all_tasks(loop):
                # Find the task by following its chain of awaits, because Sentry's task factory
                # wraps `coroutine` in another coroutine that awaits it.
                link: Any = task.get_coro()
                while link is not None and link is not coroutine:
                    link = getattr(link, "cr_await", None)
                if link is coroutine:
                    task.cancel()
                    with contextlib.suppress(BaseException):
                        loop.run_until_complete(task)
            raise

    def run_tasks(self, seconds: float) -> bool:
        """Run the background tasks for `seconds`. Return False at once if there are none."""
        if self._runner is None:
            return False
        import asyncio

        loop = self._runner.get_loop()
        if loop.is_closed() or loop.is_running() or not asyncio.all_tasks(loop):
            return False
        self.run(asyncio.sleep(seconds))
        return True

    def is_idle(self) -> bool:
        """Return whether the loop exists and has no tasks, and no other thread runs a loop."""
        if self._runner is None:
            return False
        import asyncio

        return not (asyncio.all_tasks(self._runner.get_loop()) or call_stack.has_other_loop())

    def run_until_readable(self, descriptor: int) -> None:
        """Run background tasks until `descriptor` is readable. Do nothing if there is no loop.

        A SystemExit or KeyboardInterrupt from a background task is printed instead of being raised.
        """
        if self._runner is None:
            return
        loop = self._runner.get_loop()
        if loop.is_closed() or loop.is_running():  # The application has closed or started the loop.
            return
        readable = False

        def wake() -> None:
            nonlocal readable
            readable = True
            loop.remove_reader(descriptor)
            loop.stop()

        loop.add_reader(descriptor, wake)
        # Repeat run_forever(), because the application may call loop.stop() too.
        while not readable:
            try:
                loop.run_forever()
            except (SystemExit, KeyboardInterrupt) as error:
                # If a background task raised the exception, print it and keep running. Otherwise it
                # came from other code, such as a signal handler, so let it end the worker.
                frames = traceback.walk_tb(error.__traceback__)
                if not any(frame.f_code.co_flags & inspect.CO_COROUTINE for frame, _ in frames):
                    raise
                traceback.print_exc()
        os.set_blocking(descriptor, True)  # uvloop makes the descriptor non-blocking.

    def close(self) -> None:
        """Close the event loop."""
        if self._runner is not None:
            with aiosqlite_threads.finishing_calls(self._runner.get_loop()):
                self._runner.close()
            _restore_signals()


def _configure_process(end: WorkerEnd) -> None:
    keep_exit_statuses()
    _disregard_termination()
    os.register_at_fork(after_in_child=end.permits.close)
    # Redirect descriptor 0 to /dev/null. multiprocessing replaces only sys.stdin, so the
    # subprocesses of a job could still read the supervisor's standard input.
    if sys.__stdin__ is not None:
        with open(os.devnull, "rb") as null:
            os.dup2(null.fileno(), 0)
    faulthandler.enable(2)
    if isinstance(sys.stdout, io.TextIOWrapper):
        # Flush every line, so that the output of a running or crashed job is visible.
        sys.stdout.reconfigure(line_buffering=True)


def _disregard_termination() -> None:
    """Disregard termination signals in this worker, but not in the subprocesses of its jobs.

    Service managers signal every process of a service, but only the supervisor may stop a job.
    """
    signal.set_wakeup_fd(-1)
    # Leave an ignored SIGHUP alone, so that nohup also protects the subprocesses of jobs.
    for number in (signal.SIGINT, signal.SIGTERM, *not_ignored(signal.SIGHUP)):
        # Install a signal handler instead of SIG_IGN. The programs that jobs run would inherit
        # SIG_IGN, whereas exec() resets a signal handler to the default action.
        fork_signals.install(number, _ignore, in_child=signal.SIG_DFL)
    interrupt_main = _thread.interrupt_main

    # A job can implement a time limit with this function, which only simulates a signal.
    @functools.wraps(interrupt_main)
    def interrupt_job(number: signal.Signals = signal.SIGINT, /) -> None:
        global _interrupted_job
        if number == signal.SIGINT:
            _interrupted_job = _interruptible_job
        interrupt_main(number)

    vars(_thread)["interrupt_main"] = interrupt_job


def _restore_signals() -> None:
    """Reinstall _ignore() for each termination signal that has been reset to its default.

    When asyncio removes a signal handler, it installs the default instead of the previous handler.
    """
    for number in TERMINATING:
        # Call `_signal` directly. This runs after every job, and the signal.getsignal() wrapper
        # takes several microseconds.
        if _signal.getsignal(number) in (signal.SIG_DFL, signal.default_int_handler):
            signal.signal(number, _ignore)


def _ignore(number: int, frame: object) -> None:
    """Disregard a signal, but record whether it may also have reached a job's subprocess.

    Raise KeyboardInterrupt instead if the running job has called `_thread.interrupt_main()`.
    """
    global _interrupted_job, _signaled_job
    if number == signal.SIGINT and _interrupted_job and _interrupted_job is _interruptible_job:
        _interrupted_job = None
        raise KeyboardInterrupt
    if subprocesses.were_used():
        _signaled_job = job.running
