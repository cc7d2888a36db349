"""Terminate a job together with the subprocesses that have left its process group.

Common programs, such as timeout(1), start a process group of their own. If they outlived a job that
has timed out, they would run at the same time as its retry. A process that starts a new session has
detached on purpose, and is left alone.
"""

from __future__ import annotations

import contextlib
import os

from mpqueue._util import linux


class ProcessTree:
    """A child's process group, and the groups of its descendants in the same session."""

    def __init__(self, group: int) -> None:
        self._group = group
        # The PID and start time of each process that was signaled. The first signal may kill a
        # process's parent, and a later search would then have no other way to find the process.
        self._known: set[tuple[int, int]] = set()

    def signal(self, number: int) -> None:
        """Send a signal to every group. This reads the status of all processes on the machine."""
        groups = {self._group}
        with contextlib.suppress(OSError):  # Signal the child even if /proc cannot be listed.
            groups = self._find_groups()
        for group in groups:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(group, number)

    def _find_groups(self) -> set[int]:
        session, own_group = os.getsid(0), os.getpgrp()
        # The group is 0 if its leader is in another PID namespace.
        candidates = {
            each
            for each in linux.processes()
            if each.session == session and each.group not in (own_group, 0)
        }
        groups, parents = {self._group}, set[int]()
        while found := {
            each
            for each in candidates
            if each.group in groups
            or each.parent in parents
            or (each.pid, each.start_time) in self._known
        }:
            candidates -= found
            groups.update(each.group for each in found)
            parents.update(each.pid for each in found)
            self._known.update((each.pid, each.start_time) for each in found)
        return groups
