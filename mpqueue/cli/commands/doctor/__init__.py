"""`mpqueue doctor`: diagnose a queue and its environment without attaching to it."""

import argparse
import os
import resource
import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from stat import S_ISVTX, S_IWGRP, S_IWOTH
from typing import NamedTuple

from rich.table import Column, Table
from rich.text import Text

from mpqueue._core import semaphore
from mpqueue._model import sizing
from mpqueue._util.display import human_time, item_name
from mpqueue._util.linux import boot_id, filesystem, has_nocow_flag
from mpqueue._util.plural import count
from mpqueue.cli.commands.doctor import blockage, space
from mpqueue.cli.support import arguments, exit_codes, output, queues, render
from mpqueue.exceptions import FormatError, NotAQueue
from mpqueue.reader import Inspection, QueueRecord, Report, inspect
from mpqueue.reader.segment import allocated_bytes, list_segments
from mpqueue.reader.stats import allocated_free_bytes, read_detached, read_stats
from mpqueue.reader.verify import verify_sample

EXAMPLES = """\
mpqueue doctor spool
mpqueue doctor spool --json
"""

# The label and color that are printed for each value of `Advice.level`.
_LEVELS = {
    "ok": ("ok", "green"),
    "warning": ("warning", "yellow"),
    "error": ("error", "red"),
    "corrupt": ("error", "red"),
}
_UNSUPPORTED = ("nfs", "cifs", "smb", "9p", "fuse", "virtiofs", "ceph", "gluster", "afs", "lustre")
_LIMITATIONS = {
    "tmpfs": "tmpfs is stored in memory, so a reboot or power cut loses all items; use a disk",
    "overlay": (
        "a container's own filesystem is deleted with the container, and it ignores flushes if it "
        "has the mount option volatile; use a mounted volume"
    ),
}
# The line width for redirected output, large enough that no message is wrapped.
_UNWRAPPED_WIDTH = 10_000
_MANY_ATTEMPTS = 10
_RETRY_SAMPLE = 100  # The number of oldest items whose attempts are checked.
_DEAD_LETTER_METADATA = 16 << 10  # The estimated size of a dead letter's metadata, in bytes.
_MAX_AGE_S = 300
"""The age of the oldest item, in seconds, above which `doctor` warns about the backlog.

docs/_static/prometheus-rules.yml uses the same threshold.
"""


class Advice(NamedTuple):
    """The result of one check. `level` is a key of `_LEVELS`."""

    level: str
    topic: str
    text: str


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the subcommand's arguments."""
    arguments.add_path(parser)
    parser.add_argument("--json", action="store_true", help="print the findings as JSON")


def run(args: argparse.Namespace) -> int:
    """Print the result of each check, and return the exit code.

    The first of these codes that applies is returned:

    - 5: The queue is corrupt, or an internal check has failed.
    - 6: Puts, deliveries or dead-lettering are blocked.
    - 3: The queue is sealed.
    - 0: There are no problems, or only other warnings.
    """
    with queues.lost_meta_as_corruption(args.path):
        advice = list(examine(args.path))
    corrupt = any(entry.level == "corrupt" for entry in advice)
    if args.json:
        output.print_json({"corrupt": corrupt, "findings": [entry._asdict() for entry in advice]})
    else:
        print(*_table(advice), _summary(advice), sep="\n")
    topics = {entry.topic for entry in advice}
    if corrupt:
        return exit_codes.CORRUPT
    if "blocked" in topics:
        return exit_codes.FULL
    return exit_codes.SEALED if "sealed" in topics else exit_codes.OK


def _table(advice: Sequence[Advice]) -> list[str]:
    table = Table.grid(*(Column(overflow="fold") for _ in range(3)), padding=(0, 2, 0, 0))
    for entry in advice:
        table.add_row(Text(*_LEVELS[entry.level]), entry.topic, output.printable(entry.text))
    return render.lines(table, render.width(_UNWRAPPED_WIDTH))


def _summary(advice: Sequence[Advice]) -> str:
    parts = []
    for label in "error", "warning":
        found = (entry.topic for entry in advice if _LEVELS[entry.level][0] == label)
        if topics := dict.fromkeys(found):
            parts.append(f"{label}s: {', '.join(topics)}")
    return "; ".join(parts) or "no problems found"


