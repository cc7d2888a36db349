"""Find the places where two programs of a shell command compete for the batch on stdin.

The batch arrives on a pipe, so it can be read only once. In `A || B`, A normally reads the batch
before it fails. B then sends nothing and succeeds, and the batch is acked. A loop that retries A
has the same flaw, and so does `A; B`. Unlike the failures that `simulation` finds, this loss occurs
even if the command checks every exit status, so `set +e` does not turn these checks off.
"""

import re
from collections.abc import Iterator
from itertools import takewhile

from mpqueue.forward.shell.simulation import (
    ASSIGNED,
    ends_with_test,
    failure_branches,
    may_send,
    programs,
)
from mpqueue.forward.shell.syntax import Node

_LOOPS = "for", "while", "until"
# These commands copy the batch to a file or a variable, from which it can be read several times.
_SAVES = re.compile(
    r"(?:tee|dd|split)\b|.*\$\( *cat *[|)]"
    r"|(?!(?:date|echo|printf)\b)[^>]*>(?![&>]| ?/dev/(?!shm/))",
    re.DOTALL,
)
# These commands can read a part of the batch in each iteration of a loop.
_READS_PART = re.compile(
    rf"{ASSIGNED}(?:read\b|dd\b(?!.* if=(?!/dev/))|head(?: +[-\d$\"]\S*)* *(?:$|\d?>))"
)
# These programs consume all of stdin by default, even if they do not use it.
_DRAINS = re.compile(
    rf"{ASSIGNED}(?:(?:sudo|timeout \S+) )*(?:\S*/)?"
    r"(ssh(?!(?: .*)? -\w*[nfO]\w*(?!\S)|.*StdinNull)|ffmpeg(?!.* -nostdin)) ",
    re.DOTALL,
)
# These commands read no input, or have an input redirection.
_NO_STDIN = re.compile(
    r"""(?:echo|printf|pg_isready|nc -\w*z\w*)\b|(?:[^'"<]|'[^']*'|"[^"]*")*<(?! */dev/stdin)"""
)
_NAMES_STDIN = re.compile(r"""(?:@-|/dev/stdin| -)['"]?(?!\S)""")
# These commands certainly read all of stdin, unless their input is redirected.
_READS_ALL = re.compile(
    r"""tee |cat *(?:>>? *(?!/dev/null)[^ >]+)?$|[^ '"]*curl .*(?:@-|-T ?-)['"]?(?!\S)""", re.DOTALL
)


def reads_batch_twice(script: Node) -> bool:
    """Return whether `script` can run a second sender after the first has consumed the batch."""
    steps = [part for part in script.parts if not re.match("(?:set|trap|cd|export) ", part.text)]
    readers = [node.parts[-1] for node in script.walk() if node.kind == "|"]
    if any(each.kind == "until" for each in readers + (steps if len(steps) == 1 else [])):
        return True
    if any(_reads_part(node) and node not in readers for node in script.walk()):
        return False
    definitions = (node for node in script.walk() if node.kind == "function")
    defined = {each for node in definitions for each in node.walk()}
    senders = _senders(script) - defined
    for construct, first in _repetitions(script):
        inside = _senders(construct)
        if inside and (senders <= inside or _names_stdin(first)) and not _saved(script, construct):
            return True
    return False


def find_draining_program(script: Node) -> str | None:
    """Return a program that would consume the remaining lines of a `while read` loop, or None."""
    for loop in (node for node in script.walk() if node.kind == "while"):
        reads = (node.text for node in loop.parts[0].walk() if _reads_part(node))
        if any(not re.search(r" -\w*u|<&", text) for text in reads):
            groups = (each for part in loop.parts for each in part.walk() if each.has_own_input)
            redirected = {each for group in groups for each in group.walk()}
            for node in _senders(loop) - _piped(loop) - redirected:
                if match := _DRAINS.match(node.text):
                    return match[1]
    return None


def has_second_reader(command: str, script: Node) -> bool:
    """Return whether two programs of `command` read all of stdin. `script` is its syntax tree."""
    # Do not report a command that has a here-document or `exec <FILE`. Its programs may read that
    # input instead of the batch, and the syntax tree does not show which of them do.
    return _count_readers(script) > 1 and not re.search(r"<<|\bexec +0?<", command)


def _count_readers(node: Node) -> int:
    """Count the commands in `node` that certainly read all of stdin if no command fails."""
    if node.has_own_input or (node.kind == "&&" and ends_with_test(node.parts[0])):
        return 0
    if not node.kind:
        return int(bool(_READS_ALL.match(node.source)) and "<" not in node.text) or sum(
            _count_readers(part) for part in node.parts if part.kind == "$("
        )
    if node.kind in ("|", "||"):
        return _count_readers(node.parts[0])
    is_sequence = node.kind in (";", "&&", "{", "(", "$(", "call")
    return sum(map(_count_readers, node.parts)) if is_sequence else 0


def _reads_part(node: Node) -> bool:
    """Return whether `node` is a command that reads a part of stdin, such as one line."""
    reads_file = _NO_STDIN.match(node.source) and "<&" not in node.source
    return bool(_READS_PART.match(node.text)) and not reads_file


def _piped(node: Node) -> set[Node]:
    """Return the commands in `node` whose input is the output of another command."""
    return {each for pipe in node.walk() if pipe.kind == "|" for each in pipe.parts[-1].walk()}


def _repetitions(script: Node) -> Iterator[tuple[Node, Node]]:
    """Yield `(construct, first)` for each construct that can run a sender after another sender.

    For a fallback such as `A || B`, `first` is A. For a loop, `first` is the loop itself.
    """
    for node in script.walk():
        # Skip a loop such as `for url in $(jq .url)`. The program in its header reads the batch,
        # and it runs only once.
        if node.kind in _LOOPS and not (node.kind == "for" and _senders(node.parts[0])):
            yield node, node
    for condition, handler, construct in failure_branches(script):
        while handler.kind in (";", "{", "(") and handler.parts:
            handler = handler.parts[-1]
        # The failure branch is a fallback only if its last command is a sender. For example, the
        # branch `{ ALERT; exit 1; }` only reports the failure.
        if _senders(condition) and _senders(handler):
            yield construct, condition


def _senders(node: Node) -> set[Node]:
    """Return the programs in `node` that may read the batch from stdin and send it."""
    return {each for each in programs(node) if may_send(each) and not _NO_STDIN.match(each.source)}


def _names_stdin(node: Node) -> bool:
    """Return whether a sender in `node` explicitly reads the script's stdin, like `curl -d @-`.

    A sender is a program that may read the batch and send it (see `_senders()`).
    """
    sources = (each.source for each in _senders(node) - _piped(node))
    return any(map(_NAMES_STDIN.search, sources))


def _saved(script: Node, construct: Node) -> bool:
    """Return whether a command before `construct` may have made a copy of the batch."""
    earlier = takewhile(lambda node: node is not construct, script.walk())
    return any(not node.kind and _SAVES.match(node.source) for node in earlier)
