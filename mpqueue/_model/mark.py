"""Encode and decode marks, mirroring `native/log/mark.c`.

The first 8 bytes of a frame are its state word. The consumer can overwrite them with a mark, which
records that the item is held (still unfinished although the consumer has moved on) or resolved. A
held item's mark also stores its attempts and the due time of its retry.

The frame's checksums do not cover the mark, so the mark has four check bits of its own. If those do
not match, only the type code in the mark's lowest byte is used.
"""

from typing import Final, NamedTuple

from mpqueue._model import layout

PAYLOAD_SHIFT: Final = 12
ATTEMPTS_BITS: Final = 16

CODE_OF_BYTE: Final = tuple(
    next((code for code in layout.MARKS if (byte ^ code).bit_count() <= 1), 0)
    for byte in range(256)
)
"""Maps the lowest byte of a state word to one of `layout.MARKS`, or to 0 if the word is no mark.

A byte that differs from a code in only one bit maps to that code.
"""


class Mark(NamedTuple):
    """The fields of a mark, decoded from the first 8 bytes of a held or resolved item's frame.

    `attempts` counts toward `max_attempts`, and `due` is the time of the retry as Unix time in
    nanoseconds. `number` is the serial number of a "resolved" mark. A field that does not apply is
    0.
    """

    attempts: int = 0
    due: int = 0
    number: int = 0


def _check_bits(payload: int) -> int:
    for shift in (32, 16, 8, 4):
        payload ^= payload >> shift
    return payload & 0xF


def held(attempts: int) -> int:
    """Return the state word for a held item with the given number of attempts.

    The due time in the result is 0, so the item has no retry delay. A due time of 0 also means that
    the item's last failure is not known to be its own fault, as after a crash with several items in
    flight.
    """
    return attempts << PAYLOAD_SHIFT | _check_bits(attempts) << 8 | layout.MARK_HELD


def decode(state: int) -> Mark | None:
    """Return the mark in a frame's state word, or None if the frame has no mark.

    All fields of the result are 0 if the mark only says that the item is delayed, or if its check
    bits do not match.
    """
    code = CODE_OF_BYTE[state & 0xFF]
    if not code:
        return None
    payload = state >> PAYLOAD_SHIFT
    if code == layout.MARK_DELAYED or state >> 8 & 0xF != _check_bits(payload):
        return Mark()
    if code == layout.MARK_RESOLVED:
        return Mark(number=payload)
    units = payload >> ATTEMPTS_BITS  # The due time. The values 0 and 1 both mean "no delay".
    return Mark(payload & 0xFFFF, units << layout.MARK_DUE_SHIFT if units > 1 else 0)


def is_held(state: int, committed_mark_number: int) -> bool:
    """Return whether an item that the consumer has moved past is still unresolved.

    `state` is the state word of the item's frame. The result is false if the frame has no mark, and
    true if it has any mark other than "resolved".

    The consumer resolves a held item in two steps: it writes a "resolved" mark with a serial
    number, and then commits that number. An item with such a mark is therefore still held if the
    mark's number is above `committed_mark_number`.
    """
    code = CODE_OF_BYTE[state & 0xFF]
    if code != layout.MARK_RESOLVED:
        return code != 0
    return (decode(state) or Mark()).number > committed_mark_number


def hole_bytes(state: int) -> int:
    """Return the size in bytes of the hole that a state word describes, or 0 if it describes none.

    A hole is a series of resolved frames whose disk blocks were freed. The state word of its first
    frame stores its size.
    """
    units = state >> PAYLOAD_SHIFT
    valid = state & 0xFFF == _check_bits(units) << 8 | layout.HOLE
    return units * layout.FRAME_ALIGN if valid else 0
