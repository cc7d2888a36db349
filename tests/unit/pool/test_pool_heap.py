"""A pool searches the application's heap for open files, whatever other objects it contains."""

import gc
import gzip
import io
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from mpqueue._pool.heap import is_generational


@pytest.mark.parametrize("method", [None, lambda kind: hash(kind.table)], ids=["none", "failing"])
def test_an_unhashable_class_does_not_hide_an_open_file(
    spool: Path, tmp_path: Path, method: object
) -> None:
    class Unhashable(type):
        __hash__ = method

    _instance = Unhashable("Model", (), {})()
    with mpqueue.Queue(spool) as q, (tmp_path / "out").open("ab") as out:
        q.put(b"job")
        out.write(b"header ")
        mpqueue.WorkerPool(q, out.write, processes=1, start_method="fork").run(until_empty=True)
    assert (tmp_path / "out").read_bytes() == b"header job"


@pytest.mark.skipif(not is_generational(), reason="the garbage collector is not generational")
def test_jobs_that_leave_files_open_do_not_search_the_whole_heap(
    spool: Path, tmp_path: Path
) -> None:
    kept = []

    def count_searches() -> None:
        def get_objects(generation: int | None = None, real: Any = gc.get_objects) -> list[Any]:
            kept[0].write("." if generation is None else "")
            return real(generation)

        kept.append((tmp_path / "searches").open("w"))
        gc.get_objects = get_objects
        gc.get_referrers = None

    def handle(value: bytes) -> None:
        kept[1:] = [(tmp_path / value.decode()).open("ab")]
        kept[1].write(value)

    with mpqueue.Queue(spool) as q:
        q.put_many([b"%d" % number for number in range(50)])
        options = {"processes": 1, "start_method": "fork", "initializer": count_searches}
        assert mpqueue.WorkerPool(q, handle, **options).run(until_empty=True).done == 50
    assert len((tmp_path / "searches").read_text()) < 10  # A worker searches at startup and exit.


@pytest.mark.parametrize("generation", [0, 1, 2])
def test_a_garbage_collection_does_not_hide_a_new_wrapper(
    spool: Path, tmp_path: Path, generation: int
) -> None:
    class Text(io.TextIOWrapper):
        pass

    kept = []

    def handle(value: bytes) -> None:
        if value == b"text":
            kept.append(Text((tmp_path / "text").open("ab")))
            kept[-1].write("written")
        elif value == b"check":
            assert (tmp_path / "text").read_text() == "written"
        elif value == b"gzip":
            kept.append(gzip.open(tmp_path / "out.gz", "wb"))
            kept[-1].write(value)
        gc.collect(generation)

    with mpqueue.Queue(spool) as q:
        q.put_many([b"first", b"second", b"text", b"check", b"gzip"])
        options = {"processes": 1, "start_method": "fork", "max_attempts": 1}
        mpqueue.WorkerPool(q, handle, **options).run(until_empty=True)
        assert [letter.body for letter in q.dead] == [b"gzip"]


@pytest.mark.skipif(not is_generational(), reason="the garbage collector is not generational")
def test_the_supervisor_searches_the_whole_heap_only_for_its_first_fork(
    spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    generations = []

    def get_objects(generation: int | None = None, real: Any = gc.get_objects) -> list[Any]:
        generations.append(generation)
        return real(generation)

    monkeypatch.setattr(gc, "get_objects", get_objects)
    with mpqueue.Queue(spool) as q:
        q.put_many([b"job"] * 3)
        options = {"processes": 1, "start_method": "fork", "max_tasks_per_worker": 1}
        gc.disable()  # A collection of an older generation makes another full search necessary.
        try:
            assert mpqueue.WorkerPool(q, len, **options).run(until_empty=True).done == 3
        finally:
            gc.enable()
    assert generations.count(None) == 1


@pytest.mark.extended
def test_old_and_new_files_are_flushed_before_every_fork(tmp_path: Path) -> None:
    # Use a new interpreter, because conftest.py disables gc.unfreeze().
    program = """
import gc, os
from mpqueue._pool import output

search, files = output.file_search(), []
for event in (int, gc.collect, int, gc.freeze, int):
    files.append(open(str(len(files)), "w"))
    for file in files:
        file.write("x")
    event()
    output.before_fork(search)
    assert [os.path.getsize(file.name) for file in files] == list(range(len(files), 0, -1)), event
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
