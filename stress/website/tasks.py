"""The task of the storm, which records each of its runs. See pool_oracle.py for the format."""

import ctypes
import functools
import os
import subprocess
import time

from django.conf import settings
from django.tasks import TaskContext, task

from ledger import Ledger


@functools.cache
def ledger() -> Ledger:
    """Return this worker's ledger. This is also the initializer, so every worker has one."""
    name = f"worker-{os.environ['POOL_STORM_SUPERVISOR']}-{os.getpid()}"
    return Ledger(settings.DIRECTORY / "ledgers" / name)


@task(takes_context=True)
def work(context: TaskContext, number: int, kind: str) -> None:
    ledger().write(f"s {time.monotonic_ns()} {number} {context.attempt}\n")
    if kind == "segfault":
        ctypes.string_at(0)
    elif kind == "hang":
        subprocess.run(["sleep", "3600"])
    elif kind == "slow" and context.attempt == 1:
        # This outlasts a batch. Retries are fast, so that kills rarely hit one job many times.
        time.sleep(0.1)
    elif kind == "short":
        time.sleep(0.001)
    ledger().write("e\n")
