"""Refuse a shell command that could succeed although a part of it has failed.

The command runs with the options errexit (`set -e`) and pipefail. The shell still ignores failures
in conditions, substitutions and nested shells. The module `simulation` finds those cases. This
module also checks for other mistakes, such as a background command that is never waited for.
"""

import re
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise, takewhile

from mpqueue.forward.shell.curl import overlooks_http_failure, retries_upload
from mpqueue.forward.shell.retries import (
    find_draining_program,
    has_second_reader,
    reads_batch_twice,
)
from mpqueue.forward.shell.simulation import (
    DISABLES_ERREXIT,
    RUNS_EVAL,
    disables_pipefail,
    ends_with_test,
    find_hidden_failure,
    ignored_conditions,
    programs,
)
from mpqueue.forward.shell.syntax import Node, parse

_RETURNS_STATUS = ("exit", "exit $?", "return", "return $?", 'exit "$?"', 'return "$?"')

_BACKGROUND = (
    "the '&' runs a command in the background, so its failure would be ignored. If the '&' is part "
    "of a URL, quote the URL. Otherwise, remove the '&', add 'wait $!', or use 'setsid -f COMMAND' "
    "for work that the batch does not depend on"
)
_HIDDEN = (
    "the command can exit with status 0 although {} has failed, so the batch could be lost. Run "
    "that program as a command of its own, or add '|| exit' to it. If it is an optional step that "
    "follows the send, write 'SEND && {{ STEP || true; }}'"
)
_OPTIONAL_HINT = (
    "'|| true' or 'else true' is accepted only for a single program, and only if another program "
    "may send the batch. Never apply it to the program that sends the batch. In a pipeline, write "
    "'A | { B || true; }'"
)
# Advice for the error message, by the `Node.kind` of the construct around the failing program.
_HINTS = {
    "$(": "To use its output, write 'value=$(PROGRAM);' first, without 'export' or 'local'",
    "shell": "Start a nested shell as 'bash -e -o pipefail -O inherit_errexit -c'",
}
_TEST_HINT = "To fail if a program prints an error, write 'PROGRAM | { ! grep ERROR; }'"
_PIPEFAIL_HINT = "Remove 'set +o pipefail', which makes the shell ignore failures in a pipeline"
_OPT_OUT_HINT = (
    "To turn this check off, start the command with 'set +e;'. The command must then check every "
    "exit status itself, or items can be lost"
)
_TRAP_HINT = "An 'exit' in a trap can replace the exit status, so remove it or write 'exit 1'"
_WAITS_FOR_SEVERAL = "'wait $A $B' ignores a failure of process A. Write 'wait $A; wait $B'"
_IGNORED_NOT = (
    "in '! A; B', the shell ignores the result of A. Write 'if A; then exit 1; else true; fi; B'"
)
_UNREADABLE_STATUS = (
    "the shell stops at the first failure, before the command can read '$?'. Write "
    "'status=0; A || status=$?', and end with 'exit $status'"
)
_EVAL = "a failure inside 'eval' could go unnoticed. Write the commands without 'eval'"
_HIDDEN_SCRIPT = (
    "the forwarder cannot read the script of a nested shell, so a failure in it could go "
    "unnoticed. Put the script in a file, or pass it in single quotes, as in "
    "bash -e -o pipefail -O inherit_errexit -c 'SCRIPT' or su USER -c 'SCRIPT'"
)
_DRAINED = (
    "{0} reads all of stdin, so the 'while read' loop would end after its first line and the rest "
    "of the batch would be lost. Add '</dev/null' to the {0} command"
)
_RETRIES_WITHOUT_INPUT = (
    "the batch can be read from stdin only once, so a second program, a retry or a fallback in the "
    "command would get empty input and could succeed without sending anything. Do not retry in the "
    "command, because the forwarder retries it. To send the batch more than once, first save it "
    "with 'cat >FILE', and give each program '<FILE'"
)
_RETRIES_UPLOAD = (
    "curl cannot read stdin twice, so its retry would upload an empty body and the batch would be "
    "lost. Remove '--retry', because the forwarder retries the command, or upload a file with "
    "'-T FILE'"
)
_HTTP_STATUS = (
    "curl can exit with status 0 after an HTTP error or a redirect, so the items that it sends "
    "could be lost. Add '--fail --location --max-redirs 0' to each curl command that sends data, "
    "and also '--fail-early' if it has several URLs. Write these options in the command itself, "
    "not in a variable. They are required even if the command also tests the response. With "
    "'--digest' or '--anyauth', use this form instead: curl -o /dev/null -w '%{http_code}' ... | "
    "grep -q ^2. To turn the check off, start the command with 'set +e;'"
)


