"""Follow the jumps in a function's bytecode."""

import ast
import bisect
import dis
from collections.abc import Container, Iterable
from itertools import pairwise
from types import CodeType

_NO_FALL_THROUGH = "JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_VALUE", "RAISE_VARARGS", "RERAISE"
_CALL_STEPS = "PUSH_NULL", "CALL"
_CONSTANT_LOADS = "LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT"


class ControlFlow:
    """The instructions of a code object by offset, and the order in which they can run."""

    def __init__(self, code: CodeType) -> None:
        bytecode = dis.Bytecode(code)
        self.instructions = {each.offset: each for each in bytecode}
        self._entries = bytecode.exception_entries  # type: ignore[attr-defined]
        self.handlers: set[int] = {entry.target for entry in self._entries}
        self._offsets = list(self.instructions)

    def at(self, offset: int) -> int:
        """Return the start of the instruction at `offset`, which may point into its middle.

        An `await` or `yield from` compiles to a SEND and several further instructions, and a
        waiting frame can be at any of them. For all of them, return the offset of the SEND, which
        is the only one that runs even if the `await` does not have to wait.
        """
        index = bisect.bisect_right(self._offsets, offset)
        nearest = self._offsets[max(index - 3, 0) : index]
        sends = (each for each in nearest if self.instructions[each].opname == "SEND")
        return next(sends, nearest[-1])

    def handlers_of(self, offset: int) -> list[int]:
        """Return the exception handlers that an exception at `offset` reaches, innermost first."""
        for entry in self._entries:
            if entry.start <= offset < entry.end:
                return [entry.target, *self.handlers_of(entry.target)]
        return []

    def named(self, opname: str) -> set[int]:
        """Return the offsets of all instructions with this name."""
        return {at for at, each in self.instructions.items() if each.opname == opname}

    def within(self, nodes: Iterable[ast.stmt | ast.expr]) -> set[int]:
        """Return the offsets of the instructions that were compiled from `nodes`."""
        spans = [
            ((each.lineno, each.col_offset), (each.end_lineno or 0, each.end_col_offset or 0))
            for each in nodes
            if hasattr(each, "lineno")  # A node that was not parsed has no position.
        ]
        return {
            offset
            for offset, each in self.instructions.items()
            if (at := each.positions) and at.lineno and at.col_offset is not None
            if any(start <= (at.lineno, at.col_offset) < end for start, end in spans)
        }

    def successors(self, offset: int) -> list[int]:
        """Return the offsets that can run after this instruction, unless it raises."""
        instruction = self.instructions[offset]
        found = [instruction.argval] if instruction.opcode in dis.hasjrel else []
        if not instruction.opname.startswith(_NO_FALL_THROUGH):
            following = bisect.bisect_right(self._offsets, offset)
            found += self._offsets[following : following + 1]
        return found

    def reachable(
        self, starts: Iterable[int], stops: Container[int] = (), *, raising: bool = False
    ) -> set[int]:
        """Return the offsets that can run after one of `starts`.

        A path ends at an offset in `stops`, which is included. An offset in `starts` is included
        only if a path leads to it. Paths lead to exception handlers only if `raising` is true.
        """
        pending, found = list(starts), set[int]()
        while pending:
            at = pending.pop()
            new = {*self.successors(at), *(self.handlers_of(at)[:1] if raising else ())} - found
            found |= new
            pending += [offset for offset in new if offset not in stops]
        return found

    def copies(self, offset: int) -> set[int]:
        """Return the offsets of the instruction at `offset` and of its copies.

        The compiler emits some code more than once, such as the body of a `finally` clause.
        """
        this = self.instructions[offset]
        same = (each for each in self.instructions.values() if each.positions == this.positions)
        return {each.offset for each in same if each.opname == this.opname}

    def yields_constant(self, resume: int) -> bool:
        """Return whether the `yield` before the RESUME at offset `resume` yields a constant."""
        before = (self.instructions[each] for each in reversed(self._offsets) if each < resume)
        for each in before:
            if each.opname not in ("YIELD_VALUE", "CALL_INTRINSIC_1"):
                return each.opname in _CONSTANT_LOADS
            if each.is_jump_target:  # The yielded value comes from a conditional expression.
                break
        return False

    def failing_exits(self) -> set[int]:
        """Return an offset in each call of `exit()` whose status is not a constant 0 or None."""
        code = (each for each in self.instructions.values() if each.opname != "PUSH_NULL")
        return {
            function.offset
            for function, argument in pairwise(code)
            if function.opname.startswith("LOAD_") and function.argval in ("exit", "_exit")
            if "CONST" not in function.opname and "FAST" not in function.opname
            if argument.opname.startswith("LOAD_") and argument.argval not in (0, None)
            # Exclude `exit.set()` and the like, where `exit` is a variable.
            if argument.opname != "LOAD_ATTR"
        }

    def successful_exits(self) -> set[int]:
        """Return an offset in each `raise SystemExit` whose status is absent, 0 or None."""
        found, start = set(), None
        for each in self.instructions.values():
            if each.opname in ("LOAD_GLOBAL", "LOAD_NAME") and each.argval == "SystemExit":
                start = each.offset
            elif each.opname == "RAISE_VARARGS" and start is not None:
                found.add(start)
            elif each.opname not in _CALL_STEPS and not (
                each.opname in _CONSTANT_LOADS and each.argval in (0, None)
            ):
                start = None
        return found

    def except_clauses(self, names: Container[str]) -> set[int]:
        """Return an offset at the start of each `except` clause that lists one of `names`."""
        found, listed, tested = set(), False, False
        for each in self.instructions.values():
            if each.opname == "CHECK_EXC_MATCH":
                tested = listed
            elif tested and each.opname.startswith(("POP_TOP", "STORE_")):
                found.add(each.offset)
                tested = False
            if each.opname.startswith(("LOAD_", "BUILD_TUPLE", "EXTENDED_ARG")):
                listed = listed or (isinstance(each.argval, str) and each.argval in names)
            else:
                listed = False
        return found
