"""Encode and decode marks, mirroring `native/log/mark.c`.

A mark is the state word of a frame when it records whether the item is held or settled. The frame's
checksums do not cover it, so it has four check bits. If they do not match, only its code is used.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from mpqueue._model import layout

PAYLOAD_SHIFT: Final = 12
ATTEMPTS_BITS: Final = 16

CODE_OF_BYTE: Final = tuple(
    next((code for code in layout.MARKS if (byte ^ code).bit_count() <= 1), 0)
    for byte in range(256)
)
"""The mark code for each byte value, correcting one flipped bit, or 0 if there is none."""


class Mark(NamedTuple):
    """A decoded mark. `due` is Unix time in nanoseconds. A field that does not apply is 0."""

    attempts: int = 0
    due: int = 0
    number: int = 0


def _check_bits(payload: int) -> int:
    for shift in (32, 16, 8, 4):
        payload ^= payload >> shift
    return payload & 0xF


def held(attempts: int) -> int:
    """Return the mark of a held item without a due time, whose last attempt is not confirmed."""
    return attempts << PAYLOAD_SHIFT | _check_bits(attempts) << 8 | layout.MARK_HELD


def decode(state: int) -> Mark | None:
    """Return the mark in a frame's state word, or None if the frame has no mark."""
    code = CODE_OF_BYTE[state & 0xFF]
    if not code:
        return None
    payload = state >> PAYLOAD_SHIFT
    if code == layout.MARK_DELAYED or state >> 8 & 0xF != _check_bits(payload):
        return Mark()
    if code == layout.MARK_SETTLED:
        return Mark(number=payload)
    units = payload >> ATTEMPTS_BITS
    return Mark(payload & 0xFFFF, units << layout.MARK_DUE_SHIFT if units > 1 else 0)


def is_held(state: int, settled_marks: int) -> bool:
    """Return whether an item below the window start is held, given the committed mark number."""
    code = CODE_OF_BYTE[state & 0xFF]
    if code != layout.MARK_SETTLED:
        return code != 0
    return (decode(state) or Mark()).number > settled_marks


def hole_bytes(state: int) -> int:
    """Return the size of the hole that a frame with this state word begins, or 0."""
    units = state >> PAYLOAD_SHIFT
    valid = state & 0xFFF == _check_bits(units) << 8 | layout.HOLE
    return units * layout.FRAME_ALIGN if valid else 0
