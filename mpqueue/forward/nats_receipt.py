"""The receipt of the NATS sink. See `mpqueue.forward.nats` for the purpose of each field."""

from __future__ import annotations

from typing import NamedTuple

from mpqueue import _native

REMOVED_MODULUS = (1 << 23) - 15
"""A prime, because the number of messages in a lost file is often a power of two."""

_CREATED_BITS, _SERVER_BITS = 32, 24
_WIDTHS = (47, 1, _CREATED_BITS, _SERVER_BITS, 1, REMOVED_MODULUS.bit_length())


class Receipt(NamedTuple):
    """The fields of a receipt, starting at its lowest bit. A hash of 0 is not checked."""

    seq: int
    """The highest stream sequence number on which the confirmation depends."""
    reordered: int
    """Whether the message at `seq` filled a gap, and so is not the confirmed message itself."""
    created: int
    """A hash of the stream's creation time."""
    server: int = 0
    """A hash of the server's id, or of the stream's leader in a cluster."""
    repairing: int = False
    """Whether the subject has later messages that follow a gap."""
    removed: int = 0
    """The number of messages that the stream has ever removed, modulo REMOVED_MODULUS."""

    def pack(self) -> int:
        """Return the receipt as one integer."""
        return sum(value << sum(_WIDTHS[:number]) for number, value in enumerate(self))

    @classmethod
    def unpack(cls, receipt: int) -> Receipt:
        """Return the fields of a receipt or of its bitwise complement."""
        rest, fields = max(receipt, ~receipt), []
        for width in _WIDTHS:
            rest, value = divmod(rest, 1 << width)
            fields.append(value)
        return cls(*fields)


def hash_created(text: str) -> int:
    """Return a nonzero value for `Receipt.created`."""
    return _native.xxh64(text.encode()) >> 64 - _CREATED_BITS or 1


def hash_server(text: str) -> int:
    """Return a nonzero value for `Receipt.server`."""
    return _native.xxh64(text.encode()) >> 64 - _SERVER_BITS or 1
