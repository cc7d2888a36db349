"""Find the tests that a shell script applies to an HTTP response, and predict their results.

The prediction is for a *rejection*, which is a response with a status of 300 or more that matches
none of the patterns in the script. The simulation then shows whether the script fails.
"""

import re
from collections.abc import Iterable, Iterator
from itertools import product
from os.path import normpath

from mpqueue.forward.shell.simulation import ASSIGNED, Outcomes
from mpqueue.forward.shell.syntax import Node

_FALSE, _TRUE, _EITHER = frozenset([False]), frozenset([True]), frozenset([False, True])
# `jq -e` is not listed, because jq 1.6 succeeds if its input is empty.
_MATCHER = re.compile(rf"{ASSIGNED}(?:\S*/)?(?:cmp|[ef]?grep)\b")
_ASSIGNS = re.compile(r"(?:(?:declare|export|local|readonly|typeset)(?: -\w+)* )?\w+=")
_INVERTS = re.compile(r"grep\b.* (?:-[a-zA-Z]*v|--invert-match)")
_BRACKETS = re.compile(r"(?:\[\[?|test) (.*?)(?: \]\]?)?(?: 2>\S+)?")
_COMPARISON = re.compile(r""".+ (==?|=~|!=|-eq|-ne|-[lg][te]) "?(.+?)"?""")
_REPEATS = re.compile(r"\b(?:xargs|parallel) | -exec(?:dir)? ")
_REDIRECTION = re.compile(r"""\s> *["']?([^\s"'&>]+)""")


def predict_tests(script: Node, request: Node, files: Iterable[str]) -> Outcomes:
    """Return the possible results of each test of `request`'s response, after a rejection.

    `files` are the files in which the request's options save the response. If the request is
    repeated, only the tests that are repeated with it count. One test after many requests would
    accept the batch if a single one of them had succeeded.
    """
    readers = _readers(script, request, set(files))
    for node in script.walk():
        is_loop = node.kind in ("for", "while", "until") or _REPEATS.search(node.text)
        if is_loop and request in node.walk():
            readers &= set(node.walk())
    # In the middle of a pipeline, grep is only a filter, whose pattern may match any response.
    filters = {node.parts[0] for node in script.walk() if node.kind == "|"}
    return {node: results for node in readers - filters if (results := _predict(node, readers))}


def _readers(script: Node, request: Node, files: set[str]) -> set[Node]:
    """Return the nodes that receive the response through a pipe, a variable or a file."""
    readers, variables = {request}, set[str]()
    while True:
        found = set(readers)
        for node in readers:
            files.update(_REDIRECTION.findall(node.source))
            variables.update(_assigned_by(node))
        paths = set(map(normpath, files - {"/dev/null", "/dev/stderr", "-"}))
        for node in script.walk():
            text = node.text if node.kind == "call" else node.source
            named = set(re.findall(r"\$(?:\{|\(\( *)?(\w+)", text))
            words = set(map(normpath, re.findall(r"""[^\s"'<()]+""", text)))
            if named & variables or words & paths or readers.intersection(node.parts):
                found.add(node)
            if node.kind == "|" and node.parts[0] in readers:
                found.update(node.parts[1].walk())
        if found == readers:
            return readers
        readers = found


def _assigned_by(node: Node) -> Iterator[str]:
    if node.kind == "call":
        yield "1"
    elif read := re.match(rf"{ASSIGNED}read\b(.*)", node.text):
        yield from re.findall(r" (\w+)", read[1])
    elif _ASSIGNS.match(node.text):
        yield from re.findall(r"(?:^| )(\w+)=", node.text)


def _predict(node: Node, readers: set[Node]) -> frozenset[bool]:
    """Return the possible results of a test, or an empty set if `node` is not a test."""
    if node.kind:
        return _FALSE if node.kind == "case" and node.parts[0] in readers else frozenset()
    if _MATCHER.match(node.text):
        return _EITHER if _INVERTS.search(node.text) else _FALSE
    if expression := _BRACKETS.fullmatch(node.text):
        return _EITHER if " ''" in node.source else _evaluate(expression[1])
    return frozenset()


def _evaluate(expression: str) -> frozenset[bool]:
    for operator, combine in (r" (?:-o|\|\|) ", any), (" (?:-a|&&) ", all):
        if len(operands := re.split(operator, expression)) > 1:
            return frozenset(map(combine, product(*map(_evaluate, operands))))
    if expression.startswith("! "):
        return frozenset(not result for result in _evaluate(expression[2:]))
    # A comparison with 0 or "" tests for the absence of an error, which an empty response passes.
    if not (comparison := _COMPARISON.fullmatch(expression)) or comparison[2] in ("0", '"'):
        return _EITHER
    operator, value = comparison.groups()
    if operator.startswith(("-l", "-g")):
        limit = int(value) + (operator in ("-le", "-gt")) if value.isdecimal() else 0
        return (_FALSE if operator[1] == "l" else _TRUE) if 200 <= limit <= 300 else _EITHER
    return _TRUE if operator in ("!=", "-ne") else _FALSE
