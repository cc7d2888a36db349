"""Read a queue's shared memory to find the current owner of the header lock."""

import mmap
import struct
from pathlib import Path

from mpqueue._model import layout

_OWNER = layout.CONTROL.offset("owner")
_TAKEOVERS = layout.CONTROL.offset("takeovers")
_OLDEST = layout.CONTROL.offset("oldest_generation")
_RECORD_SELECT = layout.CONTROL.offset("consumer_select")
_HELD_ITEMS = layout.CONTROL.offset("consumer_record") + layout.CONSUMER_RECORD.offset("held_items")
_MEMBERS = layout.CONTROL.offset("members_offset")
_MAX_MEMBERS = layout.CONTROL.offset("max_members")
_WORD = struct.Struct("<Q")


class Control:
    """A read-only mapping of the control file. It becomes stale after a simulated reboot."""

    def __init__(self, queue: Path) -> None:
        self._queue = queue
        try:
            with open(queue / "control", "rb") as file:
                self._map = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        except FileNotFoundError:
            # On a full disk, recovery deletes the file to use its space. Until recovery has
            # finished, the queue has no members and no lock owner, so zeros describe it.
            self._map = mmap.mmap(-1, layout.CONTROL.size)

    def close(self) -> None:
        """Unmap the file."""
        self._map.close()

    def _word(self, offset: int) -> int:
        return int(_WORD.unpack_from(self._map, offset)[0])

    @property
    def takeovers(self) -> int:
        """The number of lock takeovers from dead owners since the file was created."""
        return self._word(_TAKEOVERS)

    def _generations(self) -> list[int]:
        return [int(path.name[-12:]) for path in self._queue.glob("segment-*")]

    @property
    def in_ring(self) -> int:
        """The number of segment files in the ring, which `max_segments` limits."""
        oldest = self._word(_OLDEST)
        return sum(generation >= oldest for generation in self._generations())

    @property
    def detached(self) -> int:
        """The number of segment files below the ring, but at most one for each held item."""
        oldest, record = self._word(_OLDEST), self._word(_RECORD_SELECT) % 2
        files = sum(generation < oldest for generation in self._generations())
        return min(files, self._word(_HELD_ITEMS + record * layout.CONSUMER_RECORD.size))

    def incarnations(self) -> dict[int, int]:
        """Return the pid of each member, keyed by incarnation."""
        found = {}
        start = self._word(_MEMBERS)
        (count,) = struct.unpack_from("<I", self._map, _MAX_MEMBERS)
        for offset in range(start, start + count * layout.MEMBER.size, layout.MEMBER.size):
            incarnation, pid = struct.unpack_from("<2Q", self._map, offset)
            if incarnation:
                found[incarnation] = pid
        return found

    def owner(self) -> int:
        """Return the incarnation that holds the header lock, or 0 if the lock is free."""
        return self._word(_OWNER) >> 1
