"""Simulate a shell script in which one program fails, to find out whether it can still exit with 0.

The simulation follows the shell's rules for lists, conditions, loops, traps and the options errexit
and pipefail. It does not know the values of variables, so it follows both outcomes of a test. It
assumes that all other programs succeed, except that repeating the same command fails again. For
example, if A fails in `A && B; C`, the shell skips B, runs C and exits with 0, so A is reported.

A script may mark a single program as optional with `|| true` or `else true`, provided that another
program *confirms* the batch. A program confirms the batch if it may be the one that sends the
batch, and its failure makes the script fail. A script may also run `set +e`. The simulation then
assumes that the script checks all later exit statuses itself.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from mpqueue.forward.shell.syntax import Node

_VALUE = r"""(?>(?:"(?:\\.|[^"\\])*"|\$'(?:\\.|[^'\\])*'|\$\{[^{}]*\}|\\.|[^ ])*)"""
ASSIGNED = rf"(?>(?:\w+={_VALUE} +)*)"
_WRITES_FILE = re.compile(r"[^[(].*?>(?!&|>? ?/dev/null)", re.DOTALL)
# These commands test a condition, so a nonzero exit status means false and is not a failure.
_TEST = re.compile(
    rf"(?:\[|\(\().*|{ASSIGNED}(?:test|read|[ef]?grep|cmp|jq -e|command -v|type|which|pgrep"
    r"|kill -0|mountpoint|klist|ping|systemctl is-active)(?: .*)?",
    re.DOTALL,
)
_COMPARES_STATUS = re.compile(
    r"""(?:\[+|test) .*\S (==?|-eq|!=|-ne|-gt(?= "?0)) "?(0|2\d\d)"?(?: \]+)?"""
)
_RECORDS_FAILURE = re.compile(r"(?:local )?\w+=(?:[1-9]\d*|\$\(\( *\$?\w+ *\+ *1 *\)\))")
_CANNOT_FAIL = re.compile(
    r"(?:exit|return|break|continue|set|true|false|export|local|umask|trap|sleep|:|echo|printf)"
    r"(?![^ ])"
)
# Failures of these programs are allowed inside `$(...)`, because they send nothing and rarely fail.
_UTILITY = re.compile(
    rf"{ASSIGNED}(?:(?:/usr)?/bin/)?"
    r"(?:base64|basename|cat|cut|date|dirname|head|hostname|id|jobs|md5sum|mktemp|nproc"
    r"|openssl rand|printenv|pwd|readlink|realpath|seq|sha\d+sum|tail|tr|uname|uuidgen|wc"
    r"|whoami)(?![^ ])|<"
)
# The success of these programs does not show that the batch was sent.
_HOUSEKEEPING = re.compile(
    rf"{ASSIGNED}(?:(?:/usr)?/bin/)?(?:cd|chmod|chown|date|kill|mkdir|rm|rmdir|sync|touch)(?![^ ])"
)
_ENABLES_ERREXIT = re.compile(r"set (?:.* )?-(?:\w*e|o errexit)")
_ENABLES_PIPEFAIL = re.compile(r"-\w*o pipefail")
DISABLES_ERREXIT = re.compile(r"set .*\+(?:\w*e|o errexit)")
RUNS_EVAL = re.compile(rf"{ASSIGNED}(?:(?:builtin|command|time) )*eval ")


class _State(NamedTuple):
    ok: bool = True  # Whether the last exit status is 0.
    lost: bool = False  # Whether the program `_Shell.failing` has failed.
    saved: bool = False  # Whether a variable records that failure, as after `status=$?`.
    jump: str = ""  # The exit, return, break or continue that is skipping commands, if any.
    traps: frozenset[Node] = frozenset()  # The traps that this shell has set.


