"""A pool searches the application's heap for open files, whatever other objects it contains."""

from pathlib import Path

import pytest

import mpqueue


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
