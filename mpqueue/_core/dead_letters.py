"""The dead letters of a queue: what was handed out too often, or was given up by hand.

They are a queue of the same format in `dead/`, made at the first move. The native half moves, each
letter durable there before it is acked here; here are the looks, the ways back and the sweep.

Looking needs no role. Moving letters back, and dropping them, takes the consumer role of `dead/`
for the time of the call, whoever consumes the queue itself.
"""

from __future__ import annotations

import math
import os
import sys
import time
from array import array
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from heapq import nlargest
from itertools import islice
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Generic

from typing_extensions import TypeVar

import mpqueue
from mpqueue._model import extension, layout
from mpqueue._native import Item
from mpqueue._util import log
from mpqueue._util.init_once import refuse_again

if TYPE_CHECKING:
    from mpqueue.codecs.fields import FieldCipher
    from mpqueue.reader import Inspection

T = TypeVar("T", default=bytes)

__all__ = ["DeadLetter", "DeadLetters"]

DIRECTORY = "dead"
_TOGETHER = 256  # letters that one flush is for
_WINDOW_STEP = 64  # the window moves by words of 32 seqs
PARKED = "parked"
"""Reason of what was set aside by hand: it is not given up, so no sweep drops it."""


@dataclass(frozen=True, kw_only=True)
class DeadLetter:
    """What is known of an item that was given up."""

    __module__ = "mpqueue"

    seq: int
    """Its number among the dead letters."""
    id: str
    """uuid:epoch:seq of the item that it was, the same as before and after."""
    body: bytes
    """The payload as it was stored."""
    headers: dict[str, str]
    """Its headers."""
    reason: str
    """"attempts" when max_attempts was reached, else what dead() was told."""
    attempts: int
    """How often it was handed out."""
    dead_at: float
    """Wall clock of the move, seconds."""
    enqueued_at: float | None
    """Wall clock of the first put, seconds; None where nobody has noted it."""
    first_failure: str | None
    """Text of the first failure that its last consumer saw, None when it saw none."""
    first_failed_at: float | None
    """Wall clock of it, seconds."""
    last_failure: str | None
    """Text of the newest failure."""
    last_failed_at: float | None
    """Wall clock of it, seconds."""


Select = Callable[[DeadLetter], bool] | Container[int | str] | Iterable[int | str]


