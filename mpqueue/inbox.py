"""Effectively once: the effect of an item and a mark of it in one transaction of your database.

An item that comes again, because its consumer died before the ack, finds its mark: the effect is
skipped and the item acked. The order is effect and mark, commit, ack, so that a death anywhere
leaves either nothing and the item, or the effect, its mark and the item, or the effect alone.

I1  A mark is committed with the effect or not at all. It is of an item in a queue: what is made of
    the item in the next queue has the same identity, and an effect of its own.
I2  An item is acked only after a commit that holds its mark has returned.
I3  A mark goes only when its item can no longer come: this inbox acked the item, a checkpoint made
    that ack durable, and everything that was in the queue then, copies of the item that a delay or
    a dead-letter queue may have made included, has been settled. Where that is not known, it stays
    for `keep` seconds, and while its item has not been settled where it lay: so do the marks of
    items that may be put twice (header `once-id`), and the newest ones of a consumer that died.
I4  A mark is inserted as incomplete and completed just before the commit. A committed incomplete
    mark means that the block called commit() itself, so the effect may be partial.
"""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING, Any, TypeVar

from mpqueue._sinks import database
from mpqueue._sinks.database import TransactionError, WeakDurability
from mpqueue._util import log
from mpqueue._util.init_once import refuse_again
from mpqueue.exceptions import Closed, Poisoned, StaleItem
from mpqueue.pipeline import identity

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from types import TracebackType
    from typing import Self

    from mpqueue._core.consumer import Consumer, Item
    from mpqueue._sinks.database import Connection

__all__ = ["Inbox", "TransactionError", "WeakDurability"]

T = TypeVar("T")

_KEEP_S = 7 * 86400.0
_PRUNE_EVERY = 1000
_INCOMPLETE = -1  # Stored in the seq column (I4).


