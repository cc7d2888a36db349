"""A frozen program contains the modules that mpqueue imports by name."""

import re
import runpy
import sys
from importlib.metadata import entry_points
from pathlib import Path
from unittest import mock

import pytest

import mpqueue
from mpqueue._util.process_reaper import ProcessReaper


def test_the_hook_lists_the_lazily_imported_modules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "PyInstaller.utils.hooks", mock.Mock())
    [point] = entry_points(group="pyinstaller40", module="mpqueue._util.pyinstaller")
    [directory] = point.load()()
    hook = runpy.run_path(f"{directory}/hook-mpqueue.py")
    needed = {f"mpqueue.{name}" for name in (*mpqueue._EXPORTS.values(), "reader", "forward.file")}
    for pattern in ("codecs/*.py", "stores/*.py", "metrics.py"):
        for path in Path(mpqueue.__file__).parent.glob(pattern):
            needed.update(re.findall(r'library\("(.+?)"', path.read_text()))
    assert needed <= set(hook["hiddenimports"])


def test_a_frozen_program_is_not_run_as_an_interpreter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(RuntimeError, match="frozen program"):
        ProcessReaper().close()
