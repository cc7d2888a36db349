"""Let `put` and `import` store the output of jobs in the queue that the jobs come from.

A pipeline such as `exec A | put A` has two hazards:

- A job may print its own item with a delay, in order to retry it. If the item has a deduplication
  key, the queue would discard the copy, and `exec` would ack the original.
- The output of the jobs may fill the queue before `exec` can ack any of their items.

The functions here give `exec` and `work` the information that they need to prevent both.
"""

import functools

import mpqueue
from mpqueue._core import retries
from mpqueue.cli.support import pipe_format
from mpqueue.cli.support.exit_codes import InvalidInput


def prepare(queue: mpqueue.Queue, may_retry: bool) -> None:
    """Announce that the items from stdin go into `queue`. Call this before storing any of them.

    `may_retry` says whether an item in the input can have both a deduplication key and a delay.
    """
    retries.is_piped_job = functools.partial(pipe_format.carries_job, 0)
    pipe_format.announce_destination(0, queue.uuid)
    if may_retry:
        pipe_format.request_single_jobs(0, queue.uuid)


def refusal(path: str, error: BaseException) -> InvalidInput | None:
    """Return the error to report if `error` refuses a job's copy of its own item, or else None.

    The result is an InvalidInput, so that the job uses up an attempt. Otherwise, the same job would
    stop every later run of the pipeline.
    """
    if not (isinstance(error, ValueError) and str(error).endswith(retries.ADVICE)):
        return None
    return InvalidInput(
        f"{path}: an item was not put, because it has the deduplication key of a running job and "
        "would be discarded as a duplicate. To retry the job, exit with status 75, or put the item "
        "with a different key. To have the duplicate discarded, omit the delay"
    )