class Inbox:
    """The marks of one consumer in the database of one connection.

    >>> with Inbox(connection, consumer) as inbox:  # doctest: +SKIP
    ...     for item in consumer:
    ...         with inbox.once(item) as fresh:
    ...             if fresh:
    ...                 connection.execute("UPDATE ...")

    It is used by one thread at a time, as its connection is; threads that share a consumer have a
    connection and an Inbox each, on the same table. Several queues may share a table.
    """

    fresh: int = 0
    """Items whose effect was committed here."""
    repeats: int = 0
    """Items that had been done before, and were acked without an effect."""
    pruned: int = 0
    """Marks that were removed here."""

    def __init__(
        self,
        connection: Connection,
        consumer: Consumer[Any],
        *,
        table: str = "mpqueue_inbox",
        keep: float = _KEEP_S,
        allow_weak: bool = False,
    ) -> None:
        """Use `table`, and make it when it is not there.

        connection: sqlite3's, or psycopg's (3, not asynchronous), outside of a transaction.
        keep: seconds for which a mark stays when it is not known that its item cannot come again.
        allow_weak: go on with settings under which a power cut may take a commit back after the
        ack became durable; the effect is lost then.

        Raises WeakDurability, TransactionError, ValueError for a name that cannot be, TypeError,
        and what the database raises.
        """
        refuse_again(self, "_table")
        if not keep > 0:
            raise ValueError("keep is a number of seconds above 0")
        self._database = database.wrap(connection)
        self._consumer = consumer
        self._keep = keep
        self._acked: list[str] = []
        self._table = self._database.table(table)
        database.require_durable(self._database, allow_weak)
        self._database.create(
            table,
            f"CREATE TABLE IF NOT EXISTS {self._table} (queue TEXT NOT NULL, id TEXT NOT NULL, "
            "seq BIGINT NOT NULL, marked_at DOUBLE PRECISION NOT NULL, settled_below BIGINT, "
            "PRIMARY KEY (queue, id))",
            self._database.index(table, "queue, settled_below"),
            self._database.index(table, "queue, marked_at"),
        )

    def durability(self) -> dict[str, str]:
        """The settings of the database that decide whether a commit outlives a power cut."""
        return self._database.settings()[0]

    @contextlib.contextmanager
    def once(self, item: Item[Any]) -> Iterator[bool]:
        """Run the block in a transaction, commit it, and then ack the item.

        If the block raises, the transaction is rolled back and the item is nacked.

        Args:
            item: A reserved item.

        Yields:
            True if the block must apply the item's effect, False if it must not.

        Raises:
            TransactionError: The connection is already in a transaction, or the block settled the
                item or ended the transaction. A nack or dead letter rolls the transaction back.
                After a commit inside the block the effect may be partial, so the item is
                dead-lettered on its next delivery.
        """
        with self.once_many([item]) as fresh:
            yield bool(fresh)

    @contextlib.contextmanager
    def once_many(self, items: Iterable[Item[T]]) -> Iterator[list[Item[T]]]:
        """once() for several items in one transaction; gives those whose effect has to be done."""
        held = list(items)
        fresh: dict[str, Item[T]] = {}
        try:
            if any(item.settled for item in held):
                raise TransactionError("an item was settled before its effect: reserve it again")
            if len(self._acked) >= _PRUNE_EVERY:
                with contextlib.suppress(Poisoned):  # no ack can be made durable; the marks wait
                    self.prune()
            with self._database.transaction(lambda: self._complete(held, fresh)):
                for item in list(held):
                    if identity(item) in fresh:
                        continue
                    if self._mark(item):
                        fresh[identity(item)] = item
                    elif self._is_incomplete(item):
                        self._dead_letter(item)
                        held.remove(item)
                yield list(fresh.values())
        except BaseException:
            for item in held:
                if not item.settled:
                    with contextlib.suppress(StaleItem, Closed):
                        item.nack()
            raise
        self.fresh += sum(not item._rejected for item in fresh.values())
        self.repeats += len(held) - len(fresh)
        settled = [item.seq for item in held if item.settled]
        for item in held:
            if not item._rejected:
                self._ack(item)
        if settled:
            raise TransactionError(
                f"item {settled[0]} was settled inside the block or its lease expired; the "
                "transaction was committed. Extend the lease if necessary, and leave the ack to "
                "the block"
            )

    def _key(self, item: Item[Any]) -> tuple[str, str]:
        return self._consumer.queue._files_uuid, identity(item)

    def _mark(self, item: Item[Any]) -> bool:
        # Ids are reused after the queue's files are rolled back. A mark is never older than its
        # item, so an older one belongs to a previous holder of the id and is replaced.
        enqueued_at = item.enqueued_at if identity(item) == item.id else 0.0
        sql = (
            f"INSERT INTO {self._table} AS mark (queue, id, seq, marked_at) VALUES (?, ?, ?, ?) "
            "ON CONFLICT (queue, id) DO UPDATE SET seq = excluded.seq, "
            "marked_at = excluded.marked_at, settled_below = NULL WHERE mark.marked_at < ?"
        )
        marked_at = max(time.time(), enqueued_at)
        return self._database.run(sql, [*self._key(item), _INCOMPLETE, marked_at, enqueued_at]) == 1

    def _unmark(self, item: Item[Any]) -> None:
        self._database.run(f"DELETE FROM {self._table} WHERE queue = ? AND id = ?", self._key(item))

    def _is_incomplete(self, item: Item[Any]) -> bool:
        sql = f"SELECT 1 FROM {self._table} WHERE queue = ? AND id = ? AND seq = ?"
        return bool(self._database.read(sql, [*self._key(item), _INCOMPLETE]))

    def _dead_letter(self, item: Item[Any]) -> None:
        """Neither skipping nor repeating a partial effect is safe, so an operator must decide."""
        reason = "its inbox transaction was committed before the end of the block"
        item.dead_letter(reason)
        self._unmark(item)
        log.warn(
            "item %s was dead-lettered because %s; check its effect, then redrive or drop it",
            item.id,
            reason,
        )

    def _complete(self, held: list[Item[T]], fresh: dict[str, Item[T]]) -> None:
        """Complete the marks, or raise to roll back if the block rejected an item."""
        rejected = [item for item in held if item._rejected]
        # An item acked inside the block is never redelivered, so its effect must be committed.
        if rejected and not any(item.settled and not item._rejected for item in held):
            raise TransactionError(
                f"item {rejected[0].seq} was nacked or dead-lettered inside the block, so the "
                "transaction was rolled back; raise an exception to retry an item, or dead-letter "
                "it before entering the block"
            )
        sql = f"UPDATE {self._table} SET seq = ? WHERE queue = ? AND id = ?"
        self._database.run_many(sql, [(item.seq, *self._key(item)) for item in fresh.values()])
        for item in fresh.values():
            if item._rejected:
                self._unmark(item)

    def _ack(self, item: Item[Any]) -> None:
        try:
            self._consumer.ack(item)
        except StaleItem:
            return  # in other hands by now, where its mark will be found
        if identity(item) == item.id:
            self._acked.append(item.id)

    def prune(self) -> None:
        """Remove the marks of items that cannot come again; once() calls it now and then.

        Makes all acks durable first (`consumer.checkpoint()`), and needs a transaction of its own.
        Raises what these raise; the marks are then still there.
        """
        # In this order: what the checkpoint persists is at least what was read before it.
        now = self._consumer.queue.stats()
        self._consumer.checkpoint()
        queue, table = self._consumer.queue._files_uuid, self._table
        acked = [(now.next_seq, queue, key) for key in self._acked]
        with self._database.transaction():
            if acked:
                sql = f"UPDATE {table} SET settled_below = ? WHERE queue = ? AND id = ?"
                self._database.run_many(sql, acked)
            gone = self._database.run(
                f"DELETE FROM {table} WHERE queue = ? AND settled_below <= ?", [queue, now.floor]
            )
            gone += self._database.run(
                f"DELETE FROM {table} WHERE queue = ? AND marked_at < ? AND seq < ?",
                [queue, time.time() - self._keep, now.floor],
            )
        self.pruned += gone
        self._acked.clear()

    def close(self) -> None:
        """prune(). Connection and consumer stay open."""
        self.prune()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if kind is None:
            self.close()
