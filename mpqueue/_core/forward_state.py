"""The last record that the sink has confirmed, kept in the file `forward` of the queue's directory.

The queue's own floor cannot stand for it: that also passes what was skipped, consumed by others or
moved to the dead letters. With this mark a sink whose last record is an older one is known to have
lost some, however it came to that: a restored snapshot, a failover, a power cut before its flush.

I1  It is written after the sink has confirmed and before the items are acked. So a record that the
    queue no longer hands out is covered by it.
I2  It is one sector, written in place. It outlives the death of the process at once; the disk has
    it at most `SYNC_S` seconds later, and when the forwarder ends.
I3  What is offered to a sink is noted before it is sent, so no sink has more of the current epoch
    from this directory. That needs no sync: after a power cut the epoch is another.

It lies with the queue because a copy of the one without the other would raise false alarms.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from typing import TYPE_CHECKING, Any, NamedTuple

from mpqueue._model.mark import Mark
from mpqueue._util import descriptors, sector_record

if TYPE_CHECKING:
    from mpqueue._core.queue import Queue

NAME = "forward"
SYNC_S = 1.0


class State(NamedTuple):
    """What the file says."""

    queue: str
    """uuid of its files: what one that was destroyed has left means nothing, and a backup goes on
    where its original was."""
    sink: str = ""
    """Hash of where it forwards to. "" = nowhere so far."""
    name: str = ""
    """What the queue is called there."""
    epoch: int = 0
    seq: int = 0
    """With `epoch`, the mark of the last record that the sink has confirmed; 0 = there is none."""
    since: int = 0
    """Records above this seq are to be in the sink; those below went elsewhere, or are booked as
    lost."""
    sent: int = 0
    """Records that sinks have confirmed, in the life of the queue."""
    lost: int = 0
    """Records that sinks have lost after that, and that could not be sent again."""
    offered_epoch: int = 0
    offered_seq: int = 0
    """With `offered_epoch`, the highest mark that any sink was given, whatever it answered."""
    offered_time: float = 0.0
    """The latest `enqueued_at` of all that they were given."""
    receipt: int = 0
    """Where the sink has put the confirmed record: see `Source.receipt`."""

    @property
    def offered(self) -> Mark:
        """No record above it has left this directory."""
        return max((self.offered_epoch, self.offered_seq), (self.epoch, self.seq))

    @property
    def mark(self) -> Mark | None:
        """The last record that the sink has confirmed."""
        return (self.epoch, self.seq) if self.seq else None


def name_of(path: str | os.PathLike[str]) -> str:
    """What a queue is called in a sink, if nobody says otherwise."""
    return re.sub(r"[^A-Za-z0-9_-]", "_", os.path.basename(path))[:64] or "queue"


def first(path: str | os.PathLike[str], queue: str) -> bytes:
    """The file of a backup whose original was never forwarded: it will be called the same."""
    return sector_record.pack(State(queue, name=name_of(path))._asdict())


def read(directory: str | os.PathLike[str], queue: str) -> State | None:
    """What is known of the queue whose files have this uuid; None when it was never forwarded."""
    state = _read(directory)
    return state if state is not None and state.queue == queue else None


def _read(directory: str | os.PathLike[str]) -> State | None:
    try:
        with open(os.path.join(directory, NAME), "rb") as file:
            values = sector_record.unpack(file.read(sector_record.SIZE))
        return State(**values) if values is not None else None
    except (OSError, TypeError):
        return None


class Confirmed:
    """The file, open for the one that forwards: the consumer role keeps others out."""

    def __init__(self, queue: Queue[Any]) -> None:
        """Open it, make it if needed. Raises OSError."""
        self.state = read(queue.path, queue._files_uuid) or State(queue._files_uuid)
        self._file = descriptors.open_like(
            os.path.join(queue.path, NAME), os.path.join(queue.path, "meta")
        )
        self._synced = time.monotonic()
        self._changed = False

    def save(self, state: State) -> None:
        """Remember it from now on. Raises OSError."""
        os.pwrite(self._file.fileno(), sector_record.pack(state._asdict()), 0)
        self.state = state
        self._changed = True
        if time.monotonic() - self._synced >= SYNC_S:
            self.sync()

    def sync(self) -> None:
        """It is on the disk when this returns. Raises OSError."""
        if self._changed:
            os.fdatasync(self._file.fileno())
            self._changed = False
        self._synced = time.monotonic()

    def close(self) -> None:
        """Syncs, as far as that is possible, and lets go of the file."""
        with contextlib.suppress(OSError):
            self.sync()
        self._file.close()
