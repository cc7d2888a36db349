"""The administrator of the storm: redrives dead letters and changes options."""

import contextlib
import random
import time

import mpqueue
from encoding import open_queue
from scenario import Scenario


def run(queue: str, number: int, scenario: Scenario) -> None:
    """Work until killed."""
    choices = random.Random(number)
    q = open_queue(queue, scenario)
    while True:
        with contextlib.suppress(mpqueue.Full, mpqueue.NoSpace, mpqueue.LockTimeout):
            if scenario.uses("option_changes") and choices.random() < 0.3:
                q.set_options(**scenario.option_change(choices))
            q.dead.redrive(limit=choices.choice((1, 20, None)), timeout=0.1)
        time.sleep(choices.uniform(0, 0.05))


def redrive_all(queue: str, scenario: Scenario) -> None:
    """Return every dead letter to a sealed queue, so that a last consumer can ack them all."""
    with open_queue(queue, scenario) as q:
        q.set_options(max_attempts=None, lease_timeout=None, capacity=None, max_segments=8192)
        q.unseal()
        q.dead.redrive(timeout=None)
        q.seal()
