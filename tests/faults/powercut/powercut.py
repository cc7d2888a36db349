"""Power cuts on real filesystems: records workloads, cuts them at many points, checks each image.

    python -P tests/faults/powercut/powercut.py --points 2000
    python -P tests/faults/powercut/powercut.py --filesystems xfs,btrfs --points 5000
    python -P tests/faults/powercut/powercut.py --replay DIRECTORY --point N

Needs root, /dev/fuse, loop devices and a C compiler; mpqueue must be importable, because its
independent reader verifies some of the images. See powercut.md for the design.

The exit status is 0 on success, 1 on a violation or an internal failure, and 3 if this machine
cannot run the test. In that case the last line gives the reason.
"""

import argparse
import itertools
import os
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from mpqueue.reader import verify

HERE = Path(__file__).resolve().parent
NATIVE = HERE.parents[2] / "mpqueue" / "native"

IMAGES = {
    "ext4": (160, ["mkfs.ext4", "-qF", "-E", "lazy_itable_init=0"]),
    "ext4-4k": (160, ["mkfs.ext4", "-qF", "-E", "lazy_itable_init=0", "-b", "4096"]),
    "ext4-writeback": (160, ["mkfs.ext4", "-qF", "-E", "lazy_itable_init=0"]),
    "ext4-journal": (160, ["mkfs.ext4", "-qF", "-E", "lazy_itable_init=0"]),
    "xfs": (300, ["mkfs.xfs", "-q", "-f"]),
    "btrfs": (300, ["mkfs.btrfs", "-q", "-f"]),
}
"""The image size in MiB and the mkfs command for each kind of filesystem."""

FULL_POINTS = 2000
DEFAULT = ["ext4", "ext4-4k", "ext4-writeback", "ext4-journal"]
POLICIES = ["group", "sync", "interval", "none"]
OPTIONS = [
    *("small_segments", "capacity", "backoff", "leases", "max_attempts", "deduplication"),
    "option_changes",
]
FEATURES = [
    *OPTIONS,
    *("batches", "delays", "retries", "dead_letters", "full_disk", "reboots", "no_consumer"),
    *("slow_items", "long_delays"),
]
"""In the order of `enum feature` in ledger.h."""

REQUIRED_COUNTERS = [
    "no_space",
    "redriven",
    "reboots",
    "retried",
    "compacted",
    "held_acks",
    "pending",
    "torn",
    "unpromised",
    "again",
    "acks",
    "verified",
    "fscked",
]
"""Counters that must be nonzero after a full run, to show that it exercised these cases."""

VERIFIER = [sys.executable, "-P", str(Path(__file__).resolve()), "--verifier"]


class Missing(Exception):
    """This machine lacks a prerequisite of the power-cut test."""


class Failed(Exception):
    """A crash point violated a guarantee, or the test program failed."""