@dataclass(frozen=True)
class _Shell:
    """A simulated shell: its options, and `failing`, the command that is assumed to fail."""

    failing: Node
    errexit: bool = True
    pipefail: bool = True
    inherit_errexit: bool = True  # Whether errexit stays in effect inside `$(...)`.
    # While a trap runs, whether the exit status was 0 before the trap began. An `exit` without an
    # argument uses that status. The value is None outside a trap and in a trap for ERR.
    ok_before_trap: bool | None = None
    argument: str = "$1"  # The first argument of the current function.

    def run(self, node: Node, states: set[_State]) -> set[_State]:
        """Return the possible states after `node`, given the possible states before it."""
        results = set()
        for state in states:
            results |= {state} if state.jump else self._run(node, state)
        return results

    def run_to_exit(self, script: Node, state: _State) -> set[_State]:
        """Return the possible final states of a shell. Any of its traps may run before it exits."""
        results, ends = set[_State](), self.run(script, {state})
        while ends := ends - results:
            results.add(end := ends.pop())
            for trap in end.traps:
                # In a trap for ERR, a plain `exit` uses the status of the trap's previous command.
                shell = replace(self, ok_before_trap=None if "ERR" in trap.text.upper() else end.ok)
                after = shell.run(trap.parts[0], {end._replace(jump="", traps=end.traps - {trap})})
                ends |= {each if each.jump else each._replace(ok=end.ok) for each in after}
        return results

    def _test(self, node: Node, states: set[_State]) -> set[_State]:
        """Run a condition, in which the shell suspends errexit."""
        return replace(self, errexit=False).run(node, states)

    def _subshell(self, node: Node, state: _State) -> set[_State]:
        # If the subshell runs `set +e`, its simulation stops and yields no final state. `set +e`
        # does not affect the parent shell, so keep simulating the parent as if the subshell had
        # succeeded.
        start = state._replace(traps=frozenset())
        ends = self.run_to_exit(node, start) or {start._replace(ok=True)}
        return {state._replace(ok=each.ok, lost=each.lost) for each in ends}

    def _run(self, node: Node, state: _State) -> set[_State]:
        parts, states = node.parts, {state}
        match node.kind:
            case ";" | "{":
                for part in parts:
                    states = self.run(part, states)
                return states
            case "&&" | "||":
                skipping, entering = _split(self._test(parts[0], states), node.kind == "&&")
                return skipping | self.run(parts[1], entering)
            case "!":
                tested = self._test(parts[0], states)
                return {each._replace(ok=each.ok == bool(each.jump)) for each in tested}
            case "if":
                return self._if(parts, state)
            case "case":
                states = self.run(parts[0], states)
                unmatched = states if node.text != "*" else self.run(parts[-1], states)
                # Assume that `case` tests the failed program's status or output, and that only the
                # pattern `*` matches after a failure.
                intact = {each for each in states if not each.lost}
                return unmatched.union(*(self.run(part, intact) for part in parts[1:]))
            case "for" | "while" | "until":
                return self._loop(node, state)
            case "function":
                return {state._replace(ok=True)}
            case "&":
                # Starting a background command always succeeds. checks.py verifies that the script
                # later waits for the command or kills it.
                return {
                    state._replace(ok=True),
                    *(s for s in self._subshell(parts[0], state) if s.ok),
                }
            case "redirected":
                return self.run(parts[0], self._substitute(parts[1:], state))
            case "call":
                shell = replace(self, argument=node.text.replace("$?", "0" if state.ok else "1"))
                states = {_catch(each, "return") for each in shell.run(parts[0], states)}
            case "(":
                states = self._subshell(parts[0], state)
            case "|":
                states = set(self._pipeline(node, state))
            case _:
                states = {
                    s for each in self._substitute(parts, state) for s in self._command(node, each)
                }
        stops = {each for each in states if self.errexit and not (each.ok or each.jump)}
        return (states - stops) | {each._replace(jump="exit") for each in stops}

    def _if(self, parts: list[Node], state: _State) -> set[_State]:
        if len(parts) < 2:  # Only the `else` branch, if any, is left.
            return self.run(parts[0], {state}) if parts else {state._replace(ok=True)}
        others, true = _split(self._test(parts[0], {state}), True)
        results = self.run(parts[1], true)
        for each in others:
            results |= {each} if each.jump else self._if(parts[2:], each)
        return results

    def _loop(self, node: Node, state: _State) -> set[_State]:
        results, seen, starts = set(), set[_State](), {state}
        while starts:
            seen |= starts
            ended = entered = self._test(node.parts[0], starts)
            if node.kind != "for":
                ended, entered = _split(entered, node.kind == "while")
            after = {_catch(each, "continue") for each in self.run(node.parts[-1], entered)}
            # The status of a loop is that of its last iteration, which may have succeeded. So
            # assume that the loop ends with status 0, unless `exit` or `return` leaves it.
            for each in ended | {each for each in after if each.jump}:
                leaves = each.jump in ("exit", "return")
                results.add(each if leaves else each._replace(ok=True, jump=""))
            starts = {each for each in after if not each.jump} - seen
        return results

    def _pipeline(self, node: Node, state: _State) -> Iterator[_State]:
        for left in self._subshell(node.parts[0], state):
            for right in self._subshell(node.parts[1], left._replace(ok=state.ok)):
                yield right._replace(ok=right.ok and (left.ok or not self.pipefail))

    def _substitute(self, parts: list[Node], state: _State) -> set[_State]:
        """Run `parts`, a command's substitutions and nested shells, and return the possible states.

        The exit status in each resulting state is that of the last part. A trap is not run, but is
        added to the state's `traps`.
        """
        states = {state}
        for part in parts:
            if part.kind == "trap":
                return {each._replace(traps=each.traps | {part}) for each in states}
            shell = replace(self, errexit=self.errexit and self.inherit_errexit)
            if part.kind == "shell":
                shell = _start(self.failing, part.parts[0], part.text)
            states = {s for each in states for s in shell._subshell(part.parts[0], each)}
        return states

    def _expand(self, text: str) -> str:
        """Return `text` without double quotes, and with `$1` or `${1:-DEFAULT}` expanded."""
        first = r"\$1|\$\{1(?::?-(\d+))?\}"
        return re.sub(first, lambda found: self.argument or found[1] or "", text.replace('"', ""))

    def _command(self, node: Node, state: _State) -> set[_State]:
        """Run a simple command whose substitutions have already run."""
        name, _, argument = self._expand(node.text).partition(" ")
        succeeded, failed = state._replace(ok=True), state._replace(ok=False)
        if node is self.failing or (state.lost and node.source == self.failing.source):
            # This is the command that is assumed to fail. If the script has already saved its
            # failure in a variable, also simulate a success. A loop may run the command again for
            # the next item, and `status=$?` could then erase the saved failure.
            return {failed._replace(lost=True), *([succeeded] if state.saved else [])}
        if name in ("exit", "return"):
            if argument not in ("", "$?"):
                state = state._replace(ok=not state.saved if "$" in argument else argument == "0")
            elif not argument and self.ok_before_trap is not None:
                # In a trap, a plain `return` uses the status from before the trap in some shells,
                # and that of the previous command in others. Assume success if either is 0.
                state = state._replace(ok=self.ok_before_trap or (name == "return" and state.ok))
            return {state._replace(jump=name)}
        if name == "exec" and not (node.parts or re.match(r"\S*[<>]", argument)):
            return {succeeded._replace(jump="exit")}
        if name in ("break", "continue"):
            return {succeeded._replace(jump=name)}
        if DISABLES_ERREXIT.match(node.text) and not state.lost:
            return set()
        if node.parts and (node.only_assigns or node.parts[-1].kind == "shell"):
            return {state}
        sees_failure = "$?" in node.text and not state.ok
        source = self._expand(node.source)
        records = node.only_assigns and (sees_failure or _RECORDS_FAILURE.fullmatch(source))
        if state.lost and (records or re.fullmatch(r"\w+=0", node.source)):
            return {succeeded._replace(saved=bool(records))}
        # Evaluate a test such as `[ $status = 0 ]` or `[ $code = 200 ]`. After the failure, assume
        # that a saved exit status is not 0 and that an HTTP status is not 2xx.
        comparison = state.lost and _COMPARES_STATUS.fullmatch(node.text)
        if comparison and (comparison[2] != "0" or state.saved or sees_failure):
            return {failed if comparison[1] in ("=", "==", "-eq") else succeeded}
        if _TEST.fullmatch(node.text):
            return {succeeded, failed}
        return {failed if name == "false" else succeeded}


