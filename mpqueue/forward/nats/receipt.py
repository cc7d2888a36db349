"""The receipt, which the NATS sink saves in order to detect later that the stream lost messages.

The receipt describes the stream and its servers at the last confirmation or check. A server gets a
new id whenever it starts, so the saved ids reveal a restart, which can lose messages. A cluster
counts as restarted unless at least two replicas have kept running. One running replica out of three
is not enough, because the other two can confirm a message that it never received. Of five replicas,
three must have kept running (see `Servers.has_too_few_survivors()`).

After a restart or another event that can lose messages (see `nats.evidence`), the operator must
choose whether to resend, unless one of these facts shows that nothing was lost:

- `undrained` is false, so readers had already removed all confirmed messages.
- `removed` and `digest` are unchanged, so no message has disappeared. This fact proves nothing if
  the stream was copied, renumbered or rolled back, because the server does not count the messages
  that are lost in those ways.
- The subject has an unbroken chain from the queue's first message (see `nats.chain`).

The receipt is the only record of the confirmed message's stream sequence number, so the forwarder
syncs it before it acks that message's item. Only under the durability policy `none` can a power cut
leave a receipt that is older than the acks. The sink then compares the stream with an earlier
check, and ignores `undrained` because the receipt's `offset` does not match the confirmed message.

A backup that is restored into a running server counts as a restart (see `nats.marker`).
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from mpqueue import _native
from mpqueue._model.forwarding.ledger import NO_EVIDENCE
from mpqueue._model.offset import Offset

REMOVED_MODULUS = (1 << 23) - 15
"""The modulus for the count of removed messages.

Losing a multiple of this number leaves the count unchanged. It is a prime because the number of
messages in a lost file is often a power of two.
"""

DISTRUSTED = 1
"""The value of `Receipt.servers` after the sink has refused a stream.

It matches no running server, so the next check acts as if all servers had restarted.
"""

SEQ_MAX = (1 << 45) - 1
"""The highest stream sequence number that fits in a receipt."""

_CREATED_BITS, _SERVER_BITS, _OFFSET_BITS = 32, 24, 16
_DIGEST_BITS = 22  # With more bits, the state file's header might not fit in one sector.
_SERVERS = 3
# In a cluster's receipt, this many low bits of each server id's hash are replaced with a part of
# the hash of the stream's settings.
_SHARED_BITS = 6
_SHARED = sum((1 << _SHARED_BITS) - 1 << n * _SERVER_BITS for n in range(_SERVERS))
_UNKNOWN_SETTINGS = 1 << _SERVER_BITS
_WIDTHS = (
    SEQ_MAX.bit_length(),
    1,
    1,
    1,
    _CREATED_BITS,
    _SERVER_BITS * _SERVERS,
    1,
    23,
    _OFFSET_BITS,
    _DIGEST_BITS,
    1,
)


class Receipt(NamedTuple):
    """A description of a stream, which the forwarder saves in order to detect a loss later.

    `pack()` stores the fields in one integer, starting at its lowest bit.
    """

    seq: int
    """The highest stream sequence number among the confirmed messages."""
    undrained: int
    """Whether the subject still had messages when the receipt was saved.

    The field has no meaning if `offset` is 0.
    """
    repaired: int
    """Whether resent messages may have filled a gap. If so, a rollback could reopen that gap."""
    reordered: int
    """Whether the newest confirmed message is an older item that was resent to fill a gap."""
    created: int
    """A hash of the stream's creation time, which identifies the stream (see `nats.identity`)."""
    servers: int = 0
    """The hashed server ids of the stream's leader and of up to two other replicas.

    In a cluster, some of the bits store the hash of the stream's settings instead (see `settings`).
    """
    repairing: int = False
    """Whether a resend is filling a gap. If so, the sink offset lies before the newest message."""
    removed: int = 0
    """The number of messages that the stream has ever removed, modulo REMOVED_MODULUS."""
    offset: int = 0
    """A hash of the last confirmed item's offset (its epoch and sequence number).

    Older mpqueue versions saved 0 here if `undrained` was true.
    """
    digest: int = 0
    """A hash of the removed messages' sequence numbers, or 0 if an older version saved the receipt.

    Two replicas can lack equally many but different messages, which `removed` does not reveal.
    """
    untimed: int = False
    """Whether a full disk kept the sink from saving its message's time. See `nats.rollback`."""

    @property
    def settings(self) -> int:
        """The hash of the settings that every replica is known to have. See `nats.rollout`."""
        return self.servers & _SHARED

    def has_survivor(self, ids: Iterable[str]) -> bool:
        """Return whether enough servers have kept running since this receipt was saved.

        `ids` has the current server ids, which change at every restart. Two of them must match the
        saved ones, or one if only one was saved.
        """
        mask = (1 << _SERVER_BITS) - 1
        if self.servers > mask:  # The receipt describes a cluster.
            mask &= ~_SHARED
        saved = {self.servers >> n * _SERVER_BITS & mask for n in range(_SERVERS)} - {0}
        running = {_hash(each, _SERVER_BITS) & mask for each in ids}
        return len(saved & running) >= 1 + (len(saved) > 1)

    def has_leader(self, ids: Iterable[str]) -> bool:
        """Return whether `ids` includes the id that the stream's leader had in this receipt."""
        mask = (1 << _SERVER_BITS) - 1 & ~_SHARED
        return any(_hash(each, _SERVER_BITS) & mask == self.servers & mask for each in ids)

    def count_after(self, last_seq: int) -> int:
        """Return how many messages the stream has stored since this receipt, or 0 if it is empty.

        `last_seq` is the stream's current last sequence number.
        """
        return max(0, last_seq - self.seq) if self.seq else 0

    def pack(self) -> int:
        """Return the receipt as one integer."""
        return sum(value << sum(_WIDTHS[:number]) for number, value in enumerate(self))

    @classmethod
    def unpack(cls, receipt: int) -> Receipt:
        """Return the fields of a packed receipt.

        A negative value is the bitwise complement that `ledger.invalidated()` saves, for example
        after a loss. It gives the same fields as the original receipt.
        """
        rest, fields = max(receipt, ~receipt), []
        for width in _WIDTHS:
            rest, value = divmod(rest, 1 << width)
            fields.append(value)
        return cls(*fields)


