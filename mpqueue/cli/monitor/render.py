"""Render objects of the `rich` library to lines of text.

Callers print the lines themselves, because rich would exit with status 1 on a broken pipe. For the
`mpqueue` command, status 1 means that the queue is empty.
"""

from __future__ import annotations

import io
import os
import sys

from rich.console import Console, RenderableType

from mpqueue.cli.support import output


def terminal_size() -> tuple[int, int]:
    """Return the terminal's columns and rows, or 80 x 24 if it reports zero, as serial lines do."""
    columns, rows = os.get_terminal_size(sys.stdout.fileno())
    return columns or 80, rows or 24


def width(default: int) -> int:
    """Return the width of the terminal, or `default` if stdout is redirected."""
    return terminal_size()[0] if sys.stdout.isatty() else default


def lines(renderable: RenderableType, columns: int) -> list[str]:
    """Lay out `renderable` in the given width, in color if stdout supports it."""
    color = output.uses_color()
    buffer = io.StringIO()
    Console(
        file=buffer,
        width=columns,
        force_terminal=color,
        color_system="standard" if color else None,
        markup=False,
        emoji=False,
        highlight=False,
    ).print(renderable)
    return [line.rstrip() for line in buffer.getvalue().splitlines()]
