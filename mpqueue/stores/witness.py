"""Detect that the database of an on-disk store has lost durable commits.

A database silently reverts to an earlier state if its write-ahead log or newest header is corrupt.
The queue therefore counts its commits and puts in the database, and copies the totals to a witness
file. A database whose totals are below those in the file has lost commits.

I1  Totals are copied only after they are durable in the database. The file can thus lag but never
    lead, so a commit does not sync it, and ignores errors in writing it.
I2  The file's checksum covers its inode number, which invalidates a copy. A copy of an open store
    can contain a witness file that is newer than the database.
"""

from __future__ import annotations

import contextlib
import os
import struct
import threading
from collections.abc import Sequence
from typing import NamedTuple

from mpqueue._util import descriptors
from mpqueue._util.log import warn
from mpqueue._util.plural import count
from mpqueue.stores.base import Op, Store
from mpqueue.stores.entry import DEAD_LETTERS, ITEMS, META, TOTALS, checksum, scan

_TOTALS = struct.Struct("<QQ")  # commits, puts
_RECORD = struct.Struct("<16sQQq")
_ITEM_KEYS = (ITEMS, DEAD_LETTERS)


class _Record(NamedTuple):
    """The contents of a witness file."""

    uuid: bytes = b""
    commits: int = 0
    puts: int = 0
    depth: int = 0  # The number of items and dead letters, which limits how many can be lost.


class Witness:
    """The witness file of an open database. The caller holds the store's lock.

    Args:
        store: The store's file or directory, whose owner and mode a new witness file gets.
    """

    def __init__(self, store: str) -> None:
        self._store, self._lock = store, threading.RLock()
        self._file: descriptors.Descriptor | None = None
        self._record: _Record | None = None
        self._commits = self._puts = 0  # The totals in the database, which may not be durable.
        path = store + ("/" if os.path.isdir(store) else "-") + "mpqueue-witness"
        with contextlib.suppress(OSError):
            fd = descriptors.open_or_create(path, os.O_RDWR | os.O_NOFOLLOW, os.stat(store), 0o600)
            self._inode = os.fstat(fd).st_ino.to_bytes(8)
            self._file = descriptors.Descriptor(fd, path)

    def check(self, store: Store, depth: int) -> int | None:
        """Log a warning if commits are lost. Return the estimate of lost items then, or else None.

        `depth` is the number of items and dead letters in the store.
        """
        with self._lock:
            old, new = self._read(), self._load(store, depth)
        if old.uuid == new.uuid:
            lost = max(0, min(old.puts - new.puts, old.depth))
            behind = old.commits > new.commits
        else:  # If the database already has commits, the user has put another queue in its place.
            lost, behind = 0 if new.commits else max(0, old.depth), False
        if lost or behind:
            warn(
                "%s: the database has lost durable commits, because one of its files was "
                "corrupted, deleted or replaced with an older copy. An estimated %s lost, and "
                "acked items may be redelivered; check whether your producers must repeat puts",
                self._store,
                count(lost, "item", "were"),
            )
        with self._lock:
            # If the old record reappeared after a power cut, it would lead the database (I1).
            self._write(new, sync=old.commits > new.commits or old.puts > new.puts)
        return lost if lost or behind else None

    def commit(self, store: Store, ops: Sequence[Op], durable: bool, appended: int) -> None:
        """Commit `ops`, which put or move `appended` items, and update the file."""
        growth = appended - sum(value is None and key.startswith(_ITEM_KEYS) for key, value in ops)
        with self._lock:
            if (record := self._record) is None:  # The process has daemonized.
                depth = sum(1 for prefix in _ITEM_KEYS for _ in scan(store, prefix))
                old, new = self._read(), self._load(store, depth)
                record = old if old.uuid == new.uuid else _Record(new.uuid)
                record = self._record = record._replace(depth=depth)
            commits, puts = self._commits, self._puts
            if durable or appended:
                commits, puts = commits + 1, puts + max(0, growth)
                ops = [*ops, (TOTALS, _TOTALS.pack(commits, puts))]
            store.commit(ops, durable)
            self._commits, self._puts = commits, puts
            if durable or getattr(store, "_always_durable", False):
                self._write(_Record(record.uuid, commits, puts, record.depth + growth))
            elif growth:
                self._record = _Record(*record[:3], record.depth + growth)
                if growth < 0:  # Acked items must not be reported as lost.
                    self._write(self._record)

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            # The user may restore a backup over a closed store. Clear the number of commits, so
            # that this is reported only if it discards items.
            if self._record:
                self._write(self._record._replace(commits=0))
            if self._file:
                self._file.close()

    def _load(self, store: Store, depth: int) -> _Record:
        """Read the totals from the database, and return a record that describes it."""
        value = store.get(TOTALS)
        if not isinstance(value, bytes) or len(value) != _TOTALS.size:
            value = bytes(_TOTALS.size)
        # Clear the highest bit, so that a corrupt total cannot overflow.
        self._commits, self._puts = (total % (1 << 63) for total in _TOTALS.unpack(value))
        return _Record((store.get(META) or b"")[-16:], self._commits, self._puts, depth)

    def _read(self) -> _Record:
        with contextlib.suppress(OSError):
            if self._file:
                data = os.pread(self._file.fileno(), 8 + _RECORD.size, 0)
                if data[:8] == checksum(self._inode + data[8:]):
                    return _Record(*_RECORD.unpack(data[8:]))
        return _Record()

    def _write(self, record: _Record, sync: bool = False) -> None:
        self._record, data = record, _RECORD.pack(*record)
        with contextlib.suppress(OSError):
            if self._file:
                os.pwrite(self._file.fileno(), checksum(self._inode + data) + data, 0)
                if sync:
                    os.fdatasync(self._file.fileno())
