"""Detect that the database of an on-disk store has lost durable commits.

A database silently reverts to an earlier state if its write-ahead log or newest header is corrupt.
The queue therefore counts its commits and puts in the database, and copies the totals to a witness
file. A database whose totals are below those in the file has lost commits.

I1  Totals are copied only after they are durable in the database. The file's totals can therefore
    be lower than the database's, but never higher. An outdated file causes no false alarm, so a
    commit does not sync the file, and ignores errors in writing it.
I2  The file's checksum covers its inode number, so a copied witness file is ignored. If a store is
    copied while it is open, the copied witness file can be newer than the copied database, and
    would cause a false alarm.
I3  Every put updates the totals in the database, even if its commit is not durable. Suppose instead
    that only the next flush counted those puts, and that the database lost that flush but kept the
    puts. They would be reported as lost although they had survived.
"""

import contextlib
import errno
import os
import struct
import threading
from collections.abc import Sequence
from typing import NamedTuple

from mpqueue._util import descriptors
from mpqueue._util.log import warn
from mpqueue._util.plural import count
from mpqueue.stores.base import Op, Store
from mpqueue.stores.entry import DEAD_LETTERS, ITEMS, META, NEXT_DEAD, TOTALS, checksum, scan

_TOTALS = struct.Struct("<QQQ")  # commits, puts, dead_puts
_RECORD = struct.Struct("<16sQQQqq")
_MAGIC = b"mpqueue witness "


class _Record(NamedTuple):
    """The contents of a witness file."""

    uuid: bytes = b""
    commits: int = 0
    puts: int = 0
    dead_puts: int = 0  # The number of dead letters that were ever added.
    depth: int = 0
    dead_depth: int = 0


def _uuid(store: Store) -> bytes:
    return (store.get(META) or b"")[-16:]


