"""A pool reports the output of acked jobs that a truncation or a crash may have destroyed."""

import functools
import logging
import multiprocessing
import os
import shelve
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from conftest import OpenQueue

pytestmark = pytest.mark.extended
kept: list[Any] = []


def work(q: mpqueue.Queue, handler: Any, jobs: int, **options: Any) -> mpqueue.Summary:
    q.put_many([b"%d" % number for number in range(jobs)])
    options = {"processes": 1, "start_method": "fork", "max_attempts": 1, **options}
    return mpqueue.WorkerPool(q, handler, **options).run(until_empty=True)


@pytest.mark.parametrize("is_lazy", [False, True])
def test_the_pool_stops_if_a_new_worker_truncates_the_output(
    open_queue: OpenQueue, tmp_path: Path, is_lazy: bool
) -> None:
    out = functools.cache(lambda: (tmp_path / "out").open("wb"))
    options = {"initializer": None if is_lazy else out, "max_tasks_per_worker": 2}
    with pytest.raises(OSError, match=r"/out: several workers .* acked jobs may be lost"):
        work(q := open_queue(), lambda value: out().write(value), 20, **options)
    assert len(q) >= 16


def test_a_truncation_by_a_worker_that_never_finishes_starting_is_reported(
    open_queue: OpenQueue, tmp_path: Path
) -> None:
    def connect() -> None:
        kept.append((tmp_path / "out").open("wb"))
        if opened.wait():  # Only one worker gets the index 0.
            signal.pause()

    opened = multiprocessing.get_context("fork").Barrier(2)
    with pytest.raises(OSError, match="several workers"):
        work(open_queue(), lambda value: kept[0].write(value), 3, processes=2, initializer=connect)


def test_a_shared_lock_file_or_log_causes_only_one_warning(
    open_queue: OpenQueue, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def connect() -> None:
        modes = {"appended": "ab", str(os.getpid()): "wb", "lock": "wb"}
        kept.extend((tmp_path / name).open(mode) for name, mode in modes.items())
        kept[2].write(b"the process ID")
        kept.append(logging.FileHandler(tmp_path / "log", "w"))
        kept.append((tmp_path / "heartbeat").open("w"))

    def handle(value: bytes) -> None:
        for file in *kept[:2], supervisors:
            file.write(value)
        kept[3].emit(logging.makeLogRecord({}))
        kept[4].seek(0)
        kept[4].write("alive")
        (tmp_path / "latest").write_bytes(value)

    with (tmp_path / "inherited").open("wb") as supervisors:
        summary = work(open_queue(), handle, 6, initializer=connect, max_tasks_per_worker=2)
    warned = [Path(each.partition(":")[0]).name for each in caplog.messages if "erases" in each]
    assert (summary.done, summary.exit_code, sorted(warned)) == (6, 0, ["heartbeat", "lock", "log"])


@pytest.mark.parametrize(
    ("holder", "is_unclean"),
    [("sink", True), ("server", False), ("shelf", True), ("synced shelf", False)],
)
def test_a_crash_is_unclean_if_the_worker_held_output(
    open_queue: OpenQueue, tmp_path: Path, holder: str, is_unclean: bool
) -> None:
    def handle(value: bytes) -> None:
        if value == b"1":
            os._exit(1)
        if "shelf" in holder:
            kept.append(shelf := shelve.open(tmp_path / "shelf", writeback=True))
            shelf.setdefault("all", []).append(value)
            if holder == "synced shelf":
                shelf.sync()
        else:
            stdout = subprocess.PIPE if holder == "server" else None
            kept.append(subprocess.Popen(["sort"], stdin=subprocess.PIPE, stdout=stdout))

    summary = work(open_queue(), handle, 2)
    assert (summary.done, summary.unclean_exits) == (1, is_unclean)
