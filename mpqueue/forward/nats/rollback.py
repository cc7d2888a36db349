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

from typing import Any, NamedTuple

from mpqueue.forward.nats.receipt import Receipt


class Peak(NamedTuple):
    """The highest confirmed sequence number that a rollback has discarded from a stream."""

    created: int = 0  # A hash of the stream's creation time.
    seq: int = 0
    checked: int = 0  # The stream's last sequence number at the last check.

    def after_check(self, saved: Receipt, last_seq: int) -> Peak:
        """Return the peak after a check that found the stream to end at the message `last_seq`."""
        is_same_stream = self.created == saved.created
        if saved.seq > max(last_seq, self.seq if is_same_stream else 0):
            return Peak(saved.created, saved.seq, last_seq)
        return self._replace(checked=last_seq) if is_same_stream and self.created else self


async def find_sign(peak: Peak, receipt: int, last_seq: int, messages: Any) -> str:
    """Return a phrase that says why a rollback may have been undone, or "" if nothing suggests it.

    `messages` is the `Messages` object that reads the stream.
    """
    saved = Receipt.unpack(receipt)
    is_below_peak = peak.created == saved.created and 0 < saved.seq < peak.seq
    has_grown = last_seq > max(peak.checked, saved.seq)
    if not (is_below_peak and has_grown) or await messages.get(seq=saved.seq):
        return ""
    return (
        f"the stream was rolled back earlier, and now ends at message {last_seq} instead of "
        f"{saved.seq}. Either a newer backup was restored, or readers have removed the messages of "
        "an interrupted write"
    )
