"""Mutation tests: insert small bugs into the core and check that the fault tests catch each one.

usage: python tests/faults/crash/seeded.py [--only NAME ...] [--built DIR] [--trust]

Each bug is applied to a copy of the core by search and replace. Its test program is then built
and run, and must fail. If the search text does not occur exactly once, the core has changed and
the bug's definition needs updating. Bugs are tested in parallel, one per CPU.

Every program must first pass on the unmodified core, unless --trust is given. --built reuses the
output of `make -C tests/faults/crash BUILD=DIR`, so that only changed files are recompiled.

A bug in a Python module is written into a copy of the installed package, and a test must fail.

Prints one line per bug and a summary. The exit code is 0 only if every bug was caught.
"""

import argparse
import multiprocessing
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from multiprocessing.queues import Queue
from pathlib import Path

import mpqueue

HERE = Path(__file__).resolve().parent
NATIVE = HERE.parents[2] / "mpqueue" / "native"
TIMEOUT_S = 600
EVERYWHERE = ("log/frame.h",)  # Changing these files recompiles the whole core.

POWER = ("power", "1", "600", "6")
REBOOTS = ("reboots", "1", "1000")
BITROT = ("bitrot", "1", "4000")
BITS = (*BITROT, "segment-000000000003")  # This segment has short frames of every kind.
HELD_BITS = (*BITROT, "held")
FILE_FAULTS = (*BITROT, "files")
IO_ERRORS = ("io_errors", "msync")
BACKUP = ("pytest", "cli/backup_import/test_backup_durability.py")


def power_from(seed: int) -> tuple[str, ...]:
    """Return a power search for a rarely exposed bug, starting at a seed known to expose it.

    If the workload changes, the search continues with the following seeds and takes longer.
    """
    return ("power", str(seed), "1500", "6")


def copies(scenario: str, every: int = 3) -> tuple[str, ...]:
    """Return the command that simulates kills during one scenario of `steps`."""
    return ("steps", "1", str(every), "copies", scenario)


def stops(scenario: str, points: int = 300) -> tuple[str, ...]:
    """Return the command that stops the child at `points` points of one scenario."""
    return ("steps", "1", "3", str(points), scenario)


@dataclass(frozen=True)
class Bug:
    """A deliberate bug, made by replacing the only occurrence of `search` in `file`.

    `command` is the test that must detect the bug by failing.
    """

    name: str
    file: str
    search: str
    replace: str
    command: tuple[str, ...]

    def apply(self, directory: Path) -> None:
        """Write the bug into a copy of the sources."""
        (directory / self.file).write_text(self.modified(directory))

    def modified(self, directory: Path) -> str:
        """Return the text of `file` with the bug inserted."""
        text = (directory / self.file).read_text()
        if text.count(self.search) != 1:
            raise LookupError(f"{self.file}: {text.count(self.search)} matches for {self.name!r}")
        return text.replace(self.search, self.replace)


