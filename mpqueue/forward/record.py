"""What travels to a sink: records, each with its mark, and who sends them.

The identity of an item that was moved, from the dead letters for example, or was in a queue of
which this one is a backup, is that of its first frame. It travels as the header `once-id`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import repeat
from operator import attrgetter
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

from mpqueue._sinks.offsets import Mark, Marks
from mpqueue.pipeline import ONCE_ID

if TYPE_CHECKING:
    from mpqueue._core.consumer import Item

_SEQ, _VALUE, _WHEN = map(attrgetter, ("seq", "value", "enqueued_at"))
_EXTENSION = attrgetter("_extension")
_MAKE = tuple.__new__  # what Record() does, in half of the time
_NO_HEADERS: Mapping[str, str] = MappingProxyType({})


class Record(NamedTuple):
    """One item on its way. `enqueued_at` is wall clock seconds."""

    mark: Mark
    body: bytes
    headers: Mapping[str, str]
    enqueued_at: float


class Source(NamedTuple):
    """The queue that sends."""

    uuid: str
    """32 hexadecimal digits."""
    name: str
    """What people call it: letters, digits, _ and -."""
    host: str
    """The machine that it is on."""
    confirmed: Mark | None
    """The last record that this sink is known to have had; None when nothing is known."""
    line: str = ""
    """The uuid of the first queue of a line of backups: the same in all of them."""
    receipt: int = 0
    """The sink's attribute `receipt` as it was for `confirmed`; 0 when there is none, -1 when that
    record was found to be lost."""
    renamed: bool = False
    """It had another name so far: what was sent under that one is not to count."""


class Records:
    """Makes records of items, quickly where they have neither headers nor an earlier life."""

    def __init__(self, marks: Marks) -> None:
        """marks: of a queue whose values are bytes."""
        self._marks = marks

    def of(self, items: Sequence[Item[Any]]) -> list[Record]:
        """The records of reserved items, which are in the order of their seqs.

        Raises CodecError, OSError.
        """
        marks = self._marks
        first, last = marks.of(items[0])[0], marks.of(items[-1])[0]
        if first == last >= marks.born and not any(map(_EXTENSION, items)):
            keys = zip(repeat(first), map(_SEQ, items))  # no bytecode for each item
            fields = zip(keys, map(_VALUE, items), repeat(_NO_HEADERS), map(_WHEN, items))
            return list(map(_MAKE, repeat(Record), fields))
        made = []
        for item in items:
            mark = (first, item.seq) if first == last else marks.of(item)
            plain = mark[0] >= marks.born and not item._extension
            headers = _NO_HEADERS if plain else self._headers_of(item)
            made.append(Record(mark, item.value, headers, item.enqueued_at))
        return made

    def _headers_of(self, item: Item[Any]) -> Mapping[str, str]:
        return item.headers if self._marks.is_own(item) else {ONCE_ID: item.id, **item.headers}
