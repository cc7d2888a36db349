"""Distinguish this process from the ancestors whose objects it has inherited through fork().

The process ID is not enough. If a program opens a queue and then daemonizes, the original process
exits, and the kernel can eventually give its ID to one of the daemon's children.
"""

import os

from mpqueue._native import getpid

_PID_LIMIT = 1 << 32
_last_pid = getpid()
_keys = {_last_pid: _last_pid}  # The latest key for the ID of this process and of each ancestor.


def process_key() -> int:
    """Return a number that no ancestor had. It is the process ID unless that ID was reused."""
    return _keys.get(pid := getpid(), pid)


def _after_fork() -> None:
    global _last_pid
    # A program that embeds Python may run the fork hooks more than once in a process.
    if (pid := getpid()) != _last_pid:
        _keys[pid] = _keys[pid] + _PID_LIMIT if pid in _keys else pid
        _last_pid = pid


os.register_at_fork(after_in_child=_after_fork)
