"""Tell the programs that a handler runs which item its job belongs to.

Such a program must not put a delayed copy of that item with the same deduplication key, because the
queue would discard the copy. `mpqueue._core.retries` refuses the put if it knows the item.

`mpqueue exec` describes the item in an environment variable. A worker cannot change that variable
for every job, because setenv() never frees the old value. It therefore sets the variable once, to
the path of an in-memory file, and rewrites the file.
"""

from __future__ import annotations

import mmap
import os

from mpqueue._core import retries
from mpqueue._pool import job
from mpqueue._util import descriptors, linux


class JobFile:
    """Describes the running job of this worker, whose items come from the queue `uuid`."""

    def __init__(self, uuid: str) -> None:
        self._uuid = uuid
        descriptors.reserve_standard_streams()
        descriptor = linux.anonymous_file("mpqueue-job")
        try:
            os.ftruncate(descriptor, retries.JOB_FILE_SIZE)
        except OSError:  # `ulimit -f 0` forbids it. Anonymous memory still reaches forked children.
            os.close(descriptor)
            descriptor = -1
        else:
            os.environ[retries.JOB_VARIABLE] = f"/proc/{os.getpid()}/fd/{descriptor}"
        self._memory = mmap.mmap(descriptor, retries.JOB_FILE_SIZE)
        retries.running_job = lambda: self._memory[:].decode()

    def update(self) -> None:
        """Write the description of `job.running` to the file."""
        text = ""
        if job.running:
            text = retries.describe_job(self._uuid, [(job.running[2], job.running[1])])
        self._memory[:] = text.encode().ljust(retries.JOB_FILE_SIZE)
