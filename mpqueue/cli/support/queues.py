"""Open and create queues for the subcommands. See `key_file` for encrypted queues."""

import contextlib
import os
import shlex
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import mpqueue
from mpqueue._util.paths import file_type
from mpqueue._util.plural import count
from mpqueue._util.queue_files import has_segments
from mpqueue.cli.support import arguments, exit_codes, output
from mpqueue.exceptions import Corrupt, FormatError, NotAQueue

if TYPE_CHECKING:
    from mpqueue.reader.files import Meta


def exists(path: str | os.PathLike[str]) -> bool:
    """Return whether the directory contains a queue."""
    return bool(file_type(os.path.join(path, "meta")))


def meta(path: str | os.PathLike[str]) -> Meta:
    """Read the identity and the options of a queue."""
    from mpqueue.reader.files import read_meta

    return read_meta(Path(path))[0]


@contextlib.contextmanager
def lost_meta_as_corruption(path: str) -> Iterator[None]:
    """Convert the error for a missing or invalid `meta` to Corrupt if the queue has segments.

    The command then exits with status 5, which reports corruption.
    """
    from mpqueue.reader.files import UnsupportedVersion

    try:
        yield
    except (FormatError, NotAQueue) as error:
        if isinstance(error, UnsupportedVersion) or not has_segments(path):
            raise
        raise Corrupt(str(error)) from None


def uuids(meta: Meta) -> tuple[str, ...]:
    """Return the UUID of a queue and, if it is a backup, those of the queues it was copied from."""
    return meta.uuid, *(uuid for uuid, _ in meta.previous_uuids)


def open_raw(path: str) -> mpqueue.Queue:
    """Open an existing queue in raw mode, where items are bytes regardless of the codec."""
    return mpqueue.Queue(path, create=False, raw=True)


def create(path: str, options: Mapping[str, Any], raw: bool = True) -> mpqueue.Queue[Any]:
    """Create or open a queue. Report ignored options, and raise UsageError for invalid ones.

    An existing queue whose codec, durability or key_window is incompatible with `options` raises
    OptionsMismatch.
    """
    with (
        exit_codes.as_usage_error(TypeError, ValueError),
        warnings.catch_warnings(action="always", category=RuntimeWarning),
    ):
        warnings.showwarning = lambda message, *_, **__: output.report(f"warning: {message}")
        return mpqueue.Queue(path, raw=raw, **arguments.option_values(options))


@contextlib.contextmanager
def report_unused(queue: mpqueue.Queue[Any]) -> Iterator[None]:
    """If the block raises UsageError and leaves a new, empty queue behind, say how to remove it.

    A queue's codec and key_window cannot be changed, and the user may need different ones after
    correcting the command line. The queue is not deleted here, because another process may be using
    it.
    """
    try:
        yield
    except exit_codes.UsageError:
        with contextlib.suppress(mpqueue.MpqueueError, OSError):
            if queue._created and not len(queue):
                output.report(
                    f"{queue.path}: the new queue is empty and has the codec "
                    f"{queue.options.codec!r}. To let the corrected command choose the queue's "
                    "options, pass another path or, if no other process uses this queue, first "
                    f"run `mpqueue destroy {shlex.quote(str(queue.path))} --yes`"
                )
        raise


def report_dead_letters(path: str, number: int) -> None:
    """Report the number of items that were dead-lettered instead of written, unless it is 0."""
    if number:
        output.report(
            f"{path}: {count(number, 'item', 'were')} dead-lettered instead of written; "
            "`mpqueue dead list` shows why"
        )


def put_count(queue: mpqueue.Queue[Any], estimate: int) -> int:
    """Return the number of items that this handle added, according to the queue's own count.

    The queue's count is exact, but the queue keeps one for at most `max_members` handles. If there
    is no count for this handle, return `estimate`, which is the caller's own count. The estimate
    can be too low if a signal interrupted a put after the item was stored.
    """
    own = (member for member in queue.members() if member.incarnation == queue._incarnation)
    return next((member.items_enqueued for member in own), estimate)
