"""The receipt, which the Redis sink saves in order to detect that entries may have been lost.

A stream's last id shows whether its newest entries are missing, but says nothing about older ones.
Redis 7 also counts the entries that were ever added to a stream. Trimming does not change that
count, and replication and dump files preserve it. A count that is too low therefore shows that the
stream was rebuilt without some of its entries. The difference between that count and the stream's
length is the number of removed entries. The sink can therefore count removals even if the ledger
does not show exactly which items were sent.

If no receipt was saved, the sink uses the counters of an empty stream, and therefore checks every
item that was sent. This module performs no I/O.
"""

from collections.abc import Callable, Sequence
from io import BytesIO
from typing import NamedTuple

from mpqueue._model.forwarding.ledger import Sent, Span, count_certain, count_possible, offset_of

MODULUS = 1 << 16
OUTGROWN = MODULUS - 1
"""The value of `Receipt.server` once a replacement stream has grown past the stream it replaced.

If a stream has lost entries, the operator renames it, and the forwarder resends the items to a new
stream. A failover can bring the old stream back. At first, only a change of the server's run ID
shows that this may have happened. Once the new stream has a higher last ID than the old one, the
old stream can be recognized by its last ID, so the run ID is no longer saved.
"""

# _TAG is a prefix that distinguishes a Redis receipt from those of other sinks. _FIELD_BYTES has
# the encoded size of each field of `Receipt`.
_TAG, _FIELD_BYTES = b"r4", (6, 5, 5, 2, 2, 2)
_SIZE = sum(_FIELD_BYTES)
_DISTANCE_MAX = (1 << 40) - 1


