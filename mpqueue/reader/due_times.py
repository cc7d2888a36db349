"""Read the due times of many frames at once.

A loop in Python needs seconds for a million frames, which is too slow for monitoring. This module
instead treats every aligned offset of a chunk as a possible frame and selects the real ones with
array operations. A header's checksum depends on its offset, so other data is not mistaken for a
frame.
"""

from collections.abc import Iterator
from typing import Any

import numpy
from numpy import uint64
from numpy.typing import NDArray

from mpqueue._model import layout, mark
from mpqueue.reader.acks import Acks
from mpqueue.reader.frame import Source
from mpqueue.reader.segment import SegmentFile

Array = NDArray[Any]

_CODES = numpy.array(layout.CODE_OF_BYTE)
_IS_STATE = _CODES > layout.FREE
_MARKS = numpy.array(mark.CODE_OF_BYTE)
# The five primes of the XXH64 specification.
_P1, _P2, _P3 = map(uint64, (layout.SEED_GENERATION, layout.SEED_OFFSET, layout.SEED_SEQ))
_P4, _P5 = uint64(0x85EBCA77C2B2AE63), uint64(0x27D4EB2F165667C5)


def due_times(
    source: Source, segment: SegmentFile, offset: int, limit: int
) -> Iterator[tuple[Array, Array]]:
    """Yield the due times and put times of the unresolved items that start in [offset, limit).

    Each result is a pair of arrays for one chunk of the file. Times are Unix time in nanoseconds.
    The due time of an item without a delay is 0.
    """
    while offset < limit:
        data = segment.read(offset, segment.CHUNK)
        words = numpy.frombuffer(data, "<u8", len(data) // 8)
        seed = layout.header_seed(source.meta.hash_seed, segment.generation, offset)
        at = _find_headers(words, seed, limit - offset)
        sizes = words[at + 2].astype(numpy.int64)
        body = at * 8 + layout.FRAME_HEADER + (sizes >> 32 & 0xFFFF)
        ends = numpy.maximum.accumulate((body + (sizes & 0xFFFFFFFF) + 31) & ~31)
        # If this chunk ends inside a frame's metadata, leave that frame for the next chunk. Also
        # ignore a header that lies inside an earlier frame. When one padding frame replaces several
        # discarded frames, their old headers remain inside it and still pass their checksums.
        usable = numpy.logical_and.accumulate(body <= len(data))
        usable[1:] &= at[1:] * 8 >= ends[:-1]
        if not usable.any():
            offset += segment.CHUNK // 2
            continue
        offset += int(ends[usable][-1])
        at = at[usable]
        at = at[_is_unresolved(source.acks, words[at], words[at + 1], words[at + 2] >> 48)]
        yield _due(words, at), words[at + 3]


def _find_headers(words: Array, seed: int, limit: int) -> Array:
    """Return the index in `words` of each valid header that starts before byte `limit`.

    `words` is a chunk of a segment as 64-bit integers. `seed` is the checksum seed for a header at
    the start of the chunk.
    """
    count = max(0, min((len(words) - 2) // 4, (limit + 31) // 32))
    at = numpy.flatnonzero(_IS_STATE[words.view(numpy.uint8)[: count * 32 : 32]]) * 4
    digest = (at * 8).astype(uint64) * _P2 + uint64(seed) + _P5 + uint64(24)
    for word in (1, 2, 3):  # XXH64 of the 24 bytes that follow the state word.
        digest = _rotate(digest ^ _rotate(words[at + word] * _P2, 31) * _P1, 27) * _P1 + _P4
    digest = (digest ^ digest >> 33) * _P2
    digest = (digest ^ digest >> 29) * _P3
    valid: Array = at[digest ^ digest >> 32 == words[at + 4]]
    return valid


def _rotate(values: Array, bits: int) -> Array:
    return values << bits | values >> 64 - bits


def _payloads(states: Array, code: int) -> Array:
    """Extract the data bits from each state word in `states` that is a valid mark of type `code`.

    `code` is one of the `layout.MARK_*` constants. The result is an array like `states`, with 0 for
    every other state word. See `_model.mark` for the encoding.
    """
    parity = states >> 8
    for shift in (32, 16, 8, 4):
        parity ^= parity >> shift
    valid = (_MARKS[states.astype(numpy.uint8)] == code) & (parity & 0xF == 0)
    payloads: Array = (states >> mark.PAYLOAD_SHIFT) * valid
    return payloads


def _is_unresolved(acks: Acks, states: Array, seqs: Array, flags: Array) -> Array:
    """Return a boolean array that is true for each frame that holds an unresolved item.

    A frame that its producer is still writing counts as unresolved. If that put has a delay, the
    frame is left out, because its due time may not have been written yet.
    """
    low = states.astype(numpy.uint8)
    marks, codes = _MARKS[low], _CODES[low]
    held = (marks != 0) & (marks != layout.MARK_RESOLVED)
    held |= _payloads(states, layout.MARK_RESOLVED) > acks.committed_mark_number
    bits = numpy.unpackbits(numpy.frombuffer(acks.bitmap() + b"\0", numpy.uint8), bitorder="little")
    index = numpy.minimum(seqs - uint64(acks.window_start & ~31), len(bits) - 1)
    unresolved: Array = numpy.where(seqs < acks.window_start, held, bits[index] == 0)
    unresolved &= (codes == layout.READY) | (codes == layout.CLAIMED) & (
        flags & layout.FLAG_DELAYED == 0
    )
    return unresolved


def _due(words: Array, at: Array) -> Array:
    """Return the due time of each frame whose header starts at an index in `at`, or 0 for none.

    A due time in the frame's state word takes precedence over the one in its metadata.
    """
    units = _payloads(words[at], layout.MARK_HELD) >> mark.ATTEMPTS_BITS
    due: Array = (units << layout.MARK_DUE_SHIFT) * (units > 1)
    sizes = words[at + 2]
    pending = numpy.flatnonzero((due == 0) & (sizes >> 48 & layout.FLAG_DELAYED != 0))
    entry = at[pending] + layout.FRAME_HEADER // 8
    end = entry + (sizes[pending] >> 32 & 0xFFFF).astype(numpy.int64) // 8
    # Search the metadata of the frames in `pending` for a due time. Each iteration examines the
    # next metadata entry of all those frames at once.
    while (inside := entry + 2 <= end).any():
        pending, entry, end = pending[inside], entry[inside], end[inside]
        first = words[entry]
        found = first & 0xFFFFFFFF == (8 << 16 | layout.EXT_NOT_BEFORE)
        due[pending[found]] = first[found] >> 32 | words[entry[found] + 1] << 32
        step = (4 + (first >> 16 & 0xFFFF).astype(numpy.int64) + 7) // 8
        entry = numpy.where(found | (first & 0xFFFF == 0), end, entry + step)
    return due