def _split(states: set[_State], ok: bool) -> tuple[set[_State], set[_State]]:
    """Divide `states` into those that skip a conditional branch and those that enter it.

    A state enters the branch if its `ok` field equals `ok`, and no `exit`, `return`, `break` or
    `continue` is in progress.
    """
    entering = {each for each in states if each.ok == ok and not each.jump}
    return states - entering, entering


def _catch(state: _State, jump: str) -> _State:
    return state._replace(jump="") if state.jump == jump else state


def _start(failing: Node, script: Node, command: str) -> _Shell:
    """Return the simulated shell in which `command`, such as `bash -ec`, runs `script`.

    Its options come from `command`, and from any `set` among the script's first two commands.
    However, a `set +o pipefail` anywhere in the script counts as applying to all of it.
    `failing` is the command that is assumed to fail.
    """
    settings = ["set " + command.partition(" ")[2]]
    settings += [part.text for part in script.parts[:2] if part.text.startswith("set ")]
    return _Shell(
        failing,
        errexit=any(map(_ENABLES_ERREXIT.match, settings)),
        pipefail=any(map(_ENABLES_PIPEFAIL.search, settings)) and not disables_pipefail(script),
        inherit_errexit=not re.match(r"\W*(?:bash|BASH|SHELL)", command)
        or "inherit_errexit" in command,
    )


def disables_pipefail(script: Node) -> bool:
    """Return whether `script` contains `set +o pipefail`."""
    return any(re.match(r"set .*\+\w*o pipefail", each.text) for each in script.walk())