class DeadLetters(Generic[T]):
    """The dead letters of a queue: `q.dead`. Usable while the queue is open.

    A process that died while it moved an item may leave two letters with one id. redrive() puts one
    of them back and drops the other.

    redrive(), drop(), purge() and sweep() concern the letters that are there when they begin. What
    dies meanwhile stays, also an item that has just been put back and dies again.
    """

    __module__ = "mpqueue"

    def __init__(self, queue: mpqueue.Queue[T]) -> None:
        """Use `queue.dead`."""
        refuse_again(self, "path")
        self._queue = queue
        self.path: str = os.path.join(queue.path, DIRECTORY)
        """The directory, which is there from the first move on."""

    @property
    def queue(self) -> mpqueue.Queue[Any] | None:
        """The queue that they are, opened; None when there never was one. Closed with its owner.

        Its items are bytes as they are stored, whatever the codec. Options of it, `capacity` for
        example, are set here. Raises what opening raises.
        """
        owner = self._queue
        if owner.closed:
            if owner._dead is not None:  # Another thread may have opened it during close().
                owner._dead.close()
        elif owner._dead is None or owner._dead.closed:
            owner._dead = None
            if os.path.exists(os.path.join(self.path, "meta")):
                opened = type(owner)(self.path, create=False, raw=True)
                opened._cipher = owner._cipher
                owner._dead = opened
        return owner._dead

    def __len__(self) -> int:
        """How many there are."""
        queue = self.queue
        return 0 if queue is None else len(queue)

    def __bool__(self) -> bool:
        """True, as a queue is: ask for len()."""
        return True

    # ---- looking

    def letters(self) -> Iterator[DeadLetter]:
        """All of them, read from the files. Raises OSError, FormatError.

        Oldest first, but for those that made way for others: see redrive().
        """
        from mpqueue import reader

        if not os.path.exists(os.path.join(self.path, "meta")):
            return
        with reader.inspect(self.path) as view:
            yield from letters_of(view, self._queue._cipher)

    def __iter__(self) -> Iterator[DeadLetter]:
        return self.letters()

    def peek(self) -> DeadLetter | None:
        """The first one, None when there is none."""
        return next(self.letters(), None)

    def value(self, letter: DeadLetter) -> T:
        """What was put: its body, decoded with the codec of the queue.

        CodecError when it cannot be; its `item` then has body, id and seq only.
        """
        decode: Any = self._queue._decode
        if decode is None:
            return letter.body  # type: ignore[return-value]
        item = SimpleNamespace(body=letter.body, id=letter.id, seq=letter.seq, settled=True)
        return decode(item)  # type: ignore[no-any-return]

    # ---- moving and dropping

    def redrive(
        self, select: Select | None = None, *, limit: int | None = None, timeout: float | None = 0
    ) -> int:
        """Put letters back into the queue, as the items that they were; returns how many.

        select: a predicate, which sees every letter before the first one goes, or seqs and ids of
        letters; None takes all. limit: takes at most so many, the first ones.
        Each is put with its id, body and headers and without attempts, durably, and then acked
        here: killed in between, both are there. A second letter with the id of one that goes back
        is dropped. What is not selected stays as it was; where more than the `ack_window` of the
        dead letters lie between one that stays and a selected one, it moves behind the others.

        Waits up to `timeout` seconds for room, then Full; what went back before stays there.
        Raises ConsumerBusy while another process consumes or redrives the dead letters, ValueError
        for a limit or timeout below 0, and as put().
        """
        _check(timeout=timeout)
        return self._each(select, limit, _Back(self._queue, timeout))

    def drop(self, select: Select | None = None, *, limit: int | None = None) -> int:
        """Remove letters for good; returns how many. select, limit and what stays: as redrive()."""
        return self._each(select, limit, None)

    def purge(self) -> int:
        """Remove all of them for good; returns how many."""
        return self.drop()

    def sweep(self, *, older: float | None = None, keep: int | None = None) -> int:
        """Drop what died more than `older` seconds ago, and all but the `keep` that died last;
        returns how many.

        Parked items stay, and do not count.

        older: the option dead_retain when it is None and `keep` too. `queue.checkpoint()` does this
        when the queue has dead_retain. Raises ValueError for one below 0, and as drop().
        """
        _check(older=older)
        _check_count(keep=keep)
        if older is None and keep is None:
            older = self._retain()
        dropped = 0
        if keep is not None:
            # By a moment: what others drop meanwhile must not make newer ones take its place.
            newest = nlargest(keep, (_moment(each) for each in self.letters() if _given_up(each)))
            if len(newest) == keep:
                first = newest[-1] if newest else (math.inf, 0)
                dropped = self.drop(lambda letter: _given_up(letter) and _moment(letter) < first)
        if older is not None:
            before = time.time() - older
            dropped += self.drop(lambda letter: _given_up(letter) and letter.dead_at < before)
        return dropped

    def _retain(self) -> float | None:
        return self._queue.options.dead_retain

    def _sweep_quietly(self) -> None:
        """sweep(), whose failure is a WARNING."""
        try:
            if self._retain() is not None and len(self):
                self.sweep()
        except Exception as error:
            log.warn("%s: old dead letters could not be dropped: %s", self.path, error)

    def _each(self, select: Select | None, limit: int | None, back: _Back | None) -> int:
        """Puts back, or drops, those of now: what went back may be here again before this ends."""
        _check_count(limit=limit)
        queue = self.queue
        if queue is None:
            return 0
        with self._role(queue) as consumer:
            end, reach = self._bounds(queue)
            most = sys.maxsize if limit is None else min(limit, sys.maxsize)
            wanted = None if select is None else self._select(select, end, most)
            work = _Round(consumer, queue, back)
            try:
                work.run(wanted, end, most, reach)
            finally:
                work.leave()
            consumer.checkpoint()
        return work.done

    def _select(self, select: Select, end: int, most: int) -> array[int]:
        """Seqs of the first ones below `end` that are wanted, read from the files."""
        wanted = _predicate(select)
        found = (each.seq for each in self.letters() if each.seq < end and wanted(each))
        return array("Q", islice(found, most))

    def _role(self, queue: Any) -> Any:
        """The log has damaged letters; the others are concerned all the same."""
        return queue.consumer(views=True, on_loss=lambda loss: None)

    def _bounds(self, queue: Any) -> tuple[int, int]:
        """Below which seq all letters lie that are there now, while all that come do not; and how
        far from the oldest one that stays others can be reached."""
        return queue.stats().next_seq, queue.options.ack_window - _WINDOW_STEP

    def __repr__(self) -> str:
        return f"<mpqueue.DeadLetters {self.path!r}>"


