"""Find the failures that a shell command would ignore in spite of `set -e` (errexit).

The shell suspends errexit in a condition, after `!`, and to the left of `&&` and `||`. The
suspension extends to every group, loop and function there. A failure is then ignored unless
something uses its exit status.

The parser recovers only the structure of a command. It reports no syntax errors, because the shell
has already checked the syntax.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

_HERE_DOCUMENT = re.compile(r"""(?ms)(?<!<)<<-? *['"\\]?(\w+)['"]?([^\n]*)\n.*?^\t*\1$""")
_SPACE = r"(?:[ \t]|\\\n|#[^\n]*)*"
_WORD_END = r"(?![^\s;&|()<>])"
_LIST_END = rf"\Z|\)|;;&?|;&|(?:then|elif|else|fi|do|done|esac|\}}){_WORD_END}"
_QUOTED_PART = r"\\.|`[^`]*`|\$\{[^{}]*\}|[^\"]"
_UNQUOTED_PART = r"\\.|`[^`]*`|\$\{[^{}]*\}|\$'(?:\\.|[^'\\])*'|'[^']*'|[<>][&|]|&>|[^ \t\n;&|()]"
_DISABLES_ERREXIT = re.compile(r"set .*\+(?:\w*e|o errexit)")
_CLOSERS = {"{": "}", "(": ")", "if": "fi", "for": "done", "while": "done", "until": "done"}

_IGNORED_AND = (
    "in 'A && B; C' or 'do A && B; done', the shell ignores a failure of A. Write 'A; B', or use "
    "'if' if A is only a test"
)
_IGNORED_NOT = "in '! A; B', the shell ignores the result of A. Write '! A || exit 1; B'"
_SUSPENDED = (
    "the shell ignores failures inside a group, loop or function that is used as a condition or "
    "followed by '&&' or '||'. Add '|| exit' to each command in it"
)
_IGNORED_PROCESS = "the shell ignores a failure inside '>(...)'. Use a pipeline or a temporary file"
_UNREADABLE_STATUS = (
    "the shell stops at the first failure, before the command can read '$?'. Write "
    "'status=0; A || status=$?', and end with 'exit $status'"
)
_ONLY_PRINTED = (
    "an 'if' or '||' that only prints a message turns a failure into a success. Add 'exit 1' after "
    "the error message, or write '|| true' if the failure is harmless"
)
_ENDS_AFTER_RETRIES = (
    "a 'for' loop with 'A && break' can succeed although A always fails. Run A once, because the "
    "forwarder retries it"
)


@dataclass
class _Node:
    """A command. `kind` is its operator or keyword, ";" for a list, or "" for a simple command.

    The parts of a simple command are its command substitutions.
    """

    kind: str
    parts: list[_Node] = field(default_factory=list)
    text: str = ""


class _Parser:
    """A recursive descent parser that replaces each function call with the function's body."""

    def __init__(self, command: str) -> None:
        self._rest = _HERE_DOCUMENT.sub(r"\2", command)
        self._functions: dict[str, _Node] = {}

    def _take(self, pattern: str) -> str:
        """Consume and return the text that matches `pattern`, or return an empty string."""
        found = re.match(pattern, self._rest, re.DOTALL)
        text = found[0] if found else ""
        self._rest = self._rest[len(text) :]
        return text

    def _token(self, pattern: str) -> str:
        self._take(_SPACE)
        return self._take(pattern)

    def _skip_separators(self) -> None:
        while self._token(r"\n|;(?![;&])"):
            pass

    def sequence(self) -> _Node:
        """Parse a list of commands, up to the token that ends it."""
        parts = []
        self._skip_separators()
        while not re.match(_LIST_END, self._rest):
            node = self._pipeline()
            while operator := self._token(r"&&|\|\|"):
                node = _Node(operator, [node, self._pipeline()])
            parts.append(_Node("&", [node]) if self._token("&") else node)
            self._skip_separators()
        return _Node(";", parts)

    def _pipeline(self) -> _Node:
        self._skip_separators()
        if self._token("!" + _WORD_END):
            return _Node("!", [self._pipeline()])
        node = self._command()
        return _Node("|", [node, self._pipeline()]) if self._token(r"\|(?!\|)&?") else node

    def _command(self) -> _Node:
        if header := self._token(r"function +[\w-]+(?: *\(\))?|[\w-]+ *\( *\)"):
            self._functions[re.findall(r"[\w-]+", header)[-1]] = self._pipeline()
            return _Node(";")
        node = _Node(self._token(rf"\(|(?:\{{|if|for|while|until|case){_WORD_END}"))
        if not node.kind:
            node = self._words()
            body = self._functions.get(node.text.partition(" ")[0])
            return _Node("(", [body]) if body else node
        if node.kind == "case":
            # Skip to the end of each pattern. The first match includes "WORD in".
            while self._token(r"(?!esac\b)(?:\$\([^)]*\)|[^)])*\)"):
                node.parts.append(self.sequence())
                self._take(";;&?|;&")
                self._skip_separators()
            self._take("esac")
        else:
            if node.kind == "for":
                self._token(r"\(\(.*?\)\)")
            node.parts.append(self.sequence())
            while self._take(_LIST_END) not in ("", _CLOSERS[node.kind]):
                node.parts.append(self.sequence())
        redirections = self._words().parts
        return _Node("|", [node, *redirections]) if redirections else node

    def _words(self) -> _Node:
        """Parse a simple command. The node's text omits the contents of single quotes."""
        node, quoted = _Node("", text=self._token(r"\[\[ .*? \]\]")), False
        while node.text or not re.match(_LIST_END, self._rest):
            if part := self._take(r"\$\(" if quoted else r"[$<>=]\("):
                is_output = part == ">(" and not node.text.endswith(" 2> ")
                node.parts.append(_Node(">(" if is_output else "$(", [self.sequence()]))
                self._take(r"\)")
            elif part := self._take('"'):
                quoted = not quoted
            elif not quoted and self._take(r"(?:[ \t]|\\\n)" + _SPACE):
                part = " "
            elif not (part := self._take(_QUOTED_PART if quoted else _UNQUOTED_PART)):
                break
            node.text += "''" if part[0] == "'" else part
        node.text = node.text.strip()
        return node