BUGS = (
    Bug(
        "no msync before a put returns",
        "log/flush.c",
        "if (queue->io->msync(queue->io, segment->base + start, to - start) != 0)",
        "if (start > to)",
        POWER,
    ),
    Bug(
        "msync of one page only",
        "log/flush.c",
        "msync(queue->io, segment->base + start, to - start)",
        "msync(queue->io, segment->base + start, 4096)",
        POWER,
    ),
    Bug(
        "a new segment's name is not synced",
        "log/segment_prepare.c",
        "    if (io->sync(io, mpq_dir_fd(queue)) != 0) {\n        int saved = errno;\n",
        "    if (0) {\n        int saved = errno;\n",
        POWER,
    ),
    Bug(
        "the segment of a killed producer is used before its name is synced",
        "recovery/reuse_control.c",
        "    sync_interrupted_changes(queue, found);\n",
        "",
        REBOOTS,
    ),
    Bug(
        "a shortened segment replaces the original before it is synced",
        "recovery/shorten_segment.c",
        "return io->sync(io, fd) == 0;",
        "return true;",
        REBOOTS,
    ),
    Bug(
        "recovery does not rewrite the pages of a failed flush",
        "recovery/write_files.c",
        "if (r->options->poisoned)",
        "if (0)",
        REBOOTS,
    ),
    Bug(
        "an item is published before it is written",
        "producer/put.c",
        "            mpq_claim_write(queue, items, count, &attempt->claim);\n"
        "            status = mpq_claim_publish(queue, items, count, &attempt->claim, error);",
        "            status = mpq_claim_publish(queue, items, count, &attempt->claim, error);\n"
        "            mpq_claim_write(queue, items, count, &attempt->claim);",
        copies("put-none"),
    ),
    Bug(
        "the body's hash is not checked",
        "consumer/ordered_scan.c",
        "if (MPQ_LIKELY(mpq_cached_body_is_valid(queue, out->segment, out->offset, header)))",
        "if (1)",
        BITS,
    ),
    Bug(
        "the body's hash is not checked on the fast path",
        "consumer/reserve_fast.c",
        "if (hash != header.body_hash)",
        "if (hash == 0)",
        (*BITROT, "segment-000000000002"),
    ),
    Bug(
        "the fast path delivers acked items",
        "consumer/reserve_fast.c",
        "return !mpq_is_acked(queue, seq) && ",
        "return ",
        POWER,
    ),
    Bug(
        "a header's hash is not checked",
        "log/frame.c",
        "        if (!correct_bit_error(&info->header, seed))\n"
        "            return MPQ_FRAME_CORRUPT;",
        "",
        BITS,
    ),
    Bug(
        "the lock is taken from an owner that may be alive",
        "shm/robust_lock.c",
        "owner >> 1 == wait->last_owner >> 1 && mpq_member_is_dead(queue, owner >> 1) &&",
        "owner >> 1 == wait->last_owner >> 1 &&",
        stops("put-stopped"),
    ),
    Bug(
        "liveness is checked by pid instead of by file lock",
        "shm/dead_process.c",
        "    if (io->locked(io, mpq_meta_fd(queue), MPQ_BYTE_MEMBERS + incarnation) != 0)",
        "    extern int access(const char *, int);\n"
        "    char entry[32];\n"
        '    __builtin_sprintf(entry, "/proc/%d", (int)mpq_member_pid(queue, incarnation));\n'
        "    if (access(entry, 0) == 0)",
        copies("put-none"),
    ),
    Bug(
        "the lock of a dead owner is never taken",
        "shm/robust_lock.c",
        "owner >> 1 == wait->last_owner >> 1 && mpq_member_is_dead(queue, owner >> 1) &&",
        "owner == 0 &&",
        copies("put-none"),
    ),
    Bug(
        "a live producer's claim becomes a gap",
        "consumer/ordered_scan.c",
        "if (!mpq_member_is_dead(queue, claimant)) {",
        "if (0) {",
        stops("batch-stopped", 100),
    ),
    Bug(
        "a live producer's frame at the watermark becomes a gap",
        "consumer/reserve_wait.c",
        "    if (!mpq_member_is_dead(queue, claimant)) {",
        "    if (0) {",
        stops("put-stopped"),
    ),
    Bug(
        "the tail moves before its record is complete",
        "shm/control.c",
        "    store_half(&control->tail[(select + 1) & 1].position, words, TAIL_WORDS);",
        "    atomic_store(&control->tail_select, select + 1);\n"
        "    store_half(&control->tail[(select + 1) & 1].position, words, TAIL_WORDS);",
        copies("put-none"),
    ),
    Bug(
        "an ack is committed before its record is complete",
        "shm/control.c",
        "    store_half(&control->consumer_record[(select + 1) & 1].window_start,",
        "    atomic_store(&control->consumer_select, select + 1);\n"
        "    store_half(&control->consumer_record[(select + 1) & 1].window_start,",
        copies("ack"),
    ),
    Bug(
        "a batch is published first to last",
        "producer/claim.c",
        "    for (uint32_t i = count; i-- > 0;) {\n        offset -= extent_of(&items[i]);",
        "    offset = claim->offset;\n    for (uint32_t i = 0; i < count; i++) {\n"
        "        offset += i == 0 ? 0 : extent_of(&items[i - 1]);",
        copies("batch"),
    ),
    Bug(
        "segments are reclaimed before both cursor slots have passed them",
        "ack/reclaim.c",
        "mpq_min64(consumer->slot_position[0], consumer->slot_position[1])",
        "mpq_max64(consumer->slot_position[0], consumer->slot_position[1])",
        BITROT,
    ),
    Bug(
        "segments are reclaimed before the cursor is durable",
        "ack/reclaim.c",
        "mpq_min64(consumer->slot_position[0], consumer->slot_position[1])",
        "consumer->record.window_position",
        BITROT,
    ),
    Bug(
        "the cursor is always written to the same slot",
        "ack/cursor.c",
        "    consumer->cursor_next = 1 - slot;",
        "    consumer->cursor_next = slot;",
        power_from(28),
    ),
    Bug(
        "the window start passes a range of lost items before all are counted",
        "ack/corruption.c",
        "mpq_window_append(consumer, &unreadable, MPQ_ENTRY_LOST);",
        "mpq_window_append(consumer, &unreadable, MPQ_ENTRY_RESOLVED);\n"
        "consumer->record.window_start = next_seq - 1;\n"
        "consumer->record.window_position = to;",
        copies("lose", every=1),
    ),
    Bug(
        "a cursor write is not synced",
        "ack/cursor.c",
        "    if (io->datasync(io, fd) != 0) {",
        "    if (0) {",
        POWER,
    ),
    Bug(
        "the cursor records unsynced items as durable",
        "ack/cursor.c",
        "    head->durable_items = mpq_min64(mpq_load(control->durable_items), tail.items);",
        "    head->durable_items = tail.items;",
        power_from(21),
    ),
    Bug(
        "the tag of a window word is ignored",
        "ack/inflight.c",
        "value >> 32 == ((seq >> 5) & 0xFFFFFFFFu) &&",
        "value != 1 &&",
        POWER,
    ),
    Bug(
        "a new handle ignores the poison",
        "producer/claim.c",
        "if (mpq_load(control->poison_errno) != 0)",
        "if (mpq_load(control->poison_errno) != 0 && queue->published)",
        IO_ERRORS,
    ),
    Bug(
        "a failed writeback does not poison the queue",
        "log/flush.c",
        "            mpq_poison(queue, failed, MPQ_STAGE_SEGMENT);",
        "            (void)failed;",
        IO_ERRORS,
    ),
    Bug(
        "the consumer reads above the durable watermark",
        "consumer/ordered_scan.c",
        "    if (mpq_visible_is_durable(queue))\n",
        "    if (0)\n",
        IO_ERRORS,
    ),
    Bug(
        "a segment that fails to open is treated as missing",
        "log/segment.c",
        "        } else if (saved != ENOENT) {\n            errno = saved;",
        "        } else if (0) {\n            errno = saved;",
        ("io_errors", "open"),
    ),
    Bug(
        "recovery derives the next sequence number only from surviving frames",
        "recovery/write_files.c",
        "    if (meta->epoch != 0)\n"
        "        tail.next_seq = mpq_max64(tail.next_seq, meta->seq_high_water);",
        "    tail.next_seq = mpq_max64(r->next, 1);",
        POWER,
    ),
    Bug(
        "recovery treats unsynced data at the window start as durable",
        "recovery/scan_frames.c",
        "guaranteed = is_guaranteed(r, segment->generation, from);",
        "guaranteed = r->last == 0 || is_guaranteed(r, segment->generation, from);",
        power_from(114),
    ),
    Bug(
        "closing does not sync the watermark",
        "log/flush.c",
        "mpq_watermark_write(queue, true)",
        "mpq_watermark_write(queue, false)",
        power_from(46),
    ),
    Bug(
        "a flush does not record the watermark",
        "log/flush.c",
        "    (void)mpq_watermark_write(queue, false);\n",
        "",
        POWER,
    ),
    Bug(
        "the intact items of a torn batch are not counted",
        "recovery/scan_frames.c",
        "        r->torn += r->batch_ready[r->batch_count];\n",
        "",
        POWER,
    ),
    Bug(
        "recovery does not sync its changes",
        "recovery/write_files.c",
        "        int rc = queue->io->msync(queue->io, segment->base, segment->bytes);",
        "        int rc = 0;",
        ("power", "207", "300", "20"),
    ),
    Bug(
        "the generation is absent from the hash seed",
        "log/frame.h",
        "    return hash_seed + generation * MPQ_SEED_GENERATION + offset * MPQ_SEED_OFFSET;",
        "    return hash_seed + (generation & 0) + offset * MPQ_SEED_OFFSET;",
        FILE_FAULTS,
    ),
    Bug(
        "a lost item is not counted",
        "ack/ack.c",
        "        totals->lost_items++;\n",
        "",
        BITS,
    ),
    Bug(
        "the key of a gap is treated as a duplicate",
        "producer/dedup.c",
        "case MPQ_GAP: return FOUND_NONE;",
        "case MPQ_GAP: return FOUND_ITEM;",
        copies("key"),
    ),
    Bug(
        "resolving a gap does not invalidate its key",
        "consumer/ordered_scan.c",
        "mpq_dedup_invalidate(consumer->queue, seq);",
        "",
        copies("key"),
    ),
    Bug(
        "recovery restores the released key of a dead letter",
        "recovery/restore_dedup.c",
        "entry.released ? key_list->next_seq : r->window_start",
        "r->window_start",
        power_from(39),
    ),
    Bug(
        "segments are freed before their keys are saved",
        "ack/reclaim.c",
        "oldest == first && mpq_dedup_save(queue, &error) != MPQ_OK",
        "false",
        power_from(73),
    ),
    Bug(
        "a duplicate does not wait for the flush of the original",
        "producer/put.c",
        "if (keyed->newest != 0)",
        "if (0)",
        POWER,
    ),
    Bug(
        "an item is acked before its copy at the tail exists",
        "retry/requeue.c",
        "        status = copy_to_tail(consumer, seq, error);\n"
        "        if (status == MPQ_OK)\n"
        "            status = mpq_move_commit(consumer, &seq, 1, error);\n",
        "        status = mpq_move_commit(consumer, &seq, 1, error);\n"
        "        if (status == MPQ_OK)\n"
        "            status = copy_to_tail(consumer, seq, error);\n",
        copies("retry"),
    ),
    Bug(
        "an item is acked before its dead letter is durable",
        "retry/item_copy.c",
        "    return mpq_flush_puts(to, &unbounded, error);",
        "    return MPQ_OK;",
        POWER,
    ),
    Bug(
        "the name of dead/ is not synced",
        "shm/meta.c",
        "    if (io->sync(io, parent) != 0)",
        "    if (0)",
        power_from(86),
    ),
    Bug(
        "the name of corrupt/ is not synced",
        "log/quarantine.c",
        "io->sync(io, mpq_dir_fd(queue)) != 0",
        "false",
        ("power", "164", "300", "20"),
    ),
    Bug(
        "a delivery is not counted",
        "ack/attempts.c",
        "    if (entry->attempts < UINT16_MAX)\n        entry->attempts++;",
        "",
        copies("attempts"),
    ),
    Bug(
        "the last nack removes an item before its dead letter exists",
        "retry/dead_letter.c",
        "    status = store(consumer, seq, copy, error);\n    if (status == MPQ_NO_SPACE",
        "    if (resolve_moved(consumer, seq, error) == MPQ_OK)\n"
        "        return store(consumer, seq, copy, error);\n    if (status == MPQ_NO_SPACE",
        copies("last-nack"),
    ),
    Bug(
        "the token of an expired lease can ack a redelivered item",
        "consumer/reserve.c",
        "entry->token = ++consumer->next_token;",
        "entry->token = 1;",
        copies("lease"),
    ),
    Bug(
        "redrive acks a dead letter before its copy is flushed",
        "retry/redrive.c",
        "    return mpq_flush_puts(to, &unbounded, error);",
        "    return mpq_put_flush(to, ticket, &unbounded, error);",
        power_from(262),
    ),
    Bug(
        "the cursor is written before requeued items are flushed",
        "ack/cursor.c",
        "head->moved_items != consumer->moves_flushed",
        "false",
        power_from(580),
    ),
    Bug(
        "the cursor is written before the marks are synced",
        "ack/held.c",
        "queue->io->msync(queue->io, mapping->base + from, to - from) != 0",
        "from > to",
        POWER,
    ),
    Bug(
        "the cursor is written before a held item is flushed",
        "ack/held.c",
        "unflushed ? mpq_flush_now(queue, error) : MPQ_OK",
        "MPQ_OK",
        power_from(2300),
    ),
    Bug(
        "a new consumer does not sync the marks of its predecessor",
        "ack/held_load.c",
        "        mpq_held_dirty(consumer, segment, position);\n",
        "",
        POWER,
    ),
    Bug(
        "a new consumer does not sync the delays within the ack window",
        "ack/held_load.c",
        "if (sync_window_delays(consumer, error)",
        "if (false && sync_window_delays(consumer, error)",
        power_from(499),
    ),
    Bug(
        "a resolved mark takes effect before its number is committed",
        "log/mark.c",
        "mpq_mark_decode(state).number > committed_mark_number",
        "false",
        copies("ack-held"),
    ),
    Bug(
        "the saved attempts of a held item are overwritten before its ack is committed",
        "ack/ack.c",
        "if (entry->held && consumer->record_changed)",
        "if (0)",
        copies("ack-many-held"),
    ),
    Bug(
        "an uncommitted resolved mark is not undone",
        "ack/held_load.c",
        "if (mark.number != 0)",
        "if (0)",
        POWER,
    ),
    Bug(
        "a resolved mark within the ack window is not undone",
        "consumer/ordered_scan.c",
        "else if (mpq_mark_code(out->frame.header.state) == MPQ_MARK_RESOLVED)",
        "else if (0)",
        POWER,
    ),
    Bug(
        "the mark of an acked item within the ack window is not resolved",
        "consumer/ordered_scan.c",
        "        mpq_held_write_resolved(consumer, position);",
        "        ;",
        power_from(225),
    ),
    Bug(
        "a detached segment is freed before both cursor slots have its last mark",
        "ack/reclaim.c",
        "segment->last_mark_number <= mpq_min64(",
        "segment->last_mark_number <= mpq_max64(",
        HELD_BITS,
    ),
    Bug(
        "the sweep deletes detached segments",
        "recovery/segment_sweep.c",
        " || mpq_generations_contain(held, generation)",
        "",
        POWER,
    ),
    Bug(
        "a new consumer does not report missing held items",
        "ack/held_load.c",
        "report_missing(consumer, expected - record->held_items);",
        "record->totals.resolved_items += expected - record->held_items;",
        HELD_BITS,
    ),
    Bug(
        "backup does not fsync its files",
        "_core/backup.py",
        "yield descriptor\n            os.fsync(descriptor)",
        "yield descriptor",
        BACKUP,
    ),
)

