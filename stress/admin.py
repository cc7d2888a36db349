"""The administrator of the storm: redrives dead letters and changes options."""

from __future__ import annotations

import contextlib
import random
import time

import mpqueue
from disk import retry_while_full
from scenario import Scenario


def run(queue: str, number: int, scenario: Scenario) -> None:
    """Work until killed."""
    choices = random.Random(number)
    q = retry_while_full(lambda: mpqueue.Queue(queue, create=False))
    while True:
        with contextlib.suppress(mpqueue.Full, mpqueue.NoSpace, mpqueue.LockTimeout):
            if scenario.uses("option_changes") and choices.random() < 0.3:
                q.set_options(**scenario.option_change(choices))
            q.dead.redrive(limit=choices.choice((1, 20, None)), timeout=0.1)
        time.sleep(choices.uniform(0, 0.05))


def redrive_all(queue: str) -> None:
    """Return every dead letter to a sealed queue, so that a last consumer can ack them all."""
    with mpqueue.Queue(queue, create=False) as q:
        q.set_options(max_attempts=None, lease_timeout=None, capacity=None, max_segments=8192)
        q.unseal()
        q.dead.redrive(timeout=None)
        q.seal()