def for_stream(receipt: int, created: int) -> int:
    """Return `receipt`, or NO_EVIDENCE if it was saved for a different stream.

    `created` is the hash of the current stream's creation time. A receipt of 0 is returned as is.
    """
    return receipt if not receipt or Receipt.unpack(receipt).created == created else NO_EVIDENCE


def find_displacement(saved: Receipt, confirmed: Offset, found: Offset | None, end: int) -> str:
    """Check that the last confirmed message still has its stream sequence number, `saved.seq`.

    Return "" if nothing contradicts that, or else a description of the mismatch.

    `found` is the offset of the message that now has that number. It is (0, 0) if the message has
    another subject, and None if there is no message. `end` is the stream's last sequence number.

    `saved` normally describes the item `confirmed`. It can describe an earlier item after a power
    cut, and a later one if the queue was restored from a backup.
    """
    if found is None:
        text = f"the stream ends at message {end}, but had confirmed message {saved.seq}"
        return text if end < saved.seq else ""
    if not any(found):
        return f"the confirmed message {saved.seq} now belongs to another subject"
    current = saved.offset == hash_offset(confirmed)
    # If `reordered` is set, the message `saved.seq` holds an older item that was resent to fill a
    # gap. The receipt does not identify that item, so accept any offset up to `confirmed`.
    if saved.reordered:
        same = found <= confirmed or not current
    else:
        same = found == confirmed if current else saved.offset in (0, hash_offset(found))
    was = f"item {confirmed[1]}" if current and not saved.reordered else "another item"
    return "" if same else f"message {saved.seq} was confirmed as {was}, but is now item {found[1]}"


def without_survivor(created: int | None, receipt: int) -> int:
    """Return `receipt` with its saved server ids erased.

    The next check then acts as if all servers had restarted, and does not assume that readers
    removed the missing messages. If `created` is given, only a receipt for the stream with that
    creation time hash is changed.
    """
    saved = Receipt.unpack(receipt)
    if not saved.servers or created not in (None, saved.created):
        return receipt
    changed = saved._replace(servers=DISTRUSTED).pack()
    return ~changed if receipt < 0 else changed


def without_settings(created: int, receipt: int) -> int:
    """Return `receipt` without the hash of the stream's settings.

    The sink then has to verify again that each replica has the current settings. The receipt is
    changed only if it describes a clustered stream whose creation time has the hash `created`.
    """
    saved = Receipt.unpack(receipt)
    if saved.created != created or not saved.servers >> _SERVER_BITS:
        return receipt
    changed = saved._replace(servers=saved.servers & ~_SHARED | _UNKNOWN_SETTINGS).pack()
    return ~changed if receipt < 0 else changed


def hash_settings(created: int, text: str) -> int:
    """Return a hash of the stream's settings (`text`) and its creation time hash (`created`).

    The result is stored in `Receipt.servers`, which has three slots for hashed server ids, and uses
    only the low bits of each slot. The result always has a bit set in the second or third slot. A
    single server's receipt leaves those slots empty, so such a bit identifies a cluster's receipt.
    """
    value = _hash(f"{created} {text}", 64) & _SHARED
    return value if value > _UNKNOWN_SETTINGS else _SHARED


def hash_created(text: str) -> int:
    """Return a nonzero hash of the stream's creation time."""
    return _hash(text, _CREATED_BITS)


def hash_servers(ids: Sequence[str], settings: int = 0) -> int:
    """Return the value of `Receipt.servers`.

    It combines the hashes of the first three server `ids`, which begin with the leader's, and
    `settings`, which is the result of `hash_settings()` or 0.
    """
    chosen = ids[:_SERVERS]
    value = sum(_hash(each, _SERVER_BITS) << n * _SERVER_BITS for n, each in enumerate(chosen))
    return value & ~_SHARED | settings if settings else value


def hash_offset(offset: Offset) -> int:
    """Return a nonzero 16-bit hash of an item's (epoch, seq). Nearby items get different hashes."""
    return sum(offset) % ((1 << _OFFSET_BITS) - 15) + 1


def hash_removed(first: int, deleted: Sequence[int] | None) -> int:
    """Return the value of `Receipt.digest`, which is nonzero.

    `first` is the stream's first sequence number. `deleted` has the sorted numbers of the later
    removed messages, or is None if they are unknown.
    """
    return _hash(f"{max(1, first)} {deleted}", _DIGEST_BITS)


def _hash(text: str, bits: int) -> int:
    return _native.xxh64(text.encode()) >> 64 - bits or 1


def count_removed(state: Any) -> int:
    """Return how many messages a stream has ever removed, modulo REMOVED_MODULUS."""
    return int(state.last_seq - state.messages) % REMOVED_MODULUS
