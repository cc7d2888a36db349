"""The result of comparing a sink with the ledger. See `mpqueue.forward.reconcile`."""

from __future__ import annotations

from typing import NamedTuple

from mpqueue._model.forward_file import State
from mpqueue._model.ledger import Bases, Position, end_of, position_of
from mpqueue._model.offset import Offset


class Probe(NamedTuple):
    """What a connection has found out about a sink."""

    state: State
    bases: Bases
    """The bases, without the records that the sink has lost."""
    last: Offset | None
    """The offset of the sink's last record under this queue's UUID."""
    gaps: list[tuple[Position, Position]]
    """The ranges (after, until] of the records that the sink has lost from the bases."""
    unrecorded: Position
    """The position up to which acked items must be resent although the ledger lacks them."""
    restored: bool
    """Whether the queue was just restored from a backup, and relies on the original's records."""

    @property
    def position(self) -> Position:
        """The position after which sending resumes."""
        return position_of(self.last) or end_of(self.bases)

    @property
    def overtaken(self) -> list[tuple[Position, Position]]:
        """The ranges of lost records that cannot be resent, because the sink has later records."""
        end = self.position
        return [(after, min(until, end)) for after, until in self.gaps if after < end]
