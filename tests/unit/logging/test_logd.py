"""`mpqueue logd` writes each accepted line exactly once and in producer order, despite SIGKILL.

The crash test kills real producers and logd when the total line count reaches randomly chosen
values. It prints the seed and these values. Each run of a producer numbers its lines from 0. Set
MPQ_PROOF=1 for the full workload of 8 producers with 20,000 lines each.
"""

import json
import logging
import os
import random
import re
import shutil
import signal
import struct
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest

import forked
import mpqueue
from conftest import OpenQueue, roll_back
from mpqueue.cli import main
from mpqueue.cli.support import exit_codes
from mpqueue.logging import QueueHandler, decode

PROOF = os.environ.get("MPQ_PROOF") == "1"
PRODUCERS = 8
LINES = {"interval": 20_000, "group": 2_000} if PROOF else {"interval": 1_500}
KILLS = 30 if PROOF else 8

# This script logs `count` lines. After each, it writes the number accepted so far to a ledger file.
PRODUCER = """
import logging, os, struct, sys
from mpqueue.logging import QueueHandler
path, ledger, producer, run, count = sys.argv[1], sys.argv[2], *map(int, sys.argv[3:])
log = logging.getLogger("app")
log.addHandler(QueueHandler(path, timeout=None))
log.setLevel(logging.INFO)
note = os.open(ledger, os.O_WRONLY | os.O_CREAT, 0o600)
for number in range(count):
    log.info("line %d %d %d", producer, run, number)
    os.pwrite(note, struct.pack("<Q", number + 1), 0)
"""


def _logd(path: object, file: object, *words: object) -> list[str]:
    command = [sys.executable, "-P", "-m", "mpqueue", "logd", path, "--file", file, *words]
    return list(map(str, command))


def _lines(file: Path) -> Iterator[str]:
    """Yield the lines of the rotated files, oldest first, and then those of the current file."""
    numbered = sorted(file.parent.glob(f"{file.name}.[0-9]"), reverse=True)
    for part in (*numbered, *sorted(file.parent.glob(f"{file.name}.[0-9]*-*")), file):
        text = part.read_text()
        assert text == "" or text.endswith("\n"), part
        yield from text.splitlines()


class Producer:
    """A producer process that is restarted after each kill."""

    def __init__(self, directory: Path, queue: Path, number: int, lines: int) -> None:
        self._directory, self._queue = directory, queue
        self.number, self._lines = number, lines
        self.runs: list[int] = []  # The ledger's count of accepted lines for each finished run.
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        words = (self._ledger(), self.number, len(self.runs), self._lines - self.done())
        command = [sys.executable, "-P", "-c", PRODUCER, self._queue, *words]
        self.process = forked.Popen(list(map(str, command)), stderr=subprocess.PIPE)

    def _ledger(self) -> Path:
        return self._directory / f"{self.number}-{len(self.runs)}"

    def accepted(self) -> int:
        """Return the number of lines accepted in the current run."""
        try:
            return int(struct.unpack("<Q", self._ledger().read_bytes())[0])
        except FileNotFoundError, struct.error:
            return 0

    def done(self) -> int:
        return sum(self.runs)

    def ended(self) -> bool:
        """Return True if the producer has finished. Record and restart a run that was killed."""
        assert self.process is not None
        if self.process.poll() is None:
            return False
        assert self.process.stderr is not None
        errors = self.process.stderr.read()
        self.process.stderr.close()
        assert errors == b"", errors.decode()
        assert self.process.returncode in (0, -signal.SIGKILL)
        self.runs.append(self.accepted())
        if self.process.returncode == 0:
            return True
        self.start()
        return False