# An editable install adds an import hook, which would hide the mutated package on PYTHONPATH.
_PYTEST = """
import sys, pytest
sys.meta_path[:] = [hook for hook in sys.meta_path if "_editable_" not in type(hook).__module__]
sys.exit(pytest.main())
"""


class Rig:
    """Builds and runs test programs against mutated copies of the core."""

    def __init__(self, directory: Path, built: Path) -> None:
        self.directory = directory
        self.built = built

    def run(self, build: Path, command: tuple[str, ...]) -> subprocess.CompletedProcess[str]:
        """Run a test program."""
        # A failing program leaves its queue behind, so give it a temporary directory.
        memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
        with tempfile.TemporaryDirectory(prefix="mpq-seeded-", dir=memory) as scratch:
            words = [str(build / command[0]), *command[1:]]
            env = {**os.environ, "MPQ_CRASH_DIR": scratch, "PYTHONPATH": str(build)}
            if command[0] == "pytest":
                env.pop("MPQ_REQUIRE_RIG", None)  # It would reject a directory in memory.
                words = [sys.executable, "-P", "-c", _PYTEST, "-qrf", "-p", "no:cacheprovider"]
                words += ["-n0", f"--basetemp={scratch}", str(HERE.parents[1] / command[1])]
            return subprocess.run(
                words,
                capture_output=True,
                text=True,
                errors="replace",
                timeout=TIMEOUT_S,
                env=env,
            )

    def with_bug(self, bug: Bug) -> subprocess.CompletedProcess[str]:
        """Build and run the bug's test program with the bug applied. Raise if the build fails."""
        native, build = self.directory / "native", self.directory / "build"
        try:
            if bug.command[0] == "pytest":
                shutil.copytree(Path(mpqueue.__file__).parent, build / "mpqueue")
                shutil.copy(mpqueue._native.__file__, build / "mpqueue")
                bug.apply(build / "mpqueue")
                return self.run(build, bug.command)
            shutil.copytree(NATIVE, native)  # preserves mtimes for make
            kind = "asan" if bug.command[0] == "io_errors" else "fast"
            others = shutil.ignore_patterns("test_*", "canary")  # binaries of tests/native
            shutil.copytree(self.built / kind, build / kind, ignore=others)
            bug.apply(native)
            level = "-O0" if bug.file in EVERYWHERE else "-O1"
            _make(native, build, build / bug.command[0], f"FAST={level}", "WERROR=")
            return self.run(build, bug.command)
        finally:
            shutil.rmtree(self.directory)


