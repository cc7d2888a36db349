"""The records that a sink receives, and the description of their source queue.

An item keeps its original ID if it is moved, or if its queue is restored from a backup. That ID is
sent in the `once-id` header, unless the item already has a valid `once-id` header.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import repeat
from operator import attrgetter
from types import MappingProxyType
from typing import Any, NamedTuple

from mpqueue._core.consumer import Item
from mpqueue._core.queue import Queue
from mpqueue._model import once
from mpqueue._model.forwarding import ledger
from mpqueue._model.offset import Offset
from mpqueue._sinks.offsets import Offsets
from mpqueue.codecs.encrypted import FORMAT_VERSION, HEAD
from mpqueue.codecs.registry import require_key
from mpqueue.exceptions import CodecError, KeyMismatch

_BODY, _VALUE, _WHEN = map(attrgetter, ("body", "value", "enqueued_at"))
_EXTENSION = attrgetter("_extension")
_MAKE = tuple.__new__  # `_MAKE(Record, fields)` is twice as fast as `Record(*fields)`.
_NO_HEADERS: Mapping[str, str] = MappingProxyType({})


class Record(NamedTuple):
    """An item as it is passed to a sink."""

    offset: Offset
    """The epoch and sequence number. Offsets increase in queue order."""
    body: bytes
    """The stored bytes, decrypted if the queue was opened with its encryption key."""
    headers: Mapping[str, str]
    """The item's headers, plus `once-id` if the item was moved or restored from a backup."""
    enqueued_at: float
    """The time of the put, in seconds since the Unix epoch."""


class PlainRecords(Sequence[Record]):
    """Consecutive records of one epoch that have no headers, stored as one list for each field.

    Creating and freeing a `Record` for every item would take a noticeable share of the time for a
    batch. Code that reads `bodies` and `times` avoids that cost.
    """

    def __init__(self, epoch: int, items: Sequence[Item[Any]]) -> None:
        self.epoch, self.seqs = epoch, range(items[0].seq, items[-1].seq + 1)
        self.bodies: list[bytes] = list(map(_VALUE, items))
        self.times: list[float] = list(map(_WHEN, items))

    @cached_property
    def _records(self) -> list[Record]:
        offsets = zip(repeat(self.epoch), self.seqs)  # Avoid a Python-level loop.
        fields = zip(offsets, self.bodies, repeat(_NO_HEADERS), self.times)
        return list(map(_MAKE, repeat(Record), fields))

    def __len__(self) -> int:
        return len(self.seqs)

    def __iter__(self) -> Iterator[Record]:
        return iter(self._records)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return self._records[index]
        offset = self.epoch, self.seqs[index]
        return Record(offset, self.bodies[index], _NO_HEADERS, self.times[index])


def total_size(records: Sequence[Record]) -> int:
    """Return the total size of the bodies in bytes."""
    bodies = records.bodies if isinstance(records, PlainRecords) else map(_BODY, records)
    return sum(map(len, bodies))


def latest_time(records: Sequence[Record]) -> float:
    """Return the latest `enqueued_at` of the records."""
    return max(records.times if isinstance(records, PlainRecords) else map(_WHEN, records))


