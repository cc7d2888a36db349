"""Check the files of a queue for corruption and recount its unresolved items.

A running consumer can reclaim a segment while it is being read. The acks are therefore read again
after the scan, and only items that are still unresolved are reported as lost.
"""

import os
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from mpqueue._model import layout
from mpqueue._util.plural import count
from mpqueue._util.queue_files import QUEUE_FILE_NAME, SEGMENT_NAME, has_queue
from mpqueue.exceptions import MpqueueError
from mpqueue.reader import forward_check
from mpqueue.reader.acks import Acks
from mpqueue.reader.files import Finding, UnsupportedVersion, check_keys, read_meta
from mpqueue.reader.frame import CORRUPT, GAP, LOST, LOST_HELD, SKIPPED, TORN, Frame
from mpqueue.reader.inspect import Counts, Inspection, Tally
from mpqueue.reader.scan import Scan
from mpqueue.reader.segment import list_segments, open_segment

# verify_sample() checks about _SAMPLE_BYTES of frames before the start of the ack window, and as
# many from there on. Each frame counts as at least _FRAME_COST bytes, which also limits the number
# of frames that are checked.
_SAMPLE_BYTES = 32 << 20
_FRAME_COST = 4096

_PREALLOCATED = (
    "it is preallocated and contains no items; producers will skip it, or the next open will "
    "move it to corrupt/ and create it again"
)


class SegmentCount(NamedTuple):
    """The item counts of one segment, as defined by `Counts`.

    `items` includes ready and claimed frames. Unlike `Counts.resolved`, `resolved` also includes
    the frames below the ack window. `size` is the file size in bytes.
    """

    generation: int
    size: int
    epoch: int
    items: int
    resolved: int
    gaps: int
    corrupt: int
    lost: int
    torn: int
    backlog_bytes: int


class Report(NamedTuple):
    """The result of `verify`.

    Attributes:
        path: The absolute path of the queue directory.
        uuid: The UUID of the queue.
        trusted: Whether the control file is valid and was built since the last boot.
        deep: Whether every body in the scanned segments was verified.
        findings: The problems and observations, most severe first.
        counts: The item counts computed from the frames. Dead letters are not included.
        segments: The counts for each scanned segment. Fully resolved old segments may be omitted.
        stated: The depth and backlog size recorded in the control file, if it is trusted.
    """

    path: str
    uuid: str
    trusted: bool
    deep: bool
    findings: tuple[Finding, ...]
    counts: Counts
    segments: tuple[SegmentCount, ...]
    stated: Mapping[str, int]

    @property
    def corrupt(self) -> bool:
        """Whether any finding is an error."""
        return any(finding.severity == "error" for finding in self.findings)

    def as_dict(self) -> dict[str, Any]:
        """Return the report as a dict that can be serialized to JSON."""
        return {
            "path": self.path,
            "uuid": self.uuid,
            "live_control": self.trusted,
            "deep": self.deep,
            "corrupt": self.corrupt,
            "counts": self.counts._asdict(),
            "stated": dict(self.stated),
            "segments": [segment._asdict() for segment in self.segments],
            "findings": [finding._asdict() for finding in self.findings],
        }


def _dead_letters(path: Path, deep: bool, sample: bool) -> tuple[list[Finding], int]:
    """Verify the dead-letter queue at `path`, and return its problems as `Finding` objects.

    Also return the number of dead letters that were not checked because `sample` is true.
    """
    if not has_queue(path):
        return [], 0
    try:
        report, skipped = _check(path, deep, sample)
    except UnsupportedVersion:
        raise
    except MpqueueError as error:
        return [Finding("error", "dead/meta", -1, -1, str(error))], 0
    findings = list(report.findings)
    # A full disk can interrupt the creation of the dead-letter queue, which then has neither a
    # cursor file nor segments. Do not report the missing cursor in that case, because the creation
    # is completed when the next dead letter is stored.
    if not (path / "cursor").exists() and not any(path.glob("segment-*")):
        findings = [finding for finding in findings if finding.file != "cursor"]
    return [finding._replace(file=f"dead/{finding.file}") for finding in findings], skipped


def verify(path: str | bytes | os.PathLike[str] | os.PathLike[bytes], deep: bool = True) -> Report:
    """Check a queue and its dead-letter queue for corruption, without modifying them.

    The queue may be in use or on read-only media.

    Args:
        path: The queue directory.
        deep: Verify the body of every unresolved item. If false, bodies are verified only where a
            crash or a power cut may have left them incomplete, which is faster.

    Returns:
        A report whose `corrupt` attribute is true if any error was found.

    Raises:
        NotAQueue: The directory does not contain a queue.
        FormatError: The meta file is corrupt, or any file has an unsupported format version.
        OSError: A file cannot be read.

    Example::

        for finding in verify("spool").findings:
            print(finding.severity, finding.file, finding.message)
    """
    return _check(path, deep, sample=False)[0]


