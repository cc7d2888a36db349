"""A pool searches the application's heap for open files, whatever other objects it contains."""

import gc
import gzip
import io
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
