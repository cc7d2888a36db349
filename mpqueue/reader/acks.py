"""Read the ack window and the attempt counts, and decide which items are resolved.

The ack window is a bitmap with one bit for each recently read item. It is taken from the control
file if that file is current (valid and built since the last boot), and otherwise from the cursor
file. An item whose state is uncertain counts as unacked, which at worst causes a redelivery.
"""

import struct
from collections.abc import Mapping

from mpqueue._model import layout, mark
from mpqueue.reader.control import Control
from mpqueue.reader.files import Cursor

_TAG = (1 << 32) - 1
_ATTEMPTS_SEQ = (1 << 47) - 1
_BLOCK_SLOTS = 512


class Acks:
    """Records which sequence numbers are resolved, which means acked, skipped, lost or a gap.

    A bitmap, the ack window, covers the items from `window_start` on. An earlier item is resolved
    unless it is held. An item becomes held if the window moves past it while it is still
    unresolved. The state of a held item is stored in its frame header, in a word called the mark.

    Attributes:
        window_start: The first sequence number in the ack window.
        window_position: The position of that item's frame.
        held_items: The number of held items, or None if the count is lost.
        committed_mark_number: When the consumer resolves a held item, it writes a serial number
            into the item's mark and then commits that number. This is the last number committed. An
            item whose mark has a higher number is still held.
    """

    def __init__(self, control: Control | None, cursor: Cursor | None) -> None:
        """Load the acks from the control and cursor files. Pass None for an unusable file."""
        self.window_start = self.window_position = self.committed_mark_number = 0
        self.held_items: int | None = 0
        self._words: dict[int, int] = {}
        self._attempts: dict[int, int] = {}
        if cursor is not None:
            self._load_record(cursor._asdict())
        if control is not None:
            if control.consumer["window_start"] >= self.window_start:
                self._load_record(control.consumer)
            self._load_window(control)
        elif cursor is not None:
            self._load_bitmap(cursor)
            self._attempts = dict(cursor.attempts)
        # The control file's table of attempt counts is large, so it is parsed only on demand.
        self._unparsed = control

    def rely_on_marks(self, window_start: int, window_position: int) -> None:
        """Set the start of the ack window for a queue whose cursor file is lost.

        The frame headers alone then determine which earlier items are resolved. A header that says
        "resolved" is trusted even if the consumer may not have committed that change.
        """
        self.window_start, self.window_position = window_start, window_position
        self.held_items, self.committed_mark_number = None, layout.MASK64

    @property
    def unread_from(self) -> int:
        """A sequence number that is higher than that of every resolved or held item."""
        return max(self.window_start, (max(self._words, default=-1) + 1) << 5)

    def resolved(self, seq: int, state: int) -> bool:
        """Return whether an item was acked, skipped or lost. `state` is its header's first word."""
        if seq < self.window_start:
            return self.held_items == 0 or not mark.is_held(state, self.committed_mark_number)
        return self.passed(seq)

    def passed(self, seq: int) -> bool:
        """Return whether an item is below the ack window, or its bit in the window is set.

        Such an item is either resolved or held (unresolved, but left behind by the window).
        """
        if seq < self.window_start:
            return True
        return bool(self._words.get(seq >> 5, 0) >> (seq & 31) & 1)

    def unresolved(self, first: int, count: int) -> int:
        """Return how many of the `count` items from `first` on are unresolved.

        Items below the ack window are not counted. The running time is bounded by the size of the
        window, however large `count` is.
        """
        if count == 1:
            return 0 if self.passed(first) else 1
        start, end = max(first, self.window_start), first + count
        return max(0, end - start) - sum(map(self.passed, range(start, min(end, self.unread_from))))

    def resolved_in_window(self) -> int:
        """Return the number of resolved items in the ack window."""
        return (int.from_bytes(self.bitmap(), "little") >> self.window_start % 32).bit_count()

    def bitmap(self) -> bytes:
        """Return the ack window as a bitmap in the format of the cursor file.

        The first bit belongs to `window_start` rounded down to a multiple of 32.
        """
        indexes = range(self.window_start >> 5, max(self._words, default=-1) + 1)
        return struct.pack(f"<{len(indexes)}I", *(self._words.get(index, 0) for index in indexes))

    def attempts(self, seq: int, state: int) -> int:
        """Return an item's number of attempts. `state` is the first word of its header."""
        if (found := mark.decode(state)) is not None:
            return found.attempts
        return self.unmarked_attempts().get(seq, 0)

    def unmarked_attempts(self) -> Mapping[int, int]:
        """Return the attempt counts from the control or cursor file, by sequence number.

        If an item's frame header also has a count, that count takes precedence.
        """
        if self._unparsed is not None:
            self._load_attempts(self._unparsed)
            self._unparsed = None
        return self._attempts

    def _load_record(self, record: Mapping[str, int]) -> None:
        self.window_start, self.window_position = record["window_start"], record["window_position"]
        self.held_items = record["held_items"]
        self.committed_mark_number = record["committed_mark_number"]

    def _load_bitmap(self, cursor: Cursor) -> None:
        first = cursor.window_start >> 5
        for index, (bits,) in enumerate(struct.iter_unpack("<I", cursor.bitmap)):
            if bits:
                self._words[first + index] = bits

    def _load_window(self, control: Control) -> None:
        """Load the valid words of the ack window.

        Each word holds 32 ack bits and a tag that identifies their sequence numbers. A word is
        valid if its tag is the expected one and the bitwise complement stored after it matches.
        """
        count = int(control.values["window_items"]) // 32
        base = int(control.values["window_offset"])
        window = control.raw[base : base + count * layout.WINDOW_WORD.size]
        first = self.window_start >> 5
        for slot, (value, complement) in enumerate(struct.iter_unpack("<QQ", window)):
            if value ^ complement != layout.MASK64:
                continue
            index = first + (slot - first) % count
            if value >> 32 == index & _TAG and value & _TAG:
                self._words[index] = value & _TAG
        # An ack changes one word of the bitmap. The consumer writes the new word to the consumer
        # record first, and then to the bitmap. It may have died in between, so also apply the word
        # from the consumer record.
        last = control.consumer["word_value"]
        index = first + ((last >> 32) - first) % (1 << 32)
        if index < first + count:
            self._words[index] = self._words.get(index, 0) | (last & _TAG)

    def _load_attempts(self, control: Control) -> None:
        """Load the items' attempt counts from the control file.

        From the highest bit down, each 64-bit entry holds a flag that is not needed here, the low
        47 bits of the sequence number and a 16-bit attempt count.
        """
        count = int(control.values["window_items"])
        base = int(control.values["attempts_offset"])
        for first in range(0, count, _BLOCK_SLOTS):
            block = control.raw[base + 8 * first : base + 8 * min(first + _BLOCK_SLOTS, count)]
            # Skip a block in which all attempt counts are zero, which is the common case.
            if block[0::8] == block[1::8] == bytes(len(block) // 8):
                continue
            for slot, (value,) in enumerate(struct.iter_unpack("<Q", block), first):
                seq = self.window_start + (slot - self.window_start) % count
                if value and value >> 16 & _ATTEMPTS_SEQ == seq & _ATTEMPTS_SEQ:
                    self._attempts[seq] = value & 0xFFFF
