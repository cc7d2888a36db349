"""The text report and the interactive display of `mpqueue top`."""

import contextlib
import os
import signal
import sys
import termios
import time
import tty
from collections.abc import Iterator, Sequence

from rich.console import Group, RenderableType
from rich.control import Control
from rich.segment import ControlType
from rich.table import Column, Table
from rich.text import Text

from mpqueue._model import sizing
from mpqueue._util import readiness
from mpqueue._util.display import human_time
from mpqueue.cli.monitor import sampling
from mpqueue.cli.support import output, render
from mpqueue.cli.support.signals import SignalPipe

CELLS = {
    "resolved": ("a", "dim"),
    "held": ("h", "yellow"),
    "reserved": ("r", "yellow"),
    "ready": ("#", "cyan"),
    "written": ("w", "green"),
    "prepared": ("p", "dim"),
    "kept": ("k", "dim"),
    "corrupt": ("!", "red"),
    "free": (".", "dim"),
}
"""The symbol and style for each state in the segment map."""
_CELLS_MAX = 512
_ASCII_BARS = " .:-=+*#%@"
_UNICODE_BARS = " \u2581\u2582\u2583\u2584\u2585\u2586\u2587\u2588"
_HISTORY_MAX = 600
_INDENT = 11


def report(changes: Sequence[sampling.Change], columns: int | None = None) -> list[str]:
    """Return the lines of `top`'s text report, which has one section for each queue.

    A line has at most `columns` characters. The default is the width of stdout.
    """
    columns = columns or render.width(100)
    lines: list[str] = []
    for change in changes:
        lines += [*render.lines(Group(*_queue(change, columns)), columns), ""]
    return lines


def _queue(change: sampling.Change, columns: int) -> Iterator[RenderableType]:
    now, stats, rates = change.now, change.now.stats, change.rates
    yield Text(_sanitize(now.queue), "bold")
    if stats is None or change.flushes is None:
        yield Text(_sanitize(now.error or sampling.NOT_LIVE), "red")
        return
    for alert in sampling.alerts(stats):
        yield Text(alert, "red")
    grid = Table.grid(
        Column(justify="right", style="bold", no_wrap=True, overflow="crop"),
        Column(overflow="fold"),
        padding=(0, 2, 0, 0),
    )

    def add_row(name: str, *fields: str) -> None:
        """Add a row that wraps only between fields, so each value stays next to its label."""
        lines = [fields[0]]
        for field in fields[1:]:
            if _INDENT + len(lines[-1]) + 2 + len(field) > columns:
                lines.append(field)
            else:
                lines[-1] += f"  {field}"
        grid.add_row(name, "\n".join(lines))

    add_row(
        "items",
        f"depth {stats.depth:,}",
        f"ready {stats.ready_items:,}",
        f"in flight {stats.reserved_items:,}",
        f"delayed {stats.delayed_items:,}",
        f"dead letters {sampling.format_count(now.dead_letters)}",
    )
    add_row(
        "producers",
        f"put {_rate(rates['items_enqueued'])} ({output.human_bytes(rates['bytes_enqueued'])}/s)",
        f"queue full {_rate(rates['full'])}",
        f"dropped {_rate(rates['items_dropped'])}",
    )
    age = stats.oldest_ready_age_seconds
    add_row(
        "consumer",
        f"delivered {_rate(rates['items_delivered'])}",
        f"acked {_rate(rates['items_acked'])}",
        f"nacked {_rate(rates['items_nacked'])}",
        f"oldest item {human_time(age) if age else '-'}",
    )
    if len(change.depths) > 1:
        depths = change.depths[-max(1, columns - 35) :]
        low, high = min(depths), max(depths)
        add_row("depth", _sparkline([1 + depth - low for depth in depths]), f"{low:,} to {high:,}")
    used = sizing.fraction_used(stats)
    add_row(
        "capacity",
        f"[{'#' * round(20 * used):<20}] {used:.0%}",
        f"{output.human_bytes(stats.backlog_bytes)} of {output.human_bytes(stats.capacity_bytes)}",
        f"{output.human_bytes(stats.disk_bytes)} on disk",
    )
    add_row(
        "flushes",
        _rate(rates["flushes"]),
        f"durability {stats.durability}",
        f"unflushed items {stats.unsynced_items:,}",
    )
    add_row(
        "",
        f"16 us [{_sparkline(change.flushes.counts)}] 4 s",
        f"p50 {sampling.format_bound(sampling.quantile(change.flushes, 0.5))}",
        f"p99 {sampling.format_bound(sampling.quantile(change.flushes, 0.99))}",
        "(now)" if change.recent else "(total)",
    )
    grid.add_row("segments", _segment_map(now))
    grid.add_row("members", _members(change) if now.members else "none")
    yield grid


def _segment_map(now: sampling.Snapshot) -> Text:
    states = [segment.state for segment in now.segments]
    states += ["free"] * (now.options["max_segments"] - len(states))
    text = Text.assemble(*(CELLS[state] for state in states[:_CELLS_MAX]))
    if len(states) > _CELLS_MAX:
        text.append(f"\nand {len(states) - _CELLS_MAX:,} more")
    legend = (f"{CELLS[s][0]} {sampling.SEGMENT_LABELS[s]}" for s in CELLS if s in states)
    return text.append("\n" + ", ".join(legend), "dim")


