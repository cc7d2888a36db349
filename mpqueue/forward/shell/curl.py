"""Find a curl command that would succeed although the HTTP server did not store the items.

By default, curl exits with status 0 for any HTTP response. With `--fail`, it still does so for a
redirect, and for an error from any URL but the last. With `--location`, it follows most redirects
with a GET request, which has no body.

Only two forms are accepted: the options that make curl itself fail, and a pipe from curl to a grep
that requires a 2xx status. Other tests of the response are not analyzed, because their results
depend on text that only the server knows. A script can combine such a test with the first form.
"""

import re
import shlex
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import dropwhile, pairwise

from mpqueue.forward.shell.simulation import ASSIGNED, ignored_conditions, may_send, programs
from mpqueue.forward.shell.syntax import Node

# Matches the word `curl` anywhere in a command, because a wrapper such as `sudo` may precede it.
_CURL = re.compile(r'(?:^|[ /])"?curl"? ')
_OTHER_PROTOCOL = re.compile(r"(?i)(?!https?:|socks)\w+://")  # A SOCKS URL names a proxy.
# Matches data from stdin, a file or a command, as in `-d @-`, `-F file=@batch` or `-d "$(cat)"`.
_READ_DATA = re.compile(r"^[\w-]*@|^[^=]+=[@<]|@-$|\$\((?!date|hostname)|\$\{?[@*1-9]")
# Matches the option letters in a word such as `-fsSL`. The letters in the brackets take a value
# (see `curl --help all`), so the match ends at the first of them. In `-sXPOST`, it finds s and X.
_SHORT_OPTIONS = re.compile(r"-([^-ACDEFHKPQTUXYbcdemortuwxyz]*.?)")
# A role is a group of curl options that the checks treat alike. Each value is a pattern for the
# short and long names of the options in the group.
_ROLES = {
    "data": "[dF]|json|data.*|form.*",
    "upload": "T|upload-file",
    "fail": "f|fail|fail-with-body",
    "location": "L|location.*",
    "config": "K|config",
    "output": "o|output",
    "write-out": "w",
    "setting": "[AEHXbemux]|header|user|proxy|cacert|cert|key|oauth2-bearer|.*-(?:time.*|delay)",
}
_TAKES_VALUE = "data", "upload", "output", "write-out", "setting", "retry"
_REPEATS = re.compile(r"\b(?:xargs|parallel) | -exec(?:dir)? ")
_STATUS_FORMAT = re.compile(r"%\{(?:http|response)_code\}(?:\\n)?")
# Matches a grep command that accepts only a line that begins with a 2xx status.
_REQUIRES_2XX = re.compile(
    rf"""{ASSIGNED}(?:\S*/)?grep(?: -q)? (?:(["']?)\^2[\d.]*\$?\1|-q?xq? (["']?)2[\d.]{{2}}\2)\s*"""
)
_URL = re.compile(r"(?i)https?:|\$|\w[\w.-]*(?::\d+)?/")  # curl does not require a scheme.
_URL_GLOB = re.compile(r"(?<!\$)\{[^}]*,|\[\w+-\w+(?::\d+)?\]")  # As in {a,b} or [1-9].
_STDIN = "-", ".", "/dev/stdin"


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
    source = node.source.replace("\\\n", "")
    words = [word.strip("\"'") for word in source.split()]  # Used if shlex fails.
    for comments in False, True:  # A comment can have an unmatched quote.
        with suppress(ValueError):  # shlex does not understand every form of quoting.
            words = shlex.split(source, comments)
            break
    return list(dropwhile(lambda word: not _CURL.search(f"{word} "), words))