@pytest.mark.crash
@pytest.mark.timeout(1200 if PROOF else 120)
@pytest.mark.parametrize("durability", LINES)
@pytest.mark.exhaustive
def test_each_accepted_line_is_written_once_and_in_order(
    tmp_path: Path, spool: Path, durability: str, seed: int
) -> None:
    rng = random.Random(seed)
    total = PRODUCERS * LINES[durability]
    points = sorted(rng.sample(range(total // 20, total - total // 20), 2 * KILLS))
    victims = [rng.choice(["logd", "producer", "both"]) for _ in points]
    print(f"kills: {list(zip(points, victims, strict=True))}")
    # Keep the queue small so that producers block while logd is down.
    mpqueue.Queue(spool, durability=durability, segment_size=1 << 18, max_segments=8).close()
    file = tmp_path / "out.log"
    words = ("--max-bytes", 2 * total, "--format", "%(process)d %(message)s")
    producers = [
        Producer(tmp_path, spool, number, LINES[durability]) for number in range(PRODUCERS)
    ]
    logd = forked.Popen(_logd(spool, file, *words), stderr=subprocess.PIPE)
    kills = {"logd": 0, "producer": 0}
    running = list(producers)
    try:
        for producer in producers:
            producer.start()
        while running:
            done = sum(producer.done() for producer in producers)
            done += sum(producer.accepted() for producer in running)
            if points and done >= points[0]:
                points.pop(0)
                victim = victims.pop(0)
                if victim != "producer":
                    logd.kill()
                    _, errors = logd.communicate()
                    assert errors == b"", errors.decode()
                    logd = forked.Popen(_logd(spool, file, *words), stderr=subprocess.PIPE)
                    kills["logd"] += 1
                if victim != "logd":
                    process = rng.choice(running).process
                    assert process is not None
                    process.kill()
                    kills["producer"] += 1
            running = [producer for producer in running if not producer.ended()]
            time.sleep(0.001)
        mpqueue.Queue(spool).seal()
        _, errors = logd.communicate()
        assert (logd.returncode, errors) == (exit_codes.OK, b"")
    finally:
        for process in (logd, *(p.process for p in producers)):
            if process is not None and process.poll() is None:
                process.kill()
                process.communicate()
    got: dict[tuple[int, int], list[int]] = defaultdict(list)
    for line in _lines(file):
        match = re.fullmatch(r"\d+ line (\d+) (\d+) (\d+)", line)
        assert match, line
        producer, run, number = map(int, match.groups())
        got[producer, run].append(number)
    for producer in producers:
        for run, accepted in enumerate(producer.runs):
            numbers = got.pop((producer.number, run), [])
            assert numbers == list(range(len(numbers))), "lines were lost, repeated or reordered"
            # The producer may have been killed between its last put and the ledger update.
            assert accepted <= len(numbers) <= accepted + 1
    assert not got
    rotated = len(list(tmp_path.glob("out.log.[0-9]*")))
    print(f"logd: {total} lines, {rotated} rotations, {kills}, 0 violations")
    assert rotated >= 8 and min(kills.values()) >= KILLS // 4


# ---- behavior without SIGKILL -------------------------------------------------------------------


@pytest.fixture
def log(open_queue: OpenQueue) -> logging.Logger:
    logger = logging.Logger("app")
    logger.addHandler(QueueHandler(open_queue(durability="none")))
    return logger


def _run(spool: Path, file: Path, *words: str) -> int:
    return main(["logd", str(spool), "--file", str(file), "--until-empty", *words])


def test_records_and_malformed_items_are_written(
    log: logging.Logger, spool: Path, tmp_path: Path
) -> None:
    log.info("caf\u00e9 \udc80\nsecond line")
    with mpqueue.Queue(spool) as q:
        q.put(b"by hand \xff")
    log.info("last")
    file = tmp_path / "out"
    assert _run(spool, file, "--format", "%(levelname)s %(message)s") == exit_codes.OK
    first, second, third, fourth = file.read_text(encoding="utf-8").splitlines()
    assert (first, second, fourth) == ("INFO caf\u00e9 \\udc80", "second line", "INFO last")
    assert third.startswith("ERROR item ") and third.endswith(": by hand \\xff")
    assert _run(spool, file) == exit_codes.OK
    assert len(file.read_text().splitlines()) == 4


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["--one-line", "--format", "%(message)s"], "a\\\\b\\nc\n"),
        (["--format", "%(message)s"], "a\\b\nc\n"),
    ],
)
def test_multiline_messages(
    log: logging.Logger, spool: Path, tmp_path: Path, words: list[str], expected: str
) -> None:
    log.info("a\\b\nc")
    _run(spool, tmp_path / "out", *words)
    assert (tmp_path / "out").read_text() == expected


def test_json_lines(log: logging.Logger, spool: Path, tmp_path: Path) -> None:
    log.info("a\nb", extra={"user": "me"})
    with mpqueue.Queue(spool) as q:
        q.put(b"no record")
    _run(spool, tmp_path / "out", "--jsonl", "--one-line")
    first, second = (tmp_path / "out").read_bytes().splitlines()
    assert json.loads(first)["extra"] == {"user": "me"} and decode(first).getMessage() == "a\nb"
    assert decode(second).getMessage().endswith("no record")


