"""The `forward` file, which stores the offset of the last record that the sink confirmed.

If a sink later reports an older offset, it has lost records, for example through a failover or a
restored snapshot. The queue's acks cannot serve this purpose, because they also cover items that
were skipped, dead-lettered or consumed by another program. The file is in the queue directory so
that it is always copied together with the queue.

Invariants:
    I1. The file is written after the sink confirms records and before their items are acked.
    I2. The file is one sector that is overwritten in place, so it survives a process crash. It is
        synced every SYNC_S seconds while it changes, and when the forwarder stops.
    I3. A record's offset is saved as `State.offered` before the record is sent, so no sink has a
        higher offset in the current epoch. That write is not synced, because only a power failure
        can lose it, and the queue then starts a new epoch.

If the disk has no space for the file, the state is kept in memory until forwarding has freed some.
A crash before then can make the next forwarder refuse the sink, but cannot make it skip an item.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import time
from typing import Any, NamedTuple

from mpqueue._core.queue import Queue
from mpqueue._model.offset import Offset
from mpqueue._util import descriptors, sector_record

NAME = "forward"
SYNC_S = 1.0


class State(NamedTuple):
    """The contents of the `forward` file.

    Attributes:
        queue: The UUID of the queue's files. A backup shares it, but a recreated queue does not.
        sink: A hash of the sink's address, or "" if nothing has been forwarded.
        name: The name of the queue in the sink.
        epoch: The epoch of the last confirmed record.
        seq: The sequence number of the last confirmed record, or 0 if there is none.
        since: The sink is expected to have the records above this sequence number. Earlier records
            went elsewhere or were counted as lost.
        sent: The total number of records that sinks have confirmed.
        lost: The number of confirmed records that sinks lost and that could not be resent.
        offered_epoch: The epoch of the last record sent to any sink, whether confirmed or not.
        offered_seq: The sequence number of that record.
        offered_time: The latest `enqueued_at` of any record sent.
        receipt: The sink's own position of the last confirmed record. See `Source.receipt`.
        rejected: The last item that the sink rejected and that could not be dead-lettered, or 0.
            The acks of all earlier items that the sink accepted are durable.
    """

    queue: str
    sink: str = ""
    name: str = ""
    epoch: int = 0
    seq: int = 0
    since: int = 0
    sent: int = 0
    lost: int = 0
    offered_epoch: int = 0
    offered_seq: int = 0
    offered_time: float = 0.0
    receipt: int = 0
    rejected: int = 0

    @property
    def offered(self) -> Offset:
        """The highest offset that was ever sent from this directory."""
        return max((self.offered_epoch, self.offered_seq), (self.epoch, self.seq))

    @property
    def offset(self) -> Offset | None:
        """The offset of the last confirmed record, or None if there is none."""
        return (self.epoch, self.seq) if self.seq else None


def name_of(path: str | os.PathLike[str]) -> str:
    """Return the default name of a queue in a sink."""
    return re.sub(r"[^A-Za-z0-9_-]", "_", os.path.basename(path))[:64] or "queue"


def initial_contents(path: str | os.PathLike[str], queue: str) -> bytes:
    """Return the contents of `forward` for a backup of a queue that was never forwarded.

    The contents record the original queue's default name in a sink, so that the backup uses the
    same name even if its directory is named differently.
    """
    return sector_record.pack(State(queue, name=name_of(path))._asdict())


def read(directory: str | os.PathLike[str], queue: str) -> State | None:
    """Return the state of the queue whose files have the UUID `queue`, or None if it has none."""
    try:
        with open(os.path.join(directory, NAME), "rb") as file:
            state = sector_record.unpack(file.read(sector_record.SIZE), State)
    except OSError:
        return None
    return state if state is not None and state.queue == queue else None


class StateFile:
    """The open `forward` file. The consumer role ensures that it has only one writer."""

    def __init__(self, queue: Queue[Any]) -> None:
        """Open the file, creating it if necessary."""
        self.state = read(queue.path, queue._files_uuid) or State(queue._files_uuid)
        self._paths = os.path.join(queue.path, NAME), os.path.join(queue.path, "meta")
        self._file = descriptors.open_like(*self._paths)
        self._synced = time.monotonic()
        self._changed = False
        self._unsaved = False

    def _fileno(self) -> int:
        # Reopen the file if other code closed its descriptor, as a daemonizing process does.
        if self._file.lost:
            self._file = descriptors.open_like(*self._paths)
        return self._file.fileno()

    def save(self, state: State) -> None:
        """Write `state`, and sync it if the last sync was at least SYNC_S seconds ago."""
        try:
            os.pwrite(self._fileno(), sector_record.pack(state._asdict()), 0)
            self._unsaved = False
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise OSError(error.errno, error.strerror, self._paths[0]) from None
            self._unsaved = True
        self.state = state
        self._changed = True
        if time.monotonic() - self._synced >= SYNC_S:
            self.sync()

    def sync(self) -> None:
        """Make the saved state durable."""
        if self._changed:
            os.fdatasync(self._fileno())
            self._changed = False
        self._synced = time.monotonic()

    def close(self) -> None:
        """Sync the file, ignoring errors, and close it."""
        with contextlib.suppress(OSError):
            if self._unsaved:
                self.save(self.state)
            self.sync()
        self._file.close()