def _make(native: Path, build: Path, *words: object) -> None:
    """Run make, and raise CalledProcessError if it fails."""
    subprocess.run(
        ["make", "-s", "-C", str(HERE), f"NATIVE={native}", f"BUILD={build}", *map(str, words)],
        check=True,
        capture_output=True,
        text=True,
    )


_rig: Rig  # set in each worker process


def _init_worker(directory: Path, built: Path, processors: Queue[int]) -> None:
    """Initialize a worker and pin it and its children to one CPU."""
    global _rig
    processor = processors.get()
    os.sched_setaffinity(0, {processor})
    _rig = Rig(directory / f"processor-{processor}", built)


def _reason(done: subprocess.CompletedProcess[str]) -> str:
    for line in (done.stderr + done.stdout).splitlines():
        if "FAILED" in line or "ERROR" in line or "in-memory filesystem" in line:
            return line.strip()[:110]
    return f"exit code {done.returncode}"


def _passes(command: tuple[str, ...]) -> str:
    done = _rig.run(_rig.built, command)
    return "" if done.returncode == 0 else f"{command} fails without a bug: {_reason(done)}"


def _catches(bug: Bug) -> bool:
    began = time.monotonic()
    try:
        done = _rig.with_bug(bug)
        # A test program that fails because it cannot start has not detected the bug.
        seen = "replay: " in done.stderr and "is not permitted here" not in done.stderr
        if bug.command[0] == "pytest":
            seen = "\n1 failed" in done.stdout and "AssertionError" in done.stdout
        what = _reason(done) if seen else f"NOT CAUGHT, {_reason(done)}"
    except subprocess.TimeoutExpired:
        seen, what = False, f"the instrument hangs for {TIMEOUT_S} s"
    print(
        f"{'caught' if seen else 'MISSED'} by {bug.command[0]:5} in "
        f"{time.monotonic() - began:5.1f} s  {bug.name}: {what}",
        flush=True,
    )
    if not seen:
        print(f"replay: python {__file__} --only {shlex.quote(bug.name)}", flush=True)
    return seen


