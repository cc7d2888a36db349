"""Tell the programs that a handler runs which item its job belongs to.

Such a program must not put a delayed copy of that item with the same deduplication key, because the
queue would discard the copy. `mpqueue._core.retries` refuses the put if it knows the item.

`mpqueue exec` describes the item in an environment variable. A worker cannot change that variable
for every job, because setenv() never frees the old value. It therefore sets the variable once, to
the path of an in-memory file, and rewrites the file.
"""

import mmap
import os

from mpqueue._core import retries
from mpqueue._pool import job
from mpqueue._util import descriptors, linux


class JobFile:
    """An in-memory file that identifies the item that this worker is processing.

    `uuid` is the UUID of the queue that the worker's items come from.
    """

    def __init__(self, uuid: str) -> None:
        self._uuid = uuid
        descriptors.reserve_standard_streams()
        descriptor = linux.anonymous_file("mpqueue-job")
        try:
            os.ftruncate(descriptor, retries.JOB_FILE_SIZE)
        except OSError:
            # `ulimit -f 0` forbids resizing the file. Use anonymous shared memory instead, which
            # forked children can still read.
            os.close(descriptor)
            descriptor = -1
        else:
            os.environ[retries.JOB_VARIABLE] = linux.shared_descriptor_link(descriptor)
        self._memory = mmap.mmap(descriptor, retries.JOB_FILE_SIZE)
        retries.running_job = lambda: self._memory[:].decode()

    def update(self) -> None:
        """Store the queue's UUID and the running job's sequence numbers, or blanks if idle."""
        text = ""
        if job.running:
            text = retries.describe_job(self._uuid, [(job.running[2], job.running[1])])
        self._memory[:] = text.encode().ljust(retries.JOB_FILE_SIZE)
