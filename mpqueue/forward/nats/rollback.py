"""Detect that a newer backup was restored after an older one.

A restore normally lowers the stream's last sequence number below that of the confirmed message. The
second of two restores can raise it instead, so that the lost messages appear to have been consumed:

1. The stream has reached message 310, and a backup from message 10 is restored.
2. The forwarder sends the messages 11 to 20.
3. A backup from message 310 is restored, which discards those messages.

The sink therefore remembers 310 as the stream's *peak*. Until the confirmed message has passed the
peak, any growth that no confirmation explains counts as a sign of a loss. An interrupted write
causes such growth too, so the operator must decide. This applies only to a stream that no other
publisher writes. For a shared stream, see `nats.marker` and `Evidence.may_be_rebuilt`.
"""

from collections.abc import Sequence
from typing import Any

from mpqueue.forward.nats.receipt import Receipt

type Peak = Sequence[int]
"""A stream's creation time hash, its peak, and its last sequence number at the last check."""


def next_peak(peak: Peak, saved: Receipt, last_seq: int) -> Peak:
    """Return the peak after a check that found the stream to end at the message `last_seq`."""
    created, seq, checked = peak
    if saved.seq > max(last_seq, seq if created == saved.created else 0):
        return saved.created, saved.seq, last_seq
    return created, seq, last_seq if created == saved.created != 0 else checked


async def find_sign(peak: Peak, receipt: int, last_seq: int, messages: Any) -> str:
    """Return a phrase that says why a rollback may have been undone, or "" if nothing suggests it.

    `messages` is the `Messages` object that reads the stream.
    """
    (created, seq, checked), saved = peak, Receipt.unpack(receipt)
    has_grown = created == saved.created and 0 < saved.seq < seq and last_seq > checked
    if not has_grown or last_seq <= saved.seq or await messages.get(seq=saved.seq):
        return ""
    return (
        f"the stream was rolled back earlier, and now ends at message {last_seq} instead of "
        f"{saved.seq}. Either a newer backup was restored, or readers have removed the messages of "
        "an interrupted write"
    )
