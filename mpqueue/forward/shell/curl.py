"""Find a curl command that would succeed although the HTTP server did not store the items.

By default, curl exits with status 0 for any HTTP response. With `--fail`, it still does so for a
redirect. With `--location`, it follows most redirects with a GET request, which has no body.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from itertools import dropwhile, pairwise

from mpqueue.forward.shell.simulation import ends_with_test, ignored_conditions
from mpqueue.forward.shell.syntax import Node

_CURL = re.compile(r"(?:^|[ /])curl ")  # A wrapper such as `sudo -u app` or `env` may come first.
_OTHER_PROTOCOL = re.compile(r"(?!https?:)\w+://")
# One word can combine short options, as in `-fsSL`. A letter from this list takes a value, so the
# rest of the word is not an option. The source is `curl --help all`.
_SHORT_OPTIONS = re.compile(r"-([^-ACDEFHKPQTUXYbcdemortuwxyz]*.?)")
# Maps each role that matters to a pattern for the short and long names of its options.
_ROLES = {
    "data": "[dF]|json|data.*|form.*",
    "upload": "T|upload-file",
    "fail": "f|fail|fail-with-body",
    "location": "L|location.*",
    "config": "K|config",
}


def _role(name: str) -> str:
    return next((role for role, names in _ROLES.items() if re.fullmatch(names, name)), name)


def _options(words: list[str]) -> Iterator[tuple[str, str]]:
    """Yield `(name, value)` for each option. For an option in _ROLES, `name` is its role.

    `value` is the text after the option, which is meaningless if the option takes no value. For
    example, `-fd @-` yields ("fail", "@-") and ("data", "@-").
    """
    for word, following in pairwise([*words, ""]):
        if word.startswith("--"):
            yield _role(word[2:]), following
        elif short := _SHORT_OPTIONS.match(word):
            for letter in short[1]:
                yield _role(letter), word[short.end() :] or following


def _overlooks_failure(source: str, is_output_checked: bool) -> bool:
    """Return whether the curl command `source` may send items and ignore the HTTP status."""
    try:
        words = shlex.split(source)
    except ValueError:  # shlex does not understand every form of quoting.
        return False
    # Skip the options of a wrapper such as `sudo`.
    words = list(dropwhile(lambda word: not _CURL.search(f"{word} "), words))
    options = list(_options(words))
    names = {name for name, _ in options}
    # Constant data, such as the text of an alert, cannot contain items.
    sends = any(n == "upload" or (n == "data" and re.search("[@$<`]", v)) for n, v in options)
    if not sends or "config" in names or any(map(_OTHER_PROTOCOL.match, words)):
        return False
    if "location" not in names:
        return not is_output_checked
    keeps_body = ("max-redirs", "0") in options or {"post301", "post302"} <= names
    return not (keeps_body and (is_output_checked or "fail" in names))


def overlooks_http_failure(script: Node) -> bool:
    """Return whether `script` sends items with curl, and would succeed if the server refused them.

    A script that captures curl's output, or pipes it to a test such as `grep`, is assumed to check
    the response itself. Even such a script is reported if curl can follow a redirect without the
    request body. A curl command that is marked as optional, as with `|| true`, is ignored.
    """
    optional = {each for step, _ in ignored_conditions(script) for each in step.walk()}
    readers = (n for n in script.walk() if n.kind == "$(" or (n.kind == "|" and ends_with_test(n)))
    checked = {each for reader in readers for each in reader.walk()}
    return any(
        _overlooks_failure(node.source, node in checked)
        for node in script.walk()
        if _CURL.search(node.text) and node not in optional
    )
