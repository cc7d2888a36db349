"""Wait for the subprocesses that a job has started and then abandoned.

When a worker crashes or times out, the supervisor kills its whole process group. If a job were
acked while its subprocess was running, the failure of a later job could thus destroy its work.
"""

from __future__ import annotations

import os
import subprocess
import time
from typing import Any

from mpqueue._pool import completion
from mpqueue.exceptions import Reject

discarded: list[subprocess.Popen[Any]] = vars(subprocess)["_active"]
"""The processes that were still running when the application dropped their `Popen` object.

The standard library keeps this list so that it can reap them later.
"""


def wait_for_discarded(earlier: list[subprocess.Popen[Any]]) -> None:
    """Wait for the running job's discarded processes, and raise Reject if one does not end in time.

    `earlier` is a copy of `discarded` from before the job.
    """
    seconds = completion.wait_limit()
    deadline = time.monotonic() + seconds
    for process in discarded[:]:
        if process in earlier or not _belongs_to_job(process):
            continue
        try:
            process.wait(deadline - time.monotonic())
        except subprocess.TimeoutExpired:
            # Do not retry the job, because that would start a second process beside this one. Do
            # not quote the command, because it can contain secrets.
            raise Reject(
                f"subprocess {process.pid} was still running {seconds:.3g} seconds after the "
                "handler returned; wait for it with subprocess.run(), or pass "
                "start_new_session=True to Popen if it is not part of the job"
            ) from None


def _belongs_to_job(process: subprocess.Popen[Any]) -> bool:
    # A process with an open pipe may be waiting for this worker, which can have kept only the pipe.
    if any(pipe and not pipe.closed for pipe in (process.stdin, process.stdout)):
        return False
    try:
        return os.getpgid(process.pid) == os.getpgrp()
    except ProcessLookupError:
        return False
