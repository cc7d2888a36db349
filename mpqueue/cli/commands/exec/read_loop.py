"""Recognize a shell command that reads its stdin in a `while read` loop.

Such a loop skips a last line that has no newline, and the shell still exits with status 0. Neither
the status nor the file offset distinguishes this from success, so the source text is searched.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from collections.abc import Iterator, Sequence

_SCRIPT_MAX = 1 << 16
_LOOP = re.compile(
    r"""
    (?P<piped>(?<!\|)\|\s*)? \bwhile \s+ (?:IFS=\S*\s+)? read\b
    (?![^;\n]*(?:\|\||<|\s-\w*[du]))  # It has no fallback, other input or other delimiter.
    (?!.*\bdone[ \t]*<(?![^\n]*stdin))  # No file is redirected into the loop.
    (?=.*\bdone\b)
    """,
    re.VERBOSE | re.DOTALL,
)


def has_read_loop(command: Sequence[str]) -> bool:
    """Return whether an argument, or a shell script that an argument names, has such a loop."""
    texts = (re.sub(r"(?m)^[ \t]*#.*", "", text) for text in _sources(command))
    return any(not found["piped"] for text in texts for found in _LOOP.finditer(text))


def _sources(command: Sequence[str]) -> Iterator[str]:
    yield from command
    for path in filter(os.path.isfile, [shutil.which(command[0]) or "", *command[1:]]):
        with contextlib.suppress(OSError), open(path, encoding="latin-1") as file:
            text = file.read(_SCRIPT_MAX)
            if path.endswith(".sh") or re.match(r"#!.*sh\b", text):
                yield text