class Source(NamedTuple):
    """A description of the queue that is being forwarded."""

    uuid: str
    """The queue's UUID, as 32 hexadecimal digits."""
    name: str
    """The queue's name in the sink, made of letters, digits, underscores and hyphens."""
    host: str
    """The host name of the queue's machine."""
    confirmed: Offset | None
    """The offset of the last record that this sink confirmed, or None."""
    origin_uuid: str = ""
    """The queue's first UUID. Restoring the queue from a backup changes `uuid`, but not this."""
    receipt: int = 0
    """The last `receipt` that the sink reported, or 0 if there is none.

    If the record at the offset `confirmed` was lost, or no record is confirmed, this field holds
    the bitwise complement of the receipt, which is negative. `~source.receipt` recovers the
    original value. After a power cut, the receipt can describe an earlier record than `confirmed`.
    """
    renamed: bool = False
    """Whether `name` differs from the last run's. If so, the sink must ignore the records that the
    queue sent under its previous name."""
    decrypted_from: str = ""
    """The queue's codec, such as "json+aes", if the bodies have been decrypted, or else ""."""
    acked: Callable[..., str | None] = lambda *_: None
    """A function that reports a possible loss and returns the value of `--acked`, or None.

    The sink calls it if it cannot tell whether it has lost the record at the offset `confirmed`. If
    the result is "resend", the sink must treat the record as lost. If it is "skip", the sink must
    treat the record as delivered. If it is None, the sink must refuse to continue. The sink must
    not reuse the result for a later loss. Only the built-in sinks may pass arguments.
    """
    offered: Offset = (0, 0)
    """An upper bound on the offsets of the unconfirmed records that this queue may have sent."""
    sent: Callable[[int, int], Sequence[Any]] = lambda after, until: ()
    """For the built-in sinks only. A function `sent(after, until)` that returns the ledger's
    entries for the records sent under `uuid` and `name`, limited to the sequence numbers that are
    above `after` and at most `until`."""
    in_doubt: bool = False
    """Whether an earlier run stopped because the sink reported a possible loss and `acked()`
    returned None. The sink's first `last_offset()` must then call `acked()` again, unless the sink
    can show that it has lost nothing."""
    notes: str = ""
    """For the built-in sinks only. Text that the sink asked the forwarder to save for it.

    It is the value of the sink's `_notes` at the last saved check, and holds any data for detecting
    a loss that is too large for `receipt`. The text can be outdated, or come from another sink.
    """
    heartbeat: Callable[[], object] = lambda: None
    """For the built-in sinks only. A function to call regularly during a long check."""
    count_received: Callable[[Sequence[Any]], int] = ledger.count_certain
    """For the built-in sinks only. A function that counts the items that the sink must have stored.

    The function takes ranges from `sent()`, none of which may be above the sink offset, and returns
    a lower bound. That bound includes the items that the ledger lists as only probably sent after a
    power cut, and excludes the unconfirmed items that the sink lists as omitted. The function may
    read the queue's files and call the sink's `_load_omissions()`.
    """
    inherited: bool = False
    """For the built-in sinks only. Whether the queue has stopped using this `uuid` or `name`.

    If so, the sink can have records after `confirmed` that `sent()` does not list. For example,
    this queue was restored from a backup, and the original queue kept sending after the backup.
    """
    annotate: Callable[[Callable[[str], str]], bool] = lambda change: True
    """For the built-in sinks only. A function that replaces the saved text `notes` with
    `change(notes)` and syncs the state file at once. A sink uses it so that the data that it has
    gathered for detecting a loss survives an interrupted check. It returns False if the disk is
    too full to save the text."""
    write_off: Callable[[int], bool] = lambda records: False
    """For the built-in sinks only. A function that asks the forwarder to count records as lost.

    The sink calls it if records were deleted before the sink's readers had processed them. The
    argument is an upper bound on their number. If the function returns True, the sink may continue.
    If it returns False, as it does with `strict`, the sink must handle the deletion as a possible
    loss that requires `--acked`.
    """
    read_body: Callable[[Offset], bytes | None] = lambda offset: None
    """For the built-in sinks only. A function that returns the body of a record that may have been
    sent, or None if the queue's files no longer have it. A call may have to scan a segment file."""
    sent_until: int = 1 << 64
    """For the built-in sinks only. An upper bound on the sequence numbers sent so far.

    It covers everything that was sent to any destination before this connection was opened.
    """
    new_epoch: bool = False
    """For the built-in sinks only. Whether the queue's epoch is later than that of `confirmed`. For
    example, a reboot or a rollback of the queue's disk begins a new epoch."""
    sends_as: tuple[str, str] | None = None
    """For the built-in sinks only. The name and UUID under which the queue sends new records.

    This pair differs from (`name`, `uuid`) if the sink is opened only to look for the records that
    the queue sent under a former name or UUID.
    """
    from_backup: bool = False
    """For the built-in sinks only. Whether `receipt` and `notes` come from a backup.

    The sink may then have received and lost further records since they were saved.
    """

    def count_possible(self, after: int, until: int) -> int:
        """Return an upper bound on the records that were sent. For the built-in sinks only.

        Args:
            after: The sequence number before the range to count.
            until: The last sequence number of the range.

        Returns:
            The number of records in `sent()`, plus those that it may not list (see `inherited`).
        """
        unlisted = until - max(after, self.confirmed[1]) if self.inherited and self.confirmed else 0
        return ledger.count_possible(self.sent(after, until)) + max(0, unlisted)


