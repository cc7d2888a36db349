"""Find the constructs with which a shell command would succeed although a part of it failed.

The command runs with the options errexit (`set -e`) and pipefail, which leave three gaps:

- The shell suspends errexit in a condition, after `!`, and to the left of `&&` and `||`. The
  suspension extends to every group, loop and function there. A failure is then ignored unless
  something uses its exit status.
- The shell discards the exit status of a background command and of most substitutions.
- A condition can mistake the failure of a pipeline for an answer. With pipefail,
  `! send | grep ERROR` succeeds if `send` fails. Without it, `send | gzip` does. Neither setting is
  always safe, so a command that tests a pipeline must choose one.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from itertools import takewhile, zip_longest

from mpqueue.forward.shell.syntax import Node, parse

_DISABLES_ERREXIT = re.compile(r"set .*\+(?:\w*e|o errexit)")
_ENABLES_ERREXIT = re.compile(r"set (?:.* )?-(?:\w*e|o errexit)")
_FAILS = re.compile(r"(?:exit|return) [1-9]\d*|false")
_RETURNS_STATUS = ("exit", "exit $?", "return", "return $?")
_JUMPS = ("exit", "return", "break", "continue")
_READS_STATUS = re.compile(r"\$\{?\?")
_TEST = re.compile(r"\[|test ")
# A failure of these commands is an answer rather than an error.
_PREDICATE = re.compile(
    r"\(\(|(?:\w+=\S* )*(?:read|[ef]?grep|cmp|command -v|type|which|pgrep|kill -0|jq -e)(?![^ ])"
)
_NESTED_SHELL = re.compile(
    r"""(?:^|[ /])((?:ba|da)?sh)( [-\w ]*c) +((?:'[^']*'|\\.|"(?:\\.|[^"\\])*")+)"""
)
# A substitution may ignore the exit status of these programs, which send nothing and rarely fail.
_HARMLESS = re.compile(
    r"(?:\w+=\S* )*(?:(?:/usr)?/bin/)?"
    r"(?:base64|basename|cat|cut|date|dirname|echo|head|hostname|id|jobs|md5sum|mktemp|nproc"
    r"|openssl rand|printenv|printf|pwd|readlink|realpath|seq|sha\d+sum|tail|tr|uname|uuidgen|wc"
    r"|whoami)(?![^ ])|<"
)
_CANNOT_FAIL = re.compile(r"(?:exit|return|break|continue|set|true)\b.*|(?:export|umask) .*|:")
# This command prints only a variable, so its output is data rather than a message.
_PRINTS_DATA = r"""^(?:echo|printf \S+) "?\$\{?\w+\}?"?$"""

_BACKGROUND = (
    "the '&' runs a command in the background, so its failure would be ignored. If the '&' is part "
    "of a URL, quote the URL. Otherwise, remove the '&', add 'wait $!', or use 'setsid -f COMMAND' "
    "for work that the batch does not depend on"
)
_TESTED_PIPELINE = (
    "the command uses a pipeline as a condition, so it could hide a failure. If a pipeline is "
    "expected to fail, as in '! send | grep ERROR', start the command with 'set +o pipefail;'. If "
    "every pipeline must succeed, start it with 'set -o pipefail;'"
)
_IGNORED_SUBSTITUTION = (
    "the shell ignores a failure inside '$(A)' unless it is assigned to a variable on its own. "
    "Write 'value=$(A);' first, without 'export' or 'local', and then use \"$value\""
)
_IGNORED_IN_NESTED_SHELL = (
    "a nested 'sh -c' or 'bash -c' ignores failures in sequences, loops and pipelines. Write "
    "'sh -ec', or 'bash -e -o pipefail -O inherit_errexit -c'"
)
_UNUSED_STATUS = "the command saves '$?' in a variable but never uses it. End with 'exit $VARIABLE'"
_IGNORED_AND = (
    "in 'A && B; C' or 'do A && B; done', the shell ignores a failure of A. Write 'A; B', or use "
    "'if A; then B; else true; fi' if A is only a test"
)
_IGNORED_NOT = "in '! A; B', the shell ignores the result of A. Write '! A || exit 1; B'"
_SUSPENDED = (
    "the shell ignores failures inside a group, loop or function that is used as a condition or "
    "followed by '&&' or '||'. Add '|| exit' to each command in it"
)
_IGNORED_PROCESS = (
    "the shell ignores a failure inside '<(...)' and '>(...)'. Use a pipeline or a temporary file"
)
_UNREADABLE_STATUS = (
    "the shell stops at the first failure, before the command can read '$?'. Write "
    "'status=0; A || status=$?', and end with 'exit $status'"
)
_ONLY_PRINTED = (
    "an 'if' or '||' that only prints a message turns a failure into a success. Add 'exit 1' after "
    "the error message, or write '|| true' if the failure is harmless"
)
_SKIPPED = (
    "'continue', 'break' or 'exit 0' after a failure skips an item. Write 'exit 1' instead, or use "
    "'if A; then B; else true; fi' if A is only a test"
)
_NO_ELSE = (
    "'if A; then B; fi' succeeds if A fails. Write 'A; B', or add 'else true' if A is only a test"
)
_RETRIES_WITHOUT_INPUT = (
    "'until A' would retry A with empty input, because the first attempt reads the batch. Run A "
    "once, because the forwarder retries it"
)
_ENDS_AFTER_RETRIES = (
    "a 'for' loop with 'A && break' can succeed although A always fails. Run A once, because the "
    "forwarder retries it"
)