def examine(path: str) -> Iterator[Advice]:
    """Run every check and yield the results. Raises NotAQueue, FormatError or OSError."""
    report, unchecked = verify_sample(path)
    with inspect(path) as view:
        yield from _location(view)
        yield from _semaphore(view)
        yield from _members(view)
        yield from _history(view)
        yield from _backlog(view, report)
        yield from _retries(view)
        yield from _disk_space(view, report)
        yield from _dead_letters(view)
    yield from _files(report, unchecked)


def _dead_letters(view: Inspection) -> Iterator[Advice]:
    path = view.path / "dead"
    cannot_store = f"dead letters cannot be stored in {path}"
    if path.is_symlink() or (path.exists() and not path.is_dir()):
        yield Advice("error", "blocked", f"{cannot_store}: not a directory; move it elsewhere")
        return
    waiting = _awaiting_dead_letter(view)
    if not (path / "meta").exists():
        # The dead-letter queue may not have been created yet. If it was, and its file `meta` has
        # been lost, _files() reports that.
        if waiting is not None:
            yield _stuck_item(view, waiting, free_bytes=0, backlog=0)
        return
    try:
        counts = verify_sample(path)[0].counts
    except FormatError, NotAQueue:  # _files() reports the error.
        return
    with inspect(path) as letters:
        problems = [
            *blockage.limits(letters, counts, read_stats(letters)),
            *blockage.permissions(letters),
        ]
        if letters.meta.sealed:
            problems.append(f"it is sealed; run {blockage.command(letters, 'seal', '--undo')}")
        control = letters.source.control
        free_bytes = 0 if control is None else allocated_free_bytes(control)
    if waiting is not None and not problems:
        yield _stuck_item(view, waiting, free_bytes, counts.backlog_bytes)
    for text in problems:
        yield Advice("error", "blocked", f"{cannot_store}: {text}")
    if counts.ready:
        remedy = shlex.join(["mpqueue", "dead", "list", str(view.path)])
        text = f"{count(counts.ready, 'dead letter')}; review with `{remedy}`"
        yield Advice("warning", "dead", text)
    else:
        yield Advice("ok", "dead", "no dead letters")


def _awaiting_dead_letter(view: Inspection) -> QueueRecord | None:
    """Return the item that a consumer most recently failed to dead-letter, or None.

    The result is also None if that item has since been resolved.
    """
    control = view.source.control
    if control is None or not (seq := control.values["refused_dead_seq"]):
        return None
    item = next(view._items(from_seq=seq), None)
    return item if item is not None and item.seq == seq else None


def _stuck_item(view: Inspection, item: QueueRecord, free_bytes: int, backlog: int) -> Advice:
    """Explain why `item` has not been dead-lettered yet.

    `free_bytes` is the number of unused bytes in the dead-letter queue's segments, and `backlog` is
    the total size of the existing dead letters in bytes.
    """
    # The dead letter also stores the item's origin, the reason and the failure history.
    frame = len(item.body) + sum(map(len, item.extension.values())) + _DEAD_LETTER_METADATA
    name = f"item {item_name(item.id)}"
    if frame > free_bytes:
        need = space.for_dead_letter(view, frame, backlog)
        cause = space.shortage(view.path, need) or blockage.try_allocation(view.path, need.size)
        if cause:
            if limit := view.options["max_attempts"]:
                remedy = blockage.command(view, "set", f"max_attempts={limit + 1}")
                cause += f", or run {remedy} and restart the consumer to deliver the item again"
            return Advice("error", "blocked", f"{name} cannot be dead-lettered: {cause}")
    text = f"{name} is waiting for a consumer to dead-letter it; if one is running, check its log"
    return Advice("warning", "dead", text)


def _is_shared(view: Inspection) -> bool:
    """Return whether users other than the owner may write to the queue's files."""
    return bool((view.path / "meta").stat().st_mode & (S_IWGRP | S_IWOTH))


