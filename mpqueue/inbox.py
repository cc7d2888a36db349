"""Apply each item's effect on a database once, even if the item is delivered again.

The inbox inserts a row for the item into the inbox table in the same transaction as the effect,
commits, and then acks the item. If the consumer crashes before the ack, the inbox finds the row
on redelivery and acks the item without repeating the effect.

A *duplicate* is an item that is redelivered after its effect was committed, or that has the same
`once-id` header as another processed item. See `mpqueue.pipeline`.
"""

# I1  A row is committed atomically with its effect. It is keyed by queue and item identity.
# I2  An item is acked only after its row has been committed.
# I3  A row is pruned only after its item is durably resolved. Some rows are kept longer:
#     - A crash during a requeue or another move can leave two copies of an item. Any item that was
#       moved, or was put before this Inbox was created, may have such a copy. Its row is kept until
#       the row expires or all items that were queued at the time of the ack are resolved. If dead
#       letters exist, one may be the copy, so the row is kept until it expires.
#     - Rows of items with a `once-id` header, and the last rows of a crashed consumer, are
#       kept until they expire.
#     A row expires once it is `keep` seconds old and no queued item or dead letter has its
#     identity.
# I4  A row is inserted as incomplete and completed just before the commit. A committed
#     incomplete row means that the block called commit(), so the effect may be partial. Such a
#     row is never pruned. It is deleted when the next delivery dead-letters the item.
# I5  In the application's transaction, the row of a new item is accessed only through upserts. A
#     SELECT or UPDATE would take predicate locks, which make serializable transactions conflict.

import contextlib
import functools
import hashlib
import itertools
import math
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, Self

from mpqueue._checks import inbox_blocks, uncommitted, unwinding
from mpqueue._checks.block_entry import refuse_early_ack
from mpqueue._checks.block_resources import before_commit
from mpqueue._checks.yield_check import refuse_yield
from mpqueue._core import retries
from mpqueue._core.consumer import Consumer, Item
from mpqueue._core.queue import Queue
from mpqueue._model import extension, layout
from mpqueue._model.once import CHECK, digest, valid_id
from mpqueue._native import interrupts
from mpqueue._sinks.sql import adapters, database
from mpqueue._sinks.sql.commit_counters import (
    CommitCounters,
    counter_table,
    counter_table_definition,
)
from mpqueue._sinks.sql.database import (
    Connection,
    DatabaseRolledBack,
    TransactionError,
    WeakDurability,
)
from mpqueue._sinks.sql.unlogged_tables import UnloggedTables
from mpqueue._util import log
from mpqueue._util.durations import as_seconds
from mpqueue.codecs.encrypted import _Bound
from mpqueue.exceptions import (
    ConsumerGone,
    MpqueueError,
    NotAQueue,
    Poisoned,
    QueueInUse,
    StaleItem,
    UnsettledItem,
)
from mpqueue.pipeline import _stored_headers, identity

__all__ = ["DatabaseRolledBack", "Inbox", "TransactionError", "WeakDurability"]


_KEEP_S = 7 * 86400.0
_PRUNE_EVERY = 1000
# A short-lived inbox never reaches _PRUNE_EVERY acks, so an item whose sequence number is a
# multiple of this value also triggers pruning. The value is prime, so that an inbox that receives
# only every second or third item, for example, still sees such multiples.
_PRUNE_SEQ = 997
_ROLLBACK_PAUSE_S = 1.0
# An item's row in the inbox table has this `seq` until the item's once() block has finished.
_INCOMPLETE = -1
# A `seq` of at least this value is a hash of the item's content. See _seq_column().
_HASHED = 1 << 62
# A `seq` from this value up to _HASHED is the time of the item's put. See _put_time().
_TIMED = 1 << 61
# Tracing headers can differ each time a producer repeats a put, so the content hash omits them.
_TRACE_HEADERS = ("traceparent", "tracestate", "baggage", "sentry-trace")
# _dead_letter_conflict() adds this flag to `Item._outputs` of each item that it dead-letters.
_CONFLICT = "conflict"
_IDS_PER_DELETE = 500
_EXPIRE_AT_ONCE = 10_000  # Limits the duration of prune() if many rows expire at the same time.