def test_raw_bodies(spool: Path, tmp_path: Path, open_queue: OpenQueue) -> None:
    open_queue().put_many([b"from a shell", b'{"any": "json"}'])
    _run(spool, tmp_path / "out", "--raw")
    assert (tmp_path / "out").read_text() == 'from a shell\n{"any": "json"}\n'


def test_record_that_does_not_match_the_format_is_still_written(
    log: logging.Logger, spool: Path, tmp_path: Path
) -> None:
    log.info("without")
    log.info("with", extra={"request": "r1"})
    _run(spool, tmp_path / "out", "--format", "%(request)s %(message)s")
    first, second = (tmp_path / "out").read_text().splitlines()
    assert "does not fit --format" in first and '"message":"without"' in first
    assert second == "r1 with"


def test_backups_option_limits_the_rotated_files(
    log: logging.Logger, spool: Path, tmp_path: Path
) -> None:
    for number in range(100):
        log.info("%05d", number)
    file = tmp_path / "out"
    _run(spool, file, "--format", "%(message)s", "--max-bytes", "60", "--backups", "3")
    assert sorted(p.name for p in tmp_path.glob("out*")) == [
        *("out", "out.1", "out.2", "out.3", "out.mark")
    ]
    assert list(_lines(file)) == [f"{number:05d}" for number in range(60, 100)]


def test_rotated_files_keep_their_names_if_all_are_kept(
    log: logging.Logger, spool: Path, tmp_path: Path
) -> None:
    file, options = tmp_path / "out", ["--format", "%(message)s", "--max-bytes", "2"]
    (older := tmp_path / "out.1").write_text("0\n")
    for number in range(1, 4):
        log.info("%d", number)
        assert _run(spool, file, *options) == exit_codes.OK
    assert older.read_text() == "0\n"
    assert list(_lines(file)) == ["0", "1", "2", "3"]


Case = Callable[[Path], list[str]]
CODES: dict[str, tuple[Case, int]] = {
    "no queue": (lambda p: [f"{p}/none", "--file", f"{p}/out"], exit_codes.REFUSED),
    "no directory": (lambda p: [f"{p}/spool", "--file", f"{p}/none/out"], exit_codes.IO_ERROR),
    "a directory": (lambda p: [f"{p}/spool", "--file", f"{p}"], exit_codes.USAGE),
    "a pipe": (lambda p: [f"{p}/spool", "--file", f"{p}/pipe"], exit_codes.USAGE),
    "bad format": (
        lambda p: [f"{p}/spool", "--file", f"{p}/o", "--format", "no"],
        exit_codes.USAGE,
    ),
    "zero max bytes": (
        lambda p: [f"{p}/spool", "--file", f"{p}/o", "--max-bytes", "0"],
        exit_codes.USAGE,
    ),
}


@pytest.mark.parametrize("case", CODES)
def test_exit_codes(
    open_queue: OpenQueue, tmp_path: Path, case: str, capsys: pytest.CaptureFixture[str]
) -> None:
    open_queue()
    os.mkfifo(tmp_path / "pipe")  # Use a FIFO, because a bug could damage a shared device file.
    words, code = CODES[case]
    assert main(["logd", *words(tmp_path)]) == code
    assert capsys.readouterr().err.startswith("mpqueue: ")


