"""Track the subprocesses of jobs, and wait for those that a job has abandoned.

When a worker crashes or times out, the supervisor kills its subprocesses too. If a job were
acked while its subprocess was running, the failure of a later job could thus destroy its work.
"""

import os
import resource
import subprocess
import time
from typing import Any

from mpqueue._pool import completion, job
from mpqueue._util import log

discarded: list[subprocess.Popen[Any]] = vars(subprocess)["_active"]
"""The processes that were still running when the application dropped their `Popen` object.

The standard library keeps this list so that it can reap them later.
"""
# The RUSAGE_CHILDREN totals at the last forget_ended(). They change when a subprocess is reaped.
_earlier_usage: object = None


def wait_for_discarded(earlier: list[subprocess.Popen[Any]]) -> None:
    """Wait for the subprocesses whose `Popen` objects the job dropped while they were running.

    Log a warning for each one that outlasts `completion.wait_limit()`. A process is ignored if it
    has left the worker's session, or if its stdin or stdout pipe is still open.

    `earlier` is a copy of the list `discarded` from before the job. Its processes are ignored too.
    """
    seconds = completion.wait_limit()
    deadline = time.monotonic() + seconds
    for process in discarded[:]:
        if process in earlier or not _belongs_to_job(process):
            continue
        try:
            process.wait(deadline - time.monotonic())
        except subprocess.TimeoutExpired:
            # Only warn, and do not fail the job. The process may be a server that the handler
            # starts on first use, or an earlier job's process whose Popen object has only now been
            # freed.
            log.warn(
                "subprocess %d was still running %.3g seconds after job %s returned, "
                "so its work will be lost if this worker crashes or times out. Wait for it with "
                "subprocess.run(), or pass start_new_session=True if it is not part of a job",
                process.pid,
                seconds,
                job.current_job().id,
            )


def _belongs_to_job(process: subprocess.Popen[Any]) -> bool:
    # Do not wait for a process whose stdin or stdout pipe is still open. The application may have
    # kept that pipe for later jobs, as in `out = Popen(...).stdin`.
    if any(pipe and not pipe.closed for pipe in (process.stdin, process.stdout)):
        return False
    try:
        return os.getsid(process.pid) == os.getsid(0)
    except ProcessLookupError:
        return False


def forget_ended() -> None:
    """Make were_used() ignore the subprocesses that have ended so far."""
    global _earlier_usage
    _earlier_usage = resource.getrusage(resource.RUSAGE_CHILDREN)


def were_used() -> bool:
    """Return whether this process has a subprocess, or has waited for one since forget_ended().

    The worker's signal handler calls this to find out whether the same signal may have stopped a
    subprocess. A subprocess that has already ended counts too, because Python runs signal handlers
    with a delay. By then, the signal may have ended the subprocess, and the job may have collected
    its exit status.
    """
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return resource.getrusage(resource.RUSAGE_CHILDREN) != _earlier_usage
    return True
