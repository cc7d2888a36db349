"""Importing and using mpqueue loads only the modules that are needed.

Each test runs in a fresh interpreter.
"""

import shutil
from pathlib import Path

import pytest

import mpqueue
from conftest import RunPython
from mpqueue import _native

HEAVY = {
    *("numpy", "asyncio", "rich", "argparse", "logging", "multiprocessing", "hashlib", "pickle"),
    "mpqueue.reader",
}


def test_import_loads_nothing_before_the_cli_can_handle_signals(run_python: RunPython) -> None:
    # An editable install keeps the C extension in another directory, which pkgutil must find.
    editable = Path(_native.__file__).parent != Path(mpqueue.__file__).parent
    run_python(
        f"""
        import importlib, sys{", pkgutil" if editable else ""}
        before = set(sys.modules)
        import mpqueue
        assert set(sys.modules) - before == {{"mpqueue"}}
        """
    )


def test_public_names_are_loaded_on_first_use(run_python: RunPython) -> None:
    """Every import style works as the first access, and unknown names raise AttributeError."""
    for code in (
        "import mpqueue; [getattr(mpqueue, name) for name in mpqueue.__all__]",
        "from mpqueue import *; assert Queue.__name__ == 'Queue' and inspect and Full",
        "import mpqueue; assert set(mpqueue.__all__) <= set(dir(mpqueue))",
        "import mpqueue; assert mpqueue.exceptions.Full is mpqueue.Full",
        "import mpqueue; assert mpqueue.codecs.Json",
        "import mpqueue; assert not hasattr(mpqueue, 'nonsense')",
    ):
        run_python(code)


@pytest.mark.parametrize("installed", [True, False])
@pytest.mark.parametrize(
    "code",
    [
        "mpqueue.Queue",
        "from mpqueue import Queue",
        "import mpqueue._core.consumer",
        "import mpqueue._sinks.files.rotating_file",
        "from mpqueue import _native",
    ],
)
@pytest.mark.exhaustive
def test_source_tree_uses_the_installed_c_extension(
    run_python: RunPython, tmp_path: Path, code: str, installed: bool
) -> None:
    """After installing from a clone, users often run Python in the clone's directory."""
    source = Path(mpqueue.__file__).parent
    skipped = shutil.ignore_patterns("_native*", "native", "__pycache__")
    shutil.copytree(source, tmp_path / "mpqueue", ignore=skipped)
    run_python(
        """
        import sys
        tree, installed, code = sys.argv[1:]
        sys.path.insert(0, tree)
        if installed == "False":
            from pathlib import Path
            others = (at for at in sys.path if not (Path(at) / "mpqueue/_native.pyi").exists())
            sys.path = [tree, *others]
        import mpqueue
        try:
            exec(code)
        except ImportError as error:
            assert installed == "False", error
            text = f"{tree}/mpqueue has no C extension"
            assert str(error).startswith(text) and "pip" in str(error), error
        else:
            assert installed == "True"
            assert mpqueue.exceptions.__file__.startswith(tree), "expected the source tree"
        """,
        str(tmp_path),
        str(installed),
        code,
    )


def test_putting_and_taking_load_no_logging_and_no_numpy(
    run_python: RunPython, tmp_path: object
) -> None:
    loaded = run_python(
        """
        import sys
        import mpqueue
        with mpqueue.Queue(sys.argv[1], segment_size=65536) as q:
            q.put(b"x", headers={"k": "v"})
            with q.consumer() as c, c.reserve() as item:
                assert item.body == b"x"
            q.stats(), q.options, q.members()
        print(*sorted(sys.modules))
        """,
        f"{tmp_path}/spool",
    ).split()
    assert not HEAVY & set(loaded)


def test_version_comes_from_the_installed_metadata(run_python: RunPython) -> None:
    printed = run_python(
        """
        import mpqueue
        from importlib.metadata import version
        assert mpqueue.__version__ == version("mpqueue")
        print(mpqueue.__version__)
        """
    )
    assert printed.strip()[0].isdigit()