def test_busy_queue_or_locked_file_exits_with_busy(
    open_queue: OpenQueue, spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from mpqueue._sinks.files import rotating_file

    q = open_queue()
    with q.consumer():
        assert _run(spool, tmp_path / "out") == exit_codes.BUSY
    monkeypatch.setattr("mpqueue._sinks.files.checkpoint._LOCK_WAIT_S", 0.0)
    with rotating_file.RotatingFile(tmp_path / "out", "another queue", synced=False):
        assert _run(spool, tmp_path / "out") == exit_codes.BUSY


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_stopping_by_signal_loses_and_repeats_no_lines(
    log: logging.Logger, spool: Path, tmp_path: Path, number: int
) -> None:
    file = tmp_path / "out"
    words = ("--format", "%(message)s")
    process = forked.Popen(_logd(spool, file, *words), stderr=subprocess.PIPE)
    for count in range(200):
        log.info("%d", count)
    while not file.exists() or not file.stat().st_size:
        assert process.poll() is None
        time.sleep(0.001)
    process.send_signal(number)
    _, errors = process.communicate()
    assert (process.returncode, errors) == (128 + number, b"")
    assert _run(spool, file, *words) == exit_codes.OK
    assert list(_lines(file)) == list(map(str, range(200)))


def test_logd_survives_external_rotation_with_sighup(
    log: logging.Logger, spool: Path, tmp_path: Path
) -> None:
    """A service manager treats exit by SIGHUP as clean and would not restart logd."""
    file = tmp_path / "out"
    words = _logd(spool, file, "--format", "%(message)s")
    # Run without a terminal, like a service.
    process = forked.Popen(words, start_new_session=True)
    try:
        for number in range(3):
            log.info("%d", number)
            while not file.exists() or file.read_text() != f"{number}\n":
                assert process.poll() is None
                time.sleep(0.001)
            with mpqueue.Queue(spool) as queue:
                queue.join()  # A rotation during the batch would make logd write it again.
            file.rename(tmp_path / f"moved-{number}")
            process.send_signal(signal.SIGHUP)
    finally:
        process.terminate()
        process.wait()
    assert process.returncode == 143


def test_items_written_before_a_reboot_are_not_repeated(spool: Path, tmp_path: Path) -> None:
    """Simulate a crash between saving the sink offset and the ack, then a reboot (a new epoch)."""

    def log(*messages: str) -> None:
        handler = QueueHandler(spool, segment_size=1 << 20)
        logger = logging.Logger("app")
        logger.addHandler(handler)
        for message in messages:
            logger.info(message)
        handler.close()

    file = tmp_path / "out"
    log("0", "1", "2")
    crash = mock.patch("mpqueue.forward.reconcile.Reconciler.confirm", side_effect=OSError("crash"))
    with crash:
        assert _run(spool, file, "--format", "%(message)s") == exit_codes.IO_ERROR
    assert list(_lines(file)) == list("012")
    log("3", "4")
    (spool / "control").unlink()
    log("5", "6")
    with mpqueue.inspect(spool) as view:
        epochs = [record.id.split(":")[1] for record in view.items()]
    assert epochs == sorted(epochs) and len(set(epochs)) == 2
    assert _run(spool, file, "--format", "%(message)s") == exit_codes.OK
    assert list(_lines(file)) == list("0123456")


def test_delayed_and_redriven_items_are_written(spool: Path, tmp_path: Path) -> None:
    """These items arrive after newer ones and must not be mistaken for items already written."""
    file = tmp_path / "out"
    with mpqueue.Queue(spool) as q:
        q.put(b"dead letter")
        q.put(b"delayed", delay=0.2)
        with q.consumer() as consumer:
            consumer.reserve().dead_letter("no reader")
        q.put(b"plain")
        assert _run(spool, file, "--raw") == exit_codes.OK
        q.dead.redrive()
        q.put(b"last")
        q.seal()
    assert main(["logd", str(spool), "--file", str(file), "--raw"]) == exit_codes.OK
    assert sorted(_lines(file)) == ["dead letter", "delayed", "last", "plain"]


@pytest.mark.extended
@pytest.mark.parametrize("copy", [mpqueue.backup, shutil.copytree])
def test_copies_of_a_queue_can_share_a_file(
    spool: Path, tmp_path: Path, copy: Callable[..., object]
) -> None:
    mpqueue.Queue(spool, segment_size=1 << 20).close()
    copy(spool, tmp_path / "copy")
    for number, path in enumerate([spool, tmp_path / "copy"] * 2):
        with mpqueue.Queue(path) as q:
            q.put(b"%d" % number)
        assert _run(path, tmp_path / "out", "--raw") == exit_codes.OK
    # To the copy, the original's lower position looks like a restored log, so it repeats a record.
    assert list(_lines(tmp_path / "out")) == list("01213")


def test_items_put_after_a_rollback_are_written(spool: Path, tmp_path: Path) -> None:
    with mpqueue.Queue(spool, segment_size=1 << 20) as q, q.consumer() as c:
        q.put(b"0")  # Ids are reused only if the snapshot contains the current segment.
        c.take()
    shutil.copytree(spool, tmp_path / "old")
    for body in (b"before", b"after"):
        with mpqueue.Queue(spool) as q:
            q.put(body)
        assert _run(spool, tmp_path / "out", "--raw") == exit_codes.OK
        roll_back(tmp_path / "old", spool)
    assert list(_lines(tmp_path / "out")) == ["before", "after"]


def test_a_new_or_reused_file_receives_only_the_queued_items(
    open_queue: OpenQueue, spool: Path, tmp_path: Path
) -> None:
    q = open_queue()
    q.put(b"taken by another consumer")
    with q.consumer() as consumer:
        consumer.take()
    for number, name in enumerate("abaaa"):
        q.put(b"%d" % number)
        if number > 2:  # Earlier versions did not create the `logd` file.
            (spool / "logd" if number == 3 else tmp_path / "a.mark").unlink()
        assert _run(spool, tmp_path / name, "--raw") == exit_codes.OK
    assert [list(_lines(tmp_path / name)) for name in "ab"] == [list("0234"), ["1"]]


def test_lost_lines_that_cannot_be_rewritten_are_reported(
    spool: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with mpqueue.Queue(spool) as q:
        q.put_many([b"0", b"1", b"2"])
    assert _run(spool, tmp_path / "out", "--raw") == exit_codes.OK
    (spool / "control").unlink()  # Without `retain`, recovery deletes the acked items.
    os.truncate(tmp_path / "out", 2)
    assert _run(spool, tmp_path / "out", "--raw") == exit_codes.CORRUPT
    errors = capsys.readouterr().err
    assert "at most 2 items were lost" in errors
    assert not re.search(r"\b(sink|forward|resen[dt])", errors)


def _write(spool: Path, file: Path, bodies: str) -> int:
    """Put one item for each character, run logd and return its exit status."""
    with mpqueue.Queue(spool, segment_size=1 << 16, retain=3600) as q:
        q.put_many([body.encode() for body in bodies])
    return _run(spool, file, "--raw")


def test_logd_and_forward_have_separate_ledgers(spool: Path, tmp_path: Path) -> None:
    file = tmp_path / "out"
    _write(spool, file, "012")
    with mpqueue.Queue(spool) as q:
        q.put(b"forwarded")
    forward = ["forward", str(spool), f"file:{tmp_path}/sink", "--once"]
    assert main(forward) == 7
    assert main([*forward, "--acked", "skip"]) == exit_codes.OK
    state = (spool / "forward").read_bytes()
    _write(spool, file, "34")
    os.truncate(file, 2)
    assert _write(spool, file, "5") == exit_codes.OK
    assert list(_lines(file)) == list("012345")
    assert (spool / "forward").read_bytes() == state


@pytest.mark.parametrize("loss", ["older copy", "truncated", "truncated and rotated"])
@pytest.mark.parametrize("change", ["none", "queue restored", "log moved"])
def test_lost_lines_are_rewritten(spool: Path, tmp_path: Path, loss: str, change: str) -> None:
    logs = tmp_path / "logs"
    logs.mkdir()
    _write(spool, logs / "out", "01")
    shutil.copytree(logs, tmp_path / "old")
    _write(spool, logs / "out", "23")
    if loss == "older copy":
        shutil.copytree(tmp_path / "old", logs, dirs_exist_ok=True)
    else:
        os.truncate(logs / "out", 4)
    if loss == "truncated and rotated":
        (logs / "out").rename(logs / "out.1")
    if change == "queue restored":
        spool = Path(mpqueue.backup(spool, tmp_path / "backup").path)
    elif change == "log moved":
        logs = logs.rename(tmp_path / "moved")
    assert _write(spool, logs / "out", "4") == exit_codes.OK
    assert list(_lines(logs / "out")) == list("01234")


@pytest.mark.extended
@pytest.mark.parametrize("change", ["another log", "another queue"])
def test_lost_lines_that_are_not_in_the_ledger_are_counted(
    spool: Path, tmp_path: Path, change: str, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "out"
    _write(spool, file, "012")
    if change == "another log":
        _write(spool, tmp_path / "other", "abc")
    else:
        spool = tmp_path / "second"
    _write(spool, file, "3")
    os.truncate(file, 2)
    assert _write(spool, file, "4") == exit_codes.CORRUPT
    assert "lost at most 2 records" in capsys.readouterr().err
    assert list(_lines(file)) == list("034")
    assert _write(spool, file, "") == exit_codes.OK


@pytest.mark.parametrize("restored", [False, True])
def test_a_log_restored_to_an_empty_snapshot_is_rewritten(
    spool: Path, tmp_path: Path, restored: bool
) -> None:
    logs = tmp_path / "logs"
    logs.mkdir()
    _write(spool, logs / "out", "")
    shutil.copytree(logs, tmp_path / "old")
    _write(spool, logs / "out", "01")
    shutil.copytree(tmp_path / "old", logs, dirs_exist_ok=True)
    if restored:
        spool = Path(mpqueue.backup(spool, tmp_path / "backup").path)
    assert _write(spool, logs / "out", "2") == exit_codes.OK
    assert list(_lines(logs / "out")) == list("012")


def test_an_unfinished_rewrite_is_counted_after_a_switch(spool: Path, tmp_path: Path) -> None:
    _write(spool, tmp_path / "out", "012")
    os.truncate(tmp_path / "out", 2)
    full = OSError(28, "No space left on device")
    with mock.patch("mpqueue._sinks.files.rotating_file.RotatingFile._write_all", side_effect=full):
        assert _write(spool, tmp_path / "out", "") == exit_codes.IO_ERROR
    assert _write(spool, tmp_path / "other", "") == exit_codes.CORRUPT


def test_rewritten_records_with_several_lines_are_not_counted(spool: Path, tmp_path: Path) -> None:
    _write(spool, tmp_path / "out", "0\n\n")
    os.truncate(tmp_path / "out", 2)
    assert _write(spool, tmp_path / "out", "") == exit_codes.OK


def test_a_full_disk_uses_no_attempts(
    open_queue: OpenQueue, spool: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    open_queue(max_attempts=1).put(b"kept")
    with monkeypatch.context() as patch:
        patch.setattr("mpqueue._sinks.files.rotating_file.RotatingFile._write_all", full)
        assert _run(spool, tmp_path / "out", "--raw") == exit_codes.IO_ERROR
    assert _run(spool, tmp_path / "out", "--raw") == exit_codes.OK
    assert list(_lines(tmp_path / "out")) == ["kept"]


def test_compressed_bodies_are_decoded(open_queue: OpenQueue, spool: Path, tmp_path: Path) -> None:
    q = open_queue(codec="bytes+zstd")
    open_queue(raw=True).put(b"not compressed")
    q.put(b"\xff" * 1000)
    assert _run(spool, tmp_path / "out", "--raw") == exit_codes.UNDECODABLE
    assert (tmp_path / "out").read_bytes() == b"\xff" * 1000 + b"\n"
    assert (len(q), len(q.dead)) == (0, 1)


def test_unknown_fields_are_kept(spool: Path, tmp_path: Path, open_queue: OpenQueue) -> None:
    record = {"name": "app", "levelno": 20, "message": "paid", "created": 1, "extra": {"id": 1}}
    open_queue().put(json.dumps(record | {"order": 7, "id": 2, "exc_info": "trace"}).encode())
    assert _run(spool, tmp_path / "out", "--jsonl") == exit_codes.OK
    written = json.loads((tmp_path / "out").read_text())
    assert written["extra"] == {"id": 1, "order": 7, "id_": 2, "exc_info_": "trace"}


def test_a_mistyped_message_field_is_refused(
    log: logging.Logger, spool: Path, tmp_path: Path
) -> None:
    log.info("kept")
    for field in "{message}", "(message)s", "$message":
        assert _run(spool, tmp_path / "out", "--format", f"%(name)s {field}") == exit_codes.USAGE
    assert _run(spool, tmp_path / "out", "--format", "%(levelname)s") == exit_codes.OK
    assert (tmp_path / "out").read_text() == "INFO\n"


def test_an_undecodable_dead_letter_is_not_mistaken_for_a_restore(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path, file = tmp_path / "q", tmp_path / "log"
    with mpqueue.Queue(path, codec="json+zstd") as q, mpqueue.Queue(path, raw=True) as raw:
        q.put("one")
        raw.put(b"garbage")
        q.put("three")
        with raw.consumer() as consumer:
            for item in consumer.drain():
                item.dead_letter()
    words = ["logd", str(path / "dead"), "--file", str(file), "--until-empty"]
    assert main(words) == exit_codes.UNDECODABLE
    assert "older copy" not in capsys.readouterr().err
    assert main(["dead", "drop", str(path), "d2"]) == main(words) == exit_codes.OK
    assert re.findall(r'"(\w+)"$', file.read_text(), re.MULTILINE) == ["one", "three"]
