"""Detect that a newer backup was restored after an older one.

A restore normally lowers the stream's last sequence number below that of the confirmed message. The
second of two restores can raise it instead, so that the lost messages appear to have been consumed:

1. The stream has reached message 310, and a backup from message 10 is restored.
2. The forwarder sends the messages 11 to 20.
3. A backup from message 310 is restored, which discards those messages.

The sink therefore remembers 310 as the stream's *peak*. Until the confirmed message has passed the
peak, a stream that only this queue writes must end with that message. A shared stream is checked in
other ways (see `nats.marker` and `Evidence.may_be_rebuilt`).
"""

from mpqueue._model.forwarding.ledger import NO_EVIDENCE
from mpqueue.forward.nats.receipt import Receipt


def next_peak(peak: int, receipt: int, last_seq: int) -> int:
    """Return the peak after a check that found the stream to end at the message `last_seq`."""
    if receipt == NO_EVIDENCE:  # The peak belongs to another stream.
        return 0
    confirmed = Receipt.unpack(receipt).seq
    return max(peak, confirmed) if last_seq < confirmed else peak


def was_undone(peak: int, confirmed: int, last_seq: int) -> bool:
    """Return whether the stream may have returned to a state from before a rollback.

    `confirmed` is the stream sequence number of the last confirmed message, which is gone. An
    interrupted write can also make the result true, because its messages cannot be told apart from
    restored ones once readers have removed them.
    """
    return 0 < confirmed < min(peak, last_seq)