def verify_sample(path: str | os.PathLike[str]) -> tuple[Report, int]:
    """Like `verify` with `deep=False`, but check only the oldest items if the backlog is large.

    Missing segment files are still found. Return the report and the number of unresolved items,
    including dead letters, that were not checked. The report counts the unchecked items of the main
    queue as ready.
    """
    return _check(path, deep=False, sample=True)


def _sampled(scan: Scan, acks: Acks) -> Iterator[Frame]:
    """Yield the oldest frames of `scan`, and SKIPPED placeholders for the others.

    Up to _SAMPLE_BYTES of frames are read before the start of the ack window, and up to the same
    amount from there on.
    """
    if acks.held_items == 0:
        scan.skip_below(acks.window_start)
    remaining = {acks.window_start: _SAMPLE_BYTES, layout.SEQ_MAX: _SAMPLE_BYTES}
    for frame in scan:
        yield frame
        if frame.kind != SKIPPED:
            end = acks.window_start if frame.seq < acks.window_start else layout.SEQ_MAX
            remaining[end] -= max(frame.extent, _FRAME_COST)
            if remaining[end] < 0:
                scan.skip_below(end)


def _check(
    path: str | bytes | os.PathLike[str] | os.PathLike[bytes], deep: bool, sample: bool
) -> tuple[Report, int]:
    with Inspection(path) as inspection:
        findings, skipped = _dead_letters(inspection.path / "dead", deep, sample)
        findings = inspection.findings + findings
        if inspection.counters.get("dead_items") and not has_queue(inspection.path / "dead"):
            text = "is missing or empty although items were dead-lettered; its contents are lost"
            findings.append(Finding("warning", "dead", -1, -1, text))
        findings += _check_files(inspection)
        findings += forward_check.check(inspection.path, inspection.meta.files_uuid)
        scan = inspection.scan(deep=deep)
        tallies = defaultdict[int, Tally](lambda: Tally(inspection.acks))
        bad: list[tuple[Frame, int]] = []
        for frame in _sampled(scan, inspection.acks) if sample else scan:
            pending = tallies[frame.generation].add(frame)
            if frame.kind in (CORRUPT, LOST, LOST_HELD, TORN, GAP):
                bad.append((frame, pending))
        for segment in scan.segments:
            findings += segment.findings
        findings += _check_bounds(inspection, scan)
        later, moved = _reread_acks(inspection)
        needed = {number for number, tally in tallies.items() if tally.backlog_bytes and not moved}
        findings = [finding for finding in findings if not _is_resolved(finding, later, needed)]
        absent = _missing_segments(scan)
        for frame, pending in bad:
            still = pending and frame.still_unresolved(inspection.source, later)
            if still != pending:
                tallies[frame.generation].correct(frame, still)
            if still or (not pending and frame.kind != GAP):
                findings.append(_frame_finding(frame, still, absent))
        total = Tally(inspection.acks)
        for tally in tallies.values():
            total.include(tally)
        counts = total.counts(inspection.acks.resolved_in_window())
        stated = _control_counters(inspection)
        if not moved and not total.skipped:
            findings += _compare(counts, stated)
        findings.sort(key=lambda finding: ("error", "warning", "note").index(finding.severity))
        report = Report(
            path=str(inspection.path),
            uuid=inspection.meta.uuid,
            trusted=inspection.trusted,
            deep=deep,
            findings=tuple(findings),
            counts=counts,
            segments=tuple(_per_segment(scan, tallies)),
            stated=stated,
        )
        return report, skipped + total.skipped


