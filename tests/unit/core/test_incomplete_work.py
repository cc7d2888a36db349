"""An item is not acked while its compressed output is open, or after Ctrl-C ended its command."""

import bz2
import contextlib
import csv
import gzip
import io
import lzma
import os
import pickle
import sys
import tarfile
import tempfile
import threading
import zipfile
from collections.abc import Iterator
from compression import zstd
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import mpqueue


@pytest.fixture
def q(tmp_path: Path) -> Iterator[mpqueue.Queue[bytes]]:
    with mpqueue.Queue(tmp_path / "q") as queue:
        queue.put(b"job")
        yield queue


@pytest.fixture
def no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the threads of the test runner, with which mpqueue would check fewer files."""
    monkeypatch.setattr(threading, "active_count", lambda: 1)


def refusal(text: str) -> Any:
    return pytest.raises(mpqueue.UnsettledItem, match=text)


@pytest.mark.parametrize("module", [gzip, bz2, lzma, zstd])
@pytest.mark.parametrize("mode", ["wb", "at"])
def test_an_open_compressed_file_prevents_the_ack(
    q: Any, tmp_path: Path, module: Any, mode: str
) -> None:
    with module.open(tmp_path / "out", mode) as file, q.consumer() as consumer:
        item = consumer.reserve()
        with refusal("out', which is incomplete until it is closed"), item:
            file.write(item.value if mode == "wb" else "text")
    assert len(q) == 1


def test_an_open_archive_prevents_the_ack(q: Any, tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "out", "w") as archive, q.consumer() as consumer:
        item = consumer.reserve()
        with refusal("zip file"), item:
            archive.writestr("name", item.value)
    assert len(q) == 1


@pytest.mark.parametrize("mode", ["w:gz", "w:xz", "w|", "w|gz"])
def test_a_compressed_or_streamed_tar_file_prevents_the_ack(
    q: Any, tmp_path: Path, mode: Any
) -> None:
    with tarfile.open(str(tmp_path / "out"), mode) as archive, q.consumer() as consumer:
        item = consumer.reserve()
        with refusal("out', which is incomplete until it is closed"), item:
            archive.addfile(tarfile.TarInfo("member"))
    assert len(q) == 1


def test_an_uncompressed_tar_file_is_flushed_before_the_ack(q: Any, tmp_path: Path) -> None:
    with tarfile.open(tmp_path / "out", "w") as archive, q.consumer() as consumer:
        item = consumer.reserve()
        with item:
            archive.addfile(tarfile.TarInfo("member"))
        with tarfile.open(tmp_path / "out") as written:
            assert (written.getnames(), len(q)) == (["member"], 0)


def test_a_tar_file_that_is_only_read_allows_the_ack(q: Any, tmp_path: Path) -> None:
    with tarfile.open(tmp_path / "in", "w:gz") as archive:
        archive.add(__file__, "member")
    with tarfile.open(tmp_path / "in") as archive, q.consumer() as consumer:
        item = consumer.reserve()
        with item:
            archive.extract("member", tmp_path)
    assert len(q) == 0


@pytest.mark.usefixtures("no_threads")
def test_a_compressed_file_in_an_attribute_prevents_the_ack(q: Any, tmp_path: Path) -> None:
    state = SimpleNamespace(file=gzip.open(tmp_path / "out", "wt"))
    with q.consumer() as consumer:
        item = consumer.reserve()
        with refusal("gzip file"), item:
            print(item.value, file=state.file)
    state.file.close()
    assert len(q) == 1


class Output:
    def __init__(self, path: Path) -> None:
        self.file = gzip.open(path, "wb")

    def add(self, data: bytes) -> None:
        self.file.write(data)
        sys.stdout.flush()

    def add_and_flush(self, data: bytes) -> None:
        self.add(data)
        self.file.flush()


@pytest.mark.usefixtures("no_threads")
def test_a_helper_must_flush_its_compressed_file(q: Any, tmp_path: Path) -> None:
    output = Output(tmp_path / "out")
    with q.consumer() as consumer:
        item = consumer.reserve()
        with refusal("gzip file"), item:
            output.add(item.value)
        item = consumer.reserve()
        with item:
            output.add_and_flush(item.value)
    output.file.close()
    assert len(q) == 0


def test_task_done_requires_the_compressed_file_to_be_closed(q: Any, tmp_path: Path) -> None:
    with gzip.open(tmp_path / "out", "wt") as file:
        writer = csv.writer(file)
        writer.writerow([q.get()])
        with refusal("Close the file before calling task_done"):
            q.task_done()
    assert len(q) == 1
    q.task_done()
    assert len(q) == 0


@pytest.mark.usefixtures("no_threads")
def test_task_done_checks_a_compressed_file_in_a_variable(q: Any, tmp_path: Path) -> None:
    archive = zipfile.ZipFile(tmp_path / "out", "w")
    archive.writestr("name", q.get())
    with refusal("zip file"):
        q.task_done()
    archive.close()
    assert len(q) == 1


def test_task_done_allows_a_flushed_compressed_file(q: Any, tmp_path: Path) -> None:
    with gzip.open(tmp_path / "out", "wb") as file:
        file.write(q.get())
        file.flush()
        q.task_done()
    assert len(q) == 0


@pytest.mark.parametrize(("module", "left"), [(gzip, 0), (zstd, 0), (lzma, 1), (bz2, 1)])
@pytest.mark.parametrize("mode", ["wb", "wt"])
@pytest.mark.usefixtures("no_threads")
def test_only_an_effective_flush_allows_the_ack(
    q: Any, tmp_path: Path, module: Any, left: int, mode: str
) -> None:
    data = b"data" if mode == "wb" else "data"
    with module.open(tmp_path / "out", mode) as file, q.consumer() as consumer:
        item = consumer.reserve()
        with refusal("incomplete"), item:
            file.write(data)
            file.flush()
            file.write(data)
        item = consumer.reserve()
        with contextlib.suppress(mpqueue.UnsettledItem), item:
            file.write(data)
            for each in [file]:
                each.flush()
    assert len(q) == left


def test_task_done_may_follow_the_rotation_of_a_compressed_file(q: Any, tmp_path: Path) -> None:
    q.put(b"second")
    with gzip.open(tmp_path / "first", "wb") as file:
        file.writelines([q.get(), q.get()])
    with gzip.open(tmp_path / "second", "wb") as file:
        file.write(b"header")
        q.task_done()
        q.task_done()
    assert len(q) == 0


def test_a_flushed_file_may_be_shared_with_another_thread(q: Any, tmp_path: Path) -> None:
    with gzip.open(tmp_path / "out", "wb") as file, ThreadPoolExecutor() as other:
        consumer = q.consumer()
        with consumer, consumer.reserve():
            file.write(b"this item")
            file.flush()
            other.submit(file.write, b"another item").result()
    assert len(q) == 0


def test_task_done_allows_an_empty_compressed_file(q: Any, tmp_path: Path) -> None:
    with gzip.open(tmp_path / "summary", "wb") as file:
        q.get()
        q.task_done()
        file.write(b"1 item")
    assert len(q) == 0


def test_a_file_for_one_item_must_be_closed_before_the_ack(q: Any, tmp_path: Path) -> None:
    with q.consumer() as consumer:
        item = consumer.reserve()
        with refusal("gzip file"), gzip.open(tmp_path / "out", "wb") as file, item:
            file.write(item.value)
        item = consumer.reserve()
        with item, gzip.open(tmp_path / "out", "wb") as file:
            file.write(item.value)
    assert len(q) == 0


def test_only_a_block_that_writes_is_refused(q: Any, tmp_path: Path) -> None:
    q.put(b"invalid")
    with gzip.open(tmp_path / "out", "wt") as rejects, q.consumer() as consumer:
        rejects.write("header")
        with refusal("gzip file"):
            for item in consumer.drain():
                with item:
                    if item.value == b"invalid":
                        csv.writer(rejects).writerow([item.value])
    assert len(q) == 1


@pytest.mark.parametrize("how", ["closed", "memory", "temporary", "device"])
def test_other_uses_of_a_compressed_file_allow_the_ack(q: Any, tmp_path: Path, how: str) -> None:
    with tempfile.TemporaryFile() as temporary, q.consumer() as consumer:
        targets = {"memory": io.BytesIO(), "temporary": temporary, "device": os.devnull}
        with gzip.open(targets.get(how, tmp_path / "out"), "wt") as file:
            item = consumer.reserve()
            with item:
                file.write("text")
                if how == "closed":
                    file.close()
    assert len(q) == 0


def test_a_block_that_flushes_its_compressed_file_is_acked(q: Any, tmp_path: Path) -> None:
    with zstd.open(tmp_path / "out", "wb") as file, q.consumer() as consumer:
        item = consumer.reserve()
        with item:
            file.write(item.value)
            file.flush(file.FLUSH_FRAME)
    assert len(q) == 0


# The test runner may have been started with SIGINT ignored, which a shell cannot undo.
INTERRUPTED = f"{sys.executable} -c 'import signal as s; s.signal(2, s.SIG_DFL); s.raise_signal(2)'"


@pytest.mark.parametrize(
    ("command", "left"),
    [(f"exec {INTERRUPTED}", 1), (f"{INTERRUPTED}; exit $?", 1), ("true", 0), ("false", 0)],
    ids=["direct", "shell", "success", "failure"],
)
def test_an_interrupted_command_prevents_the_ack(q: Any, command: str, left: int) -> None:
    expected = refusal("os.system") if left else contextlib.nullcontext()
    with q.consumer() as consumer, expected, consumer.reserve():
        os.system(command)
    assert len(q) == left


def test_code_that_reads_the_status_of_a_command_decides_about_the_ack(q: Any) -> None:
    with q.consumer() as consumer, consumer.reserve():
        assert os.system(INTERRUPTED) != 0
    assert len(q) == 0
    assert pickle.loads(pickle.dumps(os.system)) is os.system
    assert type("Runner", (), {"run": os.system})().run("true") == 0