def _is_plain_test(node: Node) -> bool:
    """Return whether `node` is a test that sends nothing, such as `[ -n "$line" ]`."""
    if node.kind == "|":
        return _is_harmless(node.parts[0]) and _is_plain_test(node.parts[1])
    if node.kind in ("&&", "||", "!", ";"):
        return all(map(_is_plain_test, node.parts))
    is_test = _TEST.match(node.text) or _PREDICATE.match(node.text)
    return bool(is_test) and all(map(_is_harmless, node.parts))


def _skips(condition: Node, handler: Node) -> bool:
    """Return whether `handler` abandons the item without failing if `condition` fails."""
    jumps = handler.edge(0) == "break" or handler.edge(-1).startswith("continue")
    succeeds = handler.edge(-1) in ("exit 0", "return 0")
    return (jumps or succeeds) and not _is_plain_test(condition)


def _if_problems(node: Node, used: bool, within: str) -> Iterator[str]:
    """Yield a message for each way in which an `if` statement ignores a failed condition."""
    parts = node.parts
    branches = [*parts[1:-1:2], parts[-1]]
    is_filter = within and any(_mentions(each, _PRINTS_DATA) for each in branches)
    if _TEST.match(node.edge(0)) or is_filter or within == "$(":
        return
    if all(map(_only_prints, branches)):
        yield _ONLY_PRINTED
    has_else = len(parts) % 2 == 1
    for condition, then in zip(parts[::2], parts[1::2], strict=False):
        negated = any(each.kind == "!" for each in condition.parts[-1:])
        if negated or has_else:
            if _skips(condition, then if negated else parts[-1]):
                yield _SKIPPED
        elif not _is_plain_test(condition):
            # If success jumps over the commands that follow, those commands handle the failure.
            jump = then.edge(-1).partition(" ")[0]
            if used or jump not in _JUMPS or (jump, within) == ("break", "for"):
                yield _NO_ELSE


def _keeps_failure(handler: Node) -> bool:
    """Return whether `A || handler` always fails if A does."""
    if handler.edge(0) in _RETURNS_STATUS:  # A later `exit` has the status of another command.
        return True
    while handler.kind in ("{", "(", ";") and handler.parts:
        handler = handler.parts[-1]
    return bool(_FAILS.fullmatch(handler.text))


def _only_prints(node: Node) -> bool:
    if node.kind:
        # In `echo failed; exit`, the exit status is that of `echo`.
        rest = [part for part in node.parts[1:] if part.text not in ("exit", "exit $?")]
        return all(map(_only_prints, node.parts[:1] + rest))
    return bool(re.fullmatch(r"(?:echo|printf|logger)\b(?:[^>]|>&2)*", node.text))