class _Back:
    """The way back into the queue."""

    def __init__(self, queue: mpqueue.Queue[Any], timeout: float | None) -> None:
        self.queue = queue
        self.timeout = timeout
        self._seen: dict[str, int] = {}  # ids whose seqs are near each other share a number

    def is_first(self, name: str) -> bool:
        """No letter with this id has gone back yet."""
        epoch, _, seq = name.rpartition(":")
        page, bit = divmod(int(seq), 1024)
        key = f"{epoch}:{page}"
        seen = self._seen.get(key, 0)
        self._seen[key] = seen | 1 << bit
        return not seen >> bit & 1


class _Round:
    """One walk over the dead letters, in the role of their consumer.

    Copies are made for many letters at a time, and are on the disk before their originals go. Those
    that move behind the others get seqs from `end` up, so the walk ends.
    """

    def __init__(self, consumer: Any, queue: Any, back: _Back | None) -> None:
        self.done = 0
        self._consumer = consumer
        self._queue = queue
        self._back = back
        self._going: list[Item[Any]] = []
        self._twins: list[Item[Any]] = []  # of what goes back: acked when that is safe
        self._behind: list[Item[Any]] = []

    def run(self, wanted: array[int] | None, end: int, most: int, reach: int) -> None:
        """wanted: ascending seqs; None: the first `most` below `end`."""
        if wanted is not None:
            most = len(wanted)
        in_the_way = wanted[-1] - reach if wanted else 0
        met = 0
        while met < most:
            item = self._consumer.reserve(0)
            if item is None:
                if not self._settle():
                    return
                continue
            if item.seq >= end:
                self._consumer._stays(item)
                break
            while wanted is not None and met < most and wanted[met] < item.seq:
                met += 1  # it was damaged since
            if met < most and (wanted is None or wanted[met] == item.seq):
                met += 1
                self._take(item)
            elif item.seq < in_the_way:
                self._behind.append(item)
            else:
                self._consumer._stays(item)
            if len(self._going) + len(self._behind) >= _TOGETHER:
                self._settle()
        self._settle()

    def _take(self, item: Item[Any]) -> None:
        first = self._back is None or self._back.is_first(item.id)
        (self._going if first else self._twins).append(item)

    def _settle(self) -> bool:
        """False: there was nothing to do."""
        if not (self._going or self._twins or self._behind):
            return False
        if self._back is None:
            self.done += self._ack(self._going)
        else:
            self.done += self._move(self._going, self._back.queue, self._back.timeout)
        self._ack(self._twins)
        self._move(self._behind, self._queue, 0)
        return True

    def _ack(self, items: list[Item[Any]]) -> int:
        number = len(items)
        self._consumer.ack_many(items)
        items.clear()
        return number

    def _move(self, items: list[Item[Any]], to: Any, timeout: float | None) -> int:
        moved = 0
        while items:
            went = self._consumer._redrive(tuple(items[:_TOGETHER]), to, timeout)
            moved += went
            del items[: went or 1]  # none: the first one was damaged
        return moved

    def leave(self) -> None:
        """What is still in hand stays as it was."""
        for item in (*self._going, *self._twins, *self._behind):
            self._consumer._stays(item)