def _location(view: Inspection) -> Iterator[Advice]:
    kind = filesystem(view.path)
    stat = view.path.stat()
    yield Advice("ok", "path", f"{view.path}, owner {stat.st_uid}, mode {stat.st_mode & 0o777:o}")
    if stat.st_mode & S_ISVTX and _is_shared(view):
        text = (
            "the directory has the sticky bit, so a consumer cannot delete the segments that "
            f"other users have created; run chmod -t {shlex.quote(str(view.path))}"
        )
        yield Advice("warning", "permissions", text)
    if kind.startswith(_UNSUPPORTED):
        text = f"{kind} does not support coherent shared mappings; move the queue to a local disk"
        yield Advice("warning", "filesystem", text)
    elif kind == "btrfs" and not has_nocow_flag(view.path / "meta"):
        text = (
            "the files use copy-on-write, so an ack can fail if the disk is full; run `chattr +C` "
            "on an empty directory, stop all processes and copy the queue's files into it"
        )
        yield Advice("warning", "filesystem", text)
    elif kind in _LIMITATIONS:
        yield Advice("warning", "filesystem", _LIMITATIONS[kind])
    else:
        yield Advice("ok", "filesystem", f"{kind} has no known limitations")
    if sparse := sum(bool(space.hole_bytes(view, each)) for each in list_segments(view.path)):
        text = (
            f"{count(sparse, 'segment', 'are')} not fully allocated, so a put can fail partway "
            "if the disk fills up; keep some disk space free"
        )
        yield Advice("warning", "allocation", text)
    else:
        yield Advice("ok", "allocation", "the existing segment files are fully allocated")


def _semaphore(view: Inspection) -> Iterator[Advice]:
    found = semaphore.inspect(f"/mpq-{view.meta.uuid}")
    control = view.source.control
    in_use = (0, 0)
    if control is not None and any(member.alive for member in view.members):
        in_use = (control.values["semaphore_device"], control.values["semaphore_inode"])
    if found is None:
        text = (
            "not present; the next open creates it. Containers that use the queue should share "
            "/dev/shm, or they will wait longer for the header lock"
        )
        yield Advice("ok" if not view.members else "warning", "semaphore", text)
    elif found.uid not in (-1, (view.path / "meta").stat().st_uid) and not _is_shared(view):
        text = f"{found.name} belongs to user {found.uid}, not to the owner of the queue"
        yield Advice("warning", "semaphore", text + "; delete it so that it is recreated")
    elif 0 not in (*in_use, *found.identity) and in_use != found.identity:
        text = (
            f"{found.name} differs from the semaphore that the attached processes use, so header "
            "lock waits can take up to 64 ms longer; mount the same /dev/shm in every "
            "container, or start them in one IPC namespace (--ipc=container:NAME). If the "
            "semaphore was deleted, close the queue in every process and open it again"
        )
        yield Advice("warning", "semaphore", text)
    else:
        yield Advice("ok", "semaphore", f"{found.name} is present")


def _members(view: Inspection) -> Iterator[Advice]:
    members = view.members
    alive = [member for member in members if member.alive]
    limit = int(view.options["max_members"])
    if len(alive) >= limit:
        text = (
            f"{count(limit, 'handle')} or more are attached, which fills the member table. "
            "Additional handles work but are not listed; to list them, recreate the queue with a "
            "larger max_members"
        )
        yield Advice("warning", "members", text)
    else:
        dead = len(members) - len(alive)
        text = f"{count(len(alive), 'handle')} attached, {dead} exited (max_members is {limit})"
        yield Advice("ok", "members", text)
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < 256:
        text = f"the open file limit is only {soft}; raise it with `ulimit -n 1024`"
        yield Advice("warning", "limits", text)
    else:
        yield Advice("ok", "limits", f"the open file limit is {soft}")


