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

from collections.abc import Sequence

from mpqueue.forward.nats.receipt import Receipt

type Peak = Sequence[int]  # The hash of a stream's creation time, and a sequence number.


def next_peak(peak: Peak, saved: Receipt, last_seq: int) -> Peak:
    """Return the peak after a check that found the stream to end at the message `last_seq`."""
    is_higher = saved.seq > max(last_seq, _seq_for(peak, saved))
    return (saved.created, saved.seq) if is_higher else peak


def was_undone(peak: Peak, saved: Receipt, last_seq: int) -> bool:
    """Return whether the stream may have returned to a state from before a rollback.

    `saved` describes the last confirmed message, which is gone. An interrupted write can also make
    the result true, because its messages cannot be told apart from restored ones once readers have
    removed them.
    """
    return 0 < saved.seq < min(_seq_for(peak, saved), last_seq)


def _seq_for(peak: Peak, saved: Receipt) -> int:
    return peak[1] if peak[0] == saved.created else 0
