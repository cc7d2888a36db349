"""The job counts and exit status of one run of a supervisor."""

from dataclasses import dataclass

from mpqueue._pool import CORRUPT, DEAD_LETTERS, IO_ERROR, UNDECODABLE
from mpqueue._util.plural import count


@dataclass
class Summary:
    """The counts of one run of a `WorkerPool`. `str()` formats them as one line.

    Attributes:
        done: The number of jobs that succeeded and were acked.
        failed: The number of attempts that raised an exception, crashed or timed out.
        dead_lettered: The number of items that were moved to the dead-letter queue. If the pool
            consumes a dead-letter queue, it is the number of items that failed and stayed there.
        undecodable: The number of items that could not be decoded. They were dead-lettered.
        corrupt: The number of times that corrupt data was skipped.
        signal: The number of the signal that ended the run, or 0.
        unclean_exits: The number of workers that may have lost output of acked jobs when they
            ended, for example because an `atexit` function failed or a subprocess was killed.
    """

    __module__ = "mpqueue"

    done: int = 0
    failed: int = 0
    dead_lettered: int = 0
    undecodable: int = 0
    corrupt: int = 0
    signal: int = 0
    unclean_exits: int = 0

    @property
    def exit_code(self) -> int:
        """The status with which `mpqueue work` would exit.

        It is 0 unless the run had an unclean worker exit, a termination signal, corruption, an
        undecodable item or a dead letter. The first of these that applies determines the status. A
        failed attempt does not affect it.
        """
        if self.unclean_exits:
            return IO_ERROR
        if self.signal:
            return 128 + self.signal
        if self.corrupt:
            return CORRUPT
        if self.undecodable:
            return UNDECODABLE
        return DEAD_LETTERS if self.dead_lettered else 0

    def __str__(self) -> str:
        text = (
            f"{self.done} done, {count(self.failed, 'failed attempt')}, "
            f"{count(self.dead_lettered, 'dead letter')}"
        )
        if self.dead_lettered > self.failed:
            text += " (run `mpqueue dead list` to see the reasons)"
        if self.unclean_exits:
            text += f", {count(self.unclean_exits, 'unclean worker exit')}"
        return text