def _frame_finding(frame: Frame, pending: int, absent: Mapping[int, int]) -> Finding:
    name = layout.segment_name(frame.generation)
    last = frame.seq + frame.span - 1
    items = f"items {frame.seq} to {last} are" if frame.span > 1 else f"item {frame.seq} is"
    if frame.unnumbered:
        items = f"items with sequence numbers of {frame.seq} or higher are"
    if frame.kind == GAP:
        text = (
            "the producer died or failed before publishing this item; the put never succeeded, "
            "and the consumer will skip the item"
        )
        return Finding("note", name, frame.offset, frame.seq, text)
    if frame.kind == LOST_HELD:
        cause = "data is unreadable" if frame.generation else "segment file is missing or corrupt"
        name = name if frame.generation else "cursor"
        text = f"{count(pending, 'unacked item', 'are')} gone because the {cause}"
    elif frame.kind == TORN and frame.flags & layout.FLAG_BATCH:
        text = f"item {frame.seq} belongs to an incomplete batch"
    elif frame.kind == CORRUPT or (frame.kind == TORN and frame.length):
        text = f"the body of item {frame.seq} ({frame.length} bytes) fails its checksum"
    elif frame.kind == LOST and (first := _missing_segment_for(frame, absent)):
        name = layout.segment_name(first)
        text = f"{items} gone because the file is missing"
        number = absent[first]
        if number > 1:
            text = f"{items} gone because {number} files are missing, starting with this one"
    elif frame.extent:
        text = f"{items} gone because {frame.extent} bytes are unreadable"
    else:
        text = f"{items} gone because the file is missing or truncated"
    severity = "note"
    if not pending:
        text += "; only resolved items are affected"
    elif frame.kind == TORN:
        text += (
            f"; {count(pending, 'item', 'were')} not known to be flushed when the system stopped; "
            "the next open counts this data as torn and quarantines it"
        )
    else:
        severity = "error"
        text += (
            f"; {pending} lost. The consumer will report the loss once and continue. "
            "Alternatively, run `mpqueue repair` to record it now and quarantine the data"
        )
    return Finding(severity, name, frame.offset, frame.seq, text)


def _missing_segments(scan: Scan) -> dict[int, int]:
    """Return {first generation: length} for each series of consecutive missing segments."""
    first, last = max(scan.window_generation, 1), scan.last_generation
    present = [each.generation for each in scan.segments if first <= each.generation <= last]
    pairs = pairwise([first - 1, *present, last + 1])
    return {before + 1: after - before - 1 for before, after in pairs if after - before > 1}


def _missing_segment_for(frame: Frame, absent: Mapping[int, int]) -> int:
    """Return the generation of the missing segment that explains a LOST frame, or 0.

    `absent` is the result of `_missing_segments`. A LOST frame starts where the last readable frame
    ends, so its own generation is often that of the segment before the missing one.
    """
    if frame.generation in absent:
        return frame.generation
    at_end = frame.generation + 1 in absent and not frame.extent
    return frame.generation + 1 if at_end else 0


def _check_files(inspection: Inspection) -> Iterator[Finding]:
    """Report an unusable control file, a failed flush, unknown files and quarantined data."""
    meta, control = inspection.meta, inspection.control
    if control is None or not control.current:
        problem = "missing or too short" if control is None else f"not used: {control.reason}"
        text = f"is {problem}; the next open rebuilds it from the other files"
        if not (inspection.path / "control").exists():
            text = "does not exist yet, which is normal for a backup; the next open creates it"
        yield Finding("note", "control", -1, -1, text)
    # A backup that has neither a cursor file nor segments was copied incompletely. A queue that is
    # not a backup can lack both if its creation was interrupted, which loses no item.
    if meta.previous_uuids and not (
        (inspection.path / "cursor").exists() or list_segments(inspection.path)
    ):
        text = (
            "is missing, and so are all segments, so any items in this copy are lost; copy the "
            "complete backup again"
        )
        yield Finding("error", "cursor", -1, -1, text)
    failed = meta.poison_errno
    if inspection.source.control is not None:
        failed = failed or inspection.source.control.values["poison_errno"]
    if failed:
        text = (
            f"the queue is poisoned: a flush failed with {os.strerror(failed)}; check the disk, "
            "close the queue in every process, then open it again to verify the data"
        )
        yield Finding("error", "meta", -1, -1, text)
    for name in sorted(os.listdir(inspection.path)):
        if name not in ("corrupt", "dead") and not QUEUE_FILE_NAME.fullmatch(name):
            yield Finding("note", name, -1, -1, "is not a queue file and is ignored")
    with suppress(OSError):
        if saved := os.listdir(inspection.path / "corrupt"):
            files = count(len(saved), "file")
            text = f"contains {files} of quarantined data, which you can delete after inspection"
            yield Finding("note", "corrupt", -1, -1, text)


