"""Sphinx configuration. Build the site with `sphinx-build -W docs build/site`."""

import re
from importlib import metadata

from sphinx.application import Sphinx

from mpqueue.cli import build_parser

project = "mpqueue"
author = "mpqueue contributors"
release = version = metadata.version("mpqueue")

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
myst_heading_anchors = 3  # Links to headings work both in the site and in a source browser.

autodoc_member_order = "bysource"
autodoc_default_options = {"members": True}
autodoc_mock_imports = ["django"]  # The docs extra does not install Django.
maximum_signature_line_length = 100
toc_object_entries_show_parents = "hide"

highlight_language = "text"  # This applies to code blocks that do not name a language.
smartquotes = False  # Smart quotes would turn the two hyphens of "--json" into a dash.
default_role = "code"  # Docstrings mark code with single backticks.
exclude_patterns = ["_build", "examples"]
html_theme = "furo"
html_title = "mpqueue"
html_show_copyright = False
html_static_path = ["_static"]
html_css_files = ["site.css"]


def _insert_subcommand_help(app: Sphinx, page: str, source: list[str]) -> None:
    """Replace a page's "subcommands" comment with the help text of every subcommand."""
    if "<!-- subcommands" not in source[0]:
        return
    sections = [
        f"## {name}\n\n```text\n{parser.format_help()}```"
        for name, parser in build_parser().subcommands.items()
    ]
    source[0] = re.sub("<!-- subcommands.*-->", lambda _: "\n\n".join(sections), source[0])


def _skip_tuple_fields(
    app: Sphinx, kind: str, name: str, member: object, *_: object
) -> bool | None:
    """Hide the fields of the reader's named tuples, which their class docstrings already list."""
    is_field = str(member.__doc__).startswith("Alias for field number")
    return True if is_field and app.env.docname == "reference/api/admin" else None


def _link_api_names(
    app: Sphinx, kind: str, name: str, member: object, options: object, lines: list[str]
) -> None:
    """Turn names such as `Options` and `Queue.put()` in a docstring into links.

    Lowercase names stay as they are, because an argument can have the same name as a method.
    """
    pattern = r"(?<![`:])`((?:mpqueue\.|[A-Z][a-z])[\w.]*)(\(\))?`(?!`)"
    lines[:] = [re.sub(pattern, r":py:obj:`\1\2 <\1>`", line) for line in lines]


def setup(app: Sphinx) -> None:
    """Register the hooks above."""
    app.connect("source-read", _insert_subcommand_help)
    app.connect("autodoc-skip-member", _skip_tuple_fields)
    app.connect("autodoc-process-docstring", _link_api_names)
