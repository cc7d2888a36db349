"""Tools such as PyInstaller can find the modules that mpqueue imports at run time."""

import re
from modulefinder import ModuleFinder
from pathlib import Path

import mpqueue

ROOT = Path(__file__).parents[3]


def test_import_statements_reach_the_lazily_imported_modules() -> None:
    needed = {f"mpqueue.{module}" for module in mpqueue._EXPORTS.values()}
    for source in (ROOT / "mpqueue/native/python").rglob("*.c"):
        needed.update(re.findall(r'"(mpqueue\._[a-z]+\.[a-z_]+)"', source.read_text()))
    finder = ModuleFinder([str(ROOT)])
    finder.import_hook("mpqueue")
    assert needed <= set(finder.modules)