def _history(view: Inspection) -> Iterator[Advice]:
    counters = view.counters
    lost, torn = counters.get("lost_items", 0), counters.get("torn_items", 0)
    if lost:
        size = output.human_bytes(counters.get("lost_bytes", 0))
        items = count(lost, "item", "were")
        text = f"{items} lost to corruption ({size}); check the disk and the files in corrupt/"
        yield Advice("warning", "losses", text)
    else:
        yield Advice("ok", "losses", "no items have been lost to corruption")
    if torn:
        text = f"{count(torn, 'unflushed item', 'were')} incomplete after a crash and discarded"
        yield Advice("warning", "losses", text)
    control = view.source.control
    if not boot_id():
        text = (
            "the queue cannot be opened, because /proc/sys/kernel/random/boot_id is unreadable; "
            "mount all of /proc, or remove ProcSubset=pid from the systemd unit"
        )
        yield Advice("error", "blocked", text)
    elif control is None:
        reason = view.control.reason if view.control is not None else "the control file is missing"
        text = f"the next open will run recovery: {reason}"
        yield Advice("ok", "recovery", text)
    elif control.values["recoveries"] and view.meta.options["durability"] == "none":
        text = (
            "if the last recovery followed a system crash, an unknown number of unflushed items "
            "were lost; to limit such losses, choose a durability policy other than none"
        )
        yield Advice("warning", "recovery", text)
    elif control.values["recoveries"]:
        limit = control.values["recovered_at_most"]
        text = "the last recovery did not have to discard any unflushed item"
        if limit:
            text = f"up to {count(limit, 'unflushed item')} may have been lost in the last crash"
        yield Advice("warning" if limit else "ok", "recovery", text)
    else:
        yield Advice("ok", "recovery", "no recovery has been needed")
    if control is not None and control.values["fault"]:
        text = (
            "puts are refused because an internal check failed; read the application logs, close "
            "the queue in every process, then open it again"
        )
        yield Advice("corrupt", "fault", text)


def _backlog(view: Inspection, report: Report) -> Iterator[Advice]:
    # Prefer the depth and backlog size from the control file (`report.stated`) to those counted by
    # the scan, which may have skipped items.
    counts = report.counts._replace(**report.stated)
    text = f"{count(counts.depth, 'unacked item')} ({output.human_bytes(counts.backlog_bytes)})"
    now = read_stats(view)
    if now is not None:
        age, waiting = now.oldest_ready_age_seconds, now.ready_items > 0
    else:  # A queue that awaits recovery has no statistics, so find the first item that is due.
        at = time.time()
        due = (each for each in view._items() if (each.due_at or 0) <= at)
        first = next(due, None) if counts.ready else None
        age = 0.0 if first is None else max(0.0, at - (first.due_at or first.enqueued_at))
        waiting = first is not None
    if age:
        text += f"; the oldest is {human_time(age)} old"
    full = now is not None and sizing.fraction_used(now) >= 0.8
    if full:
        text += (
            "; the backlog uses at least 80% of the space that the disk and the queue's limits "
            "allow, so puts may soon block or fail; consume items, free space or raise the limits"
        )
    yield Advice("warning" if full or age > _MAX_AGE_S else "ok", "backlog", text)
    if view.meta.sealed:
        text = f"puts are refused; run {blockage.command(view, 'seal', '--undo')} to allow them"
        yield Advice("warning", "sealed", text)
    consumers = [member for member in view.members if member.alive and member.role == "consumer"]
    if waiting and not consumers:
        text = "items are waiting, but no consumer is attached; start one"
        yield Advice("warning", "consumer", text)
    for consumer in consumers:
        text = f"{blockage.describe_process(consumer)} is the consumer"
        if now is not None:
            text += f" and has {count(now.reserved_items, 'item')} in flight"
        if age > _MAX_AGE_S:
            text += (
                "; it is too slow or stuck. Check its ack rate with `mpqueue top`. Restart it to "
                "redeliver the items in flight, and set lease_timeout to limit later deliveries"
            )
        yield Advice("warning" if age > _MAX_AGE_S else "ok", "consumer", text)
    for text in blockage.find(view, counts, now):
        yield Advice("error", "blocked", text)


def _retries(view: Inspection) -> Iterator[Advice]:
    if view.options["max_attempts"]:
        return
    oldest = islice(view._items(), _RETRY_SAMPLE)
    if failing := [(item.seq, item.attempts) for item in oldest if item.attempts >= _MANY_ATTEMPTS]:
        remedy = blockage.command(view, "set", f"max_attempts={_MANY_ATTEMPTS}")
        text = (
            f"item {failing[0][0]} has failed or crashed the consumer in {failing[0][1]} attempts "
            f"and will be retried forever, which delays other items; run {remedy} to dead-letter "
            "such items"
        )
        yield Advice("warning", "retries", text)


