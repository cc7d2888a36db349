"""Refuse to ack an item if Ctrl-C has killed a command that its work ran with `os.system()`.

`os.system()` ignores SIGINT and SIGQUIT while the command runs, so Python never raises
KeyboardInterrupt. The only sign of the interruption is the status that the function returns.
"""

import _signal
import functools
import os
import sys
from collections.abc import Callable
from types import BuiltinFunctionType, FrameType

from mpqueue._checks import unawaited, uncommitted

_SIGNALS = _signal.SIGINT, _signal.SIGQUIT
# If a signal kills its command, a shell may exit with 128 plus the number of the signal.
_INTERRUPTED = {code for each in _SIGNALS for code in (-each, 128 + each)}


class _System:
    """Replaces `os.system`. Like that built-in function, it does not bind to an instance."""

    def __init__(self, original: Callable[[str], int]) -> None:
        functools.update_wrapper(self, original)
        self.__module__, self._original = "os", original

    def __call__(self, command: str) -> int:
        status, caller = self._original(command), sys._getframe().f_back
        is_interrupted = status > 0 and os.waitstatus_to_exitcode(status) in _INTERRUPTED
        if is_interrupted and caller and _discards_result(caller):
            uncommitted.record_interrupted_command()
        return status

    def __reduce__(self) -> str:
        return "system"  # This allows calls such as `Pool.map(os.system, commands)`.


def watch() -> None:
    """Make `os.system()` record the interruptions that its callers ignore."""
    if isinstance(os.system, BuiltinFunctionType):  # It has not been wrapped or mocked.
        vars(os)["system"] = _System(os.system)


def _discards_result(caller: FrameType) -> bool:
    return unawaited.statement_name(caller.f_code, caller.f_lasti) == "system"