class Witness:
    """The witness file of an open database. The caller holds the store's lock.

    Args:
        store: The store's file or directory, whose owner and mode a new witness file gets.
    """

    def __init__(self, store: str) -> None:
        self._store = store
        # Serializes the commits that update the database's totals of commits and puts.
        self._totals_lock = threading.RLock()
        # Protects `_record`, the in-memory copy of the witness file. It is not held during a
        # commit.
        self._lock = threading.RLock()
        self._file: descriptors.Descriptor | None = None
        self._record: _Record | None = None
        # The database's totals of commits, puts and dead letters. They may not be durable yet.
        self._totals = 0, 0, 0
        self._path = path = store + ("/" if os.path.isdir(store) else "-") + "mpqueue-witness"
        try:
            fd = descriptors.open_or_create(path, os.O_RDWR | os.O_NOFOLLOW, os.stat(store), 0o600)
            file = descriptors.Descriptor(fd, path)
            # A power cut can replace the contents of a new file with zeros.
            if (data := os.pread(fd, 4096, 0)).strip(b"\0") and not data.startswith(_MAGIC):
                raise OSError(errno.EEXIST, "it contains other data")
            self._inode, self._file = os.fstat(fd).st_ino.to_bytes(8), file
        except OSError as error:
            self._problem = error.strerror

    def check(self, store: Store, depth: int, dead_depth: int) -> int | None:
        """Detect lost commits, and then reset the witness file to the database's totals.

        Return None if no commits were lost. Otherwise, log a warning and return the estimated
        number of lost items, which can be 0. `depth` and `dead_depth` are the numbers of items and
        dead letters in the store.
        """
        if not self._file:
            warn(
                "%s: cannot use the witness file (%s), so lost commits will not be detected; make "
                "the file writable or move it away, and reopen the store",
                self._path,
                self._problem,
            )
        with self._totals_lock, self._lock:
            intact = self._load_totals(store)
            old, new = self._read(), _Record(_uuid(store), *self._totals, depth, dead_depth)
        if not intact:
            lost, behind = 0, False
        elif old.uuid == new.uuid:
            # A lost put does not matter if its item had already been acked. Limit the estimate to
            # the items that were still queued, plus the dead letters that the lost commits added.
            dead = max(0, min(old.dead_puts - new.dead_puts, old.dead_depth))
            lost = max(0, min(old.puts - new.puts, old.depth + dead))
            behind = old.commits > new.commits
        else:
            # The witness file describes another queue. If the database has no commits yet, it is
            # assumed to have replaced that queue's database, whose items are therefore lost.
            lost, behind = 0 if new.commits else max(0, old.depth + old.dead_depth), False
        if lost or behind:
            warn(
                "%s: the database has lost durable commits, because one of its files was "
                "corrupted, deleted or replaced with an older copy. An estimated %s lost, and "
                "acked items may be redelivered; check whether your producers must repeat puts",
                self._store,
                count(lost, "item", "were"),
            )
        with self._lock:
            # Sync the witness file if its numbers of commits or puts decrease. Otherwise, a power
            # cut could bring back the higher numbers, and the next open would report the loss again
            # (I1).
            self._write(new, sync=old.commits > new.commits or old.puts > new.puts)
        return lost if lost or behind else None

    def commit(self, store: Store, ops: Sequence[Op], durable: bool, appended: int) -> None:
        """Commit `ops`, which put or move `appended` items, and update the witness file."""
        removed = dead_removed = dead_added = 0
        for key, value in ops:
            if value is None:
                removed += key.startswith(ITEMS)
                dead_removed += key.startswith(DEAD_LETTERS)
            elif key == NEXT_DEAD:
                dead_added = appended
        growth, dead_growth = appended - dead_added - removed, dead_added - dead_removed
        if self._record is None:
            with self._lock:
                self._record = self._record or self._resume(store)
        # A commit that is not durable and appends no item, such as a reserve or a plain ack, is not
        # counted in the totals of commits and puts. Do not take `_totals_lock` for it, because a
        # producer may be holding that lock while it waits for the disk.
        if not (durable or appended):
            store.commit(ops, False)
            if growth or dead_growth:
                self._update(growth, dead_growth, False)
            return
        with self._totals_lock:
            commits, puts, dead_puts = self._totals
            totals = commits + 1, puts + max(0, growth + dead_growth), dead_puts + dead_added
            data = _TOTALS.pack(*totals)
            store.commit([*ops, (TOTALS, checksum(data) + data)], durable)
            self._totals = totals
            self._update(growth, dead_growth, durable or getattr(store, "_always_durable", False))

    def _update(self, growth: int, dead_growth: int, durable: bool) -> None:
        """Update `_record`, the in-memory copy of the witness file, after a commit.

        `growth` and `dead_growth` are the changes in the numbers of items and dead letters. The
        totals of commits and puts are copied only if the commit was `durable`. The file is written
        if the commit was durable or reduced the number of stored items.
        """
        with self._lock:
            assert self._record is not None
            uuid, commits, puts, _, depth, dead_depth = self._record
            if durable:
                commits, puts, _ = self._totals
            # Unlike the other totals, `dead_puts` is copied even if its commit is not durable (I1).
            # That cannot cause a false alarm, because check() uses `dead_puts` only to estimate the
            # size of a loss, not to detect one.
            self._record = _Record(
                uuid, commits, puts, self._totals[2], depth + growth, dead_depth + dead_growth
            )
            # Also write the witness file when items are removed. Otherwise, the queue depth in the
            # file would still include acked items, which could later be reported as lost.
            if durable or growth + dead_growth < 0:
                self._write(self._record)

    def close(self) -> None:
        """Close the witness file, after setting the number of commits in it to 0."""
        with self._lock:
            # The user may deliberately restore a backup over a closed store, and the backup has
            # fewer commits. Record 0 commits, so that the missing commits alone cause no warning. A
            # restore that discards queued items is still reported, based on the number of puts.
            if self._record:
                self._write(self._record._replace(commits=0))
            if self._file:
                self._file.close()

    def _resume(self, store: Store) -> _Record:
        """Rebuild the in-memory copy of the witness file after daemonizing reopened the database.

        The totals of commits and puts come from the file if it is valid for this queue. The numbers
        of items and dead letters are counted in the store.
        """
        depth, dead = (sum(1 for _ in scan(store, prefix)) for prefix in (ITEMS, DEAD_LETTERS))
        record, uuid = self._read(), _uuid(store)
        if not self._load_totals(store) or record.uuid != uuid:
            record = _Record(uuid)
        return record._replace(depth=depth, dead_depth=dead)

    def _load_totals(self, store: Store) -> bool:
        """Read the totals of commits, puts and dead letters from the database into `_totals`.

        If the stored value is corrupt, set the totals to 0 and return False.
        """
        value = store.get(TOTALS)
        if isinstance(value, bytes) and value[:8] == checksum(value[8:]):
            self._totals = _TOTALS.unpack_from(value, 8)
            return True
        self._totals = 0, 0, 0
        return value is None

    def _read(self) -> _Record:
        with contextlib.suppress(OSError):
            if self._file:
                data = os.pread(self._file.fileno(), 8 + _RECORD.size, len(_MAGIC))
                if data[:8] == checksum(self._inode + data[8:]):
                    return _Record(*_RECORD.unpack(data[8:]))
        return _Record()

    def _write(self, record: _Record, sync: bool = False) -> None:
        self._record, data = record, _RECORD.pack(*record)
        with contextlib.suppress(OSError):
            if self._file:
                os.pwrite(self._file.fileno(), _MAGIC + checksum(self._inode + data) + data, 0)
                if sync:
                    os.fdatasync(self._file.fileno())