def _check(**given: float | None) -> None:
    for name, value in given.items():
        if value is not None and not value >= 0:
            raise ValueError(f"{name} is {value}: it takes a number from 0 up, or None")


def _check_count(**given: int | None) -> None:
    _check(**given)
    for name, value in given.items():
        if value is not None and not hasattr(value, "__index__"):
            raise TypeError(f"{name} is {value}: it takes a whole number, or None")


def _given_up(letter: DeadLetter) -> bool:
    return letter.reason != PARKED


def _moment(letter: DeadLetter) -> tuple[float, int]:
    """Of its death; orders letters whatever moved behind the others."""
    return letter.dead_at, letter.seq


def parked(select: Select | None) -> Callable[[DeadLetter], bool]:
    """Selects, of what `select` does, what was set aside by hand."""
    wanted = _predicate(select)
    return lambda letter: letter.reason == PARKED and wanted(letter)


def _predicate(select: Select | None) -> Callable[[DeadLetter], bool]:
    if select is None:
        return lambda letter: True
    if callable(select):
        return select
    if isinstance(select, range):  # to ask it for an id would take all its numbers
        return lambda letter: letter.seq in select
    chosen = _named(select)
    return lambda letter: letter.seq in chosen or letter.id in chosen


def _named(select: Any) -> Container[int | str]:
    """Seqs and ids, to be asked for often."""
    if isinstance(select, (str, bytes, DeadLetter)) or not (
        hasattr(select, "__contains__") or hasattr(select, "__iter__")
    ):
        raise TypeError(
            f"select is a predicate, or several seqs or ids as in [7, 9], not {select!r:.100}"
        )
    if hasattr(select, "__contains__") and not isinstance(select, (list, tuple, set, frozenset)):
        return select  # type: ignore[no-any-return]
    chosen = list(select)
    for one in chosen:
        if not isinstance(one, str) and not hasattr(one, "__index__"):
            raise TypeError(f"a dead letter is named by its seq or its id, not by {one!r:.100}")
    return set(chosen)


# ---- the extension


def letters_of(view: Inspection, cipher: FieldCipher | None = None) -> Iterator[DeadLetter]:
    """The dead letters of an inspected `dead/`, oldest first."""
    for record in view.items():
        yield _letter(
            record.extension,
            cipher,
            seq=record.seq,
            id=record.id,
            body=record.body,
            headers=record.headers,
            dead_at=record.enqueued_at,
        )


def _letter_of(item: Item[Any], cipher: FieldCipher | None) -> DeadLetter:

    return _letter(
        extension.unpack(item._extension),
        cipher,
        seq=item.seq,
        id=item.id,
        body=bytes(item.body),
        headers=item.headers,
        dead_at=item.enqueued_at,
    )


def _letter(entries: Mapping[int, bytes], cipher: FieldCipher | None, **known: Any) -> DeadLetter:
    decrypt = str if cipher is None else cipher.decrypt_reason
    first_at, last_at, first, last = None, None, None, None
    if failures := extension.unpack_history(entries.get(layout.EXT_HISTORY, b"")):
        (first_at, first), (last_at, last) = ((ns / 1e9, text) for ns, text in failures)
    enqueued_at = extension.integer(entries, layout.EXT_ENQUEUED)
    return DeadLetter(
        **known,
        enqueued_at=enqueued_at / 1e9 if enqueued_at else None,
        reason=decrypt(entries.get(layout.EXT_REASON, b"").decode("utf-8", "replace")),
        attempts=extension.integer(entries, layout.EXT_ATTEMPTS),
        first_failure=first and decrypt(first),
        first_failed_at=first_at,
        last_failure=last and decrypt(last),
        last_failed_at=last_at,
    )
