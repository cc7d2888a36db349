"""An export that ends early is never mistaken for a complete one."""

import itertools
import json
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

import mpqueue
from forked_cli import run_cli
from mpqueue.cli import main
from mpqueue.cli.formats import export_format
from mpqueue.cli.support.exit_codes import UsageError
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


def export_lines(path: Path, name: str) -> list[bytes]:
    with mpqueue.Queue(path / name) as q:
        q.put_many([f"{name}{number}".encode() for number in (1, 2, 3)])
    return list(run_cli("export", q.path).stdout.splitlines(keepends=True))


@pytest.mark.extended
def test_the_advice_after_a_truncated_line_begins_with_correcting_it(tmp_path: Path) -> None:
    lines = export_lines(tmp_path, "a")
    done = run_cli("import", tmp_path / "copy", stdin=lines[0] + lines[1][:10])
    assert b"correct the error that is reported below, and then " in done.stderr


@pytest.mark.extended
def test_an_export_that_is_cut_between_lines_is_imported_and_reported(tmp_path: Path) -> None:
    lines, target = export_lines(tmp_path, "a"), tmp_path / "copy"
    done = run_cli("import", target, stdin=b"".join(lines[:2]))
    assert (done.returncode, b"truncated after 2 items" in done.stderr) == (2, True)
    with mpqueue.Queue(target) as q:
        assert len(q) == 2
        assert run_cli("import", target, "--partial", stdin=lines[0]).returncode == 0
        assert run_cli("import", target, stdin=b"".join(lines)).returncode == 0
        assert [item.body for item in q.consumer().drain("on_read")] == [b"a1", b"a2", b"a3"]


def test_only_a_missing_end_counts_as_truncation(tmp_path: Path) -> None:
    exported = export_lines(tmp_path, "a") + export_lines(tmp_path, "b")
    lines = dict(zip("123abc", exported, strict=True)) | {"h": b'{"body": "by hand"}\n', "_": b"\n"}
    lines["j"] = json.dumps(json.loads(lines["1"]), separators=(",", ":")).encode() + b"\n"  # jq
    truncated = ["1", "12", "12_", "123a", "12abc", "h12", "12312"]
    for case in [*truncated, "", "123abc", "h123h", "13", "2", "321", "1123", "1231", "1223", "j"]:
        (file := tmp_path / "input").write_bytes(b"".join(lines[name] for name in case))
        entries = []
        with file.open() as data, pytest.raises(UsageError) if case in truncated else nullcontext():
            for batch in export_format.read(data.fileno(), "jsonl", 100):
                entries += batch
        assert len(entries) == len(case.strip("_"))