def _check_bounds(inspection: Inspection, scan: Scan) -> Iterator[Finding]:
    """Check the deduplication key file and the segments that `scan` did not read.

    Also check that the next sequence number is neither above the high-water mark nor below the
    window start.
    """
    meta = inspection.meta
    yield from check_keys(inspection.path, meta)
    scanned = {segment.generation for segment in scan.segments}
    for generation, name in list_segments(inspection.path).items():
        if generation in scanned:
            continue
        segment = open_segment(inspection.path, generation, meta)
        ahead = scan.tail_generation is not None and generation > scan.tail_generation
        if segment is None:
            if os.path.lexists(inspection.path / name):
                effect = _PREALLOCATED if ahead else "it is treated as missing"
                yield Finding("warning", name, -1, -1, f"is not a regular file; {effect}")
            continue
        if ahead and not segment.exact_size:
            text = "was truncated or overwritten; " + _PREALLOCATED
            yield Finding("warning", name, -1, -1, text)
        elif not segment.valid:
            text = "has no valid header, but contains no unacked items"
            yield Finding("note", name, -1, -1, text)
        segment.close()
    control = inspection.source.control
    if control is not None and control.tail["next_seq"] > meta.seq_high_water:
        # The high-water mark may have been raised since the meta file was read, so read it again.
        high_water_mark = read_meta(inspection.path)[0].seq_high_water
        if control.tail["next_seq"] > high_water_mark:
            text = (
                f"the high-water mark ({high_water_mark}), which must bound all sequence numbers, "
                f"is below the next sequence number ({control.tail['next_seq']}); sequence numbers "
                "could be reused after a power cut"
            )
            yield Finding("error", "meta", -1, control.tail["next_seq"], text)
    if inspection.acks.window_start > scan.next_seq:
        text = (
            f"the consumer's position ({inspection.acks.window_start}) is beyond the next sequence "
            f"number ({scan.next_seq}), so the acks do not match the segment files; check whether "
            "some of the queue's files were deleted or replaced by older copies"
        )
        yield Finding("error", "cursor", -1, inspection.acks.window_start, text)


def _per_segment(scan: Scan, tallies: defaultdict[int, Tally]) -> Iterator[SegmentCount]:
    sizes = {segment.generation: segment.size for segment in scan.segments}
    for generation in sorted(sizes.keys() | (tallies.keys() - {0})):
        tally = tallies[generation]
        counts = tally.counts(tally.resolved)
        yield SegmentCount(
            generation=generation,
            size=sizes.get(generation, 0),
            epoch=tally.epoch,
            items=counts.ready + counts.claimed,
            resolved=counts.resolved,
            gaps=counts.gaps,
            corrupt=counts.corrupt,
            lost=counts.lost,
            torn=counts.torn,
            backlog_bytes=counts.backlog_bytes,
        )


def _reread_acks(inspection: Inspection) -> tuple[Acks, bool]:
    """Read the acks again. Also return whether a put or the consumer has changed the queue.

    The comparison is with the control file as `inspection` read it.
    """
    with Inspection(inspection.path) as later:
        before, after = (
            control and (control.tail, control.consumer, control.totals)
            for control in (inspection.source.control, later.source.control)
        )
        return later.acks, before != after


def _is_resolved(finding: Finding, later: Acks, needed: Container[int]) -> bool:
    """Return whether the problem `finding` is in a segment that has no unresolved items.

    Such a problem can be ignored. A segment has no unresolved items if the ack window starts after
    it, and it is not in `needed`. `later` has the acks after the scan. `needed` has the generations
    of the segments in which the scan found unresolved items.
    """
    match = SEGMENT_NAME.fullmatch(finding.file)
    if match is None or int(match[1]) in needed:
        return False
    return int(match[1]) < layout.position_parts(later.window_position)[0]


def _control_counters(inspection: Inspection) -> dict[str, int]:
    """Return the control file's depth and backlog size, or {} if the queue awaits recovery."""
    control = inspection.source.control
    if control is None:
        return {}
    return {
        "depth": control.depth,
        "backlog_bytes": max(0, control.tail["bytes"] - control.totals["resolved_bytes"]),
    }


def _compare(counts: Counts, stated: Mapping[str, int]) -> Iterator[Finding]:
    """Compare the scan's `counts` with `stated`, the result of `_control_counters()`.

    This detects losses that the scan missed. Yield a `Finding` for each difference, or none if the
    scan has already found lost items.
    """
    if counts.lost:
        return
    for name, value in stated.items():
        counted = getattr(counts, name)
        if counted != value:
            text = f"{name} is recorded as {value}, but the scan counted {counted}"
            severity = "warning"
            if name == "depth" and counted < value:
                severity = "error"
                items = count(value - counted, "unacked item", "are")
                text += f": {items} missing from the segment files"
            yield Finding(severity, "control", -1, -1, text)
