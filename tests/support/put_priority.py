"""Simulate a put that has priority; see mpqueue/native/producer/starvation.c."""

import struct
import time

from mpqueue._model import layout


def give_priority_to_a_batch(path: str) -> None:
    """Record in the control file that a put of two items has been waiting for a long time."""
    fields = {"items": 2, "since_ns": 0, "renewed_ns": time.monotonic_ns()}
    with open(f"{path}/control", "r+b") as control:
        for name, value in fields.items():
            control.seek(layout.CONTROL.offset(f"priority_{name}"))
            control.write(struct.pack("Q", value))
