"""The objects and options that stay the same during one run of a forwarder."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from mpqueue import _native
from mpqueue._core.forward_state import StateFile
from mpqueue._core.queue import Queue
from mpqueue._model.forwarding.messages import Problem
from mpqueue._sinks.offsets import Offsets
from mpqueue.forward.record import Record
from mpqueue.forward.sink import BaseSink, SinkRefused


def address_of(sink: BaseSink) -> str:
    """Return a hash of the sink's address, which identifies the sink in the state file."""
    destination = sink.name if sink.address is None else sink.address
    return f"{_native.xxh64(destination.encode(errors='surrogateescape')):016x}"


class Run(NamedTuple):
    """The objects, options and callbacks of one run of a `Forwarder`."""

    queue: Queue[Any]
    offsets: Offsets
    sink: BaseSink
    file: StateFile
    name: str | None
    strict: bool
    trust_backup: bool
    # Returns the value of --acked, or None once the first connection has succeeded.
    acked: Callable[[], str | None]
    # Is called with the summary of each possible loss to which the forwarder applies --acked.
    on_choice: Callable[[str], object]
    # Is called with the number of records that the sink deleted before its readers processed them.
    on_removed: Callable[[int], object]
    warn: Callable[[str], object]
    heartbeat: Callable[[], object]
    count_all: Callable[[Iterator[Record]], int]  # Counts records, and sends heartbeats meanwhile.

    def refusal(self, problem: Problem, is_question: bool = False) -> SinkRefused:
        """Return the error for `problem`. If `is_question` is true, --acked can answer it."""
        error = SinkRefused(f"{self.queue.path}: {problem.message}")
        error._problem = problem.summary if is_question else ""
        return error
