"""The README and the pages of the site, as tests read them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
_BLOCK = re.compile(r"^```(\S*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
_PLACES = re.compile(r"/backups/|/var/lib/node_exporter/")


def blocks(kind: str, stories: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    """Page and text of each fenced block of that kind, "" for one that names none.

    stories: pages to leave out, which are tried as a whole. Directories that only the reader has
    are the current one here.
    """
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]:
        for found, text in _BLOCK.findall(page.read_text()):
            if found == kind and page.name not in stories:
                yield page.stem, _PLACES.sub("", text)