def programs(node: Node, substituted: bool = False, negated: bool = False) -> Iterator[Node]:
    """Yield the simple commands whose failure may mean that items were not sent.

    `substituted` is true if `node` is inside `$(...)` or `<(...)`. `negated` is true if it directly
    follows `!`.
    """
    harmless = _TEST.fullmatch(node.text) or _CANNOT_FAIL.match(node.text)
    # A command that writes to a file, such as `grep X >>FILE`, may be storing the items, so its
    # failure matters.
    if _WRITES_FILE.match(node.text) and not negated:
        harmless = None
    ignored = harmless or node.only_assigns or (substituted and _UTILITY.match(node.text))
    if not (node.kind or ignored):
        yield node
    for part in node.parts:
        yield from programs(part, substituted or node.kind in ("$(", "<("), node.kind == "!")


def failure_branches(script: Node) -> Iterator[tuple[Node, Node, Node]]:
    """Yield each condition, the branch that runs if it fails, and the construct that has both.

    They are A and B in `A || B`, `if A; then C; else B; fi` and `if ! A; then B; fi`.
    """
    for node in script.walk():
        branches = [(node.parts[0], node.parts[1])] if node.kind == "||" else []
        for index in range(0, len(node.parts) - 1, 2) if node.kind == "if" else ():
            condition, then, *rest = node.parts[index:]
            condition = condition.parts[0] if len(condition.parts) == 1 else condition
            if condition.kind == "!":
                branches.append((condition.parts[0], then))
            elif len(rest) == 1:
                branches.append((condition, rest[0]))
        yield from ((each, handler, node) for each, handler in branches)


def ignored_conditions(script: Node) -> Iterator[tuple[Node, Node]]:
    """Yield each condition whose failure leads to `true` or `:`, and the construct around it."""
    for condition, handler, construct in failure_branches(script):
        if _ends_with_true(handler):
            yield condition, construct


def _ends_with_true(node: Node) -> bool:
    """Return whether the last command of `node` is `true` or `:` on its own.

    In `A || { B || true; }`, it is not. That `true` marks B as optional, and says nothing about A.
    """
    if node.kind in (";", "{", "(", "call", "redirected") and node.parts:
        return _ends_with_true(node.parts[0 if node.kind == "redirected" else -1])
    return not node.kind and node.text in ("true", ":")


def ends_with_test(node: Node) -> bool:
    """Return whether the last simple command in `node` tests a condition, as grep does."""
    return bool(_TEST.fullmatch(node.edge(-1)))


def may_send(program: Node) -> bool:
    """Return whether a program may be the one that sends or stores the batch."""
    if _HOUSEKEEPING.match(program.text) or any(each.kind == "shell" for each in program.parts):
        return False  # The programs in a nested shell are considered separately.
    return not _UTILITY.match(program.text) or bool(_WRITES_FILE.match(program.text))


def _only_prepares(writer: Node, reader: Node) -> bool:
    """Return whether `writer` only copies the batch to a file that `reader` may then send.

    An example is `cat >batch; SEND <batch`. The file is not a destination, because the next batch
    overwrites it.
    """
    target = re.fullmatch(r"cat *> *([^>\s]+)", writer.source)
    reads = target and re.search(rf"[<@] *{re.escape(target[1])}(?!\S)", reader.source)
    return bool(reads) and may_send(reader)


def find_hidden_failure(script: Node) -> Node | None:
    """Return a command whose failure can leave the script with the exit status 0, if any.

    An optional program is not returned. In `SEND; A || true`, the program A is optional for two
    reasons. It stands alone before `|| true` or a similar construct (see `ignored_conditions()`).
    In addition, another program, SEND, may send the batch and makes the script fail if it fails.

    A list or pipeline is never optional. In `SEND && A || true`, the `|| true` was meant for A, but
    it also hides a failure of SEND.
    """
    ends = {
        each: _start(each, script, "sh -e -o pipefail").run_to_exit(script, _State())
        for each in programs(script)
    }
    ignored = dict(ignored_conditions(script))
    # A program confirms the batch if it may send the batch, and its failure makes the script fail.
    # `states` is empty if the simulation stopped at `set +e`. The script is then trusted to check
    # the program's exit status.
    confirming = {
        each
        for each, states in ends.items()
        if may_send(each) and each not in ignored
        if not states or any(state.lost and not state.ok for state in states)
    }
    for command, states in ends.items():
        others = confirming.difference(ignored[command].walk()) if command in ignored else ()
        optional = any(not _only_prepares(each, command) for each in others)
        if not optional and any(each.ok and each.lost for each in states):
            return command
    # Also report a script that exits with 0 whichever program is assumed to fail. This covers a
    # script such as `exit 0; SEND`, in which no program fails because none is reached.
    always_succeeds = all({state.ok for state in states} == {True} for states in ends.values())
    if not always_succeeds or any(DISABLES_ERREXIT.match(each.text) for each in script.walk()):
        return None
    return next(iter(ends), None)
