"""backup: a copy of a queue as it was at one moment, while producers and consumer go on.

The moment lies between two looks at `control`: first at what is acked, then at how far items reach.
The segments in between are held by the lock that views of items hold: one that is given back before
it was copied is unlinked, never written over. `control` itself is not copied, so that whoever opens
the copy begins an epoch of its own, and no item put there has the id of one put here.

I1 the copy gets its name when all of it is on the disk. I2 `meta`, without which there is no queue,
is its last file. I3 nothing in the queue changes.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat
import struct
import time
from collections.abc import Iterator
from operator import itemgetter
from pathlib import Path
from uuid import uuid4

from mpqueue._core import forward_state
from mpqueue._core.dead_letters import DIRECTORY
from mpqueue._core.queue import Path as AnyPath
from mpqueue._core.queue import Queue
from mpqueue._model import layout
from mpqueue._model.stats import Backup
from mpqueue._util import descriptors as _files
from mpqueue.exceptions import InternalError, MpqueueError
from mpqueue.reader.acks import Acks
from mpqueue.reader.control import Control, read_control, read_tail
from mpqueue.reader.files import open_file, read_file, read_meta, xxh64
from mpqueue.reader.segment import SEGMENT_NAME

CHUNK = 1 << 20
TRIES = 1000
UNFINISHED = ".mpqueue-tmp"
MAKING_META = "making-meta"
FILES = ("meta", MAKING_META, "cursor", "keys", forward_state.NAME)
COUNTERS = (
    "recoveries",
    "delivered_items",
    "redelivered_items",
    "nacked_items",
    "loss_events",
    "lost_segments",
    "expired_leases",
    "dead_items",
    "moved_items",
)


def create_backup(path: AnyPath, destination: AnyPath) -> Backup:
    """See `mpqueue.backup`."""
    target = Path(os.path.abspath(os.fsdecode(destination)))
    if target.exists() and not (target.is_dir() and not any(target.iterdir())):
        raise FileExistsError(
            errno.EEXIST, "something is there, and a backup makes its own directory", str(target)
        )
    with Queue(path, create=False, raw=True) as queue, contextlib.ExitStack() as stack:
        if target.resolve().is_relative_to(Path(queue.path).resolve()):
            text = "it lies in the queue itself: name a place outside"
            raise FileExistsError(errno.EEXIST, text, str(target))
        moment, letters = _hold(queue, stack)
        with _unfinished(target) as directory:
            if letters is not None:
                (directory / DIRECTORY).mkdir()
                letters.write(directory / DIRECTORY, False)
            moment.write(directory, True)
            size = sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())
            _publish(directory, target, moment.owner)
            _sync(target.parent)
    return Backup(
        path=str(target),
        items=moment.items,
        dead_letters=0 if letters is None else letters.items,
        disk_bytes=size,
    )


def _advance_watermark(queue: Queue) -> None:
    """Flush, so that corruption in the copy is not mistaken for a torn write."""
    # A queue on a failing disk must still be copied.
    with contextlib.suppress(MpqueueError, OSError):
        if queue.stats().unsynced_items:
            queue.flush()


def _hold(queue: Queue, stack: contextlib.ExitStack) -> tuple[_Moment, _Moment | None]:
    """The queue and its dead letters at one moment.

    What moves from one to the other is put there before it is acked here. So all acks are read
    first: then it is in the copy of at least one of them.
    """
    moment = stack.enter_context(_Moment(Path(queue.path)))
    _advance_watermark(queue)
    letters: _Moment | None = None
    for _ in range(TRIES):
        moment.look()
        if letters is None and queue.dead.queue is not None:
            letters = stack.enter_context(_Moment(Path(queue.dead.path)))
            _advance_watermark(queue.dead.queue)
        if letters is not None:
            letters.look()
        if moment.hold() and (letters is None or letters.hold()):
            return moment, letters
    raise InternalError(f"{queue.path}: its segments go faster than they can be opened: try again")


class _Moment:
    """One directory as it was between look() and hold()."""

    def __init__(self, directory: Path) -> None:
        """Raises OSError."""
        self._directory = directory
        self._meta, _ = read_meta(directory)
        self._files: dict[int, int] = {}  # descriptors by generation
        self._control: Control
        self._end = self._claimed = 0
        self._damaged = False

    def __enter__(self) -> _Moment:
        return self

    def __exit__(self, *_: object) -> None:
        for descriptor in self._files.values():
            os.close(descriptor)

    @property
    def items(self) -> int:
        """How many are in it."""
        return self._claimed - self._control.totals["settled_items"]

    def look(self) -> None:
        """What is acked from now on, is not acked in the copy. Raises OSError."""
        control = read_control(self._directory, self._meta)
        if control is None or not control.current:  # though this process has it open
            reason = "it is missing" if control is None else control.reason
            raise InternalError(f"{self._directory}: control cannot be read: {reason}")
        self._control = control

    def hold(self) -> bool:
        """What is put from now on, is not in the copy. Raises OSError.

        False: the consumer gave back what was not held yet, so look again. What is held stays so.
        """
        self._end, self._claimed, _ = read_tail(self._directory)
        last, offset = layout.position_parts(self._end)
        oldest = int(self._control.values["oldest_generation"])
        floor, _ = layout.position_parts(self._control.consumer["floor_position"])
        # Remembered keys may be in frames below the floor, and nowhere else.
        first = oldest if self._meta.options["key_window"] else max(floor, oldest)
        wanted = range(first, last + (offset >= layout.SEGMENT_FIRST))
        opened = {}
        for generation in wanted:
            if generation not in self._files:
                descriptor = _open_held(self._directory / layout.segment_name(generation))
                if descriptor is not None:
                    opened[generation] = descriptor
        _, _, freed = read_tail(self._directory)
        for generation, descriptor in opened.items():
            if generation < freed:  # it may have been taken for reuse before it was locked
                os.close(descriptor)
            else:
                self._files[generation] = descriptor
        missing = [generation for generation in wanted if generation not in self._files]
        self._damaged = bool(missing)
        return not missing or missing[0] >= freed

    # ---- writing

    @property
    def owner(self) -> os.stat_result:
        """The status of meta, whose owner and group the copy keeps."""
        return (self._directory / "meta").stat()

    def write(self, target: Path, forwards: bool) -> None:
        """Writes all files, each synced, `meta` last. forwards: it may. Raises OSError."""
        os.chmod(target, self._directory.stat().st_mode & 0o7777)
        last, offset = layout.position_parts(self._end)
        for generation, descriptor in self._files.items():
            size = os.fstat(descriptor).st_size
            with self._file(target / layout.segment_name(generation)) as out:
                os.posix_fallocate(out, 0, size)  # a hole could not be filled on a full disk
                _copy(descriptor, out, min(size, offset) if generation == last else size)
                # These records may describe flushes of items that are not part of the copy.
                for at in (layout.SEGMENT_WATERMARK_A, layout.SEGMENT_WATERMARK_B):
                    if at + layout.WATERMARK.size <= size:
                        os.pwrite(out, bytes(layout.WATERMARK.size), at)
        if self._meta.options["key_window"]:
            with self._file(target / "keys") as out:
                _write(out, read_file(self._directory / "keys"))
        if forwards:
            with self._file(target / forward_state.NAME) as out:
                _write(out, self._forwarded())
        with self._file(target / "cursor") as out:
            _write(out, 2 * self._cursor())
        with self._file(target / MAKING_META) as out:
            _write(out, 2 * self._newest_meta())
        _sync(target)
        (target / MAKING_META).rename(target / "meta")
        _sync(target)

    def _forwarded(self) -> bytes:
        """What is known of its sink, so that the copy goes on there."""
        try:
            return read_file(self._directory / forward_state.NAME)
        except FileNotFoundError:
            return forward_state.first(self._directory, self._meta.files_uuid)

    @contextlib.contextmanager
    def _file(self, path: Path) -> Iterator[int]:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            _files.inherit_owner(descriptor, self.owner)
            os.fchmod(descriptor, self._meta.options["mode"])
            yield descriptor
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def _newest_meta(self) -> bytes:
        """The newest slot of the file, as marks must be above all that was copied; and a uuid of
        its own, which whoever opens it first replaces."""
        data = read_file(self._directory / "meta", 2 * layout.PAGE)
        slots = (data[: layout.PAGE], data[layout.PAGE :])
        whole = [slot for slot in slots if slot[-8:] == xxh64(slot[:-8], 0).to_bytes(8, "little")]
        values = max(map(layout.META_SLOT.unpack, whole), key=itemgetter("number"))
        lives = [*self._meta.lives, (self._meta.uuid, values["epoch"])]
        lives = lives[-layout.MAX_PREVIOUS_UUIDS :]
        values["own_uuid"] = uuid4().bytes
        values["previous_uuid_count"] = len(lives)
        values["previous_uuids"] = b"".join(
            layout.PREVIOUS_UUID.pack({"uuid": bytes.fromhex(uuid), "epoch": epoch})
            for uuid, epoch in lives
        )
        slot = layout.META_SLOT.pack(values)[:-8]
        return slot + xxh64(slot, 0).to_bytes(8, "little")

    def _cursor(self) -> bytes:
        """A slot with the acks of this moment, as a consumer would have written it then."""
        control = self._control
        acks = Acks(control, None)
        window = int(self._meta.options["ack_window"])
        attempts = [(seq, n) for seq, n in acks.counted().items() if not acks.acked(seq)]
        attempts = sorted(attempts, key=lambda pair: -pair[1])[: layout.CURSOR_ATTEMPTS]
        values = control.values
        size = layout.cursor_slot_bytes(window)
        head = {
            "magic": layout.CURSOR_MAGIC,
            "version": layout.FORMAT_VERSION,
            "slot_bytes": size,
            "number": 1,
            "uuid": bytes.fromhex(self._meta.files_uuid),
            "floor": acks.floor,
            "floor_position": acks.floor_position,
            "next_seq": control.tail["next_seq"],
            "durable_position": values["durable_position"],
            "epoch": self._meta.epoch,
            "written_at": time.time_ns(),
            "totals": layout.TOTALS.pack(control.totals),
            "attempts_count": len(attempts),
            "window": window,
            # Only with this number would an opener count what is missing at the end, and acks that
            # came in while the window was read would be missing, too.
            "durable_items": self._claimed if self._damaged else 0,
        }
        head.update({name: values[name] for name in COUNTERS})
        entries = (layout.CURSOR_ATTEMPT.pack({"seq": s, "attempts": n}) for s, n in attempts)
        body = layout.CURSOR_SLOT.pack(head) + acks.bitmap(window) + b"".join(entries)
        slot = bytearray(body.ljust(size, b"\0"))
        at = layout.CURSOR_SLOT.offset("hash")
        struct.pack_into("<Q", slot, at, xxh64(bytes(slot), self._meta.hash_seed))
        return bytes(slot)


# ---- files


def _open_held(path: Path) -> int | None:
    """A descriptor with the lock that views have, so that the file is not reused; None: no file."""
    try:
        descriptor = open_file(path)
    except FileNotFoundError:
        return None
    lock = struct.pack("hhqqi", fcntl.F_RDLCK, os.SEEK_SET, layout.BYTE_VIEWS, 1, 0)
    try:
        fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, lock + bytes(-len(lock) % 8))
    except BlockingIOError:  # whoever reuses it has it
        os.close(descriptor)
        return None
    except BaseException:
        os.close(descriptor)
        raise
    # As the reader does: read-ahead would make later flushes of a live segment write more.
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
    return descriptor


def _write(descriptor: int, data: bytes) -> None:
    """All of it: on a disk that runs full, a write takes a part and tells of no error."""
    while data:
        data = data[os.write(descriptor, data) :]


def _copy(source: int, target: int, size: int) -> None:
    at = 0
    while at < size and (part := os.pread(source, min(CHUNK, size - at), at)):
        at += os.pwrite(target, part, at)


@contextlib.contextmanager
def _unfinished(target: Path) -> Iterator[Path]:
    """An empty directory beside the target; removed when the block raises."""
    path = target.with_name(target.name + UNFINISHED)
    try:
        path.mkdir(0o700)
    except FileExistsError:
        if not _is_leftover(path):
            text = "it is not what a backup of this user has left: move it away"
            raise FileExistsError(errno.EEXIST, text, str(path)) from None
    lock = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise FileExistsError(
                errno.EEXIST, "another backup to the same place is at work", str(path)
            ) from None
        _clear(path)
        try:
            yield path
        except BaseException:
            _clear(path)
            path.rmdir()
            raise
    finally:
        os.close(lock)


def _publish(directory: Path, target: Path, owner: os.stat_result) -> None:
    """Rename a finished backup and give its directories to the queue's owner.

    The owner changes last, so that root never writes into a directory of another user.
    """
    with contextlib.ExitStack() as stack:
        descriptors = []
        for path in filter(Path.exists, (directory / DIRECTORY, directory)):
            descriptors.append(os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW))
            stack.callback(os.close, descriptors[-1])
        directory.rename(target)
        for descriptor in descriptors:
            _files.inherit_owner(descriptor, owner)


def _is_leftover(path: Path) -> bool:
    """A directory of this user with only what a backup writes: a queue has `control`, too."""
    found = path.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid():
        return False
    return all(
        name in FILES
        or SEGMENT_NAME.fullmatch(name)
        or (name == DIRECTORY and _is_leftover(path / name))
        for name in os.listdir(path)
    )


def _clear(path: Path) -> None:
    """Removes what a backup writes, and nothing else; `meta` first."""
    for name in FILES:
        (path / name).unlink(missing_ok=True)
    for file in list(path.iterdir()):
        if SEGMENT_NAME.fullmatch(file.name):
            file.unlink()
    if (path / DIRECTORY).is_dir():
        _clear(path / DIRECTORY)
        (path / DIRECTORY).rmdir()


def _sync(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
