"""Check that each layer of the C code depends only on itself and on lower layers."""

import re
import subprocess
import sys
import sysconfig
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from instruments import TESTS, make, need, need_sanitizer

NATIVE = TESTS.parent / "mpqueue" / "native"
LAYERS = (  # lowest first
    "include",
    "base",
    "shm",
    "log",
    "producer",
    "ack",
    "retry",
    "consumer",
    "recovery",
    "queue",
    "python/support",
    "python/handle",
    "python/checks",
    "python/producer",
    "python/item",
    "python/consumer",
    "python/queue",
    "python",
)
FILES = sorted(path.relative_to(NATIVE) for path in NATIVE.rglob("*.[ch]"))
CORE = [path for path in FILES if path.parts[0] != "python"]
BINDING = [path for path in FILES if path not in CORE]
CC = ("cc", "-std=c23", "-D_GNU_SOURCE", "-O0", "-Wall", "-Werror", f"-I{NATIVE}")
CALLBACKS = {  # The calls that close a cycle. docs/explanation/architecture.md explains each one.
    ("log/flush_timer.c", "log/flush.c"),
    ("ack/cursor.c", "ack/ack.c"),
    ("queue/open.c", "queue/admin.c"),
    ("shm/wait.c", "shm/member.c"),
}
LINUX_ONLY = re.compile(
    r'"/proc/|"/dev/shm|<linux/|\b(syscall|eventfd|statfs|statx|prctl|ioctl)\('
    r"|\b(F_OFD_|MADV_(DONTFORK|WIPEONFORK|POPULATE)|SI_TKILL|BUS_MCEERR)"
)


def _level(path: Path) -> int:
    return LAYERS.index(str(path.parent))


def _code(path: Path) -> str:
    """Return the text of a C file without its comments."""
    return re.sub(r"/\*.*?\*/", "", (NATIVE / path).read_text(), flags=re.DOTALL)


def _includes(path: Path) -> list[Path]:
    return [Path(name) for name in re.findall(r'#\s*include "(.+)"', _code(path))]


def test_every_file_is_in_a_layer() -> None:
    assert len(FILES) >= 100
    assert {str(path.parent) for path in FILES} == set(LAYERS)


def test_every_source_opens_with_its_invariants() -> None:
    openings = {
        str(path): (NATIVE / path).read_text().partition("*/")[0]
        for path in FILES
        if path.suffix == ".c"
    }
    assert not [name for name, text in openings.items() if not re.search(r"I1\.|invariants", text)]


def test_cmake_lists_every_source() -> None:
    listed = re.findall(r"[\w/]+\.c\b", (NATIVE / "CMakeLists.txt").read_text())
    assert sorted(map(Path, listed)) == [path for path in FILES if path.suffix == ".c"]


def test_includes_use_full_paths_and_never_point_upward() -> None:
    edges = [(path, header) for path in FILES for header in _includes(path)]
    assert len(edges) >= len(FILES)
    assert not [
        f"{path} includes {header}"
        for path, header in edges
        if header not in FILES or _level(header) > _level(path)
    ]


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
@pytest.mark.parametrize("part", ["core", "binding"])
def test_symbol_references_never_point_upward_or_form_a_cycle(build: Path, part: str) -> None:
    """Includes alone cannot show this, because mpq.h declares functions of every layer."""
    need("cc", "nm")
    defined: dict[str, Path] = {}
    used: list[tuple[Path, str]] = []
    objects = {p: build / "fast/core" / p.with_suffix(".o") for p in CORE if p.suffix == ".c"}
    if part == "binding":  # These objects are shared with tests/native/test_binding.py.
        need_sanitizer("address,undefined", build)
        objects |= {p: build / "binding" / p.with_suffix(".o") for p in BINDING if p.suffix == ".c"}
    make("native", build, f"PYTHON={sys.executable}", *map(str, objects.values()))
    sources = {str(output): path for path, output in objects.items()}
    for line in subprocess.check_output(["nm", "-gPA", *sources], text=True).splitlines():
        output, _, entry = line.rpartition(": ")
        symbol, kind = entry.split()[:2]
        if kind == "U":
            used.append((sources[output], symbol))
        else:
            defined[symbol] = sources[output]
    edges = [(path, symbol) for path, symbol in used if symbol in defined]
    assert len(edges) >= len(CORE)
    assert not [symbol for _, symbol in used if symbol.startswith("mpq_") and symbol not in defined]
    assert not [
        f"{path} uses {symbol} from {defined[symbol]}"
        for path, symbol in edges
        if _level(defined[symbol]) > _level(path)
    ]
    graph: TopologicalSorter[Path] = TopologicalSorter()
    for path, symbol in edges:
        if (str(path), str(defined[symbol])) not in CALLBACKS:
            graph.add(path, defined[symbol])
    graph.prepare()  # Raises CycleError.
    exported = {name for name, path in defined.items() if path in BINDING and name[0] != "_"}
    assert exported - {symbol for _, symbol in used} <= {"PyInit__native"}, "make these static"


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_every_header_compiles_on_its_own() -> None:
    need("cc")
    headers = [NATIVE / path for path in FILES if path.suffix == ".h"]
    python = ("-isystem", sysconfig.get_path("include"))
    subprocess.run([*CC, *python, "-fsyntax-only", "-x", "c-header", *headers], check=True)


def test_the_includes_of_the_binding_form_no_cycle() -> None:
    """A source file and its header count as one unit."""
    graph: TopologicalSorter[Path] = TopologicalSorter()
    for path in BINDING:
        unit = path.with_suffix(".h")
        graph.add(unit, *(header for header in _includes(path) if header != unit))
    graph.prepare()  # Raises CycleError.


def test_only_the_binding_includes_python() -> None:
    assert {path.parts[0] for path in FILES if "Python.h" in _code(path)} == {"python"}


def test_the_binding_uses_only_the_public_api() -> None:
    used = {header.parts[0] for path in BINDING for header in _includes(path)}
    assert used == {"include", "python"}


def test_linux_specific_code_is_in_the_base_layer() -> None:
    assert {path.parts[0] for path in FILES if LINUX_ONLY.search(_code(path))} == {"base"}


def test_the_package_has_its_linux_specific_code_in_one_module() -> None:
    pattern = re.compile(
        r'"/proc\b|\bF_OFD_|\bCDLL\b|PIPE_SZ|O_TMPFILE|memfd_create|sched_[gs]et'
        r"|\.F_[GS]ET(SIG|LEASE)|\.(epoll|splice|ioctl)\(|POLLRDHUP"
    )
    users = {path.name for path in NATIVE.parent.rglob("*.py") if pattern.search(path.read_text())}
    assert users == {"linux.py"}
