"""Follow the jumps in a function's bytecode."""

from __future__ import annotations

import bisect
import dis
from types import CodeType

_NO_FALL_THROUGH = (
    *("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_VALUE", "RETURN_CONST"),
    *("RAISE_VARARGS", "RERAISE"),
)


class ControlFlow:
    """The instructions of a code object by offset, and the order in which they can run."""

    def __init__(self, code: CodeType) -> None:
        self.instructions = {each.offset: each for each in dis.get_instructions(code)}
        self._offsets = list(self.instructions)

    def at(self, offset: int) -> int:
        """Return the offset of the instruction that contains `offset`, such as `f_lasti`."""
        return self._offsets[bisect.bisect_right(self._offsets, offset) - 1]

    def successors(self, offset: int) -> list[int]:
        """Return the offsets that can run after this instruction, unless it raises."""
        instruction = self.instructions[offset]
        found = [instruction.argval] if instruction.opcode in dis.hasjrel else []
        if not instruction.opname.startswith(_NO_FALL_THROUGH):
            following = bisect.bisect_right(self._offsets, offset)
            found += self._offsets[following : following + 1]
        return found