class Undecryptable(Record):
    """The placeholder for an item that is not valid ciphertext. It is never written to a sink."""


class Stored(Record):
    """The placeholder in a resend for a record that the sink still has, but the queue does not.

    Only the offset is valid. The sink accepts the placeholder without writing anything.
    """


class Records:
    """Convert reserved items, whose values must be bytes, to the records that a sink receives."""

    def __init__(self, offsets: Offsets) -> None:
        self._offsets = offsets

    def of(self, items: Sequence[Item[Any]]) -> Sequence[Record]:
        """Return the records for reserved items, which must be in sequence order."""
        offsets = self._offsets
        first, last = offsets.of(items[0])[0], offsets.of(items[-1])[0]
        consecutive = items[-1].seq - items[0].seq + 1 == len(items)
        if consecutive and first == last >= offsets.first_epoch and not any(map(_EXTENSION, items)):
            return PlainRecords(first, items)
        result = []
        for item in items:
            offset = (first, item.seq) if first == last else offsets.of(item)
            plain = offset[0] >= offsets.first_epoch and not item._extension
            headers = _NO_HEADERS if plain else self._headers_of(item)
            result.append(Record(offset, item.value, headers, item.enqueued_at))
        return result

    def _headers_of(self, item: Item[Any]) -> Mapping[str, str]:
        moved = not self._offsets.is_own(item)
        return once.for_sink(item.id, item.body, item.value, item.headers, moved)


class DecryptedRecords(Records):
    """Convert the items of an encrypted queue. An invalid item becomes an `Undecryptable`."""

    def __init__(self, offsets: Offsets, queue: Queue[Any]) -> None:
        super().__init__(offsets)
        self._queue = queue

    def of(self, items: Sequence[Item[Any]]) -> Sequence[Record]:
        """Return a record for each item. Raise if an item's encryption key is missing or wrong."""
        try:
            return super().of(items)
        except CodecError as error:
            if len(items) == 1:
                if self._may_be_valid(item := items[0], error):
                    raise
                require_key(self._queue, item.body)
                return [Undecryptable(self._offsets.of(item), b"", {}, item.enqueued_at)]
        return [self.of([item])[0] for item in items]

    def _may_be_valid(self, item: Item[Any], error: CodecError) -> bool:
        """Return whether another key or another queue might be able to decrypt the item."""
        if len(item.body) < HEAD.size:
            return False
        version, key, *_ = HEAD.unpack_from(item.body)
        return version == FORMAT_VERSION and (
            isinstance(error.__cause__, KeyMismatch)
            or key not in dict(self._queue._keys()[2])  # The queue remembers only its newest keys.
            or not item.id.startswith((self._queue.uuid, *dict(self._offsets.ancestors)))
        )


def batches(records: Iterable[Record], max_items: int, max_bytes: int) -> Iterable[list[Record]]:
    """Split records into batches. A record larger than `max_bytes` forms its own batch."""
    batch: list[Record] = []
    size = 0
    for record in records:
        if batch and (len(batch) == max_items or size + len(record.body) > max_bytes):
            yield batch
            batch, size = [], 0
        batch.append(record)
        size += len(record.body)
    if batch:
        yield batch