def _http_commands(script: Node) -> Iterator[tuple[Node, list[str]]]:
    """Yield each curl command that must be checked, with its words.

    A command that is marked as optional, as with `|| true`, is omitted. So is one whose options are
    in a file, or that uses a protocol other than HTTP.
    """
    ignored = _within(step for step, _ in ignored_conditions(script))
    for node in set(script.walk()) - ignored:
        words = _arguments(node) if _CURL.search(node.text) else []
        is_http = words and not any(map(_OTHER_PROTOCOL.match, words))
        if is_http and "config" not in dict(_options(words)):
            yield node, words


def _sends_items(script: Node, curl: Node, words: list[str]) -> bool:
    """Return whether the data of the command `curl` may contain the items.

    If another program in the script can send the items, then data that consists of fixed text and
    environment variables is assumed to be something else, such as an alert or a login.
    """
    options = list(_options(words))
    senders = set(filter(may_send, programs(script)))
    senders -= _within(step for step, _ in ignored_conditions(script))
    senders -= {each for each in senders if each.text.startswith("jq ")}  # jq only converts items.
    if senders == {curl} or "upload" in dict(options) or "$@" in words:
        return True
    return any(
        "xargs " in curl.text or _READ_DATA.search(value) or _uses_script_variable(script, value)
        for name, value in options
        if name == "data"
    )


def _uses_script_variable(script: Node, word: str) -> bool:
    """Return whether `word` contains a variable that the script reads or computes."""
    sources = "\n".join(node.source for node in script.walk())
    # The parser represents `for NAME in WORDS` as `true NAME in WORDS`.
    setter = r"""\bread\b.* {0}\b|^true {0} in |^{0}=.*[$`]"""
    names = re.findall(r"\$\{?(\w+)", word)
    return any(re.search(setter.format(name), sources, re.MULTILINE) for name in names)


def _tests_status(script: Node, curl: Node, words: list[str]) -> bool:
    """Return whether `curl` makes one request, and pipes only its status to a test for 2xx.

    A failure of that test has the same effect on the script as a failure of curl, because both are
    in one pipeline. The caller of this module checks that such a failure is not hidden.
    """
    options = dict(_options(words))
    if _has_several_urls(words) or _REPEATS.search(curl.text):
        return False
    if re.match(r"-$|/dev/(?!null$)", options.get("output", "-")):
        return False  # A line of the response's body could match the pattern.
    return bool(_STATUS_FORMAT.fullmatch(options.get("write-out", ""))) and any(
        node.kind == "|" and node.parts[0] is curl and _REQUIRES_2XX.fullmatch(node.parts[1].source)
        for node in script.walk()
    )


def _has_several_urls(words: list[str]) -> bool:
    values = {value for name, value in _options(words) if name in _TAKES_VALUE}
    urls = [word for word in words[1:] if word not in values and _URL.match(word)]
    return len(urls) > 1 or any(map(_URL_GLOB.search, urls))


def _reports_failure(script: Node, curl: Node, words: list[str]) -> bool:
    """Return whether an HTTP error or a redirect in the command `curl` makes the script fail."""
    options = dict(_options(words))
    if options.keys() & {"next", ":", "no-fail", "no-location"}:  # These undo other options.
        return False
    if "location" in options and options.get("max-redirs") != "0":
        return False
    covers_all_urls = "fail-early" in options or not _has_several_urls(words)
    fails = "location" in options and "fail" in options and covers_all_urls
    return fails or _tests_status(script, curl, words)


def overlooks_http_failure(script: Node) -> bool:
    """Return whether `script` sends items with curl, and succeeds if the server refuses them."""
    return any(
        _sends_items(script, curl, words) and not _reports_failure(script, curl, words)
        for curl, words in _http_commands(script)
    )


def retries_upload(script: Node) -> bool:
    """Return whether curl retries an upload from stdin. The retry would upload an empty body."""
    for _, words in _http_commands(script):
        options = dict(_options(words))
        if options.get("upload") in _STDIN and options.get("retry", "0") != "0":
            return True
    return False


def _within(nodes: Iterable[Node]) -> set[Node]:
    return {each for node in nodes for each in node.walk()}
