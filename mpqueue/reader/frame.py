"""The input (`Source`) and output (`Frame`) of a scan."""

from pathlib import Path
from typing import NamedTuple

from mpqueue._model import layout
from mpqueue.reader.acks import Acks
from mpqueue.reader.control import Control, Liveness
from mpqueue.reader.files import Cursor, Meta
from mpqueue.reader.loss_bounds import LossBounds
from mpqueue.reader.segment import open_segments

ITEM = "item"
GAP = "gap"
CLAIMED = "claimed"
CORRUPT = "corrupt"
LOST = "lost"
LOST_HELD = "lost held"
TORN = "torn"
PAD = "pad"
SKIPPED = "skipped"


class Frame(NamedTuple):
    """A frame found by a scan, or a range of `span` missing items that starts at `seq`.

    The frame occupies `extent` bytes starting at `offset`. Its `kind` is one of:

    - ITEM: a published item, which may be resolved. Only a deep scan verifies every body.
    - GAP: space that a producer claimed but never published.
    - CLAIMED: a frame that a live producer is still writing.
    - CORRUPT: a frame with a valid header whose body fails its checksum.
    - LOST: items whose frames cannot be found.
    - LOST_HELD: unresolved items below the ack window whose frames cannot be found. Their sequence
      numbers are unknown, so `seq` is -1.
    - TORN: items that a power cut may have left corrupt or missing because they were not known to
      be flushed, and the other items of the same batch.
    - SKIPPED: items that the scan did not check, because of `Scan.skip_below`. If they are held
      items, `seq` is -1.
    """

    kind: str
    seq: int
    span: int
    generation: int
    offset: int
    extent: int
    length: int = 0
    ext_length: int = 0
    flags: int = 0
    enqueued_at: int = 0
    state: int = 0
    epoch: int = 0
    # True if the sequence numbers of the lost items are uncertain, because Scan._shorten() has
    # reduced `span`.
    unnumbered: bool = False

    @property
    def position(self) -> int:
        """The generation and offset, combined into one number that sorts in queue order."""
        return layout.position(self.generation, self.offset)

    def unresolved(self, acks: Acks) -> int:
        """Return the number of unresolved items that this frame covers.

        For a range of several sequence numbers, items below the ack window are not counted.
        """
        if self.seq < 0:
            return self.span
        if self.span == 1:
            return 0 if acks.resolved(self.seq, self.state) else 1
        return acks.unresolved(self.seq, self.span)

    def still_unresolved(self, source: Source, after: Acks) -> int:
        """Return how many of this frame's corrupt or missing items are unresolved after the scan.

        A running consumer may have resolved some of the items during the scan. `source` is the
        queue's state before the scan, and `after` has the acks after it.

        For held items (unresolved items below the ack window), the acks show only how many were
        resolved during the scan, and not which ones. This method assumes that they were all among
        this frame's items, so the result can be too low. For example, if this frame stands for 3
        missing held items and any 2 held items were resolved, the result is 1.
        """
        before = source.acks
        if self.kind in (ITEM, CORRUPT) and self.seq < after.window_start:
            for segment in open_segments(source.directory, [self.generation], source.meta):
                state = int.from_bytes(segment.read(self.offset, 8), "little")
                return self._replace(state=state).unresolved(after)
        if self.kind == LOST_HELD or self.seq + self.span <= before.window_start:
            committed = max(0, after.committed_mark_number - before.committed_mark_number)
            return max(0, self.unresolved(before) - committed)
        return after.unresolved(self.seq, self.span)


class Source(NamedTuple):
    """The inputs of a scan: a queue's directory, and its parsed meta, cursor and control files.

    `control` is None if the control file is not current: it is missing, invalid, copied or left
    over from an earlier boot.
    """

    directory: Path
    meta: Meta
    cursor: Cursor | None
    control: Control | None
    liveness: Liveness
    acks: Acks
    loss_bounds: LossBounds
    recorded: int = 0  # The highest flushed position in any segment's header. The scan sets it.

    def durable_position(self) -> int:
        """Return the durable watermark: the position up to which data is known to be flushed."""
        if self.control is not None:
            return int(self.control.values["durable_position"])
        return max(self.cursor.durable_position if self.cursor is not None else 0, self.recorded)

    def torn(self, position: int) -> bool:
        """Return whether a power cut before a flush can explain bad data at `position`.

        If the control file is valid and was built since the last boot, recovery has already removed
        any torn writes, so the result is false.
        """
        if self.control is not None:
            return False
        return position >= max(self.durable_position(), self.loss_bounds.position)
