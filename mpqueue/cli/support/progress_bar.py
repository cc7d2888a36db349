"""Show the progress of a long subcommand on stderr, if that is a terminal.

The bar is drawn when progress is reported, so it needs no thread. The cursor is never hidden, so a
killed command leaves the terminal usable.
"""

import contextlib
import os
import sys
import threading
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from mpqueue._util import progress
from mpqueue._util.plural import count
from mpqueue.cli.support import output, stdin_pipe

if TYPE_CHECKING:
    from rich.progress import Progress, ProgressColumn

DELAY_S = 1.0
REFRESH_S = 0.2


@contextlib.contextmanager
def shown(enabled: bool = True) -> Iterator[None]:
    """Show a progress bar for the progress that is reported inside the `with` block.

    The bar appears at the first report after one second, and is erased when the block ends.
    """
    bar = _Bar() if enabled and output.supports_ansi(sys.stderr) else None
    previous = progress.listener.set(None if bar is None else bar.update)
    try:
        yield
    finally:
        progress.listener.reset(previous)
        output.show_status("")


def erased() -> contextlib.AbstractContextManager[None]:
    """Return a context manager that, on exit, erases any progress bar that draw() has drawn."""
    return shown(enabled=False)


def stdout_is_hidden() -> bool:
    """Return whether stdout is neither a terminal, a pipe nor a socket.

    If so, as with `> file`, output on stdout cannot garble a progress bar. Output to a pipe or a
    socket can, because its reader may print it to the terminal.
    """
    return not sys.stdout.isatty() and not stdin_pipe.is_stream(sys.stdout.fileno())


@contextlib.contextmanager
def busy(activity: str) -> Iterator[None]:
    """Show the elapsed time of a block that cannot report progress, such as a call into C."""
    if not output.supports_ansi(sys.stderr):
        yield
        return
    finished = threading.Event()

    def tick() -> None:
        with shown():
            while not finished.wait(REFRESH_S):
                progress.report(activity, 0)

    thread = threading.Thread(target=tick, daemon=True)
    thread.start()
    try:
        yield
    finally:
        finished.set()
        thread.join()


def draw(done: int, total: int, text: str) -> None:
    """Immediately draw a bar followed by `text`. Call this inside `with erased():`."""
    from rich import progress as columns

    details = columns.TextColumn("{task.description}", markup=False)
    bar = _new_progress(columns.BarColumn(20), columns.TaskProgressColumn(), details)
    bar.add_task(text, completed=done, total=total)
    _show(bar)


class _Bar:
    """Draws a bar for the most recently reported progress, at most once per refresh interval."""

    def __init__(self) -> None:
        self._started = time.monotonic()
        self._next_draw = self._started + DELAY_S
        self._progress: Progress | None = None
        self._activity = ""

    def update(self, activity: str, done: float, total: float | None) -> None:
        if time.monotonic() < self._next_draw:
            return
        # Imported here because rich is slow to import, and most runs are too short to need it.
        from rich import progress as columns

        if self._progress is None or activity != self._activity:
            details: list[str | ProgressColumn] = ["{task.fields[text]}"]
            if total is not None:
                details = [columns.TaskProgressColumn(), columns.TimeRemainingColumn(), "left"]
            self._progress = _new_progress(activity, columns.BarColumn(), *details)
            self._progress.add_task(activity, total=total, text="")
            self._activity = activity
        bar, elapsed = self._progress, time.monotonic() - self._started
        text = f"{count(int(done), 'item')}, {elapsed:.0f} s" if done else f"{elapsed:.0f} s"
        bar.update(bar.task_ids[0], completed=done, total=total, text=text)
        _show(bar)
        self._next_draw = time.monotonic() + REFRESH_S


def _show(bar: Progress) -> None:
    if not _in_foreground():
        return
    with contextlib.suppress(OSError):  # The terminal may have been closed.
        # Leave room for the "^C" that the terminal echoes, because a wrapped line is not erased.
        bar.console.width = max(1, (os.get_terminal_size(sys.stderr.fileno()).columns or 80) - 3)
        with bar.console.capture() as capture:
            bar.console.print(bar.get_renderable())
        output.show_status(capture.get().partition("\n")[0])


def _in_foreground() -> bool:
    try:
        return os.tcgetpgrp(sys.stderr.fileno()) == os.getpgrp()
    except OSError:  # This is not the controlling terminal, so there is no job control.
        return True


def _new_progress(*columns: str | ProgressColumn) -> Progress:
    from rich.console import Console
    from rich.progress import Progress

    return Progress(*columns, console=Console(stderr=True))