def main(arguments: list[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    args = _parse(arguments)
    if args.verifier:
        return _verifier()
    work = Path(tempfile.mkdtemp(prefix="powercut-", dir=_memory()))
    try:
        _need(args.filesystems)
        program = _build((args.build or work / "build").resolve(), args.native)
        if args.replay is not None:
            return _replay(program, work, args)
        return _run(program, work, args)
    except Missing as reason:
        print(f"powercut: not possible here: {reason}")
        return 3
    except Failed as failure:
        print(f"powercut: {failure}", file=sys.stderr)
        return 1
    finally:
        shutil.rmtree(work, ignore_errors=True)


def _parse(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument(
        "--points", type=int, default=FULL_POINTS, help="crash points, excluding nested cuts"
    )
    parser.add_argument(
        "--per-recording", type=int, default=100, help="points per recording (0: 1.5 per flush)"
    )
    parser.add_argument("--lanes", type=int, default=2, help="recordings at a time")
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--filesystems", type=lambda s: s.split(","), default=DEFAULT)
    parser.add_argument("--policies", type=lambda s: s.split(","), default=POLICIES)
    parser.add_argument(
        "--verify-every", type=int, default=10, help="verify every Nth point (0: never)"
    )
    parser.add_argument("--native", type=Path, default=NATIVE, help="the core's sources")
    parser.add_argument("--build", type=Path, default=None, help="build directory to reuse")
    parser.add_argument("--keep", type=Path, default=None, help="where to save a failed recording")
    parser.add_argument("--replay", type=Path, default=None, help="saved recording to replay")
    parser.add_argument("--point", type=int, default=0)
    parser.add_argument("--verifier", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args(arguments)
    for kind in args.filesystems:
        if kind not in IMAGES:
            parser.error(f"unknown filesystem {kind}; choose from {', '.join(IMAGES)}")
    if args.seed is None:
        args.seed = int.from_bytes(os.urandom(4), "little")
    return args


# ---- Prerequisites


def _memory() -> str | None:
    return "/dev/shm" if os.access("/dev/shm", os.W_OK) else None


def _need(kinds: list[str]) -> None:
    if os.geteuid() != 0:
        raise Missing("this needs root")
    for device in ("/dev/fuse", "/dev/loop-control"):
        if not os.path.exists(device):
            raise Missing(f"there is no {device}")
    os.environ["PATH"] = os.environ.get("PATH", "") + ":/usr/sbin:/sbin"
    for tool in ["cc", "make", "losetup", *{IMAGES[kind][1][0] for kind in kinds}]:
        if shutil.which(tool) is None:
            raise Missing(f"there is no {tool}")


def _build(build: Path, native: Path) -> Path:
    done = subprocess.run(
        ["make", "-s", "-j2", "-C", str(HERE), f"NATIVE={native.resolve()}", f"BUILD={build}"],
        capture_output=True,
        text=True,
    )
    if done.returncode != 0:
        raise Failed(f"the instrument does not compile:\n{done.stderr}")
    return build / "powercut"


def _image(lane: Path, kind: str) -> Path:
    image = lane / f"{kind}.img"
    if not image.exists():
        megabytes, command = IMAGES[kind]
        with open(image, "wb") as file:
            file.truncate(megabytes << 20)
        done = subprocess.run([*command, str(image)], capture_output=True, text=True)
        if done.returncode != 0:
            raise Failed(f"{' '.join(command)}: {done.stderr}")
    return image


# ---- One recording


def _verdict(path: str) -> str:
    """Return the result of `mpqueue verify --deep` as one line.

    The verifier does not trust the control file, which was written under a different boot id.
    """
    try:
        report = verify(path, deep=True)
    except Exception as error:  # Any exception fails this crash point.
        return f"verify raised {error!r}"
    bad = [
        f"{found.file}: {found.message}" for found in report.findings if found.severity != "note"
    ]
    if report.corrupt or bad:
        return "verify: " + "; ".join(bad or ["corruption"])
    return "clean"


def _verifier() -> int:
    for line in sys.stdin:
        print(_verdict(line.strip()), flush=True)
    return 0


def _run_program(command: list[str]) -> tuple[int, list[str]]:
    """Run the program and return its exit status and output, without the loop device line."""
    loop = None
    output: list[str] = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        for line in process.stdout:
            if line.startswith("loop "):
                loop = line.split()[1]
            else:
                output.append(line.strip())
    # The process was killed before it could detach its loop device.
    if process.returncode < 0 and loop is not None:
        subprocess.run(["losetup", "-d", loop], capture_output=True)
    return process.returncode, output


def _counters(line: str) -> Counter[str]:
    counters: Counter[str] = Counter()
    for word in line.split()[1:]:
        name, value = word.split("=")
        counters[name] += int(value)
    return counters


def _recording(program: Path, lane: Path, args: argparse.Namespace, plan: _Plan) -> Counter[str]:
    """Record and check one workload, and return its counters."""
    lane.mkdir(exist_ok=True)
    image = _image(lane, plan.kind)
    words = [image, plan.kind, plan.policy, plan.seed, plan.points, lane, args.verify_every]
    words.append(sum(1 << FEATURES.index(name) for name in plan.features))
    status, output = _run_program([str(program), "run", *map(str, words), *VERIFIER])
    last = output[-1] if output else ""
    if status == 3:
        raise Missing(last)
    if last.startswith("FAILED "):
        keep = args.keep or Path(tempfile.mkdtemp(prefix="powercut-failed-"))
        keep.mkdir(parents=True, exist_ok=True)
        subprocess.run(["cp", "--sparse=always", image, keep / "image"], check=True)
        shutil.copy(lane / "recording", keep / "recording")
        point = last.partition(" point ")[2].split()[0]
        raise Failed(
            f"{plan}\n{last}\nreplay: python -P {sys.argv[0]} --replay {keep} --point {point}"
        )
    if status != 0 or not last.startswith("done "):
        raise Failed(f"recording of {plan} ended with status {status}: {last}")
    counters = _counters(last)
    counters["distinct"] = len({line for line in output if line.startswith("image ")})
    print(
        f"{plan.kind:15} {plan.policy:8} seed {plan.seed}: {counters['items']} items, "
        f"{counters['flushes']} flushes; {counters['points']}+{counters['again']} images in "
        f"{counters['checked_ms'] / 1000:.1f} s; {' '.join(plan.features)}",
        flush=True,
    )
    return counters


class _Plan(NamedTuple):
    kind: str
    policy: str
    seed: int
    points: int
    features: list[str]


def _features(seed: int, policy: str) -> list[str]:
    """Choose a random subset. One in four recordings of the default policy sets no option."""
    choices = random.Random(seed)
    defaults = policy == "group" and seed % 16 < 4
    # Only small segments fill up and get reused within a recording, so most recordings have them.
    odds = {"small_segments": 0.9}
    chosen = [name for name in FEATURES if choices.random() < odds.get(name, 0.5)]
    return [name for name in chosen if not (defaults and name in OPTIONS)]


def _plans(args: argparse.Namespace) -> Iterator[_Plan]:
    """Cycle through all pairs of filesystem and policy, starting at an offset set by the seed.

    With --per-recording 0, the number of points is not known in advance and the cycle is endless.
    """
    left, kinds, policies = args.points, args.filesystems, args.policies
    for number in itertools.count():
        if left <= 0:
            return
        turn = args.seed + number
        policy = policies[(turn + turn // len(kinds)) % len(policies)]
        count = min(left, args.per_recording)
        features = _features(turn, policy)
        if "small_segments" not in features:  # recovery of full-size segments is much slower
            count = min(count, 25)
        yield _Plan(kinds[turn % len(kinds)], policy, turn, count, features)
        left -= count


# ---- The complete run


def _run(program: Path, work: Path, args: argparse.Namespace) -> int:
    print(f"powercut: seed {args.seed}, {args.points} points, {', '.join(args.filesystems)}")
    waiting, total = _plans(args), Counter[str]()
    started = time.monotonic()
    lock = threading.Lock()
    broken: list[BaseException] = []

    def run_lane(lane: Path) -> None:
        while True:
            with lock:
                over = broken or total["points"] >= args.points
                plan = None if over else next(waiting, None)
            if plan is None:
                return
            try:
                counters = _recording(program, lane, args, plan)
            except BaseException as error:
                broken.append(error)
                return
            with lock:
                total.update(counters)

    lanes = [
        threading.Thread(target=run_lane, args=(work / f"lane{number}",))
        for number in range(args.lanes)
    ]
    for lane in lanes:
        lane.start()
    for lane in lanes:
        lane.join()
    if not isinstance(broken[0] if broken else None, Missing):
        _summarize(total, args, time.monotonic() - started)
        print(
            f"powercut: seed {args.seed}, {' and '.join(args.filesystems)}, "
            f"{total['distinct']} distinct disk images, {'FAILED' if broken else '0 violations'}",
            flush=True,
        )
    if broken:
        raise broken[0]
    uncovered = [name for name in REQUIRED_COUNTERS if total[name] == 0]
    if args.points >= FULL_POINTS and uncovered:
        raise Failed(f"insufficient coverage; these counters are 0: {', '.join(uncovered)}")
    return 0


def _summarize(total: Counter[str], args: argparse.Namespace, seconds: float) -> None:
    if total["points"] < FULL_POINTS:
        print(f"a short run: {total['points']} crash points, a full check has {FULL_POINTS}")
    images = total["points"] + total["again"]
    count = f"{total['points']}"
    if total["points"] < args.points:
        count = f"ONLY {count} of {args.points}"
    print(
        f"powercut: seed {args.seed}: {count} crash points and {total['again']} cuts "
        f"inside recovery in {seconds:.0f} s ({images / max(seconds, 0.001):.0f} images/s)\n"
        f"  images: {total['pending']} with pending writes, {total['kept']} with some applied, "
        f"{total['torn']} with torn writes, {total['unpromised']} with unsynced items present, "
        f"{total['withdrawn']} with unsynced items missing, {total['absent']} before the "
        f"queue existed\n"
        f"  {total['verified']} verified by the independent reader, {total['fscked']} filesystems "
        f"checked; recorded: {total['items']} items, {total['acks']} durable acks, "
        f"{total['flushes']} flushes, {total['no_space']} calls on a full disk, "
        f"{total['redriven']} redrives, {total['expired']} expired leases, "
        f"{total['reboots']} reboots, {total['retried']} delayed retries, "
        f"{total['compacted']} compacted items, {total['held_acks']} acks in detached segments",
        flush=True,
    )


def _replay(program: Path, work: Path, args: argparse.Namespace) -> int:
    kept = args.replay
    words = [str(kept / "image"), str(kept / "recording"), str(args.point), str(work)]
    status, output = _run_program([str(program), "replay", *words, *VERIFIER])
    for cut in sorted(work.glob("cut-*.img")):
        subprocess.run(["cp", "--sparse=always", str(cut), str(kept / cut.name)], check=True)
        print(f"saved the crash image: {kept / cut.name}")
    print("\n".join(output))
    return status


if __name__ == "__main__":
    sys.exit(main())
