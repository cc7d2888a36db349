"""The site: `pip install '.[docs]'`, then `sphinx-build -W docs build/site`."""

import re
from importlib.metadata import version as installed
from typing import Any

project = "mpqueue"
author = "mpqueue contributors"
release = version = installed("mpqueue")

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
myst_heading_anchors = 3  # pages link to each other's headings, as they do in a source browser
suppress_warnings = ["myst.xref_missing"]  # links into the source tree, and to the README

autodoc_member_order = "bysource"
autodoc_typehints = "signature"
autodoc_default_options = {"members": True, "show-inheritance": True}

highlight_language = "text"  # of blocks that do not name one
smartquotes = False  # "--json" is two dashes
default_role = "code"  # single backticks, as docstrings have them
exclude_patterns = ["_build", "examples"]
html_theme = "furo"
html_title = "mpqueue"
html_show_copyright = False


def _list_subcommands(app: object, page: str, source: list[str]) -> None:
    """Puts all subcommands and their options where a page asks for them."""
    if "<!-- subcommands" not in source[0]:
        return
    from mpqueue.cli import build_parser

    lines = [
        f"## {name}\n\n```text\n{parser.format_help()}```"
        for name, parser in build_parser().subcommands.items()
    ]
    source[0] = re.sub("<!-- subcommands.*-->", lambda _: "\n\n".join(lines), source[0])


def setup(app: Any) -> None:
    """Sphinx calls this."""
    app.connect("source-read", _list_subcommands)
