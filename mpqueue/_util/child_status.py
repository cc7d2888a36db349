"""Read the exit status of a child process without mistaking an unknown status for success.

The status is lost if SIGCHLD is ignored, or if other code has reaped the child. The methods of
`subprocess.Popen` then report the status 0.
"""

import os
from subprocess import Popen
from typing import Any

UNKNOWN = "SIGCHLD is ignored or other code reaps child processes"


def poll(process: Popen[Any]) -> int | None:
    """Return `process.poll()`, but raise ChildProcessError if the exit status is lost."""
    if process.returncode is None:
        try:
            pid, status = os.waitpid(process.pid, os.WNOHANG)
        except ChildProcessError:
            # Set an arbitrary status, so that Popen treats the process as finished. It would
            # otherwise signal or wait for this pid, which may now belong to another process.
            process.returncode = 255
            raise
        if pid:
            process.returncode = os.waitstatus_to_exitcode(status)
    return process.returncode
