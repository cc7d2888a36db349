"""Format tables and colored text for stdout with the `rich` library.

rich is slow to import, so each function imports it only if the output needs it.

Callers print the lines themselves, because rich would exit with status 1 on a broken pipe. For the
`mpqueue` command, status 1 means that the queue is empty.
"""

import io
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from mpqueue.cli.support import output

if TYPE_CHECKING:
    from rich.console import RenderableType


def terminal_size() -> tuple[int, int]:
    """Return the terminal's columns and rows, or 80 x 24 if it reports zero, as serial lines do."""
    columns, rows = os.get_terminal_size(sys.stdout.fileno())
    return columns or 80, rows or 24


def width(default: int) -> int:
    """Return the width of the terminal, or `default` if stdout is redirected."""
    return terminal_size()[0] if sys.stdout.isatty() else default


def lines(renderable: RenderableType, columns: int) -> list[str]:
    """Lay out `renderable` in the given width, in color if stdout supports it."""
    from rich.console import Console

    color = _uses_color()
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


def colored(text: str, color: str) -> str:
    """Apply a color such as "red" to `text` if stdout supports it."""
    if not _uses_color():
        return text
    from rich.style import Style

    return Style(color=color).render(text)


def print_table(rows: Sequence[tuple[str, object]]) -> None:
    """Print names and values in two aligned columns. Long values wrap only on a terminal."""
    if not sys.stdout.isatty():
        name_width = max(len(name) for name, _ in rows)
        print(*(f"{name:<{name_width}}  {value}" for name, value in rows), sep="\n")
        return
    from rich.table import Column, Table

    table = Table.grid(
        Column(style="bold", overflow="fold"), Column(overflow="fold"), padding=(0, 2, 0, 0)
    )
    for name, value in rows:
        table.add_row(name, str(value))
    print(*lines(table, terminal_size()[0]), sep="\n")


def _uses_color() -> bool:
    return output.supports_ansi(sys.stdout) and not os.environ.get("NO_COLOR")