def run(bugs: list[Bug], directory: Path, built: Path | None, *, trust: bool) -> int:
    """Test the bugs, print one line for each, and return the number caught."""
    if built is None:
        built = directory / "built"
        _make(NATIVE, built, f"-j{os.cpu_count() or 1}")
    fork = multiprocessing.get_context("fork")
    processors: Queue[int] = fork.Queue()
    allowed = sorted(os.sched_getaffinity(0))
    for processor in allowed:
        processors.put(processor)
    with ProcessPoolExecutor(
        len(allowed), fork, initializer=_init_worker, initargs=(directory, built, processors)
    ) as pool:
        for failure in pool.map(_passes, () if trust else sorted({b.command for b in bugs})):
            if failure:
                raise AssertionError(failure)
        return sum(pool.map(_catches, bugs))


def main() -> int:
    """Test every seeded bug, or only those whose name contains a string given with --only."""
    parser = argparse.ArgumentParser(description="Seeded bugs that the instruments must catch.")
    parser.add_argument("--only", nargs="*", default=[], help="select bugs by a part of their name")
    parser.add_argument("--built", type=Path, help="existing build directory for the same core")
    parser.add_argument("--trust", action="store_true", help="skip the runs on the unmodified core")
    parser.add_argument(
        "--sample", type=int, choices=range(6), help="test this sixth of the C bugs"
    )
    options = parser.parse_args()
    bugs = [b for b in BUGS if not options.only or any(part in b.name for part in options.only)]
    if not bugs:
        parser.error("no bug has such a name")
    if options.sample is not None:
        native = [bug for bug in bugs if bug.command[0] != "pytest"]
        for bug in set(native) - set(native[options.sample :: 6]):
            bug.modified(NATIVE)  # Fail if the bug no longer matches the source.
            bugs.remove(bug)
    bugs.sort(key=lambda bug: bug.file not in EVERYWHERE)  # the longest builds first
    with tempfile.TemporaryDirectory(prefix="mpq-seeded-") as directory:
        caught = run(bugs, Path(directory), options.built, trust=options.trust)
    if len(bugs) < len(BUGS):
        print(f"a short run: {len(bugs)} bugs, a full check has {len(BUGS)}")
    print(f"seeded: {caught} bugs caught, {len(bugs) - caught} missed")
    return 0 if caught == len(bugs) else 1


if __name__ == "__main__":
    sys.exit(main())
