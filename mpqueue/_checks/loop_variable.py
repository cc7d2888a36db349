"""Find the variable that a running `for` statement is about to overwrite.

If the application discards an item without settling it, the item's finalizer normally reports this.
However, a loop variable keeps the item alive until the iterator returns another one, which may
happen much later or never. The iterator uses this module to detect an unsettled item that only the
loop variable refers to.
"""

import dis
from types import CodeType, FrameType

from mpqueue._checks.code_cache import code_cache

_STEPS = ("FOR_ITER", "GET_ANEXT")
_STORES = ("STORE_FAST", "STORE_NAME", "STORE_DEREF")


def is_loop_variable(frame: FrameType, value: object) -> bool:
    """Return whether `frame` is advancing a loop whose variable refers to `value`.

    The result is False for bytecode that is not recognized.
    """
    name = _target(frame.f_code, frame.f_lasti)
    return name is not None and frame.f_locals.get(name) is value


@code_cache
def is_in_loop_header(code: CodeType, offset: int) -> bool:
    """Return whether the instruction at `offset` helps to compute the iterable of a `for` loop."""
    rest = (each.opname for each in dis.get_instructions(code) if each.offset > offset)
    ends = (name for name in rest if name.startswith(("FOR_ITER", "STORE_", "POP_", "RETURN_")))
    return next(ends, None) == "FOR_ITER"


@code_cache
def _target(code: CodeType, offset: int) -> str | None:
    rest = (each for each in dis.get_instructions(code) if each.offset >= offset)
    step = next(rest, None)
    if step is None or step.offset != offset or step.opname not in _STEPS:
        return None
    store = next((each for each in rest if each.opname.startswith("STORE_")), None)
    if store is None or not store.opname.startswith(_STORES):
        return None
    # The compiler can combine the store with the next instruction, which adds a second name.
    return str(store.argval[0] if isinstance(store.argval, tuple) else store.argval)