_in_block: set[int] = set()  # The id() of each connection that is inside a once() block.


class _Acked(NamedTuple):
    """An acked item whose row in the inbox table the next `Inbox.prune()` will consider."""

    key: str
    explicit: bool  # Whether `key` is a `once-id`, and not the item's ID.
    unique: bool  # The queue cannot contain another item with the same item ID.


def _require_unsettled(batch: list[Item[Any]]) -> None:
    if ended := [item for item in batch if item.settled]:
        _require_in_flight(item for item in ended if item._lost)
        raise TransactionError(
            f"item {ended[0].seq} is already settled; pass only reserved items. To use several "
            "inboxes for one item, put their blocks inside `with item:`"
            if ended[0]._acked
            else f"item {ended[0].seq} is already settled. If its once() block failed, "
            "that block has already nacked the item, which will be redelivered if it has "
            "attempts left; process the next delivery instead of retrying this one"
        )


def _require_in_flight(items: Iterable[Item[Any]]) -> None:
    """Raise TransactionError if one of the items is no longer in flight.

    Committing the transaction of such an item is unsafe for two reasons. First, the block may have
    stopped partway, leaving the effect incomplete. Second, a redelivery may already have applied
    the effect. If the inbox has since pruned that row, this commit would apply the effect again.
    """
    for item in items:
        if item.settled:
            raise TransactionError(
                f"this delivery of item {item.seq} ended before the commit, so the transaction was "
                "rolled back. If its lease expired, increase lease_timeout or call extend_lease()"
            )


def _put_time(item: Item[Any]) -> int:
    """Return the time of the item's original put, encoded for the inbox table's `seq` column.

    The encoding is the Unix time in microseconds plus the tag _TIMED.
    """
    original = extension.integer(extension.unpack(item._extension), layout.EXT_ENQUEUED)
    return _TIMED + int((original / 1e9 or item.enqueued_at) * 1e6)


def _seq_column(item: Item[Any], queue: Queue[Any]) -> int:
    """Return the value to store in the `seq` column of an item's inbox row once it is processed.

    The value depends on the item's `once-id` header:

    - If it has none, the value is `_put_time()`, which distinguishes items that have the same ID.
    - If mpqueue set the header, as in `pipeline.put()` or an outbox, the value is a hash of the
      body and headers. The hash shows whether a supposed duplicate has different content.
    - If the application set the header, the value is the sequence number.

    If the body is encrypted and the key is available, the hash covers the plaintext. It is then
    keyed and salted, so that the table reveals nothing about the plaintext.
    """
    if identity(item) == item.id:
        return _put_time(item)
    stored = _stored_headers(item)
    if CHECK not in stored:
        return item.seq
    body = item.body
    if isinstance(codec := getattr(queue, "_bound_codec", None), _Bound):
        # Decryption errors surface in `item.value`.
        with contextlib.suppress(ValueError, MpqueueError):
            salted = hashlib.sha256(identity(item).encode() + codec.decrypt(body)).digest()
            body = queue._cipher.encrypt_key(salted)
    headers = {name: value for name, value in stored.items() if name not in _TRACE_HEADERS}
    return _HASHED | int(digest(body, headers), 16) >> 2


def _has_other_content(item: Item[Any], queue: Queue[Any], applied: int) -> bool:
    """Return whether `item` differs in content from the processed item with the same `once-id`.

    `applied` is the `seq` column of the processed item's inbox row. The result is False unless
    `_seq_column()` gives a content hash for both items.
    """
    return applied >= _HASHED and _HASHED <= _seq_column(item, queue) != applied


def _dead_letter_conflict(item: Item[Any]) -> None:
    """Dead-letter an item that has the `once-id` of a processed item, but different content.

    It may be new work or a retry that computed another result. Neither skipping nor applying it is
    safe, so an operator must decide.
    """
    reason = "its content differs from that of the item that was processed with the same once-id"
    item.dead_letter(reason)
    item._outputs = getattr(item, "_outputs", set[str]()) | {_CONFLICT}
    log.warn(
        "item %s was dead-lettered because %s (%s). If the item is new work, put it again without "
        "the `once-id` header, and pass a distinct part to pipeline.put() for each output",
        item.id,
        reason,
        identity(item),
    )


