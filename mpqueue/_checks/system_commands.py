"""Refuse to ack an item if Ctrl-C has killed a command that its work ran with `os.system()`.

`os.system()` ignores SIGINT and SIGQUIT while the command runs, so Python never raises
KeyboardInterrupt. The only sign of the interruption is the status that the function returns.
"""

import _signal
import functools
import os
import sys
from types import BuiltinFunctionType, FrameType

from mpqueue._checks import unawaited, uncommitted

_SIGNALS = _signal.SIGINT, _signal.SIGQUIT
# If a signal kills its command, a shell may exit with 128 plus the number of the signal.
_INTERRUPTED = {code for each in _SIGNALS for code in (-each, 128 + each)}


@functools.cache
def watch() -> None:
    """Replace `os.system()` with a function that records the interruptions that callers ignore."""
    if not isinstance(original := os.system, BuiltinFunctionType):  # A test has installed a mock.
        return

    @functools.wraps(original)
    def system(command: str) -> int:
        status: int = original(command)
        caller = sys._getframe().f_back
        is_interrupted = status > 0 and os.waitstatus_to_exitcode(status) in _INTERRUPTED
        if is_interrupted and caller and _discards_result(caller):
            uncommitted.record_interrupted_command()
        return status

    # pickle must find the wrapper under its name, as in `Pool.map(os.system, commands)`.
    system.__module__ = "os"
    vars(os)["system"] = system


def _discards_result(caller: FrameType) -> bool:
    return unawaited.statement_name(caller.f_code, caller.f_lasti) == "system"