def _ignores_background_command(tree: Node) -> bool:
    """Return whether a script starts a background command that it neither waits for nor kills.

    A background command that is killed later is a helper, such as an SSH tunnel.
    """
    if _mentions(tree, r"\bkill (?:-\w+ )?(?:%|\$\(jobs)|^trap .*kill [^;&|]*\$!|^wait %"):
        return False
    collects = _mentions(tree, r"(?:\bkill|^wait) [^;&|\n]*\$")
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


def _waits_for_several(tree: Node) -> bool:
    """Return whether one `wait` gets several process IDs, other than directly after a `kill`."""
    sources = "\n".join(each.source for each in tree.walk())
    # Find the variables that collect several process IDs, as in `A="$A $!"`.
    lists = re.findall(r"""(\w+)(?:\+=|="?\$\{?\1\b).*\$!""", sources)
    several = [r"\S+ \S*\$", r".*\[[@*]\]", *(rf"\{{?{name}\b(?!\[)" for name in lists)]
    waits = {n for n in tree.walk() if re.match(rf"wait \S*\$(?:{'|'.join(several)})", n.text)}
    for node in tree.walk():
        for part, following in pairwise(node.parts):
            if node.kind == ";" and part.edge(0).startswith("kill "):
                waits -= {*following.walk()}
    return bool(waits)


def _with_errexit(node: Node) -> Node:
    """Return a copy of a script in which each command list is cut off just before any `set +e`."""
    parts = takewhile(lambda part: not DISABLES_ERREXIT.match(part.text), node.parts)
    return replace(node, parts=list(map(_with_errexit, parts)))


def _sequence_problems(node: Node) -> Iterator[str]:
    """Yield an error message for each misuse of an exit status in the command list `node`.

    In `! A; B`, the shell ignores the result of A. In `A; test $? = 0`, errexit ends the script
    before a failure of A can be tested. Neither is reported if the second command exits or returns
    with the status of the first.
    """
    for part, following in pairwise(node.parts if node.kind == ";" else ()):
        returns = following.edge(0) in _RETURNS_STATUS
        if part.kind == "!" and not returns:
            yield _IGNORED_NOT
        if re.search(r"(?<!\\)\$\{?\?", following.edge(0)) and not returns:
            yield _UNREADABLE_STATUS


def _problems(tree: Node) -> Iterator[str]:
    checked = _with_errexit(tree)
    if any(RUNS_EVAL.match(each.text) for each in checked.walk()):
        yield _EVAL
    if any(each.hides_script for each in programs(checked)):
        yield _HIDDEN_SCRIPT
    if _waits_for_several(checked):
        yield _WAITS_FOR_SEVERAL
    if failing := find_hidden_failure(tree):
        # Show only a plain program name, because the rest of the command may contain secrets.
        name = failing.text.partition(" ")[0]
        shown = f"'{name}'" if re.fullmatch(r"[\w./+-]+", name) else "one of its programs"
        around = [each for each in tree.walk() if failing in each.walk()]
        hints = [_HINTS[kind] for kind in _HINTS if any(each.kind == kind for each in around)]
        ignored = [each for each, _ in ignored_conditions(tree) if each in around]
        if ignored:
            hints.append(_OPTIONAL_HINT)
        if any(each.kind == "|" and ends_with_test(each) for each in set(around) - set(ignored)):
            hints.append(_TEST_HINT)
        if disables_pipefail(tree) and any(each.kind == "|" for each in around):
            hints.append(_PIPEFAIL_HINT)
        if any(each.kind == "trap" and _mentions(each, r"^ex(?:it|ec)\b") for each in tree.walk()):
            hints.append(_TRAP_HINT)
        yield ". ".join([_HIDDEN.format(shown), *hints])
    for node in checked.walk():
        yield from _sequence_problems(node)


def find_problem(command: str) -> str | None:
    """Return a message that explains how `command` could hide a failure, and how to fix it.

    Return None if the checks find no such mistake.
    """
    tree = parse(command)
    # Accept a background command that starts after `set +e` if the script calls `wait` anywhere.
    # Such a script may detect the command's failure in another way, for example through a file.
    checked = _with_errexit(tree) if _mentions(tree, r"^wait\b") else tree
    if _ignores_background_command(tree) and _ignores_background_command(checked):
        return _BACKGROUND
    if problem := next(_problems(tree), None):
        return f"{problem}. {_OPT_OUT_HINT}"
    if program := find_draining_program(tree):
        return _DRAINED.format(program)
    if reads_batch_twice(tree) or has_second_reader(command, tree):
        return _RETRIES_WITHOUT_INPUT
    if retries_upload(tree):
        return _RETRIES_UPLOAD
    opts_out = any(DISABLES_ERREXIT.match(each.text) for each in tree.walk())
    return _HTTP_STATUS if not opts_out and overlooks_http_failure(tree) else None