class Inbox:
    """Record processed items in a database table so that redeliveries have no effect.

    An inbox is not thread-safe. Threads that share a consumer each need their own connection and
    inbox, using the same table. Several queues may also share a table.

    Args:
        connection: A sqlite3 or synchronous psycopg 3 connection that is not in a transaction.
            With Django, pass `django.db.connection` or an element of `django.db.connections`.
        consumer: The consumer that reserves the items.
        table: The inbox table, which is created if necessary. A second table, whose name has the
            suffix `_commit_counters`, is used to detect a rollback of the database. If the inbox
            cannot create or use that table, it logs a warning and works without detection.
        keep: The minimum number of seconds to keep the row of an item with a `once-id` header,
            or a row left by a consumer that crashed. Such a row also stays while its item
            or a duplicate is queued or is a dead letter. Other rows can be removed sooner.
        allow_weak: Accept database settings under which a power cut can undo a commit. The
            effect of an acked item can then be lost, and no rollback is detected under these
            settings. Also accept transactions that write only unlogged PostgreSQL tables, or that
            write any attached SQLite database.

    Raises:
        DatabaseRolledBack: The database has lost commits of this queue's items. The message states
            how to continue. A rollback is not detected if the queue is a `StoreQueue`.
        WeakDurability: The database's commits are not durable.
        TransactionError: The table must be created, but a transaction is open.
        TypeError: The type of `connection` or `consumer` is not supported.
        ValueError: `table` or `keep` is invalid.

    Example:
        >>> with Inbox(connection, consumer) as inbox:  # doctest: +SKIP
        ...     for item in consumer:
        ...         with inbox.once(item) as fresh:
        ...             if fresh:
        ...                 connection.execute("UPDATE ...")
    """

    fresh: int = 0
    """The number of items whose effect this inbox has committed."""
    repeats: int = 0
    """The number of duplicates that this inbox has acked without an effect."""
    pruned: int = 0
    """The number of rows that this inbox has removed."""

    def __init__(
        self,
        connection: Connection,
        consumer: Consumer[Any],
        *,
        table: str = "mpqueue_inbox",
        keep: float = _KEEP_S,
        allow_weak: bool = False,
    ) -> None:
        if not keep > 0:
            raise ValueError(f"keep must be greater than 0 seconds, not {keep}")
        if not hasattr(consumer, "_owns"):
            raise TypeError(
                f"consumer must be a synchronous consumer, not {type(consumer).__name__}; for an "
                "AsyncConsumer, pass its `consumer` attribute"
            )
        self._database = adapters.wrap(connection)
        self._consumer = consumer
        self._keep = as_seconds(keep)
        self._acks_since_expiry = math.inf
        self._first_new = consumer.queue._counter_stats().next_seq
        self._acked: list[_Acked] = []
        # The items whose transactions have committed, but whose acks are left to an enclosing
        # block, such as `with item:`.
        self._enclosed: deque[Item[Any]] = deque()
        name = self._database.table(table)
        durable = database.require_durable(self._database, allow_weak)
        self._table = self._database.create(
            table,
            f"CREATE TABLE IF NOT EXISTS {name} (queue TEXT NOT NULL, id TEXT NOT NULL, "
            "seq BIGINT NOT NULL, marked_at DOUBLE PRECISION NOT NULL, settled_below BIGINT, "
            "PRIMARY KEY (queue, id))",
            self._database.index(table, "queue, settled_below"),
            self._database.index(table, "queue, marked_at"),
            counter_table_definition(name),
        )
        # An earlier consumer may have committed rows that are not durable yet. Sync them now, or an
        # item could be acked as a duplicate and then lose its effect in a power cut.
        if durable:
            database.sync_visible_commits(self._database)
        self._allow_weak = allow_weak
        self._unlogged: UnloggedTables | None = None
        if self._database.kind == "postgres" and not allow_weak:
            self._unlogged = UnloggedTables(self._database, self._table, counter_table(self._table))
        self._reported_rollback = False
        self._counters: CommitCounters | None = None
        if durable and isinstance(consumer.queue, Queue):
            self._counters = CommitCounters(self._database, self._table, consumer.queue)
            self._counters.check()

    def durability(self) -> dict[str, str]:
        """Return the database settings that determine whether a commit survives a power cut."""
        return self._database.settings()[0]

    @contextlib.contextmanager
    def once(self, item: Item[Any]) -> Iterator[bool]:
        """Run the block in a transaction, commit it, and then ack the item.

        If the block raises, the transaction is rolled back and the item is nacked. Inside
        `with item:` or another inbox's block, the ack is left to that outer block.

        Args:
            item: A reserved item.

        Yields:
            True if the block must apply the item's effect, or False if the item is a duplicate.
            The block runs in both cases. If the value is False and the `with` statement ignores
            it, the block's changes are rolled back.

            A duplicate is dead-lettered instead of acked in two cases: its earlier effect may be
            partial, or it comes from `pipeline.put()` or an outbox and its content differs from
            that of the processed item with the same `once-id`.

        Raises:
            ConsumerGone: The consumer is closed. The transaction was rolled back.
            DatabaseRolledBack: The database has lost earlier commits. The block did not run, and
                the item stays queued without using up an attempt. Later calls wait for one second
                before they raise this error again.
            TransactionError: One of the following happened:

                - A transaction was already open, or the item was already settled.
                - During the block, the item was nacked, dead-lettered or redelivered, or Ctrl-C
                  was caught. The transaction was rolled back.
                - The block ended the transaction itself. If it committed, the effect may be
                  partial, so the item is dead-lettered on its next delivery.
            UnsettledItem: The block tried to ack the item, or left a put unfinished or a write
                uncommitted in another connection or session. The transaction was rolled back.
            ValueError: The item belongs to another consumer.
            WeakDurability: The database's settings are no longer durable, the block wrote only
                unlogged PostgreSQL tables, or it wrote an attached SQLite database that cannot be
                committed atomically. The transaction was rolled back, and the item was nacked.
        """
        ignored = inbox_blocks.ignores_result(sys._getframe(2))
        finish = before_commit(sys._getframe(2), _in_block)
        with self.once_many([item]) as fresh, self._undoing(not fresh, lambda: ignored):
            refuse_early_ack(sys._getframe(2))
            yield bool(fresh)
            finish()

    @contextlib.contextmanager
    def once_many[T](self, items: Iterable[Item[T]]) -> Iterator[list[Item[T]]]:
        """Process several items in one transaction, as `once()` does for a single item.

        Args:
            items: Reserved items. They are acked after the commit, or nacked if the block raises.

        Yields:
            The items whose effects the block must apply. Items that were already applied and
            duplicates within `items` are omitted.

        Raises:
            ConsumerGone: See `once()`.
            DatabaseRolledBack: See `once()`.
            TransactionError: See `once()`.
            UnsettledItem: Nothing was committed, for one of the following reasons:

                - The block did not use the yielded list, or left a loop over it early.
                - The block left a put unfinished, or a write uncommitted in another connection.
                - The `with` statement ignores the list, although only some of the items are new.
            WeakDurability: See `once()`.
            ValueError: An item belongs to another consumer.
        """
        given = list(items)
        # An earlier once() block for the same delivery may have dead-lettered an item through
        # _dead_letter_conflict(). Leave such items out.
        batch = [item for item in given if _CONFLICT not in getattr(item, "_outputs", ())]
        for item in batch:
            if not item.settled and not self._consumer._owns(item):
                raise ValueError(
                    f"item {item.id} belongs to another consumer; create one Inbox per consumer"
                )
        fresh: dict[str, Item[T]] = {}
        ignored = inbox_blocks.ignores_result(sys._getframe(2))
        finish = before_commit(sys._getframe(2), _in_block)
        try:
            refuse_yield(1)
            _require_unsettled(batch)
            self._collect_enclosed(2 * len(batch))
            self._prune_if_due(batch)
            with self._transaction(batch, fresh):
                self._insert_rows(batch, fresh)
                self._require_reserved(batch)  # A lease may have expired during an insert.
                if ignored and 0 < len(fresh) < len(given):
                    raise UnsettledItem(
                        "some of the items are duplicates, which this block would apply again, so "
                        f"it did not run and the items stay queued; {inbox_blocks.USE_THE_LIST}"
                    )
                for item in batch:
                    item._blocks += 1
                before, interrupted = uncommitted.puts_started(), interrupts()
                on_entry = id(sys.exception())
                pending = inbox_blocks.WatchedItems(fresh.values())
                undoing = self._undoing(bool(given and not fresh), lambda: not pending._is_used)
                with retries.refusing_copies(self._consumer.queue._files_uuid, fresh), undoing:
                    yield pending
                if (error := unwinding.hidden_by_close(on_entry)) is not None:
                    raise error
                if interrupts() > interrupted:
                    for item in batch:
                        item._unreserve()
                    raise TransactionError(
                        "the block caught an exception that a signal such as Ctrl-C caused, so its "
                        "work may be unfinished. The transaction was rolled back, and the items "
                        "stay queued; catch the exception outside the block"
                    )
                uncommitted.refuse_uncommitted(before, exempt=_in_block)
                finish()
                if not ignored:
                    pending._require_processed()
        except BaseException as failure:
            if isinstance(failure, DatabaseRolledBack):  # The items are not at fault.
                for item in batch:
                    item._unreserve()
                if self._reported_rollback:  # Slow down a loop that catches this error and retries.
                    time.sleep(_ROLLBACK_PAUSE_S)
                self._reported_rollback = True
            # Any of the items may be at fault. Exit them all with the same exception, so that the
            # queue sees a shared failure and retries each item alone before dead-lettering it.
            with contextlib.ExitStack() as stack:
                for item in batch:
                    stack.push(item)
                raise
        self.fresh += len(fresh)
        self.repeats += len(batch) - len(fresh)
        inbox_blocks.warn_if_requeued(batch, fresh, self._consumer.queue.uuid)
        for item in batch:
            item._blocks -= 1
            if item._blocks:
                self._enclosed.append(item)
            elif not item._rejected:
                self._ack(item)

    def _prune_if_due[T](self, batch: list[Item[T]]) -> None:
        if len(self._acked) >= _PRUNE_EVERY or any(one.seq % _PRUNE_SEQ == 0 for one in batch):
            # After a failed flush, acks cannot be made durable. Acked items may then be
            # redelivered, so their rows must stay in the inbox table.
            with contextlib.suppress(Poisoned):
                self.prune()

    def _insert_rows[T](self, batch: list[Item[T]], fresh: dict[str, Item[T]]) -> None:
        """Insert an inbox row for each item in `batch` that was not processed before.

        Each such item is added to `fresh`, under the key `identity(item)`. A duplicate is
        dead-lettered and removed from `batch` if its earlier effect may be partial, or if its
        content differs from that of the processed item.
        """
        queue = self._consumer.queue
        for item in list(batch):
            marked_at = None
            if (first := fresh.get(identity(item))) is not None:
                applied = _seq_column(first, queue)
            elif (marked_at := self._insert_row(item)) is not None:
                fresh[identity(item)], applied = item, 0
            else:
                applied = self._read_row(item)
            if applied == _INCOMPLETE:
                self._dead_letter(item)
                batch.remove(item)
            elif _has_other_content(item, queue, applied):
                _dead_letter_conflict(item)
                batch.remove(item)
            elif item._blocks and first is None:
                self._refuse_second_block(item, marked_at)

    @contextlib.contextmanager
    def _transaction[T](self, batch: list[Item[T]], fresh: dict[str, Item[T]]) -> Iterator[None]:
        """Run the block in a transaction, and call `_complete(batch, fresh)` before the commit.

        Inside the block, acking an item of `batch` raises an error.
        """
        complete = functools.partial(self._complete, batch, fresh)
        transaction = (
            self._counters.transaction(len(batch), complete)
            if self._counters and batch
            else self._database.transaction(complete, keep_isolation=True)
        )
        with contextlib.ExitStack() as undo, transaction:
            _in_block.add(connection_id := id(self._database.connection))
            undo.callback(_in_block.discard, connection_id)
            # If `_ack_refused` is already set, an outer inbox's block set it and will clear it.
            for item in (each for each in batch if not each._ack_refused):
                undo.callback(setattr, item, "_ack_refused", False)
                item._ack_refused = True
            if self._unlogged and batch:
                self._unlogged.begin()
            yield

    @contextlib.contextmanager
    def _undoing(self, is_duplicate: bool, is_unaware: Callable[[], bool]) -> Iterator[None]:
        """Roll back the block's changes if it has applied the effect of duplicates by mistake.

        That is the case if `is_duplicate` is true and `is_unaware()` returns true after the block.
        `is_duplicate` means that none of the items is new. `is_unaware()` returns whether the block
        ignored the value that `once()` or `once_many()` yielded. The inbox's own changes are kept.
        """
        if is_duplicate:
            self._database.run("SAVEPOINT mpqueue_duplicate")
        yield
        if is_duplicate and is_unaware():
            self._database.end_savepoint("ROLLBACK TO SAVEPOINT mpqueue_duplicate")

    def _key(self, item: Item[Any]) -> tuple[str, str]:
        return self._consumer.queue._files_uuid, identity(item)

    def _insert_row(self, item: Item[Any]) -> float | None:
        """Insert the item's row and return `marked_at`, its timestamp, or None for a duplicate."""
        # Item IDs are reused if the queue's files are restored to an earlier state. A row with this
        # ID belongs to a different item if it records another put time, or was written before this
        # item was put. Replace such a row, so that this item is not skipped as a duplicate. Put
        # times that differ by up to a millisecond count as equal, because a tool that edits an
        # export may round the time.
        enqueued_at = item.enqueued_at if identity(item) == item.id else 0.0
        put = _put_time(item)
        low, high = (put - 1000, put + 1000) if enqueued_at else (_TIMED, _HASHED)
        sql = (
            f"INSERT INTO {self._table} AS saved (queue, id, seq, marked_at) VALUES (?, ?, ?, ?) "
            "ON CONFLICT (queue, id) DO UPDATE SET seq = excluded.seq, "
            "marked_at = excluded.marked_at, settled_below = NULL WHERE saved.marked_at < ? OR "
            f"(saved.seq >= {_TIMED} AND saved.seq < {_HASHED} AND saved.seq NOT BETWEEN ? AND ?)"
        )
        row = [*self._key(item), _INCOMPLETE, marked_at := max(time.time(), enqueued_at)]
        return marked_at if self._database.run(sql, [*row, enqueued_at, low, high]) == 1 else None

    def _refuse_second_block(self, item: Item[Any], marked_at: float | None) -> None:
        """Raise if this delivery has already had a once() block with the same inbox table.

        Inside `with item:`, the application can run several once() blocks for one item. If two of
        them used the same table, the second would find the first one's row and be skipped as a
        duplicate. `marked_at` is the result of `_insert_row()`.
        """
        # Two blocks may use tables of the same name in different databases, so identify a table by
        # its name and the `marked_at` of the item's row. PostgreSQL may round that to 15 digits.
        if marked_at is None:
            sql = f"SELECT marked_at FROM {self._table} WHERE queue = ? AND id = ?"
            [(marked_at,)] = self._database.read(sql, self._key(item))
        row = f"{self._table}@{marked_at:.15g}"
        used = getattr(item, "_outputs", set[str]())
        if row in used:
            raise TransactionError(
                f"item {item.id} was already processed in a `with` block that uses the inbox table "
                f"{self._table}, so this block would be skipped as a duplicate; give each step an "
                "Inbox with its own table"
            )
        item._outputs = used | {row}

    def _read_row(self, item: Item[Any]) -> int:
        sql = f"SELECT seq FROM {self._table} WHERE queue = ? AND id = ?"
        return next((int(seq) for (seq,) in self._database.read(sql, self._key(item))), 0)

    def _dead_letter(self, item: Item[Any]) -> None:
        """Dead-letter an item whose effect may have been committed only in part.

        Neither skipping nor repeating such an effect is safe, so an operator must decide.
        """
        reason = "its inbox transaction was committed before the end of the block"
        item.dead_letter(reason)
        # Dead-lettering acks the item. Make that ack durable before deleting the inbox row, because
        # a redelivery without the row would repeat the effect.
        self._consumer.queue.flush()
        self._database.run(f"DELETE FROM {self._table} WHERE queue = ? AND id = ?", self._key(item))
        log.warn(
            "item %s was dead-lettered because %s; check its effect, then redrive or drop it",
            item.id,
            reason,
        )

    def _complete[T](self, batch: list[Item[T]], fresh: dict[str, Item[T]]) -> None:
        """Just before the commit, record in the inbox table that the items were fully processed.

        `batch` has the transaction's items. `fresh` has those that are not duplicates, and only
        their rows are updated. If any item was nacked, dead-lettered or redelivered in the
        meantime, raise TransactionError so that the transaction is rolled back.
        """
        if rejected := [item for item in batch if item._rejected]:
            raise TransactionError(
                f"item {rejected[0].seq} was nacked or dead-lettered inside the block, so the "
                "transaction was rolled back; raise an exception to retry an item, or dead-letter "
                "it before entering the block"
            )
        if fresh and not self._allow_weak:  # Check again, since database settings can change.
            database.require_durable(self._database, allow_weak=False)
            self._database.require_atomic()
        if self._unlogged and fresh:
            self._unlogged.check()
        self._require_reserved(batch)
        sql = (  # The rows exist, so this upsert always updates them (I5).
            f"INSERT INTO {self._table} (queue, id, seq, marked_at) VALUES (?, ?, ?, ?) "
            "ON CONFLICT (queue, id) DO UPDATE SET seq = excluded.seq"
        )
        queue, now = self._consumer.queue, time.time()
        rows = [(*self._key(item), _seq_column(item, queue), now) for item in fresh.values()]
        self._database.run_many(sql, rows)

    def _require_reserved[T](self, batch: list[Item[T]]) -> None:
        """Raise if an item is no longer in flight, or if the items' consumer is closed.

        In both cases, another delivery may have processed the item.
        """
        _require_in_flight(batch)
        if batch and self._consumer.closed:  # Closing the consumer does not set `Item.settled`.
            raise ConsumerGone(
                f"the consumer of item {batch[0].seq} is closed, so the transaction was rolled "
                "back; finish the block before closing the consumer"
            )

    def _ack(self, item: Item[Any]) -> None:
        with contextlib.suppress(StaleItem):
            self._consumer.ack(item)
        # If the ack failed, the item may be redelivered, so its row must stay in the inbox table.
        if item._acked:
            self._record_ack(item)

    def _collect_enclosed(self, limit: int = sys.maxsize) -> None:
        """Record which items an outer block has acked, so that prune() considers their rows.

        If once() runs inside `with item:` or another inbox's block, it leaves the ack to that block
        and adds the item to `_enclosed`. That list can have thousands of items, so at most `limit`
        are checked. The next call continues after them.
        """
        for _ in range(min(limit, len(self._enclosed))):
            item = self._enclosed.popleft()
            if not item.settled:
                self._enclosed.append(item)
            elif item._acked:
                self._record_ack(item)

    def _record_ack(self, item: Item[Any]) -> None:
        key, name, seq = identity(item), item.id, item.seq
        self._acks_since_expiry += 1
        original = name.startswith(self._consumer.queue.uuid) and name.endswith(f":{seq}")
        self._acked.append(_Acked(key, key != name, original and seq >= self._first_new))

    def prune(self) -> None:
        """Make all acks durable, and remove the rows that are no longer needed.

        `once()` and `once_many()` call this method about once per 1,000 items. If it fails, no
        row is removed. If more than about 10,000 rows have expired, later calls remove the
        rest.

        Raises:
            DatabaseRolledBack: The database has lost earlier commits.
            TransactionError: The connection is in a transaction.
            MpqueueError: `consumer.checkpoint()` failed.
        """
        self._collect_enclosed()
        # Read the queue's floor (in `now`) before checkpoint() makes the acks durable. A row is
        # then never deleted because of an ack that a power cut could still undo. Check for dead
        # letters before calling _counter_stats(). In the opposite order, both calls would miss a
        # dead letter that is redriven in between.
        has_dead_letters = self._has_dead_letters()
        now = self._consumer.queue._counter_stats()
        queue, table = self._consumer.queue._files_uuid, self._table
        cutoff = time.time() - self._keep
        expired = []
        try:
            expired = self._expired(cutoff)
        except NotAQueue, QueueInUse:
            pass  # The queue was renamed or is too busy to scan, so leave the rows for later.
        except (MpqueueError, OSError) as error:  # Unreadable dead letters must not stop the inbox.
            log.warn_rarely(
                "%s: the inbox keeps its expired rows, because it cannot read the queue or its "
                "dead letters (%s); run `mpqueue doctor`",
                self._consumer.queue.path,
                error,
            )
        if self._counters:
            self._counters.sync()
            self._counters.check()
        self._consumer.checkpoint()
        # A row is deleted once every item below the sequence number in its `settled_below` column
        # is resolved. A crash during a move can leave a second copy of an item (I3), so the value
        # depends on whether the acked item may have such a copy:
        # - If it cannot have one, store 0, so that the row is deleted at once.
        # - If the copy may be a dead letter, store nothing, so that the row stays until it expires.
        # - Otherwise, store the next sequence number, because any queued item may be the copy. One
        #   slow item can therefore keep rows until they expire.
        acked = [
            (0 if each.unique else now.next_seq, queue, each.key)
            for each in self._acked
            if not each.explicit and (each.unique or not has_dead_letters)
        ]
        with self._database.transaction():
            if acked:
                sql = f"UPDATE {table} SET settled_below = ? WHERE queue = ? AND id = ?"
                self._database.run_many(sql, acked)
            deleted = self._database.run(
                f"DELETE FROM {table} WHERE queue = ? AND settled_below <= ?", [queue, now.floor]
            )
            for start in range(0, len(expired), _IDS_PER_DELETE):
                ids = expired[start : start + _IDS_PER_DELETE]
                # The unary plus keeps SQLite from choosing an index other than the primary key.
                deleted += self._database.run(
                    f"DELETE FROM {table} WHERE queue = ? AND id IN ({', '.join('?' * len(ids))}) "
                    "AND +marked_at < ? AND seq >= 0",
                    [queue, *ids, cutoff],
                )
        self.pruned += deleted
        self._acked.clear()

    def _dead_letters(self) -> Any:
        try:
            return self._consumer.queue.dead
        except ValueError:  # The queue is itself the dead-letter queue of a StoreQueue.
            return ()

    def _has_dead_letters(self) -> bool:
        try:
            return len(self._dead_letters()) > 0
        except MpqueueError, OSError:
            return True

    def _expired(self, cutoff: float) -> list[str]:
        """Return the IDs of inbox rows older than `cutoff` that match no item or dead letter.

        `cutoff` is a Unix time. If many rows have expired, only some are returned.

        The search reads all N queued items and dead letters. To keep the cost per ack constant,
        skip it and return an empty list unless at least N / 10 items were acked since the previous
        check and more than N / 10 rows are old enough.
        """
        queue, dead = self._consumer.queue, self._dead_letters()
        items = len(queue) + len(dead)
        threshold = items // 10
        if self._acks_since_expiry < threshold:
            return []
        self._acks_since_expiry = 0
        # Allow more rows to be deleted than the inbox adds between two searches, so that the table
        # shrinks even while items keep arriving.
        limit = _EXPIRE_AT_ONCE + 2 * (threshold + len(self._acked))
        sql = (
            f"SELECT id FROM {self._table} WHERE queue = ? AND marked_at < ? AND seq >= 0 "
            "ORDER BY marked_at LIMIT ?"
        )
        # A row must stay if it matches a queued item or dead letter. Read one extra row for each of
        # those, so that up to `limit` rows remain after the matching ones are excluded.
        rows = self._database.read(sql, [queue._files_uuid, cutoff, limit + items])
        expired = {database.text(key) for (key,) in rows}
        if len(expired) <= threshold:
            return []
        # Read the dead letters twice, because an item can be redriven or dead-lettered meanwhile.
        for item in itertools.chain(dead, queue._unresolved(), dead):
            expired.discard(valid_id(item.body, item.headers) or item.id)
        return sorted(expired)[:limit]

    def close(self) -> None:
        """Call `prune()` to delete obsolete rows. The connection and the consumer stay open.

        Raises:
            DatabaseRolledBack: See `prune()`.
            TransactionError: See `prune()`.
            MpqueueError: See `prune()`.
        """
        self.prune()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self.close()