def _fitting_limits(view: Inspection, report: Report, available: int) -> list[str]:
    """Return NAME=VALUE arguments for `mpqueue set` that limit the segments to `available` bytes.

    The arguments set both `max_bytes` and `max_segments`. `max_bytes` alone does not limit the size
    of the files, because segments can be partly unused. The list is empty if the new limits would
    leave too little room for more items, or if `mpqueue set` would not accept them.
    """
    options, counts = view.options, report.counts
    # Compute how many segments fit. Set aside a tenth of the space for dead letters and other
    # files. Subtract one segment, because the consumer may use max_segments + 1 segments when it
    # copies items to the end of the queue, as compaction does.
    segments = available * 9 // 10 // options["segment_size"] - 1
    capacity = sizing.segment_capacity(options["segment_size"], segments)
    max_bytes = min(options["max_bytes"] or capacity, capacity)
    if segments < max(4, len(list_segments(view.path)) + 2) or sizing.is_full(
        max_bytes - counts.backlog_bytes, counts.backlog_bytes, counts.depth
    ):
        return []
    return blockage.valid_assignments({"max_bytes": max_bytes, "max_segments": segments}, options)


def _disk_space(view: Inspection, report: Report) -> Iterator[Advice]:
    options = view.options
    used = 0
    for name in list_segments(view.path).values():
        with suppress(FileNotFoundError):  # The consumer may have reclaimed the segment.
            used += allocated_bytes((view.path / name).stat())
    limit = options["segment_size"] * options["max_segments"]
    # The files can exceed max_bytes by three segments: the oldest and the newest are only partly
    # used, and one more is empty. The old segments that are kept for slow, delayed or retried items
    # ("detached" segments) are only partly used too.
    extra = 3 * options["segment_size"] + sum(size for _, size in read_detached(view))
    if options["max_bytes"]:
        limit = min(limit, options["max_bytes"] + extra)
    growth = max(0, limit - used)
    others = (view.path / name for name in ("meta", "control", "cursor", "keys"))
    disk = os.statvfs(view.path)
    free = disk.f_bavail * disk.f_frsize
    changes = _fitting_limits(view, report, used + free)
    used += sum(file.stat().st_size for file in others if file.exists())
    text = (
        f"{output.human_bytes(free)} free; the queue uses {output.human_bytes(used)} and may grow "
        f"by {output.human_bytes(growth)}"
    )
    if free < growth:
        text += ". Puts fail when the disk is full, so free some space"
        # If old segments are kept for a few slow, delayed or retried items, mention those segments
        # instead of suggesting lower limits, which would not free them.
        if detached := blockage.describe_detached(view):
            text += f"; {detached}"
        elif changes:
            text += f" or run {blockage.command(view, 'set', *changes)}"
    yield Advice("warning" if free < growth else "ok", "disk", text)
    # Blocks that are shared with a snapshot need free space when they are overwritten. Warn if
    # there is not enough for all of them. If less than LARGEST_FOLIO bytes are free,
    # blockage.find() reports the problem as an error instead.
    if space.LARGEST_FOLIO <= free < (shared := space.shared_bytes(view)):
        yield Advice("warning", "disk", blockage.describe_shared(view, shared))
    if disk.f_files and disk.f_favail < 2:
        text = "the disk is out of inodes, so puts fail when they need a new segment; delete files"
        yield Advice("warning", "disk", text)
    # Report a producer's earlier failure to allocate a segment as a warning, not an error. The
    # cause may be gone, or may be a limit that applies only to that producer, which `doctor` cannot
    # test.
    if view.source.control is not None and (refused := view.source.control.values["refused_bytes"]):
        text = (
            f"the last put that needed a new segment could not allocate "
            f"{output.human_bytes(refused)}; if puts still fail, check the free space, and the "
            "producer's disk quota and file size limit (`ulimit -f`)"
        )
        yield Advice("warning", "disk", text)


def _files(report: Report, unchecked: int) -> Iterator[Advice]:
    shown = [finding for finding in report.findings if finding.severity != "note"]
    for finding in shown[:10]:
        level = "corrupt" if finding.severity == "error" else "warning"
        yield Advice(level, "files", f"{finding.file}: {finding.message}")
    if len(shown) > 10:
        more = count(len(shown) - 10, "more finding")
        yield Advice("warning", "files", f"{more}; run `mpqueue verify` for details")
    if unchecked:
        text = (
            f"{count(unchecked, 'item', 'were')} not checked, because doctor reads only a sample "
            "of a large queue; run `mpqueue verify --deep` to check them all"
        )
        yield Advice("ok", "files", text)
    elif not shown:
        text = "all headers are intact; run `mpqueue verify --deep` to check item bodies too"
        yield Advice("ok", "files", text)