def _errexit_problems(node: Node, errexit: bool, used: bool, within: str = "") -> Iterator[str]:
    """Yield a message for each construct in `node` with which errexit does not work.

    Args:
        node: The command to check.
        errexit: Whether errexit is in effect.
        used: Whether the enclosing command tests or returns the node's exit status.
        within: The kind of the nearest enclosing loop or command substitution.
    """
    parts = node.parts
    match node.kind:
        case ";":
            for part, following in zip_longest(parts, parts[1:]):
                if _DISABLES_ERREXIT.match(part.text):
                    return
                after = following.edge(0) if following else ""
                returned = after in _RETURNS_STATUS
                read = bool(_READS_STATUS.search(after))
                if errexit and read and not returned:
                    yield _UNREADABLE_STATUS
                yield from _errexit_problems(
                    part, errexit, (read or returned) if following else used, within
                )
        case "&&" | "||":
            left, right = parts
            last = right.edge(-1).partition(" ")[0]
            if node.kind == "||":
                if _skips(left, right):
                    yield _SKIPPED
                if _only_prints(right) and within != "$(":  # `$(A || echo B)` supplies a default.
                    yield _ONLY_PRINTED
            elif right.text == "break" and within == "for" and left.kind != "&&":
                yield _ENDS_AFTER_RETRIES  # In contrast, `A && ok=1 && break` saves the result.
            elif not used and last not in _JUMPS:
                yield _IGNORED_AND
            yield from _errexit_problems(left, False, True, within)
            # A handler that ends with `exit` determines the status, whatever else fails in it.
            if not (node.kind == "||" and last in ("exit", "return")):
                yield from _errexit_problems(right, errexit, used, within)
        case "!":
            yield from _errexit_problems(parts[0], False, True, within) if used else [_IGNORED_NOT]
        case "if":
            conditions, branches = parts[:-1:2], [*parts[1:-1:2], parts[-1]]
            yield from _if_problems(node, used, within)
            for part in conditions:
                yield from _errexit_problems(part, False, True, within)
            for part in branches:
                yield from _errexit_problems(part, errexit, used, within)
        case "for" | "while" | "until":
            yield from _errexit_problems(parts[0], False, True, within)
            # The next iteration replaces the status of this one.
            yield from _errexit_problems(parts[-1], errexit, False, node.kind)
        case "function":
            pass  # The body is checked where it is called.
        case "{" | "case":
            for part in parts:
                yield from _errexit_problems(part, errexit, used, within)
        case "$(" | "&":
            yield from _errexit_problems(parts[0], errexit, True, node.kind)
        case "<(" | ">(":
            if node.kind == ">(" or not _is_harmless(node):
                yield _IGNORED_PROCESS
        case _:  # Errexit applies to the status of a simple command, subshell or pipeline.
            if not (errexit or used or _CANNOT_FAIL.fullmatch(node.text)):
                yield _SUSPENDED
            if _ignores_substitution(node):
                yield _IGNORED_SUBSTITUTION
            yield from _nested_shell_problems(node)
            for part in parts:
                yield from _errexit_problems(part, errexit, True, within)


def _ignores_substitution(command: Node) -> bool:
    """Return whether a simple command discards the exit status of a substitution that matters."""
    # A test can examine the output instead, unless it accepts the empty output of a failure.
    if _TEST.match(command.text) and ' -z "$(' not in command.text:
        return False
    # An assignment has the exit status of its last substitution.
    ignored = command.parts[:-1] if command.only_assigns else command.parts
    return any(part.kind == "$(" and not _is_harmless(part) for part in ignored)


def _is_harmless(node: Node) -> bool:
    if node.kind == "||":
        return _is_harmless(node.parts[1])  # `$(A || echo B)` supplies a default.
    return bool(node.kind or _HARMLESS.match(node.text)) and all(map(_is_harmless, node.parts))