def _edge(node: _Node, index: int) -> str:
    """Return the text of the first (0) or last (-1) simple command in `node`."""
    return _edge(node.parts[index], index) if node.kind and node.parts else node.text


def _only_prints(node: _Node) -> bool:
    if node.kind:
        # In `echo failed; exit`, the exit status is that of `echo`.
        rest = [part for part in node.parts[1:] if part.text not in ("exit", "exit $?")]
        return all(map(_only_prints, node.parts[:1] + rest))
    return bool(re.fullmatch(r"(?:echo|printf|logger)\b(?:[^>]|>&2)*", node.text))


def _check(node: _Node, errexit: bool, used: bool, within: str = "") -> Iterator[str]:
    """Yield the problems in `node`.

    Args:
        node: The command to check.
        errexit: Whether errexit is in effect.
        used: Whether the enclosing command tests or returns the node's exit status.
        within: The kind of the nearest enclosing loop or command substitution.
    """
    parts = node.parts
    match node.kind:
        case ";":
            for part, following in zip(parts, [*parts[1:], None], strict=False):
                if _DISABLES_ERREXIT.match(part.text):
                    return
                after = _edge(following, 0) if following else ""
                returned = after in ("exit", "exit $?", "return", "return $?")
                read = bool(re.search(r"\$\{?\?", after))
                if errexit and read and not returned:
                    yield _UNREADABLE_STATUS
                yield from _check(part, errexit, (read or returned) if following else used, within)
        case "&&" | "||":
            left, right = parts
            last = _edge(right, -1).partition(" ")[0]
            if node.kind == "||":
                if _only_prints(right) and within != "$(":  # `$(A || echo B)` supplies a default.
                    yield _ONLY_PRINTED
            elif right.text == "break" and within == "for" and left.kind != "&&":
                yield _ENDS_AFTER_RETRIES  # In contrast, `A && ok=1 && break` saves the result.
            elif not used and last not in ("exit", "return", "break", "continue"):
                yield _IGNORED_AND
            yield from _check(left, False, True, within)
            # A handler that ends with `exit` determines the status, whatever else fails in it.
            if not (node.kind == "||" and last in ("exit", "return")):
                yield from _check(right, errexit, used, within)
        case "!":
            yield from _check(parts[0], False, True, within) if used else [_IGNORED_NOT]
        case "if":
            conditions, branches = parts[:-1:2], [*parts[1:-1:2], parts[-1]]
            is_test = _edge(node, 0).startswith(("[", "test "))
            if all(map(_only_prints, branches)) and not (is_test or within):
                yield _ONLY_PRINTED
            for part in conditions:
                yield from _check(part, False, True, within)
            for part in branches:
                yield from _check(part, errexit, used, within)
        case "for" | "while" | "until":
            yield from _check(parts[0], False, True, within)
            # The next iteration replaces the status of this one.
            yield from _check(parts[-1], errexit, False, node.kind)
        case "{" | "case":
            for part in parts:
                yield from _check(part, errexit, used, within)
        case "$(" | "&":
            yield from _check(parts[0], errexit, True, node.kind)
        case ">(":
            yield _IGNORED_PROCESS
        case _:  # Errexit applies to the status of a simple command, subshell or pipeline.
            cannot_fail = re.fullmatch(r"(?:exit|return|break|continue|true)\b.*|:", node.text)
            if not (errexit or used or cannot_fail):
                yield _SUSPENDED
            for part in parts:
                yield from _check(part, errexit, True, within)


def find_problem(command: str) -> str | None:
    """Describe the first construct in `command` with which errexit does not work, if any."""
    return next(_check(_Parser(command).sequence(), errexit=True, used=True), None)
