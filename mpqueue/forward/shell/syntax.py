"""A parser for shell commands.

The parser recovers only the structure of a command. It reports no syntax errors, because the shell
has already checked the syntax.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

_HERE_DOCUMENT = re.compile(r"""(?ms)(?<!<)<<-? *(['"\\]?)(\w+)['"]?([^\n]*)\n(.*?)^\t*\2$""")
_QUOTED = r"""'[^']*'|\\.|"(?:\\.|[^"\\])*\""""
_ANSI_QUOTED = r"\$'(?:\\.|[^'\\])*'"
_SHELL = r"""['"\\]?(?:(?:a|ba|da|k|mk|rba|z)?sh|\$\{?(?:SHELL|BASH))['")}]*"""
# The lookaheads in _SHELL_OPTION keep it from matching only a part of an option.
_HAS_VALUE = r"(?:[-+]\w*[oO]|--rcfile|--init-file)\s"
_SHELL_OPTION = rf"\s+(?:{_HAS_VALUE}\s*\S+|(?!{_HAS_VALUE})'?[-+][-\w]+'?)(?!\S)"
_NESTED_SHELL = re.compile(
    rf"(?:^|[\s/])(?:(?P<shell>(?:--entrypoint[= ](?:\S*/)?{_SHELL}(?:\s+\S+)+?|{_SHELL})"
    rf"(?=(?:{_SHELL_OPTION})*?\s+'?-\w*c)(?:{_SHELL_OPTION})+)(?!{_SHELL_OPTION})\s+"
    rf"|(?:flock|su|runuser)\s+(?:(?:-s\s+|(?!(?:\S*/)?{_SHELL}\s))\S+\s+)*?"
    r"(?:-\w*c(?:\s+|\b)|--command(?:=|\s+)))"
    rf"""(?P<script>(?:{_ANSI_QUOTED}|{_QUOTED}|[^\s;&|()<>'"\\])+)"""
)
# Matches a shell that is the command's program, unless that shell runs a script file.
_SHELL_WITHOUT_FILE = re.compile(
    rf"(?:sudo )?(?:\S*/)?{_SHELL}"
    rf"(?!(?:(?!\s+-\w*[cs]){_SHELL_OPTION})* +(?!/dev/(?:fd|stdin)|/proc/)[^-+ ])(?!\S)"
)
_TRAP = re.compile(rf"trap +(?:-- +)?(?!-)((?:{_QUOTED}|\S)+) (.*)", re.DOTALL)
_SPACE = r"(?:[ \t]|\\\n|#[^\n]*)*"
_WORD_END = r"(?![^\s;&|()<>])"
_LIST_END = rf"\Z|\)|;;&?|;&|(?:then|elif|else|fi|do|done|esac|\}}){_WORD_END}"
_QUOTED_PART = r"\\.|\$\{[^{}]*\}|[^\"]"
_UNQUOTED_PART = r"\\.|\$\{[^{}]*\}|\$'(?:\\.|[^'\\])*'|'[^']*'|[<>][&|]|&>|[^ \t\n;&|()]"
_PARENTHESES = r"\((?:[^()]|\((?:[^()]|\([^()]*\))*\))*\)"
_ARITHMETIC = rf"\({_PARENTHESES}\)"
_ASSIGNMENTS = r"""(?:local (?=\w+="?\$[?1]))?(?:\w+\+?=(?>(?:"(?:\\.|[^"\\])*"|[^ "])*) *)+"""
_REDIRECTS_STDIN = re.compile(r"(?<![1-9<])<(?! */dev/stdin|&0|\()")
_CLOSERS = {"{": "}", "(": ")", "if": "fi", "for": "done", "while": "done", "until": "done"}


@dataclass(eq=False)
class Node:
    """A command. `kind` is its operator or keyword, ";" for a list, or "" for a simple command.

    The `parts` of a simple command are its substitutions, such as `$(date)`. `source` is the
    command as written. `text` is the same without the contents of substitutions and single quotes.
    `only_assigns` is true if the command sets variables without running a program. `hides_script`
    is true if the command starts a shell that gets its script from stdin or from a variable.

    Some kinds use these fields in a special way:

    - "shell" is the last part of a command such as `sh -c SCRIPT`. Its `text` is the shell and its
      options, and its only part is the script.
    - "trap" is the last part of a `trap` command. Its `text` lists the conditions, and its only
      part is the action.
    - "case" and "for" have a first part that runs the substitutions in the words before the body.
      The `text` of a "case" is its last pattern.
    - "call" is a function call. Its `text` is the first argument, and its only part is the body.
    - "redirected" is a compound command whose redirections contain substitutions, as in `{ A; }
      >$(B)`. Its first part is the compound command, and the others are the substitutions.
    """

    kind: str
    parts: list[Node] = field(default_factory=list)
    text: str = ""
    source: str = ""
    only_assigns: bool = False
    hides_script: bool = False
    has_own_input: bool = False  # Whether a compound command or a call redirects its stdin.

    def walk(self) -> Iterator[Node]:
        """Yield this node and all of its descendants."""
        yield self
        for part in self.parts:
            yield from part.walk()

    def edge(self, index: int) -> str:
        """Return the text of the first (0) or last (-1) simple command in this node."""
        runs_parts = self.parts and self.kind not in ("", "function")
        return self.parts[index].edge(index) if runs_parts else self.text


class _Parser:
    """A recursive descent parser that replaces each function call with the function's body."""

    def __init__(self, command: str, functions: dict[str, Node]) -> None:
        self._rest = _HERE_DOCUMENT.sub(_replace_here_document, command)
        self._functions = functions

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

    def sequence(self) -> Node:
        """Parse a list of commands, up to the token that ends it."""
        parts = []
        self._skip_separators()
        while not re.match(_LIST_END, self._rest):
            node = self._pipeline()
            while operator := self._token(r"&&|\|\|"):
                node = Node(operator, [node, self._pipeline()])
            parts.append(Node("&", [node]) if self._token("&") else node)
            self._skip_separators()
        return Node(";", parts)

    def _pipeline(self) -> Node:
        self._skip_separators()
        self._token(r"time(?: +-p)? +(?=[{(]|(?:if|for|while|until|case) )")
        if self._token("!" + _WORD_END):
            return Node("!", [self._pipeline()])
        node = self._command()
        return Node("|", [node, self._pipeline()]) if self._token(r"\|(?!\|)&?") else node

    def _command(self) -> Node:
        if header := self._token(r"function +[\w-]+(?: *\(\))?|[\w-]+ *\( *\)"):
            # Calls are replaced with the function's body. Keep the definition in the tree as well,
            # because the parser does not recognize every call. An example is `A=1 NAME`.
            definition = Node("function", [self._pipeline()])
            self._functions[re.findall(r"[\w-]+", header)[-1]] = definition.parts[0]
            return definition
        if expression := self._token(_ARITHMETIC):
            return Node("", text=expression)
        node = Node(self._token(rf"\(|(?:\{{|if|for|while|until|case){_WORD_END}"))
        if not node.kind:
            node = self._words()
            name, argument, *_ = *node.text.replace('"', "").split(" "), ""
            body = self._functions.get(name)
            redirects = bool(_REDIRECTS_STDIN.search(node.text))
            return Node("call", [body], argument, has_own_input=redirects) if body else node
        if node.kind == "case":
            node.parts.append(parse("true " + self._token(rf"(?:{_PARENTHESES}|.)*?\sin\s")))
            while pattern := self._token(r"(?!\s*esac\b)[^)]*\)"):
                node.text = pattern.strip("() \t\n")
                node.parts.append(self.sequence())
                self._take(";;&?|;&")
                self._skip_separators()
            self._take("esac")
        else:
            if node.kind == "for" and not self._token(_ARITHMETIC):
                # Parse `for NAME in WORDS` as the command `true NAME in WORDS`. That keeps the
                # substitutions in WORDS, and NAME is not mistaken for a program.
                self._rest = "true " + self._rest
            node.parts.append(self.sequence())
            while self._take(_LIST_END) not in ("", _CLOSERS[node.kind]):
                node.parts.append(self.sequence())
        redirections = self._words()
        node.has_own_input = bool(_REDIRECTS_STDIN.search(redirections.text))
        return Node("redirected", [node, *redirections.parts]) if redirections.parts else node

    def _words(self) -> Node:
        """Parse a simple command."""
        start = self._rest
        node, quoted = Node("", text=self._token(r"\[\[ .*? \]\]")), False
        while node.text or not re.match(_LIST_END, self._rest):
            if self._take(rf"\${_ARITHMETIC}"):
                part = "0"
            elif not quoted and self._take(rf"={_PARENTHESES}"):  # An array, as in `A=(x y)`.
                part = "="
            elif part := self._take(r"\$\(" if quoted else r"[$<>]\("):
                substitution = Node(part, [self.sequence()])
                self._take(r"\)")
                # Ignore the command in `2> >(...)`, which receives only stderr and no items.
                if not node.text.endswith(" 2> "):
                    node.parts.append(substitution)
            elif part := self._take(r"`[^`]*`"):
                node.parts.append(Node("$(", [parse(part[1:-1])]))
                part = "$("
            elif part := self._take('"'):
                quoted = not quoted
            elif not quoted and self._take(r"(?:[ \t]|\\\n)" + _SPACE):
                part = " "
            elif not (part := self._take(_QUOTED_PART if quoted else _UNQUOTED_PART)):
                break
            node.text += "''" if part[0] == "'" else part
        node.text = node.text.strip()
        node.source = start.removesuffix(self._rest).strip()
        node.only_assigns = bool(re.fullmatch(_ASSIGNMENTS, node.text))
        if trap := _TRAP.match(node.source):
            action = _Parser(_unquote(trap[1]), self._functions).sequence()
            node.parts.append(Node("trap", [action], trap[2]))
        elif re.search(r" (?:''|-\w*c|--command)", node.text) and (
            nested := _NESTED_SHELL.search(node.source.replace("\\\n", ""))
        ):
            shell = " ".join((nested["shell"] or "$SHELL -c").replace("'", "").split())
            script = parse(_unquote(nested["script"]))
            node.parts.append(Node("shell", [script], shell))
            # In `sh -c "$SEND"`, the variable can contain any number of commands.
            has_variable_command = any(re.fullmatch(r"\$\S*", x.text) for x in script.walk())
            node.hides_script = has_variable_command and _expands(nested["script"])
        else:
            node.hides_script = _starts_shell(node.text)
        return node


def _expands(word: str) -> bool:
    """Return whether the shell substitutes a variable or a command's output in `word`."""
    parts = re.findall(f"{_ANSI_QUOTED}|{_QUOTED}|.", word, re.DOTALL)
    active = "".join(part for part in parts if not part.startswith(("'", "$'")))
    return bool(re.search("[$`]", re.sub(r"\\.", "", active)))


def _starts_shell(command: str) -> bool:
    """Return whether a simple command starts a shell other than to run a script file."""
    command = re.sub(_QUOTED, lambda quoted: re.sub(r"[\s<>]", "_", quoted[0]), command)
    return bool(_SHELL_WITHOUT_FILE.match(re.sub(r"[\d&]*[<>]+ *\S*", "", command)))


def _unquote(word: str) -> str:
    """Remove the shell quoting from a word that contains a script, such as a trap's action.

    In double quotes, `$?` becomes 0, because the shell expands it before the script runs.
    """

    def contents(quoted: re.Match[str]) -> str:
        text = quoted[0]
        if text[0] == "$":
            return re.sub(r"\\(.)", lambda each: "\n" if each[1] == "n" else each[1], text[2:-1])
        if text[0] == '"':
            return re.sub(r'\\([$`"\\])|\$\?', lambda each: each[1] or "0", text[1:-1])
        return text[1:-1] if text[0] == "'" else text[1:]

    return re.sub(f"{_ANSI_QUOTED}|{_QUOTED}", contents, word, flags=re.DOTALL)


def _replace_here_document(document: re.Match[str]) -> str:
    """Return the text that replaces a here-document before the command is parsed.

    That text consists of the substitutions, such as `$(date)`, in the document's body, followed by
    the rest of the line on which the `<<` operator appears.
    """
    quote, _, rest, body = document.groups()
    found = [] if quote else re.findall(rf"\\.|(\${_PARENTHESES}|`[^`]*`)", body)
    return " ".join([*filter(None, found), rest])


def parse(command: str) -> Node:
    """Return the syntax tree of `command`."""
    functions: dict[str, Node] = {}
    # Parse twice. The first pass only collects the functions, because a trap or function can call a
    # function that is defined later.
    _Parser(command, functions).sequence()
    return _Parser(command, functions).sequence()
