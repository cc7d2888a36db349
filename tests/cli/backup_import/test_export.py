"""An export that ends early is never mistaken for a complete one."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from forked_cli import run_cli
from mpqueue.cli import main
from mpqueue.reader.inspect import Inspection


@pytest.mark.parametrize("form", [[], ["--frame", "full"], ["--frame", "u32"]])
@pytest.mark.parametrize("exported", [1, 150])
def test_import_refuses_the_end_of_an_interrupted_export(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, form: list[str], exported: int
) -> None:
    with mpqueue.Queue(tmp_path / "source") as q:
        q.put_many([b"x" * 1000] * 200)
    items = Inspection.items

    def interrupted(*args: Any, **kwargs: Any) -> Iterator[object]:
        yield from itertools.islice(items(*args, **kwargs), exported)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, (tmp_path / "export").open("w") as out:
        patch.setattr(Inspection, "items", interrupted)
        patch.setattr(sys, "stdout", out)
        assert main(["export", str(tmp_path / "source"), *form]) == 130
    done = run_cli("import", tmp_path / "copy", *form, stdin=(tmp_path / "export").read_bytes())
    assert done.returncode == 2
    assert b"truncated" in done.stderr or b"ends inside a frame" in done.stderr
