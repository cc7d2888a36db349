"""Operations on a queue directory as a whole.

`mpqueue.reader` and the modules that use it are imported on demand because they are slow to load.
"""

import os
import pathlib
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import mpqueue
from mpqueue import _native
from mpqueue._core import dead_letters, semaphore
from mpqueue._core.queue import Path, absolute_path
from mpqueue._model.stats import Backup, Repair
from mpqueue._util import log


def destroy(path: Path) -> None:
    """Delete a queue with all of its items and dead letters.

    Unlike ``rm -r``, this also removes the queue's semaphore from ``/dev/shm``. The directory is
    kept if it contains unrelated files. If the call is interrupted, the next call that destroys or
    creates a queue at this path completes the deletion. If the empty directory cannot be removed,
    for example because it is a mount point, a warning is logged.

    Args:
        path: The queue directory.

    Raises:
        QueueInUse: This process or another one has the queue open. Nothing was deleted.
        NotAQueue: There is no queue at `path`.
        LockTimeout: Another process is still destroying the queue.
        OSError: A file could not be deleted.
    """
    destroy_checked(path, lambda: None)


def destroy_checked(path: Path, check: Callable[[], None]) -> None:
    """Call `check` while producers are locked out, and delete the queue unless `check` raises."""
    if name := _native.destroy(directory := absolute_path(path), check):
        semaphore.unlink(name)
    # Failing to remove the directory is not an error, because it is often a mount point or has a
    # parent that only root can write to.
    with suppress(OSError):
        if not os.listdir(directory):
            log.warn(
                "%s: the queue was deleted, but its empty directory could not be removed; remove "
                "it yourself if you no longer need it",
                os.fsdecode(directory),
            )


def inspect(path: Path) -> mpqueue.reader.Inspection:
    """Open a queue for reading its items and counters, without joining it or changing any file.

    Args:
        path: The queue directory. The queue may be in use.

    Returns:
        A context manager. It holds one file descriptor until it is closed or garbage-collected.

    Raises:
        NotAQueue: There is no queue at `path`.
        FormatError: The files have a newer format or are too corrupt to read.
        OSError: A file could not be read.
        ValueError: `path` is empty.

    Example:
        ::

            with mpqueue.inspect("spool") as view:
                print(view.counts(), [record.body for record in view.items()])
    """
    return mpqueue.reader.inspect(path)


def repair(path: Path, *, dry_run: bool = False) -> Repair:
    """Verify a queue and make it usable again after corruption or a failed flush.

    Corrupt data is quarantined in ``corrupt/``, and each loss is counted once. A missing or corrupt
    ``meta`` file is restored from the newest intact copy, which is stored in a segment's header.

    Args:
        path: The queue directory.
        dry_run: Report the corruption and losses without changing anything.

    Returns:
        The numbers of intact, lost and torn items, and which repairs were made.

    Raises:
        QueueInUse: A process has the queue open.
        NotAQueue: There is no queue at `path`.
        FormatError: The format is too new, or ``meta`` is unreadable and was not restored. A dry
            run never restores it.

    Example:
        ::

            print(mpqueue.repair("spool", dry_run=True).lost_items)
    """
    from mpqueue._core.salvage import restore_meta, warn_of_unknown_losses

    directory = pathlib.Path(os.fsdecode(absolute_path(path)))
    restore_meta(directory, dry_run=dry_run)
    unknown = warn_of_unknown_losses(directory)
    if not (dead := directory / dead_letters.DIRECTORY).is_symlink():
        restore_meta(dead, dry_run=dry_run)
        unknown |= warn_of_unknown_losses(dead)
    values = (*_native.repair(bytes(directory), dry_run), unknown)
    fields: dict[str, Any] = dict(zip(Repair.__annotations__, values, strict=True))
    return Repair(**fields)


def backup(path: Path, destination: Path) -> Backup:
    """Copy a queue, which may be in use, to a new directory.

    The copy is a consistent snapshot. It contains the unacked items with their sequence numbers,
    IDs, headers and attempt counts, as well as the deduplication keys, options and dead letters.
    It is an ordinary queue that can be opened in place or moved elsewhere.

    The copy is durable on return. Until then its name has the suffix ``.mpqueue-tmp``. If a backup
    is killed, the next backup to the same destination removes the partial copy.

    Args:
        path: The queue directory. It is opened as by `Queue`, which can raise the same errors.
        destination: A missing or empty directory outside the queue. Its filesystem needs space for
            every segment that contains an unacked item.

    Returns:
        A summary of the copy.

    Raises:
        FileExistsError: `destination` is not empty, is inside the queue, or is being written by
            another backup. Also raised if the path with the suffix ``.mpqueue-tmp`` exists and is
            not a partial backup.
        OSError: A file could not be read or written.

    Example:
        ::

            mpqueue.backup("spool", "/backups/spool-monday")
    """
    from mpqueue._core.backup import create_backup

    return create_backup(path, destination)
