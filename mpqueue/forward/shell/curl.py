"""Find a curl command that would succeed although the HTTP server did not store the items.

By default, curl exits with status 0 for any HTTP response. With `--fail`, it still does so for a
redirect. With `--location`, it follows most redirects with a GET request, which has no body.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import dropwhile, pairwise

from mpqueue.forward.shell.simulation import ends_with_test, ignored_conditions, may_send, programs
from mpqueue.forward.shell.syntax import Node

_CURL = re.compile(r"(?:^|[ /])curl ")  # A wrapper such as `sudo -u app` or `env` may come first.
_OTHER_PROTOCOL = re.compile(r"(?!https?:|socks)\w+://")  # A SOCKS URL names a proxy.
# Matches data from stdin or a file, as in `-d @-`, `-F file=@batch` or `-d "$(cat)"`.
_FROM_FILE = re.compile(r"^@|^\w+=[@<]|@-$|\$\(cat\)")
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
    "output": "o|output",
}

_Options = list[tuple[str, str]]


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


def _arguments(node: Node) -> list[str]:
    """Return the words of a curl command, without those of a wrapper such as `sudo`."""
    for comments in False, True:  # A comment can have an unmatched quote.
        with suppress(ValueError):  # shlex does not understand every form of quoting.
            words = shlex.split(node.source.replace("\\\n", ""), comments)
            return list(dropwhile(lambda word: not _CURL.search(f"{word} "), words))
    return []


def _sends_items(options: _Options, is_only_sender: bool) -> bool:
    """Return whether curl sends stdin or a file, or sends data that must be the items.

    If the script has another program that can send the items, other data is assumed to be something
    else, such as an alert or a login.
    """
    data = [value for name, value in options if name == "data"]
    uploads = any(name == "upload" for name, _ in options)
    return uploads or any(is_only_sender or _FROM_FILE.search(value) for value in data)


def _reports_failure(options: _Options, is_output_checked: bool) -> bool:
    """Return whether an HTTP error or a redirect without the body makes the script fail."""
    names = {name for name, _ in options}
    if "location" not in names:
        return is_output_checked
    keeps_body = ("max-redirs", "0") in options or {"post301", "post302"} <= names
    return keeps_body and (is_output_checked or "fail" in names)


def overlooks_http_failure(script: Node) -> bool:
    """Return whether `script` sends items with curl, and would succeed if the server refused them.

    A script is assumed to check the response itself if it captures curl's output, or passes it to a
    test such as `grep`. Even such a script is reported if curl can follow a redirect without the
    request body. A curl command that is marked as optional, as with `|| true`, is ignored.
    """
    nodes = set(script.walk())
    ignored = _within(step for step, _ in ignored_conditions(script))
    checked = _within(n for n in nodes if n.kind == "$(" or (n.kind == "|" and ends_with_test(n)))
    tests = [node.source for node in nodes if not node.kind and ends_with_test(node)]
    senders = set(filter(may_send, programs(script))) - ignored
    senders -= {each for each in senders if each.text.startswith("jq ")}  # jq only converts items.
    for node in (each for each in nodes if _CURL.search(each.text) and each not in ignored):
        options = list(_options(words := _arguments(node)))
        if any(name == "config" for name, _ in options) or any(map(_OTHER_PROTOCOL.match, words)):
            continue
        files = {value for name, value in options if name == "output"} - {"/dev/null", "-"}
        is_checked = node in checked or any(file in test for file in files for test in tests)
        if _sends_items(options, senders <= {node}) and not _reports_failure(options, is_checked):
            return True
    return False


def _within(nodes: Iterable[Node]) -> set[Node]:
    return {each for node in nodes for each in node.walk()}
