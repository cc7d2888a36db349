"""Extract code blocks from the README and the documentation."""

import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
_BLOCK = re.compile(r"^```([^\n]*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
_SYSTEM_DIRECTORIES = re.compile(r"/backups/|/var/lib/node_exporter/")


def blocks(language: str, exclude: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    """Yield the page name and text of each fenced block in the given language ("" for none).

    Pages named in `exclude` are skipped. System directories are removed from the paths in a block,
    so that it can run in a temporary directory.
    """
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]:
        for found, text in _BLOCK.findall(page.read_text()):
            if found == language and page.name not in exclude:
                yield page.stem, _SYSTEM_DIRECTORIES.sub("", text)
