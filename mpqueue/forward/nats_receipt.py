"""The receipt, which the NATS sink saves in order to detect later that the stream lost messages.

A missing message may have been lost, or it may have been removed normally by a reader or a
retention limit. The fields of the receipt help to tell these cases apart.

`seq` and `created` reveal that the stream was rolled back or recreated. In that case the stream has
not reached the sequence number `seq`, has a different message there, or has a different creation
time.

`server` is needed because a rollback leaves no trace if other publishers then refill the stream and
readers drain it. The server's id changes at every restart. If the id has changed and the confirmed
message is gone from an unreplicated stream, the operator must choose whether to resend. The field
is cleared if the message is removed while the id is unchanged, because that removal was normal.

`removed` is needed because the server stores messages in several files, so a power cut can lose
earlier messages and keep later ones. If the number of removed messages has changed and the server
may have restarted, the sink looks for a gap at every removed message (see `nats_chain`). Missing
messages that were never confirmed are resent. If confirmed messages are missing, the operator must
choose whether to resend.

`repairing` is set while the messages after a gap are being resent. The subject's newest messages
then do not show how far the repair has come, so the sink offset is taken from the receipt.

A client cannot see the restarts in a cluster, so the sink assumes one before every connection. If
the oldest messages are missing there, it assumes that readers removed them, because a failover must
not stop the forwarder.

The receipt cannot always reveal that a snapshot was restored into a running server. The server's id
stays the same, and NATS 2.9 also keeps the creation time. If readers remove the messages of a
stream, the sink therefore accepts that stream only if it receives nothing but this queue's subject.
"""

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
