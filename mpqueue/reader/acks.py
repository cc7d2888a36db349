"""Read the ack floor, the ack window and the delivery counts.

The control file is the source if it is current. Otherwise the newest valid cursor slot is used. An
item whose state is uncertain counts as unacked, which at worst causes a redelivery.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from itertools import compress

from mpqueue._model import layout
from mpqueue.reader.control import Control
from mpqueue.reader.files import Cursor

_TAG = (1 << 32) - 1
_ATTEMPTS_SEQ = (1 << 47) - 1


class Acks:
    """The settled sequence numbers: those below `floor` and those marked in the ack window."""

    def __init__(self, control: Control | None, cursor: Cursor | None) -> None:
        """Combine both sources. Pass None for `control` if that file is not current."""
        self.floor = 0
        self.floor_position = 0
        self._words: dict[int, int] = {}
        self._delayed: set[int] = set()
        self._attempts: dict[int, int] = dict(cursor.attempts) if cursor is not None else {}
        if cursor is not None:
            self.floor = cursor.floor
            self.floor_position = cursor.floor_position
            self._load_bitmap(cursor)
        if control is not None:
            if control.consumer["floor"] >= self.floor:
                self.floor = control.consumer["floor"]
                self.floor_position = control.consumer["floor_position"]
            self._words = {}
            self._load_window(control)
        self._unparsed = control  # Parsed on demand, because the attempts table is large.

    def acked(self, seq: int) -> bool:
        """Return whether the item with this sequence number is settled."""
        if seq < self.floor:
            return True
        return bool(self._words.get(seq >> 5, 0) >> (seq & 31) & 1)

    def unsettled(self, first: int, count: int) -> int:
        """Return how many of the `count` items from `first` on are unsettled.

        The time is bounded by the size of the ack window, however large `count` is.
        """
        if count == 1:
            return 0 if self.acked(first) else 1
        start, end = max(first, self.floor), first + count
        window_end = (max(self._words, default=-1) + 1) << 5
        return max(0, end - start) - sum(map(self.acked, range(start, min(end, window_end))))

    def acked_above_floor(self) -> int:
        """Return the number of settled items above the ack floor."""
        first = self.floor >> 5
        total = 0
        for index, bits in self._words.items():
            if index == first:
                bits >>= self.floor & 31
            if index >= first:
                total += bits.bit_count()
        return total

    def bitmap(self, window: int) -> bytes:
        """Return the ack window as a cursor bitmap, starting at the word that holds the floor."""
        first = self.floor >> 5
        words = (self._words.get(first + index, 0) for index in range(window // 32))
        return struct.pack(f"<{window // 32}I", *words)

    def attempts(self, seq: int) -> int:
        """Return the number of recorded deliveries of an item."""
        return self.counted().get(seq, 0)

    def counted(self) -> Mapping[int, int]:
        """Return all recorded delivery counts by sequence number."""
        if self._unparsed is not None:
            self._load_attempts(self._unparsed)
            self._unparsed = None
        return self._attempts

    def delayed_in_place(self, seq: int) -> bool:
        """Return whether the consumer delayed the item in memory, without rewriting its frame."""
        self.counted()
        return seq in self._delayed

    def _load_bitmap(self, cursor: Cursor) -> None:
        first = cursor.floor >> 5
        for index, (bits,) in enumerate(struct.iter_unpack("<I", cursor.bitmap)):
            if bits:
                self._words[first + index] = bits

    def _load_window(self, control: Control) -> None:
        """Load the valid words of the ack window.

        Each word holds 32 ack bits and a tag that identifies their sequence numbers. A word is
        valid if its tag is the expected one and the bitwise complement stored after it matches.
        """
        count = int(control.values["ack_window"]) // 32
        base = int(control.values["window_offset"])
        window = control.raw[base : base + count * layout.WINDOW_WORD.size]
        first = self.floor >> 5
        for slot, (value, complement) in enumerate(struct.iter_unpack("<QQ", window)):
            if value ^ complement != layout.MASK64:
                continue
            index = first + (slot - first) % count
            if value >> 32 == index & _TAG and value & _TAG:
                self._words[index] = value & _TAG
        # An ack updates the consumer record before the window word. The consumer may have died
        # between the two writes, so also apply the copy of the word in the record.
        last = control.consumer["word_value"]
        index = first + ((last >> 32) - first) % (1 << 32)
        if index < first + count:
            self._words[index] = self._words.get(index, 0) | (last & _TAG)

    def _load_attempts(self, control: Control) -> None:
        """Load the attempts table.

        From the highest bit down, a word holds the delayed flag, the low 47 bits of the sequence
        number and a 16-bit delivery count.
        """
        count = int(control.values["ack_window"])
        base = int(control.values["attempts_offset"])
        raw = control.raw[base : base + 8 * count]
        table = struct.unpack(f"<{len(raw) // 8}Q", raw)
        for slot in compress(range(count), table):  # Most slots of this large table are zero.
            value = table[slot]
            seq = self.floor + (slot - self.floor) % count
            if value >> 16 & _ATTEMPTS_SEQ != seq & _ATTEMPTS_SEQ:
                continue
            if value & 0xFFFF:
                self._attempts[seq] = max(self._attempts.get(seq, 0), value & 0xFFFF)
            if value >> 63:
                self._delayed.add(seq)