def _members(change: sampling.Change) -> Table:
    """List the consumer and then the producers, fastest first. Dead members come last."""
    table = Table(box=None, pad_edge=False, header_style="dim")
    for name in ("pid", "command", "role", "state"):
        table.add_column(name, overflow="crop", no_wrap=name == "pid")
    for name in ("put/s", "total"):
        table.add_column(name, overflow="crop", no_wrap=True, justify="right")
    for member in sorted(
        change.now.members,
        key=lambda m: (not m.alive, not m.consumer, -change.puts[m.incarnation], m.incarnation),
    ):
        table.add_row(
            str(member.pid),
            _sanitize(member.command),
            "consumer" if member.consumer else "producer",
            "alive" if member.alive else "dead",
            f"{change.puts[member.incarnation]:,.0f}",
            f"{member.items_enqueued:,}",
            style=None if member.alive else "red",
        )
    return table


def _sparkline(values: Sequence[int]) -> str:
    peak = max(1, *values)
    bars = _UNICODE_BARS if sys.stdout.isatty() and sys.stdout.encoding == "utf-8" else _ASCII_BARS
    # Round up so that every nonzero value is visible.
    return "".join(bars[-(-(len(bars) - 1) * value // peak)] for value in values)


def _rate(value: float) -> str:
    return f"{value:,.0f}/s" if value >= 10 or value == 0 else f"{value:.1f}/s"


def _sanitize(text: str) -> str:
    """Replace each character that is not printable ASCII with "?".

    Paths and process names can contain terminal escape sequences.
    """
    return "".join(c if c.isascii() and c.isprintable() else "?" for c in text)


def show(paths: Sequence[str], interval: float) -> None:
    """Refresh the display every `interval` seconds until the user quits or interrupts it."""
    # Receive signals through a pipe, so that only the main loop redraws the screen. A signal
    # handler that redrew it could run in the middle of another write to stdout.
    with SignalPipe(signal.SIGWINCH, signal.SIGTSTP) as signals, _Screen() as screen:
        _refresh(screen, signals, paths, interval)


def _refresh(screen: _Screen, signals: SignalPipe, paths: Sequence[str], interval: float) -> None:
    changes = [sampling.change(first, first) for first in map(sampling.try_snapshot, paths)]
    due = time.monotonic() + min(interval, 0.2)  # Show the first rates quickly.
    while True:
        screen.draw(changes, interval)
        if screen.wait(signals, due - time.monotonic()):
            return
        if time.monotonic() >= due:
            changes = list(map(_updated, changes, paths, strict=True))
            due = time.monotonic() + interval


def _updated(previous: sampling.Change, path: str) -> sampling.Change:
    """Read the queue again, and return its Change since `previous`, with the new depth appended."""
    now = sampling.try_snapshot(path)
    depths = (*previous.depths, now.stats.depth if now.stats is not None else 0)
    return sampling.change(previous.now, now)._replace(depths=depths[-_HISTORY_MAX:])


class _Screen:
    """Switches to the alternate screen, hides the cursor and reads single key presses."""

    def __enter__(self) -> _Screen:
        self._keyboard = sys.stdin.fileno() if sys.stdin.isatty() else None
        self._set_up()
        return self

    def __exit__(self, *_: object) -> None:
        self._restore()

    def draw(self, changes: Sequence[sampling.Change], interval: float) -> None:
        """Redraw the screen, omitting the lines that do not fit."""
        columns, rows = render.terminal_size()
        clock = time.strftime("%H:%M:%S")
        head = f"mpqueue top  {clock}  every {human_time(interval)}  press q to quit"
        lines = [head[:columns], *report(changes, columns)[:-1]]
        if len(lines) > rows:
            lines[rows - 1 :] = [f"... {len(lines) - rows + 1} more lines"[:columns]]
        # Erase each line before writing it. After a full-width line, the cursor stays on the last
        # character, so erasing to the end of the line would remove that character.
        erase = Control((ControlType.ERASE_IN_LINE, 0))
        text = "\n".join(f"{erase}{line}" for line in lines + [""] * (rows - len(lines)))
        _write(Control.home(), text, Control.home())

    def wait(self, signals: SignalPipe, seconds: float) -> bool:
        """Wait for a key press, a signal or the timeout. Return True if the user pressed q.

        On Ctrl-Z, restore the terminal and suspend the process until it is continued.
        """
        watched = [fd for fd in (signals.descriptor, self._keyboard) if fd is not None]
        ready = readiness.readable(*watched, timeout=seconds)
        if signals.descriptor in ready and signal.SIGTSTP in signals.read():
            self._restore()
            os.kill(os.getpid(), signal.SIGSTOP)
            self._set_up()
        elif self._keyboard is not None and self._keyboard in ready:
            keys = os.read(self._keyboard, 64)
            if not keys:  # The terminal hung up.
                self._keyboard = None
            return b"q" in keys.lower()
        return False

    def _set_up(self) -> None:
        if self._keyboard is not None:
            self._mode = termios.tcgetattr(self._keyboard)
            tty.setcbreak(self._keyboard)
        _write(Control.show_cursor(False), Control.alt_screen(True))

    def _restore(self) -> None:
        with contextlib.suppress(OSError, ValueError):
            _write(Control.show_cursor(True), Control.alt_screen(False))
        if self._keyboard is not None:
            with contextlib.suppress(termios.error):
                termios.tcsetattr(self._keyboard, termios.TCSADRAIN, self._mode)


def _write(*parts: Control | str) -> None:
    print(*parts, sep="", end="", flush=True)
