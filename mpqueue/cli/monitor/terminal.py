"""What `mpqueue top` shows: lines of text, and the terminal on which they are drawn again.

ANSI sequences, no curses; plain ASCII but for the bars on a terminal that has them. A change of the
window's size draws at once; Ctrl-Z gives the terminal back until `fg`.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
import termios
import textwrap
import time
import tty
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

import mpqueue
from mpqueue.cli.commands import top
from mpqueue.cli.support import output

CELLS = {
    "settled": "s",
    "reserved": "r",
    "ready": "#",
    "written": "w",
    "prepared": "p",
    "kept": "k",
    "damaged": "!",
    "free": ".",
}
_CELLS_MAX = 512
_SHADES = " .:-=+*#%@"
_BLOCKS = " \u2581\u2582\u2583\u2584\u2585\u2586\u2587\u2588"
_BOLD, _RED, _DIM = "1", "31", "2"
_COLOURS = {"r": "33", "#": "36", "w": "32", "!": _RED, ".": _DIM, "k": _DIM, "p": _DIM, "s": _DIM}
_PAST_MAX = 600
_WIDTH = 100


# ---- text ---------------------------------------------------------------------------------------


def report(changes: Sequence[top.Change], columns: int = _WIDTH) -> list[str]:
    """All queues as lines of at most `columns` characters, colours not counted."""
    lines: list[str] = []
    for changed in changes:
        lines += _queue(changed, columns)
        lines.append("")
    return lines


def _queue(changed: top.Change, columns: int) -> Iterator[str]:
    now = changed.now
    yield from _wrapped(columns, "", now.queue, _BOLD)
    stats, found = now.stats, changed.flushes
    if now.error:
        yield from _wrapped(columns, "  ", now.error, _RED)
        return
    if stats is None or found is None:
        yield from _wrapped(columns, "  ", "nobody has opened it since the machine started")
        return
    for flag, text in alarms(stats):
        if flag:
            yield from _wrapped(columns, "  ", text, _RED)
    rates = changed.rates
    yield from _fit(
        columns,
        "put",
        f"{_rate(rates['items_enqueued'])} ({output.human_bytes(rates['bytes_enqueued'])}/s)",
        f"handed out {_rate(rates['items_delivered'])}",
        f"acked {_rate(rates['items_acked'])}",
        f"given back {_rate(rates['items_nacked'])}",
        f"no room {_rate(rates['full'])}",
        f"dropped {_rate(rates['items_dropped'])}",
    )
    yield from _fit(
        columns,
        "now",
        f"depth {stats.depth:,}",
        f"ready {stats.ready_items:,}",
        f"in hand {stats.reserved_items:,}",
        f"due later {stats.scheduled_items:,}",
        f"oldest {output.human_time(stats.oldest_ready_age_seconds) if stats.depth else '-'}",
        f"a power cut takes {stats.unsynced_items:,} ({stats.durability})",
    )
    if len(changed.depths) > 1:
        yield from _past(changed.depths, columns)
    share = min(1.0, stats.backlog_bytes / max(1, stats.capacity_bytes))
    yield from _fit(
        columns,
        "room",
        f"[{'#' * round(20 * share):<20}] {share:.0%}",
        f"{output.human_bytes(stats.backlog_bytes)} of {output.human_bytes(stats.capacity_bytes)}",
        f"disk {output.human_bytes(stats.disk_bytes)}",
    )
    yield from _fit(
        columns,
        "flush",
        f"{_rate(rates['flushes'])}",
        f"16 us [{_bars(found.counts)}] above 4 s",
        *(f"{name} {_bound(top.quantile(found, q))}" for name, q in (("half", 0.5), ("99%", 0.99))),
        "in this time" if changed.recent else "in all its life",
    )
    yield from _segments(now, columns)
    yield from _members(changed, columns)


def alarms(stats: mpqueue.Stats) -> Iterable[tuple[bool, str]]:
    """What should not be, each with whether it is."""
    yield stats.poisoned, f"poisoned: a flush failed ({os.strerror(stats.poison_errno)})"
    yield stats.fault, "fault: a bug or a broken promise of the kernel; puts are refused"
    yield stats.sealed, "sealed: no more puts"
    yield stats.lost_items > 0, f"items found damaged, ever: {stats.lost_items:,}"
    yield not stats.consumer_attached, "no consumer"
    pid = stats.blocked_on_claim
    yield pid != 0, f"process {pid} stands in the middle of a put, the consumer waits for it"
    yield stats.blocked_on_window, "the oldest item in hand holds all acks up"


def _segments(now: top.Look, columns: int) -> Iterator[str]:
    cells = "".join(CELLS[segment.state] for segment in now.segments)
    cells += CELLS["free"] * (int(now.options["max_segments"]) - len(cells))
    more = len(cells) - _CELLS_MAX
    name = f"{'segments':>9}  "
    width = max(20, columns - len(name))
    for start in range(0, min(len(cells), _CELLS_MAX), width):
        row = cells[start : min(start + width, _CELLS_MAX)]
        row = ((name if start == 0 else " " * len(name)) + row)[:columns]
        yield row[: len(name)] + "".join(
            _paint("".join(same), _COLOURS[cell]) for cell, same in groupby(row[len(name) :])
        )
    if more > 0:
        yield f"{'':>9}  and {more:,} more"[:columns]
    used = [name for name, cell in CELLS.items() if cell in cells]
    yield _paint(f"{'':>9}  {', '.join(f'{CELLS[n]} {n}' for n in used)}"[:columns], _DIM)


def _members(changed: top.Change, columns: int) -> Iterator[str]:
    """The consumer first, then the living by what they put, then the dead."""
    members = sorted(
        changed.now.members,
        key=lambda m: (not m.alive, not m.consumer, -changed.puts[m.incarnation], m.incarnation),
    )
    yield f"{'members':>9}  {'pid':>8}  {'command':<15}  {'role':<8}  state  {'put/s':>9}  put"[
        :columns
    ]
    for member in members:
        text = (
            f"{'':>9}  {member.pid:>8}  {_clean(member.command):<15}  "
            f"{'consumer' if member.consumer else 'producer'}  "
            f"{'alive' if member.alive else 'dead':<5}  "
            f"{changed.puts[member.incarnation]:>9,.0f}  {member.items_enqueued:,}"
        )
        yield text[:columns] if member.alive else _paint(text[:columns], _RED)


def _fit(columns: int, name: str, *parts: str) -> Iterator[str]:
    """A line of parts; what does not fit goes on in the next one."""
    line = f"{name:>9}"
    for part in parts:
        if len(line) + 2 + len(part) > columns and line.strip():
            yield line[:columns]
            line = " " * 9
        line += f"  {part}"
    yield line[:columns]


def _wrapped(columns: int, indent: str, text: str, code: str = "") -> Iterator[str]:
    """A sentence or a path, which has no end that may be cut off."""
    before = indent if columns > len(indent) else ""
    for line in textwrap.wrap(_clean(text), columns - len(before), break_on_hyphens=False):
        yield _paint(before + line, code) if code else before + line


def _past(depths: Sequence[int], columns: int) -> Iterator[str]:
    """How the depth was, one character a look, as far back as there is room for."""
    width = columns - 35
    if width > 0:
        shown = depths[-width:]
        least = min(shown)
        bars = _bars([1 + depth - least for depth in shown])
        yield f"{'depth':>9}  {bars}  {least:,} to {max(shown):,}"[:columns]


def _bars(counts: Sequence[int]) -> str:
    most = max(counts)
    shades = _BLOCKS if sys.stdout.isatty() and sys.stdout.encoding == "utf-8" else _SHADES
    steps = len(shades) - 1
    return "".join(shades[-(-steps * count // most) if most else 0] for count in counts)


def _bound(seconds: float) -> str:
    if seconds == float("inf"):
        return "above 4 s"
    return f"< {output.human_time(seconds)}" if seconds else "-"


def _rate(value: float) -> str:
    return f"{value:,.0f}/s" if value >= 10 or value == 0 else f"{value:.1f}/s"


def _clean(text: str) -> str:
    """Names may hold anything, also what a terminal obeys."""
    return "".join(c if c.isascii() and c.isprintable() else "?" for c in text)


def _paint(text: str, code: str) -> str:
    return output.color(text, code)


# ---- terminal -----------------------------------------------------------------------------------


def _size() -> tuple[int, int]:
    """Columns and rows of the terminal; those of old where it does not know, which is 0 to it."""
    columns, rows = os.get_terminal_size(sys.stdout.fileno())
    return columns or 80, rows or 24


def width() -> int:
    """Columns for a report that is written once, on stdout."""
    return _size()[0] if sys.stdout.isatty() else _WIDTH


def show(paths: Sequence[str], interval: float) -> None:
    """Draws until q is pressed, or a signal raises."""
    with _Screen() as screen:
        before = [top.look(path) for path in paths]
        changes = [top.change(old, old) for old in before]
        past = [deque[int](maxlen=_PAST_MAX) for _ in paths]
        due = time.monotonic() + min(interval, 0.2)  # the first rates come soon
        while True:
            screen.draw(changes, interval)
            if screen.wait(due - time.monotonic()):
                return
            if time.monotonic() >= due:
                now = [top.look(path) for path in paths]
                changes = []
                for old, new, depths in zip(before, now, past, strict=True):
                    depths.append(new.stats.depth if new.stats is not None else 0)
                    changes.append(top.change(old, new)._replace(depths=tuple(depths)))
                before = now
                due = time.monotonic() + interval


class _Screen:
    """Switches to the alternate screen, hides the cursor and reads single key presses."""

    def __enter__(self) -> _Screen:
        self._keyboard = sys.stdin.fileno() if sys.stdin.isatty() else None
        # A handler can interrupt a write to stdout, so it must not write there itself. The
        # handlers do nothing, and wait() reads the signal numbers from the wakeup pipe.
        self._signals, self._wakeup = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._old_wakeup = signal.set_wakeup_fd(self._wakeup, warn_on_full_buffer=False)
        self._old_handlers = {
            number: signal.signal(number, lambda *_: None)
            for number in (signal.SIGWINCH, signal.SIGTSTP)
        }
        self._set_up()
        return self

    def __exit__(self, *_: object) -> None:
        self._restore()
        for number, handler in self._old_handlers.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(self._old_wakeup)
        os.close(self._signals)
        os.close(self._wakeup)

    def draw(self, changes: Sequence[top.Change], interval: float) -> None:
        """Redraw the screen, omitting the lines that do not fit."""
        columns, rows = _size()
        clock = time.strftime("%H:%M:%S")
        head = f"mpqueue top  {clock}  every {output.human_time(interval)}  press q to quit"
        lines = [head[:columns], *report(changes, columns)[:-1]]
        if len(lines) > rows:
            lines[rows - 1 :] = [f"... {len(lines) - rows + 1} more lines"[:columns]]
        # Erase each line before writing it. Erasing after a full-width line would remove its
        # last character.
        lines = [f"\x1b[K{line}" for line in lines[:-1]] + [f"\x1b[J{lines[-1]}"]
        print("\x1b[H" + "\n".join(lines), end="\x1b[H", flush=True)

    def wait(self, seconds: float) -> bool:
        """Wait for a key press, a signal or the timeout. Return True if the user pressed q."""
        watched = [fd for fd in (self._signals, self._keyboard) if fd is not None]
        ready, _, _ = select.select(watched, [], [], max(0.0, seconds))
        if self._signals in ready and signal.SIGTSTP in os.read(self._signals, 512):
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
        print("\x1b[?1049h\x1b[?25l", end="", flush=True)

    def _restore(self) -> None:
        with contextlib.suppress(OSError, ValueError):
            print("\x1b[?25h\x1b[?1049l", end="", flush=True)
        if self._keyboard is not None:
            with contextlib.suppress(termios.error):
                termios.tcsetattr(self._keyboard, termios.TCSADRAIN, self._mode)