class Receipt(NamedTuple):
    """A stream's counters from XINFO STREAM, which are saved to detect a loss at a later check."""

    seq: int = 0
    """The sequence number of the last item that was added."""
    added: int = 0
    """The number of entries that were ever added, or 0 if the server does not count them."""
    trimmed: int = 0
    """The sequence number just before that of the stream's first entry.

    The entries up to this number are gone, and the sink has already checked them for a loss.
    """
    deleted: int = 0
    """The highest sequence number that XDEL has removed, modulo MODULUS."""
    server: int = 0
    """A nonzero hash of the server's run ID if this stream replaced an incomplete one, or else 0.

    The replacement happens when the operator renames a stream that has lost entries, and the
    forwarder resends the items. A failover or restart can bring the incomplete stream back with the
    same counters. Both events change the run ID, so the sink can notice them. See also OUTGROWN.
    """
    removed: int = 0
    """The number of entries that were ever removed. It is saved modulo MODULUS."""

    def pack(self) -> int:
        """Encode the receipt as one integer, with `seq - trimmed` in place of `trimmed`."""
        distance = min(max(0, self.seq - self.trimmed), _DISTANCE_MAX)
        fields = self._replace(trimmed=distance, removed=self.removed % MODULUS)
        return int.from_bytes(_TAG + b"".join(map(int.to_bytes, fields, _FIELD_BYTES, strict=True)))

    @classmethod
    def unpack(cls, receipt: int) -> Receipt:
        """Decode an integer from `pack()`. Return an empty receipt if another sink produced it.

        The forwarder saves `~receipt` if the sink lacks the last confirmed record (see
        `ledger.invalidated()`). That negative value decodes to the same fields.
        """
        tag, fields = divmod(max(receipt, ~receipt), 1 << 8 * _SIZE)
        if tag != int.from_bytes(_TAG):
            return cls()
        data = BytesIO(fields.to_bytes(_SIZE))
        saved = cls(*(int.from_bytes(data.read(size)) for size in _FIELD_BYTES))
        return saved._replace(trimmed=saved.seq - saved.trimmed)

    @property
    def is_counted(self) -> bool:
        """Whether `added` is valid. Servers before Redis 7 do not count the added entries.

        If a server is upgraded to Redis 7, the count starts at the stream's length at that time.
        """
        return bool(self.added or not self.seq)

    def after_write(self, seq: int, entries: int) -> Receipt:
        """Return the counters after the addition of `entries` entries that end at `seq`."""
        return self._replace(seq=seq, added=self.added + entries if self.is_counted else 0)

    def may_be_undone(self, now: Receipt, server: int) -> bool:
        """Return whether the current stream may be the incomplete one that a resend replaced.

        A failover or restart can bring that stream back. `now` has the stream's current counters,
        and `server` is the hash of the server's current run ID, which both events change.
        """
        # The incomplete stream ended before `self.seq`, so a lower last ID reveals its return.
        if self.server == OUTGROWN:
            return now.seq < self.seq
        return self.server not in (0, server)

    def next_server(self, now: Receipt, server: int, sent_until: int) -> int:
        """Return the value to save as `Receipt.server` after a check that found the counters `now`.

        The value is:

        - 0 if this stream has not replaced an incomplete one.
        - OUTGROWN if it has grown past the stream that it replaced. That stream cannot extend
          beyond `sent_until`, the highest sequence number that was sent before this connection.
        - Otherwise, the argument `server`, which is the hash of the current run ID.
        """
        outgrown = self.server == OUTGROWN or sent_until < self.seq <= now.seq
        if outgrown and self.server and not self.may_be_undone(now, server):
            return OUTGROWN
        return self.server and server

    def baseline_for(self, now: Receipt, sent: Sent) -> Receipt:
        """Return this receipt, or an empty one if it cannot describe the stream that reports `now`.

        After a change of the sink's address, the receipt can describe another stream, which began
        at a later item and so counted fewer entries. This method assumes so if the count of added
        entries has grown too much, for example by 500 although at most 20 items were sent since the
        receipt.
        """
        most = max(0, now.seq - self.seq) - count_certain(sent(now.seq, self.seq))
        return Receipt() if self.added and now.added > self.added + most else self

    def count_never_added(
        self,
        now: Receipt,
        sent: Sent,
        count_received: Callable[[Sequence[Span]], int] = count_certain,
    ) -> int:
        """Return a lower bound on the sent entries that were never added to the current stream.

        `self` and `now` are the earlier and the current counters. The result is positive if, for
        example, the stream was replaced by an incomplete copy. `count_received(spans)` takes ranges
        from the ledger, and returns a lower bound on how many of their items the stream must have
        received.
        """
        if not now.added and not (now.seq and self.is_counted):
            return 0
        # If `change` is negative, the stream was rolled back. That undoes at most one added entry
        # for each sequence number.
        change = now.seq - self.seq
        if change > 0:
            spans = sent(self.seq, now.seq) if self.is_counted else ()
            short = now.added - self.added < count_possible(spans)
            change = max(1, count_received(spans) if short else count_certain(spans))
        elif (undone := sent(now.seq, self.seq)) and offset_of(undone[-1].last)[1] == self.seq:
            change = max(change, -count_possible(undone))
        return max(0, self.added + change - now.added)

    def count_removed_after(self, after: int, now: Receipt, deleted: int, sent: Sent) -> int:
        """Return a lower bound on the entries above `after` that were removed since this receipt.

        `deleted` is the highest sequence number that XDEL has removed. For example, if 10 entries
        were removed, but the stream had at most 7 up to `after`, then at least 3 were above it.
        """
        candidates = count_possible(sent(after, max(now.trimmed, deleted)))
        if not candidates:
            return 0
        # The receipt has the earlier count of removals only modulo MODULUS. Assume the highest
        # possible count with that remainder, so that the number of new removals is a lower bound.
        untouched = count_certain(sent(max(self.trimmed, deleted), self.seq))
        limit = min(now.removed, self.added - untouched)
        earlier = max(self.removed, limit - (limit - self.removed) % MODULUS)
        excess = now.removed - earlier - count_possible(sent(self.trimmed, after))
        return max(0, min(excess, candidates))
