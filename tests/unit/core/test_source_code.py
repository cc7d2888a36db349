"""The checks before an ack read the source of the code that is running, wherever it is stored."""

import importlib
import runpy
import sys
import zipfile
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue

PROGRAM = """
from concurrent.futures import ThreadPoolExecutor

def main(item):
    with ThreadPoolExecutor() as executor:
        with item:
            executor.submit(len, item.value){}
"""


def test_code_in_an_archive_is_checked(
    open_queue: OpenQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with zipfile.ZipFile(tmp_path / "app.zip", "w") as archive:
        archive.writestr("zipped_consumer.py", PROGRAM.format(""))
    monkeypatch.syspath_prepend(tmp_path / "app.zip")
    (q := open_queue()).put(b"job")
    with q.consumer() as consumer, pytest.raises(mpqueue.UnsettledItem, match="submit"):
        importlib.import_module("zipped_consumer").main(consumer.reserve())
    del sys.modules["zipped_consumer"]


def test_a_file_that_changed_after_its_import_is_reported_and_ignored(
    open_queue: OpenQueue, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (script := tmp_path / "program.py").write_text(PROGRAM.format(".result()"))
    main = runpy.run_path(str(script))["main"]
    script.write_text(PROGRAM.format("").replace("len", "print"))
    (q := open_queue()).put(b"job")
    with q.consumer() as consumer:
        main(consumer.reserve())
    assert len(q) == 0
    assert f"{script} has changed since it was imported" in caplog.text