def _nested_shell_problems(command: Node) -> Iterator[str]:
    """Check the script in `sh -c SCRIPT`, which inherits neither errexit nor pipefail."""
    for shell, options, quoted in _NESTED_SHELL.findall(command.source):
        tree = parse(shlex.split(quoted)[0])
        settings = ["set" + options, *_settings(tree)]
        if _ignores_background_command(tree):
            yield _BACKGROUND
        sources = [each.parts[0] for each in tree.walk() if each.kind == "|"]
        may_fail = not all(each.text.startswith(("echo ", "printf ")) for each in sources)
        if may_fail and not any("pipefail" in each for each in settings):
            yield _IGNORED_IN_NESTED_SHELL
        scripts = [(tree, any(map(_ENABLES_ERREXIT.match, settings)))]
        if shell == "bash" and "inherit_errexit" not in command.source:
            scripts += [(each, False) for each in tree.walk() if each.kind == "$("]
        for script, errexit in scripts:
            for problem in _errexit_problems(script, errexit, used=True):
                yield _IGNORED_IN_NESTED_SHELL if problem == _SUSPENDED and not errexit else problem


def _ignores_background_command(tree: Node) -> bool:
    """Return whether a script starts a background command that it neither waits for nor kills.

    A background command that is killed later is a helper, such as an SSH tunnel.
    """
    if _mentions(tree, r"\bkill (?:-\w+ )?(?:%|\$\(jobs)|^trap .*kill [^;&|]*\$!|^wait %"):
        return False
    collects = _mentions(tree, r"(?:\bkill|^wait|^trap .*\bwait) [^;&|\n]*\$")
    if _mentions(tree, "^jobs -p") and (collects or _mentions(tree, r"^xargs .*\bkill")):
        return False
    for node in tree.walk():
        for index, part in enumerate(node.parts):
            if part.kind == "&":
                # `$!` is the process ID only until the next background command starts.
                later = takewhile(lambda each: each.kind != "&", node.parts[index + 1 :])
                if not (collects and any(_mentions(each, r"\$\{?!") for each in later)):
                    return True
    return False


def _mentions(node: Node, pattern: str) -> bool:
    return any(re.search(pattern, each.source) for each in node.walk())


def _has(node: Node, kind: str) -> bool:
    return any(each.kind == kind for each in node.walk())


def _settings(tree: Node) -> list[str]:
    """Return the `set` commands at the start of a script."""
    return list(takewhile(lambda text: text.startswith("set "), (part.text for part in tree.parts)))


def _conditions(node: Node, last: bool = True) -> Iterator[Node]:
    """Yield the commands whose failure selects a branch instead of failing the script.

    `last` is whether the exit status of `node` becomes the exit status of the script.
    """
    parts = node.parts
    match node.kind:
        case "!" | "while" | "until":
            yield parts[0]
        case "if":
            yield from parts[:-1:2]
        case "||" if not _keeps_failure(parts[1]):
            yield parts[0]
        case "&&" if not last:
            yield parts[0]
    for part, following in zip_longest(parts, parts[1:]):
        if node.kind == ";" and following and _READS_STATUS.search(following.edge(0)):
            yield part
        decides = not following if node.kind == ";" else node.kind in ("&&", "||", "{", "(", "|")
        yield from _conditions(part, last and decides)


def find_problem(command: str) -> str | None:
    """Describe a construct in `command` that could hide a failure, and the remedy, if any."""
    tree = parse(command)
    if _ignores_background_command(tree):
        return _BACKGROUND
    chooses = any("pipefail" in each for each in _settings(tree))
    if not chooses and any(_has(each, "|") for each in _conditions(tree)):
        return _TESTED_PIPELINE
    if problem := next(_errexit_problems(tree, errexit=True, used=True), None):
        return f"{problem}. If the command checks every exit status itself, start it with 'set +e;'"
    for each in tree.walk():
        reads_batch = each.kind == "|" or (each is tree and len(tree.parts) == 1)
        if reads_batch and each.parts[-1].kind == "until":
            return _RETRIES_WITHOUT_INPUT
        saved = re.fullmatch(r"(\w+)=\$\?", each.text)
        if saved and not re.search(rf"\b{saved[1]}\b(?!=[^=])", command):
            return _UNUSED_STATUS
    return None
